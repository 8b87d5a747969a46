//! The consistent core: what works without it, and how it treats slow or lost disks and duplicate node ids.

use std::fs;
use std::path::PathBuf;

use super::admin::wait_until_ready;
use super::daemons::{Cluster, Shape, until};
use super::leases::text;
use super::load::Load;
use super::membership::verb;
use super::operator::{wait_for_log, wait_for_reply};
use super::resp::Reply;

/// Two of the three core nodes hold no data.
#[test]
fn requests_need_no_core_but_a_failover_does() {
    let five =
        Shape::leader_and_followers().cpus(&[1; 5]).io(&["auto"; 5]).set("cluster", "replicas", 3).core(&[3, 4, 5]);
    let mut cluster = Cluster::start(&five.suspicion("1 s"));
    let load = Load::start(cluster.client(2), 0);
    load.advance(1_000);
    cluster.node_mut(4).kill();
    // Two core nodes are a majority, so a restarted node is registered again.
    cluster.node_mut(3).kill();
    // Only this node gets a request that must time out.
    cluster.node_mut(3).start_with(&["--set", "limits.request_timeout=2 s"]);
    cluster.wait_for_member(1, 3);
    cluster.node_mut(5).kill();
    load.advance(2_000);
    let written = load.stop();
    assert_eq!(written.problems, [""; 0], "no request needs the core");
    let mut resp = cluster.connect(3);
    assert_eq!(cluster.connect(2).ask(&["GET", "load:1"]), resp.ask(&["GET", "load:1"]));

    let is_suspended = |cluster: &Cluster| core_verb(cluster, &["status"], 3).1.contains("failover is suspended");
    until("node 3 reports that failover is suspended", || is_suspended(&cluster).then_some(()));

    cluster.node_mut(1).kill();
    let reply = resp.ask(&["SET", "k", "v"]);
    assert!(reply.is_error("UNAVAILABLE") || reply.is_error("UNKNOWN"), "the core has no majority: {reply:?}");
    cluster.node_mut(5).start();
    until("the core has a majority", || (!is_suspended(&cluster)).then_some(()));
    until("another node leads", || (cluster.connect(2).ask(&["SET", "k", "v"]) == Reply::ok()).then_some(()));
    written.assert_held(&cluster, 2);
    cluster.assert_equal(&[2, 3]);
}

/// Starts three nodes, whose syncs take so many milliseconds while the returned file exists. Returns `None` without a C compiler.
pub(super) fn start_with_slow_syncs(shape: &Shape, syncs_ms: [u32; 3]) -> Option<(Cluster, PathBuf)> {
    let mut compiler = crate::needs::program("cc")?;
    let mut cluster = Cluster::launch(shape, &[false; 3]);
    let [source, library, switch] = ["slow_sync.c", "slow_sync.so", "slow"].map(|name| cluster.folder().join(name));
    fs::write(&source, include_str!("consistent_core/slow_sync.c")).expect("a temporary file");
    let compiled = compiler.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source).status();
    assert!(compiled.expect("the compiler runs").success());
    for (id, sync_ms) in (1..=3).zip(syncs_ms) {
        cluster.node_mut(id).environment = vec![
            ("LD_PRELOAD", library.display().to_string()),
            ("SLOW_SYNC_FILE", switch.display().to_string()),
            ("SLOW_SYNC_MS", sync_ms.to_string()),
        ];
        cluster.node_mut(id).start();
    }
    (1..=3).for_each(|id| wait_until_ready(&cluster, id));
    Some((cluster, switch))
}

