//! What the leaders of one engine count and time for metrics and advice. Nothing here affects a decision.
//!
//! # Bounds
//! One replication round is timed at a time, at most one per [`ROUND_EVERY`] and for at most [`ROUND_MAX`].

use core::ops::AddAssign;
use core::time::Duration;

use crate::base::ids::GroupId;
use crate::base::limits::MEMBERS_MAX;
use crate::base::time::Instant;

const ROUND_EVERY: Duration = Duration::from_millis(50);
const ROUND_MAX: Duration = Duration::from_secs(2);

/// Outcomes of quorum requests at leaders.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QuorumCounts {
    /// Reads that a quorum confirmed.
    pub reads_confirmed: u64,
    /// Reads that failed with `NOQUORUM`.
    pub reads_refused: u64,
    /// Replicas that caught up while a read waited for them.
    pub repairs: u64,
    /// Writes answered with `COMMITTED`.
    pub writes_committed: u64,
    /// Writes answered with `ACCEPTED`.
    pub writes_accepted: u64,
    /// Writes that committed and failed with `UNDERREPLICATED`.
    pub writes_underreplicated: u64,
}

impl AddAssign for QuorumCounts {
    fn add_assign(&mut self, other: Self) {
        self.reads_confirmed += other.reads_confirmed;
        self.reads_refused += other.reads_refused;
        self.repairs += other.repairs;
        self.writes_committed += other.writes_committed;
        self.writes_accepted += other.writes_accepted;
        self.writes_underreplicated += other.writes_underreplicated;
    }
}

/// How long one append took to be acknowledged by one member, two members and so on. The leader is the first.
#[derive(Clone, Copy, Debug)]
pub struct Round {
    sent: Instant,
    micros: [u32; MEMBERS_MAX],
    len: usize,
}

impl Round {
    pub(super) fn new(sent: Instant) -> Self {
        Self { sent, micros: [0; MEMBERS_MAX], len: 1 }
    }

    pub(super) fn sent(&self) -> Instant {
        self.sent
    }

    /// Records that `members` have acknowledged by `now`.
    pub(super) fn record(&mut self, members: usize, now: Instant) {
        let len = members.clamp(self.len, MEMBERS_MAX);
        self.micros[self.len..len].fill(u32::try_from(now.since(self.sent).as_micros()).unwrap_or(u32::MAX));
        self.len = len;
    }

    /// Returns the microseconds until `members` had acknowledged, if that many did.
    pub(super) fn micros(&self, members: usize) -> Option<u32> {
        self.micros[..self.len].get(members.checked_sub(1)?).copied()
    }
}

/// Picks the rounds that are timed.
#[derive(Debug, Default)]
pub(crate) struct RoundTimer {
    next_at: Instant,
    open: Option<(GroupId, Round)>,
    finished: Option<Round>,
}

impl RoundTimer {
    /// Whether a round is being timed or the next one is due.
    #[inline]
    pub(crate) fn is_active(&self, now: Instant) -> bool {
        now >= self.next_at
    }

    /// Times the appends that `group` sends at `now`, unless another round is being timed.
    pub(crate) fn try_start(&mut self, group: GroupId, now: Instant) {
        match self.open {
            None => self.open = Some((group, Round::new(now))),
            Some((_, round)) if now.since(round.sent) > ROUND_MAX => self.finish(now),
            Some(_) => {}
        }
    }

    /// Returns when the round that is being timed was sent, if it belongs to `group`.
    pub(crate) fn sent_by(&self, group: GroupId) -> Option<Instant> {
        self.open.filter(|(timed, _)| *timed == group).map(|(_, round)| round.sent)
    }

    /// Records that `members` have acknowledged the open round.
    pub(crate) fn record(&mut self, members: usize, now: Instant) {
        if let Some((_, round)) = &mut self.open {
            round.record(members, now);
        }
    }

    pub(crate) fn finish(&mut self, now: Instant) {
        self.finished = self.open.take().map(|(_, round)| round);
        self.next_at = now.saturating_add(ROUND_EVERY);
    }

    pub(crate) fn take_finished(&mut self) -> Option<Round> {
        self.finished.take()
    }
}
