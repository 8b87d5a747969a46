//! The conditions under which a database applies a batch.

use std::collections::{BTreeMap, BTreeSet};

use super::audit::Record;
use super::rewrites::Due;
use super::{Answer, Batch, Gap, LivePins, Mark, Overlap, Rewrite, Row, Transition, Unstored, WriteSet};
use crate::base::feature::UpgradeStage;
use crate::base::ids::LogIndex;
use crate::machine::confirmed_mark::ConfirmedMark;

/// The mark in the answer to a claim whose sources have lost commits. It is never stored, and no batch sets it.
pub(super) const SOURCES_ROLLED_BACK: Mark = Mark { through: LogIndex(u64::MAX), latest: LogIndex(0) };

/// Accompanies a [`Batch`]; see [`Sink::guard`](super::Sink::guard).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Guard {
    /// The mark that the previous claim or batch left in the database.
    pub(super) previous: Option<Mark>,
    /// The row count of each proposed write. These rows come first in the batch.
    pub(super) write_lens: Vec<usize>,
    pub(super) spared: Vec<Box<[u8]>>,
    pub(super) audit: Vec<Record>,
    pub(super) copies: BTreeSet<Box<[u8]>>,
    pub(super) has_checked_copies: bool,
    pub(super) may_set_aside: bool,
    pub(super) upgrade: UpgradeStage,
    /// Of a claim: what the database has confirmed to the sources of the group.
    pub(super) inherited_marks: Vec<ConfirmedMark>,
    /// Has every read-through key of the batch.
    pub(super) write_sets: BTreeMap<Box<[u8]>, Option<WriteSet>>,
    pub(super) live_pins: Option<LivePins>,
    /// Of all other keys.
    pub(super) rewrite: Rewrite,
    pub(super) rewrites: BTreeMap<Box<[u8]>, Due>,
}

impl Guard {
    /// Splits the rows of `batch` into units that the database must accept or refuse as a whole.
    ///
    /// The rows of one proposed write form a unit. Every other row is a unit of its own.
    pub fn units<'a>(&self, batch: &'a Batch) -> impl Iterator<Item = &'a [Row]> {
        let mut rest = batch.rows.as_slice();
        self.write_lens.iter().copied().chain(core::iter::repeat(1)).map_while(move |len| rest.split_off(..len))
    }

    /// Returns how many of the first [`Self::units`] are proposed writes, which have no effect if they are refused.
    #[must_use]
    pub fn proposed_count(&self) -> usize {
        self.write_lens.len()
    }

    /// Whether a row is of a read-through key that was only found in memory. Store it only if its pattern is new: otherwise
    /// it is a copy, and another program may have changed the row since.
    #[must_use]
    pub fn is_copy(&self, key: &[u8]) -> bool {
        self.copies.contains(key)
    }

    /// Returns the write set to store with the row of a read-through key.
    #[must_use]
    pub fn write_set(&self, key: &[u8]) -> Option<&WriteSet> {
        self.write_sets.get(key)?.as_ref()
    }

    /// Returns what to write of a row, given the write set that was last stored with it in this loss generation.
    #[must_use]
    pub fn unstored(&self, key: &[u8], stored: Option<&WriteSet>) -> Unstored {
        self.write_set(key)
            .filter(|_| self.rewrite(key) == Rewrite::None)
            .map_or(Unstored::ALL, |set| set.unstored(stored))
    }

    /// Returns the write sets that are still needed, if it is time to delete the others.
    #[must_use]
    pub fn live_pins(&self) -> Option<&LivePins> {
        self.live_pins.as_ref()
    }

    /// Returns where a row is written even if its key has not changed.
    #[must_use]
    pub fn rewrite(&self, key: &[u8]) -> Rewrite {
        let own = self.rewrites.get(key).map_or(Rewrite::None, |due| due.rewrite);
        if self.write_sets.contains_key(key) { own } else { own.max(self.rewrite) }
    }

    /// Whether the group has no read-through copies from before a loss, so that a claim may go on with the rows.
    #[must_use]
    pub fn has_checked_copies(&self) -> bool {
        self.has_checked_copies
    }

    /// Whether every later leader will retry the rows that the database sets aside.
    #[must_use]
    pub fn may_set_aside(&self) -> bool {
        self.may_set_aside
    }

    /// Returns whether every node which shares the database is known to run this release.
    #[must_use]
    pub fn upgrade(&self) -> UpgradeStage {
        self.upgrade
    }

    /// Returns the answer to a claim, amended if a source among `overlaps` has lost commits. The group's own mark cannot show
    /// that: after a merge it is the lowest of several, which count the entries of different logs.
    #[must_use]
    pub fn check_sources(&self, answer: Answer, overlaps: &[Overlap]) -> Answer {
        let mark_of = |group| overlaps.iter().find(|other| other.group == group).and_then(|other| other.kept.mark);
        let is_lost = |source: &ConfirmedMark| mark_of(source.group).is_none_or(|mark| mark.through < source.through);
        if let Answer::Claimed { term, .. } = answer
            && self.inherited_marks.iter().any(is_lost)
        {
            return Answer::Claimed { term, mark: Some(SOURCES_ROLLED_BACK) };
        }
        answer
    }

    /// Returns the keys whose rows must survive the sweep of [`Batch::whole`] although they were not rewritten: the
    /// database refused the new value, or a proposed write to the key is not settled yet.
    pub fn spared(&self) -> impl Iterator<Item = &[u8]> {
        self.spared.iter().map(|key| &**key)
    }

    /// Returns the transitions to store in the batch's transaction. One that is already there, by group and entry, is skipped.
    pub fn transitions(&self) -> impl Iterator<Item = &Transition> {
        self.audit.iter().filter_map(|record| if let Record::Transition(it) = record { Some(&**it) } else { None })
    }

    /// Returns the gaps among the transitions, to store in the same transaction.
    pub fn gaps(&self) -> impl Iterator<Item = &Gap> {
        self.audit.iter().filter_map(|record| if let Record::Gap(gap) = record { Some(gap) } else { None })
    }
}
