//! Summarizes cluster events for status queries and metrics.
//!
//! A core node takes node liveness from the core's state. Other nodes derive it from the events they receive, so their
//! view is incomplete if events were discarded before delivery.

use quorate_engine::control::balance::{Cause, Decision};
use quorate_engine::control::journal::{Event, Reason, Recorded};
use quorate_engine::flat::{FlatMap, FlatSet};
use quorate_engine::ids::{Incarnation, NodeId, ReplicaId};

/// Node states, and counts of takeovers and balancer decisions.
#[derive(Debug, Default)]
pub(crate) struct EventSummary {
    nodes: FlatMap<NodeId, NodeIncarnation>,
    draining: FlatSet<NodeId>,
    /// The nodes whose latest incarnation an accepted loss has declared dead.
    dead: FlatSet<NodeId>,
    /// Takeovers started, by cause: leader gone, down, moved.
    takeovers: [u64; 3],
    decisions: FlatMap<Cause, u64>,
    /// The index of the next expected event.
    next: u64,
    /// Whether `nodes` comes from the local core, which misses nothing.
    has_core: bool,
}

/// The latest registered incarnation of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NodeIncarnation {
    pub(crate) incarnation: Incarnation,
    /// Whether the core considers it reachable and making progress.
    pub(crate) is_up: bool,
}

impl EventSummary {
    /// Adds an event that was not added before.
    pub(crate) fn add(&mut self, recorded: &Recorded) {
        if recorded.index != self.next && !self.has_core {
            // What happened in between is not known.
            self.nodes.clear();
            self.dead.clear();
        }
        self.next = recorded.index + 1;
        match &recorded.event {
            Event::NodeUp { replica } | Event::NodeBack { replica } => self.record(*replica, true),
            Event::NodeDown { replica } => self.record(*replica, false),
            Event::TakeoverBegan { reason, .. } => self.takeovers[index_of(*reason)] += 1,
            Event::DrainBegan { node } => drop(self.draining.insert(*node)),
            Event::DrainEnded { node } => self.end_drain(*node),
            Event::NodeRemoved { node } => {
                self.end_drain(*node);
                self.dead.remove(node);
            }
            Event::LossAccepted { missing, .. } => missing.iter().for_each(|replica| self.record_dead(*replica)),
            _ => {}
        }
        if let Some(decision) = Decision::of(&recorded.event) {
            *self.decisions.entry(decision.cause).or_default() += 1;
        }
    }

    fn record(&mut self, replica: ReplicaId, is_up: bool) {
        self.nodes.insert(replica.node, NodeIncarnation { incarnation: replica.incarnation, is_up });
        self.dead.remove(&replica.node);
    }

    fn record_dead(&mut self, replica: ReplicaId) {
        if self.nodes.get(&replica.node).is_none_or(|known| known.incarnation <= replica.incarnation) {
            self.dead.insert(replica.node);
        }
    }

    /// Replaces the node states with those of the local core.
    pub(crate) fn set_nodes(&mut self, replicas: impl Iterator<Item = (ReplicaId, bool)>) {
        self.nodes.clear();
        self.has_core = true;
        replicas.for_each(|(replica, is_up)| self.record(replica, is_up));
    }

    pub(crate) fn forget_core(&mut self) {
        self.has_core = false;
    }

    pub(crate) fn end_drain(&mut self, node: NodeId) {
        self.draining.remove(&node);
    }

    pub(crate) fn is_draining(&self, node: NodeId) -> bool {
        self.draining.contains(&node)
    }

    pub(crate) fn dead_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.dead.iter().copied().filter(|node| !self.is_draining(*node))
    }

    pub(crate) fn nodes(&self) -> &FlatMap<NodeId, NodeIncarnation> {
        &self.nodes
    }

    pub(crate) fn decisions(&self) -> &FlatMap<Cause, u64> {
        &self.decisions
    }

    /// Returns the number of takeovers that this process has seen, by cause.
    pub(crate) fn takeovers(&self) -> [(&'static str, u64); 3] {
        let [gone, down, moved] = self.takeovers;
        [("leader_gone", gone), ("leader_down", down), ("leader_moved", moved)]
    }
}

fn index_of(reason: Reason) -> usize {
    match reason {
        Reason::LeaderGone => 0,
        Reason::LeaderDown => 1,
        Reason::LeaderMoved => 2,
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::ids::GroupId;

    use super::*;

    fn replica(node: u16, incarnation: u64) -> ReplicaId {
        ReplicaId { node: NodeId(node), incarnation: Incarnation(incarnation) }
    }

    #[test]
    fn nodes_are_known_until_an_event_was_missed() {
        let mut summary = EventSummary::default();
        let mut add = |index, event| summary.add(&Recorded { index, at_ms: 0, event });
        add(1, Event::NodeUp { replica: replica(1, 4) });
        add(2, Event::NodeUp { replica: replica(2, 5) });
        add(3, Event::NodeDown { replica: replica(1, 4) });
        assert_eq!(summary.nodes()[&NodeId(1)], NodeIncarnation { incarnation: Incarnation(4), is_up: false });
        assert!(summary.nodes()[&NodeId(2)].is_up);
        summary.add(&Recorded { index: 4, at_ms: 0, event: Event::NodeBack { replica: replica(1, 4) } });
        assert!(summary.nodes()[&NodeId(1)].is_up);
        summary.add(&Recorded { index: 9, at_ms: 0, event: Event::NodeUp { replica: replica(2, 6) } });
        assert_eq!(summary.nodes().len(), 1, "node 1 may have gone down meanwhile");
    }

    #[test]
    fn a_node_is_dead_from_an_accepted_loss_until_it_is_restarted_drained_or_removed() {
        let (mut summary, mut index) = (EventSummary::default(), 0);
        let mut add = |event| {
            index += 1;
            summary.add(&Recorded { index, at_ms: 0, event });
            summary.dead_nodes().map(|node| node.0).collect::<Vec<_>>()
        };
        add(Event::NodeUp { replica: replica(1, 1) });
        add(Event::NodeUp { replica: replica(2, 5) });
        let missing = (1..=4).map(|node| replica(node, node.into())).collect();
        let loss = Event::LossAccepted { group: GroupId(0), loss_gen: 1, missing };
        assert_eq!(add(loss), [1, 3, 4], "node 2 has restarted already");
        assert_eq!(add(Event::DrainBegan { node: NodeId(3) }), [1, 4]);
        assert_eq!(add(Event::NodeRemoved { node: NodeId(3) }), [1, 4]);
        assert_eq!(add(Event::NodeUp { replica: replica(1, 9) }), [4]);
    }

    #[test]
    fn a_gap_in_the_events_does_not_hide_what_the_local_core_knows() {
        let (mut summary, node) = (EventSummary::default(), NodeId(4));
        summary.set_nodes([(ReplicaId { node, incarnation: Incarnation(1) }, true)].into_iter());
        summary.add(&Recorded { index: 7, at_ms: 0, event: Event::DrainEnded { node } });
        assert!(summary.nodes()[&node].is_up);
    }
}
