//! Libraries for locks, rate limits, caches, queues and sockets. Their scenarios are in `.ci/clients/libraries.*`.
//!
//! Each runs on the standalone listener with no setting but the URL, while the leader of its database is killed. Those that can
//! have a hash tag run on the base port first.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate::local_cluster::{Child, LocalCluster};

use crate::listeners::Listener;
use crate::raw::Raw;
use crate::servers::{options, ports, standalone_cluster_with, standalone_ports};
use crate::tools::until;
use crate::{needs, redis_py, tools};

const BOTH: &[Listener] = &[Listener::Base, Listener::Standalone];
const STANDALONE: &[Listener] = &[Listener::Standalone];
const DATABASE: u8 = 3;

fn passes(interpreter: &Path, script: &str, scenario: &str, listeners: &[Listener]) {
    let mut cluster = standalone_cluster_with(options(), &["limits.request_timeout=60s"]);
    if listeners.contains(&Listener::Base) {
        let urls: Vec<String> = ports(&cluster).iter().map(|port| format!("redis://127.0.0.1:{port}")).collect();
        let arguments: Vec<&str> = [scenario].into_iter().chain(urls.iter().map(String::as_str)).collect();
        let finished = tools::run_script(interpreter, script, &arguments, &[]);
        assert!(finished.code == Some(0) && finished.output.ends_with("passed\n"), "{}", finished.errors);
    }
    let mut command = Command::new(interpreter);
    command.arg(format!("{}/../.ci/clients/{script}", env!("CARGO_MANIFEST_DIR"))).arg(scenario);
    passes_across_a_failover(command, &mut cluster);
}

/// Runs a scenario at the nodes that do not lead its database, and kills the leader when it prints `kill`.
fn passes_across_a_failover(mut command: Command, cluster: &mut LocalCluster) {
    let leader = leader_of_database(cluster);
    let nodes = cluster.nodes().iter().zip(standalone_ports(cluster));
    let others: Vec<u16> = nodes.filter(|(node, _)| node.id() != leader).map(|(_, port)| port).collect();
    command.args([0, 1, 0].map(|other| format!("redis://127.0.0.1:{}/{DATABASE}", others[other])));

    let [output, errors] = ["scenario.out", "scenario.log"].map(|name| cluster.folder().join(name));
    let create = |path: &Path| File::create(path).expect("a file of our own");
    command.stdin(Stdio::piped()).stdout(create(&output)).stderr(create(&errors));
    let mut process = command.spawn().expect("it is installed");
    let mut input = process.stdin.take().expect("it is piped");
    let mut scenario = Child::new(process, errors);
    let printed = || fs::read_to_string(&output).expect("a file of our own");

    until("the scenario to begin", || (printed() == "kill\n" || scenario.try_status().is_some()).then_some(()));
    assert_eq!(printed(), "kill\n", "{}", scenario.log_tail());
    assert_eq!(leader_of_database(cluster), leader);
    cluster.kill(leader);
    input.write_all(b"\n").expect("it waits for this line");
    let status = until("the scenario to end", || scenario.try_status());
    assert!(status.success() && printed() == "kill\npassed\n", "{}{}", printed(), scenario.log_tail());
}

fn leader_of_database(cluster: &LocalCluster) -> u16 {
    until("the database to have a leader", || {
        let reply = Raw::connect(ports(cluster)[0]).say(&format!("PARTITION OF {{db{DATABASE}}} JSON"));
        let group: serde_json::Value = serde_json::from_str(str::from_utf8(&reply).ok()?.split_once('\n')?.1).ok()?;
        u16::try_from(group["leader"].as_u64()?).ok()
    })
}

fn in_python(package: &str, scenario: &str, listeners: &[Listener]) {
    let Some(python) = redis_py::python() else { return };
    if tools::run(&python, &["-c", &format!("import {package}")], "").code != Some(0) {
        return needs::missing(format_args!("QUORATE_PYTHON has no {package}"));
    }
    passes(&python, "libraries.py", scenario, listeners);
}

fn in_node(package: &str, scenario: &str) {
    let Some(node) = tools::node_with(package) else { return };
    passes(&node, "libraries.js", scenario, BOTH);
}

#[test]
fn the_lock_of_redis_py_excludes() {
    in_python("redis", "lock", BOTH);
}

#[test]
fn redlock_excludes() {
    in_python("redlock", "redlock", BOTH);
    in_node("redlock", "redlock");
}

#[test]
fn limits_counts_hits_at_all_nodes() {
    in_python("limits", "limits", BOTH);
}

#[test]
fn bullmq_runs_delayed_retried_and_dependent_jobs() {
    in_node("bullmq", "bullmq");
}

#[test]
fn socket_io_reaches_the_sockets_of_another_node() {
    in_node("socket.io", "socket_io");
}

#[test]
#[ignore = "needs the packages of `.ci/run libraries`"]
fn django_redis_caches() {
    in_python("django_redis", "django_redis", BOTH);
}

#[test]
#[ignore = "needs the packages of `.ci/run libraries`"]
fn rq_runs_retried_and_dependent_jobs() {
    in_python("rq", "rq", BOTH);
}

#[test]
#[ignore = "needs the packages of `.ci/run libraries`"]
fn celery_runs_tasks_chains_and_chords() {
    in_python("celery", "celery", BOTH);
}

#[test]
#[ignore = "needs the packages of `.ci/run libraries`"]
fn dramatiq_runs_delayed_retried_and_chained_messages() {
    in_python("dramatiq", "dramatiq", STANDALONE);
}

#[test]
#[ignore = "needs the packages of `.ci/run libraries`"]
fn django_channels_delivers_to_a_group_in_order() {
    in_python("channels_redis", "channels", STANDALONE);
}

#[test]
#[ignore = "needs the packages of `.ci/run libraries`"]
fn sidekiq_runs_each_job_once() {
    let Some(ruby) = needs::require("sidekiq").and_then(|_| needs::require("ruby")) else { return };
    passes(&ruby, "libraries.rb", "sidekiq", STANDALONE);
}

#[test]
#[ignore = "needs the packages of `.ci/run libraries`"]
fn the_queue_of_laravel_runs_each_job_once() {
    let Some(php) = needs::require("php") else { return };
    passes(&php, "libraries.php", "laravel", STANDALONE);
}
