//! The consistent core: its nodes agree over a network that loses connections, and resume from their stores.

mod admission;
mod distance;
mod exits;
mod outdated;
mod replaced;
mod restored;
mod resuming;
mod slow_disks;
mod stage;
mod voters;

use omnipaxos::ballot_leader_election::Ballot;
use omnipaxos::messages::Message;
use omnipaxos::messages::ballot_leader_election::{BLEMessage, HeartbeatMsg, HeartbeatRequest};
use omnipaxos::messages::sequence_paxos::{Compaction, PaxosMessage, PaxosMsg, Prepare};
use quorate_engine::control::consensus::{CoreConfigId, CoreInput, CoreOutput, Entry};
use quorate_engine::control::journal::{Event, Reason};
use quorate_engine::control::state::{Command, Hope, State};
use quorate_engine::ids::{GroupId, NodeId};
use quorate_engine::time::Instant;

use stage::{MS, SUSPICION_MS, Stage, nonce};

use crate::support::{A, B, C, D};

fn settled(core_count: u16, node_count: u16) -> Stage {
    let mut stage = Stage::start(core_count, node_count, 7);
    stage.run_until("settled", Stage::is_settled);
    // Core nodes that start at one time may elect twice.
    stage.run_for(500);
    assert!(stage.is_settled());
    stage
}

fn state(stage: &Stage, node: NodeId) -> &State {
    stage.core(node).state().expect("there is a cluster")
}

fn registrations(stage: &mut Stage, at: NodeId, nonces: core::ops::Range<u64>) {
    for nonce in nonces.map(nonce) {
        stage.input(at, CoreInput::Register { node: NodeId(99), nonce, is_cache: false });
        stage.run_for(3);
    }
}

#[test]
fn groups_are_formed_when_all_first_nodes_have_registered() {
    let mut stage = Stage::stopped(3, 4, 1);
    [A, B, C].into_iter().for_each(|node| stage.boot(node));
    stage.run_until("registered", |stage| [A, B, C].iter().all(|node| stage.nodes[node].replica.is_some()));
    stage.run_for(500);
    assert_eq!(state(&stage, A).groups().len(), 0, "node 4 has not registered");
    stage.boot(D);
    stage.run_until("settled", Stage::is_settled);
    stage.check();
}

#[test]
fn a_repeated_registration_keeps_its_incarnation_and_is_not_logged() {
    let mut stage = settled(3, 3);
    let leader = stage.leader().expect("settled");
    stage.input(leader, CoreInput::Register { node: NodeId(99), nonce: nonce(5), is_cache: false });
    stage.input(leader, CoreInput::Register { node: NodeId(99), nonce: nonce(5), is_cache: false });
    stage.run_for(50);
    let (replica, length) = (state(&stage, leader).current(NodeId(99)), stage.core(leader).applied());
    stage.input(leader, CoreInput::Register { node: NodeId(99), nonce: nonce(5), is_cache: false });
    stage.run_for(50);
    assert!(replica.is_some());
    assert_eq!((state(&stage, leader).current(NodeId(99)), stage.core(leader).applied()), (replica, length));
    assert_eq!(stage.nodes[&leader].store.len(), length, "no entry is undecided");
}

#[test]
fn a_follower_drops_requests() {
    let mut stage = settled(3, 3);
    let follower = [A, B, C].into_iter().find(|node| Some(*node) != stage.leader()).expect("two of three");
    let before = stage.nodes[&follower].store.len();
    stage.input(follower, CoreInput::Register { node: NodeId(99), nonce: nonce(5), is_cache: false });
    stage.run_for(500);
    assert_eq!(stage.nodes[&follower].store.len(), before);
}

#[test]
fn in_steady_state_nothing_is_logged() {
    for core_count in [1, 3, 5] {
        let mut stage = settled(core_count, 5);
        let leader = stage.leader().expect("settled");
        let stores = |stage: &Stage| Vec::from_iter(stage.nodes.values().map(|it| (it.store.len(), it.store.writes())));
        let before = stores(&stage);
        stage.run_for(30_000);
        assert_eq!(stores(&stage), before, "{core_count} core nodes");
        assert_eq!(stage.leader(), Some(leader));
    }
}

