//! Nodes that all come back at new peer addresses find each other through `--join`.

use super::daemons::{Cluster, Shape, until};
use super::identity::identity;
use super::joining::grown;
use super::operator::wait_for_reply;
use super::resp::Reply;
use super::stopping::terminate;

fn shape(count: u16) -> Shape {
    Shape::joining(count).partitions(4).suspicion("1 s").set_text("cluster", "id", "namesake")
}

/// Returns the peer address of a node at another loopback address.
fn moved(cluster: &Cluster, node: u16, host: u8) -> String {
    cluster.control(node).replace("127.0.0.1", &format!("127.0.0.{host}"))
}

fn start_at(cluster: &mut Cluster, node: u16, address: &str, seeds: &[String]) {
    let join = seeds.iter().flat_map(|seed| ["--join", seed.as_str()]);
    cluster.node_mut(node).start_with(&["--peer-listen", address].into_iter().chain(join).collect::<Vec<_>>());
}

/// Checks some of the keys of [`grown`], and writes, at each node.
fn assert_serves(cluster: &Cluster) {
    for node in 1..=3 {
        let mut client = cluster.connect(node);
        for key in 0..20 {
            wait_for_reply(&mut client, &format!("GET {key}"), &Reply::bulk("kept"));
            wait_for_reply(&mut client, &format!("SET new{key} 1"), &Reply::ok());
        }
    }
}

#[test]
fn nodes_that_have_all_moved_find_each_other_and_not_the_namesake_in_their_lists() {
    let shape = shape(3).set_text("cluster", "secret", "the-secret-of-both-clusters");
    let (mut cluster, other) = (grown(&shape), grown(&shape));
    let (own, foreign) = (identity(&cluster, 1), identity(&other, 1));
    terminate(&mut cluster, &[1, 2, 3]);
    // Node 1 has no list, and comes last.
    let seeds = [other.control(1), other.control(2), other.control(3), moved(&cluster, 1, 2)];
    for (node, seeds) in [(2, &seeds[..]), (3, &seeds[..]), (1, &[][..])] {
        let address = moved(&cluster, node, 2);
        start_at(&mut cluster, node, &address, seeds);
        cluster.connect(node);
    }
    assert_serves(&cluster);
    assert_eq!([1, 2, 3].map(|node| identity(&cluster, node)), [own.as_str(); 3]);
    assert_eq!(other.connect(1).ask(&["EXISTS", "new0"]), Reply::Int(0));
    assert_eq!(identity(&other, 1), foreign);
    for node in 1..=3 {
        assert!(!other.node(node).log().contains("of this name (identity"), "no link was dialled to it");
    }
}

#[test]
fn nodes_with_a_common_list_can_take_each_others_addresses() {
    let mut cluster = grown(&shape(3));
    terminate(&mut cluster, &[1, 2, 3]);
    let seeds = [moved(&cluster, 1, 2), cluster.control(3), cluster.control(2)];
    for (node, address) in (1..).zip(&seeds) {
        start_at(&mut cluster, node, address, &seeds);
    }
    assert_serves(&cluster);
}

#[test]
fn voters_that_have_moved_meet_at_a_member_that_does_not_vote() {
    let mut cluster = grown(&shape(4));
    cluster.node_mut(4).start_with(&[]);
    let decides = |cluster: &Cluster| {
        let mut client = cluster.connect(4);
        until("the core decides", || matches!(client.ask(&["CORE.SET", "k", "v"]), Reply::Int(_)).then_some(()));
    };
    decides(&cluster);
    terminate(&mut cluster, &[1, 2, 3, 4]);
    let seeds = [moved(&cluster, 4, 2)];
    for node in [2, 3, 4] {
        let address = moved(&cluster, node, 2);
        start_at(&mut cluster, node, &address, &seeds);
    }
    decides(&cluster);
}
