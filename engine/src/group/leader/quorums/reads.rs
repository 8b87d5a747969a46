//! Quorum reads: the leader evaluates a read, and releases the answer once enough members confirm that it still leads.
//!
//! A member confirms by echoing an append that was sent after the evaluation, and by holding the log through the entry that
//! the read saw. W confirmations intersect every seal quorum, so no successor was active at the evaluation. While a change
//! may already be active, a successor could seal the new members instead, so W of those must echo too.
//!
//! # Time and units
//! The send time of an append serves only as a round number. The leader's clock must not run backwards; at any rate it can
//! delay or fail a read, but not make it stale.
//!
//! # Bounds
//! The answers that wait take no more memory than the group's uncommitted entries may. All reads of a turn share one round.

use core::time::Duration;

use super::{Queues, Waiter};
use crate::base::ids::{Incarnation, NodeId};
use crate::base::planted::{self, quorum};
use crate::base::time::Instant;
use crate::config::Settings;
use crate::group::leader::admission::RETRY_AFTER;
use crate::group::output::{Bottleneck, Ended, Refusal, Token};
use crate::group::replication::progress::Peer;
use crate::group::{Leading, Level, Shared};
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Op};
use crate::quorum::{Evidence, REPAIR_CHANNEL, ReadOptions, ReadPlan, ReadQuorum};

/// The least time between two announcements of a repair in one group.
const ANNOUNCE_EVERY: Duration = Duration::from_secs(1);

/// Evaluated reads, by the number of confirmations they need.
#[derive(Debug, Default, Hash)]
pub(super) struct Reads {
    queues: Queues<usize, HeldRead>,
    bytes: usize,
    /// When the latest read was evaluated.
    newest: Instant,
    /// When the members were last sent an append for these reads.
    round: Instant,
    announce_from: Instant,
}

#[derive(Debug, Hash)]
struct HeldRead {
    waiter: Waiter,
    /// The answer to the `GET`.
    value: Vec<u8>,
    /// The members that lacked the entry at the evaluation.
    lagging: Vec<NodeId>,
    /// For the announcement of a repair; empty unless a member was lagging.
    key: Vec<u8>,
}

impl HeldRead {
    fn bytes(&self) -> usize {
        self.value.len() + self.key.len()
    }

    fn is_echoed_by(&self, peer: &Peer, voter: Option<Incarnation>) -> bool {
        let echo = peer.echo_of(voter);
        echo > self.waiter.since || (planted::is(quorum::LATER_ECHO) && echo == self.waiter.since)
    }

    fn is_confirmed_by(&self, peer: &Peer) -> bool {
        peer.is_member && self.is_echoed_by(peer, peer.voter) && peer.voted >= self.waiter.id.index
    }
}

impl Reads {
    pub(super) const fn new() -> Self {
        Self { queues: Queues::new(), bytes: 0, newest: Instant(0), round: Instant(0), announce_from: Instant(0) }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.queues.len
    }

    pub(super) fn next_alarm(&self, settings: &Settings) -> Option<Instant> {
        let deadline = self.queues.fronts().map(|(_, read)| read.waiter.deadline).min()?;
        Some(deadline.min(self.next_round(settings)))
    }

    /// Returns when the next round is due: as soon as the clock has advanced if the newest read has had none, and otherwise
    /// in case a message was lost.
    fn next_round(&self, settings: &Settings) -> Instant {
        let pause = if self.round <= self.newest { Duration::from_nanos(1) } else { settings.quorum_silence / 3 };
        self.round.saturating_add(pause)
    }

    /// Refuses every read with the refusal for the number of confirmations it needs.
    pub(super) fn refuse_all(&mut self, shared: &mut Shared, refusal: impl Fn(usize) -> Refusal) {
        self.bytes = 0;
        for (need, read) in self.queues.drain() {
            shared.waiter_count -= 1;
            refuse(shared, read.waiter.token, refusal(need));
        }
    }
}

fn refuse(shared: &mut Shared, token: Token, refusal: Refusal) {
    shared.quorums.counts.reads_refused += u64::from(matches!(refusal, Refusal::NoQuorum { .. }));
    shared.outputs.reply(token, Ended::Refused(refusal));
}

