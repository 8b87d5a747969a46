//! What the order books of commits 62baa021 and 07cba7a6 stored: their instances in the other fixtures, and their dumps, journals,
//! snapshot and archive.
//!
//! Each book `TAGbook` took `OPEN 9` from the user `desk`, and was then dumped and journalled. It took a `SELL` of 5 at 101 that
//! expires in a distant future, `BUY 7 101 3`, `WATCH 8` under a session lease, `BUY 8 90 4`, and an order that expired.

use std::fs;

use crate::daemons::{Cluster, Shape, until};
use crate::leases::{field, text};
use crate::order_book::replay::assert_machine;
use crate::order_book::start_exchange;
use crate::resp::Reply;
use crate::stopping::{ask, ask_with, unpack};

fn call(cluster: &Cluster, book: &str, input: &str) -> String {
    let call = || Some(ask_with(cluster, 1, &["MACHINE.CALL", book, "book", input]));
    until("the book is active", || call().filter(|reply| !reply.is_error("NOMACHINE"))).text()
}

/// Checks that a book still has its journal, its orders and the lease that it watches, and then releases the lease.
pub(super) fn assert_session_continues(cluster: &Cluster, tag: &str) {
    let (book, session) = (format!("{tag}book"), format!("{tag}book:session:8"));
    assert_eq!(ask(cluster, 1, &format!("XLEN {tag}journal")), Reply::Int(6));
    assert!(call(cluster, &book, "SELL 3 90 1").ends_with("ACCEPTED 5:90:1"));
    let token = text(&field(&ask(cluster, 1, &format!("LEASE.TTL {session}")), "token"));
    assert_eq!(ask(cluster, 1, &format!("LEASE.RELEASE {session} FENCE {token}")), Reply::Int(1));
    assert_session_has_ended(cluster, tag);
}

/// Checks that the end of the session, which a restore causes too, has cancelled order 5 and nothing else.
pub(super) fn assert_session_has_ended(cluster: &Cluster, tag: &str) {
    let book = format!("{tag}book");
    assert!(call(cluster, &book, "BUY 9 101 1").ends_with("REJECTED owner"));
    assert!(call(cluster, &book, "BUY 3 101 5").ends_with("ACCEPTED 2:101:2"));
    assert!(call(cluster, &book, "SELL 4 90 5").ends_with(":101:3"), "only the rest of the last order is left");
}

#[test]
fn released_journals_and_archives_replay() {
    let cluster = start_exchange(&Shape::one());
    unpack("v5/machine", cluster.folder());
    assert_machine(&cluster, "replay book.dump book.journal", 0, "replayed 6 records");
    unpack("v6/machine", cluster.folder());
    unpack("v6/archive", &cluster.folder().join("archive"));
    assert_machine(&cluster, "replay book.dump book.journal", 0, "replayed 6 records");
    assert_machine(&cluster, "replay book.dump archive", 0, "replayed 6 records");
}

/// Loads a released snapshot in a cluster that still runs version 2 of the book, and then activates the version with maps.
pub(super) fn assert_snapshot_loads_and_is_upgraded(cluster: &Cluster) {
    unpack("v5/machine", cluster.folder());

    call(cluster, "{c}book", "OPEN 1");
    assert_eq!(ask(cluster, 1, "MACHINE.FREEZE {c}book"), Reply::Int(1));
    let (mut client, snapshot) =
        (cluster.connect(1), fs::read(cluster.folder().join("book.snapshot")).expect("it was unpacked"));
    let head = format!("*3\r\n$12\r\nMACHINE.LOAD\r\n$7\r\n{{c}}book\r\n${}\r\n", snapshot.len());
    client.send_bytes(&[head.as_bytes(), &snapshot, b"\r\n"].concat());
    assert_eq!(client.receive(), Reply::ok());
    assert_eq!(client.ask_line("MACHINE.RESUME {c}book"), Reply::Int(1));
    until("the version is activated", || (ask(cluster, 1, "MACHINE ACTIVATE book") == Reply::ok()).then_some(()));
    until("the book has it", || {
        (field(&ask(cluster, 1, "MACHINE.INFO {c}book"), "version") == Reply::Int(3)).then_some(())
    });
    assert!(ask(cluster, 1, "MACHINE.QUERY {c}book book DEPTH").text().contains("SELL:101:2 "));
    assert!(call(cluster, "{c}book", "BUY 7 101 5").ends_with("ACCEPTED 2:101:2"));
}
