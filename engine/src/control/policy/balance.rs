//! Evens out replicas, leaders and load. It runs on the leader of the core, outside the replicated state: only its decisions
//! are logged, so builds that balance differently still agree. This module is not a stable API.
//!
//! ```text
//! balancer ── order ──▶ the group's nodes and preferred leader ──▶ planner: copy, promote, transfer leadership, remove
//! ```
//!
//! The balancer keeps no plan. Each step computes the moves that are left ([`layout`]) and starts a few, so a new leader of the
//! core goes on where the last one stopped. A group that was moved for its load or by an operator is *pinned*: it counts where it
//! was before, so that evening out the counts neither undoes the move nor compensates for it.
//!
//! Replacing the replicas of a dead node, and those that a drain has dropped, comes before all that. Every move needs room on its target.
//!
//! For a leader, the first of these decides: a pin or a drain, the preferences of the [`LeaderPolicy`], the node of its clients,
//! a near quorum, load, counts. The ends of a cut link are given no leaders; the planner takes away those that they have.
//!
//! # Time and units
//! The core node's monotonic clock.
//!
//! # Bounds
//! One move per group at a time, `COPIES_PER_NODE_MAX` copies to one node, and `TRANSFERS_MAX` changes of leader alone.

mod admission;
mod clients;
pub mod layout;
mod leaders;
mod load;
mod repair;
mod room;
mod stability;
mod targets;

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::feature::FeatureVersion;
use crate::base::ids::{GroupId, NodeId, ReplicaId};
use crate::base::time::Instant;
use crate::control::policy::detector::Detector;
use crate::control::policy::network::Reach;
use crate::control::policy::planner::Planner;
use crate::control::state::State;
use crate::control::types::operation;
use crate::util::flat::{FlatMap, FlatSet};

use admission::Admission;
use layout::{Holder, Placed};
use load::Loads;
use repair::Repairs;
use room::Room;
use stability::Stability;
use targets::Targets;

pub use leaders::{LeaderPolicy, Preference};
pub use load::{CpuReport, LoadReport};
pub use repair::{Repair, RepairStatus};

pub use crate::control::types::order::{Cause, Decision, Move, Order, OrderError, Reshape, Transfer};
pub use crate::control::types::reserved::{Query, describe};

const COPIES_PER_NODE_MAX: usize = 8;
const TRANSFERS_MAX: usize = 8;
/// More would not fit a value of the core.
const DECISIONS_PER_ORDER_MAX: usize = 12;
/// Likewise.
const CUTS_RECORDED_MAX: usize = 128;
const STEPS_PER_SETTLE: u32 = 20;
const PLANNED_SHOWN_MAX: usize = 1000;

/// The balancer's configuration.
#[derive(Clone, Copy, Debug)]
pub struct BalanceSettings {
    /// Whether it evens out counts and load.
    pub is_automatic: bool,
    /// Whether it may split a group that overloads a CPU by itself, and merge the parts later.
    pub may_split: bool,
    /// The busy time of a CPU above which it is relieved, in percent.
    pub capacity_percent: u64,
    /// How long a group stays where its load or its clients have taken it.
    pub cool_down: Duration,
    /// How long a change or an overload must last before the balancer acts on it.
    pub settle: Duration,
    /// How long a node must be down before its replicas are replaced.
    pub repair_after: Duration,
}

impl Default for BalanceSettings {
    fn default() -> Self {
        Self {
            is_automatic: true,
            may_split: false,
            capacity_percent: 90,
            cool_down: Duration::from_secs(60),
            settle: Duration::from_secs(2),
            repair_after: Duration::from_secs(60),
        }
    }
}

/// The moves in progress and those planned next.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Progress {
    /// Whether automatic moves are paused or switched off.
    pub paused: bool,
    /// The moves that have begun.
    pub moving: Vec<Move>,
    /// The splits and merges that have begun.
    pub reshaping: Vec<Reshape>,
    /// The first of the moves that would even out the counts.
    pub planned: Vec<Move>,
    /// How many there are in all.
    pub planned_count: usize,
    /// The groups that the balancer leaves alone.
    pub pinned: Vec<GroupId>,
    /// How many other groups are changing their members or write quorum, as after `QUORUM CONFIG` or a restart, or lack a
    /// replica that a live node could take.
    #[serde(default)]
    pub reconfiguring_count: usize,
}

