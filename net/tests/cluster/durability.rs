//! `sync` mode: what survives when every node is killed. The default mode is in [`crate::crashes`].

use std::fs;
use std::ops::Range;

use crate::daemons::{Cluster, Shape, until};
use crate::exhaustion::limit_file_size;
use crate::load::Load;
use crate::membership::verb;
use crate::resp::Reply;
use crate::stopping::{ask, assert_everything, copy_dir, incarnation, saved, start, terminate, write_everything};

const ALL: [u16; 3] = [1, 2, 3];

/// After a crash in `sync` mode a node resumes only once the suspicion timeout has passed, so some tests shorten it.
fn with(mode: &str, shape: Shape) -> Shape {
    shape.durability(mode)
}

pub(crate) fn kill_and_start(cluster: &mut Cluster, nodes: &[u16]) {
    cluster.kill_together(nodes);
    start(cluster, nodes);
}

/// Sets the key `k` at a node, and waits until the value is in a file of its log.
pub(crate) fn write_to_disk(cluster: &Cluster, node: u16, value: &str) {
    assert_eq!(ask(cluster, node, &format!("SET k {value}")), Reply::ok());
    until("it is in the log", || {
        let mut files =
            fs::read_dir(saved(cluster, node)).ok()?.flatten().filter_map(|file| fs::read(file.path()).ok());
        files.find(|bytes| bytes.windows(value.len()).any(|found| found == value.as_bytes()))
    });
}

/// Each round waits for the suspicion time.
fn kill_all_under_load(rounds: u64, suspicion: &str) {
    let shape = Shape::three().core(&ALL).partitions(8).cpus(&[1, 2, 1]).suspicion(suspicion);
    let mut cluster = Cluster::start(&with("sync", shape));
    for round in 0..rounds {
        let load = Load::start(cluster.client(2), 1000);
        load.advance(200 + round * 997 % 5000);
        kill_and_start(&mut cluster, &ALL);
        ALL.into_iter().for_each(|node| _ = ask(&cluster, node, "DBSIZE"));
        load.stop().assert_held(&cluster, 3);
        // The next load counts from 1 again.
        assert_eq!(ask(&cluster, 1, "FLUSHALL"), Reply::ok());
    }
    assert_eq!(cluster.loss_gen_of_a_reply(1), 0);
}

#[test]
fn sync_loses_no_acknowledged_write_when_all_nodes_are_killed() {
    kill_all_under_load(2, "3 s");
}

#[test]
#[ignore = "takes minutes"]
fn sync_loses_no_acknowledged_write_in_fifty_rounds() {
    kill_all_under_load(50, "1 s");
}

#[test]
fn sync_keeps_every_kind_of_state_and_a_split_and_the_incarnations() {
    let shape = Shape::three().core(&ALL).partitions(4).cpus(&[1, 2, 2]).suspicion("3 s");
    let mut cluster = Cluster::start(&with("sync", shape));
    let (written, before) = (write_everything(&cluster), incarnation(&cluster, 1));
    until("it is split", || (verb(&cluster, &["partition", "split", "1", "--wait"], 1).0 == 0).then_some(()));
    kill_and_start(&mut cluster, &ALL);
    ALL.into_iter().for_each(|node| _ = ask(&cluster, node, "DBSIZE"));
    assert_everything(&cluster, &written);
    assert_eq!((incarnation(&cluster, 1), &*cluster.status(1).durability), (before, "sync"));
    cluster.assert_equal(&ALL);
}

#[test]
fn the_mode_and_the_number_of_cpus_may_change_between_starts() {
    let mut cluster = Cluster::start(&Shape::one().in_memory().partitions(5).cpus(&[2]).suspicion("2 s"));
    let written = write_everything(&cluster);
    terminate(&mut cluster, &[1]);
    for (mode, cpus) in [("sync", "2"), ("async", "2"), ("sync", "1"), ("memory", "2")] {
        cluster.node_mut(1).start_with(&["--durability", mode, "--cpus", cpus]);
        ask(&cluster, 1, "INCR starts");
        if mode != "memory" {
            cluster.node_mut(1).kill();
        }
    }
    assert_eq!(ask(&cluster, 1, "GET starts"), Reply::bulk("4"));
    assert_everything(&cluster, &written);
}

