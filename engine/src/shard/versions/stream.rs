//! The pending writes of one actor to one slot, and how far each peer has got with them.
//!
//! # Invariants
//! Counters ascend. They are consecutive, except for writes that were logged and then lost in an accepted loss.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::message::{Ack, Batch};
use super::{Acknowledge, Error, Site};
use crate::base::ids::{Epoch, ReplicaId, Slot};
use crate::base::time::Instant;
use crate::group::output::Token;
use crate::machine::versions::clock::{Actor, SlotClock};
use crate::machine::versions::codec;
use crate::machine::versions::write::Write;

/// Most writes of one stream that a peer has been sent and has not acknowledged.
const WINDOW_LEN: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct StreamId {
    pub(super) slot: Slot,
    pub(super) actor: Actor,
}

/// What the log has of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Logged {
    Through(u64),
    /// It takes no more, and has forgotten how many it took.
    Retired,
}

impl Logged {
    pub(super) fn of(clock: &SlotClock, actor: Actor) -> Self {
        if clock.is_retired(actor) { Self::Retired } else { Self::Through(clock.clock().get(actor)) }
    }

    /// Returns the last write that need not be held any more.
    pub(super) fn last(self) -> u64 {
        if let Self::Through(n) = self { n } else { u64::MAX }
    }
}

#[derive(Debug)]
pub(super) struct Stream {
    writes: VecDeque<Held>,
    /// The last write that was ever added.
    last: u64,
    encoded_bytes: usize,
    peers: Vec<Progress>,
    /// The last write that this replica has appended as the leader of that epoch.
    appended: (Epoch, u64),
    waiters: Vec<Waiter>,
    /// While reachable peers owe a second copy: the last write that any has acknowledged, and since when that is so.
    owed: Option<(u64, Instant)>,
}

#[derive(Debug)]
pub(super) struct Held {
    /// Its position among all writes that have arrived at this CPU.
    pub(super) arrival: u64,
    pub(super) write: Write,
    encoded_bytes: usize,
}

#[derive(Debug)]
struct Progress {
    peer: ReplicaId,
    acked: u64,
    sent: u64,
    /// Whether it would refuse writes, for lack of earlier ones or of memory. It gets only probes then.
    is_stalled: bool,
    /// Whether it is to be asked for an acknowledgement even if there is nothing to send.
    is_probed: bool,
}

/// A client that waits for its write to be acknowledged.
#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) token: Token,
    pub(super) n: u64,
    pub(super) acknowledge: Acknowledge,
    pub(super) deadline: Instant,
    pub(super) answer: Vec<u8>,
}

impl Stream {
    pub(super) fn held(&self) -> impl Iterator<Item = &Held> {
        self.writes.iter()
    }

    pub(super) fn new() -> Self {
        let (writes, peers, waiters) = Default::default();
        Self { writes, last: 0, encoded_bytes: 0, peers, appended: (Epoch(0), 0), waiters, owed: None }
    }

    pub(super) fn push(&mut self, arrival: u64, write: Write) {
        let encoded_bytes = codec::encoded_len(&write);
        self.last = write.n;
        self.encoded_bytes += encoded_bytes;
        self.writes.push_back(Held { arrival, write, encoded_bytes });
    }

    /// Whether the log covers its oldest write, or it has none.
    pub(super) fn is_overtaken(&self, logged: Logged) -> bool {
        self.writes.front().is_none_or(|held| held.write.n <= logged.last())
    }

    /// Removes the oldest write if the log covers it.
    pub(super) fn pop(&mut self, logged: Logged) -> Option<Held> {
        let held = self.writes.pop_front_if(|held| held.write.n <= logged.last())?;
        self.encoded_bytes -= held.encoded_bytes;
        if self.writes.capacity() > 4 * self.writes.len().max(16) {
            self.writes.shrink_to(2 * self.writes.len());
        }
        Some(held)
    }

    /// Returns the first and the last counter that it holds.
    pub(super) fn span(&self) -> Option<(u64, u64)> {
        Some((self.writes.front()?.write.n, self.last))
    }

    pub(super) fn encoded_bytes(&self) -> usize {
        self.encoded_bytes
    }

    pub(super) fn is_finished(&self) -> bool {
        self.writes.is_empty() && self.waiters.is_empty()
    }

    pub(super) fn add_waiter(&mut self, waiter: Waiter) {
        self.waiters.push(waiter);
    }

    pub(super) fn tokens(&self) -> impl Iterator<Item = Token> {
        self.waiters.iter().map(|waiter| waiter.token)
    }

    /// Whether a second copy is worth waiting for. It also starts, restarts or stops the time that the peers have for it.
    ///
    /// A peer can be reachable and take nothing, for example if it lacks logged writes and has no leader to get them from. So
    /// the stream goes on alone after half a request timeout without progress, and until there is some.
    pub(super) fn expects_copy(&mut self, site: &Site<'_>, now: Instant) -> bool {
        let is_reachable = site.reaches_peer();
        let acked = self.peers.iter().map(|progress| progress.acked).max().unwrap_or(0);
        let since = self.owed.filter(|(before, _)| *before == acked).map_or(now, |(_, since)| since);
        self.owed = (is_reachable && acked < self.last).then_some((acked, since));
        is_reachable && now.since(since) < site.settings.request_timeout / 2
    }

