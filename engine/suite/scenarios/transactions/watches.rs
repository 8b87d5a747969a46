//! A registered watch aborts its transaction exactly if its key has changed.

use quorate_engine::Level;
use quorate_engine::config::Config;
use quorate_engine::ids::{EntryId, GroupId, LogIndex, Slot};
use quorate_engine::machine::automaton::{Chart, MachineVerb, Occurrence, Rule};
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::watches::{WatchList, registered_at, request};
use quorate_engine::output::Refusal;
use quorate_engine::testing::cluster::{Cluster, End};
use quorate_engine::testing::collections::command;

use super::{X, Y, guarded, multi};
use crate::support::{A, B, C, Calls, D, E, G, config, fixed_lease, increment, items, ns, set, short_log, start, warm};

/// Has several clients watch X at once.
fn watch<const N: usize>(cluster: &mut Cluster) -> [EntryId; N] {
    let tokens = [(); N].map(|()| cluster.submit(request([X]).command()));
    cluster.settle();
    tokens.map(|token| match cluster.end(token) {
        Some(End::Done(_, answer)) => registered_at(answer).expect("a registration"),
        other => panic!("{other:?}"),
    })
}

fn release(cluster: &mut Cluster, seen: EntryId) {
    cluster.execute(WatchList::default().with([X], seen).release().command());
}

/// Returns a write to the state machine whose name is X.
fn on_machine(verb: MachineVerb, value: &[u8]) -> Command<'_> {
    Command { flags: Flags(verb as u8), value, ..Command::new(Op::Machine, X) }
}

fn chart() -> Vec<u8> {
    let (mut rules, mut chart) = (Vec::new(), Vec::new());
    Rule { from: b"a", event: b"go", to: b"b", action: b"", above: None, below: None, count: 0 }.push_into(&mut rules);
    Chart::new(b"a", &rules).encode(&mut chart);
    chart
}

fn occurrence(event: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    Occurrence { event, value: None, at_ns: 7 }.encode(&mut bytes);
    bytes
}

/// Creates and deletes so many other keys that a short log wraps, and a fixed-size history of deletions is of no use.
fn churn(cluster: &mut Cluster) {
    for batch in 0..60 {
        let keys = (0..100).map(|number| format!("{{t}}{batch}.{number}"));
        let pairs = items(keys.clone().flat_map(|key| [key, String::new()]));
        cluster.execute(Command { value: &pairs, ..Command::new(Op::SetMany, b"") });
        cluster.execute(Command { value: &items(keys), ..Command::new(Op::Delete, b"") });
    }
}

#[test]
fn an_acknowledgement_keeps_a_watch() {
    let mut cluster = warm(config());
    for line in ["xadd {t}x 1-1 f v", "xgroup|create {t}x g 0", "xreadgroup group g ann streams {t}x >"] {
        cluster.submit(command(line).command());
        cluster.run_for(5);
    }
    let watchers = watch::<2>(&mut cluster);
    cluster.submit(command("xack {t}x g 1-1").command());
    // The first transaction finds the write in flight, and the second is decided by another replica.
    for seen in watchers {
        let transaction = cluster.submit(guarded(seen).command());
        cluster.run_for(5);
        assert_eq!(cluster.told(transaction), "[1]");
        cluster.execute(Command::new(Op::GetDelete, Y));
        cluster.take_over(G, B);
        cluster.run_for(300);
    }
    cluster.check();
}

