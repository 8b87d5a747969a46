//! The leader's replication progress for one peer, which decides what to send it next.
//!
//! ```text
//!            connected              ack                    behind the start of the log
//!   Lost ───────────────▶ Probe ──────────▶ Replicate ───────────────▶ Snapshot
//!    ▲                    ▲  │ mismatch: lower │                          │ installed
//!    │ connection lost    │  ▼                 │ no ack for too long      ▼
//!    └─────────(any)      └──────────◀─────────┴────────────────────── Replicate
//! ```
//!
//! A peer that does not answer fills its window and is sent nothing more; after `probe_after` it is down to one empty
//! append at a time. It never holds up the leader: what it misses leaves the log, and it gets a snapshot when it is back.
//!
//! A peer whose log is full drops entries and reports the gap, but answers probes. So if it reports the same gap again, its window
//! closes for as long as that gap has lasted. Empty appends still renew the lease and carry the commit index, which can make room.
//!
//! # Time and units
//! Times are on the leader's clock.

use core::time::Duration;

use crate::base::ids::{Incarnation, LogIndex, NodeId, ReplicaId};
use crate::base::planted::{self, coherence, rule};
use crate::base::time::{Instant, LogTime};
use crate::machine::snapshot::{Pieces, SnapshotSender};
use crate::protocol::comparison::Compared;
use crate::protocol::message::{Ack, StreamId};
use crate::util::inline_queue::InlineQueue;

/// How much longer than for other answers a leader waits for that to a chunk: with the defaults, as long as for a connection.
pub(crate) const SNAPSHOT_TIMEOUT_FACTOR: u32 = 15;

/// The shortest pause before entries are resent into the same gap.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// One other member of a group, as its leader sees it. The fields that every write touches come first.
#[derive(Debug, Hash)]
#[repr(C, align(64))]
pub(crate) struct Peer {
    pub(crate) node: NodeId,
    /// Whether the node is a member in the current epoch, rather than a learner or only a proposed member.
    pub(crate) is_member: bool,
    /// Whether the last turn left its entries and commit notices to the batch.
    pub(crate) is_lazy: bool,
    /// Whether it has lacked committed entries since replication resumed. The background job sends those.
    pub(crate) is_catching_up: bool,
    /// The incarnation that counts in quorums, once it is fixed. Another one of the same node is a learner.
    pub(crate) voter: Option<Incarnation>,
    /// The incarnation at the other end of the connection.
    pub(crate) present: Option<Incarnation>,
    /// Largest index the voter has acknowledged in this epoch. Stays when the voter is gone.
    pub(crate) voted: LogIndex,
    pub(crate) progress: Progress,
    /// Its state, beside the leader's.
    pub(crate) compared: Compared,
    window: InlineQueue<(LogIndex, usize)>,
    window_bytes: usize,
    /// Until when the window is closed.
    paused_until: Option<Instant>,
    /// The commit index it was told last.
    pub(crate) sent_commit: LogIndex,
    /// When it last answered, or was first owed an answer.
    pub(crate) heard: Instant,
    /// Largest index the present incarnation has acknowledged, since the last change began.
    pub(crate) matched: LogIndex,
    /// Latest send time that an incarnation has echoed, in any epoch of this leader, and which one.
    echo: Instant,
    echoed_by: Option<Incarnation>,
    /// When the read leases that this incarnation has granted end.
    grant_end: Instant,
    /// As `voter` and `voted`, in the epoch of a change that is under way.
    pub(crate) next_voter: Option<Incarnation>,
    pub(crate) next_voted: LogIndex,
    /// The last coherent entry that it was told of, if all are told.
    pub(crate) sent_coherent: LogIndex,
    /// The last renewal of leases that it was told of; 0 if it has to be told of all.
    pub(crate) sent_renewals: u64,
    /// The last one that an incarnation has said it knows, and which incarnation.
    renewals: u64,
    renewals_known_by: Option<Incarnation>,
    /// While it is catching up: the end of the log when it was last sent as much as had been appended.
    pub(crate) level_at: LogIndex,
    /// After which entry it has last reported a gap, and when it first did.
    gap: Option<(LogIndex, Instant)>,
}