impl Leading<'_> {
    /// Evaluates a read and holds its answer. The caller has checked that this leader may read, except for its lease.
    #[inline(never)]
    pub(in crate::group) fn begin_quorum_read(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (token, level): (Token, Level),
        (key, options): (&[u8], ReadOptions),
    ) {
        let need = match shared.quorums.config(self.config).plan_read(self.config, options) {
            // Confirmations above W add no consistency, so a default R does not wait for a member that is down.
            Ok(ReadPlan::Confirm(need)) if options.quorum == ReadQuorum::Default => {
                need.min(self.leader.reachable(&shared.links)).max(self.config.write_quorum)
            }
            Ok(ReadPlan::Confirm(need)) => need,
            // A host that does not poll gets the stronger read.
            Ok(ReadPlan::Poll(_)) => self.config.write_quorum,
            Err(error) => return self.reject(shared, token, error),
        };
        if need > self.config.members.len() || self.check_quorum(shared).is_err() {
            let have = self.leader.reachable(&shared.links);
            return refuse(shared, token, Refusal::NoQuorum { group: self.config.group, have, need });
        }
        let (get, id, mut value) = (Command::new(Op::Get, key), self.replica.applied, Vec::new());
        AnswerSink::bounded(&mut value, shared.settings.answer_bytes_max, |answer| {
            self.replica.state.read(self.leader.log_time(now), &get, answer);
        });
        let lagging = self.leader.peers.iter().filter(|peer| peer.is_member && peer.voted < id.index);
        let lagging: Vec<NodeId> = lagging.map(|peer| peer.node).collect();
        let deadline = now.saturating_add(shared.settings.request_timeout);
        let is_coherent = level == Level::Coherent && self.is_ahead(shared, &get);
        let waiter = Waiter { token, id, since: now, deadline, is_coherent };
        let key = if lagging.is_empty() { Vec::new() } else { key.to_vec() };
        let read = HeldRead { waiter, value, lagging, key };

        let reads = &mut self.leader.quorums.reads;
        let is_full = reads.bytes + self.leader.coherence.held_bytes > shared.settings.uncommitted_bytes_max();
        if is_full || shared.waiter_count >= shared.settings.waiters_max {
            return refuse(shared, token, Refusal::Overload { what: Bottleneck::Waiters, retry_after: RETRY_AFTER });
        }
        shared.waiter_count += 1;
        (reads.bytes, reads.newest) = (reads.bytes + read.bytes(), now);
        reads.queues.push(need, read);
    }

    /// Ends the reads that are confirmed or late, and starts a round if one is due. Returns whether a read still waits for a
    /// write quorum: waiting for more members than that must not make this leader look stuck.
    #[inline(never)]
    pub(super) fn advance_reads(&mut self, shared: &mut Shared, now: Instant) -> bool {
        let group = self.config.group;
        loop {
            let is_over = |(need, read): &(usize, &HeldRead)| {
                read.waiter.deadline <= now || self.is_confirmed(shared, now, *need, read)
            };
            let Some((need, _)) = self.leader.quorums.reads.queues.fronts().find(is_over) else { break };
            let read = self.leader.quorums.reads.queues.pop(need);
            self.leader.quorums.reads.bytes -= read.bytes();
            if self.is_confirmed(shared, now, need, &read) {
                self.release_read(shared, now, need, read);
            } else {
                shared.waiter_count -= 1;
                let have = self.confirmations(&read).min(need - 1);
                refuse(shared, read.waiter.token, Refusal::NoQuorum { group, have, need });
            }
        }
        if let Err(Refusal::NoQuorum { have, .. }) = self.check_quorum(shared) {
            self.leader.quorums.reads.refuse_all(shared, |need| Refusal::NoQuorum { group, have, need });
        }
        let reads = &mut self.leader.quorums.reads;
        if reads.len() == 0 {
            return false;
        }
        if reads.next_round(&shared.settings) <= now {
            reads.round = now;
            self.leader.wants_lease = true;
        }
        self.leader.confirmed(self.config, Instant(u64::MAX)) <= self.leader.quorums.reads.newest
    }

    fn confirmations(&self, read: &HeldRead) -> usize {
        1 + self.leader.peers.iter().filter(|peer| read.is_confirmed_by(peer)).count()
    }

    fn is_confirmed(&self, shared: &Shared, now: Instant, need: usize, read: &HeldRead) -> bool {
        if planted::is(quorum::NO_LEASE) && now < self.leader.lease_end(self.config, &shared.settings, now) {
            return true;
        }
        let change = self.leader.change.as_ref().filter(|change| change.is_asked());
        let next_echoes =
            || 1 + self.leader.peers.iter().filter(|peer| read.is_echoed_by(peer, peer.next_voter)).count();
        // W may have risen since the evaluation.
        self.confirmations(read) >= need.max(self.config.write_quorum)
            && (change.is_none_or(|change| next_echoes() >= change.config.write_quorum)
                || planted::is(quorum::NEXT_MEMBERS))
    }

    fn release_read(&mut self, shared: &mut Shared, now: Instant, acks: usize, mut read: HeldRead) {
        let mut repaired = core::mem::take(&mut read.lagging);
        repaired.retain(|node| self.leader.peers.iter().any(|peer| peer.node == *node && read.is_confirmed_by(peer)));
        shared.quorums.counts.reads_confirmed += 1;
        shared.quorums.counts.repairs += repaired.len() as u64;
        if !repaired.is_empty() && self.leader.quorums.reads.announce_from <= now {
            self.leader.quorums.reads.announce_from = now.saturating_add(ANNOUNCE_EVERY);
            for node in &repaired {
                let message = [&read.key[..], format!(" {node}").as_bytes()].concat();
                shared.outputs.publish(&[REPAIR_CHANNEL.as_bytes()], &message);
            }
        }
        let evidence = Evidence { index: read.waiter.id.index, acks, maybe_stale: false, repaired: &repaired };
        self.release(shared, read.waiter, false, |out| evidence.write(&read.value, out));
    }
}
