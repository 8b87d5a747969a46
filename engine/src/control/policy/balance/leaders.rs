//! Places leaders by the operator's preferences, then where their [clients](super::clients) are, and then near their quorum.

use std::collections::BTreeMap;

use super::layout::{Holder, Placed};
use super::{Balancer, Cause, Decision, Move, Pace, TRANSFERS_MAX, Transfer};
use crate::base::ids::{GroupId, NodeId};
use crate::base::time::Instant;
use crate::control::policy::network::Reach;
use crate::control::state::State;
use crate::protocol::quorum::seal_quorum;

/// Where leaders belong, apart from counts and load. By default, anywhere.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaderPolicy {
    /// A group is led by a member that matches the earliest of these.
    pub preferences: Vec<Preference>,
    /// Leaders move to the node of their clients if that takes so many requests a second; `None` for never.
    pub follow_rate_min: Option<u64>,
}

impl LeaderPolicy {
    /// Well above health checks and interactive use, and well below one busy connection.
    pub const FOLLOW_RATE_MIN: u64 = 500;

    /// Returns the position of the first preference that a node matches, or one past the last.
    pub(super) fn rank(&self, node: NodeId, zone: Option<&str>) -> usize {
        let matches = |preference: &Preference| match preference {
            Preference::Node(id) => *id == node,
            Preference::Zone(name) => Some(name.as_str()) == zone,
        };
        self.preferences.iter().position(matches).unwrap_or(self.preferences.len())
    }
}

/// Nodes that should lead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Preference {
    /// This one.
    Node(NodeId),
    /// Those of this zone.
    Zone(String),
}

impl Balancer {
    /// Replaces the policy. Another one than before starts without any knowledge of clients.
    pub fn configure_leaders(&mut self, policy: LeaderPolicy) {
        if policy != self.policy {
            self.policy = policy;
            (self.loads.clients, self.idle) = Default::default();
        }
    }

    /// Returns the moves of leaders to their homes that may begin now.
    pub(super) fn follow_clients(&self, state: &State, now: Instant) -> Vec<Decision> {
        let clients = &self.loads.clients;
        let step = |(group, to): (GroupId, NodeId)| {
            let from = state.group(group)?.active().leader;
            let is_wanted = from != to && state.nodes_of(group).contains(&to) && clients.share(group, to).is_most();
            (is_wanted && state.pin_cause(group).is_none() && may_transfer(state, group))
                .then_some((group, Transfer { from, to }))
        };
        let mut steps = clients.homes().filter_map(step).peekable();
        if steps.peek().is_none() {
            return Vec::new();
        }
        let holders = self.holders(state, now);
        let may_lead = |&(group, Transfer { to, .. }): &(GroupId, Transfer)| {
            holder(&holders, to).is_some_and(|holder| holder.takes_leaders)
                && !is_outranked(&holders, state.nodes_of(group), to)
                && !self.declined.contains(&(to, group))
        };
        let decision = |(group, moved): (GroupId, Transfer)| {
            let share = clients.share(group, moved.to);
            let reason = format!("{} of its {} requests a second enter at node {}", share.rate, share.total, moved.to);
            Decision::new(Move { group, replica: None, leader: Some(moved) }, Cause::Clients, reason)
        };
        steps.filter(may_lead).take(TRANSFERS_MAX.saturating_sub(Pace::of(state).transfers)).map(decision).collect()
    }

    /// Returns the groups as the layout counts them. It may not move a leader that is with its clients, or is about to be.
    pub(super) fn groups_to_lay_out(&self, state: &State, holders: &[Holder]) -> Vec<Placed> {
        let mut groups = super::placed(state);
        for Placed { group, nodes, leader, moves_leader, .. } in &mut groups {
            let is_allowed = |node: NodeId| nodes.contains(&node) && !is_outranked(holders, nodes, node);
            if self.loads.clients.destination(*group).is_some_and(is_allowed) && leader.is_some_and(is_allowed) {
                *moves_leader = false;
            }
        }
        if !self.reach.is_uniform() {
            self.mark_far_nodes(state, holders, &mut groups);
        }
        groups
    }

    fn mark_far_nodes(&self, state: &State, holders: &[Holder], groups: &mut [Placed]) {
        // Many groups have the same nodes and leader.
        let mut known: BTreeMap<(&[NodeId], Option<NodeId>), Vec<NodeId>> = BTreeMap::new();
        for placed in groups {
            let group = placed.group;
            let key = (state.nodes_of(group), state.group(group).map(|record| record.active().leader));
            let far = holders.iter().map(|holder| holder.id).filter(|node| self.reach.is_far(state, group, *node));
            placed.far.clone_from(known.entry(key).or_insert_with(|| far.collect()));
        }
    }
}

/// Returns the reason for a move, if only the leadership moves, and away from a node that is far from its quorum.
pub(super) fn explain_by_distance(reach: &Reach, state: &State, step: &Move) -> Option<String> {
    let Transfer { from, to } = step.leader.filter(|_| step.replica.is_none())?;
    if !reach.is_far(state, step.group, from) || reach.is_far(state, step.group, to) {
        return None;
    }
    let millis = |node: NodeId| reach.quorum_round_trip(state, step.group, node).map(|time| time.as_millis());
    Some(format!("a write quorum is {} ms from node {from} and {} ms from node {to}", millis(from)?, millis(to)?))
}

/// Whether only the leadership moves, to a node that is preferred.
pub(super) fn is_promotion(holders: &[Holder], step: &Move) -> bool {
    step.replica.is_none() && step.leader.is_some_and(|Transfer { from, to }| rank(holders, to) < rank(holders, from))
}

/// Whether a group can change its leader at once. Unlike for a group at rest, some of its nodes may be down.
pub(super) fn may_transfer(state: &State, group: GroupId) -> bool {
    let Some(record) = state.group(group) else { return false };
    let active = record.active();
    let live = || state.nodes_of(group).iter().filter_map(|node| state.live_incarnation(*node));
    record.pending().is_none()
        && !record.is_uncertain()
        && !state.is_source(group)
        && state.move_of(group).is_none()
        && live().all(|replica| active.counts(replica))
        && live().any(|replica| replica.node == active.leader)
        && live().count() >= active.write_quorum.max(seal_quorum(active.members.len(), active.write_quorum))
}

/// Returns the [`Holder::leader_rank`] of a node; the worst for one that is no holder.
pub(super) fn rank(holders: &[Holder], node: NodeId) -> usize {
    holder(holders, node).map_or(usize::MAX, |holder| holder.leader_rank)
}

/// Whether one of `nodes` can lead, and is preferred to `node`.
fn is_outranked(holders: &[Holder], nodes: &[NodeId], node: NodeId) -> bool {
    let own = rank(holders, node);
    nodes.iter().filter_map(|other| holder(holders, *other)).any(|other| other.takes_leaders && other.leader_rank < own)
}

/// `holders` ascend by id.
fn holder(holders: &[Holder], node: NodeId) -> Option<&Holder> {
    holders.binary_search_by_key(&node, |holder| holder.id).ok().map(|at| &holders[at])
}
