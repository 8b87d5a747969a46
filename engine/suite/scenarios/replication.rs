//! Replication without a change of leader: commit, stragglers, restarts without memory, snapshots and read leases.

use core::ops::ControlFlow;
use core::time::Duration;

use quorate_engine::config::Config;
use quorate_engine::engine::{Input, LogReadError};
use quorate_engine::ids::{GroupId, LogIndex, NodeId, Slot};
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::message::Message;
use quorate_engine::output::{Event, Refusal, Token};
use quorate_engine::slots::slot_of;
use quorate_engine::testing::cluster::{Cluster, End};
use quorate_engine::time::Instant;
use quorate_engine::{GroupState, Level, Request, Standing};

use crate::support::{A, B, C, Calls, G, encoded, items, set, short_log};

/// A small log, so that every wrap and every snapshot happens.
fn tiny() -> Config {
    Config { window_bytes: 4 << 10, append_bytes_max: 2 << 10, chunk_bytes: 300, ..short_log(32) }
}

/// Starts nodes that all hold every group.
fn fixed(nodes: u16, groups: u32, config: Config) -> Cluster {
    let mut cluster = Cluster::start(nodes, groups, nodes.into(), usize::from(nodes / 2 + 1), config);
    cluster.settle();
    cluster
}

fn three() -> Cluster {
    fixed(3, 1, tiny())
}

#[test]
fn a_write_is_answered_once_two_of_three_hold_it() {
    let mut cluster = three();
    let write = cluster.set(b"x", b"1");
    cluster.end_turn(A);
    assert_eq!(cluster.end(write), None);
    assert!(cluster.deliver(A, B));
    assert_eq!(cluster.end(write), None);
    assert!(cluster.deliver(B, A));
    cluster.assert_done(write);

    cluster.settle();
    cluster.run_for(2);
    for node in [A, B, C] {
        assert_eq!(cluster.peek(node, b"x"), b"1");
    }
    cluster.check();
}

#[test]
fn nothing_is_applied_above_commit() {
    let mut cluster = three();
    cluster.run_for(2);
    cluster.set(b"x", b"1");
    cluster.end_turn(A);
    cluster.deliver(A, B);
    // B holds the entry and does not know yet that it is committed.
    assert_eq!(cluster.status(B, G).last, LogIndex(2));
    assert_eq!(cluster.status(B, G).applied, LogIndex(1));
    assert_eq!(cluster.peek(B, b"x"), b"");
    cluster.check();
}

#[test]
fn a_lost_commit_notice_is_resent_after_backpressure() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    cluster.pause(B);
    cluster.run_for(2);
    cluster.drop_messages(A, B);
    cluster.set_busy(A, B, true);
    cluster.resume(B);
    cluster.run_for(5);
    assert_eq!((cluster.peek(B, b"x"), cluster.peek(C, b"x")), (b"".to_vec(), b"1".to_vec()), "the notice was lost");
    cluster.set_busy(A, B, false);
    cluster.run_for(5);
    assert_eq!(cluster.peek(B, b"x"), b"1");
}

/// Has C fall behind the log, and returns with the first chunk of its snapshot in flight. `x` is 1999.
fn begin_a_snapshot(cluster: &mut Cluster) {
    cluster.isolate(C);
    for number in 0..2000 {
        cluster.set(b"x", number.to_string().as_bytes());
        cluster.settle();
    }
    cluster.heal();
    let is_sent = (0..100).any(|_| {
        cluster.end_turn(A);
        let is_sent = cluster.keep(A, C, |message| matches!(message, Message::Chunk(_)));
        if !is_sent {
            cluster.deliver(A, C);
            cluster.deliver(C, A);
        }
        is_sent
    });
    assert!(is_sent, "the log no longer holds what C missed");
}

