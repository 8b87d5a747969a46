//! What each release stored opens in this build, without an older binary.

use std::fs::{self, File};
use std::path::Path;

use flate2::read::GzDecoder;
use quorate_engine::feed::Cursor;
use quorate_server::wal::manifest::{self, Manifest};
use serde_json::{Value, json};

use super::records::{Release, VERSION_3, VERSION_4, VERSION_5, VERSION_6, assert_fixture, next_cursor};
use super::{ALL, LATEST, PREVIOUS, cli, kill_and_start, large_keys, machines, wait_for_version};
use crate::admin::wait_until_ready;
use crate::backup::recreate;
use crate::daemons::{Cluster, Shape, until};
use crate::leases::{field, text};
use crate::operator::wait_for_log;
use crate::resp::Reply;
use crate::stopping::{ask, incarnation, saved, start, terminate, unpack};

/// What a node logs when it raises the version of old data.
const NO_WAY_BACK: &str = "no way back";

/// Prepares three nodes with the disks in a folder of the fixtures.
fn with_disks(folder: &str, durability: &str) -> Cluster {
    let shape = Shape::joining(3).partitions(2).suspicion("1 s").set_text("node", "durability", durability);
    // The nodes that joined have stored this lease.
    let shape = shape.fixed_lease("500 ms");
    let mut cluster = Cluster::launch(&shape.set_text("cluster", "id", "fixture"), &[false; 3]);
    for node in ALL {
        let data = cluster.folder().join(format!("data-{node}"));
        unpack(&format!("{folder}/data-{node}"), &data);
        unpack(&format!("{folder}/saved-{node}"), &saved(&cluster, node));
        // The nodes have other ports now.
        let record = fs::read_to_string(data.join("cluster.json")).expect("it was unpacked");
        let moved = |record: String, other| {
            record.replace(&format!("127.0.0.1:{}", 7580 + 20 * other), &cluster.control(other))
        };
        fs::write(data.join("cluster.json"), ALL.into_iter().fold(record, moved)).expect("the folder is writable");
        cluster.node_mut(node).binary = Some(crate::order_book::program());
    }
    cluster
}

/// Prepares three nodes with the disks in a folder of version 2, whose nodes list each other in their configuration.
pub(super) fn with_disks_of_version_2(folder: &str, durability: &str) -> Cluster {
    let shape = Shape::three().core(&ALL).partitions(2).suspicion("1 s").set_text("node", "durability", durability);
    let cluster = Cluster::launch(&shape.set_text("cluster", "id", "fixture").joiners(1), &[false; 4]);
    for node in ALL {
        unpack(&format!("v2/{folder}/core-{node}"), &cluster.folder().join(format!("data-{node}")));
        unpack(&format!("v2/{folder}/saved-{node}"), &saved(&cluster, node));
    }
    cluster
}

/// The fixture has a user, a split partition and extension commands.
pub(super) fn assert_version_2_is_whole(cluster: &Cluster, node: u16) {
    assert_eq!(ask(cluster, node, "DBSIZE"), Reply::Int(103));
    for (read, value) in [("GET px:0", "new"), ("GET {t}a", "3.3"), ("HGET book f1999", "1999"), ("GET last", "v")] {
        assert_eq!(ask(cluster, node, read), Reply::bulk(value));
    }
    assert_eq!(text(&ask(cluster, node, "SM.STATE press")), "shutdown");
    assert_eq!(field(&ask(cluster, node, "EVENT.PENDING feed"), "held"), Reply::Int(1));
    assert_eq!(ask(cluster, node, "AUTH desk pw"), Reply::ok());
    assert!(until("the core answers", || cli(cluster, node, &["core", "get", "venue"]).ok()).starts_with("Köln\n"));
}

fn assert_whole(cluster: &Cluster, node: u16, release: Release) {
    ["{a}", "{b}"].into_iter().for_each(|tag| assert_fixture(cluster, node, release, tag));
}

