//! What a leader looks up before it accepts a command: overdue records, and changes to watched keys.

use super::State;
use crate::base::ids::{EntryId, LogIndex, Slot};
use crate::base::scheduler::Budget;
use crate::base::slots::hash_tag;
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Op};
use crate::machine::events::Streams;
use crate::machine::extension::transaction;
use crate::machine::keys::kv::{Moment, Relocation, deadline_after, digest_of_key};
use crate::machine::leases::lease::{self, LeaseVerb};
use crate::machine::leases::lease_end;
use crate::machine::leases::staged::{self, Staged};
use crate::machine::pending::{self, PendingVerb, WaitingList};
use crate::machine::proposed;
use crate::machine::watches::WatchTable;

/// The logged times by which a leader decides what is overdue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SweepTime {
    pub(crate) time: LogTime,
    /// Earlier than `time` while renewals may be queued.
    pub(crate) lease_time: LogTime,
}

impl State {
    /// Whether a client must act before a deadline: a lease is held, a pending request can expire, or a delay buffer
    /// holds events.
    #[inline]
    pub(crate) fn awaits_clients(&self) -> bool {
        let has_records = || self.module::<WaitingList>().running() > 0 || self.module::<Streams>().counts().held > 0;
        self.lease_count() > 0 || (self.modules.totals().running > 0 && has_records())
    }

    /// Returns the holder of the lease that a command is about, if the command carries its token.
    pub(crate) fn proven_holder(&self, slot: Slot, command: &Command<'_>) -> Option<Vec<u8>> {
        let (carried, inner) = Carried::read(command).filter(|_| command.op == Op::Carry)?;
        lease::holder_with(&self.leases.table, (slot, inner.key), carried.fence?).map(<[u8]>::to_vec)
    }

    /// Returns for how many nanoseconds an executed write grants or renews a lease; the least, if it renews several.
    pub(crate) fn renewed_for(&self, slot: Slot, write: &Command<'_>) -> Option<u64> {
        lease::renewed_for(&self.leases.table, slot, write)
    }

    /// Returns the deadline of the pending request that an executed command confirms.
    pub(crate) fn confirmation_deadline(&self, slot: Slot, command: &Command<'_>) -> Option<LogTime> {
        let is_confirmation = command.op == Op::Pending && PendingVerb::of(command) == Some(PendingVerb::Confirm);
        is_confirmation.then(|| pending::deadline_of(self.module(), slot, command)).flatten()
    }

    /// Ends every lease as if it had expired.
    pub(crate) fn end_leases(&mut self, id: EntryId, time: LogTime) {
        let held = self.leases.table.due(LogTime(u64::MAX)).map(|(due, slot, resource)| (due, slot, resource.to_vec()));
        for (due, slot, resource) in held.collect::<Vec<_>>() {
            self.apply(id, slot, time, &lease_end(&resource, due), &mut AnswerSink::discard());
        }
        self.clear_notifications();
    }

    /// See [`Kv::relocate`](crate::machine::keys::kv::Kv::relocate).
    pub(crate) fn relocate(&mut self, walk: &mut Relocation, budget: &mut Budget) -> bool {
        self.kv.relocate(walk, budget)
    }

    /// Returns an index at or after the last entry that this replica has applied to `key`, or to a record of that name.
    pub(crate) fn changed_at(&self, key: &[u8]) -> LogIndex {
        self.kv.changed_at(key).max(self.kv.history().namesake_changed_at(digest_of_key(key)))
    }

    pub(crate) fn watches(&self) -> &WatchTable {
        self.modules.get()
    }

    /// Whether a write to `key` needs a fencing token.
    pub(crate) fn is_fenced(&self, slot: Slot, key: &[u8]) -> bool {
        let at = lease::At { id: EntryId::START, slot, time: LogTime(0) };
        !self.leases.table.is_empty() && lease::protects(&self.leases.table, at, key)
    }

    /// Returns what the last entry did, beyond what it says.
    #[inline]
    pub(crate) fn entry_details(&self) -> &crate::machine::keys::history::Details {
        self.kv.history().details()
    }

