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

use super::Queues;
use super::decision::{Body, Completion, Decision};
use crate::base::ids::{EntryId, Incarnation, NodeId};
use crate::base::planted::{self, quorum};
use crate::base::time::Instant;
use crate::config::{GroupConfig, Settings};
use crate::group::output::Refusal;
use crate::group::replication::progress::Peer;
use crate::group::waiting::{OVERLOADED, WaiterKey};
use crate::quorum::{QuorumConfig, QuorumError, ReadOptions, ReadPlan, ReadQuorum};

/// The least time between two announcements of a repair in one group.
const ANNOUNCE_EVERY: Duration = Duration::from_secs(1);

/// Evaluated reads, by the number of confirmations they need.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct Reads {
    queues: Queues<usize, HeldRead>,
    bytes: usize,
    /// When the latest read was evaluated.
    newest: Instant,
    /// When the members were last sent an append for these reads.
    round: Instant,
    announce_from: Instant,
}

impl Reads {
    pub(super) const fn new() -> Self {
        Self { queues: Queues::new(), bytes: 0, newest: Instant(0), round: Instant(0), announce_from: Instant(0) }
    }

    /// Checks that another answer may wait, while `held_bytes` of other answers wait to become coherent.
    pub(in crate::group) fn check_capacity(&self, settings: &Settings, held_bytes: usize) -> Result<(), Refusal> {
        if self.bytes + held_bytes > settings.uncommitted_bytes_max() { Err(OVERLOADED) } else { Ok(()) }
    }

    /// Holds the answer of a read that has just been evaluated.
    pub(in crate::group) fn add(&mut self, facts: &ReadFacts<'_>, waiter: WaiterKey, read: EvaluatedRead<'_>) {
        let EvaluatedRead { need, key, value, id, is_coherent } = read;
        let lagging = facts.peers.iter().filter(|peer| peer.is_member && peer.voted < id.index);
        let lagging: Vec<NodeId> = lagging.map(|peer| peer.node).collect();
        let key = if lagging.is_empty() { Vec::new() } else { key.to_vec() };
        let read = HeldRead { id, since: facts.now, is_coherent, value, lagging, key };
        (self.bytes, self.newest) = (self.bytes + read.bytes(), facts.now);
        self.queues.push(need, waiter, read);
    }

    /// Ends a read that is confirmed. Without a write quorum, it then refuses the others.
    pub(in crate::group) fn next_decision(&mut self, facts: &ReadFacts<'_>) -> Option<(WaiterKey, Decision)> {
        let confirmed = self.queues.fronts().find(|(need, _, read)| facts.is_confirmed(*need, read));
        if let Some((_, waiter, _)) = confirmed {
            let (need, read) = self.take(waiter)?;
            return Some((waiter, self.release(facts, need, read)));
        }
        let (need, waiter, _) = self.queues.fronts().next().filter(|_| !facts.has_write_quorum())?;
        self.remove(waiter);
        Some((waiter, Decision::Refuse(facts.no_quorum(facts.reachable, need))))
    }

    /// Ends a read at its deadline. It still succeeds if the confirmations have arrived in this turn.
    pub(in crate::group) fn time_out(&mut self, facts: &ReadFacts<'_>, waiter: WaiterKey) -> Option<Decision> {
        let (need, read) = self.take(waiter)?;
        Some(if facts.is_confirmed(need, &read) {
            self.release(facts, need, read)
        } else {
            Decision::Refuse(facts.no_quorum(facts.confirmations(&read).min(need - 1), need))
        })
    }

    /// Forgets a read that has been refused.
    pub(in crate::group) fn remove(&mut self, waiter: WaiterKey) {
        self.take(waiter);
    }

    /// Returns whether to send the members an append now.
    pub(in crate::group) fn try_begin_round(&mut self, settings: &Settings, now: Instant) -> bool {
        let is_due = self.next_round(settings).is_some_and(|at| at <= now);
        if is_due {
            self.round = now;
        }
        is_due
    }

    /// Whether a read waits for a write quorum, which has echoed the send time `confirmed`. Waiting for more members than
    /// that must not make the leader look stuck.
    pub(in crate::group) fn awaits_write_quorum(&self, confirmed: Instant) -> bool {
        self.len() > 0 && confirmed <= self.newest
    }

    /// Returns when the next round is due: as soon as the clock has advanced if the newest read has had none, and otherwise
    /// in case a message was lost.
    #[inline]
    pub(super) fn next_round(&self, settings: &Settings) -> Option<Instant> {
        if self.len() == 0 {
            return None;
        }
        let pause = if self.round <= self.newest { Duration::from_nanos(1) } else { settings.quorum_silence / 3 };
        Some(self.round.saturating_add(pause))
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.queues.len()
    }

