//! `quorate backup`, `quorate backup verify` and `quorate restore`.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::daemons::{Cluster, Shape, quorate, until};
use crate::leases::{field, granted};
use crate::load::Load;
use crate::membership::verb;
use crate::rebalancing::Stop;
use crate::resp::Reply;
use crate::stopping::{ask, assert_all_but_the_lease, copy_dir, saved, terminate, unpack_fixture, write_everything};

const ALL: [u16; 3] = [1, 2, 3];

pub(crate) fn run(arguments: &[&str]) -> (i32, String) {
    let ended = quorate().args(arguments).output().expect("the binary was built");
    let text = String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned();
    (ended.status.code().expect("it was not killed"), text)
}

pub(crate) fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

pub(crate) fn restore(cluster: &Cluster, node: u16, backup: &Path, flags: &[&str]) -> (i32, String) {
    let config = cluster.folder().join(format!("node-{node}.toml"));
    run(&[&["restore", text(backup), "--config", text(&config)], flags].concat())
}

/// Replaces the cluster by one with this id that is restored from a backup.
pub(crate) fn recreate(cluster: &mut Cluster, nodes: &[u16], backup: &Path, id: &str) {
    for node in nodes {
        cluster.node_mut(*node).kill();
        cluster.node(*node).lose_disk();
        let (code, output) = restore(cluster, *node, backup, &["--cluster-id", id]);
        assert_eq!(code, 0, "{output}");
    }
    nodes.iter().for_each(|node| cluster.node_mut(*node).start_with(&["--create", "--cluster-id", id]));
    nodes.iter().for_each(|node| _ = ask(cluster, *node, "DBSIZE"));
}

fn epoch_of(token: &str) -> u64 {
    token.split('-').next().and_then(|epoch| epoch.parse().ok()).expect("a token")
}

#[test]
fn a_backup_under_load_and_a_split_restores_everything_twice_with_growing_tokens() {
    let mut cluster = Cluster::start(&Shape::three().core(&ALL).partitions(2).cpus(&[1, 2, 2]));
    let ((_, id), backup) = (write_everything(&cluster), cluster.folder().join("backup"));
    (0..20).for_each(|key| _ = ask(&cluster, 2, &format!("CORE.SET key{key} {key}")));
    let load = Load::start(cluster.client(2), 4000);
    load.advance(2000);
    until("it is split", || (verb(&cluster, &["partition", "split", "0", "--wait"], 1).0 == 0).then_some(()));
    verb(&cluster, &["partition", "split", "1"], 1);
    let (code, output) = verb(&cluster, &["backup", text(&backup)], 3);
    assert!(code == 0 && output.starts_with("backed up 1,0"), "{output}");
    drop(load.stop());
    assert_eq!(run(&["backup", "verify", text(&backup)]), (0, output.replace("backed up", "verified")));
    let mut token = granted(&ask(&cluster, 1, "LEASE.GRANT later worker EX 600"));
    let mut version = ask(&cluster, 1, "CORE.SET later 1");
    for name in ["second", "third"] {
        recreate(&mut cluster, &ALL, &backup, name);
        assert_all_but_the_lease(&cluster, &id);
        assert_eq!(field(&ask(&cluster, 3, "CORE.GET key19"), "value"), Reply::bulk("19"));
        let earlier = std::mem::replace(&mut token, granted(&ask(&cluster, 1, "LEASE.GRANT line other EX 600")));
        assert!(epoch_of(&token) > epoch_of(&earlier), "{token} after {earlier}");
        let earlier = std::mem::replace(&mut version, ask(&cluster, 1, "CORE.SET later 1"));
        assert!(matches!((&earlier, &version), (Reply::Int(earlier), Reply::Int(later)) if later > earlier));
        cluster.assert_equal(&ALL);
    }
}

