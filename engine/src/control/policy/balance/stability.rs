//! Whether the cluster has been stable long enough to balance it, and which nodes may be given leaderships.
//!
//! A node that is heard by the core but cannot reach its peers looks fine until it leads. Each time it loses a leadership, or
//! fails to take one, it waits twice as long for the next.

use core::time::Duration;

use super::Move;
use crate::base::ids::{GroupId, NodeId, ReplicaId};
use crate::base::time::Instant;
use crate::config::GroupConfig;
use crate::control::state::State;
use crate::control::types::record::Record;
use crate::util::flat::{FlatMap, FlatSet};

const DOUBLINGS_MAX: u32 = 8;
/// How many settling times a member has to take over.
const TRANSFER_SETTLES_MAX: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct Stability {
    up: FlatSet<ReplicaId>,
    /// By node that is down: when it counts as failed.
    fails_at: FlatMap<NodeId, Instant>,
    nodes_settle_at: Instant,
    leaders_settle_at: Instant,
    /// By group: its leader, and the one that it is moving to.
    leaders: FlatMap<GroupId, (NodeId, Option<NodeId>)>,
    /// By group whose preferred leader is a member: when the transfer counts as failed.
    transfer_fails_at: FlatMap<GroupId, Instant>,
    /// Until when an incarnation is given no leadership, and how often that has happened.
    backoff: FlatMap<ReplicaId, (Instant, u32)>,
}

impl Stability {
    pub(super) fn observe(&mut self, state: &State, settle: Duration, now: Instant) {
        let settled_at = now.saturating_add(settle);
        let up: FlatSet<ReplicaId> = state.incarnations().filter(|replica| !state.down().contains(replica)).collect();
        let down = state.holders().filter(|node| state.live_incarnation(*node).is_none());
        self.fails_at = down.map(|node| (node, self.fails_at.get(&node).copied().unwrap_or(settled_at))).collect();
        if up != self.up {
            (self.up, self.nodes_settle_at) = (up, settled_at);
        }
        let waiting = state.groups().map(|record| record.active()).filter(|active| {
            state
                .preferred_leader(active.group)
                .and_then(|node| state.current(node))
                .is_some_and(|replica| active.counts(replica))
        });
        let late = now.saturating_add(settle * TRANSFER_SETTLES_MAX);
        let fails_at = |group| (group, self.transfer_fails_at.get(&group).copied().unwrap_or(late));
        self.transfer_fails_at = waiting.map(|active| fails_at(active.group)).collect();
        let forgotten = settle * (1 << DOUBLINGS_MAX);
        self.backoff.retain(|replica, (until, _)| state.is_current(*replica) && now.since(*until) < forgotten);
        let leader = |active: &GroupConfig| (active.group, (active.leader, state.preferred_leader(active.group)));
        let before = core::mem::replace(&mut self.leaders, state.groups().map(Record::active).map(leader).collect());
        for (group, (was, was_preferred)) in before {
            let Some((is, preferred)) = self.leaders.get(&group) else { continue };
            // The leadership of a group that is about to be merged follows the other one's.
            let is_unplanned =
                *is != was && was_preferred != Some(*is) && state.pin_cause(group).is_none() && !state.is_source(group);
            let refused = was_preferred.filter(|node| *is == was && *node != was && preferred.is_none());
            if is_unplanned {
                self.leaders_settle_at = settled_at;
            }
            let Some(replica) = refused.or(is_unplanned.then_some(was)).and_then(|node| state.current(node)) else {
                continue;
            };
            let (until, count) = self.backoff.entry(replica).or_default();
            if *until <= now {
                (*until, *count) = (now.saturating_add(settle * (1 << (*count).min(DOUBLINGS_MAX))), *count + 1);
            }
        }
    }

    /// Records a move that may be over before the next observation.
    pub(super) fn expect(&mut self, step: &Move) {
        if let (Some((_, preferred)), Some(moved)) = (self.leaders.get_mut(&step.group), step.leader) {
            *preferred = Some(moved.to);
        }
    }

    pub(super) fn are_nodes_settled(&self, now: Instant) -> bool {
        now >= self.nodes_settle_at
    }

    pub(super) fn are_leaders_settled(&self, now: Instant) -> bool {
        now >= self.leaders_settle_at
    }

    pub(super) fn has_failed(&self, node: NodeId, now: Instant) -> bool {
        self.fails_at.get(&node).is_some_and(|at| now >= *at)
    }

    pub(super) fn has_transfer_failed(&self, group: GroupId, now: Instant) -> bool {
        self.transfer_fails_at.get(&group).is_some_and(|at| now >= *at)
    }

    pub(super) fn trusts(&self, replica: ReplicaId, now: Instant) -> bool {
        self.backoff.get(&replica).is_none_or(|(until, _)| now >= *until)
    }
}
