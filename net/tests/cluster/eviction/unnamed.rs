//! A key stays while it is in use, also if no plain command names it.

use super::*;
use crate::order_book::start_exchange;

/// Together they write four times what fits.
const ROUNDS: u32 = 140;

/// Writes and reads new keys, and sends `lines` after each hundred.
fn churn(resp: &mut Resp, lines: &[&[&str]]) {
    for round in 0..ROUNDS {
        let keys = names("cache:", round * 100..(round + 1) * 100);
        fill(resp, &keys);
        count_hits(resp, &keys);
        for line in lines {
            let reply = resp.ask(line);
            assert!(!matches!(reply, Reply::Error(_) | Reply::Nil), "round {round}: {line:?} gave {reply:?}");
        }
    }
    assert!(number(resp, "evicted_keys") > 5_000);
}

fn evicting_all() -> Shape {
    caching(Shape::one()).set("eviction", "keys", r#"["*"]"#)
}

#[test]
fn the_output_stream_and_the_journal_of_a_busy_machine_stay() {
    let cluster = start_exchange(&evicting_all());
    let resp = &mut cluster.connect(1);
    assert_eq!(resp.ask_line("XGROUP CREATE {A}:fills g 0 MKSTREAM"), Reply::ok());
    resp.ask(&["MACHINE.CALL", "{A}", "book", "BUY 1 10 1000"]);
    assert_eq!(resp.ask_line("MACHINE.JOURNAL {A} {A}:journal MAXLEN 1000"), Reply::ok());
    churn(resp, &[&["MACHINE.CALL", "{A}", "book", "SELL 2 10 1"]]);
    assert_eq!(resp.ask_line("XLEN {A}:fills"), Reply::Int(ROUNDS.into()));
    assert_eq!(resp.ask_line("XLEN {A}:journal"), Reply::Int(ROUNDS.into()));
    assert_eq!(resp.ask_line("XGROUP DESTROY {A}:fills g"), Reply::Int(1));
}

#[test]
fn the_undeclared_keys_of_a_script_stay() {
    let cluster = start_exchange(&evicting_all());
    let resp = &mut cluster.connect(1);
    assert_eq!(resp.ask_line("SET {s}rate 1"), Reply::ok());
    let script = "return redis.call('INCRBY', '{s}sum', redis.call('GET', '{s}rate'))";
    churn(resp, &[&["EVAL", script, "1", "{s}"]]);
    assert_eq!(resp.ask_line("GET {s}sum"), Reply::bulk(ROUNDS.to_string()));
}

#[test]
fn the_keys_of_blocking_commands_stay() {
    let cluster = start_exchange(&evicting_all());
    let resp = &mut cluster.connect(1);
    assert_eq!(resp.ask_line("RPUSH ring a b"), Reply::Int(2));
    assert_eq!(resp.ask_line("XADD ticks 1-0 px 1"), Reply::bulk("1-0"));
    let rotate = ["BLMOVE", "ring", "ring", "LEFT", "RIGHT", "1"];
    churn(resp, &[&rotate, &["XREAD", "BLOCK", "1000", "STREAMS", "ticks", "0"]]);
}
