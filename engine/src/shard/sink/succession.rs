//! Claims in a partition that has been split: a database keeps a record for every group that has ever written there.
//!
//! A successor's first claim builds on the newest record of each of its slots, and every claim fences the groups that had some of
//! its slots before. This module is not a stable API.

use super::{Answer, Ask, Kept, Mark};
use crate::base::ids::{Epoch, GroupId, Slot};
use crate::base::slots::SlotRange;

/// The record of another group that has claimed some of the slots in question.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overlap {
    /// The group.
    pub group: GroupId,
    /// Its slots.
    pub slots: SlotRange,
    /// Its record.
    pub kept: Kept,
    /// Whether another cluster has written it.
    pub is_foreign: bool,
}

/// As [`Kept::claim`], beside `overlaps`. If the claim succeeds, they are changed too, and must be written with `own`.
/// `has_others` is about the group's own record, or about its rows if it has none.
pub fn claim_among(
    (own, overlaps): (&mut Kept, &mut [Overlap]),
    (ask, slots): (&Ask, SlotRange),
    may_overwrite: bool,
    has_others: bool,
) -> Answer {
    let is_foreign = overlaps.iter().any(|other| other.is_foreign);
    let newest = overlaps.iter().filter(|other| !other.is_foreign).map(|other| age(&other.kept)).max();
    if newest > Some((ask.loss_gen, ask.epoch)) {
        return Answer::Fenced;
    }
    let (mut kept, mut has_others) = (*own, has_others || is_foreign);
    if newest > Some(age(own)) && !is_foreign {
        let before: Vec<Option<&Kept>> =
            slots.slots().map(|slot| newest_of(overlaps, slot).map(|other| &other.kept)).collect();
        // Rows that a record accounts for are no sign of another cluster.
        has_others &= own.term > 0 || before.contains(&None);
        let loss_gen = before.iter().flatten().map(|kept| kept.loss_gen).min().unwrap_or(own.loss_gen);
        let mark = oldest(before.iter().map(|kept| kept.and_then(|kept| kept.mark)));
        kept = Kept { loss_gen, epoch: Epoch(0), term: own.term.max(1), mark };
    }
    let answer = kept.claim(ask, may_overwrite, has_others);
    if let Answer::Claimed { .. } = answer {
        *own = kept;
        for other in overlaps {
            other.kept =
                if other.is_foreign { Kept::default() } else { Kept { term: other.kept.term + 1, ..other.kept } };
        }
    }
    answer
}

/// Returns the record that describes all rows of `slots`, if one does.
#[must_use]
pub fn covering(own: Kept, overlaps: &[Overlap], slots: SlotRange) -> Option<Kept> {
    let Some(newest) = overlaps.iter().filter(|other| age(&other.kept) > age(&own)).max_by_key(|other| other.group)
    else {
        return Some(own);
    };
    (newest.slots.contains(slots.first) && newest.slots.contains(slots.last)).then_some(newest.kept)
}

/// Returns a mark that is true of several groups together. It lies before the log of their successor.
pub(super) fn oldest(marks: impl Iterator<Item = Option<Mark>>) -> Option<Mark> {
    let both =
        |one: Mark, other: Mark| Mark { through: one.through.min(other.through), latest: one.latest.max(other.latest) };
    marks.collect::<Option<Vec<Mark>>>()?.into_iter().reduce(both)
}

fn newest_of(overlaps: &[Overlap], slot: Slot) -> Option<&Overlap> {
    overlaps.iter().filter(|other| other.slots.contains(slot)).max_by_key(|other| age(&other.kept))
}

fn age(kept: &Kept) -> (u64, Epoch) {
    (kept.loss_gen, kept.epoch)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::LogIndex;
    use crate::shard::sink::Question;

    const MARK: Mark = Mark { through: LogIndex(7), latest: LogIndex(9) };

    fn range(first: u16, last: u16) -> SlotRange {
        SlotRange { first: Slot(first), last: Slot(last) }
    }

    fn record(slots: SlotRange, loss_gen: u64, epoch: u64) -> Overlap {
        let kept = Kept { loss_gen, epoch: Epoch(epoch), term: 1, mark: Some(MARK) };
        Overlap { group: GroupId(epoch.try_into().unwrap()), slots, kept, is_foreign: false }
    }

    /// The database has rows in these slots.
    fn claim(own: &mut Kept, overlaps: &mut [Overlap], slots: SlotRange, (loss_gen, epoch): (u64, u64)) -> Answer {
        let what = Question::Claim { slots, may_overwrite: false };
        let (ask, is_new) = (Ask { group: GroupId(9), number: 1, epoch: Epoch(epoch), loss_gen, what }, own.term == 0);
        claim_among((own, overlaps), (&ask, slots), false, is_new)
    }

    #[test]
    fn a_successor_inherits_the_mark_and_fences_its_source() {
        let (mut source, mut own) = ([record(range(0, 9), 0, 1)], Kept::default());
        assert_eq!(claim(&mut own, &mut source, range(0, 4), (0, 3)), Answer::Claimed { term: 2, mark: Some(MARK) });
        assert_eq!(source[0].kept.term, 2, "a late batch of the source names term 1");
        let mut successor = [Overlap { kept: own, ..record(range(0, 4), 0, 3) }];
        assert_eq!(claim(&mut source[0].kept, &mut successor, range(0, 9), (0, 2)), Answer::Fenced);
    }

    #[test]
    fn a_loss_is_judged_by_the_newest_record_of_each_slot() {
        let mut before = [record(range(0, 9), 0, 1), record(range(0, 4), 1, 5)];
        assert!(matches!(claim(&mut Kept::default(), &mut before, range(0, 2), (1, 7)), Answer::Claimed { .. }));
        assert_eq!(claim(&mut Kept::default(), &mut before, range(0, 9), (1, 7)), Answer::Foreign);
    }

    #[test]
    fn rows_that_no_record_accounts_for_are_foreign() {
        assert_eq!(claim(&mut Kept::default(), &mut [record(range(0, 4), 0, 1)], range(0, 9), (0, 3)), Answer::Foreign);
        let mut other_cluster = [Overlap { is_foreign: true, ..record(range(0, 9), 0, 8) }];
        assert_eq!(claim(&mut Kept::default(), &mut other_cluster, range(0, 9), (0, 1)), Answer::Foreign);
    }
}
