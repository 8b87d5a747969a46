//! A request that must wait is never dropped: seeded pipelines get the same replies as from redis-server.
//!
//! | A request waits for | Provoked by |
//! |---|---|
//! | The write window | A large value or transaction after a run of small writes |
//! | The read window, or the output buffer | A run of reads of large values |
//! | Earlier reads, or earlier writes | Alternating them; `PUBLISH` |
//! | All earlier replies | `WATCH`, `KEYS`, `CLIENT TRACKING`, `SELECT`, `clients.ordered` |
//! | A free place in the pipeline | A small `limits.pipeline_max` |
//! | The end of a pause | `CLIENT PAUSE` |

use quorate::local_cluster::{LocalCluster, LocalOptions};

use crate::listeners::Listener;
use crate::random_commands::{Random, comparable};
use crate::raw::{Raw, request};
use crate::same_as_redis::words;
use crate::servers::{
    RedisServer, cluster, cluster_with_settings, options, ports, standalone_cluster, standalone_cluster_with,
};

/// Requests, and the text of those that get a reply.
#[derive(Default)]
struct Pipeline {
    listener: Listener,
    bytes: Vec<u8>,
    answered: Vec<String>,
}

impl Pipeline {
    fn draw(random: &mut Random, listener: Listener) -> Self {
        let mut pipeline = Self { listener, ..Self::default() };
        for _ in 0..STEPS {
            if let Some(select) = listener.draw_select(&mut random.0, 8) {
                pipeline.push(&select);
            }
            let tag = random.one_of(&["{a}", "{b}", "{c}"]);
            match random.below(10) {
                0 | 1 => (0..random.below(100)).for_each(|key| pipeline.push(&format!("INCR count:{key}"))),
                2 => (0..random.below(30)).for_each(|_| pipeline.push(&format!("GET {tag}x"))),
                3 => (0..random.below(10)).for_each(|_| pipeline.push(&random.line())),
                4 => pipeline.push(&command_in_slot(random, tag)),
                5 => pipeline.push(random.one_of(&["PUBLISH c m", "CLIENT TRACKING OFF", "CLIENT PAUSE 1 WRITE"])),
                6 => {
                    pipeline.push_unanswered("CLIENT REPLY SKIP");
                    pipeline.push_unanswered(&command_in_slot(random, tag));
                }
                _ => pipeline.push_transaction(random, tag),
            }
        }
        pipeline.push("MGET {a}x {b}x {c}x {a}n {b}n {c}n");
        pipeline
    }

    fn push_transaction(&mut self, random: &mut Random, tag: &str) {
        if random.below(3) == 0 {
            // The watch of a missing key may abort without a change.
            self.push(&format!("SET {tag}watched 0"));
            self.push(&format!("WATCH {tag}watched"));
            (0..random.below(2)).for_each(|_| self.push(&format!("INCR {tag}watched")));
            (0..random.below(20)).for_each(|key| self.push(&format!("INCR count:{key}")));
        }
        self.push("MULTI");
        (0..random.below(4)).for_each(|_| self.push(&command_in_slot(random, tag)));
        self.push(if random.below(10) == 0 { "DISCARD" } else { "EXEC" });
    }

    fn push(&mut self, line: &str) {
        self.push_unanswered(line);
        self.answered.push(line.chars().take(80).collect());
    }

    fn push_unanswered(&mut self, line: &str) {
        self.bytes.extend(request(&words(&self.listener.adapt(line))));
    }

    fn run(&self, connection: &mut Raw) -> Vec<Vec<u8>> {
        let replies = connection.pipeline(&self.bytes, self.answered.len());
        self.answered.iter().zip(replies).map(|(line, reply)| comparable(line, reply)).collect()
    }
}

fn command_in_slot(random: &mut Random, tag: &str) -> String {
    let value = format!("{:04}", random.below(10_000)).repeat([1, 250, 2_000, 30_000][random.below(4)]);
    match random.below(6) {
        0 | 1 => format!("SET {tag}x {value}"),
        2 => format!("HSET {tag}h f {value}"),
        3 => format!("HGET {tag}h f"),
        4 => format!("GET {tag}x"),
        _ => format!("INCR {tag}n"),
    }
}

fn compare_with_redis(cluster: &LocalCluster, listener: Listener, seeds: std::ops::Range<u64>) {
    let Some(redis) = RedisServer::start() else { return };
    for (seed, port) in seeds.zip(listener.ports(cluster).into_iter().cycle()) {
        let pipeline = Pipeline::draw(&mut Random(fastrand::Rng::with_seed(seed)), listener);
        let [expected, got] = [redis.port, port].map(|port| {
            let mut connection = Raw::connect(port);
            connection.say(&format!("HELLO {}", 2 + seed % 2));
            pipeline.run(&mut connection)
        });
        if let Some(at) = expected.iter().zip(&got).position(|(expected, got)| expected != got) {
            let [expected, got] = [&expected[at], &got[at]].map(|reply| reply[..reply.len().min(200)].escape_ascii());
            let last = &pipeline.answered[at.saturating_sub(8)..=at];
            panic!("{listener:?}, seed {seed}, reply {at}\n  redis {expected}\n  ours  {got}\nthe last of {last:#?}");
        }
    }
}

#[test]
fn a_transaction_waits_for_the_write_window_and_keeps_its_request_id() {
    let (cluster, mut pipeline) = (cluster(), Pipeline::default());
    (0..100).for_each(|key| pipeline.push(&format!("SET a{key} 1")));
    for line in ["REQUEST.ID feed#1", "MULTI", &format!("APPEND n {}", "v".repeat(8_000)), "EXEC", "STRLEN n"] {
        pipeline.push(line);
    }
    let mut connection = Raw::connect(ports(&cluster)[0]);
    assert_eq!(pipeline.run(&mut connection)[103..].concat(), b"*1\r\n:8000\r\n:8000\r\n");
    assert_eq!(pipeline.run(&mut connection)[104], b":8000\r\n");
}

#[test]
fn pipelines_match_redis_at_the_default_limits() {
    let cluster = standalone_cluster();
    compare_with_redis(&cluster, Listener::Base, 100..106);
    compare_with_redis(&cluster, Listener::Standalone, 110..113);
}

#[test]
fn pipelines_match_redis_on_five_nodes_with_small_limits() {
    let shape = LocalOptions { nodes: 5, cpus: 2, ..options() };
    let limits = ["cluster.replicas=3", "cluster.write_quorum=2", "limits.pipeline_max=24"];
    let cluster = standalone_cluster_with(shape, &limits);
    compare_with_redis(&cluster, Listener::Base, 200..205);
    compare_with_redis(&cluster, Listener::Standalone, 210..212);
}

#[test]
fn pipelines_match_redis_on_ordered_connections() {
    compare_with_redis(&cluster_with_settings(options(), &["clients.ordered=true"]), Listener::Base, 300..303);
}

const STEPS: usize = 100;
