//! Clusters in which the previous release runs beside this build.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use nix::sys::signal::Signal;
use quorate::client::ClientOptions;
use quorate::report::GroupEntry;

use super::records::{VERSION_6, assert_written, next_cursor, write};
use super::stored::{assert_version_2_is_whole, with_disks_of_version_2};
use super::{ALL, LATEST, PREVIOUS, cli, kill_and_start, large_keys, released, wait_for_version};
use crate::admin::wait_until_ready;
use crate::daemons::{Cluster, Shape, until};
use crate::identity::identity;
use crate::leases::{field, text};
use crate::load::Load;
use crate::mixed_pipelines::run_key_commands;
use crate::operator::wait_for_log;
use crate::rebalancing::cutovers::split_spread_and_merge;
use crate::rebalancing::with_long_handovers;
use crate::resp::Reply;
use crate::stopping::{ask, assert_everything, incarnation, start, terminate, write_everything};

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

pub(super) fn start_load(cluster: &Cluster, node: u16) -> Load {
    let password = cluster.password.unwrap_or_default().to_owned();
    Load::start(ClientOptions { password, ..cluster.client(node) }, 100)
}

/// Replaces a node's binary as the manual describes, while a client writes through another node. `wait` returns once it is a member.
pub(super) fn replace_under_load(cluster: &mut Cluster, node: u16, binary: Option<PathBuf>, wait: fn(&Cluster)) {
    let other = node % 3 + 1;
    let load = start_load(cluster, other);
    load.advance(2_000);
    let id = node.to_string();
    let mut drain = vec!["drain", &id, "--wait"];
    drain.extend(cluster.password.into_iter().flat_map(|password| ["--password", password]));
    cli(cluster, other, &drain).expect("two replicas remain");
    let daemon = cluster.node_mut(node);
    daemon.signal(Signal::SIGTERM);
    assert!(daemon.end().success());
    daemon.binary = binary;
    daemon.start();
    wait(cluster);
    load.advance(100);
    load.stop().assert_held(cluster, node);
    cluster.assert_equal(&[1, 2, 3]);
}

/// Upgrades nodes 1 and 2, and rolls node 1 back once. `after_step` gets the steps 1 to 4.
fn upgrade_two_nodes(cluster: &mut Cluster, after_step: impl Fn(&Cluster, u64)) {
    for (step, (node, binary)) in (1..).zip([(1, None), (1, Some(released())), (1, None), (2, None)]) {
        replace_under_load(cluster, node, binary, wait_for_full_membership);
        after_step(cluster, step);
    }
    let refusal = cli(cluster, 1, &["upgrade", "finalize"]).expect_err("node 3 runs the release");
    assert!(refusal.contains("not supported by node 3"), "{refusal}");
}

/// Upgrades node 3, and finalizes under a load, which it returns.
fn finish_upgrade(cluster: &mut Cluster) -> Load {
    replace_under_load(cluster, 3, None, wait_for_full_membership);
    let load = Load::start(cluster.client(1), 100);
    cli(cluster, 2, &["upgrade", "finalize"]).expect("all nodes are upgraded");
    load.advance(2_000);
    load
}

/// Checks that the release can neither join as node 4 nor open the files of node 3, and that it leaves them usable.
fn assert_release_is_refused(cluster: &mut Cluster) {
    cluster.node_mut(4).start_with(&[]);
    wait_for_log(cluster, 4, &format!("requires feature version {LATEST}"));
    let daemon = cluster.node_mut(3);
    daemon.kill();
    daemon.binary = Some(released());
    daemon.start();
    assert!(!daemon.end().success());
    // It reads the write-ahead log first, which may hold entries of the new version.
    let log = daemon.log();
    assert!(log.contains("has format 9") || log.contains("cannot load the saved data"), "{log}");
    daemon.binary = None;
    daemon.start();
    wait_until_ready(cluster, 3);
}

/// Takes a cursor at one node and continues it at another.
fn assert_cursor_continues(cluster: &Cluster, [from, to]: [u16; 2]) {
    let read = format!("FEED.READ {} PREFIX fed", next_cursor(cluster, from));
    assert_eq!(ask(cluster, from, "SET fed v"), Reply::ok());
    let Reply::Array(events) = field(&ask(cluster, to, &read), "events") else { panic!("events are an array") };
    assert_eq!(events.iter().map(|event| text(&field(event, "event"))).collect::<Vec<_>>(), ["set"]);
}

