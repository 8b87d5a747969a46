//! Snapshot transfers whose messages are lost or delayed, or whose receiver is short of memory.

use core::time::Duration;

use quorate_engine::config::Config;
use quorate_engine::ids::NodeId;
use quorate_engine::memory::Pressure;
use quorate_engine::message::{ChunkAck, ChunkProgress, Message};
use quorate_engine::output::Event;
use quorate_engine::scheduler::Limits;
use quorate_engine::testing::cluster::Cluster;
use quorate_engine::time::Instant;
use quorate_engine::{GroupState, Standing};

use crate::support::{A, B, C, Calls, G, short_log, start};

/// How long the leader waits for the answer to a chunk: 15 times `probe_after`.
const TIMEOUT_MS: u64 = 300;

/// Returns a group of three in which C is behind the start of the leader's log.
fn with_lagging_follower() -> Cluster {
    let config = Config { chunks_in_flight: 1, probe_after: Duration::from_millis(TIMEOUT_MS / 15), ..short_log(64) };
    let mut cluster = start(3, 3, 2, config);
    cluster.pause(C);
    for number in 0..120_u8 {
        cluster.write(&[b'k', number], &[b'v'; 900]);
    }
    cluster.drop_messages(A, C);
    cluster.resume(C);
    cluster
}

/// Writes for two timeouts, with pauses far shorter than one.
fn write_steadily(cluster: &mut Cluster) {
    for _ in 0..20 {
        cluster.write(b"x", b"1");
        cluster.run_for(TIMEOUT_MS / 10);
    }
}

