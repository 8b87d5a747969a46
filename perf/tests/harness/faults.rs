//! Faults against daemons in network namespaces: every reply is true, and the cluster recovers.
//!
//! These tests need root, `ip` and `nft`, and run one at a time.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, RwLockWriteGuard};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, anyhow, bail, ensure};
use quorate::cli::resp_client::{AskError, Asker, Reply};
use quorate::local_cluster::Wait;
use quorate_perf::faults::clients::Commands;
use quorate_perf::faults::network::{Cut, Network};
use quorate_perf::faults::nodes::{Nodes, PEER, Shape};
use quorate_perf::faults::plan::{Fault, Kind, Round, Selection, Victim};
use quorate_perf::faults::watch::Watch;
use quorate_perf::faults::{Limit, Run, Summary};

use crate::needs;
use crate::programs::{self, HARNESS, harness, is_positive, json_lines, take_machine};

const DEADLINE: Duration = Duration::from_secs(60);

/// Takes the machine and returns what to start, unless the test cannot run here.
pub(crate) fn shape(nodes: u16, partitions: u32) -> Option<(RwLockWriteGuard<'static, ()>, Shape)> {
    if !nix::unistd::geteuid().is_root() {
        needs::skip("creating network namespaces requires root");
        return None;
    }
    Network::ensure_possible().map_err(needs::missing).ok()?;
    let ((machine, daemon), harness) = (take_machine()?, HARNESS.into());
    Some((
        machine,
        Shape { nodes, partitions: Some(partitions), request_timeout: None, suspicion: None, harness, daemon },
    ))
}

fn run(nodes: u16, seed: u64, selection: Selection, rounds: u32) -> Option<Summary> {
    run_with(Commands::Plain, nodes, seed, selection, Limit::Rounds(rounds))
}

fn run_with(commands: Commands, nodes: u16, seed: u64, selection: Selection, limit: Limit) -> Option<Summary> {
    let (_machine, shape) = shape(nodes, 8)?;
    let keep = Path::new(env!("CARGO_TARGET_TMPDIR")).join("faults");
    let summary = Run { shape, seed, selection, limit, clients: 6, keep }.run_with(commands, |round, outcome| {
        println!("{}", outcome.map_or_else(|| round.to_string(), |outcome| outcome.told()));
    });
    let summary = summary.unwrap_or_else(|error| panic!("seed {seed}, {nodes} nodes: {error:#}"));
    assert!(summary.violations == 0 && summary.requests.done > 0, "{}", summary.told());
    Some(summary)
}

