//! Node registration, health, draining and removal in the core's state.

use core::ops::RangeInclusive;

use super::{Holder, Registered, State};
use crate::base::feature::FeatureVersion;
use crate::base::ids::{GroupId, Incarnation, NodeId, ReplicaId};
use crate::base::planted;
use crate::control::types::journal::Event;
use crate::control::types::operation::Left;
use crate::control::types::order::{Move, Transfer};
use crate::control::types::roster::{RegistrationError, RosterError, place};
use crate::util::flat::FlatSet;

impl State {
    pub(super) fn register(
        &mut self,
        (node, nonce): (NodeId, u64),
        is_cache: bool,
        happened: &mut Vec<Event>,
    ) -> Result<ReplicaId, RegistrationError> {
        if let Some(known) = self.registered(node, nonce) {
            return Ok(known);
        }
        if let Some(registration_error) = self.registration_error(node, is_cache) {
            return Err(registration_error);
        }
        if !self.nodes.contains_key(&node) && !self.birth.nodes.contains(&node) {
            happened.push(Event::NodeJoined { node });
        }
        let incarnation = if planted::is(planted::common::INCARNATION_REUSED) && self.nodes.contains_key(&node) {
            self.nodes[&node].incarnation
        } else {
            Incarnation(self.last_incarnation.0 + 1)
        };
        self.last_incarnation = self.last_incarnation.max(incarnation);
        let before = self.lost();
        self.assign_incarnation(ReplicaId { node, incarnation }, nonce, happened);
        self.note_lost(&before, happened);
        self.end_drain(node, happened);
        self.roster.set_cache(node, is_cache);
        self.membership.record_registered(node);
        self.form_if_ready();
        self.place();
        Ok(ReplicaId { node, incarnation })
    }

    /// Gives an incarnation to the process that drew `nonce`.
    pub(super) fn assign_incarnation(&mut self, replica: ReplicaId, nonce: u64, happened: &mut Vec<Event>) {
        let ReplicaId { node, incarnation } = replica;
        self.clear_health(node);
        let replaced = self.replaced_by(replica);
        self.nodes.insert(node, Registered { incarnation, holder: Holder::Process(nonce), has_log: false, replaced });
        happened.push(Event::NodeUp { replica });
    }

    pub(super) fn end_drain(&mut self, node: NodeId, happened: &mut Vec<Event>) {
        if self.roster.set_draining(node, false) {
            happened.push(Event::DrainEnded { node });
        }
    }

    /// Moves groups off draining nodes and caches.
    pub(super) fn place(&mut self) {
        self.place_within(self.replica_range());
    }

    /// As [`Self::place`], and fills each group up to the replication factor where possible.
    pub(super) fn fill(&mut self) {
        let replicas = self.quorum_config().replicas();
        self.place_within(replicas..=replicas);
    }

    /// Returns the numbers of nodes that [`Self::place`] leaves as they are. The state knows no sizes, so from feature version 7 on it
    /// leaves an under-replicated group to the balancer.
    fn replica_range(&self) -> RangeInclusive<usize> {
        let replicas = self.quorum_config().replicas();
        if self.feature_version >= FeatureVersion::V7 { 0..=replicas } else { replicas..=replicas }
    }

    fn place_within(&mut self, replicas: RangeInclusive<usize>) {
        let placed = self.placed_without(&self.roster.idle(), replicas);
        for (group, nodes) in self.groups.iter_mut().zip(placed) {
            group.replace_nodes(nodes);
        }
    }

    /// Returns the nodes that would hold each group if these ones held none.
    pub(super) fn placed_without(
        &self,
        leaving: &FlatSet<NodeId>,
        replicas: RangeInclusive<usize>,
    ) -> Vec<Vec<NodeId>> {
        let held: Vec<&[NodeId]> = self.groups.iter().map(|group| group.nodes.as_slice()).collect();
        place(&held, leaving, &self.nodes_up(), replicas)
    }

    pub(super) fn nodes_up(&self) -> FlatSet<NodeId> {
        self.incarnations().filter(|replica| !self.down.contains(replica)).map(|replica| replica.node).collect()
    }

    /// Returns the nodes that are up and take replicas.
    pub(super) fn nodes_able(&self) -> FlatSet<NodeId> {
        let (mut nodes, idle) = (self.nodes_up(), self.roster.idle());
        nodes.retain(|node| !idle.contains(node));
        nodes
    }

