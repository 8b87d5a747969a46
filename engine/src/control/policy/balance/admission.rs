//! Lets a drain or a change of N into the core's log only if the replicas that it assigns fit their nodes.
//!
//! The replicated state assigns replicas by their counts. If that does not fit for a drain, the targets are chosen here instead,
//! for the largest group first.

use core::cmp::Reverse;
use core::time::Duration;

use super::layout::Holder;
use super::load::Loads;
use super::repair::has_source;
use super::targets::Targets;
use super::{Order, OrderError, group_ids};
use crate::base::feature::FeatureVersion;
use crate::base::ids::{GroupId, NodeId};
use crate::base::time::Instant;
use crate::control::state::State;
use crate::control::types::operation::Decision;

/// How old a sample of memory use is when it is reported, at most.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(1);
/// After this time, a request for a drain is no longer taken for a retry of the one that waits.
const RETRIED_FOR: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Admission {
    /// When the drain that waits for reports was first requested.
    asked_at: Option<Instant>,
}

impl Admission {
    /// Returns what to propose for `decision`. After [`OrderError::Unreported`], a retry can succeed.
    pub(super) fn admit(
        &mut self,
        (loads, holders): (&Loads, &[Holder]),
        state: &State,
        now: Instant,
        decision: Decision,
    ) -> Result<Decision, OrderError> {
        let copies = copies_to_check(loads, state, &decision);
        if copies.is_empty() {
            return Ok(decision);
        }
        let room = loads.room(state, now);
        let Decision::Drain { node, is_wanted: true } = decision else {
            return room.check_all(&copies).map(|()| decision);
        };
        self.await_reports(loads, state, now)?;
        let checked = room.check_all(&copies);
        if matches!(checked, Err(OrderError::Full { .. })) && state.feature_version() >= FeatureVersion::V7 {
            let directed = Order::Drain { node, targets: choose_targets(loads, holders, state, now, node) }.decision();
            return room.check_all(&copies_to_check(loads, state, &directed)).map(|()| directed);
        }
        checked.map(|()| decision)
    }

    /// Fails until every live node has reported a sample from after the request, so that the writes before it count.
    fn await_reports(&mut self, loads: &Loads, state: &State, now: Instant) -> Result<(), OrderError> {
        self.asked_at.take_if(|at| now.since(*at) > RETRIED_FOR);
        let since = self.asked_at.get_or_insert(now).saturating_add(SAMPLE_AGE_MAX);
        let mut live = state.holders().filter(|node| state.live_incarnation(*node).is_some());
        if let Some(node) = live.find(|node| !loads.has_reported_since(*node, since)) {
            return Err(OrderError::Unreported(node));
        }
        self.asked_at = None;
        Ok(())
    }
}

/// Returns the copies that a decision would start, except those of unknown size that have no source. No leader will report that size,
/// and the other groups must not wait for it.
fn copies_to_check(loads: &Loads, state: &State, decision: &Decision) -> Vec<(GroupId, NodeId)> {
    let mut copies = state.copies_for(decision);
    copies.retain(|(group, _)| loads.size_of(*group).is_some() || has_source(state, *group));
    copies
}

/// Returns a node with room for each group of `from` that has one.
fn choose_targets(
    loads: &Loads,
    holders: &[Holder],
    state: &State,
    now: Instant,
    from: NodeId,
) -> Vec<(GroupId, NodeId)> {
    let (mut targets, mut room) = (Targets::new(state, holders), loads.room(state, now));
    let mut groups: Vec<GroupId> = group_ids(state).filter(|group| state.nodes_of(*group).contains(&from)).collect();
    groups.sort_by_key(|group| Reverse(loads.size_of(*group)));
    let choose = |group: GroupId| {
        let to = targets.ranked(group, Some(from)).into_iter().find(|to| room.check(group, *to).is_ok())?;
        targets.record(to);
        room.reserve(group, to);
        Some((group, to))
    };
    groups.into_iter().filter_map(choose).collect()
}
