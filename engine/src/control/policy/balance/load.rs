//! The load that nodes report, and the moves that relieve a CPU above its capacity.
//!
//! The busy time of a CPU is shared among its groups by their operations. Moves are made only if together they lower the peak
//! by a tenth and leave their targets below capacity, so a cluster that is evenly overloaded stays as it is. Leaders move before
//! replicas, which have to be copied. A group that no other node can take is split, if that is allowed. Forwarding a
//! request costs a node as much as leading it, so a group does not leave the node at which its requests enter.
//!
//! # Time and units
//! Loads are in thousandths of one CPU. A report counts for [`FRESH_FOR`].

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::clients::Clients;
use super::layout::Holder;
use super::leaders::rank;
use super::room::Room;
use super::targets::crowding_after;
use super::{BalanceSettings, Cause, Decision, Move, Reshape, TRANSFERS_MAX, Transfer};
use crate::base::ids::{GroupId, NodeId, ReplicaId, Slot};
use crate::base::time::Instant;
use crate::control::policy::network::Reach;
use crate::control::state::State;
use crate::protocol::load::{CpuLoad, GroupLoad};
use crate::util::flat::{FlatMap, FlatSet};

/// Fewer samples say too little about where the load of a part is.
const PART_SAMPLES_MIN: usize = 8;
pub(super) const FRESH_FOR: Duration = Duration::from_secs(3);

/// What a node reports: one load for each CPU. The groups of partition `p` live on CPU `p` modulo their number.
pub type LoadReport = Vec<CpuLoad>;

/// The load of one CPU, as operators see it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CpuReport {
    /// Its node.
    pub node: NodeId,
    /// Its number there.
    pub cpu: usize,
    /// Its busy time.
    pub busy_percent: u64,
    /// Bytes of keys and values.
    pub used_bytes: u64,
    /// Their limit.
    pub memory_max: u64,
    /// Its busiest groups.
    pub groups: Vec<GroupReport>,
}

/// The part of one group in that.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GroupReport {
    /// The group.
    pub group: GroupId,
    /// Its share of the CPU's time.
    pub busy_percent: u64,
    /// Requests per second that it serves as the leader.
    pub requests: u64,
    /// The key that most of its requests name, if there is one.
    pub hot_key: Option<String>,
}

/// A node and the number of one of its CPUs.
pub(super) type Cpu = (NodeId, usize);

#[derive(Debug, Default)]
pub(super) struct Loads {
    pub(super) clients: Clients,
    nodes: FlatMap<NodeId, (ReplicaId, Instant, LoadReport)>,
    /// Bytes of each group, as its leader has reported last.
    sizes: FlatMap<GroupId, u64>,
    /// Since when a CPU has been above capacity without a break, or a move that concerns it.
    overloaded_since: FlatMap<Cpu, Instant>,
    /// When a CPU was last above 4/9 of its capacity: 40 % by default.
    busy_at: Instant,
    /// When no two parts were calm enough to be merged, last.
    unmergeable_at: Instant,
    /// Until when a group is neither moved nor reported for its load.
    cools_until: FlatMap<GroupId, Instant>,
}

impl Loads {
    pub(super) fn record(&mut self, settings: &BalanceSettings, now: Instant, from: ReplicaId, mut report: LoadReport) {
        let capacity = capacity_of(settings);
        for (number, cpu) in report.iter_mut().enumerate() {
            self.sizes.extend(core::mem::take(&mut cpu.sizes));
            cpu.ingress = Vec::new();
            if cpu.busy_permille >= capacity {
                self.overloaded_since.entry((from.node, number)).or_insert(now);
            } else {
                self.overloaded_since.remove(&(from.node, number));
            }
            if 9 * cpu.busy_permille >= 4 * capacity {
                self.busy_at = now;
            }
        }
        self.nodes.insert(from.node, (from, now, report));
    }

    fn fresh(&self, state: &State, now: Instant, node: NodeId) -> Option<&LoadReport> {
        let (replica_id, at, report) = self.nodes.get(&node)?;
        // A CPU that has not sampled its load yet reports no memory limit.
        let is_complete = !report.is_empty() && report.iter().all(|cpu| cpu.memory_max > 0);
        (state.is_current(*replica_id) && now.since(*at) <= FRESH_FOR && is_complete).then_some(report)
    }

    /// Returns the CPU of `node` on which `group` lives.
    pub(super) fn cpu_of(&self, state: &State, now: Instant, group: GroupId, node: NodeId) -> Option<(Cpu, &CpuLoad)> {
        let report = self.fresh(state, now, node)?;
        let number = state.first_of(group).0 as usize % report.len();
        Some(((node, number), &report[number]))
    }

