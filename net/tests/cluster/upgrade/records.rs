//! What the fixtures of version 3 and later hold.
//!
//! The order book example of each release wrote them: three joined nodes in `sync` mode took the requests of `writes.txt` up to
//! that version, a backup and a clean stop, took those requests again under another tag, and were killed. The folder `stopped`
//! has the same data after a clean stop in `memory` mode, and `async` after a crash in that mode.

use std::fs;

use super::cli;
use crate::daemons::{Cluster, quorate, until};
use crate::leases::{field, text};
use crate::resp::Reply;
use crate::stopping::{ask, ask_with};
use crate::transactions::show;

/// The fixtures of one release.
#[derive(Clone, Copy)]
pub(super) struct Release {
    pub(super) version: u8,
    writes: &'static str,
    pub(super) cursor: &'static str,
}

/// Commit 06b8921e.
pub(super) const VERSION_3: Release = Release {
    version: 3,
    writes: include_str!("../../fixtures/v3/writes.txt"),
    cursor: include_str!("../../fixtures/v3/cursor"),
};

/// Commit a579eaa4.
pub(super) const VERSION_4: Release = Release {
    version: 4,
    writes: concat!(include_str!("../../fixtures/v3/writes.txt"), include_str!("../../fixtures/v4/writes.txt")),
    cursor: include_str!("../../fixtures/v4/cursor"),
};

/// Commit 62baa021.
pub(super) const VERSION_5: Release = Release {
    version: 5,
    writes: concat!(
        include_str!("../../fixtures/v3/writes.txt"),
        include_str!("../../fixtures/v4/writes.txt"),
        include_str!("../../fixtures/v5/writes.txt")
    ),
    cursor: include_str!("../../fixtures/v5/cursor"),
};

/// Commit 07cba7a6.
pub(super) const VERSION_6: Release = Release {
    version: 6,
    writes: concat!(
        include_str!("../../fixtures/v3/writes.txt"),
        include_str!("../../fixtures/v4/writes.txt"),
        include_str!("../../fixtures/v5/writes.txt"),
        include_str!("../../fixtures/v6/writes.txt")
    ),
    cursor: include_str!("../../fixtures/v6/cursor"),
};

const COUNTING_SCRIPT: &str = "return redis.call('INCR', KEYS[1])";

/// Sends the requests that the fixtures hold, with `@` as the tag.
pub(super) fn write(cluster: &Cluster, release: Release, tag: &str) {
    for line in release.writes.replace('@', tag).lines() {
        let request: Vec<String> = serde_json::from_str(line).expect("a list of arguments");
        let arguments: Vec<&str> = request.iter().map(String::as_str).collect();
        // The released binary is not optimised, and refuses scripts for a moment after a slow one.
        let reply = until(line, || Some(ask_with(cluster, 2, &arguments)).filter(|reply| !reply.is_error("OVERLOAD")));
        assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    }
}

pub(super) fn assert_written(cluster: &Cluster, node: u16, release: Release, tag: &str) {
    ask(cluster, node, "DBSIZE");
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
        let shown: Vec<String> = requests.split("; ").map(|line| show(&ask(cluster, node, line))).collect();
        assert_eq!(shown.join(" "), replies, "{requests}");
    }
    let key = format!("{tag}runs");
    let retry = ["REQUEST.RUN", &key, "ID", "order-2", "DO", "EVAL", COUNTING_SCRIPT, "1", &key];
    assert_eq!(ask_with(cluster, node, &retry), Reply::Int(1));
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
            assert_eq!(ask(cluster, node, &request.replace('@', tag)), Reply::Int(count), "{request}");
        }
    }
}

pub(super) fn next_cursor(cluster: &Cluster, node: u16) -> String {
    let read = || Some(ask(cluster, node, "FEED.READ $")).filter(|reply| !reply.is_error("LOADING"));
    text(&field(&until("the feed is read", read), "next"))
}

pub(super) fn assert_fixture(cluster: &Cluster, node: u16, release: Release, tag: &str) {
    assert_written(cluster, node, release, tag);
    let position = cluster.connect(node).ask(&["MACHINE.QUERY", &format!("{tag}book"), "book", "POSITION 7"]);
    assert_eq!((position, ask(cluster, node, "AUTH desk pw")), (Reply::bulk("3"), Reply::ok()));
    assert!(until("the core answers", || cli(cluster, node, &["core", "get", "venue"]).ok()).starts_with("Köln\n"));
    if release.version >= 4 {
        assert_eq!(ask(cluster, node, &format!("GET {{db3}}{tag}plain")), Reply::bulk("v"));
        let key = format!("{tag}own");
        let retry = ["REQUEST.RUN", &key, "ID", "order-3", "DO", "EVAL", COUNTING_SCRIPT, "1", &key];
        assert_eq!(ask_with(cluster, node, &retry), Reply::Int(1), "a reply that was stored with its user");
    }
    if release.version >= 5 {
        assert_eq!(ask(cluster, node, &format!("XLEN {tag}book:fills")), Reply::Int(1));
        assert!(
            show(&field(&ask(cluster, node, &format!("WAITLIST.GET {tag}trade t1")), "said")).starts_with("[[by desk ")
        );
    }
    if release.version >= 6 {
        assert_records_of_version_6(cluster, node, tag);
    }
}

/// Checks what the user `desk` and an ingest wrote under their ids, and the records that version 6 added to the fixtures.
fn assert_records_of_version_6(cluster: &Cluster, node: u16, tag: &str) {
    let shown = |line: &str| show(&ask(cluster, node, &line.replace('@', tag)));
    assert_eq!(shown("XPENDING @claims workers"), "[1 1-1 1-1 [[bob 1]]]");
    assert_eq!(shown("EVENT.ADD @buffer 2000 second ID e2 SOURCE web SEQ 2 DO INCR @released"), "DUPLICATE");
    assert_eq!(shown("GET @released"), "1");
    assert_eq!(field(&ask(cluster, node, &format!("VV.GET {tag}stock")), "value"), Reply::bulk("5"));
    let retry = format!("REQUEST.RUN {tag}sold ID order-4 DO INCR {tag}sold");
    let sold = until("the group is led", || {
        let mut desk = cluster.connect(node);
        assert_eq!(desk.ask_line("AUTH desk pw"), Reply::ok());
        Some(desk.ask_line(&retry)).filter(|reply| !matches!(reply, Reply::Error(_)))
    });
    assert_eq!(sold, Reply::Int(1), "the retry is recognised");
    let file = cluster.folder().join("goals.csv");
    fs::write(&file, "team,goals\nhome,2\naway,1\n").expect("the folder is writable");
    let (source, command) = (format!("goals{}", &tag[1..2]), format!("INCRBY {{{tag}}}goals {{goals}}"));
    let mut ingest = quorate();
    ingest.args(["ingest", "-", "--format", "csv", "--sequence", "@line", "--source", &source, "--command", &command]);
    let ingest = ingest.args(["--connect", &cluster.native(node)]).stdin(fs::File::open(file).expect("it was written"));
    assert!(ingest.output().expect("the binary is built").status.success());
    assert_eq!(shown("GET @goals"), "3", "the rows count once");
}
