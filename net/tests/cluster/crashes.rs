//! The default mode: no death of processes loses what they have acknowledged, and a power cut is never silent.

use std::fs;
use std::path::Path;

use quorate::config::Config;
use quorate::node::{Birth, Node};
use quorate_server::wal::manifest::{self, Manifest};

use crate::daemons::{Cluster, Shape, quorate, until};
use crate::durability::{kill_and_start, write_to_disk};
use crate::lean::Member;
use crate::leases::granted;
use crate::load::Load;
use crate::operator::{assert_exits, retry_cli, wait_for_log};
use crate::resp::Reply;
use crate::stopping::{
    ask, ask_with, assert_everything, copy_dir, incarnation, saved, start, terminate, write_everything,
};

const ALL: [u16; 3] = [1, 2, 3];

/// After a crash of the core's leader, a node resumes only once the suspicion timeout has passed.
fn three() -> Shape {
    Shape::three().core(&ALL).suspicion("3 s")
}

fn one() -> Shape {
    Shape::one().suspicion("2 s")
}

fn kill_and_resume(cluster: &mut Cluster, nodes: &[u16]) {
    kill_and_start(cluster, nodes);
    nodes.iter().for_each(|node| _ = ask(cluster, *node, "DBSIZE"));
}

fn assert_kill_under_load_loses_nothing(shape: &Shape, nodes: &[u16]) {
    let mut cluster = Cluster::start(shape);
    let incarnations = |cluster: &Cluster| Vec::from_iter(nodes.iter().map(|node| incarnation(cluster, *node)));
    let (load, before) = (Load::start(cluster.client(1), 1000), incarnations(&cluster));
    load.advance(2_000);
    let written = write_everything(&cluster);
    kill_and_resume(&mut cluster, nodes);
    load.stop().assert_held(&cluster, 1);
    assert_everything(&cluster, &written);
    assert_eq!((incarnations(&cluster), cluster.loss_gen_of_a_reply(1)), (before, 0));
    cluster.assert_equal(nodes);

    let token = &written.0;
    assert_eq!(ask(&cluster, 1, &format!("LEASE.RELEASE line FENCE {token}")), Reply::Int(1));
    granted(&ask(&cluster, 1, "LEASE.GRANT line other EX 600"));
    assert!(ask(&cluster, 1, &format!("SET line 2 FENCE {token}")).is_error("FENCED"));
}

#[test]
fn a_kill_of_all_nodes_under_load_loses_no_write_lease_or_versioned_write() {
    assert_kill_under_load_loses_nothing(&three().partitions(8).cpus(&[1, 2, 1]), &ALL);
}

#[test]
fn a_kill_of_a_single_node_under_load_loses_no_write_lease_or_versioned_write() {
    assert_kill_under_load_loses_nothing(&one(), &[1]);
}

#[test]
fn a_killed_embedded_member_keeps_its_writes() {
    let program = Path::new(env!("CARGO_BIN_EXE_quorate")).with_file_name("examples/member");
    assert!(program.exists(), "{} is missing; `cargo test --workspace` without --test builds it", program.display());
    let (cluster, mut count) = (Cluster::launch(&one(), &[false]), 0);
    for flags in [&["--create"][..], &[]] {
        let mut member = Member::start(&program, &cluster, 1, flags);
        member.count_until("held by a quorum");
        let counted: u64 = ask(&cluster, 1, "GET count:word").text().parse().unwrap();
        assert!(counted > count, "{counted} after {count}");
        assert_eq!((incarnation(&cluster, 1), cluster.loss_gen_of_a_reply(1)), (1, 0));
        count = counted;
    }
}

/// Node 3 restarts inside this process, which holds it at the end of its load. Node 1 has no majority without it.
#[test]
fn a_killed_core_node_votes_while_it_loads_and_claims_its_data_only_afterwards() {
    let mut cluster = Cluster::start(&three());
    assert_eq!(ask(&cluster, 3, "SET k kept"), Reply::ok());
    let before = incarnation(&cluster, 3);
    cluster.kill_together(&[2, 3]);
    let config = fs::read_to_string(cluster.folder().join("node-3.toml")).unwrap();
    let settings = Config::from_text("node.toml", &(config + "[balance]\nfollow_clients = false\n")).build().unwrap();
    let started = Node::builder(settings).start_then(Birth::Join, |_| {
        until("the core decides", || {
            matches!(cluster.connect(1).ask(&["CORE.SET", "k", "v"]), Reply::Int(_)).then_some(())
        });
        let Manifest { next_nonce, rings, .. } = manifest::load(&saved(&cluster, 3)).unwrap();
        assert_eq!((next_nonce, rings), (None, None), "it is neither claimed nor taken over");
    });
    let node = started.unwrap();
    start(&mut cluster, &[2]);
    until("the manifest names the new rings", || cluster.node(3).rings());
    assert_eq!((ask(&cluster, 3, "GET k"), incarnation(&cluster, 3)), (Reply::bulk("kept"), before));
    node.stop();
}