#[test]
fn endless_overwrites_take_bounded_space() {
    let mut cluster = Cluster::start(&with("sync", Shape::one().partitions(4).suspicion("2 s")));
    let (mut resp, value) = (cluster.connect(1), "v".repeat(500_000));
    for count in 0..320 {
        assert_eq!(resp.ask(&["SET", &format!("k{}", count % 8), &value]), Reply::ok());
        let files = fs::read_dir(saved(&cluster, 1)).unwrap().flatten();
        let bytes: u64 = files.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
        assert!(bytes < 120 << 20, "{bytes} bytes after {count} writes");
    }
    kill_and_start(&mut cluster, &[1]);
    assert_eq!((ask(&cluster, 1, "DBSIZE"), ask(&cluster, 1, "GET k7")), (Reply::Int(8), Reply::bulk(value)));
}

#[test]
fn a_full_disk_holds_up_writes_until_there_is_space() {
    let mut cluster = Cluster::start(&with("sync", Shape::one().suspicion("2 s")));
    limit_file_size(&cluster, 1, Some(8 << 20));
    let (mut resp, value) = (cluster.connect(1), "v".repeat(500_000));
    let acknowledged = (0..20).take_while(|key| resp.ask(&["SET", &key.to_string(), &value]) == Reply::ok()).count();
    assert!((10..20).contains(&acknowledged), "{acknowledged}");
    assert!(cluster.node(1).log().contains("the write-ahead log cannot grow"));
    limit_file_size(&cluster, 1, None);
    until("it writes again", || (cluster.connect(1).ask(&["SET", "after", "1"]) == Reply::ok()).then_some(()));
    kill_and_start(&mut cluster, &[1]);
    assert!(matches!(ask(&cluster, 1, "DBSIZE"), Reply::Int(keys) if usize::try_from(keys).unwrap() > acknowledged));
}

#[test]
fn a_leader_with_a_full_disk_is_replaced_and_no_write_fails() {
    // A handover waits one lease for the writes in flight, which take long on a busy disk.
    let shape =
        Shape::leader_and_followers().fixed_lease("500 ms").core(&[2]).set_text("limits", "request_timeout", "20 s");
    let cluster = Cluster::start(&with("sync", shape));
    ask(&cluster, 2, "SET k v");
    cluster.assert_equal(&ALL);
    assert_eq!(cluster.status(2).groups[0].leader, 1);
    limit_file_size(&cluster, 1, Some(8 << 20));
    let (mut resp, value) = (cluster.connect(2), "v".repeat(500_000));
    let mut is_named = false;
    for _ in 0..20 {
        assert_eq!(resp.ask(&["SET", "k", &value]), Reply::ok());
        let nodes = cluster.status(1).nodes;
        is_named |= nodes.iter().flat_map(|node| &node.note).any(|note| note.contains("slow disk: its write-ahead"));
    }
    assert!(is_named);
    assert_ne!(cluster.status(2).groups[0].leader, 1);
    limit_file_size(&cluster, 1, None);
    cluster.assert_equal(&ALL);
}

#[test]
fn a_failed_write_ends_the_process_without_an_acknowledgement() {
    let mut cluster = Cluster::start(&with("sync", Shape::leader_and_followers().core(&[1])));
    ask(&cluster, 1, "SET k old");
    limit_file_size(&cluster, 3, Some(8192));
    ask(&cluster, 1, "SET k new");
    assert_eq!(cluster.node_mut(3).end().code(), Some(1));
    assert!(cluster.node(3).log().contains("cannot write the write-ahead log"));
    start(&mut cluster, &[3]);
    cluster.wait_for_member(1, 3);
    cluster.assert_equal(&ALL);
}

#[test]
fn a_damaged_log_stops_the_start_and_a_copy_from_an_earlier_process_is_rejected() {
    let mut cluster = Cluster::start(&with("sync", Shape::three().core(&[1]).partitions(2)));
    let (dir, copy, before) = (saved(&cluster, 3), cluster.folder().join("copy"), incarnation(&cluster, 3));
    // The other nodes are a quorum, so this one may lag. A start survives damage to the last batch.
    write_to_disk(&cluster, 3, "earlier-batch");
    write_to_disk(&cluster, 3, "later-batch");
    cluster.assert_equal(&ALL);
    cluster.node_mut(3).kill();
    copy_dir(&dir, &copy);
    let log =
        fs::read_dir(&dir).unwrap().flatten().map(|file| file.path()).find(|path| path.extension().is_some()).unwrap();
    let mut bytes = fs::read(&log).unwrap();
    bytes[4200] ^= 1;
    fs::write(&log, bytes).unwrap();
    start(&mut cluster, &[3]);
    assert_eq!(cluster.node_mut(3).end().code(), Some(1));
    assert!(cluster.node(3).log().contains(&format!("{}: the file is damaged: a checksum is wrong", log.display())));
    for is_current in [true, false] {
        copy_dir(&copy, &dir);
        start(&mut cluster, &[3]);
        assert_eq!(incarnation(&cluster, 3) == before, is_current);
        cluster.wait_for_member(1, 3);
        cluster.assert_equal(&ALL);
        cluster.node_mut(3).kill();
    }
}

