//! Decides whether the keys that a transaction watches will be unchanged when it is applied.
//!
//! A key is unchanged while its watch is [registered](crate::machine::watches). Otherwise the check compares log positions,
//! and aborts in doubt. Either way, a key that was changed and changed back is a conflict.
//!
//! # Bounds
//! Looks at up to [`IN_FLIGHT_MAX`] unapplied entries, and as many writes that wait for the database. A transaction reads each
//! entry once, however long it waits.

use std::collections::BTreeSet;

use super::Replica;
use crate::base::ids::{EntryId, LogIndex, Slot};
use crate::machine::command::{Change, Command, Flags, Op};
use crate::machine::extension::transaction::{self, Verdict};
use crate::machine::versions::Kind;
use crate::machine::versions::store::Store;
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

/// What one transaction has found in the unapplied log so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WatchScan {
    scanned: LogIndex,
    /// The last entry that may change a watched key.
    conflict: LogIndex,
    /// The last that sets one unconditionally, and that no lease can fence.
    overwrite: LogIndex,
    /// The last that changes a lease, and so may fence later writes.
    lease: LogIndex,
}

impl Replica {
    /// Returns what the verdict on a transaction must wait for: a write may turn out to change nothing.
    pub(crate) fn awaited_by_watches(
        &self,
        pool: &Pool,
        slot: Slot,
        command: &Command<'_>,
        scan: &mut WatchScan,
    ) -> Option<Awaited> {
        transaction::within(command)?;
        let (keys, applied) = (watched_keys(command), self.applied.index);
        // A settled transaction has had its verdict, and would wait for its own proposal.
        if keys.is_empty() || command.op == Op::Settle || self.has_changed_watch(pool, slot, command) {
            return None;
        }
        self.advance_scan(pool, slot, &keys, scan);
        let mut is_overwritten = scan.overwrite > applied;
        let is_proposed = self.has_proposal(slot, |write| {
            let conflicts = may_change(write, &keys);
            is_overwritten |= conflicts && self.overwrites(slot, write, &keys);
            conflicts
        });
        let entry = (scan.conflict > applied).then_some(Awaited::Entry(scan.conflict));
        // The losers of a race need not hold up the group.
        entry.or(is_proposed.then_some(Awaited::Database)).filter(|_| !is_overwritten || scan.lease > applied)
    }

    /// Returns the verdict on a transaction that is about to be appended to this log.
    pub(crate) fn check_watches(
        &self,
        pool: &Pool,
        slot: Slot,
        command: &Command<'_>,
        scan: &mut WatchScan,
    ) -> Verdict {
        let keys = watched_keys(command);
        let mut has_write_in_flight = || {
            self.advance_scan(pool, slot, &keys, scan);
            scan.conflict > self.applied.index || self.has_proposal(slot, |write| may_change(write, &keys))
        };
        // The host has routed a transaction that arrives aborted as one without effect; it must stay so.
        let aborts = transaction::within(command).is_some_and(|transaction| transaction.is_aborted())
            || (!keys.is_empty() && (self.has_changed_watch(pool, slot, command) || has_write_in_flight()));
        if aborts { Verdict::Abort } else { Verdict::Commit }
    }

    /// Whether an unapplied entry may change one of `keys`, or its watches.
    pub(crate) fn is_any_named_in_flight(&self, pool: &Pool, slot: Slot, keys: &BTreeSet<&[u8]>) -> bool {
        let names =
            |_, it: &Command<'_>| may_change(it, keys) || watches::listed(it).any(|(key, _)| keys.contains(key));
        self.last_in_flight(pool, slot, self.applied.index, names).is_some()
    }

    /// Whether one of `keys` is a versioned key, or an unapplied entry writes it as one.
    pub(crate) fn is_any_versioned(&self, pool: &Pool, slot: Slot, keys: &BTreeSet<&[u8]>) -> bool {
        let store = self.state.module::<Store>();
        let mut found = store.has_slot(slot) && keys.iter().any(|key| store.has_value(slot, key));
        self.last_in_flight(pool, slot, self.applied.index, |_, write| {
            found = found || (Kind::of(write).is_some() && may_change_record(write, keys));
            found
        });
        found
    }

    /// Whether one of these watches may be registered once the log is applied.
    pub(crate) fn may_hold_watches(&self, pool: &Pool, slot: Slot, wanted: &BTreeSet<(&[u8], EntryId)>) -> bool {
        // A change of its key follows a registration in the log.
        let may_be_in_flight = || wanted.iter().any(|(key, seen)| self.state.changed_at(key) <= seen.index);
        wanted.iter().any(|(key, seen)| self.state.watches().contains(slot, key, *seen))
            || (may_be_in_flight()
                && self
                    .last_in_flight(pool, slot, self.applied.index, |_, it| {
                        watches::listed(it).any(|watch| wanted.contains(&watch))
                    })
                    .is_some())
    }

    /// Reads the unapplied entries that are new to `scan`.
    fn advance_scan(&self, pool: &Pool, slot: Slot, keys: &BTreeSet<&[u8]>, scan: &mut WatchScan) {
        let after = core::mem::replace(&mut scan.scanned, self.log.last()).max(self.applied.index);
        if self.log.last().0 - after.0 > IN_FLIGHT_MAX as u64 {
            // So many are not read, and any of them may grant a lease.
            scan.lease = self.log.last();
        }
        let conflict = self.last_in_flight(pool, slot, after, |index, write| {
            let conflicts = may_change(write, keys);
            if write.executed().op == Op::Lease {
                scan.lease = index;
            } else if conflicts && scan.lease <= self.applied.index && self.overwrites(slot, write, keys) {
                scan.overwrite = index;
            }
            conflicts
        });
        scan.conflict = conflict.unwrap_or(scan.conflict);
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

    /// Returns the last entry beyond `after` with a matching command on `slot`, or the last of all if there are too many.
    fn last_in_flight(
        &self,
        pool: &Pool,
        slot: Slot,
        after: LogIndex,
        mut is_match: impl FnMut(LogIndex, &Command<'_>) -> bool,
    ) -> Option<LogIndex> {
        if self.log.last().0 - after.0 > IN_FLIGHT_MAX as u64 {
            return Some(self.log.last());
        }
        let mut last = None;
        self.visit_from(pool, after.next(), |entry| {
            if entry.kind() == EntryKind::Command
                && let Ok(command) = Command::decode(entry.body())
                && (entry.slot() == slot || command.changes_all())
                && let Ok(write) = if command.op == Op::Propose { Command::decode(command.value) } else { Ok(command) }
                && is_match(entry.id().index, &write)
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
    conflicts || may_change_record(write, keys)
}

fn may_change_record(write: &Command<'_>, names: &BTreeSet<&[u8]>) -> bool {
    let mut conflicts = false;
    watches::visit_changed_records(&write.executed(), |name| conflicts |= names.contains(name));
    conflicts
}
