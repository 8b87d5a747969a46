//! Detects diverged replicas by comparing state digests.
//!
//! Each replica records its digest after every recent entry, and after every 64th older one. An acknowledgement carries
//! one such note, which the leader compares with its own, at no extra message or computation. A replica that has
//! applied its whole log reports the last index, so that the final writes are checked too. Otherwise it reports the
//! last multiple of 64.
//!
//! The digest is a wrapping sum over keys, so two replicas differ *by the same amount* at every index until an affected
//! key is written again. The leader keeps this difference for each peer. Peers with equal differences agree with each
//! other, even if they were compared at different indexes. The state of a majority is taken as correct. A vote counts
//! only if it is at or after the earliest index with a difference.
//!
//! # Bounds
//! 133 notes per replica. An index for which the leader has no note is not compared.

use core::hash::{Hash, Hasher};

use crate::base::ids::{Incarnation, LogIndex};
use crate::base::limits::MEMBERS_MAX;
use crate::util::sync::hardware::prefetch_for_write;

const NOTES: usize = 64;
/// The notes of one cache line.
const LINE: usize = 4;
/// Interval between the notes that are older than the last [`NOTES`].
const STRIDE: u64 = 64;

/// The state digest at an applied index. Index 0 means no digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub struct Note {
    /// The entry applied last.
    pub applied: LogIndex,
    /// The digest of the state then.
    pub digest: u64,
}

/// What a replica has noted.
#[derive(Clone, Debug)]
#[repr(C)]
pub(crate) struct Notes {
    /// What a follower tells while entries are in flight.
    last_spaced: Note,
    /// The last ones, which move to `recent` together. Nearly every look-up is for one of these, or for `last_spaced`.
    newest: [Note; LINE],
    /// Boxed, so that the fields of a group that every write touches lie close together.
    recent: Box<[Note; NOTES]>,
    spaced: Box<[Note; NOTES]>,
}

impl Default for Notes {
    fn default() -> Self {
        let empty = || Box::new([Note::default(); NOTES]);
        Self { recent: empty(), spaced: empty(), newest: [Note::default(); LINE], last_spaced: Note::default() }
    }
}

/// Hashes nothing: the notes follow from the log, which is hashed.
impl Hash for Notes {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl Notes {
    #[inline]
    pub(crate) fn note(&mut self, applied: LogIndex, digest: u64) {
        let (note, at) = (Note { applied, digest }, place(applied.0));
        self.newest[at % LINE] = note;
        if at % LINE == LINE - 1 {
            // A wide load of the note that was just stored would wait for all earlier stores.
            self.recent[at + 1 - LINE..at].copy_from_slice(&self.newest[..LINE - 1]);
            self.recent[at] = note;
        }
        if applied.0.is_multiple_of(STRIDE) {
            (self.spaced[place(applied.0 / STRIDE)], self.last_spaced) = (note, note);
        }
    }

    /// Starts loading the first two lines that noting the entries `first ..= last` stores to.
    #[inline]
    pub(crate) fn prefetch(&self, first: LogIndex, last: LogIndex) {
        let line_end = first.0 | (LINE as u64 - 1);
        for index in [line_end, line_end + LINE as u64] {
            if index <= last.0 {
                prefetch_for_write(&self.recent[place(index)]);
            }
        }
    }

    /// Returns the digest at an index, if it is noted.
    pub(crate) fn at(&self, applied: LogIndex) -> Option<u64> {
        let (at, is_it) = (place(applied.0), |note: &&Note| note.applied == applied);
        let others = || [&self.newest[at % LINE], &self.recent[at], &self.spaced[place(applied.0 / STRIDE)]];
        let known = Some(&self.last_spaced).filter(is_it).or_else(|| others().into_iter().find(is_it))?;
        (applied > LogIndex(0)).then_some(known.digest)
    }

    /// Returns what to tell the leader: the last index if nothing follows it, or else one that the leader still knows when it
    /// is far ahead.
    pub(crate) fn to_report(&self, applied: LogIndex, last: LogIndex) -> Note {
        let applied = if applied == last { applied } else { LogIndex(applied.0 - applied.0 % STRIDE) };
        self.at(applied).map_or(Note::default(), |digest| Note { applied, digest })
    }
}

fn place(number: u64) -> usize {
    usize::try_from(number % NOTES as u64).expect("below 64")
}

/// What is known of a peer's state, beside the leader's.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Compared {
    /// The last index at which they were the same.
    same: LogIndex,
    /// The last index at which they were compared.
    at: LogIndex,
    /// By how much the peer's digest is more than the leader's, wrapping.
    pub(crate) change: u64,
    /// Whether the peer is known to be wrong: nothing it says counts.
    pub(crate) is_wrong: bool,
    /// The incarnation that was compared.
    incarnation: Option<Incarnation>,
}

/// Where states were compared says nothing as long as they are the same.
impl Hash for Compared {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.change, self.is_wrong).hash(state);
    }
}

impl Compared {
    /// Notes by how much the peer differed at an index. What comes late is dropped.
    pub(crate) fn note(&mut self, at: LogIndex, change: u64) {
        if at < self.at {
            return;
        }
        (self.at, self.change) = (at, change);
        if change == 0 {
            (self.same, self.is_wrong) = (at, false);
        }
    }

