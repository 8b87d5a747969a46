//! Lazy followers: who gets a write at once, when the others do, and who never waits for a batch.
//!
//! The clock stands still while messages are delivered, so a request that is answered after `settle` has waited for no timer.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_engine::config::Config;
use quorate_engine::ids::{GroupId, NodeId};
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::message::Message;
use quorate_engine::output::{Event, Output};
use quorate_engine::quorum::{ReadQuorum, WriteQuorum};
use quorate_engine::slots::slot_of;
use quorate_engine::testing::cluster::Cluster;

use crate::support::{A, B, C, Calls, D, E, G, config, fixed_lease, set, short_log};

const INTERVAL: Duration = Duration::from_millis(10);

/// Starts nodes that all hold every group. Returns a key of each group that A leads. For the next 45 ms, A neither probes its
/// followers nor times a round, which would both send to all.
fn start((nodes, write_quorum): (u16, usize), groups: u32, config: Config) -> (Cluster, Vec<Vec<u8>>) {
    let mut cluster =
        Cluster::start(nodes, groups, nodes.into(), write_quorum, Config { batch_interval: INTERVAL, ..config });
    cluster.settle();
    let keys = (0..1000).map(|number| format!("key:{number}").into_bytes());
    let mut keys: BTreeMap<_, _> = keys.map(|key| (cluster.group_of(slot_of(&key)), key)).collect();
    keys.retain(|group, _| cluster.record(*group).active().leader == A);
    let keys: Vec<Vec<u8>> = keys.into_values().collect();
    cluster.write(&keys[0], b"first");
    cluster.run_for(5);
    (cluster, keys)
}

fn three() -> Cluster {
    start((3, 2), 1, config()).0
}

/// Returns how many of A's entries each node lacks.
fn lags<const N: usize>(cluster: &Cluster, nodes: [NodeId; N]) -> [u64; N] {
    nodes.map(|node| cluster.status(A, G).last.0 - cluster.status(node, G).last.0)
}

#[test]
fn a_write_goes_to_a_quorum_at_once_and_to_the_rest_with_the_commit_notice() {
    for (write_quorum, lacking) in [(1, [0, 1, 1, 1]), (3, [0, 0, 1, 1]), (5, [0; 4])] {
        let (mut cluster, _) = start((5, write_quorum), 1, config());
        cluster.write(b"x", b"1");
        assert_eq!(lags(&cluster, [B, C, D, E]), lacking, "W = {write_quorum}");
        assert!(cluster.engine(A).owes_notices(), "a clean stop waits");
        cluster.run_for(1);
        assert_eq!([B, C, D, E].map(|node| cluster.peek(node, b"x")), [b"1"; 4]);
        assert!(!cluster.engine(A).owes_notices());
        cluster.check();
    }
}

#[test]
fn a_stream_of_writes_to_many_groups_reaches_the_lazy_follower_once_per_interval() {
    let (mut cluster, keys) = start((3, 2), 64, config());
    let mut sends = 0;
    for (ms, key) in (0..200).zip(keys.iter().cycle()) {
        cluster.tick(1);
        let write = cluster.set(key, b"v");
        cluster.end_turn(A);
        sends += u32::from(ms >= 100 && cluster.keep(A, C, |message| matches!(message, Message::Append(_))));
        cluster.settle();
        cluster.assert_done(write);
    }
    assert!((9..=13).contains(&sends), "ten batches and two timed rounds, but {sends} sends");
    cluster.run_for(30);
    assert!(keys.iter().all(|key| cluster.peek(C, key) == b"v"));
    assert_eq!(cluster.engine(A).hedge_count(), 0);
}

#[test]
fn in_a_long_stream_the_next_write_replaces_the_commit_notice() {
    let (mut cluster, keys) = start((3, 2), 64, config());
    let is_notice = |message: &Message<'_>| matches!(message, Message::Append(append) if append.entries.is_empty());
    let mut notices = 0;
    for (ms, key) in (0..200).zip(keys[..10].iter().cycle()) {
        cluster.tick(1);
        cluster.set(key, ms.to_string().as_bytes());
        cluster.end_turn(A);
        notices += u32::from(ms >= 120 && cluster.keep(A, B, is_notice));
        cluster.settle();
    }
    assert!(notices <= 2, "at most two timed rounds, but {notices} notices");
    cluster.run_for(22);
    assert_eq!(cluster.peek(B, &keys[9]), b"199");
}

