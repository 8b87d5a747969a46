//! A warning means a fault, and one fault is one warning. A log that nobody reads stops nothing.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use quorate::local_cluster::Child;

use crate::admin::{scrape, wait_until_ready};
use crate::daemons::{Cluster, DEADLINE, Shape, quorate, until};
use crate::operator::{wait_for_log, wait_for_reply};
use crate::resp::Reply;

/// What a node rightly warns of when other tests slow down its disk, take its processor, or stall its peers while it starts.
const CAUSED_BY_LOAD: [&str; 4] =
    ["core store", "the write-ahead log lags", "a data thread stalled", "has confirmed a wall time"];

/// Names `node.ring_dir`, because in a container a node rightly warns of the default.
fn healthy() -> Shape {
    Shape::three().small_log().set_text("node", "ring_dir", "/dev/shm")
}

/// Returns a node's other warnings and errors.
fn warnings(cluster: &Cluster, node: u16) -> Vec<String> {
    let is_warning = |line: &&str| {
        (line.contains(" WARN ") || line.contains(" ERROR ")) && !CAUSED_BY_LOAD.iter().any(|text| line.contains(text))
    };
    cluster.node(node).log().lines().filter(is_warning).map(str::to_owned).collect()
}

#[test]
fn a_healthy_start_logs_no_warning_and_an_empty_restart_one() {
    let mut cluster = Cluster::start(&healthy().cpus(&[2; 3]).partitions(12));
    assert_eq!([1, 2, 3].map(|node| warnings(&cluster, node)).concat(), [""; 0]);
    for restart_count in 1..=2 {
        cluster.node_mut(3).kill();
        cluster.node(3).lose_log();
        cluster.node_mut(3).start();
        until("node 3 votes in every group", || {
            let groups = cluster.try_status(3)?.groups;
            let is_warned = [1, 2].iter().all(|node| warnings(&cluster, *node).len() >= restart_count);
            (is_warned && groups.iter().all(|it| it.learners.is_empty() && it.members.contains(&3))).then_some(())
        });
        cluster.assert_equal(&[1, 2, 3]);
        for lines in [1, 2].map(|node| warnings(&cluster, node)) {
            let is_expected = |line: &String| line.contains("node restarted empty") && line.contains("node=3");
            assert!(lines.len() == restart_count && lines.iter().all(is_expected), "{lines:#?}");
        }
        assert_eq!(warnings(&cluster, 3), [""; 0]);
    }
}

#[test]
fn a_healthy_join_logs_no_warning() {
    let mut cluster = Cluster::start(&healthy().joiners(1));
    cluster.node_mut(4).start_with(&[]);
    wait_until_ready(&cluster, 4);
    (1..=3).for_each(|node| wait_for_log(&cluster, 4, &format!("connected to node cpu=0 node={node}")));
    assert_eq!([1, 2, 3, 4].map(|node| warnings(&cluster, node)).concat(), [""; 0]);
}

#[test]
fn a_node_that_stays_unregistered_is_warned_about() {
    let mut cluster = Cluster::start(&Shape::three().in_memory().small_log().core(&[1]).suspicion("1 s"));
    cluster.kill_together(&[1, 3]);
    cluster.node_mut(3).start();
    until("node 2 warns", || {
        warnings(&cluster, 2)
            .iter()
            .any(|line| line.contains("node 3 has yet to learn the cluster's identity"))
            .then_some(())
    });
}

/// Starts node 1 with a full socket as its standard error, as when a log collector hangs. Returns the collector's end too.
fn start_with_full_output(cluster: &Cluster) -> (Child, UnixStream) {
    let (mut output, collector) = UnixStream::pair().expect("two descriptors are free");
    output.set_nonblocking(true).expect("it is open");
    while output.write_all(&[b'\n'; 4096]).is_ok() {}
    output.set_nonblocking(false).expect("it is open");
    collector.set_read_timeout(Some(DEADLINE)).expect("it is open");
    let (mut command, config) = (quorate(), cluster.folder().join("node-1.toml"));
    command.args(["start", "--create", "--config"]).arg(&config).stderr(OwnedFd::from(output));
    let process =
        command.env("QUORATE_END_WITH", std::process::id().to_string()).spawn().expect("the binary was built");
    (Child::new(process, config.with_extension("log")), collector)
}

/// Makes the control thread of node 1 log that it has refused a connection.
fn provoke_warning(cluster: &Cluster) {
    let mut stream = TcpStream::connect(cluster.control(1)).expect("the node listens");
    stream.set_read_timeout(Some(DEADLINE)).expect("it is open");
    stream.write_all(&[0xFF; 64]).expect("the buffer is empty");
    stream.read_to_end(&mut Vec::new()).expect("the node answers and closes");
}

#[test]
fn a_node_whose_log_is_not_read_serves_and_later_says_how_many_lines_it_has_dropped() {
    let mut cluster = Cluster::launch(&Shape::three().small_log().suspicion("2 s"), &[false, true, true]);
    let (_node, collector) = start_with_full_output(&cluster);
    (1..=3).for_each(|node| wait_until_ready(&cluster, node));
    let mut client = cluster.connect(1);
    let overflows = (0..100).any(|_| {
        (0..200).for_each(|_| provoke_warning(&cluster));
        !client.ask(&["INFO", "stats"]).text().contains("quorate_dropped_log_lines:0")
    });
    assert!(overflows);
    cluster.node_mut(3).kill();
    (0..20).for_each(|key| wait_for_reply(&mut client, &format!("SET {key} 1"), &Reply::ok()));

    let dropped = || scrape(&cluster.admin(1))["quorate_dropped_log_lines_total"];
    let (before, mut lines) = (dropped(), BufReader::new(collector).lines().map(Result::unwrap));
    assert!(lines.any(|line| line.contains("listening")), "the earliest lines are kept");
    let notice = lines.find(|line| line.contains("dropped log lines")).unwrap();
    let count: f64 = notice.rsplit_once("count=").unwrap().1.parse().unwrap();
    assert!(before >= 1.0 && (before..=dropped()).contains(&count), "{notice}");
    provoke_warning(&cluster);
    assert!(lines.any(|line| line.contains("connection to the consistent core refused")));
}

#[test]
fn a_node_that_fails_exits_although_its_log_is_not_read() {
    let cluster = Cluster::launch(&Shape::one(), &[false]);
    let data = cluster.folder().join("data-1");
    fs::create_dir(&data).unwrap();
    fs::write(data.join("cluster.json"), "damaged").unwrap();
    let (mut node, _collector) = start_with_full_output(&cluster);
    assert_eq!(until("it exits", || node.try_status()).code(), Some(1));
}
