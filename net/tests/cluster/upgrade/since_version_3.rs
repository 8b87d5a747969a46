//! Upgrades of a `sync` cluster at feature version 3 or later.
//!
//! The order book example of each release wrote its fixtures: three joined nodes took the requests of `writes.txt` up to that
//! version, a backup and a clean stop, took those requests again under another tag, and were killed. For version 6, a
//! cluster in `async` mode did the same, and one in `memory` mode ended with a second clean stop.

use std::fs;

use quorate_engine::feed::Cursor;
use serde_json::json;

use super::{
    ALL, LATEST, assert_release_is_refused, binary_of, cli, finish_upgrade, kill_and_start, large_keys, machines,
    upgrade_two_nodes, wait_for_full_membership, wait_for_status,
};
use crate::backup::recreate;
use crate::daemons::{Cluster, Shape, quorate, until};
use crate::identity::identity;
use crate::leases::{field, text};
use crate::mixed_pipelines::run_key_commands;
use crate::resp::Reply;
use crate::stopping::{ask, ask_with, assert_everything, incarnation, saved, start, unpack, write_everything};
use crate::transactions::show;

#[derive(Clone, Copy)]
struct Release {
    version: u8,
    /// The environment variable that names its binary.
    variable: &'static str,
    writes: &'static str,
    cursor: &'static str,
}

/// Commit 06b8921e.
const VERSION_3: Release = Release {
    version: 3,
    variable: "QUORATE_THIRD_RELEASE",
    writes: include_str!("../../fixtures/v3/writes.txt"),
    cursor: include_str!("../../fixtures/v3/cursor"),
};

/// Commit a579eaa4.
const VERSION_4: Release = Release {
    version: 4,
    variable: "QUORATE_FOURTH_RELEASE",
    writes: concat!(include_str!("../../fixtures/v3/writes.txt"), include_str!("../../fixtures/v4/writes.txt")),
    cursor: include_str!("../../fixtures/v4/cursor"),
};

/// Commit 62baa021.
const VERSION_5: Release = Release {
    version: 5,
    variable: "QUORATE_FIFTH_RELEASE",
    writes: concat!(
        include_str!("../../fixtures/v3/writes.txt"),
        include_str!("../../fixtures/v4/writes.txt"),
        include_str!("../../fixtures/v5/writes.txt")
    ),
    cursor: include_str!("../../fixtures/v5/cursor"),
};

/// Commit 07cba7a6.
const VERSION_6: Release = Release {
    version: 6,
    variable: "QUORATE_SIXTH_RELEASE",
    writes: concat!(
        include_str!("../../fixtures/v3/writes.txt"),
        include_str!("../../fixtures/v4/writes.txt"),
        include_str!("../../fixtures/v5/writes.txt"),
        include_str!("../../fixtures/v6/writes.txt")
    ),
    cursor: include_str!("../../fixtures/v6/cursor"),
};

const COUNTING_SCRIPT: &str = "return redis.call('INCR', KEYS[1])";

const NEEDS_VERSION_4: [&str; 9] = [
    "SETBIT {n}bits 1 1",
    "BITOP NOT {n}bits {n}bits",
    "PFADD {n}sketch a",
    "PFCOUNT {n}sketch",
    "HRANDFIELD {n}hash",
    "OBJECT ENCODING {n}bits",
    "EVAL return(redis.call('SETBIT',KEYS[1],1,1)) 1 {n}bits",
    "EVAL return(redis.call('MEMORY','USAGE',KEYS[1])) 1 {n}bits",
    "EVAL return(redis.call('KEYS','*')) 1 {n}bits",
];

/// Sends the requests that the fixtures hold, with `@` as the tag.
fn write(cluster: &Cluster, release: Release, tag: &str) {
    for line in release.writes.replace('@', tag).lines() {
        let request: Vec<String> = serde_json::from_str(line).expect("a list of arguments");
        let reply = ask_with(cluster, 2, &request.iter().map(String::as_str).collect::<Vec<_>>());
        assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    }
}

