//! Native clients release the request ids whose replies they have seen.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use std::time::Duration;

use futures_util::future::join_all;
use quorate::client::blocking::{self, Value};
use quorate::client::tokio::Client;
use quorate_engine::machine::application::{ApplicationId, Contents};
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Op};

use crate::daemons::{Cluster, Shape};
use crate::leases::{field, text};
use crate::order_book::start_exchange;
use crate::resp::Reply;
use crate::stopping::ask;

const ALL: [u16; 3] = [1, 2, 3];
const INCREMENT: Command<'static> = Command { number: 1, ..Command::new(Op::Increment, b"count") };

fn used_bytes(cluster: &Cluster, node: u16) -> u64 {
    let reply = ask(cluster, node, "INFO memory");
    text(&reply).lines().find_map(|line| line.strip_prefix("used_memory:")).unwrap().parse().unwrap()
}

#[tokio::test]
async fn both_clients_release_their_ids_and_an_id_of_the_application_stays() {
    let cluster = Cluster::start(&Shape::leader_and_followers().core(&ALL));
    ask(&cluster, 1, "SET count 0");
    let (client, mut write) = (Client::connect(cluster.client(1)).await.unwrap(), Vec::new());
    INCREMENT.encode_into(&mut write);
    let id = ApplicationId::encode(b"count", b"order-1", Contents::default(), Duration::from_secs(3600));
    let own = Carried { fence: None, request: id.as_deref() }.around(&write);
    assert_eq!(client.execute(&own).await.unwrap().value, Some(Value::Int(1)));
    let before = used_bytes(&cluster, 1);

    let mut blocking = blocking::Client::connect(cluster.client(2)).unwrap();
    for count in 2..=500 {
        assert_eq!(blocking.execute_once(&INCREMENT).unwrap().value, Some(Value::Int(count)));
    }
    let mut counts = Vec::new();
    for _ in 0..100 {
        counts.extend(join_all((0..20).map(|_| client.incr(b"count", 1))).await.into_iter().map(Result::unwrap));
    }
    counts.sort_unstable();
    assert!(counts.into_iter().eq(501..=2500));

    // An id takes about 200 bytes.
    cluster.assert_equal(&ALL);
    let after = used_bytes(&cluster, 1);
    assert!(after < before + 40_000, "from {before} to {after} bytes");
    assert_eq!(client.execute(&own).await.unwrap().value, Some(Value::Int(1)));

    // No write may get the reply to one that was cancelled.
    for count in 2501..=2600 {
        assert!(futures_util::poll!(Box::pin(client.incr(b"{count}cancelled", 1))).is_pending());
        assert_eq!(client.incr(b"count", 1).await, Ok(count));
    }
}

/// Sends pairs of orders that fill each other, so that the book stays small.
async fn trade(client: &Client, pairs: i64) {
    for _ in 0..pairs {
        for order in ["BUY 1 100 1", "SELL 1 100 1"] {
            let reply = String::from_utf8(client.call(b"ACME", "book", order.as_bytes()).await.unwrap()).unwrap();
            assert!(reply.contains(" ACCEPTED"), "{reply}");
        }
    }
}

/// `QUORATE_ORDERS` is the number of orders, and `ORDER_BOOK` the path of a release build of the example.
#[tokio::test]
#[ignore = "a measurement: run it with QUORATE_ORDERS=10000000 and --nocapture"]
async fn orders_on_one_key_are_never_refused_and_memory_stays_flat() {
    const TRADERS: i64 = 250;
    const ROUNDS: i64 = 20;
    let orders: i64 = std::env::var("QUORATE_ORDERS").map_or(100_000, |count| count.parse().unwrap());
    let pairs = (orders / (2 * TRADERS * ROUNDS)).max(1);
    let cluster = start_exchange(&Shape::leader_and_followers().core(&ALL));
    let client = Client::connect(cluster.client(1)).await.unwrap();
    let (before, mut sent) = (used_bytes(&cluster, 1), 0);
    for _ in 0..ROUNDS {
        join_all((0..TRADERS).map(|_| trade(&client, pairs))).await;
        sent += 2 * TRADERS * pairs;
        let used = ALL.map(|node| used_bytes(&cluster, node));
        let resident = ALL.map(|node| cluster.node(node).memory_bytes("VmRSS") >> 20);
        println!("{sent} orders: used {used:?} bytes, resident {resident:?} MiB");
        assert!(used.iter().all(|used| *used < before + (1 << 20)), "from {before} to {used:?} bytes");
    }
    assert_eq!(field(&ask(&cluster, 1, "MACHINE.INFO ACME"), "inputs"), Reply::Int(sent));
}
