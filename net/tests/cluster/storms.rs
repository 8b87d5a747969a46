//! Times how five nodes with 1,024 partitions and default timeouts recover from their first start and from a pause of each node.
//!
//! | Variable | Default | Meaning |
//! |---|---|---|
//! | `STORM_RUNS` | 10 | Clusters per test |
//! | `STORM_PAUSE_MS` | 300 | Length of each pause |
//! | `STORM_BINARY` | this build | The daemon to measure |

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::admin::{scrape, try_get};
use super::daemons::{Cluster, Shape, until};
use super::resp::{Reply, Resp};

const NODES: [u16; 5] = [1, 2, 3, 4, 5];
/// Longer than the core's first back-off, so that the pauses meet the default timeouts.
const STABLE: Duration = Duration::from_millis(1_500);

/// One cluster at a time, because they would compete for the CPUs.
static MACHINE: Mutex<()> = Mutex::new(());

#[test]
#[ignore = "a measurement"]
fn idle_nodes_recover() {
    measure(&shape(5, 1024), &[]);
}

#[test]
#[ignore = "a measurement"]
fn loaded_nodes_recover() {
    measure(&shape(5, 1024), &NODES);
}

#[test]
#[ignore = "a measurement"]
fn joining_nodes_with_two_cpus_recover() {
    measure(&shape(3, 1024).core(&[1, 2, 3]).joiners(2).cpus(&[2; 5]), &NODES);
}

/// Prints how long 64 partitions refuse writes after one failure, for comparing builds.
#[test]
#[ignore = "a measurement"]
fn ordinary_failover_completes() {
    let _machine = MACHINE.lock();
    for fault in ["kill", "pause"] {
        let measure = |victim: &u16| {
            let mut cluster = launch(&shape(5, 64));
            time_until_healthy(&cluster);
            let mut client = cluster.connect(victim % 5 + 1);
            until("all groups take writes", || write_all(&mut client, 0).then_some(()));
            let began = Instant::now();
            if fault == "kill" {
                cluster.node_mut(*victim).kill()
            } else {
                cluster.node(*victim).pause()
            }
            let has_moved =
                |client: &mut Resp| client.try_status().unwrap().groups.iter().all(|group| group.leader != *victim);
            until("all groups fail over", || (has_moved(&mut client) && write_all(&mut client, 0)).then_some(()));
            began.elapsed()
        };
        let mut times: Vec<Duration> =
            (0..setting("STORM_RUNS", 10)).zip(NODES.iter().cycle()).map(|(_, victim)| measure(victim)).collect();
        times.sort_unstable();
        println!("{fault}: median {:.0?} of {times:.0?}", times[times.len() / 2]);
    }
}

fn shape(founders: usize, partitions: u32) -> Shape {
    let shape = Shape::three().cpus(&vec![1; founders]).io(&vec!["auto"; founders]).partitions(partitions);
    shape.suspicion("150 ms")
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a whole number"))
}

fn launch(shape: &Shape) -> Cluster {
    let mut cluster = Cluster::launch(shape, &[false; 5]);
    for node in NODES {
        cluster.node_mut(node).binary = std::env::var_os("STORM_BINARY").map(Into::into);
        let arguments: &[&str] = if node <= shape.founder_count() { &["--create"] } else { &[] };
        cluster.node_mut(node).start_with(arguments);
    }
    cluster
}

/// Runs the clusters, with a pipelining writer at each of `writers`.
fn measure(shape: &Shape, writers: &[u16]) {
    let _machine = MACHINE.lock();
    for run in 1..=setting("STORM_RUNS", 10) {
        let cluster = launch(shape);
        let start = time_until_healthy(&cluster);
        let is_over = &AtomicBool::new(false);
        let recovery = thread::scope(|scope| {
            for mut client in writers.iter().map(|node| cluster.connect(*node)) {
                scope.spawn(move || {
                    (0..)
                        .take_while(|_| !is_over.load(Ordering::Relaxed))
                        .filter(|round| write_all(&mut client, round % 16))
                        .count()
                });
            }
            let recovery = scope.spawn(|| {
                for node in NODES {
                    cluster.node(node).pause();
                    thread::sleep(Duration::from_millis(setting("STORM_PAUSE_MS", 300)));
                    cluster.node(node).resume();
                }
                time_until_healthy(&cluster)
            });
            let recovery = recovery.join();
            is_over.store(true, Ordering::Relaxed);
            recovery.expect("the nodes answer")
        });
        let metrics = scrape(&cluster.admin(1));
        let sum =
            |prefix| metrics.iter().filter(|(name, _)| name.starts_with(prefix)).map(|(_, value)| value).sum::<f64>();
        let (takeovers, rounds) = (sum("quorate_takeovers_total"), sum("quorate_core_round"));
        println!(
            "run {run}: healthy {start:.2?} after the start, {recovery:.2?} after the last pause; {takeovers} takeovers, {rounds} core rounds"
        );
        assert!(NODES.iter().all(|node| !cluster.node(*node).log().contains("clock runs too fast")));
        assert!((0..16).all(|round| write_all(&mut cluster.connect(1), round)));
    }
}

/// Writes the 256 keys of a round, and returns whether all were acknowledged.
fn write_all(client: &mut Resp, round: u64) -> bool {
    let keys: Vec<String> = (0..256).map(|key| format!("{round}:{key}")).collect();
    client.pipeline(keys.iter().map(|key| vec!["SET", key, "value"])).iter().all(|reply| *reply == Reply::ok())
}

/// Returns the first time at which every node was ready and then stayed healthy for [`STABLE`].
fn time_until_healthy(cluster: &Cluster) -> Duration {
    let (began, mut since) = (Instant::now(), None);
    let is_ready = |node: &u16| try_get(&cluster.admin(*node), "/readyz").is_ok_and(|http| http.status == 200);
    until("the cluster is healthy", || {
        // Each probe visits all groups.
        thread::sleep(Duration::from_millis(100));
        since = since.or_else(|| NODES.iter().all(is_ready).then(|| began.elapsed()));
        since = since.filter(|_| NODES.iter().all(|node| is_healthy(cluster, *node)));
        since.filter(|since| began.elapsed() >= *since + STABLE)
    })
}

/// Whether a node sees all nodes up and is ready, apart from the few groups that the balancer moves at a time.
fn is_healthy(cluster: &Cluster, node: u16) -> bool {
    let is_moving = |reason: &str| reason.ends_with("is not serving yet");
    try_get(&cluster.admin(node), "/readyz").is_ok_and(|http| http.status == 200 || http.body.lines().all(is_moving))
        && {
            let status = &cluster.connect(node).pipeline([vec!["HELLO", "3"], vec!["CORE", "STATUS"]].into_iter())[1];
            let Some(Reply::Array(nodes)) = status.field("nodes") else { panic!("{status:?}") };
            status.number("changing") <= 24
                && nodes.iter().all(|node| node.field("state") != Some(&Reply::bulk("down")))
        }
}
