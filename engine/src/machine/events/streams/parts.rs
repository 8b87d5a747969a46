//! Copies streams part by part: each one's head, then the items of its ledgers.

use core::ops::Bound::{Excluded, Unbounded};

use super::{KIND, Name, Row, Streams, Summary};
use crate::base::ids::Slot;
use crate::base::slots::slot_of;
use crate::machine::events::ledger::Fields;
use crate::machine::events::stream::Stream;
use crate::machine::keys::precopy::Precopy;
use crate::machine::table::{Changed, Divisible, Part};

/// A stream that is being received. Its parts are of different moments until all are there.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    head: Vec<u8>,
    pub(super) stream: Stream,
}

impl Streams {
    /// Reports what an entry has changed in a stream to the copies in progress.
    pub(super) fn report_changes(&mut self, name: &Name) {
        let (slot, name_bytes) = (name.0, name.1.as_bytes().len());
        let part = |element| Part { kind: KIND, record: name.1.clone(), element, section: None };
        self.scratch.clear();
        if let Some(Row { stream, .. }) = self.rows.get_mut(name) {
            stream.encode_head(&mut self.scratch);
            for (section, ledger) in (0..).zip(stream.ledgers_mut()) {
                for (key, bytes) in ledger.take_journal() {
                    self.trackers.record(slot, name_bytes + bytes, || part(Some((section, key))));
                }
            }
        }
        self.trackers.record(slot, name_bytes + self.scratch.len(), || part(None));
    }

    fn next_item(&self, slot: Slot, after: &Part) -> Option<Part> {
        let ledgers = (0..).zip(self.rows.get(&(slot, after.record.clone()))?.stream.ledgers());
        let (first, from) = after.element.map_or((0, Unbounded), |(section, key)| (section, Excluded(key)));
        let element = ledgers.skip(first.into()).find_map(|(section, ledger)| {
            Some((section, ledger.first_key(if section == first { from } else { Unbounded })?))
        })?;
        Some(Part { element: Some(element), ..after.clone() })
    }
}

impl Divisible for Streams {
    fn kind(&self) -> u8 {
        KIND
    }

    fn slot_bytes(&self, slot: Slot) -> usize {
        self.sums.slot_bytes.get(&slot).copied().unwrap_or(0)
    }

    fn track(&mut self, slot: Slot, copy: &Precopy<Part>) {
        self.trackers.add(slot, copy);
    }

    fn next_part(&self, slot: Slot, after: Option<&Part>) -> Option<Part> {
        let head = |(name, _): (&Name, &Row)| (name.0 == slot).then(|| Part::of_record(KIND, name.1.as_bytes()));
        let Some(after) = after else { return self.in_slot(slot).next().and_then(head) };
        let later = || self.rows.range((Excluded((slot, after.record.clone())), Unbounded));
        self.next_item(slot, after).or_else(|| later().next().and_then(head))
    }

    fn encode_part(&self, slot: Slot, part: &Part, out: &mut Vec<u8>) -> Result<bool, Changed> {
        let name = (slot, part.record.clone());
        let Some(row) = self.rows.get(&name) else { return Ok(false) };
        if let Some((section, key)) = part.element {
            return row.stream.ledgers()[usize::from(section)].encode_item(key, out);
        }
        row.verify_head(&name, &mut Vec::new())?;
        row.stream.encode_head(out);
        Ok(true)
    }

    fn install_part(&mut self, slot: Slot, part: &Part, bytes: Option<&[u8]>) -> Option<()> {
        let name = (slot, part.record.clone());
        match (part.element, bytes) {
            (None, None) => drop(self.incoming.remove(&name)),
            (None, Some(head)) => {
                let incoming = self.incoming.entry(name).or_default();
                if Stream::created_in(&incoming.head) != Stream::created_in(head) {
                    // It was dropped and created again.
                    incoming.stream = Stream::default();
                }
                head.clone_into(&mut incoming.head);
            }
            (Some(item), Some(bytes)) => {
                self.incoming.get_mut(&name)?.stream.install_item(item, Some(Fields::decode(bytes)?))?;
            }
            (Some(item), None) => {
                self.incoming.get_mut(&name).map_or(Some(()), |incoming| incoming.stream.install_item(item, None))?;
            }
        }
        Some(())
    }

    fn finish_parts(&mut self) -> Option<()> {
        while let Some((name, Incoming { head, stream })) = self.incoming.pop_first() {
            let is_new = slot_of(name.1.as_bytes()) == name.0 && !self.rows.contains_key(&name);
            self.insert(name, stream.with_head(&head).filter(|_| is_new)?);
        }
        Some(())
    }

    fn correct_part(&mut self, slot: Slot, part: &Part, bytes: Option<&[u8]>) -> Option<()> {
        let (Some(item), Some(bytes)) = (part.element, bytes) else { return Some(()) };
        let name = (slot, part.record.clone());
        let Row { stream, summary } = self.rows.get_mut(&name)?;
        if stream.correct_item(item, Fields::decode(bytes)?) {
            let corrected = Summary::of(&name, stream, &mut self.scratch);
            self.sums.replace(&name, &core::mem::replace(summary, corrected), &corrected);
        }
        Some(())
    }
}
