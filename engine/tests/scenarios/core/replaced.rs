//! A core node that has lost its store does not vote until the others agree to replace it.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, PoisonError};

use quorate_engine::control::consensus::{CoreInput, Place, Standing};
use quorate_engine::control::operation::Operation;
use quorate_engine::ids::NodeId;

use super::stage::{Rules, Stage};
use super::{A, B, C, inject_fault, settled, state};

/// Asks the leader to replace a node's store.
pub(super) fn replace(stage: &mut Stage, node: NodeId) {
    if let Some(leader) = stage.leader() {
        replace_at(stage, leader, node);
    }
}

/// Asks a core node, which need not lead, to replace a node's store.
fn replace_at(stage: &mut Stage, at: NodeId, node: NodeId) {
    // Each node has its own operator, whose request numbers are unique.
    let (from, number) = (stage.nodes[&at].replica, stage.now);
    if let Some(from) = from {
        stage.input(at, CoreInput::Operate { from, number, operation: Operation::ReplaceStore { node } });
    }
}

/// Whether the core registers an unknown node, which needs a majority.
pub(super) fn decides(stage: &mut Stage, random: u64) -> bool {
    let nonce = super::nonce(random);
    let unknown = NodeId(99);
    for _ in 0..100 {
        if let Some(leader) = stage.leader() {
            stage.input(leader, CoreInput::Register { node: unknown, nonce, is_cache: false });
        }
        stage.run_for(10);
    }
    let decided: Vec<bool> = stage.cores().map(|core| knows(core.state(), unknown, nonce)).collect();
    decided.contains(&true)
}

fn knows(state: Option<&quorate_engine::control::state::State>, node: NodeId, nonce: u64) -> bool {
    state.is_some_and(|state| state.registered(node, nonce).is_some())
}

/// A settled core of which C has lost its store and runs again.
fn with_c_wiped() -> Stage {
    let mut stage = settled(3, 3);
    stage.wipe(C);
    stage.run_for(500);
    stage.boot(C);
    stage.run_until("registered again", |stage| stage.nodes[&C].replica.is_some());
    stage.run_for(500);
    stage
}

#[test]
fn a_core_node_that_lost_its_store_votes_when_it_is_replaced_and_not_before() {
    let mut stage = with_c_wiped();
    assert!(stage.nodes[&C].core.is_none() && decides(&mut stage, 1), "A and B are a majority");
    stage.crash(B);
    assert!(!decides(&mut stage, 2), "A and a blank store are no majority");
    stage.boot(B);
    stage.run_until("settled", Stage::is_settled);

    replace(&mut stage, C);
    stage.run_until("readmitted", |stage| stage.is_settled() && stage.nodes[&C].core.is_some());
    assert_eq!(stage.latest_config().number, 2);
    for (nonce, node) in [(3, A), (4, B)] {
        stage.crash(node);
        assert!(decides(&mut stage, nonce), "C is one of two");
        stage.boot(node);
        stage.run_until("settled", Stage::is_settled);
    }
    assert!(knows(Some(state(&stage, C)), NodeId(99), 4));
    stage.check();
}

#[test]
fn a_replaced_store_that_returns_stops_its_node() {
    let mut stage = with_c_wiped();
    replace(&mut stage, C);
    stage.run_until("readmitted", |stage| stage.is_settled() && stage.nodes[&C].core.is_some());
    stage.bring_back(C, 0);
    stage.boot(C);
    stage.run_for(500);
    assert!(stage.nodes[&C].core.is_none(), "it has stopped");
    assert!(decides(&mut stage, 1));
    // Its replacement still works.
    stage.bring_back(C, 0);
    stage.boot(C);
    stage.run_until("settled", Stage::is_settled);
    assert_eq!(stage.core(C).core_config().number, 2);
    stage.check();
}

#[test]
fn a_store_that_returns_before_its_replacement_resumes() {
    let mut stage = with_c_wiped();
    stage.bring_back(C, 0);
    stage.boot(C);
    stage.run_until("settled", Stage::is_settled);
    assert_eq!((stage.core(C).core_config().number, stage.latest_config().number), (1, 1));
    stage.check();
}

#[test]
fn a_node_is_replaced_repeatedly_and_all_restart_from_their_disks() {
    let mut stage = settled(3, 3);
    for number in 2..6 {
        stage.wipe(C);
        stage.boot(C);
        stage.run_until("settled", Stage::is_settled);
        replace(&mut stage, C);
        replace(&mut stage, C);
        stage.run_until("readmitted", |stage| stage.is_settled() && stage.nodes[&C].core.is_some());
        assert_eq!(stage.core(C).core_config().number, number);
    }
    [A, B, C].into_iter().for_each(|node| stage.crash(node));
    [A, B, C].into_iter().for_each(|node| stage.boot(node));
    stage.run_until("settled", Stage::is_settled);
    assert_eq!(stage.core(A).core_config().number, 5);
    stage.check();
}

