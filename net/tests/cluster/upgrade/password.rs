//! A rolling upgrade of a cluster that has a password, but neither a secret nor TLS.

use super::rolling::{replace_under_load, start_load};
use super::{cli, released};
use crate::admin::wait_until_ready;
use crate::daemons::{Cluster, Shape, until};
use crate::operator::wait_for_log;
use crate::password::UNPROVED;
use crate::resp::Reply;

const PASSWORD: &str = "the-password";
const NODES: [u16; 3] = [1, 2, 3];

fn wait_for_members(cluster: &Cluster) {
    for node in NODES {
        wait_until_ready(cluster, node);
        until("every group has three members", || {
            let groups = cluster.try_status(node)?.groups;
            let mut full =
                groups.iter().filter(|it| it.members.len() == 3 && it.learners.is_empty() && it.lost.is_empty());
            full.nth(3).map(drop)
        });
    }
}

#[test]
#[ignore = "needs the released binary"]
fn a_cluster_with_a_password_is_upgraded_under_load_and_then_asks_every_node_for_it() {
    upgrade_with_voters(&NODES);
}

#[test]
#[ignore = "needs the released binary"]
fn nodes_without_a_core_store_prove_the_password_to_learn_the_feature_version() {
    upgrade_with_voters(&[1]);
}

fn upgrade_with_voters(voters: &[u16]) {
    let shape = Shape::three().core(voters).partitions(4).suspicion("2 s").password(PASSWORD);
    let mut cluster = Cluster::launch(&shape, &[false; 3]);
    for node in NODES {
        cluster.node_mut(node).binary = Some(released());
        cluster.node_mut(node).start();
    }
    wait_for_members(&cluster);
    let release = || Some(released());
    for (node, binary) in [(3, None), (1, None), (2, None), (3, release()), (1, release()), (1, None), (3, None)] {
        replace_under_load(&mut cluster, node, binary, wait_for_members);
    }
    let change = ["CONFIG", "SET", "requirepass", PASSWORD];
    assert!(cluster.log_in(2).ask(&change).error().contains("finalize"));

    let load = start_load(&cluster, 1);
    cli(&cluster, 2, &["upgrade", "finalize", "--password", PASSWORD]).expect("all nodes are upgraded");
    until("the password can be set", || (cluster.log_in(2).ask(&change) == Reply::ok()).then_some(()));
    load.advance(2_000);
    load.stop().assert_held(&cluster, 3);
    replace_under_load(&mut cluster, 2, None, wait_for_members);

    cluster.node_mut(3).kill();
    cluster.node(3).lose_disk();
    let config = cluster.folder().join("node-3.toml");
    let text = std::fs::read_to_string(&config).expect("a file of our own");
    std::fs::write(config, text.replace("requirepass", "# requirepass")).expect("a file of our own");
    cluster.node_mut(3).start_with(&[]);
    wait_for_log(&cluster, 3, "set their current password");
    wait_for_log(&cluster, 1, UNPROVED);
}
