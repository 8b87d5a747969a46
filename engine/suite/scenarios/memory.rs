//! Leaders respect the memory of every replica, and a full node can be drained.

use quorate_engine::config::Config;
use quorate_engine::ids::NodeId;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::extension::transaction::Transaction;
use quorate_engine::memory::Pressure;
use quorate_engine::output::{Event, Refusal, Token};
use quorate_engine::testing::cluster::{Cluster, End};
use quorate_engine::testing::collections::{claim, command};

use crate::support::{A, B, C, G, config, items, set, warm};

fn report(cluster: &mut Cluster, node: NodeId, room_bytes: u64, excess_bytes: u64) {
    cluster.engine_mut(A).set_memory_pressure(node, Some(Pressure { room_bytes, excess_bytes }));
}

/// Returns whether a write is done. Otherwise it must have been refused for lack of memory.
#[track_caller]
fn fits(cluster: &mut Cluster, write: impl FnOnce(&mut Cluster) -> Token) -> bool {
    let token = write(cluster);
    cluster.run_for(2);
    let is_refused = matches!(cluster.end(token), Some(End::Refused(Refusal::OutOfMemory { .. })));
    if !is_refused {
        cluster.assert_done(token);
    }
    !is_refused
}

#[test]
pub(crate) fn a_full_follower_stops_writes_that_add_data_until_it_has_room() {
    let mut cluster = warm(config());
    report(&mut cluster, NodeId(9), 0, 0);
    assert!(fits(&mut cluster, |it| it.set(b"a", b"1")), "node 9 has no replica");
    report(&mut cluster, C, 0, 0);
    assert!(!fits(&mut cluster, |it| it.set(b"b", b"1")));
    let delete = items(["a"]);
    assert!(fits(&mut cluster, |it| it.submit(Command { value: &delete, ..Command::new(Op::Delete, b"") })));
    assert!(!fits(&mut cluster, |it| it.set(b"b", b"1")), "only the follower knows what a delete has freed");
    report(&mut cluster, C, 1000, 0);
    let fitted = [b"b", b"c"].map(|key| fits(&mut cluster, |it| it.set(key, &[0; 500])));
    assert_eq!(fitted, [true, false], "one report grants its room once");
    cluster.engine_mut(A).set_memory_pressure(C, None);
    assert!(fits(&mut cluster, |it| it.set(b"c", &[0; 500])));
    cluster.check();
}

#[test]
fn a_full_learner_that_follows_the_log_stops_writes() {
    let mut cluster = warm(config());
    cluster.keep_learners();
    cluster.crash(C);
    cluster.restart(C);
    cluster.run_for(500);
    assert!(fits(&mut cluster, |it| it.set(b"a", b"1")));
    report(&mut cluster, C, 0, 0);
    assert!(!fits(&mut cluster, |it| it.set(b"b", b"1")));
}

#[test]
fn a_node_is_to_free_only_its_own_excess() {
    let mut cluster = warm(config());
    assert!(fits(&mut cluster, |it| it.set(b"a", &[0; 500])));
    report(&mut cluster, B, 1000, 400);
    assert_eq!(cluster.engine(A).bytes_to_free(), 0);
    report(&mut cluster, A, 1000, 300);
    assert_eq!(cluster.engine(A).bytes_to_free(), 300);
    assert!(fits(&mut cluster, |it| it.set(b"a", &[0; 300])));
    assert_eq!(cluster.engine(A).bytes_to_free(), 100);
}

#[test]
fn writes_that_pad_a_string_reserve_its_length_once() {
    let (set_bit, add) = (command("setbit b 400000 1"), command("pfadd h x"));
    let set_range = Command { number: 50_000, value: b"x", ..Command::new(Op::SetRange, b"r") };
    for write in [set_bit.command(), add.command(), set_range] {
        let mut cluster = warm(Config { memory_bytes_max: 120_000, ..config() });
        let mut transaction = Transaction::default();
        (0..20).for_each(|_| transaction.push(&write));
        let mut tokens: Vec<Token> = (0..20).map(|_| cluster.submit(write)).collect();
        tokens.push(cluster.submit(transaction.build().command()));
        cluster.run_for(2);
        tokens.into_iter().for_each(|token| cluster.assert_done(token));
        cluster.check();
    }
}

#[test]
fn padding_stays_reserved_until_the_last_write_is_applied() {
    let pad = |key| Command { number: 50_000, value: b"x", ..Command::new(Op::SetRange, key) };
    let delete = items(["a"]);
    for step_count in 0..20 {
        let mut cluster = warm(Config { memory_bytes_max: 90_000, ..config() });
        cluster.submit(pad(b"a"));
        cluster.submit(Command { value: &delete, ..Command::new(Op::Delete, b"") });
        cluster.step();
        let last = cluster.submit(pad(b"a"));
        (0..step_count).for_each(|_| _ = cluster.step());
        assert!(!fits(&mut cluster, |it| it.submit(pad(b"b"))), "{step_count} steps");
        cluster.assert_done(last);
        cluster.check();
    }
}

