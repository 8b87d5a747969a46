//! Where each group is to be: its nodes, its preferred leader, and whether the balancer may change them.
//!
//! [Orders](crate::control::types::order::Order) change only this. The planner then brings the group's configuration in line, one safe
//! change at a time.

use serde::{Deserialize, Serialize};

use super::{Group, Hope, State};
use crate::base::feature::FeatureVersion;
use crate::base::ids::{GroupId, NodeId, ReplicaId};
use crate::base::slots::SlotRange;
use crate::config::GroupConfig;
use crate::control::types::journal::Event;
use crate::control::types::order::{Cause, Decision, Move, Notice, Order, OrderError, Reshape, Transfer};
use crate::control::types::record::{Change, ChangeKind, Record};

/// Where a group counts although it was moved away. A failover or a drain ends it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Pin {
    nodes: Vec<NodeId>,
    leader: NodeId,
    cause: Cause,
}

impl Group {
    pub(super) fn new(record: Record, nodes: Vec<NodeId>) -> Self {
        Self { record, nodes, preferred: None, newest: None, pin: None, origin: None, is_automatic: false }
    }

    pub(super) fn id(&self) -> GroupId {
        self.record.active().group
    }

    pub(super) fn slots(&self) -> SlotRange {
        self.record.active().slots
    }

    /// Pins it to the placement that it has, or is moving to.
    pub(super) fn pin_here(&mut self, cause: Cause) {
        self.pin = Some(Pin { nodes: self.nodes.clone(), leader: self.target_leader(), cause });
    }

    /// Returns the leader that it has, or is moving to.
    pub(super) fn target_leader(&self) -> NodeId {
        self.preferred.unwrap_or(self.record.active().leader)
    }

    /// Gives it other nodes for another reason than a move.
    pub(super) fn replace_nodes(&mut self, nodes: Vec<NodeId>) {
        if nodes != self.nodes {
            (self.preferred, self.newest, self.pin) = (self.preferred.filter(|node| nodes.contains(node)), None, None);
            self.nodes = nodes;
        }
    }

    /// Ends the transfer of its leadership, now that another node leads than before.
    pub(super) fn on_leader_changed(&mut self) {
        if self.preferred.take() != Some(self.record.active().leader) {
            self.pin = None;
        }
    }
}

impl State {
    pub(in crate::control) fn is_balancing_paused(&self) -> bool {
        self.is_balancing_paused
    }

    /// Iterates over the nodes that are meant to hold replicas, up or not.
    pub(in crate::control) fn holders(&self) -> impl Iterator<Item = NodeId> {
        let idle = self.roster.idle();
        self.nodes.keys().copied().filter(move |node| !idle.contains(node))
    }

    /// Returns the current incarnation of a node, unless it is down.
    pub(in crate::control) fn live_incarnation(&self, node: NodeId) -> Option<ReplicaId> {
        self.current(node).filter(|replica| !self.down.contains(replica))
    }

    pub(in crate::control) fn zone_of(&self, node: NodeId) -> Option<String> {
        self.keyspace.zone_of(node)
    }

    pub(super) fn position(&self, group: GroupId) -> Option<usize> {
        let is_in_place = self.groups.get(group.0 as usize).is_some_and(|known| known.id() == group);
        if is_in_place { Some(group.0 as usize) } else { self.groups.binary_search_by_key(&group, Group::id).ok() }
    }

    pub(super) fn placement(&self, group: GroupId) -> Option<&Group> {
        Some(&self.groups[self.position(group)?])
    }

    pub(super) fn placement_mut(&mut self, group: GroupId) -> Option<&mut Group> {
        self.position(group).map(|position| &mut self.groups[position])
    }

    /// Whether a change moves the leadership away from a leader that is up, for a drain, for balance or because of a cut link.
    pub(crate) fn is_handover(&self, active: &GroupConfig, Change { config, kind }: &Change) -> bool {
        let is_up = |leader: ReplicaId| self.is_current(leader) && !self.down.contains(&leader);
        let is_planned = self.preferred_leader(active.group) == Some(config.leader)
            || self.is_draining(active.leader) == Some(true)
            || self.avoids_cut(Transfer { from: active.leader, to: config.leader });
        *kind == ChangeKind::Takeover
            && self.rules().records_handovers()
            && config.leader != active.leader
            && is_planned
            && active.leader_replica().is_some_and(is_up)
    }

    pub(in crate::control) fn preferred_leader(&self, group: GroupId) -> Option<NodeId> {
        self.placement(group)?.preferred
    }

    pub(in crate::control) fn pin_cause(&self, group: GroupId) -> Option<Cause> {
        Some(self.placement(group)?.pin.as_ref()?.cause)
    }

    pub(crate) fn pinned(&self) -> impl Iterator<Item = GroupId> {
        self.groups.iter().filter(|group| group.pin.is_some()).map(|group| group.record.active().group)
    }