    /// Removes the waiters whose outcome is known.
    pub(super) fn take_decided(
        &mut self,
        logged: Logged,
        site: &Site<'_>,
        now: Instant,
        mut reply: impl FnMut(Token, Result<Vec<u8>, Error>),
    ) {
        let is_alone = self.owed.is_some() && !self.expects_copy(site, now);
        self.waiters.retain_mut(|waiter| {
            let is_committed = matches!(logged, Logged::Through(n) if n >= waiter.n);
            let holders = 1 + self.peers.iter().filter(|progress| progress.acked >= waiter.n).count();
            let copies = holders.max(if is_committed { site.update.active.write_quorum } else { 0 });
            let is_done = match waiter.acknowledge {
                Acknowledge::Commit => is_committed,
                Acknowledge::Copies(need) => copies >= usize::from(need),
                Acknowledge::SecondCopy => copies >= 2 || is_alone,
            };
            // A retirement may have skipped the write, whichever replicas held it.
            if logged == Logged::Retired || (!is_done && waiter.deadline <= now) {
                reply(waiter.token, Err(Error::Unknown));
                return false;
            }
            if is_done {
                reply(waiter.token, Ok(core::mem::take(&mut waiter.answer)));
            }
            !is_done
        });
    }

    /// Returns what to send to `peer` next, and charges it to `budget`, which the last write may overdraw.
    ///
    /// Only the origin sends unasked: a peer has probably had the writes from there.
    pub(super) fn next_batch(
        &mut self,
        id: StreamId,
        peer: ReplicaId,
        is_origin: bool,
        budget: &mut usize,
    ) -> Option<Batch> {
        let at = self.peers.iter().position(|progress| progress.peer == peer).unwrap_or_else(|| {
            let sent = if is_origin { 0 } else { self.last };
            self.peers.retain(|progress| progress.peer.node != peer.node);
            self.peers.push(Progress { peer, acked: 0, sent, is_stalled: false, is_probed: true });
            self.peers.len() - 1
        });
        let Progress { acked, sent, is_stalled, is_probed, .. } = self.peers[at];
        let start = self.position(sent);
        let is_held_back = is_stalled || (is_probed && sent > acked);
        let room = if is_held_back { 0 } else { (self.position(acked) + WINDOW_LEN).saturating_sub(start) };
        let mut writes = Vec::new();
        for held in self.writes.range(start..).take(room) {
            if *budget == 0 {
                break;
            }
            *budget = budget.saturating_sub(held.encoded_bytes);
            writes.push(held.write.clone());
        }
        self.peers[at].sent = writes.last().map_or(sent, |write| write.n);
        self.peers[at].is_probed = false;
        let after = start.checked_sub(1).map_or(0, |before| self.writes[before].write.n);
        (is_probed || !writes.is_empty()).then_some(Batch { stream: id, after, writes })
    }

    /// Records an acknowledgement. Returns whether the peer has more to get.
    ///
    /// It replaces the previous one, because an accepted loss can take logged writes from the peer.
    pub(super) fn record_ack(&mut self, peer: ReplicaId, ack: &Ack, is_leader: bool) -> bool {
        let lacks_logged = !is_leader && self.span().is_some_and(|(first, _)| ack.held < first - 1);
        let Some(progress) = self.peers.iter_mut().find(|progress| progress.peer == peer) else { return false };
        progress.acked = ack.held;
        progress.sent = if ack.has_gap { ack.held } else { progress.sent.max(ack.held) };
        progress.is_stalled = lacks_logged || (ack.has_gap && !ack.answers_probe);
        !progress.is_stalled && progress.sent < self.last
    }

    /// Has the peers asked that have not acknowledged everything. The leader is always asked: only its answer tells a
    /// former replica that a write is logged.
    pub(super) fn probe(&mut self, leader: Option<ReplicaId>, is_named: impl Fn(ReplicaId) -> bool) {
        self.peers.retain(|progress| is_named(progress.peer));
        for progress in &mut self.peers {
            progress.is_probed = progress.acked < self.last || Some(progress.peer) == leader;
        }
    }

    /// Returns the oldest writes that the leader of `epoch` has not appended: one, or as many as fit `bytes_max`, up to an
    /// arrival.
    pub(super) fn unappended(&self, epoch: Epoch, bytes_max: usize, through: u64) -> Vec<Write> {
        let start = self.position(if self.appended.0 == epoch { self.appended.1 } else { 0 });
        let mut bytes = 0;
        let fits = |held: &&Held| {
            bytes += held.encoded_bytes;
            held.arrival <= through && (bytes <= bytes_max || bytes == held.encoded_bytes)
        };
        self.writes.range(start..).take_while(fits).map(|held| held.write.clone()).collect()
    }

    /// Records an append. Returns whether more writes follow.
    pub(super) fn record_appended(&mut self, epoch: Epoch, n: u64) -> bool {
        self.appended = (epoch, n);
        n < self.last
    }

    /// Returns the position of the first write after `n`.
    fn position(&self, n: u64) -> usize {
        self.writes.partition_point(|held| held.write.n <= n)
    }
}
