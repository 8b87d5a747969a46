//! Crosses every kind of waiter with every way in which a wait is cut short.

use crate::base::ids::{GroupId, LogIndex, NodeId, Slot};
use crate::base::slots::slot_of;
use crate::config::Config;
use crate::control::balance::Order;
use crate::group::output::Token;
use crate::group::{Level, Request};
use crate::machine::command::{Command, Flags, Op};
use crate::machine::leases::lease::LeaseVerb;
use crate::quorum::{ReadQuorum, WriteQuorum};
use crate::testing::cluster::{Cluster, End};
use crate::testing::collections::Counting;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);
const G: GroupId = GroupId(0);
const SECOND_NS: i64 = 1_000_000_000;

/// Submits a request that waits at the leader A.
type Wait = fn(&mut Cluster) -> Token;
type Fault = fn(&mut Cluster);

const FAULTS: [(&str, Fault); 4] = [("timeout", time_out), ("deposal", depose), ("cutover", split), ("panic", panic)];

/// Each wait, with a part of its outcome after each fault.
const WAITS: [(&str, Wait, [&str; 4]); 12] = [
    ("write", write, ["Unknown", "OK", "OK", "Unknown"]),
    ("attached read", attached_read, ["Unknown", "700", "700", "Unknown"]),
    ("read", read, ["NoLease", "NotLeader", "700", "NotLeader"]),
    ("renewal", renewal, ["NoQuorum", "NotLeader", "Done(1)", "NotLeader"]),
    ("acks", acks, ["Done(2)", "NotLeader", "NotLeader", "NotLeader"]),
    ("queued", queued, ["Overload", "NotLeader", "701", "NotLeader"]),
    ("held write", held_write, ["OK", "Unknown", "OK", "Unknown"]),
    ("held read", held_read, ["700", "NotLeader", "700", "NotLeader"]),
    ("blocked", blocked, ["LEASEHELD", "NotLeader", "NotLeader", "NotLeader"]),
    ("quorum read", quorum_read, ["NoQuorum", "NotLeader", "600", "NotLeader"]),
    ("quorum write", quorum_write, ["Unknown", "Unknown", "COMMITTED", "Unknown"]),
    ("miss", miss, ["LOADFAILED", "NotLeader", "NotLeader", "NotLeader"]),
];

