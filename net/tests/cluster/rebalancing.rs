//! Leaders and replicas move, by themselves or by `quorate partition`, and clients see no error.

pub(crate) mod cutovers;

use std::sync::atomic::{AtomicBool, Ordering};

use quorate_engine::slots::{SLOT_COUNT, slot_of};
use serde_json::Value;

use super::daemons::{Cluster, Shape, until};
use super::load::Load;
use super::operator::{cli, retry_cli};
use super::redis_tools::info;
use super::resp::{Reply, Resp};

const GROUPS: usize = 8;

fn three_and(joiners: u16) -> Shape {
    Shape::three().partitions(8).core(&[1, 2, 3]).joiners(joiners)
}

/// For a test that allows no error while leaders move. A handover gives open requests one read lease to finish,
/// and on a busy machine the default is too short for that.
pub(crate) fn with_long_handovers(shape: Shape) -> Shape {
    shape.fixed_lease("500 ms")
}

fn report(cluster: &Cluster, what: &str) -> Value {
    match cluster.connect(1).ask(&["PARTITION", what, "JSON"]) {
        Reply::Bulk(json) => serde_json::from_slice(&json).expect("JSON"),
        other => panic!("{other:?}"),
    }
}

pub(crate) fn rows(cluster: &Cluster, what: &str) -> Vec<Value> {
    serde_json::from_value(report(cluster, what)).expect("a list")
}

fn succeed(cluster: &Cluster, command: &str) -> String {
    let (code, text) = cli(cluster, 1, command);
    assert_eq!(code, 0, "{command}: {text}");
    text
}

/// Waits until nodes 1 to `nodes` hold everything, with counts within one.
fn wait_until_even(cluster: &Cluster, nodes: usize) {
    until(&format!("{nodes} nodes are balanced"), || {
        let groups = rows(cluster, "MAP");
        let is_even = |per_group: usize, of: Vec<&Value>| {
            let counts = (1..).take(nodes).map(|node| of.iter().filter(|other| ***other == node).count());
            let is_within_one = counts.clone().max() <= counts.clone().min().map(|least| least + 1);
            is_within_one && [of.len(), counts.sum()] == [GROUPS * per_group; 2]
        };
        let members = groups.iter().flat_map(|group| group["members"].as_array().expect("a list")).collect();
        (is_even(1, groups.iter().map(|group| &group["leader"]).collect()) && is_even(3, members)).then_some(())
    });
    succeed(cluster, "partition plan --wait");
}

/// Ends the clients of a test, even if that fails.
pub(crate) struct Stop<'a>(pub(crate) &'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs `change` while a connection to `node` pipelines increments and reads; every reply must be the next number.
fn under_pipelines(cluster: &mut Cluster, node: u16, change: impl FnOnce(&mut Cluster)) {
    let (mut resp, is_over) = (cluster.connect(node), AtomicBool::new(false));
    let keys: Vec<String> = (0..32).map(|key| format!("counter:{node}:{key}")).collect();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for count in (0..).step_by(2).take_while(|count| *count == 0 || !is_over.load(Ordering::Relaxed)) {
                let requests = keys.iter().flat_map(|key| ["INCR", "INCR", "GET"].map(|name| vec![name, key]));
                let expected = [Reply::Int(count + 1), Reply::Int(count + 2), Reply::bulk((count + 2).to_string())];
                resp.pipeline(requests).chunks(3).for_each(|replies| assert_eq!(replies, expected));
            }
        });
        let _stop = Stop(&is_over);
        change(cluster);
    });
}

#[test]
fn a_cluster_grows_to_five_nodes_and_shrinks_again_under_load() {
    let mut cluster = Cluster::start(&with_long_handovers(three_and(2)));
    let load = Load::start(cluster.client(2), 100);
    under_pipelines(&mut cluster, 1, |cluster| {
        // However far apart the two nodes start, they share one plan.
        succeed(cluster, "partition pause");
        (4..=5).for_each(|node| cluster.node_mut(node).start_with(&[]));
        until("both have joined", || (report(cluster, "PLAN")["planned_count"] == 9).then_some(()));
        succeed(cluster, "partition resume");
        wait_until_even(cluster, 5);
        let decisions = rows(cluster, "EXPLAIN");
        let moved = |what: &str| decisions.iter().filter(|decision| decision[what].is_number()).count();
        assert_eq!((moved("leader_to"), moved("replica_to")), (2, 9), "{decisions:?}");
        (4..=5).for_each(|node| drop(succeed(cluster, &format!("drain {node} --wait"))));
        wait_until_even(cluster, 3);
    });
    let written = load.stop();
    assert_eq!(written.problems, [""; 0]);
    written.assert_held(&cluster, 4);
    cluster.assert_equal(&[1, 2, 3]);
    until("the drained nodes have freed their replicas", || {
        let cpus = rows(&cluster, "LOAD");
        (cpus.iter().filter(|cpu| cpu["node"].as_u64() > Some(3) && cpu["used_bytes"] == 0).count() == 2).then_some(())
    });
}

