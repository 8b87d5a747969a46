//! SIGTERM under load: the node exits with 0, and the others hold every write that it acknowledged.

use nix::sys::signal::Signal;
use quorate::client::ClientOptions;

use super::daemons::{Cluster, Shape, until};
use super::load::Load;
use super::resp::Reply;

/// A node that leads nothing has no handover, during which its clients would learn that it is stopping.
#[test]
fn busy_clients_of_a_stopping_follower_get_no_unknown_outcome() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers());
    let options = ClientOptions { addresses: vec![cluster.native(2), cluster.native(1)], ..cluster.client(2) };
    let loads: Vec<Load> = (0..4).map(|_| Load::start_forwarded(options.clone())).collect();
    loads.iter().for_each(|load| load.advance(1_000));
    cluster.node(2).signal(Signal::SIGTERM);
    assert_eq!(cluster.node_mut(2).end().code(), Some(0));
    assert!(cluster.node(2).log().contains("stopped"));
    for load in loads {
        load.advance(1_000);
        assert_eq!(load.stop().problems, [""; 0]);
    }
    cluster.assert_equal(&[1, 3]);
}

#[test]
fn a_stopping_leader_leaves_its_acknowledged_writes_with_the_others() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers());
    // The client knows only this node, so its last writes wait for this timeout.
    let options = ClientOptions { request_timeout: std::time::Duration::from_secs(2), ..cluster.client(1) };
    let load = Load::start(options, 0);
    load.advance(3_000);
    cluster.node(1).signal(Signal::SIGTERM);
    assert_eq!(cluster.node_mut(1).end().code(), Some(0));
    let written = load.stop();
    // The write quorum is two, so one of the followers has each acknowledged write.
    let last_index = written.last_index();
    let groups = [2, 3].map(|id| cluster.status(id).groups[0].clone());
    let last = groups.iter().map(|group| group.last).max().expect("two of them");
    assert!(last >= last_index, "entry {last_index} was acknowledged, and the others end at {last}");
    for (id, group) in [2, 3].into_iter().zip(&groups) {
        let mut resp = cluster.connect(id);
        written.assert_applied(&mut resp, group.applied);
        until("another node leads", || (!matches!(resp.ask(&["GET", "load:1"]), Reply::Error(_))).then_some(()));
    }
    let applied = groups.iter().map(|group| group.applied).max().expect("two of them");
    assert!(applied >= last_index, "a stopping leader sends its commit index: {groups:?}");
}

#[test]
fn a_stopping_node_answers_requests_in_flight() {
    // The handover of a stopping leader waits one lease for the write in flight.
    let mut cluster = Cluster::start(&Shape::leader_and_followers().fixed_lease("500 ms"));
    let mut resp = cluster.connect(1);
    // Both followers are paused, so the request is in flight when the signal arrives.
    (2..=3).for_each(|id| cluster.node(id).pause());
    resp.send(&["SET", "k", "in flight"]);
    until("it is appended", || {
        let group = &cluster.status(1).groups[0];
        (group.last > group.commit).then_some(())
    });
    cluster.node(1).signal(Signal::SIGTERM);
    until("it is stopping", || cluster.node(1).log().contains("stopping").then_some(()));
    (2..=3).for_each(|id| cluster.node(id).resume());
    assert_eq!(resp.receive(), Reply::ok(), "it was confirmed while the node was stopping");
    assert!(resp.is_closed());
    assert_eq!(cluster.node_mut(1).end().code(), Some(0));
    for id in [2, 3] {
        until("the write is applied", || {
            let reply = cluster.connect(id).ask(&["CACHE.PEEK", "k"]);
            (reply == Reply::bulk("in flight")).then_some(())
        });
    }
}
