//! What a leader refuses before it appends: requests that break a limit, and those that there is no room for.
//!
//! Whatever is refused here certainly never happens.
//!
//! # Bounds
//! For each write that is appended and not applied yet the most that it can take is reserved, so what the groups led
//! here hold stays below the [limits on memory](crate::group::memory) whatever comes together. How long a string becomes by an append of text
//! depends on what comes before; that limit is put into the command, and decides when it is applied.

use crate::config::{ENTRY_OVERHEAD_BYTES, LARGE_KEPT_BYTES, Settings};
use crate::group::changes::visit_changes;
use crate::group::output::{Bottleneck, Refusal};
use crate::group::waiting::{Limit, RETRY_AFTER};
use crate::group::{Leading, Shared};
use crate::machine::carried::Carried;
use crate::machine::collections::{self, stated_len};
use crate::machine::command::{Command, Op, items};
use crate::machine::descriptor::Keys;
use crate::machine::extension::{evaluation, transaction};
use crate::machine::growth::{growth_max, only_drains};
use crate::machine::keys::strings::range_end;
use crate::machine::versions::Kind;
use crate::protocol::entry::{BODY_BYTES_MAX, LARGE_BODY_BYTES_MAX, LARGE_COPIES};

/// The longest command of a large entry, which leaves room for a serial.
pub(super) const LARGE_COMMAND_BYTES_MAX: usize = LARGE_BODY_BYTES_MAX - ENTRY_OVERHEAD_BYTES;
/// The ids of a feed tell fewer than a million changes of one entry apart.
const LARGE_CHANGES_MAX: usize = 900_000;
const UNCOMMITTED_FULL: Refusal = Refusal::Overload { what: Bottleneck::Uncommitted, retry_after: RETRY_AFTER };

/// Returns the first limit that a command breaks.
#[inline(always)]
pub(super) fn broken_limit(settings: &Settings, command: &Command<'_>) -> Option<Refusal> {
    let fits = command.key.len() <= settings.key_bytes_max && command.value.len() <= settings.value_bytes_max;
    // The others list keys in their value, or state a length.
    let is_bounded = command.op.writes_keys() && !command.op.keys_are_items() && command.op != Op::SetRange;
    if is_bounded && fits { None } else { find_broken_limit(settings, command) }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "most commands have a key and at most one value")]
fn find_broken_limit(settings: &Settings, command: &Command<'_>) -> Option<Refusal> {
    let (key_max, value_max) = (settings.key_bytes_max, settings.value_bytes_max);
    let key = |key: &[u8]| (key.len() > key_max).then_some(Refusal::KeyTooLong { len: key.len(), max: key_max });
    let value = |len: usize| (len > value_max).then_some(Refusal::ValueTooLarge { len, max: value_max });
    let descriptor = command.descriptor();
    let in_module = || (descriptor.oversized)(command).map(|(len, max)| Refusal::ValueTooLarge { len, max });
    let list = items(command.arguments());
    let refusal = match command.op {
        Op::Carry => Carried::read(command).and_then(|(_, inner)| broken_limit(settings, &inner)),
        _ if !command.is_leaf_with(descriptor.keys) => {
            let nested = command.nested().find_map(|nested| broken_limit(settings, &nested));
            let watched = || transaction::watches(command).find_map(|(watched, _)| key(watched));
            nested.or_else(watched).or_else(|| key(command.key))
        }
        _ if descriptor.keys == Keys::Pairs => {
            list.enumerate().find_map(|(n, item)| if n % 2 == 0 { key(item) } else { value(item.len()) })
        }
        _ if descriptor.keys == Keys::Items => list.map(key).find_map(|refusal| refusal),
        _ if matches!(descriptor.keys, Keys::Listed(_)) => descriptor
            .keys
            .of(command)
            .chain([command.key])
            .find_map(key)
            .or_else(|| list.map(<[u8]>::len).find_map(value)),
        // The write in it was looked at before.
        Op::Propose | Op::Settle => None,
        // It has limits of its own.
        Op::PendingInfo => None,
        Op::SetRange => key(command.key).or_else(|| range_end(command).and_then(value)),
        _ if descriptor.group_len > 0 || descriptor.has_listed_arguments => {
            key(command.key).or_else(|| list.map(|item| value(item.len())).find_map(|refusal| refusal))
        }
        _ => key(command.key).or_else(|| value(command.arguments().len())),
    };
    refusal.or_else(in_module).or_else(|| stated_len(command).and_then(value))
}