    /// Returns the nodes and the leader for which a group counts.
    pub(in crate::control) fn counted_placement(&self, group: GroupId) -> (&[NodeId], Option<NodeId>) {
        let Some(group) = self.placement(group) else { return (&[], None) };
        let (nodes, leader) =
            group.pin.as_ref().map_or((&group.nodes, group.target_leader()), |pin| (&pin.nodes, pin.leader));
        (nodes, Some(leader).filter(|leader| nodes.contains(leader)))
    }

    /// Whether a group needs no operator to be served.
    pub(in crate::control) fn is_led(&self, group: GroupId) -> bool {
        self.hope(group) == Hope::Some
    }

    /// Whether a group is where it is to be, and not about to be split or merged.
    pub(crate) fn is_at_rest(&self, group: GroupId) -> bool {
        self.is_in_place(group) && !self.is_source(group)
    }

    /// Whether a group is where it is to be, with all its members up.
    pub(super) fn is_in_place(&self, group: GroupId) -> bool {
        self.placement(group).is_some_and(|Group { record, nodes, preferred, .. }| {
            let is_member =
                |node: &NodeId| self.live_incarnation(*node).is_some_and(|replica| record.active().counts(replica));
            record.pending().is_none()
                && !record.is_uncertain()
                && preferred.is_none()
                && record.active().members.len() == nodes.len()
                && nodes.iter().all(is_member)
        })
    }

    /// Whether a group is gaining or dropping members, or changing its write quorum, outside a move. Changes that wait for a node
    /// that is down or for an operator do not count.
    pub(in crate::control) fn is_reconfiguring(&self, group: GroupId) -> bool {
        let Some(Group { record, nodes, .. }) = self.placement(group) else { return false };
        let (active, write_quorum) = (record.active(), self.quorum_config().write_quorum());
        let live = || nodes.iter().filter_map(|node| self.live_incarnation(*node));
        let differs = active.write_quorum != write_quorum
            || live().any(|replica| !active.counts(replica))
            || active.members.iter().any(|member| !nodes.contains(&member.node));
        differs && live().count() >= write_quorum && self.is_led(group) && self.move_of(group).is_none()
    }

    /// Returns what is left of a group's move.
    pub(in crate::control) fn move_of(&self, group: GroupId) -> Option<Move> {
        let Group { record, nodes, preferred, newest, .. } = self.placement(group)?;
        let active = record.active();
        let leaving = active.members.iter().map(|member| member.node).find(|node| !nodes.contains(node));
        let coming = nodes.iter().copied().find(|node| !active.has_node(*node)).or(*newest);
        let replica = leaving.zip(coming).map(|(from, to)| Transfer { from, to });
        let leader = preferred.map(|to| Transfer { from: active.leader, to });
        (replica.is_some() || leader.is_some()).then_some(Move { group, replica, leader })
    }

    /// Checks that a node may be given a replica or a leadership.
    pub(in crate::control) fn check_target(&self, node: NodeId) -> Result<(), OrderError> {
        match self.is_draining(node) {
            None => Err(OrderError::NoNode(node)),
            Some(true) => Err(OrderError::Draining(node)),
            Some(false) if self.roster.idle().contains(&node) => Err(OrderError::Cache(node)),
            Some(false) if self.live_incarnation(node).is_none() => Err(OrderError::Down(node)),
            Some(false) => Ok(()),
        }
    }

    /// Returns the move that an operator's order amounts to, if it is one.
    pub(in crate::control) fn check_order(&self, order: &Order) -> Result<Option<Move>, OrderError> {
        let known = |group| self.placement(group).ok_or(OrderError::NoGroup(group));
        let step = match *order {
            Order::MoveLeader(group, to) => {
                Move { group, replica: None, leader: Some(Transfer { from: known(group)?.target_leader(), to }) }
            }
            Order::MoveReplica(group, moved) => {
                let leader = known(group).is_ok_and(|known| known.target_leader() == moved.from).then_some(moved);
                Move { group, replica: Some(moved), leader }
            }
            Order::Unpin(ref groups) => {
                return groups.iter().try_for_each(|group| known(*group).map(drop)).map(|()| None);
            }
            Order::Reshape(ref reshape) => return self.check_reshape(reshape).map(|()| None),
            Order::RecordCuts(_) if !self.rules().records_cuts() => return Err(OrderError::Malformed),
            Order::Refill(_) if self.feature_version < FeatureVersion::V7 => return Err(OrderError::Malformed),
            // Where it is valid, it is carried out as a drain and never gets here.
            Order::Drain { .. } => return Err(OrderError::Malformed),
            Order::Decide(_) | Order::Pause(_) | Order::Adopt(_) | Order::RecordCuts(_) | Order::Refill(_) => {
                return Ok(None);
            }
        };
        self.check_move(&step)?;
        if self.is_at_rest(step.group) { Ok(Some(step)) } else { Err(OrderError::Busy(step.group)) }
    }

