//! Behaviour that Redis clients and tools rely on: ordering, key enumeration, statistics, client management, passwords.

use std::io::Write as _;
use std::net::{Shutdown, TcpStream};

use quorate::client::ClientOptions;
use quorate::client::blocking::Client;

use super::daemons::{Cluster, DEADLINE, Shape, until};
use super::resp::{Reply, Resp};

#[track_caller]
pub(crate) fn ask(resp: &mut Resp, line: &str) -> Reply {
    resp.ask_line(line)
}

fn text(reply: &Reply) -> String {
    match reply {
        Reply::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Reply::Int(number) => number.to_string(),
        other => panic!("expected text, got {other:?}"),
    }
}

pub(crate) fn items(reply: &Reply) -> &[Reply] {
    let Reply::Array(items) = reply else { panic!("expected an array, got {reply:?}") };
    items
}

pub(crate) fn info(resp: &mut Resp, field: &str) -> String {
    let all = text(&ask(resp, "INFO"));
    all.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).unwrap_or_default().to_owned()
}

/// Writes 100 keys and returns them, sorted.
fn fill(cluster: &Cluster) -> Vec<String> {
    let keys: Vec<String> = (0..100).map(|number| format!("key{number:02}")).collect();
    let replies = cluster.connect(1).pipeline(keys.iter().map(|key| vec!["SET", key, "old"]));
    assert!(replies.iter().all(|reply| *reply == Reply::ok()), "{replies:?}");
    keys
}

fn key_led_by(cluster: &Cluster, node: u16) -> String {
    text(&items(&ask(&mut Resp::connect(&cluster.resp_of_cpu(node, 0)), "KEYS *"))[0])
}

/// Sends a pipeline and returns once the node has begun to handle it.
fn begin(resp: &mut Resp, pipeline: &str) {
    resp.send_bytes(format!("PING\r\n{pipeline}").as_bytes());
    assert_eq!(resp.receive(), Reply::Word("PONG".to_owned()));
}

#[test]
fn publish_waits_for_earlier_writes() {
    let cluster = Cluster::start(&Shape::leader_and_followers());
    for (subscribe, publish) in [("SUBSCRIBE", "PUBLISH"), ("SSUBSCRIBE", "SPUBLISH")] {
        let [mut writer, mut other, mut subscriber] = [2; 3].map(|node| cluster.connect(node));
        subscriber.ask(&[subscribe, "ch"]);
        cluster.node(1).pause();
        begin(&mut writer, &format!("SET k {publish}\r\n{publish} ch written\r\n"));
        other.ask(&[publish, "ch", "marker"]);
        assert_eq!(items(&subscriber.receive())[2], Reply::bulk("marker"));
        cluster.node(1).resume();
        assert_eq!(items(&subscriber.receive())[2], Reply::bulk("written"));
        assert_eq!(ask(&mut other, "GET k"), Reply::bulk(publish));
        assert_eq!([writer.receive(), writer.receive()], [Reply::ok(), Reply::Int(1)]);
    }
}

#[test]
fn an_ordered_connection_commits_across_groups_in_order() {
    let cluster = Cluster::start(&Shape::three().partitions(3).set("clients", "ordered", true));
    let [mut writer, mut reader] = [1; 2].map(|node| cluster.connect(node));
    for (setup, expected) in [
        ("PING", "old"),
        ("CLIENT ORDERED OFF", "new"),
        ("CLIENT ORDERED ON", "old"),
        ("client ordered off", "new"),
        ("RESET", "old"),
    ] {
        fill(&cluster);
        let [data, flag] = [3, 1].map(|node| key_led_by(&cluster, node));
        assert!(matches!(ask(&mut writer, setup), Reply::Word(_)));
        cluster.node(3).pause();
        begin(&mut writer, &format!("SET {data} new\r\nSET {flag} new\r\n"));
        // A write, so that it follows in the log whatever the pipeline has appended.
        assert_eq!(reader.ask(&["GETDEL", &flag]), Reply::bulk(expected), "after {setup}");
        cluster.node(3).resume();
        assert_eq!([writer.receive(), writer.receive()], [Reply::ok(), Reply::ok()]);
    }
}

#[test]
fn registered_commands_are_described_and_checked() {
    let cluster = Cluster::start(&Shape::one());
    let resp = &mut cluster.connect(1);
    let name = Reply::bulk("client|ordered");
    for line in ["COMMAND LIST", "ACL CAT connection", "COMMAND DOCS client|ordered"] {
        assert!(items(&ask(resp, line)).contains(&name), "{line}");
    }
    assert!(items(&items(&items(&ask(resp, "COMMAND INFO client"))[0])[9]).iter().any(|row| items(row)[0] == name));
    assert!(items(&ask(resp, "CLIENT HELP")).contains(&Reply::Word("ORDERED <ON | OFF>".to_owned())));
    assert!(ask(resp, "CLIENT ORDERED").error().starts_with("ERR wrong number of arguments for 'client|ordered'"));
    assert!(ask(resp, "CLIENT ORDERED maybe").error().starts_with("ERR syntax error"));
    assert!(ask(resp, "config rewrite").error().starts_with("ERR CONFIG REWRITE is not supported: "));
    assert_eq!(ask(resp, "CONFIG SET notify-keyspace-events KEA"), Reply::ok());
    assert_eq!(items(&ask(resp, "CONFIG GET notify-*"))[1], Reply::bulk("AKE"));
    for flags in ["KEAm", "En", "Q"] {
        assert!(
            resp.ask(&["CONFIG", "SET", "notify-keyspace-events", flags]).error().starts_with("ERR CONFIG SET failed")
        );
    }
}

