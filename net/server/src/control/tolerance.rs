//! Keeps this node's count of the failures that the cluster survives. A voter computes it, and the others have it from the leader.
//! What becomes of the replicas of dead nodes is known only to the leader, which logs it and sends it along.

use std::mem::discriminant;

use quorate_engine::control::balance::{Repair, RepairStatus};
use quorate_engine::control::tolerance::{Health, Tolerance};
use quorate_engine::flat::FlatSet;
use quorate_engine::ids::{NodeId, ReplicaId};

use super::env::Env;
use super::local_core::LocalCore;
use super::messages::FromCore;
use super::network::Network;

#[derive(Default)]
pub(super) struct ToleranceFeed {
    /// What the last result was computed from: the core's next event, the nodes, and whether this node led the core.
    inputs: Option<(u64, Health, bool)>,
    /// What this node has found as the leader.
    found: Vec<Repair>,
    /// The leader's findings, in words.
    repairs: Vec<String>,
}

impl ToleranceFeed {
    /// Has the result sent again, for a node that has just connected.
    pub(super) fn repeat(&mut self) {
        self.inputs = None;
    }

    /// Takes the result of the leader. A voter has its own count, and takes only the repairs.
    pub(super) fn adopt(&mut self, env: &Env, core: &LocalCore, tolerance: Tolerance) {
        if core.voter().is_none() {
            env.shared.exchange.set_tolerance(tolerance);
        } else if tolerance.repairs != self.repairs {
            (self.repairs, self.inputs) = (tolerance.repairs, None);
        }
    }

    pub(super) fn publish(&mut self, env: &Env, net: &mut Network, core: &LocalCore, own: Option<ReplicaId>) {
        let Some((core, state)) = core.voter().zip(core.state()) else { return };
        if core.is_leader() {
            self.record_repairs(core.balancer().repairs());
        }
        let was_healthy = self.inputs.as_ref().is_some_and(|(_, health, _)| health.silent.is_empty());
        if was_healthy && core.is_resting() && core.silent(env.now).is_empty() {
            return;
        }
        let core_config = core.core_config();
        let votes = |node| {
            net.peers().any(|it| it.node == Some(node) && it.store.is_some_and(|it| core_config.names(node, it.number)))
        };
        let voters: Vec<_> = core_config.stores.keys().copied().collect();
        let voting = voters.iter().copied().filter(|node| *node == env.facts.node || votes(*node)).collect();
        let processes = net.peers().filter_map(|peer| Some((peer.node?, peer.replica))).chain([(env.facts.node, own)]);
        let mut silent = restarted(processes, |replica| state.is_current(replica));
        silent.extend(core.silent(env.now));
        let inputs = (state.journal().next(), Health { voters, voting, silent }, core.is_leader());
        if self.inputs.as_ref() != Some(&inputs) {
            let tolerance = Tolerance { repairs: self.repairs.clone(), ..Tolerance::of(state, &inputs.1) };
            if core.is_leader() && core.directory_version().is_some() {
                net.send_to_linked(&FromCore::Tolerance(tolerance.clone()), |_| true);
            }
            env.shared.exchange.set_tolerance(tolerance);
            self.inputs = Some(inputs);
        }
    }

    /// Logs each repair that has reached another stage.
    fn record_repairs(&mut self, found: &[Repair]) {
        let repairs: Vec<String> = found.iter().map(Repair::to_string).collect();
        if repairs == self.repairs {
            return;
        }
        let stage = |repair: &Repair| (repair.node, discriminant(&repair.status));
        for repair in found.iter().filter(|repair| self.found.iter().all(|known| stage(known) != stage(repair))) {
            match repair.status {
                RepairStatus::Waiting(_) => {}
                RepairStatus::Copying | RepairStatus::Done | RepairStatus::Outage => tracing::info!("{repair}"),
                _ => tracing::warn!("{repair}"),
            }
        }
        (self.found, self.repairs, self.inputs) = (found.to_vec(), repairs, None);
    }
}

/// Returns the nodes that have processes, none of which is the incarnation in the core's state. That state may be from before a
/// restart, and then still counts the replicas that the node has lost.
fn restarted(
    processes: impl Iterator<Item = (NodeId, Option<ReplicaId>)>,
    is_current: impl Fn(ReplicaId) -> bool,
) -> Vec<NodeId> {
    let (mut current, mut others) = (FlatSet::new(), FlatSet::new());
    for (node, replica) in processes {
        if replica.is_some_and(&is_current) { &mut current } else { &mut others }.insert(node);
    }
    others.into_iter().filter(|node| !current.contains(node)).collect()
}

#[cfg(test)]
mod tests {
    use quorate_engine::ids::Incarnation;

    use super::*;

    #[test]
    fn a_node_counts_only_with_the_incarnation_that_the_state_knows() {
        let process = |node, incarnation: Option<_>| {
            (NodeId(node), incarnation.map(|it| ReplicaId { node: NodeId(node), incarnation: Incarnation(it) }))
        };
        // Unchanged, not yet registered, registered ahead of the state, and a live node with a duplicate.
        let processes =
            [process(1, Some(1)), process(2, None), process(3, Some(5)), process(4, None), process(4, Some(1))];
        assert_eq!(restarted(processes.into_iter(), |it| it.incarnation == Incarnation(1)), [NodeId(2), NodeId(3)]);
    }
}
