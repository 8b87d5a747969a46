//! Transactions: atomicity, watched keys, and the rules that every write is subject to.

mod watches;

use quorate_engine::Level;
use quorate_engine::changes::{ChangeId, Wanted};
use quorate_engine::config::Config;
use quorate_engine::ids::{EntryId, Epoch, LogIndex, NodeId};
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::extension::Encoded;
use quorate_engine::machine::extension::conditional::Condition;
use quorate_engine::machine::extension::transaction::Transaction;
use quorate_engine::output::Refusal;
use quorate_engine::testing::cluster::{Cluster, End};

use crate::support::{Calls, G, config, encoded, get, increment, set, warm};

const X: &[u8] = b"{t}x";
const Y: &[u8] = b"{t}y";

fn multi(commands: &[Command<'_>]) -> Encoded {
    let mut transaction = Transaction::default();
    commands.iter().for_each(|command| transaction.push(command));
    transaction.build()
}

/// Increments Y if X is unchanged since `seen`.
fn guarded(seen: EntryId) -> Encoded {
    let mut transaction = Transaction::default();
    transaction.watch(X, seen);
    transaction.push(&increment(Y));
    transaction.build()
}

fn watch(cluster: &mut Cluster) -> EntryId {
    let token = cluster.get(X);
    cluster.settle();
    let Some(End::Done(seen, _)) = cluster.end(token) else { panic!("the read failed") };
    *seen
}

#[test]
fn the_envelope_keeps_its_bytes() {
    let command = Condition::NotEqual(b"o").set(&set(b"k", b"v"));
    let head = [&[51, 0x80, 0, 0, 1, 0, 0, 0, 43, 0, 0, 0, 0, 0, 0, 0, 1, 2][..], &[0; 14]].concat();
    let bytes = encoded(command.command());
    assert_eq!(bytes, [&head[..], b"k\x01\0\0\0o\x22\0\0\0", &set(b"k", b"v").head(), b"kv"].concat());
}

#[test]
fn malformed_envelopes_are_rejected() {
    let write = multi(&[increment(X)]);
    let good = write.command();
    assert_eq!(good.validate(), Ok(()));
    for bad in [
        Command { op: Op::MachineInfo, ..good },
        Command { op: Op::MachineInfo, number: 0x101, ..good },
        Command { number: 0x7f00, ..good },
        Command { key: Y, ..good },
        Command { value: &good.value[..good.value.len() - 1], ..good },
        multi(&[good]).command(),
        multi(&[Command::new(Op::HashScan, X); 17]).command(),
        multi(&[Command::new(Op::Flush, b"")]).command(),
        multi(&[Command::new(Op::Expired, X)]).command(),
    ] {
        assert!(bad.validate().is_err(), "{bad:?}");
    }
    assert!(!multi(&[increment(X), get(b"elsewhere")]).command().is_together());
}

#[test]
fn a_watch_sees_changes_that_were_undone_and_survives_failover() {
    let delete = Command::new(Op::GetDelete, X);
    let cases: [(_, &[Command<'_>], _); 6] = [
        (set(X, b"a"), &[set(b"{t}other", b"b"), Command { flags: Flags::IF_ABSENT, ..set(X, b"b") }], "[1]"),
        (delete, &[], "[1]"),
        (set(X, b"a"), &[set(X, b"b"), set(X, b"a")], "nil"),
        (delete, &[set(X, b"b"), delete], "nil"),
        (set(X, b"a"), &[Command::new(Op::Flush, b"")], "nil"),
        (Command { flags: Flags::TTL, time: 50_000_000, ..set(X, b"a") }, &[], "nil"),
    ];
    for (before, between, expected) in cases {
        let mut cluster = warm(config());
        cluster.call(before);
        let seen = watch(&mut cluster);
        between.iter().for_each(|command| drop(cluster.call(*command)));
        cluster.take_over(G, NodeId(2));
        cluster.run_for(250);
        assert_eq!(cluster.call(guarded(seen).command()), expected, "{between:?}");
        assert_eq!(cluster.call(get(Y)), if expected == "nil" { "nil" } else { "1" });
        cluster.check();
    }
}

#[test]
fn a_watch_conflicts_with_writes_that_are_not_applied_yet() {
    for (level, is_committed) in [(Level::Commit, false), (Level::Decided, false), (Level::Decided, true)] {
        let mut cluster = warm(config());
        let seen = watch(&mut cluster);
        cluster.submit_at(set(X, b"a"), level, LogIndex(0));
        if is_committed {
            cluster.settle();
        }
        assert_eq!(cluster.call(guarded(seen).command()), "nil", "{level:?}");
    }
}

#[test]
fn a_watch_from_another_history_aborts() {
    let mut cluster = warm(config());
    let seen = watch(&mut cluster);
    for seen in [EntryId { epoch: Epoch(99), ..seen }, EntryId { index: LogIndex(u64::MAX), ..seen }] {
        assert_eq!(cluster.call(guarded(seen).command()), "nil");
    }
}

#[test]
fn a_retry_gets_the_stored_answer_though_its_watch_is_stale() {
    let mut cluster = warm(config());
    let bytes = encoded(guarded(watch(&mut cluster)).command());
    let id = Carried { fence: None, request: Some(b"0-a") };
    assert_eq!(cluster.call(id.around(&bytes)), "[1]");
    cluster.call(set(X, b"a"));
    assert_eq!(cluster.call(id.around(&bytes)), "[1]");
    assert!(cluster.call_with_id("0-a", multi(&[increment(X)]).command()).starts_with("DUPLICATE"));
}

#[test]
fn the_status_of_a_transaction_shows_whether_it_had_an_effect() {
    let mut cluster = warm(Config { value_bytes_max: 1000, answer_bytes_max: 1 << 16, ..config() });
    let aborted = guarded(watch(&mut cluster));
    cluster.call(set(X, &[0; 900]));
    let oversized = multi(&[&[get(X); 100][..], &[increment(Y)]].concat());
    for (id, transaction, reply, status) in
        [(b"0-a", aborted, "nil", "[REFUSED"), (b"0-b", oversized, "EXECUTED", "[COMMITTED")]
    {
        for op in [Op::RequestInfo, Op::RequestClose] {
            let got = cluster.call_with_id(id, transaction.command());
            assert!(got.starts_with(reply), "{got}");
            let got = cluster.call(Command { value: id, ..Command::new(op, X) });
            assert!(got.starts_with(status), "{got}");
        }
    }
    assert_eq!(cluster.call(get(Y)), "1");
    cluster.check();
}

#[test]
fn limits_apply_to_the_commands_inside() {
    let limits = Config { value_bytes_max: 1000, memory_bytes_max: 2500, answer_bytes_max: 1 << 16, ..config() };
    let mut cluster = warm(limits);
    let large = cluster.submit(multi(&[increment(Y), set(X, &[0; 1001])]).command());
    let many = cluster.submit(multi(&[set(Y, &[0; 1000]); 3]).command());
    cluster.settle();
    assert!(matches!(cluster.end(large), Some(End::Refused(Refusal::ValueTooLarge { .. }))));
    assert!(matches!(cluster.end(many), Some(End::Refused(Refusal::OutOfMemory { .. }))));
    let append = Command { value: &[0; 900], ..Command::new(Op::Append, X) };
    assert!(cluster.call(multi(&[append; 2]).command()).starts_with("[900, ERR value of 1800 bytes"));
    let reads = [&[get(X); 100][..], &[increment(Y)]].concat();
    assert!(cluster.call(multi(&reads).command()).starts_with("EXECUTED"));
    assert_eq!(cluster.call(get(Y)), "1");
    cluster.check();
}

#[test]
fn readers_of_changes_see_only_the_writes_that_took_effect() {
    let mut cluster = warm(config());
    let [miss, hit] = [b"b", b"a"].map(|value| Condition::Equal(value).delete(X));
    cluster.call(multi(&[set(X, b"a"), increment(X), miss.command(), get(X), increment(Y), hit.command()]).command());
    cluster.run_for(10);
    let mut events = Vec::new();
    let wanted = Wanted::behind(ChangeId::START);
    cluster.engine(NodeId(2)).changes(G, &wanted, |_, change| events.push(change.event)).unwrap();
    assert_eq!(events, ["set", "incrby", "del"]);
}

#[test]
fn replies_of_transactions_that_commit_together_are_bounded() {
    let mut cluster = warm(Config { value_bytes_max: 10_000, answer_bytes_max: 1 << 16, ..config() });
    cluster.call(set(X, &[b'x'; 10_000]));
    let tokens = [0; 20].map(|_| cluster.submit(multi(&[increment(Y), get(X)]).command()));
    cluster.settle();
    assert!(cluster.told(tokens[0]).starts_with("[1, xxx"));
    assert!(cluster.told(tokens[19]).starts_with("EXECUTED"));
    assert_eq!(cluster.call(get(Y)), "20");
}

#[test]
fn digests_are_right_after_many_edits_of_long_values() {
    let mut cluster = warm(config());
    let [x, y] = [X, Y].map(|key| Command { value: &[b'x'; 2000], ..Command::new(Op::Append, key) });
    cluster.call(multi(&[x, x, y, y, set(X, b""), x, x, Command::new(Op::GetDelete, Y)]).command());
    assert_eq!(cluster.call(Command::new(Op::Length, X)), "4000");
    cluster.engine(NodeId(1)).check();
}
