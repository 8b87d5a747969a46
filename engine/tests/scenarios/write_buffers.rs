//! Leaders that acknowledge witnessed writes before those are in their logs.

use quorate_engine::config::Config;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::output::Refusal;
use quorate_engine::testing::cluster::{Cluster, End};

use crate::batching::{A, B, C, G, config, write};
use crate::witnesses::{KEY, assert_takes_over, three};

/// A cluster whose leader has acknowledged that the key is "2", and has not applied that.
fn buffered_with(config: Config) -> Cluster {
    let mut cluster = three(config);
    write(&mut cluster, b"1");
    let applied = cluster.status(A, G).applied;
    write(&mut cluster, b"2");
    assert_eq!(cluster.status(A, G).applied, applied);
    cluster.check();
    cluster
}

fn buffered() -> Cluster {
    buffered_with(config())
}

#[track_caller]
fn assert_reads(cluster: &mut Cluster, value: &[u8]) {
    let read = cluster.get(KEY);
    cluster.settle();
    assert_eq!(cluster.answer(read), Answer::Bulk(value));
    cluster.check();
}

#[test]
fn a_read_sees_a_buffered_write() {
    assert_reads(&mut buffered(), b"2");
    assert_eq!(buffered().read_through(A, KEY), "2");
}

#[test]
fn another_command_is_executed_behind_confirmed_and_unconfirmed_writes() {
    let mut cluster = buffered();
    let writes = [b"3", b"4"].map(|value| cluster.set(KEY, value));
    let increment = cluster.submit(Command { number: 1, ..Command::new(Op::Increment, KEY) });
    cluster.settle();
    assert_eq!(writes.map(|write| cluster.answer(write)), [Answer::Ok; 2]);
    assert_eq!(cluster.answer(increment), Answer::Int(5));
    cluster.check();
}

#[test]
fn a_read_does_not_see_an_unconfirmed_write() {
    let mut cluster = buffered();
    let write = cluster.set(KEY, b"3");
    let read = cluster.get(KEY);
    assert_eq!((cluster.end(write), cluster.answer(read)), (None, Answer::Bulk(b"2")));
}

#[test]
fn every_replica_applies_a_buffered_write_within_40_ms() {
    let mut cluster = buffered();
    cluster.run_for(40);
    assert_eq!([A, B, C].map(|node| cluster.peek(node, KEY).last().copied()), [Some(b'2'); 3]);
}

#[test]
fn a_buffered_write_survives_the_loss_of_either_copy() {
    for (lost, successor) in [(A, B), (A, C), (B, C)] {
        let mut cluster = buffered();
        cluster.crash(lost);
        assert_takes_over(&mut cluster, successor, b"2");
    }
}

#[test]
fn a_clean_stop_saves_buffered_writes() {
    let mut cluster = buffered();
    let stopped = cluster.stop(A);
    cluster.crash(B);
    cluster.start_from(&stopped).unwrap();
    assert_takes_over(&mut cluster, C, b"2");
}

#[test]
fn the_spare_follower_confirms_a_write_that_the_witness_does_not_answer() {
    let mut cluster = buffered();
    cluster.pause(B);
    let write = cluster.set(KEY, b"3");
    cluster.settle();
    assert_eq!(cluster.end(write), None);
    cluster.run_for(3);
    cluster.assert_done(write);
    assert_reads(&mut cluster, b"3");
}

#[test]
fn a_write_that_nobody_confirms_ends_as_unknown() {
    let mut cluster = buffered();
    [B, C].into_iter().for_each(|node| cluster.pause(node));
    let write = cluster.set(KEY, b"3");
    cluster.run_for(5001);
    assert!(matches!(cluster.end(write), Some(End::Unknown { .. })), "{:?}", cluster.end(write));
    cluster.check();
}

#[test]
fn a_key_expires_on_time_while_writes_are_buffered() {
    let mut cluster = three(config());
    cluster.submit(Command { flags: Flags::TTL, time: 10_000_000, value: b"v", ..Command::new(Op::Set, b"brief") });
    cluster.settle();
    for elapsed in 1..20 {
        write(&mut cluster, b"1");
        cluster.run_for(1);
        assert_eq!(cluster.peek(A, b"brief").is_empty(), elapsed >= 10, "{elapsed} ms");
    }
    assert_reads(&mut cluster, b"1");
}

#[test]
fn overwriting_a_key_never_exhausts_memory_and_new_keys_do() {
    let mut cluster = buffered_with(Config { memory_bytes_max: 1000, ..config() });
    (0..100).for_each(|_| write(&mut cluster, &[0; 100]));
    let is_refused = (0..10).any(|key| {
        let write = cluster.set(&[key], &[0; 100]);
        cluster.settle();
        matches!(cluster.end(write), Some(End::Refused(Refusal::OutOfMemory { .. })))
    });
    assert!(is_refused && cluster.engine(A).used_bytes() <= 1000);
    cluster.check();
}

#[test]
fn a_key_that_is_too_long_is_refused() {
    let mut cluster = buffered();
    let write = cluster.set(&[0; 65], b"3");
    assert!(matches!(cluster.end(write), Some(End::Refused(Refusal::KeyTooLong { .. }))));
}
