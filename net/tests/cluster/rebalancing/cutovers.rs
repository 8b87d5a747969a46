//! Groups are split and merged under load, and everything in a slot goes with it.

use std::collections::BTreeSet;

use quorate::client::CopyOptions;
use quorate::client::blocking::{Client, Value};
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::slots::slot_of;

use super::{report, rows, succeed, under_pipelines, with_long_handovers};
use crate::daemons::{Cluster, Shape, until};
use crate::load::Load;
use crate::operator::{cli, retry_cli, wait_for_change, wait_for_reply};
use crate::resp::{Reply, Resp};

/// The tests split group 0, expect it to hold every key, and name its successors by number.
fn one_partition() -> Shape {
    Shape::three().partitions(1).core(&[1, 2, 3]).set("balance", "auto", false)
}

/// Splits group 0 of a cluster with one partition into 1, 2 and 3, moves them apart, and merges them into 5.
pub(crate) fn split_spread_and_merge(cluster: &Cluster, mut between: impl FnMut()) {
    for order in ["split 0 --into 3", "move 2 --leader 2", "move 3 --leader 3", "merge 2 1", "merge 4 3"] {
        // On a busy machine an order may be cancelled, or find the last one unfinished.
        retry_cli(cluster, 1, &format!("partition {order} --wait"));
        between();
    }
    assert_eq!(rows(cluster, "MAP").iter().map(|group| &group["group"]).collect::<Vec<_>>(), [5]);
}

fn ask(resp: &mut Resp, command: &str) -> Reply {
    let reply = resp.ask(&command.split(' ').collect::<Vec<_>>());
    assert!(!matches!(reply, Reply::Error(_)), "{command}: {reply:?}");
    reply
}

/// Returns all strings and numbers of a reply, with spaces between them.
fn flat(reply: &Reply) -> String {
    match reply {
        Reply::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Reply::Word(text) | Reply::Error(text) => text.clone(),
        Reply::Int(number) => number.to_string(),
        Reply::Array(items) => items.iter().map(flat).collect::<Vec<_>>().join(" "),
        other => format!("{other:?}"),
    }
}

fn list(reply: Reply) -> Vec<Reply> {
    if let Reply::Array(items) = reply { items } else { panic!("{reply:?}") }
}

#[test]
fn clients_see_no_error_while_a_group_is_split_moved_and_merged() {
    let mut cluster = Cluster::start(&with_long_handovers(one_partition()).cpus(&[1, 2, 2]));
    let load = Load::start(cluster.client(2), 100);
    under_pipelines(&mut cluster, 1, |cluster| {
        under_pipelines(cluster, 3, |cluster| split_spread_and_merge(cluster, || load.advance(200)));
    });
    let written = load.stop();
    assert_eq!(written.problems, [""; 0]);
    written.assert_held(&cluster, 3);
    cluster.assert_equal(&[1, 2, 3]);
    assert!(succeed(&cluster, "partition explain").contains("split_at"));
}