/// For which epoch an acknowledgement counts: the one it was sent in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tally {
    /// The one that is led.
    Current,
    /// The one that is led, while a change is under way. It counts, but says nothing about what is held by now: the peer may
    /// have followed another leader since, which had it cut what it acknowledges here.
    Before,
    /// The one of the change under way.
    Next,
}

/// What a peer is sent next.
#[derive(Debug, Hash)]
pub(crate) enum Progress {
    /// There is no connection.
    Lost,
    /// The matching point is unknown: at most one append, without entries, in flight.
    Probe {
        /// The append says what lies before this index.
        next: LogIndex,
        /// Whether it is in flight.
        is_sent: bool,
    },
    /// The matching point is known: appends are pipelined up to the window.
    Replicate {
        /// First entry not yet sent.
        next: LogIndex,
    },
    /// It is behind the start of the log.
    Snapshot(Box<SnapshotSend>),
}

/// A snapshot on its way.
#[derive(Debug, Hash)]
pub(crate) struct SnapshotSend {
    pub(crate) stream: StreamId,
    pub(crate) base: crate::base::ids::EntryId,
    /// First unsent entry after the snapshot's base.
    pub(crate) next: LogIndex,
    pub(crate) cursor: SnapshotSender,
    /// The chunk that is being sent in pieces. No entries are sent meanwhile.
    pub(crate) divided: Option<DividedChunk>,
    /// Chunks sent and chunks acknowledged.
    pub(crate) sent: u32,
    pub(crate) acked: u32,
    pub(crate) is_complete: bool,
    /// Whether the peer has asked for it. A further request was then on its way before, and does not end it.
    pub(crate) is_asked_for: bool,
    /// When the next chunk may leave, or might if there were one: as long as the last one takes at the rate of copies.
    pub(crate) next_at: Instant,
    /// When the latest chunk was sent.
    pub(crate) chunk_sent_at: Instant,
    /// When the transfer last made progress. Unlike [`Peer::heard`] it ignores acknowledgements of entries sent after an
    /// unanswered chunk: steady writes would keep a transfer that has lost a chunk, or its answer, from ever timing out.
    pub(crate) progressed_at: Instant,
}

/// A chunk whose first piece has been sent, and whose last one has not.
#[derive(Debug, Hash)]
pub(crate) struct DividedChunk {
    pub(crate) pieces: Pieces,
    /// The last applied entry when the chunk was encoded, and its time.
    pub(crate) at: crate::base::ids::EntryId,
    pub(crate) time: LogTime,
    pub(crate) is_last: bool,
}

impl SnapshotSend {
    /// Whether the peer owes the answer to a chunk, or the confirmation that it has installed the snapshot.
    fn awaits_answer(&self) -> bool {
        self.is_complete || self.acked < self.sent
    }

    /// Notes that the next chunk is sent.
    pub(crate) fn on_chunk_sent(&mut self, is_last: bool, now: Instant) {
        if !self.awaits_answer() {
            self.progressed_at = now;
        }
        self.sent += 1;
        (self.is_complete, self.chunk_sent_at) = (is_last, now);
    }
}

impl Peer {
    pub(crate) fn new(node: NodeId) -> Self {
        Self {
            node,
            is_member: true,
            is_lazy: false,
            is_catching_up: false,
            voter: None,
            present: None,
            voted: LogIndex(0),
            next_voter: None,
            next_voted: LogIndex(0),
            matched: LogIndex(0),
            echo: Instant(0),
            echoed_by: None,
            grant_end: Instant(0),
            sent_commit: LogIndex(0),
            sent_coherent: LogIndex(0),
            sent_renewals: 0,
            renewals: 0,
            renewals_known_by: None,
            level_at: LogIndex(0),
            heard: Instant(0),
            progress: Progress::Lost,
            compared: Compared::default(),
            window: InlineQueue::with_capacity(64),
            window_bytes: 0,
            paused_until: None,
            gap: None,
        }
    }