#[test]
fn a_current_or_unannounced_store_is_not_replaced() {
    let mut stage = settled(3, 5);
    let leader = stage.leader().expect("settled");
    let length = stage.nodes[&leader].store.len();
    let unknown = NodeId(4);
    let blank = Standing { number: 70, place: Place::Joining };
    stage.input(leader, CoreInput::Standing { from: unknown, standing: blank });
    for node in [leader, A, B, C, unknown, NodeId(9)] {
        replace(&mut stage, node);
    }
    // The follower announces a blank store, and then its old one again.
    let follower = [A, B, C].into_iter().find(|node| *node != leader).expect("two of three");
    let own = Standing { number: u64::from(follower.0), place: Place::In(stage.latest_config().id()) };
    for standing in [blank, own] {
        stage.input(leader, CoreInput::Standing { from: follower, standing });
    }
    replace(&mut stage, follower);
    stage.run_for(500);
    assert_eq!((stage.nodes[&leader].store.len(), stage.latest_config().number), (length, 1));
}

/// Two blank stores neither decide nor bootstrap a new cluster.
#[test]
fn a_majority_of_blank_stores_decides_nothing() {
    let mut stage = settled(3, 3);
    for node in [B, C] {
        stage.wipe(node);
        stage.boot(node);
    }
    stage.run_for(2_000);
    assert!(!decides(&mut stage, 1));
    assert!([B, C].iter().all(|node| stage.nodes[node].core.is_none()));
}

/// Injects faults while stores are lost, replaced and found again; then heals and readmits every core node. Returns the
/// number of core configurations.
fn chaos(seed: u64, rules: Rules) -> u32 {
    let (core_count, node_count) = [(3, 3), (5, 5), (3, 4)][usize::try_from(seed % 3).expect("below 3")];
    let mut stage = Stage::start(core_count, node_count, seed).with_rules(rules);
    let nodes: Vec<NodeId> = (1..=node_count).map(NodeId).collect();
    let core_nodes = &nodes[..usize::from(core_count)];
    stage.run_until("settled", Stage::is_settled);
    for _ in 0..80 {
        let node = stage.random.choice(core_nodes);
        match stage.random.below(8) {
            0 if stage.can_lose(node) => {
                stage.wipe(node);
                stage.boot(node);
            }
            1 if !stage.nodes[&node].old_stores.is_empty() && stage.can_lose(node) => {
                let old = stage.random.below(stage.nodes[&node].old_stores.len() as u64);
                stage.bring_back(node, usize::try_from(old).expect("below a usize"));
                stage.boot(node);
            }
            // Only blank stores are replaced: if a disk has just returned, the core would switch to the store announced
            // before.
            2..=4 if stage.nodes[&node].store.core_config().is_none() => {
                let other = stage.random.choice(core_nodes);
                // The request may reach a stale leader.
                replace_at(&mut stage, other, node);
            }
            _ => inject_fault(&mut stage, &nodes),
        }
        let pause = 1 + stage.random.below(60);
        stage.run_for(pause);
    }
    for _ in 0..40 {
        stage.heal();
        stage.run_for(500);
        let is_out = |node: &&NodeId| stage.nodes[node].core.is_none();
        match core_nodes.iter().find(is_out).copied() {
            Some(node) => replace(&mut stage, node),
            None if stage.is_settled() => break,
            None => (),
        }
    }
    stage.run_until(&format!("settled with seed {seed}"), |stage| {
        stage.is_settled() && core_nodes.iter().all(|node| stage.nodes[node].core.is_some())
    });
    stage.check();
    stage.latest_config().number
}

#[test]
fn core_nodes_agree_whatever_stores_are_lost_replaced_and_found_again() {
    let count: u32 = (0..SEEDS).map(|seed| chaos(seed, Rules::Kept)).sum();
    assert!(count > 500, "{count} configurations");
}

/// Whether some seed panics with one of these texts. The panics of this thread are not printed meanwhile.
pub(super) fn any_fails(seeds: Range<u64>, texts: &[&str], run: impl Fn(u64)) -> bool {
    static HOOK: Mutex<()> = Mutex::new(());
    let _one_at_a_time = HOOK.lock().unwrap_or_else(PoisonError::into_inner);
    let (own, others) = (std::thread::current().id(), Arc::new(std::panic::take_hook()));
    let before = Arc::clone(&others);
    std::panic::set_hook(Box::new(move |info| {
        if std::thread::current().id() != own {
            others(info);
        }
    }));
    let mut panics =
        seeds.filter_map(|seed| catch_unwind(AssertUnwindSafe(|| run(seed))).err()?.downcast::<String>().ok());
    let is_found = panics.any(|panic| texts.iter().any(|text| panic.contains(text)));
    std::panic::set_hook(Box::new(move |info| before(info)));
    is_found
}

#[test]
fn removing_a_rule_on_stores_is_detected() {
    for rules in [Rules::BlankStoresVote, Rules::ConfigsAreMixed] {
        assert!(any_fails(0..20_000, &["disagrees", "forgotten"], |seed| _ = chaos(seed, rules)), "{rules:?}");
    }
}

const SEEDS: u64 = 200;
