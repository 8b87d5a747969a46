//! Decides whether a leader has room for a write: a write quorum, a share of the log, and memory at every replica.
//!
//! # Bounds
//! For each write that is appended and not applied yet the most that it can take is reserved, so what the groups led
//! here hold stays below the [limits on memory](crate::group::memory) whatever comes together.

use crate::config::{GroupConfig, LARGE_KEPT_BYTES, Settings};
use crate::group::Shared;
use crate::group::leader::admission::{LARGE_COMMAND_BYTES_MAX, is_versioned_write, may_be_large};
use crate::group::leader::machines::declared_growth;
use crate::group::leader::padding::Paddings;
use crate::group::leader::replication::Replication;
use crate::group::leader::uncommitted::Uncommitted;
use crate::group::output::{Bottleneck, Refusal};
use crate::group::waiting::{Limit, RETRY_AFTER};
use crate::machine::collections;
use crate::machine::command::{Command, Op};
use crate::machine::extension::transaction;
use crate::machine::growth::{growth_max, only_drains};
use crate::protocol::entry::{BODY_BYTES_MAX, LARGE_COPIES};
use crate::storage::replica::Replica;
use crate::util::sync::pool::Pool;

const UNCOMMITTED_FULL: Refusal = Refusal::Overload { what: Bottleneck::Uncommitted, retry_after: RETRY_AFTER };

/// A read-only view of what limits a group's writes. Its cold methods take a copy, so that a hot path need not keep it in memory.
#[derive(Clone, Copy)]
pub(in crate::group) struct Room<'a> {
    pub(in crate::group) replica: &'a Replica,
    pub(super) config: &'a GroupConfig,
    pub(super) replication: &'a Replication,
    pub(super) uncommitted: &'a Uncommitted,
    pub(super) paddings: &'a Paddings,
    pub(super) shared: &'a Shared,
}

