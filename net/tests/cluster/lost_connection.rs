//! A node crashes with writes in flight. Their outcome is reported as unknown, never as a failure, and no acknowledged
//! write is lost.

use quorate::client::ClientOptions;

use super::daemons::{Cluster, Shape};
use super::load::Load;

#[test]
fn a_client_switches_to_another_node_when_its_own_is_killed() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers());
    let addresses = vec![cluster.native(2), cluster.native(3)];
    let load = Load::start(ClientOptions { addresses, ..cluster.client(2) }, 0);
    load.advance(3_000);
    cluster.node_mut(2).kill();
    load.advance(3_000);
    let written = load.stop();
    // At most one window of writes was in flight.
    assert!(written.problems.len() <= 64, "{} problems", written.problems.len());
    assert!(written.problems.iter().all(|problem| problem == "Unknown(ConnectionLost)"), "{:?}", written.problems);
    written.assert_held(&cluster, 3);
    cluster.assert_equal(&[1, 3]);
}
