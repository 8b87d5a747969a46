//! The consistent core's event log and key-value store.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::daemons::{Cluster, Shape, until};
use super::leases::field;
use super::membership::verb;
use super::resp::{Reply, Resp};

/// Starts three core nodes with a short suspicion timeout.
fn quick() -> Cluster {
    Cluster::start(&Shape::leader_and_followers().small_log().core(&[1, 2, 3]).suspicion("1 s"))
}

/// Returns index and name of the events from an index on, as `CORE EVENTS` lists them.
fn events(resp: &mut Resp, from: i64) -> Vec<(i64, String)> {
    let listed = resp.ask(&["CORE", "EVENTS", "FROM", &from.to_string(), "COUNT", "4096"]);
    let Reply::Array(items) = listed else { panic!("{listed:?}") };
    items.iter().map(named).collect()
}

/// Returns the index and name of an event in RESP2 or RESP3.
fn named(event: &Reply) -> (i64, String) {
    let value = |name| match event {
        Reply::Map(_) => event.field(name).cloned().unwrap_or(Reply::Nil),
        _ => field(event, name),
    };
    let (Reply::Int(index), Reply::Bulk(name)) = (value("index"), value("event")) else { panic!("{event:?}") };
    (index, String::from_utf8_lossy(&name).into_owned())
}

#[test]
fn every_node_lists_and_pushes_the_events_of_a_failover_in_order() {
    let mut cluster = quick();
    cluster.wait_for_member(1, 3);
    let mut watching = cluster.connect(3);
    watching.ask(&["HELLO", "3"]);
    assert_eq!(watching.ask(&["CORE", "EVENTS", "FROM", "1", "PUSH"]), Reply::ok());
    let before = events(&mut cluster.connect(2), 1).last().map_or(0, |(index, _)| *index);
    cluster.node_mut(1).kill();
    let mut resp = cluster.connect(2);
    until("another node leads", || (resp.ask(&["SET", "k", "v"]) == Reply::ok()).then_some(()));
    cluster.node_mut(1).start();
    let leader =
        until("node 2 knows the leader", || Some(cluster.status(2).groups[0].leader).filter(|leader| *leader != 1));
    cluster.wait_for_member(leader, 1);
    let wanted = ["node_down", "takeover_began", "leader_changed", "node_up", "resync_started", "resync_done"];
    let listed = until("the last event is listed", || {
        let listed = events(&mut resp, before + 1);
        listed.iter().any(|(_, name)| name == "took_over").then_some(())?;
        listed.iter().any(|(_, name)| name == "resync_done").then_some(listed)
    });
    let order = wanted.map(|wanted| listed.iter().position(|(_, name)| name == wanted));
    assert!(order[0].is_some() && order.is_sorted(), "{order:?}: {listed:?}");
    let all = events(&mut resp, 1);
    assert!(all.iter().map(|(index, _)| *index).eq(1..=all.len() as i64), "without gaps: {all:?}");
    // Another node lists the same events, and has pushed each once.
    let other = until("node 3 has caught up", || {
        let other = events(&mut cluster.connect(3), 1);
        (other.len() >= all.len()).then_some(other)
    });
    assert_eq!(other[..all.len()], all);
    for event in &all {
        let Reply::Push(items) = watching.receive() else { panic!("no push") };
        assert_eq!((&items[0], named(&items[1])), (&Reply::bulk("core-event"), event.clone()));
    }
}

#[test]
fn a_thousand_watchers_get_every_change_of_the_map_in_order() {
    // The soft limit is often 1,024.
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();
    let cluster = Cluster::start(&Shape::three().small_log().core(&[1]));
    let from = events(&mut cluster.connect(2), 1).len() as i64 + 1;
    let watch = |_| {
        let mut watcher = cluster.connect(2);
        watcher.ask(&["HELLO", "3"]);
        assert_eq!(watcher.ask(&["CORE", "EVENTS", "FROM", &from.to_string(), "PUSH"]), Reply::ok());
        watcher
    };
    let watchers: Vec<Resp> = (0..1000).map(watch).collect();
    until("it is split", || (verb(&cluster, &["partition", "split", "0", "--wait"], 2).0 == 0).then_some(()));
    let changes = until("the cutover is an event", || {
        Some(events(&mut cluster.connect(2), from)).filter(|all| all.iter().any(|(_, name)| name == "cutover"))
    });
    for mut watcher in watchers {
        for change in &changes {
            let Reply::Push(items) = watcher.receive() else { panic!("no push") };
            assert_eq!(&named(&items[1]), change);
        }
    }
}

#[test]
fn core_keys_are_versioned_watched_and_durable() {
    let mut cluster = quick();
    let (mut one, mut two) = (cluster.connect(1), cluster.connect(2));
    let mut watching = cluster.connect(3);
    watching.ask(&["HELLO", "3"]);
    assert_eq!(watching.ask(&["CORE.WATCH", "owner/"]), Reply::ok());
    assert_eq!(one.ask(&["CORE.GET", "owner/7"]), Reply::Nil);
    assert_eq!(one.ask(&["CORE.SET", "owner/7", "a", "IF", "0"]), Reply::Int(1));
    let conflict = two.ask(&["CORE.SET", "owner/7", "b", "IF", "0"]);
    assert_eq!(conflict.error(), "CONFLICT the key has version 1, not 0; read it again and retry");
    assert_eq!(two.ask(&["CORE.SET", "other", "x"]), Reply::Int(2));
    assert_eq!(two.ask(&["CORE.SET", "owner/7", "b", "IF", "1"]), Reply::Int(3));
    let stored = |value: &str, version: i64| {
        Reply::Array(vec![Reply::bulk("value"), Reply::bulk(value), Reply::bulk("version"), Reply::Int(version)])
    };
    assert_eq!(one.ask(&["CORE.GET", "owner/7"]), stored("b", 3));
    for version in [1, 3] {
        let Reply::Push(items) = watching.receive() else { panic!("no push") };
        assert_eq!(items[..3], [Reply::bulk("core-watch"), Reply::bulk("owner/7"), Reply::Int(version)]);
    }
    // The keys survive a crash of all nodes.
    cluster.kill_together(&[1, 2, 3]);
    (1..=3).for_each(|id| cluster.node_mut(id).start());
    let mut one = cluster.connect(1);
    until("the core answers", || (one.ask(&["CORE.GET", "owner/7"]) == stored("b", 3)).then_some(()));
    assert!(one.ask(&["CORE.SET", "", "x"]).is_error("ERR"));
    assert!(one.ask(&["CORE.SET", "k", "x", "IF", "y"]).is_error("ERR"));
    // Clients cannot change reserved keys.
    for request in [&["CORE.SET", "quorate:sink", "x"][..], &["CORE.DEL", "quorate:sink"]] {
        assert!(one.ask(request).error().contains("is reserved"), "{request:?}");
    }
    assert!(one.ask(&["CORE.DEL", "owner/7", "IF", "1"]).is_error("CONFLICT"));
    assert_eq!(one.ask(&["CORE.DEL", "owner/7", "IF", "3"]), Reply::Int(1));
    assert_eq!(one.ask(&["CORE.DEL", "owner/7"]), Reply::Int(0));
    assert_eq!(one.ask(&["CORE.GET", "owner/7"]), Reply::Nil);
}
