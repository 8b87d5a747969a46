//! What a host exchanges with an engine for [per-request quorums](crate::quorum).

use super::Engine;
use crate::base::ids::{EntryId, GroupId};
use crate::config::GroupConfig;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Op};
use crate::protocol::quorum_config::ReadPlan;
use crate::quorum::{QuorumCounts, QuorumPolicy, ReadOptions, Round};

impl Engine {
    /// Returns how many members a read polls, if it is a stale one.
    pub(crate) fn poll_quorum(&self, group: &GroupConfig, options: ReadOptions) -> Option<usize> {
        let plan = self.shared.quorums.policy.as_ref()?.config().plan_read(group, options);
        if let Ok(ReadPlan::Poll(need)) = plan { Some(need) } else { None }
    }

    /// Sets the cluster's N, R and zones. Without a policy, N is the size of each group and no node has a zone.
    pub fn set_quorum_policy(&mut self, policy: QuorumPolicy) {
        self.shared.quorums.policy = Some(policy);
    }

    /// Answers a `GET` of `key` for a stale read, from what this replica has applied. Returns the last entry applied, or
    /// `None` if this incarnation is not known to be a member of the group, or its state is corrupt.
    pub fn poll(&self, group: GroupId, key: &[u8], answer: &mut AnswerSink<'_>) -> Option<EntryId> {
        let group = &self.groups[self.position(group)?];
        (group.is_sound_member(self.shared.me) && !group.is_mid_entry())
            .then(|| group.peek(&Command::new(Op::Get, key), answer))
    }

    /// Takes the outcomes counted since the last call.
    pub fn take_quorum_counts(&mut self) -> QuorumCounts {
        core::mem::take(&mut self.shared.quorums.counts)
    }

    /// Takes the latest replication round that a leader has timed, for an [`Advisor`](crate::quorum::Advisor). There is a
    /// new one at most every 50 ms.
    pub fn take_round(&mut self) -> Option<Round> {
        self.shared.quorums.timer.take_finished()
    }
}
