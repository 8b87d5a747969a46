//! Snapshots across changes of leader.

use quorate_engine::GroupState;
use quorate_engine::config::Config;
use quorate_engine::control::record::Ask;
use quorate_engine::engine::Input;
use quorate_engine::ids::{EntryId, Epoch, LogIndex};
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::message::{Chunk, Envelope, Message, StreamId};
use quorate_engine::output::Event;
use quorate_engine::time::{Instant, LogTime};

use super::{assert_leads, replica, three};
use crate::support::{A, B, C, Calls, G, items, short_log, start};

/// A leader is deposed half way through a snapshot, leads again and starts a new one. The receiver must not mix the
/// two.
#[test]
fn a_snapshot_is_never_continued_by_one_of_a_later_epoch_of_the_same_leader() {
    let config = Config { chunk_bytes: 4 << 10, chunks_in_flight: 2, ..short_log(64) };
    let mut cluster = start(3, 3, 2, config);
    cluster.pause(C);
    let keys: Vec<Vec<u8>> = (0..120_u8).map(|number| vec![b'k', number]).collect();
    for key in &keys {
        cluster.write(key, &[b'v'; 900]);
    }
    cluster.drop_messages(A, C);
    cluster.resume(C);
    // A probes C and starts the snapshot.
    cluster.tick(200);
    cluster.end_turn(A);
    while cluster.status(C, G).state != GroupState::Installing {
        assert!(cluster.deliver(A, C) | cluster.deliver(C, A), "no snapshot begins");
    }
    cluster.drop_messages(C, A);
    cluster.drop_messages(A, C);
    // The first chunk would hold more keys now than it did.
    let deleted = cluster.submit(Command { value: &items(&keys[..100]), ..Command::new(Op::Delete, b"") });
    cluster.end_turn(A);
    assert!(cluster.deliver(A, C), "the entry goes with the snapshot");
    cluster.drop_messages(A, C);
    cluster.drop_messages(C, A);
    while cluster.deliver(A, B) || cluster.deliver(B, A) {}
    cluster.assert_done(deleted);
    // A is deposed, and takes over again at once.
    cluster.take_over(G, B);
    cluster.end_turn(B);
    assert!(cluster.deliver(B, A));
    cluster.drop_messages(B, C);
    cluster.drop_messages(A, C);
    cluster.take_over(G, A);
    while !cluster.keep(A, C, |message| matches!(message, Message::Chunk(Chunk { sequence: 1, .. }))) {
        cluster.end_turn(A);
        assert!(cluster.deliver(A, C) | cluster.deliver(C, A), "no chunk comes");
    }
    // Its first chunk is lost on the way, the others are not.
    cluster.drop_messages(A, C);
    cluster.repeat_kept(A, C);
    cluster.run_for(500);
    assert_leads(&cluster, A);
    cluster.check();
    for key in &keys[100..] {
        assert_eq!(cluster.peek(C, key), [b'v'; 900], "{key:?}");
    }
}

#[test]
fn a_snapshot_carries_the_log_time() {
    let mut cluster = three();
    cluster.run_for(5_000);
    let brief = Command { flags: Flags::TTL, time: 1_000_000_000, value: b"v", ..Command::new(Op::Set, b"brief") };
    cluster.submit(brief);
    cluster.settle();
    cluster.pause(C);
    for number in 0..120_u8 {
        cluster.write(&[b'k', number], &[b'v'; 900]);
    }
    // No entry follows the snapshot, so only it carries the time.
    cluster.drop_messages(A, C);
    cluster.resume(C);
    cluster.run_for(500);
    assert!(cluster.events().contains(&(A, Event::SnapshotInstalled { group: G, to: replica(&cluster, C) })));
    cluster.crash(A);
    cluster.take_over(G, C);
    cluster.run_for(200);
    assert_leads(&cluster, C);
    assert_eq!(cluster.peek(C, b"brief"), b"v", "it has not expired yet");
    cluster.run_for(1_000);
    assert_eq!(cluster.peek(C, b"brief"), b"", "it has expired");
    cluster.check();
}

/// The entries after the snapshot may have no other copy.
#[test]
fn a_snapshot_that_ends_inside_the_log_leaves_what_follows() {
    let mut cluster = start(3, 3, 3, short_log(64));
    cluster.pause(B);
    for _ in 0..3 {
        cluster.set(b"x", b"not committed without B");
    }
    cluster.settle();
    assert_eq!(cluster.status(C, G).last, LogIndex(4));
    let at = EntryId { epoch: Epoch(1), index: LogIndex(2) };
    let (stream, time) = (StreamId(1), LogTime(1));
    let chunk = Chunk { stream, sequence: 0, is_last: true, base: at, at, time, body: &[] };
    let from = replica(&cluster, B);
    let envelope = Envelope { from, group: G, epoch: Epoch(2), message: Message::Chunk(chunk) };
    cluster.engine_mut(C).handle(Instant(2_000_000_000), Input::Message(envelope)).for_each(drop);
    cluster.engine_mut(C).end_turn(Instant(2_000_000_000)).for_each(drop);
    let status = cluster.status(C, G);
    assert_eq!((status.last, status.commit), (LogIndex(4), LogIndex(2)));
}

/// The candidate relies on the log that the seal has reported.
#[test]
fn a_last_chunk_that_waits_does_not_replace_a_log_that_is_sealed_meanwhile() {
    for is_sealed in [false, true] {
        let mut cluster = start(3, 3, 3, short_log(64));
        let at = EntryId { epoch: Epoch(1), index: LogIndex(9) };
        let chunk =
            Chunk { stream: StreamId(1), sequence: 0, is_last: true, base: at, at, time: LogTime(1), body: &[] };
        let (from, now) = (replica(&cluster, B), Instant(2_000_000_000));
        for (epoch, message) in
            [(Epoch(2), Message::Chunk(chunk))].into_iter().chain(is_sealed.then_some((Epoch(3), Message::Seal)))
        {
            cluster
                .engine_mut(C)
                .handle(now, Input::Message(Envelope { from, group: G, epoch, message }))
                .for_each(drop);
        }
        cluster.engine_mut(C).end_turn(now).for_each(drop);
        assert_eq!(cluster.status(C, G).last, LogIndex(if is_sealed { 1 } else { 9 }));
    }
}

#[test]
fn a_takeover_that_waits_for_a_snapshot_reports_it_to_the_core() {
    let mut cluster = three();
    cluster.pause(C);
    for number in 0..120_u8 {
        cluster.write(&[b'k', number], &[b'v'; 900]);
    }
    cluster.drop_messages(A, C);
    cluster.crash(A);
    cluster.resume(C);
    cluster.take_over(G, B);
    cluster.end_turn(B);
    while !cluster.keep(B, C, |message| matches!(message, Message::Chunk(_))) {
        assert!(cluster.deliver(B, C) | cluster.deliver(C, B), "no snapshot begins");
    }
    cluster.tick(21);
    cluster.end_turn(B);
    let epoch = cluster.record(G).pending().expect("the takeover").config.epoch;
    assert_eq!(cluster.asks(), [(B, Ask::Promote { epoch, learner: replica(&cluster, C) })]);
    cluster.run_for(500);
    assert_leads(&cluster, B);
    cluster.check();
}