#[test]
fn in_steady_state_core_nodes_wake_once_a_round_and_all_at_one_time() {
    for core_count in [3, 5] {
        let mut stage = settled(core_count, 5);
        stage.run_for(1_000);
        stage.nodes.values_mut().for_each(|node| node.alarms.clear());
        stage.run_for(4_000);
        let first = stage.nodes[&A].alarms.clone();
        for (id, node) in stage.nodes.iter().take(usize::from(core_count)) {
            assert!((95..=101).contains(&node.alarms.len()), "node {id}: {} rounds in 4 s", node.alarms.len());
            let alone = node.alarms.iter().filter(|at| first.iter().all(|other| at.abs_diff(*other) > 10 * MS)).count();
            assert!(alone <= 1, "node {id}: {alone} rounds end alone");
        }
    }
}

#[test]
fn in_steady_state_heartbeats_replace_most_election_messages() {
    let mut stage = settled(3, 3);
    let sent = |stage: &Stage| stage.nodes.values().map(|node| node.message_count).sum::<u64>();
    stage.run_for(1_000);
    let before = sent(&stage);
    stage.run_for(10_000);
    // Once a second, each follower exchanges a request and a reply with both peers.
    let count = sent(&stage) - before;
    assert!((72..=88).contains(&count), "{count} messages in 250 rounds");
}

#[test]
fn a_leader_that_falls_silent_while_elections_rest_is_replaced_within_the_suspicion_time() {
    for offset_ms in (0..1_000).step_by(29) {
        let mut stage = settled(3, 3);
        stage.run_for(1_000 + offset_ms);
        assert!(stage.cores().all(|core| core.is_resting()));
        let leader = stage.leader().expect("settled");
        let others: Vec<NodeId> = [A, B, C].into_iter().filter(|node| *node != leader).collect();
        stage.isolate(leader);
        stage.run_for(SUSPICION_MS);
        assert!(others.iter().any(|node| stage.core(*node).is_leader()), "after {offset_ms} ms");
    }
}

#[test]
fn a_request_of_the_leader_or_a_closed_connection_ends_the_rest_at_once() {
    let mut stage = settled(3, 3);
    let leader = stage.leader().expect("settled");
    let follower = if leader == A { B } else { A };
    stage.run_for(1_000);
    stage.node_mut(follower).core.as_mut().expect("a core node").end_rest();
    assert!(!stage.core(follower).is_resting());
    stage.run_until("resting", |stage| stage.core(follower).is_resting());

    let (now, msg) = (Instant(stage.now), HeartbeatMsg::Request(HeartbeatRequest { round: 1 }));
    let message = Box::new(Message::BLE(BLEMessage { from: leader.0.into(), to: follower.0.into(), msg }));
    let core = stage.node_mut(follower).core.as_mut().expect("a core node");
    core.handle(now, CoreInput::Message { from: leader, core_config: FIRST_ERA, message });
    core.on_alarm(now);
    assert!(!core.is_resting());
}

#[test]
fn a_heartbeat_of_another_voter_ends_only_a_resting_round_in_its_second_half() {
    let cases = [(B, 10, true, true), (B, 30, true, false), (A, 10, true, false), (B, 10, false, false)];
    for (from, left_ms, is_resting, ends_early) in cases {
        let mut stage = settled(3, 3);
        stage.run_for(1_000);
        let core = stage.node_mut(A).core.as_mut().expect("a core node");
        if !is_resting {
            core.end_rest();
        }
        let planned = core.next_round();
        let now = Instant(planned.0 - left_ms * MS);
        core.align_round(from, now);
        assert_eq!(core.next_round(), if ends_early { now } else { planned }, "from {from}, {left_ms} ms early");
    }
}

#[test]
fn the_groups_of_a_silent_node_are_taken_over() {
    let mut stage = settled(3, 4);
    assert_eq!(state(&stage, A).group(GroupId(3)).expect("formed").active().leader, D);
    stage.node_mut(D).is_mute = true;
    stage.run_until("taken over", |stage| {
        state(stage, A).group(GroupId(3)).is_some_and(|record| record.active().leader != D)
    });
    stage.run_for(500);
    assert!(state(&stage, A).groups().all(|record| record.active().leader != D && record.pending().is_none()));
    stage.check();
}