    /// Resets the comparison if the peer's incarnation has changed.
    pub(crate) fn begin(&mut self, incarnation: Incarnation) {
        if self.incarnation != Some(incarnation) {
            *self = Self { incarnation: Some(incarnation), ..Self::default() };
        }
    }

    /// The peer has another state than the one that was compared.
    pub(crate) fn forget(&mut self) {
        *self = Self { incarnation: self.incarnation, ..Self::default() };
    }

    pub(crate) fn differs(&self) -> bool {
        self.change != 0
    }

    /// Returns the index at which they differed.
    pub(crate) fn at(&self) -> LogIndex {
        self.at
    }

    /// Returns between which indexes the peer became another than the leader.
    pub(crate) fn window(&self) -> Window {
        Window { first: self.same, last: self.at }
    }
}

/// The indexes between which a state diverged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Window {
    /// The last index at which the state passed a check.
    pub first: LogIndex,
    /// The index at which it failed one.
    pub last: LogIndex,
}

/// Members' votes: by how much each differs from the leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Votes {
    given: [u64; MEMBERS_MAX],
    count: usize,
    /// How many may still be given.
    later: usize,
    members: usize,
}

/// Which state is right.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Right {
    /// The one that differs from the leader's by this: 0 is the leader's own.
    By(u64),
    /// It depends on votes that may still come.
    Open,
    /// No state is that of more than half of the members, whatever comes.
    NoMajority,
}

impl Votes {
    /// Begins with the leader's own, among so many members.
    pub(crate) fn of(members: usize) -> Self {
        Self { given: [0; MEMBERS_MAX], count: 1, later: 0, members }
    }

    pub(crate) fn add(&mut self, change: u64) {
        self.given[self.count] = change;
        self.count += 1;
    }

    pub(crate) fn add_later(&mut self) {
        self.later += 1;
    }

    pub(crate) fn right(&self) -> Right {
        let given = &self.given[..self.count];
        let votes_for = |change: &u64| given.iter().filter(|vote| *vote == change).count();
        let most = given.iter().max_by_key(|change| votes_for(change)).copied().unwrap_or_default();
        let is_majority = |votes: usize| 2 * votes > self.members;
        if is_majority(votes_for(&most)) {
            Right::By(most)
        } else if is_majority(votes_for(&most) + self.later) {
            Right::Open
        } else {
            Right::NoMajority
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn right(members: usize, others: &[u64], later: usize) -> Right {
        let mut votes = Votes::of(members);
        others.iter().for_each(|change| votes.add(*change));
        (0..later).for_each(|_| votes.add_later());
        votes.right()
    }

    #[test]
    fn the_state_of_more_than_half_of_the_members_is_right() {
        assert_eq!(right(3, &[0, 7], 0), Right::By(0), "the leader and one against the other");
        assert_eq!(right(3, &[7, 7], 0), Right::By(7), "both others agree: it is the leader");
        assert_eq!(right(5, &[7, 9, 0], 1), Right::Open);
        assert_eq!(right(5, &[7, 9, 0, 0], 0), Right::By(0));
        assert_eq!(right(1, &[], 0), Right::By(0), "a learner has no vote");
    }

    #[test]
    fn no_state_is_right_without_a_possible_majority() {
        assert_eq!(right(2, &[7], 0), Right::NoMajority);
        assert_eq!(right(3, &[7, 9], 0), Right::NoMajority);
        assert_eq!(right(3, &[7], 1), Right::Open, "the third one may say it");
        assert_eq!(right(3, &[7], 0), Right::NoMajority, "it is wrong itself");
        assert_eq!(right(4, &[0, 7, 7], 0), Right::NoMajority);
    }

    #[test]
    fn the_last_notes_are_kept_and_every_64th_of_those_before() {
        let mut notes = Notes::default();
        for index in 1..=1_000 {
            notes.note(LogIndex(index), index * 10);
        }
        assert!((936..=1_000).all(|index| notes.at(LogIndex(index)) == Some(index * 10)));
        assert_eq!(notes.at(LogIndex(935)), None);
        assert_eq!(notes.at(LogIndex(64)), Some(640));
        assert_eq!((notes.at(LogIndex(0)), notes.at(LogIndex(1_001))), (None, None));
        let reported = |applied, last| notes.to_report(LogIndex(applied), LogIndex(last)).applied.0;
        assert_eq!((reported(1_000, 1_000), reported(1_000, 1_001), reported(63, 64)), (1_000, 960, 0));
    }

    #[test]
    fn a_vote_that_comes_late_does_not_take_back_what_is_known() {
        let mut compared = Compared::default();
        compared.note(LogIndex(5), 0);
        compared.note(LogIndex(9), 3);
        compared.note(LogIndex(7), 0);
        assert!(compared.differs());
        assert_eq!(compared.window(), Window { first: LogIndex(5), last: LogIndex(9) });
        compared.note(LogIndex(12), 0);
        assert!(!compared.differs(), "what differed was written again");
    }
}
