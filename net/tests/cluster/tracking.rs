//! Client-side caching: `CLIENT TRACKING` and its invalidations.

mod own_writes;

use super::daemons::{Cluster, Shape, until};
use super::operator::wait_for_reply;
use super::resp::{Reply, Resp};

/// Connects with RESP3 and turns tracking on with these options.
pub(crate) fn tracker(cluster: &Cluster, node: u16, tracking: &[&str]) -> Resp {
    let mut tracker = cluster.connect(node);
    tracker.ask(&["HELLO", "3"]);
    assert_eq!(tracker.ask(&[&["CLIENT", "TRACKING", "ON"], tracking].concat()), Reply::ok());
    tracker
}

pub(crate) fn changed(keys: &[&str]) -> Reply {
    Reply::Push(vec![Reply::bulk("invalidate"), Reply::Array(keys.iter().map(|key| Reply::bulk(*key)).collect())])
}

#[test]
fn tracking_works_on_three_nodes() {
    let cluster =
        Cluster::start(&Shape::leader_and_followers().small_log().set_text("limits", "script_time", "500 ms"));
    a_reader_gets_one_invalidation_at_any_node(&cluster);
    noloop_spares_a_client_the_writes_of_its_scripts_and_no_others(&cluster);
    an_invalidation_never_overtakes_the_reply_that_it_invalidates(&cluster);
    a_blocked_client_gets_invalidations(&cluster);
    a_second_read_does_not_cancel_the_invalidation_of_the_first(&cluster);
    reads_in_flight_when_tracking_ends_do_not_affect_its_restart(&cluster);
    reply_skip_and_caching_apply_to_a_request_that_waits(&cluster);
    no_invalidation_comes_after_tracking_ends(&cluster);
    // Last, because it flushes.
    broadcast_mode_invalidates_unread_keys_of_its_prefix(&cluster);
}

/// Keys and clients are on different CPUs of a node.
#[test]
fn invalidations_cross_cpus() {
    a_reader_gets_one_invalidation_at_any_node(&Cluster::start(&Shape::three().small_log().cpus(&[2, 1, 2])));
}

fn a_reader_gets_one_invalidation_at_any_node(cluster: &Cluster) {
    let mut writer = cluster.connect(1);
    let mut trackers = [1, 2, 3].map(|node| tracker(cluster, node, &[]));
    for key in ["a", "b", "c", "d", "e"] {
        assert_eq!(writer.ask(&["SET", key, "1"]), Reply::ok());
        for tracker in &mut trackers {
            assert_eq!(tracker.ask(&["GET", key]), Reply::bulk("1"));
        }
        assert_eq!(writer.ask(&["INCR", key]), Reply::Int(2));
        assert_eq!(writer.ask(&["INCR", key]), Reply::Int(3));
        for tracker in &mut trackers {
            assert_eq!(tracker.receive(), changed(&[key]));
            assert_eq!(tracker.ask(&["PING"]), Reply::Word("PONG".to_owned()), "only one invalidation");
        }
    }
    // A missing key is tracked too.
    for tracker in &mut trackers {
        assert_eq!(tracker.ask(&["GET", "none"]), Reply::Nil);
    }
    assert_eq!(writer.ask(&["SET", "none", "x", "PX", "100"]), Reply::ok());
    for tracker in &mut trackers {
        assert_eq!(tracker.receive(), changed(&["none"]));
        until("the key expires", || (tracker.ask(&["GET", "none"]) == Reply::Nil).then_some(()));
    }
}

const GET: &str = "return redis.call('GET', KEYS[1])";

/// Asserts that nothing was invalidated but what a final change to `last` invalidates.
fn assert_only_last_is_invalidated(tracker: &mut Resp, writer: &mut Resp, last: &str) {
    assert_eq!(writer.ask(&["SET", last, "changed"]), Reply::ok());
    assert_eq!(tracker.receive(), changed(&[last]));
}