fn ask(asker: &mut Asker, line: &str) -> Result<Reply, AskError> {
    asker.ask(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
}

fn set(asker: &mut Asker, key: &str, value: &str) -> Result<(), AskError> {
    assert_eq!(ask(asker, &format!("SET {key} {value}"))?, Reply::Word("OK".to_owned()));
    Ok(())
}

fn connect(node: u16) -> Result<Asker> {
    Ok(Asker::connect(&Nodes::resp(node), None, DEADLINE)?)
}

/// Polls until `look` returns a value. On a timeout, the error has each node's state and last events.
fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> Result<T> {
    let describe = |node: u16| {
        let events = Asker::connect(&Nodes::resp(node), None, Duration::from_secs(1))
            .and_then(|mut asker| ask(&mut asker, "CORE EVENTS COUNT 1000 JSON"));
        let Ok(Reply::Array(events)) = &events else { return format!("node {node}: {events:?}") };
        let text = |event: &Reply| match event {
            Reply::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            other => format!("{other:?}"),
        };
        let last: Vec<String> = events.iter().skip(events.len().saturating_sub(30)).map(text).collect();
        format!("node {node}: {:?}\n{}", state_at(node), last.join("\n"))
    };
    let found = Wait::up_to(DEADLINE).until(|| look().ok_or(()));
    found.map_err(|()| anyhow!("timed out waiting until {what}:\n{}", [1, 2, 3, 4, 5].map(describe).join("\n")))
}

/// Returns the leader and the followers of the only group.
fn leader_and_followers(nodes: &Nodes) -> Result<(u16, Vec<u16>)> {
    let is_leader = |id: &u16| state_at(*id).is_some_and(|state| state == "serving");
    let leader = until("a node leads", || nodes.ids().into_iter().find(is_leader))?;
    Ok((leader, nodes.ids().into_iter().filter(|id| *id != leader).collect()))
}

fn state_at(node: u16) -> Option<String> {
    Nodes::status(node).ok().map(|report| report.groups[0].state.clone())
}

fn isolate(nodes: &mut Nodes, node: u16) -> Result<()> {
    let others = nodes.ids().into_iter().filter(|id| *id != node);
    nodes.cut(others.flat_map(|id| [Cut { from: id, to: node }, Cut { from: node, to: id }]).collect())
}

fn ensure_no_quorum(refused: &Result<Reply, AskError>) -> Result<()> {
    match refused {
        Err(AskError::Refused { text, .. }) if text.starts_with("NOQUORUM have 2 need 3") => Ok(()),
        other => bail!("not NOQUORUM have 2 need 3: {other:?}"),
    }
}

#[test]
#[ignore = "slow and needs root; run by `.ci/run faults`"]
fn three_nodes_are_linearizable_under_all_faults() {
    run(3, 3, Selection::All, 5);
}

#[test]
#[ignore = "slow and needs root; run by `.ci/run faults`"]
fn five_nodes_are_linearizable_under_all_faults() {
    run(5, 5, Selection::All, 4);
}

#[test]
#[ignore = "slow and needs root; run by `.ci/run faults`"]
fn histories_are_linearizable_over_tls() {
    let Some(_machine) = shape(3, 8) else { return };
    let keep = Path::new(env!("CARGO_TARGET_TMPDIR")).join("faults");
    let output = programs::run(harness("faults --tls --rounds 5 --partitions 8 --json --keep").arg(keep));
    assert!(json_lines(&output).last().is_some_and(|summary| is_positive(&summary["requests"]["done"])), "{output:?}");
}

#[test]
#[ignore = "slow and needs root; run by `.ci/run faults`"]
fn histories_are_linearizable_between_distant_nodes() {
    let Some(_machine) = shape(3, 8) else { return };
    let keep = Path::new(env!("CARGO_TARGET_TMPDIR")).join("faults");
    let output = programs::run(harness("faults --rtt 80 --rounds 3 --partitions 8 --json --keep").arg(keep));
    assert!(json_lines(&output).last().is_some_and(|summary| is_positive(&summary["requests"]["done"])), "{output:?}");
}

#[test]
#[ignore = "slow and needs root; run by `.ci/run faults`"]
fn replicas_agree_after_leaders_are_killed_under_load() {
    let Some(summary) = run(3, 1, Selection::KillLeader, 3) else { return };
    assert_eq!(summary.faults, 3);
    println!("largest gap without an acknowledgement: {:?} ms", summary.gap_ms_max);
}

/// Checked against the status of all nodes, and the log positions of all acknowledged writes.
#[test]
#[ignore = "slow and needs root; run by `.ci/run faults`"]
fn no_group_has_two_leaders_in_one_epoch() {
    run(3, 7, Selection::Network, 4);
}

/// Each node is isolated in turn while clients write through all of them.
#[test]
#[ignore = "slow and needs root; run by `.ci/run faults`"]
fn acknowledged_writes_reach_all_replicas_and_refused_ones_reach_none() -> Result<()> {
    let Some((_machine, shape)) = shape(3, 64) else { return Ok(()) };
    // Requests in flight to the isolated node take this long to fail.
    let mut nodes = Nodes::start(Shape { request_timeout: Some(Duration::from_secs(1)), ..shape })?;
    let (watch, outcomes) = (Watch::start(3), Mutex::new(Vec::new()));
    for isolated in 1..=3 {
        isolate(&mut nodes, isolated)?;
        let (is_over, acknowledged) = (AtomicBool::new(false), AtomicU64::new(0));
        let write = |through: u16| -> Result<()> {
            let mut asker = connect(through)?;
            for number in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                let key = format!("alert:{isolated}:{through}:{number}");
                let expected = match set(&mut asker, &key, "shutdown") {
                    Ok(()) => Reply::Bulk("shutdown".into()),
                    Err(AskError::Refused { text, .. }) if text.starts_with("UNKNOWN") => continue,
                    Err(AskError::Refused { .. }) => Reply::Nil,
                    // A node that is cut off closes between requests, so this one has no effect.
                    Err(AskError::Lost { .. }) if through == isolated => {
                        asker = connect(through)?;
                        Reply::Nil
                    }
                    Err(error) => return Err(error.into()),
                };
                acknowledged.fetch_add((expected != Reply::Nil).into(), Ordering::Relaxed);
                outcomes.lock().expect("no writer panics").push((key, expected));
            }
            Ok(())
        };
        thread::scope(|scope| {
            let writers = [1, 2, 3].map(|id| scope.spawn(move || write(id)));
            let target = watch.samples() + 4_000;
            let progress = until("the others have written, and all replicas were sampled", || {
                (watch.samples() >= target && acknowledged.load(Ordering::Relaxed) >= 100).then_some(())
            });
            is_over.store(true, Ordering::Relaxed);
            writers.into_iter().try_for_each(|writer| writer.join().expect("no writer panics")).and(progress)
        })?;
        nodes.heal()?;
        nodes.wait_settled()?;
    }
    assert_eq!(watch.stop()?.violations, [""; 0]);
    let mut asker = connect(1)?;
    for (key, expected) in outcomes.into_inner()? {
        assert_eq!(ask(&mut asker, &format!("GET {key}"))?, expected, "{key}");
    }
    assert_same_state(&mut nodes)
}