#[test]
fn a_backup_holds_a_prefix_of_the_writes_of_one_client() {
    const KEY_COUNT: usize = 200;
    let mut cluster = Cluster::start(&Shape::three().core(&ALL).partitions(16).cpus(&[1, 2, 2]).patient());
    let backup = cluster.folder().join("backup");
    let line = |write: usize| format!("SET key{} {write}", write % KEY_COUNT);
    (0..KEY_COUNT).for_each(|write| assert_eq!(ask(&cluster, 1, &line(write)), Reply::ok()));
    let (mut client, is_stopped, count) = (cluster.connect(1), AtomicBool::new(false), AtomicUsize::new(KEY_COUNT));
    let (count_before, (code, output)) = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_stopped.load(Ordering::Relaxed) {
                let line = line(count.load(Ordering::Relaxed));
                until("it is written", || (client.ask_line(&line) == Reply::ok()).then_some(()));
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        let _stop = Stop(&is_stopped);
        (count.load(Ordering::Relaxed), verb(&cluster, &["backup", text(&backup)], 2))
    });
    assert_eq!(code, 0, "{output}");
    assert_eq!(run(&["backup", "verify", text(&backup)]).0, 0);
    recreate(&mut cluster, &ALL, &backup, "restored");
    let write_in = |key| ask(&cluster, 1, &format!("GET key{key}")).text().parse::<usize>().expect("a number");
    let mut writes: Vec<usize> = (0..KEY_COUNT).map(write_in).collect();
    writes.sort();
    let end = writes[KEY_COUNT - 1] + 1;
    assert!(end >= count_before, "it ends at {end} of {count_before} writes");
    assert_eq!(writes, (end - KEY_COUNT..end).collect::<Vec<_>>());
}

#[test]
fn a_backup_without_a_cut_fails_and_can_still_be_restored() {
    let cluster = Cluster::start(&Shape::one().partitions(2));
    ask(&cluster, 1, "MSET {a}1 1 {a}2 2");
    for user in ["hold", "release"] {
        let line = format!("ACL SETUSER {user} on >secret ~* +@all -backup.{user}");
        until("the user is set", || (ask(&cluster, 1, &line) == Reply::ok()).then_some(()));
        let backup = cluster.folder().join(user);
        let (code, output) = verb(&cluster, &["backup", text(&backup), "--user", user, "--password", "secret"], 1);
        assert!(code == 1 && output.contains("not of one moment") && output.contains("NOPERM"), "{output}");
        let (code, output) = run(&["backup", "verify", text(&backup)]);
        assert!(code == 0 && output.starts_with("verified 2 keys"), "{output}");
    }
}

#[test]
fn a_partial_or_damaged_backup_and_a_wrong_target_are_refused() {
    let mut cluster = Cluster::start(&Shape::one().partitions(2));
    let (backup, whole) = (cluster.folder().join("backup"), cluster.folder().join("whole"));
    ask(&cluster, 1, "MSET {a}1 1 {a}2 2");
    assert_eq!(verb(&cluster, &["backup", text(&whole)], 1).0, 0);
    let refused = |(code, output): (i32, String), why: &str| assert!(code == 1 && output.contains(why), "{output}");
    refused(verb(&cluster, &["backup", text(&whole)], 1), "is not empty");
    assert!(ask(&cluster, 1, "BACKUP.READ 0 nonsense").is_error("ERR"));
    refused(restore(&cluster, 1, &whole, &["--cluster-id", "new"]), "restore into an empty node.data_dir");
    terminate(&mut cluster, &[1]);
    cluster.node(1).lose_disk();
    refused(restore(&cluster, 1, &whole, &[]), "choose a new one");
    refused(restore(&cluster, 1, &whole, &["--cluster-id", "new", "--partitions", "3"]), "the backup has 2");
    for file in fs::read_dir(&whole).unwrap().flatten() {
        let (path, mut flipped) = (backup.join(file.file_name()), fs::read(file.path()).unwrap());
        let short = flipped[..flipped.len() / 2].to_vec();
        *flipped.iter_mut().rfind(|byte| **byte != 0).unwrap() ^= 1;
        for damaged in [None, Some(flipped), Some(short)] {
            copy_dir(&whole, &backup);
            damaged.map_or_else(|| fs::remove_file(&path), |bytes| fs::write(&path, bytes)).unwrap();
            refused(run(&["backup", "verify", text(&backup)]), text(&path));
            refused(restore(&cluster, 1, &backup, &["--cluster-id", "new"]), "use another backup");
            assert!(!saved(&cluster, 1).join("manifest").exists());
        }
    }
}