#[test]
fn a_new_leader_reserves_the_padding_of_inherited_writes_once() {
    for step_count in 0..6 {
        let mut cluster = warm(Config { memory_bytes_max: 120_000, ..config() });
        for _ in 0..20 {
            cluster.submit(Command { number: 50_000, value: b"x", ..Command::new(Op::SetRange, b"a") });
        }
        (0..step_count).for_each(|_| _ = cluster.step());
        cluster.crash(A);
        cluster.take_over(G, B);
        for _ in 0..20 {
            cluster.step();
            assert_eq!(cluster.engine(B).bytes_to_free(), 0, "{step_count} steps");
        }
        cluster.check();
    }
}

#[test]
fn a_new_leader_frees_nothing_for_the_bound_of_inherited_effects() {
    let mut cluster = warm(Config { memory_bytes_max: 50_000, ..config() });
    assert!(fits(&mut cluster, |it| it.set(b"{t}a", &[0; 4_000])));
    let (copy, mut transaction) = (command("copy {t}a {t}b replace"), Transaction::default());
    (0..20).for_each(|_| transaction.push(&copy.command()));
    cluster.submit(transaction.build().command());
    cluster.end_turn(A);
    cluster.deliver(A, B);
    cluster.crash(A);
    cluster.take_over(G, B);
    for _ in 0..20 {
        cluster.step();
        assert_eq!(cluster.engine(B).bytes_to_free(), 0);
    }
    cluster.run_for(500);
    assert_eq!(cluster.peek(B, b"{t}b"), [0; 4_000]);
    cluster.check();
}

/// Node B leads the group of `a`, and takes over that of `{b}` with 30,000 bytes in unapplied writes.
#[test]
fn a_new_leader_admits_only_what_fits_beside_its_inherited_writes() {
    const MAX: usize = 50_000;
    // How many copies an evaluated write makes; plain writes make the others.
    for copy_count in 0..=3 {
        let mut cluster = Cluster::start(3, 2, 3, 2, Config { memory_bytes_max: MAX, ..config() });
        cluster.run_for(5);
        assert!(fits(&mut cluster, |it| it.set(b"{b}", &[0; 10_000])));
        cluster.run_for(5);
        let (keys, mut transaction) = (["{b}1", "{b}2", "{b}3"], Transaction::default());
        // The repetitions add nothing, but raise the bound.
        for key in [keys[0]; 10].iter().chain(&keys[..copy_count]) {
            transaction.push(&command(&format!("copy {{b}} {key} replace")).command());
        }
        if copy_count > 0 {
            cluster.submit(transaction.build().command());
        }
        keys[copy_count..].iter().for_each(|key| _ = cluster.set(key.as_bytes(), &[0; 10_000]));
        cluster.end_turn(A);
        while cluster.deliver(A, B) {}
        cluster.crash(A);
        cluster.take_over(G, B);
        while !cluster.events().iter().any(|it| matches!(it, (B, Event::Adopted { group: G, .. }))) {
            assert!(cluster.step(), "B adopts the log");
        }
        assert!(cluster.engine(B).used_bytes() < 20_000, "they are not applied");
        let [large, small] = [12_000, 5_000].map(|len| cluster.submit_to(B, set(b"a", &vec![0; len])));
        cluster.run_for(500);
        assert_eq!([large, small].map(|token| fits(&mut cluster, |_| token)), [false, true], "{copy_count} copies");
        assert!((45_000..=MAX).contains(&cluster.engine(B).used_bytes()));
        cluster.check();
    }
}

#[test]
fn a_consumer_group_drains_a_full_node() {
    let mut cluster = warm(Config { memory_bytes_max: 20_000, ..config() });
    let run = |cluster: &mut Cluster, line: &str| fits(cluster, |it| it.submit(command(line).command()));
    assert!(run(&mut cluster, "xadd s 1-0 f v") && run(&mut cluster, "xgroup|create s g 0"));
    let added = (2..2000).take_while(|n| run(&mut cluster, &format!("xadd s {n}-0 f {}", "v".repeat(200)))).count();
    assert!((10..200).contains(&added), "{added} entries");
    report(&mut cluster, C, 0, 0);
    let full = cluster.engine(A).used_bytes();
    assert!(run(&mut cluster, "xreadgroup GROUP g ann STREAMS s >"));
    assert!(cluster.engine(A).used_bytes() > full, "the entries are pending");
    for line in ["xautoclaim s g bob 0 -", "xclaim s g ann 0 1-0", "xack s g 1-0", "xtrim s MAXLEN 0"] {
        assert!(run(&mut cluster, line), "{line}");
    }
    assert!(cluster.engine(A).used_bytes() < full);
    assert!(!run(&mut cluster, "xadd s 5000-0 f v"));
}