#[test]
#[ignore = "needs the released binary"]
fn a_sync_cluster_is_upgraded_under_load() {
    // The released binary is not optimised, so its scripts need a long budget.
    let shape = Shape::three().core(&ALL).suspicion("5 s").set_text("node", "durability", "sync");
    // The patience of a released leader follows the read lease, not the suspicion time.
    let shape = shape.fixed_lease("500 ms");
    let mut cluster =
        Cluster::launch(&shape.set_text("limits", "script_time", "1 s").partitions(64).joiners(1), &[false; 4]);
    (1..=4).for_each(|node| cluster.node_mut(node).binary = Some(released()));
    start(&mut cluster, &ALL);
    wait_for_full_membership(&cluster);
    let written = write_everything(&cluster);
    write(&cluster, VERSION_6, "{0}");

    // Old and new leaders must log what the other build applies in the same way.
    upgrade_two_nodes(&mut cluster, |cluster, step| {
        write(cluster, VERSION_6, &format!("{{{step}}}"));
        ALL.into_iter().for_each(|node| run_key_commands(cluster, node, step));
        large_keys::write(cluster, step);
        cluster.assert_equal(&ALL);
        [[3, 1], [1, 3]].into_iter().for_each(|nodes| assert_cursor_continues(cluster, nodes));
    });
    let load = finish_upgrade(&mut cluster);
    let own = identity(&cluster, 1);
    assert_eq!(ALL.map(|node| identity(&cluster, node)), [own.as_str(); 3]);
    kill_and_start(&mut cluster);
    assert_eq!(ALL.map(|node| identity(&cluster, node)), [own.as_str(); 3]);
    load.stop().assert_held(&cluster, 3);
    assert_everything(&cluster, &written);
    (0..=4).for_each(|step| assert_written(&cluster, 1, VERSION_6, &format!("{{{step}}}")));
    assert_eq!(cluster.loss_gen_of_a_reply(1), 0);
    large_keys::write(&cluster, 5);
    large_keys::assert_large_writes_and_loaded_scripts_work(&cluster);
    cluster.assert_equal(&ALL);

    assert_release_is_refused(&mut cluster);
}

/// The release has opened the disks of version 2, and its upgrade was never finalized.
#[test]
#[ignore = "needs the released binary"]
fn a_running_cluster_that_is_too_old_names_the_next_step_and_is_unharmed() {
    let mut cluster = with_disks_of_version_2("cluster", "sync");
    ALL.into_iter().for_each(|node| cluster.node_mut(node).binary = Some(released()));
    start(&mut cluster, &ALL);
    assert_version_2_is_whole(&cluster, 1);
    let (load, before) = (Load::start(cluster.client(1), 100), incarnation(&cluster, 3));
    load.advance(100);

    terminate(&mut cluster, &[3]);
    for node in [3, 4] {
        let daemon = cluster.node_mut(node);
        daemon.binary = None;
        daemon.start_with(&[]);
        assert!(!daemon.end().success());
        let log = daemon.log();
        assert!(log.contains("feature version 2") && log.contains("quorate upgrade finalize"), "{log}");
    }
    cluster.node_mut(3).binary = Some(released());
    start(&mut cluster, &[3]);
    wait_until_ready(&cluster, 3);
    wait_for_version(&cluster, 3, 2);
    assert_eq!(incarnation(&cluster, 3), before, "the release resumes from the files that it left");

    let finalize = ["upgrade", "finalize", "--connect", &cluster.resp(1)];
    assert!(Command::new(released()).args(finalize).output().unwrap().status.success());
    terminate(&mut cluster, &[3]);
    cluster.node_mut(3).binary = None;
    start(&mut cluster, &[3]);
    wait_until_ready(&cluster, 3);
    wait_for_version(&cluster, 3, PREVIOUS);
    load.advance(100);
    load.stop().assert_held(&cluster, 3);
    assert_eq!(ask(&cluster, 3, "HGET book f1999"), Reply::bulk("1999"));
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
        let mut command = Command::new(released());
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
