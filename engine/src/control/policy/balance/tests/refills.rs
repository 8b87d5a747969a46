//! A group that a drain has left under-replicated gets another node, if one has room.

use super::*;

impl Cluster {
    /// Four groups on nodes 1 and 2, after a drain of node 3.
    fn drained() -> Self {
        let mut cluster = Self::of_three(4);
        cluster.set_draining(3, true);
        cluster.run(2);
        assert_eq!([1, 2, 3].map(|node| cluster.held_by(node)), [4, 4, 0]);
        cluster
    }

    fn set_draining(&mut self, node: u16, is_wanted: bool) {
        let drain = operation::Decision::Drain { node: NodeId(node), is_wanted };
        let admitted = self.balancer.admit(&self.state, self.now, drain).unwrap();
        assert!(matches!(self.operate(admitted), Some(Outcome::Draining(_))));
    }

    fn held_by(&self, node: u16) -> usize {
        self.state.left(NodeId(node)).held
    }
}

#[test]
fn a_node_that_starts_gets_only_the_missing_replicas_that_fit() {
    for node in [3, 4] {
        let mut cluster = Cluster::drained();
        cluster.small = Some((NodeId(node), 5 * GROUP_BYTES / 2));
        cluster.start(node, false);
        cluster.run(10);
        assert_eq!(cluster.held_by(node), 2);
        let status = RepairStatus::TooFull(GroupId(2), GROUP_BYTES);
        assert_eq!(cluster.balancer.repairs(), [Repair { node: NodeId(node), status }]);
        cluster.small = None;
        cluster.run(2);
        assert_eq!((cluster.held_by(node), cluster.balancer.repairs().len()), (4, 0));
    }
}

#[test]
fn a_refill_waits_for_neither_the_delay_nor_the_end_of_a_pause() {
    let mut cluster = Cluster::drained();
    cluster.order(&Order::Pause(true)).unwrap();
    cluster.start(3, false);
    cluster.run(1);
    assert_eq!(cluster.held_by(3), 4);
}

#[test]
fn a_full_node_is_passed_over_when_a_drain_is_cancelled() {
    let mut cluster = Cluster::drained();
    cluster.small = Some((NodeId(4), GROUP_BYTES / 2));
    cluster.start(4, false);
    cluster.run(1);
    cluster.set_draining(3, false);
    cluster.run(10);
    assert_eq!([3, 4].map(|node| cluster.held_by(node)), [4, 0]);
}

#[test]
fn a_group_without_a_write_quorum_is_refilled_although_no_leader_reports_its_size() {
    let mut cluster = Cluster::drained();
    cluster.stop(2);
    cluster.start(3, false);
    let mut balancer = Balancer::default();
    assert_eq!(balancer.step(&cluster.state, cluster.now), None, "node 1 may yet report the sizes");
    let now = cluster.now.saturating_add(TICK);
    let report = vec![CpuLoad { sizes: Vec::new(), ..cluster.load_of(NodeId(1)) }];
    balancer.record_load(now, cluster.state.current(NodeId(1)).unwrap(), report);
    let copies = group_ids(&cluster.state).map(|group| (group, NodeId(3))).collect();
    assert_eq!(balancer.step(&cluster.state, now), Some(Order::Refill(copies)));
}

#[test]
fn an_outdated_refill_adds_no_node() {
    let mut cluster = Cluster::drained();
    (4..=5).for_each(|node| cluster.start(node, false));
    // Draining, a holder already, unknown, wanted, and one too many.
    let copies = [3, 1, 9, 4, 5].map(|node| (GroupId(0), NodeId(node)));
    cluster.order(&Order::Refill(copies.to_vec())).unwrap();
    assert_eq!(cluster.state.nodes_of(GroupId(0)), [1, 2, 4].map(NodeId));
}

#[test]
fn a_group_of_unknown_size_without_a_live_member_is_refilled() {
    let mut cluster = Cluster::drained();
    cluster.stop(1);
    (2..=3).for_each(|node| cluster.start(node, false));
    let mut balancer = Balancer::default();
    let report = vec![CpuLoad { sizes: Vec::new(), ..cluster.load_of(NodeId(2)) }];
    balancer.record_load(cluster.now, cluster.state.current(NodeId(2)).unwrap(), report);
    let copies = group_ids(&cluster.state).map(|group| (group, NodeId(3))).collect();
    assert_eq!(balancer.step(&cluster.state, cluster.now), Some(Order::Refill(copies)));
}

#[test]
fn a_drain_is_undone_on_equal_nodes_that_are_a_little_over_their_limit() {
    let mut cluster = Cluster::drained();
    cluster.memory_max = 4 * GROUP_BYTES - GROUP_BYTES / 10;
    cluster.start(3, false);
    cluster.run(2);
    assert_eq!((cluster.held_by(3), cluster.balancer.repairs().len()), (4, 0));
}

#[test]
fn a_refill_exceeds_no_limit_while_another_node_has_room() {
    let mut cluster = Cluster::drained();
    cluster.order(&Order::Pause(true)).unwrap();
    cluster.small = Some((NodeId(3), GROUP_BYTES - 1));
    (3..=4).for_each(|node| cluster.start(node, false));
    cluster.run(2);
    assert_eq!([3, 4].map(|node| cluster.held_by(node)), [0, 4]);
}

#[test]
fn a_node_that_is_short_of_resident_memory_gets_no_margin() {
    let mut cluster = Cluster::drained();
    cluster.start(3, false);
    let used_bytes = 100 * GROUP_BYTES;
    let report = vec![CpuLoad { used_bytes, memory_max: used_bytes, ..cluster.load_of(NodeId(3)) }];
    cluster.balancer.record_load(cluster.now, cluster.state.current(NodeId(3)).unwrap(), report);
    assert_eq!(cluster.balancer.refill(&cluster.state, cluster.now), None);
    let status = RepairStatus::TooFull(GroupId(0), GROUP_BYTES);
    assert_eq!(cluster.balancer.repairs(), [Repair { node: NodeId(3), status }]);
}

#[test]
fn the_plan_counts_the_groups_that_a_live_node_could_refill() {
    let count = |cluster: &Cluster| cluster.balancer.progress(&cluster.state, cluster.now).reconfiguring_count;
    let mut cluster = Cluster::drained();
    cluster.start(4, true);
    assert_eq!(count(&cluster), 0, "neither a draining node nor a cache takes them");
    cluster.start(3, false);
    assert_eq!(count(&cluster), 4);
    cluster.run(2);
    assert_eq!(count(&cluster), 0);
}
