//! The balancer with the real state and planner, and nodes that copy and take over at once.

use super::*;
use crate::base::feature::FeatureVersion;
use crate::base::ids::Slot;
use crate::base::slots::SlotMap;
use crate::control::policy::detector::{Detector, Heartbeat};
use crate::control::policy::planner::Planner;
use crate::control::state::{Activation, Birth, Command};
use crate::control::types::operation::Operation;
use crate::control::types::operation::{self, Outcome, Refusal};
use crate::control::types::record::Ask;
use crate::protocol::load::{CpuLoad, GroupLoad};

const TICK: Duration = Duration::from_millis(100);
const GROUP_BYTES: u64 = 100;

struct Cluster {
    state: State,
    balancer: Balancer,
    /// Set once there is a topology. Until then, each tick has a new planner.
    planner: Option<Planner>,
    now: Instant,
    operations: u64,
    /// By group: the busy time that its requests cost the leader, in thousandths.
    demand: Vec<u64>,
    /// By group: the requests a second of the stationary clients of nodes 1 to 3.
    stationary: Vec<[u32; 3]>,
    /// Those that cluster clients send to the leader of each group.
    routed: u32,
    report_every: Duration,
    hot_key: Option<String>,
    memory_max: u64,
    /// A node with another limit.
    small: Option<(NodeId, u64)>,
    is_copying: bool,
    /// Those with too many keys for a cutover.
    large: Vec<GroupId>,
    /// A node that reports that it cannot lead any group.
    unable: Option<NodeId>,
}

impl Cluster {
    fn of_three(groups: u32) -> Self {
        let (slots, nodes) = (SlotMap::new(groups).unwrap(), [1, 2, 3].map(NodeId).to_vec());
        Self::born(Birth { slots, nodes, replicas: 3, write_quorum: 2 })
    }

    /// Each node holds six groups.
    fn of_five() -> Self {
        let (slots, nodes) = (SlotMap::new(10).unwrap(), [1, 2, 3, 4, 5].map(NodeId).to_vec());
        Self::born(Birth { slots, nodes, replicas: 3, write_quorum: 2 })
    }

    fn born(birth: Birth) -> Self {
        let (groups, nodes) = (birth.slots.group_count(), birth.nodes.clone());
        let mut cluster = Self {
            state: State::new(birth),
            balancer: Balancer::default(),
            planner: None,
            now: Instant(0),
            operations: 0,
            demand: vec![0; groups as usize],
            stationary: vec![[0; 3]; groups as usize],
            routed: 0,
            report_every: TICK,
            hot_key: None,
            memory_max: 1 << 20,
            small: None,
            is_copying: true,
            large: Vec::new(),
            unable: None,
        };
        nodes.iter().for_each(|node| cluster.start(node.0, false));
        cluster.run(5);
        cluster
    }

    fn start(&mut self, node: u16, is_cache: bool) {
        let nonce = FeatureVersion::LATEST.nonce(self.now.0 + 1);
        self.state.apply(&Command::Register { node: NodeId(node), nonce, is_cache });
    }

    fn stop(&mut self, node: u16) {
        let down = self.state.current(NodeId(node)).into_iter().collect();
        self.state.apply(&Command::Observe { down, back: Vec::new(), off: Vec::new(), right: Vec::new() });
    }

    fn operate(&mut self, decision: operation::Decision) -> Option<Outcome> {
        self.operations += 1;
        let (caller, number) = (self.state.current(NodeId(1)).unwrap(), self.operations);
        self.state.apply(&Command::Operate { caller, number, decision });
        self.state.outcome(caller, number).cloned()
    }

    fn order(&mut self, order: &Order) -> Result<(), OrderError> {
        self.balancer.check(&self.state, self.now, order)?;
        let Operation::Set { key, value, version } = order.operation() else { unreachable!() };
        match self.operate(operation::Decision::Set { key, value, version }) {
            Some(Outcome::Reported) => Ok(()),
            Some(Outcome::Refused(Refusal::Order(error))) => Err(error),
            other => panic!("{other:?}"),
        }
    }