fn assert_written(cluster: &Cluster, release: Release, tag: &str) {
    ask(cluster, 1, "DBSIZE");
    // After a restart the leaders still move, which may refuse a write.
    for (requests, replies) in [
        ("LRANGE @list 0 -1; SCARD @set; SISMEMBER @copy b", "[b c] 3 1"),
        ("ZRANGE @scores 0 -1 WITHSCORES", "[bob 1.5 ann 3]"),
        ("XLEN @jobs; XPENDING @jobs workers", "2 [2 1-1 3-1 [[ann 1] [bob 1]]]"),
        ("GET @scripted; LLEN @long; STRLEN @large", "7 5000 900001"),
        ("EXPIRETIME @lasting; SM.STATE @press", "4000000000 hot"),
        ("REQUEST.RUN @paid ID order-1 DO INCRBY @paid 5; GET @paid", "5 5"),
    ] {
        let requests = requests.replace('@', tag);
        let shown: Vec<String> = requests.split("; ").map(|line| show(&ask(cluster, 1, line))).collect();
        assert_eq!(shown.join(" "), replies, "{requests}");
    }
    let key = format!("{tag}runs");
    let retry = ["REQUEST.RUN", &key, "ID", "order-2", "DO", "EVAL", COUNTING_SCRIPT, "1", &key];
    assert_eq!(ask_with(cluster, 1, &retry), Reply::Int(1));
    for (since, request, count) in [
        (4, "BITCOUNT @bits", 2),
        (4, "BITCOUNT @inverted", 1007),
        (4, "PFCOUNT @merged", 3),
        (5, "BITCOUNT @patched", 2),
        (5, "SCARD @renamed", 300),
        (5, "SCARD @shared", 299),
        (6, "XLEN @claims", 1),
    ] {
        if release.version >= since {
            assert_eq!(ask(cluster, 1, &request.replace('@', tag)), Reply::Int(count), "{request}");
        }
    }
}

fn next_cursor(cluster: &Cluster, node: u16) -> String {
    let read = || Some(ask(cluster, node, "FEED.READ $")).filter(|reply| !reply.is_error("LOADING"));
    text(&field(&until("the feed is read", read), "next"))
}

/// Takes a cursor at one node and continues it at another.
fn assert_cursor_continues(cluster: &Cluster, [from, to]: [u16; 2]) {
    let read = format!("FEED.READ {} PREFIX fed", next_cursor(cluster, from));
    assert_eq!(ask(cluster, from, "SET fed v"), Reply::ok());
    let Reply::Array(events) = field(&ask(cluster, to, &read), "events") else { panic!("events are an array") };
    assert_eq!(events.iter().map(|event| text(&field(event, "event"))).collect::<Vec<_>>(), ["set"]);
}

fn assert_fixture(cluster: &Cluster, release: Release, tag: &str) {
    assert_written(cluster, release, tag);
    let position = cluster.connect(1).ask(&["MACHINE.QUERY", &format!("{tag}book"), "book", "POSITION 7"]);
    assert_eq!((position, ask(cluster, 1, "AUTH desk pw")), (Reply::bulk("3"), Reply::ok()));
    assert!(until("the core answers", || cli(cluster, 1, &["core", "get", "venue"]).ok()).starts_with("Köln\n"));
    if release.version >= 4 {
        assert_eq!(ask(cluster, 1, &format!("GET {{db3}}{tag}plain")), Reply::bulk("v"));
        let key = format!("{tag}own");
        let retry = ["REQUEST.RUN", &key, "ID", "order-3", "DO", "EVAL", COUNTING_SCRIPT, "1", &key];
        assert_eq!(ask_with(cluster, 1, &retry), Reply::Int(1), "a reply that was stored with its user");
    }
    if release.version >= 5 {
        assert_eq!(ask(cluster, 1, &format!("XLEN {tag}book:fills")), Reply::Int(1));
        assert!(
            show(&field(&ask(cluster, 1, &format!("WAITLIST.GET {tag}trade t1")), "said")).starts_with("[[by desk ")
        );
    }
    if release.version >= 6 {
        assert_records_of_version_6(cluster, tag);
    }
}

/// Checks what the user `desk` and an ingest wrote under their ids, and the records that version 6 added to the fixtures.
fn assert_records_of_version_6(cluster: &Cluster, tag: &str) {
    let shown = |line: &str| show(&ask(cluster, 1, &line.replace('@', tag)));
    assert_eq!(shown("XPENDING @claims workers"), "[1 1-1 1-1 [[bob 1]]]");
    assert_eq!(shown("EVENT.ADD @buffer 2000 second ID e2 SOURCE web SEQ 2 DO INCR @released"), "DUPLICATE");
    assert_eq!(shown("GET @released"), "1");
    assert_eq!(field(&ask(cluster, 1, &format!("VV.GET {tag}stock")), "value"), Reply::bulk("5"));
    let retry = format!("REQUEST.RUN {tag}sold ID order-4 DO INCR {tag}sold");
    let sold = until("the group is led", || {
        let mut desk = cluster.connect(1);
        assert_eq!(desk.ask_line("AUTH desk pw"), Reply::ok());
        Some(desk.ask_line(&retry)).filter(|reply| !matches!(reply, Reply::Error(_)))
    });
    assert_eq!(sold, Reply::Int(1), "the retry is recognised");
    let file = cluster.folder().join("goals.csv");
    fs::write(&file, "team,goals\nhome,2\naway,1\n").expect("the folder is writable");
    let (source, command) = (format!("goals{}", &tag[1..2]), format!("INCRBY {{{tag}}}goals {{goals}}"));
    let mut ingest = quorate();
    ingest.args(["ingest", "-", "--format", "csv", "--sequence", "@line", "--source", &source, "--command", &command]);
    let ingest = ingest.args(["--connect", &cluster.native(1)]).stdin(fs::File::open(file).expect("it was written"));
    assert!(ingest.output().expect("the binary is built").status.success());
    assert_eq!(shown("GET @goals"), "3", "the rows count once");
}

