//! The member example, built without scripts and PostgreSQL, beside two daemons. `bash .ci/run lean` builds it and runs these.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use crate::daemons::{Cluster, Shape, until};
use crate::resp::Reply;
use crate::stopping::{ask, ask_with};

const SCRIPT: [&str; 4] = ["EVAL", "return redis.call('SET', KEYS[1], 'script')", "1", "key"];

/// A running build of the member example. Dropping it kills it.
pub(crate) struct Member {
    process: Child,
    log: PathBuf,
}

impl Member {
    pub(crate) fn start(program: &Path, cluster: &Cluster, node: u16, flags: &[&str]) -> Self {
        let log = cluster.folder().join("member.log");
        let output = File::create(&log).expect("a file of our own");
        let mut command = Command::new(program);
        command.arg(config_path(cluster, node)).args(flags).stdin(Stdio::piped());
        command.stdout(output.try_clone().expect("it is open")).stderr(output);
        Self { process: command.spawn().expect("it was built"), log }
    }

    fn output(&self) -> String {
        fs::read_to_string(&self.log).expect("a file of our own")
    }

    /// Types one word at a time until the member prints `text`.
    pub(crate) fn count_until(&mut self, text: &str) {
        let mut typed = 0;
        until(text, || {
            let output = self.output();
            if output.contains(text) {
                return Some(());
            }
            if output.matches("count:word").count() >= typed {
                let input = self.process.stdin.as_mut().expect("it is piped");
                writeln!(input, "word").expect("the member runs");
                typed += 1;
            }
            None
        });
    }

    fn stop(&mut self) -> ExitStatus {
        self.process.stdin = None;
        until("the member exits", || self.process.try_wait().expect("it is our child"))
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
        if std::thread::panicking() {
            eprintln!("output of the member:\n{}", self.output());
        }
    }
}

fn start_lean(cluster: &Cluster, node: u16) -> Member {
    let program = std::env::var_os("QUORATE_LEAN_MEMBER").expect("QUORATE_LEAN_MEMBER names the build");
    Member::start(Path::new(&program), cluster, node, &["--create"])
}

fn config_path(cluster: &Cluster, node: u16) -> PathBuf {
    cluster.folder().join(format!("node-{node}.toml"))
}

/// No server listens there.
fn database_url(cluster: &Cluster) -> String {
    format!("postgresql://user:hunter2@{}/keys", cluster.folder().display().to_string().replace('/', "%2F"))
}

/// Starts three nodes, of which node 1 leads.
fn start_mixed(lean: u16) -> (Cluster, Member) {
    let shape = Shape::leader_and_followers().set("balance", "leaders", r#"["1"]"#);
    let cluster = Cluster::launch(&shape, &[1, 2, 3].map(|node| node != lean));
    let mut member = start_lean(&cluster, lean);
    member.count_until("held by a quorum");
    until_ok(&cluster, 1, &["SET", "key", "plain"]);
    cluster.wait_for_member(1, 2);
    cluster.wait_for_member(1, 3);
    (cluster, member)
}

fn until_ok(cluster: &Cluster, node: u16, request: &[&str]) {
    until(request[0], || (ask_with(cluster, node, request) == Reply::ok()).then_some(()));
}

#[track_caller]
fn assert_refused(reply: &Reply, cause: &str) {
    assert!(reply.error().contains(cause), "{reply:?}");
}

#[test]
#[ignore = "needs the lean member"]
fn a_lean_follower_refuses_scripts_and_applies_their_writes() {
    let (cluster, _member) = start_mixed(3);
    for request in [&SCRIPT[..], &["EVAL", "return 1", "0"], &["SCRIPT", "LOAD", "return 1"]] {
        assert_refused(&ask_with(&cluster, 3, request), "ERR this node was built without scripts");
    }
    assert_eq!(ask(&cluster, 3, "GET key"), Reply::bulk("plain"));

    until_ok(&cluster, 2, &SCRIPT);
    assert_eq!(ask(&cluster, 3, "GET key"), Reply::bulk("script"));
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
#[ignore = "needs the lean member"]
fn a_lean_leader_refuses_scripts_until_a_daemon_takes_over() {
    const CAUSE: &str = "the leader of these keys was built without scripts";
    let (cluster, mut member) = start_mixed(1);
    assert_refused(&ask_with(&cluster, 2, &SCRIPT), CAUSE);
    let transaction = [vec!["MULTI"], vec!["SET", "key", "transaction"], SCRIPT.to_vec(), vec!["EXEC"]];
    assert_refused(&cluster.connect(2).pipeline(transaction.into_iter())[3], CAUSE);
    assert_eq!(ask(&cluster, 2, "GET key"), Reply::bulk("plain"));
    cluster.assert_equal(&[1, 2, 3]);

    assert!(member.stop().success());
    until_ok(&cluster, 2, &SCRIPT);
    assert_eq!(ask(&cluster, 3, "GET key"), Reply::bulk("script"));
}

#[test]
#[ignore = "needs the lean member"]
fn a_lean_member_does_not_start_with_a_postgres_sink() {
    let cluster = Cluster::launch(&Shape::one(), &[false]);
    let mut config = File::options().append(true).open(config_path(&cluster, 1)).unwrap();
    writeln!(config, "\n[sink]\ndatabase = '{}'", database_url(&cluster)).unwrap();

    let mut member = start_lean(&cluster, 1);
    assert!(!member.stop().success());
    assert!(member.output().contains("this program was built without PostgreSQL"));
    assert!(!member.output().contains("hunter2"));
    assert!(!cluster.folder().join("data-1").exists());
}

#[test]
#[ignore = "needs the lean member"]
fn daemons_with_a_postgres_sink_reject_a_lean_member() {
    const CAUSE: &str = "writes to PostgreSQL, but node 1 was built without it";
    let mut cluster = Cluster::launch(&Shape::three(), &[false; 3]);
    let url = database_url(&cluster);
    for node in [2, 3] {
        cluster.node_mut(node).environment.push(("QUORATE_SINK__DATABASE", url.clone()));
        cluster.node_mut(node).start();
    }
    let mut member = start_lean(&cluster, 1);
    member.count_until(CAUSE);
    assert!(!member.output().contains("held by a quorum"));
    until("a daemon logs the cause", || [2, 3].into_iter().find(|node| cluster.node(*node).log().contains(CAUSE)));
}