#[test]
fn the_number_of_cpus_may_change_after_a_kill() {
    let mut cluster = Cluster::start(&one().partitions(5).cpus(&[2]));
    let written = write_everything(&cluster);
    for cpus in ["1", "3"] {
        (0..20).for_each(|key| _ = ask(&cluster, 1, &format!("INCR {key}")));
        cluster.node_mut(1).kill();
        cluster.node_mut(1).start_with(&["--cpus", cpus]);
    }
    (0..20).for_each(|key| assert_eq!(ask(&cluster, 1, &format!("GET {key}")), Reply::bulk("2"), "{key}"));
    assert_everything(&cluster, &written);
}

/// A single value always fits into half of the ring, so these are written together.
#[test]
fn a_write_that_is_larger_than_the_ring_is_acknowledged_and_survives() {
    let mut cluster = Cluster::start(&three().small_log().patient());
    let keys: Vec<String> = (0..100).map(|number| format!("{{t}}{number}")).collect();
    // The last write before the kill is the large one, and then a small one that follows it.
    for (letter, is_followed) in [("a", false), ("b", true)] {
        let value = letter.repeat(50_000);
        let ring_bytes = fs::metadata(cluster.node(1).rings().unwrap().join("0")).unwrap().len();
        assert!((keys.len() * value.len()) as u64 > ring_bytes);
        let pairs = keys.iter().flat_map(|key| [key.as_str(), value.as_str()]);
        let request: Vec<&str> = ["MSET"].into_iter().chain(pairs).collect();
        assert_eq!(ask_with(&cluster, 2, &request), Reply::ok());
        if is_followed {
            assert_eq!(ask(&cluster, 2, "SET {t}after 1"), Reply::ok());
        }
        kill_and_resume(&mut cluster, &ALL);
        for key in &keys {
            assert!(ask(&cluster, 3, &format!("GET {key}")) == Reply::bulk(&value), "{key}");
        }
    }
    assert_eq!(ask(&cluster, 3, "GET {t}after"), Reply::bulk("1"));
    cluster.assert_equal(&ALL);
}

#[test]
fn without_the_rings_the_loss_must_be_accepted_and_the_nodes_continue_from_their_disks() {
    let mut cluster = Cluster::start(&three().partitions(2));
    let (written, before) = (write_everything(&cluster), incarnation(&cluster, 1));
    // A clean stop needs no operator, and makes sure that the disks have it.
    terminate(&mut cluster, &ALL);
    start(&mut cluster, &ALL);
    ALL.into_iter().for_each(|node| _ = ask(&cluster, node, "DBSIZE"));
    assert_eq!(incarnation(&cluster, 1), before);
    ALL.into_iter().for_each(|node| _ = until("it has rings", || cluster.node(node).rings()));
    cluster.kill_together(&ALL);
    ALL.into_iter().for_each(|node| cluster.node(node).lose_rings());
    start(&mut cluster, &ALL);
    for node in ALL {
        assert!(incarnation(&cluster, node) > 3);
        wait_for_log(&cluster, node, "the ring of the last process is gone");
    }
    accept_reported_loss(&cluster, "short");
    assert_everything(&cluster, &written);
}

/// Checks that no read of `key` succeeds until the loss is accepted.
fn accept_reported_loss(cluster: &Cluster, key: &str) {
    until("the loss is reported", || {
        let reply = cluster.connect(1).ask(&["GET", key]);
        assert!(matches!(reply, Reply::Error(_)), "{reply:?}");
        reply.error().starts_with("UNAVAILABLE missing").then_some(())
    });
    retry_cli(cluster, 1, "core accept-loss --all");
    ask(cluster, 1, "DBSIZE");
}

