//! One scenario for each rule of evaluated requests and claims. `tests/planted.rs` runs each with its bug.

use std::time::Duration;

use quorate_engine::machine::command::{Command, Flags};
use quorate_engine::output::Token;
use quorate_engine::scheduler::{Limits, Scheduler};
use quorate_engine::testing::cluster::Cluster;
use quorate_engine::testing::collections::{
    Counting, claim, command, reserve, suspend_scripts, wait_for, with_id, woken_claim,
};

use crate::support::{A, B, C, Calls, G, config, fixed_lease, grant, ns, set, warm};

fn send(cluster: &mut Cluster, bytes: &[u8]) -> Token {
    cluster.submit(Command::check(bytes).expect("a valid command"))
}

fn answers<const N: usize>(cluster: &mut Cluster, tokens: [Token; N]) -> [String; N] {
    cluster.run_for(2);
    cluster.check();
    tokens.map(|token| cluster.told(token))
}

pub(crate) fn run(cluster: &mut Cluster, line: &str) -> String {
    let token = cluster.submit(command(line).command());
    let [answer] = answers(cluster, [token]);
    answer
}

fn count(cluster: &mut Cluster, counting: Counting) -> Token {
    cluster.submit(counting.of("n").command())
}

#[test]
pub(crate) fn a_script_sees_the_writes_before_it_and_none_after() {
    let mut cluster = warm(config());
    let tokens = [
        cluster.set(b"n", b"5"),
        count(&mut cluster, Counting::Add),
        cluster.set(b"n", b"10"),
        count(&mut cluster, Counting::Add),
    ];
    assert_eq!(answers(&mut cluster, tokens), ["OK", "6", "OK", "11"]);
}

#[test]
pub(crate) fn a_new_leader_evaluates_after_the_entries_that_it_inherits() {
    let mut cluster = warm(config());
    cluster.set(b"n", b"5");
    cluster.end_turn(A);
    cluster.deliver(A, B);
    cluster.crash(A);
    cluster.take_over(G, B);
    while !cluster.engine(B).leads(G) {
        cluster.step();
        cluster.tick(1);
    }
    let script = cluster.submit_to(B, Counting::Add.of("n").command());
    cluster.run_for(500);
    assert_eq!(cluster.told(script), "6");
}

#[test]
pub(crate) fn an_isolated_leader_answers_and_publishes_nothing() {
    let mut cluster = warm(config());
    cluster.pause(B);
    cluster.pause(C);
    let tokens = [count(&mut cluster, Counting::Add), count(&mut cluster, Counting::Read)];
    cluster.run_for(2);
    assert_eq!((tokens.map(|token| cluster.end(token)), cluster.published()), ([None; 2], &[][..]));
    cluster.resume(B);
    assert_eq!(answers(&mut cluster, tokens), ["1", "1"]);
    assert_eq!(cluster.published(), [("counted".into(), "1".into())]);
}

#[test]
pub(crate) fn an_aborted_script_leaves_nothing() {
    let mut cluster = warm(config());
    let tokens = [Counting::Add, Counting::Abort, Counting::Add].map(|counting| count(&mut cluster, counting));
    assert_eq!(answers(&mut cluster, tokens), ["1", "ERR aborted", "2"]);
    assert_eq!(cluster.published().len(), 2);
}

/// Starts a script that has read `n`, and writes it that many turns later.
fn suspended(cluster: &mut Cluster, turn_count: u32) -> Token {
    suspend_scripts(cluster.engine_mut(A), turn_count);
    let script = count(cluster, Counting::Add);
    cluster.end_turn(A);
    script
}

#[test]
pub(crate) fn a_suspended_script_delays_later_writes_and_no_reads() {
    let mut cluster = warm(fixed_lease());
    cluster.write(b"n", b"5");
    let script = suspended(&mut cluster, 2_000);
    let write = cluster.set(b"n", b"10");
    // Longer than a read lease.
    cluster.run_for(300);
    let read = cluster.get(b"n");
    assert_eq!(cluster.told(read), "5");
    assert_eq!([script, write].map(|token| cluster.end(token)), [None; 2]);
    cluster.run_for(2_000);
    assert_eq!(answers(&mut cluster, [script, write]), ["6", "OK"]);
    assert_eq!(cluster.read(b"n"), "10");
}