/// Each change costs a commit at every core node, and may be visible to clients.
#[test]
fn learners_that_are_ready_within_one_round_are_promoted_together() {
    let mut stage = settled(3, 3);
    stage.crash(C);
    stage.run_for(1_000);
    stage.boot(C);
    stage.run_until("registered", |stage| stage.nodes[&C].replica.is_some());
    let before = stage.nodes[&A].store.len();
    stage.run_until("settled", Stage::is_settled);
    let logged = stage.nodes[&A].store.len() - before;
    assert!(logged <= 3, "{logged} entries for a registration, a change and its activation");
}

/// The journal has no gaps, and is the same at every core node.
#[test]
fn events_are_journaled_in_causal_order() {
    let mut stage = settled(3, 3);
    let [first, others @ ..] = [A, B, C].map(|node| state(&stage, node).journal().clone());
    assert!(others.iter().all(|other| *other == first));
    let gone = stage.nodes[&C].replica.expect("registered");
    stage.crash(C);
    stage.run_until("taken over", |stage| {
        let record = state(stage, A).group(GroupId(2)).expect("formed");
        record.active().leader != C && record.pending().is_none()
    });
    stage.boot(C);
    stage.run_until("settled", Stage::is_settled);
    let back = stage.nodes[&C].replica.expect("registered");
    let journal = state(&stage, A).journal();
    let since: Vec<&Event> = journal.from(first.next()).map(|recorded| &recorded.event).collect();
    let at = |what: &dyn Fn(&Event) -> bool| {
        since.iter().position(|event| what(event)).unwrap_or_else(|| panic!("not in the journal: {since:#?}"))
    };
    let group = GroupId(2);
    let order = [
        at(&|event| *event == Event::NodeDown { replica: gone }),
        at(
            &|event| matches!(event, Event::TakeoverBegan { group: changed, from, reason: Reason::LeaderDown, .. } if (*changed, *from) == (group, gone)),
        ),
        at(&|event| matches!(event, Event::LeaderChanged { group: changed, .. } if *changed == group)),
        at(&|event| *event == Event::MemberLeft { group, replica: gone }),
        at(&|event| *event == Event::NodeUp { replica: back }),
        at(&|event| *event == Event::ResyncStarted { group, replica: back }),
        at(&|event| *event == Event::ResyncDone { group, replica: back }),
    ];
    assert!(order.is_sorted(), "{order:?} of {since:#?}");
    assert!(journal.from(1).map(|recorded| recorded.index).eq(1..journal.next()));
}

/// A machine refuses connections to a dead process, which saves the suspicion timeout and whole election rounds.
#[test]
fn the_groups_of_a_crashed_node_fail_over_in_time() {
    let quick_ms = SUSPICION_MS * 2 / 3;
    for (is_crash_reported, core_leads, limit_ms) in
        [(false, true, 500), (true, false, quick_ms), (true, true, quick_ms)]
    {
        let mut stage = settled(3, 3);
        stage.is_crash_reported = is_crash_reported;
        let leader = stage.leader().expect("settled");
        let gone = [A, B, C].into_iter().find(|node| (*node == leader) == core_leads).expect("there are both");
        let others: Vec<NodeId> = [A, B, C].into_iter().filter(|node| *node != gone).collect();
        let begin = stage.now;
        stage.crash(gone);
        stage.run_until("taken over", |stage| {
            let all_led = |state: &State| state.groups().all(|record| record.active().leader != gone);
            others.iter().all(|node| all_led(state(stage, *node)))
        });
        let took_ms = (stage.now - begin) / MS;
        assert!(took_ms < limit_ms, "{took_ms} ms; noticed at once: {is_crash_reported}, led the core: {core_leads}");
        stage.boot(gone);
        stage.run_until("settled", Stage::is_settled);
        stage.check();
    }
}

#[test]
fn an_isolated_leader_decides_nothing_and_is_replaced() {
    let mut stage = settled(3, 4);
    let leader = stage.leader().expect("settled");
    let others: Vec<NodeId> = [A, B, C].into_iter().filter(|node| *node != leader).collect();
    stage.isolate(leader);
    stage.input(leader, CoreInput::Register { node: NodeId(98), nonce: nonce(1), is_cache: false });
    stage.run_until("another one leads", |stage| stage.leader_among(&others).is_some());
    let successor = stage.leader_among(&others).expect("as waited for");
    stage.input(successor, CoreInput::Register { node: NodeId(99), nonce: nonce(1), is_cache: false });
    stage.run_for(200);
    assert!(state(&stage, successor).current(NodeId(99)).is_some());
    assert_eq!(state(&stage, leader).current(NodeId(98)), None, "the old leader cannot commit");
    stage.heal();
    stage.run_until("settled", Stage::is_settled);
    assert_eq!(state(&stage, leader).current(NodeId(98)), None);
    assert!(state(&stage, leader).current(NodeId(99)).is_some());
    stage.check();
}

