//! The core's voters change while nodes crash and connections fail, and nothing that was acknowledged is forgotten.

use quorate_engine::control::journal::Event;
use quorate_engine::control::operation::{Outcome, Refusal};
use quorate_engine::control::voters::{VoterChange, VoterError};
use quorate_engine::ids::NodeId;

use super::stage::{SUSPICION_MS, Stage};
use super::{A, B, C, D, inject_fault, state};
use crate::support::E;

fn start(voter_count: u16, seed: u64) -> Stage {
    let mut stage = Stage::with_voters(voter_count, 5, seed);
    stage.run_until("settled", Stage::is_settled);
    stage.is_operating = true;
    stage
}

fn voters(stage: &Stage) -> Vec<NodeId> {
    stage.latest_config().stores.into_keys().collect()
}

/// Has a node request a change, once it has no other operation.
fn submit(stage: &mut Stage, node: NodeId, change: &VoterChange) {
    stage.node_mut(node).queued = Some(change.operation());
    stage.outcome = None;
}

fn change(stage: &mut Stage, node: NodeId, change: &VoterChange) -> Outcome {
    submit(stage, node, change);
    stage.run_until("answered", |stage| stage.outcome.is_some());
    stage.outcome.take().expect("it was answered")
}

/// Heals everything, and checks that exactly the voters take part and decide.
fn finish(stage: &mut Stage) {
    stage.is_operating = false;
    for _ in 0..4 {
        stage.heal();
        stage.run_for(500);
    }
    stage.run_until("settled", |stage| {
        stage.is_settled() && stage.nodes.iter().all(|(id, node)| node.core.is_some() == voters(stage).contains(id))
    });
    stage.check();
    let before = stage.operation_count;
    stage.is_operating = true;
    stage.run_until("operating", |stage| stage.operation_count > before + 10);
}

#[test]
fn a_core_of_one_grows_to_five_and_ends_without_its_first_members() {
    let mut stage = start(1, 7);
    let promotions = [vec![B, C], vec![D, E]].map(VoterChange::Promote);
    for next in promotions.into_iter().chain([A, B, C, D].map(VoterChange::Demote)) {
        assert_eq!(change(&mut stage, C, &next), Outcome::Reported, "{next:?}");
        finish(&mut stage);
    }
    assert_eq!(voters(&stage), [E]);
    assert_eq!(change(&mut stage, C, &VoterChange::Promote(vec![A, B])), Outcome::Reported, "their old stores");
    finish(&mut stage);
}

#[test]
fn a_change_that_would_lose_the_majority_is_refused() {
    let mut stage = start(3, 7);
    [C, E].into_iter().for_each(|node| stage.crash(node));
    stage.run_for(1_000);
    let refused = |error| Outcome::Refused(Refusal::Voters(error));
    assert_eq!(change(&mut stage, D, &VoterChange::Demote(B)), refused(VoterError::NoMajority { up: 1, need: 2 }));
    assert_eq!(change(&mut stage, D, &VoterChange::Promote(vec![D, E])), refused(VoterError::Down(E)));
    assert_eq!(stage.latest_config().number, 1);
    for node in [C, B] {
        assert_eq!(change(&mut stage, D, &VoterChange::Demote(node)), Outcome::Reported);
    }
    assert_eq!(change(&mut stage, D, &VoterChange::Demote(A)), refused(VoterError::Last(A)));
    finish(&mut stage);
}

/// A voter sends no heartbeat while it syncs the new configuration to its store.
#[test]
fn a_voter_has_longer_to_be_heard_only_right_after_a_change() {
    let mut stage = start(3, 7);
    assert_eq!(change(&mut stage, D, &VoterChange::Promote(vec![D, E])), Outcome::Reported);
    let down = Event::NodeDown { replica: stage.nodes[&B].replica.expect("registered") };
    for is_suspected in [false, true] {
        stage.node_mut(B).is_mute = true;
        stage.run_for(3 * SUSPICION_MS);
        stage.node_mut(B).is_mute = false;
        stage.run_for(8 * SUSPICION_MS);
        assert_eq!(state(&stage, A).journal().from(1).any(|it| it.event == down), is_suspected);
    }
    finish(&mut stage);
}

#[test]
fn any_node_may_crash_at_any_step() {
    let changes = [(1, VoterChange::Promote(vec![B, C])), (2, VoterChange::Demote(A)), (3, VoterChange::Demote(C))];
    for (voter_count, next) in changes {
        let mut outcomes = std::collections::BTreeSet::new();
        for (victim, steps) in [A, B, C].into_iter().flat_map(|victim| (0..60).map(move |steps| (victim, steps))) {
            let mut stage = start(voter_count, 7);
            stage.is_operating = false;
            submit(&mut stage, D, &next);
            stage.run_steps_of_change(steps);
            outcomes.insert(stage.latest_config().number);
            stage.crash(victim);
            stage.run_for(300);
            finish(&mut stage);
        }
        assert_eq!(outcomes.len(), 2, "some crashes come before the change, and some after it");
    }
}

#[test]
fn voters_agree_whatever_fails_while_they_change() {
    let nodes = [A, B, C, D, E];
    let changes = (0..150).map(|seed| {
        let mut stage = start([1, 3, 5][usize::try_from(seed % 3).unwrap()], seed);
        for _ in 0..80 {
            let [asking, node, other] = [(); 3].map(|()| stage.random.choice(&nodes));
            match stage.random.below(6) {
                0 => submit(&mut stage, asking, &VoterChange::Promote(vec![node, other])),
                1 | 2 => submit(&mut stage, asking, &VoterChange::Demote(node)),
                3 => stage.heal(),
                _ => inject_fault(&mut stage, &nodes),
            }
            let pause = 1 + stage.random.below(100);
            stage.run_for(pause);
        }
        finish(&mut stage);
        stage.latest_config().number
    });
    let changes: u32 = changes.sum();
    assert!(changes > 500, "{changes} configurations");
}
