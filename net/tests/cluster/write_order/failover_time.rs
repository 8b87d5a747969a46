//! Measures how long the Tokio client is silent when its leader is killed, beside a Redis client of a surviving node.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use quorate::client::ClientOptions;
use quorate::client::tokio::Client;

use super::{ALL, Ending, Progress, increment, leader};
use crate::daemons::{Cluster, Shape, until};
use crate::resp::{Reply, Resp};

const ROUNDS: u32 = 8;
/// About 3,000 writes a second.
const INTERVAL: Duration = Duration::from_micros(333);
/// A slow build would otherwise fall behind until writes time out.
const IN_FLIGHT_MAX: usize = 500;

/// The longest time between two replies.
#[derive(Default)]
struct Silence {
    last: Option<Instant>,
    longest: Duration,
}

impl Silence {
    fn record_reply(&mut self) {
        let now = Instant::now();
        self.longest = self.longest.max(now - self.last.replace(now).unwrap_or(now));
    }
}

/// Writes at a steady rate without waiting for replies, and checks that all succeed in order.
async fn write_steadily(options: ClientOptions, progress: &Progress) -> Duration {
    let client = Client::connect(options).await.unwrap();
    let (mut last, mut silence) = (increment(&client, 0).await, Silence::default());
    let (mut ticks, mut in_flight) = (tokio::time::interval(INTERVAL), FuturesOrdered::new());
    loop {
        let may_write = !progress.is_over.load(Ordering::Relaxed) && in_flight.len() < IN_FLIGHT_MAX;
        tokio::select! {
            _ = ticks.tick(), if may_write => in_flight.push_back(increment(&client, 0)),
            Some(count) = in_flight.next() => {
                silence.record_reply();
                last += 1;
                assert_eq!(count, last);
                progress.done.fetch_add(1, Ordering::Relaxed);
            }
            else => return silence.longest,
        }
    }
}

/// Writes to another key of the same slot, one write at a time.
fn write_over_resp(mut resp: Resp, progress: &Progress) -> Duration {
    let mut silence = Silence::default();
    while !progress.is_over.load(Ordering::Relaxed) {
        let reply = resp.ask(&["INCR", "{count}resp"]);
        assert!(matches!(reply, Reply::Int(_)), "{reply:?}");
        silence.record_reply();
        std::thread::sleep(INTERVAL);
    }
    silence.longest
}

#[test]
#[ignore = "needs an idle machine"]
fn silence_of_the_tokio_client_when_its_leader_is_killed() {
    // With one partition, the killed node leads nothing else.
    let shape = Shape::three().defaults().partitions(1).core(&ALL);
    let mut cluster = Cluster::start(&shape.set("balance", "auto", false).set("balance", "follow_clients", false));
    for round in 0..ROUNDS {
        let victim = leader(&cluster);
        let survivor = victim % 3 + 1;
        let (first, role) = if round % 2 == 0 { (victim, "the leader") } else { (survivor, "a follower") };
        let addresses = (0..3).map(|offset| cluster.native((first - 1 + offset) % 3 + 1)).collect();
        let (options, resp) = (ClientOptions { addresses, ..ClientOptions::default() }, cluster.connect(survivor));
        let progress = Progress::default();
        let wait_for_a_second_of_writes = || {
            let target = progress.done.load(Ordering::Relaxed) + 3_000;
            until("writes go on", || (progress.done.load(Ordering::Relaxed) >= target).then_some(()));
        };
        let [native, redis] = std::thread::scope(|scope| {
            let native = scope.spawn(|| {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                runtime.block_on(write_steadily(options, &progress))
            });
            let redis = scope.spawn(|| write_over_resp(resp, &progress));
            let ending = Ending(&progress);
            wait_for_a_second_of_writes();
            cluster.node_mut(victim).kill();
            wait_for_a_second_of_writes();
            drop(ending);
            [native, redis].map(|thread| thread.join().unwrap())
        });
        println!("round {round}: Tokio client of {role} {native:.1?}, Redis client of a survivor {redis:.1?}");
        cluster.node_mut(victim).start();
    }
}
