//! The groups that nodes decline to lead, shared between the control thread and a handover.
//!
//! Only core nodes receive heartbeats, so only they know what other nodes decline.

use parking_lot::Mutex;
use quorate_engine::control::detector::Heartbeat;
use quorate_engine::flat::{FlatMap, FlatSet};
use quorate_engine::ids::{GroupId, NodeId, ReplicaId};

/// One set of groups per node.
#[derive(Debug, Default)]
pub(crate) struct Declines(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    own: FlatSet<GroupId>,
    /// Whether `own` has changed since the last heartbeat.
    is_unsent: bool,
    others: FlatMap<NodeId, (ReplicaId, FlatSet<GroupId>)>,
}

impl Declines {
    pub(crate) fn set_own(&self, groups: FlatSet<GroupId>) {
        let mut inner = self.0.lock();
        inner.is_unsent |= inner.own != groups;
        inner.own = groups;
    }

    /// Has the next heartbeat sent at once.
    pub(crate) fn mark_unsent(&self) {
        self.0.lock().is_unsent = true;
    }

    pub(crate) fn is_unsent(&self) -> bool {
        self.0.lock().is_unsent
    }

    /// Returns what the next heartbeat declines, and counts it as sent.
    pub(crate) fn for_heartbeat(&self) -> FlatSet<GroupId> {
        let mut inner = self.0.lock();
        inner.is_unsent = false;
        inner.own.clone()
    }

    pub(crate) fn record(&self, heartbeat: &Heartbeat) {
        let groups = heartbeat.without_quorum.iter().copied().collect();
        self.0.lock().others.insert(heartbeat.from.node, (heartbeat.from, groups));
    }

    /// Returns the nodes whose last heartbeat has declined a group.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        self.0.lock().others.iter().filter(|(_, (_, groups))| !groups.is_empty()).map(|(node, _)| *node).collect()
    }

    pub(crate) fn is_declined_by(&self, replica: ReplicaId, group: GroupId) -> bool {
        self.0
            .lock()
            .others
            .get(&replica.node)
            .is_some_and(|(from, groups)| *from == replica && groups.contains(&group))
    }
}