/// Missed heartbeats during its own isolation are no evidence of failures.
#[test]
fn a_core_leader_elected_after_a_partition_deposes_no_group_leader() {
    let mut stage = settled(3, 3);
    let before: Vec<u64> = state(&stage, A).groups().map(|record| record.active().epoch.0).collect();
    for _ in 0..20 {
        // The links heal before two core nodes suspect any node.
        for (one, other) in [(A, B), (B, C), (A, C)] {
            stage.cut(one, other);
        }
        stage.run_for(120);
        stage.heal();
        stage.run_for(600);
    }
    let after: Vec<u64> = state(&stage, A).groups().map(|record| record.active().epoch.0).collect();
    assert_eq!(before, after);
}

#[test]
fn a_single_core_node_resumes_from_its_store() {
    let mut stage = settled(1, 3);
    let before = state(&stage, A).clone();
    stage.crash(A);
    stage.run_for(1_000);
    stage.boot(A);
    assert_eq!(*state(&stage, A), before, "at once");
    stage.run_until("settled", Stage::is_settled);
    stage.check();
}

#[test]
fn a_long_log_is_compacted_and_a_lagging_node_gets_the_snapshot() {
    let mut stage = settled(3, 3);
    let leader = stage.leader().expect("settled");
    let far = [A, B, C].into_iter().find(|node| *node != leader).expect("two of three");
    stage.isolate(far);
    registrations(&mut stage, leader, 0..1_500);
    let length = stage.core(leader).applied();
    assert!(length > 1_500, "{length}");
    assert!(stage.core(far).applied() < 100);
    stage.heal();
    stage.run_until("settled", Stage::is_settled);
    // All restart from their disks.
    [A, B, C].into_iter().for_each(|node| stage.crash(node));
    [A, B, C].into_iter().for_each(|node| stage.boot(node));
    stage.run_until("settled", Stage::is_settled);
    assert!(stage.core(far).applied() >= length);
    stage.check();
}

#[test]
fn a_single_core_node_compacts_its_log() {
    let mut stage = settled(1, 3);
    registrations(&mut stage, A, 0..2_500);
    let (length, before) = (stage.core(A).applied(), state(&stage, A).clone());
    assert!(length > 2_500);
    stage.crash(A);
    stage.boot(A);
    assert_eq!((stage.core(A).applied(), state(&stage, A)), (length, &before));
}

#[test]
fn messages_with_a_wrong_sender_or_receiver_are_dropped() {
    for core_count in [1, 3] {
        let mut stage = settled(core_count, 5);
        let heartbeat = |from, to| {
            let msg = HeartbeatMsg::Request(HeartbeatRequest { round: 1 });
            Message::BLE(BLEMessage { from, to, msg })
        };
        let ballot = Ballot::with(1, 1_000, 0, 70_000);
        let prepare = Prepare { n: ballot, decided_idx: 0, n_accepted: ballot, accepted_idx: 0 };
        let paxos = |from, msg| Message::SequencePaxos(PaxosMessage { from, to: 1, msg });
        let entry = Entry::Command { at_ms: 0, command: Command::Register { node: D, nonce: 1, is_cache: false } };
        for (from, message) in [
            (NodeId(9), heartbeat(9, 1)),
            (NodeId(0), heartbeat(0, 1)),
            (D, paxos(4, PaxosMsg::Prepare(prepare))),
            (B, paxos(70_000, PaxosMsg::Prepare(prepare))),
            (B, heartbeat(3, 1)),
            (B, heartbeat(2, 3)),
            (A, heartbeat(1, 1)),
            (B, paxos(2, PaxosMsg::ProposalForward(vec![entry.clone()]))),
            (B, paxos(2, PaxosMsg::Compaction(Compaction::Trim(1)))),
        ] {
            let now = Instant(stage.now);
            let core = stage.node_mut(A).core.as_mut().expect("a core node");
            core.handle(now, CoreInput::Message { from, core_config: FIRST_ERA, message: Box::new(message.clone()) });
            core.handle(now, CoreInput::Connected(NodeId(9)));
            assert_eq!(core.drain_outputs().count(), 0, "{message:?}");
        }
        stage.run_for(200);
        assert!(stage.is_settled());
    }
}

