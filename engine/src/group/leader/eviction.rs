//! The leader logs evictions, and holds the writes that need the room.
//!
//! # Invariants
//! I1. No earlier entry that may change a victim is unapplied when its eviction is appended. The key that goes is therefore
//! the one that the leader has checked.
//! I2. A group has one batch of evictions in flight. Victims that were chosen before their replica had applied the last batch
//! are ignored, because that batch may have made the room already.
//!
//! A held write waits in the queue of [evaluations](super::evaluations), which keeps later requests behind it.

use super::NewEntry;
use crate::base::ids::LogIndex;
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::group::memory::SPARE;
use crate::group::output::Refusal;
use crate::group::waiting::{Limit, Waiter};
use crate::group::{Leading, Level, Shared};
use crate::machine::command::Command;
use crate::machine::extension::evaluation::Evaluated;
use crate::machine::extension::eviction;
use crate::machine::growth::growth_max;
use crate::storage::log::LogFull;

/// The growth of an evaluated write is unknown until it runs. It waits for this share of the limit, within a maximum. If it
/// then needs more, its result is discarded, and it waits for that much.
const EVALUATED_SHARE: usize = 128;
const EVALUATED_BYTES_MAX: usize = 1 << 20;
/// What the record of a request id takes beside the reply.
const RECORD_BYTES: usize = 1 << 10;

impl Leading<'_> {
    /// See [`Group::evict`](crate::group::Group::evict).
    pub(in crate::group) fn evict(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (seen, keys): (LogIndex, &[&[u8]]),
    ) -> Result<(), LogFull> {
        if !self.may_evict(shared) || self.leader.evicting > seen.min(self.replica.applied.index) {
            return Ok(());
        }
        let unapplied = self.replica.unapplied_writes(&shared.pool);
        for &key in keys {
            let (slot, state) = (slot_of(key), &self.replica.state);
            let may_go = self.config.slots.contains(slot)
                && state.keys().item(key).is_some()
                && !state.is_fenced(slot, key)
                && !unapplied.may_change(slot, key)
                && !self.leader.emissions.expects_events(self.replica, slot, key)
                && (!shared.read_through.has(key) || self.leader.read_through.may_evict(state, key));
            if !may_go {
                continue;
            }
            let entry = eviction::evict(key);
            let body = [entry.as_bytes()];
            if self.room(shared).exceeds_share(body[0].len()) {
                break;
            }
            self.leader.evicting = self.appender(shared, now).append(&NewEntry::command(slot, &body, 0))?.index;
        }
        Ok(())
    }

    /// An entry would make a suspended script start again. A closing group evicts only for the writes that it still holds.
    /// A request that has waited for the last batch runs before the next one, or its slot might never drain.
    fn may_evict(&self, shared: &Shared) -> bool {
        self.leader.replication.may_read(self.replica.commit)
            && self.check_quorum(shared).is_ok()
            && !self.leader.evaluations.is_suspended()
            && !self.leader.evaluations.awaits_through(self.leader.evicting)
            && (!self.leader.replication.is_closing() || self.leader.evaluations.len() > 0)
    }

    /// Returns the growth of a write that does not fit now, if eviction may make room for it.
    #[inline]
    pub(super) fn missing_room(&self, shared: &Shared, command: &Command<'_>, level: Level) -> Option<usize> {
        self.missing_entry_room(shared, command, level).filter(|_| shared.waiting.check(Limit::All).is_ok())
    }

    /// As [`Leading::missing_room`], regardless of the waiter limit.
    #[inline]
    fn missing_entry_room(&self, shared: &Shared, command: &Command<'_>, level: Level) -> Option<usize> {
        if !shared.eviction.may_make_room() || !command.op.is_write() || self.check_quorum(shared).is_err() {
            return None;
        }
        let max = shared.settings.memory_bytes_max;
        let margin = if command.is_evaluated() {
            (max / EVALUATED_SHARE).min(EVALUATED_BYTES_MAX)
        } else {
            self.declared_growth(shared, command, &command.executed())?
        };
        // A proposal shares no padding.
        let growth = if level == Level::Decided {
            growth_max(command)
        } else {
            self.leader.paddings.growth_of(self.replica.applied.index, command).0
        };
        let is_full =
            matches!(self.room(shared).check_bytes(command, growth, margin), Err(Refusal::OutOfMemory { .. }))
                && self.room(shared).affords_entry(command);
        // A larger one could empty the cache and still not fit. With a full replica the limit is 0, whatever is evicted.
        is_full.then_some(growth + margin).filter(|growth| *growth <= self.room(shared).memory_limit() / 2)
    }

    /// Asks for room for `growth` bytes, until the next turn.
    fn ask_for_room(&self, shared: &mut Shared, growth: usize) {
        let limit = self.room(shared).memory_limit();
        // With some to spare, or the writes of other groups would keep taking it.
        let ceiling = limit - limit / SPARE - growth;
        shared.eviction.ceiling_bytes = Some(shared.eviction.ceiling_bytes.map_or(ceiling, |other| other.min(ceiling)));
    }

    /// Asks for the room that a loaded row lacks. The group then has each turn, in which the row asks again.
    pub(super) fn ask_for_row(&self, shared: &mut Shared, row: &Command<'_>) {
        let Some(growth) = self.missing_entry_room(shared, row, Level::Commit) else { return };
        self.ask_for_room(shared, growth);
        let (evaluations, group) = (&mut shared.evaluations, self.config.group);
        if !evaluations.groups.contains(&group) && !evaluations.background.contains(&group) {
            evaluations.groups.push_back(group);
        }
    }

    /// Returns how much an evaluation may add although there is no room yet. [`Leading::await_growth`] must follow it.
    pub(super) fn obtainable_bytes(&self, shared: &Shared) -> usize {
        if shared.eviction.may_make_room() { self.room(shared).memory_limit() / 2 } else { 0 }
    }

    /// Returns the room that an evaluated request should wait for.
    #[inline]
    pub(super) fn growth_to_await(&self, shared: &Shared, evaluated: &Evaluated) -> usize {
        if evaluated.growth == 0 {
            0
        } else {
            (evaluated.growth + evaluated.reply.len() + RECORD_BYTES).min(self.obtainable_bytes(shared))
        }
    }

    /// Asks for room for `growth` bytes, if it is missing and may come. Returns whether the request has to wait.
    #[inline]
    pub(super) fn await_growth(&mut self, shared: &mut Shared, now: Instant, growth: usize) -> bool {
        let must_wait = growth > 0
            && growth <= self.obtainable_bytes(shared)
            && shared.used_bytes + shared.reserved_bytes + growth > self.room(shared).memory_limit();
        if must_wait {
            self.ask_for_room(shared, growth);
            self.leader.replication.keep_lease(shared, self.config, now);
        }
        must_wait
    }

    /// Asks for the room that a queued request lacks. Returns whether it has to wait.
    pub(super) fn await_room(&mut self, shared: &mut Shared, now: Instant, waiter: &Waiter) -> bool {
        let command = shared.eviction.may_make_room().then(|| Command::decode(&waiter.command).ok()).flatten();
        let Some(growth) = command.and_then(|command| self.missing_room(shared, &command, waiter.level)) else {
            return false;
        };
        self.ask_for_room(shared, growth);
        self.leader.replication.keep_lease(shared, self.config, now);
        true
    }
}
