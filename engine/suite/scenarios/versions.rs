//! Version vectors: rules, contexts and limits. `schedules` has the faults, `merging` the properties, and `second_copy` the
//! default acknowledgement.

mod merging;
mod schedules;
mod second_copy;

use std::time::Duration;

use quorate_engine::config::Config;
use quorate_engine::ids::{GroupId, NodeId};
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::output::Refusal;
use quorate_engine::slots::{SlotMap, SlotRange};
use quorate_engine::testing::collections::Counting;
use quorate_engine::testing::versions::VersionedCluster;
use quorate_engine::versions::{Acknowledge, Error, Request, Rule};

use crate::support::{A, B, C};

const NODES: [NodeId; 3] = [A, B, C];
const GROUP: GroupId = GroupId(0);
const KEY: &[u8] = b"stock:1";
const ONE: Acknowledge = Acknowledge::Copies(1);

fn config() -> Config {
    let request_timeout = Duration::from_millis(500);
    Config { log_bytes: 8 << 20, value_bytes_max: 128 << 10, request_timeout, scrub_keys: 0, ..Config::default() }
}

fn start() -> VersionedCluster {
    VersionedCluster::start(3, 1, config())
}

fn slots() -> SlotRange {
    SlotMap::new(1).expect("in range").slots_of(GROUP)
}

fn add(nodes: &mut VersionedCluster, node: NodeId, amount: i64) {
    nodes.call(node, &Request::delta(KEY, amount, ONE)).expect("accepted");
}

fn put(nodes: &mut VersionedCluster, node: NodeId, value: &str, context: Option<&[u8]>) {
    nodes.call(node, &Request::put(KEY, value.as_bytes(), context, ONE)).expect("accepted");
}

fn value(nodes: &mut VersionedCluster, node: NodeId) -> Option<String> {
    nodes.read(node, KEY).value().map(|value| String::from_utf8_lossy(value).into_owned())
}

fn siblings(nodes: &mut VersionedCluster, node: NodeId) -> Vec<String> {
    nodes.read(node, KEY).siblings().iter().map(|value| String::from_utf8_lossy(value).into_owned()).collect()
}

fn vector(nodes: &mut VersionedCluster, node: NodeId) -> String {
    nodes.read(node, KEY).vector().to_string()
}

/// Runs one period of anti-entropy while the log stands still, delivering `copies` of each message.
fn gossip(nodes: &mut VersionedCluster, copies: usize) {
    nodes.cluster().tick(100);
    for _ in 0..4 {
        for parcel in nodes.take_parcels() {
            (0..copies).for_each(|_| nodes.deliver(&parcel));
        }
    }
}

/// Runs until nothing is pending, and checks the engines.
#[track_caller]
fn drain(nodes: &mut VersionedCluster) {
    for _ in 0..500 {
        nodes.run_for(5);
        if nodes.is_idle() {
            nodes.run_for(2);
            return nodes.cluster().check();
        }
    }
    panic!("writes stay pending");
}

#[test]
fn a_vector_counts_the_writes_of_each_node() {
    let mut nodes = start();
    assert_eq!((value(&mut nodes, C), vector(&mut nodes, C)), (None, "0,0,0".into()));
    add(&mut nodes, A, 1);
    assert_eq!(vector(&mut nodes, A), "1,0,0");
    add(&mut nodes, A, 1);
    add(&mut nodes, B, 1);
    drain(&mut nodes);
    assert_eq!((value(&mut nodes, C), vector(&mut nodes, C)), (Some("3".into()), "2,1,0".into()));
    assert!(NODES.iter().all(|node| nodes.stats(*node).pending_bytes == 0));
}

#[test]
fn a_write_is_logged_although_a_script_waits_at_the_leader() {
    let mut nodes = start();
    let set = nodes.cluster().submit(Command { value: b"1", ..Command::new(Op::Set, b"{t}a") });
    let script = nodes.cluster().submit(Counting::Add.of("{t}a").command());
    let last = nodes.cluster().status(A, GROUP).last;
    nodes.submit(A, Request::delta(b"{t}v", 1, ONE).command());
    let parcels = nodes.take_parcels();
    assert_eq!(nodes.cluster().status(A, GROUP).last, last.next(), "it does not wait for the script");
    assert_eq!(nodes.cluster().end(script), None);
    parcels.iter().for_each(|parcel| nodes.deliver(parcel));
    drain(&mut nodes);
    assert_eq!([set, script].map(|token| nodes.cluster().told(token)), ["OK", "2"]);
    assert!(NODES.iter().all(|node| nodes.read(*node, b"{t}v").value() == Some(b"1")));
}

