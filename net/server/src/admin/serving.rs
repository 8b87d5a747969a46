//! Decides `/servingz`: whether a load balancer should send clients to this node.
//!
//! `/readyz` fails as soon as one group does not serve, which in a partition is so on every node. This check asks which side
//! the node is on. It passes if most groups are usable through the node, or if some are and the node reaches most of the nodes
//! that hold replicas, so that no other side can be larger. A group that can fail over to this side counts as usable, so an
//! ordinary failover does not show.

use quorate_engine::GroupState;
use quorate_engine::flat::FlatSet;
use quorate_engine::ids::NodeId;
use quorate_engine::topology::Topology;

use super::health;
use crate::context::Shared;
use crate::context::census::{Census, GroupCensus, Leadership, OtherMember};
use crate::context::facts::Facts;

/// Returns why clients should use another node; nothing if they may use this one.
pub(super) fn obstacles(facts: &Facts, shared: &Shared, census: &[Option<Census>]) -> Vec<String> {
    if let Some(reason) = health::stop_reason(shared) {
        return vec![reason];
    }
    let reasons = health::node_obstacles(shared, census);
    if !reasons.is_empty() {
        return reasons;
    }
    let (core, topology) = (shared.exchange.core(), shared.network.topology());
    let side = Side {
        node: facts.node,
        topology: &topology,
        write_quorum: shared.exchange.quorums.config(facts).write_quorum(),
        reaches_core: core.reaches_majority && core.log.is_none_or(|log| log.hears_majority),
    };
    let groups: Vec<&GroupCensus> = health::groups(census).collect();
    side.obstacle(&groups).into_iter().collect()
}

/// What one node reaches.
struct Side<'a> {
    node: NodeId,
    topology: &'a Topology,
    write_quorum: usize,
    reaches_core: bool,
}

