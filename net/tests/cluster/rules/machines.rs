//! The streams of a machine: who may write to them under a lease, and which of them may be a journal.

use super::{assert_refused, fill, send};
use crate::daemons::Shape;
use crate::leases::granted;
use crate::order_book::replay::assert_machine;
use crate::order_book::start_exchange;
use crate::resp::{Reply, Resp};
use crate::transactions::{check, run};

/// Makes `count` fills in the book under `key`.
fn trade(client: &mut Resp, key: &str, count: usize) {
    for input in ["BUY 1 100 1", "SELL 2 100 1"].repeat(count) {
        let reply = client.ask(&["MACHINE.CALL", key, "book", input]);
        assert!(matches!(reply, Reply::Bulk(_)), "{reply:?}");
    }
}

#[test]
fn a_journal_shares_its_key_with_no_other_stream() {
    let cluster = start_exchange(&Shape::three().partitions(1));
    let client = &mut cluster.connect(2);
    trade(client, "{A}", 20);
    send(client, "MACHINE.CALL {A}b book PUBLISH; MACHINE.JOURNAL {A}b {A}b:journal MAXLEN 9; XADD {A}:jobs * f v");
    for (stream, cause) in [
        ("{A}:fills", "output stream"),
        ("{A}b:fills", "output stream"),
        ("{A}b:journal", "another instance"),
        ("{A}:jobs", "no journal records"),
    ] {
        assert_refused(client, &format!("MACHINE.JOURNAL {{A}} {stream} MAXLEN 5"), "ERR", cause);
    }
    trade(client, "{A}", 1);
    check(client, &[("XLEN {A}:fills; XLEN {A}:jobs", "21 1")]);

    // The records of a journal that has ended are its instance's, which may continue them.
    send(client, "MACHINE.CALL {A}b book PUBLISH; MACHINE.JOURNAL {A}b {A}b:journal OFF");
    assert_refused(client, "MACHINE.JOURNAL {A} {A}b:journal MAXLEN 5", "ERR", "another instance");
    send(client, "MACHINE.JOURNAL {A}b {A}b:journal MAXLEN 9; MACHINE.JOURNAL {A}b {A}b:journal MAXLEN 7");

    // What is still in flight counts too.
    let replies = run(client, "MACHINE.CALL {A}c book PUBLISH; MACHINE.JOURNAL {A}c {A}c:fills MAXLEN 5");
    assert!(replies.ends_with("PUBLISHING -ERR"), "{replies}");
    check(client, &[("MACHINE.JOURNAL {A}c {A}d:fills MAXLEN 5; MACHINE.JOURNAL {A} {A}d:fills MAXLEN 5", "OK -ERR")]);

    assert_refused(client, "MACHINE.CALL {A}d book PUBLISH", "ERR", "key of a journal");
    check(client, &[("MACHINE.INFO {A}d; MACHINE.JOURNAL {A}c {A}d:fills OFF", "nil OK")]);
    trade(client, "{A}d", 1);
}

#[test]
fn a_lease_fences_inputs_but_not_consumer_groups_or_the_trim_of_a_journal() {
    let cluster = start_exchange(&Shape::three().partitions(1));
    let [handler, worker] = &mut [1, 2].map(|node| cluster.connect(node));
    send(handler, "MACHINE.CALL {A} book PUBLISH; MACHINE.JOURNAL {A} {A}:journal MAXLEN 99");
    send(handler, "XGROUP CREATE {A}:jobs g 0 MKSTREAM");
    let token = granted(&handler.ask(&["LEASE.GRANT", "A", "handler", "EX", "600"]));
    send(handler, &format!("LEASE.USE A {token}"));
    check(worker, &[("XGROUP CREATE {A}:fills g 0 MKSTREAM", "OK")]);
    trade(handler, "{A}", 4);

    send(
        worker,
        "XREADGROUP GROUP g ann COUNT 3 STREAMS {A}:fills >; XREADGROUP GROUP g ann BLOCK 9000 STREAMS {A}:fills >",
    );
    check(
        worker,
        &[
            ("XACK {A}:fills g 1-0; REQUEST.RUN {A} ID once DO XACK {A}:fills g 2-0", "1 1"),
            ("XCLAIM {A}:fills g bob 0 3-0 JUSTID; XAUTOCLAIM {A}:fills g bob 0 4-0 JUSTID", "[3-0] [0-0 [4-0] []]"),
            ("MULTI; XACK {A}:fills g 3-0; SET {A}:done 1; EXEC", "OK -LEASEREQUIRED"),
            ("MULTI; XACK {A}:fills g 3-0; EXEC", "OK [1]"),
            ("REQUEST.RUN {A} FENCE 0-1 DO XACK {A}:fills g 4-0", "-FENCED"),
            ("EVAL return(redis.call('XACK',KEYS[1],'g','4-0')) 1 {A}:fills", "1"),
            ("XREADGROUP GROUP g ann BLOCK 1 STREAMS {A}:fills >; XGROUP DESTROY {A}:fills g", "nil 1"),
        ],
    );
    for line in [
        "MACHINE.CALL {A} book PUBLISH",
        "MACHINE.DEL {A}",
        "MACHINE.LOAD {A} state",
        "XTRIM {A}:fills MAXLEN 0",
        "XADD {A}:fills * f v",
        "XDEL {A}:journal 1-0",
        "DEL {A}:journal",
        "XACK {A}:jobs g 1-0",
    ] {
        assert_refused(worker, line, "LEASEREQUIRED", "REQUEST.RUN key FENCE token DO");
    }
    let archive = format!("archive {{A}}:journal archive --trim --once --connect {}", cluster.resp(2));
    assert_machine(&cluster, &archive, 0, "");
    check(worker, &[("XLEN {A}:journal; XLEN {A}:fills", "1 4")]);
    check(worker, &[("MACHINE.JOURNAL {A} {A}:journal OFF", "OK"), ("XTRIM {A}:journal MAXLEN 0", "1")]);
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn a_load_of_a_running_instance_asks_for_a_freeze_even_on_a_full_node() {
    let cluster = start_exchange(&Shape::one().set_text("node", "memory_max", "4 MiB"));
    let client = &mut cluster.connect(1);
    send(client, "MACHINE.CALL {A} book PUBLISH");
    fill(client, &mut 0);
    let load = |key: &str| format!("MACHINE.LOAD {key} {}", "s".repeat(5_000));
    assert_refused(client, &load("{A}"), "ERR", "MACHINE.FREEZE");
    assert_refused(client, &load("{A}none"), "ERR", "MACHINE.FREEZE");
    check(client, &[(&format!("MACHINE.FREEZE {{A}}; {}", load("{A}")), "1 -OOM")]);
}