#[test]
fn each_rule_chooses_among_the_same_siblings() {
    let mut nodes = start();
    for (node, text) in [(B, "7"), (C, "b,a"), (A, "-12")] {
        nodes.cluster().tick(1);
        put(&mut nodes, node, text, None);
    }
    drain(&mut nodes);
    for (rule, chosen) in [
        ("max", Some("7")),
        ("min", Some("-12")),
        ("union", Some("-12,7,a,b")),
        ("lww", Some("-12")),
        ("priority 9,3,1", Some("b,a")),
        ("priority 2", Some("7")),
        ("siblings", None),
    ] {
        nodes.call(B, &Request::set_rule(KEY, rule.parse().unwrap())).unwrap();
        assert_eq!(value(&mut nodes, B).as_deref(), chosen, "{rule}");
        assert_eq!(siblings(&mut nodes, B), ["-12", "7", "b,a"]);
    }
    assert_eq!((nodes.read(B, KEY).conflicts(), nodes.cluster().published().len()), (2, 2));
}

#[test]
fn a_later_overwrite_beats_any_priority() {
    let mut nodes = start();
    nodes.call(A, &Request::set_rule(KEY, Rule::Priority(vec![A, B]))).unwrap();
    put(&mut nodes, A, "first", None);
    drain(&mut nodes);
    put(&mut nodes, B, "second", None);
    drain(&mut nodes);
    assert_eq!(siblings(&mut nodes, C), ["second"]);
}

#[test]
fn a_context_replaces_exactly_what_was_read() {
    let mut nodes = start();
    put(&mut nodes, A, "read", None);
    let read = nodes.read(A, KEY);
    put(&mut nodes, A, "unread", None);
    put(&mut nodes, A, "new", Some(read.context()));
    assert_eq!(siblings(&mut nodes, A), ["unread", "new"]);
    drain(&mut nodes);
    assert_eq!(siblings(&mut nodes, B), ["unread", "new"]);
}

#[test]
fn a_deleted_key_restarts_its_vector_and_frees_its_memory() {
    let mut nodes = start();
    let mut used = Vec::new();
    for _ in 0..2 {
        put(&mut nodes, B, "old", None);
        drain(&mut nodes);
        nodes.call(B, &Request::delete(KEY, None, ONE)).unwrap();
        put(&mut nodes, B, "new", None);
        assert_eq!(vector(&mut nodes, B), "0,1,0");
        drain(&mut nodes);
        assert_eq!(vector(&mut nodes, B), "0,1,0");
        let with_key = nodes.cluster().engine(C).used_bytes();
        nodes.call(B, &Request::delete(KEY, None, Acknowledge::Commit)).unwrap();
        drain(&mut nodes);
        used.push(nodes.cluster().engine(C).used_bytes());
        assert!(used[0] < with_key / 2);
    }
    assert_eq!(used[0], used[1]);
}

#[test]
fn a_counter_is_deleted_after_earlier_deltas_and_only_with_a_quorum() {
    let mut nodes = start();
    let before = nodes.read(B, KEY);
    add(&mut nodes, B, 5);
    assert_eq!(nodes.call(B, &Request::delete(KEY, Some(before.context()), ONE)), Err(Error::CounterContext));
    nodes.call(B, &Request::delete(KEY, None, ONE)).unwrap();
    assert_eq!(value(&mut nodes, B), None);
    add(&mut nodes, B, -2);
    nodes.isolate(B);
    assert_eq!(nodes.call(B, &Request::delete(KEY, None, ONE)), Err(Error::NoQuorum { have: 1, need: 2 }));
    nodes.heal();
    drain(&mut nodes);
    assert_eq!(value(&mut nodes, A).as_deref(), Some("-2"));
}