/// Prepares three nodes with the disks in a folder of the fixtures.
fn with_disks(folder: &str, durability: &str) -> Cluster {
    let shape = Shape::joining(3).partitions(2).suspicion("1 s").set_text("node", "durability", durability);
    // The nodes that joined have stored this lease.
    let shape = shape.fixed_lease("500 ms");
    let mut cluster = Cluster::launch(&shape.set_text("cluster", "id", "fixture"), &[false; 3]);
    for node in ALL {
        let data = cluster.folder().join(format!("data-{node}"));
        unpack(&format!("{folder}/data-{node}"), &data);
        unpack(&format!("{folder}/saved-{node}"), &saved(&cluster, node));
        // The nodes have other ports now.
        let record = fs::read_to_string(data.join("cluster.json")).expect("it was unpacked");
        let moved = |record: String, other| {
            record.replace(&format!("127.0.0.1:{}", 7580 + 20 * other), &cluster.control(other))
        };
        fs::write(data.join("cluster.json"), ALL.into_iter().fold(record, moved)).expect("the folder is writable");
        cluster.node_mut(node).binary = Some(crate::order_book::program());
    }
    cluster
}

fn assert_whole(cluster: &Cluster, release: Release, version: u8) {
    wait_for_status(cluster, 1, version, &json!({"1": LATEST, "2": LATEST, "3": LATEST}));
    ["{a}", "{b}"].into_iter().for_each(|tag| assert_fixture(cluster, release, tag));
}

fn open_disks_and_finalize(release: Release) {
    let mut cluster = with_disks(&format!("v{}", release.version), "sync");
    start(&mut cluster, &ALL);
    assert_whole(&cluster, release, release.version);
    let written = release.cursor.trim();
    let (cursor, now) = (Cursor::parse(written.as_bytes()).expect("a cursor"), next_cursor(&cluster, 1));
    let now = Cursor::parse(now.as_bytes()).expect("a cursor");
    assert!(cursor.to_string() == written && now.has_reached(&cursor) && !cursor.has_reached(&now));
    if release.version < 4 {
        for line in NEEDS_VERSION_4 {
            assert!(ask(&cluster, 1, line).error().contains("upgrade finalize"), "{line}");
        }
    }
    assert_eq!(ask(&cluster, 1, "EXISTS {n}bits {n}sketch"), Reply::Int(0));
    large_keys::assert_large_write_is_refused_below_version_5(&cluster, release.version);
    if release.version < 6 {
        assert!(ask(&cluster, 1, "MACHINE ACTIVATE book").error().contains("upgrade finalize"), "it has maps");
    }
    cli(&cluster, 1, &["upgrade", "finalize"]).expect("all nodes are upgraded");
    kill_and_start(&mut cluster);
    assert_whole(&cluster, release, LATEST);
    if release.version >= 5 {
        ["{a}", "{b}"].into_iter().for_each(|tag| machines::assert_session_continues(&cluster, tag));
    }
    if release.version == 5 {
        machines::assert_snapshot_loads_and_is_upgraded(&cluster);
    }
    if release.version >= 6 {
        ask(&cluster, 1, "EVENT.WATERMARK {b}buffer 3000 SOURCE web SEQ 2");
        until("the held event is released", || (ask(&cluster, 1, "GET {b}released") == Reply::bulk("2")).then_some(()));
    }
    for line in NEEDS_VERSION_4 {
        let reply = ask(&cluster, 1, line);
        assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    }
}

fn restore_backup(release: Release) {
    let mut cluster = Cluster::launch(&Shape::one().partitions(2), &[false]);
    cluster.node_mut(1).binary = Some(crate::order_book::program());
    start(&mut cluster, &[1]);
    ask(&cluster, 1, "DBSIZE");
    let backup = cluster.folder().join("backup");
    unpack(&format!("v{}/backup", release.version), &backup);
    recreate(&mut cluster, &[1], &backup, "restored");
    assert_fixture(&cluster, release, "{a}");
    if release.version >= 5 {
        machines::assert_session_has_ended(&cluster, "{a}");
    }
}