#[test]
fn slow_disks_are_reported_and_do_not_prevent_a_failover() {
    let shape = Shape::leader_and_followers().in_memory().small_log().suspicion("1 s");
    let Some((mut cluster, switch)) = start_with_slow_syncs(&shape, [100; 3]) else { return };
    let mut resp = cluster.connect(2);
    wait_for_reply(&mut resp, "SET before 1", &Reply::ok());

    fs::write(&switch, "").unwrap();
    cluster.node_mut(1).kill();
    until("another node leads", || (cluster.connect(2).ask(&["SET", "after", "1"]) == Reply::ok()).then_some(()));
    wait_for_reply(&mut resp, "GET before", &Reply::bulk("1"));
    let mut is_reported = || {
        let _ = resp.ask(&["CORE.SET", "k", "v"]);
        verb(&cluster, &["status"], 2).1.contains("slow disk")
    };
    until("status names a slow disk", || is_reported().then_some(()));
    fs::remove_file(&switch).unwrap();
    until("the disks are fast again", || (!is_reported()).then_some(()));
}

#[test]
fn a_core_node_that_lost_its_disk_creates_no_cluster_and_does_not_vote() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().set_text("limits", "request_timeout", "2 s"));
    let mut resp = cluster.connect(1);
    wait_for_reply(&mut resp, "SET k 0", &Reply::ok());
    cluster.node_mut(2).kill();
    cluster.node(2).lose_disk();
    cluster.node_mut(2).start_with(&["--create"]);
    assert_eq!(cluster.node_mut(2).end().code(), Some(1));
    assert!(cluster.node(2).log().contains("the cluster already exists"));
    wait_for_reply(&mut resp, "SET k 1", &Reply::ok());
    // Without the flag it holds data, and waits to be replaced in the core.
    cluster.node_mut(2).start_with(&[]);
    cluster.wait_for_member(1, 2);
    until("it has the data", || (cluster.connect(2).ask(&["CACHE.PEEK", "k"]) == Reply::bulk("1")).then_some(()));
    wait_for_log(&cluster, 2, "`quorate core replace 2 --connect HOST:PORT`");
    // Only node 3 can vote now.
    cluster.node_mut(1).kill();
    let mut resp = cluster.connect(2);
    let reply = resp.ask(&["SET", "k", "2"]);
    assert!(reply.is_error("UNAVAILABLE") || reply.is_error("UNKNOWN"), "the core has no majority: {reply:?}");
    let (_, output) = verb(&cluster, &["status"], 2);
    assert!(output.contains("node 2: does not vote in the consistent core, as it has lost its disk"), "{output}");
    cluster.node_mut(1).start();
    until("another node leads", || (cluster.connect(2).ask(&["SET", "k", "2"]) == Reply::ok()).then_some(()));
}

#[test]
fn a_core_node_that_lost_its_disk_votes_again_once_replaced() {
    // The new voters hold an election, whose rounds grow with the suspicion time.
    let mut cluster = Cluster::start(&Shape::leader_and_followers().suspicion("4 s"));
    cluster.node_mut(2).kill();
    cluster.node(2).lose_disk();
    let refused = cluster.connect(1).ask(&["CORE", "REPLACE", "2"]);
    assert!(refused.error().starts_with("ERR node 2 has no new core store"), "{refused:?}");
    cluster.node_mut(2).start_with(&[]);
    cluster.wait_for_member(1, 2);
    assert!(core_info(&cluster, 2).contains("core_part:joining"));
    let load = Load::start(cluster.client(1), 0);
    load.advance(1_000);
    let ended = core_verb(&cluster, &["replace", "2"], 3);
    assert_eq!((ended.0, &*ended.1), (0, "node 2 votes again, with its new store\n"));
    until("it votes", || core_info(&cluster, 2).contains("core_part:voting\r\ncore_era:2").then_some(()));
    load.advance(1_000);
    let written = load.stop();
    assert_eq!(written.problems, [""; 0], "no write fails");
    // With one other node it is a majority.
    cluster.node_mut(1).kill();
    let mut resp = cluster.connect(2);
    until("another node leads", || (resp.ask(&["SET", "k", "2"]) == Reply::ok()).then_some(()));
    cluster.node_mut(1).start();
    wait_for_all(&cluster);
    // It remains a voter after a restart.
    cluster.node_mut(2).kill();
    cluster.node_mut(2).start_with(&[]);
    wait_for_all(&cluster);
    until("it still votes", || core_info(&cluster, 2).contains("core_part:voting\r\ncore_era:2").then_some(()));
    written.assert_held(&cluster, 3);
    cluster.assert_equal(&[1, 2, 3]);
}