/// Scans from `cursor` to the end and returns the keys, sorted.
fn scan(resp: &mut Resp, mut cursor: String) -> Vec<String> {
    let mut scanned = Vec::new();
    loop {
        let page = resp.ask(&["SCAN", &cursor]);
        scanned.extend(items(&items(&page)[1]).iter().map(text));
        cursor = text(&items(&page)[0]);
        if cursor == "0" {
            scanned.sort();
            return scanned;
        }
    }
}

/// Returns the keys of one endpoint, on which `SCAN`, `KEYS` and `DBSIZE` must agree.
fn enumerate(resp: &mut Resp) -> Vec<String> {
    let mut listed: Vec<String> = items(&ask(resp, "KEYS *")).iter().map(text).collect();
    listed.sort();
    assert_eq!(scan(resp, "0".to_owned()), listed);
    assert_eq!(text(&ask(resp, "DBSIZE")), listed.len().to_string());
    listed
}

#[test]
fn masters_report_each_key_once_and_the_base_port_reports_all() {
    // With one partition most masters have no slots.
    for partitions in [1, 8] {
        let cluster = Cluster::start(&Shape::three().partitions(partitions).cpus(&[2, 1, 2]));
        let keys = fill(&cluster);
        let base = &mut cluster.connect(1);
        ask(base, "HELLO 3");
        assert_eq!(enumerate(base), keys);
        // Until node 2 is connected, its base port stands in for its only CPU.
        let is_stand_in = |shard: &Reply| {
            let port = items(shard.field("nodes").unwrap())[0].number("port");
            format!("127.0.0.1:{port}") == cluster.resp(2)
        };
        let is_complete = |all: &Reply| items(all).len() == 5 && !items(all).iter().any(is_stand_in);
        let shards = until("all CPUs are known", || Some(ask(base, "CLUSTER SHARDS")).filter(is_complete));
        let (mut seen, mut masters) = (Vec::new(), Vec::new());
        for shard in items(&shards) {
            let master = &items(shard.field("nodes").unwrap())[0];
            let resp = &mut Resp::connect(&format!("127.0.0.1:{}", master.number("port")));
            assert_eq!(Some(&ask(resp, "CLUSTER MYID")), master.field("id"));
            let own = enumerate(resp);
            let bounds: Vec<u16> =
                items(shard.field("slots").unwrap()).iter().map(|n| text(n).parse().unwrap()).collect();
            for key in &own {
                let slot = quorate_engine::slots::slot_of(key.as_bytes()).0;
                assert!(bounds.chunks(2).any(|range| (range[0]..=range[1]).contains(&slot)), "{key} in {bounds:?}");
            }
            let expected =
                if own.is_empty() { String::new() } else { format!("keys={},expires=0,avg_ttl=0", own.len()) };
            assert_eq!(info(resp, "db0"), expected);
            seen.extend(own);
            masters.push(Reply::Int(master.number("port")));
        }
        seen.sort();
        assert_eq!(seen, keys);
        for range in items(&ask(base, "CLUSTER SLOTS")) {
            let roles: Vec<bool> = items(range)[2..].iter().map(|node| masters.contains(&items(node)[1])).collect();
            assert_eq!(roles, [true, false, false], "an address has one role");
        }
    }
}

#[test]
fn a_scan_keeps_its_groups_when_leadership_moves() {
    let cluster = Cluster::start(&Shape::three().partitions(6));
    fill(&cluster);
    let resp = &mut Resp::connect(&cluster.resp_of_cpu(2, 0));
    let keys = enumerate(resp);
    let first = ask(resp, "SCAN 0");
    assert!(!keys.is_empty() && items(&items(&first)[1]).is_empty(), "group 0 is led elsewhere");
    ask(&mut cluster.connect(1), "CORE DRAIN 2");
    until("node 2 leads nothing", || (ask(resp, "DBSIZE") == Reply::Int(0)).then_some(()));
    assert_eq!(scan(resp, text(&items(&first)[0])), keys);
    assert!(enumerate(resp).is_empty());
}

#[test]
fn a_half_closed_connection_still_publishes() {
    for io in ["auto", "mio"] {
        let cluster = Cluster::start(&Shape::leader_and_followers().io(&[io; 3]));
        let mut stream = TcpStream::connect(cluster.resp(2)).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.write_all(&b"SET k v\r\nPUBLISH ch m\r\n".repeat(3)).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        assert_eq!(std::io::read_to_string(stream).unwrap(), "+OK\r\n:0\r\n".repeat(3), "{io}");
    }
}