impl Room<'_> {
    /// Whether there is room for a write: returns how many bytes are to be reserved for it.
    #[inline(always)]
    pub(in crate::group) fn check(&self, command: &Command<'_>) -> Result<usize, Refusal> {
        self.check_with(command, 0)
    }

    /// As [`Room::check`], for a write that may add `declared` bytes more than its descriptor knows.
    #[inline(always)]
    pub(in crate::group) fn check_with(&self, command: &Command<'_>, declared: usize) -> Result<usize, Refusal> {
        self.check_for(command, growth_max(command), declared)
    }

    /// As [`Room::check_with`], for a write that is known to add at most `growth` and `declared` bytes.
    #[inline(always)]
    pub(in crate::group) fn check_for(
        &self,
        command: &Command<'_>,
        growth: usize,
        declared: usize,
    ) -> Result<usize, Refusal> {
        self.check_quorum()?;
        self.shared.waiting.check(Limit::All)?;
        self.check_bytes(command, growth, declared)
    }

    /// As [`Room::check`], for an entry that is no request. The requests that need it may have used up the waiter limit.
    pub(in crate::group) fn check_entry(&self, command: &Command<'_>) -> Result<usize, Refusal> {
        self.check_quorum()?;
        self.check_bytes(command, growth_max(command), 0)
    }

    #[inline(always)]
    pub(in crate::group) fn check_bytes(
        &self,
        command: &Command<'_>,
        growth: usize,
        declared: usize,
    ) -> Result<usize, Refusal> {
        let settings = &self.shared.settings;
        let (len, uncommitted_max) = (command.encoded_len(), settings.uncommitted_bytes_max());
        let body_max = BODY_BYTES_MAX - self.shared.serials.reserved_bytes();
        let max = uncommitted_max.min(body_max).min(settings.command_bytes_max());
        if len > max && !(is_versioned_write(command) && len <= uncommitted_max.min(BODY_BYTES_MAX)) {
            self.check_large(command, max)?;
        } else if self.exceeds_share(len) {
            return Err(UNCOMMITTED_FULL);
        }
        let growth = growth + declared;
        if growth > 0 && self.used_bytes() + growth > self.shared.memory.lowest() {
            self.check_memory(growth, declared == 0 && only_drains(command))?;
        }
        Ok(growth)
    }

    /// Whether `len` more bytes would exceed the group's share of the log. Large entries lie outside it.
    #[inline(always)]
    pub(in crate::group) fn exceeds_share(&self, len: usize) -> bool {
        self.uncommitted.exceeds_share(&self.shared.settings, &self.shared.pool, self.replica, len)
    }

    /// Checks a command of more than `regular_max` bytes. Only leaders bound large entries: if followers did, two leaders could
    /// each wait for the memory that the other's entry holds.
    #[cold]
    fn check_large(self, command: &Command<'_>, regular_max: usize) -> Result<(), Refusal> {
        let proposed = (command.op == Op::Propose).then(|| Command::decode(command.value).ok()).flatten();
        let write = proposed.unwrap_or(*command).executed();
        let is_allowed = may_be_large(&write);
        // The settlement of a proposal must fit too, and may name a longer key.
        let large_max =
            LARGE_COMMAND_BYTES_MAX.saturating_sub(proposed.map_or(0, |_| self.shared.settings.key_bytes_max));
        let (len, max) = (command.encoded_len(), if is_allowed { large_max } else { regular_max });
        if len > max {
            // No waiting would make room for it.
            return Err(Refusal::CommandTooLarge { len, max });
        } else if !self.affords_entry(command) {
            return Err(Refusal::OutOfMemory { used: self.used_bytes(), max: 0 });
        }
        let is_full = self.exceeds_share(0) || self.shared.pool.large_bytes() > 2 * LARGE_KEPT_BYTES;
        if is_full { Err(UNCOMMITTED_FULL) } else { Ok(()) }
    }

    /// Whether the replicas have the memory to run a command. A settlement must be logged, since the database has decided.
    #[cold]
    pub(in crate::group) fn affords_entry(self, command: &Command<'_>) -> bool {
        let len = command.encoded_len();
        len <= self.shared.settings.regular_bytes_max()
            || command.op == Op::Settle
            || is_versioned_write(command)
            || len * LARGE_COPIES <= self.shared.working_bytes(self.replication.peers())
    }

    #[cold]
    pub(in crate::group) fn check_memory(self, growth: usize, is_draining: bool) -> Result<(), Refusal> {
        let used = self.used_bytes();
        let limit = if is_draining { self.shared.draining_limit() } else { self.memory_limit() };
        if used + growth <= limit {
            return Ok(());
        }
        Err(Refusal::out_of_memory(used, growth, self.shared.settings.memory_bytes_max))
    }

    #[inline(always)]
    pub(in crate::group) fn check_quorum(&self) -> Result<(), Refusal> {
        self.replication.check_quorum(&self.shared.links, self.config)
    }

    /// Checks that a transaction which removes elements has room without an evaluation. Any other command passes.
    ///
    /// Only an evaluation shows how much a transaction removes. So one that does not fit is evaluated, and can drain a full node as a
    /// script does.
    #[inline(always)]
    pub(in crate::group) fn check_plain_fit(&self, command: &Command<'_>) -> Result<(), Refusal> {
        let Some(transaction) = transaction::within(command) else { return Ok(()) };
        let growth = self.growth_of(command);
        let is_short = growth > 0 && self.used_bytes() + growth > self.shared.memory.lowest();
        let is_removal = |write: Command<'_>| collections::is_write(&write) && growth_max(&write) == 0;
        if is_short && command.op != Op::Settle && !command.is_evaluated() && transaction.nested().any(is_removal) {
            self.check_memory(growth, only_drains(command))?;
        }
        Ok(())
    }

    /// Returns the bytes to reserve for a write, less the padding that is reserved already.
    #[inline(always)]
    pub(in crate::group) fn growth_of(&self, command: &Command<'_>) -> usize {
        self.paddings.growth_of(self.replica.applied.index, command).0
    }

    /// Returns the bytes that the groups of this CPU use or have reserved.
    #[inline(always)]
    pub(in crate::group) fn used_bytes(&self) -> usize {
        self.shared.used_bytes + self.shared.reserved_bytes
    }

    /// Returns the limit for writes to this group.
    #[inline(always)]
    pub(in crate::group) fn memory_limit(&self) -> usize {
        self.shared.memory_limit(self.replication.peers())
    }

    #[inline(always)]
    pub(in crate::group) fn settings(&self) -> &Settings {
        &self.shared.settings
    }

    #[inline(always)]
    pub(in crate::group) fn pool(&self) -> &Pool {
        &self.shared.pool
    }

    #[inline(always)]
    pub(in crate::group) fn is_read_through(&self, key: &[u8]) -> bool {
        self.shared.read_through.has(key)
    }

    /// See [`declared_growth`].
    pub(in crate::group) fn declared_growth(&self, command: &Command<'_>) -> Option<usize> {
        declared_growth(self.shared, self.replica, self.memory_limit(), command, &command.executed())
    }

    /// Whether a write that does not fit should wait for eviction instead of being refused.
    #[inline(always)]
    pub(in crate::group) fn may_make_room(&self) -> bool {
        self.shared.eviction.may_make_room()
    }

    /// Whether one more request may wait.
    pub(in crate::group) fn has_waiter_room(&self) -> bool {
        self.shared.waiting.check(Limit::All).is_ok()
    }
}