/// Writes a key once a millisecond.
fn write_for(cluster: &mut Cluster, key: &[u8], milliseconds: u32) {
    for _ in 0..milliseconds {
        cluster.run_for(1);
        cluster.write(key, b"v");
    }
}

#[test]
fn a_delayed_commit_notice_leaves_early_for_a_new_reader() {
    let (mut cluster, keys) = start((3, 2), 64, config());
    write_for(&mut cluster, &keys[0], 120);
    cluster.write(&keys[1], b"last");
    let now = cluster.now();
    assert_eq!(cluster.engine_mut(A).catch_up_reader(now, B).unwrap().count(), 0);
    cluster.run_for(4);
    assert_eq!(cluster.peek(B, &keys[1]), b"last");
}

#[test]
fn a_long_stream_does_not_delay_the_first_commit_notice_after_a_takeover() {
    let (mut cluster, keys) = start((3, 2), 16, config());
    let group = (0..16).map(GroupId).find(|group| cluster.record(*group).active().leader == C).unwrap();
    write_for(&mut cluster, &keys[0], 120);
    let before = cluster.status(A, group).last;
    cluster.take_over(group, A);
    assert!((0..500).any(|_| {
        write_for(&mut cluster, &keys[0], 1);
        cluster.status(A, group).commit > before
    }));
    // The update reaches all groups in one turn, which delays notices by 13 ms. A stream would delay them by 20 ms.
    write_for(&mut cluster, &keys[0], 16);
    assert!(cluster.status(B, group).applied > before);
}

#[test]
fn a_batch_of_committed_entries_is_acknowledged_once() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    cluster.tick(1);
    cluster.end_turn(A);
    cluster.deliver_at_once(A, C);
    assert!(cluster.keep(C, A, |message| matches!(message, Message::Ack(ack) if ack.state.applied == ack.matched)));
    assert_eq!([cluster.deliver(C, A), cluster.deliver(C, A)], [true, false]);
}

#[test]
fn a_lost_batch_is_sent_again() {
    let (mut cluster, keys) = start((3, 2), 64, config());
    // Probes go through the first group, and would reveal a gap there.
    cluster.write(&keys[1], b"v");
    cluster.tick(1);
    cluster.end_turn(A);
    assert!(cluster.keep(A, C, |message| matches!(message, Message::Append(_))));
    cluster.drop_messages(A, C);
    cluster.run_for(220);
    assert_eq!(cluster.peek(C, &keys[1]), b"v");
}

#[test]
fn groups_renew_their_leases_together_and_no_read_waits() {
    let (mut cluster, keys) = start((3, 2), 64, fixed_lease());
    for key in &keys {
        cluster.write(key, b"v");
        cluster.run_for(2);
    }
    let mut sends = 0;
    for _ in 0..200 {
        cluster.tick(1);
        for key in &keys {
            let read = cluster.get(key);
            cluster.assert_done(read);
        }
        cluster.end_turn(A);
        sends += u32::from(cluster.keep(A, B, |message| matches!(message, Message::Append(_))));
        cluster.settle();
    }
    assert!(sends <= 20, "at most 16 batches and four probes, but {sends} sends");
}

#[test]
fn a_node_that_leads_nothing_has_no_timer() {
    let mut cluster = three();
    cluster.run_for(100);
    assert_eq!(cluster.engine(B).wakes_at().0, None);
}

#[test]
fn a_stopped_follower_delays_one_write_of_all_groups() {
    let (mut cluster, keys) = start((3, 2), 64, config());
    cluster.pause(B);
    let delayed = cluster.set(&keys[0], b"delayed");
    cluster.settle();
    assert_eq!(cluster.end(delayed), None);
    cluster.run_for(1);
    cluster.assert_done(delayed);
    // Until after the leader has given B up.
    for key in keys.iter().cycle().take(60) {
        cluster.write(key, b"v");
        cluster.run_for(5);
    }
    assert_eq!(cluster.engine(A).hedge_count(), 1);
    cluster.resume(B);
    cluster.run_for(30);
    assert!(keys.iter().all(|key| cluster.peek(B, key) == b"v"));
    cluster.check();
}

#[test]
fn a_lost_connection_delays_no_write() {
    let mut cluster = three();
    let write = cluster.set(b"x", b"1");
    cluster.end_turn(A);
    cluster.crash(B);
    cluster.settle();
    cluster.assert_done(write);
}

