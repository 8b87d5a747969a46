//! Decides when a queued write or evaluated request may run on its read-through keys (I3, I4).
//!
//! Its loads begin when it arrives, so those of a whole queue overlap. While it waits as the first, later writes of its group
//! wait too: receipts and inquiries rely on the order of a group's writes. Reads and other groups do not. Once a wait has
//! timed out, no request of this CPU waits for the database ahead of another, until that answers again.
//!
//! A `WATCH` has no place in that order. It leaves the queue to wait for a load among the [reads](super::reads), and then returns.

use std::collections::BTreeMap;

use super::{NEEDS_UPGRADE, NOT_LOADED, Rank, is_late, load_failed};
use crate::base::feature::FeatureVersion;
use crate::base::ids::{LogIndex, Slot};
use crate::base::time::Instant;
use crate::group::leader::evaluations::Step;
use crate::group::output::Refusal;
use crate::group::{Leading, Request, Shared};
use crate::machine::command::{Change, Command, changes_of};
use crate::machine::database;
use crate::machine::extension::Extension;
use crate::machine::keys::kv::digest_of_key;
use crate::machine::read_through::{Need, Pin, is_flush};
use crate::machine::watches;
use crate::storage::replica::Replica;
use crate::util::sync::pool::Pool;

const DEFERRED: &str =
    "ERR a key that matches sink.read_through cannot be written by DO or under a PREFIX lease; write it directly";
const NOT_STORED: &str = "the database does not have the latest writes yet, so no copy was dropped; see SINK STATUS";

/// The last entries that may change each key, so that the applied state does not tell whether it will be there.
#[derive(Debug, Default)]
pub(super) struct Unapplied {
    scanned: LogIndex,
    /// The last that changes keys without naming them.
    barrier: LogIndex,
    /// By the digest of the key. A collision only costs a wait.
    by_key: BTreeMap<u64, LogIndex>,
    /// The length after the applied entries were last removed.
    pruned_len: usize,
}

impl Unapplied {
    pub(super) const fn new() -> Self {
        Self { scanned: LogIndex(0), barrier: LogIndex(0), by_key: BTreeMap::new(), pruned_len: 0 }
    }

    fn scan(&mut self, replica: &Replica, pool: &Pool) {
        let applied = replica.applied.index;
        if self.scanned <= applied || self.by_key.len() > 2 * self.pruned_len {
            self.by_key.retain(|_, index| *index > applied);
            self.pruned_len = self.by_key.len();
        }
        replica.visit_from(pool, self.scanned.max(applied).next(), |entry| {
            let index = entry.id().index;
            changes_of(entry, |change| match change {
                Change::Key(key) => _ = self.by_key.insert(digest_of_key(key), index),
                Change::Slot | Change::Group => self.barrier = index,
            });
        });
        self.scanned = replica.log.last();
    }

    fn last_of(&self, key: &[u8]) -> LogIndex {
        self.by_key.get(&digest_of_key(key)).copied().unwrap_or_default().max(self.barrier)
    }
}

/// Whether a command is logged only once its keys are loaded. After a `WATCH`, a load is a change.
pub(in crate::group) fn loads_first(shared: &Shared, command: &Command<'_>) -> bool {
    command.op.is_write() || (watches::is_request(command) && shared.feature_version >= FeatureVersion::V5)
}

/// What keeps a request from running.
enum Obstacle {
    /// Its error.
    Error(String),
    /// It waits for a row.
    Load,
    /// It waits until the database has the written keys.
    Sink,
    /// It waits for the log.
    Log(Step),
}

