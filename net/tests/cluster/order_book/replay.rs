//! The book's journal, and its replay by the example's program.

use std::process::Command;

use super::{ALL, program, send, start_exchange};
use crate::daemons::{Cluster, Shape, until};
use crate::resp::Reply;
use crate::stopping::ask;

/// Runs a subcommand of `machine` in the folder of the cluster.
#[track_caller]
pub(crate) fn assert_machine(cluster: &Cluster, line: &str, code: i32, part: &str) {
    let ended = Command::new(program()).current_dir(cluster.folder()).arg("machine").args(line.split(' ')).output();
    let ended = ended.expect("it was built");
    let text = String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned();
    assert!(ended.status.code() == Some(code) && text.contains(part), "{line}: {} {text}", ended.status);
}

fn order(cluster: &Cluster, input: &str) {
    let call = || send(cluster, 1, "MACHINE.CALL", "{ACME}", input);
    let reply = until("the book is active", || Some(call()).filter(|reply| !reply.is_error("NOMACHINE")));
    assert!(reply.text().contains("ACCEPTED"), "{input}: {reply:?}");
}

#[test]
fn a_saved_journal_replays_offline_and_a_trimmed_one_is_refused() {
    let mut cluster = start_exchange(&Shape::three().core(&ALL));
    let address = cluster.resp(2);
    let save =
        |line: &str, code, part: &str| assert_machine(&cluster, &format!("{line} --connect {address}"), code, part);
    order(&cluster, "SELL 1 101 500 3600000");
    save("dump {ACME}:none book.dump", 1, "holds no instance");
    save("journal {ACME}:journal whole", 1, "holds no records");
    assert_eq!(ask(&cluster, 3, "MACHINE.JOURNAL {ACME} {ACME}:journal MAXLEN 1000"), Reply::ok());
    save("dump {ACME} book.dump", 0, "saved");
    save("dump {ACME} book.dump", 1, "cannot create");
    // More than one page of the stream.
    let mut client = cluster.connect(1);
    for _ in 0..300 {
        assert!(client.ask(&["MACHINE.CALL", "{ACME}", "book", "BUY 2 101 1"]).text().contains("ACCEPTED"));
    }
    save("journal {ACME}:journal whole", 0, "saved 300 records");
    // What remains of a record that is too long.
    assert_eq!(ask(&cluster, 1, "XADD {ACME}:journal 9000-0 entry 1-9000 time 1"), Reply::bulk("9000-0"));
    save("journal {ACME}:journal shortened", 0, "saved 301 records");
    assert_eq!(ask(&cluster, 3, "MACHINE.JOURNAL {ACME} {ACME}:journal MAXLEN 290"), Reply::ok());
    order(&cluster, "BUY 2 101 1");
    save("journal {ACME}:journal trimmed", 0, "saved 290 records");

    cluster.kill_together(&ALL);
    assert_machine(&cluster, "replay book.dump whole", 0, "replayed 300 records");
    assert_machine(&cluster, "replay book.dump trimmed", 1, "has a gap between entry");
    assert_machine(&cluster, "replay book.dump shortened", 1, "ends with a gap: record 301");
    assert_machine(&cluster, "replay book.dump whole --as-version 9", 1, "lacks version 9");
    assert_machine(&cluster, "replay whole book.dump", 1, "whole: the dump has an unknown header at byte 0");
    assert_machine(&cluster, "replay book.dump book.dump", 1, "book.dump: the journal has an unknown header");
    assert_machine(&cluster, "replay book.dump whole --until 2200-01-01T00:00:00Z", 0, "before --until");
    assert_machine(&cluster, "replay book.dump absent", 1, "cannot read absent");
}

#[test]
fn a_journal_needs_an_instance_and_a_stream_that_its_caller_may_write() {
    let cluster = start_exchange(&Shape::three().core(&ALL));
    order(&cluster, "SELL 1 101 5");
    for line in ["SET {ACME}:text x", "ACL SETUSER ann on >hunter2 +@all ~{ACME} ~{ACME}:journal"] {
        assert_eq!(ask(&cluster, 1, line), Reply::ok(), "{line}");
    }
    for (line, code) in [
        ("MACHINE.JOURNAL {ACME} other MAXLEN 9", "CROSSSLOT"),
        ("MACHINE.JOURNAL {ACME} {ACME}:text MAXLEN 9", "WRONGTYPE"),
        ("MACHINE.JOURNAL {ACME} {ACME}:journal MAXLEN 0", "ERR"),
        ("MACHINE.JOURNAL {ACME}:none {ACME}:journal MAXLEN 9", "ERR"),
        ("MACHINE.DUMP {ACME} REPLAY", "ERR"),
    ] {
        assert!(ask(&cluster, 1, line).is_error(code), "{line}");
    }
    let mut ann = cluster.connect(1);
    until("the node knows the user", || (ann.ask(&["AUTH", "ann", "hunter2"]) == Reply::ok()).then_some(()));
    assert!(ann.ask(&["MACHINE.JOURNAL", "{ACME}", "{ACME}:fills", "MAXLEN", "1"]).is_error("NOPERM"));
    assert_eq!(ann.ask(&["MACHINE.JOURNAL", "{ACME}", "{ACME}:journal", "MAXLEN", "9"]), Reply::ok());
    assert!(ask(&cluster, 1, "MACHINE.JOURNAL {ACME} {ACME}:other OFF").is_error("ERR"));
    order(&cluster, "BUY 2 101 1");
    assert_eq!(ask(&cluster, 1, "MACHINE.JOURNAL {ACME} {ACME}:journal OFF"), Reply::ok());
    order(&cluster, "BUY 2 101 1");
    assert_eq!(ask(&cluster, 1, "XLEN {ACME}:journal"), Reply::Int(1));
}
