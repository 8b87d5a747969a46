//! How many more nodes may fail at once, whichever they are, while every group stays available without an operator.
//!
//! The core needs a majority of its voters to fail a group over. A group needs W members to write and N − W + 1 to take over.

use serde::{Deserialize, Serialize};

use crate::base::ids::NodeId;
use crate::control::state::State;
use crate::control::types::record::Record;
use crate::control::types::voters::VOTERS_MAX;
use crate::protocol::quorum::seal_quorum;

/// The failures that a cluster survives now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tolerance {
    /// By the consistent core.
    pub core: usize,
    /// By the weakest group.
    pub groups: usize,
    /// What would raise the lower of the two, a sentence each.
    pub remedies: Vec<String>,
    /// What becomes of the replicas of each node that is down, a sentence each. Only the leader of the core can tell.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub repairs: Vec<String>,
}

/// The nodes, as one voter sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The voters of the core.
    pub voters: Vec<NodeId>,
    /// Those that are connected with the store that the core knows.
    pub voting: Vec<NodeId>,
    /// The nodes whose current incarnation sends no heartbeats.
    pub silent: Vec<NodeId>,
}

impl Tolerance {
    /// Computes it from the core's state.
    ///
    /// Cost: O(groups × replicas).
    #[must_use]
    pub fn of(state: &State, health: &Health) -> Self {
        let is_up = |node: &NodeId| {
            !health.silent.contains(node) && state.current(*node).is_some_and(|own| !state.down().contains(&own))
        };
        let of_group = |record: &Record| {
            let (active, members) = (record.active(), record.active().members.iter().filter_map(|it| it.replica()));
            let up = members.filter(|member| state.is_current(*member) && is_up(&member.node)).count();
            if record.is_uncertain() { 0 } else { spare(up, active.members.len(), active.write_quorum) }
        };
        let groups = state.groups().map(of_group).min().unwrap_or(0);
        let absent: Vec<NodeId> =
            health.voters.iter().copied().filter(|node| !is_up(node) || !health.voting.contains(node)).collect();
        let core = (health.voters.len() - absent.len()).saturating_sub(health.voters.len() / 2 + 1);
        let (idle, nodes) = (state.roster().idle(), || state.incarnations().map(|replica| replica.node));
        let able: Vec<NodeId> = nodes().filter(|node| is_up(node) && !idle.contains(node)).collect();
        let down: Vec<NodeId> = nodes().filter(|node| !is_up(node) && state.left(*node).held > 0).collect();
        let of_core = (core <= groups).then(|| core_remedy(&health.voters, &absent, &able));
        let of_groups = (groups <= core).then(|| group_remedy(state, groups, &down, able.len()));
        let mut remedies: Vec<String> = of_core.into_iter().chain(of_groups).collect();
        remedies.dedup();
        Self { core, groups, remedies, repairs: Vec::new() }
    }

    /// Returns the tolerance of a node which reaches no majority of the core.
    #[must_use]
    pub fn without_core() -> Self {
        let remedies = vec!["start or reconnect a majority of the core nodes".to_owned()];
        Self { core: 0, groups: 0, remedies, repairs: Vec::new() }
    }

    /// Returns how many nodes may fail.
    #[must_use]
    pub fn failures(&self) -> usize {
        self.core.min(self.groups)
    }
}

fn spare(up: usize, replicas: usize, write_quorum: usize) -> usize {
    up.saturating_sub(write_quorum.max(seal_quorum(replicas, write_quorum)))
}

fn core_remedy(voters: &[NodeId], absent: &[NodeId], able: &[NodeId]) -> String {
    let wanted = (voters.len() + 1) | 1;
    let others: Vec<NodeId> =
        able.iter().copied().filter(|node| !voters.contains(node)).take(wanted - voters.len()).collect();
    match wanted - voters.len() - others.len() {
        _ if !absent.is_empty() => bring_back(absent),
        _ if wanted > VOTERS_MAX => format!("nothing: the core has its maximum of {VOTERS_MAX} voters"),
        0 => format!("run `quorate core promote {}`", list(&others)),
        missing => add_nodes(missing),
    }
}

fn group_remedy(state: &State, now: usize, down: &[NodeId], able_len: usize) -> String {
    let (config, wanted) = (state.quorum_config(), 2 * now + 3);
    let (replicas, majority) = (config.replicas(), now + 2);
    match wanted.saturating_sub(able_len) {
        _ if spare(replicas, replicas, config.write_quorum()) > now && !down.is_empty() => bring_back(down),
        0 if spare(replicas, replicas, config.write_quorum()) > now => "wait until the replicas are copied".to_owned(),
        0 => format!("run `QUORUM CONFIG N {wanted} R {majority} W {majority}`"),
        missing => add_nodes(missing),
    }
}

fn bring_back(nodes: &[NodeId]) -> String {
    format!("bring back or replace node{} {}", if nodes.len() == 1 { "" } else { "s" }, list(nodes))
}

fn add_nodes(count: usize) -> String {
    format!("add {count} node{} with `quorate start --join`", if count == 1 { "" } else { "s" })
}

fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::slots::SlotMap;
    use crate::control::state::{Birth, Command};

    /// Returns the failures and remedies of a cluster whose first `voters` nodes vote.
    fn of(nodes: u16, (replicas, write_quorum): (usize, usize), voters: u16, silent: &[u16]) -> (usize, String) {
        let ids = |count| (1..=count).map(NodeId).collect::<Vec<_>>();
        let mut state =
            State::new(Birth { slots: SlotMap::new(8).unwrap(), nodes: ids(nodes), replicas, write_quorum });
        ids(nodes).into_iter().for_each(|node| _ = state.apply(&Command::Register { node, nonce: 7, is_cache: false }));
        let silent = silent.iter().copied().map(NodeId).collect();
        let tolerance = Tolerance::of(&state, &Health { voters: ids(voters), voting: ids(voters), silent });
        (tolerance.failures(), tolerance.remedies.join("; "))
    }

    #[test]
    fn the_weaker_of_core_and_groups_counts_and_the_remedy_names_it() {
        for (found, failures, remedy) in [
            (of(1, (1, 1), 1, &[]), 0, "add 2 nodes with `quorate start --join`"),
            (of(3, (3, 2), 1, &[]), 0, "run `quorate core promote 2 3`"),
            (of(3, (3, 2), 2, &[]), 0, "run `quorate core promote 3`"),
            (of(3, (3, 2), 3, &[]), 1, "add 2 nodes with `quorate start --join`"),
            (of(3, (3, 2), 3, &[2]), 0, "bring back or replace node 2"),
            (of(3, (3, 1), 3, &[]), 0, "run `QUORUM CONFIG N 3 R 2 W 2`"),
            (of(3, (3, 3), 3, &[]), 0, "run `QUORUM CONFIG N 3 R 2 W 2`"),
            (of(5, (5, 3), 3, &[]), 1, "run `quorate core promote 4 5`"),
            (of(5, (3, 2), 5, &[]), 1, "run `QUORUM CONFIG N 5 R 3 W 3`"),
            (of(5, (5, 3), 5, &[4]), 1, "bring back or replace node 4"),
        ] {
            assert_eq!(found, (failures, remedy.to_owned()));
        }
        assert_eq!(of(5, (5, 3), 5, &[]).0, 2);
    }
}