/// Starts the nodes other than `late`, checks the data, and does both for that node. The cluster must end at `version`.
fn resume(cluster: &mut Cluster, late: Option<u16>, version: u8, assert_whole: impl Fn(&Cluster, u16)) {
    let first: Vec<u16> = ALL.into_iter().filter(|node| Some(*node) != late).collect();
    for nodes in [&first, late.as_slice()].into_iter().filter(|nodes| !nodes.is_empty()) {
        start(cluster, nodes);
        wait_for_version(cluster, nodes[0], version);
        assert_whole(cluster, nodes[0]);
    }
    ALL.into_iter().for_each(|node| wait_until_ready(cluster, node));
    assert_eq!(cluster.loss_gen_of_a_reply(1), 0);
    if late.is_none() {
        assert!(ALL.into_iter().all(|node| incarnation(cluster, node) <= 3), "the nodes keep their first incarnations");
    }
    assert_eq!(ALL.into_iter().any(|node| cluster.node(node).log().contains(NO_WAY_BACK)), version == LATEST);
    cluster.assert_equal(&ALL);
}

/// Returns the version at which the data of a release resumes. Only the previous release can be gone back to.
fn resumed_version(release: Release) -> u8 {
    if release.version == PREVIOUS { PREVIOUS } else { LATEST }
}

fn resume_release(release: Release, folder: &str, durability: &str, late: Option<u16>) -> Cluster {
    let mut cluster = with_disks(&format!("v{}/{folder}", release.version), durability);
    resume(&mut cluster, late, resumed_version(release), |cluster, node| assert_whole(cluster, node, release));
    cluster
}

fn resume_after_crash(release: Release) {
    let mut cluster = resume_release(release, "", "sync", None);
    let written = release.cursor.trim();
    let (cursor, now) = (Cursor::parse(written.as_bytes()).expect("a cursor"), next_cursor(&cluster, 1));
    let now = Cursor::parse(now.as_bytes()).expect("a cursor");
    assert!(cursor.to_string() == written && now.has_reached(&cursor) && !cursor.has_reached(&now));
    cli(&cluster, 1, &["upgrade", "finalize"]).expect("all nodes are upgraded");
    kill_and_start(&mut cluster);
    wait_for_version(&cluster, 1, LATEST);
    assert_whole(&cluster, 1, release);
    large_keys::assert_large_writes_and_loaded_scripts_work(&cluster);
    if release.version >= 5 {
        ["{a}", "{b}"].into_iter().for_each(|tag| machines::assert_session_continues(&cluster, tag));
    }
    if release.version == 5 {
        machines::assert_snapshot_loads_and_is_upgraded(&cluster);
    }
    if release.version >= 6 {
        ask(&cluster, 1, "EVENT.WATERMARK {b}buffer 3000 SOURCE web SEQ 2");
        until("the held event is released", || (ask(&cluster, 1, "GET {b}released") == Reply::bulk("2")).then_some(()));
    }
}

fn resume_after_clean_stop(release: Release, late: Option<u16>) {
    let mut cluster = resume_release(release, "stopped", "memory", late);
    terminate(&mut cluster, &ALL);
    start(&mut cluster, &ALL);
    assert_whole(&cluster, 1, release);
}

fn accept_loss(release: Release) {
    let mut cluster = with_disks(&format!("v{}/async", release.version), "async");
    start(&mut cluster, &ALL);
    ALL.into_iter()
        .for_each(|node| until("it has a new incarnation", || (incarnation(&cluster, node) > 3).then_some(())));
    until("the loss is accepted", || cli(&cluster, 1, &["core", "accept-loss", "--all"]).ok());
    wait_for_version(&cluster, 1, resumed_version(release));
    assert_whole(&cluster, 1, release);
}

