//! Replaces the replicas of a node that stays down, and those that a drain has dropped.
//!
//! A repair is an ordinary move, so the planner adds the new member before it drops the old one. A node that returns keeps the groups
//! whose move has not begun. A group is left as it is if the move could make it less safe: if too few of its members are up to
//! hold every acknowledged write, or if the copy would share a zone or host that the dead replica did not.
//!
//! A group that a drain has left under-replicated is refilled as soon as a node has room. No node is expected back with its data, so
//! neither the delay nor a pause nor an outage holds that up. Like a drain, it begins all its copies at once.
//!
//! # Time and units
//! Only the time in which this leader of the core has watched a node counts, and none in which half of the nodes were down. After
//! an outage, the nodes that return last therefore have the whole delay.

use core::fmt;
use core::time::Duration;

use super::layout::Holder;
use super::load::Loads;
use super::room::Room;
use super::targets::Targets;
use super::{BalanceSettings, Cause, DECISIONS_PER_ORDER_MAX, Decision, Move, OrderError, Pace, Transfer, group_ids};
use crate::base::feature::FeatureVersion;
use crate::base::ids::{GroupId, NodeId, ReplicaId};
use crate::base::time::Instant;
use crate::control::state::State;
use crate::protocol::quorum::seal_quorum;
use crate::util::flat::FlatMap;

/// Of a longer time between two looks, the rest was not watched.
const GAP_MAX: Duration = Duration::from_secs(1);
const LOOKS_PER_SETTLE: u32 = 4;
/// More might not fit a value of the core.
const REFILLS_PER_ORDER_MAX: usize = 128;

/// What becomes of the replicas of a node that is down, or why a live node does not get a missing one.
/// It is shown as a sentence for operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Repair {
    /// The node.
    pub node: NodeId,
    /// How far the repair is.
    pub status: RepairStatus,
}

/// How far a repair is, or what holds it up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RepairStatus {
    /// The node has not been down for this time yet.
    Waiting(Duration),
    /// Other nodes copy its groups.
    Copying,
    /// It holds no replicas.
    Done,
    /// At least half of the nodes are down.
    Outage,
    /// An operator has paused all moves.
    Paused,
    /// The upgrade is not finalized.
    Upgrading,
    /// Too few members of this group are up.
    TooFewMembers(GroupId),
    /// Every live node holds this group already.
    NoSpareNode(GroupId),
    /// Every spare node shares a zone or host with another replica of this group.
    NoSpareDomain(GroupId),
    /// No suitable node has room for this group, of so many bytes.
    NoRoom(GroupId, u64),
    /// The node is up, but neither it nor another has room for this under-replicated group, of so many bytes.
    TooFull(GroupId, u64),
}

#[derive(Debug, Default)]
pub(super) struct Repairs {
    down_for: FlatMap<NodeId, Duration>,
    looked_at: Instant,
    look_at: Instant,
    findings: Vec<Repair>,
}

impl Repairs {
    pub(super) fn findings(&self) -> &[Repair] {
        &self.findings
    }

    /// Whether a step has anything to do. A healthy cluster costs one pass over its nodes.
    pub(super) fn is_due(&self, state: &State, now: Instant) -> bool {
        now >= self.look_at
            && (!self.findings.is_empty() || state.holders().any(|node| state.live_incarnation(node).is_none()))
    }