#[test]
fn every_kind_of_waiter_ends_once_after_timeout_deposal_cutover_and_panic() {
    let mut wrong = Vec::new();
    for (name, wait, outcomes) in WAITS {
        for ((cause, fault), expected) in FAULTS.into_iter().zip(outcomes) {
            let outcome = outcome_of(wait, &[fault], &format!("{name}, {cause}"));
            if !outcome.contains(expected) {
                wrong.push(format!("{name}, {cause}: {outcome} instead of {expected}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn the_orphans_of_a_deposed_leader_end_as_unknown_after_timeout_and_panic() {
    for wait in [write as Wait, attached_read] {
        for fault in [time_out as Fault, panic] {
            let outcome = outcome_of(wait, &[seal, fault], "orphan");
            assert!(outcome.contains("Unknown"), "{outcome}");
        }
    }
}

#[test]
fn waiters_that_a_handover_refuses_do_not_keep_the_leader_from_logging_its_time() {
    let hand_over: Fault = |cluster| {
        cluster.settle();
        let last = cluster.status(A, G).last;
        cluster.order(&Order::MoveLeader(G, B));
        cluster.plan();
        assert_eq!(cluster.status(A, G).last, last.next(), "a tick is appended");
        cluster.run_for(300);
    };
    for wait in [blocked as Wait, miss, acks] {
        let outcome = outcome_of(wait, &[hand_over], "handover");
        assert!(outcome.contains("NotLeader"), "{outcome}");
    }
}

/// Also checks the counts, and that no waiter is left. The cluster panics at a second reply.
fn outcome_of(wait: Wait, faults: &[Fault], case: &str) -> String {
    let config =
        Config { log_bytes: 4 << 20, value_bytes_max: 256 << 10, is_lease_adaptive: false, ..Config::default() };
    let cluster = &mut Cluster::start(3, 1, 3, 2, config);
    cluster.run_for(5);
    cluster.set(b"x", b"600");
    cluster.submit(grant(b"holder"));
    cluster.run_for(1);
    let token = wait(cluster);
    cluster.end_turn(A);
    for fault in faults {
        assert_eq!(cluster.end(token), None, "{case}");
        assert!(cluster.engine(A).has_waiters(), "{case}");
        cluster.check();
        fault(cluster);
    }
    assert!(!cluster.engine(A).has_waiters(), "{case}");
    cluster.check();
    let end = cluster.end(token);
    if let Some(End::Done(..)) = end { format!("Done({})", cluster.told(token)) } else { format!("{end:?}") }
}

fn time_out(cluster: &mut Cluster) {
    cluster.tick(5_001);
    cluster.end_turn(A);
}

/// Deposes A before any follower has received its last messages.
fn seal(cluster: &mut Cluster) {
    cluster.drop_messages(A, B);
    cluster.drop_messages(A, C);
    cluster.take_over(G, B);
    cluster.end_turn(B);
    cluster.deliver_at_once(B, A);
}

fn depose(cluster: &mut Cluster) {
    seal(cluster);
    cluster.run_for(300);
}

fn split(cluster: &mut Cluster) {
    cluster.split(G, Slot(8192));
    cluster.run_for(300);
    assert_ne!(cluster.group_of(Slot(0)), G, "the cutover is complete");
}

fn panic(cluster: &mut Cluster) {
    assert!(cluster.engine_mut(A).inject_panic(G, false));
    cluster.end_turn(A);
}

fn grant(holder: &[u8]) -> Command<'_> {
    let flags = Flags(LeaseVerb::Grant as u8);
    Command { flags, value: holder, number: 60 * SECOND_NS, ..Command::new(Op::Lease, b"resource") }
}

fn write(cluster: &mut Cluster) -> Token {
    cluster.set(b"x", b"700")
}

fn attached_read(cluster: &mut Cluster) -> Token {
    write(cluster);
    let (get, mut bytes) = (Command::new(Op::Get, b"x"), Vec::new());
    get.encode_into(&mut bytes);
    let (token, slot, now) = (Token(1_000), slot_of(b"x"), cluster.now());
    let request = Request { token, group: G, slot, command: &bytes, level: Level::Commit, after: LogIndex(0) };
    assert!(cluster.engine_mut(A).try_attach_read(now, &request, &get));
    token
}

fn read(cluster: &mut Cluster) -> Token {
    write(cluster);
    cluster.submit_at(Command::new(Op::Get, b"x"), Level::Commit, LogIndex(u64::MAX))
}

fn renewal(cluster: &mut Cluster) -> Token {
    cluster.submit(Command { value: b"holder", ..Command::new(Op::LeaseRenew, b"") })
}

fn acks(cluster: &mut Cluster) -> Token {
    cluster.submit(Command { number: 3, ..Command::new(Op::WaitAcks, b"x") })
}

fn queued(cluster: &mut Cluster) -> Token {
    write(cluster);
    cluster.submit(Counting::Add.of("x").command())
}

/// Commits a write with B, while the reader C lacks it.
fn held_write(cluster: &mut Cluster) -> Token {
    assert_eq!(cluster.read_at(C, b"x"), None, "C requests a reader lease");
    cluster.settle();
    let set = Command { value: b"700", ..Command::new(Op::Set, b"x") };
    let token = cluster.submit_at(set, Level::Coherent, LogIndex(0));
    cluster.end_turn(A);
    cluster.deliver_at_once(A, B);
    cluster.deliver_at_once(B, A);
    token
}

fn held_read(cluster: &mut Cluster) -> Token {
    held_write(cluster);
    cluster.submit_at(Command::new(Op::Get, b"x"), Level::Coherent, LogIndex(0))
}

fn blocked(cluster: &mut Cluster) -> Token {
    cluster.submit(Command { time: SECOND_NS, ..grant(b"rival") })
}

fn quorum_read(cluster: &mut Cluster) -> Token {
    cluster.quorum_get(A, b"x", ReadQuorum::Default)
}

fn quorum_write(cluster: &mut Cluster) -> Token {
    cluster.quorum_set(A, b"x", b"700", WriteQuorum::All)
}

fn miss(cluster: &mut Cluster) -> Token {
    cluster.engine_mut(A).set_read_through(|key| key == b"row");
    cluster.get(b"row")
}
