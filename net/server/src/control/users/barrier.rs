//! Delays the outcome of a change of users until every running node enforces it.
//!
//! An outcome does not name its key, so all writes of core keys are delayed while a change is unconfirmed.
//!
//! # Bounds
//! One outcome per node, which has one operation in flight, until the deadline of the change.

use quorate_engine::control::operation::Outcome;
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{NodeId, ReplicaId};
use quorate_engine::time::Instant;

#[derive(Debug, Default)]
pub(super) struct Barrier {
    unconfirmed: Option<Change>,
    /// The index of the users that each node enforces.
    applied: FlatMap<NodeId, u64>,
    delayed: FlatMap<NodeId, (Change, Reply)>,
}

#[derive(Clone, Copy, Debug)]
struct Change {
    index: u64,
    deadline: Instant,
}

/// The outcome of an operation, with its caller and number.
pub(in crate::control) type Reply = (ReplicaId, u64, Outcome);

impl Barrier {
    pub(super) fn record_change(&mut self, index: u64, deadline: Instant) {
        self.unconfirmed = Some(Change { index, deadline });
    }

    pub(super) fn record_applied(&mut self, node: NodeId, index: u64) {
        self.applied.insert(node, index);
    }

    /// Returns `reply` if it may be sent now, and keeps it otherwise.
    pub(super) fn try_pass(&mut self, reply: Reply) -> Option<Reply> {
        let (caller, _, outcome) = &reply;
        let is_write = matches!(outcome, Outcome::Stored { .. } | Outcome::Deleted { .. });
        let Some(change) = self.unconfirmed.filter(|_| is_write) else { return Some(reply) };
        // A retry does not wait for later changes.
        if self.delayed.get(&caller.node).is_none_or(|(_, known)| *known != reply) {
            self.delayed.insert(caller.node, (change, reply));
        }
        None
    }

    pub(super) fn is_open(&self) -> bool {
        self.unconfirmed.is_none()
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.delayed.values().map(|(change, _)| change.deadline).min()
    }

    /// Returns the replies whose change all of `nodes` enforce, or whose deadline has passed.
    pub(super) fn release(&mut self, now: Instant, nodes: &[NodeId]) -> Vec<Reply> {
        let applied = nodes.iter().map(|node| self.applied.get(node).copied().unwrap_or(0)).min();
        let is_over = |change: &Change| change.deadline <= now || applied.is_none_or(|index| index >= change.index);
        self.unconfirmed.take_if(|change| is_over(change));
        let due = self.delayed.iter().filter(|(_, (change, _))| self.unconfirmed.is_none() || is_over(change));
        let due: Vec<NodeId> = due.map(|(node, _)| *node).collect();
        due.iter().filter_map(|node| Some(self.delayed.remove(node)?.1)).collect()
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::ids::Incarnation;

    use super::*;

    #[test]
    fn a_reply_waits_for_the_running_nodes_or_its_own_deadline() {
        let nodes = [2, 3].map(NodeId);
        let reply = || (ReplicaId { node: nodes[0], incarnation: Incarnation(1) }, 1, Outcome::Stored { version: 1 });
        for (applied, now, running, count) in [(6, 99, 2, 0), (7, 99, 2, 1), (6, 100, 2, 1), (6, 99, 1, 1)] {
            let mut barrier = Barrier::default();
            assert_eq!(barrier.try_pass(reply()), Some(reply()));
            for (index, deadline) in [(7, 100), (8, 150)] {
                barrier.record_change(index, Instant(deadline));
                assert_eq!(barrier.try_pass(reply()), None);
            }
            barrier.record_applied(nodes[0], 7);
            barrier.record_applied(nodes[1], applied);
            assert_eq!(barrier.release(Instant(now), &nodes[..running]), vec![reply(); count]);
        }
    }
}