/// One of the nodes leads the keys, and the others do not.
#[test]
fn the_keys_that_a_script_reads_are_tracked() {
    let shape = Shape::leader_and_followers().small_log().cpus(&[2, 1, 1]);
    let cluster = Cluster::start(&shape.set_text("limits", "script_time", "500 ms"));
    let mut writer = cluster.connect(1);
    let undeclared = "redis.call('SET', KEYS[1], 1) return redis.call('GET', ARGV[1])";
    let multi: &[&[&str]] = &[&["MULTI"], &["EVAL", GET, "2", "{t}read", "{t}other"], &["EXEC"]];
    let cases: [&[&[&str]]; 8] = [
        &[&["EVAL", GET, "2", "{t}read", "{t}other"]],
        &[&["EVAL_RO", GET, "2", "{t}read", "{t}other"]],
        &[&["EVAL", undeclared, "1", "{t}other", "{t}read"]],
        &[&["EVAL_RO", "return redis.call('GET', '{t}read')", "0"]],
        &[&["REQUEST.RUN", "{t}read", "DO", "EVAL", GET, "1", "{t}read"]],
        &[&["REQUEST.RUN", "{t}read", "ID", "NODE", "DO", "EVAL", undeclared, "1", "{t}other", "{t}read"]],
        multi,
        &[&["MULTI"], &["EVAL", "return 1", "1", "{t}other"], &["GET", "{t}read"], &["EXEC"]],
    ];
    for node in [1, 2, 3] {
        let (mut tracker, id) = (tracker(&cluster, node, &[]), node.to_string());
        for case in cases {
            assert_eq!(writer.ask(&["SET", "{t}read", "first"]), Reply::ok());
            let requests =
                case.iter().map(|words| words.iter().map(|it| if *it == "NODE" { &id[..] } else { *it }).collect());
            let last = tracker.pipeline(requests).pop().expect("each has a reply");
            let value = if let Reply::Array(replies) = &last { replies.last() } else { Some(&last) };
            assert_eq!(value, Some(&Reply::bulk("first")), "{case:?}");
            assert_eq!(writer.ask(&["SET", "{t}other", "changed"]), Reply::ok());
            assert_only_last_is_invalidated(&mut tracker, &mut writer, "{t}read");
        }
        let retry = ["REQUEST.RUN", "{t}read", "ID", &id, "DO", "EVAL", undeclared, "1", "{t}other", "{t}read"];
        assert_eq!(writer.ask(&retry), Reply::bulk("first"), "the stored reply has no report");
        let overwrite = "local old = redis.call('GET', KEYS[1]) redis.call('SET', KEYS[1], 2) return old";
        assert_eq!(tracker.ask(&["EVAL", overwrite, "1", "{t}read"]), Reply::bulk("changed"));
        assert_eq!(tracker.receive(), changed(&["{t}read"]));
    }
}

fn noloop_spares_a_client_the_writes_of_its_scripts_and_no_others(cluster: &Cluster) {
    let mut writer = cluster.connect(1);
    let increment = "redis.call('GET', KEYS[1]) return redis.call('INCR', KEYS[1])";
    for node in [1, 2, 3] {
        for (mode, options) in [&["NOLOOP"][..], &["NOLOOP", "BCAST"]].into_iter().enumerate() {
            let [own, last] = ["own", "last"].map(|name| format!("{{t}}{node}:{mode}:{name}"));
            let prefix = format!("{{t}}{node}:{mode}:");
            let prefix = ["PREFIX", &prefix];
            let mut tracker = tracker(cluster, node, &[options, &prefix[..2 * mode]].concat());
            assert_eq!([&own, &last].map(|key| tracker.ask(&["GET", key])), [Reply::Nil, Reply::Nil]);
            assert_eq!(tracker.ask(&["EVAL", increment, "1", &own]), Reply::Int(1));
            let replies =
                tracker.pipeline([vec!["MULTI"], vec!["EVAL", increment, "1", &own], vec!["EXEC"]].into_iter());
            assert_eq!(replies[2], Reply::Array(vec![Reply::Int(2)]));
            assert_only_last_is_invalidated(&mut tracker, &mut writer, &last);
            // A script that writes nothing is answered at the entry of another client.
            assert_eq!(writer.ask(&["SET", &own, "other"]), Reply::ok());
            tracker.send(&["EVAL", "return 1", "1", &own]);
            assert!([(); 2].map(|()| tracker.receive()).contains(&changed(&[&own])));
        }
    }
}

fn broadcast_mode_invalidates_unread_keys_of_its_prefix(cluster: &Cluster) {
    let mut writer = cluster.connect(3);
    let mut tracker = tracker(cluster, 1, &["BCAST", "PREFIX", "px:", "NOLOOP"]);
    for command in [["SET", "other", "1"], ["SET", "px:a", "1"]] {
        assert_eq!(writer.ask(&command), Reply::ok());
    }
    assert_eq!(tracker.receive(), changed(&["px:a"]));
    assert_eq!(writer.ask(&["FLUSHALL"]), Reply::ok());
    let everything = Reply::Push(vec![Reply::bulk("invalidate"), Reply::Nil]);
    assert_eq!(tracker.receive(), everything);
}

