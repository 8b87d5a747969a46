//! `async` logs: what a node has acknowledged is in its ring, which outlives its process, or on its disk.
//!
//! Most of these stall the disks, so that only the rings can have a write.

use std::time::Duration;

use quorate_engine::config::Config;
use quorate_engine::control::long_turns::is_long_sync;
use quorate_engine::control::state::Saved;
use quorate_engine::ids::NodeId;
use quorate_engine::machine::command::Command;
use quorate_engine::output::Token;
use quorate_engine::testing::cluster::{Cluster, End};
use quorate_engine::versions::{Acknowledge, Output, Reading, Request, Submission};

use crate::support::{A, B, C, Calls, G, config, warm};

const NODES: [NodeId; 3] = [A, B, C];
const ROOMY_BYTES: usize = 1 << 16;
/// Each half takes about 2,000 bytes.
const TINY_BYTES: usize = 1 << 12;

fn with_rings(config: Config, ring_bytes: usize) -> Cluster {
    let mut cluster = Cluster::start_with_rings(config, ring_bytes);
    cluster.run_for(5);
    cluster
}

fn with_stalled_disks(ring_bytes: usize) -> Cluster {
    let mut cluster = with_rings(config(), ring_bytes);
    stall_disks(&mut cluster, true);
    cluster
}

fn stall_disks(cluster: &mut Cluster, is_stalled: bool) {
    NODES.into_iter().for_each(|node| cluster.set_disk_stalled(node, is_stalled));
}

/// Kills all processes at once, and runs the next ones until they serve.
#[track_caller]
fn kill_all(cluster: &mut Cluster) {
    let replicas = NODES.map(|node| cluster.core().current(node));
    for killed in NODES.map(|node| cluster.kill(node)) {
        assert_eq!(cluster.restart_killed(killed), Saved::Acknowledged);
    }
    cluster.run_for(300);
    assert_eq!(NODES.map(|node| cluster.core().current(node)), replicas);
}

/// Checks that a write waits for the stalled disks, and ends once they go on.
#[track_caller]
fn assert_waits_for_disk(cluster: &mut Cluster, write: Token) {
    cluster.run_for(20);
    assert_eq!(cluster.end(write), None);
    stall_disks(cluster, false);
    cluster.run_for(5);
    cluster.assert_done(write);
}

/// Runs until the last write is in a batch that has gone to the disk.
fn begin_flush(cluster: &mut Cluster) {
    cluster.run_for(120);
}

/// A ring does not prove that its process has ended, as a clean stop does.
#[test]
pub(crate) fn all_processes_are_killed_and_resume_with_what_they_acknowledged() {
    let mut cluster = with_stalled_disks(ROOMY_BYTES);
    cluster.write(b"in flight", b"1");
    begin_flush(&mut cluster);
    cluster.write(b"collected", b"2");
    kill_all(&mut cluster);
    assert_eq!([cluster.read(b"in flight"), cluster.read(b"collected")], ["1", "2"]);
    cluster.check();
}

/// The recovery drops the older entries as it applies them.
#[test]
fn processes_resume_from_more_entries_than_their_log_memory_holds() {
    const VALUE_BYTES: usize = 64 << 10;
    let mut cluster = with_rings(config(), 4 << 20);
    let keys = || (0..config().log_bytes * 3 / 2 / VALUE_BYTES).map(|number| format!("{number:08}"));
    for key in keys() {
        let write = cluster.set(key.as_bytes(), key.repeat(VALUE_BYTES / key.len()).as_bytes());
        cluster.run_for(5);
        cluster.assert_done(write);
    }
    kill_all(&mut cluster);
    for key in keys() {
        let is_whole = cluster.read(key.as_bytes()) == key.repeat(VALUE_BYTES / key.len());
        assert!(is_whole, "key {key}");
    }
    cluster.check();
}

/// B is killed in the turn that brings it a write, or right after it. The only other copy is lost with A's machine.
#[test]
pub(crate) fn a_follower_acknowledges_only_what_its_ring_has() {
    for is_recorded in [false, true] {
        let mut cluster = with_stalled_disks(ROOMY_BYTES);
        cluster.write(b"k", b"old");
        cluster.run_for(5);
        let write = cluster.set(b"k", b"new");
        cluster.end_turn(A);
        cluster.deliver_unrecorded(A, B);
        if is_recorded {
            cluster.end_turn(B);
        }
        cluster.deliver_at_once(B, A);
        let is_acknowledged = matches!(cluster.end(write), Some(End::Done(..)));
        let killed = cluster.kill(B);
        cluster.crash(A);
        assert_eq!(cluster.restart_killed(killed), Saved::Acknowledged);
        cluster.set_disk_stalled(C, false);
        cluster.take_over(G, C);
        cluster.run_for(300);
        assert_eq!(cluster.read(b"k"), if is_acknowledged { "new" } else { "old" });
        assert_eq!(is_acknowledged, is_recorded);
        cluster.check();
    }
}