    /// Returns the moves that may begin now.
    pub(super) fn step(
        &mut self,
        settings: &BalanceSettings,
        now: Instant,
        state: &State,
        (loads, holders): (&Loads, &[Holder]),
    ) -> Vec<Decision> {
        let targets = Targets::new(state, holders);
        let down: Vec<NodeId> = holders.iter().filter(|it| !it.takes_replicas).map(|it| it.id).collect();
        let is_outage = down.iter().filter(|node| targets.count(**node) > 0).count() >= holders.len() - down.len();
        let watched = now.since(self.looked_at).min(GAP_MAX);
        let down_for = |node: &NodeId| {
            let before = self.down_for.get(node).filter(|_| !is_outage);
            (*node, before.map_or(Duration::ZERO, |time| time.saturating_add(watched)))
        };
        self.down_for = down.iter().map(down_for).collect();

        let (room, pace) = (loads.room(state, now), Pace::of(state));
        let mut round = Round { state, loads, targets, room, pace, decisions: Vec::new() };
        let finding = |(&node, &down_for): (&NodeId, &Duration)| {
            let status = if round.targets.count(node) == 0 {
                if state.left(node).held == 0 { RepairStatus::Done } else { RepairStatus::Copying }
            } else if is_outage {
                RepairStatus::Outage
            } else if down_for < settings.repair_after {
                RepairStatus::Waiting(settings.repair_after)
            } else if state.is_balancing_paused() {
                RepairStatus::Paused
            } else if state.feature_version() < FeatureVersion::V7 {
                RepairStatus::Upgrading
            } else {
                round.replace(node, down_for)
            };
            Repair { node, status }
        };
        self.findings = self.down_for.iter().map(finding).collect();
        self.looked_at = now;
        if round.decisions.is_empty() {
            self.look_at = now.saturating_add(settings.settle / LOOKS_PER_SETTLE);
        }
        round.decisions
    }

    /// Returns a further node for each under-replicated group that fits one.
    pub(super) fn refill(
        &mut self,
        now: Instant,
        state: &State,
        (loads, holders): (&Loads, &[Holder]),
    ) -> Vec<(GroupId, NodeId)> {
        let (mut targets, mut room) = (Targets::new(state, holders), loads.room(state, now));
        let (mut copies, mut obstacle) = (Vec::new(), None);
        for group in state.under_replicated() {
            let (spare, is_unchecked) = (targets.ranked(group, None), is_stranded(loads, state, now, group));
            let is_full = |to: &NodeId| matches!(room.check_with_margin(group, *to), Err(OrderError::Full { .. }));
            // After a drain that was cancelled early, the node still holds the group.
            let is_member = |to: NodeId| {
                state.group(group).zip(state.current(to)).is_some_and(|(record, it)| record.active().counts(it))
            };
            let fits = |to: &NodeId| is_unchecked || is_member(*to) || room.check(group, *to).is_ok();
            let nearly_fits = |to: &NodeId| room.check_with_margin(group, *to).is_ok();
            if let Some(to) = spare.iter().copied().find(fits).or_else(|| spare.iter().copied().find(nearly_fits)) {
                targets.record(to);
                room.reserve(group, to);
                copies.push((group, to));
            } else if obstacle.is_none() && spare.iter().all(is_full) {
                let status = RepairStatus::TooFull(group, loads.size_of(group).unwrap_or_default());
                obstacle = spare.first().map(|&node| Repair { node, status });
            }
            if copies.len() == REFILLS_PER_ORDER_MAX {
                break;
            }
        }
        self.findings.retain(|repair| !matches!(repair.status, RepairStatus::TooFull(..)));
        self.findings.extend(obstacle);
        copies
    }
}

/// The moves of one step, and what they leave for further ones.
struct Round<'a> {
    state: &'a State,
    loads: &'a Loads,
    targets: Targets<'a>,
    room: Room<'a>,
    pace: Pace,
    decisions: Vec<Decision>,
}

