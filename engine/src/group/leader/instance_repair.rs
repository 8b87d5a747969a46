//! The leader's part in repairing an instance of a [state machine](crate::machine::custom).
//!
//! An outvoted member gets an ordinary snapshot, which also replaces the replies that it has stored for request ids. The rest of its
//! state is sound, so unlike a [diverged](crate::group::divergence) replica it stays in service. But it acknowledges no new entries
//! during the transfer, which therefore runs only while the others are a write quorum.

use super::NewEntry;
use crate::base::ids::{LogIndex, NodeId, Slot};
use crate::base::time::Instant;
use crate::group::output::Refusal;
use crate::group::replication::progress::Progress;
use crate::group::{Group, Leading, Request, Role, Shared, Submitted};
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::custom::{Instances, Maintenance, Obstacle, SnapshotPart, Verdict, is_delete, is_resume};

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

impl Leading<'_> {
    /// Answers a `MACHINE.RESUME` with an error if the instance has no state here, as it would only be frozen again. Returns
    /// whether it did.
    pub(super) fn try_refuse_resume(&self, shared: &mut Shared, request: &Request<'_>, command: &Command<'_>) -> bool {
        let Some(fault) = self.obstacle_to_resume(request.slot, command) else { return false };
        shared.outputs.done(request.token, |out| {
            let text = format!(
                "ERR the instance has no state on its leader: {fault}; if another replica has the state, stop the \
                 leader's node and retry; otherwise use MACHINE.LOAD or MACHINE.DEL"
            );
            AnswerSink::into(out).error(&text);
            self.replica.applied
        });
        true
    }

    /// Returns the last unapplied load or deletion that decides whether a `MACHINE.RESUME` is refused.
    pub(super) fn awaited_by_resume(&self, shared: &Shared, slot: Slot, command: &Command<'_>) -> Option<LogIndex> {
        self.obstacle_to_resume(slot, command)?;
        let replaces = |it: Command<'_>| {
            (is_delete(&it) || SnapshotPart::of(&it.executed()).is_some()) && it.routing_key() == command.routing_key()
        };
        let (first, mut awaited) = (self.replica.applied.index.next(), None);
        self.replica.visit_until(&shared.pool, first, self.replica.log.last(), |entry| {
            if Command::decode(entry.body()).is_ok_and(replaces) {
                awaited = Some(entry.id().index);
            }
        });
        awaited
    }

    #[inline]
    fn obstacle_to_resume(&self, slot: Slot, command: &Command<'_>) -> Option<&str> {
        let key = is_resume(command).then(|| command.routing_key())?;
        self.replica.state.module::<Instances>().lasting_fault(slot, key)
    }

    /// Appends a `MACHINE.LOAD`, and reserves the memory that its state may take.
    #[cold]
    pub(super) fn submit_snapshot_part(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (request, command): (&Request<'_>, &Command<'_>),
        part: SnapshotPart<'_>,
    ) -> Result<Submitted, Refusal> {
        let declared = self.replica.state.module::<Instances>().load_growth(request.slot, command.routing_key(), part);
        let growth = match self.room(shared).check_with(command, declared) {
            // More memory would not help.
            Err(Refusal::OutOfMemory { .. }) if !self.may_load(shared, request.slot, command) => {
                return Ok(self.answer_obstacle(shared, request.token, &Obstacle::NotFrozen));
            }
            checked => checked?,
        };
        let body = [request.command];
        let entry = NewEntry::command(request.slot, &body, growth);
        let appended = self.append_write(shared, now, (request.token, request.level), &entry);
        Ok(appended.map_or(Submitted::LogFull, |_| Submitted::Taken))
    }

    /// Whether a `MACHINE.LOAD` may find its instance frozen, or is a retry.
    fn may_load(&self, shared: &Shared, slot: Slot, load: &Command<'_>) -> bool {
        let (state, key) = (&self.replica.state, load.routing_key());
        let freezes =
            |it: Command<'_>| Maintenance::of(&it.executed()) == Some(Maintenance::Freeze) && it.routing_key() == key;
        let mut may_load =
            state.module::<Instances>().is_frozen(slot, key) || state.is_spent(slot, self.replica.time, load);
        self.replica.visit_from(&shared.pool, self.replica.applied.index.next(), |entry| {
            may_load = may_load || Command::decode(entry.body()).is_ok_and(freezes);
        });
        may_load
    }
}