#[test]
fn a_full_node_takes_a_popped_element_back_but_moves_none() {
    let mut cluster = warm(config());
    assert!(fits(&mut cluster, |it| it.submit(command("rpush {q} job").command())));
    report(&mut cluster, C, 0, 0);
    let mut told = |line: &str, number| {
        let token = cluster.submit(Command::check(&claim(&command(line), number)).expect("a valid command"));
        cluster.run_for(2);
        cluster.told(token)
    };
    assert!(told("blmove {q} {q}other LEFT LEFT 0", 1).contains("OOM"));
    assert!(told("blpop {q} 0", 2).contains("job"));
    assert_eq!(told("lpush {q} job", 3), "1");
    assert!(told("blpop {q} 0", 4).contains("job"));
    cluster.check();
}

/// Three nodes with the queues `{q}l`, `{q}z` and `{q}s` of 50 jobs each. A follower is at its resident limit.
fn full_of_jobs() -> Cluster {
    let mut cluster = warm(config());
    for n in 10..60 {
        assert!(commits(
            &mut cluster,
            &[&format!("rpush {{q}}l j{n}"), &format!("zadd {{q}}z 0 j{n}"), &format!("xadd {{q}}s {n}-0 f v")]
        ));
    }
    report(&mut cluster, C, 0, 0);
    cluster
}

#[track_caller]
fn commits(cluster: &mut Cluster, lines: &[&str]) -> bool {
    let mut transaction = Transaction::default();
    lines.iter().for_each(|line| transaction.push(&command(line).command()));
    let token = cluster.submit(transaction.build().command());
    let is_done = fits(cluster, |_| token);
    assert!(!is_done || !cluster.told(token).contains("OOM"), "{lines:?} must be refused, not aborted");
    is_done
}

/// Each with a read of the jobs that it removes, in an order in which each removes some.
const TRIMS: [[&str; 2]; 5] = [
    ["lrange {q}l 0 0", "ltrim {q}l 1 -1"],
    ["xrange {q}s - + COUNT 1", "xtrim {q}s MAXLEN 49"],
    ["zrangebylex {q}z - [j10", "zremrangebylex {q}z - [j10"],
    ["zrange {q}z 0 0", "zremrangebyrank {q}z 0 0"],
    ["zrangebyscore {q}z 0 0", "zremrangebyscore {q}z 0 0"],
];

#[test]
fn a_worker_takes_jobs_by_trimming_at_the_resident_limit() {
    const ADD: &str = "rpush {q}active a-job-with-the-name-of-its-worker-and-a-deadline";
    for order in [&[1][..], &[0, 1], &[1, 2], &[2, 1], &[0, 1, 2], &[0, 2, 1]] {
        let mut cluster = full_of_jobs();
        assert!(!commits(&mut cluster, &["lrange {q}l 0 0", ADD, "ltrim {q}l 0 -1"]), "it removes nothing");
        for [read, trim] in TRIMS {
            let lines: Vec<&str> = order.iter().map(|at| [read, trim, ADD][*at]).collect();
            assert!(commits(&mut cluster, &lines), "{lines:?}");
        }
        cluster.check();
    }
}

#[test]
fn producers_that_trim_get_little_at_the_resident_limit_and_stop_no_worker() {
    ["ltrim {q}l 1 -1", "zremrangebyrank {q}z 0 0"].into_iter().for_each(produce_and_trim);
}

fn produce_and_trim(trim: &str) {
    let (mut cluster, add) = (full_of_jobs(), format!("rpush {{q}}more {}", "v".repeat(50_000)));
    let mut produce = |_: &usize| {
        report(&mut cluster, C, 0, 0);
        commits(&mut cluster, &[trim, &add])
    };
    assert_eq!((0..40).take_while(&mut produce).count(), 20);
    let [read, trim] = TRIMS[0];
    assert!(commits(&mut cluster, &[read, trim, &add]));
    assert!(!commits(&mut cluster, &[read, trim, &add, &add]), "that is more than bookkeeping");
    cluster.check();
}

#[test]
fn an_evaluation_builds_little_on_a_full_node_before_it_removes() {
    for (key_count, is_served) in [(5, true), (25, false)] {
        let (mut cluster, mut transaction) = (full_of_jobs(), Transaction::default());
        let keys: Vec<String> = (0..key_count).map(|n| format!("{{q}}{n}")).collect();
        TRIMS[0].iter().for_each(|line| transaction.push(&command(line).command()));
        for key in &keys {
            transaction.push(&Command { number: 200_000, value: b"x", ..Command::new(Op::SetRange, key.as_bytes()) });
        }
        for key in &keys {
            transaction.push(&Command { value: &items([key]), ..Command::new(Op::Delete, b"") });
        }
        let token = cluster.submit(transaction.build().command());
        assert_eq!(fits(&mut cluster, |_| token), is_served, "{key_count} keys");
        cluster.check();
    }
}