    pub(super) fn check_move(&self, &Move { group, replica, leader }: &Move) -> Result<(), OrderError> {
        let placement = self.placement(group).ok_or(OrderError::NoGroup(group))?;
        let holds = |node: NodeId| placement.nodes.contains(&node);
        if let Some(Transfer { from, to }) = replica {
            self.check_target(to)?;
            if !holds(from) {
                return Err(OrderError::NotHeld(group, from));
            }
            if holds(to) {
                return Err(OrderError::AlreadyHeld(group, to));
            }
        }
        let Some(Transfer { from, to }) = leader else { return Ok(()) };
        self.check_target(to)?;
        if !holds(to) && replica.is_none_or(|replica| replica.to != to) {
            return Err(OrderError::NotHeld(group, to));
        }
        if from == placement.target_leader() { Ok(()) } else { Err(OrderError::Busy(group)) }
    }

    /// Carries out an order. A refused one changes nothing.
    pub(super) fn execute(&mut self, order: Order, happened: &mut Vec<Event>) -> Result<(), OrderError> {
        if let Some(step) = self.check_order(&order)? {
            self.begin_move(&Decision::new(step, Cause::Operator, String::from("PARTITION MOVE")), happened);
        }
        match order {
            Order::MoveLeader(..) | Order::MoveReplica(..) | Order::Drain { .. } => {}
            Order::Unpin(groups) => {
                for group in groups {
                    let pin = self.placement_mut(group).and_then(|group| group.pin.take());
                    happened.extend(pin.map(|_| Notice::Unpinned { group }.event()));
                }
            }
            Order::Reshape(reshape) => {
                let reason = String::from(if let Reshape::Split { .. } = reshape {
                    "PARTITION SPLIT"
                } else {
                    "PARTITION MERGE"
                });
                self.begin_cutover(Decision::reshaping(reshape, Cause::Operator, reason), happened);
            }
            Order::Adopt(map) => self.adopt(&map, happened),
            Order::RecordCuts(cuts) => self.cuts = cuts,
            Order::Refill(copies) => self.refill(&copies),
            Order::Pause(is_paused) => {
                self.is_balancing_paused = is_paused;
                happened.push(if is_paused { Notice::RebalancePaused } else { Notice::RebalanceResumed }.event());
            }
            Order::Decide(decisions) => {
                for (version, decision) in decisions {
                    let Decision { step, cause, .. } = &decision;
                    let is_current = self.group(step.group).is_some_and(|record| record.version() == version);
                    // The version does not cover the order of an operator that came first.
                    let is_allowed = !self.is_balancing_paused && self.pin_cause(step.group) != Some(Cause::Operator);
                    let is_valid = if let Some(reshape) = &decision.reshape {
                        is_allowed && self.check_reshape(reshape).is_ok()
                    } else if *cause == Cause::Revert {
                        self.check_move(&Move { leader: None, ..*step }).is_ok()
                    } else if *cause == Cause::Repair {
                        let is_down = step.replica.is_some_and(|moved| self.live_incarnation(moved.from).is_none());
                        is_down && !self.is_balancing_paused && self.check_move(step).is_ok()
                    } else {
                        is_allowed && !self.is_source(step.group) && self.check_move(step).is_ok()
                    };
                    match decision.reshape {
                        _ if !is_current || !is_valid => {}
                        Some(_) => self.begin_cutover(decision, happened),
                        None => self.begin_move(&decision, happened),
                    }
                }
            }
        }
        Ok(())
    }

    pub(super) fn begin_move(&mut self, decision: &Decision, happened: &mut Vec<Event>) {
        let Decision { step, cause, .. } = decision;
        let Some(group) = self.placement_mut(step.group) else { return };
        match cause {
            Cause::Load | Cause::Operator => {
                let counted = Pin { nodes: group.nodes.clone(), leader: group.target_leader(), cause: *cause };
                group.pin.get_or_insert(counted).cause = *cause;
            }
            Cause::Revert => group.pin = None,
            Cause::Repair => {
                if let Some((pin, moved)) = group.pin.as_mut().zip(step.replica)
                    && !pin.nodes.contains(&moved.to)
                {
                    moved.apply_to(&mut pin.nodes);
                }
            }
            Cause::Placement | Cause::PopularKey | Cause::Clients | Cause::CutLink => {}
        }
        if let Some(moved) = step.replica {
            moved.apply_to(&mut group.nodes);
            group.newest = Some(moved.to);
        }
        let preferred = step.leader.map(|moved| moved.to).or(group.preferred);
        group.preferred = preferred.filter(|node| group.nodes.contains(node) && *node != group.record.active().leader);
        happened.push(Notice::Rebalance(decision.clone()).event());
    }
}
