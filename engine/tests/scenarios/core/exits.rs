//! A known exit is failed over in round trips and writes, without a wait for a timer.

use quorate_engine::control::consensus::CoreInput;
use quorate_engine::control::record::Ask;
use quorate_engine::ids::NodeId;

use super::stage::Stage;
use super::{settled, state};
use crate::support::{A, B, C};

/// Whether each group of `gone` has another leader or candidate.
fn is_planned(stage: &Stage, gone: NodeId) -> bool {
    stage.leader().is_some_and(|leader| {
        state(stage, leader).groups().all(|record| record.active().leader != gone || record.pending().is_some())
    })
}

/// A message takes up to 1.02 ms. A report and a decision are three messages, and an election two more.
#[test]
fn takeovers_begin_within_five_messages_and_one_election() {
    for voter_count in [3, 5] {
        for (gone, phase_ms) in (1..=voter_count).flat_map(|node| [0, 13, 27, 1_000].map(|ms| (NodeId(node), ms))) {
            let mut stage = settled(voter_count, voter_count);
            stage.is_crash_reported = true;
            stage.run_for(phase_ms);
            let round = stage.core(gone).round() + u32::from(stage.leader() == Some(gone));
            stage.crash(gone);
            stage.run_for(6);
            assert!(is_planned(&stage, gone), "node {gone} of {voter_count}, after {phase_ms} ms");
            stage.run_for(2_000);
            assert!(stage.cores().all(|core| core.round() == round), "{:?}", stage.cores().collect::<Vec<_>>());
            stage.check();
        }
    }
}

#[test]
fn a_false_report_at_one_voter_causes_no_election_and_no_decision() {
    let mut stage = settled(3, 3);
    let position = |stage: &Stage| Vec::from_iter(stage.cores().map(|core| (core.round(), core.applied())));
    let before = position(&stage);
    for (at, about) in [(A, B), (A, C), (B, A), (B, C), (C, A), (C, B)] {
        let replica = stage.nodes[&about].replica.expect("registered");
        stage.input(at, CoreInput::Gone(replica));
        stage.run_for(500);
        assert_eq!(position(&stage), before, "node {at} about node {about}");
    }
}

#[test]
fn the_takeovers_share_one_activation_but_do_not_wait_long_for_a_slow_one() {
    for (ask_count, wait_ms) in [(2, 0), (1, 6)] {
        let mut stage = settled(1, 3);
        let led_count = |stage: &Stage, node: NodeId| {
            state(stage, A).groups().filter(|record| record.active().leader == node).count()
        };
        let gone = [A, B, C].into_iter().find(|node| led_count(&stage, *node) == 2).expect("there are four groups");
        // Only this test sends requests.
        stage.nodes.values_mut().for_each(|node| node.is_mute = true);
        stage.run_for(2);
        let replica = stage.nodes[&gone].replica.expect("registered");
        stage.input(A, CoreInput::Gone(replica));
        stage.run_for(1);
        let pending = state(&stage, A).groups().filter(|record| record.active().leader == gone);
        let configs = Vec::from_iter(pending.map(|record| record.pending().expect("planned").config.clone()));
        let applied = stage.core(A).applied();
        for config in configs.iter().take(ask_count) {
            let (from, ask) = (config.leader_replica().expect("a member"), Ask::Activate { epoch: config.epoch });
            stage.input(A, CoreInput::Ask { from, group: config.group, ask });
        }
        stage.run_for(wait_ms);
        assert_eq!((led_count(&stage, gone), stage.core(A).applied()), (2 - ask_count, applied + 1));
    }
}
