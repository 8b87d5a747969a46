//! Adapts the core to the measured network: its timeouts to the round trip, and its leadership to cut links.
//!
//! # Distance
//! OmniPaxos drops replies that arrive after their election round has ended, and one round without replies makes every voter
//! look for another leader. So a round lasts longer than the voters' round trip, and up to twice its usual length while the
//! replies that confirm a live leader are missing.
//!
//! # Cut links
//! OmniPaxos keeps a leader that reaches a majority. But a node that is cut from the leader gets no answers to its requests and,
//! if it votes, no more of the log. So a voter with fewer cut links takes the leadership, and nothing needs forwarding. Such voters
//! take turns by rank, so that normally only one stands for election, and the next if that one cannot.

use core::time::Duration;

use super::{Core, CoreStore, Role};
use crate::base::ids::NodeId;
use crate::base::time::Instant;
use crate::control::policy::timing::Timing;
use crate::protocol::topology::Topology;

/// Activations are gathered for this part of a round trip.
const GATHERING_DIVISOR: u32 = 12;

/// What a core node knows of the network.
#[derive(Debug, Default)]
pub(super) struct Network {
    topology: Topology,
    /// When the host gave it the topology.
    received_at: Option<Instant>,
    /// That of the whole cluster, and that of the voters alone.
    timing: Timing,
    voter_timing: Timing,
    is_suspicion_fixed: bool,
    /// Until when the current election round waits for missing replies.
    replies_until: Instant,
    /// The consensus round whose leader this node should replace, and since when.
    better_since: Option<(u32, Instant)>,
}

impl<S: CoreStore> Core<S> {
    /// Takes what the nodes have measured of the network. To be called whenever that changes.
    pub fn set_topology(&mut self, topology: &Topology, now: Instant) {
        self.network.topology.clone_from(topology);
        (self.network.received_at, self.network.timing) = (Some(now), Timing::of(topology));
        self.retime_rounds();
        let suspicion = self.suspicion();
        self.detector.set_suspicion(suspicion, now);
        self.backoff.set_suspicion(suspicion);
        self.inform_planner();
        self.needs_planning = true;
    }

    /// Keeps the suspicion time as it is configured, whatever the round trip. To be called before the first topology.
    pub fn fix_suspicion(&mut self) {
        self.network.is_suspicion_fixed = true;
    }

    /// Passes the topology to the planner, if there are both.
    pub(super) fn inform_planner(&mut self) {
        let (Role::Leader(leadership), Some(received_at)) = (&mut self.role, self.network.received_at) else { return };
        leadership.planner.set_timeout(self.settings.patience.saturating_add(self.network.timing.change_delay()));
        // With the time of its arrival, so that an election does not make a cut link look new.
        leadership.planner.set_topology(&self.network.topology, received_at);
    }

    /// Adapts the election rounds to a new topology, or to other voters.
    pub(super) fn retime_rounds(&mut self) {
        self.network.voter_timing = Timing::among(&self.network.topology, &self.settings.nodes);
    }

    /// Returns how much longer an election round lasts than on one machine.
    pub(super) fn round_delay(&self) -> Duration {
        self.network.voter_timing.reply_delay()
    }

    /// Returns how long an activation waits for others to share its entry.
    pub(super) fn gathering_time(&self) -> Duration {
        self.network.timing.round_trip() / GATHERING_DIVISOR
    }

    /// Ends an election round unless it waits for late replies. The next lasts at least `length_min` and the round's delay.
    pub(super) fn try_end_round(&mut self, now: Instant, length_min: Duration) {
        let is_alive = |leader: NodeId| leader == self.settings.me || self.detector.is_heard(leader, now);
        if now >= self.network.replies_until || !self.consensus.unconfirmed_leader().is_some_and(is_alive) {
            self.end_round(now, length_min);
        }
    }

    /// As [`Self::try_end_round`], without waiting.
    pub(super) fn end_round(&mut self, now: Instant, length_min: Duration) {
        if self.store.durable_part().is_some() {
            self.consensus.postpone_candidacy();
        }
        let delay = self.round_delay();
        self.consensus.end_round(now.saturating_add(length_min + delay));
        if !delay.is_zero() {
            self.consensus.withhold_recent_promise();
            self.network.replies_until = now.saturating_add((self.settings.round + delay) * 2);
        }
    }

    /// Stands for election if the leader has more cut links than this node, once a node behind one has proved to be alive.
    pub(super) fn replace_cut_leader(&mut self, now: Instant) {
        let (round, before) = (self.consensus.round(), self.network.better_since.take());
        let Some(rank) = self.rank_as_successor(now) else { return };
        let since = before.filter(|(known, _)| *known == round).map_or(now, |(_, since)| since);
        let turn = self.suspicion().saturating_mul(self.backoff.factor(now)).saturating_add(self.settings.round);
        // A node that has failed can look cut off, but its last heartbeat arrives before this.
        let due = since.saturating_add(self.network.timing.reply_delay() / 2 + turn.saturating_mul(rank - 1));
        let topology = &self.network.topology;
        let is_cut_off = |node: NodeId| self.leader().is_some_and(|leader| topology.is_cut(leader, node));
        if topology.nodes().any(|node| is_cut_off(node) && self.detector.is_heard_after(node, due)) {
            self.consensus.stand_for_election();
        } else {
            self.network.better_since = Some((round, since));
        }
    }

    /// Returns this node's rank among the voters, from 1, if it hears a node that is cut from the leader and has fewer cut links.
    fn rank_as_successor(&self, now: Instant) -> Option<u32> {
        let (me, topology) = (self.settings.me, &self.network.topology);
        let leader = self.leader().filter(|leader| *leader != me)?;
        let is_heard = |node: NodeId| self.detector.is_heard(node, now);
        if !topology.nodes().any(|node| is_heard(node) && topology.is_cut(leader, node)) || !self.hears_majority(now) {
            return None;
        }
        let cut_count = |voter: NodeId| topology.nodes().filter(|node| topology.is_cut(voter, *node)).count();
        let own = cut_count(me);
        let is_ahead = |voter: &NodeId| is_heard(*voter) && (cut_count(*voter), *voter) < (own, me);
        let ahead_count = self.settings.nodes.iter().copied().filter(is_ahead).count();
        u32::try_from(ahead_count + 1).ok().filter(|_| own < cut_count(leader))
    }

    fn suspicion(&self) -> Duration {
        let Network { timing, is_suspicion_fixed, .. } = &self.network;
        let delay = if *is_suspicion_fixed { Duration::ZERO } else { timing.heartbeat_delay() };
        self.settings.suspicion.saturating_add(delay)
    }
}