#[test]
fn a_duplicate_snapshot_drops_no_acknowledged_entry() {
    // C must get the write at once.
    let mut cluster = fixed(3, 1, Config { batch_interval: Duration::ZERO, ..tiny() });
    begin_a_snapshot(&mut cluster);
    cluster.settle();
    let write = cluster.set(b"x", b"last");
    cluster.end_turn(A);
    assert!(cluster.deliver(A, C) && cluster.deliver(C, A));
    cluster.assert_done(write);
    let last = cluster.status(C, G).last;
    cluster.repeat_kept(A, C);
    assert!(cluster.deliver(A, C));
    assert_eq!(cluster.status(C, G).last, last, "it is one of the two that hold it");
    cluster.run_for(300);
    assert_eq!(cluster.peek(C, b"x"), b"last");
    cluster.check();
}

#[test]
fn a_snapshot_whose_first_chunk_is_lost_restarts_without_writes() {
    let mut cluster = three();
    begin_a_snapshot(&mut cluster);
    cluster.drop_messages(A, C);
    cluster.run_for(4_000);
    assert_eq!(cluster.peek(C, b"x"), b"1999");
}

#[test]
fn a_group_starts_although_another_has_filled_the_log() {
    let mut cluster = Cluster::start(3, 2, 3, 2, tiny());
    // The first entry of the second group, which B leads, reaches no follower.
    let step =
        |cluster: &mut Cluster| [(A, B), (A, C), (C, A)].map(|(from, to)| cluster.deliver(from, to)).contains(&true);
    while step(&mut cluster) {}
    let second = GroupId(1);
    assert_ne!(cluster.status(B, second).state, GroupState::Serving);
    let key = (0..).map(|number: u32| number.to_string()).find(|key| slot_of(key.as_bytes()) < Slot(8192)).unwrap();
    for _ in 0..2000 {
        let write = cluster.set(key.as_bytes(), &[b'v'; 900]);
        cluster.end_turn(A);
        while step(&mut cluster) {}
        cluster.assert_done(write);
    }
    cluster.settle();
    cluster.run_for(10);
    assert_eq!(cluster.status(B, second).state, GroupState::Serving);
    cluster.check();
}

/// Each group holds a segment whose entries are no longer needed.
#[test]
fn more_groups_than_the_log_has_segments_share_it() {
    let groups = 80;
    let mut cluster = fixed(3, groups, tiny());
    cluster.run_for(200);
    let keys = (0..groups).map(|group| {
        let is_in = |key: &String| (u32::from(slot_of(key.as_bytes()).0) * groups) >> 14 == group;
        (0..).map(|number: u32| number.to_string()).find(is_in).expect("there are keys of each slot")
    });
    let keys: Vec<String> = keys.collect();
    for _ in 0..3 {
        for key in &keys {
            cluster.write(key.as_bytes(), &[b'v'; 1_024]);
            // The followers learn of the commit.
            cluster.run_for(5);
        }
    }
    cluster.check();
}

#[test]
fn accepted_is_answered_at_once_and_promises_nothing() {
    let mut cluster = three();
    let command = set(b"x", b"1");
    let write = cluster.submit_at(command, Level::Accepted, LogIndex(0));
    assert!(matches!(cluster.end(write), Some(End::Accepted(_))));
}

#[test]
fn losing_a_follower_fails_no_write() {
    for victim in [B, C] {
        let mut cluster = three();
        let mut writes: Vec<Token> = (0..10).map(|n| cluster.set(format!("k{n}").as_bytes(), b"v")).collect();
        cluster.crash(victim);
        writes.extend((10..20).map(|n| cluster.set(format!("k{n}").as_bytes(), b"v")));
        cluster.settle();
        for write in writes {
            cluster.assert_done(write);
        }
        cluster.check();
    }
}

#[test]
fn without_a_quorum_a_write_is_refused_and_one_in_flight_ends_as_unknown() {
    let mut cluster = three();
    let in_flight = cluster.set(b"x", b"1");
    cluster.crash(B);
    cluster.crash(C);
    let late = cluster.set(b"x", b"2");
    assert_eq!(cluster.end(late), Some(&End::Refused(Refusal::NoQuorum { group: G, have: 1, need: 2 })));
    cluster.run_for(4_999);
    assert_eq!(cluster.end(in_flight), None);
    cluster.run_for(2);
    assert!(matches!(cluster.end(in_flight), Some(End::Unknown(_))));
    cluster.check();
}

