//! The leader's part in repairing an instance of a [state machine](crate::machine::custom).
//!
//! An outvoted member gets an ordinary snapshot, which also replaces the replies that it has stored for request ids. The rest of its
//! state is sound, so unlike a [diverged](crate::group::divergence) replica it stays in service. But it acknowledges no new entries
//! during the transfer, which therefore runs only while the others are a write quorum.

use crate::base::ids::{LogIndex, NodeId, Slot};
use crate::base::time::Instant;
use crate::group::replication::progress::Progress;
use crate::group::{Group, Role, Shared};
use crate::machine::command::Command;
use crate::machine::custom::{Instances, Maintenance, SnapshotPart, Verdict, is_delete, is_resume};
use crate::storage::replica::Replica;
use crate::util::sync::pool::Pool;

impl Group {
    /// Returns the nodes that vote in a poll.
    pub(crate) fn polled_nodes(&self) -> Vec<NodeId> {
        let config = self.update.get().map_or(&self.config, |update| &update.active);
        config.members.iter().map(|member| member.node).collect()
    }

    /// Whether this replica should neither lead nor be copied.
    pub(crate) fn has_outvoted_instance(&self, shared: &Shared) -> bool {
        !shared.settings.machines().is_empty()
            && self.instances().disputes().any(|(_, it)| it.verdict(&self.polled_nodes()) == Verdict::Outvoted)
    }

    /// Whether this replica leads, and is sending `node` a snapshot.
    pub(crate) fn is_copying_to(&self, node: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader
            .replication
            .peers()
            .iter()
            .any(|peer| peer.node == node && matches!(peer.progress, Progress::Snapshot(_)))
    }

    /// Begins a snapshot for a member that can be spared. `false` has no effect.
    pub(crate) fn try_copy_to(&mut self, shared: &mut Shared, now: Instant, node: NodeId) -> bool {
        self.may_copy_to(shared, node)
            && self.leading().is_some_and(|mut it| it.replicator().try_copy_to(shared, now, node))
    }

    /// Returns to ordinary replication if the member can no longer be spared, or no instance is disputed. `false` has no effect.
    pub(crate) fn try_cancel_copy(&mut self, shared: &Shared, now: Instant, node: NodeId) -> bool {
        let must_cancel = !self.may_copy_to(shared, node) || self.instances().disputes().next().is_none();
        must_cancel && self.leading().is_some_and(|mut it| it.replicator().try_cancel_copy(now, node))
    }

    fn may_copy_to(&self, shared: &Shared, node: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.replication.can_spare(&shared.links, &self.config, node)
            && !self.is_closing
            && !self.has_outvoted_instance(shared)
    }
}

/// Returns the error for a `MACHINE.RESUME` of an instance that has no state here, as it would only be frozen again.
pub(super) fn refusal_of_resume(replica: &Replica, slot: Slot, command: &Command<'_>) -> Option<String> {
    obstacle_to_resume(replica, slot, command).map(|fault| {
        format!(
            "ERR the instance has no state on its leader: {fault}; if another replica has the state, stop the \
             leader's node and retry; otherwise use MACHINE.LOAD or MACHINE.DEL"
        )
    })
}

/// Returns the last unapplied load or deletion that decides whether a `MACHINE.RESUME` is refused.
pub(super) fn awaited_by_resume(replica: &Replica, pool: &Pool, slot: Slot, command: &Command<'_>) -> Option<LogIndex> {
    obstacle_to_resume(replica, slot, command)?;
    let replaces = |it: Command<'_>| {
        (is_delete(&it) || SnapshotPart::of(&it.executed()).is_some()) && it.routing_key() == command.routing_key()
    };
    let (first, mut awaited) = (replica.applied.index.next(), None);
    replica.visit_until(pool, first, replica.log.last(), |entry| {
        if Command::decode(entry.body()).is_ok_and(replaces) {
            awaited = Some(entry.id().index);
        }
    });
    awaited
}

#[inline]
fn obstacle_to_resume<'a>(replica: &'a Replica, slot: Slot, command: &Command<'_>) -> Option<&'a str> {
    let key = is_resume(command).then(|| command.routing_key())?;
    replica.state.module::<Instances>().lasting_fault(slot, key)
}

/// Whether a `MACHINE.LOAD` may find its instance frozen, or is a retry.
pub(super) fn may_load(replica: &Replica, pool: &Pool, slot: Slot, load: &Command<'_>) -> bool {
    let (state, key) = (&replica.state, load.routing_key());
    let freezes =
        |it: Command<'_>| Maintenance::of(&it.executed()) == Some(Maintenance::Freeze) && it.routing_key() == key;
    let mut may_load = state.module::<Instances>().is_frozen(slot, key) || state.is_spent(slot, replica.time, load);
    replica.visit_from(pool, replica.applied.index.next(), |entry| {
        may_load = may_load || Command::decode(entry.body()).is_ok_and(freezes);
    });
    may_load
}
