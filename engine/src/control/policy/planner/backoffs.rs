//! The members that have failed to take over a group. For a time that doubles, no healthy leader hands it over to them, and the
//! balancer does not choose them.

use core::time::Duration;

use super::DOUBLINGS_MAX;
use crate::base::ids::{GroupId, NodeId};
use crate::base::time::Instant;
use crate::control::state::State;
use crate::util::flat::FlatMap;

/// The back-off after the first failure.
const FIRST: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Backoffs(FlatMap<(GroupId, NodeId), Backoff>);

impl Backoffs {
    /// Begins a back-off, unless one is running: a candidate repeats its request until its takeover is superseded.
    pub(super) fn record(&mut self, group: GroupId, node: NodeId, failure: Failure, now: Instant) {
        let backoff = self.0.entry((group, node)).or_insert(Backoff { until: now, count: 0, failure });
        if backoff.until <= now {
            let until = now.saturating_add(FIRST.saturating_mul(1 << backoff.count.min(DOUBLINGS_MAX)));
            *backoff = Backoff { until, count: backoff.count + 1, failure };
        }
    }

    /// Forgets the nodes that lead their group now, or no longer hold it. Likewise those that were behind and have become
    /// learners, since they must catch up to be members again.
    pub(super) fn prune(&mut self, state: &State) {
        self.0.retain(|&(group, node), backoff| {
            let Some(active) = state.group(group).map(|record| record.active()) else { return false };
            let is_member = state.current(node).is_some_and(|replica| active.counts(replica));
            active.leader != node
                && state.nodes_of(group).contains(&node)
                && (is_member || backoff.failure == Failure::Late)
        });
    }

    pub(super) fn is_running(&self, group: GroupId, node: NodeId, now: Instant) -> bool {
        self.0.get(&(group, node)).is_some_and(|backoff| now < backoff.until)
    }

    pub(super) fn running(&self, now: Instant) -> impl Iterator<Item = (NodeId, GroupId)> {
        self.0.iter().filter(move |(_, backoff)| now < backoff.until).map(|(&(group, node), _)| (node, group))
    }
}

/// Why a takeover failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The candidate lacks entries that have left the logs. It needs a snapshot, which each further attempt would interrupt.
    Behind,
    /// It took too long, between distant nodes or at a cut link.
    Late,
}

#[derive(Clone, Copy, Debug)]
struct Backoff {
    until: Instant,
    /// How many there have been.
    count: u32,
    failure: Failure,
}