#[test]
fn coherent_and_quorum_requests_see_no_error_while_the_leader_moves() {
    let shape = with_long_handovers(Shape::leader_and_followers()).core(&[1, 2, 3]).set("balance", "auto", false);
    let cluster = Cluster::start(&shape.patient());
    let is_over = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        for node in 1..=3 {
            let (mut resp, key) = (cluster.connect(node), format!("key{node}"));
            assert_eq!(resp.ask(&["READONLY"]), Reply::ok());
            scope.spawn(move || {
                for count in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)).map(|count: u64| count.to_string())
                {
                    assert_eq!(resp.ask(&["SET", &key, &count]), Reply::ok());
                    assert_eq!(resp.ask(&["GET", &key]), Reply::bulk(count.clone()));
                    for request in [&["QUORUM.SET", &key, &count, "W", "ALL"][..], &["QUORUM.GET", &key, "R", "ALL"]] {
                        let reply = resp.ask(request);
                        assert!(!matches!(reply, Reply::Error(_)), "{request:?}: {reply:?}");
                    }
                }
            });
        }
        let _stop = Stop(is_over);
        for leader in [2, 3, 1, 3] {
            retry_cli(&cluster, 1, &format!("partition move 0 --leader {leader} --wait"));
        }
    });
}

#[test]
fn a_restarted_node_gets_its_share_of_the_leaders_back() {
    let mut cluster = Cluster::start(&three_and(0));
    cluster.node_mut(3).kill();
    until("it leads nothing", || cluster.try_status(1)?.groups.iter().all(|group| group.leader != 3).then_some(()));
    cluster.node_mut(3).start();
    until("a move", || cli(&cluster, 1, "partition explain").1.contains("rebalance cause=placement").then_some(()));
    until("a move to node 3", || rows(&cluster, "EXPLAIN").iter().any(|it| it["leader_to"] == 3).then_some(()));
    wait_until_even(&cluster, 3);
}

#[test]
fn leaders_move_to_the_node_of_their_clients() {
    let mut cluster = Cluster::start(&with_long_handovers(three_and(0)).partitions(4).follow_clients());
    under_pipelines(&mut cluster, 2, |cluster| {
        until("node 2 leads all", || rows(cluster, "MAP").iter().all(|group| group["leader"] == 2).then_some(()));
    });
    until("the moves are explained", || {
        let is_it = |it: &Value| it["cause"] == "clients" && it["reason"].to_string().contains("enter at node 2");
        rows(&cluster, "EXPLAIN").iter().any(is_it).then_some(())
    });
}

#[test]
fn an_operator_moves_leaders_and_replicas_under_load() {
    let mut cluster = Cluster::start(&with_long_handovers(three_and(1)).set("balance", "auto", false));
    cluster.node_mut(4).start_with(&[]);
    until("every node has reported", || (rows(&cluster, "LOAD").len() == 4).then_some(()));
    retry_cli(&cluster, 1, "partition move 0 --from 1 --to 4 --wait");
    under_pipelines(&mut cluster, 2, |cluster| {
        under_pipelines(cluster, 4, |cluster| {
            for (from, to) in [(4, 1), (1, 4)] {
                succeed(cluster, &format!("partition move 0 --from {from} --to {to} --wait"));
                for (group, leader) in [(0, 2), (1, 3), (0, to), (1, 1)] {
                    succeed(cluster, &format!("partition move {group} --leader {leader} --wait"));
                }
            }
        });
    });
    assert!(succeed(&cluster, "partition plan").ends_with("pinned groups: 0,1\n"));
    succeed(&cluster, "partition move 1 --auto");
    assert_eq!(report(&cluster, "PLAN")["pinned"], serde_json::json!([0]));
    let mut resp = cluster.connect(3);
    resp.ask(&["HELLO", "3"]);
    let of = resp.ask(&["PARTITION", "OF", "foo"]);
    assert_eq!((of.number("slot"), of.number("group")), (12_182, 5));
}