/// A ballot may name a node that does not exist.
#[test]
fn no_reply_is_sent_to_an_unknown_node() {
    let mut stage = settled(3, 3);
    let low = Ballot::with(1, 0, 0, 70_000);
    let decide = omnipaxos::messages::sequence_paxos::Decide { n: low, seq_num: Default::default(), decided_idx: 0 };
    let message = Message::SequencePaxos(PaxosMessage { from: 2, to: 1, msg: PaxosMsg::Decide(decide) });
    let now = Instant(stage.now);
    let core = stage.node_mut(A).core.as_mut().expect("a core node");
    core.handle(now, CoreInput::Message { from: B, core_config: FIRST_ERA, message: Box::new(message) });
    let sends = core.drain_outputs().filter(|output| matches!(output, CoreOutput::Send { .. }));
    assert_eq!(sends.count(), 0);
}

/// Injects crashes, partitions and pauses, and heals them. The core must then settle and stay idle.
#[test]
fn core_nodes_agree_under_random_faults_and_forget_no_decision() {
    let (mut takeovers, mut lost, mut operations) = (0, 0, 0);
    for seed in 0..SEEDS {
        let (core_count, node_count) = [(3, 3), (3, 5), (5, 5), (1, 3)][usize::try_from(seed % 4).expect("below 4")];
        let mut stage = Stage::start(core_count, node_count, seed);
        stage.is_operating = stage.random.below(2) == 0;
        stage.is_crash_reported = stage.random.below(2) == 0;
        let nodes: Vec<NodeId> = (1..=node_count).map(NodeId).collect();
        if stage.random.below(2) == 0 {
            stage.run_until("settled", Stage::is_settled);
        }
        for _ in 0..60 {
            inject_fault(&mut stage, &nodes);
            let pause = 1 + stage.random.below(100);
            stage.run_for(pause);
        }
        heal_and_check(&mut stage, seed);
        operations += stage.operation_count;
        let state = state(&stage, A);
        lost += state.groups().filter(|record| state.hope(record.active().group) != Hope::Some).count();
        takeovers += state.groups().filter(|record| record.active().epoch.0 > 1).count();
        let before = stage.core(A).applied();
        stage.run_for(2_000);
        assert_eq!(stage.core(A).applied(), before, "seed {seed}");
    }
    assert!(takeovers > 800 && lost < 100, "{takeovers} groups have changed, {lost} are lost");
    assert!(operations > 10_000, "{operations} operations have ended");
}

/// Ends the faults and then the operations, and checks the core once it has settled.
fn heal_and_check(stage: &mut Stage, seed: u64) {
    stage.heal();
    stage.run_for(1_000);
    stage.is_operating = false;
    let is_quiet = |stage: &Stage| stage.is_settled() && stage.nodes.values().all(|node| node.pending.is_none());
    stage.run_until(&format!("settled with seed {seed}"), is_quiet);
    stage.check();
}

fn inject_fault(stage: &mut Stage, nodes: &[NodeId]) {
    let (node, other) = (stage.random.choice(nodes), stage.random.choice(nodes));
    let is_up = |stage: &Stage, node: NodeId| stage.nodes[&node].core.is_some() || stage.nodes[&node].replica.is_some();
    match stage.random.below(40) {
        0 if is_up(stage, node) => stage.crash(node),
        0..=3 if !is_up(stage, node) => stage.boot(node),
        1 => {
            stage.crash(node);
            stage.boot(node);
        }
        4..=11 if node != other => stage.cut(node, other),
        12..=19 if node != other => stage.connect(node, other),
        20..=23 => stage.isolate(node),
        24..=27 => stage.heal(),
        _ => {
            let pause_ms = stage.random.below(400);
            let until = stage.now + pause_ms * MS;
            let paused = stage.node_mut(node);
            // A pause is never shortened, so events keep their order.
            paused.paused_until = paused.paused_until.max(until);
        }
    }
}

const SEEDS: u64 = 300;
const FIRST_ERA: CoreConfigId = CoreConfigId { number: 1, restored_from: 0 };
