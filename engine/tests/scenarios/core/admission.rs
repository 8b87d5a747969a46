//! An operation that needs a room check waits for undecided changes of placement, and for no other operation.

use quorate_engine::control::consensus::CoreInput;
use quorate_engine::control::operation::{Operation, Outcome};

use super::stage::Stage;
use super::{A, B, C, settled, state};

const DRAIN: Operation = Operation::Drain { node: C, is_wanted: true };

/// Gives the leader one operation of node A and then one of node B, while the first is undecided. Returns the outcome of the second.
fn submit_behind(stage: &mut Stage, number: u64, first: Operation, second: Operation) -> Option<Outcome> {
    let leader = stage.leader().expect("settled");
    let [one, other] = [A, B].map(|node| stage.nodes[&node].replica.expect("registered"));
    stage.input(leader, CoreInput::Operate { from: one, number, operation: first });
    assert_eq!(state(stage, leader).outcome(one, number), None);
    stage.input(leader, CoreInput::Operate { from: other, number, operation: second });
    stage.run_for(200);
    assert!(state(stage, leader).outcome(one, number).is_some());
    state(stage, leader).outcome(other, number).cloned()
}

fn set() -> Operation {
    Operation::Set { key: String::from("owner"), value: vec![1], version: None }
}

fn configure(stage: &Stage) -> Operation {
    Operation::configure_quorums(state(stage, A).quorum_config())
}

#[test]
fn undecided_writes_hold_up_neither_a_quorum_change_nor_a_drain() {
    for write in [set(), Operation::Delete { key: String::from("owner"), version: None }] {
        let mut stage = settled(3, 3);
        let change = configure(&stage);
        let outcome = submit_behind(&mut stage, 1, write.clone(), change);
        assert!(matches!(outcome, Some(Outcome::Stored { .. })), "{outcome:?}");
        let outcome = submit_behind(&mut stage, 2, write, DRAIN);
        assert!(matches!(outcome, Some(Outcome::Draining(_))), "{outcome:?}");
    }
}

#[test]
fn a_drain_waits_until_a_quorum_change_is_decided() {
    let mut stage = settled(3, 3);
    let change = configure(&stage);
    assert_eq!(submit_behind(&mut stage, 1, change, DRAIN), None);
    let outcome = submit_behind(&mut stage, 2, set(), DRAIN);
    assert!(matches!(outcome, Some(Outcome::Draining(_))), "{outcome:?}");
}
