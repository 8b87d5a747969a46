//! A panic in one group's code costs that replica until it is repaired, and never the last good copy.

use std::collections::BTreeSet;

use quorate_engine::GroupState;
use quorate_engine::ids::{GroupId, NodeId, Slot};
use quorate_engine::output::{Event, Refusal, Stuck};
use quorate_engine::poison;
use quorate_engine::slots::{SlotMap, slot_of};
use quorate_engine::testing::cluster::{Cluster, End};

use crate::support::{A, B, C, Calls, G, set, short_log, start};

const ALL: [NodeId; 3] = [A, B, C];
const OUT: GroupState = GroupState::Diverged { why: None };

/// Returns a key of one of two groups.
fn key(name: &str, group: GroupId) -> Vec<u8> {
    let mut keys = (0..).map(|tag| format!("{name}{{{tag}}}").into_bytes());
    keys.find(|key| SlotMap::new(2).expect("in range").slots_of(group).contains(slot_of(key))).expect("tags never end")
}

fn keys() -> impl Iterator<Item = Vec<u8>> {
    (0..20).map(|number| key(&format!("key{number}"), G))
}

/// Two groups, of which `G` has some keys.
fn containing(nodes: &[NodeId]) -> Cluster {
    poison::set_enabled(true);
    let count = nodes.len();
    let mut cluster = Cluster::start(count.try_into().expect("a few"), 2, count, count / 2 + 1, short_log(64));
    nodes.iter().for_each(|node| cluster.engine_mut(*node).set_containing(true));
    cluster.settle();
    keys().for_each(|key| cluster.write(&key, b"value"));
    cluster.run_for(10);
    cluster
}

/// Takes the panics of each node, with whether its state was intact.
fn panics(cluster: &mut Cluster) -> Vec<(NodeId, bool)> {
    let of = |node| cluster.engine_mut(node).take_panics().into_iter().map(move |panic| (node, panic.is_intact));
    ALL.into_iter().flat_map(of).collect()
}

/// Returns the nodes that have copied a state.
fn repaired(cluster: &Cluster) -> BTreeSet<NodeId> {
    let receiver = |(_, event): &(NodeId, Event)| match event {
        Event::SnapshotInstalled { to, .. } => Some(to.node),
        _ => None,
    };
    cluster.events().iter().filter_map(receiver).collect()
}

#[track_caller]
fn assert_recovered(cluster: &mut Cluster, nodes: &[NodeId]) {
    cluster.run_for(1_000);
    cluster.write(&key("later", G), b"value");
    cluster.run_for(10);
    for node in nodes {
        keys().chain([key("later", G)]).for_each(|key| assert_eq!(cluster.peek(*node, &key), b"value", "node {node}"));
    }
    cluster.check();
}

/// Has a node take over, and returns as soon as it leads, before it repairs any replica.
fn appoint(cluster: &mut Cluster, node: NodeId) {
    cluster.take_over(G, node);
    for _ in 0..10_000 {
        if cluster.engine(node).leads(G) {
            return;
        } else if !cluster.step() {
            cluster.tick(1);
        }
    }
    panic!("node {node} does not take over");
}

fn send_fatal_request(cluster: &mut Cluster, node: NodeId) {
    cluster.submit_to(node, set(&key("panic:request", G), b"v"));
    cluster.end_turn(node);
}

fn after_a_retry_at_every_leader() -> Cluster {
    let mut cluster = containing(&ALL);
    send_fatal_request(&mut cluster, A);
    for node in [B, C] {
        appoint(&mut cluster, node);
        send_fatal_request(&mut cluster, node);
    }
    cluster.run_for(100);
    assert_eq!(panics(&mut cluster), ALL.map(|node| (node, true)));
    assert_eq!(ALL.map(|node| cluster.status(node, G).state), [OUT; 3], "none was repaired in time");
    cluster
}

#[test]
#[should_panic(expected = "injected by panic:request")]
fn a_panic_reaches_a_host_that_has_not_asked_for_containment() {
    poison::set_enabled(true);
    crate::support::three().set(b"panic:request", b"v");
}

