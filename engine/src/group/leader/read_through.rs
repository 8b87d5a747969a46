//! Read-through at the leader: it loads the keys that requests miss, and pins those that the database does not have yet.
//!
//! ```text
//!  unknown ──load──▶ copy ──pin, write──▶ pinned ──the sink stores it, unpin──▶ copy ──evict, expire, flush──▶ unknown
//! ```
//!
//! A read that misses waits apart, in [`reads`]. A write takes its turn in the [queue](super::queue), which keeps the order
//! of connections and inquiries, and waits there in [`writes`].
//!
//! [`ReadThrough`] takes [`Facts`] and returns decisions, which the [`Loader`] performs. Work
//! that needs several [`entries`] is a *pass*, which returns them one at a time.
//!
//! # Invariants
//! - I1. A key is pinned from before a write to it until the database has that write. So the row of an unpinned key is current,
//!   whichever leader or group has written it, in a database that has the confirmed mark.
//! - I2. A load is logged only if its key has been unpinned, and has had no `CACHE.EVICT` or flush, since the load began.
//! - I3. No copy with an unstored write is dropped, nor one that the sink has not [checked](copies).
//! - I4. No request runs on an unknown key, except to replace it.
//! - I5. A read-only key is never stored. Its `DEL` needs no load and no pin, and counts as a `CACHE.EVICT` for I2.
//!
//! # Bounds
//! A request waits for the database for half the request timeout. A group has [`loads::LOADS_MAX`] loads in flight, and a CPU
//! [`ASKS_MAX`] that its host has not taken. Pins count against the memory limit.
//!
//! # Source
//! `docs/read-through.md`.

mod copies;
mod corrections;
mod entries;
mod facts;
mod loader;
mod loads;
mod marks;
mod pins;
mod reads;
#[cfg(test)]
mod tests;
mod unpinning;
mod writes;

use core::hash::{Hash, Hasher};
use core::panic::AssertUnwindSafe;
use core::time::Duration;
use std::collections::VecDeque;

use crate::base::ids::{GroupId, LogIndex};
use crate::base::slots::slot_of;
use crate::base::time::{Instant, earlier};
use crate::machine::command::{Change, Command, Flags, Op};
use crate::machine::keys::kv::digest_of_key;
use crate::machine::read_through::{self, LOAD_FAILED, Need, visit_needs};
use crate::machine::state::State;
use crate::util::flat::FlatSet;
use crate::util::lazy_box::Empty;
use copies::Check;
use loads::Loads;
use pins::Pins;
use reads::Misses;
use writes::Unapplied;

pub(crate) use copies::Copies;
pub(super) use corrections::Corrected;
pub(crate) use corrections::Correction;
pub(super) use entries::Append;
pub(super) use facts::Facts;
pub(in crate::group) use loader::{Loader, Resumed};
pub(in crate::group) use marks::Marks;
pub(super) use pins::Pinning;
pub(super) use reads::{Miss, Rank, ReadDecision};
pub(in crate::group) use unpinning::Unpinning;
pub(super) use writes::{QueuedRequest, WriteDecision, loads_first};

const ASKS_MAX: usize = 4096;
/// How often a leader looks at what waits for the database, for room or for its timeout.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

const NOT_LOADED: &str = "the key is not in memory, and was not loaded in time; see SINK STATUS";
const READ_ONLY: &str = "ERR this key matches sink.read_only; change its row by SQL, and drop the copy with DEL";
/// A nested flush could drop the request's own writes, and its later commands would take the dropped keys for absent.
const NESTED_FLUSH: &str =
    "ERR with sink.read_through, a transaction or script cannot flush, so nothing was done; send FLUSHDB by itself";

/// A request for the row of a key. The host passes it back with the result.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Load {
    /// The group of the key.
    pub group: GroupId,
    /// Tells it from other loads of the key.
    pub number: u64,
    /// The key.
    pub key: Vec<u8>,
    /// A database whose mark for `mark_group` is lower has lost commits. The load must then fail.
    pub mark_min: LogIndex,
    /// The group of the key, or the source whose mark it has inherited.
    pub mark_group: GroupId,
}

type Filter = dyn Fn(&[u8]) -> bool + Send + Sync;
type TableOf = dyn Fn(&[u8]) -> usize + Send + Sync;

/// What the groups of one CPU share for read-through.
#[derive(Default)]
pub(crate) struct SharedReadThrough {
    keys: AssertUnwindSafe<Option<Box<Filter>>>,
    /// Those of them whose rows expire with them.
    expiring: AssertUnwindSafe<Option<Box<Filter>>>,
    read_only: AssertUnwindSafe<Option<Box<Filter>>>,
    table_of: AssertUnwindSafe<Option<Box<TableOf>>>,
    settings_digest: u64,
    asks: VecDeque<Load>,
    last_number: u64,
    miss_count: u64,
    /// The tables for which a write has waited in vain, and from which no load has succeeded since.
    stalled_tables: FlatSet<usize>,
    /// Whether a write has waited in vain for the sink, which has stored nothing since.
    is_sink_stalled: bool,
    /// The groups whose leader may have keys to unpin.
    groups: FlatSet<GroupId>,
}

