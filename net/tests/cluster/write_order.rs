//! A native client's pipelined writes to one key take effect in the order of submission, through faults and changes of route.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

mod failover_time;
mod polling;
mod positions;

use std::io::Write as _;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use quorate::client::ClientOptions;
use quorate::client::tokio::Client;

use crate::daemons::{Cluster, Shape, quorate, until};
use crate::membership::verb;
use crate::order_book::start_exchange;
use crate::resp::Reply;
use crate::stopping::terminate;

const ALL: [u16; 3] = [1, 2, 3];
const IN_FLIGHT: i64 = 200;

/// Lets the faults wait for the writes, and the writes for the faults.
#[derive(Default)]
struct Progress {
    done: AtomicI64,
    is_over: AtomicBool,
}

impl Progress {
    fn wait_for_writes(&self) {
        let target = self.done.load(Ordering::Relaxed) + 500;
        until("writes go on", || (self.done.load(Ordering::Relaxed) >= target).then_some(()));
    }
}

/// Ends the writes even if a fault panics.
struct Ending<'a>(&'a Progress);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::Relaxed);
    }
}

/// Keeps writes in flight while `faults` runs. Each gets its number, and returns how many have taken effect with it.
fn check_order(
    cluster: &mut Cluster,
    write: impl AsyncFn(&Client, i64) -> i64 + Sync,
    faults: impl FnOnce(&mut Cluster, &Progress),
) {
    let options = ClientOptions { addresses: ALL.map(|node| cluster.native(node)).to_vec(), ..cluster.client(1) };
    let progress = Progress::default();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(pipeline(options, &write, &progress));
        });
        let _ending = Ending(&progress);
        progress.wait_for_writes();
        faults(cluster, &progress);
    });
}

async fn pipeline(options: ClientOptions, write: &impl AsyncFn(&Client, i64) -> i64, progress: &Progress) {
    let client = Client::connect(options).await.unwrap();
    // The first write also reads the group's clock. It goes alone, so that only a fault can change the order.
    assert_eq!(write(&client, 1).await, progress.done.fetch_add(1, Ordering::Relaxed) + 1);
    let mut in_flight: FuturesOrdered<_> = (2..=IN_FLIGHT + 1).map(|number| write(&client, number)).collect();
    while let Some(count) = in_flight.next().await {
        assert_eq!(count, progress.done.fetch_add(1, Ordering::Relaxed) + 1);
        if !progress.is_over.load(Ordering::Relaxed) {
            in_flight.push_back(write(&client, count + IN_FLIGHT));
        }
    }
}

async fn increment(client: &Client, _: i64) -> i64 {
    client.incr(b"count", 1).await.unwrap()
}

/// Returns the number that the book has given the order. Every other order fills the one before, so the book stays small.
async fn order(client: &Client, number: i64) -> i64 {
    let order = if number % 2 == 0 { "SELL 1 100 1" } else { "BUY 1 100 1" };
    let reply = String::from_utf8(client.call(b"ACME", "book", order.as_bytes()).await.unwrap()).unwrap();
    reply.split(' ').next().unwrap().parse().unwrap()
}

/// Waits until any node can fail, and returns the leader.
fn leader(cluster: &Cluster) -> u16 {
    ALL.into_iter().for_each(|node| cluster.wait_for_rejoin(node));
    until("the group is served", || {
        let mut groups = ALL.into_iter().filter_map(|node| cluster.try_status(node)).flat_map(|report| report.groups);
        groups.find(|group| group.state == "serving").map(|group| group.leader)
    })
}

#[test]
fn calls_stay_in_order_through_a_kill_a_planned_stop_and_a_pause() {
    let mut cluster = start_exchange(&Shape::leader_and_followers().core(&ALL).suspicion("1 s"));
    check_order(&mut cluster, order, |cluster, progress| {
        let node = leader(cluster);
        cluster.node_mut(node).kill();
        progress.wait_for_writes();
        cluster.node_mut(node).start();

        let node = leader(cluster);
        terminate(cluster, &[node]);
        progress.wait_for_writes();
        cluster.node_mut(node).start();

        let node = leader(cluster);
        cluster.node(node).pause();
        progress.wait_for_writes();
        cluster.node(node).resume();
        leader(cluster);
        progress.wait_for_writes();
    });
    cluster.assert_equal(&ALL);
}

#[test]
fn writes_stay_in_order_at_a_node_that_has_room_for_a_third_of_them() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().set("limits", "waiters_max", IN_FLIGHT / 3));
    check_order(&mut cluster, increment, |_, progress| progress.wait_for_writes());
}

/// Every other write goes to one key. A window takes the node several reads, so it has room again before the last write arrives.
#[test]
fn a_replay_into_an_overloaded_node_loses_no_row_and_ends_with_the_newest_value() {
    const ROWS: u64 = 3_000;
    let cluster = Cluster::start(&Shape::three().set("limits", "waiters_max", 64));
    let mut replay = quorate();
    replay.args(["replay", "-", "--format", "csv", "--connect", &cluster.native(1)]);
    replay.args(["--key", "row:{id}", "--value", &format!("{{id}}{}", "x".repeat(4_000))]);
    replay.args("--key last:row --value {id} --speed max --window 400 --json".split(' '));
    let mut replay = replay.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let rows: Vec<String> = (1..=ROWS).map(|row| row.to_string()).collect();
    replay.stdin.take().unwrap().write_all(format!("id\n{}\n", rows.join("\n")).as_bytes()).unwrap();
    let ended = replay.wait_with_output().unwrap();

    let output = String::from_utf8_lossy(&ended.stdout);
    assert!(ended.status.success(), "{output}{}", String::from_utf8_lossy(&ended.stderr));
    let summary: serde_json::Value = serde_json::from_str(output.lines().last().unwrap()).unwrap();
    let counts = ["errors", "rows_acknowledged", "acknowledged"].map(|name| summary[name].as_u64());
    assert_eq!(counts, [0, ROWS, 2 * ROWS].map(Some), "{summary}");
    assert_eq!(cluster.connect(1).ask(&["GET", "last:row"]), Reply::Bulk(ROWS.to_string().into_bytes()));
}

#[test]
fn writes_stay_in_order_through_moves_splits_and_merges() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().set("balance", "auto", false));
    check_order(&mut cluster, increment, |cluster, progress| {
        for order in ["move 0 --leader 2", "split 0", "merge 1 2"] {
            for line in [order, "plan --wait"] {
                let arguments: Vec<&str> = ["partition"].into_iter().chain(line.split(' ')).collect();
                let (code, text) = verb(cluster, &arguments, 1);
                assert_eq!(code, 0, "{text}");
            }
            progress.wait_for_writes();
        }
    });
}
