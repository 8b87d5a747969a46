//! Decides whether the keys that a transaction watches will be unchanged when it is applied.
//!
//! A key is unchanged while its watch is [registered](crate::machine::watches). Otherwise the check compares log positions,
//! and aborts in doubt. Either way, a key that was changed and changed back is a conflict.
//!
//! # Bounds
//! Looks at up to [`IN_FLIGHT_MAX`] unapplied entries, and as many writes that wait for the database.

use std::collections::BTreeSet;

use super::Replica;
use crate::base::ids::{EntryId, LogIndex, Slot};
use crate::machine::command::{Change, Command, Flags, Op};
use crate::machine::extension::transaction::{self, Verdict};
use crate::machine::watches;
use crate::protocol::entry::EntryKind;
use crate::util::sync::pool::Pool;

const IN_FLIGHT_MAX: usize = 16_384;

/// What decides whether a write in flight changes a watched key.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Awaited {
    Entry(LogIndex),
    Database,
}

impl Replica {
    /// Returns what the verdict on a transaction must wait for: a write may turn out to change nothing.
    pub(crate) fn awaited_by_watches(&self, pool: &Pool, slot: Slot, command: &Command<'_>) -> Option<Awaited> {
        let keys = watched_keys(command);
        // A settled transaction has had its verdict, and would wait for its own proposal.
        if keys.is_empty() || command.op == Op::Settle || self.has_changed_watch(pool, slot, command) {
            return None;
        }
        let (mut is_overwritten, mut may_be_fenced) = (false, false);
        let mut conflicts = |write: &Command<'_>| {
            let conflicts = may_change(write, &keys);
            is_overwritten |= conflicts && self.overwrites(slot, write, &keys);
            may_be_fenced |= write.executed().op == Op::Lease;
            conflicts
        };
        let proposal = self.has_proposal(slot, &mut conflicts).then_some(Awaited::Database);
        let awaited = self.last_in_flight(pool, slot, &mut conflicts).map(Awaited::Entry).or(proposal);
        // The losers of a race need not hold up the group.
        awaited.filter(|_| !is_overwritten || may_be_fenced)
    }

    /// Returns the verdict on a transaction that is about to be appended to this log.
    pub(crate) fn check_watches(&self, pool: &Pool, slot: Slot, command: &Command<'_>) -> Verdict {
        let keys = watched_keys(command);
        let conflicts = |write: &Command<'_>| may_change(write, &keys);
        let has_write_in_flight =
            || self.has_proposal(slot, conflicts) || self.last_in_flight(pool, slot, conflicts).is_some();
        // The host has routed a transaction that arrives aborted as one without effect; it must stay so.
        let aborts = transaction::within(command).is_some_and(|transaction| transaction.is_aborted())
            || (!keys.is_empty() && (self.has_changed_watch(pool, slot, command) || has_write_in_flight()));
        if aborts { Verdict::Abort } else { Verdict::Commit }
    }

    /// Whether an unapplied entry may change one of `keys`, or its watches.
    pub(crate) fn is_any_named_in_flight(&self, pool: &Pool, slot: Slot, keys: &BTreeSet<&[u8]>) -> bool {
        let names = |it: &Command<'_>| may_change(it, keys) || watches::listed(it).any(|(key, _)| keys.contains(key));
        self.last_in_flight(pool, slot, names).is_some()
    }

    /// Whether one of these watches may be registered once the log is applied.
    pub(crate) fn may_hold_watches(&self, pool: &Pool, slot: Slot, wanted: &BTreeSet<(&[u8], EntryId)>) -> bool {
        // A change of its key follows a registration in the log.
        let may_be_in_flight = || wanted.iter().any(|(key, seen)| self.state.changed_at(key) <= seen.index);
        wanted.iter().any(|(key, seen)| self.state.watches().contains(slot, key, *seen))
            || (may_be_in_flight()
                && self
                    .last_in_flight(pool, slot, |it| watches::listed(it).any(|watch| wanted.contains(&watch)))
                    .is_some())
    }

    /// Whether an applied entry may have changed a key that a transaction watches.
    fn has_changed_watch(&self, pool: &Pool, slot: Slot, command: &Command<'_>) -> bool {
        transaction::watches(command).any(|(key, seen)| {
            !self.state.watches().contains(slot, key, seen)
                && (!self.knows_since(pool, seen) || self.state.changed_at(key) > seen.index)
        })
    }

    /// Whether `seen` is in this replica's history, and all later changes were tracked here. The first fails after an
    /// accepted loss, the second after a snapshot.
    fn knows_since(&self, pool: &Pool, seen: EntryId) -> bool {
        let index = seen.index.max(self.log.base().index);
        seen.index >= self.effects.unknown() && self.log.epoch_at(pool, index) == Some(seen.epoch)
    }

    /// Whether a write is, or is a transaction with, an unconditional `SET` of one of `keys`, and no lease fences it.
    fn overwrites(&self, slot: Slot, write: &Command<'_>, keys: &BTreeSet<&[u8]>) -> bool {
        let sets = |it: Command<'_>| {
            let is_unconditional = it.flags == Flags::default() || (it.flags == Flags::TTL && it.time > 0);
            it.op == Op::Set && is_unconditional && keys.contains(it.key)
        };
        let is_transaction = write.op == Op::Machine && transaction::within(write).is_some_and(|it| !it.is_aborted());
        (sets(*write) || (is_transaction && write.nested().any(sets)))
            && !write.changed_keys().iter().any(|key| self.state.is_fenced(slot, key))
    }

    /// Whether a matching write of `slot` waits for the database, or too many do.
    fn has_proposal(&self, slot: Slot, mut is_match: impl FnMut(&Command<'_>) -> bool) -> bool {
        self.state.proposals_in(slot).enumerate().any(|(count, write)| count == IN_FLIGHT_MAX || is_match(&write))
    }

    /// Returns the last unapplied entry with a matching command on `slot`, or the last of all if there are too many.
    fn last_in_flight(
        &self,
        pool: &Pool,
        slot: Slot,
        mut is_match: impl FnMut(&Command<'_>) -> bool,
    ) -> Option<LogIndex> {
        if self.log.last().0 - self.applied.index.0 > IN_FLIGHT_MAX as u64 {
            return Some(self.log.last());
        }
        let mut last = None;
        self.visit_from(pool, self.applied.index.next(), |entry| {
            if entry.kind() == EntryKind::Command
                && let Ok(command) = Command::decode(entry.body())
                && (entry.slot() == slot || command.changes_all())
                && let Ok(write) = if command.op == Op::Propose { Command::decode(command.value) } else { Ok(command) }
                && is_match(&write)
            {
                last = Some(entry.id().index);
            }
        });
        last
    }
}

fn watched_keys<'a>(command: &Command<'a>) -> BTreeSet<&'a [u8]> {
    transaction::watches(command).map(|(key, _)| key).collect()
}

fn may_change(write: &Command<'_>, keys: &BTreeSet<&[u8]>) -> bool {
    let mut conflicts = false;
    write.changes(|change| conflicts |= if let Change::Key(key) = change { keys.contains(key) } else { true });
    conflicts
}
