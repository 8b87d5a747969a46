//! Copies the values that lie in some stripes of the address space, so that the allocator can free those.
//!
//! Contents and digests stay as they are. The pages of large hashes are not moved.
//!
//! # Bounds
//! A slice ends when its budget is spent, also within a collection. A string is copied whole, and so is a small slot.

use super::{Item, Kv, SlotKeys, digest_of_key};
use crate::base::ids::Slot;
use crate::base::scheduler::Budget;
use crate::machine::keys::key::Key;

/// The size of a stripe, which is that of the allocator's pages for values of some kilobytes.
const STRIPE_BITS: u32 = 19;
/// Key order only serves to resume within a slot. One with no more bytes is moved at once, which is faster than sorting it.
const SMALL_SLOT_BYTES: usize = 64 << 10;
/// How many names of a larger slot are looked up at a time.
const NAMES_LEN: usize = 128;

/// A walk through the keys of a group.
#[derive(Debug, Default)]
pub(crate) struct Relocation {
    period: usize,
    offset: usize,
    slot: u16,
    /// The last key of that slot that is done.
    after: Option<Key>,
    /// The next record of the key after it.
    rank: usize,
}

/// Which values move, and the budget for that.
#[derive(Debug)]
pub(super) struct Stripes<'a> {
    period: usize,
    offset: usize,
    budget: &'a mut Budget,
}

impl Stripes<'_> {
    /// Whether these bytes are to be copied. Charges the budget for that.
    pub(super) fn selects(&mut self, bytes: &[u8]) -> bool {
        let is_selected = ((bytes.as_ptr().addr() >> STRIPE_BITS) + self.offset).is_multiple_of(self.period);
        self.budget.spend_bytes(if is_selected { bytes.len() } else { 0 });
        is_selected
    }

    pub(super) fn is_spent(&self) -> bool {
        self.budget.is_spent()
    }
}

impl Relocation {
    /// Has it empty one of `period` stripes. `offset` chooses it.
    pub(crate) fn select(&mut self, period: usize, offset: usize) {
        (self.period, self.offset) = (period, offset);
    }

    /// Prepares for another group.
    pub(crate) fn rewind(&mut self) {
        (self.slot, self.after, self.rank) = (0, None, 0);
    }

    /// Goes on within a slot. Returns whether it has reached the end.
    fn walk_in_order(&mut self, table: &mut SlotKeys, budget: &mut Budget) -> bool {
        let mut stripes = Stripes { period: self.period, offset: self.offset, budget };
        let items = table.sorted_after(self.after.as_ref().map(Key::as_bytes));
        let keys: Vec<Key> = items.take(NAMES_LEN).map(|item| Key::new(item.key())).collect();
        let is_last = keys.len() < NAMES_LEN;
        for key in keys {
            let item = table.get_mut(digest_of_key(key.as_bytes()), key.as_bytes());
            if stripes.is_spent() || item.is_some_and(|item| !item.relocate(&mut stripes, &mut self.rank)) {
                return false;
            }
            (self.after, self.rank) = (Some(key), 0);
        }
        is_last
    }
}