#[test]
fn a_follower_without_its_memory_comes_back_as_a_learner_that_does_not_count() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    cluster.keep_learners();
    cluster.restart(B);
    cluster.settle();
    cluster.run_for(2);
    assert_eq!(cluster.peek(B, b"x"), b"1");
    let members = cluster.status(A, G).members;
    let learner = members.iter().find(|member| member.node == B).expect("a member");
    assert_eq!(learner.standing, Standing::Learner);

    // Only the learner is left: its acknowledgement commits nothing.
    cluster.crash(C);
    let write = cluster.set(b"x", b"2");
    assert_eq!(cluster.end(write), Some(&End::Refused(Refusal::NoQuorum { group: G, have: 1, need: 2 })));
    cluster.check();
}

#[test]
fn a_learner_does_not_commit_what_a_paused_voter_has_not() {
    let mut cluster = three();
    cluster.keep_learners();
    cluster.restart(B);
    cluster.settle();
    cluster.pause(C);
    let write = cluster.set(b"x", b"1");
    cluster.settle();
    assert_eq!(cluster.end(write), None);
    cluster.resume(C);
    cluster.settle();
    cluster.assert_done(write);
}

#[test]
fn a_leader_without_its_memory_never_serves_an_empty_store() {
    let mut cluster = three();
    let write = cluster.set(b"x", b"1");
    cluster.end_turn(A);
    // Only B has it when A dies.
    cluster.deliver(A, B);
    cluster.deliver(B, A);
    cluster.assert_done(write);
    cluster.restart(A);
    cluster.run_for(1_000);
    for token in [cluster.get(b"x"), cluster.set(b"x", b"2")] {
        let end = cluster.end(token);
        assert!(matches!(end, Some(End::Refused(Refusal::NotLeader { .. }))), "{end:?}");
    }
    cluster.take_over(G, B);
    cluster.run_for(200);
    assert_eq!(cluster.read(b"x"), "1");
    cluster.check();
}

#[test]
fn a_straggler_never_holds_up_the_leader_and_gets_a_snapshot_when_it_is_back() {
    let mut cluster = three();
    cluster.pause(C);
    for n in 0..2_000 {
        cluster.write(format!("k{}", n % 50).as_bytes(), format!("value {n}").as_bytes());
        if n % 100 == 0 {
            cluster.run_for(10);
        }
    }
    cluster.resume(C);
    // Writes continue during the snapshot.
    for n in 0..200 {
        let write = cluster.set(format!("k{}", n % 60).as_bytes(), b"late");
        for (from, to) in [(A, B), (B, A), (A, C), (C, A)] {
            cluster.end_turn(A);
            cluster.deliver(from, to);
        }
        cluster.assert_done(write);
    }
    cluster.run_for(1_000);
    assert!(cluster.events().iter().any(|(_, event)| matches!(event, Event::SnapshotInstalled { .. })));
    let (leader, straggler) = (cluster.status(A, G), cluster.status(C, G));
    assert_eq!(straggler.applied, leader.applied);
    assert_eq!(straggler.digest, leader.digest);
    cluster.check();
}

#[test]
fn a_rate_limited_snapshot_does_not_time_out() {
    // A chunk is sent every 250 ms, and a follower is probed after 200 ms without a reply.
    let config = Config { chunk_bytes: 16 << 10, copy_rate: 64 << 10, has_adaptive_copy_rate: false, ..tiny() };
    let mut cluster = fixed(3, 1, config);
    cluster.isolate(C);
    for n in 0..100 {
        cluster.set(format!("k{n}").as_bytes(), &[b'v'; 900]);
        cluster.settle();
    }
    cluster.heal();
    let count = |cluster: &Cluster, is_like: fn(&Event) -> bool| cluster.reporters(is_like).len();
    cluster.run_for(1_000);
    assert_eq!(count(&cluster, |event| matches!(event, Event::SnapshotInstalled { .. })), 0, "90 KB take longer");
    let write = cluster.set(b"k0", b"meanwhile");
    cluster.run_for(1_500);
    cluster.assert_done(write);
    assert_eq!(count(&cluster, |event| matches!(event, Event::SnapshotInstalled { .. })), 1);
    assert_eq!(count(&cluster, |event| matches!(event, Event::SnapshotStarted { .. })), 1);
    assert_eq!(cluster.peek(C, b"k0"), b"meanwhile");
    cluster.check();
}