    /// Whether a split or merge of a group may stall its nodes for long enough to cause a failover.
    fn is_large(&self, state: &State, now: Instant, group: GroupId) -> bool {
        let mut cpus = state.nodes_of(group).iter().filter_map(|node| self.cpu_of(state, now, group, *node));
        cpus.any(|(_, cpu)| cpu.large.contains(&group))
    }

    /// Returns the memory that is left, beside the groups that are being copied. Cost: one pass over the groups.
    pub(super) fn room<'a>(&'a self, state: &'a State, now: Instant) -> Room<'a> {
        Room::new(self, state, now)
    }

    /// Returns the bytes of a group, if a leader has reported them.
    pub(super) fn size_of(&self, group: GroupId) -> Option<u64> {
        self.sizes.get(&group).copied()
    }

    /// Whether a report of a node has arrived at `at` or later.
    pub(super) fn has_reported_since(&self, node: NodeId, at: Instant) -> bool {
        self.nodes.get(&node).is_some_and(|(_, arrived_at, _)| *arrived_at >= at)
    }

    /// Whether every CPU has been far below its capacity for the cool-down.
    pub(super) fn has_calmed(&self, settings: &BalanceSettings, now: Instant) -> bool {
        now.since(self.busy_at) >= settings.cool_down
    }

    /// Returns a merge of two groups that were split for a load which is over.
    pub(super) fn merge(&mut self, settings: &BalanceSettings, now: Instant, state: &State) -> Option<Decision> {
        // Together they must be calm too, or the load that they were split for is not over.
        let busy = |group: GroupId| {
            let leader = state.group(group)?.active().leader;
            Some(self.cpu_of(state, now, group, leader)?.1.busy_permille)
        };
        let is_calm = |(left, right): &(GroupId, GroupId)| {
            busy(*left).zip(busy(*right)).is_some_and(|(left, right)| 9 * (left + right) < 4 * capacity_of(settings))
        };
        let neighbors = state.automatic_neighbors().take_while(|_| settings.may_split);
        let calm: Vec<(GroupId, GroupId)> = neighbors.filter(is_calm).collect();
        if calm.is_empty() {
            self.unmergeable_at = now;
        }
        if !self.has_calmed(settings, now) || now.since(self.unmergeable_at) < settings.cool_down {
            return None;
        }
        let size = |group: &GroupId| self.sizes.get(group).copied();
        let (first, second) = calm.into_iter().find_map(|(left, right)| {
            // The smaller one is copied.
            let (first, second) = if size(&left) >= size(&right) { (left, right) } else { (right, left) };
            let is_free = |group| {
                self.cools_until.get(&group).is_none_or(|until| now >= *until)
                    && state.pin_cause(group) != Some(Cause::Operator)
                    && !self.is_large(state, now, group)
            };
            let is_possible =
                is_free(first) && is_free(second) && state.check_reshape(&Reshape::Merge { first, second }).is_ok();
            (is_possible && self.room(state, now).check_merge(first, second).is_ok()).then_some((first, second))
        })?;
        self.cools_until.insert(first, now.saturating_add(settings.cool_down));
        let reason = format!("every thread has been below {}% for the cool-down", settings.capacity_percent * 4 / 9);
        Some(Decision::reshaping(Reshape::Merge { first, second }, Cause::Load, reason))
    }

    pub(super) fn reports(&self, state: &State, now: Instant) -> Vec<CpuReport> {
        let nodes = self.nodes.keys().filter_map(|node| Some((*node, self.fresh(state, now, *node)?)));
        let cpus = nodes.flat_map(|(node, report)| report.iter().enumerate().map(move |(cpu, load)| (node, cpu, load)));
        let report = |(node, cpu, load): (NodeId, usize, &CpuLoad)| {
            let group = |of: &GroupLoad| GroupReport {
                group: of.group,
                busy_percent: load.share(of.operations) / 10,
                requests: of.requests,
                hot_key: of.hot_key.clone(),
            };
            let (&CpuLoad { used_bytes, memory_max, .. }, groups) = (load, load.groups.iter().map(group).collect());
            CpuReport { node, cpu, busy_percent: load.busy_permille / 10, used_bytes, memory_max, groups }
        };
        cpus.map(report).collect()
    }