#[test]
pub(crate) fn an_older_copy_of_a_log_does_not_keep_its_incarnation() {
    let mut cluster = with_rings(config(), ROOMY_BYTES);
    let (replica, copy) = (cluster.core().current(A), cluster.disk_mut(A).clone());
    cluster.write(b"k", b"1");
    begin_flush(&mut cluster);
    let mut killed = cluster.kill(A);
    killed.stopped.disk = copy;
    assert_eq!(cluster.restart_killed(killed), Saved::Part);
    assert_ne!(cluster.core().current(A), replica);
}

#[test]
pub(crate) fn a_ring_with_a_wrong_bit_is_not_used() {
    const VALUE: &[u8] = b"a value that is nowhere else";
    let mut cluster = with_stalled_disks(ROOMY_BYTES);
    cluster.write(b"k", VALUE);
    let killed = cluster.kill(A);
    killed.mapping.edit(|bytes| {
        let at = bytes.windows(VALUE.len()).position(|window| window == VALUE).expect("the ring has the entry");
        bytes[at] ^= 1;
    });
    assert_eq!(cluster.restart_killed(killed), Saved::Part);
    assert_eq!(cluster.peek(A, b"k"), b"");
}

#[test]
pub(crate) fn a_write_that_is_larger_than_the_ring_waits_for_the_disk() {
    let mut cluster = with_stalled_disks(TINY_BYTES);
    let write = cluster.set(b"k", &[b'v'; TINY_BYTES]);
    assert_waits_for_disk(&mut cluster, write);
    kill_all(&mut cluster);
    assert_eq!(cluster.read(b"k").len(), TINY_BYTES);
}

#[test]
fn a_full_ring_makes_writes_wait_for_the_disk_and_takes_them_again_after_the_sync() {
    let mut cluster = with_stalled_disks(TINY_BYTES);
    let waiting = (0..20).find_map(|key| {
        let write = cluster.set(&[key], &[b'v'; 300]);
        cluster.settle();
        cluster.end(write).is_none().then_some((key, write))
    });
    let (last, write) = waiting.expect("6,000 bytes do not fit");
    assert!(last > 2, "the ring took {last} writes");
    assert_waits_for_disk(&mut cluster, write);
    stall_disks(&mut cluster, true);
    cluster.write(b"after", b"1");
    kill_all(&mut cluster);
    assert!((0..=last).all(|key| cluster.read(&[key]).len() == 300));
    assert_eq!(cluster.read(b"after"), "1");
}

#[test]
fn a_batch_that_is_in_flight_for_a_second_makes_writes_wait_for_the_disk() {
    let mut cluster = with_stalled_disks(ROOMY_BYTES);
    cluster.write(b"k", b"1");
    begin_flush(&mut cluster);
    cluster.run_for(800);
    cluster.write(b"k", b"2");
    cluster.run_for(300);
    let write = cluster.set(b"k", b"3");
    assert_waits_for_disk(&mut cluster, write);
}

#[test]
fn a_full_disk_makes_writes_wait_for_it() {
    let mut cluster = with_stalled_disks(ROOMY_BYTES);
    cluster.write(b"k", b"1");
    begin_flush(&mut cluster);
    cluster.engine_mut(A).set_disk_full(true);
    let write = cluster.set(b"k", b"2");
    cluster.run_for(20);
    assert_eq!(cluster.end(write), None);
    cluster.engine_mut(A).set_disk_full(false);
    stall_disks(&mut cluster, false);
    cluster.run_for(5);
    cluster.assert_done(write);
}