fn restore_backup(release: Release) {
    let mut cluster = Cluster::launch(&Shape::one().partitions(2), &[false]);
    cluster.node_mut(1).binary = Some(crate::order_book::program());
    start(&mut cluster, &[1]);
    ask(&cluster, 1, "DBSIZE");
    let backup = cluster.folder().join("backup");
    unpack(&format!("v{}/backup", release.version), &backup);
    recreate(&mut cluster, &[1], &backup, "restored");
    assert_fixture(&cluster, 1, release, "{a}");
    if release.version >= 5 {
        machines::assert_session_has_ended(&cluster, "{a}");
    }
}

fn manifest_of(cluster: &Cluster, node: u16) -> Manifest {
    manifest::load(&saved(cluster, node)).expect("the node has saved data")
}

#[test]
fn core_stores_of_version_1_open_whole_with_a_node_missing() {
    let mut cluster = Cluster::launch(
        &Shape::three().partitions(2).suspicion("3 s").set_text("cluster", "id", "fixture"),
        &[false; 3],
    );
    for node in 1..=3 {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/v1/core-{node}.redb.gz"));
        let data = cluster.folder().join(format!("data-{node}"));
        fs::create_dir(&data).unwrap();
        let mut store = File::create(data.join("core.redb")).unwrap();
        std::io::copy(&mut GzDecoder::new(File::open(fixture).unwrap()), &mut store).unwrap();
    }
    let assert_whole = |cluster: &Cluster, node| {
        wait_for_version(cluster, node, LATEST);
        let read = |key| until("the core answers", || cli(cluster, node, &["core", "get", key]).ok());
        assert_eq!(read("in-snapshot"), "Köln\nversion 1\n");
        assert_eq!(read("in-log"), "last\nversion 1102\n");
    };
    start(&mut cluster, &[1, 2]);
    assert_whole(&cluster, 2);
    start(&mut cluster, &[3]);
    assert_whole(&cluster, 3);
    cluster.kill_together(&ALL);
    start(&mut cluster, &ALL);
    assert_whole(&cluster, 1);
}

#[test]
fn a_crash_of_version_2_resumes_whole() {
    for late in [None, Some(1)] {
        let mut cluster = with_disks_of_version_2("cluster", "sync");
        resume(&mut cluster, late, LATEST, assert_version_2_is_whole);
        kill_and_start(&mut cluster);
        assert_version_2_is_whole(&cluster, 1);
        assert_eq!(field(&ask(&cluster, 1, "EVENT.CONFIG feed"), "lag"), Reply::Int(5000));
    }
}

#[test]
fn a_restore_at_version_2_that_crashed_gets_the_rest_of_its_core_keys() {
    let mut cluster = with_disks_of_version_2("cluster", "sync");
    let keys = ["first", "venue", "last"].map(|key| (key.to_owned(), b"restored".to_vec()));
    manifest::store(&saved(&cluster, 1), &Manifest { core_keys: keys.to_vec(), ..manifest_of(&cluster, 1) }).unwrap();
    start(&mut cluster, &ALL);
    until("all keys are copied", || manifest_of(&cluster, 1).core_keys.is_empty().then_some(()));
    for (key, value) in [("first", "restored\n"), ("venue", "Köln\n"), ("last", "restored\n")] {
        assert!(until("the core answers", || cli(&cluster, 1, &["core", "get", key]).ok()).starts_with(value), "{key}");
    }
}

#[test]
fn a_clean_stop_of_version_2_resumes_whole() {
    for late in [None, Some(2)] {
        resume(&mut with_disks_of_version_2("stopped", "memory"), late, LATEST, assert_version_2_is_whole);
    }
}

#[test]
fn a_crash_of_version_3_resumes_whole() {
    resume_after_crash(VERSION_3);
    resume_release(VERSION_3, "", "sync", Some(1));
}

#[test]
fn a_clean_stop_of_version_3_resumes_whole() {
    [None, Some(2)].into_iter().for_each(|late| resume_after_clean_stop(VERSION_3, late));
}

#[test]
fn a_backup_of_version_3_is_restored_whole() {
    restore_backup(VERSION_3);
}

