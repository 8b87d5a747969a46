//! What eviction needs of a group's keys: a hand that goes round them, and the count of those that were evicted.

use super::{Item, Kv, SlotKeys, size_of_item};
use crate::base::ids::Slot;
use crate::base::time::LogTime;
use crate::util::flat::FlatMap;

/// A crowded slot with more than this fraction of its group's keys is large.
const LARGE_SHARE: usize = 32;

/// A position among the keys of one replica. Writes may make it skip or repeat a few.
#[derive(Debug, Default)]
pub(crate) struct Hand {
    table: usize,
    skipped: usize,
    /// The position in each large slot that it has met, by table. Such a slot, for example a database, may hold no evictable
    /// key or only popular ones. It therefore has its share of each move, instead of the hand to itself for long.
    large: FlatMap<usize, usize>,
}

/// A key that the hand has passed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sampled<'a> {
    pub(crate) slot: Slot,
    pub(crate) key: &'a [u8],
    /// What it counts against the memory limit.
    pub(crate) bytes: usize,
    /// How many entries were applied since it last changed.
    pub(crate) age: u64,
}

impl Kv {
    /// Moves the deadline of a key that must stay. That counts as no change, or feeds and key events would report an expiry.
    pub(in crate::machine) fn postpone(&mut self, key: &[u8], deadline: LogTime) {
        let changes = self.changes;
        self.put_deadline(key, Some(deadline));
        self.changes = changes;
    }

    /// Moves the hand over about `count` keys, or over all if there are fewer.
    ///
    /// Cost: also the empty slots between them.
    pub(crate) fn sample<'a>(&'a self, hand: &mut Hand, count: usize, mut visit: impl FnMut(Sampled<'a>)) {
        let share_of = |len: usize| (count.min(self.key_count) * len).div_ceil(self.key_count.max(1));
        let mut other_count = self.key_count;
        hand.large.retain(|position, _| self.tables.get(*position).is_some_and(|table| self.is_large(table)));
        for (&position, skipped) in &mut hand.large {
            let table = &self.tables[position];
            let (first, share) = (*skipped % table.len(), share_of(table.len()));
            table.iter_from(first).chain(table.iter()).take(share).for_each(|item| visit(self.sampled(position, item)));
            (*skipped, other_count) = (first + share, other_count - table.len());
        }
        let mut left = share_of(other_count);
        for _ in 0..=self.tables.len() {
            if hand.table >= self.tables.len() {
                (hand.table, hand.skipped) = (0, 0);
            }
            let table = &self.tables[hand.table];
            if hand.skipped < table.len() && !hand.large.contains_key(&hand.table) {
                for item in table.iter_from(hand.skipped).take(left) {
                    (hand.skipped, left) = (hand.skipped + 1, left - 1);
                    visit(self.sampled(hand.table, item));
                }
                if self.is_large(table) {
                    hand.large.insert(hand.table, hand.skipped);
                }
            }
            if left == 0 {
                return;
            }
            (hand.table, hand.skipped) = (hand.table + 1, 0);
        }
    }

    fn is_large(&self, table: &SlotKeys) -> bool {
        matches!(table, SlotKeys::Sorted(_)) && table.len() > self.key_count / LARGE_SHARE
    }

    fn sampled<'a>(&self, position: usize, item: &'a Item) -> Sampled<'a> {
        let slot = Slot(self.slots.first.0 + u16::try_from(position).expect("below the number of slots"));
        let current = self.history.current();
        Sampled { slot, key: item.key(), bytes: size_of_item(item), age: current.0 - item.changed_at(current).0 }
    }

    /// As [`Kv::remove`], and counts it.
    pub(in crate::machine) fn evict(&mut self, key: &[u8]) -> bool {
        let is_removed = self.remove(key);
        self.evicted_count += u64::from(is_removed);
        is_removed
    }

    /// Returns how many keys were evicted since the replica was created or last installed a snapshot.
    pub(crate) fn evicted_count(&self) -> u64 {
        self.evicted_count
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::base::ids::GroupId;
    use crate::base::slots::SlotMap;

    #[test]
    fn each_move_has_keys_of_every_large_slot_and_a_lap_has_all_keys() {
        let mut kv = Kv::new(SlotMap::new(1).unwrap().slots_of(GroupId(0)));
        for (prefix, count) in [("{db0}", 2_000), ("{db1}", 1_500), ("spread", 500)] {
            (0..count).for_each(|number| kv.put_text(format!("{prefix}{number}").as_bytes(), b"value", None));
        }
        let mut hand = Hand::default();
        // It meets both databases.
        (0..100).for_each(|_| kv.sample(&mut hand, 40, |_| ()));
        let mut lap = BTreeSet::new();
        for _ in 0..100 {
            let mut keys = Vec::new();
            kv.sample(&mut hand, 40, |sampled| keys.push(sampled.key));
            assert_eq!(keys.iter().map(|key| &key[..5]).collect::<BTreeSet<_>>().len(), 3);
            assert!(keys.len() <= 42);
            lap.extend(keys);
        }
        assert_eq!(lap.len(), 4_000);
    }
}
