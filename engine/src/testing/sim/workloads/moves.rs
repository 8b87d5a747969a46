//! The workload of [`MOVE_SEEDS`]: clients go on while nodes join and the balancer and an operator move groups.
//!
//! With `no faults`, no request may fail. In the end the counts must be even, and every removed
//! replica must be empty.

use core::ops::Range;
use core::time::Duration;

use fastrand::Rng;

use crate::base::ids::{GroupId, LogIndex, NodeId, ReplicaId};
use crate::base::time::Instant;
use crate::control::balance::{
    BalanceSettings, Balancer, Cause, Decision, LeaderPolicy, Order, OrderError, Preference, Repair, RepairStatus,
    Transfer,
};
use crate::control::consensus::observe;
use crate::engine::LoadSample;
use crate::testing::sim::Sim;
use crate::testing::sim::plan::{MS, Plan};
use crate::testing::sim::swarm::Feature;

/// The seeds in which groups are rebalanced, if there is a consistent core.
pub const MOVE_SEEDS: Range<u64> = 7_000_000..8_000_000;

pub(in crate::testing::sim) const SOMETIMES: [&str; 6] = [
    "a group moved to even out the counts",
    "a group moved because of load",
    "an operator moved a group",
    "a move was taken back",
    "a group moved without any fault",
    "a leader followed its clients",
];

/// By then a cluster without faults has formed.
pub(in crate::testing::sim) const FORMED_NS: u64 = 400 * MS;

#[derive(Clone, Copy, Debug)]
pub(in crate::testing::sim) struct Moves {
    /// The node that reports an overload during the chaos.
    overloaded: NodeId,
    follows_clients: bool,
    /// The node that should lead.
    preferred: Option<NodeId>,
}

impl Plan {
    pub(in crate::testing::sim) fn add_moves(&mut self, rng: &mut Rng) {
        (self.partitions, self.joiners, self.is_promoting) = (rng.u32(2..=8), rng.u16(1..=2), true);
        self.config.log_bytes *= 2;
        self.faults.changes = Some(rng.u64(50..300) * MS);
        self.moves = Some(Moves {
            overloaded: NodeId(rng.u16(1..=2 * self.nodes)),
            follows_clients: rng.u8(..4) > 0,
            preferred: (rng.u8(..4) == 0).then(|| NodeId(rng.u16(1..=self.nodes + self.joiners))),
        });
    }

    /// Lets the balancer run, without an overload or an operator.
    pub(in crate::testing::sim) fn add_balancer(&mut self) {
        self.is_promoting = true;
        self.moves = Some(Moves { overloaded: NodeId(0), follows_clients: false, preferred: None });
    }

    /// Lifts every limit and timeout at which a request could fail without a fault.
    pub(in crate::testing::sim) fn prevent_failures(&mut self) {
        (self.network.delay_ns, self.network.slow_permille) = (self.network.delay_ns.min(MS / 4), 0);
        (self.suspicion_ns, self.patience_ns) = (200 * MS, 1_000 * MS);
        (self.config.request_timeout, self.config.waiters_max) = (Duration::from_secs(1), 512);
        self.config.log_bytes = self.config.segment_bytes * 1024;
        self.require_memory(1 << 30);
        // The clients run at full speed, so the run is kept short.
        self.chaos_ns = FORMED_NS + self.chaos_ns.min(300 * MS);
    }
}

pub(in crate::testing::sim) fn balancer() -> Balancer {
    let (mut balancer, settle) = (Balancer::default(), Duration::from_millis(60));
    balancer.configure(BalanceSettings { settle, cool_down: 4 * settle, ..BalanceSettings::default() });
    balancer
}

impl Sim {
    /// Reports the engine's real counts, with a busy time that the plan dictates.
    pub(in crate::testing::sim) fn report_load(&mut self, from: ReplicaId) {
        let (Some(moves), Some(core)) = (self.plan.moves, &mut self.core) else { return };
        let Some(engine) = self.nodes.get_mut(&from.node).and_then(|node| node.engine_mut()) else { return };
        let (elapsed, mut sample) = (Duration::from_nanos(self.plan.suspicion_ns / 4), LoadSample::default());
        let busy = if moves.overloaded == from.node && !self.is_healed { elapsed } else { elapsed / 10 };
        engine.sample_load(elapsed, busy, &mut sample);
        core.balancer.record_load(Instant(self.now), from, vec![sample.summarize()]);
    }

    pub(in crate::testing::sim) fn balance(&mut self) {
        let Some(core) = self.core.as_mut().filter(|_| self.plan.moves.is_some()) else { return };
        if let Some(observed) = observe(&core.state, &core.detector, Instant(self.now))
            && !self.plan.has(Feature::Consensus)
        {
            self.decide(&observed);
        }
        let Some(core) = &mut self.core else { return };
        let policy = |moves: Moves| LeaderPolicy {
            preferences: moves.preferred.map(Preference::Node).into_iter().collect(),
            follow_rate_min: moves.follows_clients.then_some(1),
        };
        core.balancer.configure_leaders(self.plan.moves.filter(|_| !self.is_healed).map(policy).unwrap_or_default());
        let pinned: Vec<GroupId> = core.state.pinned().collect();
        let unpin = (self.is_healed && !pinned.is_empty()).then_some(Order::Unpin(pinned));
        if let Some(order) = unpin.or_else(|| core.balancer.step(&core.state, Instant(self.now))) {
            return self.order(&order);
        }
        let refusal = core.balancer.repairs().iter().find_map(|&Repair { node, status }| {
            if let RepairStatus::TooFull(group, _) = status { Some((group, node)) } else { None }
        });
        // The final checks need every replica, so the operator overrules a true lack of room. A wrong refusal stays, and fails them.
        if let Some((group, node)) = refusal
            && self.is_healed
            && !self.has_room_for(group)
        {
            self.order(&Order::Refill(vec![(group, node)]));
        }
    }

