//! How many round trips a candidate needs until it requests activation.

use quorate_engine::control::record::Ask;
use quorate_engine::ids::NodeId;
use quorate_engine::testing::cluster::Cluster;

use super::assert_leads;
use crate::support::{A, B, C, Calls, D, E, G, config, start};

/// Returns a group whose leases have expired, and in which the nodes `behind` lack the last write.
fn written(node_count: u16, behind: &[NodeId]) -> Cluster {
    let replica_count = usize::from(node_count);
    let mut cluster = start(node_count, replica_count, replica_count / 2 + 1, config());
    behind.iter().for_each(|node| cluster.pause(*node));
    cluster.write(b"x", b"1");
    cluster.run_for(5);
    for &node in behind {
        cluster.drop_messages(A, node);
        cluster.resume(node);
    }
    cluster.tick(150);
    cluster
}

/// Has B take over with the help of `peers`, whose responses arrive in that order.
fn count_round_trips(mut cluster: Cluster, peers: &[NodeId]) -> Option<u32> {
    cluster.take_over(G, B);
    cluster.end_turn(B);
    let count = (1..10).find(|_| {
        peers.iter().for_each(|peer| cluster.deliver_at_once(B, *peer));
        peers.iter().for_each(|peer| cluster.deliver_at_once(*peer, B));
        cluster.asks().iter().any(|(_, ask)| matches!(ask, Ask::Activate { .. }))
    });
    cluster.run_for(300);
    assert_leads(&cluster, B);
    assert_eq!(cluster.read(b"x"), "1");
    cluster.check();
    count
}

#[test]
fn a_failover_takes_one_round_trip_each_to_seal_to_fetch_and_to_replicate() {
    for (node_count, peers) in [(3, vec![C]), (5, vec![C, D, E])] {
        for (behind, expected) in [(None, 2), (Some(C), 2), (Some(B), 3)] {
            let mut cluster = written(node_count, behind.as_slice());
            cluster.crash(A);
            assert_eq!(count_round_trips(cluster, &peers), Some(expected), "{behind:?} of {node_count} is behind");
        }
    }
}

/// The leader's promise suffices to adopt its log, but the write quorum needs C too.
#[test]
fn a_promise_that_arrives_after_the_adoption_saves_the_probe_too() {
    for behind in [None, Some(C)] {
        assert_eq!(count_round_trips(written(5, behind.as_slice()), &[A, C]), Some(2), "{behind:?} is behind");
    }
}
