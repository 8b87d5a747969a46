//! Most core nodes have lost their stores, and the core is restored from what one of them knows.

use quorate_engine::control::consensus::{Core, CoreInput, NotRestored};
use quorate_engine::control::operation::{Operation, Scope};
use quorate_engine::control::state::{Hope, JUMP};
use quorate_engine::ids::{Incarnation, NodeId};

use super::replaced::{any_fails, decides, replace};
use super::stage::{Rules, Stage};
use super::{A, B, C, D, inject_fault, settled, state};
use crate::support::E;

/// Accepts the loss of all groups, at one node.
fn accept_loss_at(stage: &mut Stage, at: NodeId) {
    if let Some(from) = stage.nodes[&at].replica {
        let number = stage.now;
        stage.input(at, CoreInput::Operate { from, number, operation: Operation::AcceptLoss(Scope::All) });
    }
}

/// Whether all groups are led, as far as a core node knows.
fn is_whole(stage: &Stage, node: NodeId) -> bool {
    let Some(state) = stage.nodes[&node].core.as_ref().and_then(Core::state) else { return false };
    state.groups().all(|record| record.pending().is_none() && state.hope(record.active().group) == Hope::Some)
}

/// These nodes fail with their stores, and start again over blank ones.
fn lose(stage: &mut Stage, nodes: &[NodeId]) {
    nodes.iter().for_each(|node| stage.wipe(*node));
    stage.run_for(200);
    nodes.iter().for_each(|node| stage.boot(*node));
    stage.run_for(500);
}

fn restore(stage: &mut Stage, node: NodeId) {
    stage.crash(node);
    stage.boot_to_restore(node);
}

/// A cluster of five nodes with A, B and C as the core, of which B and C have lost their stores and run again.
fn with_b_and_c_lost() -> Stage {
    let mut stage = settled(3, 5);
    lose(&mut stage, &[B, C]);
    assert!(!decides(&mut stage, 1));
    stage
}

#[test]
fn a_core_is_restored_from_the_surviving_store() {
    let mut stage = with_b_and_c_lost();
    restore(&mut stage, A);
    stage.run_until("restored", |stage| stage.cores().count() == 3 && stage.leader().is_some());
    stage.run_until("registered", |stage| stage.nodes.values().all(|node| node.replica.is_some()));
    assert!(decides(&mut stage, 2));
    assert_eq!(stage.latest_config().restored_from, [1]);
    // Nodes that kept running keep their incarnations; the others get much higher ones.
    let incarnation = |node: NodeId| stage.nodes[&node].replica.map(|replica| replica.incarnation);
    assert!([D, E].iter().all(|node| incarnation(*node) < Some(Incarnation(JUMP))));
    assert!([A, B, C].iter().all(|node| incarnation(*node) > Some(Incarnation(JUMP))));
    assert!(state(&stage, B).groups().all(|record| record.is_uncertain() && record.pending().is_none()));
    let leader = stage.leader().expect("it is led");
    accept_loss_at(&mut stage, leader);
    stage.run_until("whole", |stage| is_whole(stage, A) && stage.is_settled());
    assert!(state(&stage, A).groups().all(|record| record.active().loss_gen == JUMP));
    // The restored core tolerates a lost store like any other.
    lose(&mut stage, &[A]);
    replace(&mut stage, A);
    stage.run_until("readmitted", |stage| stage.is_settled() && stage.cores().count() == 3);
    stage.check();
}

#[test]
fn nothing_is_restored_while_a_majority_has_its_stores() {
    let mut stage = settled(3, 3);
    lose(&mut stage, &[C]);
    restore(&mut stage, A);
    stage.run_until("refused", |stage| stage.nodes[&A].not_restored.is_some());
    assert_eq!(stage.nodes[&A].not_restored, Some(NotRestored::Present));
    stage.boot(A);
    replace(&mut stage, C);
    stage.run_until("settled", Stage::is_settled);
    assert_eq!(stage.latest_config().restored_from, [0; 0]);
    stage.check();
}