#[test]
fn a_crash_of_version_4_resumes_whole() {
    resume_after_crash(VERSION_4);
    resume_release(VERSION_4, "", "sync", Some(2));
}

#[test]
fn a_clean_stop_of_version_4_resumes_whole() {
    [None, Some(3)].into_iter().for_each(|late| resume_after_clean_stop(VERSION_4, late));
}

#[test]
fn a_backup_of_version_4_is_restored_whole() {
    restore_backup(VERSION_4);
}

#[test]
fn a_crash_of_version_5_resumes_whole() {
    resume_after_crash(VERSION_5);
    resume_release(VERSION_5, "", "sync", Some(3));
}

#[test]
fn a_clean_stop_of_version_5_resumes_whole() {
    [None, Some(1)].into_iter().for_each(|late| resume_after_clean_stop(VERSION_5, late));
}

#[test]
fn a_backup_of_version_5_is_restored_whole() {
    restore_backup(VERSION_5);
}

#[test]
fn a_crash_of_version_5_in_async_mode_continues_from_its_disks() {
    accept_loss(VERSION_5);
}

#[test]
fn a_crash_of_version_6_resumes_whole() {
    resume_after_crash(VERSION_6);
    resume_release(VERSION_6, "", "sync", Some(1));
}

#[test]
fn a_clean_stop_of_version_6_resumes_whole() {
    [None, Some(2)].into_iter().for_each(|late| resume_after_clean_stop(VERSION_6, late));
}

#[test]
fn a_backup_of_version_6_is_restored_whole() {
    restore_backup(VERSION_6);
}

#[test]
fn a_crash_of_version_6_in_async_mode_continues_from_its_disks() {
    accept_loss(VERSION_6);
}

#[test]
fn a_start_that_never_learns_the_version_leaves_the_saved_data_as_it_was() {
    let mut cluster = Cluster::start(&Shape::three().core(&[1]).partitions(4).cpus(&[1, 1, 2]));
    ask(&cluster, 3, "SET key kept");
    let before = incarnation(&cluster, 3);
    terminate(&mut cluster, &ALL);
    let path = saved(&cluster, 3).join(manifest::NAME);
    let written = fs::read_to_string(&path).unwrap();
    for cpus in ["node.cpus=2", "node.cpus=1"] {
        cluster.node_mut(3).start_with(&["--set", cpus]);
        until("it listens", || cluster.try_status(3));
        cluster.node_mut(3).kill();
        assert_eq!(fs::read_to_string(&path).unwrap(), written, "{cpus}");
    }
    start(&mut cluster, &ALL);
    assert_eq!((ask(&cluster, 3, "GET key"), incarnation(&cluster, 3)), (Reply::bulk("kept"), before));
}

#[test]
fn a_node_without_an_identity_recognizes_a_changed_core_by_its_stores() {
    let mut cluster = Cluster::start(&Shape::three().core(&[1]).partitions(2));
    ask(&cluster, 3, "SET key kept");
    let before = incarnation(&cluster, 3);
    terminate(&mut cluster, &[3]);
    let written = manifest_of(&cluster, 3);
    let store = serde_json::to_value(&written.founding).unwrap()["stores"][0].as_u64().unwrap();
    let start_knowing = |cluster: &mut Cluster, founding: Value| {
        let founding = serde_json::from_value(founding).unwrap();
        manifest::store(&saved(cluster, 3), &Manifest { founding, ..written.clone() }).unwrap();
        start(cluster, &[3]);
    };
    // So much earlier that the core could have replaced its store, which proves nothing.
    start_knowing(&mut cluster, json!({"era": 0, "stores": [1]}));
    wait_for_log(&cluster, 3, "a node of another cluster of this name answers");
    cluster.node_mut(3).kill();
    // The core has since lost a voter.
    start_knowing(&mut cluster, json!({"era": 0, "stores": [store, 2]}));
    assert_eq!((ask(&cluster, 3, "GET key"), incarnation(&cluster, 3)), (Reply::bulk("kept"), before));
}
