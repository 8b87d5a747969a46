//! Chooses leaders by their [links](crate::control::policy::network): one that all nodes reach, and then one with a near quorum.

use super::{Load, View};
use crate::base::ids::NodeId;
use crate::control::state::Planned;
use crate::control::types::order::cut_from;
use crate::protocol::quorum::seal_quorum;

/// What speaks against a leader, the gravest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Handicap {
    is_stranded: bool,
    cut_count: usize,
    is_avoided: bool,
    is_far: bool,
}

impl View<'_> {
    pub(super) fn handicap(&self, node: NodeId) -> Handicap {
        Handicap {
            is_stranded: self.is_stranded(node),
            cut_count: self.reach.cut_count(node),
            is_avoided: self.reach.is_avoided(node),
            is_far: self.reach.is_far(self.state, self.record.active().group, node),
        }
    }

    /// Has a member take over that more nodes reach than the leader, if there is one.
    pub(super) fn avoid_cut(&self, load: &Load, is_behind: impl Fn(NodeId) -> bool) -> Option<Planned> {
        let leader = self.record.active().leader;
        let cut_count = self.reach.cut_count(leader);
        // The record of the cut makes this a handover, which is worth a short wait.
        let is_due = || cut_from(self.state.cuts(), leader).next().is_some() || self.reach.has_old_cut(leader);
        if cut_count == 0 || !is_due() {
            return None;
        }
        let is_better = |node: NodeId| {
            self.reach.cut_count(node) < cut_count
                && self.is_placed(node)
                && self.state.check_target(node).is_ok()
                && self.is_able(node)
                && !self.is_stranded(node)
                && !is_behind(node)
        };
        self.take_over(is_better, load)
    }

    /// Whether a cut speaks against moving the leadership to `node`.
    pub(super) fn is_cut_off(&self, node: NodeId) -> bool {
        let links = |node: NodeId| (self.reach.cut_count(node), self.reach.is_avoided(node));
        self.is_stranded(node) || links(node) > links(self.record.active().leader)
    }

    /// Whether a cut keeps `node` from completing a takeover: it lacks the members to seal or to write to, or the core's leader.
    fn is_stranded(&self, node: NodeId) -> bool {
        if self.reach.cut_count(node) == 0 {
            return false;
        }
        let active = self.record.active();
        let mut reached = self.well();
        reached.retain(|member| !self.reach.is_cut(node, member.node));
        let can_seal = reached.len() >= seal_quorum(active.members.len(), active.write_quorum)
            || reached.iter().any(|member| member.node == active.leader);
        !can_seal || reached.len() < self.write_quorum() || !(self.is_heard)(node)
    }
}
