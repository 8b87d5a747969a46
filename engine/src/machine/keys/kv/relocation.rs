//! Copies the values that lie in some stripes of the address space, so that the allocator can free those.
//!
//! Contents and digests stay as they are. The pages of large hashes are not moved.
//!
//! # Bounds
//! A step ends when its budget is spent, also within a collection. A string is copied whole.

use super::{Kv, digest_of_key};
use crate::base::ids::Slot;
use crate::machine::keys::key::Key;

/// The size of a stripe, which is that of the allocator's pages for values of some kilobytes.
const STRIPE_BITS: u32 = 19;
/// A unit is a slot, a key or a page that is looked at, or this many bytes that are copied.
const BYTES_PER_UNIT: usize = 2 << 10;
const STEP_UNITS: usize = 512;

/// A walk through the keys of a group.
#[derive(Debug, Default)]
pub(crate) struct Relocation {
    stripes: Stripes,
    slot: u16,
    /// The last key of that slot that is done.
    after: Option<Key>,
    /// The next record of the key after it.
    rank: usize,
}

/// Which values move, and the budget that is left.
#[derive(Debug, Default)]
pub(super) struct Stripes {
    period: usize,
    offset: usize,
    units: usize,
}

impl Stripes {
    /// Whether these bytes are to be copied. Charges the budget for that.
    pub(super) fn selects(&mut self, bytes: &[u8]) -> bool {
        let is_selected = ((bytes.as_ptr().addr() >> STRIPE_BITS) + self.offset).is_multiple_of(self.period);
        self.spend(1 + if is_selected { bytes.len() / BYTES_PER_UNIT } else { 0 });
        is_selected
    }

    pub(super) fn is_spent(&self) -> bool {
        self.units == 0
    }

    fn spend(&mut self, units: usize) {
        self.units = self.units.saturating_sub(units);
    }
}

impl Relocation {
    /// Grants the budget of a step, which empties one of `period` stripes. `offset` chooses it.
    pub(crate) fn begin_step(&mut self, period: usize, offset: usize) {
        self.stripes = Stripes { period, offset, units: STEP_UNITS };
    }

    /// Prepares for another group, with the rest of the budget.
    pub(crate) fn rewind(&mut self) {
        (self.slot, self.after, self.rank) = (0, None, 0);
    }
}

impl Kv {
    /// Goes on with a walk until its budget is spent; returns whether it has reached the end.
    pub(crate) fn relocate(&mut self, walk: &mut Relocation) -> bool {
        walk.slot = walk.slot.max(self.slots.first.0);
        while walk.slot <= self.slots.last.0 {
            if walk.stripes.is_spent() {
                return false;
            }
            let (position, wanted) = (self.position(Slot(walk.slot)), walk.stripes.units);
            let table = &mut self.tables[position];
            let items = table.sorted_after(walk.after.as_ref().map(Key::as_bytes));
            let keys: Vec<Key> = items.take(wanted).map(|item| Key::new(item.key())).collect();
            let is_last = keys.len() < wanted;
            for key in keys {
                let item = table.get_mut(digest_of_key(key.as_bytes()), key.as_bytes());
                if walk.stripes.is_spent() || item.is_some_and(|it| !it.relocate(&mut walk.stripes, &mut walk.rank)) {
                    return false;
                }
                (walk.after, walk.rank) = (Some(key), 0);
            }
            if is_last {
                (walk.slot, walk.after, walk.rank) = (walk.slot + 1, None, 0);
            }
            walk.stripes.spend(1);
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

    fn empty() -> Kv {
        Kv::new(SlotMap::new(1).unwrap().slots_of(GroupId(0)))
    }

    fn apply(kv: &mut Kv, command: &Command<'_>) {
        kv.apply(Moment { time: LogTime(0) }, command, &mut AnswerSink::discard());
    }

    #[test]
    fn every_string_moves_in_bounded_steps_and_nothing_changes() {
        let (mut kv, keys) = (empty(), (0..1500).map(|n| format!("{{a}}{n}")).collect::<Vec<_>>());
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
        let (mut walk, mut steps) = (Relocation::default(), 1);
        walk.begin_step(1, 0);
        while !kv.relocate(&mut walk) {
            walk.begin_step(1, 0);
            steps += 1;
        }
        assert!(steps > (16_384 + 1500 + 1000) / STEP_UNITS, "{steps} steps");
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
        let (digest, mut walk, mut before, mut moved) = (kv.digest(), Relocation::default(), addresses(&kv), 0);
        let mut is_done = false;
        while !is_done {
            let visited = PAGES_VISITED.get();
            walk.begin_step(1, 0);
            is_done = kv.relocate(&mut walk);
            assert_eq!(PAGES_VISITED.get(), visited);
            let after = addresses(&kv);
            let count = before.iter().zip(&after).filter(|(old, new)| old != new).count();
            assert!(count <= STEP_UNITS, "{count} pages");
            (before, moved) = (after, moved + count);
        }
        assert_eq!((moved, kv.digest()), (2 * MEMBER_COUNT, digest));
        kv.check();
    }

    #[test]
    fn an_appended_string_moves_to_a_block_of_the_same_size() {
        let (mut kv, mut walk) = (empty(), Relocation::default());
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
        while !kv.relocate(&mut walk) {
            walk.begin_step(1, 0);
        }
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