    /// Starts or ends the drain of a node. A group without a usable entry in `targets` goes to the node with the fewest groups.
    pub(super) fn drain(
        &mut self,
        node: NodeId,
        is_wanted: bool,
        targets: &[(GroupId, NodeId)],
        happened: &mut Vec<Event>,
    ) -> Result<Left, RosterError> {
        if !self.nodes.contains_key(&node) {
            return Err(RosterError::NoNode { node });
        }
        if is_wanted {
            let leaving = self.roster.idle().into_iter().chain([node]).collect();
            let need = self.quorum_config().write_quorum();
            let is_exact = self.rules().drains_by_id();
            let ids =
                (0..).zip(&self.groups).map(|(position, group)| if is_exact { group.id() } else { GroupId(position) });
            let placed = ids.zip(self.placed_without(&leaving, self.replica_range()));
            let up = |nodes: &[NodeId]| {
                nodes
                    .iter()
                    .filter(|node| self.current(**node).is_some_and(|replica| !self.down.contains(&replica)))
                    .count()
            };
            let held = |group: &GroupId| self.nodes_of(*group).contains(&node);
            let mut have =
                placed.into_iter().filter(|(group, _)| held(group)).map(|(group, nodes)| (group, up(&nodes)));
            if let Some((group, have)) = have.find(|(_, have)| *have < need) {
                return Err(RosterError::TooFew { group, have, need });
            }
        }
        if self.roster.set_draining(node, is_wanted) {
            happened.push(if is_wanted { Event::DrainBegan { node } } else { Event::DrainEnded { node } });
            targets.iter().for_each(|&(group, to)| self.reassign(group, Transfer { from: node, to }));
            self.place();
            if is_wanted && self.left(node).held == 0 {
                happened.push(Event::Drained { node });
            }
        }
        Ok(self.left(node))
    }

    /// Gives a replica of a draining node to another node, if that can still take it.
    fn reassign(&mut self, group: GroupId, moved: Transfer) {
        if self.check_move(&Move { group, replica: Some(moved), leader: None }).is_ok()
            && let Some(group) = self.placement_mut(group)
        {
            let mut nodes = group.nodes.clone();
            moved.apply_to(&mut nodes);
            group.replace_nodes(nodes);
        }
    }

    /// Takes a node out that holds nothing.
    pub(super) fn remove(&mut self, node: NodeId, happened: &mut Vec<Event>) -> Result<(), RosterError> {
        if !self.nodes.contains_key(&node) {
            return Err(RosterError::NoNode { node });
        }
        if self.groups.is_empty() && self.birth.nodes.contains(&node) {
            return Err(RosterError::Awaited { node });
        }
        let placed = self.groups.iter().filter(|group| group.nodes.contains(&node)).count();
        let held = self.left(node).held.max(placed);
        if held > 0 {
            return Err(RosterError::Holds { node, held });
        }
        self.nodes.remove(&node);
        self.answered.remove(&node);
        self.clear_health(node);
        self.roster.remove(node);
        self.membership.remove(node);
        self.passwords.remove(node);
        self.keyspace.forget(node);
        happened.push(Event::NodeRemoved { node });
        Ok(())
    }

    pub(super) fn observe(&mut self, down: &[ReplicaId], back: &[ReplicaId], happened: &mut Vec<Event>) {
        for replica in down.iter().copied().filter(|replica| self.is_current(*replica)).collect::<Vec<_>>() {
            if self.down.insert(replica) {
                happened.push(Event::NodeDown { replica });
            }
        }
        for replica in back.iter().copied() {
            if self.down.remove(&replica) {
                happened.push(Event::NodeBack { replica });
                self.announce_resyncs(replica, happened);
                // Below feature version 7, it joins the groups that a drain has left under-replicated.
                self.place();
            }
        }
    }

    pub(super) fn observe_clocks(&mut self, off: &[(ReplicaId, i64)], right: &[ReplicaId], happened: &mut Vec<Event>) {
        for (replica, ppm) in off.iter().copied() {
            if self.is_current(replica) && self.off.insert(replica) {
                happened.push(Event::ClockOff { replica, ppm });
            }
        }
        for replica in right.iter().copied() {
            if self.off.remove(&replica) {
                happened.push(Event::ClockRight { replica });
            }
        }
    }

    /// Reports the groups on which an incarnation that was down now catches up.
    pub(super) fn announce_resyncs(&self, replica: ReplicaId, happened: &mut Vec<Event>) {
        let copied = self.groups.iter().filter(|group| group.record.learners().contains(&replica));
        happened.extend(copied.map(|group| Event::ResyncStarted { group: group.record.active().group, replica }));
    }

    /// Clears a node's health flags, which described its previous process.
    fn clear_health(&mut self, node: NodeId) {
        self.down.retain(|replica| replica.node != node);
        self.off.retain(|replica| replica.node != node);
    }

    /// Declares an incarnation dead by superseding it with a placeholder.
    pub(super) fn declare_dead(&mut self, replica: ReplicaId) {
        if !self.is_current(replica) {
            return;
        }
        self.last_incarnation = Incarnation(self.last_incarnation.0 + 1);
        self.clear_health(replica.node);
        self.nodes.insert(
            replica.node,
            Registered { incarnation: self.last_incarnation, holder: Holder::Nobody, has_log: false, replaced: None },
        );
        // Notify the groups that it was a member of.
        let groups = self.groups.iter_mut().filter(|group| group.record.active().counts(replica));
        groups.for_each(|group| group.record.note_dead());
    }
}
