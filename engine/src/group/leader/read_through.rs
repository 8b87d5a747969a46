//! Read-through at the leader: it loads the keys that requests miss, and pins those that the database does not have yet.
//!
//! ```text
//!  unknown ──load──▶ copy ──pin, write──▶ pinned ──the sink stores it, unpin──▶ copy ──evict, expire, flush──▶ unknown
//! ```
//!
//! A read that misses waits apart, in [`reads`]. A write takes its turn in the [queue](super::evaluations), which keeps the order
//! of connections and inquiries, and waits there in [`writes`].
//!
//! # Invariants
//! - I1. A key is pinned from before a write to it until the database has that write. So the row of an unpinned key is current,
//!   whichever leader or group has written it, in a database that has the confirmed mark.
//! - I2. A load is logged only if its key has been unpinned, and has had no `CACHE.EVICT`, since the load began.
//! - I3. No copy with an unstored write is dropped, nor one that the sink has not [checked](copies).
//! - I4. No request runs on an unknown key, except to replace it.
//!
//! # Bounds
//! A request waits for the database for half the request timeout. A group has [`loads::LOADS_MAX`] loads in flight, and a CPU
//! [`ASKS_MAX`] that its host has not taken. Pins count against the memory limit.
//!
//! # Source
//! `docs/replication.md`, "Read-through".

mod copies;
mod corrections;
mod loads;
mod marks;
mod pins;
mod reads;
mod writes;

use core::hash::{Hash, Hasher};
use core::panic::AssertUnwindSafe;
use core::time::Duration;
use std::collections::VecDeque;

use crate::base::feature::FeatureVersion;
use crate::base::ids::{GroupId, LogIndex};
use crate::base::slots::slot_of;
use crate::base::time::{Instant, earlier};
use crate::group::output::{Refusal, Token};
use crate::group::{Leading, Shared};
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Op};
use crate::machine::keys::kv::digest_of_key;
use crate::machine::read_through::{self, LOAD_FAILED, NEEDS_UPGRADE, Need, visit_needs};
use crate::machine::state::State;
use crate::storage::log::LogFull;
use crate::util::flat::FlatSet;
use crate::util::lazy_box::Empty;
use copies::Check;
pub(crate) use copies::Copies;
pub(crate) use corrections::Correction;
use loads::Loads;
pub(in crate::group) use marks::Marks;
use pins::Pins;
use reads::Misses;
pub(super) use reads::Rank;
use writes::Unapplied;
pub(super) use writes::loads_first;

const ASKS_MAX: usize = 4096;
/// How often a leader looks at what waits for the database, for room or for its timeout.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

const NOT_LOADED: &str = "the key is not in memory, and was not loaded in time; see SINK STATUS";
/// It could drop the request's own writes, and its later commands would take the dropped keys for absent.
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