    fn take(&mut self, waiter: WaiterKey) -> Option<(usize, HeldRead)> {
        let (need, read) = self.queues.remove(waiter)?;
        self.bytes -= read.bytes();
        Some((need, read))
    }

    fn release(&mut self, facts: &ReadFacts<'_>, acks: usize, mut read: HeldRead) -> Decision {
        let mut repaired = core::mem::take(&mut read.lagging);
        repaired.retain(|node| facts.peers.iter().any(|peer| peer.node == *node && read.is_confirmed_by(peer)));
        let mut announcements = Vec::new();
        if !repaired.is_empty() && self.announce_from <= facts.now {
            self.announce_from = facts.now.saturating_add(ANNOUNCE_EVERY);
            announcements.extend(repaired.iter().map(|node| [&read.key[..], format!(" {node}").as_bytes()].concat()));
        }
        let body = Body::Read { value: read.value, acks, repaired, announcements };
        Decision::Answer(Completion { id: read.id, is_coherent: read.is_coherent, body })
    }
}

/// What the leader knows of its members at `now`.
#[derive(Clone, Copy)]
pub(in crate::group) struct ReadFacts<'a> {
    pub(in crate::group) now: Instant,
    pub(in crate::group) config: &'a GroupConfig,
    pub(in crate::group) peers: &'a [Peer],
    /// The voters that can be reached, including the leader.
    pub(in crate::group) reachable: usize,
    /// The W of a change that may already be active.
    pub(in crate::group) next_write_quorum: Option<usize>,
    /// A planted bug: the read lease stands in for the confirmations.
    pub(in crate::group) trusts_lease: bool,
}

impl ReadFacts<'_> {
    /// Returns how many confirmations a read needs.
    pub(in crate::group) fn plan(&self, cluster: QuorumConfig, options: ReadOptions) -> Result<usize, QuorumError> {
        Ok(match cluster.plan_read(self.config, options)? {
            // Confirmations above W add no consistency, so a default R does not wait for a member that is down.
            ReadPlan::Confirm(need) if options.quorum == ReadQuorum::Default => {
                need.min(self.reachable).max(self.config.write_quorum)
            }
            ReadPlan::Confirm(need) => need,
            // A host that does not poll gets the stronger read.
            ReadPlan::Poll(_) => self.config.write_quorum,
        })
    }

    /// Checks that it is worth waiting for `need` confirmations.
    pub(in crate::group) fn check_members(&self, need: usize) -> Result<(), Refusal> {
        let is_possible = need <= self.config.members.len() && self.has_write_quorum();
        if is_possible { Ok(()) } else { Err(self.no_quorum(self.reachable, need)) }
    }

    fn has_write_quorum(&self) -> bool {
        self.reachable >= self.config.write_quorum
    }

    fn no_quorum(&self, have: usize, need: usize) -> Refusal {
        Refusal::NoQuorum { group: self.config.group, have, need }
    }

    fn confirmations(&self, read: &HeldRead) -> usize {
        1 + self.peers.iter().filter(|peer| read.is_confirmed_by(peer)).count()
    }

    fn is_confirmed(&self, need: usize, read: &HeldRead) -> bool {
        if self.trusts_lease {
            return true;
        }
        let next_echoes = || 1 + self.peers.iter().filter(|peer| read.is_echoed_by(peer, peer.next_voter)).count();
        // W may have risen since the evaluation.
        self.confirmations(read) >= need.max(self.config.write_quorum)
            && (self.next_write_quorum.is_none_or(|next| next_echoes() >= next) || planted::is(quorum::NEXT_MEMBERS))
    }
}

/// A read and the answer of the applied state.
pub(in crate::group) struct EvaluatedRead<'a> {
    /// From [`ReadFacts::plan`].
    pub(in crate::group) need: usize,
    pub(in crate::group) key: &'a [u8],
    /// The answer to the `GET`.
    pub(in crate::group) value: Vec<u8>,
    /// The last entry that it has seen.
    pub(in crate::group) id: EntryId,
    /// Whether the answer must also wait until that entry is coherent.
    pub(in crate::group) is_coherent: bool,
}

#[derive(Debug, Hash)]
struct HeldRead {
    id: EntryId,
    /// When it was evaluated.
    since: Instant,
    is_coherent: bool,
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
        echo > self.since || (planted::is(quorum::LATER_ECHO) && echo == self.since)
    }

    fn is_confirmed_by(&self, peer: &Peer) -> bool {
        peer.is_member && self.is_echoed_by(peer, peer.voter) && peer.voted >= self.id.index
    }
}