impl Leading<'_> {
    /// Holds the keys that a new request needs, and begins to load those that are absent.
    pub(in crate::group) fn request_keys(&mut self, shared: &mut Shared, now: Instant, command: &Command<'_>) {
        for (key, need) in shared.read_through.needs(command) {
            if need == Need::Value {
                self.request_key(shared, now, key, now);
            }
        }
    }

    /// Returns what becomes of the first queued request, which arrived at `since`, unless it may run now.
    #[inline]
    pub(in crate::group::leader) fn await_keys(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (request, command): (&Request<'_>, &Command<'_>),
        (since, is_evaluated): (Instant, bool),
    ) -> Result<Option<Step>, Refusal> {
        if !(is_evaluated || loads_first(shared, command)) || !shared.read_through.concerns(command) {
            return Ok(None);
        }
        let obstacle = self.find_obstacle(shared, now, (request.slot, command), (since, is_evaluated))?;
        let is_overdue = is_late(shared, now, since);
        let (is_stalled, reason) = match obstacle {
            None => return Ok(None),
            Some(Obstacle::Log(step)) => return Ok(Some(step)),
            Some(Obstacle::Error(text)) => {
                self.answer_error(shared, request.token, &text);
                return Ok(Some(Step::Done));
            }
            Some(Obstacle::Load) if watches::is_request(command) && !is_overdue => {
                let time = self.leader.log_time(now);
                self.park_miss(shared, (now, time), (request.token, request.level), (command, Rank::Free));
                return Ok(Some(Step::Done));
            }
            Some(Obstacle::Load) => (&mut shared.read_through.are_loads_stalled, NOT_LOADED),
            Some(Obstacle::Sink) => (&mut shared.read_through.is_sink_stalled, NOT_STORED),
        };
        *is_stalled |= is_overdue;
        // The request itself is out of the queue while it runs.
        if is_overdue || (*is_stalled && self.leader.evaluations.len() > 0) {
            self.answer_error(shared, request.token, &load_failed(reason));
            return Ok(Some(Step::Done));
        }
        self.keep_lease(shared, now);
        Ok(Some(Step::Wait(None)))
    }

    fn find_obstacle(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (slot, command): (Slot, &Command<'_>),
        (since, is_evaluated): (Instant, bool),
    ) -> Result<Option<Obstacle>, Refusal> {
        let (executed, applied) = (command.executed(), self.replica.applied.index);
        if !self.adopt_pins(shared) {
            let awaited = Some(applied.next()).filter(|next| *next <= self.replica.log.last());
            return Ok(Some(Obstacle::Log(Step::Wait(awaited))));
        } else if is_flush(&executed) {
            let prefix = if database::is_flush(&executed) { executed.key } else { &[] };
            return Ok(self.may_have_unstored(prefix).then_some(Obstacle::Sink));
        } else if let Some(text) = self.refusal_of(shared, slot, command) {
            return Ok(Some(Obstacle::Error(text.to_owned())));
        }
        let mut needs = shared.read_through.needs(command);
        // An evaluation takes all its declared keys to be known.
        needs.retain(|(_, need)| is_evaluated || *need != Need::Nothing);
        if !needs.is_empty() && self.may_have_overdue(now) {
            match self.end_overdue(shared, now, (slot, command))? {
                None => return Ok(Some(Obstacle::Log(Step::LogFull))),
                Some(end) if end > applied => return Ok(Some(Obstacle::Log(Step::Wait(Some(end))))),
                Some(_) => {}
            }
        }
        let mut first = None;
        for (key, need) in needs {
            let obstacle = match need {
                Need::Stored => self.prepare_eviction(shared, now, key),
                Need::Nothing | Need::Value => self.prepare_value(shared, now, key, since),
            };
            if matches!(obstacle, Some(Obstacle::Error(_))) {
                return Ok(obstacle);
            }
            first = first.or(obstacle);
        }
        Ok(first)
    }

    fn refusal_of(&self, shared: &Shared, slot: Slot, command: &Command<'_>) -> Option<&'static str> {
        let executed = command.executed();
        // Such a write would run later, when its key may be unknown and unpinned.
        let is_deferred = (!executed.is_leaf() && Extension::of(&executed).is_some_and(|extension| extension.defers()))
            || self.replica.state.stages(slot, self.replica.time, command);
        if shared.feature_version < FeatureVersion::V4 {
            Some(NEEDS_UPGRADE)
        } else if is_deferred {
            Some(DEFERRED)
        } else {
            shared.read_through.refusal(command, shared.feature_version)
        }
    }

    /// Returns what keeps a key from being known at the end of the log.
    fn prepare_value(&mut self, shared: &mut Shared, now: Instant, key: &[u8], since: Instant) -> Option<Obstacle> {
        let own = &mut *self.leader.read_through;
        if own.pins.get(key).is_some_and(|pin| pin != Pin::Blind) {
            return own.pins.is_draining(key).then_some(Obstacle::Sink);
        }
        own.unapplied.scan(self.replica, &shared.pool);
        let last = own.unapplied.last_of(key).max(own.loads.logged_at(key).unwrap_or_default());
        if last > self.replica.applied.index {
            return Some(Obstacle::Log(Step::Wait(Some(last))));
        } else if self.replica.state.keys().item(key).is_some() {
            return None;
        }
        let failure = self.request_key(shared, now, key, since);
        Some(failure.map_or(Obstacle::Load, |reason| Obstacle::Error(load_failed(&reason))))
    }

    /// Returns what keeps a `CACHE.EVICT` from being appended. Otherwise forgets all else that is known of the row (I2).
    fn prepare_eviction(&mut self, shared: &mut Shared, now: Instant, key: &[u8]) -> Option<Obstacle> {
        if !self.leader.read_through.check.is_done || self.leader.read_through.pins.is_written(key) {
            return Some(Obstacle::Sink);
        }
        self.leader.read_through.loads.cancel(key);
        self.forget_missing(shared, now, key).err().map(|_| Obstacle::Log(Step::LogFull))
    }
}
