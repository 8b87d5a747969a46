use fastrand::Rng;

use super::*;
use crate::control::policy::network::topology_of;
use crate::control::types::record::{Change, ChangeKind};
use crate::util::flat::FlatMap;

const COOL_DOWN_SECONDS: u32 = 60;

impl Cluster {
    /// Nodes report once a second, as daemons do.
    fn following(groups: u32, preferences: &[Preference]) -> Self {
        let mut cluster = Self::of_three(groups);
        let (preferences, follow_rate_min) = (preferences.to_vec(), Some(LeaderPolicy::FOLLOW_RATE_MIN));
        cluster.balancer.configure_leaders(LeaderPolicy { preferences, follow_rate_min });
        cluster.report_every = 10 * TICK;
        cluster
    }

    /// Has the stationary clients of nodes 1 to 3 send so many requests a second to each group.
    fn send(&mut self, rates: [u32; 3]) {
        self.stationary = vec![rates; self.demand.len()];
    }

    /// Reports these links as down, and the round trips between nodes 1 and 2, 1 and 3, and 2 and 3.
    fn measure(&mut self, cuts: &[(u16, u16)], micros: [u64; 3]) {
        let topology = topology_of(3, cuts, |one, other| micros[usize::from(one + other - 3)]);
        self.planner.get_or_insert_with(|| Planner::new(TICK)).set_topology(&topology, self.now);
    }

    fn leaders(&self) -> Vec<u16> {
        self.state.groups().map(|record| record.active().leader.0).collect()
    }

    fn led<const N: usize>(&self) -> [usize; N] {
        core::array::from_fn(|index| self.state.left(NodeId(u16::try_from(index + 1).unwrap())).led)
    }

    pub(super) fn set_zone(&mut self, node: u16, zone: &str) {
        let Operation::Set { key, value, version } = Operation::register_zone(NodeId(node), Some(zone)) else {
            unreachable!()
        };
        self.operate(operation::Decision::Set { key, value, version });
    }
}

fn nodes<const N: usize>(ids: [u16; N]) -> [Preference; N] {
    ids.map(|id| Preference::Node(NodeId(id)))
}

#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn leaders_gather_at_their_clients_and_stay_until_the_cool_down_has_passed() {
    let mut cluster = Cluster::following(64, &[]);
    cluster.send([1, 30, 1]);
    assert_eq!(cluster.run(2), []);
    let decisions = cluster.run(2);
    assert_eq!((decisions.len(), cluster.led()), (43, [0, 64, 0]));
    assert!(decisions.iter().all(|decision| decision.cause == Cause::Clients));
    assert!(decisions[0].reason.ends_with("requests a second enter at node 2"), "{}", decisions[0].reason);
    cluster.balancer.restart();
    cluster.send([4, 22, 4]);
    assert_eq!(cluster.run(COOL_DOWN_SECONDS + 5), [], "most still enter there");
    cluster.send([0; 3]);
    assert_eq!(cluster.run(COOL_DOWN_SECONDS - 1), [], "a pause");
    cluster.run(5);
    assert_eq!(cluster.counts()[0], [21, 21, 22]);
}

#[test]
fn trickles_bursts_spread_clients_and_cluster_clients_move_nothing() {
    let mut cluster = Cluster::following(6, &[]);
    for (rates, routed, seconds) in [
        ([0, 80, 0], 0, 10),
        ([0, 1000, 0], 0, 2),
        ([500, 500, 500], 0, 10),
        ([200, 1000, 0], 0, 10),
        ([0, 0, 0], 1000, 10),
        ([0, 1000, 0], 1000, 10),
    ] {
        cluster.send(rates);
        cluster.routed = routed;
        assert_eq!(cluster.run(seconds), [], "{rates:?} and {routed} routed");
    }
}

