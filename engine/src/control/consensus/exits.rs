//! Fails over without waiting for a timer when a process is known to have exited.
//!
//! If it led the core, one voter stands for election as soon as a majority of the voters miss it. That is the one with the highest
//! id, because its ballot also beats those that others reach by election rounds. Short rounds cover the cases in which it does not
//! stand: it may run an older release, or have no working store.
//!
//! The core's leader plans the takeovers at once, and activates them in one entry.
//!
//! A false report affects only timing. Any voter may stand at any time, and the core ends no lease.

use core::time::Duration;

use super::leading::{Leadership, Proposal};
use super::rest::Rest;
use super::{Core, CoreStore};
use crate::base::ids::{NodeId, ReplicaId};
use crate::base::time::Instant;

/// Rounds needed to replace a leader: the last with its heartbeat, one without, one for the election, and one more
/// because the nodes' rounds are not aligned.
const ELECTION_ROUNDS: u32 = 4;
/// The factor by which rounds are shortened after the leader has exited. If peers cannot reply that fast, the normal
/// rounds that follow decide the election.
const SHORT_ROUNDS_PER_ROUND: u32 = 8;

impl<S: CoreStore> Core<S> {
    pub(super) fn handle_exit(&mut self, replica: ReplicaId, now: Instant) {
        // A notice and a probe may both report it. The second must not cut an election round short.
        if self.detector.has_exited(replica.node) {
            return;
        }
        self.detector.gone(replica, now);
        self.needs_planning = true;
        if self.leader() == Some(replica.node) {
            (self.next_round, self.short_rounds) = (now, ELECTION_ROUNDS);
            self.replace_exited_leader(now);
        }
    }

    /// Stands for election if the leader has just exited and this node is its successor.
    pub(super) fn replace_exited_leader(&mut self, now: Instant) {
        let Some(leader) = self.leader().filter(|_| self.short_rounds > 0) else { return };
        if self.is_successor(leader, now) && !self.store.has_stalled(now) {
            self.consensus.stand_for_election();
            // OmniPaxos puts the new ballot into its election replies only when a round ends. Until then others could outbid it.
            self.end_round(now, self.settings.round / 2);
            self.end_short_rounds(now);
            self.advance(now);
        }
    }

    /// Gives a candidate a whole round. In a short one, a late reply would depose it.
    pub(super) fn end_short_rounds(&mut self, now: Instant) {
        if core::mem::take(&mut self.short_rounds) > 0 {
            (self.round_began, self.next_round) = (now, now.saturating_add(self.settings.round));
            self.rest = Rest::default();
        }
    }

    /// Returns the length of a short round on one machine.
    pub(super) fn short_round(&self) -> Duration {
        self.settings.round / SHORT_ROUNDS_PER_ROUND
    }

    /// Whether the voters agree on an exit for which the leader has proposed nothing yet.
    pub(super) fn has_unplanned_exit(&self, leadership: &Leadership) -> bool {
        let Some(state) = &self.state else { return false };
        let is_new = |replica: ReplicaId| {
            self.detector.has_exited(replica.node)
                && !state.down().contains(&replica)
                && self.detector.is_suspected(replica, self.looked_at)
        };
        !leadership.proposed.contains(&Proposal::Observation) && state.incarnations().any(is_new)
    }

    fn is_successor(&self, leader: NodeId, now: Instant) -> bool {
        let (me, voters) = (self.settings.me, &self.settings.nodes);
        let heard = || voters.iter().copied().filter(|node| *node != me && self.detector.is_heard(*node, now));
        let agreeing_count = 1 + heard().filter(|node| self.detector.is_missed_by(leader, *node)).count();
        self.detector.has_exited(leader) && 2 * agreeing_count > voters.len() && heard().all(|node| node < me)
    }
}