fn upgrade_under_load(release: Release) {
    // The released binary is not optimised, so its scripts need a long budget.
    let shape = Shape::three().core(&ALL).suspicion("5 s").set_text("node", "durability", "sync");
    // The patience of a released leader follows the read lease, not the suspicion time.
    let shape = shape.fixed_lease("500 ms");
    let mut cluster =
        Cluster::launch(&shape.set_text("limits", "script_time", "1 s").partitions(64).joiners(1), &[false; 4]);
    (1..=4).for_each(|node| cluster.node_mut(node).binary = Some(binary_of(release.variable)));
    start(&mut cluster, &ALL);
    wait_for_full_membership(&cluster);
    let written = write_everything(&cluster);
    write(&cluster, release, "{0}");

    // Old and new leaders must log what the other build applies in the same way.
    upgrade_two_nodes(&mut cluster, release.variable, |cluster, step| {
        write(cluster, release, &format!("{{{step}}}"));
        ALL.into_iter().for_each(|node| run_key_commands(cluster, node, step));
        if release.version >= 4 {
            large_keys::write(cluster, step);
        }
        cluster.assert_equal(&ALL);
        [[3, 1], [1, 3]].into_iter().for_each(|nodes| assert_cursor_continues(cluster, nodes));
    });
    large_keys::assert_large_write_is_refused_below_version_5(&cluster, release.version);
    let load = finish_upgrade(&mut cluster);
    let own = identity(&cluster, 1);
    assert_eq!(ALL.map(|node| identity(&cluster, node)), [own.as_str(); 3]);
    kill_and_start(&mut cluster);
    assert_eq!(ALL.map(|node| identity(&cluster, node)), [own.as_str(); 3]);
    load.stop().assert_held(&cluster, 3);
    assert_everything(&cluster, &written);
    (0..=4).for_each(|step| assert_written(&cluster, release, &format!("{{{step}}}")));
    assert_eq!(cluster.loss_gen_of_a_reply(1), 0);
    if release.version >= 4 {
        large_keys::write(&cluster, 5);
    }
    large_keys::assert_finalized(&cluster);
    cluster.assert_equal(&ALL);

    assert_release_is_refused(&mut cluster, release.variable, "has format 9");
}

#[test]
fn disks_of_version_3_open_whole_before_and_after_finalizing() {
    open_disks_and_finalize(VERSION_3);
}

#[test]
fn a_backup_of_version_3_is_restored_whole() {
    restore_backup(VERSION_3);
}

#[test]
#[ignore = "needs the released binary"]
fn a_sync_cluster_of_version_3_is_upgraded_under_load() {
    upgrade_under_load(VERSION_3);
}

#[test]
fn disks_of_version_4_open_whole_before_and_after_finalizing() {
    open_disks_and_finalize(VERSION_4);
}

#[test]
fn a_backup_of_version_4_is_restored_whole() {
    restore_backup(VERSION_4);
}

#[test]
#[ignore = "needs the released binary"]
fn a_sync_cluster_of_version_4_is_upgraded_under_load() {
    upgrade_under_load(VERSION_4);
}

#[test]
fn disks_of_version_5_open_whole_before_and_after_finalizing() {
    open_disks_and_finalize(VERSION_5);
}

#[test]
fn a_backup_of_version_5_is_restored_whole() {
    restore_backup(VERSION_5);
}

#[test]
#[ignore = "needs the released binary"]
fn a_sync_cluster_of_version_5_is_upgraded_under_load() {
    upgrade_under_load(VERSION_5);
}

#[test]
fn disks_of_version_6_open_whole_before_and_after_finalizing() {
    open_disks_and_finalize(VERSION_6);
}

#[test]
fn a_clean_stop_of_version_6_resumes_whole() {
    let mut cluster = with_disks("v6/stopped", "memory");
    start(&mut cluster, &ALL);
    assert_whole(&cluster, VERSION_6, 6);
    assert_eq!(cluster.loss_gen_of_a_reply(1), 0);
}

#[test]
fn a_crash_of_version_6_in_async_mode_continues_from_its_disks() {
    let mut cluster = with_disks("v6/async", "async");
    start(&mut cluster, &ALL);
    ALL.into_iter()
        .for_each(|node| until("it has a new incarnation", || (incarnation(&cluster, node) > 3).then_some(())));
    until("the loss is accepted", || cli(&cluster, 1, &["core", "accept-loss", "--all"]).ok());
    assert_whole(&cluster, VERSION_6, 6);
}

#[test]
fn a_backup_of_version_6_is_restored_whole() {
    restore_backup(VERSION_6);
}

#[test]
#[ignore = "needs the released binary"]
fn a_sync_cluster_of_version_6_is_upgraded_under_load() {
    upgrade_under_load(VERSION_6);
}