#[test]
fn nothing_follows_clients_if_that_is_off_or_paused() {
    let mut cluster = Cluster::following(6, &[]);
    cluster.send([1000, 0, 0]);
    cluster.order(&Order::Pause(true)).unwrap();
    assert_eq!(cluster.run(10), []);
    cluster.balancer.configure_leaders(LeaderPolicy::default());
    cluster.order(&Order::Pause(false)).unwrap();
    assert_eq!(cluster.run(10), []);
}

#[test]
fn an_overloaded_node_keeps_the_leaders_of_its_own_clients_but_not_those_of_cluster_clients() {
    let overloaded = || {
        let mut cluster = Cluster::following(6, &[]);
        cluster.demand = vec![500, 10, 10, 450, 10, 10];
        cluster
    };
    let mut cluster = overloaded();
    cluster.send([1000, 0, 0]);
    assert_eq!((cluster.run(2 * COOL_DOWN_SECONDS).len(), cluster.led()), (4, [6, 0, 0]));

    let mut cluster = overloaded();
    cluster.routed = 1000;
    assert_eq!(cluster.run(10).iter().map(|decision| decision.cause).collect::<Vec<_>>(), [Cause::Load]);
}

#[test]
fn clients_yield_to_pins_drains_and_preferences() {
    let mut cluster = Cluster::following(3, &[]);
    cluster.order(&Order::MoveLeader(GroupId(0), NodeId(3))).unwrap();
    cluster.send([0, 1000, 0]);
    cluster.run(10);
    assert_eq!(cluster.leaders(), [3, 2, 2]);
    cluster.start(4, false);
    cluster.operate(operation::Decision::Drain { node: NodeId(2), is_wanted: true });
    cluster.run(20);
    assert_eq!(cluster.state.left(NodeId(2)).held, 0);

    let mut cluster = Cluster::following(3, &nodes([3]));
    cluster.send([0, 1000, 0]);
    assert_eq!((cluster.run(20).len(), cluster.led()), (2, [0, 0, 3]));
}

#[test]
fn new_nodes_get_replicas_but_not_the_leaders_that_are_with_their_clients() {
    let mut cluster = Cluster::following(8, &[]);
    cluster.send([1000, 0, 0]);
    cluster.run(5);
    (4..=5).for_each(|node| cluster.start(node, false));
    assert!(cluster.run(20).iter().all(|decision| decision.step.leader.is_none()));
    assert_eq!(cluster.counts(), [[0, 0, 0, 0, 8], [4, 4, 4, 4, 8]]);
}

#[test]
fn leaders_go_to_the_first_preferred_node_that_is_up() {
    let mut cluster = Cluster::following(6, &nodes([2, 3]));
    let decisions = cluster.run(5);
    assert_eq!((decisions.len(), cluster.led()), (4, [0, 6, 0]));
    assert_eq!(decisions[0].reason, "balance.leaders prefers node 2 to node 1");
    cluster.demand.fill(160);
    assert_eq!(cluster.run(10), [], "load moves no leader to a node that is less preferred");
    cluster.demand.fill(0);
    cluster.stop(2);
    cluster.run(10);
    assert_eq!(cluster.led(), [0, 0, 6]);
    cluster.start(2, false);
    cluster.run(20);
    assert_eq!(cluster.led(), [0, 6, 0]);
}

#[test]
fn the_nodes_of_a_preferred_zone_share_the_leaders_until_clients_choose_one() {
    let mut cluster = Cluster::following(6, &[Preference::Zone(String::from("east"))]);
    [(1, "west"), (2, "east"), (3, "east")].into_iter().for_each(|(node, zone)| cluster.set_zone(node, zone));
    assert_eq!((cluster.run(10).len(), cluster.led()), (2, [0, 3, 3]));
    cluster.send([0, 0, 1000]);
    assert_eq!((cluster.run(10).len(), cluster.led()), (3, [0, 0, 6]));
}