/// Decides which groups move, from the core's state and the nodes' load.
#[derive(Debug, Default)]
pub struct Balancer {
    settings: BalanceSettings,
    policy: LeaderPolicy,
    loads: Loads,
    stability: Stability,
    repairs: Repairs,
    admission: Admission,
    reach: Reach,
    /// The groups that nodes cannot lead, or that the planner would not hand over to them. A move there would fail, and lengthen
    /// the node's back-off beyond its recovery.
    declined: FlatSet<(NodeId, GroupId)>,
    step_at: Instant,
    /// The index of the core's next event when no move could begin, and when to plan again if it is still the same. Every change
    /// of placement records an event.
    idle: (u64, Instant),
}

impl Balancer {
    /// Replaces the settings.
    pub fn configure(&mut self, settings: BalanceSettings) {
        self.settings = settings;
    }

    /// Takes the load that a node reports about once a second.
    pub fn record_load(&mut self, now: Instant, from: ReplicaId, report: LoadReport) {
        if let Some(rate_min) = self.policy.follow_rate_min {
            self.loads.clients.record(now, from, &report, (rate_min, self.settings.cool_down));
        }
        self.loads.record(&self.settings, now, from, report);
    }

    /// Adopts the planner's view of the network, and the nodes' reports. To be called before each [`Self::step`].
    pub(crate) fn observe(&mut self, planner: &Planner, detector: &Detector, state: &State, now: Instant) {
        if now < self.step_at {
            return;
        }
        self.declined = detector.declined().chain(planner.backed_off(now)).collect();
        let reach = planner.reach(state, now);
        if reach != self.reach {
            self.reach = reach;
            self.idle = Default::default();
        }
    }

    /// Forgets what it has observed as the leader of the core.
    pub fn restart(&mut self) {
        (self.stability, self.repairs, self.idle) = Default::default();
    }

    /// Returns what to do next, if anything. To be called often, and only after the previous order has ended.
    pub fn step(&mut self, state: &State, now: Instant) -> Option<Order> {
        if now < self.step_at || !state.is_formed() || !state.is_supported() {
            return None;
        }
        let settings = self.settings;
        self.step_at = now.saturating_add(settings.settle / STEPS_PER_SETTLE);
        self.stability.observe(state, settings.settle, now);
        let cuts = &self.reach.cuts()[..self.reach.cuts().len().min(CUTS_RECORDED_MAX)];
        if state.cuts() != cuts {
            return Some(Order::RecordCuts(cuts.to_vec()));
        }
        // A failed move is taken back even while paused: its group would be left with a replica too few.
        let mut decisions = self.reverts(state, now);
        if decisions.is_empty() && self.repairs.is_due(state, now) {
            let holders = self.holders(state, now);
            decisions = self.repairs.step(&settings, now, state, (&self.loads, &holders));
        }
        // The other moves are planned again in the next step, with the room that is left.
        if let Some(refill) = self.refill(state, now) {
            return Some(refill);
        }
        if decisions.is_empty() && !self.is_paused(state) && self.stability.are_nodes_settled(now) {
            if let Some(merge) = self.loads.merge(&settings, now, state) {
                return Some(decide(state, vec![merge]));
            }
            let idle: Vec<GroupId> =
                state.pinned().filter(|group| state.pin_cause(*group) == Some(Cause::Load)).collect();
            if !idle.is_empty() && self.loads.has_calmed(&settings, now) {
                return Some(Order::Unpin(idle.into_iter().take(DECISIONS_PER_ORDER_MAX).collect()));
            }
            if self.stability.are_leaders_settled(now) {
                decisions = self.follow_clients(state, now);
                let until = now.saturating_add(settings.cool_down);
                decisions.iter().for_each(|decision| self.loads.clients.record_move(decision.step.group, until));
            }
            if decisions.is_empty() {
                decisions = self.next_moves(state, now);
            }
            if decisions.is_empty() && self.stability.are_leaders_settled(now) {
                let holders = self.holders(state, now);
                decisions = self.loads.relieve(&settings, now, state, (&holders, &self.reach, &self.declined));
            }
            decisions.retain(|it| it.step.replica.is_none() || may_move_replica(state, it.step.group));
        }
        decisions.truncate(DECISIONS_PER_ORDER_MAX);
        decisions
            .iter()
            .filter(|it| it.cause != Cause::Revert)
            .for_each(|decision| self.stability.expect(&decision.step));
        (!decisions.is_empty()).then(|| decide(state, decisions))
    }