#[test]
fn the_node_where_requests_enter_is_prompt_unless_it_is_slow() {
    let mut cluster = three();
    cluster.engine_mut(A).prefer_follower(C);
    cluster.write(b"x", b"1");
    assert_eq!(lags(&cluster, [B, C]), [1, 0]);

    cluster.pause(C);
    cluster.run_for(20);
    cluster.resume(C);
    cluster.settle();
    cluster.engine_mut(A).prefer_follower(C);
    cluster.write(b"x", b"2");
    assert_eq!(lags(&cluster, [B, C]), [0, 1]);
}

#[test]
fn requests_that_need_the_lazy_follower_do_not_wait_for_a_batch() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    assert_eq!(cluster.call(Command { time: i64::MAX, number: 2, ..Command::new(Op::WaitAcks, b"x") }), "2");

    let write = cluster.quorum_set(A, b"x", b"2", WriteQuorum::All);
    cluster.settle();
    cluster.assert_done(write);

    cluster.write(b"x", b"3");
    assert_eq!(lags(&cluster, [B, C]), [0, 1]);
    let read = cluster.quorum_get(A, b"x", ReadQuorum::All);
    cluster.settle();
    assert_eq!(lags(&cluster, [B, C]), [0, 0]);
    // Only an append with a later time confirms it.
    cluster.run_for(1);
    cluster.assert_done(read);

    assert_eq!(cluster.read_at(C, b"x"), None, "it requests a lease");
    cluster.settle();
    let write = cluster.submit_coherent(set(b"x", b"4"));
    cluster.settle();
    cluster.assert_done(write);
    assert_eq!(cluster.read_at(C, b"x").as_deref(), Some("4"));
}

#[test]
fn a_pipelined_load_goes_to_all_followers_at_once() {
    let mut cluster = three();
    (0..64).for_each(|_| _ = cluster.set(b"x", b"1"));
    cluster.settle();
    assert_eq!(lags(&cluster, [B, C]), [0, 0]);
}

#[test]
fn a_follower_gets_what_was_held_back_before_its_read_index_and_then_every_write() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    let now = cluster.now();
    let outputs = Vec::from_iter(cluster.engine_mut(A).catch_up_reader(now, C).unwrap());
    let [Output::Send { to, message: Message::Append(append), .. }] = outputs[..] else { panic!("{outputs:?}") };
    assert!(to.node == C && !append.entries.is_empty());

    cluster.engine_mut(A).prefer_follower(B);
    cluster.set(b"x", b"2");
    cluster.end_turn(A);
    assert!([B, C].into_iter().all(|node| cluster.keep(A, node, |message| matches!(message, Message::Append(_)))));
}

#[test]
fn a_node_is_not_lazy_while_it_has_subscribers() {
    let mut cluster = three();
    for (has_subscribers, lag) in [(true, 0), (false, 1)] {
        cluster.engine_mut(C).set_subscribed(has_subscribers);
        cluster.run_for(1_500);
        cluster.engine_mut(A).prefer_follower(B);
        // The first one may be timed.
        cluster.write(b"x", b"1");
        cluster.write(b"x", b"2");
        assert_eq!(lags(&cluster, [C])[0].min(1), lag);
    }
}

#[test]
fn a_lazy_follower_takes_over_with_the_writes_that_it_lacked() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    assert_eq!(lags(&cluster, [C]), [1]);
    cluster.crash(A);
    cluster.take_over(G, C);
    cluster.run_for(200);
    assert_eq!(cluster.read(b"x"), "1");
    cluster.check();
}

#[test]
fn a_full_log_keeps_the_entries_that_are_held_back() {
    let (mut cluster, keys) = start((3, 2), 4, short_log(64));
    let (quiet, busy) = (&keys[0], &keys[1]);
    // The first write goes into the oldest segment of the pool, and the second closes that.
    cluster.write(quiet, b"held");
    cluster.write(quiet, &[b'q'; 900]);
    (0..200).for_each(|_| cluster.write(busy, &[b'b'; 500]));
    cluster.run_for(20);
    assert_eq!(cluster.reporters(|event| matches!(event, Event::SnapshotStarted { .. })), []);
    assert_eq!(cluster.peek(C, quiet), [b'q'; 900]);
}
