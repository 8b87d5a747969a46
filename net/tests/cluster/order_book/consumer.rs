//! A consumer that keeps reconnecting gets the fills of the traders' replies, while the book's leader is killed, paused and moved.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use quorate::client::ClientOptions;
use quorate::client::blocking::Client;
use quorate::client::follow::{StreamCursor, StreamId};
use quorate::machine::Call;
use quorate::report::GroupEntry;

use super::{ALL, Reference, numbers, start_exchange};
use crate::daemons::{Cluster, Shape, until};
use crate::membership::verb;
use crate::operator::retry_cli;
use crate::rebalancing::Stop;

const NODES: [u16; 5] = [1, 2, 3, 4, 5];
const FILLS_PER_CONNECTION: usize = 100;
/// Traders wait at half of the stream's length, so that no fill is trimmed before the consumer has read it.
const UNREAD_FILLS_MAX: i64 = 50_000;

/// `QUORATE_FAULTS` is the number of faults.
#[test]
fn no_fill_is_lost_repeated_or_reordered_by_kills_pauses_and_moves() {
    let faults: u32 = std::env::var("QUORATE_FAULTS").map_or(3, |count| count.parse().unwrap());
    // The faults are aimed at the only group, which holds the book.
    let mut cluster = start_exchange(&Shape::five().cpus(&[1; 5]).core(&ALL).partitions(1).suspicion("1 s"));
    let addresses = NODES.map(|node| cluster.native(node)).to_vec();
    let options = &ClientOptions { addresses, connect_timeout: Duration::from_secs(2), ..cluster.client(1) };
    let (is_closing, is_closed, replies) = (&AtomicBool::new(false), &AtomicBool::new(false), &AtomicU64::new(0));
    let unread = &AtomicI64::new(0);
    let (by_id, consumed) = thread::scope(|scope| {
        let (closing, closed) = (Stop(is_closing), Stop(is_closed));
        let consumer = scope.spawn(move || consume(options.clone(), unread, is_closed));
        let traders =
            [0, 1, 2, 3].map(|account| scope.spawn(move || trade(options, account, (replies, unread), is_closing)));
        (0..faults).for_each(|fault| disturb(&mut cluster, fault, replies));
        wait_for_orders(replies);
        drop(closing);
        let calls = traders.into_iter().flat_map(|trader| trader.join().unwrap());
        let by_id: BTreeMap<i64, (String, String)> = calls.map(|call| (numbers(&call.1)[0], call)).collect();
        drop(closed);
        (by_id, consumer.join().unwrap())
    });
    let orders = replies.load(Ordering::Relaxed).cast_signed();
    assert!(by_id.keys().copied().eq(1..=orders), "an order was lost or applied twice");
    let reference = Reference::checking(by_id);
    println!("{faults} faults, {orders} orders, {} fills, {} consumed", reference.fills.len(), consumed.len());
    assert!(!consumed.is_empty());
    for index in 0..consumed.len().max(reference.fills.len()) {
        assert_eq!(consumed.get(index), reference.fills.get(index), "fill {}", index + 1);
    }
    reference.assert_held(&cluster, 1);
}

fn disturb(cluster: &mut Cluster, fault: u32, replies: &AtomicU64) {
    wait_for_orders(replies);
    let leader = whole_group(cluster).leader;
    retry_cli(cluster, leader, &format!("safe-to-stop {leader}"));
    match fault % 3 {
        0 => {
            cluster.node_mut(leader).kill();
            wait_for_orders(replies);
            cluster.node_mut(leader).start();
        }
        1 => {
            cluster.node(leader).pause();
            wait_for_orders(replies);
            cluster.node(leader).resume();
        }
        _ => until("the leader's replica has moved", || {
            let group = whole_group(cluster);
            let spare = NODES.into_iter().find(|node| !group.members.contains(node))?;
            let (from, to) = (group.leader.to_string(), spare.to_string());
            (verb(cluster, &["partition", "move", "0", "--from", &from, "--to", &to, "--wait"], 1).0 == 0).then_some(())
        }),
    }
}

/// Waits until the group has three current replicas, and returns its leader's report.
fn whole_group(cluster: &Cluster) -> GroupEntry {
    let led_by = |node: u16| {
        let group = cluster.try_status(node)?.groups.into_iter().find(|group| group.leader == node)?;
        let is_whole = group.members.len() == 3 && group.learners.is_empty() && group.lost.is_empty();
        (is_whole && group.state == "serving").then_some(group)
    };
    until("the group is whole", || NODES.into_iter().find_map(led_by))
}

fn wait_for_orders(replies: &AtomicU64) {
    let goal = replies.load(Ordering::Relaxed) + 100;
    until("orders are answered", || (replies.load(Ordering::Relaxed) >= goal).then_some(()));
}

fn connect(options: &ClientOptions) -> Client {
    until("a node accepts the client", || Client::connect(options.clone()).ok())
}

/// Returns its inputs with their replies.
fn trade(
    options: &ClientOptions,
    account: u64,
    (replies, unread): (&AtomicU64, &AtomicI64),
    is_closing: &AtomicBool,
) -> Vec<(String, String)> {
    let (mut client, mut rng, mut calls) = (connect(options), fastrand::Rng::with_seed(account), Vec::new());
    while !is_closing.load(Ordering::Relaxed) {
        let side = ["BUY", "SELL"][rng.usize(..2)];
        let input = format!("{side} {account} {} {} {}", rng.u32(99..=101), rng.u32(1..=10), rng.u32(1..2000));
        let call = Call::new(b"{ACME}", "book", input.as_bytes());
        let reply = client.execute_once(&call.command(&mut Vec::new())).unwrap().into_optional().unwrap().unwrap();
        let reply = String::from_utf8(reply).unwrap();
        let fill_count = reply.split(' ').filter(|word| word.contains(':')).count();
        unread.fetch_add(i64::try_from(fill_count).unwrap(), Ordering::Relaxed);
        calls.push((input, reply));
        replies.fetch_add(1, Ordering::Relaxed);
        until("the consumer keeps up", || (unread.load(Ordering::Relaxed) < UNREAD_FILLS_MAX).then_some(()));
    }
    calls
}

/// Each connection goes to the next node, and knows only how many fills came before.
fn consume(mut options: ClientOptions, unread: &AtomicI64, is_closed: &AtomicBool) -> Vec<String> {
    let mut fills: Vec<String> = Vec::new();
    loop {
        options.addresses.rotate_left(1);
        let mut client = connect(&options);
        let mut cursor = StreamCursor::new(b"{ACME}:fills", StreamId(fills.len() as u64, 0));
        // Longer connections let it catch up in a long run.
        for _ in 0..FILLS_PER_CONNECTION + fills.len() / 20 {
            let was_closed = is_closed.load(Ordering::Acquire);
            match client.follow(&mut cursor, Duration::from_millis(100)).unwrap() {
                Some(fill) => {
                    let text = |name: &str| String::from_utf8_lossy(fill.field(name).unwrap()).into_owned();
                    fills.push(["buy", "sell", "price", "quantity"].map(text).join(":"));
                    assert_eq!(fill.id, StreamId(fills.len() as u64, 0));
                    unread.fetch_sub(1, Ordering::Relaxed);
                }
                None if was_closed => return fills,
                None => {}
            }
        }
    }
}