    /// Returns the moves that relieve one overloaded CPU, or the finding that one key overloads it, or a split.
    pub(super) fn relieve(
        &mut self,
        settings: &BalanceSettings,
        now: Instant,
        state: &State,
        (holders, reach, declined): (&[Holder], &Reach, &FlatSet<(NodeId, GroupId)>),
    ) -> Vec<Decision> {
        self.cools_until.retain(|_, until| now < *until);
        self.sizes.retain(|group, _| state.group(*group).is_some());
        let overloaded = self.overloaded_since.iter().filter(|(_, since)| now.since(**since) >= settings.settle);
        let relief = |cpu: Cpu| {
            let load = self.fresh(state, now, cpu.0)?.get(cpu.1)?;
            let capacity = capacity_of(settings);
            let relief = Relief { loads: self, state, holders, reach, declined, now, capacity, node: cpu.0, load };
            let moves = relief.moves(false).or_else(|| relief.moves(true));
            Some((
                cpu,
                moves.or_else(|| relief.popular_key()).or_else(|| relief.split().filter(|_| settings.may_split))?,
            ))
        };
        let Some((cpu, decisions)) = overloaded.map(|(cpu, _)| *cpu).find_map(relief) else { return Vec::new() };
        self.overloaded_since.remove(&cpu);
        for Decision { step, .. } in &decisions {
            self.cools_until.insert(step.group, now.saturating_add(settings.cool_down));
            // The target's report is outdated, so nothing else may count on its spare capacity.
            step.replica.or(step.leader).and_then(|moved| self.nodes.remove(&moved.to));
        }
        decisions
    }
}

fn capacity_of(settings: &BalanceSettings) -> u64 {
    10 * settings.capacity_percent
}

/// One overloaded CPU.
struct Relief<'a> {
    loads: &'a Loads,
    state: &'a State,
    holders: &'a [Holder],
    reach: &'a Reach,
    /// The groups that nodes cannot lead.
    declined: &'a FlatSet<(NodeId, GroupId)>,
    now: Instant,
    capacity: u64,
    node: NodeId,
    load: &'a CpuLoad,
}