fn an_invalidation_never_overtakes_the_reply_that_it_invalidates(cluster: &Cluster) {
    let mut writer = cluster.connect(1);
    writer.ask(&["LEASE.GRANT", "busy", "A", "PX", "60000"]);
    for tracking in [&[][..], &["BCAST", "PREFIX", "k"]] {
        assert_eq!(writer.ask(&["SET", "k", "1"]), Reply::ok());
        let mut tracker = tracker(cluster, 2, tracking);
        if !tracking.is_empty() {
            // Skips invalidations of earlier writes, which this node may apply only now.
            assert_eq!(writer.ask(&["SET", "k:last", "1"]), Reply::ok());
            while !format!("{:?}", tracker.receive()).contains(&format!("{:?}", Reply::bulk("k:last"))) {}
        }
        // The reply to the read waits behind that of the blocked request.
        tracker.send(&["LEASE.GRANT", "busy", "B", "PX", "1000", "WAIT", "1000"]);
        tracker.send(&["GET", "k"]);
        assert_eq!(writer.ask(&["SET", "k", "2"]), Reply::ok());
        assert!(tracker.receive().is_error("LEASEHELD"));
        let read = tracker.receive();
        // A late read sees the new value. In broadcast mode the key is invalidated either way.
        if read == Reply::bulk("1") || !tracking.is_empty() {
            assert_eq!(tracker.receive(), changed(&["k"]));
        } else {
            assert_eq!(read, Reply::bulk("2"));
        }
        assert_eq!(tracker.ask(&["PING"]), Reply::Word("PONG".to_owned()));
    }
}

fn a_blocked_client_gets_invalidations(cluster: &Cluster) {
    let (mut writer, mut tracker) = (cluster.connect(1), tracker(cluster, 2, &[]));
    writer.ask(&["LEASE.GRANT", "held", "A", "PX", "60000"]);
    assert_eq!(writer.ask(&["SET", "waiting", "1"]), Reply::ok());
    assert_eq!(tracker.ask(&["GET", "waiting"]), Reply::bulk("1"));
    tracker.send(&["LEASE.GRANT", "held", "B", "PX", "1000", "WAIT", "60000"]);
    tracker.send(&["GET", "waiting"]);
    assert_eq!(writer.ask(&["SET", "waiting", "2"]), Reply::ok());
    assert_eq!(tracker.receive(), changed(&["waiting"]));
}

/// The first cached field is older than the second.
fn a_second_read_does_not_cancel_the_invalidation_of_the_first(cluster: &Cluster) {
    for node in [1, 2] {
        assert!(matches!(cluster.connect(node).ask(&["HSET", "h", "a", "0", "b", "0"]), Reply::Int(_)));
        for goal in 1..50 {
            let mut tracker = tracker(cluster, node, &[]);
            let before = Reply::bulk((goal - 1).to_string());
            assert_eq!(tracker.ask(&["HGET", "h", "a"]), before);
            tracker.send(&["HSET", "h", "a", &goal.to_string()]);
            tracker.send(&["HGET", "h", "b"]);
            let replies = [(); 3].map(|()| tracker.receive());
            assert!(replies.contains(&changed(&["h"])), "{replies:?}");
        }
    }
}

fn reads_in_flight_when_tracking_ends_do_not_affect_its_restart(cluster: &Cluster) {
    let (mut writer, mut other, mut tracker) = (cluster.connect(1), tracker(cluster, 2, &[]), tracker(cluster, 2, &[]));
    assert_eq!(writer.ask(&["SET", "restarted", "1"]), Reply::ok());
    // Another tracking client keeps the node's tracking table alive.
    assert_eq!(other.ask(&["GET", "restarted"]), Reply::bulk("1"));
    let read = vec!["GET", "restarted"];
    let switch = |to| vec!["CLIENT", "TRACKING", to];
    assert_eq!(tracker.pipeline([read.clone(), switch("OFF")].into_iter()), [Reply::bulk("1"), Reply::ok()]);
    assert_eq!(tracker.pipeline([switch("ON"), read].into_iter()), [Reply::ok(), Reply::bulk("1")]);
    assert_eq!(writer.ask(&["SET", "restarted", "2"]), Reply::ok());
    assert_eq!(tracker.receive(), changed(&["restarted"]));
}

