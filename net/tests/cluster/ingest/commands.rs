//! `--command`: any write from a template, through `quorate ingest -` and `quorate replay`.

use super::get;
use super::processes::Ingest;
use crate::daemons::{Cluster, Shape, quorate, until};
use crate::redis_tools::items;
use crate::resp::{Reply, Resp};

/// Flips between `off` and `on` with each `flip`.
const SWITCH: &str = "initial = 'off'\n[[rule]]\nfrom = 'off'\nevent = 'flip'\nto = 'on'\n\
                      [[rule]]\nfrom = 'on'\nevent = 'flip'\nto = 'off'";

/// Starts `quorate` with `arguments` and a `--command` for each template.
pub(super) fn start(nodes: &str, arguments: &str, templates: &[&str]) -> Ingest {
    let commands = templates.iter().flat_map(|template| ["--command", template]);
    Ingest::spawn(quorate().args(arguments.split(' ')).args(commands).args(["--connect", nodes]))
}

fn numbered(count: u64) -> String {
    (1..=count).map(|n| format!("{{\"n\": {n}, \"id\": {}}}\n", n % 3)).collect()
}

#[test]
fn a_repeated_feed_changes_nothing_in_any_command_family() {
    let cluster = Cluster::start(&Shape::one());
    let mut resp = cluster.connect(1);
    resp.ask(&["HELLO", "3"]);
    assert_eq!(resp.ask(&["SM.DEFINE", "{s}switch", SWITCH]), Reply::ok());
    assert_eq!(resp.ask(&["EVENT.CONFIG", "s", "LAG", "0", "IDLE", "1"]), Reply::ok());
    let templates = [
        "INCRBY {{s}}sum {n}",
        "HINCRBYFLOAT {{s}}hash f 0.1",
        "EXPIRE {{s}}hash 1000",
        "SM.APPLY {{s}}switch flip",
        "EVENT.ADD s * {@row} DO INCR {{s}}released",
        "WAITLIST.SUBMIT {{s}}orders {n} {@row} NEED 1 KEEP 3600000",
        "WAITLIST.CONFIRM {{s}}orders {n} bank",
        "GETSET {{s}}last {n}",
        "QUORUM.SET {{s}}all {n} W ALL",
    ];
    for skipped in [0, 30] {
        start(&cluster.native(1), "ingest - --sequence n --source s --key {{s}}k --value n", &templates)
            .input(numbered(3))
            .exits(0, &[&format!("processed: 3, duplicate writes skipped: {skipped}, errors: 0")]);
        until("the events are released", || (get(&cluster, "{s}released") == Some(3)).then_some(()));
        assert_eq!(items(resp.ask(&["EVENT.READ", "s", "0"]).field("events").unwrap()).len(), 3);
        assert_eq!(["{s}sum", "{s}last", "{s}all", "{s}k"].map(|key| get(&cluster, key)), [6, 3, 3, 3].map(Some));
        assert_eq!(resp.ask(&["HGET", "{s}hash", "f"]), Reply::bulk("0.3"));
        assert!(matches!(resp.ask(&["TTL", "{s}hash"]), Reply::Int(1..=1000)));
        assert_eq!(items(&resp.ask(&["SM.HISTORY", "{s}switch"])).len(), 3);
        assert_eq!(resp.ask(&["WAITLIST.GET", "{s}orders", "3"]).field("state"), Some(&Reply::Word("APPROVED".into())));
    }
}

#[test]
fn increments_are_exact_although_the_ingester_and_the_leader_are_killed() {
    const COUNT: u64 = 900;
    let mut cluster = Cluster::start(&Shape::leader_and_followers().suspicion("1 s"));
    let nodes = [2, 3].map(|id| cluster.native(id)).join(",");
    let templates = ["INCRBY {{{id}}}sum {n}", "INCR {{{id}}}count", "INCR total"];
    let ingest = || start(&nodes, "ingest - --sequence n --source s", &templates).input(numbered(COUNT));
    let mut resp = cluster.connect(2);
    let mut number = |key: &str| match resp.ask(&["GET", key]) {
        Reply::Bulk(text) => String::from_utf8_lossy(&text).parse().expect("a number"),
        _ => 0,
    };
    let first = ingest();
    until("some are written", || (number("total") >= COUNT / 6).then_some(()));
    drop(first);
    let second = ingest();
    until("more are written", || (number("total") >= COUNT / 3).then_some(()));
    cluster.node_mut(1).kill();
    second.exits(0, &["errors: 0"]);
    until("the new leader answers", || (number("total") > 0).then_some(()));
    assert_eq!(number("total"), COUNT);
    for id in 0..3 {
        assert_eq!(number(&format!("{{{id}}}count")), COUNT / 3);
        assert_eq!(number(&format!("{{{id}}}sum")), (1..=COUNT).filter(|n| n % 3 == id).sum::<u64>());
    }
}