    /// Returns the decisions of these seconds.
    fn run(&mut self, seconds: u32) -> Vec<Decision> {
        let first = self.state.journal().next();
        for _ in 0..10 * seconds {
            self.now = self.now.saturating_add(TICK);
            self.tick();
        }
        self.state.journal().from(first).filter_map(|recorded| Decision::of(&recorded.event)).collect()
    }

    fn tick(&mut self) {
        let (mut detector, is_kept) = (Detector::new(TICK / 2, Vec::new()), self.planner.is_some());
        let mut planner = self.planner.take().unwrap_or_else(|| Planner::new(TICK));
        self.state.incarnations().for_each(|replica| detector.expect(replica, Instant(0)));
        for from in self.state.incarnations().filter(|replica| !self.state.down().contains(replica)) {
            let (turns, silent) = Default::default();
            let without_quorum = group_ids(&self.state).filter(|_| self.unable == Some(from.node)).collect();
            detector.hear(&Heartbeat { from, turns, without_quorum, silent, clock_ns: self.now.0 }, self.now);
            if u128::from(self.now.0).is_multiple_of(self.report_every.as_nanos()) {
                self.balancer.record_load(self.now, from, vec![self.load_of(from.node)]);
            }
        }
        self.balancer.observe(&planner, &detector, &self.state, self.now);
        if let Some(order) = self.balancer.step(&self.state, self.now) {
            self.order(&order).unwrap();
        }
        for record in self.state.groups().filter(|_| self.is_copying) {
            if let (Some(leader), Some(learner)) = (record.active().leader_replica(), record.learners().first()) {
                let ask = Ask::Promote { epoch: record.active().epoch, learner: *learner };
                planner.note(leader, record.active().group, ask);
            }
        }
        self.state.apply(&Command::Change(planner.plan(&self.state, &detector, self.now)));
        let pending = self.state.groups().filter_map(|record| Some(&record.pending()?.config));
        let activations = pending
            .filter_map(|it| Some(Activation { group: it.group, epoch: it.epoch, caller: it.leader_replica()? }));
        self.state.apply(&Command::Activate(activations.collect()));
        self.planner = is_kept.then_some(planner);
    }

    fn load_of(&self, node: NodeId) -> CpuLoad {
        let led =
            self.state.groups().filter(|record| record.active().leader == node).map(|record| record.active().group);
        let load = |group: GroupId| {
            let (first, slots) = (self.state.first_of(group), self.state.group(group).unwrap().active().slots);
            let requests = self.demand[first.0 as usize] * slots.len() as u64
                / self.state.birth().slots.slots_of(first).len() as u64;
            GroupLoad {
                slots: (slots.first.0..=slots.last.0).step_by(8).map(Slot).collect(),
                group,
                operations: requests,
                requests,
                hot_key: self.hot_key.clone(),
            }
        };
        let mut groups: Vec<GroupLoad> = led.map(load).collect();
        groups.sort_by_key(|load| core::cmp::Reverse(load.operations));
        let (operations, sizes) =
            (groups.iter().map(|it| it.operations).sum(), groups.iter().map(|it| (it.group, GROUP_BYTES)).collect());
        let entered = |(group, rates): (GroupId, &[u32; 3])| {
            let stationary = rates.get(usize::from(node.0 - 1)).copied().unwrap_or(0);
            let leads = self.state.group(group).is_some_and(|record| record.active().leader == node);
            (group, stationary + if leads { self.routed } else { 0 }, stationary)
        };
        let ingress = (0..).map(GroupId).zip(&self.stationary).map(entered).collect();
        CpuLoad {
            busy_permille: operations,
            operations,
            used_bytes: 0,
            memory_max: self.small.filter(|(small, _)| *small == node).map_or(self.memory_max, |(_, bytes)| bytes),
            groups,
            sizes,
            ingress,
            large: self.large.clone(),
        }
    }