/// Waits until the only group has a leader and three up-to-date members.
fn wait_for_all(cluster: &Cluster) {
    until("all nodes are members", || {
        let reports: Vec<_> = [1, 2, 3].into_iter().filter_map(|id| cluster.try_status(id)).collect();
        let mut groups = reports.iter().filter_map(|report| report.groups.first());
        let is_whole = groups.any(|group| {
            let others = [&group.learners, &group.lost, &group.catching_up];
            group.state == "serving" && group.members.len() == 3 && others.iter().all(|nodes| nodes.is_empty())
        });
        (reports.len() == 3 && is_whole).then_some(())
    });
}

/// Returns the state of each node in a reply to `CORE STATUS`.
fn states(status: &Reply) -> Vec<String> {
    let Some(Reply::Array(nodes)) = status.field("nodes") else { panic!("{status:?}") };
    nodes.iter().map(|node| text(node.field("state").expect("each node has a state"))).collect()
}

#[test]
fn every_node_reports_the_status_of_the_core() {
    let four = Shape::three().cpus(&[1; 4]).io(&["auto"; 4]).set("cluster", "replicas", 3).core(&[1, 2, 3]);
    let mut cluster = Cluster::start(&four.partitions(8));
    let mut voter = cluster.connect(1);
    voter.ask(&["HELLO", "3"]);
    let leader = until("a core node leads, and all nodes are up", || {
        let status = voter.ask(&["CORE", "STATUS"]);
        let is_up = states(&status).iter().all(|state| state == "up");
        assert_eq!((status.number("era"), status.number("groups"), status.number("loss_gen")), (1, 8, 0));
        assert_eq!(status.field("part"), Some(&Reply::bulk("voting")));
        matches!(status.field("leader"), Some(Reply::Int(1..=3))).then(|| status.number("leader")).filter(|_| is_up)
    });
    let mut non_voter = cluster.connect(4);
    non_voter.ask(&["HELLO", "3"]);
    let reported = until("a node that does not vote reports the same", || {
        let status = non_voter.ask(&["CORE", "STATUS"]);
        states(&status).iter().all(|state| state == "up").then_some(status)
    });
    assert_eq!((reported.field("part"), reported.field("era")), (Some(&Reply::bulk("none")), Some(&Reply::Nil)));
    assert_eq!(reported.field("leader"), Some(&Reply::Nil), "only voters know the leader");
    let core: Vec<Reply> = (1..=3).map(Reply::Int).collect();
    assert_eq!(reported.field("core_nodes"), Some(&Reply::Array(core)));
    assert!(voter.ask(&["CORE", "STATUS", "XML"]).is_error("ERR"));

    // Kill a follower of the core, so that no election delays the report.
    let victim = if leader == 3 { 2 } else { 3 };
    cluster.node_mut(victim).kill();
    for resp in [&mut voter, &mut non_voter] {
        until("it is down", || {
            let states = states(&resp.ask(&["CORE", "STATUS"]));
            (states[usize::from(victim) - 1] == "down").then_some(())
        });
    }
    let (exit, output) = core_verb(&cluster, &["status"], 4);
    assert_eq!(exit, 0, "{output}");
    assert!(output.starts_with("node 4 does not belong to the consistent core\n"), "{output}");
    assert!(
        output.lines().any(|line| line.starts_with(&format!("node {victim}.")) && line.ends_with("down")),
        "{output}"
    );
    let (_, json) = core_verb(&cluster, &["status", "--json"], 1);
    let json: serde_json::Value = serde_json::from_str(&json).expect("one object");
    assert_eq!((&json["part"], &json["era"]), (&"voting".into(), &1.into()));
    assert_eq!(json["nodes"].as_array().map(Vec::len), Some(4));
}