    /// Checks what the replicated state cannot: that the targets of an operator's move or merge have room.
    pub(crate) fn check(&self, state: &State, now: Instant, order: &Order) -> Result<(), OrderError> {
        if let Order::MoveReplica(..) | Order::Reshape(_) = order {
            state.check_order(order)?;
        }
        match *order {
            Order::MoveReplica(group, transfer) => self.loads.room(state, now).check(group, transfer.to),
            Order::Reshape(Reshape::Merge { first, second }) => self.loads.room(state, now).check_merge(first, second),
            // Only the leader of the core chooses the targets of a drain.
            Order::Drain { .. } => Err(OrderError::Malformed),
            Order::Reshape(_)
            | Order::Decide(_)
            | Order::MoveLeader(..)
            | Order::Unpin(_)
            | Order::Pause(_)
            | Order::Adopt(_)
            | Order::Refill(_)
            | Order::RecordCuts(_) => Ok(()),
        }
    }

    /// Checks that each of these groups fits its node.
    pub(in crate::control) fn check_copies(
        &self,
        state: &State,
        now: Instant,
        copies: &[(GroupId, NodeId)],
    ) -> Result<(), OrderError> {
        self.loads.room(state, now).check_all(copies)
    }

    /// Returns what to propose for a decision that may assign replicas, if they fit their nodes.
    pub(in crate::control) fn admit(
        &mut self,
        state: &State,
        now: Instant,
        decision: operation::Decision,
    ) -> Result<operation::Decision, OrderError> {
        let holders = self.holders(state, now);
        self.admission.admit((&self.loads, &holders), state, now, decision)
    }

    /// Returns what becomes of the replicas of each node that is down, and what holds up a refill, as of the last step.
    #[must_use]
    pub fn repairs(&self) -> &[Repair] {
        self.repairs.findings()
    }

    /// Answers a read of the core's keys, if it is a [`Query`].
    pub(in crate::control) fn answer(&self, state: &State, now: Instant, query: Query) -> Vec<u8> {
        let json = match query {
            Query::Plan => serde_json::to_vec(&self.progress(state, now)),
            Query::Load => serde_json::to_vec(&self.loads.reports(state, now)),
        };
        json.expect("plain data")
    }

    /// Returns what moves, and what would move next.
    #[must_use]
    pub fn progress(&self, state: &State, now: Instant) -> Progress {
        let holders = self.holders(state, now);
        let mut planned = layout::plan(&holders, &self.groups_to_lay_out(state, &holders));
        let planned_count = planned.len();
        planned.truncate(PLANNED_SHOWN_MAX);
        let moving = group_ids(state).filter_map(|group| state.move_of(group)).take(PLANNED_SHOWN_MAX).collect();
        let reshaping = state.reshapes().take(PLANNED_SHOWN_MAX).cloned().collect();
        let targets = Targets::new(state, &holders);
        let refills = state.under_replicated().filter(|group| !targets.ranked(*group, None).is_empty());
        let reconfiguring: FlatSet<GroupId> =
            group_ids(state).filter(|group| state.is_reconfiguring(*group)).chain(refills).collect();
        Progress {
            paused: self.is_paused(state),
            moving,
            reshaping,
            planned,
            planned_count,
            pinned: state.pinned().collect(),
            reconfiguring_count: reconfiguring.len(),
        }
    }

    fn is_paused(&self, state: &State) -> bool {
        state.is_balancing_paused() || !self.settings.is_automatic
    }