#[test]
fn a_leader_that_panics_answers_its_waiters_and_is_repaired_while_the_other_group_serves() {
    let mut cluster = containing(&ALL);
    cluster.take_over(GroupId(1), A);
    cluster.run_for(500);
    let [own, other] = [G, GroupId(1)].map(|group| cluster.set(&key("waiting", group), b"v"));
    send_fatal_request(&mut cluster, A);
    cluster.settle();
    assert!(matches!(cluster.end(own), Some(End::Unknown(_))), "{:?}", cluster.end(own));
    cluster.assert_done(other);
    assert_eq!((cluster.status(A, G).state, cluster.unled(A)), (OUT, vec![G]));
    cluster.check();
    cluster.take_over(G, B);
    assert_recovered(&mut cluster, &ALL);
    assert_eq!((panics(&mut cluster), repaired(&cluster)), (vec![(A, true)], [A].into()));
}

#[test]
fn a_retry_that_visits_every_leader_before_any_repair_loses_nothing() {
    let mut cluster = after_a_retry_at_every_leader();
    cluster.take_over(G, B);
    assert_recovered(&mut cluster, &ALL);
    assert_eq!(repaired(&cluster), [A, C].into());
}

#[test]
fn an_intact_state_is_saved_although_its_replica_is_out_of_service() {
    let mut cluster = after_a_retry_at_every_leader();
    for stopped in ALL.map(|node| cluster.stop(node)) {
        cluster.start_from(&stopped).unwrap();
    }
    assert_recovered(&mut cluster, &ALL);
}

#[test]
fn a_follower_that_restarts_with_an_intact_state_counts_again_without_a_repair() {
    let mut cluster = containing(&ALL);
    cluster.crash(B);
    assert!(cluster.engine_mut(C).inject_panic(G, false));
    // With this entry uncommitted, the follower has no digest to report.
    let write = cluster.set(&key("waiting", G), b"v");
    while !cluster.events().iter().any(|(_, event)| matches!(event, Event::SnapshotStarted { .. })) {
        assert!(cluster.step(), "the leader hears of the panic");
    }
    cluster.drop_messages(A, C);
    let stopped = cluster.stop(C);
    cluster.start_from(&stopped).unwrap();
    cluster.run_for(100);
    cluster.assert_done(write);
    let outages = cluster.events().iter().filter(|(_, event)| matches!(event, Event::Diverged { .. }));
    assert_eq!((outages.count(), repaired(&cluster)), (1, BTreeSet::new()));
    assert_recovered(&mut cluster, &[A, C]);
}

#[test]
fn an_entry_that_panics_everywhere_leaves_one_good_copy_for_a_release_that_fixes_it() {
    let (mut cluster, fatal) = (containing(&ALL), key("panic:apply", G));
    let write_token = cluster.set(&fatal, b"value");
    cluster.run_for(10);
    assert_eq!(cluster.end(write_token), None, "the host ends the request that was being applied");
    for _ in 0..12 {
        let able = ALL.into_iter().find(|node| cluster.unled(*node).is_empty()).expect("a good copy");
        cluster.take_over(G, able);
        cluster.run_for(500);
        assert_eq!(ALL.map(|node| cluster.peek(node, &fatal)), [b""; 3], "half of an entry is served");
        cluster.write(&key("other", GroupId(1)), b"v");
    }
    let stuck = GroupState::Diverged { why: Some(Stuck::KeepsPanicking) };
    assert_eq!(ALL.map(|node| cluster.status(node, G).state), [stuck, stuck, GroupState::TakingOver]);
    let panics = panics(&mut cluster);
    assert!(panics.len() <= 8 && panics.iter().all(|(_, is_intact)| !is_intact));

    poison::set_enabled(false);
    for stopped in ALL.map(|node| cluster.stop(node)) {
        cluster.start_from(&stopped).unwrap();
    }
    assert_recovered(&mut cluster, &ALL);
    assert_eq!(ALL.map(|node| cluster.peek(node, &fatal)), [b"value"; 3]);
}