#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn however_clients_move_a_leader_follows_once_per_cool_down_and_comes_to_rest() {
    for seed in 0..8 {
        let (mut cluster, mut rng) = (Cluster::following(4, &[]), Rng::with_seed(seed));
        let mut followed_at = FlatMap::new();
        for second in 0..4 * COOL_DOWN_SECONDS {
            for rates in &mut cluster.stationary {
                if rng.u8(..8) == 0 {
                    *rates = [(); 3].map(|()| [0, 0, 60, 1000][rng.usize(..4)]);
                }
            }
            for Decision { step, cause, .. } in cluster.run(1) {
                let last = followed_at.get(&step.group).copied();
                assert!(last.is_none_or(|last| second - last >= COOL_DOWN_SECONDS - 1), "seed {seed}: {step}");
                followed_at.extend((cause == Cause::Clients).then_some((step.group, second)));
            }
        }
        assert!(!followed_at.is_empty(), "seed {seed}");
        cluster.run(COOL_DOWN_SECONDS + 5);
        assert_eq!(cluster.run(COOL_DOWN_SECONDS + 5), [], "seed {seed}: steady clients");
    }
}

#[test]
fn a_cut_link_overrides_pins_preferences_and_a_pause_until_it_has_stayed_healed() {
    let mut cluster = Cluster::following(6, &nodes([1]));
    cluster.order(&Order::Pause(true)).unwrap();
    cluster.order(&Order::MoveLeader(GroupId(1), NodeId(3))).unwrap();
    cluster.run(1);
    cluster.measure(&[(1, 3)], [100; 3]);
    let decisions = cluster.run(1);
    assert_eq!((decisions.len(), cluster.led()), (5, [0, 6, 0]));
    assert!(decisions.iter().all(|decision| decision.cause == Cause::CutLink));
    assert_eq!(decisions[0].reason, "node 1 is cut off from node 3");
    cluster.order(&Order::Pause(false)).unwrap();
    for _ in 0..3 {
        assert_eq!(cluster.run(5), []);
        cluster.measure(&[], [100; 3]);
        assert_eq!(cluster.run(9), []);
        cluster.measure(&[(3, 1)], [100; 3]);
    }
    cluster.measure(&[], [100; 3]);
    cluster.run(15);
    assert_eq!(cluster.led(), [6, 0, 0]);
    assert!(cluster.state.cuts().is_empty());
}

#[test]
fn leaving_a_recorded_cut_is_a_handover() {
    let mut cluster = Cluster::of_three(1);
    cluster.order(&Order::RecordCuts(vec![(NodeId(1), NodeId(3))])).unwrap();
    let active = cluster.state.group(GroupId(0)).unwrap().active();
    let is_handover = |node: u16| {
        let mut config = active.clone();
        config.leader = NodeId(node);
        cluster.state.is_handover(active, &Change { config, kind: ChangeKind::Takeover })
    };
    assert_eq!([2, 3].map(is_handover), [true, false]);
}

#[test]
fn a_far_node_leads_only_for_its_clients() {
    let mut cluster = Cluster::following(6, &[]);
    cluster.measure(&[], [100, 80_000, 80_000]);
    let decisions = cluster.run(3);
    assert_eq!((decisions.len(), cluster.led()), (2, [3, 3, 0]));
    assert_eq!(decisions[0].reason, "a write quorum is 80 ms from node 3 and 0 ms from node 1");
    cluster.demand = vec![400; 6];
    assert_eq!(cluster.run(10), [], "the near nodes are overloaded");
    cluster.demand = vec![0; 6];
    cluster.send([0, 0, 1000]);
    cluster.run(10);
    assert_eq!(cluster.led(), [0, 0, 6]);
}

#[test]
fn similar_distances_and_brief_changes_move_nothing() {
    let mut cluster = Cluster::following(6, &[]);
    for (micros, seconds) in [
        ([100, 4000, 3000], 5),
        ([100, 8000, 8000], 5),
        ([100, 80_000, 80_000], 1),
        ([80_000; 3], 5),
        ([60_000, 110_000, 100_000], 5),
    ] {
        cluster.measure(&[], micros);
        assert_eq!(cluster.run(seconds), [], "{micros:?}");
    }
}
