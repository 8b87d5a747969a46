//! How far a connection has written each group. Answers come in any order: some wait for readers, or for a database, and others do not.
//!
//! # Bounds
//! One entry for each group, and [`RECENT_MAX`] more. A connection that writes one group only allocates nothing.

use hashbrown::HashTable;

use crate::base::ids::{Epoch, GroupId, LogIndex};
use crate::util::sync::hardware::touch_bucket;

/// The tables of many connections do not fit the processor's cache, so this many writes are entered together.
const RECENT_MAX: usize = 16;

/// The log positions of one connection's writes, by group.
#[derive(Debug, Default)]
pub(super) struct Writes {
    /// The place among the connection's requests of the write that was sent last, its group, and how far that is written.
    last: Option<(u64, GroupId, Written)>,
    /// Earlier writes that are not in `others` yet.
    recent: Vec<(GroupId, Written)>,
    others: HashTable<(GroupId, Written)>,
}

/// Where a write is, as far as was said. The later one is the greater one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Written {
    pub(super) loss_gen: u64,
    pub(super) epoch: Epoch,
    pub(super) index: LogIndex,
}

impl Writes {
    /// Notes the answer to the request at `place`.
    #[inline(always)]
    pub(super) fn note(&mut self, place: u64, group: GroupId, written: Written) {
        let mut noted = (place, group, written);
        let last = self.last.get_or_insert(noted);
        if last.0 <= place {
            core::mem::swap(last, &mut noted);
        }
        let (_, group, written) = noted;
        if last.1 == group {
            last.2 = written.max(last.2);
            return;
        }
        self.recent.push((group, written));
        if self.recent.len() == RECENT_MAX {
            self.enter_recent();
        }
    }

    #[inline(never)]
    fn enter_recent(&mut self) {
        self.recent.iter().for_each(|(group, _)| touch_bucket(&self.others, hash_of(*group)));
        for (group, written) in self.recent.drain(..) {
            let entry = self.others.entry(hash_of(group), |(of, _)| *of == group, |(of, _)| hash_of(*of));
            let (_, known) = entry.or_insert((group, written)).into_mut();
            *known = written.max(*known);
        }
    }

    /// Returns the furthest write to a group.
    pub(super) fn of(&self, group: GroupId) -> Option<Written> {
        let last = self.last.filter(|(_, of, _)| *of == group).map(|(_, _, written)| written);
        let is_of_group = |(of, _): &(GroupId, Written)| *of == group;
        let earlier =
            self.recent.iter().filter(|it| is_of_group(it)).chain(self.others.find(hash_of(group), is_of_group));
        last.max(earlier.map(|(_, written)| *written).max())
    }

    /// Returns the group of the write that was sent last, and the furthest write to it.
    pub(super) fn last(&self) -> Option<(GroupId, Written)> {
        let (_, group, _) = self.last?;
        Some((group, self.of(group)?))
    }
}

/// Group numbers are dense, so an odd multiplier keeps the low bits distinct and mixes the high ones.
fn hash_of(group: GroupId) -> u64 {
    u64::from(group.0).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_answers_does_not_matter() {
        let at = |index| Written { loss_gen: 0, epoch: Epoch(1), index: LogIndex(index) };
        // The first one has waited for the database, and has taken effect behind the third.
        let answers = [(0, GroupId(0), at(12)), (1, GroupId(1), at(5)), (2, GroupId(0), at(11))];
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let mut writes = Writes::default();
            for (place, group, written) in order.map(|number| answers[number]) {
                writes.note(place, group, written);
            }
            assert_eq!((writes.last(), writes.of(GroupId(1))), (Some((GroupId(0), at(12))), Some(at(5))), "{order:?}");
        }
    }

    #[test]
    fn the_furthest_write_of_each_of_many_groups_is_known_after_every_answer() {
        let (mut writes, mut expected) = (Writes::default(), [None; 40]);
        for place in 0..500_u64 {
            let group = usize::try_from(place * place % 37).unwrap();
            let written = Written { loss_gen: 0, epoch: Epoch(1), index: LogIndex(place * 31 % 101) };
            writes.note(place, GroupId(u32::try_from(group).unwrap()), written);
            expected[group] = expected[group].max(Some(written));
            assert!((0..).zip(expected).all(|(group, expected)| writes.of(GroupId(group)) == expected), "{place}");
        }
    }
}
