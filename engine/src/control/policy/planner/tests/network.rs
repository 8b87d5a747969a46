//! Cut links and distances.

use super::*;
use crate::control::policy::network::topology_of;

const ALL: &[u16] = &[1, 2, 3];

impl Stage {
    /// Has the first node of each pair report its link to the second as down.
    fn cut(&mut self, node_count: u16, cuts: &[(u16, u16)]) {
        self.planner.set_topology(&topology_of(node_count, cuts, |_, _| 100), self.now);
    }
}

#[test]
fn a_brief_cut_moves_nothing() {
    let mut stage = Stage::new();
    for _ in 0..5 {
        stage.cut(3, &[(1, 3)]);
        assert_eq!(stage.pass(300, ALL), None);
        stage.cut(3, &[]);
        assert_eq!(stage.pass(100, ALL), None);
    }
}

#[test]
fn the_leader_leaves_a_cut_link_even_if_the_cut_is_not_recorded() {
    let mut stage = Stage::new();
    stage.cut(3, &[(2, 1)]);
    assert_eq!(stage.pass(500, ALL), None, "it waits for the record");
    let planned = stage.pass(400, ALL).expect("a takeover");
    assert_eq!((planned.kind, planned.leader), (ChangeKind::Takeover, NodeId(3)));
    assert_eq!(nodes(&planned.members), ALL);
    stage.activate();
    assert_eq!(stage.pass(1000, ALL), None);
}

#[test]
fn a_handover_that_was_late_is_not_repeated_at_once() {
    let mut stage = Stage::new();
    stage.cut(3, &[(1, 3)]);
    assert_eq!(stage.pass(900, ALL).expect("a takeover").leader, NodeId(2));
    assert_eq!(stage.pass(1, ALL), None);
    assert_eq!(stage.pass(301, ALL).expect("the leader goes on").kind, ChangeKind::Live);
    stage.activate();
    assert_eq!(stage.pass(1900, ALL), None);
    assert_eq!(stage.pass(200, ALL).expect("another takeover").leader, NodeId(2));
}

#[test]
fn the_leader_stays_unless_more_nodes_reach_another_member() {
    let (mut stage, five) = (Stage::new(), [1, 2, 3, 4, 5]);
    stage.start(4);
    stage.start(5);
    stage.cut(5, &[(1, 4), (2, 4), (3, 5)]);
    assert_eq!(stage.pass(900, &five), None);
    stage.cut(5, &[(1, 4), (2, 4)]);
    assert_eq!(stage.pass(1, &five).expect("a takeover").leader, NodeId(3));
}

#[test]
fn a_failover_avoids_a_member_with_a_cut_link() {
    let mut stage = Stage::new();
    stage.start(4);
    stage.cut(4, &[(2, 4)]);
    assert_eq!(stage.pass(500, &[2, 3, 4]).expect("a takeover").leader, NodeId(3));
}

#[test]
fn a_failover_avoids_a_far_member() {
    let mut stage = Stage::new();
    let topology = topology_of(3, &[], |one, other| if (one, other) == (1, 3) { 100 } else { 80_000 });
    stage.planner.set_topology(&topology, stage.now);
    assert_eq!(stage.pass(151, &[2, 3]).expect("a takeover").leader, NodeId(3));
}

#[test]
fn a_report_of_no_quorum_that_was_in_flight_does_not_depose_a_distant_leader() {
    let mut stage = Stage::new();
    stage.planner.set_topology(&topology_of(3, &[], |_, _| 80_000), stage.now);
    assert_eq!(stage.pass(151, &[2, 3]).expect("a takeover").leader, NodeId(2));
    assert_eq!(stage.pass(1, &[2, 3]), None);
    stage.activate();
    stage.hear(2, vec![G]);
    assert_eq!(stage.plan(), None);
    assert_eq!(stage.pass(161, &[2, 3]), None);
    stage.hear(2, vec![G]);
    assert_eq!(stage.plan().expect("a takeover").leader, NodeId(3));
}
