//! Smaller commands that common applications use: `OBJECT`, `CLIENT UNBLOCK`, `KEYS` in scripts and others.

use std::collections::BTreeSet;

use super::daemons::{Cluster, Shape, until};
use super::redis_tools::{ask, items};
use super::resp::Reply;

fn text(reply: &Reply) -> String {
    let Reply::Bulk(bytes) = reply else { panic!("expected text, got {reply:?}") };
    String::from_utf8_lossy(bytes).into_owned()
}

fn texts(reply: &Reply) -> Vec<String> {
    items(reply).iter().map(text).collect()
}

#[test]
fn values_are_described_and_sampled_through_a_follower() {
    let cluster = Cluster::start(&Shape::leader_and_followers());
    let resp = &mut cluster.connect(2);
    let pairs: Vec<String> = (0..600).map(|number| format!("f{number} v{number}")).collect();
    assert_eq!(ask(resp, &format!("HSET large {}", pairs.join(" "))), Reply::Int(600));
    for (count, len) in [(50, 50), (700, 600), (-700, 700)] {
        let reply = texts(&ask(resp, &format!("HRANDFIELD large {count} WITHVALUES")));
        let picked: Vec<String> = reply.chunks(2).map(|pair| pair.join(" ")).collect();
        assert!(picked.len() == len && picked.iter().all(|pair| pairs.contains(pair)), "{picked:?}");
        assert_eq!(picked.iter().collect::<BTreeSet<_>>().len() == len, count > 0);
    }
    assert!(ask(resp, "HRANDFIELD large -1000000000").error().contains("at most 100000"));
    assert_eq!(ask(resp, "HSTRLEN large f599"), Reply::Int(4));

    for (write, encoding) in [
        ("SET k 12", "int"),
        ("SET k 012", "embstr"),
        ("SETRANGE k 44 x", "raw"),
        ("HSET k f v", "listpack"),
        ("SADD k 1 2", "intset"),
        ("SADD k 1 a", "listpack"),
        ("ZADD k 1 a", "listpack"),
        ("XADD k * f v", "stream"),
    ] {
        ask(resp, "DEL k");
        ask(resp, write);
        assert_eq!(ask(resp, "OBJECT ENCODING k"), Reply::bulk(encoding), "{write}");
    }
    assert_eq!(ask(resp, "OBJECT ENCODING large"), Reply::bulk("hashtable"));
    assert!(ask(resp, "OBJECT FREQ k").error().starts_with("ERR OBJECT FREQ is not supported: "));

    ask(resp, "SET k value");
    let expected = [Reply::Int(96 + 1 + 5), Reply::Int(1)];
    resp.pipeline([vec!["MULTI"], vec!["MEMORY", "USAGE", "k"], vec!["OBJECT", "REFCOUNT", "k"]].into_iter());
    assert_eq!(items(&ask(resp, "EXEC")), expected);
    let script = "return {redis.call('MEMORY', 'USAGE', KEYS[1]), redis.call('OBJECT', 'REFCOUNT', KEYS[1])}";
    assert_eq!(items(&resp.ask(&["EVAL", script, "1", "k"])), expected);
}

#[test]
fn a_script_lists_its_slot_with_its_own_writes() {
    const WRITE: &str = "redis.call('DEL', '{t}old') redis.call('SET', '{t}new', 1) redis.call('INCR', '{t}both')";
    const KEYS: &str = "return redis.call('KEYS', '*')";
    const SCAN: &str = "local cursor, all = '0', {} repeat \
        local step = redis.call('SCAN', cursor, 'COUNT', 3) cursor = step[1] \
        for _, key in ipairs(step[2]) do all[#all + 1] = key end until cursor == '0' table.sort(all) return all";
    let cluster = Cluster::start(&Shape::one());
    let resp = &mut cluster.connect(1);
    let kept: Vec<String> = (10..40).map(|number| format!("{{t}}{number}")).collect();
    resp.pipeline(kept.iter().map(String::as_str).chain(["elsewhere"]).map(|key| vec!["SET", key, "1"]));
    let expected = [kept, vec!["{t}both".to_owned(), "{t}new".to_owned()]].concat();
    for list in [KEYS, SCAN] {
        ask(resp, "DEL {t}new");
        ask(resp, "MSET {t}old 1 {t}both 1");
        assert_eq!(texts(&resp.ask(&["EVAL", &format!("{WRITE} {list}"), "1", "{t}"])), expected);
    }
    let by_pattern = "return redis.call('KEYS', ARGV[1])";
    assert_eq!(texts(&resp.ask(&["EVAL", by_pattern, "0", "{t}*w"])), ["{t}new"]);
    assert!(resp.ask(&["EVAL", by_pattern, "0", "else*"]).error().contains("one slot"));
    assert!(resp.ask(&["EVAL", by_pattern, "1", "elsewhere", "{t}*"]).is_error("CROSSSLOT"));
}

#[test]
fn a_node_sends_only_the_selected_key_events() {
    let cluster = Cluster::start(&Shape::one());
    let [writer, listener] = &mut [(); 2].map(|()| cluster.connect(1));
    assert_eq!(ask(writer, "CONFIG SET notify-keyspace-events Ex"), Reply::ok());
    assert_eq!(texts(&ask(writer, "CONFIG GET notify-keyspace-events"))[1], "xE");
    ask(listener, "PSUBSCRIBE __key*");
    ask(writer, "SET brief v PX 1");
    assert_eq!(texts(&listener.receive())[2..], ["__keyevent@0__:expired", "brief"]);
}

#[test]
fn calls_are_counted_by_command() {
    let cluster = Cluster::start(&Shape::one().cpus(&[2]));
    let resp = &mut cluster.connect(1);
    for _ in 0..3 {
        let requests =
            [vec!["SET", "k", "v"], vec!["STRLEN", "k"], vec!["OBJECT", "REFCOUNT", "k"], vec!["STRLEN", "k"]];
        resp.pipeline(requests.into_iter());
    }
    let stats = text(&ask(resp, "INFO commandstats"));
    assert!(stats.contains("cmdstat_strlen:calls=6,") && stats.contains("cmdstat_object|refcount:calls=3,"), "{stats}");
    until("the writes are timed", || {
        ask(resp, "SET k v");
        let stats = text(&ask(resp, "INFO commandstats"));
        stats.lines().any(|line| line.starts_with("cmdstat_set:") && !line.contains(",usec=0,")).then_some(())
    });
    assert!(!text(&ask(resp, "INFO")).contains("cmdstat_"));
    ask(resp, "CONFIG RESETSTAT");
    let stats = text(&ask(resp, "INFO all"));
    assert!(stats.contains("cmdstat_config|resetstat:calls=1,") && !stats.contains("cmdstat_strlen"), "{stats}");
}
