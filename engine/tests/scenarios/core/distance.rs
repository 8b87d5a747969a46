//! The core with default settings on a network with long round trips, and with a cut link.

use quorate_engine::control::journal::Event;
use quorate_engine::control::operation::{Operation, Outcome};
use quorate_engine::ids::NodeId;
use quorate_engine::time::Instant;

use super::stage::{MS, Stage};
use super::state;
use crate::support::{A, B, C, D};

/// The round trip in milliseconds, and the only node that is so far from the others, if any.
type Layout = (u64, Option<NodeId>);

const LAYOUTS: [Layout; 5] = [(1, None), (30, None), (80, None), (150, None), (80, Some(C))];

/// The nodes register before anything has been measured.
fn settled(core_count: u16, node_count: u16, (round_trip_ms, far): Layout) -> Stage {
    let mut stage = Stage::stopped(core_count, node_count, 7);
    (stage.round_trip_ms, stage.far) = (round_trip_ms, far);
    (1..=node_count).for_each(|node| stage.boot(NodeId(node)));
    stage.run_until("registered", |stage| stage.nodes.values().all(|node| node.replica.is_some()));
    stage.report_topology();
    stage.run_for(500 + 15 * round_trip_ms);
    stage.run_until("settled", Stage::is_settled);
    stage
}

/// Returns the consensus round of each voter, and how often it has seen a node declared down.
fn incidents(stage: &Stage) -> Vec<(u32, usize)> {
    let down_count = |node: NodeId| {
        state(stage, node).journal().from(1).filter(|it| matches!(it.event, Event::NodeDown { .. })).count()
    };
    [A, B, C].into_iter().map(|node| (stage.core(node).round(), down_count(node))).collect()
}

fn is_down(stage: &Stage, at: NodeId, node: NodeId) -> bool {
    state(stage, at).down().iter().any(|replica| replica.node == node)
}

#[test]
fn a_healthy_core_holds_no_election_even_when_replies_are_late() {
    for layout @ (round_trip_ms, _) in LAYOUTS {
        let mut stage = settled(3, 3, layout);
        let before = incidents(&stage);
        for actual_ms in [round_trip_ms, 2 * round_trip_ms + 40, round_trip_ms] {
            stage.round_trip_ms = actual_ms;
            stage.run_for(1_500);
        }
        assert_eq!(incidents(&stage), before, "{layout:?}");
    }
}

/// The stage's nodes take over at once, so these limits are the core's share of a failover.
#[test]
fn the_groups_of_a_crashed_node_fail_over_within_a_few_round_trips() {
    for layout @ (round_trip_ms, _) in LAYOUTS {
        for (is_crash_reported, core_leads, round_trips) in [(true, false, 6), (true, true, 9), (false, true, 12)] {
            let mut stage = settled(3, 3, layout);
            stage.is_crash_reported = is_crash_reported;
            let leader = stage.leader().expect("settled");
            let gone = [A, B, C].into_iter().find(|node| (*node == leader) == core_leads).expect("there are both");
            let begin = stage.now;
            stage.crash(gone);
            stage.run_until("taken over", |stage| {
                [A, B, C].into_iter().filter(|node| *node != gone).all(|node| {
                    is_down(stage, node, gone)
                        && state(stage, node).groups().all(|record| record.active().leader != gone)
                })
            });
            let took_ms = (stage.now - begin) / MS;
            assert!(
                took_ms < 500 + round_trips * round_trip_ms,
                "{took_ms} ms at {layout:?}; noticed at once: {is_crash_reported}, led the core: {core_leads}"
            );
        }
    }
}

#[test]
fn only_the_default_suspicion_follows_the_round_trip() {
    for is_fixed in [false, true] {
        let mut stage = settled(3, 4, (150, None));
        for core in stage.nodes.values_mut().filter_map(|node| node.core.as_mut()).filter(|_| is_fixed) {
            core.fix_suspicion();
        }
        stage.report_topology();
        stage.node_mut(D).is_mute = true;
        stage.run_for(350);
        let now = Instant(stage.now);
        assert_eq!(stage.core(A).is_heard(D, now), !is_fixed);
    }
}

#[test]
fn a_voter_that_reaches_all_nodes_replaces_a_leader_with_a_cut_link() {
    for (core_count, node_count, round_trip_ms) in [(3, 3, 0), (3, 3, 150), (3, 4, 30), (5, 5, 80)] {
        let mut stage = settled(core_count, node_count, (round_trip_ms, None));
        let leader = stage.leader().expect("settled");
        let other = (1..=node_count).rev().map(NodeId).find(|node| *node != leader).expect("there are several");
        let epochs = |stage: &Stage| Vec::from_iter(state(stage, leader).groups().map(|it| it.active().epoch));
        let before = epochs(&stage);
        stage.cut(leader, other);
        stage.run_for(1_000);
        assert_eq!((stage.leader(), epochs(&stage)), (Some(leader), before), "nothing moves before the cut is known");

        stage.report_topology();
        stage.run_for(500 + 5 * round_trip_ms);
        let successor = stage.leader().expect("one leader");
        assert!(![leader, other].contains(&successor), "{successor} of {core_count} at {round_trip_ms} ms");
        let round = stage.core(successor).round();
        for node in [leader, other] {
            stage.outcome = None;
            stage.node_mut(node).queued = Some(Operation::Set { key: "tariff".into(), value: vec![1], version: None });
            stage.run_until("stored", |stage| matches!(stage.outcome, Some(Outcome::Stored { .. })));
        }
        stage.run_for(1_000);
        stage.run_until("all voters have the whole log", |stage| {
            stage.cores().all(|core| core.applied() == stage.core(successor).applied())
        });
        assert_eq!((stage.leader(), stage.core(successor).round()), (Some(successor), round));
        assert!(state(&stage, successor).down().is_empty());
        stage.check();
    }
}

#[test]
fn a_crash_that_only_the_leader_has_reported_causes_no_election() {
    let mut stage = settled(3, 4, (30, None));
    let leader = stage.leader().expect("settled");
    let round = stage.core(leader).round();
    stage.cut(leader, D);
    stage.report_topology();
    stage.crash(D);
    stage.run_for(1_500);
    assert_eq!((stage.leader(), stage.core(leader).round()), (Some(leader), round));
    assert!(is_down(&stage, leader, D));
}