    /// Returns the replica at the other end of the connection.
    pub(crate) fn replica(&self) -> Option<ReplicaId> {
        self.present.map(|incarnation| ReplicaId { node: self.node, incarnation })
    }

    /// Whether the replica at the other end of the connection counts in quorums.
    pub(crate) fn is_voter_present(&self) -> bool {
        self.present.is_some() && self.present == self.voter
    }

    /// Whether the connected incarnation is a learner, while another incarnation of its node is the voter.
    pub(crate) fn is_learner_present(&self) -> bool {
        self.present.is_some() && self.voter.is_some() && self.present != self.voter
    }

    /// Notes a new connection: nothing is known of what the other end holds.
    pub(crate) fn on_connected(&mut self, incarnation: Incarnation, last: LogIndex, now: Instant) {
        if self.present != Some(incarnation) {
            self.matched = LogIndex(0);
        }
        (self.present, self.gap, self.paused_until) = (Some(incarnation), None, None);
        self.compared.begin(incarnation);
        self.resend_renewals();
        self.begin_probe(last.next(), now);
    }

    /// Makes this incarnation the voter, and discards any other's acknowledgements.
    pub(crate) fn count(&mut self, incarnation: Incarnation) {
        if self.voter != Some(incarnation) {
            (self.voter, self.voted) = (Some(incarnation), LogIndex(0));
        }
    }

    /// Has no incarnation count in quorums.
    pub(crate) fn count_none(&mut self) {
        (self.voter, self.voted) = (None, LogIndex(0));
    }

    pub(crate) fn on_lost(&mut self) {
        self.present = None;
        self.progress = Progress::Lost;
        self.clear_window();
    }

    pub(crate) fn begin_probe(&mut self, next: LogIndex, now: Instant) {
        self.progress = Progress::Probe { next, is_sent: false };
        self.is_lazy = false;
        (self.sent_commit, self.sent_coherent) = (LogIndex(0), LogIndex(0));
        self.heard = now;
        self.clear_window();
    }

    /// Notes that it lacks entries that it was sent after `after`. Pauses them if resending has not helped.
    pub(crate) fn record_gap(&mut self, after: LogIndex, now: Instant, pause_max: Duration) {
        // Each append that was in flight reports the gap, and only the first finds no probe.
        if matches!(self.progress, Progress::Probe { .. }) {
            return;
        }
        match self.gap {
            Some((known, since)) if known == after => {
                self.paused_until = Some(now.saturating_add(now.since(since).max(PAUSE_MIN).min(pause_max)));
            }
            Some(_) | None => self.gap = Some((after, now)),
        }
    }

    /// Returns until when it is sent no entries.
    #[inline]
    pub(crate) fn paused_until(&self) -> Option<Instant> {
        self.paused_until
    }

    pub(crate) fn resume_if_due(&mut self, now: Instant) {
        self.paused_until.take_if(|until| *until <= now);
    }

    /// Begins the count for a change: which incarnation will be a voter, if any.
    pub(crate) fn begin_next(&mut self, voter: Option<Incarnation>) {
        (self.next_voter, self.next_voted) = (voter, LogIndex(0));
    }

    /// Resets progress for a configuration change, and restarts any probe at `last`: the peer may since have trimmed
    /// the position that was probed.
    pub(crate) fn forget_matched(&mut self, last: LogIndex) {
        if !planted::is(coherence::ACKNOWLEDGED_ANEW) {
            self.matched = LogIndex(0);
        }
        (self.renewals, self.sent_renewals) = (0, 0);
        if let Progress::Probe { next, is_sent } = &mut self.progress {
            (*next, *is_sent) = (last.next(), false);
        }
    }

