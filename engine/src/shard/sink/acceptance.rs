//! Decides whether a group may serve, given that the database may have rows which it lacks.
//!
//! A new group, and one that has accepted a loss, would answer nil for a stored key, and later write over its row. So it serves
//! only once a claim is accepted: the database then has no such rows, or they were loaded or given up. The host keeps that fact
//! in the consistent core, by slot and loss generation. Later leaders and successors therefore need no database to serve.

use super::Sink;
use crate::base::feature::UpgradeStage;
use crate::base::ids::{GroupId, Slot};
use crate::base::slots::{SLOT_COUNT, SlotRange};
use crate::util::flat::FlatMap;

/// What a node has read from the consistent core. It may lag, which only makes requests wait.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Acceptance {
    /// By loss generation, the slots whose groups lack no stored row.
    pub slots: FlatMap<u64, SlotSet>,
    /// Whether the cluster has served clients before it kept this record: under an earlier release, or without a sink.
    pub was_in_use: bool,
    /// Whether the rows of read-through keys expire with them, if that is known. A leader needs it to log a write.
    pub expires_rows: Option<bool>,
}

/// How the database has answered the claim of a group on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// It has not, or the group is not written from here.
    Unanswered,
    /// It follows the group.
    Accepted,
    /// It has rows that the group lacks, so an operator must decide.
    Refused,
}

/// Whether every node writes to the same database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sharing {
    /// It does, so a refusal means that no write of the group is stored.
    Shared,
    /// Each has its own. An outdated one says nothing about a group that the others have accepted.
    PerNode,
}

impl Acceptance {
    /// Whether the record has all slots of a group.
    #[must_use]
    pub fn has(&self, slots: SlotRange, loss_gen: u64) -> bool {
        self.slots.get(&loss_gen).is_some_and(|accepted| accepted.contains(slots))
    }

    /// Whether a group may serve the keys that the database stores.
    pub(in crate::shard) fn admits(
        &self,
        (slots, loss_gen): (SlotRange, u64),
        (claim, sharing): (Claim, Sharing),
        upgrade: UpgradeStage,
    ) -> bool {
        let is_recorded = self.has(slots, loss_gen);
        if claim == Claim::Refused && (sharing == Sharing::Shared || !is_recorded) {
            return false;
        }
        // The leaders of earlier releases keep no record.
        upgrade == UpgradeStage::Pending
            || (self.expires_rows.is_some() && (is_recorded || (self.was_in_use && loss_gen == 0)))
    }
}

impl Sink {
    /// Returns how the database has answered the latest claim of a group.
    #[must_use]
    pub fn claim(&self, group: GroupId) -> Claim {
        self.streams.get(&group).map_or(Claim::Unanswered, |stream| stream.claim())
    }
}

/// A set of slots, with one bit for each. It always fits a value of the core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotSet(Vec<u8>);

impl Default for SlotSet {
    fn default() -> Self {
        Self(vec![0; SET_BYTES])
    }
}

impl SlotSet {
    /// Reads what [`SlotSet::as_bytes`] has returned.
    #[must_use]
    pub fn from_bytes(bytes: Vec<u8>) -> Option<Self> {
        (bytes.len() == SET_BYTES).then_some(Self(bytes))
    }

    /// Returns the stored form.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Adds all these slots.
    pub fn insert(&mut self, slots: SlotRange) {
        slots.slots().map(place_of).for_each(|(byte, bit)| self.0[byte] |= bit);
    }

    /// Whether it has all these slots.
    #[must_use]
    pub fn contains(&self, slots: SlotRange) -> bool {
        let has = |slot| {
            let (byte, bit) = place_of(slot);
            self.0[byte] & bit != 0
        };
        let (start, end) = (slots.first.0.next_multiple_of(8), (slots.last.0 + 1) / 8 * 8);
        if start >= end {
            return slots.slots().all(has);
        }
        let has_whole_bytes = self.0[usize::from(start / 8)..usize::from(end / 8)].iter().all(|byte| *byte == u8::MAX);
        has_whole_bytes && (slots.first.0..start).chain(end..=slots.last.0).map(Slot).all(has)
    }
}

fn place_of(slot: Slot) -> (usize, u8) {
    (usize::from(slot.0 / 8), 1 << (slot.0 % 8))
}

const SET_BYTES: usize = SLOT_COUNT as usize / 8;

#[cfg(test)]
mod tests {
    use super::*;

    fn range(first: u16, last: u16) -> SlotRange {
        SlotRange { first: Slot(first), last: Slot(last) }
    }

    /// The record of a cluster whose slots 0 to 99 were accepted before any loss.
    fn recorded() -> Acceptance {
        let mut record = Acceptance { expires_rows: Some(true), ..Acceptance::default() };
        record.slots.entry(0).or_default().insert(range(0, 99));
        record
    }

    #[test]
    fn a_set_contains_a_range_only_with_every_slot() {
        let mut set = SlotSet::default();
        [range(3, 20), range(22, 40), range(16_000, 16_383)].into_iter().for_each(|slots| set.insert(slots));
        for (first, last) in (0..48).flat_map(|first| (first..48).map(move |last| (first, last))) {
            let expected = (first >= 3 && last <= 20) || (first >= 22 && last <= 40);
            assert_eq!(set.contains(range(first, last)), expected, "{first} to {last}");
        }
        assert!(set.contains(range(16_001, 16_383)));
        assert_eq!(SlotSet::from_bytes(set.as_bytes().to_vec()), Some(set));
    }

    #[test]
    fn only_a_recorded_group_serves_without_the_database() {
        let unanswered = (Claim::Unanswered, Sharing::Shared);
        let admits = |record: &Acceptance, group| record.admits(group, unanswered, UpgradeStage::Finalized);
        let (own, successor, other, lost) =
            ((range(0, 99), 0), (range(50, 99), 0), (range(100, 199), 0), (range(0, 99), 1));
        assert_eq!([own, successor, other, lost].map(|group| admits(&recorded(), group)), [true, true, false, false]);
        assert!(!admits(&Acceptance { expires_rows: None, ..recorded() }, own));

        let in_use = Acceptance { was_in_use: true, ..recorded() };
        assert_eq!([other, lost].map(|group| admits(&in_use, group)), [true, false]);
        assert!(Acceptance::default().admits(lost, unanswered, UpgradeStage::Pending));
    }

    #[test]
    fn a_refusal_stops_a_group_unless_it_comes_from_one_outdated_file() {
        for upgrade in [UpgradeStage::Pending, UpgradeStage::Finalized] {
            let admits = |slots, sharing| recorded().admits((slots, 0), (Claim::Refused, sharing), upgrade);
            assert!(!admits(range(0, 99), Sharing::Shared) && !admits(range(100, 199), Sharing::PerNode));
            assert!(admits(range(0, 99), Sharing::PerNode));
        }
    }
}