#[test]
fn racing_puts_and_deltas_are_both_kept() {
    let mut nodes = start();
    put(&mut nodes, A, "text", None);
    add(&mut nodes, B, i64::MAX);
    add(&mut nodes, B, i64::MAX);
    assert_eq!(nodes.call(A, &Request::delta(KEY, 1, ONE)), Err(Error::IsNotCounter));
    assert_eq!(nodes.call(B, &Request::put(KEY, b"x", None, ONE)), Err(Error::IsCounter));
    drain(&mut nodes);
    assert_eq!(
        (value(&mut nodes, C), siblings(&mut nodes, C)),
        (Some((u64::MAX - 1).to_string()), vec!["text".into()])
    );
}

#[test]
fn refused_writes_have_no_effect() {
    let mut nodes = start();
    (0..64).for_each(|number| put(&mut nodes, B, &number.to_string(), None));
    let (before, other) = (nodes.read(B, KEY), nodes.read(B, b"other"));
    let context = Some(before.context());
    let mut earlier_cluster = start();
    (0..64).for_each(|_| put(&mut earlier_cluster, B, "x", None));
    earlier_cluster.call(B, &Request::delete(KEY, None, ONE)).unwrap();
    let foreign = earlier_cluster.read(B, KEY);
    nodes.isolate(C);
    for (request, error) in [
        (Request::put(KEY, b"x", None, ONE), Error::Siblings { max: 64 }),
        (Request::put(KEY, b"x", Some(other.context()), ONE), Error::Context),
        (Request::put(KEY, b"x", Some(foreign.context()), ONE), Error::Context),
        (Request::delete(KEY, Some(b""), ONE), Error::Context),
        (Request::put(KEY, &vec![0; 65_537], context, ONE), Error::ValueTooLarge { len: 65_537, max: 65_536 }),
        (Request::put(KEY, b"x", context, Acknowledge::Copies(0)), Error::Copies { max: 3 }),
        (Request::put(KEY, b"x", context, Acknowledge::Copies(4)), Error::Copies { max: 3 }),
        (Request::put(KEY, b"x", context, Acknowledge::Copies(3)), Error::NoQuorum { have: 2, need: 3 }),
        (Request::set_rule(KEY, Rule::Priority(vec![A, A])), Error::Malformed),
        (Request::set_rule(KEY, Rule::Sum), Error::IsNotCounter),
    ] {
        assert_eq!(nodes.call(B, &request), Err(error));
    }
    assert_eq!(nodes.read(B, KEY), before);
}

#[test]
fn a_put_that_a_foreign_context_would_hide_is_refused() {
    let (mut earlier_cluster, mut nodes) = (start(), start());
    put(&mut earlier_cluster, B, "x", None);
    put(&mut nodes, A, "kept", Some(earlier_cluster.read(B, KEY).context()));
    drain(&mut nodes);
    assert_eq!(nodes.call(B, &Request::put(KEY, b"hidden", None, ONE)), Err(Error::Shadowed));
}

#[test]
fn a_leader_with_lower_limits_logs_what_another_node_has_acknowledged() {
    let mut nodes = VersionedCluster::start(3, 1, Config { key_bytes_max: 64, value_bytes_max: 64, ..config() });
    nodes.cluster().set_config(config());
    nodes.restart(B);
    nodes.run_for(1000);
    let long = "x".repeat(20_000);
    put(&mut nodes, B, &long, None);
    drain(&mut nodes);
    assert_eq!(siblings(&mut nodes, C), [long]);
}

#[test]
fn a_write_waits_for_the_requested_number_of_copies() {
    let mut nodes = start();
    let token = nodes.submit(B, Request::delta(KEY, 1, Acknowledge::Copies(3)).command());
    for _ in 0..3 {
        for parcel in nodes.take_parcels().iter().filter(|parcel| parcel.route() != (C, B)) {
            nodes.deliver(parcel);
        }
        nodes.cluster().run_for(5);
    }
    nodes.take_parcels();
    assert_eq!(
        (nodes.stats(B).pending_writes, nodes.take_outcome(token)),
        (0, None),
        "committed, but C has not answered"
    );
    drain(&mut nodes);
    assert!(nodes.take_outcome(token).unwrap().is_ok());

    let token = nodes.submit(B, Request::delta(KEY, 1, Acknowledge::Commit).command());
    nodes.isolate(B);
    nodes.run_for(600);
    assert_eq!(nodes.take_outcome(token), Some(Err(Error::Unknown)));
    nodes.heal();
    drain(&mut nodes);
    assert_eq!(value(&mut nodes, A).as_deref(), Some("2"));
}