#[test]
fn after_a_lost_connection_the_matching_point_is_found_again() {
    let mut cluster = three();
    for round in 0..5 {
        cluster.isolate(C);
        let writes: Vec<Token> = (0..7).map(|n| cluster.set(format!("r{round}k{n}").as_bytes(), b"v")).collect();
        cluster.settle();
        for write in writes {
            cluster.assert_done(write);
        }
        cluster.heal();
        cluster.run_for(3);
        assert_eq!(cluster.status(C, G).applied, cluster.status(A, G).applied);
    }
    cluster.check();
}

#[test]
fn a_read_needs_a_lease_and_gets_one_on_demand() {
    let mut cluster = three();
    cluster.set(b"x", b"1");
    cluster.settle();
    assert_eq!(cluster.read(b"x"), "1");
    let fresh = cluster.get(b"x");
    assert_eq!(cluster.answer(fresh), Answer::Bulk(b"1"));

    // The lease has expired, so the read waits a round trip for a new one.
    cluster.tick(500);
    let read = cluster.get(b"x");
    assert_eq!(cluster.end(read), None);
    cluster.settle();
    assert_eq!(cluster.answer(read), Answer::Bulk(b"1"));

    // Without a quorum the read is refused.
    cluster.tick(500);
    cluster.pause(B);
    cluster.pause(C);
    let read = cluster.get(b"x");
    cluster.run_for(5_001);
    assert!(matches!(cluster.end(read), Some(End::Refused(Refusal::NoLease { .. }))));
    cluster.check();
}

#[test]
fn a_read_after_a_write_of_its_connection_sees_it() {
    let mut cluster = three();
    cluster.set(b"x", b"1");
    cluster.settle();
    cluster.set(b"x", b"2");
    let read = cluster.submit_at(Command::new(Op::Get, b"x"), Level::Commit, LogIndex(3));
    assert_eq!(cluster.end(read), None);
    cluster.settle();
    assert_eq!(cluster.answer(read), Answer::Bulk(b"2"));
}

/// Waiters for the same number of replicas are answered together; otherwise each at its own timeout.
#[test]
fn each_wait_for_replicas_has_its_own_timeout() {
    let mut cluster = three();
    cluster.pause(C);
    cluster.set(b"x", b"1");
    cluster.settle();
    let wait = |cluster: &mut Cluster, number, ms: u64| {
        let timeout = (ms * 1_000_000).to_le_bytes();
        cluster.submit(Command { number, time: 2, value: &timeout, ..Command::new(Op::WaitAcks, b"x") })
    };
    let met = wait(&mut cluster, 1, 50);
    assert_eq!(cluster.answer(met), Answer::Int(1));
    let waits = [(2, 30), (3, 10), (i64::MAX, 20), (2, 90)].map(|(number, ms)| wait(&mut cluster, number, ms));
    for (late, ms) in [(1, 11), (2, 10), (0, 10)] {
        assert_eq!(cluster.end(waits[late]), None);
        cluster.run_for(ms);
        assert_eq!(cluster.answer(waits[late]), Answer::Int(1));
    }
    assert_eq!(cluster.end(waits[3]), None);
    cluster.resume(C);
    cluster.settle();
    assert_eq!(cluster.answer(waits[3]), Answer::Int(2), "answered before its timeout");
    // Its timer fires without effect.
    cluster.run_for(100);
    cluster.check();
}

#[test]
fn keys_expire_at_their_logged_time_on_all_replicas() {
    let mut cluster = three();
    let ttl = 20_000_000;
    cluster.submit(Command { flags: Flags::TTL, time: ttl, value: b"v", ..Command::new(Op::Set, b"brief") });
    cluster.settle();
    cluster.run_for(19);
    assert_eq!(cluster.peek(A, b"brief"), b"v");
    cluster.run_for(3);
    for node in [A, B, C] {
        assert_eq!(cluster.peek(node, b"brief"), b"");
    }
    cluster.check();
}