    /// Switches to the voter and acknowledgements of the activated change.
    pub(crate) fn enter_next(&mut self) {
        (self.voter, self.voted) = (self.next_voter, self.next_voted);
        self.begin_next(None);
    }

    /// Returns the latest send time that `voter` has echoed.
    pub(crate) fn echo_of(&self, voter: Option<Incarnation>) -> Instant {
        if voter.is_some() && voter == self.echoed_by { self.echo } else { Instant(0) }
    }

    /// Returns when the read leases that `voter` has granted end.
    pub(crate) fn grant_of(&self, voter: Option<Incarnation>) -> Instant {
        if voter.is_some() && voter == self.echoed_by { self.grant_end } else { Instant(0) }
    }

    /// Notes the read lease of the acknowledgement that [`Peer::on_ack`] has just got.
    #[inline]
    pub(crate) fn record_grant(&mut self, end: Instant) {
        self.grant_end = self.grant_end.max(end);
    }

    /// Returns the last renewal that `voter` has said it knows.
    pub(crate) fn renewals_of(&self, voter: Option<Incarnation>) -> u64 {
        if voter.is_some() && voter == self.renewals_known_by { self.renewals } else { 0 }
    }

    /// Rewinds to the last renewal that the peer has acknowledged.
    pub(crate) fn resend_renewals(&mut self) {
        self.sent_renewals = self.renewals_of(self.present);
    }

    /// Notes which renewals the incarnation at the other end of the connection knows.
    pub(crate) fn on_renewed(&mut self, through: u64) {
        self.renewals = self.renewals_of(self.present).max(through);
        self.renewals_known_by = self.present;
    }

    /// Notes an acknowledgement of the live log, given in the epoch that `tally` names.
    #[inline]
    pub(crate) fn on_ack(&mut self, tally: Tally, matched: LogIndex, sent: Instant, now: Instant) {
        self.heard = now;
        if self.present != self.echoed_by {
            (self.echo, self.grant_end, self.echoed_by) = (Instant(0), Instant(0), self.present);
        }
        self.echo = self.echo.max(sent);
        // Voters only: nothing counts that a replica outside the configuration has said.
        match tally {
            Tally::Current | Tally::Before
                if self.is_voter_present()
                    || planted::is(planted::common::LEARNER_COUNTED)
                    || planted::is(rule::MEMBERS_COUNT) =>
            {
                self.voted = self.voted.max(matched);
            }
            Tally::Next if self.present.is_some() && self.present == self.next_voter => {
                self.next_voted = self.next_voted.max(matched);
            }
            Tally::Current | Tally::Before | Tally::Next => {}
        }
        if tally == Tally::Before {
            return self.shrink_window(matched);
        }
        self.matched = self.matched.max(matched);
        self.go_on(matched, now);
    }

    /// Notes an acknowledgement of entries that were sent with a snapshot.
    pub(crate) fn on_snapshot_ack(&mut self, ack: &Ack, now: Instant) {
        self.heard = now;
        self.shrink_window(ack.matched);
        // A chunk may be queued behind these entries, or a copy that has all chunks may need them to be installed.
        if let Progress::Snapshot(send) = &mut self.progress
            && send.stream == ack.stream
            && (ack.sent <= send.chunk_sent_at || send.acked == send.sent)
        {
            send.progressed_at = now;
        }
    }

    /// Continues replication after `matched`.
    #[inline]
    pub(crate) fn go_on(&mut self, matched: LogIndex, now: Instant) {
        self.heard = now;
        self.shrink_window(matched);
        match &mut self.progress {
            Progress::Probe { .. } => self.progress = Progress::Replicate { next: matched.next() },
            Progress::Replicate { next } => *next = (*next).max(matched.next()),
            Progress::Snapshot(_) | Progress::Lost => {}
        }
    }