impl Kv {
    /// Goes on with a walk until the budget is spent; returns whether it has reached the end.
    pub(crate) fn relocate(&mut self, walk: &mut Relocation, budget: &mut Budget) -> bool {
        walk.slot = walk.slot.max(self.slots.first.0);
        while walk.slot <= self.slots.last.0 {
            if budget.is_spent() {
                return false;
            }
            let position = self.position(Slot(walk.slot));
            let (table, bytes) = (&mut self.tables[position], self.slot_sums.used_bytes(position));
            if let (SlotKeys::Hashed(items), ..=SMALL_SLOT_BYTES) = (&mut *table, bytes) {
                let mut unlimited = Budget::UNLIMITED;
                let mut stripes = Stripes { period: walk.period, offset: walk.offset, budget: &mut unlimited };
                items.iter().for_each(Item::prefetch_head);
                items.iter_mut().for_each(|item| _ = item.relocate(&mut stripes, &mut 0));
                budget.spend(items.len());
                budget.spend_bytes(bytes);
            } else if walk.walk_in_order(table, budget) {
                budget.spend(1);
            } else {
                continue;
            }
            (walk.slot, walk.after, walk.rank) = (walk.slot + 1, None, 0);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::GroupId;
    use crate::base::slots::SlotMap;
    use crate::base::time::LogTime;
    use crate::machine::answer::AnswerSink;
    use crate::machine::collections;
    use crate::machine::command::{Command, Op};
    use crate::machine::keys::kv::{Kind, Moment, OwnedValue, Value, tree::PAGES_VISITED};

    const STEPS: usize = 512;

    fn of_all_stripes() -> Relocation {
        Relocation { period: 1, ..Relocation::default() }
    }

    fn empty() -> Kv {
        Kv::new(SlotMap::new(1).unwrap().slots_of(GroupId(0)))
    }

    fn apply(kv: &mut Kv, command: &Command<'_>) {
        kv.apply(Moment { time: LogTime(0) }, command, &mut AnswerSink::discard());
    }

    #[test]
    fn every_string_moves_in_bounded_steps_and_nothing_changes() {
        let (mut kv, keys) = (
            empty(),
            (0..2000).map(|n| if n < 1500 { format!("{{a}}{n}") } else { format!("{n}") }).collect::<Vec<_>>(),
        );
        for (n, key) in keys.iter().enumerate() {
            kv.put_text(key.as_bytes(), &vec![7; [10, 5000][n % 2]], (n % 3 == 0).then_some(LogTime(1 << 40)));
        }
        let (push, element) = (collections::find("rpush").unwrap(), [7; 400]);
        (0..3000).for_each(|_| apply(&mut kv, &push.encode([&b"list"[..], &element[..]].into_iter(), 0).command()));
        let address = |kv: &Kv, key: &String| match kv.item(key.as_bytes()).unwrap().value() {
            Value::Text(text) => text.as_ptr().addr(),
            Value::Hash(_) | Value::Collection(_) => unreachable!(),
        };
        let (digest, before) = (kv.digest(), keys.iter().map(|key| address(&kv, key)).collect::<Vec<_>>());
        let (mut walk, mut steps) = (of_all_stripes(), 1);
        while !kv.relocate(&mut walk, &mut Budget::of_steps(STEPS)) {
            steps += 1;
        }
        assert!(steps > (16_384 + 1500 + 1000) / STEPS, "{steps} steps");
        assert!(keys.iter().zip(before).all(|(key, before)| address(&kv, key) != before));
        assert_eq!(kv.digest(), digest);
        kv.check();
    }

    #[test]
    fn every_page_of_a_sorted_set_moves_in_bounded_steps_without_a_search() {
        const MEMBER_COUNT: usize = 1500;
        let (mut kv, add) = (empty(), collections::find("zadd").unwrap());
        // Each fills a page of the records, and one of the index.
        for member in (0..MEMBER_COUNT).map(|number| format!("{number:0600}")) {
            apply(&mut kv, &add.encode([&b"board"[..], b"1", member.as_bytes()].into_iter(), 0).command());
        }
        let addresses = |kv: &Kv| {
            let set = kv.item(b"board").unwrap().value().collection(Kind::SortedSet).unwrap();
            let records = set.records().iter().chain(set.index().unwrap().iter());
            records.map(|(name, _)| name.as_ptr().addr()).collect::<Vec<_>>()
        };
        let (digest, mut walk, mut before, mut moved) = (kv.digest(), of_all_stripes(), addresses(&kv), 0);
        let mut is_done = false;
        while !is_done {
            let visited = PAGES_VISITED.get();
            is_done = kv.relocate(&mut walk, &mut Budget::of_steps(STEPS));
            assert_eq!(PAGES_VISITED.get(), visited);
            let after = addresses(&kv);
            let count = before.iter().zip(&after).filter(|(old, new)| old != new).count();
            assert!(count <= STEPS, "{count} pages");
            (before, moved) = (after, moved + count);
        }
        assert_eq!((moved, kv.digest()), (2 * MEMBER_COUNT, digest));
        kv.check();
    }

    #[test]
    fn an_appended_string_moves_to_a_block_of_the_same_size() {
        let (mut kv, mut walk) = (empty(), of_all_stripes());
        for (op, len) in [(Op::Set, 4000), (Op::Append, 1)] {
            apply(&mut kv, &Command { value: &vec![7; len], ..Command::new(op, b"k") });
        }
        let capacity = |kv: &mut Kv| {
            kv.edit(b"k", |value| {
                let OwnedValue::Text(text) = value else { unreachable!() };
                text.capacity()
            })
        };
        let before = capacity(&mut kv);
        while !kv.relocate(&mut walk, &mut Budget::of_steps(1)) {}
        assert_eq!(capacity(&mut kv), before);
    }

    #[test]
    fn a_string_has_little_spare_capacity_however_it_grows() {
        let mut kv = empty();
        for (op, len) in [(Op::Set, 4000), (Op::Append, 1), (Op::Append, 900), (Op::Set, 6000), (Op::Set, 3500)] {
            apply(&mut kv, &Command { value: &vec![7; len], ..Command::new(op, b"k") });
            kv.edit(b"k", |value| {
                let OwnedValue::Text(text) = value else { unreachable!() };
                assert!(text.capacity() <= text.len() * 9 / 8 + 64, "{} for {}", text.capacity(), text.len());
            });
        }
    }
}
