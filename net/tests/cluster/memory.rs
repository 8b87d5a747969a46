//! The resident memory of every replica stays within the bounds of the manual, and a full node says so.

use nix::sys::signal::Signal;

use crate::admin::scrape;
use crate::daemons::{Cluster, Shape, until};
use crate::membership::verb;
use crate::operator::{wait_for_log, wait_for_reply};
use crate::resp::{Reply, Resp, push_request};

const MIB: u64 = 1 << 20;
const RESIDENT_MAX: u64 = 256 * MIB;
const LOG: u64 = 16 * MIB;
/// The ring and the two batches of the write-ahead log.
const WAL: u64 = LOG / 2;
/// The default that follows from those.
const MEMORY_MAX: u64 = (RESIDENT_MAX - LOG / 4 * 5 - WAL - 64 * MIB) / 4 * 3;

#[test]
fn a_full_follower_stops_writes_and_says_so() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers());
    let mut client = cluster.connect(1);
    assert_eq!(client.ask(&["SET", "old", "1"]), Reply::ok());
    cluster.node_mut(3).kill();
    // Less than any process takes.
    cluster.node_mut(3).start_with(&["--set", "node.resident_max=1MiB"]);
    let refusal = until("the leader refuses", || Some(client.ask(&["SET", "k", "v"])).filter(|it| it.is_error("OOM")));
    assert!(refusal.error().contains("node.resident_max"), "{refusal:?}");
    assert_eq!(client.ask(&["DEL", "old"]), Reply::Int(1));
    let is_full = |node| scrape(&cluster.admin(node))["quorate_memory_full"] == 1.0;
    until("only node 3 is full", || ([1, 2, 3].map(is_full) == [false, false, true]).then_some(()));
    until("it says so", || {
        cluster
            .try_status(3)?
            .nodes
            .into_iter()
            .filter_map(|node| node.note)
            .find(|note| note.contains("memory is full"))
    });
    cluster.node_mut(3).kill();
    until("a dead node blocks no write", || (client.ask(&["SET", "k", "v"]) == Reply::ok()).then_some(()));
}

#[test]
fn workers_that_trim_drain_a_node_at_its_resident_limit() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers());
    let mut client = cluster.connect(1);
    for job in 1..=5 {
        for line in
            [format!("RPUSH {{q}}l {job}"), format!("ZADD {{q}}z {job} {job}"), format!("XADD {{q}}s {job} f v")]
        {
            assert!(!matches!(client.ask_line(&line), Reply::Error(_)));
        }
    }
    cluster.node_mut(3).kill();
    cluster.node_mut(3).start_with(&["--set", "node.resident_max=1MiB"]);
    cluster.wait_for_member(1, 3);
    until("the leader refuses", || client.ask(&["SET", "k", "v"]).is_error("OOM").then_some(()));
    for (calls, is_served) in [
        ("call('LRANGE', '{q}l', 0, 0) call('LTRIM', '{q}l', 1, -1) call('SET', '{q}lock1', 'me')", true),
        ("call('RPUSH', '{q}active', call('LINDEX', '{q}l', 0)) call('LTRIM', '{q}l', 1, -1)", true),
        ("call('ZREMRANGEBYSCORE', '{q}z', 0, 1) call('SET', '{q}lock2', 'me')", true),
        ("call('XTRIM', '{q}s', 'MINID', 2) call('HSET', '{q}done', 'last', 1)", true),
        ("call('LRANGE', '{q}l', 0, 0) call('RPUSH', '{q}l', 'new')", false),
    ] {
        let reply = client.ask(&["EVAL", &format!("local call = redis.call {calls} return 1"), "1", "{q}l"]);
        assert!(if is_served { reply == Reply::Int(1) } else { reply.is_error("OOM") }, "{calls}: {reply:?}");
    }
    for line in ["MULTI", "LTRIM {q}l 1 -1", "INCR {q}count"] {
        client.ask_line(line);
    }
    assert_eq!(client.ask_line("EXEC"), Reply::Array(vec![Reply::ok(), Reply::Int(1)]));
    assert_eq!(client.ask_line("LLEN {q}l"), Reply::Int(2));
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn a_full_node_hands_its_groups_to_another() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().core(&[1, 2, 3]).joiners(1));
    let mut client = cluster.connect(1);
    assert_eq!(client.ask(&["SET", "old", "1"]), Reply::ok());
    cluster.node_mut(4).start_with(&[]);
    until("node 4 has joined", || (cluster.try_status(1)?.nodes.len() == 4).then_some(()));
    cluster.node_mut(3).kill();
    cluster.node_mut(3).start_with(&["--set", "node.resident_max=1MiB"]);
    cluster.wait_for_member(1, 3);
    until("the leader refuses", || client.ask(&["SET", "k", "v"]).is_error("OOM").then_some(()));
    until("node 3 is drained", || (verb(&cluster, &["drain", "3", "--wait"], 1).0 == 0).then_some(()));
    until("the group takes writes", || (client.ask(&["SET", "k", "v"]) == Reply::ok()).then_some(()));
    until("node 4 has replaced node 3", || {
        let mut members = cluster.try_status(1)?.groups.first()?.members.clone();
        members.sort_unstable();
        (members == [1, 2, 4]).then_some(())
    });
    wait_for_reply(&mut cluster.connect(4), "GET old", &Reply::bulk("1"));
}