    /// Notes entries sent, to be acknowledged up to `last`.
    #[inline]
    pub(crate) fn on_sent(&mut self, last: LogIndex, bytes: usize, now: Instant) {
        if self.window.is_empty() {
            self.heard = now;
        }
        self.window.push_back((last, bytes));
        self.window_bytes += bytes;
    }

    #[inline]
    pub(crate) fn shrink_window(&mut self, matched: LogIndex) {
        while let Some((_, bytes)) = self.window.pop_front_if(|(last, _)| *last <= matched) {
            self.window_bytes -= bytes;
        }
    }

    pub(crate) fn clear_window(&mut self) {
        self.window.clear();
        self.window_bytes = 0;
    }

    /// Returns how many more bytes may be sent before an acknowledgement.
    pub(crate) fn window_left(&self, window_bytes: usize) -> usize {
        if self.paused_until.is_some() { 0 } else { window_bytes.saturating_sub(self.window_bytes) }
    }

    /// Returns since when it has owed an answer to what it was sent.
    #[inline]
    pub(crate) fn owes_since(&self) -> Option<Instant> {
        let is_waiting = match &self.progress {
            // It may have answered all that was sent, and wait for its next chunk.
            Progress::Snapshot(send) => send.awaits_answer() || !self.window.is_empty(),
            Progress::Lost | Progress::Probe { .. } | Progress::Replicate { .. } => self.owes_answer(),
        };
        is_waiting.then_some(self.heard)
    }

    /// Returns when an outstanding response times out: after `probe_after`, or much later during a snapshot, which is
    /// costly to restart and may have large chunks.
    #[inline]
    pub(crate) fn answers_by(&self, probe_after: Duration) -> Option<Instant> {
        let since = self.owes_since()?;
        Some(match &self.progress {
            Progress::Snapshot(send) => {
                let since = if send.awaits_answer() { send.progressed_at } else { since };
                since.max(send.next_at).saturating_add(SNAPSHOT_TIMEOUT_FACTOR * probe_after)
            }
            Progress::Lost | Progress::Probe { .. } | Progress::Replicate { .. } => since.saturating_add(probe_after),
        })
    }

    /// Whether it owes an answer.
    #[inline]
    pub(crate) fn owes_answer(&self) -> bool {
        match &self.progress {
            Progress::Lost => false,
            Progress::Probe { is_sent, .. } => *is_sent,
            Progress::Replicate { .. } => !self.window.is_empty(),
            Progress::Snapshot(_) => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAUSE_MAX: Duration = Duration::from_millis(8);

    /// Has a peer report a gap for each of three appends, and then answer the probe. Returns how long it is paused.
    fn drop_window(peer: &mut Peer, after: LogIndex, now: Instant) -> Duration {
        for _ in 0..3 {
            peer.record_gap(after, now, PAUSE_MAX);
            peer.begin_probe(after.next(), now);
        }
        peer.on_ack(Tally::Current, after, now, now);
        peer.paused_until().map_or(Duration::ZERO, |until| until.since(now))
    }

    #[test]
    fn entries_are_resent_into_the_same_gap_after_growing_pauses() {
        let (mut peer, mut now) = (Peer::new(NodeId(2)), Instant(0));
        peer.progress = Progress::Replicate { next: LogIndex(20) };
        for (after, pause_ms) in [(5, 0), (5, 1), (5, 1), (5, 2), (5, 4), (5, 8), (5, 8), (6, 0), (6, 1)] {
            let pause = drop_window(&mut peer, LogIndex(after), now);
            assert_eq!(pause, Duration::from_millis(pause_ms));
            peer.resume_if_due(now);
            assert_eq!(peer.window_left(100), if pause.is_zero() { 100 } else { 0 });
            now = now.saturating_add(pause);
            peer.resume_if_due(now);
            assert_eq!(peer.window_left(100), 100);
        }
    }
}