#[test]
fn only_a_change_under_the_name_aborts_wherever_the_group_has_gone() {
    let (create, delete, flush) = (set(X, b"a"), Command::new(Op::GetDelete, X), Command::new(Op::Flush, b""));
    let undone = multi(&[create, delete]);
    let (chart, [known, unknown]) = (chart(), [b"go", b"no"].map(|event| occurrence(event)));
    let define = on_machine(MachineVerb::Define, &chart);
    let [transition, no_transition] = [&known, &unknown].map(|event| on_machine(MachineVerb::Apply, event));
    let cases: [(_, &[Command<'_>], _); 10] = [
        (define, &[no_transition], "[1]"),
        (define, &[transition], "nil"),
        (create, &[define], "nil"),
        (delete, &[delete, flush], "[1]"),
        (create, &[Command { flags: Flags::IF_ABSENT, ..create }], "[1]"),
        (delete, &[create, delete], "nil"),
        (delete, &[undone.command()], "nil"),
        (create, &[create], "nil"),
        (create, &[flush], "nil"),
        (Command { flags: Flags::TTL, time: ns(50), ..create }, &[], "nil"),
    ];
    let moves: [fn(&mut Cluster); 7] = [
        churn,
        |cluster| cluster.take_over(G, B),
        |cluster| cluster.place(G, &[A, B, C, D]),
        |cluster| cluster.change_members(G, &[B, C, D]),
        |cluster| cluster.take_over(G, D),
        |cluster| cluster.split(G, Slot(8192)),
        |cluster| cluster.merge(GroupId(1), GroupId(2)),
    ];
    for (before, between, expected) in cases {
        let mut cluster = start(4, 3, 2, short_log(128));
        cluster.execute(before);
        let watchers = watch::<7>(&mut cluster);
        between.iter().for_each(|command| cluster.execute(*command));
        for (number, (step, seen)) in moves.into_iter().zip(watchers).enumerate() {
            step(&mut cluster);
            cluster.run_for(300);
            assert_eq!(cluster.call(guarded(seen).command()), expected, "{between:?} after move {number}");
            cluster.execute(Command::new(Op::GetDelete, Y));
            release(&mut cluster, seen);
        }
        cluster.check();
    }
}

#[test]
fn a_transaction_waits_for_the_outcome_of_a_write_in_flight() {
    for (flags, expected) in [(Flags::IF_PRESENT, ["[1]", "2"]), (Flags::IF_ABSENT, ["nil", "1"])] {
        let mut cluster = warm(config());
        let [seen] = watch(&mut cluster);
        cluster.submit(Command { flags, ..set(X, b"a") });
        let tokens = [cluster.submit(guarded(seen).command()), cluster.submit(increment(Y))];
        cluster.settle();
        assert_eq!(tokens.map(|token| cluster.told(token)), expected);
    }
}

#[test]
fn a_transaction_waits_for_the_outcome_of_an_event_in_flight() {
    for (event, expected) in [(b"no", "[1]"), (b"go", "nil")] {
        let mut cluster = warm(config());
        cluster.execute(on_machine(MachineVerb::Define, &chart()));
        let [seen] = watch(&mut cluster);
        cluster.submit(on_machine(MachineVerb::Apply, &occurrence(event)));
        assert_eq!(cluster.call(guarded(seen).command()), expected);
    }
}

#[test]
fn a_watch_of_an_existing_key_waits_for_no_commit_and_survives_the_loss_of_its_entry() {
    let mut cluster = warm(fixed_lease());
    cluster.write(X, b"a");
    let token = cluster.submit(request([X]).command());
    let Some(&End::Done(seen, _)) = cluster.end(token) else { panic!("it waits") };
    cluster.isolate(A);
    cluster.take_over(G, B);
    cluster.run_for(500);
    assert_eq!(cluster.call(guarded(seen).command()), "[1]");
}

#[test]
fn memory_follows_the_watchers_and_an_abandoned_watch_expires() {
    let mut cluster = warm(config());
    let [released, _abandoned] = watch(&mut cluster);
    let used = cluster.engine(A).used_bytes();
    assert!(used > 0);
    churn(&mut cluster);
    release(&mut cluster, released);
    let applied = cluster.engine(A).applied(G);
    release(&mut cluster, released);
    assert_eq!((cluster.engine(A).used_bytes(), cluster.engine(A).applied(G)), (used / 2, applied));
    cluster.tick(3_600_000);
    cluster.run_for(50);
    assert_eq!([A, B, C].map(|node| cluster.engine(node).used_bytes()), [0; 3]);
}

#[test]
fn a_watch_that_does_not_fit_memory_is_refused_unless_its_keys_exist() {
    let mut cluster = warm(Config { value_bytes_max: 64 << 10, memory_bytes_max: 256 << 10, ..config() });
    cluster.write(X, b"a");
    let keys: Vec<String> = (0..2_000).map(|number| format!("{{t}}{number}")).collect();
    let is_refused = (0..100).any(|_| {
        let token = cluster.submit(request(keys.iter().map(String::as_bytes)).command());
        cluster.settle();
        matches!(cluster.end(token), Some(End::Refused(Refusal::OutOfMemory { .. })))
    });
    assert!(is_refused);
    (0..2_100).for_each(|_| cluster.execute(request([X]).command()));
}

#[test]
fn transactions_that_wait_for_a_stalled_database_hold_up_other_writes_only_once() {
    let mut cluster = warm(config());
    let [seen] = watch(&mut cluster);
    cluster.submit_at(increment(X), Level::Decided, LogIndex(0));
    for waited_ms in [1_100, 1] {
        let transaction = cluster.submit(guarded(seen).command());
        cluster.run_for(waited_ms);
        cluster.write(b"other", b"1");
        assert!(matches!(cluster.end(transaction), Some(End::Refused(Refusal::Overload { .. }))));
    }
}

#[test]
fn the_verdict_covers_an_entry_that_is_appended_after_the_scan_of_the_log() {
    let mut cluster = warm(config());
    cluster.execute(Command { flags: Flags::TTL, time: ns(5), ..set(X, b"a") });
    let [seen] = watch(&mut cluster);
    cluster.submit(increment(Y));
    // No turn ends, so the transaction itself has the leader append the expiry.
    cluster.tick(10);
    assert_eq!(cluster.call(guarded(seen).command()), "nil");
}

#[test]
fn a_waiting_transaction_does_not_renew_the_lease_at_each_response_of_a_minority() {
    let mut cluster = start(5, 5, 3, config());
    let [seen] = watch(&mut cluster);
    cluster.submit_at(increment(X), Level::Decided, LogIndex(0));
    cluster.settle();
    [C, D, E].into_iter().for_each(|node| cluster.pause(node));
    cluster.tick(200);
    let transaction = cluster.submit(guarded(seen).command());
    assert!((0..100).any(|_| !cluster.step()), "empty appends without end");
    assert_eq!(cluster.end(transaction), None);
}