#[test]
fn a_restore_waits_for_all_core_nodes() {
    let mut stage = with_b_and_c_lost();
    stage.crash(C);
    restore(&mut stage, A);
    stage.run_for(3_000);
    assert_eq!((stage.cores().count(), stage.nodes[&A].not_restored.clone()), (0, None));
    stage.boot(C);
    stage.run_until("restored", |stage| stage.cores().count() == 3 && stage.leader().is_some());
    stage.check();
}

#[test]
fn a_lost_store_that_returns_stops_its_node() {
    let mut stage = with_b_and_c_lost();
    restore(&mut stage, A);
    stage.run_until("restored", |stage| stage.cores().count() == 3 && stage.is_settled());
    // Together they are a majority of an obsolete configuration.
    for node in [B, C] {
        stage.bring_back(node, 0);
        stage.boot(node);
    }
    stage.run_for(1_000);
    assert_eq!(stage.cores().count(), 1, "both have stopped");
    for node in [B, C] {
        stage.bring_back(node, 0);
        stage.boot(node);
    }
    stage.run_until("settled", |stage| stage.cores().count() == 3 && stage.is_settled());
    stage.check();
}

/// Two of five stores survive, and both nodes are started to restore.
#[test]
fn concurrent_or_successive_restores_never_make_two_cores() {
    let mut stage = settled(5, 5);
    lose(&mut stage, &[C, D, E]);
    for node in [A, B] {
        restore(&mut stage, node);
    }
    stage.run_until("given up", |stage| [A, B].iter().any(|node| stage.nodes[node].not_restored.is_some()));
    stage.run_for(200);
    let begun: Vec<NodeId> = [A, B].into_iter().filter(|node| stage.nodes[node].not_restored.is_none()).collect();
    assert!(begun.len() < 2 && stage.cores().count() == 0, "a remaining restore waits for the other node");
    for node in [A, B] {
        if !begun.contains(&node) {
            stage.boot(node);
        }
    }
    // A blank store is pledged to the node that it met first.
    let pledged = |stage: &Stage, node: NodeId| stage.nodes[&node].store.pledge().map(|pledge| pledge.to);
    let first = if pledged(&stage, C) == Some(2) { B } else { A };
    restore(&mut stage, first);
    stage.run_for(1_000);
    if let Some(why) = stage.nodes[&first].not_restored.clone() {
        // The pledges are split, so those to the other node are wiped.
        assert!(matches!(why, NotRestored::PledgedElsewhere { .. }), "{why}");
        for node in [C, D, E] {
            if pledged(&stage, node) != Some(u64::from(first.0)) {
                lose(&mut stage, &[node]);
            }
        }
        restore(&mut stage, first);
    }
    stage.run_until("restored", |stage| stage.cores().count() == 5 && stage.leader().is_some());
    let second = if first == A { B } else { A };
    restore(&mut stage, second);
    stage.run_until("refused", |stage| stage.nodes[&second].not_restored.is_some());
    assert_eq!(
        stage.nodes[&second].not_restored,
        Some(NotRestored::Present),
        "its store is in the restored configuration"
    );
    stage.check();
}