pub(super) fn core_info(cluster: &Cluster, node: u16) -> String {
    text(&cluster.connect(node).ask(&["INFO", "core"]))
}

/// Runs `quorate core` against one node, and returns its exit code and output.
pub(super) fn core_verb(cluster: &Cluster, arguments: &[&str], node: u16) -> (i32, String) {
    verb(cluster, &[&["core"], arguments].concat(), node)
}

#[test]
fn a_majority_with_lost_disks_creates_no_new_core() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().set_text("limits", "request_timeout", "2 s"));
    wait_for_reply(&mut cluster.connect(1), "SET k 1", &Reply::ok());
    cluster.assert_equal(&[1, 2, 3]);
    for id in [2, 3] {
        cluster.node_mut(id).kill();
        cluster.node(id).lose_disk();
    }
    (2..=3).for_each(|id| cluster.node_mut(id).start_with(&["--create"]));
    (2..=3).for_each(|id| assert_eq!(cluster.node_mut(id).end().code(), Some(1)));
    (2..=3).for_each(|id| cluster.node_mut(id).start_with(&[]));
    assert_eq!(cluster.connect(1).ask(&["CACHE.PEEK", "k"]), Reply::bulk("1"));
    for id in [1, 2, 3] {
        let reply = cluster.connect(id).ask(&["SET", "k", "2"]);
        assert!(reply.is_error("NOQUORUM") || reply.is_error("UNAVAILABLE"), "at node {id}: {reply:?}");
    }
    until("node 1 logs the remedy", || {
        cluster.node(1).log().contains("a majority of core nodes lost their disks").then_some(())
    });
}

#[test]
fn nodes_that_all_lost_their_disks_form_no_cluster_without_create() {
    let mut cluster = Cluster::start(&Shape::three().set_text("limits", "request_timeout", "2 s"));
    for id in [1, 2, 3] {
        cluster.node_mut(id).kill();
        cluster.node(id).lose_disk();
        cluster.node_mut(id).start_with(&[]);
    }
    for id in [1, 2, 3] {
        let reply = cluster.connect(id).ask(&["SET", "k", "2"]);
        assert!(reply.is_error("UNAVAILABLE"), "at node {id}: {reply:?}");
    }
}

/// Prepares a second node 1 of the cluster, with its own ports and disk.
fn with_a_second_node_1(cluster: &Cluster) -> Cluster {
    let elsewhere = Cluster::launch(&Shape::three(), &[false; 3]);
    let path = elsewhere.folder().join("node-1.toml");
    let mut config = fs::read_to_string(&path).expect("it was written");
    config = config.replace(&format!("\"{}\"", elsewhere.name()), &format!("\"{}\"", cluster.name()));
    for node in [2, 3] {
        config = config.replace(&elsewhere.control(node), &cluster.control(node));
    }
    fs::write(&path, config).expect("a temporary file");
    elsewhere
}

#[test]
fn a_second_process_with_the_id_of_a_running_node_is_not_admitted() {
    let cluster = Cluster::start(&Shape::three());
    let load = Load::start(cluster.client(2), 0);
    let [mut creating, mut waiting] = [(); 2].map(|()| with_a_second_node_1(&cluster));
    load.advance(1_000);
    creating.node_mut(1).start_with(&["--create"]);
    assert_eq!(creating.node_mut(1).end().code(), Some(1));
    // Without the flag it looks like a node that lost its disk, and waits for the first process to end.
    waiting.node_mut(1).start_with(&[]);
    until("it logs the conflict", || waiting.node(1).log().contains("another process with this node.id").then_some(()));
    load.advance(5_000);
    load.assert_undisturbed(&cluster, &[1, 2, 3]);
    assert!(!waiting.node(1).log().contains("registered with the consistent core"));
}