/// Edits the log of a node that is down. `edit` gets the position of `value`, which must be in the last batch with records.
fn edit_log(cluster: &Cluster, node: u16, value: &str, edit: impl FnOnce(&mut [u8], Range<usize>)) {
    let mut paths = fs::read_dir(saved(cluster, node)).expect("it has run").flatten().map(|file| file.path());
    let log = paths.find(|path| path.extension().is_some()).expect("it has a log");
    let mut bytes = fs::read(&log).expect("a temporary file");
    let at = bytes.windows(value.len()).position(|bytes| bytes == value.as_bytes()).expect("it was synced");
    // The power is cut before a later batch reaches the disk.
    bytes[(at + value.len() + 16).next_multiple_of(4096)..].fill(0);
    edit(&mut bytes, at..at + value.len());
    fs::write(&log, bytes).expect("a temporary file");
}

#[test]
fn a_flipped_bit_in_the_last_batch_loses_no_write_that_another_disk_holds() {
    let mut cluster = Cluster::start(&with("sync", Shape::leader_and_followers().core(&ALL).suspicion("2 s")));
    let before = incarnation(&cluster, 2);
    cluster.node_mut(3).kill();
    assert_eq!(ask(&cluster, 1, "SET trade bought-100"), Reply::ok());
    cluster.kill_together(&[1, 2]);
    edit_log(&cluster, 2, "bought-100", |bytes, value| bytes[value.start] ^= 1);
    // The first read at this node times out.
    cluster.node_mut(2).start_with(&["--set", "limits.request_timeout=5 s"]);
    start(&mut cluster, &[3]);
    assert!(incarnation(&cluster, 2) > before);
    assert!(cluster.node(2).log().contains("the last batch of the write-ahead log is damaged"));
    assert!(matches!(cluster.connect(2).ask(&["GET", "trade"]), Reply::Error(_)));
    start(&mut cluster, &[1]);
    assert_eq!((ask(&cluster, 2, "GET trade"), cluster.loss_gen_of_a_reply(2)), (Reply::bulk("bought-100"), 0));
}

#[test]
fn a_torn_write_on_every_disk_needs_no_operator() {
    // The torn write must be in the group whose key and loss generation are read.
    for (shape, nodes) in [
        (Shape::one().partitions(1), &ALL[..1]),
        (Shape::three().partitions(1).core(&ALL).set("cluster", "write_quorum", 3), &ALL),
    ] {
        let (mut cluster, value) = (Cluster::start(&with("sync", shape.suspicion("2 s"))), "v".repeat(2000));
        ask(&cluster, 1, "SET kept 1");
        ask(&cluster, 1, &format!("SET torn {value}"));
        cluster.kill_together(nodes);
        for node in nodes {
            edit_log(&cluster, *node, &value, |bytes, value| bytes[value.start.next_multiple_of(512)..][..512].fill(0));
        }
        start(&mut cluster, nodes);
        assert_eq!((ask(&cluster, 1, "GET kept"), cluster.loss_gen_of_a_reply(1)), (Reply::bulk("1"), 0));
        assert!(cluster.node(1).log().contains("dropping a torn write"));
    }
}

#[test]
fn a_flipped_bit_in_the_only_copy_is_a_reported_loss_of_that_batch() {
    // The damaged write must be in the group whose key and loss generation are read.
    let mut cluster = Cluster::start(&with("sync", Shape::one().partitions(1).suspicion("2 s")));
    ask(&cluster, 1, "SET kept 1");
    ask(&cluster, 1, "SET trade bought-100");
    cluster.node_mut(1).kill();
    edit_log(&cluster, 1, "bought-100", |bytes, value| bytes[value.start] ^= 1);
    // Rewriting the log for another number of CPUs must not hide the damage.
    cluster.node_mut(1).start_with(&["--cpus", "2"]);
    until("it is reported", || cluster.node(1).log().contains("quorate core accept-loss --all").then_some(()));
    until("it is accepted", || (verb(&cluster, &["core", "accept-loss", "--all"], 1).0 == 0).then_some(()));
    assert_eq!((ask(&cluster, 1, "GET kept"), cluster.loss_gen_of_a_reply(1)), (Reply::bulk("1"), 1));
}
