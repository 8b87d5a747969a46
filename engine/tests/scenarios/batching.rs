//! Leaders that send entries in batches to the followers that their write quorum does not need.

use std::time::Duration;

use quorate_engine::config::Config;
use quorate_engine::ids::{GroupId, LogIndex, NodeId};
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::testing::cluster::{Cluster, End};

pub(crate) const A: NodeId = NodeId(1);
pub(crate) const B: NodeId = NodeId(2);
pub(crate) const C: NodeId = NodeId(3);
pub(crate) const G: GroupId = GroupId(0);

pub(crate) fn config() -> Config {
    Config {
        log_bytes: 256 << 10,
        segment_bytes: 8 << 10,
        value_bytes_max: 2 << 10,
        key_bytes_max: 64,
        ..Config::default()
    }
}

/// Three nodes, of which A leads. B has been quicker than C.
fn three(write_quorum: usize) -> Cluster {
    let mut cluster = Cluster::start(3, 1, 3, write_quorum, config());
    cluster.settle();
    cluster.engine_mut(A).batch_always();
    write(&mut cluster, b"0");
    assert_eq!(lag(&cluster, C), 0);
    cluster
}

pub(crate) fn write(cluster: &mut Cluster, value: &[u8]) {
    let write = cluster.set(b"x", value);
    cluster.settle();
    cluster.assert_done(write);
}

/// How many entries a follower lacks.
fn lag(cluster: &Cluster, node: NodeId) -> u64 {
    cluster.status(A, G).last.0 - cluster.status(node, G).last.0
}

#[test]
fn a_spare_follower_gets_its_batch_soon_though_nothing_more_is_written() {
    let mut cluster = three(2);
    (0..5).for_each(|_| write(&mut cluster, b"1"));
    assert_eq!((lag(&cluster, B), lag(&cluster, C)), (0, 5));
    assert!(cluster.engine(A).owes_notices(), "a node that stops waits for it");
    cluster.run_for(40);
    assert_eq!(lag(&cluster, C), 0);
    cluster.run_for(45);
    assert_eq!(cluster.status(C, G).applied, cluster.status(A, G).applied);
    cluster.check();
}

#[test]
fn a_stream_of_writes_never_leaves_a_spare_follower_far_behind() {
    let mut cluster = three(2);
    let mut lags = Vec::new();
    for _ in 0..100 {
        write(&mut cluster, b"1");
        lags.push(lag(&cluster, B) + lag(&cluster, C));
        cluster.run_for(2);
    }
    assert_eq!(lags.iter().max(), Some(&15), "the writes of 30 ms: {lags:?}");
    for _ in 0..10 {
        write(&mut cluster, &[0; 1200]);
        assert!(lag(&cluster, B) + lag(&cluster, C) <= 1, "two of these are more than a quarter of a segment");
    }
}

/// Writes every 4 ms, so that the ninth write ends the first batch.
fn after_stream(mut cluster: Cluster, writes: usize) -> Cluster {
    for _ in 0..writes {
        write(&mut cluster, b"1");
        cluster.run_for(4);
    }
    cluster
}

fn is_all_applied(cluster: &Cluster) -> bool {
    [B, C].iter().all(|node| cluster.status(*node, G).applied == cluster.status(A, G).applied)
}

#[test]
fn wherever_a_stream_of_writes_ends_all_followers_apply_it_within_40_ms() {
    for writes in 0..12 {
        let mut cluster = after_stream(three(2), writes);
        write(&mut cluster, b"2");
        cluster.run_for(40);
        assert!(is_all_applied(&cluster), "after {writes} writes");
        assert!(!cluster.engine(A).owes_notices());
    }
}

#[test]
fn a_deferred_notice_keeps_its_deadline_when_batching_ends() {
    let mut cluster = Cluster::start(3, 1, 3, 2, Config { commit_notice: Duration::from_millis(20), ..config() });
    cluster.settle();
    cluster.run_for(25);
    cluster.engine_mut(A).batch_always();
    write(&mut cluster, b"1");
    cluster.run_for(35);
    cluster.get(b"x");
    cluster.settle();
    assert!(!is_all_applied(&cluster));
    cluster.run_for(5);
    assert!(is_all_applied(&cluster));
}

#[test]
fn wherever_in_a_stream_both_followers_stop_the_write_in_flight_times_out() {
    let config = Config { request_timeout: Duration::from_millis(300), ..config() };
    for writes in 0..12 {
        let mut cluster = Cluster::start(3, 1, 3, 2, config.clone());
        cluster.settle();
        cluster.engine_mut(A).batch_always();
        let mut cluster = after_stream(cluster, writes);
        [B, C].into_iter().for_each(|node| cluster.pause(node));
        let stalled = cluster.set(b"x", b"2");
        cluster.settle();
        cluster.run_for(300);
        assert!(matches!(cluster.end(stalled), Some(End::Unknown(_))), "after {writes} writes");
    }
}

#[test]
fn a_key_expires_on_time_amid_plain_writes() {
    let mut cluster = three(2);
    cluster.submit(Command { flags: Flags::TTL, time: 50_000_000, value: b"1", ..Command::new(Op::Set, b"y") });
    cluster.settle();
    let cluster = after_stream(cluster, 12);
    assert_eq!(cluster.engine(A).key_count(), 2);
    assert_eq!(after_stream(cluster, 1).engine(A).key_count(), 1);
}

