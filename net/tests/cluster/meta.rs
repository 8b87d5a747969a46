//! `CLIENT META`: replies carry their position in the group's log, at any node.

use super::daemons::{Cluster, Shape, until};
use super::operator::accept_loss;
use super::resp::{Reply, Resp};
use super::stopping::start;

/// The log position of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Position {
    group: i64,
    epoch: i64,
    index: i64,
    loss_gen: i64,
}

/// Separates a reply from its attribute.
fn split(reply: Reply) -> (Option<Position>, Reply) {
    match reply {
        Reply::Attributed(pairs, reply) => {
            assert_eq!(pairs.len(), 4, "{pairs:?}");
            let pairs = Reply::Map(pairs);
            let number = |name| pairs.number(name);
            let [group, epoch, index, loss_gen] = ["group", "epoch", "index", "loss_gen"].map(number);
            (Some(Position { group, epoch, index, loss_gen }), *reply)
        }
        reply => (None, reply),
    }
}

fn position_of(resp: &mut Resp, request: &[&str]) -> Position {
    let (position, reply) = split(resp.ask(request));
    position.unwrap_or_else(|| panic!("{request:?} was answered {reply:?} without a position"))
}

/// Connects with `CLIENT META ON`.
fn connect_with_meta(address: &str) -> Resp {
    let mut resp = Resp::connect(address);
    resp.ask(&["HELLO", "3"]);
    assert_eq!(resp.ask(&["CLIENT", "META", "ON"]), Reply::ok());
    resp
}

#[test]
fn replies_and_invalidations_carry_their_log_position() {
    let cluster = Cluster::start(&Shape::three().small_log().cpus(&[2, 2, 2]).partitions(6));
    positions_rise_at_every_port(&cluster);
    an_invalidation_names_the_entry_that_caused_it(&cluster);
}

fn positions_rise_at_every_port(cluster: &Cluster) {
    let mut last = std::collections::BTreeMap::new();
    for id in 1..=3 {
        for cpu in 0..2 {
            let mut resp = connect_with_meta(&cluster.resp_of_cpu(id, cpu));
            for key in 0..24 {
                let key = format!("key:{key}");
                let wrote = position_of(&mut resp, &["SET", &key, "v"]);
                let before = last.insert(wrote.group, wrote.index).unwrap_or(0);
                assert!(wrote.index > before, "{wrote:?} behind {before}");
                let read = position_of(&mut resp, &["GET", &key]);
                assert!(read.group == wrote.group && read.index >= wrote.index, "{read:?} after {wrote:?}");
            }
        }
    }
    assert_eq!(last.len(), 6, "all groups were asked");

    let mut resp = connect_with_meta(&cluster.resp(1));
    resp.ask(&["SUBSCRIBE", "channel"]);
    // Each reply follows the setting at the time of its request.
    let requests: [&[&str]; 8] = [
        &["SET", "key:1", "v"],
        &["PUBLISH", "channel", "x"],
        &["HSET", "key:1", "f", "v"],
        &["MGET", "key:1", "key:2", "key:3", "key:4", "key:5", "key:6", "key:7", "key:8"],
        &["MGET", "{key:1}", "{key:1}2"],
        &["PING"],
        &["CLIENT", "META", "OFF"],
        &["GET", "key:1"],
    ];
    requests.iter().for_each(|request| resp.send(request));
    let mut replies = Vec::new();
    let mut pushed = 0;
    while replies.len() < requests.len() {
        match split(resp.receive()) {
            (None, Reply::Push(_)) => pushed += 1,
            reply => replies.push(reply),
        }
    }
    while pushed == 0 {
        assert!(matches!(resp.receive(), Reply::Push(_)), "expected the message");
        pushed += 1;
    }
    let has_position: Vec<bool> = replies.iter().map(|(position, _)| position.is_some()).collect();
    assert_eq!(has_position, [true, false, true, false, true, false, false, false], "{replies:?}");
    assert!(replies[2].1.is_error("WRONGTYPE"), "an error at apply has a position too");
    assert_eq!(replies[7].1, Reply::bulk("v"));
}

#[test]
fn the_epoch_grows_at_a_failover() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().small_log());
    let before = position_of(&mut connect_with_meta(&cluster.resp(2)), &["SET", "k", "v"]);
    cluster.node_mut(1).kill();
    let mut resp = connect_with_meta(&cluster.resp(2));
    let after = until("a new leader serves", || split(resp.ask(&["SET", "k", "w"])).0);
    assert!(after.epoch > before.epoch && after.index > before.index, "{after:?} after {before:?}");
    assert_eq!(after.loss_gen, before.loss_gen);
    let read = position_of(&mut resp, &["GET", "k"]);
    assert!(read.epoch == after.epoch && read.index >= after.index, "{read:?}");
}

#[test]
fn the_loss_generation_grows_when_a_loss_is_accepted() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().in_memory().small_log().suspicion("2 s"));
    let before = position_of(&mut connect_with_meta(&cluster.resp(3)), &["SET", "k", "v"]);
    assert_eq!(before.loss_gen, 0);
    cluster.assert_equal(&[1, 2, 3]);
    cluster.kill_together(&[1, 2]);
    start(&mut cluster, &[1, 2]);
    accept_loss(&cluster);
    for id in 1..=3 {
        let mut resp = connect_with_meta(&cluster.resp(id));
        let after = until("it is led again", || split(resp.ask(&["GET", "k"])).0);
        assert_eq!(after.loss_gen, 1, "through node {id}");
    }
}

fn an_invalidation_names_the_entry_that_caused_it(cluster: &Cluster) {
    let (mut writer, mut tracker) = (connect_with_meta(&cluster.resp(2)), connect_with_meta(&cluster.resp(1)));
    assert_eq!(tracker.ask(&["CLIENT", "TRACKING", "ON"]), Reply::ok());
    for key in 0..12 {
        let key = format!("tracked:{key}");
        // Until its node hears from the leader, invalidations are immediate and name no entry.
        until("the invalidation names the entry", || {
            position_of(&mut tracker, &["GET", &key]);
            let wrote = position_of(&mut writer, &["SET", &key, "2"]);
            let (position, push) = split(tracker.receive());
            assert_eq!(push, Reply::Push(vec![Reply::bulk("invalidate"), Reply::Array(vec![Reply::bulk(&key)])]));
            (position? == wrote).then_some(())
        });
    }
}
