mod backlog;
mod role_changes;

use super::{EXCESS_DIVISOR, UNAPPLIED_LEN_MAX};
use crate::base::ids::{GroupId, LogIndex, NodeId};
use crate::base::scheduler::Limits;
use crate::base::time::Instant;
use crate::config::Config;
use crate::group::Level;
use crate::group::output::Token;
use crate::machine::command::{Command, Op};
use crate::machine::extension::transaction::Transaction;
use crate::testing::cluster::Cluster;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// It has the slot of `b`, and node 1 leads it.
const GROUP: GroupId = GroupId(0);
const STEPS: usize = 10;
const COUNT: u64 = 1_000;

fn start(write_quorum: usize) -> Cluster {
    let mut cluster = Cluster::start(3, 4, 3, write_quorum, Config::default());
    cluster.run_for(1);
    cluster
}

/// Gives a node a turn with all messages that wait for it. Returns how many entries it has applied.
fn turn(cluster: &mut Cluster, node: NodeId) -> u64 {
    let (before, engine) = (applied(cluster, node), cluster.engine_mut(node));
    engine.scheduler().begin_turn(Instant(0), Limits::Steps { foreground: STEPS, background: 1 });
    engine.set_idle(true);
    NODES.into_iter().filter(|from| *from != node).for_each(|from| cluster.deliver_at_once(from, node));
    applied(cluster, node) - before
}

fn applied(cluster: &Cluster, node: NodeId) -> u64 {
    cluster.status(node, GROUP).applied.0
}

/// Gives all nodes turns until `is_done`. Returns the most entries that any has applied in one.
fn run_until(cluster: &mut Cluster, is_done: impl Fn(&Cluster) -> bool) -> u64 {
    let mut most = 0;
    for _ in 0..10_000 {
        if is_done(cluster) {
            return most;
        }
        cluster.tick(u64::from(!NODES.into_iter().any(|node| cluster.engine(node).has_work())));
        most = NODES.into_iter().map(|node| turn(cluster, node)).fold(most, u64::max);
    }
    panic!("it does not end");
}

fn is_settled(cluster: &Cluster) -> bool {
    NODES.into_iter().all(|node| applied(cluster, node) == cluster.status(NODES[0], GROUP).last.0)
}

fn increment() -> Command<'static> {
    Command { number: 1, ..Command::new(Op::Increment, b"b") }
}

/// Submits a transaction of [`COUNT`] increments, and runs until the leader is in the middle of it.
fn begin_transaction(cluster: &mut Cluster) -> Token {
    let mut transaction = Transaction::default();
    (0..COUNT).for_each(|_| transaction.push(&increment()));
    let token = cluster.submit(transaction.build().command());
    run_until(cluster, |cluster| cluster.engine(NODES[0]).is_mid_entry(GROUP));
    token
}

#[test]
fn a_burst_of_entries_is_applied_in_slices_on_every_replica() {
    let mut cluster = start(2);
    let tokens: Vec<Token> = (0..COUNT / 2).map(|_| cluster.submit(increment())).collect();
    let read = cluster.submit_at(Command::new(Op::Get, b"b"), Level::Commit, LogIndex(u64::MAX));
    (0..COUNT / 2).for_each(|_| _ = cluster.submit(increment()));
    let most = run_until(&mut cluster, is_settled);
    assert!(most <= 100, "{most} entries in one turn");
    tokens.into_iter().for_each(|token| cluster.assert_done(token));
    assert!(cluster.told(read).contains("500"), "a read keeps its place: {}", cluster.told(read));
    cluster.check();
}

#[test]
fn a_long_entry_holds_up_only_its_own_group_and_is_never_seen_in_part() {
    for write_quorum in [1, 2] {
        let mut cluster = start(write_quorum);
        let transaction = begin_transaction(&mut cluster);
        let own = [cluster.get(b"b"), cluster.submit(increment())];
        // Node 1 has this group too.
        let other = cluster.set(b"a", b"1");
        run_until(&mut cluster, |cluster| cluster.end(other).is_some());
        assert!(own.iter().chain([&transaction]).all(|token| cluster.end(*token).is_none()));
        cluster.check();

        run_until(&mut cluster, |cluster| cluster.engine(NODES[1]).is_mid_entry(GROUP));
        assert_eq!(cluster.read_at(NODES[1], b"b"), None);
        cluster.check();
        run_until(&mut cluster, |cluster| is_settled(cluster) && own.iter().all(|token| cluster.end(*token).is_some()));
        cluster.assert_done(transaction);
        assert!(cluster.told(own[0]).contains("1000") && cluster.told(own[1]).contains("1001"));
        cluster.check();
    }
}

#[test]
fn a_panic_beside_a_half_applied_entry_leaves_the_state_intact() {
    let mut cluster = start(2);
    begin_transaction(&mut cluster);
    let (before, engine) = (applied(&cluster, NODES[0]), cluster.engine_mut(NODES[0]));
    let position = engine.position(GROUP).unwrap();
    engine.set_containing(true);
    engine.guard_routine::<()>(position, |_, _| std::panic::resume_unwind(Box::new("injected")));
    let panic = engine.take_panics()[0];
    assert_eq!((panic.is_intact, panic.applied.0), (true, before + 1));
}

#[test]
fn what_needs_the_keys_at_once_finishes_the_entry_first() {
    let mut cluster = start(2);
    let (transaction, read) = (begin_transaction(&mut cluster), cluster.get(b"b"));
    cluster.engine_mut(NODES[0]).finish_entry(GROUP);
    assert_eq!(cluster.peek(NODES[0], b"b"), b"1000");
    run_until(&mut cluster, |cluster| is_settled(cluster) && cluster.end(read).is_some());
    cluster.assert_done(transaction);
    cluster.check();
}

#[test]
fn a_follower_with_a_full_log_applies_only_what_makes_room() {
    let config = Config { log_bytes: 4 << 20, value_bytes_max: 256 << 10, ..Config::default() };
    let (mut cluster, follower) = (Cluster::start(3, 1, 3, 2, config), NODES[1]);
    cluster.run_for(1);
    let mut most = 0;
    for _ in 0..150 {
        (0..70).for_each(|_| _ = cluster.set(b"b", &[b'v'; 1_000]));
        cluster.end_turn(NODES[0]);
        cluster.tick(1);
        most = most.max(turn(&mut cluster, follower));
        cluster.deliver_at_once(follower, NODES[0]);
    }
    let last = cluster.status(follower, GROUP).last.0;
    assert!(last > 10_000, "it has taken only {last} entries");
    assert!(most <= 500, "{most} entries in one turn");
}

#[test]
fn a_follower_with_short_slices_does_not_fall_behind_without_bound() {
    let (mut cluster, follower) = (start(2), NODES[1]);
    let mut behind_max = 0;
    for _ in 0..120 {
        (0..250).for_each(|_| _ = cluster.submit_to(NODES[0], increment()));
        cluster.end_turn(NODES[0]);
        cluster.tick(1);
        turn(&mut cluster, follower);
        cluster.deliver_at_once(follower, NODES[0]);
        behind_max = behind_max.max(cluster.status(follower, GROUP).commit.0 - applied(&cluster, follower));
    }
    let level = UNAPPLIED_LEN_MAX + 250 * EXCESS_DIVISOR;
    assert!((UNAPPLIED_LEN_MAX..level + 1_000).contains(&behind_max), "{behind_max}");
}
