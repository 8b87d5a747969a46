//! The records of a slot as one collection, for a [pre-copy](crate::machine::keys::precopy).

use core::cmp::Ordering;
use core::ops::Bound::{Excluded, Unbounded};

use super::{AnyTable, Changed, Record, Table};
use crate::base::ids::Slot;
use crate::machine::keys::copy_ledger::StaleName;
use crate::machine::keys::key::Key;
use crate::machine::keys::precopy::{Collection, Page, Precopy, Trackers, push_item_with};

/// Names a record, or an element of a large one. A record's elements follow it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(in crate::machine) struct Part {
    pub(in crate::machine) kind: u8,
    pub(in crate::machine) record: Key,
    /// A section of the record, and a key in that.
    pub(in crate::machine) element: Option<(u8, u128)>,
    /// A section of a record that is sent in pages, and perhaps the key of one item. A receiver finds both in the value.
    pub(in crate::machine) section: Option<(u8, Option<Key>)>,
}

impl Part {
    pub(in crate::machine) fn of_record(kind: u8, name: &[u8]) -> Self {
        Self { kind, record: Key::new(name), element: None, section: None }
    }

    /// Returns the number of its section, or 0.
    pub(in crate::machine) fn section_id(&self) -> u8 {
        self.section.as_ref().map_or(0, |(id, _)| *id)
    }

    pub(in crate::machine) fn decode(bytes: &[u8]) -> Option<Self> {
        match *bytes {
            [kind, 0, ref name @ ..] => Some(Self::of_record(kind, name)),
            [kind, 1, section, ref rest @ ..] => {
                let (key, name) = rest.split_first_chunk()?;
                Some(Self { element: Some((section, u128::from_le_bytes(*key))), ..Self::of_record(kind, name) })
            }
            [kind, 2, ref name @ ..] => Some(Self { section: Some((0, None)), ..Self::of_record(kind, name) }),
            _ => None,
        }
    }
}

impl StaleName for Part {
    fn heap_bytes(&self) -> usize {
        let item = self.section.as_ref().and_then(|(_, item)| item.as_ref());
        self.record.heap_bytes() + item.map_or(0, Key::heap_bytes)
    }
}

impl Trackers<Part, Slot> {
    /// Records that a record was written with `len` bytes, or removed.
    #[inline]
    pub(super) fn record_row(&mut self, slot: Slot, kind: u8, name: &[u8], len: usize) {
        self.record(slot, name.len() + len, || Part::of_record(kind, name));
    }
}

/// A table of one kind that can be copied part by part.
pub(in crate::machine) trait Divisible: AnyTable {
    fn kind(&self) -> u8;

    /// Returns about how many bytes a snapshot of a slot takes.
    fn slot_bytes(&self, slot: Slot) -> usize;

    /// Reports the changes of a slot to `copy` from now on.
    fn track(&mut self, slot: Slot, copy: &Precopy<Part>);

    /// Returns the first part, or the next one after a part of its kind.
    fn next_part(&self, slot: Slot, after: Option<&Part>) -> Option<Part>;

    /// Appends the bytes of a part; returns whether it exists.
    fn encode_part(&self, slot: Slot, part: &Part, out: &mut Vec<u8>) -> Result<bool, Changed>;

    /// Returns the sections that the records of a slot have now.
    fn sections(&self, _slot: Slot) -> Vec<Part> {
        Vec::new()
    }

    /// See [`Collection::encode_page`].
    fn encode_page(&self, _at: (Slot, &Part), _after: Option<&[u8]>, _bytes: usize, _out: &mut Vec<u8>) -> Page {
        Page::default()
    }

    /// Writes or removes a part of a slot whose entries are not applied yet. `None` if it is malformed.
    fn install_part(&mut self, slot: Slot, part: &Part, bytes: Option<&[u8]>) -> Option<()>;

    /// All installed parts are current, and entries apply to them from now on. `None` if they contradict each other.
    fn finish_parts(&mut self) -> Option<()> {
        Some(())
    }

    /// As [`Divisible::install_part`], once entries are applied. The part can differ only in the stored answer of a write.
    fn correct_part(&mut self, slot: Slot, part: &Part, bytes: Option<&[u8]>) -> Option<()> {
        self.install_part(slot, part, bytes)
    }
}