impl Side<'_> {
    fn obstacle(&self, groups: &[&GroupCensus]) -> Option<String> {
        let usable = groups.iter().filter(|group| self.is_usable(group)).count();
        let (mut holders, mut reached) = (FlatSet::new(), FlatSet::new());
        for group in groups {
            let own = group.is_member.then_some((self.node, true));
            let others = group.other_members.iter().map(|member| (member.replica.node, self.reaches(member)));
            for (node, is_reached) in others.chain(own) {
                holders.insert(node);
                reached.extend(is_reached.then_some(node));
            }
        }
        let (total, holders, reached) = (groups.len(), holders.len(), reached.len());
        let is_serving = 2 * usable > total || (usable > 0 && 2 * reached > holders);
        (!is_serving).then(|| {
            format!(
                "{usable} of {total} groups serve through this node, which reaches {reached} of the {holders} nodes that \
                 hold replicas"
            )
        })
    }

    /// Whether the group serves through this node, or can once it has failed over.
    fn is_usable(&self, group: &GroupCensus) -> bool {
        let Leadership::Node { leader, is_reached } = group.lead else { return false };
        let (own, others) = (usize::from(group.is_member), &group.other_members);
        let reached = own + others.iter().filter(|member| self.reaches(member)).count();
        let has_leader = if leader == self.node {
            group.held.as_ref().is_none_or(|status| status.state == GroupState::Serving)
        } else {
            is_reached && !self.topology.is_down(self.node, leader)
        };
        // Across a cut link, the leader reaches members that this node does not.
        let is_linked = |node: NodeId| {
            self.topology.links_of(leader).and_then(|links| links.get(&node)).is_some_and(|link| link.is_up)
        };
        let at_leader = own + others.iter().filter(|it| self.reaches(it) || is_linked(it.replica.node)).count();
        // While a cluster grows, W is raised before the groups have their new members.
        let size = own + others.len();
        let quorum = self.write_quorum.min(size.max(1));
        // A takeover must meet every write quorum.
        let can_take_over = self.reaches_core && reached + quorum > size;
        (has_leader && at_leader >= quorum) || (can_take_over && reached >= quorum)
    }

    fn reaches(&self, member: &OtherMember) -> bool {
        member.is_connected && !self.topology.is_down(self.node, member.replica.node)
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::ids::{GroupId, Incarnation, ReplicaId};
    use quorate_engine::topology::Link;

    use super::*;

    /// The members of ten groups on five nodes. The first of each leads.
    const FIVE: [[u16; 3]; 10] =
        [[1, 2, 3], [2, 1, 4], [1, 2, 5], [3, 1, 4], [5, 1, 3], [4, 1, 5], [2, 3, 4], [3, 2, 5], [5, 2, 4], [4, 3, 5]];
    const THREE: [[u16; 3]; 3] = [[1, 2, 3], [2, 3, 1], [3, 1, 2]];

    /// A group as `node` sees it while all its connections are open.
    fn census(node: u16, members: [u16; 3]) -> GroupCensus {
        let other = |id: u16| OtherMember {
            replica: ReplicaId { node: NodeId(id), incarnation: Incarnation(1) },
            is_connected: true,
        };
        GroupCensus {
            group: GroupId(0),
            loss_gen: 0,
            lead: Leadership::Node { leader: NodeId(members[0]), is_reached: true },
            is_member: members.contains(&node),
            is_rejoining: false,
            vacancy_count: 0,
            is_led_here: members[0] == node,
            other_members: members.into_iter().filter(|id| *id != node).map(other).collect(),
            held: None,
        }
    }

    /// Returns the nodes that pass with W = 2, if links drop messages silently and the nodes `with_core` reach the core.
    fn passing(groups: &[[u16; 3]], with_core: &[u16], is_up: impl Fn(u16, u16) -> bool) -> Vec<u16> {
        let nodes: FlatSet<u16> = groups.iter().flatten().copied().collect();
        let mut topology = Topology::default();
        for &node in &nodes {
            let link = |peer: u16| (NodeId(peer), Link { round_trip: None, is_up: is_up(node, peer) });
            topology.record(NodeId(node), nodes.iter().copied().filter(|peer| *peer != node).map(link).collect());
        }
        let passes = |node: &u16| {
            let reaches_core = with_core.contains(node);
            let side = Side { node: NodeId(*node), topology: &topology, write_quorum: 2, reaches_core };
            let groups: Vec<GroupCensus> = groups.iter().map(|members| census(*node, *members)).collect();
            side.obstacle(&groups.iter().collect::<Vec<_>>()).is_none()
        };
        nodes.iter().copied().filter(passes).collect()
    }

    #[test]
    fn the_larger_side_of_a_partition_passes_wherever_the_core_is() {
        for with_core in [&[3, 4, 5][..], &[1, 2][..], &[][..]] {
            assert_eq!(passing(&FIVE, with_core, |one, other| (one <= 2) == (other <= 2)), [3, 4, 5]);
        }
    }

    #[test]
    fn the_smaller_side_passes_if_it_has_the_groups() {
        let groups = [[1, 2, 3], [2, 1, 4], [1, 2, 5]];
        assert_eq!(passing(&groups, &[3, 4, 5], |one, other| (one <= 2) == (other <= 2)), [1, 2]);
    }

    #[test]
    fn a_failover_of_every_group_fails_only_the_isolated_leader() {
        let is_up = |one: u16, other: u16| one != 1 && other != 1;
        assert_eq!(passing(&[[1, 2, 3]], &[2, 3], is_up), [2, 3]);
        assert!(passing(&[[1, 2, 3]], &[], is_up).is_empty(), "without the core there is no failover");
    }

    #[test]
    fn groups_that_serve_need_no_core() {
        assert_eq!(passing(&THREE, &[], |_, _| true), [1, 2, 3]);
        assert_eq!(passing(&THREE, &[], |one, other| one != 1 && other != 1), [2, 3]);
    }

    #[test]
    fn both_ends_of_a_cut_link_pass() {
        assert_eq!(passing(&THREE, &[1, 2, 3], |one, other| one == 2 || other == 2), [1, 2, 3]);
    }

    #[test]
    fn a_node_without_a_formed_group_fails() {
        let side = Side { node: NodeId(1), topology: &Topology::default(), write_quorum: 2, reaches_core: true };
        assert!(side.obstacle(&[]).is_some());
        for lead in [Leadership::Unformed, Leadership::Lost(Vec::new())] {
            let group = GroupCensus { lead, ..census(1, [1, 2, 3]) };
            let reason = "0 of 1 groups serve through this node, which reaches 3 of the 3 nodes that hold replicas";
            assert_eq!(side.obstacle(&[&group]).as_deref(), Some(reason));
        }
    }
}
