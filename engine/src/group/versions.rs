//! What a group shows to [version vectors](crate::shard::versions).

use super::replication::distances::Distances;
use super::{Group, Shared};
use crate::base::ids::{EntryId, Epoch, LogIndex, NodeId, ReplicaId};
use crate::config::Settings;
use crate::control::record::ConfigUpdate;
use crate::machine::versions::store::Store;

/// What the engine knows about a group, as of now.
#[derive(Clone, Copy)]
pub(crate) struct Site<'a> {
    pub(crate) me: ReplicaId,
    pub(crate) settings: &'a Settings,
    pub(crate) update: &'a ConfigUpdate,
    /// `None` while the replica is corrupt.
    pub(crate) store: Option<&'a Store>,
    pub(crate) applied: EntryId,
    /// The last entry in the log.
    pub(crate) last: LogIndex,
    pub(crate) leads: bool,
    /// The epoch in which it leads and takes requests.
    pub(crate) serving: Option<Epoch>,
    pub(crate) connected: &'a [ReplicaId],
    /// Tells which links are down. One that is cut, or leads to a node that hangs, keeps its connection.
    pub(crate) distances: &'a Distances,
    /// Nodes whose connection takes no more bytes for now.
    pub(crate) busy: &'a [NodeId],
    /// Of all groups on this CPU, pending writes excluded.
    pub(crate) used_bytes: usize,
    /// Their limit for writes to this group.
    pub(crate) memory_limit: usize,
}

impl Group {
    pub(crate) fn versions_store(&self) -> &Store {
        self.replica.state.module()
    }

    /// Returns `None` until the consistent core has formed the group.
    pub(crate) fn site<'a>(&'a self, shared: &'a Shared) -> Option<Site<'a>> {
        Some(Site {
            me: shared.me,
            settings: &shared.settings,
            update: self.update.get()?,
            store: self.whole_state().map(|(state, _)| state.module()),
            applied: self.replica.applied,
            last: self.replica.log.last(),
            leads: self.leads(),
            serving: self.serves(),
            connected: &shared.connected,
            distances: shared.fanout.distances(),
            busy: &shared.busy,
            used_bytes: shared.used_bytes + shared.reserved_bytes,
            memory_limit: shared.memory.of(self.config.members.iter().map(|it| it.node).chain([shared.me.node])),
        })
    }
}