impl Relief<'_> {
    fn is_free(&self, group: GroupId) -> bool {
        !self.loads.cools_until.contains_key(&group)
            && self.state.is_at_rest(group)
            && self.state.pin_cause(group) != Some(Cause::Operator)
    }

    /// Moves the busiest groups until the CPU is below capacity and the peak a tenth lower; `None` if the peak is not.
    fn moves(&self, may_copy: bool) -> Option<Vec<Decision>> {
        let (before, mut left) = (self.load.busy_permille, self.load.busy_permille);
        let goal = before * 9 / 10;
        let (mut targets, mut decisions) = (FlatMap::<Cpu, u64>::new(), Vec::new());
        let mut room = may_copy.then(|| self.loads.room(self.state, self.now));
        for group in self.load.groups.iter().filter(|of| self.is_free(of.group)) {
            let options = self.holders.iter().filter_map(|holder| {
                let (step, share) = self.option(group, holder, room.as_ref())?;
                let (cpu, load) = self.loads.cpu_of(self.state, self.now, group.group, holder.id)?;
                let after = targets.get(&cpu).unwrap_or(&load.busy_permille) + share;
                (share > 0 && after <= goal && after < self.capacity).then_some((step, share, cpu, after))
            });
            let Some((step, share, cpu, after)) =
                options.min_by_key(|(_, share, _, after)| *after.max(&left.saturating_sub(*share)))
            else {
                continue;
            };
            let [busy, capacity, percent, there] = [before, self.capacity, share, after - share].map(|load| load / 10);
            let reason = format!(
                "node {} is at {busy}% with a capacity of {capacity}%; the move shifts {percent}% to node {} at {there}%",
                self.node, cpu.0
            );
            decisions.push(Decision::new(step, Cause::Load, reason));
            targets.insert(cpu, after);
            if let Some((room, moved)) = room.as_mut().zip(step.replica) {
                room.reserve(group.group, moved.to);
            }
            left = left.saturating_sub(share);
            if (left <= goal && left < self.capacity) || decisions.len() == TRANSFERS_MAX {
                break;
            }
        }
        (left <= goal).then_some(decisions)
    }

    /// Returns how a group can move to `to`, and how much load goes with it. Replicas move only with `room`.
    fn option(&self, of: &GroupLoad, to: &Holder, room: Option<&Room<'_>>) -> Option<(Move, u64)> {
        let (group, transfer) = (of.group, Transfer { from: self.node, to: to.id });
        let (nodes, leads) = (self.state.nodes_of(group), self.state.group(group)?.active().leader == self.node);
        let may_lead = to.takes_leaders && !self.declined.contains(&(to.id, group));
        if to.id == self.node || !nodes.contains(&self.node) || (leads && !may_lead) {
            return None;
        }
        let own_rank = rank(self.holders, self.node);
        let is_about_to_lead = |node: NodeId| {
            leads
                && self.loads.clients.destination(group) == Some(node)
                && self.state.pin_cause(group).is_none()
                && rank(self.holders, node) <= own_rank
        };
        let keeps = |node: &NodeId| {
            self.loads.clients.enters_at(group, *node) && (*node == self.node || is_about_to_lead(*node))
        };
        let is_far = |node: NodeId| self.reach.is_far(self.state, group, node);
        if (leads && (to.leader_rank, is_far(to.id)) > (own_rank, is_far(self.node))) || nodes.iter().any(keeps) {
            return None;
        }
        let leader = leads.then_some(transfer);
        if nodes.contains(&to.id) {
            return leads.then(|| (Move { group, replica: None, leader }, self.leader_share(of, to.id)));
        }
        let crowding_with = |to: NodeId| crowding_after(self.holders, nodes, Transfer { from: self.node, to });
        let may_move =
            to.takes_replicas && room?.check(group, to.id).is_ok() && crowding_with(to.id) <= crowding_with(self.node);
        may_move.then(|| (Move { group, replica: Some(transfer), leader }, self.load.share(of.operations)))
    }

    /// Returns how much more the group costs its leader than the follower on `node`. Those two swap their loads.
    fn leader_share(&self, of: &GroupLoad, node: NodeId) -> u64 {
        let theirs = self.loads.cpu_of(self.state, self.now, of.group, node).and_then(|(_, load)| {
            Some(load.share(load.groups.iter().find(|other| other.group == of.group)?.operations))
        });
        let difference = theirs.map_or(0, |theirs| self.load.share(of.operations).saturating_sub(theirs));
        difference.max(self.load.share(of.requests))
    }

    /// Splits the busiest group into parts of equal load: one stays, and each of the others goes to a node that has capacity for it.
    fn split(&self) -> Option<Vec<Decision>> {
        let of = self.load.groups.first().filter(|of| self.is_free(of.group) && of.hot_key.is_none())?;
        if self.loads.is_large(self.state, self.now, of.group) {
            return None;
        }
        let active = self.state.group(of.group)?.active();
        let (share, room) = (self.load.share(of.operations), self.loads.room(self.state, self.now));
        let target = |holder: &Holder| {
            let (_, moved) = self.option(of, holder, Some(&room)).filter(|_| active.leader == self.node)?;
            Some((self.loads.cpu_of(self.state, self.now, of.group, holder.id)?.1.busy_permille, moved, holder.id))
        };
        let mut targets: Vec<(u64, u64, NodeId)> = self.holders.iter().filter_map(target).collect();
        targets.sort();
        let samples: Vec<Slot> = of.slots.iter().copied().filter(|slot| active.slots.contains(*slot)).collect();
        let fits = |parts: &usize| {
            targets[..parts - 1].iter().all(|(busy, moved, _)| busy + moved / (*parts as u64) < self.capacity)
        };
        let parts = (2..=self.state.parts_max(of.group).min(targets.len() + 1).min(samples.len() / PART_SAMPLES_MIN))
            .rev()
            .find(fits)?;
        let mut at: Vec<Slot> =
            (1..parts).map(|part| samples[part * samples.len() / parts]).filter(|slot| *slot > samples[0]).collect();
        at.dedup();
        // Like a move, it has to lower the peak by a tenth.
        let staying = samples.partition_point(|slot| at.first().is_none_or(|next| slot < next));
        if 10 * share * ((samples.len() - staying) as u64) < self.load.busy_permille * samples.len() as u64 {
            return None;
        }
        let leaders =
            [self.node].into_iter().chain(targets.iter().map(|(.., node)| *node)).take(at.len() + 1).collect();
        let [busy, capacity, share] = [self.load.busy_permille, self.capacity, share].map(|load| load / 10);
        let reason = format!(
            "node {} is at {busy}% with a capacity of {capacity}%, and no other node can take the group's {share}%",
            self.node
        );
        Some(vec![Decision::reshaping(Reshape::Split { group: of.group, at, leaders }, Cause::Load, reason)])
    }

    fn popular_key(&self) -> Option<Vec<Decision>> {
        let of =
            self.load.groups.first().filter(|of| 2 * of.operations > self.load.operations && self.is_free(of.group))?;
        let (key, busy) = (of.hot_key.as_ref()?, self.load.busy_permille / 10);
        let reason = format!("node {} is at {busy}%, mostly for the key {key}, which no move can spread", self.node);
        Some(vec![Decision::new(Move { group: of.group, replica: None, leader: None }, Cause::PopularKey, reason)])
    }
}