#[test]
fn an_overloaded_leader_refuses_writes_and_a_retry_succeeds() {
    let mut cluster = three();
    cluster.pause(B);
    cluster.pause(C);
    let value = [b'v'; 700];
    let mut refused = 0;
    for n in 0..20 {
        let write = cluster.set(format!("k{n}").as_bytes(), &value);
        cluster.end_turn(A);
        refused += usize::from(matches!(cluster.end(write), Some(End::Refused(Refusal::Overload { .. }))));
    }
    // An eighth of the log may be uncommitted: 4 KiB.
    assert!((14..=16).contains(&refused), "{refused} of 20");
    cluster.resume(B);
    cluster.resume(C);
    cluster.run_for(500);
    cluster.write(b"again", &value);
    cluster.check();
}

/// Three nodes lead sixteen groups each. A node could fill its log with its own uncommitted entries, and have no space
/// for those of the others.
#[test]
fn leaders_leave_each_other_room_in_the_log() {
    let mut cluster = fixed(3, 48, Config { log_bytes: 128 << 10, ..tiny() });
    let value = [b'v'; 700];
    let writes: Vec<Token> = (0..1_000).map(|n| cluster.set(format!("k{n}").as_bytes(), &value)).collect();
    // This would never end if a leader resent without pause to a follower whose log is full.
    cluster.settle();
    cluster.run_for(2_000);
    let is_refused = |write: &&Token| matches!(cluster.end(**write), Some(End::Refused(Refusal::Overload { .. })));
    let refused = writes.iter().filter(is_refused).count();
    assert!(refused > 400, "{refused} of 1,000 refused: the logs were never full");
    for n in 0..24 {
        let write = cluster.set(format!("again{n}").as_bytes(), &value);
        cluster.run_for(50);
        cluster.assert_done(write);
    }
    cluster.check();
}

#[test]
fn keys_expire_although_the_log_is_full_and_idle() {
    let mut cluster = three();
    for n in 0..800 {
        let key = format!("k{n}");
        let write =
            Command { flags: Flags::TTL, time: 1_000_000_000, value: b"v", ..Command::new(Op::Set, key.as_bytes()) };
        cluster.submit(write);
        cluster.settle();
    }
    cluster.run_for(5_000);
    let count = cluster.submit(Command::new(Op::Count, b""));
    cluster.settle();
    assert_eq!(cluster.answer(count), Answer::Int(0));
    cluster.check();
}

#[test]
fn an_entry_of_another_group_is_not_appended() {
    let mut cluster = fixed(3, 3, tiny());
    let flush = encoded(Command::new(Op::Flush, b""));
    // Slot 0 belongs to group 0.
    let request = Request {
        token: Token(u64::MAX),
        group: GroupId(1),
        slot: Slot(0),
        command: &flush,
        level: Level::Commit,
        after: LogIndex(0),
    };
    let outputs: Vec<_> = cluster
        .engine_mut(B)
        .handle(Instant(u64::MAX / 2), Input::Request(request))
        .map(|output| format!("{output:?}"))
        .collect();
    assert!(outputs.len() == 1 && outputs[0].contains("NotHere"), "{outputs:?}");
}

#[test]
fn full_memory_refuses_writes_but_not_deletes() {
    let config = Config { memory_bytes_max: 2_000, ..tiny() };
    let mut cluster = fixed(3, 1, config);
    let mut writes = Vec::new();
    for n in 0..10 {
        writes.push(cluster.set(format!("k{n}").as_bytes(), &[b'v'; 300]));
        cluster.settle();
    }
    cluster.assert_done(writes[0]);
    assert!(matches!(cluster.end(writes[9]), Some(End::Refused(Refusal::OutOfMemory { .. }))));
    assert_eq!(cluster.call(Command { value: &items(["k0"]), ..Command::new(Op::Delete, b"") }), "1");
    cluster.write(b"k0", &[b'v'; 300]);
}