#[test]
fn info_counts_deadlines_hits_misses_and_commands() {
    let cluster = Cluster::start(&Shape::leader_and_followers());
    let resp = &mut cluster.connect(1);
    let lines = [
        "CONFIG RESETSTAT",
        "SET t 1 EX 100000",
        "HSET h f v",
        "PUBLISH c m",
        "GET t",
        "GET x",
        "MGET t x y",
        "HGETALL h",
        "HGETALL x",
    ];
    resp.pipeline(lines.iter().map(|line| line.split(' ').collect()));
    assert_eq!(info(resp, "total_commands_processed"), lines.len().to_string(), "a delayed command counts once");
    assert_eq!([info(resp, "keyspace_hits"), info(resp, "keyspace_misses")], ["3", "4"]);
    let mean_ms: u64 = info(resp, "db0").strip_prefix("keys=2,expires=1,avg_ttl=").unwrap().parse().unwrap();
    assert!((90_000_000..=100_000_000).contains(&mean_ms), "{mean_ms}");
    ask(resp, "PEXPIRE t 1");
    for node in 1..=3 {
        let resp = &mut cluster.connect(node);
        until("the key expires", || (info(resp, "expired_keys") == "1").then_some(()));
        assert_eq!(info(resp, "db0"), "keys=1,expires=0,avg_ttl=0");
    }
    ask(resp, "CONFIG RESETSTAT");
    assert_eq!(["keyspace_hits", "keyspace_misses", "expired_keys"].map(|field| info(resp, field)), ["0"; 3]);
}

#[test]
fn a_killed_client_is_gone_when_the_reply_arrives() {
    let cluster = Cluster::start(&Shape::one().cpus(&[2]));
    let admin = &mut Resp::connect(&cluster.resp_of_cpu(1, 0));
    for round in 0..20 {
        let victim = &mut Resp::connect(&cluster.resp_of_cpu(1, round % 2));
        let id = ask(victim, "HELLO 3").number("id");
        ask(victim, "SUBSCRIBE ch");
        let filter = if round < 10 { format!("ID {id}") } else { "TYPE pubsub".to_owned() };
        admin.send_bytes(format!("CLIENT KILL {filter}\r\nCLIENT LIST ID {id}\r\n").as_bytes());
        assert_eq!([admin.receive(), admin.receive()], [Reply::Int(1), Reply::bulk("")]);
        assert_eq!(ask(admin, "PUBLISH ch m"), Reply::Int(0));
        let _ = victim.try_send_bytes(b"SET late 1\r\n");
        assert!(victim.is_closed());
    }
    assert_eq!(ask(admin, "GET late"), Reply::Nil);

    let old = &mut cluster.connect(1);
    let (id, clients) = (text(&ask(old, "CLIENT ID")), text(&ask(admin, "CLIENT LIST")));
    assert_eq!(ask(admin, "CLIENT KILL MAXAGE 100000"), Reply::Int(0));
    assert!(ask(admin, "CLIENT KILL MAXAGE 0").is_error("ERR"));
    until("a client is one second old", || (ask(admin, "CLIENT KILL MAXAGE 1") == Reply::Int(1)).then_some(()));
    assert_eq!(ask(admin, &format!("CLIENT LIST ID {id}")), Reply::bulk(""), "another client was killed:\n{clients}");
    assert!(old.is_closed());
}

#[test]
fn one_password_guards_all_client_ports_and_is_never_shown() {
    let cluster = Cluster::start(&Shape::one().password("sesame-1").set("security", "debug_commands", true));
    let admin = &mut cluster.connect(1);
    assert!(ask(admin, "CLIENT ORDERED ON").is_error("NOAUTH"));
    assert!(ask(admin, "DEBUG DEAF no").error().starts_with("ERR unknown command"));
    ask(admin, "AUTH sesame-1");
    assert_eq!(ask(admin, "DEBUG DEAF no"), Reply::ok());
    let native = |password: &str| Client::connect(ClientOptions { password: password.to_owned(), ..cluster.client(1) });
    for (change, current) in
        [("CONFIG SET requirepass sesame-2", "sesame-2"), ("ACL SETUSER default >sesame-3", "sesame-3")]
    {
        assert_eq!(ask(admin, change), Reply::ok());
        for password in ["", "sesame-1", "sesame-2", "sesame-3"] {
            assert_eq!(native(password).is_ok(), password == current, "native: {password}");
            assert_eq!(cluster.connect(1).ask(&["AUTH", password]) == Reply::ok(), password == current);
        }
        assert_eq!(items(&ask(admin, "CONFIG GET requirepass"))[1], Reply::bulk("(hidden)"));
    }
    assert!(ask(admin, "CONFIG SET requirepass (hidden)").is_error("ERR"));
    assert!(!ask(admin, "ACL SETUSER default <sesame-3").error().contains("sesame"));
    assert_eq!(admin.ask(&["CONFIG", "SET", "requirepass", ""]), Reply::ok());
    assert_eq!(items(&ask(admin, "CONFIG GET requirepass"))[1], Reply::bulk(""));
    assert!(native("").is_ok());
    assert!(!cluster.node(1).log().contains("sesame"));
}
