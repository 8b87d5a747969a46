//! A backlog is applied in slices while the leader or the members of its group change.

use super::{COUNT, GROUP, NODES, applied, increment, start, turn};
use crate::base::ids::NodeId;
use crate::control::balance::Order;
use crate::group::output::Token;
use crate::machine::command::{Command, Op};
use crate::testing::cluster::Cluster;

const OLD: NodeId = NODES[0];
const NEW: NodeId = NODES[1];
const ROUND_LEN_MAX: u64 = 150;

/// Gives each node a turn and has the core answer, until `is_done`. No node may apply much in one such round.
#[track_caller]
fn run_in_slices(cluster: &mut Cluster, mut is_done: impl FnMut(&Cluster) -> bool) {
    for _ in 0..10_000 {
        if is_done(cluster) {
            return;
        }
        let before = NODES.map(|node| applied(cluster, node));
        cluster.tick(3);
        NODES.into_iter().for_each(|node| _ = turn(cluster, node));
        cluster.handle_control_requests();
        for (node, before) in NODES.into_iter().zip(before) {
            let len = applied(cluster, node) - before;
            assert!(len <= ROUND_LEN_MAX, "{node} has applied {len} entries at once");
        }
    }
    panic!("it does not end");
}

/// Appends [`COUNT`] increments at the leader. Both followers hold them, and their acknowledgements are in flight.
fn replicate_backlog(cluster: &mut Cluster) -> Vec<Token> {
    let tokens = (0..COUNT).map(|_| cluster.submit(increment())).collect();
    cluster.end_turn(OLD);
    NODES[1..].iter().for_each(|node| _ = turn(cluster, *node));
    assert!(cluster.status(NEW, GROUP).last.0 > COUNT);
    tokens
}

/// Runs until all replicas have applied all entries, and checks that each increment has run once and has its own reply.
fn finish(cluster: &mut Cluster, tokens: &[Token]) {
    run_in_slices(cluster, |cluster| {
        let last = cluster.status(NEW, GROUP).last.0;
        NODES.into_iter().all(|node| applied(cluster, node) == last)
    });
    for (token, value) in tokens.iter().zip(1_u64..) {
        assert_eq!(cluster.told(*token), value.to_string());
    }
    for node in NODES {
        assert_eq!(cluster.peek(node, b"b"), COUNT.to_string().as_bytes());
    }
    cluster.check();
}

#[test]
fn a_new_leader_applies_its_backlog_in_slices_and_serves_only_afterwards() {
    for is_committed in [false, true] {
        let mut cluster = start(2);
        let tokens = replicate_backlog(&mut cluster);
        if is_committed {
            cluster.deliver_at_once(NEW, OLD);
            cluster.end_turn(OLD);
            cluster.tick(50);
            // One turn finds the commit notice due, and it or the next one sends it.
            (0..2).for_each(|_| cluster.end_turn(OLD));
            turn(&mut cluster, NEW);
            assert!(cluster.status(NEW, GROUP).commit.0 > COUNT);
        }
        cluster.isolate(OLD);
        cluster.take_over(GROUP, NEW);
        run_in_slices(&mut cluster, |cluster| cluster.engine(NEW).leads(GROUP));
        cluster.check();

        let read = cluster.submit_to(NEW, Command::new(Op::Get, b"b"));
        // The new leader also leads the group of this key.
        let other = cluster.submit_to(NEW, Command { value: b"1", ..Command::new(Op::Set, b"c") });
        run_in_slices(&mut cluster, |cluster| cluster.end(other).is_some());
        cluster.assert_done(other);
        assert!(applied(&cluster, NEW) < COUNT && cluster.end(read).is_none());

        run_in_slices(&mut cluster, |cluster| cluster.record(GROUP).active().leader == NEW);
        cluster.heal();
        let mut rounds = 0;
        run_in_slices(&mut cluster, |cluster| {
            // It has not probed its members before its activation.
            rounds += 1;
            assert!(rounds < 5 || !cluster.unled(NEW).contains(&GROUP), "the core would replace it");
            assert!(applied(cluster, NEW) > COUNT || cluster.engine(NEW).serves(GROUP).is_none());
            cluster.end(read).is_some()
        });
        assert_eq!(cluster.told(read), COUNT.to_string());
        finish(&mut cluster, &tokens);
    }
}

#[test]
fn a_leader_that_hands_over_applies_in_slices_and_answers_every_write() {
    let mut cluster = start(2);
    let tokens = replicate_backlog(&mut cluster);
    cluster.order(&Order::MoveLeader(GROUP, NEW));
    cluster.plan();
    run_in_slices(&mut cluster, |cluster| cluster.engine(NEW).serves(GROUP).is_some());
    finish(&mut cluster, &tokens);
}

#[test]
fn a_leader_serves_throughout_a_change_of_members_with_a_backlog() {
    let mut cluster = start(2);
    let (tokens, before) = (replicate_backlog(&mut cluster), cluster.record(GROUP).active().epoch);
    cluster.change_members(GROUP, &NODES);
    run_in_slices(&mut cluster, |cluster| cluster.record(GROUP).active().epoch > before);
    let read = cluster.get(b"b");
    run_in_slices(&mut cluster, |cluster| cluster.end(read).is_some());
    cluster.assert_done(read);
    assert!(applied(&cluster, OLD) < COUNT);
    assert_eq!(cluster.engine(OLD).serves(GROUP), Some(before));
    finish(&mut cluster, &tokens);
    assert_eq!(cluster.engine(OLD).serves(GROUP), Some(cluster.record(GROUP).active().epoch));
}