/// Runs with the notices of long syncs that the followers' hosts send. Returns whether A has asked to be replaced meanwhile.
fn run_with_notices(cluster: &mut Cluster, milliseconds: u64) -> bool {
    let mut is_unled = false;
    for elapsed_ms in 0..milliseconds {
        let now = cluster.now();
        for node in [B, C] {
            let since = cluster.engine(node).awaits_disk_since();
            if elapsed_ms.is_multiple_of(50) && since.is_some_and(|since| is_long_sync(now.since(since), &config())) {
                cluster.engine_mut(A).record_long_turn(now, node);
            }
        }
        cluster.run_for(1);
        is_unled |= cluster.engine(A).unled(cluster.now()).next().is_some();
    }
    is_unled
}

/// Starts a write that waits for the stalled disks of both followers.
fn write_past_stalled_followers() -> (Cluster, Token) {
    let mut cluster = with_stalled_disks(TINY_BYTES);
    cluster.set_disk_stalled(A, false);
    let write = cluster.set(b"k", &[b'v'; TINY_BYTES]);
    (cluster, write)
}

#[test]
fn a_leader_waits_for_followers_whose_acknowledgements_wait_for_a_long_sync() {
    let (mut cluster, large) = write_past_stalled_followers();
    assert!(!run_with_notices(&mut cluster, 2_000));
    let small = cluster.set(b"other", b"1");
    assert_waits_for_disk(&mut cluster, large);
    assert!(!run_with_notices(&mut cluster, 500));
    cluster.assert_done(small);
    assert_eq!(NODES.map(|node| cluster.engine(node).awaits_disk_since()), [None; 3]);
}

#[test]
fn followers_whose_disks_are_stuck_count_as_silent_after_the_request_timeout() {
    let (mut cluster, _) = write_past_stalled_followers();
    assert!(!run_with_notices(&mut cluster, 4_900));
    assert!(run_with_notices(&mut cluster, 1_000));
}

#[test]
fn followers_whose_disks_are_full_count_as_silent_in_the_usual_time() {
    let (mut cluster, _) = write_past_stalled_followers();
    [B, C].into_iter().for_each(|node| cluster.engine_mut(node).set_disk_full(true));
    assert!(run_with_notices(&mut cluster, 400));
}

/// Sends a request to the version vectors of B, and returns the answer. Their messages are dropped, so a write stays at B.
fn call_versions(cluster: &mut Cluster, command: Command<'_>) -> Vec<u8> {
    let now = cluster.now();
    let (versions, engine) = cluster.versions_mut(B);
    versions.review();
    versions.submit(engine, now, &Submission::new(Token(1), G, command, now.0)).expect("B has a replica");
    cluster.run_for(2);
    let versions = cluster.versions_mut(B).0;
    let reply = std::iter::from_fn(|| versions.next_output())
        .find_map(|output| if let Output::Reply { result, .. } = output { Some(result) } else { None });
    reply.expect("it has not waited for the disk").expect("it is accepted")
}

#[test]
fn a_versioned_write_with_one_copy_survives_a_kill() {
    let mut cluster = with_stalled_disks(ROOMY_BYTES);
    call_versions(&mut cluster, Request::put(b"k", b"1", None, Acknowledge::Copies(1)).command());
    kill_all(&mut cluster);
    let answer = call_versions(&mut cluster, Request::get(b"k").command());
    assert_eq!(Reading::of(&answer).unwrap().siblings(), [b"1"]);
}

#[test]
fn a_write_commits_in_as_many_turns_as_without_a_log_and_the_lazy_follower_stays_lazy() {
    let config = Config { batch_interval: Duration::from_millis(10), ..config() };
    let mut with_rings = with_rings(config.clone(), ROOMY_BYTES);
    stall_disks(&mut with_rings, true);
    for mut cluster in [warm(config), with_rings] {
        cluster.write(b"k", b"1");
        cluster.run_for(5);
        let write = cluster.set(b"k", b"2");
        cluster.exchange(A, B);
        cluster.assert_done(write);
        cluster.settle();
        assert_eq!([B, C].map(|node| cluster.status(A, G).last.0 - cluster.status(node, G).last.0), [0, 1]);
    }
}

#[test]
pub(crate) fn a_ring_does_not_lengthen_the_read_lease_that_a_failover_waits_for() {
    let mut cluster = with_rings(config(), ROOMY_BYTES);
    cluster.write(b"k", b"1");
    cluster.run_for(2);
    assert_eq!(cluster.read(b"k"), "1");
    cluster.isolate(A);
    cluster.withhold_updates(A);
    cluster.take_over(G, B);
    cluster.run_for(50);
    assert_eq!(cluster.record(G).active().leader, B);
}