/// The copy is from the same process, so its manifest names the current rings.
#[test]
fn an_older_copy_of_the_directory_does_not_pass_for_the_current_one() {
    let mut cluster = Cluster::start(&one().partitions(1));
    let (dir, copy, before) = (saved(&cluster, 1), cluster.folder().join("copy"), incarnation(&cluster, 1));
    write_to_disk(&cluster, 1, "in-the-copy");
    cluster.node(1).pause();
    copy_dir(&dir, &copy);
    cluster.node(1).resume();
    // The ring has two batches, with which it could complete a recent copy.
    (0..4).for_each(|batch| write_to_disk(&cluster, 1, &format!("later-batch-{batch}")));
    cluster.node_mut(1).kill();
    copy_dir(&copy, &dir);
    start(&mut cluster, &[1]);
    assert!(incarnation(&cluster, 1) > before);
    wait_for_log(&cluster, 1, "it is an older copy");
    accept_reported_loss(&cluster, "k");
    assert_eq!((ask(&cluster, 1, "GET k"), cluster.loss_gen_of_a_reply(1)), (Reply::bulk("in-the-copy"), 1));
}

#[test]
fn a_restart_replaces_the_rings_and_a_clean_stop_leaves_none() {
    let ring_dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let entries = || Vec::from_iter(fs::read_dir(&ring_dir).unwrap().map(|entry| entry.unwrap().file_name()));
    let mut cluster = Cluster::start(&one().cpus(&[2]).set_text("node", "ring_dir", ring_dir.path().to_str().unwrap()));
    assert_eq!(ask(&cluster, 1, "SET k kept"), Reply::ok());
    let first = entries();
    kill_and_resume(&mut cluster, &[1]);
    let second = entries();
    assert!(first.len() == 1 && second.len() == 1 && first != second, "{first:?}, then {second:?}");
    terminate(&mut cluster, &[1]);
    assert_eq!((entries(), cluster.node(1).rings()), (Vec::new(), None));
    start(&mut cluster, &[1]);
    assert_eq!(ask(&cluster, 1, "GET k"), Reply::bulk("kept"));
}

#[test]
fn a_dead_node_needs_no_rings_once_they_are_flushed() {
    let mut cluster = Cluster::start(&one());
    let (dir, damaged, before) = (saved(&cluster, 1), cluster.folder().join("damaged"), incarnation(&cluster, 1));
    let flush = |dirs: &[&Path]| quorate().arg("flush-rings").args(dirs).output().unwrap().status.code();
    assert_eq!(flush(&[&dir]), Some(1), "it runs");
    assert_eq!(ask(&cluster, 1, "SET k kept"), Reply::ok());
    cluster.node_mut(1).kill();
    let rings = cluster.node(1).rings().unwrap();
    fs::create_dir(&damaged).and_then(|()| fs::write(damaged.join("manifest"), "x")).unwrap();
    assert_eq!(flush(&[&damaged, &dir]), Some(1));
    assert!(!rings.exists());
    assert_eq!(flush(&[&dir]), Some(0));
    start(&mut cluster, &[1]);
    assert_eq!((ask(&cluster, 1, "GET k"), incarnation(&cluster, 1)), (Reply::bulk("kept"), before));
}

#[test]
fn rings_that_are_removed_from_a_running_node_are_put_back() {
    let tmpfs = tempfile::tempdir_in("/dev/shm").unwrap();
    let ring_dir = tmpfs.path().join("rings");
    fs::create_dir(&ring_dir).unwrap();
    let mut cluster = Cluster::start(&one().cpus(&[2]).set_text("node", "ring_dir", ring_dir.to_str().unwrap()));
    assert_eq!(ask(&cluster, 1, "INCR k"), Reply::Int(1));
    let (rings, before) = (cluster.node(1).rings().unwrap(), incarnation(&cluster, 1));
    // Without their parent, they cannot be put back at once.
    fs::rename(&ring_dir, tmpfs.path().join("gone")).unwrap();
    wait_for_log(&cluster, 1, "cannot be put back");
    assert_eq!(ask(&cluster, 1, "INCR k"), Reply::Int(2));
    fs::create_dir(&ring_dir).unwrap();
    for cpu in ["0", "1"] {
        let is_formatted = |bytes: &Vec<u8>| bytes.iter().take(8).any(|byte| *byte != 0);
        until("the ring is back", || fs::read(rings.join(cpu)).ok().filter(is_formatted));
    }
    (3..10).for_each(|count| assert_eq!(ask(&cluster, 1, "INCR k"), Reply::Int(count)));
    kill_and_resume(&mut cluster, &[1]);
    assert_eq!(ask(&cluster, 1, "GET k"), Reply::bulk("9"));
    assert_eq!((incarnation(&cluster, 1), cluster.loss_gen_of_a_reply(1)), (before, 0));
}

#[test]
fn a_ring_dir_that_is_not_a_tmpfs_stops_the_start() {
    let mut cluster = Cluster::launch(&one().set_text("node", "ring_dir", "/proc"), &[true]);
    assert_exits(&mut cluster, 1, "node.ring_dir: it is not on a tmpfs; name a writable directory on a tmpfs");
}