fn assert_same_state(nodes: &mut Nodes) -> Result<()> {
    let reports = nodes.wait_even()?;
    for report in &reports {
        for (group, first) in report.groups.iter().zip(&reports[0].groups) {
            assert_eq!(group.digest, first.digest, "group {} at node {}", group.group, report.node);
        }
    }
    Ok(())
}

#[test]
#[ignore = "slow and needs root; run by `.ci/run faults`"]
fn a_restarted_follower_rejoins_without_a_failed_write() -> Result<()> {
    let Some((_machine, shape)) = shape(3, 1) else { return Ok(()) };
    let mut nodes = Nodes::start(shape)?;
    let (leader, followers) = leader_and_followers(&nodes)?;
    let mut asker = connect(leader)?;
    nodes.kill(followers[0]);
    let (value, mut keys) = ("v".repeat(1_000), (0..5_000).cycle());
    let mut write = |count| keys.by_ref().take(count).try_for_each(|key| set(&mut asker, &format!("k{key}"), &value));
    write(20_000)?;
    nodes.start_node(followers[0])?;
    until("the follower is a member again", || {
        write(20).expect("no write fails");
        let group = &Nodes::status(leader).ok()?.groups[0];
        (group.members.len() == 3 && group.lost.is_empty() && group.learners.is_empty()).then_some(())
    })?;
    nodes.wait_settled()?;
    assert_same_state(&mut nodes)
}

/// Five nodes have a write quorum of three.
#[test]
#[ignore = "slow and needs root; run by `.ci/run faults`"]
fn without_a_quorum_new_requests_are_refused_and_appended_ones_are_unknown() -> Result<()> {
    let Some((_machine, shape)) = shape(5, 1) else { return Ok(()) };
    // A busy machine must not cause a failover.
    let mut nodes = Nodes::start(Shape { suspicion: Some(Duration::from_secs(1)), ..shape })?;
    let (leader, followers) = leader_and_followers(&nodes)?;
    let mut asker = connect(leader)?;

    // Two paused nodes delay no write, and catch up.
    followers[..2].iter().try_for_each(|id| nodes.pause(*id))?;
    (0..1_000).try_for_each(|number| set(&mut asker, "x", &number.to_string()))?;
    nodes.heal()?;
    nodes.wait_settled()?;
    assert_same_state(&mut nodes)?;
    let (leader, followers) = leader_and_followers(&nodes)?;
    let mut asker = connect(leader)?;

    // Writes survive two killed nodes, but not a third one that is paused.
    nodes.kill(followers[0]);
    nodes.kill(followers[1]);
    (0..100).try_for_each(|number| set(&mut asker, "x", &number.to_string()))?;
    refuse_while_paused(&mut nodes, leader, &followers[2..3], "99")?;

    // All are back, and three are paused.
    nodes.heal()?;
    nodes.wait_settled()?;
    let (leader, followers) = leader_and_followers(&nodes)?;
    refuse_while_paused(&mut nodes, leader, &followers[1..], "appended")?;
    nodes.wait_settled()?;
    let (leader, followers) = leader_and_followers(&nodes)?;
    refuse_though_idle(&mut nodes, leader, &followers[1..])?;
    nodes.wait_settled()?;
    assert_same_state(&mut nodes)
}