#[test]
fn a_paused_node_refuses_to_wait_for_its_own_writes() {
    let mut nodes = start();
    nodes.call(A, &Request::pause(slots())).unwrap();
    add(&mut nodes, A, 1);
    nodes.call(B, &Request::delta(KEY, 10, Acknowledge::Commit)).unwrap();
    nodes.run_for(250);
    assert_eq!(value(&mut nodes, C).as_deref(), Some("10"));
    assert_eq!(nodes.call(A, &Request::sync(slots())), Err(Error::Paused));
    assert_eq!(nodes.call(A, &Request::delta(KEY, 1, Acknowledge::Commit)), Err(Error::Paused));
    nodes.call(A, &Request::resume(slots())).unwrap();
    nodes.call(A, &Request::sync(slots())).unwrap();
    nodes.call(C, &Request::sync(slots())).unwrap();
    assert_eq!(value(&mut nodes, C).as_deref(), Some("11"));
}

#[test]
fn full_memory_refuses_puts_but_not_deletes() {
    let mut nodes = VersionedCluster::start(3, 1, Config { memory_bytes_max: 64 << 10, ..config() });
    let fill = |number: u32| Request::put(&number.to_be_bytes(), &[0; 1_000], None, Acknowledge::Commit);
    let refused = (0..64).find_map(|number| nodes.call(B, &fill(number)).err());
    assert!(matches!(refused, Some(Error::Limit(Refusal::OutOfMemory { .. }))), "{refused:?}");
    assert!(nodes.cluster().engine(B).used_bytes() <= 64 << 10);
    for number in 0..4_u32 {
        nodes.call(B, &Request::delete(&number.to_be_bytes(), None, Acknowledge::Commit)).unwrap();
    }
    nodes.call(B, &fill(0)).unwrap();
}

#[test]
fn traffic_depends_on_the_changes_and_not_on_the_keys() {
    let mut nodes = VersionedCluster::start(3, 1, Config { memory_bytes_max: 1 << 30, ..config() });
    let write = |nodes: &mut VersionedCluster, keys: std::ops::Range<u32>| {
        keys.for_each(|key| drop(nodes.call(B, &Request::delta(&key.to_be_bytes(), 1, ONE)).unwrap()));
        drain(nodes);
    };
    let traffic = |nodes: &mut VersionedCluster| {
        let logged = nodes.cluster().status(A, GROUP).last.0;
        (NODES.iter().map(|node| nodes.stats(*node).sent_bytes).sum::<u64>(), logged)
    };
    write(&mut nodes, 0..20_000);
    let before = traffic(&mut nodes);
    nodes.run_for(300);
    assert_eq!(traffic(&mut nodes), before, "an idle group is silent");
    write(&mut nodes, 0..10);
    let after = traffic(&mut nodes);
    assert!(after.0 - before.0 < 2_000 && after.1 - before.1 <= 10, "{before:?} {after:?}");
    assert_eq!(nodes.read(C, &9_u32.to_be_bytes()).value(), Some(&b"2"[..]));
}

#[test]
fn a_silent_peer_is_not_sent_the_same_writes_again() {
    let mut nodes = start();
    (0..100_u8).for_each(|key| drop(nodes.call(B, &Request::put(&[key], &[0; 1_000], None, ONE)).unwrap()));
    let mut late = Vec::new();
    for _ in 0..4 {
        late.extend(nodes.take_parcels());
        nodes.cluster().tick(100);
    }
    late.iter().for_each(|parcel| nodes.deliver(parcel));
    drain(&mut nodes);
    let sent: u64 = NODES.iter().map(|node| nodes.stats(*node).sent_bytes).sum();
    assert!((200_000..250_000).contains(&sent), "two peers got {sent} bytes for 100 kB of values");
}

#[test]
fn clients_cannot_reach_the_log_with_a_request() {
    let mut nodes = start();
    let request = Request::delta(KEY, 1, ONE);
    let direct = nodes.cluster().submit(request.command());
    nodes.run_for(2);
    assert!(nodes.cluster().told(direct).starts_with("ERR VV commands"));
    let as_entry = Command { number: request.command().number + 1, ..request.command() };
    assert!(as_entry.is_internal() && as_entry.validate().is_err());
    assert_eq!(value(&mut nodes, A), None);
}