#[test]
fn a_large_write_is_not_batched_and_is_soon_applied_everywhere() {
    let mut cluster = three(2);
    write(&mut cluster, &[0; 2 << 10]);
    assert_eq!(lag(&cluster, C), 0);
    cluster.run_for(45);
    write(&mut cluster, &[1; 2 << 10]);
    cluster.run_for(1);
    assert_eq!([B, C].map(|node| cluster.status(node, G).applied), [cluster.status(A, G).applied; 2]);
}

#[test]
fn wherever_in_a_stream_a_large_write_comes_it_is_soon_applied_everywhere() {
    for writes in 0..12 {
        let mut cluster = after_stream(three(2), writes);
        write(&mut cluster, &[1; 2 << 10]);
        cluster.run_for(1);
        assert!(is_all_applied(&cluster), "after {writes} writes");
    }
}

#[test]
fn a_spare_follower_takes_over_from_one_that_stops_answering() {
    // The write begins a batch, or joins one.
    for batched in [0, 3] {
        let mut cluster = three(2);
        (0..batched).for_each(|_| write(&mut cluster, b"1"));
        cluster.pause(B);
        let delayed = cluster.set(b"x", b"1");
        cluster.settle();
        assert_eq!(cluster.end(delayed), None);
        cluster.run_for(3);
        cluster.assert_done(delayed);
        write(&mut cluster, b"2");
    }
}

#[test]
fn a_key_that_expires_during_a_batch_does_not_wait_for_it() {
    let mut cluster = three(2);
    (0..3).for_each(|_| write(&mut cluster, b"1"));
    let expire = cluster.submit(Command { flags: Flags::TTL, time: 5_000_000, ..Command::new(Op::Expire, b"x") });
    let other = cluster.set(b"y", b"1");
    cluster.settle();
    [expire, other].into_iter().for_each(|token| cluster.assert_done(token));
    assert_eq!(cluster.engine(A).key_count(), 2);
    cluster.run_for(10);
    assert_eq!(cluster.engine(A).key_count(), 1);
}

#[test]
fn a_spare_follower_takes_over_at_once_from_one_that_is_lost_or_congested() {
    let faults: [fn(&mut Cluster); 2] = [|cluster| cluster.crash(B), |cluster| cluster.set_busy(A, B, true)];
    for fault in faults {
        let mut cluster = three(2);
        write(&mut cluster, b"1");
        fault(&mut cluster);
        write(&mut cluster, b"2");
        assert_eq!(lag(&cluster, C), 0);
    }
}

#[test]
fn waiting_for_all_replicas_sends_the_batch() {
    let mut cluster = three(2);
    write(&mut cluster, b"1");
    let LogIndex(last) = cluster.status(A, G).last;
    let wait = cluster.submit(Command { number: 2, time: last.cast_signed(), ..Command::new(Op::WaitAcks, b"x") });
    cluster.settle();
    assert_eq!(cluster.answer(wait), Answer::Int(2));
}

#[test]
fn nothing_is_batched_if_the_quorum_is_one_replica_or_all() {
    for write_quorum in [1, 3] {
        let mut cluster = three(write_quorum);
        (0..3).for_each(|_| write(&mut cluster, b"1"));
        assert_eq!((lag(&cluster, B), lag(&cluster, C)), (0, 0), "W = {write_quorum}");
        cluster.run_for(1);
        assert_eq!(cluster.status(C, G).applied, cluster.status(A, G).applied, "W = {write_quorum}");
    }
}

#[test]
fn a_batched_write_survives_its_leader() {
    let mut cluster = Cluster::start_with_core(3, 1, 3, 2, config());
    cluster.settle();
    cluster.engine_mut(A).batch_always();
    [b"0", b"1"].into_iter().for_each(|value| write(&mut cluster, value));
    assert_eq!(lag(&cluster, C), 1);
    cluster.crash(A);
    cluster.take_over(G, C);
    cluster.run_for(300);
    let read = cluster.get(b"x");
    cluster.settle();
    assert_eq!(cluster.answer(read), Answer::Bulk(b"1"));
}

#[test]
fn only_a_busy_cpu_with_many_groups_batches() {
    for (partitions, writes, is_batched) in [(256, 600, true), (256, 30, false), (64, 600, false)] {
        let config = Config { log_bytes: 8 << 20, ..config() };
        let mut cluster = Cluster::start(3, partitions, 3, 2, config);
        cluster.settle();
        for _ in 0..2 {
            let tokens: Vec<_> = (0..writes).map(|key| cluster.set(format!("{key}").as_bytes(), b"1")).collect();
            cluster.settle();
            tokens.into_iter().for_each(|token| cluster.assert_done(token));
        }
        let lasts = |node| cluster.engine(node).status().iter().map(|group| group.last.0).sum::<u64>();
        let lacks_some =
            [A, B, C].into_iter().any(|node| lasts(node) < [A, B, C].map(lasts).into_iter().max().unwrap());
        assert_eq!(lacks_some, is_batched, "{partitions} partitions, {writes} writes");
    }
}
