//! A job queue loses nothing in failovers. `clients` has the scenarios of libraries that need no fault.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;

use super::*;

#[test]
#[ignore = "takes minutes"]
fn ten_thousand_bullmq_jobs_complete_across_ten_leader_kills() {
    let Some(mut node) = crate::needs::program("node") else { return };
    let mut cluster = Cluster::start(&Shape::leader_and_followers().core(&ALL).suspicion("1 s"));
    let mut jobs = node
        .args([concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/clients/libraries.js"), "bullmq_failover"])
        .args(ALL.map(|node| format!("redis://{}", cluster.resp(node))))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("Node.js is installed");
    let mut input = jobs.stdin.take().unwrap();
    let mut lines = BufReader::new(jobs.stdout.take().unwrap()).lines().map(Result::unwrap);
    let leader = |cluster: &Cluster| {
        let serves = |node: &u16| {
            cluster.try_status(*node).is_some_and(|report| report.groups.iter().any(|group| group.state == "serving"))
        };
        until("a node leads", || ALL.into_iter().find(serves))
    };
    for _ in 0..10 {
        assert_eq!(lines.next().as_deref(), Some("kill"));
        let killed = leader(&cluster);
        cluster.node_mut(killed).kill();
        let successor = leader(&cluster);
        cluster.node_mut(killed).start();
        cluster.wait_for_member(successor, killed);
        writeln!(input).unwrap();
    }
    assert_eq!(lines.next().as_deref(), Some("passed"));
    assert!(jobs.wait().unwrap().success());
    cluster.assert_equal(&ALL);
}