impl Leading<'_> {
    /// Whether there is room for a write: returns how many bytes are to be reserved for it.
    #[inline(always)]
    pub(in crate::group) fn check_room(&self, shared: &Shared, command: &Command<'_>) -> Result<usize, Refusal> {
        self.check_room_with(shared, command, 0)
    }

    /// As [`Leading::check_room`], for a write that may add `declared` bytes more than its descriptor knows.
    #[inline(always)]
    pub(super) fn check_room_with(
        &self,
        shared: &Shared,
        command: &Command<'_>,
        declared: usize,
    ) -> Result<usize, Refusal> {
        self.check_room_for(shared, command, growth_max(command), declared)
    }

    /// As [`Leading::check_room_with`], for a write that is known to add at most `growth` and `declared` bytes.
    #[inline(always)]
    pub(super) fn check_room_for(
        &self,
        shared: &Shared,
        command: &Command<'_>,
        growth: usize,
        declared: usize,
    ) -> Result<usize, Refusal> {
        self.check_quorum(shared)?;
        shared.waiting.check(Limit::All)?;
        self.check_bytes(shared, command, growth, declared)
    }

    /// As [`Leading::check_room`], for an entry that is no request. The requests that need it may have used up the waiter limit.
    pub(in crate::group) fn check_entry_room(&self, shared: &Shared, command: &Command<'_>) -> Result<usize, Refusal> {
        self.check_quorum(shared)?;
        self.check_bytes(shared, command, growth_max(command), 0)
    }

    #[inline(always)]
    pub(super) fn check_bytes(
        &self,
        shared: &Shared,
        command: &Command<'_>,
        growth: usize,
        declared: usize,
    ) -> Result<usize, Refusal> {
        let settings = &shared.settings;
        let (len, uncommitted_max) = (command.encoded_len(), settings.uncommitted_bytes_max());
        let body_max = BODY_BYTES_MAX - shared.serials.reserved_bytes();
        let max = uncommitted_max.min(body_max).min(settings.command_bytes_max());
        if len > max && !(is_versioned_write(command) && len <= uncommitted_max.min(BODY_BYTES_MAX)) {
            self.check_large(shared, command, max)?;
        } else if self.exceeds_share(shared, len) {
            return Err(UNCOMMITTED_FULL);
        }
        let growth = growth + declared;
        if growth > 0 && shared.used_bytes + shared.reserved_bytes + growth > shared.memory.lowest() {
            self.check_memory(shared, growth, declared == 0 && only_drains(command))?;
        }
        Ok(growth)
    }

    /// Whether `len` more bytes would exceed the group's share of the log. Large entries lie outside it.
    #[inline(always)]
    pub(super) fn exceeds_share(&self, shared: &Shared, len: usize) -> bool {
        self.leader.uncommitted.exceeds_share(&shared.settings, &shared.pool, self.replica, len)
    }

    /// Checks a command of more than `regular_max` bytes. Only leaders bound large entries: if followers did, two leaders could
    /// each wait for the memory that the other's entry holds.
    #[cold]
    fn check_large(&self, shared: &Shared, command: &Command<'_>, regular_max: usize) -> Result<(), Refusal> {
        let proposed = (command.op == Op::Propose).then(|| Command::decode(command.value).ok()).flatten();
        let write = proposed.unwrap_or(*command).executed();
        let is_allowed = may_be_large(&write);
        // The settlement of a proposal must fit too, and may name a longer key.
        let large_max = LARGE_COMMAND_BYTES_MAX.saturating_sub(proposed.map_or(0, |_| shared.settings.key_bytes_max));
        let (len, max) = (command.encoded_len(), if is_allowed { large_max } else { regular_max });
        if len > max {
            // No waiting would make room for it.
            return Err(Refusal::CommandTooLarge { len, max });
        } else if !self.affords_entry(shared, command) {
            return Err(Refusal::OutOfMemory { used: shared.used_bytes + shared.reserved_bytes, max: 0 });
        }
        let is_full = self.exceeds_share(shared, 0) || shared.pool.large_bytes() > 2 * LARGE_KEPT_BYTES;
        if is_full { Err(UNCOMMITTED_FULL) } else { Ok(()) }
    }

    /// Whether the replicas have the memory to run a command. A settlement must be logged, since the database has decided.
    #[cold]
    pub(super) fn affords_entry(&self, shared: &Shared, command: &Command<'_>) -> bool {
        let len = command.encoded_len();
        len <= shared.settings.regular_bytes_max()
            || command.op == Op::Settle
            || is_versioned_write(command)
            || len * LARGE_COPIES <= self.working_bytes(shared)
    }

    #[cold]
    pub(super) fn check_memory(&self, shared: &Shared, growth: usize, is_draining: bool) -> Result<(), Refusal> {
        let used = shared.used_bytes + shared.reserved_bytes;
        let limit = if is_draining { self.draining_limit(shared) } else { self.memory_limit(shared) };
        if used + growth <= limit {
            return Ok(());
        }
        Err(Refusal::out_of_memory(used, growth, shared.settings.memory_bytes_max))
    }
}

/// Whether a command may have a large entry: it writes only keys, and the feed can number its changes.
fn may_be_large(command: &Command<'_>) -> bool {
    let writes_keys = command.op.writes_keys()
        || collections::is_write(command)
        || command.is_evaluated()
        || transaction::within(command).is_some()
        || evaluation::is_effects(command);
    let mut change_count = 0;
    command.for_each_leaf(&mut |leaf| {
        if leaf.is_plain_set() {
            change_count += 1;
        } else if writes_keys && leaf.op.is_write() {
            visit_changes(leaf, |_| change_count += 1);
        }
    });
    writes_keys && change_count <= LARGE_CHANGES_MAX
}

/// Whether it is an operation on a version vector. Another node, whose limits may be higher, has already acknowledged it.
pub(super) fn is_versioned_write(command: &Command<'_>) -> bool {
    matches!(Kind::of(command), Some((Kind::Operation, _)))
}
