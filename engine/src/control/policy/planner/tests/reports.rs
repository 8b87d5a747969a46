//! Reports of leaders that lack only a quorum.

use super::*;

impl Stage {
    /// For `ms` milliseconds, node 1 reports no quorum and these nodes are heard. Returns the first change, and its time.
    fn report(&mut self, ms: u64, heard: &[u16]) -> Option<(u64, NodeId)> {
        (1..=ms / 10).find_map(|tick| {
            self.hear(1, vec![G, G]);
            self.pass(10, heard).map(|planned| (10 * tick, planned.leader))
        })
    }

    fn running() -> Self {
        let mut stage = Self::new();
        (0..4).for_each(|_| _ = stage.pass(100, &[1, 2, 3]));
        stage
    }
}

#[test]
fn a_leader_stays_through_an_outage_of_its_followers_and_their_return() {
    for outage_ms in [50, 140, 200, 5_000] {
        let mut stage = Stage::running();
        assert_eq!(stage.report(outage_ms, &[]), None);
        assert_eq!(stage.report(if outage_ms > 150 { 290 } else { 90 }, &[2, 3]), None);
        assert_eq!([(); 10].map(|()| stage.pass(100, &[1, 2, 3])), [const { None }; 10]);
    }
}

#[test]
fn a_leader_that_does_not_reach_live_followers_is_replaced() {
    assert_eq!(Stage::running().report(1_000, &[2, 3]), Some((140, NodeId(2))));
    let mut stage = Stage::running();
    assert_eq!(stage.report(1_000, &[]), None);
    assert_eq!(stage.report(1_000, &[3]), Some((330, NodeId(3))));
}

#[test]
fn a_withdrawn_report_does_not_confirm_the_next() {
    let mut stage = Stage::running();
    for _ in 0..5 {
        assert_eq!(stage.report(100, &[2, 3]), None);
        assert_eq!(stage.pass(10, &[1, 2, 3]), None);
    }
}

#[test]
fn no_successor_is_tried_without_a_write_quorum() {
    let mut stage = Stage::with_write_quorum(3);
    assert_eq!(stage.report(1_000, &[2]), None);
}

#[test]
fn a_follower_that_comes_and_goes_does_not_delay_the_takeover() {
    let mut stage = Stage::running();
    (0..2).for_each(|_| _ = stage.pass(100, &[1, 2]));
    assert_eq!(stage.report(1_000, &[2, 3]).map(|(ms, _)| ms), Some(140));
}

#[test]
fn a_leader_gets_time_to_reconnect_to_restarted_followers() {
    let mut stage = Stage::running();
    assert_eq!(stage.report(1_000, &[]), None);
    for node in [2, 3] {
        stage.detector.expect_anew(stage.replica(node), stage.now);
    }
    assert_eq!(stage.report(1_000, &[2, 3]).map(|(ms, _)| ms), Some(330));
}

#[test]
fn a_report_counts_if_only_other_core_nodes_still_hear_the_leader() {
    let mut stage = Stage { detector: Detector::new(SUSPICION, vec![NodeId(3)]), ..Stage::new() };
    (0..4).for_each(|_| _ = stage.pass(100, &[1, 2, 3]));
    assert_eq!(stage.report(50, &[2, 3]), None);
    let planned = (0..20).find_map(|_| stage.pass(10, &[2, 3])).expect("a takeover");
    assert!(planned.leader != NodeId(1) && !stage.detector.is_suspected(stage.replica(1), stage.now));
}