    /// Whether a group surely fits a further node, by what the engines hold now and not by what the balancer has heard.
    fn has_room_for(&mut self, group: GroupId) -> bool {
        let groups: Vec<GroupId> = self.groups().collect();
        let mut loads = Vec::new();
        for (id, node) in &mut self.nodes {
            let Some(engine) = node.engine_mut() else { continue };
            let mut sample = LoadSample::default();
            engine.sample_load(Duration::ZERO, Duration::ZERO, &mut sample);
            loads.push((*id, sample.summarize()));
        }
        let sizes = || loads.iter().flat_map(|(_, load)| &load.sizes);
        let size_of = |group: GroupId| sizes().find(|(led, _)| *led == group).map(|(_, bytes)| *bytes);
        loads.iter().filter(|(node, _)| !self.is_holder(*node, group)).any(|(node, load)| {
            let assigned = groups.iter().copied().filter(|other| self.is_holder(*node, *other));
            let held: Option<u64> = assigned.map(size_of).sum();
            held.zip(size_of(group)).is_some_and(|(held, need)| held.max(load.used_bytes) + need <= load.memory_max)
        })
    }

    /// An operator orders a move, which may be invalid, or the core changes its leader.
    pub(in crate::testing::sim) fn order_move(&mut self) {
        if self.plan.has(Feature::Cutovers) && self.rng.u8(..4) > 0 {
            return self.order_cutover();
        }
        let group = self.any_group();
        let [from, to] = [(); 2].map(|()| NodeId(self.rng.u16(1..=self.plan.nodes + self.plan.joiners)));
        match self.rng.u8(..8) {
            0 => self.core.iter_mut().for_each(|core| core.balancer.restart()),
            1 | 2 => self.order(&Order::Unpin(vec![group])),
            3 | 4 => self.order(&Order::MoveLeader(group, to)),
            _ => self.order(&Order::MoveReplica(group, Transfer { from, to })),
        }
    }

    pub(in crate::testing::sim) fn order(&mut self, order: &Order) {
        let Some(core) = self.core.as_ref().filter(|core| core.state.is_formed()) else { return };
        let next = core.state.journal().next();
        self.operate(order.operation());
        let events = self.core.iter().flat_map(|core| core.state.journal().from(next));
        let causes: Vec<Cause> = events.filter_map(|recorded| Some(Decision::of(&recorded.event)?.cause)).collect();
        for cause in causes {
            match cause {
                Cause::Placement if self.plan.has(Feature::NoFaults) => self.note(SOMETIMES[4]),
                Cause::Placement => self.note(SOMETIMES[0]),
                Cause::CutLink => {}
                Cause::Load => self.note(SOMETIMES[1]),
                Cause::Operator => self.note(SOMETIMES[2]),
                Cause::Revert => self.note(SOMETIMES[3]),
                Cause::Clients => self.note(SOMETIMES[5]),
                Cause::PopularKey | Cause::Repair => {}
            }
        }
    }

    /// Whether a node is meant to hold a group in the end.
    pub(in crate::testing::sim) fn is_holder(&self, node: NodeId, group: GroupId) -> bool {
        let core = self.core.as_ref().filter(|_| self.plan.moves.is_some());
        core.is_none_or(|core| core.state.nodes_of(group).contains(&node))
    }

    /// Whether no group moves, the counts are within one as far as memory allows, and no node keeps a replica that has moved away.
    /// With a topology, leaders may be uneven: they avoid far nodes, and the ends of a link that was cut.
    pub(in crate::testing::sim) fn is_balanced(&self) -> bool {
        let Some(core) = &self.core else { return true };
        let is_even = |is_at: &dyn Fn(NodeId, GroupId) -> bool| {
            let counts = self.nodes.keys().map(|node| self.groups().filter(|group| is_at(*node, *group)).count());
            counts.clone().max() <= counts.min().map(|least| least + 1)
        };
        let lacks_memory = || {
            let (balancer, now) = (&core.balancer, Instant(self.now));
            let is_full = |order| matches!(balancer.check(&core.state, now, &order), Err(OrderError::Full { .. }));
            let planned = balancer.progress(&core.state, now).planned.into_iter();
            planned.filter_map(|step| Some(Order::MoveReplica(step.group, step.replica?))).any(is_full)
        };
        let has_released = |(id, node): (&NodeId, &crate::testing::sim::Node)| {
            let mut held = node.engine().into_iter().flat_map(crate::engine::Engine::status);
            held.all(|status| self.is_holder(*id, status.group) || status.last == LogIndex(0))
        };
        self.groups().all(|group| {
            core.state.is_at_rest(group) && core.state.nodes_of(group).len() == core.state.quorum_config().replicas()
        }) && ((is_even(&|node, group| self.is_holder(node, group))
            && (self.plan.topology.is_some() || is_even(&|node, group| self.leader_of(group) == node)))
            || lacks_memory())
            && self.nodes.iter().all(has_released)
    }
}