/// Runs A and C until a matching message is in flight, and keeps a copy of it.
#[track_caller]
fn run_until_sent(cluster: &mut Cluster, from: NodeId, to: NodeId, is_like: impl Fn(&Message<'_>) -> bool) {
    for _ in 0..1_000 {
        if cluster.keep(from, to, &is_like) {
            return;
        }
        if !cluster.deliver(A, C) && !cluster.deliver(C, A) {
            cluster.tick(1);
            cluster.end_turn(A);
        }
    }
    panic!("the message was never sent");
}

fn is_chunk(sequence: u32) -> impl Fn(&Message<'_>) -> bool {
    move |message| matches!(message, Message::Chunk(chunk) if chunk.sequence == sequence)
}

#[track_caller]
fn assert_caught_up(cluster: &Cluster) {
    let (leader, follower) = (cluster.status(A, G), cluster.status(C, G));
    assert!(matches!(follower.state, GroupState::Following { .. }), "{:?}", follower.state);
    assert_eq!(follower.applied, leader.applied);
    assert_eq!(leader.members.iter().find(|member| member.node == C).expect("C is a member").standing, Standing::Voter);
    cluster.check();
}

/// A first chunk leaves at once, so a restart for each such answer flooded a link that duplicates and reorders.
#[test]
fn a_late_mismatch_does_not_restart_a_snapshot() {
    let mut cluster = with_lagging_follower();
    run_until_sent(&mut cluster, C, A, |message| matches!(message, Message::Mismatch(_)));
    let started = |cluster: &Cluster| {
        cluster.events().iter().filter(|(_, event)| matches!(event, Event::SnapshotStarted { .. })).count()
    };
    while cluster.deliver(C, A) {}
    let before = started(&cluster);
    assert!(before > 0);
    cluster.repeat_kept(C, A);
    cluster.run_for(TIMEOUT_MS);
    assert_eq!(started(&cluster), before);
    assert_caught_up(&cluster);
}

/// The follower acknowledges every entry that is interleaved with the snapshot, and no later chunk reveals the gap.
#[test]
fn a_lost_chunk_times_out_while_writes_go_on() {
    let mut cluster = with_lagging_follower();
    run_until_sent(&mut cluster, A, C, is_chunk(1));
    cluster.drop_messages(A, C);
    write_steadily(&mut cluster);
    assert_caught_up(&cluster);
}

/// The follower has installed the snapshot and acknowledges live entries, while the leader still waits for the
/// confirmation.
#[test]
fn a_lost_answer_to_the_last_chunk_times_out_while_writes_go_on() {
    let mut cluster = with_lagging_follower();
    run_until_sent(&mut cluster, C, A, |message| {
        matches!(message, Message::ChunkAck(ChunkAck { progress: ChunkProgress::Installed { .. }, .. }))
    });
    cluster.drop_messages(C, A);
    write_steadily(&mut cluster);
    assert_caught_up(&cluster);
}

#[test]
fn a_chunk_queued_behind_entries_on_a_slow_link_does_not_time_out() {
    let mut cluster = with_lagging_follower();
    run_until_sent(&mut cluster, C, A, |message| matches!(message, Message::ChunkAck(_)));
    for _ in 0..4 {
        cluster.set(b"x", b"1");
        cluster.end_turn(A);
    }
    cluster.tick(5);
    assert!(cluster.deliver(C, A));
    assert!(cluster.keep(A, C, is_chunk(1)));
    for _ in 0..4 {
        cluster.tick(TIMEOUT_MS / 2);
        assert!(cluster.deliver(A, C) && cluster.deliver(C, A));
    }
    cluster.run_for(TIMEOUT_MS);
    assert_caught_up(&cluster);
    assert_eq!(cluster.reporters(|event| matches!(event, Event::SnapshotStarted { .. })).len(), 1);
}

/// A late first chunk begins a copy that the leader will never continue.
#[test]
fn an_abandoned_snapshot_is_dropped_when_replication_goes_on() {
    let mut cluster = with_lagging_follower();
    run_until_sent(&mut cluster, A, C, is_chunk(0));
    cluster.run_for(TIMEOUT_MS);
    assert_caught_up(&cluster);
    cluster.repeat_kept(A, C);
    cluster.settle();
    assert_eq!(cluster.status(C, G).state, GroupState::Installing);
    cluster.write(b"x", b"1");
    cluster.run_for(10);
    assert_caught_up(&cluster);
}

/// Holds the keys of [`with_stale_follower`] once, but not twice.
const MEMORY_BYTES: usize = 160 << 10;

/// Returns a group of three in which C has an old value of every key, and is behind the start of the leader's log.
fn with_stale_follower(memory_bytes_max: usize) -> Cluster {
    let probe_after = Duration::from_millis(TIMEOUT_MS / 15);
    let config = Config { memory_bytes_max, chunk_bytes: 2 << 10, chunks_in_flight: 2, probe_after, ..short_log(64) };
    let mut cluster = start(3, 3, 2, config);
    (0..120_u8).for_each(|number| cluster.write(&[b'k', number], &[b'u'; 900]));
    cluster.run_for(5);
    cluster.pause(C);
    (0..120_u8).for_each(|number| cluster.write(&[b'k', number], &[b'v'; 900]));
    cluster.drop_messages(A, C);
    cluster.resume(C);
    cluster
}

/// Returns the least and the most bytes that C holds during this time. It must never want to evict.
fn watch_memory(cluster: &mut Cluster, milliseconds: u64) -> (usize, usize) {
    let (mut least, mut most) = (usize::MAX, 0);
    for _ in 0..milliseconds {
        cluster.tick(1);
        while cluster.step() {
            let engine = cluster.engine(C);
            (least, most) = (least.min(engine.used_bytes()), most.max(engine.used_bytes()));
            assert_eq!(engine.bytes_to_free(), 0);
        }
    }
    (least, most)
}

#[test]
fn a_member_catches_up_as_a_learner_only_if_two_copies_do_not_fit() {
    for limit in [MEMORY_BYTES, 4 * MEMORY_BYTES] {
        let mut cluster = with_stale_follower(limit);
        let epoch = cluster.record(G).active().epoch;
        let (_, most) = watch_memory(&mut cluster, 2 * TIMEOUT_MS);
        assert!(most <= limit, "{most} bytes");
        assert_eq!(cluster.record(G).active().epoch > epoch, limit == MEMORY_BYTES);
        assert_caught_up(&cluster);
        assert_eq!(cluster.engine(C).applied(G), cluster.engine(A).applied(G));
    }
}

#[test]
fn a_member_that_is_not_demoted_keeps_its_replica_and_still_catches_up() {
    let mut cluster = with_stale_follower(MEMORY_BYTES);
    cluster.keep_learners();
    assert!(watch_memory(&mut cluster, TIMEOUT_MS / 2).1 <= MEMORY_BYTES, "the transfer pauses");
    assert!(watch_memory(&mut cluster, 2 * TIMEOUT_MS).0 >= 120 * 900);
    assert_caught_up(&cluster);
}

#[test]
fn a_member_keeps_its_replica_until_its_demotion_is_active() {
    let mut cluster = with_stale_follower(MEMORY_BYTES);
    cluster.pause(B);
    assert!(watch_memory(&mut cluster, TIMEOUT_MS / 2).0 >= 120 * 900);
    assert!(cluster.record(G).pending().is_some());
    cluster.resume(B);
    assert!(watch_memory(&mut cluster, 2 * TIMEOUT_MS).1 <= MEMORY_BYTES);
    assert_caught_up(&cluster);
}

/// Returns a group in which C, once it connects, needs a snapshot that takes 1.7 s at `copy_rate`.
fn with_isolated_follower(config: Config) -> Cluster {
    let mut cluster = start(3, 3, 2, Config { chunk_bytes: 512, chunks_in_flight: 32, copy_rate: 64 << 10, ..config });
    cluster.isolate(C);
    for number in 0..120_u8 {
        cluster.write(&[b'k', number], &[b'v'; 900]);
    }
    cluster
}

fn has_installed_snapshot(cluster: &Cluster) -> bool {
    !cluster.reporters(|event| matches!(event, Event::SnapshotInstalled { .. })).is_empty()
}

#[test]
fn a_snapshot_beside_a_feed_exceeds_the_copy_rate_unless_that_is_fixed() {
    for is_fixed in [false, true] {
        let mut cluster = with_isolated_follower(Config { has_adaptive_copy_rate: !is_fixed, ..short_log(64) });
        cluster.heal();
        for _ in 0..20 {
            let write = cluster.set(b"x", b"1");
            cluster.run_for(5);
            cluster.assert_done(write);
        }
        assert_eq!(has_installed_snapshot(&cluster), !is_fixed);
        cluster.run_for(2_000);
        assert_eq!(cluster.status(C, G).digest, cluster.status(A, G).digest);
        cluster.check();
    }
}

#[test]
fn a_group_that_needs_a_copy_to_commit_does_not_wait_for_the_copy_rate() {
    let mut cluster = with_isolated_follower(short_log(64));
    cluster.pause(B);
    cluster.heal();
    let first = cluster.set(b"x", b"1");
    for _ in 0..10 {
        cluster.set(b"x", b"1");
        cluster.run_for(10);
    }
    cluster.assert_done(first);
    cluster.check();
}

#[test]
fn an_abandoned_transfer_does_not_slow_the_next_one() {
    let mut cluster = with_isolated_follower(short_log(64));
    cluster.heal();
    run_until_sent(&mut cluster, A, C, is_chunk(0));
    cluster.pause(C);
    cluster.run_for(100);
    cluster.isolate(C);
    cluster.resume(C);
    cluster.settle();
    assert!(!has_installed_snapshot(&cluster));
    cluster.heal();
    cluster.run_for(300);
    assert!(has_installed_snapshot(&cluster));
    cluster.check();
}

/// Gives the next turn of a node the least budget.
fn begin_short_turn(cluster: &mut Cluster, node: NodeId) {
    cluster.engine_mut(node).scheduler().begin_turn(Instant(0), Limits::Steps { foreground: 1, background: 1 });
}

#[test]
fn chunks_are_sent_and_installed_one_for_each_slice_while_writes_go_on() {
    let mut cluster = with_isolated_follower(short_log(64));
    cluster.heal();
    run_until_sent(&mut cluster, A, C, is_chunk(0));
    for _ in 0..1_000 {
        let key_count = cluster.engine(C).used_bytes() / 900;
        for _ in 0..3 {
            cluster.set(b"x", b"1");
            cluster.exchange(A, B);
            begin_short_turn(&mut cluster, A);
            cluster.end_turn(A);
        }
        begin_short_turn(&mut cluster, C);
        cluster.deliver_at_once(A, C);
        assert!(cluster.engine(C).used_bytes() / 900 <= key_count + 2);
        cluster.deliver_at_once(C, A);
        if has_installed_snapshot(&cluster) {
            break;
        }
    }
    assert_eq!(cluster.reporters(|event| matches!(event, Event::SnapshotStarted { .. })).len(), 1);
    assert!(has_installed_snapshot(&cluster));
    cluster.run_for(10);
    assert_eq!(cluster.status(C, G).digest, cluster.status(A, G).digest);
    cluster.check();
}

fn with_follower_120_appends_behind() -> Cluster {
    let mut cluster = start(3, 3, 2, Config { append_bytes_max: 1 << 10, ..short_log(1024) });
    cluster.isolate(C);
    (0..120_u8).for_each(|number| cluster.write(&[b'k', number], &[b'v'; 900]));
    cluster.heal();
    cluster
}

#[test]
fn a_follower_catches_up_from_the_log_one_append_for_each_slice() {
    let mut cluster = with_follower_120_appends_behind();
    for _ in 0..200 {
        let before = cluster.engine(C).key_count();
        begin_short_turn(&mut cluster, A);
        cluster.deliver_at_once(C, A);
        cluster.deliver_at_once(A, C);
        // The job has a full backlog, and so gets several steps.
        assert!(cluster.engine(C).key_count() <= before + 3);
    }
    assert_eq!(cluster.engine(C).key_count(), 120);
    cluster.check();
}

#[test]
fn a_clock_that_does_not_show_the_sends_still_spreads_a_catch_up_over_turns() {
    let mut cluster = with_follower_120_appends_behind();
    let clock = quorate_engine::scheduler::Clock { now: || Instant(0), has_input: || false };
    for _ in 0..200 {
        let before = cluster.status(C, G).last.0;
        cluster.engine_mut(A).scheduler().begin_turn(Instant(0), Limits::Time(clock));
        cluster.engine_mut(A).scheduler().set_idle(true);
        cluster.deliver_at_once(C, A);
        cluster.deliver_at_once(A, C);
        // An idle turn has 50 µs, and an append counts for 3.5 µs.
        assert!(cluster.status(C, G).last.0 <= before + 20);
    }
    assert_eq!(cluster.status(C, G).last, cluster.status(A, G).last);
    cluster.check();
}

#[test]
fn a_follower_catches_up_from_the_log_although_each_turn_appends_more_than_a_slice_sends() {
    let mut cluster = start(3, 3, 2, Config { append_bytes_max: 1 << 10, ..short_log(4096) });
    cluster.isolate(C);
    (0..120_u8).for_each(|number| cluster.write(&[b'k', number], &[b'v'; 900]));
    cluster.heal();
    for round in 0..200_u8 {
        let limits = Limits::Steps { foreground: usize::MAX, background: 1 };
        cluster.engine_mut(A).scheduler().begin_turn(Instant(0), limits);
        for number in 0..6_u8 {
            cluster.set(&[b'n', round, number], &[b'v'; 900]);
        }
        cluster.end_turn(A);
        for follower in [B, C] {
            cluster.deliver_at_once(A, follower);
            cluster.deliver_at_once(follower, A);
        }
    }
    let entry_count = cluster.status(C, G).last.0;
    assert!(entry_count >= 1_300, "{entry_count} of 1321 entries");
    assert!(!has_installed_snapshot(&cluster));
    cluster.check();
}

#[test]
fn a_full_node_that_receives_a_snapshot_stops_no_write_and_evicts_nothing() {
    let mut cluster = with_stale_follower(MEMORY_BYTES);
    cluster.keep_learners();
    cluster.run_for(TIMEOUT_MS / 2);
    assert!(cluster.engine(C).is_installing_snapshot());
    for node in [A, C] {
        cluster.engine_mut(node).set_memory_pressure(C, Some(Pressure { room_bytes: 0, excess_bytes: 50_000 }));
    }
    let write = cluster.set(b"new", b"value");
    cluster.run_for(10);
    cluster.assert_done(write);
    assert_eq!(cluster.engine(C).bytes_to_free(), 0);
}