#[test]
fn leases_sessions_requests_events_and_version_vectors_go_with_their_slots() {
    let cluster = Cluster::start(&with_long_handovers(one_partition()));
    let (mut resp, mut waiter) = (cluster.connect(1), cluster.connect(2));
    // One in each third of the slots.
    let tags = ["{b}", "{c}", "{a}"];
    let locks = ["f", "g", "e"];
    let prepared = [0, 1, 2].map(|third| {
        let (tag, lock) = (tags[third], locks[third]);
        let token = flat(&list(ask(&mut resp, &format!("LEASE.GRANT {lock} first EX 600")))[1]);
        let id = format!("{}-pay", flat(&ask(&mut resp, &format!("REQUEST.SESSION {tag}"))));
        for command in [
            format!("REQUEST.ID {id}"),
            format!("INCR {tag}paid"),
            format!("SET {tag}short v EX 600"),
            format!("WAITLIST.SUBMIT {tag}trade t1 terms NEED 1"),
            format!("EVENT.CONFIG {tag}feed SOURCES web IDLE 600000 HOLD 600000"),
            format!("EVENT.ADD {tag}feed 1000 p SOURCE web DO INCR {tag}released"),
            format!("VV.DELTA {tag}stock 5"),
        ] {
            ask(&mut resp, &command);
        }
        (token, id)
    });
    waiter.send(&["LEASE.GRANT", locks[2], "second", "EX", "600", "WAIT", "600000"]);
    let mut deltas = 5;
    split_spread_and_merge(&cluster, || {
        deltas += 1;
        tags.iter().for_each(|tag| drop(ask(&mut resp, &format!("VV.DELTA {tag}stock 1"))));
        assert_eq!(list(ask(&mut resp, "LEASE LIST")).len(), 3);
        assert_eq!(list(ask(&mut resp, "WAITLIST LIST")).len(), 3);
        ask(&mut resp, "VV SYNC");
    });
    for ((tag, lock), (token, id)) in tags.iter().zip(locks).zip(&prepared) {
        ask(&mut resp, &format!("REQUEST.ID {id}"));
        assert_eq!(ask(&mut resp, &format!("INCR {tag}paid")), Reply::Int(1), "a repeat has no effect");
        assert!(matches!(ask(&mut resp, &format!("TTL {tag}short")), Reply::Int(1..=600)));
        assert!(flat(&ask(&mut resp, &format!("WAITLIST.CONFIRM {tag}trade t1 desk"))).starts_with("state APPROVED"));
        assert_eq!(ask(&mut resp, &format!("GET {tag}released")), Reply::Nil);
        ask(&mut resp, &format!("EVENT.WATERMARK {tag}feed 2000 SOURCE web"));
        wait_for_change(&mut resp, &format!("GET {tag}released"), &Reply::bulk("1"));
        assert!(flat(&ask(&mut resp, &format!("VV.GET {tag}stock"))).starts_with(&format!("value {deltas} ")));
        assert_eq!(ask(&mut resp, &format!("LEASE.RELEASE {lock} FENCE {token}")), Reply::Int(1));
    }
    let epoch = |token: &str| token.split('-').next().and_then(|epoch| epoch.parse::<u64>().ok());
    assert!(epoch(&flat(&list(waiter.receive())[1])) > epoch(&prepared[2].0), "the waiter gets a greater token");
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn commands_about_all_keys_cover_every_group_once() {
    let cluster = Cluster::start(&one_partition());
    let (mut resp, mut native) = (cluster.connect(2), Client::connect(cluster.client(3)).expect("it is up"));
    let keys: BTreeSet<String> = (0..300).map(|key| format!("key:{key}")).collect();
    split_spread_and_merge(&cluster, || {
        assert!(resp.pipeline(keys.iter().map(|key| vec!["SET", key, "v"])).iter().all(|reply| *reply == Reply::ok()));
        assert_eq!(ask(&mut resp, "WAIT 2 0"), Reply::Int(2));
        assert_eq!(ask(&mut resp, "DBSIZE"), Reply::Int(300));
        let random: Vec<String> = (0..100).map(|_| flat(&ask(&mut resp, "RANDOMKEY"))).collect();
        assert!(random.iter().all(|key| keys.contains(key)));
        assert!(random.iter().any(|key| slot_of(key.as_bytes()).0 > 11_000), "the last group has its turn");
        let (mut scanned, mut cursor) = (Vec::new(), String::from("0"));
        while scanned.is_empty() || cursor != "0" {
            let page = list(ask(&mut resp, &format!("SCAN {cursor} COUNT 40")));
            cursor = flat(&page[0]);
            scanned.extend(list(page[1].clone()));
        }
        for listed in [scanned, list(ask(&mut resp, "KEYS *"))] {
            assert_eq!((listed.len(), listed.iter().map(flat).collect::<BTreeSet<_>>()), (300, keys.clone()));
        }
        let of_shard = |node| ask(&mut Resp::connect(&cluster.resp_of_cpu(node, 0)), "DBSIZE");
        until("the shards agree", || {
            ((1..=3).filter(|node| of_shard(*node) == Reply::Int(300)).count() == 1).then_some(())
        });
        for key in keys.iter().take(20) {
            let set = Command { value: b"w", ..Command::new(Op::Set, key.as_bytes()) };
            native.execute_once(&set).expect("it is written");
        }
        let lines = ["FLUSHALL", "SET a 1", "SET b 1", "DBSIZE", "FLUSHALL"];
        let replies = resp.pipeline(lines.iter().map(|line| line.split(' ').collect()));
        assert_eq!(replies[3], Reply::Int(2), "{replies:?}");
    });
    assert_eq!(list(ask(&mut resp, "CLUSTER SLOTS")).len(), 1);
}

#[test]
fn the_cache_of_a_native_client_stays_correct() {
    let cluster = Cluster::start(&one_partition());
    let (mut resp, mut native) = (cluster.connect(2), Client::connect(cluster.client(3)).expect("it is up"));
    native.keep_copies(CopyOptions::default());
    let get = |native: &mut Client| native.execute(&Command::new(Op::Get, b"a")).expect("it is read").value;
    split_spread_and_merge(&cluster, || {
        ask(&mut resp, "SET a theirs");
        until("the cached value is invalidated", || {
            (get(&mut native) == Some(Value::Bulk(b"theirs".to_vec()))).then_some(())
        });
        for write in [Command::new(Op::Flush, b""), Command { value: b"own", ..Command::new(Op::Set, b"a") }] {
            let (hits, mut before) = (native.copy_counts().hits, None);
            until("a cache hit", || {
                before = get(&mut native);
                (native.copy_counts().hits > hits).then_some(())
            });
            native.execute(&write).expect("it is written");
            assert_ne!(get(&mut native), before, "it reads its own write");
        }
    });
}

#[test]
fn a_change_stream_ends_with_the_names_of_its_successors() {
    let cluster = Cluster::start(&one_partition());
    let (mut resp, mut tracker) = (cluster.connect(2), cluster.connect(3));
    ask(&mut resp, "SET a 1");
    ["HELLO 3", "CLIENT TRACKING ON", "GET a"].iter().for_each(|command| drop(ask(&mut tracker, command)));
    retry_cli(&cluster, 1, "partition split 0 --at 8000 --wait");
    ask(&mut resp, "SET a 2");
    assert!(matches!(tracker.receive(), Reply::Push(notice) if flat(&notice[1]) == "a"));
    let events = list(ask(&mut resp, "XRANGE log:0 - +"));
    assert!(flat(&events[0]).ends_with("event set key a value 1"), "{events:?}");
    let end = flat(&events[1]);
    let (id, fields) = end.split_once(' ').expect("an id and fields");
    assert_eq!(fields, "event cutover successors log:1 log:2");
    assert!(resp.ask(&["XREAD", "STREAMS", "log:0", id]).error().ends_with("read on from id 0 of log:1 log:2"));
    let next = flat(&ask(&mut resp, "XREAD BLOCK 0 STREAMS log:1 log:2 0 0"));
    assert!(next.starts_with("log:2 ") && next.ends_with("event set key a value 2"), "{next}");
}

#[test]
fn successors_survive_the_loss_of_their_leader_and_a_restart_of_the_core() {
    let mut cluster = Cluster::start(&one_partition());
    let mut resp = cluster.connect(2);
    ask(&mut resp, "MSET {a}1 x {a}2 y");
    retry_cli(&cluster, 1, "partition split 0 --into 8 --wait");
    for node in [1, 3] {
        cluster.node_mut(node).kill();
        cluster.node_mut(node).start();
        until("it holds every group again", || {
            let groups = cluster.try_status(node)?.groups;
            (groups.len() == 8 && groups.iter().all(|group| group.members.contains(&node) && group.applied > 0))
                .then_some(())
        });
        wait_for_reply(&mut resp, "DBSIZE", &Reply::Int(2));
        cluster.assert_equal(&[1, 2, 3]);
    }
}

#[test]
fn a_bad_split_or_merge_is_refused_with_its_reason() {
    let cluster = Cluster::start(&one_partition());
    retry_cli(&cluster, 1, "partition split 0 --at 1,9 --wait");
    let (mut resp, before) = (cluster.connect(1), report(&cluster, "MAP"));
    for (order, reason) in [
        ("SPLIT 0", "ERR there is no group 0"),
        ("SPLIT 9", "ERR there is no such group"),
        ("SPLIT 1", "ERR group 1 has one slot"),
        ("SPLIT 2 AT 9", "ERR group 2 can be split only at ascending slots from 2 to 8"),
        ("SPLIT 3 INTO 7", "ERR the partition of group 3 would have more than 8 groups"),
        ("SPLIT 3 INTO 1", "ERR invalid count"),
        ("SPLIT 3 AT", "ERR syntax error"),
        ("MERGE 1 3", "ERR groups 1 and 3 are not neighbors"),
    ] {
        let reply = resp.ask(&["PARTITION"].into_iter().chain(order.split(' ')).collect::<Vec<_>>());
        assert!(reply.error().starts_with(reason), "{order}: {reply:?}");
    }
    assert_eq!(report(&cluster, "MAP"), before);
}

#[test]
fn a_flush_keeps_its_place_in_a_pipeline_through_merges() {
    let cluster = Cluster::start(&with_long_handovers(one_partition()));
    let mut resp = cluster.connect(2);
    std::thread::scope(|scope| {
        let operator = scope.spawn(|| split_spread_and_merge(&cluster, || ()));
        // One key in each third of the slots.
        let writes = || ["a", "b", "c"].map(|key| vec!["INCR", key]);
        while !operator.is_finished() {
            let rounds = (0..20).flat_map(|_| [vec!["FLUSHALL"]].into_iter().chain(writes()));
            for replies in resp.pipeline(rounds).chunks(4).filter(|replies| !replies[0].is_error("UNKNOWN")) {
                assert_eq!(replies, [Reply::ok(), Reply::Int(1), Reply::Int(1), Reply::Int(1)]);
            }
        }
    });
    a_drain_that_would_leave_a_merged_group_without_a_write_quorum_is_refused(&cluster);
}

fn a_drain_that_would_leave_a_merged_group_without_a_write_quorum_is_refused(cluster: &Cluster) {
    assert_eq!(cli(cluster, 1, "drain 3 --wait").0, 0);
    let (code, error) = cli(cluster, 1, "drain 2");
    assert!(code != 0 && error.contains("group 5"), "{error}");
}