fn limited_cache() -> Cluster {
    let shape = Shape::one().set_text("node", "memory_max", "64 MiB").set_text("node", "log_memory", "16 MiB");
    Cluster::start(&shape.set_text("node", "resident_max", "256 MiB").set("eviction", "keys", "['*']"))
}

#[test]
fn stalled_subscribers_are_closed_before_a_key_is_evicted() {
    let (cluster, value) = (limited_cache(), "x".repeat(100_000));
    let mut client = cluster.connect(1);
    (0..200).for_each(|key| assert_eq!(client.ask(&["SET", &format!("key:{key}"), &value]), Reply::ok()));
    let mut subscribers = [1; 13].map(|node| cluster.connect(node));
    for subscriber in &mut subscribers {
        subscriber.ask(&["SUBSCRIBE", "news"]);
    }
    let message = Reply::Array(Vec::from(["message", "news", value.as_str()].map(Reply::bulk)));
    for _ in 0..250 {
        client.ask(&["PUBLISH", "news", &value]);
        assert!(subscribers[0].receive() == message, "the one that reads misses nothing");
    }
    assert_eq!(client.ask(&["SET", "last", "1"]), Reply::ok());
    assert_eq!(client.ask(&["DBSIZE"]), Reply::Int(201));
    wait_for_log(&cluster, 1, "disconnected the clients with the largest buffers");
}

#[test]
fn a_script_gets_a_share_of_the_free_memory() {
    let cluster = limited_cache();
    let mut client = cluster.connect(1);
    let script = "local t = {} for i = 1, tonumber(ARGV[1]) do t[i] = string.rep('x', 1e6 + i) end return #t";
    // An eighth of 13/16 of the limit is 26 MiB.
    let reply = client.ask(&["EVAL", script, "1", "k", "40"]);
    assert!(reply.is_error("OOM") && reply.error().contains("node.resident_max"), "{reply:?}");
    assert_eq!(client.ask(&["EVAL", script, "1", "k", "1"]), Reply::Int(1));
}

#[test]
fn abandoned_transactions_count_as_buffers() {
    let (cluster, value) = (limited_cache(), "x".repeat(500_000));
    let mut requests = b"MULTI\r\n".to_vec();
    (0..16).for_each(|_| push_request(&mut requests, &["SET", "k", value.as_str()]));
    let mut clients = [1; 4].map(|node| cluster.connect(node));
    // One may be closed while it sends.
    clients.iter_mut().for_each(|client| _ = client.try_send_bytes(&requests));
    wait_for_log(&cluster, 1, "disconnected the clients with the largest buffers");
    assert_eq!(cluster.connect(1).ask(&["GET", "k"]), Reply::Nil);
}