    /// Returns how many groups each node leads, and of how many it is a member.
    fn counts<const N: usize>(&self) -> [[usize; N]; 2] {
        let left: [_; N] = core::array::from_fn(|index| self.state.left(NodeId(u16::try_from(index + 1).unwrap())));
        [left.map(|left| left.led), left.map(|left| left.held)].map(|mut counts| {
            counts.sort_unstable();
            counts
        })
    }
}

#[test]
fn two_nodes_that_join_a_second_apart_share_one_plan_and_drain_again() {
    let mut cluster = Cluster::of_three(8);
    cluster.start(4, false);
    assert_eq!(cluster.run(1), []);
    cluster.start(5, false);
    let decisions = cluster.run(20);
    let moved = |what: fn(&Move) -> Option<Transfer>| decisions.iter().filter_map(|it| what(&it.step)).count();
    assert_eq!((moved(|step| step.leader), moved(|step| step.replica)), (2, 9), "{decisions:?}");
    assert_eq!(cluster.counts(), [[1, 1, 2, 2, 2], [4, 5, 5, 5, 5]]);
    for node in [4, 5].map(NodeId) {
        cluster.operate(operation::Decision::Drain { node, is_wanted: true });
    }
    cluster.run(20);
    assert_eq!(cluster.counts(), [[0, 0, 2, 3, 3], [0, 0, 8, 8, 8]]);
}

#[test]
fn a_lone_node_keeps_its_only_replicas_until_a_third_node_is_up() {
    let slots = SlotMap::new(6).unwrap();
    let mut cluster = Cluster::born(Birth { slots, nodes: vec![NodeId(1)], replicas: 1, write_quorum: 1 });
    cluster.start(2, false);
    cluster.start(3, true);
    assert_eq!(cluster.run(20), []);
    assert_eq!(cluster.balancer.progress(&cluster.state, cluster.now).planned_count, 0);
    cluster.demand = vec![300; 6];
    assert!(cluster.run(20).iter().all(|decision| decision.step.replica.is_none()), "nor does load move them");
    cluster.demand = vec![0; 6];
    cluster.start(4, false);
    cluster.run(30);
    assert_eq!([1, 2, 4].map(|node| cluster.state.left(NodeId(node)).held), [2; 3]);
}

#[test]
fn leaders_return_after_a_restart_unless_rebalancing_is_paused() {
    let mut cluster = Cluster::of_three(64);
    cluster.order(&Order::Pause(true)).unwrap();
    cluster.start(3, false);
    assert_eq!((cluster.run(20), cluster.counts()[0]), (vec![], [0, 32, 32]));
    assert_eq!(cluster.balancer.progress(&cluster.state, cluster.now).planned_count, 21);
    cluster.order(&Order::Pause(false)).unwrap();
    assert_eq!((cluster.run(20).len(), cluster.counts()), (21, [[21, 21, 22], [64; 3]]));
}

#[test]
fn even_load_moves_nothing_even_above_capacity() {
    for demand in [100, 240] {
        let mut cluster = Cluster::of_three(12);
        cluster.demand.fill(demand);
        assert_eq!(cluster.run(120), []);
    }
}

#[test]
fn skewed_load_moves_a_leader_once_and_it_returns_when_the_load_is_gone() {
    let mut cluster = Cluster::of_three(6);
    cluster.demand = vec![500, 100, 100, 450, 100, 100];
    assert_eq!(cluster.run(1), [], "a short peak");
    let decisions = cluster.run(300);
    assert!(
        matches!(&decisions[..], [Decision { cause: Cause::Load, step: Move { replica: None, .. }, .. }]),
        "{decisions:?}"
    );
    assert_eq!(cluster.counts()[0], [1, 2, 3]);
    cluster.demand.fill(10);
    assert_eq!(cluster.run(50), [], "the cool-down");
    assert_eq!((cluster.run(20).len(), cluster.counts()[0]), (1, [2, 2, 2]));
}

