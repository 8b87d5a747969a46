//! In the default mode, kills of all nodes under load lose no write, order or fill.

use super::{ALL, start_exchange, trade};
use crate::daemons::{Cluster, Shape, until};
use crate::leases::field;
use crate::load::{KEYS, Load, key};
use crate::resp::Reply;
use crate::stopping::{ask, incarnation, start};

/// More than the pipe from the trader holds, so that it is not blocked at a kill.
const ORDERS_PER_ROUND: usize = 2_000;
/// So few that the stream still has every fill at the end.
const ROUNDS_PER_CLUSTER: usize = 20;

#[test]
fn two_kills_of_all_nodes_lose_no_write_order_or_fill() {
    kill_all(2);
}

/// `QUORATE_ROUNDS` is the number of kills.
#[test]
#[ignore = "takes a quarter of an hour; the CI step `stories` runs it"]
fn two_hundred_kills_of_all_nodes_lose_no_write_order_or_fill() {
    let rounds: usize = std::env::var("QUORATE_ROUNDS").map_or(200, |count| count.parse().unwrap());
    (0..rounds).step_by(ROUNDS_PER_CLUSTER).for_each(|done| kill_all(ROUNDS_PER_CLUSTER.min(rounds - done)));
}

fn kill_all(rounds: usize) {
    let mut cluster = start_exchange(&Shape::three().core(&ALL).cpus(&[1, 2, 1]).suspicion("1 s"));
    let (addresses, before) = (ALL.map(|node| cluster.native(node)), ALL.map(|node| incarnation(&cluster, node)));
    let (count, mut load) = (rounds * ORDERS_PER_ROUND + ORDERS_PER_ROUND / 5, None);
    let reference = trade(&mut cluster, &addresses, count, |cluster, replies| {
        if replies % ORDERS_PER_ROUND == ORDERS_PER_ROUND / 4 * 3 {
            load = Some(Load::start(cluster.client(2), 1000));
        } else if let Some(load) = load.take_if(|_| replies.is_multiple_of(ORDERS_PER_ROUND)) {
            load.advance(1);
            cluster.kill_together(&ALL);
            start(cluster, &ALL);
            ALL.into_iter().for_each(|node| _ = ask(cluster, node, "DBSIZE"));
            load.stop().assert_held(cluster, 3);
            delete_load(cluster);
        }
    });
    reference.assert_held(&cluster, 2);
    let inputs = field(&ask(&cluster, 3, "MACHINE.INFO {ACME}"), "inputs");
    assert_eq!(inputs, Reply::Int(count.try_into().expect("a few")));
    assert_eq!(ALL.map(|node| incarnation(&cluster, node)), before);
}

/// The next load counts from 1 again.
fn delete_load(cluster: &Cluster) {
    let keys: Vec<String> = (0..KEYS).map(key).collect();
    until("the keys are deleted", || {
        let replies = cluster.connect(1).pipeline(keys.iter().map(|key| vec!["DEL", key]));
        replies.iter().all(|reply| matches!(reply, Reply::Int(_))).then_some(())
    });
}