#[test]
fn an_unnumbered_increment_with_an_unknown_outcome_is_reported_and_not_repeated() {
    let cluster = Cluster::start(&Shape::one());
    let mut ingest = start(&cluster.native(1), "ingest -", &["INCR count"]);
    ingest.write(numbered(1));
    ingest.wait_for_key(&cluster, "count", 1);
    cluster.node(1).pause();
    ingest.write(numbered(1));
    ingest.wait_for_output("standard input:2: INCR count: outcome unknown");
    cluster.node(1).resume();
    ingest.input("").exits(1, &["`INCR count` is not idempotent", "--sequence", "errors: 1"]);
    assert!(matches!(get(&cluster, "count"), Some(1 | 2)));
}

#[test]
fn a_feed_without_numbers_is_deduplicated_by_the_ids_in_its_messages() {
    let cluster = Cluster::start(&Shape::one());
    let template = ["REQUEST.RUN count ID {id} DO INCR count"];
    for arguments in ["ingest -", "replay -"] {
        let output = start(&cluster.native(1), arguments, &template).input(numbered(9)).exits(0, &[]);
        assert!(!output.contains("warning"), "{output}");
        assert_eq!(get(&cluster, "count"), Some(3));
    }
    start(&cluster.native(1), "ingest - --sequence n --source s", &template).exits(2, &["remove ID"]);
}

#[test]
fn a_refused_command_is_reported_and_the_rest_is_written() {
    let cluster = Cluster::start(&Shape::one());
    let mut resp = cluster.connect(1);
    let rows = "k,n\ntext,1\na,1.5\n\"b c\nd\",2\n";
    for (arguments, place) in [("ingest - --format csv", "standard input:"), ("replay - --format csv", "row ")] {
        resp.ask(&["FLUSHALL"]);
        resp.ask(&["SET", "text", "x"]);
        let expected = [
            format!("{place}2: HINCRBY text f 1: WRONGTYPE"),
            format!("{place}3: HINCRBY a f 1.5: ERR value is not an integer"),
            format!("{place}4: SM.APPLY \"b c\\nd\" e: ERR there is no machine"),
        ];
        start(&cluster.native(1), arguments, &["HINCRBY {k} f {n}", "SM.APPLY {k} e"])
            .input(rows)
            .exits(1, &expected.each_ref().map(String::as_str));
        assert_eq!(resp.ask(&["HGET", "b c\nd", "f"]), Reply::bulk("2"));
        assert_eq!(resp.ask(&["DBSIZE"]), Reply::Int(2));
    }
}

#[test]
fn a_wrong_template_is_a_usage_error_before_any_connection() {
    // A listener of our own, which would never answer.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("some port is free");
    let nodes = listener.local_addr().expect("it is bound").to_string();
    for arguments in ["ingest -", "replay -"] {
        start(&nodes, arguments, &["GET {k}"]).exits(2, &["not a logged write"]);
        start(&nodes, arguments, &["INCR k"; 17]).exits(2, &["17 writes"]);
    }
    start(&nodes, "ingest -", &["INCR {@key}"]).exits(2, &["standard input has no {@key}"]);
    start(&nodes, "replay -", &["INCR {typo}"]).input("a,b\nx,y\n").exits(2, &["has no column `typo`"]);
}

#[test]
fn replay_keeps_the_order_of_the_file() {
    let cluster = Cluster::start(&Shape::one());
    start(&cluster.native(1), "replay - --window 7 --key n:last --value n", &["APPEND list:{id} {n},"])
        .input(numbered(300))
        .exits(0, &["300 (300 acknowledged)", "writes        600"]);
    let expected: String = (1..=100).map(|n| format!("{},", 3 * n)).collect();
    assert_eq!(cluster.connect(1).ask(&["GET", "list:0"]), Reply::bulk(expected));
    assert_eq!(get(&cluster, "n:last"), Some(300));
}