fn await_lost_quorum(leader: u16) -> Result<()> {
    until("the leader has no quorum", || state_at(leader).filter(|state| state == "waiting: 2 of 3 replicas").map(drop))
}

/// Pauses nodes while no client writes. The first write after that is refused.
fn refuse_though_idle(nodes: &mut Nodes, leader: u16, paused: &[u16]) -> Result<()> {
    let mut asker = connect(leader)?;
    paused.iter().try_for_each(|id| nodes.pause(*id))?;
    await_lost_quorum(leader)?;
    ensure_no_quorum(&ask(&mut asker, "INCR never"))?;
    paused.iter().try_for_each(|id| nodes.resume(*id))?;
    until("it serves again", || (ask(&mut connect(leader).ok()?, "GET never").ok()? == Reply::Nil).then_some(()))
}

/// Pauses nodes so that two are left, with a write in flight. Afterwards `x` has that write's value, or `before`.
fn refuse_while_paused(nodes: &mut Nodes, leader: u16, paused: &[u16], before: &str) -> Result<()> {
    let mut asker = connect(leader)?;
    paused.iter().try_for_each(|id| nodes.pause(*id))?;
    let mut early = connect(leader)?;
    let appended = thread::spawn(move || (ask(&mut early, "SET x appended"), Instant::now()));
    await_lost_quorum(leader)?;
    ["SET x never", "GET x", "INCR never"].iter().try_for_each(|line| ensure_no_quorum(&ask(&mut asker, line)))?;
    let refused_at = Instant::now();
    let (outcome, ended_at) = appended.join().expect("it does not panic");
    match outcome {
        Err(AskError::Refused { text, .. }) if text.starts_with("UNKNOWN") => {}
        // It may have arrived after the leader noticed.
        other => ensure_no_quorum(&other)?,
    }
    ensure!(refused_at < ended_at, "a refusal does not wait for the request timeout");

    paused.iter().try_for_each(|id| nodes.resume(*id))?;
    // The core, which is back as well, may replace the leader that had no quorum.
    until("it serves again", || set(&mut connect(leader).ok()?, "y", "healed").ok())?;
    let read = |line: &str| until("it is read", || ask(&mut connect(leader).ok()?, line).ok());
    let value = read("GET x")?;
    ensure!(["appended", before].map(|text| Reply::Bulk(text.into())).contains(&value), "read {value:?}");
    ensure!(read("GET never")? == Reply::Nil, "a refused write took effect");
    Ok(())
}

#[test]
fn quorum_reads_are_linearizable_across_a_network_partition() {
    let isolates_a_leader = |fault: &Fault| {
        matches!((fault.victim, fault.kind), (Victim::Leader(_), Kind::Isolate)) && fault.length.as_secs() >= 1
    };
    let seed = (0..).find(|seed| Round::draw(*seed, 1, 5, Selection::Network).faults.iter().any(isolates_a_leader));
    run_with(Commands::Quorum, 5, seed.unwrap(), Selection::Network, Limit::Rounds(1));
}

#[test]
#[ignore = "slow and needs root; run by `.ci/run faults`"]
fn quorum_reads_are_linearizable_through_a_minute_of_faults() {
    run_with(Commands::Quorum, 5, 33, Selection::All, Limit::Time(Duration::from_secs(60)));
}