#[test]
#[ignore = "fills three nodes"]
fn a_nearly_full_node_restarts_without_an_error_or_an_eviction() {
    /// With values of 10 kB, 85% of the default `memory_max`.
    const KEY_COUNT: i64 = 10_000;
    let shape = Shape::leader_and_followers().in_memory().patient().set_text("node", "log_memory", "32 MiB");
    let shape = shape.set_text("node", "resident_max", &format!("{RESIDENT_MAX} B")).set("eviction", "keys", "['*']");
    let (mut cluster, value) = (Cluster::start(&shape), "x".repeat(10_000));
    let mut client = cluster.connect(1);
    let mut set = |key: i64| assert_eq!(client.ask(&["SET", &format!("key:{key}"), &value]), Reply::ok());
    (0..KEY_COUNT).for_each(&mut set);
    cluster.node(3).signal(Signal::SIGTERM);
    assert!(cluster.node_mut(3).end().success());
    // More than the log.
    (0..4_000).for_each(|number| set(number % 100));
    cluster.node_mut(3).start();
    (0..4_000).for_each(|number| set(number % 100));
    cluster.wait_for_member(1, 3);
    cluster.assert_equal(&[1, 2, 3]);
    assert_eq!(client.ask(&["DBSIZE"]), Reply::Int(KEY_COUNT));
    let peak = cluster.node(3).memory_bytes("VmHWM") - cluster.node(3).memory_bytes("RssFile");
    assert!(peak <= RESIDENT_MAX / 8 * 7, "{peak} bytes");
}

/// The requests together exceed the limit of the node that they are sent to, which passes most on to other threads and nodes.
#[test]
fn large_writes_that_are_all_refused_stay_below_the_resident_limit() {
    let shape = Shape::three().cpus(&[4, 4, 4]).partitions(12).patient().set_text("node", "memory_max", "32 MiB");
    let cluster = Cluster::start(&shape.set_text("node", "resident_max", &format!("{RESIDENT_MAX} B")));
    let value = "x".repeat(1_000_000);
    let requests = ["a", "b", "c", "d"].map(|tag| {
        let keys: Vec<String> = (0..14).map(|key| format!("{{{tag}}}{key}")).collect();
        let (mut words, mut request) = (vec!["MSET"], Vec::new());
        words.extend(keys.iter().flat_map(|key| [key.as_str(), value.as_str()]));
        push_request(&mut request, &words);
        request
    });
    std::thread::scope(|scope| {
        for request in requests.iter().cycle().take(24) {
            let mut client = cluster.connect(1);
            scope.spawn(move || {
                client.send_bytes(request);
                let reply = client.receive();
                assert!(reply.is_error("OOM") || reply.is_error("OVERLOAD"), "{reply:?}");
            });
        }
        assert_eq!(cluster.connect(1).ask(&["GET", "{a}0"]), Reply::Nil);
    });
    for node in 1..=3 {
        let daemon = cluster.node(node);
        let peak = daemon.memory_bytes("VmHWM") - daemon.memory_bytes("RssFile");
        assert!(peak <= RESIDENT_MAX, "node {node} has taken {peak} bytes");
    }
}

/// Three nodes that are limited as in a container.
struct Limited {
    cluster: Cluster,
    client: Resp,
    key_count: usize,
}

impl Limited {
    fn start() -> Self {
        let shape = Shape::three().partitions(4).set_text("node", "log_memory", &format!("{LOG} B"));
        let cluster = Cluster::start(&shape.set_text("node", "resident_max", &format!("{RESIDENT_MAX} B")));
        Self { client: cluster.connect(1), cluster, key_count: 0 }
    }

    fn used(&self, node: u16) -> u64 {
        self.cluster.status(node).sum(|group| group.bytes)
    }

    /// Sends commands, each with a key after its name, for all these keys. Returns whether one was refused with `OOM`.
    fn send(&mut self, keys: impl Iterator<Item = usize>, commands: &[&[&str]]) -> bool {
        let keys: Vec<String> = keys.map(|key| format!("key:{key}")).collect();
        let mut requests = Vec::new();
        for key in &keys {
            requests.extend(commands.iter().map(|words| [&words[..1], &[key.as_str()][..], &words[1..]].concat()));
        }
        let replies = self.client.pipeline(requests.into_iter());
        let is_expected = |it: &Reply| !matches!(it, Reply::Error(_)) || it.is_error("OOM") || it.is_error("OVERLOAD");
        assert_eq!(replies.iter().find(|reply| !is_expected(reply)), None);
        replies.iter().any(|reply| reply.is_error("OOM"))
    }