/// Returns the ids of the stream `ticks`; `None` while it has no leader.
fn ticks(resp: &mut Resp) -> Option<Vec<String>> {
    let Reply::Array(entries) = resp.ask(&["XRANGE", "ticks", "-", "+"]) else { return None };
    Some(entries.iter().map(|entry| items(entry)[0].text()).collect())
}

/// An `XADD` that is repeated or overtaken fails, because its id is too low.
#[test]
fn a_replay_into_one_stream_is_exact_although_the_leader_is_killed() {
    const COUNT: u64 = 2_500;
    let mut cluster = Cluster::start(&Shape::leader_and_followers().suspicion("1 s"));
    let nodes = [1, 2, 3].map(|id| cluster.native(id)).join(",");
    let mut resp = cluster.connect(2);
    // Each row is enough for a batch, so no write goes alone, however short the queue is.
    let templates: [String; 8] = std::array::from_fn(|part| format!("XADD ticks {{n}}-{part} id {{id}}"));
    let mut replay = start(&nodes, "replay - --format ndjson", &templates.each_ref().map(String::as_str));
    // The last rows are held back, so the replay cannot end before the kill.
    let rows = numbered(COUNT);
    let (before, after) = rows.split_at(numbered(COUNT - 500).len());
    replay.write(before);
    until("some are written", || matches!(resp.ask(&["XLEN", "ticks"]), Reply::Int(100..)).then_some(()));
    cluster.node_mut(1).kill();
    replay.input(after).exits(0, &["2,500 (2,500 acknowledged)"]);
    let ids = until("the new leader answers", || ticks(&mut resp));
    let expected: Vec<_> = (1..=COUNT).flat_map(|n| (0..8).map(move |part| format!("{n}-{part}"))).collect();
    assert!(ids == expected, "{} entries", ids.len());
}

#[test]
fn a_refused_write_among_many_to_one_stream_is_reported_with_its_row() {
    let cluster = Cluster::start(&Shape::one().partitions(1));
    let file = cluster.folder().join("ticks.csv");
    let rows: Vec<_> = (1..=200).map(|n| format!("{},x", if n == 50 { 7 } else { n })).collect();
    std::fs::write(&file, format!("n,v\n{}\n", rows.join("\n"))).expect("a folder of our own");
    let flags = ["--command", "XADD ticks {n}-0 v {v}", "--connect", &cluster.native(1)];
    // The command must be dropped first, since it holds the pipe open.
    let replay = Ingest::spawn(quorate().arg("replay").arg(&file).args(flags));
    replay.exits(1, &["200 (199 acknowledged)", "row 51: XADD ticks 7-0 v x: ERR"]);
    assert_eq!(
        ticks(&mut cluster.connect(1)),
        Some((1..=200).filter(|n| *n != 50).map(|n| format!("{n}-0")).collect())
    );
    assert!(cluster.status(1).groups[0].commit < 100, "the writes share log entries");
}

#[test]
fn a_user_who_may_not_send_batches_has_each_row_written_once() {
    let cluster = Cluster::start(&Shape::one());
    let mut resp = cluster.connect(1);
    // Each row is enough for a batch.
    let templates: [String; 8] = std::array::from_fn(|part| format!("XADD ticks {{n}}-{part} id {{id}}"));
    for (user, rule) in [("ann", "-request.session"), ("bob", "+request.session")] {
        let line = ["ACL", "SETUSER", user, "on", ">secret", "~*", "+@read", "+@write", rule];
        until("the user is set", || (resp.ask(&line) == Reply::ok()).then_some(()));
        let arguments = format!("replay - --format ndjson --user {user} --password secret");
        start(&cluster.native(1), &arguments, &templates.each_ref().map(String::as_str))
            .input(numbered(20))
            .exits(0, &["20 (20 acknowledged)"]);
        assert_eq!(resp.ask(&["XLEN", "ticks"]), Reply::Int(160));
        resp.ask(&["DEL", "ticks"]);
    }
}