    /// Returns the writes of a slot that wait for the database.
    pub(crate) fn proposals_in(&self, slot: Slot) -> impl Iterator<Item = Command<'_>> {
        proposed::of_slot(&self.proposed, slot)
    }

    /// Whether any key has a deadline at or before `time`.
    #[inline]
    pub(crate) fn has_overdue_keys(&self, time: LogTime) -> bool {
        self.kv.in_progress().next_deadline().is_some_and(|deadline| deadline <= self.key_clock.key_time(time))
    }

    /// Returns the deadline of `key`, in key time, if it is at or before logged time `time`.
    pub(crate) fn overdue_key(&self, key: &[u8], time: LogTime) -> Option<LogTime> {
        self.kv.item(key)?.deadline().filter(|deadline| *deadline <= self.key_clock.key_time(time))
    }

    /// Returns the staged writes that take effect if `command` succeeds.
    fn released_by(&self, slot: Slot, command: &Command<'_>) -> impl Iterator<Item = &Staged> + use<'_> {
        let releases = command.op == Op::Lease && LeaseVerb::of(command) == Some(LeaseVerb::Release);
        let writes =
            (releases && !self.leases.staged.is_empty()).then(|| staged::of(&self.leases.staged, slot, command.key));
        writes.into_iter().flatten().map(|(_, write)| write)
    }

    /// Calls `visit` for each key that an [executed](Command::executed) command reads, writes or watches.
    pub(crate) fn visit_keys(&self, slot: Slot, command: &Command<'_>, mut visit: impl FnMut(&[u8])) {
        transaction::watches(command).for_each(|(key, _)| visit(key));
        let mut visit_leaf = |leaf: &Command<'_>| {
            let keys = leaf.descriptor().keys;
            if keys.are_values() {
                keys.of(leaf).for_each(&mut visit);
            }
        };
        command.for_each_leaf(&mut visit_leaf);
        self.released_by(slot, command).for_each(|write| write.command().for_each_leaf(&mut visit_leaf));
    }

    /// Calls `visit` for each deadline that an executed command, logged at key time `time`, may give to a key.
    pub(crate) fn visit_deadlines(
        &self,
        (slot, time): (Slot, LogTime),
        command: &Command<'_>,
        mut visit: impl FnMut(&[u8], LogTime),
    ) {
        let staged = self.released_by(slot, command).map(|write| (write.time, write.command()));
        for (time, write) in staged.chain([(time, *command)]) {
            write.for_each_leaf(&mut |leaf| {
                let descriptor = leaf.descriptor();
                if let Some(ttl @ 1..) = (descriptor.ttl)(leaf) {
                    descriptor.keys.of(leaf).for_each(|key| visit(key, deadline_after(Moment { time }, ttl)));
                }
            });
        }
    }

    /// Calls `end` with the commands that end the overdue leases and pending requests an executed command depends on.
    pub(crate) fn end_overdue_records(
        &self,
        (slot, SweepTime { time, lease_time }): (Slot, SweepTime),
        command: &Command<'_>,
        mut end: impl FnMut(Slot, &Command<'_>),
    ) {
        if self.leases.table.next_due().is_some_and(|due| due <= lease_time) {
            let mut end_lease = |slot, resource: &[u8]| {
                let (leases, renewals) = (&self.leases.table, &self.leases.renewals);
                if let Some(until) = lease::overdue(leases, renewals, lease_time, (slot, resource)) {
                    end(slot, &lease_end(resource, until));
                }
            };
            if command.op == Op::LeaseRenew {
                self.leases.table.owned_by(command.value).for_each(|(slot, resource, _)| end_lease(slot, resource));
            } else if command.op == Op::LeaseInfo || (command.op.is_write() && !command.op.is_keyless()) {
                end_lease(slot, lease::resource_of(command));
                self.visit_keys(slot, command, |key| end_lease(slot, hash_tag(key)));
            }
        }
        if let Some(module) = self.modules.of(command) {
            module.overdue((slot, time), command, &mut end);
        }
    }
}

/// Returns the command that removes `key` unless its deadline has moved past `due`.
pub(crate) fn key_end(key: &[u8], due: LogTime) -> Command<'_> {
    Command { time: i64::try_from(due.0).unwrap_or(i64::MAX), ..Command::new(Op::Expired, key) }
}
