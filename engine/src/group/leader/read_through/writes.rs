//! Decides when a queued write or evaluated request may run on its read-through keys (I3, I4).
//!
//! Its loads begin when it arrives, so those of a whole queue overlap. Writes of other connections may pass it while it
//! waits for a load, but not while it waits for the sink, because they could keep its keys pinned. Once a wait has
//! timed out, no request of this CPU waits for the same table, or for the sink, ahead of another, until that answers again.
//!
//! A `WATCH` has no place in that order. It leaves the queue to wait for a load among the [reads](super::reads), and then returns.

use std::collections::{BTreeMap, VecDeque};

use super::unpinning::unpin_missing;
use super::{Append, Facts, NOT_LOADED, ReadThrough, SharedReadThrough, load_failed};
use crate::base::ids::{LogIndex, Slot};
use crate::base::time::Instant;
use crate::machine::command::{Change, Command, changes_of};
use crate::machine::keys::kv::digest_of_key;
use crate::machine::read_through::{Need, Pin, is_flush};
use crate::machine::{database, watches};
use crate::storage::replica::Replica;
use crate::util::sync::pool::Pool;

const DEFERRED: &str =
    "ERR a key that matches sink.read_through cannot be written by DO or under a PREFIX lease; write it directly";
const NOT_STORED: &str = "the database does not have the latest writes yet, so no copy was dropped; see SINK STATUS";

/// The last entries that may change each key, so that the applied state does not tell whether it will be there.
#[derive(Debug, Default)]
pub(super) struct Unapplied {
    scanned: LogIndex,
    /// The last entry that changes keys without naming them.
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
pub(in crate::group) fn loads_first(command: &Command<'_>) -> bool {
    command.op.is_write() || watches::is_request(command)
}

/// The first request of the queue.
#[derive(Clone, Copy)]
pub(in crate::group) struct QueuedRequest<'a> {
    pub(in crate::group) slot: Slot,
    pub(in crate::group) command: &'a Command<'a>,
    /// When it arrived.
    pub(in crate::group) since: Instant,
    pub(in crate::group) is_evaluated: bool,
}

/// What becomes of the first request of the queue.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::group) enum WriteDecision {
    Run,
    /// It is answered with this error.
    Fail(String),
    /// It leaves the queue, and waits among the reads.
    Park,
    AwaitLoad,
    /// It waits until the database has the written keys.
    AwaitDatabase,
    /// It waits until this entry is applied, or without one until the leader serves.
    AwaitEntry(Option<LogIndex>),
    AwaitLogRoom,
}

/// One pass over the keys of a queued request.
pub(in crate::group) struct Preparation<'a> {
    request: QueuedRequest<'a>,
    needs: VecDeque<(&'a [u8], Need)>,
    /// The prefix of the keys that a flush drops, if it may run.
    flushed: Option<&'a [u8]>,
    /// An error, or else the first obstacle.
    obstacle: Option<Obstacle>,
}

/// What keeps a request from running.
enum Obstacle {
    Error(String),
    /// It waits for a row of this table.
    Load(usize),
    /// It waits until the database has the written keys.
    Sink,
    Entry(Option<LogIndex>),
    LogFull,
}

impl Preparation<'_> {
    /// Whether there are keys to prepare. The expiry of the overdue ones must be applied first, as it makes them unknown.
    pub(in crate::group) fn has_keys(&self) -> bool {
        !self.needs.is_empty()
    }

    /// Records that the last entry was not appended. This pass goes on, so that the loads of the other keys begin.
    pub(in crate::group) fn on_log_full(&mut self) {
        self.flushed = None;
        self.add(Obstacle::LogFull);
    }

    /// Decides on the request, once all its keys are prepared.
    pub(in crate::group) fn decide(self, cpu: &mut SharedReadThrough, facts: &Facts<'_>) -> WriteDecision {
        debug_assert!(!self.has_keys(), "I4: a key was not prepared");
        let is_late = facts.is_late(self.request.since);
        let (is_stalled, reason, wait) = match self.obstacle {
            None => return WriteDecision::Run,
            Some(Obstacle::Entry(index)) => return WriteDecision::AwaitEntry(index),
            Some(Obstacle::LogFull) => return WriteDecision::AwaitLogRoom,
            Some(Obstacle::Error(text)) => return WriteDecision::Fail(text),
            Some(Obstacle::Load(_)) if watches::is_request(self.request.command) && !is_late => {
                return WriteDecision::Park;
            }
            Some(Obstacle::Load(table)) => {
                if is_late {
                    cpu.stalled_tables.insert(table);
                }
                (cpu.stalled_tables.contains(&table), NOT_LOADED, WriteDecision::AwaitLoad)
            }
            Some(Obstacle::Sink) => {
                cpu.is_sink_stalled |= is_late;
                (cpu.is_sink_stalled, NOT_STORED, WriteDecision::AwaitDatabase)
            }
        };
        if is_late || (is_stalled && facts.has_queued) { WriteDecision::Fail(load_failed(reason)) } else { wait }
    }

    fn add(&mut self, obstacle: Obstacle) {
        if matches!(obstacle, Obstacle::Error(_)) {
            self.needs.clear();
            self.obstacle = Some(obstacle);
        } else {
            self.obstacle.get_or_insert(obstacle);
        }
    }
}

