//! Clocks that jump or drift, simulated with `libfaketime`.

mod majority;

use std::fs;
use std::path::{Path, PathBuf};

use super::daemons::{Cluster, Shape, until};
use super::leases::{field, granted, text};
use super::load::Load;
use super::resp::Reply;

/// Returns the path of `libfaketime`, or reports a skip.
fn library() -> Option<PathBuf> {
    let libraries = fs::read_dir("/usr/lib").into_iter().flatten().filter_map(Result::ok);
    let found = libraries.map(|folder| folder.path().join("faketime/libfaketime.so.1")).find(|path| path.exists());
    if found.is_none() {
        crate::needs::missing("libfaketime is not installed");
    }
    found
}

/// Fakes a node's clock from its next start on. Returns the file that holds `spec`; [`step`] changes it.
fn fake_time(cluster: &mut Cluster, node: u16, library: &Path, spec: &str, is_wall_only: bool) -> PathBuf {
    let file = cluster.folder().join(format!("time-{node}"));
    fs::write(&file, spec).expect("a temporary file");
    let mut environment = vec![
        ("LD_PRELOAD", library.display().to_string()),
        ("FAKETIME_TIMESTAMP_FILE", file.display().to_string()),
        ("FAKETIME_NO_CACHE", String::from("1")),
    ];
    if is_wall_only {
        environment.push(("FAKETIME_DONT_FAKE_MONOTONIC", String::from("1")));
    }
    cluster.node_mut(node).environment = environment;
    file
}

/// Replaces the file, so that a node never reads it while it is empty.
fn step(file: &Path, error: &str) {
    fs::write(file.with_extension("new"), error).expect("a temporary file");
    fs::rename(file.with_extension("new"), file).expect("a temporary file");
}

/// Returns the seconds that a node's wall clock shows.
fn wall_clock(cluster: &Cluster, node: u16) -> i64 {
    let Reply::Array(time) = cluster.connect(node).ask(&["TIME"]) else { panic!("TIME is a list") };
    text(&time[0]).parse().expect("a number")
}

#[test]
fn a_wall_clock_that_jumps_by_an_hour_changes_nothing() {
    let Some(library) = library() else { return };
    let mut cluster = Cluster::start(&Shape::leader_and_followers());
    cluster.node_mut(2).kill();
    let file = fake_time(&mut cluster, 2, &library, "+0", true);
    cluster.node_mut(2).start();
    cluster.wait_for_member(1, 2);
    let load = Load::start(cluster.client(2), 0);
    for (jump, sign) in [("+1h", 1), ("-1h", -1), ("+0", 0)] {
        load.advance(500);
        step(&file, jump);
        until("the jump is seen", || {
            let ahead = wall_clock(&cluster, 2) - wall_clock(&cluster, 1);
            ((ahead - sign * 3_600).abs() < 60).then_some(())
        });
        load.advance(500);
    }
    load.assert_undisturbed(&cluster, &[1, 2, 3]);
    let group = cluster.status(1).groups.remove(0);
    assert_eq!((group.leader, &*group.members), (1, &[1, 2, 3][..]));
}

#[test]
fn a_node_with_a_fast_clock_stops_leading_and_shortens_no_lease() {
    let Some(library) = library() else { return };
    let mut cluster = Cluster::start(&Shape::three().partitions(6).suspicion("1 s"));
    cluster.node_mut(2).kill();
    fake_time(&mut cluster, 2, &library, "+1h x1.2", false);
    cluster.node_mut(2).start();
    until("node 2 logs the drift", || cluster.node(2).log().contains("clock runs too fast or too slow").then_some(()));
    until("node 2 leads nothing", || cluster.try_status(1)?.groups.iter().all(|group| group.leader != 2).then_some(()));
    // It remains a member, and forwards requests.
    let mut resp = cluster.connect(2);
    (0..20).for_each(|key| assert_eq!(resp.ask(&["SET", &format!("k{key}"), "v"]), Reply::ok()));
    cluster.assert_equal(&[1, 2, 3]);
    granted(&cluster.connect(1).ask(&["LEASE.GRANT", "job", "A", "PX", "600000"]));
    let left = [1, 2].map(|node| field(&cluster.connect(node).ask(&["LEASE.TTL", "job"]), "ttl_us"));
    let [Reply::Int(before), Reply::Int(after)] = left else { panic!("{left:?}") };
    assert!((500_000_000..=600_000_000).contains(&after) && after <= before, "{after} after {before}");
    assert!(cluster.status(1).groups.iter().all(|group| group.leader != 2));
}
