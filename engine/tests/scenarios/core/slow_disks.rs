//! Core nodes whose writes take time, and are lost in a crash until then.

use quorate_engine::control::consensus::CoreInput;
use quorate_engine::ids::NodeId;

use super::stage::{MS, Stage};
use super::{heal_and_check, inject_fault, registrations, settled, state};
use crate::support::{A, B, C};

const NEW: NodeId = NodeId(99);

fn slow_down(stage: &mut Stage, commit_ms: u64) {
    stage.nodes.values_mut().for_each(|node| node.commit_ms = Some(commit_ms));
    stage.run_for(100);
}

fn others(node: NodeId) -> Vec<NodeId> {
    [A, B, C].into_iter().filter(|other| *other != node).collect()
}

fn is_registered(stage: &Stage) -> bool {
    stage.cores().any(|core| core.state().is_some_and(|state| state.current(NEW).is_some()))
}

/// Crashes a node, and runs until its groups have other leaders.
fn assert_failover(stage: &mut Stage, gone: NodeId, limit_ms: u64) {
    let (deadline, witness) = (stage.now + limit_ms * MS, others(gone)[0]);
    stage.crash(gone);
    while state(stage, witness).groups().any(|record| record.active().leader == gone) {
        assert!(stage.now < deadline, "no failover in {limit_ms} ms: {:?}", stage.cores().collect::<Vec<_>>());
        stage.run_for(5);
    }
}

/// The daemon's store syncs twice per commit.
#[test]
fn a_failover_takes_at_most_half_a_second_and_fifteen_syncs() {
    for (sync_ms, is_crash_reported) in [(50, true), (50, false), (200, true), (200, false)] {
        for gone in [A, B, C] {
            let mut stage = settled(3, 3);
            stage.is_crash_reported = is_crash_reported;
            slow_down(&mut stage, 2 * sync_ms);
            assert_failover(&mut stage, gone, 500 + 15 * sync_ms);
        }
    }
}

#[test]
fn an_election_ends_although_a_write_takes_seconds() {
    for commits_ms in [[5_000, 5_000], [1, 5_000], [5_000, 1]] {
        let mut stage = settled(3, 3);
        let leader = stage.leader().expect("settled");
        for (node, commit_ms) in others(leader).into_iter().zip(commits_ms) {
            stage.node_mut(node).commit_ms = Some(commit_ms);
        }
        assert_failover(&mut stage, leader, 120_000);
    }
}

#[test]
fn slow_writes_cause_no_election_and_no_takeover() {
    let mut stage = settled(3, 3);
    let leadership = |stage: &Stage| {
        (stage.core(A).round(), Vec::from_iter(state(stage, A).groups().map(|record| record.active().epoch)))
    };
    let before = leadership(&stage);
    slow_down(&mut stage, 400);
    stage.is_operating = true;
    stage.run_for(10_000);
    assert_eq!(leadership(&stage), before);
    assert!(stage.operation_count > 10, "{} operations", stage.operation_count);
}

#[test]
fn nothing_is_applied_before_a_majority_has_it_on_disk() {
    for (core_count, fast) in [(1, B), (3, A), (3, B), (3, C)] {
        let mut stage = settled(core_count, 3);
        let leader = stage.leader().expect("settled");
        slow_down(&mut stage, 400);
        stage.node_mut(fast).commit_ms = Some(1);
        stage.input(leader, CoreInput::Register { node: NEW, nonce: super::nonce(1), is_cache: false });
        stage.run_for(390);
        assert!(!is_registered(&stage), "only node {fast} has it");
        stage.run_for(30);
        assert!(is_registered(&stage), "all write at the same time");
    }
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced() {
    let mut stage = settled(3, 3);
    let leader = stage.leader().expect("settled");
    slow_down(&mut stage, 1);
    stage.node_mut(leader).commit_ms = Some(3_600_000);
    stage.input(leader, CoreInput::Register { node: NEW, nonce: super::nonce(1), is_cache: false });
    stage.run_until("decided by the others", is_registered);
    assert!(stage.leader_among(&others(leader)).is_some());
}

#[test]
fn a_full_buffer_is_written_at_once() {
    let mut stage = settled(1, 3);
    slow_down(&mut stage, 3_600_000);
    registrations(&mut stage, A, 0..4_200);
    let (length, before) = (stage.core(A).applied(), state(&stage, A).clone());
    assert!(length > 4_000, "{length}");
    stage.crash(A);
    stage.boot(A);
    assert_eq!((stage.core(A).applied(), state(&stage, A)), (length, &before));
}

#[test]
fn crashes_that_lose_unsynced_writes_lose_no_decision() {
    for seed in 0..60 {
        let (core_count, node_count) = [(3, 3), (5, 5), (1, 3)][usize::try_from(seed % 3).expect("below 3")];
        let mut stage = Stage::start(core_count, node_count, seed);
        let nodes: Vec<NodeId> = (1..=node_count).map(NodeId).collect();
        slow_down(&mut stage, 5);
        stage.run_until("settled", Stage::is_settled);
        (stage.is_operating, stage.is_crash_reported) = (true, seed < 30);
        for _ in 0..40 {
            let (node, commit_ms) = (stage.random.choice(&nodes), stage.random.below(150));
            stage.node_mut(node).commit_ms = Some(commit_ms);
            if stage.random.below(4) == 0 {
                stage.crash(node);
                stage.boot(node);
            } else {
                inject_fault(&mut stage, &nodes);
            }
            let pause = 1 + stage.random.below(300);
            stage.run_for(pause);
        }
        heal_and_check(&mut stage, seed);
    }
}
