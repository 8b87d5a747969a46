//! The leader logs evictions, and holds the writes that need the room.
//!
//! # Invariants
//! I1. No earlier entry that may change a victim is unapplied when its eviction is appended. The key that goes is therefore
//! the one that the leader has checked.
//! I2. A group has one batch of evictions in flight. Victims that were chosen before their replica had applied the last batch
//! are ignored, because that batch may have made the room already.
//!
//! A held write waits in the [queue](super::queue), which keeps later requests behind it.

use super::NewEntry;
use super::borrows::{Appender, Room};
use crate::base::ids::{LogIndex, Slot};
use crate::base::slots::slot_of;
use crate::group::Level;
use crate::group::output::Refusal;
use crate::group::waiting::Waiter;
use crate::machine::command::Command;
use crate::machine::extension::evaluation::Evaluated;
use crate::machine::extension::eviction;
use crate::machine::growth::growth_max;
use crate::storage::log::LogFull;
use crate::storage::replica::Replica;

/// The growth of an evaluated write is unknown until it runs. It waits for this share of the limit, within a maximum. If it
/// then needs more, its result is discarded, and it waits for that much.
const EVALUATED_SHARE: usize = 128;
const EVALUATED_BYTES_MAX: usize = 1 << 20;
/// What the record of a request id takes beside the reply.
const RECORD_BYTES: usize = 1 << 10;

#[derive(Debug, Default, Hash)]
pub(in crate::group) struct Evictions {
    /// The last one that the leader has appended.
    last: LogIndex,
}

impl Evictions {
    /// Whether an eviction is appended after `applied`.
    pub(in crate::group) fn is_in_flight(&self, applied: LogIndex) -> bool {
        self.last > applied
    }

    /// Evicts those of `keys` that may go. They were chosen by a replica that had applied entry `seen`. `is_kept` tells whether
    /// another feature still needs a key.
    pub(in crate::group) fn evict(
        &mut self,
        log: &mut Appender<'_>,
        seen: LogIndex,
        keys: &[&[u8]],
        is_kept: impl Fn(&Replica, Slot, &[u8]) -> bool,
    ) -> Result<(), LogFull> {
        if !self.may_evict(log) || self.is_in_flight(seen.min(log.applied())) {
            return Ok(());
        }
        let unapplied = log.replica().unapplied_writes(log.pool());
        for &key in keys {
            let (slot, state) = (slot_of(key), log.state());
            let may_go = log.config.slots.contains(slot)
                && state.keys().item(key).is_some()
                && !state.is_fenced(slot, key)
                && !unapplied.may_change(slot, key)
                && !is_kept(log.replica(), slot, key);
            if !may_go {
                continue;
            }
            let entry = eviction::evict(key);
            let body = [entry.as_bytes()];
            if log.exceeds_share(body[0].len()) {
                break;
            }
            self.last = log.append(&NewEntry::command(slot, &body, 0))?.index;
        }
        Ok(())
    }

    /// An entry would make a suspended script start again. A closing group evicts only for the writes that it still holds.
    /// A request that has waited for the last batch runs before the next one, or its slot might never drain.
    fn may_evict(&self, log: &Appender<'_>) -> bool {
        log.replication.may_read(log.replica().commit)
            && log.check_quorum().is_ok()
            && !log.queue.is_suspended()
            && !log.queue.awaits_through(self.last)
            && (!log.replication.is_closing() || log.queue.len() > 0)
    }
}

impl Room<'_> {
    /// Returns the growth of a write that does not fit now, if eviction may make room for it and it can wait.
    #[inline(always)]
    pub(super) fn missing(self, command: &Command<'_>, level: Level) -> Option<usize> {
        self.missing_for_entry(command, level).filter(|_| self.has_waiter_room())
    }

    /// The same for an entry that is no request.
    #[inline(always)]
    pub(super) fn missing_for_entry(self, command: &Command<'_>, level: Level) -> Option<usize> {
        if self.may_make_room() && command.op.is_write() { self.find_missing(command, level) } else { None }
    }

    fn find_missing(self, command: &Command<'_>, level: Level) -> Option<usize> {
        self.check_quorum().ok()?;
        let margin = if command.is_evaluated() {
            (self.settings().memory_bytes_max / EVALUATED_SHARE).min(EVALUATED_BYTES_MAX)
        } else {
            self.declared_growth(command)?
        };
        // A proposal shares no padding.
        let growth = if level == Level::Decided { growth_max(command) } else { self.growth_of(command) };
        let is_full = matches!(self.check_bytes(command, growth, margin), Err(Refusal::OutOfMemory { .. }))
            && self.affords_entry(command);
        // A larger one could empty the cache and still not fit. With a full replica the limit is 0, whatever is evicted.
        is_full.then_some(growth + margin).filter(|growth| *growth <= self.memory_limit() / 2)
    }

    /// Returns how much an evaluation may add although there is no room yet. [`Room::lacks`] must follow it.
    #[inline(always)]
    pub(super) fn obtainable_bytes(self) -> usize {
        if self.may_make_room() { self.memory_limit() / 2 } else { 0 }
    }

    /// Returns the room that an evaluated request should wait for.
    #[inline(always)]
    pub(super) fn growth_to_await(self, evaluated: &Evaluated) -> usize {
        if evaluated.growth == 0 {
            0
        } else {
            (evaluated.growth + evaluated.reply.len() + RECORD_BYTES).min(self.obtainable_bytes())
        }
    }

    /// Whether room for `growth` bytes is missing, and may come.
    #[inline(always)]
    pub(super) fn lacks(self, growth: usize) -> bool {
        growth > 0 && growth <= self.obtainable_bytes() && self.used_bytes() + growth > self.memory_limit()
    }

    /// Returns the room that a queued request waits for. It needed `growth` bytes when it last ran.
    #[inline(always)]
    pub(super) fn awaited_by(self, waiter: &Waiter, growth: usize) -> Option<usize> {
        if !self.may_make_room() {
            return None;
        }
        if self.lacks(growth) {
            Some(growth)
        } else {
            self.missing(&Command::decode(&waiter.command).ok()?, waiter.level)
        }
    }
}
