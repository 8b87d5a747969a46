//! The replicas of a node that stays down are replaced.

use super::*;

const WAITING: RepairStatus = RepairStatus::Waiting(Duration::from_secs(60));

impl Cluster {
    /// Returns how many repairs begin in these seconds.
    fn repair_for(&mut self, seconds: u32) -> usize {
        self.run(seconds).iter().filter(|decision| decision.cause == Cause::Repair).count()
    }

    fn statuses(&self) -> Vec<RepairStatus> {
        self.balancer.repairs().iter().map(|repair| repair.status).collect()
    }

    fn bring_back(&mut self, node: u16) {
        let back = self.state.current(NodeId(node)).into_iter().collect();
        self.state.apply(&Command::Observe { down: Vec::new(), back, off: Vec::new(), right: Vec::new() });
    }

    fn is_whole(&self) -> bool {
        group_ids(&self.state).all(|group| self.state.is_at_rest(group) && self.state.nodes_of(group).len() == 3)
    }
}

#[test]
fn replicas_are_replaced_after_a_minute_and_the_dead_member_is_dropped_last() {
    let mut cluster = Cluster::of_five();
    cluster.stop(5);
    assert_eq!((cluster.repair_for(59), cluster.statuses()), (0, vec![WAITING]));
    let held = cluster.state.left(NodeId(5)).held;
    cluster.is_copying = false;
    assert_eq!((cluster.repair_for(5), cluster.statuses()), (6, vec![RepairStatus::Copying]));
    assert!(held > 0 && cluster.state.left(NodeId(5)).held == held);
    cluster.is_copying = true;
    assert_eq!((cluster.repair_for(10), cluster.statuses()), (0, vec![RepairStatus::Done]));
    assert!(cluster.is_whole());
    assert_eq!(cluster.counts()[1], [0, 7, 7, 8, 8]);
}

#[test]
fn three_nodes_of_three_replicas_wait_for_a_spare_node() {
    let mut cluster = Cluster::of_three(4);
    cluster.stop(3);
    assert_eq!((cluster.repair_for(70), cluster.statuses()), (0, vec![RepairStatus::NoSpareNode(GroupId(0))]));
    cluster.start(4, false);
    assert_eq!(cluster.repair_for(10), 4);
    assert!(cluster.is_whole());
}

#[test]
fn a_repair_fills_no_node_beyond_its_limit() {
    let mut cluster = Cluster::of_three(4);
    cluster.stop(3);
    cluster.small = Some((NodeId(4), 5 * GROUP_BYTES / 2));
    cluster.start(4, false);
    assert_eq!(cluster.repair_for(70), 2);
    assert_eq!(cluster.statuses(), [RepairStatus::NoRoom(GroupId(2), GROUP_BYTES)]);
}

#[test]
fn a_repair_puts_no_second_replica_into_a_zone() {
    let mut cluster = Cluster::of_three(4);
    cluster.stop(3);
    cluster.start(4, false);
    for (node, zone) in [(1, "a"), (2, "b"), (3, "c"), (4, "a")] {
        cluster.set_zone(node, zone);
    }
    assert_eq!((cluster.repair_for(70), cluster.statuses()), (0, vec![RepairStatus::NoSpareDomain(GroupId(0))]));
    cluster.set_zone(4, "c");
    assert_eq!(cluster.repair_for(5), 4);
}

#[test]
fn a_pinned_group_is_repaired_and_keeps_its_pin_and_leader() {
    let mut cluster = Cluster::of_three(1);
    cluster.order(&Order::MoveLeader(GroupId(0), NodeId(2))).unwrap();
    cluster.run(2);
    cluster.stop(3);
    cluster.start(4, false);
    assert_eq!(cluster.repair_for(70), 1);
    assert_eq!((cluster.state.pin_cause(GroupId(0)), cluster.state.left(NodeId(2)).led), (Some(Cause::Operator), 1));
    assert_eq!(cluster.state.counted_placement(GroupId(0)).0, [1, 2, 4].map(NodeId));
}

#[test]
fn a_pause_holds_a_repair_up_but_switching_off_the_balancer_does_not() {
    let mut cluster = Cluster::of_five();
    cluster.balancer.configure(BalanceSettings { is_automatic: false, ..BalanceSettings::default() });
    cluster.order(&Order::Pause(true)).unwrap();
    cluster.stop(5);
    assert_eq!((cluster.repair_for(70), cluster.statuses()), (0, vec![RepairStatus::Paused]));
    cluster.order(&Order::Pause(false)).unwrap();
    assert_eq!(cluster.repair_for(5), 6);
}

#[test]
fn the_minute_begins_again_after_an_outage_of_half_of_the_nodes() {
    let mut cluster = Cluster::of_five();
    (3..=5).for_each(|node| cluster.stop(node));
    assert_eq!((cluster.repair_for(70), cluster.statuses()), (0, vec![RepairStatus::Outage; 3]));
    (3..=4).for_each(|node| cluster.bring_back(node));
    assert_eq!((cluster.repair_for(55), cluster.statuses()), (0, vec![WAITING]));
    assert_eq!(cluster.repair_for(10), 6);
}

#[test]
fn time_without_a_leader_of_the_core_does_not_count() {
    let mut cluster = Cluster::of_five();
    cluster.stop(5);
    cluster.run(30);
    cluster.now = cluster.now.saturating_add(Duration::from_secs(600));
    assert_eq!(cluster.repair_for(20), 0, "the core had no majority");
    cluster.balancer.restart();
    assert_eq!(cluster.repair_for(55), 0, "it has a new leader");
    assert_eq!(cluster.repair_for(10), 6);
}

#[test]
fn a_group_with_too_few_live_members_keeps_its_nodes() {
    let mut cluster = Cluster::of_five();
    (4..=5).for_each(|node| cluster.stop(node));
    cluster.run(70);
    assert_eq!(cluster.state.nodes_of(GroupId(2)), [3, 4, 5].map(NodeId));
    assert_eq!(cluster.statuses(), [RepairStatus::TooFewMembers(GroupId(2)); 2]);
}

#[test]
fn a_node_that_returns_during_or_after_its_repair_gets_its_share_again() {
    for (is_copying, has_data) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut cluster = Cluster::of_five();
        cluster.is_copying = is_copying;
        cluster.stop(5);
        assert_eq!(cluster.repair_for(65), 6);
        if has_data {
            cluster.bring_back(5);
        } else {
            cluster.start(5, false);
        }
        cluster.is_copying = true;
        assert_eq!((cluster.repair_for(70), cluster.statuses()), (0, vec![]));
        assert!(cluster.is_whole());
        assert_eq!(cluster.counts()[1], [6; 5]);
    }
}