impl core::fmt::Debug for SharedReadThrough {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("SharedReadThrough").field("groups", &self.groups).finish_non_exhaustive()
    }
}

impl SharedReadThrough {
    pub(crate) fn enable(&mut self, keys: Box<Filter>) {
        self.keys.0 = Some(keys);
    }

    pub(crate) fn set_read_only(&mut self, keys: Box<Filter>) {
        self.read_only.0 = Some(keys);
    }

    pub(crate) fn has_read_only(&self) -> bool {
        self.read_only.0.is_some()
    }

    pub(crate) fn is_read_only(&self, key: &[u8]) -> bool {
        self.read_only.0.as_ref().is_some_and(|has| has(key))
    }

    /// Whether a leaf would change the value of a read-only key (I5).
    fn writes_read_only(&self, leaf: &Command<'_>) -> bool {
        let mut is_found = false;
        if self.has_read_only() && leaf.op != Op::Delete && !read_through::changes_only_copy(leaf) {
            leaf.changes(|change| is_found |= matches!(change, Change::Key(key) if self.is_read_only(key)));
        }
        is_found
    }

    pub(crate) fn set_expiring(&mut self, keys: Box<Filter>) {
        self.expiring.0 = Some(keys);
    }

    pub(super) fn has_expiring_rows(&self) -> bool {
        self.expiring.0.is_some()
    }

    /// Whether the row of a read-through key expires with it.
    pub(crate) fn expires_row(&self, key: &[u8]) -> bool {
        self.expiring.0.as_ref().is_some_and(|has| has(key))
    }

    pub(crate) fn set_tables(&mut self, table_of: Box<TableOf>) {
        self.table_of.0 = Some(table_of);
    }

    fn table_of(&self, key: &[u8]) -> usize {
        self.table_of.0.as_ref().map_or(0, |table_of| table_of(key))
    }

    pub(crate) fn set_sink_settings(&mut self, settings: &str) {
        self.settings_digest = digest_of_key(settings.as_bytes());
    }

    #[inline(always)]
    pub(crate) fn is_enabled(&self) -> bool {
        self.keys.0.is_some()
    }

    /// Whether a key is read-through.
    #[inline]
    pub(crate) fn has(&self, key: &[u8]) -> bool {
        self.keys.0.as_ref().is_some_and(|has| has(key))
    }

    /// Whether a read names a key that `state` does not know (I4).
    #[inline(always)]
    pub(crate) fn misses(&self, state: &State, read: &Command<'_>) -> bool {
        self.is_enabled() && self.has_key(read, &|key| !state.knows(key))
    }

    /// Whether a read names a read-through key.
    #[inline]
    pub(crate) fn may_miss(&self, read: &Command<'_>) -> bool {
        self.is_enabled() && self.has_key(read, &|_| true)
    }

    /// Whether a write or an evaluated request may have to wait for the database.
    #[inline]
    pub(super) fn concerns(&self, command: &Command<'_>) -> bool {
        self.is_enabled()
            && command.op != Op::Settle
            && (self.has_key(&command.executed(), &|_| true) || read_through::is_flush(&command.executed()))
    }

    #[inline(never)]
    fn has_key(&self, command: &Command<'_>, is_meant: &dyn Fn(&[u8]) -> bool) -> bool {
        let mut is_found = false;
        visit_needs(command, &mut |key, _| is_found = is_found || (self.has(key) && is_meant(key)));
        is_found
    }