#[test]
fn writes_behind_a_script_leave_waiters_for_other_groups() {
    let mut settings = config();
    settings.waiters_max = 8;
    let mut cluster = warm(settings);
    suspended(&mut cluster, 300);
    let writes = [(); 8].map(|()| cluster.set(b"k", b"v"));
    cluster.run_for(1);
    assert_eq!(cluster.engine_mut(A).waiter_count(), 4);
    cluster.run_for(300);
    let told = answers(&mut cluster, writes);
    assert!(told[..3] == ["OK"; 3] && told[3..].iter().all(|text| text.starts_with("OVERLOAD")), "{told:?}");
}

#[test]
fn a_script_that_starts_again_does_not_wait_for_a_claim_behind_it() {
    let (mut cluster, pop) = (warm(config()), command("brpop {n}q 0"));
    run(&mut cluster, "rpush {n}q job");
    cluster.execute(grant(b"other", b"first", 20));
    let waiter = cluster.submit(Command { time: ns(60_000), ..grant(b"other", b"second", 60_000) });
    cluster.settle();
    // The end of the lease is appended before the script, and the next grant during it.
    cluster.tick(30);
    cluster.end_turn(A);
    let script = suspended(&mut cluster, 30);
    send(&mut cluster, &reserve(&pop, B, &[Duration::ZERO]));
    let claim = send(&mut cluster, &woken_claim(&pop, 1));
    // Less than the time after which the reservation would be dropped.
    cluster.run_for(100);
    let [granted, count, popped] = answers(&mut cluster, [waiter, script, claim]);
    assert!(granted.contains("token") && count == "1" && popped.contains("job"), "{granted}, {count}, {popped}");
}

#[test]
fn no_key_expires_during_a_script() {
    let mut cluster = warm(config());
    cluster.execute(Command { flags: Flags::TTL, time: ns(20), ..set(b"n", b"5") });
    let script = suspended(&mut cluster, 300);
    cluster.run_for(30);
    let read = cluster.get(b"n");
    assert_eq!(cluster.end(read), None, "the key is overdue, unless the script renews it");
    cluster.run_for(300);
    assert_eq!(answers(&mut cluster, [script, read]), ["6", "6"]);
}

/// Ends a turn of the leader with the shortest budgets. Returns how many entries it has appended.
fn short_turn(cluster: &mut Cluster) -> u64 {
    let (now, before) = (cluster.now(), cluster.status(A, G).last);
    cluster.engine_mut(A).scheduler().begin_turn(now, Limits::Steps { foreground: 1, background: 1 });
    cluster.end_turn(A);
    *cluster.engine_mut(A).scheduler() = Scheduler::default();
    cluster.status(A, G).last.0 - before.0
}

#[test]
fn a_queue_takes_many_short_turns_and_waits_for_no_commit_between_them() {
    let mut cluster = warm(config());
    let tokens: [Token; 12] = core::array::from_fn(|at| match at {
        5 => cluster.set(b"n", b"100"),
        _ => count(&mut cluster, Counting::Add),
    });
    let appended = [(); 12].map(|()| short_turn(&mut cluster));
    assert!(appended.iter().all(|len| *len <= 4) && appended.iter().sum::<u64>() == 12, "{appended:?}");
    let expected = ["1", "2", "3", "4", "5", "OK", "101", "102", "103", "104", "105", "106"];
    assert_eq!(answers(&mut cluster, tokens), expected);
}

#[test]
fn the_sweep_has_a_turn_between_two_long_scripts() {
    let mut cluster = warm(config());
    for number in 0..100 {
        cluster.execute(Command { flags: Flags::TTL, time: ns(500), ..set(format!("key{number}").as_bytes(), b"") });
    }
    suspended(&mut cluster, 100);
    let [second, third] = [(); 2].map(|()| count(&mut cluster, Counting::Add));
    cluster.tick(600);
    // The scripts spend every background budget that they get.
    assert!((0..1_000).any(|_| {
        cluster.step();
        cluster.end(second).is_some()
    }));
    for _ in 0..3 {
        cluster.step();
    }
    assert_eq!((cluster.end(third), cluster.status(A, G).key_count), (None, 1));
}

