//! Confirms a leader's report that it has no quorum.
//!
//! If the other members were down, the leader is not at fault, and the core receives its report just when they return.
//! So the report counts only after these steps:
//!
//! 1. The core hears from enough other nodes of the group for a write quorum. Without them, no successor would have one either.
//! 2. The leader gets time to reach them: a third of the planner's timeout. It gets the whole timeout if a node that it
//!    needs was silent or has restarted, because it may have to reconnect.
//! 3. A heartbeat of the leader repeats the report, or this core node no longer hears the leader.
//!
//! # Time and units
//! The core node's monotonic clock.

use core::time::Duration;

use crate::base::ids::{Epoch, GroupId, NodeId, ReplicaId};
use crate::base::time::Instant;
use crate::config::GroupConfig;
use crate::control::policy::detector::Detector;
use crate::control::state::State;
use crate::util::flat::FlatMap;

/// The current reports, at most one for each group.
#[derive(Debug, Default)]
pub(super) struct QuorumReports(FlatMap<GroupId, Report>);

#[derive(Clone, Copy, Debug)]
struct Report {
    epoch: Epoch,
    /// When the planner first saw it.
    first_at: Instant,
    /// The earliest end of step 2. `None` before step 1.
    earliest: Option<Instant>,
}

/// The inputs of one planning pass.
pub(super) struct Evidence<'a> {
    pub(super) state: &'a State,
    pub(super) detector: &'a Detector,
    /// The incarnations that are not suspected.
    pub(super) well: &'a [ReplicaId],
    pub(super) timeout: Duration,
    pub(super) now: Instant,
}

impl QuorumReports {
    /// Returns the leader of a group if it reports no quorum and its report is not confirmed yet.
    pub(super) fn review(&mut self, evidence: &Evidence<'_>, active: &GroupConfig) -> Option<ReplicaId> {
        let &Evidence { state, detector, well, timeout, now } = evidence;
        let &GroupConfig { group, epoch, .. } = active;
        let known = self.0.remove(&group).filter(|report| report.epoch == epoch);
        let leader = active.leader_replica().filter(|leader| detector.only_lacks_quorum(*leader, group))?;
        let first_at = known.map_or(now, |report| report.first_at);
        let is_peer =
            |node: NodeId| node != leader.node && (active.has_node(node) || state.nodes_of(group).contains(&node));
        // A node that is silent here but not suspected is heard by the other core nodes.
        let is_alive = |node: NodeId| detector.is_heard_after(node, first_at) || !detector.is_heard(node, now);
        let alive = well.iter().map(|replica| replica.node).filter(|node| is_peer(*node) && is_alive(*node));
        let reachable_at = |node| detector.returned_at(node).map_or(first_at, |at| at.saturating_add(timeout));
        // The leader counts itself. A node that the quorum does not need must not delay the verdict by coming and going.
        let mut times: Vec<Instant> = alive.map(reachable_at).chain([Instant(0)]).collect();
        times.sort();
        let write_quorum = active.write_quorum.min(state.quorum_config().write_quorum());
        let earliest = known.and_then(|report| report.earliest).unwrap_or(now.saturating_add(timeout / 3));
        let counts_after = times.get(write_quorum.saturating_sub(1)).map(|at| earliest.max(*at));
        self.0.insert(group, Report { epoch, first_at, earliest: counts_after.and(Some(earliest)) });
        let is_confirmed = counts_after.is_some_and(|at| {
            detector.is_heard_after(leader.node, at) || (now > at && !detector.is_heard(leader.node, now))
        });
        (!is_confirmed).then_some(leader)
    }
}