#[test]
fn a_replica_moves_if_every_member_is_busy() {
    let mut cluster = Cluster::of_three(4);
    cluster.order(&Order::Pause(true)).unwrap();
    cluster.start(4, false);
    cluster.demand = vec![500, 800, 800, 450];
    cluster.run(3);
    let holders = cluster.balancer.holders(&cluster.state, cluster.now);
    let decisions = cluster.balancer.loads.relieve(
        &BalanceSettings::default(),
        cluster.now,
        &cluster.state,
        (&holders, &Reach::default(), &FlatSet::new()),
    );
    let moved = Some(Transfer { from: NodeId(1), to: NodeId(4) });
    assert_eq!(decisions.iter().map(|it| (it.step.replica, it.step.leader)).collect::<Vec<_>>(), [(moved, moved)]);
}

#[test]
fn a_hot_key_is_reported_once_per_cool_down_and_nothing_moves() {
    let mut cluster = Cluster::of_three(3);
    (cluster.demand, cluster.hot_key) = (vec![950, 10, 10], Some(String::from("final")));
    let decisions = cluster.run(100);
    assert_eq!(decisions.len(), 2);
    assert!(decisions.iter().all(|it| it.cause == Cause::PopularKey && it.reason.contains("the key final")));
    assert_eq!(cluster.counts()[0], [1, 1, 1]);
}

#[test]
fn moves_are_taken_back_when_their_target_fails() {
    let mut cluster = Cluster::of_three(8);
    cluster.is_copying = false;
    cluster.start(4, false);
    assert_eq!(cluster.run(5).len(), 6);
    cluster.stop(4);
    assert_eq!(cluster.run(10).iter().map(|it| it.cause).collect::<Vec<_>>(), [Cause::Revert; 6]);
    assert!(group_ids(&cluster.state).all(|group| cluster.state.is_at_rest(group)));
    assert_eq!(cluster.counts(), [[0, 2, 3, 3], [0, 8, 8, 8]]);
}

#[test]
fn a_transfer_to_a_member_that_cannot_lead_is_taken_back() {
    let mut cluster = Cluster::of_three(1);
    cluster.unable = Some(NodeId(2));
    cluster.order(&Order::MoveLeader(GroupId(0), NodeId(2))).unwrap();
    assert_eq!(cluster.run(20).iter().map(|it| it.cause).collect::<Vec<_>>(), [Cause::Revert]);
    assert!(cluster.state.is_at_rest(GroupId(0)));
}

#[test]
fn a_node_gets_no_leaders_while_it_declines_them_and_its_share_soon_after() {
    let mut cluster = Cluster::of_three(6);
    cluster.unable = Some(NodeId(2));
    assert_eq!((cluster.run(300), cluster.counts()[0]), (vec![], [0, 3, 3]));
    cluster.unable = None;
    cluster.run(3);
    assert_eq!(cluster.counts()[0], [2, 2, 2]);
}

#[test]
fn a_member_gets_no_leadership_while_the_planner_backs_off_from_it() {
    let mut cluster = Cluster::of_three(1);
    let (group, to) = (GroupId(0), NodeId(2));
    let ask = Ask::HandOver { epoch: cluster.state.group(group).unwrap().active().epoch, to: NodeId(1) };
    cluster.planner.insert(Planner::new(TICK)).note(cluster.state.current(to).unwrap(), group, ask);
    assert_eq!(cluster.run(1), []);
    cluster.balancer.configure_leaders(LeaderPolicy { preferences: vec![Preference::Node(to)], follow_rate_min: None });
    assert_eq!(cluster.run(1), [], "the back-off lasts two seconds");
    assert_eq!(cluster.run(3).iter().map(|it| it.cause).collect::<Vec<_>>(), [Cause::Placement]);
    assert_eq!(cluster.state.group(group).unwrap().active().leader, to);
}