/// A node that leads nothing sends nothing to a leader that has given it up. Without TCP keepalive its end of the connection
/// would stay open, and since it is the one that dials, the two would never reconnect.
#[test]
#[ignore = "slow and needs root; run by `.ci/run faults`"]
fn connections_to_an_isolated_node_close_at_both_ends_and_are_reopened() -> Result<()> {
    let Some((_machine, shape)) = shape(3, 1) else { return Ok(()) };
    let mut nodes = Nodes::start(shape)?;
    // The node with the smallest number dials, and leads until it is lost.
    nodes.kill(1);
    nodes.start_node(1)?;
    nodes.wait_settled()?;
    let (leader, _) = leader_and_followers(&nodes)?;
    ensure!(leader != 1, "node 1 leads again");

    isolate(&mut nodes, 1)?;
    let sees = |node: u16, other: u16| {
        let report = Nodes::status(node).ok()?;
        report.nodes.iter().find(|entry| entry.id == other).map(|entry| entry.state.clone())
    };
    until("both ends have given the connection up", || {
        [(1, 2), (1, 3), (2, 1), (3, 1)]
            .into_iter()
            .all(|(node, other)| sees(node, other).as_deref() == Some("unreachable"))
            .then_some(())
    })?;
    nodes.heal()?;
    nodes.wait_settled()?;
    Ok(())
}

#[test]
#[ignore = "slow and needs root; run by `.ci/run faults`"]
fn a_network_removes_its_own_and_abandoned_namespaces() -> Result<()> {
    let Some(_machine) = shape(3, 1) else { return Ok(()) };
    // No process can have this number.
    let abandoned = "quorate-faults-4194305-0-hub";
    let added = Command::new("ip").args(["netns", "add", abandoned]).status()?;
    ensure!(added.success(), "a namespace can be made");
    let network = Network::enter(3)?;
    let own = format!("quorate-faults-{}-", std::process::id());
    let left = namespaces()?;
    assert!(!left.iter().any(|name| name == abandoned), "{left:?}");
    assert_eq!(
        left.iter().filter(|name| name.starts_with(&own)).count(),
        4,
        "one for each node and one for clients: {left:?}"
    );
    drop(network);
    let left = namespaces()?;
    assert!(!left.iter().any(|name| name.starts_with(&own)), "{left:?}");
    Ok(())
}

fn namespaces() -> Result<Vec<String>> {
    let entries = fs::read_dir("/run/netns")?;
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

#[test]
#[ignore = "slow and needs root; run by `.ci/run faults`"]
fn an_idle_cluster_writes_nothing_and_its_traffic_is_independent_of_partitions() -> Result<()> {
    let mut heartbeats = Vec::new();
    for partitions in [4, 256] {
        let Some((_machine, shape)) = shape(3, partitions) else { return Ok(()) };
        let mut nodes = Nodes::start(shape)?;
        nodes.wait_even()?;
        // Wait for the entries that follow from startup.
        let mut before = written(&nodes)?;
        until("the core is idle", || {
            thread::sleep(Duration::from_millis(300));
            let now = written(&nodes).unwrap_or_default();
            (now == std::mem::replace(&mut before, now.clone())).then_some(())
        })?;
        nodes.network.count_sent(1, &[PEER, PEER + 1])?;
        thread::sleep(WINDOW);
        let counted = nodes.network.take_sent(1)?;
        assert_eq!(written(&nodes)?, before, "the core has written with {partitions} partitions");
        let [control, cpus] = [PEER, PEER + 1].map(|port| counted.get(&port).copied().unwrap_or(0));
        ensure!(control > 0 && cpus > 0, "heartbeats are missing: {counted:?}");
        // A CPU probes both peers at most every 50 ms, and answers both. Twice that leaves a margin.
        let expected = 2 * 2 * WINDOW.as_millis() / 50;
        ensure!(u128::from(cpus) < 2 * expected, "too many packets with {partitions} partitions: {counted:?}");
        heartbeats.push(control);
    }
    ensure!(heartbeats[1] < 2 * heartbeats[0], "{heartbeats:?} packets with 4 and with 256 partitions");
    Ok(())
}

/// Returns when each file of each node's core was written last.
fn written(nodes: &Nodes) -> Result<BTreeSet<(PathBuf, SystemTime, u64)>> {
    let mut files = BTreeSet::new();
    for id in nodes.ids() {
        for entry in fs::read_dir(nodes.core_folder(id))? {
            let entry = entry?;
            let data = entry.metadata()?;
            files.insert((entry.path(), data.modified()?, data.len()));
        }
    }
    ensure!(!files.is_empty(), "the core has no files");
    Ok(files)
}

/// How long an idle cluster's packets are counted.
const WINDOW: Duration = Duration::from_secs(2);