impl Round<'_> {
    /// Begins to move the groups of a node. Returns the first obstacle, if a group has one.
    fn replace(&mut self, from: NodeId, down_for: Duration) -> RepairStatus {
        let (state, mut obstacle) = (self.state, None);
        for group in group_ids(state).filter(|group| state.nodes_of(*group).contains(&from)) {
            if self.decisions.len() == DECISIONS_PER_ORDER_MAX {
                break;
            }
            // A second move of a group would be based on an outdated version.
            if self.decisions.iter().any(|decision| decision.step.group == group) {
                continue;
            }
            match self.choose(group, from) {
                Ok(Some(to)) => {
                    let step = Move { group, replica: Some(Transfer { from, to }), leader: None };
                    if self.pace.try_begin(&step, &mut self.room) {
                        self.targets.record(to);
                        let reason = format!("node {from} has been down for {} s", down_for.as_secs());
                        self.decisions.push(Decision::new(step, Cause::Repair, reason));
                    }
                }
                Ok(None) => {}
                Err(status) => obstacle = obstacle.or(Some(status)),
            }
        }
        obstacle.unwrap_or(RepairStatus::Copying)
    }

    /// Returns the node that is to replace `from`; `None` while a report is missing.
    fn choose(&self, group: GroupId, from: NodeId) -> Result<Option<NodeId>, RepairStatus> {
        if !has_source(self.state, group) {
            return Err(RepairStatus::TooFewMembers(group));
        }
        let mut spare = self.targets.ranked(group, Some(from));
        if spare.is_empty() {
            return Err(RepairStatus::NoSpareNode(group));
        }
        spare.retain(|&to| self.targets.keeps_spread(group, Transfer { from, to }));
        if spare.is_empty() {
            return Err(RepairStatus::NoSpareDomain(group));
        }
        let is_full = |to: &NodeId| matches!(self.room.check(group, *to), Err(OrderError::Full { .. }));
        if spare.iter().all(is_full) {
            return Err(RepairStatus::NoRoom(group, self.loads.size_of(group).unwrap_or_default()));
        }
        Ok(spare.into_iter().find(|to| self.room.check(group, *to).is_ok()))
    }
}

/// Whether the live members of a group can change its membership: they are enough for a takeover, or its leader has a write quorum.
pub(super) fn has_source(state: &State, group: GroupId) -> bool {
    let Some(active) = state.group(group).map(|record| record.active()) else { return false };
    let is_live = |replica: ReplicaId| state.live_incarnation(replica.node) == Some(replica);
    let live_count = active.members.iter().filter(|member| member.replica().is_some_and(is_live)).count();
    state.is_led(group)
        && (live_count >= seal_quorum(active.members.len(), active.write_quorum)
            || (live_count >= active.write_quorum && active.leader_replica().is_some_and(is_live)))
}

/// Whether a group needs another node before its size can be known: without a write quorum it gets no leader to report one, and no
/// loss can be accepted for it.
fn is_stranded(loads: &Loads, state: &State, now: Instant, group: GroupId) -> bool {
    let Some(active) = state.group(group).map(|record| record.active()) else { return false };
    let live = || state.nodes_of(group).iter().copied().filter(|node| state.live_incarnation(*node).is_some());
    let is_unreported =
        || loads.size_of(group).is_none() && live().all(|node| loads.cpu_of(state, now, group, node).is_some());
    live().count() < active.write_quorum && (!state.is_led(group) || is_unreported())
}

impl fmt::Display for Repair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const KEPT: &str = "its replicas are not replaced";
        const START: &str = "start it or add a node";
        let health = if matches!(self.status, RepairStatus::TooFull(..)) { "is full" } else { "is down" };
        write!(f, "node {} {health}; ", self.node)?;
        match self.status {
            RepairStatus::Waiting(delay) => {
                write!(f, "after {} s, spare nodes replace its replicas, if there are any", delay.as_secs())
            }
            RepairStatus::Copying => f.write_str("its replicas are being replaced"),
            RepairStatus::Done => f.write_str("it holds no replicas any more, and can be started or removed"),
            RepairStatus::Outage => write!(f, "{KEPT} while half of the nodes are down; start or drain them"),
            RepairStatus::Paused => write!(f, "{KEPT} while moves are paused; run `quorate partition resume`"),
            RepairStatus::Upgrading => write!(f, "{KEPT} until the upgrade is finalized; start or drain it"),
            RepairStatus::TooFewMembers(group) => {
                write!(f, "{KEPT}: too few members of group {group} are up to copy it; start them")
            }
            RepairStatus::NoSpareNode(group) => write!(f, "{KEPT}: every live node holds group {group}; {START}"),
            RepairStatus::NoSpareDomain(group) => {
                write!(f, "{KEPT}: group {group} would be in fewer zones or on fewer hosts; {START} in its zone")
            }
            RepairStatus::NoRoom(group, bytes) => {
                write!(f, "{KEPT}: no spare node has {bytes} bytes free for group {group}; {START}")
            }
            RepairStatus::TooFull(group, bytes) => {
                write!(f, "group {group} lacks a replica of {bytes} bytes; raise node.memory_max there or add a node")
            }
        }
    }
}