#[test]
fn limits_are_refused_with_the_limit_in_the_text() {
    let mut cluster = three();
    let too_large = cluster.set(b"k", &[0; 1025]);
    let Some(End::Refused(refusal)) = cluster.end(too_large) else { panic!("refused") };
    assert_eq!(refusal.to_string(), "ERR value of 1025 bytes is larger than the limit of 1024 (limits.value_max)");
    let too_long = cluster.set(&[b'k'; 257], b"v");
    let Some(End::Refused(refusal)) = cluster.end(too_long) else { panic!("refused") };
    assert_eq!(refusal.to_string(), "ERR key of 257 bytes is longer than the limit of 256 (limits.key_max)");
}

#[test]
fn a_single_replica_commits_by_itself() {
    let mut cluster = fixed(1, 4, tiny());
    cluster.write(b"x", b"1");
    let read = cluster.get(b"x");
    assert_eq!(cluster.answer(read), Answer::Bulk(b"1"));
}

#[test]
fn five_replicas_tolerate_two_failures() {
    let mut cluster = fixed(5, 1, tiny());
    cluster.crash(NodeId(2));
    cluster.crash(NodeId(5));
    cluster.write(b"x", b"1");
    cluster.crash(NodeId(3));
    let write = cluster.set(b"x", b"2");
    assert_eq!(cluster.end(write), Some(&End::Refused(Refusal::NoQuorum { group: G, have: 2, need: 3 })));
}

#[test]
fn many_groups_have_their_leaders_on_all_nodes() {
    let mut cluster = fixed(3, 64, Config::default());
    let writes: Vec<Token> = (0..500).map(|n| cluster.set(format!("key:{n}").as_bytes(), b"v")).collect();
    cluster.settle();
    cluster.run_for(2);
    for write in writes {
        cluster.assert_done(write);
    }
    for node in [A, B, C] {
        assert_eq!(cluster.peek(node, b"key:77"), b"v");
    }
    cluster.check();
}

/// Returns the indexes of the entries that are read from the log of a replica.
fn read(cluster: &Cluster, node: NodeId, from: u64) -> Result<Vec<u64>, LogReadError> {
    let mut indexes = Vec::new();
    let commit = cluster.engine(node).read_log(G, LogIndex(from), |entry| {
        indexes.push(entry.id().index.0);
        ControlFlow::Continue(())
    })?;
    assert_eq!(commit, cluster.status(node, G).commit);
    Ok(indexes)
}

#[test]
fn committed_entries_are_read_and_those_that_are_gone_are_named() {
    let mut cluster = three();
    let write = cluster.set(b"x", b"1");
    cluster.end_turn(A);
    assert_eq!(read(&cluster, A, 1), Ok(vec![1]), "the write is not committed");
    cluster.settle();
    cluster.assert_done(write);
    assert_eq!(read(&cluster, A, 1), Ok(vec![1, 2]));
    assert_eq!(read(&cluster, A, 2), Ok(vec![2]));
    assert_eq!(read(&cluster, A, 9), Ok(vec![]));
    let mut seen = 0;
    let read_one = cluster.engine(A).read_log(G, LogIndex(1), |_| {
        seen += 1;
        ControlFlow::Break(())
    });
    assert_eq!((seen, read_one), (1, Ok(LogIndex(2))), "the visitor stops the read");

    for _ in 0..200 {
        cluster.set(b"x", &[b'v'; 500]);
        cluster.settle();
    }
    let Err(LogReadError::Gone { first, .. }) = read(&cluster, A, 1) else { panic!("32 KiB do not hold 100 KB") };
    assert!(read(&cluster, A, first.0 - 1).is_err());
    let kept = read(&cluster, A, first.0).expect("it is the first that is kept");
    assert!(kept.iter().copied().eq(first.0..=202));
    assert_eq!(cluster.status(A, G).first, first);
    let elsewhere = cluster.engine(A).read_log(GroupId(7), LogIndex(1), |_| ControlFlow::Continue(()));
    assert_eq!(elsewhere, Err(LogReadError::NotHere { group: GroupId(7) }));
    cluster.check();
}