    /// Returns the read-through keys of a command.
    pub(super) fn needs<'a>(&self, command: &Command<'a>) -> Vec<(&'a [u8], Need)> {
        let mut needs: Vec<(&'a [u8], Need)> = Vec::new();
        if self.is_enabled() {
            let executed = command.executed();
            // A key cannot expire under a blind pin, so a write that may leave a deadline loads it first.
            let is_lasting = matches!(executed.op, Op::Set | Op::SetMany) && executed.flags == Flags::default();
            visit_needs(&executed, &mut |key, need| {
                if self.has(key) {
                    let may_expire = need == Need::Nothing && !is_lasting && self.expires_row(key);
                    needs.push((key, if may_expire { Need::Value } else { need }));
                }
            });
            if self.has_read_only() && read_through::only_deletes(&command.executed()) {
                needs.iter_mut().filter(|(key, _)| self.is_read_only(key)).for_each(|(_, need)| *need = Need::Nothing);
            }
        }
        needs
    }

    /// Returns why a write may not run on its read-through keys. A flush that comes alone waits instead, and is not passed here.
    pub(super) fn refusal(&self, write: &Command<'_>) -> Option<&'static str> {
        let mut refusal = None;
        if self.is_enabled() {
            write.executed().for_each_leaf(&mut |leaf| {
                if read_through::is_flush(leaf) {
                    refusal = Some(NESTED_FLUSH);
                } else if self.writes_read_only(leaf) {
                    refusal = Some(READ_ONLY);
                } else if refusal.is_none() && self.has_key(leaf, &|_| true) {
                    refusal = read_through::refusal(leaf);
                }
            });
        }
        refusal
    }

    /// Whether a group has nothing to check or to unpin. Pins and marks outlive the setting, and are removed without it too.
    pub(in crate::group) fn is_unused_by(&self, state: &State) -> bool {
        !self.is_enabled() && !state.has_pins_or_marks()
    }

    /// Returns the groups whose leader may have keys to check or to unpin.
    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.groups.iter().copied().collect()
    }

    pub(crate) fn has_groups(&self) -> bool {
        !self.groups.is_empty()
    }

    pub(super) fn add_group(&mut self, group: GroupId) {
        self.groups.insert(group);
    }

    pub(crate) fn remove_group(&mut self, group: GroupId) {
        self.groups.remove(&group);
    }

    /// Queues a load for the host and returns its number, if there is room.
    fn try_ask(&mut self, group: GroupId, key: &[u8], marks: &Marks) -> Option<u64> {
        let (mark_group, mark_min) =
            marks.inherited_for(slot_of(key)).map_or((group, marks.own()), |mark| (mark.group, mark.through));
        (self.asks.len() < ASKS_MAX).then(|| {
            self.last_number += 1;
            self.asks.push_back(Load { group, number: self.last_number, key: key.to_vec(), mark_min, mark_group });
            self.last_number
        })
    }

    pub(crate) fn next_load(&mut self) -> Option<Load> {
        self.asks.pop_front()
    }

    /// Records that the database has answered a load, however late.
    pub(crate) fn record_loaded(&mut self, key: &[u8]) {
        if !self.stalled_tables.is_empty() {
            let table = self.table_of(key);
            self.stalled_tables.remove(&table);
        }
    }

    pub(crate) fn take_miss_count(&mut self) -> u64 {
        core::mem::take(&mut self.miss_count)
    }
}

/// What one leader keeps for read-through.
#[derive(Debug, Default)]
pub(in crate::group) struct ReadThrough {
    pins: Pins,
    /// Whether `pins` has those of earlier leaders.
    has_adopted_pins: bool,
    /// Known once the pins are adopted.
    marks: Marks,
    /// The entry that has logged the last mark.
    marked_at: LogIndex,
    check: Check,
    loads: Loads,
    misses: Misses,
    unapplied: Unapplied,
    poll_at: Option<Instant>,
}

impl Empty for ReadThrough {
    const EMPTY: &'static Self = &Self {
        pins: Pins::new(),
        has_adopted_pins: false,
        marks: Marks::new(LogIndex(0)),
        marked_at: LogIndex(0),
        check: Check::new(),
        loads: Loads::new(),
        misses: Misses::new(),
        unapplied: Unapplied::new(),
        poll_at: None,
    };
}

/// The model checker, which hashes leaders, has no database.
impl Hash for ReadThrough {
    fn hash<H: Hasher>(&self, _state: &mut H) {}
}

impl ReadThrough {
    /// Drops the loads, rows and held keys that are no longer needed. `oldest_queued` is when the first queued request arrived.
    fn prune(&mut self, facts: &Facts<'_>, oldest_queued: Option<Instant>) {
        if self.poll_at.take_if(|at| *at <= facts.now).is_some() {
            self.misses.wake();
        }
        let oldest = earlier(self.misses.oldest_arrival(), oldest_queued);
        self.loads.prune(oldest, facts.replica.applied.index, facts.now, facts.settings.request_timeout);
    }

    /// Sets the alarm if anything still waits at the end of a turn.
    fn schedule_poll(&mut self, facts: &Facts<'_>) {
        let is_waiting =
            facts.has_queued || !self.misses.is_empty() || !self.loads.is_empty() || self.pins.has_missing();
        self.poll_at = self.poll_at.or(Some(facts.now.saturating_add(POLL_INTERVAL))).filter(|_| is_waiting);
    }

    pub(super) fn next_alarm(&self) -> Option<Instant> {
        self.poll_at
    }

    /// Whether the database has every unpinned key of `state`, as far as the leader knows.
    pub(in crate::group) fn has_checked_copies(&self, state: &State) -> bool {
        self.check.is_done() || (!self.has_adopted_pins && state.key_count() == 0)
    }

    pub(in crate::group) fn marks(&self) -> Option<&Marks> {
        self.has_adopted_pins.then_some(&self.marks)
    }
}

/// Returns the error of a request whose load has taken too long.
fn not_loaded() -> String {
    load_failed(NOT_LOADED)
}

fn load_failed(reason: &str) -> String {
    format!("{LOAD_FAILED} {reason}")
}