impl ReadThrough {
    /// Holds the keys that a new request needs, and begins to load those that are absent.
    pub(in crate::group) fn request_keys(
        &mut self,
        cpu: &mut SharedReadThrough,
        facts: &Facts<'_>,
        command: &Command<'_>,
    ) {
        for (key, need) in cpu.needs(command) {
            if need == Need::Value {
                self.request_key(cpu, facts, key, facts.now);
            }
        }
    }

    /// Checks a request as a whole, and lists the keys that it needs.
    pub(in crate::group) fn begin_preparation<'a>(
        &mut self,
        cpu: &mut SharedReadThrough,
        facts: &Facts<'_>,
        request: QueuedRequest<'a>,
    ) -> Preparation<'a> {
        let (executed, replica) = (request.command.executed(), facts.replica);
        let (mut needs, mut flushed) = (Vec::new(), None);
        let obstacle = if !self.adopt_pins(cpu, facts) {
            Some(Obstacle::Entry(Some(replica.applied.index.next()).filter(|next| *next <= replica.log.last())))
        } else if is_flush(&executed) {
            let prefix = if database::is_flush(&executed) { executed.key } else { &[] };
            flushed = Some(prefix).filter(|prefix| !self.may_have_unstored(prefix));
            flushed.is_none().then_some(Obstacle::Sink)
        } else if let Some(text) = refusal_of(cpu, facts, request) {
            Some(Obstacle::Error(text.to_owned()))
        } else {
            needs = cpu.needs(request.command);
            // A proposed transaction may have pinned a read-only key, and has yet to read it.
            for (key, need) in &mut needs {
                if *need == Need::Nothing && cpu.is_read_only(key) && self.pins.is_written(key) {
                    *need = Need::Stored;
                }
            }
            // An evaluation takes all its declared keys to be known.
            needs.retain(|(_, need)| request.is_evaluated || *need != Need::Nothing);
            None
        };
        Preparation { request, needs: needs.into(), flushed, obstacle }
    }

    /// Prepares keys until one needs an entry. Returns `None` after the last key.
    pub(in crate::group) fn prepare_keys(
        &mut self,
        cpu: &mut SharedReadThrough,
        facts: &Facts<'_>,
        pass: &mut Preparation<'_>,
    ) -> Option<Append> {
        // A flush counts as a `CACHE.EVICT` of each of its keys (I2).
        if let Some(prefix) = pass.flushed {
            if let Some(key) = self.pins.first_missing(prefix) {
                return Some(unpin_missing(key));
            }
            self.loads.cancel_all(prefix);
        }
        while let Some((key, need)) = pass.needs.pop_front() {
            match need {
                Need::Stored if !self.check.is_done() || self.pins.is_written(key) => pass.add(Obstacle::Sink),
                // A `CACHE.EVICT` also forgets all else that is known of the row (I2).
                Need::Stored => {
                    self.loads.cancel(key);
                    if self.pins.is_missing(key) {
                        return Some(unpin_missing(key));
                    }
                }
                Need::Nothing | Need::Value => {
                    if let Some(obstacle) = self.prepare_value(cpu, facts, key, pass.request.since) {
                        pass.add(obstacle);
                    }
                }
            }
        }
        None
    }

    /// Returns what keeps a key from being known at the end of the log.
    fn prepare_value(
        &mut self,
        cpu: &mut SharedReadThrough,
        facts: &Facts<'_>,
        key: &[u8],
        since: Instant,
    ) -> Option<Obstacle> {
        if self.pins.get(key).is_some_and(|pin| pin != Pin::Blind) {
            return self.pins.is_draining(key).then_some(Obstacle::Sink);
        }
        self.unapplied.scan(facts.replica, facts.pool);
        let last = self.unapplied.last_of(key).max(self.loads.logged_at(key).unwrap_or_default());
        if last > facts.replica.applied.index {
            return Some(Obstacle::Entry(Some(last)));
        } else if facts.replica.state.keys().item(key).is_some() {
            return None;
        }
        let failure = self.request_key(cpu, facts, key, since);
        Some(failure.map_or(Obstacle::Load(cpu.table_of(key)), |reason| Obstacle::Error(load_failed(&reason))))
    }
}

fn refusal_of(cpu: &SharedReadThrough, facts: &Facts<'_>, request: QueuedRequest<'_>) -> Option<&'static str> {
    let executed = request.command.executed();
    // Such a write would run later, when its key may be unknown and unpinned.
    let is_deferred = (!executed.is_leaf() && executed.defers())
        || facts.replica.state.stages(request.slot, facts.replica.time, request.command);
    if is_deferred { Some(DEFERRED) } else { cpu.refusal(request.command) }
}