#[test]
fn a_torn_replica_never_leads_and_is_repaired() {
    let mut cluster = containing(&ALL);
    cluster.isolate(A);
    cluster.engine_mut(B).inject_panic(G, true);
    cluster.take_over(G, B);
    cluster.run_for(500);
    assert_eq!((cluster.status(B, G).state, panics(&mut cluster)), (OUT, vec![(B, false)]));
    cluster.take_over(G, C);
    assert_recovered(&mut cluster, &[B, C]);
}

#[test]
fn a_single_node_returns_with_an_intact_state_even_from_a_takeover_and_refuses_with_a_torn_one() {
    let mut cluster = containing(&[A]);
    for _ in 0..5 {
        send_fatal_request(&mut cluster, A);
        appoint(&mut cluster, A);
    }
    // The core does not repeat a pending takeover by itself.
    cluster.run_for(500);
    cluster.take_over(G, A);
    cluster.engine_mut(A).inject_panic(G, false);
    let pending = cluster.record(G).pending().unwrap().config.epoch;
    cluster.run_for(10);
    assert_recovered(&mut cluster, &[A]);
    assert!(cluster.record(G).active().epoch > pending);

    cluster.set(&key("panic:apply", G), b"v");
    cluster.run_for(10);
    let refused = cluster.get(&key("key0", G));
    assert_eq!(cluster.end(refused), Some(&End::Refused(Refusal::Diverged { group: G, why: Stuck::OnlyCopyTorn })));
    cluster.write(&key("other", GroupId(1)), b"v");
}

#[test]
fn the_last_member_repeats_a_takeover_that_adds_members_after_a_panic() {
    let mut cluster = containing(&ALL);
    cluster.change_members(G, &[A, B]);
    cluster.run_for(500);
    cluster.restart(A);
    cluster.take_over_with(G, B, &[A, B]);
    let pending = cluster.record(G).pending().unwrap().config.epoch;
    assert!(cluster.engine_mut(B).inject_panic(G, false));
    cluster.run_for(1_000);
    assert!(cluster.record(G).active().epoch > pending);
    assert_recovered(&mut cluster, &[A, B]);
}

#[test]
fn a_torn_replica_needs_no_operator_if_the_only_member_is_another_node() {
    let mut cluster = start(3, 1, 1, short_log(64));
    let other = ALL.into_iter().find(|node| !cluster.engine(*node).leads(G)).unwrap();
    assert!(cluster.engine_mut(other).inject_panic(G, true));
    cluster.run_for(100);
    assert!(matches!(cluster.status(other, G).state, GroupState::Following { .. }));
}

#[test]
fn a_resumed_node_that_holds_no_replica_needs_no_repair_after_a_panic() {
    let mut cluster = start(3, 1, 1, short_log(64));
    let other = ALL.into_iter().find(|node| !cluster.engine(*node).leads(G)).unwrap();
    let stopped = cluster.stop(other);
    cluster.start_from(&stopped).unwrap();
    cluster.run_for(100);
    assert!(cluster.engine_mut(other).inject_panic(G, true));
    cluster.run_for(100);
    assert!(matches!(cluster.status(other, G).state, GroupState::Following { .. }));
}

#[test]
fn a_split_passes_on_the_last_copy_if_a_panic_has_left_it_intact() {
    let (mut cluster, middle) = (containing(&[A]), Slot(4096));
    cluster.split(G, middle);
    cluster.withhold_updates(A);
    cluster.run_for(100);
    assert_ne!(cluster.group_of(middle), G, "only the node does not know of the cutover yet");
    cluster.engine_mut(A).inject_panic(G, false);
    cluster.end_turn(A);
    cluster.deliver_updates(A);
    cluster.run_for(1_000);
    for key in keys() {
        assert_eq!(cluster.read(&key), "value");
    }
}