#[test]
fn load_moves_no_leadership_to_a_member_that_declines_it() {
    let mut cluster = Cluster::of_three(6);
    (cluster.demand, cluster.unable) = (vec![480, 0, 0, 480, 0, 0], Some(NodeId(2)));
    let decisions = cluster.run(10);
    let relief = decisions.iter().filter(|it| it.cause == Cause::Load);
    assert_eq!(relief.filter_map(|it| Some(it.step.leader?.to)).collect::<Vec<_>>(), [NodeId(3)], "{decisions:?}");
}

#[test]
fn no_more_replicas_go_to_a_node_than_it_has_room_for() {
    let mut cluster = Cluster::of_three(8);
    (cluster.is_copying, cluster.memory_max) = (false, 5 * GROUP_BYTES / 2);
    cluster.start(4, false);
    assert_eq!(cluster.run(10).len(), 2);
}

#[test]
fn a_node_that_has_not_sampled_its_memory_is_not_called_full() {
    let mut cluster = Cluster::of_three(1);
    cluster.memory_max = 0;
    cluster.start(4, false);
    cluster.run(1);
    let order = Order::MoveReplica(GroupId(0), Transfer { from: NodeId(3), to: NodeId(4) });
    assert_eq!(cluster.order(&order), Err(OrderError::Unreported(NodeId(4))));
}

#[test]
fn a_pinned_group_stays_until_it_is_unpinned() {
    let mut cluster = Cluster::of_three(3);
    cluster.order(&Order::MoveLeader(GroupId(0), NodeId(2))).unwrap();
    assert_eq!((cluster.run(100), cluster.counts()[0]), (vec![], [0, 1, 2]));
    cluster.order(&Order::Unpin(vec![GroupId(0)])).unwrap();
    assert_eq!((cluster.run(10).len(), cluster.counts()[0]), (1, [1, 1, 1]));
}

#[test]
fn a_refused_order_names_its_reason_and_changes_nothing() {
    let mut cluster = Cluster::of_three(2);
    cluster.order(&Order::Pause(true)).unwrap();
    (4..=7).for_each(|node| cluster.start(node, node == 6));
    cluster.stop(5);
    cluster.operate(operation::Decision::Drain { node: NodeId(7), is_wanted: true });
    cluster.run(1);
    let [one, other] = [0, 1].map(GroupId);
    let replica = |group, from, to| Order::MoveReplica(group, Transfer { from: NodeId(from), to: NodeId(to) });
    cluster.is_copying = false;
    cluster.order(&replica(other, 1, 4)).unwrap();
    cluster.memory_max = 3 * GROUP_BYTES / 2;
    cluster.run(1);
    let before = format!("{:?}", (placed(&cluster.state), cluster.state.journal().next()));
    for (order, error) in [
        (replica(GroupId(2), 1, 4), OrderError::NoGroup(GroupId(2))),
        (replica(one, 1, 9), OrderError::NoNode(NodeId(9))),
        (replica(one, 1, 5), OrderError::Down(NodeId(5))),
        (replica(one, 1, 6), OrderError::Cache(NodeId(6))),
        (replica(one, 1, 7), OrderError::Draining(NodeId(7))),
        (replica(one, 1, 2), OrderError::AlreadyHeld(one, NodeId(2))),
        (replica(one, 5, 4), OrderError::NotHeld(one, NodeId(5))),
        (replica(one, 1, 4), OrderError::Full { node: NodeId(4), free: GROUP_BYTES / 2, need: GROUP_BYTES }),
        (Order::MoveLeader(one, NodeId(4)), OrderError::NotHeld(one, NodeId(4))),
        (Order::MoveLeader(other, NodeId(3)), OrderError::Busy(other)),
        (Order::Unpin(vec![other, GroupId(2)]), OrderError::NoGroup(GroupId(2))),
    ] {
        assert_eq!(cluster.order(&order), Err(error));
    }
    assert_eq!(format!("{:?}", (placed(&cluster.state), cluster.state.journal().next())), before);
}

mod cutovers;
mod leaders;
mod refills;
mod repairs;
mod rooms;
