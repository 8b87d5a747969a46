//! Decides how the messages of applied entries leave an engine, and how long its replicas keep them.
//!
//! A shard relays them from the leader's outbox to the nodes that have subscribers. In an engine without such a shard, the leader
//! *broadcasts* them as `Output::Publish`, at most once.
//!
//! # Bounds
//! The outboxes of a CPU hold a quarter as much as its logs, plus the last addition. The oldest messages of any group go first.

use core::hash::{Hash, Hasher};
use std::collections::VecDeque;

use super::{Group, Shared};
use crate::base::ids::{GroupId, LogIndex};
use crate::group::output::OutputQueue;
use crate::machine::publication::Publication;
use crate::storage::replica::{Outbox, Replica};

/// What the outboxes of one CPU share.
#[derive(Debug, Default)]
pub(crate) struct Outboxes {
    /// Zero unless messages are relayed.
    bytes_max: usize,
    bytes: usize,
    /// Oldest first.
    additions: VecDeque<Addition>,
    /// The groups whose watchers may have something to get.
    changed: Vec<GroupId>,
}

/// What one turn has added to an outbox.
#[derive(Debug)]
struct Addition {
    position: usize,
    /// An accepted loss reuses indexes.
    loss_gen: u64,
    last: LogIndex,
    bytes: usize,
}

impl Outboxes {
    pub(crate) fn enable_relay(&mut self, log_bytes: usize) {
        self.bytes_max = log_bytes / 4;
    }

    pub(crate) fn record_change(&mut self, group: GroupId) {
        if self.bytes_max > 0 && self.changed.last() != Some(&group) {
            self.changed.push(group);
        }
    }

    #[inline]
    pub(crate) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    pub(crate) fn take_changed(&mut self) -> Vec<GroupId> {
        core::mem::take(&mut self.changed)
    }

    /// Counts what the group at `position` has added in this turn, and makes room for it.
    #[inline]
    pub(crate) fn end_turn(&mut self, groups: &mut [Group], position: usize) {
        let replica = &mut groups[position].replica;
        if let Some(bytes @ 1..) = replica.effects.outbox_mut().map(Outbox::take_new_bytes) {
            let last = replica.applied.index;
            let loss_gen = groups[position].loss_gen;
            self.add(groups, Addition { position, loss_gen, last, bytes });
        }
    }

    #[cold]
    fn add(&mut self, groups: &mut [Group], addition: Addition) {
        while let Some(oldest) = self.additions.pop_front_if(|_| self.bytes > self.bytes_max) {
            self.bytes -= oldest.bytes;
            let group = &mut groups[oldest.position];
            if group.loss_gen == oldest.loss_gen
                && let Some(outbox) = group.replica.effects.outbox_mut()
            {
                outbox.discard_through(oldest.last);
            }
        }
        self.bytes += addition.bytes;
        self.additions.push_back(addition);
    }
}

impl Shared {
    #[inline]
    pub(crate) fn relays_messages(&self) -> bool {
        self.outboxes.bytes_max > 0
    }
}

/// Which messages a leader broadcasts.
#[derive(Debug)]
pub(super) struct Broadcast {
    /// An earlier leader may have sent the messages through this entry.
    inherited_through: LogIndex,
}

/// It has no effect on replication.
impl Hash for Broadcast {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl Broadcast {
    pub(super) fn after(inherited_through: LogIndex) -> Self {
        Self { inherited_through }
    }

    /// Sends the messages of the applied entries, and discards them.
    pub(super) fn advance(&self, replica: &mut Replica, outputs: &mut OutputQueue) {
        let Some(outbox) = replica.effects.outbox_mut() else { return };
        for (channel, payload) in outbox.after(self.inherited_through).flat_map(Publication::messages) {
            outputs.publish(&[channel], payload);
        }
        outbox.discard_through(replica.applied.index);
    }
}

/// What a sound replica can tell of its group's messages.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retained<'a> {
    pub(crate) outbox: &'a Outbox,
    /// The outbox is complete after this entry.
    pub(crate) lost_through: LogIndex,
    pub(crate) applied: LogIndex,
    pub(crate) seeded_at: Option<LogIndex>,
}

impl<'a> Retained<'a> {
    pub(crate) fn of(group: &'a Group) -> Option<Self> {
        let Replica { effects, applied, .. } = &group.replica;
        (group.whole_state().is_some() || group.has_complete_log()).then(|| Self {
            outbox: effects.outbox(),
            lost_through: effects.outbox().lost_through().max(effects.unknown()),
            applied: applied.index,
            seeded_at: group.seeded_at(),
        })
    }
}