    /// Writes new keys until they are refused, which must not last while a quarter of `memory_max` is free.
    fn fill(&mut self, commands: &[&[&str]]) {
        until("the nodes are full", || {
            loop {
                self.key_count += 100;
                if self.send(self.key_count - 100..self.key_count, commands) {
                    return (self.used(1) > MEMORY_MAX / 4 * 3).then_some(());
                }
                assert!(self.key_count < 1_000_000, "no write is refused");
            }
        });
    }

    /// Waits until the formula of the manual holds at every node. No node may ever have exceeded its limit.
    fn assert_within_bounds(&self, load: &str, connections: u64) {
        for node in 1..=3 {
            let (used, resident, bound) = until(load, || {
                let (used, resident) = (self.used(node), self.cluster.node(node).memory_bytes("RssAnon"));
                let bound = used * 3 / 2 + LOG / 4 * 5 + 64 * MIB + connections * (16 << 10);
                (resident <= bound).then_some((used, resident, bound))
            });
            let daemon = self.cluster.node(node);
            let peak = daemon.memory_bytes("VmHWM") - daemon.memory_bytes("RssFile");
            let [used_mib, resident_mib, bound_mib, peak_mib] = [used, resident, bound, peak].map(|bytes| bytes / MIB);
            println!(
                "{load}, node {node}: {used_mib} MiB counted, {resident_mib} resident of {bound_mib}, peak {peak_mib}"
            );
            assert!(peak <= RESIDENT_MAX, "{load}: node {node} has taken {peak} bytes");
        }
    }
}

#[test]
#[ignore = "fills three nodes"]
fn appends_stay_within_the_formula() {
    let mut nodes = Limited::start();
    nodes.fill(&[&["SET", &"x".repeat(4000)], &["APPEND", "y"]]);
    nodes.assert_within_bounds("appends", 0);
}

#[test]
#[ignore = "fills three nodes"]
fn churn_of_sizes_stays_within_the_formula() {
    let (mut nodes, mut first) = (Limited::start(), 0);
    for len in [900, 6000, 20_000] {
        nodes.fill(&[&["SET", &"x".repeat(len)]]);
        nodes.assert_within_bounds(&format!("values of {len} bytes"), 0);
        let keys = std::mem::replace(&mut first, nodes.key_count)..nodes.key_count;
        assert!(!nodes.send(keys.filter(|key| key % 10 > 0), &[&["DEL"]]), "a delete was refused");
        nodes.assert_within_bounds("nine of ten deleted", 0);
    }
}

#[test]
#[ignore = "fills three nodes"]
fn trimmed_lists_stay_within_the_formula() {
    let (mut nodes, element) = (Limited::start(), "x".repeat(200));
    let push: Vec<&str> = ["RPUSH"].into_iter().chain([element.as_str(); 100]).collect();
    nodes.fill(&[&push]);
    assert!(!nodes.send(0..nodes.key_count, &[&["LTRIM", "0", "9"]]), "a trim was refused");
    nodes.assert_within_bounds("trimmed lists", 0);
    nodes.fill(&[&["SET", &"x".repeat(20_000)]]);
    nodes.assert_within_bounds("filled again", 0);
}

#[test]
#[ignore = "writes 200 MB"]
fn idle_connections_stay_within_the_formula() {
    let (nodes, value) = (Limited::start(), "x".repeat(500_000));
    let mut clients: Vec<Resp> = (0..400).map(|_| nodes.cluster.connect(1)).collect();
    for client in &mut clients {
        until("the write fits", || (client.ask(&["SET", "k", &value]) == Reply::ok()).then_some(()));
        assert_eq!(client.ask(&["GET", "k"]), Reply::bulk(&value));
    }
    nodes.assert_within_bounds("idle connections", 400);
    assert!(clients.iter_mut().all(|client| client.ask(&["STRLEN", "k"]) == Reply::Int(500_000)));
}