/// Most core nodes lose their stores, and the survivors lag. These restore repeatedly while faults are injected and
/// lost stores return; then everything heals.
fn chaos(seed: u64, rules: Rules) {
    let (core_count, node_count) = [(3, 3), (5, 5), (3, 5)][usize::try_from(seed % 3).expect("below 3")];
    let mut stage = Stage::start(core_count, node_count, seed).with_rules(rules);
    let nodes: Vec<NodeId> = (1..=node_count).map(NodeId).collect();
    stage.run_until("settled", Stage::is_settled);
    let lost_count = core_count / 2 + 1 + u16::try_from(stage.random.below(u64::from(core_count / 2))).expect("small");
    let mut core_nodes: Vec<NodeId> = nodes[..usize::from(core_count)].to_vec();
    let turn = stage.random.below(u64::from(core_count));
    core_nodes.rotate_left(usize::try_from(turn).expect("below five"));
    let (lost, left) = core_nodes.split_at(usize::from(lost_count));

    // The survivors miss the last decisions.
    for _ in 0..stage.random.below(20) {
        left.iter().for_each(|node| stage.isolate(*node));
        let node = stage.random.choice(&nodes);
        stage.crash(node);
        stage.boot(node);
        let pause = stage.random.below(400);
        stage.run_for(pause);
    }
    lost.iter().for_each(|node| stage.wipe(*node));
    stage.heal();

    for _ in 0..60 {
        let at = stage.random.choice(&core_nodes);
        match stage.random.below(10) {
            0 | 1 => {
                let node = stage.random.choice(left);
                restore(&mut stage, node);
            }
            2 => accept_loss_at(&mut stage, at),
            // A lost store returns for a while.
            3 => {
                let node = stage.random.choice(lost);
                stage.bring_back(node, 0);
                stage.boot(node);
                let pause = stage.random.below(300);
                stage.run_for(pause);
                stage.bring_back(node, 0);
                stage.boot(node);
            }
            4 => {
                let node = stage.random.choice(&core_nodes);
                replace(&mut stage, node);
            }
            5 => stage.heal(),
            _ => inject_fault(&mut stage, &nodes),
        }
        let pause = 1 + stage.random.below(120);
        stage.run_for(pause);
    }
    settle(&mut stage, &core_nodes, seed);
    stage.check();
}

/// Heals everything, and acts as the operator until every core node votes and every group has a leader.
fn settle(stage: &mut Stage, core_nodes: &[NodeId], seed: u64) {
    for _ in 0..60 {
        stage.heal();
        stage.run_for(500);
        let core_config = stage.latest_config();
        let is_out =
            |node: &NodeId| !core_config.names(*node, stage.nodes[node].number) || stage.nodes[node].core.is_none();
        let out: Vec<NodeId> = core_nodes.iter().copied().filter(is_out).collect();
        let is_there = |node: &&NodeId| core_config.names(**node, stage.nodes[*node].number);
        let is_lost = 2 * core_nodes.iter().filter(is_there).count() <= core_nodes.len();
        if is_lost {
            // A lost store that returned may have led to a later configuration.
            let number = |node: &NodeId| stage.nodes[node].store.core_config().map(|core_config| core_config.number);
            let best = core_nodes.iter().copied().max_by_key(number).expect("there are some");
            // Stores pledged to another node are wiped.
            let own = stage.nodes[&best].number;
            for node in core_nodes {
                if stage.nodes[node].store.pledge().is_some_and(|pledge| pledge.to != own) {
                    stage.wipe(*node);
                    stage.boot(*node);
                }
            }
            restore(stage, best);
        } else if let Some(node) = out.first() {
            if stage.nodes[node].store.core_config().is_some() {
                stage.wipe(*node);
                stage.boot(*node);
                stage.run_for(300);
            }
            replace(stage, *node);
        } else if stage.leader().is_some_and(|leader| !is_whole(stage, leader)) {
            let leader = stage.leader().expect("it leads");
            accept_loss_at(stage, leader);
        } else if stage.is_settled() {
            return;
        }
    }
    panic!("never settled with seed {seed}: {:?}", stage.cores().collect::<Vec<_>>());
}

#[test]
fn no_incarnation_or_epoch_is_reused_after_lost_decisions() {
    (0..SEEDS).for_each(|seed| chaos(seed, Rules::Kept));
}

#[test]
fn without_the_jump_a_number_is_reused() {
    assert!(any_fails(0..SEEDS, &["is assigned twice", "sends a conflicting update"], |seed| chaos(
        seed,
        Rules::NothingJumps
    )));
}

const SEEDS: u64 = 300;
