//! Stories of a state machine that the host has brought: it is the same everywhere, whatever happens to the replicas.

#[path = "../../examples/ledger/accounts.rs"]
mod accounts;

use std::sync::atomic::{AtomicU64, Ordering};

use quorate_engine::config::Config;
use quorate_engine::ids::Slot;
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::hosted::{Applied, Maker, StateMachine};
use quorate_engine::output::Event;
use quorate_engine::testing::cluster::Cluster;

use accounts::Accounts;

use crate::support::{A, B, C, G};

const BOOK: &[u8] = b"book:1";

fn with(machine: Maker) -> Cluster {
    let config = Config {
        log_bytes: 32 << 10,
        segment_bytes: 1 << 10,
        value_bytes_max: 1 << 10,
        key_bytes_max: 256,
        machine: Some(machine),
        ..Config::default()
    };
    let mut cluster = Cluster::start_with_core(3, 1, 3, 2, config);
    cluster.settle();
    cluster
}

fn ask(cluster: &mut Cluster, op: Op, key: &[u8], words: &str) -> String {
    let token = cluster.submit(Command { value: words.as_bytes(), ..Command::new(op, key) });
    cluster.settle();
    cluster.told(token)
}

#[test]
fn it_outlives_its_leaders_and_a_blank_replica_gets_it_with_the_snapshot() {
    let mut cluster = with(Maker::new(Accounts::default));
    for name in ["ann", "ben"] {
        assert_eq!(ask(&mut cluster, Op::Hosted, BOOK, &format!("deposit {name} 5000")), format!("{name} 5000"));
    }
    assert_eq!(ask(&mut cluster, Op::Hosted, b"book:2", "deposit ann 7"), "ann 7");
    cluster.crash(C);
    // More than the log holds, so that nobody can read it all.
    for step in 0..1_500_u64 {
        let (from, to) = if step % 3 == 0 { ("ann", "ben") } else { ("ben", "ann") };
        ask(&mut cluster, Op::Hosted, BOOK, &format!("transfer {from} {to} {}", step % 13));
        if step % 100 == 0 {
            cluster.set(format!("key{step}").as_bytes(), b"stands beside it");
        }
    }
    let before = ask(&mut cluster, Op::HostedInfo, BOOK, "ann");
    cluster.restart(C);
    cluster.run_for(300);
    let (one, other) = (cluster.status(A, G), cluster.status(C, G));
    assert_eq!((one.applied, one.digest), (other.applied, other.digest));
    cluster.take_over(G, C);
    cluster.run_for(300);
    assert_eq!(ask(&mut cluster, Op::HostedInfo, BOOK, "ann"), before);
    assert_eq!(ask(&mut cluster, Op::HostedInfo, BOOK, ""), "10000");
    assert_eq!(ask(&mut cluster, Op::HostedInfo, b"book:2", ""), "7");
    assert_eq!(ask(&mut cluster, Op::Hosted, BOOK, "transfer ann ben 1000000"), format!("refused: ann has {before}"));
    cluster.check();
}

#[test]
fn an_input_with_an_id_is_executed_once() {
    let mut cluster = with(Maker::new(Accounts::default));
    let mut input = Vec::new();
    Command { value: b"deposit ann 5", ..Command::new(Op::Hosted, BOOK) }.encode_into(&mut input);
    for _ in 0..3 {
        let token = cluster.submit(Carried { fence: None, request: Some(b"0-1") }.around(&input));
        cluster.settle();
        assert_eq!(cluster.told(token), "ann 5");
    }
    assert_eq!(ask(&mut cluster, Op::HostedInfo, BOOK, ""), "5");
}

/// Breaks the one rule there is: the second one that is made replies something else.
struct Random(u64);

static MADE: AtomicU64 = AtomicU64::new(0);

impl StateMachine for Random {
    fn apply(&mut self, _at: &Applied<'_>, _input: &[u8], reply: &mut Vec<u8>) {
        reply.push(u8::from(self.0 == 1));
    }

    fn ask(&self, _slot: Slot, _question: &[u8], _reply: &mut Vec<u8>) {}

    fn snapshot(&self, _slot: Slot, out: &mut Vec<u8>) {
        out.extend(self.0.to_le_bytes());
    }

    fn restore(&mut self, _slot: Slot, snapshot: &[u8]) -> bool {
        snapshot.is_empty() || snapshot.len() == 8
    }
}

#[test]
fn one_that_replies_something_else_is_found() {
    let mut cluster = with(Maker::new(|| Random(MADE.fetch_add(1, Ordering::Relaxed))));
    ask(&mut cluster, Op::Hosted, BOOK, "");
    cluster.run_for(100);
    ask(&mut cluster, Op::Hosted, BOOK, "");
    cluster.run_for(1_000);
    assert!(cluster.events().iter().any(|(_, event)| matches!(event, Event::Diverged { .. })));
}

#[test]
fn without_one_inputs_are_refused_by_everybody_alike() {
    let mut cluster = Cluster::start_with_core(3, 1, 3, 2, Config::default());
    cluster.settle();
    assert!(ask(&mut cluster, Op::Hosted, BOOK, "x").starts_with("ERR this node has no state machine"));
    cluster.run_for(100);
    assert_eq!(cluster.status(A, G).digest, cluster.status(B, G).digest);
    cluster.check();
}
