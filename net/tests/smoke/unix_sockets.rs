//! Nodes and clients over Unix sockets, whose files outlive a killed node.

use quorate::client::ClientOptions;
use quorate::client::blocking::Client;

use super::daemons::{Cluster, Shape};
use super::load::Load;

#[test]
fn nodes_and_clients_use_unix_sockets_also_after_a_crash() {
    let mut cluster = Cluster::start(
        &Shape::leader_and_followers()
            .small_log()
            .patient()
            .io(&["mio", "auto", "auto"])
            .cpus(&[2, 2, 1])
            .unix_sockets(),
    );
    let options = |id: u16| {
        let address = format!("unix:{}", cluster.native_socket(id).display());
        ClientOptions { addresses: vec![address], ..cluster.client(id) }
    };
    let load = Load::start(options(1), 0);
    let mut client = Client::connect(options(2)).expect("node 2 listens there");
    client.set(b"k", b"v").expect("a write");
    assert_eq!(client.get(b"k").expect("a read"), Some(b"v".to_vec()));
    load.advance(300);

    let left_behind = cluster.native_socket(3);
    cluster.node_mut(3).kill();
    assert!(left_behind.exists(), "a killed node cannot remove it");
    load.advance(300);
    cluster.node_mut(3).start();
    cluster.wait_for_member(1, 3);
    load.advance(300);
    let written = load.stop();
    assert_eq!(written.problems, [""; 0]);
    cluster.assert_equal(&[1, 2, 3]);
    written.assert_held(&cluster, 2);
}