#[test]
fn a_bad_move_is_refused_with_its_reason_and_changes_nothing() {
    let cluster = Cluster::start(&three_and(0));
    let (mut resp, before) = (cluster.connect(2), report(&cluster, "MAP"));
    for (order, reason) in [
        ("8 LEADER 1", "ERR there is no such group"),
        ("0 LEADER 9", "ERR node 9 does not belong"),
        ("0 LEADER one", "ERR invalid node id"),
        ("0 FROM 1 TO 2", "ERR node 2 already holds"),
        ("0 FROM 1", "ERR syntax error"),
    ] {
        let reply = resp.ask(&["PARTITION", "MOVE"].into_iter().chain(order.split(' ')).collect::<Vec<_>>());
        assert!(reply.error().starts_with(reason), "{order}: {reply:?}");
    }
    assert_eq!((report(&cluster, "MAP"), rows(&cluster, "EXPLAIN")), (before, vec![]));
}

#[test]
fn a_hot_key_is_reported() {
    let cluster = Cluster::start(&three_and(0).set("balance", "capacity", 1));
    let mut resp = cluster.connect(1);
    until("the key is reported", || {
        (0..20).for_each(|_| drop(resp.pipeline((0..500).map(|_| vec!["INCR", "score"]))));
        let is_it =
            |decision: &Value| decision["cause"] == "popular_key" && decision["reason"].to_string().contains("score");
        rows(&cluster, "EXPLAIN").iter().any(is_it).then_some(())
    });
    assert!(succeed(&cluster, "partition load").starts_with("NODE  CPU  BUSY"));
}

#[test]
fn followers_answer_the_reads_of_a_hot_key_and_miss_no_write() {
    let cluster = Cluster::start(&Shape::leader_and_followers());
    let (mut leader, mut count) = (cluster.connect(1), 0);
    for node in [2, 3] {
        let mut readers: Vec<Resp> = (0..40).map(|_| cluster.connect(node)).collect();
        readers.iter_mut().for_each(|reader| drop(reader.ask(&["PING"])));
        until("the leader answers few of the reads", || {
            count += 1;
            assert_eq!(leader.ask(&["INCR", "score"]), Reply::Int(count));
            leader.ask(&["CONFIG", "RESETSTAT"]);
            // So they arrive together, as those of a hot key do.
            cluster.node(node).pause();
            readers.iter_mut().for_each(|reader| reader.send(&["GET", "score"]));
            cluster.node(node).resume();
            readers.iter_mut().for_each(|reader| assert_eq!(reader.receive(), Reply::bulk(count.to_string())));
            (info(&mut leader, "quorate_engine_replies").parse::<u32>().unwrap() <= 4).then_some(())
        });
    }
}

#[test]
fn a_client_that_computes_the_location_of_a_key_is_never_redirected_or_forwarded() {
    let cluster = Cluster::start(&three_and(0).set("balance", "auto", false));
    let keys: Vec<String> = (0..10_000).map(|number| format!("account:{number}")).collect();
    let mut leaders = vec![0; SLOT_COUNT.into()];
    for group in rows(&cluster, "MAP") {
        let [first, last]: [usize; 2] = serde_json::from_value(group["slots"].clone()).unwrap();
        leaders[first..=last].fill(serde_json::from_value(group["leader"].clone()).unwrap());
    }
    for node in 1..=3 {
        let mut resp = Resp::connect(&cluster.resp_of_cpu(node, 0));
        let own: Vec<&String> =
            keys.iter().filter(|key| leaders[usize::from(slot_of(key.as_bytes()).0)] == node).collect();
        resp.ask(&["CONFIG", "RESETSTAT"]);
        for batch in own.chunks(500) {
            assert_eq!(resp.pipeline(batch.iter().map(|key| vec!["SET", key, "1"])), vec![Reply::ok(); batch.len()]);
        }
        assert_eq!(info(&mut resp, "quorate_engine_replies"), own.len().to_string());
    }
}
