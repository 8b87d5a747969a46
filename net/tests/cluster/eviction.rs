//! Eviction: cached keys make room, and all others stay.

mod unnamed;

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use nix::sys::signal::Signal;

use super::daemons::{Cluster, Shape, until};
use super::redis_tools::info;
use super::resp::{Reply, Resp};
use super::sink::with_sink;

const ALL: [u16; 3] = [1, 2, 3];
const MEMORY_BYTES: usize = 4 << 20;
/// About 3,500 such values fit.
const VALUE_BYTES: usize = 1_000;

fn caching(shape: Shape) -> Shape {
    shape.set_text("node", "memory_max", "4 MiB").set("eviction", "keys", r#"["cache:*"]"#)
}

fn names(prefix: &str, numbers: Range<u32>) -> Vec<String> {
    numbers.map(|number| format!("{prefix}{number}")).collect()
}

fn try_fill(resp: &mut Resp, keys: &[String]) -> Vec<Reply> {
    let value = "v".repeat(VALUE_BYTES);
    resp.pipeline(keys.iter().map(|key| vec!["SET", key, &value]))
}

/// A node that stalls for a second refuses the writes that wait for room, so those get one more try.
fn fill(resp: &mut Resp, keys: &[String]) {
    let replies = keys.iter().zip(try_fill(resp, keys));
    let left: Vec<String> = replies.filter(|(_, reply)| *reply != Reply::ok()).map(|(key, _)| key.clone()).collect();
    assert_eq!(try_fill(resp, &left).into_iter().find(|reply| *reply != Reply::ok()), None);
}

/// Reads keys, and returns how many exist.
fn count_hits(resp: &mut Resp, keys: &[String]) -> usize {
    let replies = resp.pipeline(keys.iter().map(|key| vec!["GET", key]));
    replies.iter().filter(|reply| matches!(reply, Reply::Bulk(_))).count()
}

fn number(resp: &mut Resp, field: &str) -> usize {
    info(resp, field).parse().expect("a number")
}

/// For a test of which keys are evicted, or how many: with one partition, one leader chooses among all keys.
fn one_cache() -> Shape {
    caching(Shape::three().partitions(1))
}

#[test]
fn a_cache_makes_room_beside_a_lock_and_a_queue_through_a_failover_and_a_restart() {
    let mut cluster = Cluster::start(&caching(Shape::leader_and_followers()));
    let resp = &mut cluster.connect(2);
    assert_eq!(resp.ask(&["SET", "lock", "owner", "NX", "EX", "100000"]), Reply::ok());
    assert_eq!(resp.ask(&["RPUSH", "queue", "a", "b"]), Reply::Int(2));
    assert_eq!(resp.ask(&["SET", "cache:leased", "1"]), Reply::ok());
    let lease = resp.ask(&["LEASE.GRANT", "cache:leased", "owner", "PX", "600000"]);
    assert!(!matches!(lease, Reply::Error(_)), "{lease:?}");
    fill(resp, &names("cache:", 0..10_000));
    cluster.node_mut(1).kill();
    until("another node leads", || (resp.ask(&["SET", "probe", "1"]) == Reply::ok()).then_some(()));
    fill(resp, &names("cache:", 10_000..20_000));
    cluster.node_mut(1).start();
    cluster.wait_for_member(cluster.status(2).groups[0].leader, 1);
    fill(resp, &names("cache:", 20_000..30_000));
    for node in ALL {
        let resp = &mut cluster.connect(node);
        until("there is room again", || (number(resp, "used_memory") <= MEMORY_BYTES / 32 * 31).then_some(()));
        until("it has evicted", || (number(resp, "evicted_keys") > 5_000).then_some(()));
        assert!(matches!(resp.ask(&["DBSIZE"]), Reply::Int(2_000..4_000)), "the cache stays nearly full");
        assert_eq!(resp.ask(&["GET", "lock"]), Reply::bulk("owner"));
        assert_eq!(resp.ask(&["LLEN", "queue"]), Reply::Int(2));
        assert_eq!(resp.ask(&["GET", "cache:leased"]), Reply::bulk("1"));
        assert_eq!(info(resp, "maxmemory_policy"), "noeviction");
    }
    cluster.assert_equal(&ALL);
}

#[test]
fn catching_up_after_a_clean_restart_stays_within_the_limit_and_evicts_nothing() {
    let mut cluster = Cluster::start(&caching(Shape::leader_and_followers().small_log().patient()));
    let (resp, cached) = (&mut cluster.connect(1), names("cache:", 0..2_800));
    // A group may have an eighth of the log uncommitted.
    cached.chunks(400).for_each(|keys| fill(resp, keys));
    cluster.assert_equal(&ALL);
    cluster.node(3).signal(Signal::SIGTERM);
    assert!(cluster.node_mut(3).end().success());
    // Twice the log, in batches that reserve little memory.
    (0..80).for_each(|_| fill(resp, &cached[..100]));
    cluster.node_mut(3).start();
    cluster.wait_for_member(1, 3);
    cluster.assert_equal(&ALL);
    assert_eq!(count_hits(resp, &cached), cached.len());
    let peak = number(&mut cluster.connect(3), "used_memory_peak");
    assert!(peak <= MEMORY_BYTES, "{peak} bytes");
}

#[test]
fn other_keys_displace_the_cache_and_then_get_oom() {
    let cluster = Cluster::start(&caching(Shape::three().partitions(4)));
    let (resp, cached) = (&mut cluster.connect(1), names("cache:", 0..3_000));
    fill(resp, &cached);
    fill(resp, &names("kept:", 0..3_000));
    let (more, mut accepted) = (names("kept:", 3_000..5_000), BTreeSet::new());
    until("the cache is empty", || {
        let replies = try_fill(resp, &more);
        assert!(replies.iter().all(|reply| *reply == Reply::ok() || reply.is_error("OOM")));
        accepted.extend((0..replies.len()).filter(|at| replies[*at] == Reply::ok()));
        (count_hits(resp, &cached) == 0).then_some(())
    });
    let stored = 3_000 + accepted.len();
    assert!(stored < 4_000, "{stored} values exceed the limit");
    assert_eq!(count_hits(resp, &names("kept:", 0..5_000)), stored);
}

#[test]
fn keys_that_are_read_at_a_follower_outlast_a_scan() {
    // The follower must answer the reads itself, also on a busy machine.
    let cluster = Cluster::start(&caching(Shape::three().fixed_lease("500 ms").partitions(4).cpus(&[1, 2, 1])));
    let (writer, reader, hot) = (&mut cluster.connect(1), &mut cluster.connect(2), names("cache:hot", 0..200));
    assert_eq!(reader.ask(&["READONLY"]), Reply::ok());
    fill(writer, &hot);
    let mut hits = 0;
    for step in 0..10 {
        (0..4).for_each(|_| hits = count_hits(reader, &hot));
        let scanned = names("cache:scan", step * 1_000..(step + 1) * 1_000);
        count_hits(writer, &scanned);
        fill(writer, &scanned);
    }
    // They are the oldest, so without their counts none would be left. A stalled machine may cost a few.
    assert!(hits >= 150, "{hits} of 200 popular keys are left");
}

#[test]
fn a_follower_with_less_memory_has_the_leader_evict() {
    let mut cluster = Cluster::start(&caching(Shape::leader_and_followers()).set_text("node", "memory_max", "64 MiB"));
    cluster.node_mut(3).kill();
    cluster.node_mut(3).start_with(&["--set", "node.memory_max=4 MiB"]);
    cluster.wait_for_member(1, 3);
    fill(&mut cluster.connect(1), &names("cache:", 0..8_000));
    let resp = &mut cluster.connect(1);
    until("the cache fits the follower", || matches!(resp.ask(&["DBSIZE"]), Reply::Int(..4_000)).then_some(()));
    assert!(matches!(resp.ask(&["DBSIZE"]), Reply::Int(2_000..)), "the cache stays nearly full");
}

#[test]
fn an_eviction_is_notified_and_aborts_a_watch() {
    let cluster = Cluster::start(&one_cache());
    let [mut writer, mut watcher, mut subscriber] = ALL.map(|node| cluster.connect(node));
    subscriber.ask(&["SUBSCRIBE", "__keyevent@0__:evicted"]);
    fill(&mut writer, &names("cache:", 0..1));
    assert_eq!(watcher.ask(&["WATCH", "cache:0"]), Reply::ok());
    try_fill(&mut writer, &names("kept:", 0..4_000));
    let message = ["message", "__keyevent@0__:evicted", "cache:0"].map(Reply::bulk);
    assert_eq!(subscriber.receive(), Reply::Array(message.into()));
    assert_eq!(watcher.ask(&["MULTI"]), Reply::ok());
    watcher.ask(&["DEL", "cache:0"]);
    assert_eq!(watcher.ask(&["EXEC"]), Reply::Nil);
}

#[test]
fn a_key_that_a_database_mirrors_stays() {
    let cluster = Cluster::start(&caching(with_sink(Shape::one(), "redb")).set("sink", "keys", r#"["cache:row*"]"#));
    // They are the oldest, and are never read.
    let (resp, rows) = (&mut cluster.connect(1), names("cache:row", 0..100));
    fill(resp, &rows);
    fill(resp, &names("cache:", 0..10_000));
    assert_eq!(count_hits(resp, &rows), rows.len());
}

#[test]
fn one_database_is_a_cache_beside_another_of_its_group() {
    // Both databases must be in one group.
    let cluster =
        Cluster::start(&caching(Shape::three().partitions(1).standalone()).set("eviction", "keys", r#"["{db1}*"]"#));
    let [mut kept, mut cache, mut subscriber] =
        ALL.map(|node| until("the node listens", || Resp::try_connect(&cluster.standalone(node))));
    assert_eq!(cache.ask(&["SELECT", "1"]), Reply::ok());
    subscriber.ask(&["SUBSCRIBE", "__keyevent@1__:evicted"]);
    // Both slots are crowded.
    let keys = names("key", 0..10_000);
    fill(&mut kept, &keys[..1_500]);
    fill(&mut cache, &keys);
    assert_eq!(count_hits(&mut kept, &keys[..1_500]), 1_500);
    assert!(matches!(cache.ask(&["DBSIZE"]), Reply::Int(1_000..2_500)), "the cache has the rest");
    let Reply::Array(message) = subscriber.receive() else { panic!("a message is an array") };
    assert!(keys.iter().any(|key| message[2] == Reply::bulk(key)), "{message:?}");
}

#[test]
fn writes_of_another_partition_wait_for_a_long_script_in_a_full_cache() {
    let shape = caching(Shape::three().partitions(2)).set_text("limits", "script_time", "60 s");
    let cluster = Cluster::start(&shape.set_text("limits", "request_timeout", "120 s"));
    let [mut killer, mut busy, mut writer] = ALL.map(|node| cluster.connect(node));
    // The slots of `a` and `b` are 15495 and 3300.
    fill(&mut busy, &names("cache:{a}", 0..5_000));
    busy.send(&["EVAL", "while true do end", "1", "a"]);
    assert!(busy.is_silent(Duration::from_millis(500)));
    // It exceeds the room that eviction keeps free.
    writer.send(&["SET", "b", &"v".repeat(MEMORY_BYTES / 16)]);
    assert!(busy.is_silent(Duration::from_secs(2)));
    until("the script is killed", || (killer.ask(&["SCRIPT", "KILL"]) == Reply::ok()).then_some(()));
    assert_eq!(writer.receive(), Reply::ok());
}

#[test]
fn keys_that_are_only_overwritten_outlast_pages_that_are_read_once() {
    let cluster = Cluster::start(&one_cache());
    let (resp, prices) = (&mut cluster.connect(2), names("cache:price", 0..200));
    let mut lost = 0;
    for step in 0..40 {
        let replies = resp.pipeline(prices.iter().map(|key| vec!["SET", key, "1", "GET"]));
        lost += replies.iter().filter(|reply| step > 0 && **reply == Reply::Nil).count();
        let pages = names("cache:page", step * 200..(step + 1) * 200);
        count_hits(resp, &pages);
        fill(resp, &pages);
    }
    // A stalled machine may cost a few.
    assert!(lost < 100, "prices were evicted {lost} times");
}

#[test]
fn new_keys_last_until_their_first_read() {
    let cluster = Cluster::start(&one_cache());
    let (resp, sessions) = (&mut cluster.connect(2), |step: u32| names("cache:", step * 50..(step + 1) * 50));
    let mut lost = 0;
    fill(resp, &names("cache:", 0..100));
    for step in 0..200 {
        fill(resp, &sessions(step + 2));
        let hits = [(); 3].map(|()| count_hits(resp, &sessions(step)));
        lost += 50 - hits[0];
    }
    assert!(lost < 300, "{lost} of 10,000 sessions were evicted unread");
}

#[test]
fn a_script_waits_for_all_the_room_that_it_needs_and_takes_effect_once() {
    const SCRIPT: &str =
        "for i = 1, 500 do redis.call('SET', 'cache:{a}' .. i, ARGV[1]) end return redis.call('INCR', 'a')";
    let cluster = Cluster::start(&one_cache());
    let (resp, value) = (&mut cluster.connect(2), "v".repeat(VALUE_BYTES));
    fill(resp, &names("cache:", 0..5_000));
    // As in `fill`, a stall may cost a try.
    let reply = (0..3).map(|_| resp.ask(&["EVAL", SCRIPT, "1", "a", &value])).find(|reply| !reply.is_error("OOM"));
    assert_eq!(reply, Some(Reply::Int(1)));
    cluster.assert_equal(&ALL);
}

#[test]
fn a_script_drains_a_queue_on_a_full_node_but_adds_no_job() {
    const TAKE: &str = "redis.call('RPOPLPUSH', 'q', '{q}active') return redis.call('SET', '{q}lock', ARGV[1])";
    const FINISH: &str = "redis.call('LPOP', '{q}active') return redis.call('SET', '{q}result', ARGV[1])";
    const ADD: &str = "redis.call('DEL', '{q}missing') return redis.call('LPUSH', 'q', ARGV[1])";
    let cluster = Cluster::start(&Shape::three().set_text("node", "memory_max", "4 MiB"));
    let (resp, value) = (&mut cluster.connect(2), "v".repeat(4 * VALUE_BYTES));
    assert_eq!(resp.ask(&["RPUSH", "q", "a", "b"]), Reply::Int(2));
    try_fill(resp, &names("{q}kept", 0..4_000));
    assert!((0..2_000).any(|number| resp.ask(&["SET", &format!("{{q}}{number}"), &value]).is_error("OOM")));
    assert!(resp.ask(&["EVAL", TAKE, "1", "q", &value.repeat(20)]).is_error("OOM"));
    for script in [TAKE, FINISH, TAKE, FINISH] {
        assert_eq!(resp.ask(&["EVAL", script, "1", "q", &value]), Reply::ok());
    }
    assert!(resp.ask(&["EVAL", ADD, "1", "q", &value]).is_error("OOM"));
    assert_eq!(resp.ask(&["EXISTS", "q", "{q}active"]), Reply::Int(0));
    cluster.assert_equal(&ALL);
}

#[test]
fn producers_that_trim_leave_room_for_the_workers() {
    const ADD: &str =
        "redis.call('LTRIM', '{q}log', 1, 0) redis.call('RPUSH', '{q}log', 1) redis.call('LPUSH', 'q', ARGV[1])";
    const TAKE: &str = "redis.call('RPOPLPUSH', 'q', '{q}active') return redis.call('SET', '{q}lock', ARGV[1])";
    let cluster = Cluster::start(&Shape::three().set_text("node", "memory_max", "4 MiB"));
    let (resp, job) = (&mut cluster.connect(2), "v".repeat(30 * VALUE_BYTES));
    assert!((0..400).any(|_| resp.ask(&["EVAL", ADD, "1", "q", &job]).is_error("OOM")));
    assert_eq!(resp.ask(&["EVAL", TAKE, "1", "q", &job]), Reply::ok());
}

#[test]
fn repeated_writes_to_one_key_evict_only_for_what_they_add() {
    const COUNT: &str = "for i = 1, 10000 do redis.call('HINCRBY', 'n', 'f', 1) end return 1";
    let cluster = Cluster::start(&one_cache().patient());
    let (resp, keys) = (&mut cluster.connect(2), names("cache:", 0..5_000));
    assert_eq!(resp.ask(&["SETBIT", "b", "400000", "1"]), Reply::Int(0));
    fill(resp, &keys);
    let bits = vec![vec!["SETBIT", "b", "399999", "1"]; 30];
    let transaction = [vec![vec!["MULTI"]], bits.clone(), vec![vec!["EXEC"]]].concat();
    for requests in [vec![vec!["EVAL", COUNT, "1", "n"]], transaction, bits] {
        let before = count_hits(resp, &keys);
        let mut first_error =
            || resp.pipeline(requests.iter().cloned()).into_iter().find(|it| matches!(it, Reply::Error(_)));
        // As in `fill`, a stall may cost a try.
        assert_eq!(first_error().and_then(|_| first_error()), None);
        let evicted = before.saturating_sub(count_hits(resp, &keys));
        assert!(evicted < 400, "{:?} evicted {evicted} keys", requests[0]);
    }
}
