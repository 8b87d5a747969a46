//! Finds the node at which the requests of each group enter the cluster, so that its leader can move there.
//!
//! Each node reports how many requests its clients send to each group. *Stationary* clients stay with their node wherever the
//! leader is. The others follow the leader, so their requests count toward a group's total and toward no node.
//!
//! A node becomes a group's *home* once it has taken nine tenths of the group's requests in [`REPORTS_MIN`] reports in a row.
//! It stays so while it takes two thirds of them, and for the cool-down after that. A home is not replaced within the cool-down
//! of its choice, or of a move to it. The choice does not depend on where the leader is, so a move cannot cause another. Every
//! voter of the core gets the reports, so a new leader of the core knows the homes.
//!
//! # Time and units
//! Rates are per second. A node that is silent for [`FRESH_FOR`] or restarts is no group's home.
//!
//! # Bounds
//! One row for each group that a node has reported last.

use core::time::Duration;
use std::collections::BTreeMap;

use super::load::{FRESH_FOR, LoadReport};
use crate::base::ids::{GroupId, NodeId, ReplicaId};
use crate::base::time::Instant;
use crate::util::flat::FlatMap;

const REPORTS_MIN: u8 = 3;
/// With fewer requests for a group, a node's share of them may be chance.
const GROUP_RATE_MIN: u64 = 10;

#[derive(Debug, Default)]
pub(super) struct Clients {
    reports: FlatMap<NodeId, Report>,
    /// The requests in all of `reports`.
    totals: FlatMap<GroupId, u64>,
    /// The node that takes nine tenths of a group's requests, and in how many reports in a row it has.
    streaks: FlatMap<GroupId, (NodeId, u8)>,
    homes: FlatMap<GroupId, Home>,
}

#[derive(Debug)]
struct Report {
    from: ReplicaId,
    at: Instant,
    /// All requests, and those of stationary clients.
    groups: BTreeMap<GroupId, (u64, u64)>,
}

#[derive(Debug)]
struct Home {
    node: NodeId,
    replaceable_at: Instant,
    ends_at: Instant,
}

/// How many of a group's requests come from the stationary clients of one node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Share {
    pub(super) rate: u64,
    pub(super) total: u64,
}

impl Share {
    fn is_nearly_all(self) -> bool {
        self.rate >= GROUP_RATE_MIN && 10 * self.rate >= 9 * self.total
    }

    pub(super) fn is_most(self) -> bool {
        self.rate >= GROUP_RATE_MIN && 3 * self.rate >= 2 * self.total
    }
}

impl Clients {
    /// Takes a node's report. It attracts no leader unless its stationary clients send `rate_min` requests in all.
    pub(super) fn record(
        &mut self,
        now: Instant,
        from: ReplicaId,
        report: &LoadReport,
        (rate_min, cool_down): (u64, Duration),
    ) {
        self.expire(now, from);
        let mut groups: BTreeMap<GroupId, (u64, u64)> = BTreeMap::new();
        for &(group, requests, stationary) in report.iter().flat_map(|cpu| &cpu.ingress) {
            let sums = groups.entry(group).or_default();
            *sums = (sums.0 + u64::from(requests), sums.1 + u64::from(stationary));
            *self.totals.entry(group).or_default() += u64::from(requests);
        }
        let (node, until) = (from.node, now.saturating_add(cool_down));
        let is_busy = groups.values().map(|(_, stationary)| stationary).sum::<u64>() >= rate_min;
        let before: FlatMap<GroupId, (NodeId, u8)> = self.streaks.extract_if(|_, (at, _)| *at == node).collect();
        for (&group, &(_, rate)) in &groups {
            let share = Share { rate, total: self.totals.get(&group).copied().unwrap_or(0) };
            if let Some(home) = self.homes.get_mut(&group).filter(|home| home.node == node && share.is_most()) {
                home.ends_at = until;
            }
            if !is_busy || !share.is_nearly_all() {
                continue;
            }
            let count = before.get(&group).map_or(1, |(_, count)| count.saturating_add(1));
            self.streaks.insert(group, (node, count));
            let is_free = self.homes.get(&group).is_none_or(|home| home.node != node && now >= home.replaceable_at);
            if count >= REPORTS_MIN && is_free {
                self.homes.insert(group, Home { node, replaceable_at: until, ends_at: until });
            }
        }
        self.reports.insert(node, Report { from, at: now, groups });
    }

    /// Keeps the home of a group whose leader moves there, at least `until` then.
    pub(super) fn record_move(&mut self, group: GroupId, until: Instant) {
        self.homes.entry(group).and_modify(|home| (home.replaceable_at, home.ends_at) = (until, until));
    }

    pub(super) fn homes(&self) -> impl Iterator<Item = (GroupId, NodeId)> {
        self.homes.iter().map(|(group, home)| (*group, home.node))
    }

    /// Returns the home of a group, or else the node that is about to become it.
    pub(super) fn destination(&self, group: GroupId) -> Option<NodeId> {
        self.homes.get(&group).map(|home| home.node).or_else(|| Some(self.streaks.get(&group)?.0))
    }

    pub(super) fn has_destinations(&self) -> bool {
        !self.homes.is_empty() || !self.streaks.is_empty()
    }

    pub(super) fn share(&self, group: GroupId, node: NodeId) -> Share {
        let sums = self.reports.get(&node).and_then(|report| report.groups.get(&group));
        Share { rate: sums.map_or(0, |sums| sums.1), total: self.totals.get(&group).copied().unwrap_or(0) }
    }

    /// Whether most requests of a group enter at `node`, or did until they paused.
    pub(super) fn enters_at(&self, group: GroupId, node: NodeId) -> bool {
        let share = self.share(group, node);
        share.is_most() || (share.total < GROUP_RATE_MIN && self.destination(group) == Some(node))
    }

    /// Removes the last report of the node that sends another, and all that is outdated.
    fn expire(&mut self, now: Instant, from: ReplicaId) {
        let is_silent = |report: &Report| now.since(report.at) > FRESH_FOR;
        for (node, report) in self.reports.extract_if(|node, report| *node == from.node || is_silent(report)) {
            for (group, (requests, _)) in &report.groups {
                self.totals.entry(*group).and_modify(|total| *total -= requests);
            }
            if report.from != from || is_silent(&report) {
                self.streaks.retain(|_, (at, _)| *at != node);
                self.homes.retain(|_, home| home.node != node);
            }
        }
        self.totals.retain(|_, total| *total > 0);
        self.homes.retain(|_, home| now < home.ends_at);
    }
}