#[test]
fn a_deposed_leader_discards_its_suspended_script() {
    let mut cluster = warm(config());
    let script = suspended(&mut cluster, 100_000);
    cluster.take_over(G, B);
    cluster.run_for(500);
    assert!(cluster.told(script).contains("NOTLEADER"), "{}", cluster.told(script));
    let read = cluster.submit_to(B, Counting::Read.of("n").command());
    assert_eq!(answers(&mut cluster, [read]), ["0"]);
    assert!(cluster.published().is_empty());
}

#[test]
fn a_script_that_outlasts_its_request_has_no_effect() {
    let mut cluster = warm(config());
    let script = suspended(&mut cluster, 1_000_000);
    cluster.tick(config().request_timeout.as_millis().try_into().expect("some seconds"));
    cluster.run_for(10);
    assert!(cluster.end(script).is_some() && cluster.published().is_empty());
    cluster.write(b"n", b"7");
    assert_eq!(cluster.read(b"n"), "7");
}

#[test]
pub(crate) fn a_retry_within_a_batch_runs_once() {
    let (mut cluster, script) = (warm(config()), with_id(&Counting::Add.of("n"), "order-1"));
    let tokens = [send(&mut cluster, &script), send(&mut cluster, &script), count(&mut cluster, Counting::Read)];
    assert_eq!(answers(&mut cluster, tokens), ["1", "1", "1"]);
}

#[test]
pub(crate) fn a_lease_protects_an_undeclared_key() {
    let mut cluster = warm(config());
    cluster.execute(grant(b"n", b"other", 60_000));
    let tokens = [count(&mut cluster, Counting::Add), count(&mut cluster, Counting::Read)];
    let [refused, count] = answers(&mut cluster, tokens);
    assert!(refused.starts_with("LEASE") && count == "0", "{refused}, {count}");
}

#[test]
pub(crate) fn a_lease_protects_a_collection() {
    let mut cluster = warm(config());
    cluster.execute(grant(b"set", b"other", 60_000));
    assert!(run(&mut cluster, "sadd set a").starts_with("LEASE"));
    assert_eq!(run(&mut cluster, "scard set"), "0");
}

#[test]
pub(crate) fn a_late_copy_of_a_claim_takes_nothing() {
    let (mut cluster, pop) = (warm(config()), command("blmove {q}a {q}b left right 0"));
    let [first, second] = [1, 2].map(|number| claim(&pop, number));
    let empty = send(&mut cluster, &first);
    assert_eq!(answers(&mut cluster, [empty]), ["nil"]);
    run(&mut cluster, "rpush {q}a x y");
    let tokens = [&first, &second, &second, &first].map(|claim| send(&mut cluster, claim));
    let [late, taken, repeated, stale] = answers(&mut cluster, tokens);
    assert!([late, taken, repeated] == ["nil", "x", "x"] && stale.starts_with("DUPLICATE"), "{stale}");
    assert_eq!(run(&mut cluster, "lrange {q}a 0 -1"), "[y]");
}

#[test]
pub(crate) fn a_rename_wakes_the_waiters_of_its_destination() {
    let mut cluster = warm(config());
    let wait = send(&mut cluster, &wait_for(&command("blpop {q}b 0")));
    run(&mut cluster, "rpush {q}a x y");
    assert_eq!(cluster.end(wait), None);
    run(&mut cluster, "rename {q}a {q}b");
    assert_eq!(cluster.told(wait), "2");
}

#[test]
pub(crate) fn the_digest_of_a_list_depends_on_its_order() {
    let [one, other] = ["rpush list a b", "rpush list b a"].map(|push| {
        let mut cluster = warm(config());
        run(&mut cluster, push);
        cluster.status(A, G).digest
    });
    assert_ne!(one, other);
}

#[test]
pub(crate) fn an_approximate_trim_is_exact() {
    let mut cluster = warm(config());
    let adds = [(); 300].map(|()| cluster.submit(command("xadd stream * field value").command()));
    answers(&mut cluster, adds);
    assert_eq!([run(&mut cluster, "xtrim stream maxlen ~ 123"), run(&mut cluster, "xlen stream")], ["177", "123"]);
}
