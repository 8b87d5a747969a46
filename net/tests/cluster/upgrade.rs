//! Rolling upgrades from each release. `bash .ci/run upgrade` builds the releases and runs the ignored tests.

mod from_version_2;
mod large_keys;
mod machines;
mod password;
mod since_version_3;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use flate2::read::GzDecoder;
use nix::sys::signal::Signal;
use quorate::report::GroupEntry;
use serde_json::{Value, json};

use super::admin::wait_until_ready;
use super::daemons::{Cluster, Shape, quorate, until};
use super::leases::{field, granted, text};
use super::load::Load;
use super::operator::wait_for_log;
use super::rebalancing::cutovers::split_spread_and_merge;
use super::rebalancing::with_long_handovers;
use super::resp::Reply;
use super::stopping::{ask, start};

const ALL: [u16; 3] = [1, 2, 3];
/// The feature version of this build.
const LATEST: u8 = 7;
/// Names a binary of feature version 1.
const RELEASE: &str = "QUORATE_FIRST_RELEASE";

/// Returns the path in the environment variable of a release.
fn binary_of(release: &str) -> PathBuf {
    std::env::var_os(release).unwrap_or_else(|| panic!("{release} must name the binary of that release")).into()
}

/// Runs the command line against a node. Returns its output, or its error output if it fails.
fn cli(cluster: &Cluster, node: u16, args: &[&str]) -> Result<String, String> {
    let output = quorate().args(args).args(["--connect", &cluster.resp(node)]).output().expect("the binary is built");
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

fn wait_for_status(cluster: &Cluster, node: u16, version: u8, nodes: &Value) {
    let expected = json!({"version": version, "target": version, "nodes": nodes});
    until(&format!("node {node} reports {expected}"), || {
        let status = cli(cluster, node, &["upgrade", "status", "--json"]).ok()?;
        (serde_json::from_str::<Value>(&status).ok()? == expected).then_some(())
    });
}

fn wait_for_full_membership(cluster: &Cluster) {
    let is_full = |group: &GroupEntry| {
        let is_active = ["serving", "following"].contains(&&*group.state);
        is_active && group.members.len() == 3 && group.learners.is_empty() && group.lost.is_empty()
    };
    for node in 1..=3 {
        until("every group has three members", || {
            cluster.try_status(node).filter(|report| report.groups.len() == 64 && report.groups.iter().all(is_full))
        });
    }
}

fn kill_and_start(cluster: &mut Cluster) {
    cluster.kill_together(&ALL);
    start(cluster, &ALL);
    ALL.into_iter().for_each(|node| _ = ask(cluster, node, "DBSIZE"));
}

/// Replaces a node's binary as the manual describes, while a client writes through another node.
fn replace_under_load(cluster: &mut Cluster, node: u16, binary: Option<PathBuf>) {
    let other = node % 3 + 1;
    let load = Load::start(cluster.client(other), 100);
    load.advance(2_000);
    cli(cluster, other, &["drain", &node.to_string(), "--wait"]).expect("two replicas remain");
    let daemon = cluster.node_mut(node);
    daemon.signal(Signal::SIGTERM);
    assert!(daemon.end().success());
    daemon.binary = binary;
    daemon.start();
    wait_for_full_membership(cluster);
    load.advance(100);
    load.stop().assert_held(cluster, node);
    cluster.assert_equal(&[1, 2, 3]);
}

/// Upgrades nodes 1 and 2, and rolls node 1 back once. `after_step` gets the steps 1 to 4.
fn upgrade_two_nodes(cluster: &mut Cluster, release: &str, after_step: impl Fn(&Cluster, u64)) {
    for (step, (node, binary)) in (1..).zip([(1, None), (1, Some(binary_of(release))), (1, None), (2, None)]) {
        replace_under_load(cluster, node, binary);
        after_step(cluster, step);
    }
    let refusal = cli(cluster, 1, &["upgrade", "finalize"]).expect_err("node 3 runs the release");
    assert!(refusal.contains("not supported by node 3"), "{refusal}");
}

/// Upgrades node 3, and finalizes under a load, which it returns.
fn finish_upgrade(cluster: &mut Cluster) -> Load {
    replace_under_load(cluster, 3, None);
    let load = Load::start(cluster.client(1), 100);
    cli(cluster, 2, &["upgrade", "finalize"]).expect("all nodes are upgraded");
    load.advance(2_000);
    load
}

/// Checks that the release can neither join as node 4 nor open the files of node 3, and that it leaves them usable.
fn assert_release_is_refused(cluster: &mut Cluster, release: &str, store_error: &str) {
    cluster.node_mut(4).start_with(&[]);
    wait_for_log(cluster, 4, &format!("requires feature version {LATEST}"));
    let daemon = cluster.node_mut(3);
    daemon.kill();
    daemon.binary = Some(binary_of(release));
    daemon.start();
    assert!(!daemon.end().success());
    // It reads the write-ahead log first, which may hold entries of the new version.
    let log = daemon.log();
    assert!(log.contains(store_error) || log.contains("cannot load the saved data"), "{log}");
    daemon.binary = None;
    daemon.start();
    wait_until_ready(cluster, 3);
}

#[test]
fn a_new_cluster_starts_at_the_latest_version() {
    let cluster = Cluster::start(&Shape::three().core(&[1]));
    wait_for_status(&cluster, 3, LATEST, &json!({"1": LATEST, "2": LATEST, "3": LATEST}));
    assert!(cli(&cluster, 3, &["upgrade", "finalize"]).unwrap().contains("up to date"));
    assert_eq!(cluster.connect(1).ask(&["CORE.GET", "quorate:upgrade"]), Reply::Nil);
}

#[test]
fn released_core_stores_open_whole_and_can_be_finalized() {
    let mut cluster = Cluster::launch(&Shape::three().partitions(2).set_text("cluster", "id", "fixture"), &[false; 3]);
    for node in 1..=3 {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/v1/core-{node}.redb.gz"));
        let data = cluster.folder().join(format!("data-{node}"));
        fs::create_dir(&data).unwrap();
        let mut store = File::create(data.join("core.redb")).unwrap();
        std::io::copy(&mut GzDecoder::new(File::open(fixture).unwrap()), &mut store).unwrap();
    }
    (1..=2).for_each(|node| cluster.node_mut(node).start());
    wait_for_status(&cluster, 1, 1, &json!({"1": LATEST, "2": LATEST, "3": 1}));
    assert!(cli(&cluster, 1, &["upgrade", "finalize"]).unwrap_err().contains("not supported by node 3"));
    super::transactions::assert_refused_before_finalize(&cluster);
    super::quorums::assert_refused_before_finalize(&cluster);

    cluster.node_mut(3).start();
    let upgraded = json!({"1": LATEST, "2": LATEST, "3": LATEST});
    wait_for_status(&cluster, 1, 1, &upgraded);
    cli(&cluster, 1, &["upgrade", "finalize"]).unwrap();
    cluster.kill_together(&ALL);
    start(&mut cluster, &ALL);
    (1..=3).for_each(|node| wait_for_status(&cluster, node, LATEST, &upgraded));
    let read = |key| until("the core answers", || cli(&cluster, 2, &["core", "get", key]).ok());
    assert_eq!(read("in-snapshot"), "Köln\nversion 1\n");
    assert_eq!(read("in-log"), "last\nversion 1102\n");
}

#[test]
#[ignore = "needs the released binary"]
fn released_cluster_is_upgraded_under_load() {
    // The patience of a released leader follows the read lease, not the suspicion time.
    let mut cluster =
        Cluster::launch(&Shape::three().partitions(64).suspicion("1 s").fixed_lease("500 ms").joiners(1), &[false; 4]);
    (1..=4).for_each(|node| cluster.node_mut(node).binary = Some(binary_of(RELEASE)));
    (1..=3).for_each(|node| cluster.node_mut(node).start());
    wait_for_full_membership(&cluster);
    let ask = |cluster: &Cluster, line: &str| cluster.connect(2).ask(&line.split(' ').collect::<Vec<_>>());
    let keys: Vec<String> = (0..10_000).map(|number| format!("key:{number}")).collect();
    let replies = cluster.connect(1).pipeline(keys.iter().map(|key| vec!["SET", key, key, "EX", "3600"]));
    assert!(replies.iter().all(|reply| *reply == Reply::ok()));
    let token = granted(&ask(&cluster, "LEASE.GRANT line worker PX 600000"));
    ask(&cluster, "WAITLIST.SUBMIT trade t1 payload NEED 2 OF engine,clearing PX 600000");
    ask(&cluster, "WAITLIST.CONFIRM trade t1 engine");
    assert!(cli(&cluster, 1, &["upgrade", "status"]).unwrap_err().contains("feature version 1"));

    upgrade_two_nodes(&mut cluster, RELEASE, |_, _| ());
    assert!(ask(&cluster, "DELIFEQ key:0 key:0").error().contains("upgrade finalize"));
    let mut per_cpu = super::resp::Resp::connect(&cluster.resp_of_cpu(2, 0));
    assert_eq!(per_cpu.ask(&["KEYS", "key:*"]), ask(&cluster, "KEYS key:*"), "version 1 ports list every key");
    let transaction = [vec!["MULTI"], vec!["DEL", "key:1"], vec!["EXEC"]];
    assert!(cluster.connect(1).pipeline(transaction.into_iter())[2].is_error("EXECABORT"));
    let load = finish_upgrade(&mut cluster);
    load.stop().assert_held(&cluster, 3);

    let replies = cluster.connect(3).pipeline(keys.iter().map(|key| vec!["GET", key]));
    assert!(keys.iter().map(Reply::bulk).eq(replies));
    assert_eq!(ask(&cluster, "DELIFEQ key:0 key:0"), Reply::Int(1));
    assert!(ask(&cluster, "SET line 1").is_error("LEASEREQUIRED"));
    assert_eq!(ask(&cluster, &format!("SET line 1 FENCE {token}")), Reply::ok());
    let confirmed = ask(&cluster, "WAITLIST.CONFIRM trade t1 clearing");
    assert_eq!(text(&field(&confirmed, "state")), "APPROVED");

    let file = cluster.folder().join("prices.csv");
    fs::write(&file, "k,v\nACME,100.25\n").unwrap();
    let options = ["--key", "px:{k}", "--value", "{v}", "--speed", "max", "--connect", &cluster.native(1)];
    assert!(Command::new(binary_of(RELEASE)).arg("replay").arg(file).args(options).output().unwrap().status.success());
    assert_eq!(ask(&cluster, "GET px:ACME"), Reply::bulk("100.25"));
    cluster.assert_equal(&[1, 2, 3]);

    assert_release_is_refused(&mut cluster, RELEASE, "has format 9");
}

#[test]
#[ignore = "needs the released binary"]
fn the_released_native_client_works_through_splits_moves_and_merges() {
    const ROWS: usize = 20_000;
    // The orders split group 0 and name its successors by number, so there is one partition.
    let cluster = Cluster::start(
        &with_long_handovers(Shape::three()).partitions(1).core(&[1, 2, 3]).set("balance", "auto", false),
    );
    let file = cluster.folder().join("rows.csv");
    fs::write(&file, (0..ROWS).fold(String::from("id\n"), |rows, id| rows + &format!("{id}\n"))).unwrap();
    let (is_over, mut resp, address) = (AtomicBool::new(false), cluster.connect(1), cluster.native(2));
    let replay = |round: usize| {
        let key = format!("{round}:{{id}}");
        let mut command = Command::new(binary_of(RELEASE));
        command.arg("replay").arg(&file).args(["--key", &key, "--value", "{id}", "--speed", "max", "--connect"]);
        let output = command.arg(&address).output().expect("the binary is built");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    let rounds = thread::scope(|scope| {
        let client = scope.spawn(|| (0..100).take_while(|_| !is_over.load(Ordering::Relaxed)).map(replay).count());
        split_spread_and_merge(&cluster, || {
            let mut size = || if let Reply::Int(keys) = resp.ask(&["DBSIZE"]) { keys } else { 0 };
            let before = size();
            until("the client writes", || (client.is_finished() || size() > before + 1_000).then_some(()));
        });
        is_over.store(true, Ordering::Relaxed);
        client.join().expect("no write fails")
    });
    assert_eq!(resp.ask(&["DBSIZE"]), Reply::Int((rounds * ROWS).try_into().unwrap()));
}
