//! The links that the leader of the core has found cut.
//!
//! The planner moves leaders away from a cut whether or not it is recorded here. The record makes those moves handovers, and
//! explains them in the event stream.

use super::State;
use crate::base::ids::GroupId;
use crate::control::types::journal::Event;
use crate::control::types::order::{Cause, Decision, Move, Notice, Transfer};
use crate::control::types::order::{Ends, cut_from};

impl State {
    pub(in crate::control) fn cuts(&self) -> &[Ends] {
        &self.cuts
    }

    /// Whether more nodes reach the new leader than the old one.
    pub(super) fn avoids_cut(&self, Transfer { from, to }: Transfer) -> bool {
        cut_from(&self.cuts, to).count() < cut_from(&self.cuts, from).count()
    }

    /// Returns the event that explains a change of leader, if it avoids a cut.
    pub(super) fn explain_by_cut(&self, group: GroupId, moved: Transfer) -> Option<Event> {
        self.avoids_cut(moved).then(|| {
            let others: Vec<String> = cut_from(&self.cuts, moved.from).map(|node| format!("node {node}")).collect();
            let reason = format!("node {} is cut off from {}", moved.from, others.join(" and "));
            let step = Move { group, replica: None, leader: Some(moved) };
            Notice::Rebalance(Decision::new(step, Cause::CutLink, reason)).event()
        })
    }
}
