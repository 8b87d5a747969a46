//! Decides whether the keys that a transaction watches will be unchanged when it is applied.
//!
//! The check compares log positions, not values, so a key that was changed and changed back is a conflict. Every
//! replica tracks these positions, so a watch survives a failover. In doubt the transaction is aborted.
//!
//! # Bounds
//! Looks at up to [`IN_FLIGHT_MAX`] unapplied entries, and as many writes that wait for the database.

use std::collections::BTreeSet;

use super::Replica;
use crate::base::ids::{EntryId, Slot};
use crate::machine::command::{Change, Command, Op};
use crate::machine::extension::transaction::{self, Verdict};
use crate::protocol::entry::EntryKind;
use crate::util::sync::pool::Pool;

const IN_FLIGHT_MAX: usize = 16_384;

impl Replica {
    /// Returns the verdict on a transaction that is about to be appended to this log.
    pub(crate) fn check_watches(&self, pool: &Pool, slot: Slot, command: &Command<'_>) -> Verdict {
        let watches = || transaction::watches(command);
        // The host has routed a transaction that arrives aborted as one without effect; it must stay so.
        let aborts = transaction::within(command).is_some_and(|transaction| transaction.is_aborted())
            || watches().any(|(key, seen)| !self.knows_since(pool, seen) || self.state.changed_at(key) > seen.index)
            || self.has_write_in_flight(pool, slot, &watches().map(|(key, _)| key).collect());
        if aborts { Verdict::Abort } else { Verdict::Commit }
    }

    /// Whether `seen` is in this replica's history, and all later changes were tracked here. The first fails after an
    /// accepted loss, the second after a snapshot.
    fn knows_since(&self, pool: &Pool, seen: EntryId) -> bool {
        let index = seen.index.max(self.log.base().index);
        seen.index >= self.effects.unknown() && self.log.epoch_at(pool, index) == Some(seen.epoch)
    }

    fn has_write_in_flight(&self, pool: &Pool, slot: Slot, keys: &BTreeSet<&[u8]>) -> bool {
        if keys.is_empty() {
            return false;
        }
        if self.log.last().0 - self.applied.index.0 > IN_FLIGHT_MAX as u64 {
            return true;
        }
        let conflicts = |write: &Command<'_>| {
            let mut conflicts = false;
            write.changes(|change| conflicts |= if let Change::Key(key) = change { keys.contains(key) } else { true });
            conflicts
        };
        let mut proposals = self.state.proposals_in(slot).enumerate();
        let mut is_found = proposals.any(|(count, write)| count == IN_FLIGHT_MAX || conflicts(&write));
        self.visit_from(pool, self.applied.index.next(), |entry| {
            if !is_found
                && entry.kind() == EntryKind::Command
                && let Ok(command) = Command::decode(entry.body())
                && (entry.slot() == slot || command.changes_all())
            {
                let write = if command.op == Op::Propose { Command::decode(command.value) } else { Ok(command) };
                is_found = write.is_ok_and(|write| conflicts(&write));
            }
        });
        is_found
    }
}
