//! An ordered map that keeps the digest and the size of its items, and can be copied and scrubbed.

use core::ops::RangeBounds;
use std::collections::BTreeMap;

use crate::machine::command::{items, push_item};
use crate::machine::kv::digest_of_record;
use crate::machine::table::{Changed, numbers};

const NUMBERS: usize = 7;
const HEAD_BYTES: usize = size_of::<u128>() + 8 * NUMBERS;

/// The stored form of an item. Snapshots and digests are made of it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Fields<'a> {
    pub(super) numbers: [u64; NUMBERS],
    pub(super) bytes: [&'a [u8]; 2],
}

impl Fields<'_> {
    fn head(&self, key: u128) -> [u8; HEAD_BYTES] {
        let mut head = [0; HEAD_BYTES];
        head[..16].copy_from_slice(&key.to_le_bytes());
        for (place, number) in head[16..].chunks_exact_mut(8).zip(self.numbers) {
            place.copy_from_slice(&number.to_le_bytes());
        }
        head
    }

    fn digest(&self, key: u128) -> u64 {
        let digest = digest_of_record(0, &self.head(key), self.bytes[0]);
        if self.bytes[1].is_empty() { digest } else { digest_of_record(1, &digest.to_le_bytes(), self.bytes[1]) }
    }
}

pub(super) trait Item: Sized {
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
}

impl<V> Default for Ledger<V> {
    fn default() -> Self {
        Self { items: BTreeMap::new(), digest: 0, bytes: 0 }
    }
}

impl<V: Item> Ledger<V> {
    /// Reads what [`AnyLedger::encode`] wrote.
    pub(super) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut ledger = Self::default();
        while let Some((key, rest)) = bytes.split_first_chunk() {
            let (numbers, rest) = numbers(rest)?;
            let mut list = items(rest);
            let (first, second) = (list.next()?, list.next()?);
            ledger.insert(u128::from_le_bytes(*key), V::from_fields(Fields { numbers, bytes: [first, second] })?);
            bytes = &rest[8 + first.len() + second.len()..];
        }
        bytes.is_empty().then_some(ledger)
    }

    pub(super) fn insert(&mut self, key: u128, item: V) {
        let digest = item.fields().digest(key);
        self.digest = self.digest.wrapping_add(digest);
        self.bytes += item.size();
        let replaced = self.items.insert(key, (item, digest));
        replaced.map(|replaced| self.subtract(replaced));
    }

    pub(super) fn remove(&mut self, key: u128) -> Option<V> {
        self.items.remove(&key).map(|removed| self.subtract(removed))
    }

    pub(super) fn pop_first(&mut self) -> Option<(u128, V)> {
        self.items.pop_first().map(|(key, removed)| (key, self.subtract(removed)))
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

    fn subtract(&mut self, (item, digest): (V, u64)) -> V {
        self.digest = self.digest.wrapping_sub(digest);
        self.bytes -= item.size();
        item
    }
}

/// A ledger of any item type.
pub(super) trait AnyLedger {
    fn digest(&self) -> u64;

    fn encode(&self, out: &mut Vec<u8>);

    /// Verifies items from the key `from` on, one unit of `budget` each. Returns where to resume, or `None` at the end.
    fn scrub(&self, from: u128, budget: &mut i64) -> Result<Option<u128>, Changed>;
}

impl<V: Item> AnyLedger for Ledger<V> {
    fn digest(&self) -> u64 {
        self.digest
    }

    fn encode(&self, out: &mut Vec<u8>) {
        for (key, item) in self.range(..) {
            let fields = item.fields();
            out.extend_from_slice(&fields.head(key));
            fields.bytes.iter().for_each(|bytes| push_item(out, bytes));
        }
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
