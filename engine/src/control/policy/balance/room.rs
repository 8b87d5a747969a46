//! The memory of each CPU that moves may take. A follower cannot refuse entries, so nothing else keeps it below its limit.
//!
//! A report of memory use may be older than the latest copies. So a CPU counts as holding at least the sizes of the groups of
//! which it is a member, and those that it is copying come on top.

use super::OrderError;
use super::load::{Cpu, Loads};
use crate::base::ids::{GroupId, NodeId};
use crate::base::time::Instant;
use crate::control::state::State;
use crate::protocol::load::CpuLoad;
use crate::util::flat::FlatMap;

/// The part of its limit by which a refill may exceed it: as much as a node may in normal operation.
const MARGIN_DIVISOR: u64 = 8;

pub(super) struct Room<'a> {
    loads: &'a Loads,
    state: &'a State,
    now: Instant,
    claims: FlatMap<Cpu, Claims>,
}

/// Bytes of the groups of one CPU.
#[derive(Clone, Copy, Default)]
struct Claims {
    held: u64,
    coming: u64,
}

impl<'a> Room<'a> {
    pub(super) fn new(loads: &'a Loads, state: &'a State, now: Instant) -> Self {
        let mut room = Self { loads, state, now, claims: FlatMap::new() };
        for record in state.groups() {
            let group = record.active().group;
            let members = record.active().members.iter().filter_map(|member| member.replica());
            for member in members.filter(|member| state.is_current(*member)) {
                room.claim(group, member.node, |claims| &mut claims.held);
            }
            record.learners().iter().for_each(|learner| room.reserve(group, learner.node));
        }
        room
    }

    /// Checks that each of these groups fits its node, beside the others. The error names the CPU that lacks the most.
    pub(super) fn check_all(&self, copies: &[(GroupId, NodeId)]) -> Result<(), OrderError> {
        self.check_up_to(copies, |load| load.memory_max)
    }

    /// As [`Self::check`], with a margin over the limit. Without one, a node of a full cluster could not take back what it has just held.
    pub(super) fn check_with_margin(&self, group: GroupId, node: NodeId) -> Result<(), OrderError> {
        self.check_up_to(&[(group, node)], |load| {
            // A node that is short of resident memory reports its use as its limit, so a margin would grow with each copy.
            let margin = if load.memory_max == load.used_bytes { 0 } else { load.memory_max / MARGIN_DIVISOR };
            load.memory_max.saturating_add(margin)
        })
    }

    fn check_up_to(&self, copies: &[(GroupId, NodeId)], limit: fn(&CpuLoad) -> u64) -> Result<(), OrderError> {
        let mut demands: FlatMap<Cpu, (u64, u64)> = FlatMap::new();
        for &(group, node) in copies {
            let leader = self.state.group(group).map_or(node, |record| record.active().leader);
            let bytes = self.loads.size_of(group).ok_or(OrderError::Unreported(leader))?;
            let (cpu, load) =
                self.loads.cpu_of(self.state, self.now, group, node).ok_or(OrderError::Unreported(node))?;
            let Claims { held, coming } = self.claims.get(&cpu).copied().unwrap_or_default();
            let free = limit(load).saturating_sub(load.used_bytes.max(held)).saturating_sub(coming);
            let (_, need) = demands.entry(cpu).or_insert((free, 0));
            *need = need.saturating_add(bytes);
        }
        let short = demands.into_iter().filter(|(_, (free, need))| need > free);
        let worst = short.max_by_key(|(_, (free, need))| need - free);
        worst.map_or(Ok(()), |((node, _), (free, need))| Err(OrderError::Full { node, free, need }))
    }

    pub(super) fn check(&self, group: GroupId, node: NodeId) -> Result<(), OrderError> {
        self.check_all(&[(group, node)])
    }

    /// Checks the nodes that `second` has to move to.
    pub(super) fn check_merge(&self, first: GroupId, second: GroupId) -> Result<(), OrderError> {
        let mut targets = self.state.nodes_of(first).iter().filter(|node| !self.state.nodes_of(second).contains(node));
        targets.try_for_each(|node| self.check(second, *node))
    }

    pub(super) fn reserve(&mut self, group: GroupId, node: NodeId) {
        self.claim(group, node, |claims| &mut claims.coming);
    }

    fn claim(&mut self, group: GroupId, node: NodeId, part: fn(&mut Claims) -> &mut u64) {
        let cpu = self.loads.cpu_of(self.state, self.now, group, node);
        if let Some(((cpu, _), bytes)) = cpu.zip(self.loads.size_of(group)) {
            let claimed = part(self.claims.entry(cpu).or_default());
            *claimed = claimed.saturating_add(bytes);
        }
    }
}