impl<R: Record> Divisible for Table<R> {
    fn kind(&self) -> u8 {
        R::KIND
    }

    fn slot_bytes(&self, slot: Slot) -> usize {
        self.index.bytes_of(slot)
    }

    fn track(&mut self, slot: Slot, copy: &Precopy<Part>) {
        self.trackers.add(slot, copy);
    }

    fn next_part(&self, slot: Slot, after: Option<&Part>) -> Option<Part> {
        let from = after.map_or(Unbounded, |after| Excluded(after.record.as_bytes()));
        self.index.range(slot, (from, Unbounded)).next().map(|(name, _)| Part::of_record(R::KIND, name.as_bytes()))
    }

    fn encode_part(&self, slot: Slot, part: &Part, out: &mut Vec<u8>) -> Result<bool, Changed> {
        let Some(number) = self.index.get(slot, part.record.as_bytes()) else {
            return Ok(false);
        };
        let row = self.row(number);
        let mut bytes = Vec::with_capacity(row.bytes as usize);
        row.checked(&part.record, &mut bytes)?;
        out.append(&mut bytes);
        Ok(true)
    }

    fn install_part(&mut self, slot: Slot, part: &Part, bytes: Option<&[u8]>) -> Option<()> {
        let new = if let Some(bytes) = bytes { Some(R::decode(bytes)?) } else { None };
        part.element.is_none().then(|| self.change(slot, part.record.as_bytes(), |record| *record = new))
    }
}

/// What all divisible tables hold in one slot.
pub(in crate::machine) struct SlotRecords<'a> {
    slot: Slot,
    /// By kind.
    tables: Vec<&'a dyn Divisible>,
}

impl<'a> SlotRecords<'a> {
    pub(in crate::machine) fn new(slot: Slot, tables: impl Iterator<Item = &'a dyn Divisible>) -> Self {
        let mut tables: Vec<_> = tables.filter(|table| table.has(slot)).collect();
        tables.sort_by_key(|table| table.kind());
        Self { slot, tables }
    }

    fn next_part(&self, after: Option<&Part>) -> Option<Part> {
        self.tables.iter().find_map(|table| match Some(table.kind()).cmp(&after.map(|after| after.kind)) {
            Ordering::Less => None,
            Ordering::Equal => table.next_part(self.slot, after),
            Ordering::Greater => table.next_part(self.slot, None),
        })
    }
}

impl Collection for SlotRecords<'_> {
    type Name = Part;

    fn encode_name(part: &Part, out: &mut Vec<u8>) {
        out.extend_from_slice(&[part.kind, if part.section.is_some() { 2 } else { part.element.is_some().into() }]);
        if let Some((section, key)) = part.element {
            out.push(section);
            out.extend_from_slice(&key.to_le_bytes());
        }
        out.extend_from_slice(part.record.as_bytes());
    }

    fn encode_value(&self, part: &Part, out: &mut Vec<u8>) -> Result<bool, Changed> {
        let table = self.tables.iter().find(|table| table.kind() == part.kind);
        table.map_or(Ok(false), |table| table.encode_part(self.slot, part, out))
    }

    fn encode_after(&self, after: Option<&Part>, bytes: usize, out: &mut Vec<u8>) -> Result<Option<Part>, Changed> {
        let (start, mut next) = (out.len(), self.next_part(after));
        while let Some(part) = next {
            push_item_with(out, |out| Self::encode_name(&part, out));
            push_item_with(out, |out| self.encode_value(&part, out))?.then_some(()).ok_or(Changed)?;
            next = self.next_part(Some(&part));
            if out.len() - start >= bytes {
                return Ok(next.and(Some(part)));
            }
        }
        Ok(None)
    }

    fn is_in_section(part: &Part) -> bool {
        part.section.is_some()
    }

    fn encode_page(&self, section: &Part, after: Option<&[u8]>, bytes: usize, out: &mut Vec<u8>) -> Page {
        let table = self.tables.iter().find(|table| table.kind() == section.kind);
        table.map(|table| table.encode_page((self.slot, section), after, bytes, out)).unwrap_or_default()
    }
}
