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
use crate::machine::command::{Change, Command, Op};
use crate::machine::extension::transaction::{self, Verdict};
use crate::machine::watches;
use crate::protocol::entry::EntryKind;
use crate::util::sync::pool::Pool;

const IN_FLIGHT_MAX: usize = 16_384;

impl Replica {
    /// Returns the entry that must be applied before the verdict on a transaction is certain: a write may turn out to change nothing.
    pub(crate) fn awaited_by_watches(&self, pool: &Pool, slot: Slot, command: &Command<'_>) -> Option<LogIndex> {
        let keys = Some(watched_keys(command)).filter(|keys| !keys.is_empty())?;
        let last = self.last_in_flight(pool, slot, |write| may_change(write, &keys))?;
        (!self.has_changed_watch(pool, slot, command)).then_some(last)
    }

    /// Returns the verdict on a transaction that is about to be appended to this log.
    pub(crate) fn check_watches(&self, pool: &Pool, slot: Slot, command: &Command<'_>) -> Verdict {
        let keys = watched_keys(command);
        let has_write_in_flight = || {
            let mut proposals = self.state.proposals_in(slot).enumerate();
            proposals.any(|(count, write)| count == IN_FLIGHT_MAX || may_change(&write, &keys))
                || self.last_in_flight(pool, slot, |write| may_change(write, &keys)).is_some()
        };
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
        wanted.iter().any(|(key, seen)| self.state.watches().contains(slot, key, *seen))
            || self.last_in_flight(pool, slot, |it| watches::listed(it).any(|watch| wanted.contains(&watch))).is_some()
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

    /// Returns the last unapplied entry with a matching command on `slot`, or the last of all if there are too many.
    fn last_in_flight(&self, pool: &Pool, slot: Slot, is_match: impl Fn(&Command<'_>) -> bool) -> Option<LogIndex> {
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