    fn holders(&self, state: &State, now: Instant) -> Vec<Holder> {
        let holder = |id: NodeId| {
            let replica_id = state.live_incarnation(id);
            let leads = replica_id
                .is_some_and(|replica_id| !state.off().contains(&replica_id) && self.stability.trusts(replica_id, now));
            let host = state.roster().listeners().get(&id).map(|addresses| addresses.peer.ip());
            let host = host.filter(|host| !host.is_loopback()).map(|host| host.to_string());
            let zone = state.zone_of(id);
            Holder {
                id,
                leader_rank: self.policy.rank(id, zone.as_deref()),
                domains: [zone, host],
                takes_replicas: replica_id.is_some(),
                takes_leaders: leads && !self.reach.is_avoided(id),
            }
        };
        state.holders().map(holder).collect()
    }

    /// Returns the order that gives under-replicated groups the nodes that have room for them.
    fn refill(&mut self, state: &State, now: Instant) -> Option<Order> {
        if state.feature_version() < FeatureVersion::V7 || state.under_replicated().next().is_none() {
            return None;
        }
        let holders = self.holders(state, now);
        let copies = self.repairs.refill(now, state, (&self.loads, &holders));
        (!copies.is_empty()).then_some(Order::Refill(copies))
    }

    /// Takes back the moves whose target is down or does not take over.
    fn reverts(&self, state: &State, now: Instant) -> Vec<Decision> {
        let has_failed = |moved: &Transfer| self.stability.has_failed(moved.to, now);
        let back = |Transfer { from, to }| Transfer { from: to, to: from };
        let revert = |moving: Move| {
            let replica = moving.replica.filter(|moved| has_failed(moved) && state.check_target(moved.from).is_ok());
            let leader = moving
                .leader
                .filter(|moved| has_failed(moved) || self.stability.has_transfer_failed(moving.group, now));
            let moved = replica.or(leader)?;
            let reason =
                format!("node {} {}", moved.to, if has_failed(&moved) { "is down" } else { "has not taken over" });
            let step = Move { replica: replica.map(back), leader: leader.map(back), ..moving };
            Some(Decision::new(step, Cause::Revert, reason))
        };
        group_ids(state).filter_map(|group| revert(state.move_of(group)?)).collect()
    }

    /// Returns the moves of the layout that may begin now.
    fn next_moves(&mut self, state: &State, now: Instant) -> Vec<Decision> {
        if self.idle.0 == state.journal().next() && now < self.idle.1 {
            return Vec::new();
        }
        let holders = self.holders(state, now);
        let groups = self.groups_to_lay_out(state, &holders);
        let mut moves = layout::plan(&holders, &groups);
        // No event records that clients have left.
        let is_balanced = moves.is_empty()
            && !self.loads.clients.has_destinations()
            && holders.iter().all(|holder| holder.takes_leaders == holder.takes_replicas);
        moves.dedup_by_key(|step| step.group);
        let is_declined = |step: &Move| step.leader.is_some_and(|it| self.declined.contains(&(it.to, step.group)));
        moves.retain(|step| step.replica.is_some() || !is_declined(step));
        let (mut pace, mut room) = (Pace::of(state), self.loads.room(state, now));
        let are_leaders_settled = self.stability.are_leaders_settled(now);
        let begin = |step: Move| {
            let is_copying = |moved: Transfer| {
                groups
                    .binary_search_by_key(&step.group, |placed| placed.group)
                    .is_ok_and(|at| groups[at].uncopied.contains(&moved.from))
            };
            let is_promotion = leaders::is_promotion(&holders, &step);
            let nearer = leaders::explain_by_distance(&self.reach, state, &step);
            let is_ready = state.is_at_rest(step.group)
                || ((is_promotion || nearer.is_some()) && leaders::may_transfer(state, step.group));
            // The target of a drain changes before it has copied much.
            let step = match step.replica.is_some_and(is_copying) {
                true if are_leaders_settled => step,
                true => Move { leader: None, ..step },
                false => (are_leaders_settled && is_ready).then_some(step)?,
            };
            let is_begun = pace.try_begin(&step, &mut room);
            let reason = || match step.leader.filter(|_| is_promotion) {
                Some(Transfer { from, to }) => format!("balance.leaders prefers node {to} to node {from}"),
                None => nearer.unwrap_or_else(|| counts_of(&step, &groups)),
            };
            is_begun.then(|| Decision::new(step, Cause::Placement, reason()))
        };
        let decisions: Vec<Decision> = moves.into_iter().filter_map(begin).take(DECISIONS_PER_ORDER_MAX).collect();
        if decisions.is_empty() {
            let plan_at = if is_balanced { Instant(u64::MAX) } else { now.saturating_add(self.settings.settle / 2) };
            self.idle = (state.journal().next(), plan_at);
        }
        decisions
    }
}

