//! An ordered map that keeps the digest and the size of its items, and can be copied and scrubbed.

use core::ops::{Bound, RangeBounds};
use core::panic::RefUnwindSafe;
use std::collections::BTreeMap;

use crate::machine::command::push_item;
use crate::machine::keys::kv::{Discarded, digest_of_record};
use crate::machine::keys::precopy::split_item;
use crate::machine::table::{Changed, numbers};

const NUMBERS: usize = 7;
const HEAD_BYTES: usize = size_of::<u128>() + 8 * NUMBERS;

/// The stored form of an item. Snapshots and digests are made of it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Fields<'a> {
    pub(super) numbers: [u64; NUMBERS],
    pub(super) bytes: [&'a [u8]; 2],
}

impl<'a> Fields<'a> {
    /// Reads the fields at the front of `bytes`, and returns the rest too.
    pub(super) fn split(bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (numbers, rest) = numbers(bytes)?;
        let (first, rest) = split_item(rest)?;
        let (second, rest) = split_item(rest)?;
        Some((Self { numbers, bytes: [first, second] }, rest))
    }

    pub(super) fn decode(bytes: &'a [u8]) -> Option<Self> {
        Self::split(bytes).and_then(|(fields, rest)| rest.is_empty().then_some(fields))
    }

    fn encode(&self, out: &mut Vec<u8>) {
        push_numbers(out, &self.numbers);
        self.bytes.iter().for_each(|bytes| push_item(out, bytes));
    }

    fn head(&self, key: u128) -> [u8; HEAD_BYTES] {
        let mut head = [0; HEAD_BYTES];
        head[..16].copy_from_slice(&key.to_le_bytes());
        for (place, number) in head[16..].as_chunks_mut().0.iter_mut().zip(self.numbers) {
            *place = number.to_le_bytes();
        }
        head
    }

    fn digest(&self, key: u128) -> u64 {
        let digest = digest_of_record(0, &self.head(key), self.bytes[0]);
        if self.bytes[1].is_empty() { digest } else { digest_of_record(1, &digest.to_le_bytes(), self.bytes[1]) }
    }
}

pub(super) trait Item: Sized + Send + Sync + RefUnwindSafe + 'static {
    fn fields(&self) -> Fields<'_>;

    /// Reads untrusted fields.
    fn from_fields(fields: Fields<'_>) -> Option<Self>;

    /// Returns the memory that the item takes, with its share of the map and of any index.
    fn size(&self) -> usize;
}

#[derive(Debug)]
pub(super) struct Ledger<V> {
    items: BTreeMap<u128, (V, u64)>,
    digest: u64,
    bytes: usize,
    /// See [`AnyLedger::begin_journal`].
    journal: Option<Vec<(u128, usize)>>,
}

impl<V> Default for Ledger<V> {
    fn default() -> Self {
        Self { items: BTreeMap::new(), digest: 0, bytes: 0, journal: None }
    }
}

impl<V: Item> Ledger<V> {
    /// Writes or removes an item of a snapshot. `None` if it is malformed.
    pub(super) fn install(&mut self, key: u128, fields: Option<Fields<'_>>) -> Option<()> {
        match fields {
            Some(fields) => self.insert(key, V::from_fields(fields)?),
            None => drop(self.remove(key)),
        }
        Some(())
    }

    pub(super) fn insert(&mut self, key: u128, item: V) {
        let digest = item.fields().digest(key);
        self.digest = self.digest.wrapping_add(digest);
        self.bytes += item.size();
        self.record(key, item.size());
        let replaced = self.items.insert(key, (item, digest));
        replaced.map(|replaced| self.subtract(key, replaced));
    }

    pub(super) fn remove(&mut self, key: u128) -> Option<V> {
        self.items.remove(&key).map(|removed| self.subtract(key, removed))
    }

    pub(super) fn pop_first(&mut self) -> Option<(u128, V)> {
        self.items.pop_first().map(|(key, removed)| (key, self.subtract(key, removed)))
    }

