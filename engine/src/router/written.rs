//! How far a connection has written each group. Answers come in any order: some wait for readers, or for a database, and others do not.
//!
//! # Bounds
//! One entry for each group. A connection that writes one group only allocates nothing.

use hashbrown::HashTable;

use crate::ids::{Epoch, GroupId, LogIndex};

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Writes {
    /// The place among the connection's requests of the write that was sent last, its group, and how far that is written.
    last: Option<(u64, GroupId, Written)>,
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
    pub(super) fn note(&mut self, place: u64, group: GroupId, written: Written) {
        let mut noted = (place, group, written);
        let last = self.last.get_or_insert(noted);
        if last.0 <= place {
            core::mem::swap(last, &mut noted);
        }
        let (_, group, written) = noted;
        let known = if last.1 == group {
            &mut last.2
        } else {
            let entry = self.others.entry(hash_of(group), |(of, _)| *of == group, |(of, _)| hash_of(*of));
            &mut entry.or_insert((group, written)).into_mut().1
        };
        *known = written.max(*known);
    }

    /// Returns the furthest write to a group.
    pub(super) fn of(&self, group: GroupId) -> Option<Written> {
        let last = self.last.filter(|(_, of, _)| *of == group).map(|(_, _, written)| written);
        last.max(self.others.find(hash_of(group), |(of, _)| *of == group).map(|(_, written)| *written))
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
}