/// The moves in progress.
struct Pace {
    /// By target: how many replicas it copies.
    copies: FlatMap<NodeId, usize>,
    transfers: usize,
}

impl Pace {
    fn of(state: &State) -> Self {
        let mut copies: FlatMap<NodeId, usize> = FlatMap::new();
        state
            .groups()
            .flat_map(|record| record.learners())
            .for_each(|replica_id| *copies.entry(replica_id.node).or_default() += 1);
        let transfers =
            group_ids(state).filter_map(|group| state.move_of(group)).filter(|it| it.replica.is_none()).count();
        Self { copies, transfers }
    }

    fn try_begin(&mut self, step: &Move, room: &mut Room<'_>) -> bool {
        let Some(Transfer { to, .. }) = step.replica else {
            self.transfers += 1;
            return self.transfers <= TRANSFERS_MAX;
        };
        let count = self.copies.entry(to).or_default();
        let may_begin = *count < COPIES_PER_NODE_MAX && room.check(step.group, to).is_ok();
        if may_begin {
            *count += 1;
            room.reserve(step.group, to);
        }
        may_begin
    }
}

fn decide(state: &State, decisions: Vec<Decision>) -> Order {
    let version = |decision: &Decision| state.group(decision.step.group).map_or(0, |record| record.version());
    Order::Decide(decisions.into_iter().map(|decision| (version(&decision), decision)).collect())
}

fn group_ids(state: &State) -> impl Iterator<Item = GroupId> {
    state.groups().map(|record| record.active().group)
}

/// Whether the balancer may move a replica of this group. A cluster that began as one node keeps its only replicas in place until
/// three nodes are up: spread over two, they would be lost with either.
fn may_move_replica(state: &State, group: GroupId) -> bool {
    state.nodes_of(group).len() > 1
        || state.birth().nodes.len() > 1
        || state.holders().filter_map(|node| state.live_incarnation(node)).count() >= 3
}

/// Returns where the groups count, and which are free to move.
fn placed(state: &State) -> Vec<Placed> {
    let is_up = |node: &NodeId| state.live_incarnation(*node).is_some();
    let placed = |group| {
        let (nodes, leader) = state.counted_placement(group);
        let is_free = state.pin_cause(group).is_none() && state.is_led(group) && !state.is_source(group);
        let is_moving = state.move_of(group).is_some_and(|moving| moving.replica.is_some());
        let learners = state.group(group).filter(|_| is_moving).into_iter().flat_map(|record| record.learners());
        let (uncopied, moves_replicas) = (
            learners.map(|replica_id| replica_id.node).collect(),
            is_free && nodes.iter().all(is_up) && may_move_replica(state, group),
        );
        Placed {
            group,
            nodes: nodes.to_vec(),
            uncopied,
            leader: leader.filter(is_up),
            moves_replicas,
            moves_leader: is_free,
            far: Vec::new(),
        }
    };
    group_ids(state).map(placed).collect()
}

/// Returns the counts that have led to a move.
fn counts_of(step: &Move, groups: &[Placed]) -> String {
    let replicas = step.replica.map(|Transfer { from, to }| {
        let [gives, takes] = [from, to].map(|node| groups.iter().filter(|group| group.nodes.contains(&node)).count());
        format!("node {from} holds {gives} replicas and node {to} holds {takes}")
    });
    let leaders = step.leader.map(|Transfer { from, to }| {
        let [gives, takes] = [from, to].map(|node| groups.iter().filter(|group| group.leader == Some(node)).count());
        format!("node {from} leads {gives} groups and node {to} leads {takes}")
    });
    replicas.into_iter().chain(leaders).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests;