#[test]
fn a_restored_node_does_not_join_a_cluster_that_exists() {
    let mut old = Cluster::start(&Shape::one().partitions(2));
    let backup = old.folder().join("backup");
    assert_eq!(verb(&old, &["backup", text(&backup)], 1).0, 0);
    old.node_mut(1).kill();
    let mut cluster = Cluster::start(&Shape::three().core(&[1]).partitions(2));
    cluster.node_mut(3).kill();
    cluster.node(3).lose_log();
    assert_eq!(restore(&cluster, 3, &backup, &[]).0, 0);
    cluster.node_mut(3).start();
    assert_eq!(cluster.node_mut(3).end().code(), Some(1));
    assert!(cluster.node(3).log().contains("the cluster exists already"));
}

#[test]
fn a_restored_node_keeps_its_data_until_the_cluster_is_formed_as_it_was_restored() {
    let mut cluster = Cluster::start(&Shape::three().core(&[1]).partitions(2));
    let (backup, flags) = (cluster.folder().join("backup"), ["--create", "--cluster-id", "new"]);
    ask(&cluster, 1, "SET key kept");
    assert_eq!(verb(&cluster, &["backup", text(&backup)], 1).0, 0);
    cluster.kill_together(&ALL);
    cluster.node(1).lose_disk();
    [2, 3].into_iter().for_each(|node| cluster.node(node).lose_log());
    for node in ALL {
        assert_eq!(restore(&cluster, node, &backup, &flags[1..]).0, 0);
    }
    cluster.node_mut(1).start_with(&[&flags[..], &["--replicas", "1"]].concat());
    assert_eq!(cluster.node_mut(1).end().code(), Some(1));
    assert!(cluster.node(1).log().contains("it was restored for other nodes"));
    for node in ALL {
        let registrations = |cluster: &Cluster| cluster.node(node).log().matches("registered with the").count();
        let before = registrations(&cluster);
        cluster.node_mut(node).start_with(&flags);
        if node < 3 {
            until("it is registered", || (registrations(&cluster) > before).then_some(()));
            cluster.node_mut(node).kill();
            assert!(saved(&cluster, node).join("manifest").exists());
            cluster.node_mut(node).start_with(&flags[1..]);
        }
    }
    assert_eq!(ask(&cluster, 2, "GET key"), Reply::bulk("kept"));
}

#[test]
fn a_backup_of_format_1_is_restored_whole() {
    // The backup in the fixture has one partition.
    let mut cluster =
        Cluster::start(&Shape::one().partitions(1).suspicion("2 s").set_text("node", "durability", "sync"));
    let backup = cluster.folder().join("backup");
    let (token, id) = unpack_fixture("backup", &backup);
    let manifest = backup.join("manifest");
    fs::write(&manifest, fs::read_to_string(&manifest).unwrap().replace('\n', "\r\n")).unwrap();
    recreate(&mut cluster, &[1], &backup, "restored");
    cluster.node_mut(1).kill();
    cluster.node_mut(1).start_with(&["--cluster-id", "restored"]);
    assert!(ask(&cluster, 1, &format!("SET line 1 FENCE {token}")).is_error("FENCED"));
    assert_eq!(ask(&cluster, 1, "SET short Köln EX 600 NX"), Reply::ok(), "it has expired since the backup");
    assert_all_but_the_lease(&cluster, &id);
}