/// A request that has to wait is handled a second time.
fn reply_skip_and_caching_apply_to_a_request_that_waits(cluster: &Cluster) {
    let (mut writer, mut tracker) = (cluster.connect(1), tracker(cluster, 2, &["OPTIN"]));
    assert_eq!(writer.ask(&["SET", "optin", "1"]), Reply::ok());
    // The write waits for the read before it.
    for request in [&["GET", "optin"][..], &["CLIENT", "REPLY", "SKIP"], &["SET", "other", "1"], &["GET", "other"]] {
        tracker.send(request);
    }
    assert_eq!([(); 2].map(|()| tracker.receive()), [Reply::bulk("1"), Reply::bulk("1")]);
    // The node answers these by itself.
    for request in [&["PUBLISH", "channel", "x"][..], &["INFO"], &["CLUSTER", "MYID"]] {
        tracker.send(&["CLIENT", "REPLY", "SKIP"]);
        tracker.send(request);
        assert_eq!(tracker.ask(&["GET", "optin"]), Reply::bulk("1"), "{request:?}");
    }
    assert_eq!(cluster.connect(2).ask(&["CLIENT", "PAUSE", "200", "ALL"]), Reply::ok());
    tracker.send(&["CLIENT", "CACHING", "YES"]);
    tracker.send(&["GET", "optin"]);
    assert_eq!([(); 2].map(|()| tracker.receive()), [Reply::ok(), Reply::bulk("1")]);
    assert_eq!(writer.ask(&["SET", "optin", "2"]), Reply::ok());
    assert_eq!(tracker.receive(), changed(&["optin"]));
}

#[test]
fn keys_are_invalidated_when_the_leader_loses_its_quorum() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().small_log());
    let mut broadcast = tracker(&cluster, 1, &["BCAST", "PREFIX", "unwritten:"]);
    let mut tracker = tracker(&cluster, 1, &[]);
    assert_eq!(tracker.ask(&["SET", "k", "1"]), Reply::ok());
    assert_eq!(tracker.ask(&["GET", "k"]), Reply::bulk("1"));
    // Node 1 cannot tell whether they have elected another leader.
    cluster.kill_together(&[2, 3]);
    assert_eq!(tracker.receive(), changed(&["k"]));
    assert_eq!(broadcast.receive(), Reply::Push(vec![Reply::bulk("invalidate"), Reply::Nil]));
}

fn no_invalidation_comes_after_tracking_ends(cluster: &Cluster) {
    let mut writer = cluster.connect(1);
    let mut other = tracker(cluster, 2, &[]);
    let ends: [&[&str]; 3] = [&["CLIENT", "TRACKING", "OFF"], &["HELLO", "2"], &["RESET"]];
    for end in ends {
        assert_eq!(writer.ask(&["SET", "untracked", "1"]), Reply::ok());
        let mut tracker = tracker(cluster, 2, &[]);
        for reader in [&mut tracker, &mut other] {
            assert_eq!(reader.ask(&["GET", "untracked"]), Reply::bulk("1"));
        }
        assert!(!tracker.ask(end).is_error("ERR"));
        assert_eq!(writer.ask(&["SET", "untracked", "2"]), Reply::ok());
        assert_eq!(other.receive(), changed(&["untracked"]));
        assert_eq!(tracker.ask(&["GET", "untracked"]), Reply::bulk("2"), "{end:?}");
    }
}

/// A key is invalidated when its leader is lost, and tracked again under the next one.
#[test]
fn keys_are_invalidated_when_their_leader_is_lost() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().small_log().suspicion("2 s"));
    let (mut writer, mut tracker) = (cluster.connect(2), tracker(&cluster, 3, &[]));
    assert_eq!(writer.ask(&["SET", "k", "1"]), Reply::ok());
    assert_eq!(tracker.ask(&["GET", "k"]), Reply::bulk("1"));
    // A takeover that ends before the connection does leaves no gap, and invalidates nothing.
    cluster.node(2).pause();
    cluster.node_mut(1).kill();
    assert_eq!(tracker.receive(), changed(&["k"]));
    cluster.node(2).resume();
    wait_for_reply(&mut writer, "SET k 2", &Reply::ok());
    assert_eq!(tracker.ask(&["GET", "k"]), Reply::bulk("2"));
    assert_eq!(writer.ask(&["SET", "k", "3"]), Reply::ok());
    assert_eq!(tracker.receive(), changed(&["k"]));
}

/// Nothing is written, so only eviction invalidates a key. These keys take a quarter of the table's limit without `resident_max`.
#[test]
fn tracked_keys_are_evicted_before_they_fill_the_node() {
    let shape = Shape::one().set_text("node", "memory_max", "16 MiB").set_text("node", "log_memory", "16 MiB");
    let cluster = Cluster::start(&shape.set_text("node", "resident_max", "128 MiB"));
    let mut reader = tracker(&cluster, 1, &[]);
    let is_evicted = (0..100).any(|batch| {
        let keys: Vec<String> = (0..1_000).map(|number| format!("{batch:050}:{number}")).collect();
        let replies = reader.pipeline(keys.iter().map(|key| vec!["GET", key.as_str()]));
        replies.iter().any(|reply| matches!(reply, Reply::Push(_)))
    });
    assert!(is_evicted);
    drop(reader);
    wait_for_reply(&mut cluster.connect(1), "SET k v", &Reply::ok());
}