    pub(super) fn get(&self, key: u128) -> Option<&V> {
        self.items.get(&key).map(|(item, _)| item)
    }

    pub(super) fn first(&self) -> Option<(u128, &V)> {
        self.items.first_key_value().map(|(key, (item, _))| (*key, item))
    }

    pub(super) fn range(&self, keys: impl RangeBounds<u128>) -> impl DoubleEndedIterator<Item = (u128, &V)> {
        self.items.range(keys).map(|(key, (item, _))| (*key, item))
    }

    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn record(&mut self, key: u128, size: usize) {
        if let Some(journal) = &mut self.journal {
            journal.push((key, size));
        }
    }

    fn subtract(&mut self, key: u128, (item, digest): (V, u64)) -> V {
        self.record(key, 0);
        self.digest = self.digest.wrapping_sub(digest);
        self.bytes -= item.size();
        item
    }
}

/// A ledger of any item type.
pub(super) trait AnyLedger {
    fn digest(&self) -> u64;

    /// Appends the key and the fields of each item.
    fn encode(&self, out: &mut Vec<u8>);

    fn first_key(&self, from: Bound<u128>) -> Option<u128>;

    /// Verifies an item and appends its fields; returns whether it exists.
    fn encode_item(&self, key: u128, out: &mut Vec<u8>) -> Result<bool, Changed>;

    /// Records the key and the new size of each item that changes, until [`AnyLedger::take_journal`].
    fn begin_journal(&mut self);

    fn take_journal(&mut self) -> Vec<(u128, usize)>;

    /// Empties the ledger.
    fn discard(&mut self) -> Discarded;

    /// Verifies items from the key `from` on, one unit of `budget` each. Returns where to resume, or `None` at the end.
    fn scrub(&self, from: u128, budget: &mut i64) -> Result<Option<u128>, Changed>;
}

impl<V: Item> AnyLedger for Ledger<V> {
    fn digest(&self) -> u64 {
        self.digest
    }

    fn encode(&self, out: &mut Vec<u8>) {
        for (key, item) in self.range(..) {
            out.extend_from_slice(&key.to_le_bytes());
            item.fields().encode(out);
        }
    }

    fn first_key(&self, from: Bound<u128>) -> Option<u128> {
        self.range((from, Bound::Unbounded)).next().map(|(key, _)| key)
    }

    fn encode_item(&self, key: u128, out: &mut Vec<u8>) -> Result<bool, Changed> {
        let Some((item, digest)) = self.items.get(&key) else { return Ok(false) };
        let fields = item.fields();
        fields.encode(out);
        if fields.digest(key) == *digest { Ok(true) } else { Err(Changed) }
    }

    fn begin_journal(&mut self) {
        self.journal = Some(Vec::new());
    }

    fn take_journal(&mut self) -> Vec<(u128, usize)> {
        self.journal.take().unwrap_or_default()
    }

    fn discard(&mut self) -> Discarded {
        Discarded::new(core::mem::take(self).items)
    }

    fn scrub(&self, from: u128, budget: &mut i64) -> Result<Option<u128>, Changed> {
        for (key, (item, digest)) in self.items.range(from..) {
            if *budget <= 0 {
                return Ok(Some(*key));
            }
            *budget -= 1;
            if item.fields().digest(*key) != *digest {
                return Err(Changed);
            }
        }
        Ok(None)
    }
}

/// Returns the upper and the lower half of a key.
#[expect(clippy::cast_possible_truncation, reason = "the halves are wanted")]
pub(super) fn split(key: u128) -> (u64, u64) {
    ((key >> 64) as u64, key as u64)
}

pub(super) fn join(upper: u64, lower: u64) -> u128 {
    u128::from(upper) << 64 | u128::from(lower)
}

pub(super) fn push_numbers(out: &mut Vec<u8>, numbers: &[u64]) {
    numbers.iter().for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
}
