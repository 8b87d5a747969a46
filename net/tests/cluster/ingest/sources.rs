//! What a `--source` of standard input skips was applied before.

use super::commands::start;
use super::get;
use super::processes::Ingest;
use crate::daemons::{Cluster, Shape, until};
use crate::redis_tools::ask;
use crate::resp::Reply;

const OTHER_INPUT: &str = "not what earlier runs have read";

/// Returns a row for each letter, which is its key, numbered from `first`.
fn rows(first: u64, keys: &str) -> String {
    (first..).zip(keys.chars()).map(|(number, key)| format!("{{\"k\": \"{key}\", \"n\": {number}}}\n")).collect()
}

fn count(cluster: &Cluster, arguments: &str, rows: &str) -> Ingest {
    start(&cluster.native(1), &format!("ingest - {arguments}"), &["INCR {k}"]).input(rows)
}

fn counts(cluster: &Cluster) -> [u64; 4] {
    ["a", "b", "c", "d"].map(|key| get(cluster, key).unwrap_or(0))
}

#[test]
fn another_file_under_the_same_source_fails_without_an_effect() {
    let cluster = Cluster::start(&Shape::one());
    for arguments in ["--sequence @line --source goals", "--sequence n --source goals"] {
        ask(&mut cluster.connect(1), "FLUSHALL");
        count(&cluster, arguments, &rows(1, "abca")).exits(0, &["skipped: 0"]);
        // Of the same length, shorter and longer; unlike at the start, in the middle and at the end.
        for keys in ["dbca", "adca", "abcd", "abba", "b", "ad", "abc", "bbcad", "adcad"] {
            count(&cluster, arguments, &rows(1, keys)).exits(1, &[OTHER_INPUT, "new --source"]);
            assert_eq!(counts(&cluster), [2, 1, 1, 0], "{keys}");
        }
        count(&cluster, arguments, &rows(1, "abca")).exits(0, &["skipped: 4"]);
        count(&cluster, arguments, &rows(1, "abcad")).exits(0, &["skipped: 4"]);
        assert_eq!(counts(&cluster), [2, 1, 1, 1]);
        count(&cluster, "--source goals --forget", "").exits(0, &[]);
        count(&cluster, arguments, &rows(1, "dd")).exits(0, &["skipped: 0"]);
    }
}

#[test]
fn a_producer_may_resend_from_the_middle_of_its_feed() {
    let cluster = Cluster::start(&Shape::one());
    let send = |rows: String| count(&cluster, "--sequence n --source s", &rows);
    send(rows(1, "abc")).exits(0, &[]);
    send(rows(2, "bcd")).exits(0, &["skipped: 2"]);
    send(rows(3, "ca")).exits(1, &[OTHER_INPUT]);
    send(rows(3, "c") + &rows(5, "a")).exits(1, &[OTHER_INPUT, "lacks number 4"]);
    send(rows(1, "abcda")).exits(0, &["skipped: 4"]);
    send(rows(6, "bcd")).exits(0, &["skipped: 0"]);
    send(rows(6, "bad")).exits(1, &[OTHER_INPUT]);
    assert_eq!(counts(&cluster), [2; 4]);
}

#[test]
fn a_stop_before_the_comparison_does_not_blame_the_input() {
    let cluster = Cluster::start(&Shape::one());
    count(&cluster, "--sequence n --source s", &rows(1, "abc")).exits(0, &[]);
    let mut ingest = start(&cluster.native(1), "ingest - --sequence n --source s", &["INCR {k}"]);
    // The error for the second row shows that the first has been read.
    ingest.write(rows(1, "a") + "{\"k\": \"b\", \"n\": \"x\"}\n");
    ingest.wait_for_output("invalid sequence number");
    assert!(!ingest.stop().exits(1, &["stopped before this input could be compared"]).contains(OTHER_INPUT));
    count(&cluster, "--sequence n --source s", &rows(1, "abcd")).exits(0, &["skipped: 3"]);
    assert_eq!(counts(&cluster), [1; 4]);
}

#[test]
fn a_message_for_what_is_not_defined_yet_keeps_its_number() {
    const DOOR: &str = "initial = 'shut'\n[[rule]]\nfrom = 'shut'\nevent = 'push'\nto = 'open'";
    let cluster = Cluster::start(&Shape::one());
    let mut resp = cluster.connect(1);
    let cases: [(&str, &str, &[&str]); 3] = [
        ("SM.APPLY a push", "there is no machine", &["SM.DEFINE", "a", DOOR]),
        ("SM.APPLY b push USING door", "no shared definition", &["SM", "SHARE", "door", DOOR]),
        ("XCLAIM c group me 0 1-1", "NOGROUP", &["XGROUP", "CREATE", "c", "group", "$", "MKSTREAM"]),
    ];
    for (number, (template, error, cure)) in cases.into_iter().enumerate() {
        let arguments = format!("ingest - --sequence n --source s{number} --retry-for 1");
        let ingest = || start(&cluster.native(1), &arguments, &[template]).input(rows(1, "a"));
        ingest().exits(1, &[error, "gave up"]);
        assert_eq!(resp.ask(cure), Reply::ok());
        ingest().exits(0, &["processed: 1, duplicate writes skipped: 0"]);
    }
    for key in ["a", "b"] {
        assert!(matches!(resp.ask(&["SM.HISTORY", key]), Reply::Array(steps) if steps.len() == 1), "{key}");
    }
}

#[test]
fn a_row_whose_refusal_has_used_up_its_number_is_an_error_in_later_runs_too() {
    let cluster = Cluster::start(&Shape::one());
    let ingest = || count(&cluster, "--sequence @line --source s", &rows(1, "abc"));
    ask(&mut cluster.connect(1), "SET b text");
    ingest().exits(1, &["standard input:2", "not an integer"]);
    ask(&mut cluster.connect(1), "DEL b");
    ingest().exits(1, &["standard input:2", "refused in an earlier run"]);
}

/// A run that has lost the reply to a write leaves the same state as this other sender.
#[test]
fn a_refusal_that_ingest_has_not_seen_is_reported_by_the_retry() {
    let cluster = Cluster::start(&Shape::one());
    let mut resp = cluster.connect(1);
    ask(&mut resp, "SET a text");
    ask(&mut resp, "REQUEST.ID s#0");
    assert!(ask(&mut resp, "INCR a").is_error("ERR"));
    count(&cluster, "--sequence n --source s", &rows(0, "a")).exits(1, &["refused in an earlier run or attempt"]);
}

/// Creates a user with the rights that the manual lists for ingest, and returns its arguments.
pub(super) fn create_user(cluster: &Cluster, user: &str) -> String {
    let line = format!("ACL SETUSER {user} on >secret ~? ~count:* ~ingest-* +@read +@write +request.session");
    until("the user is set", || (ask(&mut cluster.connect(1), &line) == Reply::ok()).then_some(()));
    format!("--user {user} --password secret")
}

#[test]
fn each_user_has_its_own_source_of_a_name() {
    let cluster = Cluster::start(&Shape::one());
    let logins = ["ann", "bob"].map(|user| create_user(&cluster, user));
    for skipped in ["skipped: 0", "skipped: 2"] {
        for (login, keys) in logins.iter().zip(["ab", "ac"]) {
            count(&cluster, &format!("--sequence n --source s {login}"), &rows(1, keys)).exits(0, &[skipped]);
        }
    }
    assert_eq!(counts(&cluster), [2, 1, 1, 0]);
}