/// What the groups of one CPU share for read-through.
#[derive(Default)]
pub(crate) struct SharedReadThrough {
    keys: AssertUnwindSafe<Option<Box<Filter>>>,
    settings_digest: u64,
    asks: VecDeque<Load>,
    last_number: u64,
    miss_count: u64,
    /// Whether a write has waited in vain for a load, and none has succeeded since.
    are_loads_stalled: bool,
    /// The same for the sink.
    is_sink_stalled: bool,
    /// The groups whose leader may have keys to unpin.
    pub(crate) groups: FlatSet<GroupId>,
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
        let mut needs = Vec::new();
        if self.is_enabled() {
            visit_needs(&command.executed(), &mut |key, need| needs.extend(self.has(key).then_some((key, need))));
        }
        needs
    }

    /// Returns why a write may not run on its read-through keys. A flush that comes alone waits instead, and is not passed here.
    pub(super) fn refusal(&self, write: &Command<'_>, version: FeatureVersion) -> Option<&'static str> {
        let mut refusal = None;
        if self.is_enabled() {
            write.executed().for_each_leaf(&mut |leaf| {
                if read_through::is_flush(leaf) {
                    refusal = Some(NESTED_FLUSH);
                } else if refusal.is_none() && self.has_key(leaf, &|_| true) {
                    refusal =
                        if version < FeatureVersion::V4 { Some(NEEDS_UPGRADE) } else { read_through::refusal(leaf) };
                }
            });
        }
        refusal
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
    pub(crate) fn record_loaded(&mut self) {
        self.are_loads_stalled = false;
    }

    pub(crate) fn take_miss_count(&mut self) -> u64 {
        core::mem::take(&mut self.miss_count)
    }
}

/// What one leader keeps for read-through.
#[derive(Debug, Default)]
pub(in crate::group) struct ReadThrough {
    pins: Pins,
    /// Known once the pins are adopted. They are logged from feature version 5 on.
    marks: Marks,
    /// The entry that has logged the last one.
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
    /// Returns how many reads wait for a load.
    pub(in crate::group) fn waiter_count(&self) -> usize {
        self.misses.len()
    }

    /// Whether the database has every unpinned key of `state`, as far as the leader knows.
    pub(in crate::group) fn has_checked_copies(&self, state: &State) -> bool {
        self.check.is_done || (!self.pins.is_adopted && state.key_count() == 0)
    }

    pub(in crate::group) fn marks(&self) -> Option<&Marks> {
        self.pins.is_adopted.then_some(&self.marks)
    }

    /// Whether a read of the same slot is parked.
    pub(super) fn has_miss_beside(&self, read: &Command<'_>) -> bool {
        self.misses.len() > 0 && self.misses.has_slot(slot_of(read.routing_key()))
    }

    pub(super) fn next_alarm(&self) -> Option<Instant> {
        self.poll_at
    }

    pub(super) fn refuse_reads(&mut self, shared: &mut Shared, refusal: Refusal) {
        self.misses.refuse_all(shared, refusal);
    }
}

impl Leading<'_> {
    /// Logs the loaded rows, and unpins the missing keys that no request waits for.
    ///
    /// # Errors
    /// The log has no room. The next alarm makes some.
    #[inline]
    pub(super) fn advance_loads(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        let Some(own) = self.leader.read_through.existing_mut() else { return Ok(()) };
        if own.poll_at.take_if(|at| *at <= now).is_some() {
            own.misses.wake();
        }
        let oldest = earlier(own.misses.oldest_arrival(), self.leader.evaluations.oldest_arrival());
        own.loads.prune(oldest, self.replica.applied.index, now, shared.settings.request_timeout);
        if !self.may_append_unasked() {
            return Ok(());
        }
        self.append_rows(shared, now)?;
        self.unpin_missing(shared, now)
    }

    /// Answers the reads whose keys have arrived, and sets the alarm for all that still waits.
    #[inline]
    pub(super) fn end_read_through_turn(&mut self, shared: &mut Shared, now: Instant) {
        if self.leader.read_through.existing_mut().is_none() {
            return;
        }
        self.resume_misses(shared, now);
        let has_queued = self.leader.evaluations.len() > 0;
        let own = &mut *self.leader.read_through;
        let is_waiting = has_queued || own.misses.len() > 0 || !own.loads.is_empty() || own.pins.has_missing();
        own.poll_at = own.poll_at.or(Some(now.saturating_add(POLL_INTERVAL))).filter(|_| is_waiting);
    }

    /// Whether the leader may append an entry of its own. One would restart a suspended script, or keep a closing group
    /// from draining.
    fn may_append_unasked(&self) -> bool {
        self.leader.may_read(self.replica.commit)
            && (!self.leader.is_closing || self.leader.evaluations.len() > 0)
            && !self.leader.evaluations.is_suspended()
    }

    /// Answers a request that has had no effect. A [`Refusal`] could not carry the database's message.
    fn answer_error(&self, shared: &mut Shared, token: Token, text: &str) {
        shared.outputs.done(token, |out| {
            AnswerSink::into(out).error(text);
            self.replica.applied
        });
    }
}

fn load_failed(reason: &str) -> String {
    format!("{LOAD_FAILED} {reason}")
}

/// Whether a request that arrived at `since` has waited for the database long enough. Those behind it have time left.
fn is_late(shared: &Shared, now: Instant, since: Instant) -> bool {
    since.saturating_add(shared.settings.request_timeout / 2) <= now
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::database::Database;

    #[test]
    fn an_evaluated_request_may_flush_only_without_read_through() {
        let (mut shared, flush) = (SharedReadThrough::default(), Database::default().flush());
        assert_eq!(shared.refusal(&flush.command(), FeatureVersion::V4), None);
        shared.enable(Box::new(|key: &[u8]| key.starts_with(b"{db0}user:")));
        assert_eq!(shared.refusal(&flush.command(), FeatureVersion::V4), Some(NESTED_FLUSH));
    }
}
