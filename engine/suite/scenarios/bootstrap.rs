//! Of two processes started with the same node id, at most one ever serves, whatever the order of messages.

use quorate_engine::GroupState;
use quorate_engine::config::Config;
use quorate_engine::ids::NodeId;
use quorate_engine::output::{Event, Refusal};
use quorate_engine::testing::cluster::{Cluster, End};

use crate::support::{A, B, C, Calls, G, set};

/// A second process with the id of A.
const TWIN: NodeId = NodeId(101);

fn tiny() -> Config {
    Config {
        log_bytes: 8 << 10,
        segment_bytes: 512,
        value_bytes_max: 256,
        key_bytes_max: 64,
        append_bytes_max: 1 << 10,
        ..Config::default()
    }
}

/// One group led by A, whose processes have not met yet, and a twin of A.
fn unconnected(node_count: u16, write_quorum: usize) -> Cluster {
    let mut cluster = Cluster::start(node_count, 1, usize::from(node_count), write_quorum, tiny());
    (2..=node_count).for_each(|node| cluster.isolate(NodeId(node)));
    cluster.settle();
    cluster.start_twin(A, TWIN);
    cluster
}

/// Returns the addresses of the processes that have ever served.
fn served(cluster: &Cluster) -> Vec<NodeId> {
    cluster.reporters(|event| matches!(event, Event::Serving { .. }))
}

/// B and C accept both processes before either has an entry there. The first reconnects to B while the second has C, so
/// with W = 2 each would have a quorum.
#[test]
fn two_processes_that_both_were_accepted_do_not_both_serve() {
    let mut cluster = unconnected(3, 2);
    for process in [A, TWIN] {
        for member in [B, C] {
            cluster.dial(process, member);
            cluster.end_turn(process);
            assert!(cluster.deliver(process, member), "a probe");
            assert!(cluster.deliver(member, process), "B and C accept it");
        }
        let founders = cluster.reporters(|event| matches!(event, Event::Founded { .. }));
        assert_eq!(founders.into_iter().filter(|founder| *founder == process).count(), 1, "{process}");
    }
    // A learns that its connections are gone.
    assert!(cluster.deliver(B, A) && cluster.deliver(C, A));
    cluster.dial(A, B);
    cluster.run_for(1_000);
    cluster.dial(A, C);
    cluster.run_for(1_000);
    let served = served(&cluster);
    assert!(served.len() <= 1, "served by {served:?}");

    // A write is refused instead of waiting for ever.
    let write = cluster.submit(set(b"x", b"1"));
    cluster.run_for(10);
    let end = cluster.end(write);
    assert!(matches!(end, Some(End::Refused(Refusal::Unavailable { .. }))), "{end:?}");
    cluster.check();
}

/// An incarnation that has replicated nothing can be replaced, so a node may restart while the cluster is first
/// started.
#[test]
fn a_leader_that_restarts_before_its_first_entry_is_accepted() {
    let mut cluster = Cluster::start(3, 1, 3, 2, tiny());
    cluster.isolate(C);
    cluster.settle();
    cluster.restart(A);
    cluster.settle();
    cluster.heal();
    cluster.settle();
    assert_eq!(cluster.status(A, G).state, GroupState::Serving);
}

const SEEDS: u64 = 1_000;
/// Nodes and write quorum. The first is drawn as often as all others together.
const SIZES: [(u16, usize); 7] = [(3, 2), (3, 3), (4, 2), (4, 3), (5, 2), (5, 3), (5, 4)];

mod extended {
    use super::*;

    #[test]
    #[ignore = "slow; `.ci/run seeds` runs it"]
    fn at_most_one_process_ever_serves_in_any_order_of_messages() {
        let mut serving_count = 0;
        for seed in 0..SEEDS {
            let mut random = fastrand::Rng::with_seed(seed);
            let (node_count, write_quorum) = SIZES[random.usize(..2 * SIZES.len()).saturating_sub(SIZES.len())];
            let mut cluster = unconnected(node_count, write_quorum);
            let members: Vec<NodeId> = (2..=node_count).map(NodeId).collect();
            for _ in 0..40 + random.usize(..200) {
                let (process, member) = ([A, TWIN][random.usize(..2)], members[random.usize(..members.len())]);
                match random.usize(..16) {
                    0..=4 => drop(cluster.deliver(process, member)),
                    5..=9 => drop(cluster.deliver(member, process)),
                    10..=13 => cluster.dial(process, member),
                    14 => cluster.run_for(if random.usize(..8) == 0 { 250 } else { 1 }),
                    _ if random.usize(..20) == 0 => cluster.restart(process),
                    _ => cluster.end_turn(process),
                }
                let served = served(&cluster);
                assert!(served.len() <= 1, "seed {seed}, W = {write_quorum} of {node_count}: served by {served:?}");
            }
            cluster.check();
            serving_count += u64::from(!served(&cluster).is_empty());
        }
        assert!(serving_count > SEEDS / 8, "a process serves in {serving_count} of {SEEDS} seeds");
    }
}
