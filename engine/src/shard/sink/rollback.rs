//! Repairs the read-through keys of a group whose database has lost commits, for example by promoting a standby that lagged.
//!
//! The leader has unpinned keys that the database no longer has. The log after the database's mark names them, and they are
//! pinned again, so that the next claim stores them like any other write. Where the log does not reach, a copy cannot be told
//! from one whose row another program has changed, so it is dropped and never stored.
//!
//! The confirmed mark is lowered last, with the report. Until then loads fail, and a new leader starts the repair over.
//!
//! # Bounds
//! A turn reads entries and corrects keys while its budget lasts. It holds only the keys and fields that the log names.

use core::ops::ControlFlow;
use std::collections::BTreeMap;

use super::read_through::pin_of;
use crate::base::ids::{GroupId, LogIndex};
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::group::{Copies, Correction};
use crate::machine::command::{Change, Command, Op};
use crate::machine::read_through::{Internal, Pin, WriteSet, changes_only_copy, drops_copy, record_lost};
use crate::protocol::entry::{Entry, EntryKind};

/// What became of the read-through keys of a group after its database lost commits.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rollback {
    /// The group.
    pub group: GroupId,
    /// The keys that are stored or deleted again.
    pub rewritten_count: usize,
    /// The keys whose last writes are lost, because their copies were gone.
    pub lost_keys: Vec<Box<[u8]>>,
    /// Whether some lost commits had left the log. Any writes among them are lost too, and the copies were dropped.
    pub has_gap: bool,
}

/// A repair in progress.
#[derive(Debug)]
pub(super) struct Repair {
    report: Rollback,
    /// The database's mark, or 0.
    mark: LogIndex,
    scanned: LogIndex,
    /// The last entry before the repair. The keys of later writes are still pinned.
    last: LogIndex,
    /// The last entry that removed keys without naming them.
    flushed: LogIndex,
    keys: BTreeMap<Box<[u8]>, Suspect>,
    repinned: Vec<Box<[u8]>>,
    /// The entry of the last correction of a key.
    corrected: LogIndex,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Pinning,
    DroppingCopies,
    Committing,
}

/// A key that the log names after the mark.
#[derive(Debug)]
struct Suspect {
    history: History,
    lost: WriteSet,
}

/// What the log says about a key since the mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum History {
    /// No command has changed it, but its copy may be of a row that is lost.
    Unchanged,
    /// The same, and it has no row, so a `DEL` of several keys does not concern it.
    Vacant,
    /// By this entry, which may also have removed it, as an `HDEL` does.
    Written(LogIndex),
    Deleted,
    /// It has left memory since its last write, so its absence means nothing.
    Dropped,
}

impl Repair {
    /// Without a `mark`, the database may have any of the writes in the log, so none is repeated.
    pub(super) fn new(group: GroupId, mark: Option<LogIndex>, last: LogIndex) -> Self {
        Self {
            report: Rollback { group, rewritten_count: 0, lost_keys: Vec::new(), has_gap: mark.is_none() },
            mark: mark.unwrap_or_default(),
            scanned: mark.unwrap_or(last),
            last,
            flushed: LogIndex(0),
            keys: BTreeMap::new(),
            repinned: Vec::new(),
            corrected: LogIndex(0),
            stage: Stage::Pinning,
        }
    }

    /// Does the work of one turn. Returns whether the repair is over.
    pub(super) fn advance(&mut self, now: Instant, engine: &mut Engine) -> bool {
        let group = self.report.group;
        let Some(applied) = engine.applied(group).map(|applied| applied.index) else { return false };
        if self.stage == Stage::Pinning && self.scan(engine, applied) && self.correct_keys(now, engine) {
            if !self.report.has_gap {
                self.stage = Stage::Committing;
            } else if engine.try_correct(now, group, Correction::DoubtCopies).is_some() {
                self.stage = Stage::DroppingCopies;
            }
        }
        if self.stage == Stage::DroppingCopies && engine.has_checked_copies(group) {
            self.stage = Stage::Committing;
        }
        self.stage == Stage::Committing
            && self.corrected <= applied
            && engine.try_correct(now, group, Correction::Mark(self.mark)).is_some()
    }

    pub(super) fn copies(&self) -> Copies<'static> {
        if self.stage == Stage::DroppingCopies { Copies::Stale } else { Copies::Unknown }
    }

    pub(super) fn finish(self, engine: &Engine) -> Rollback {
        let Self { mut report, repinned, .. } = self;
        for key in repinned {
            // An eviction may have been in flight ahead of the pin.
            if is_present(engine, report.group, &key) || pin_of(engine, report.group, &key) == Some(Pin::Known) {
                report.rewritten_count += 1;
            } else {
                report.lost_keys.push(key);
            }
        }
        report
    }

    /// Returns whether the histories are those of the applied state.
    fn scan(&mut self, engine: &mut Engine, applied: LogIndex) -> bool {
        let group = self.report.group;
        let Some(first) = engine.changes_known_from(group) else { return false };
        if self.scanned.next() < first {
            self.keys.values_mut().for_each(|key| key.history.record_drop());
            (self.scanned, self.report.has_gap) = (first.previous(), true);
        }
        let mut budget = *engine.scheduler().budget();
        let read = engine.read_log(group, self.scanned.next(), |entry| {
            if entry.id().index > applied {
                return ControlFlow::Break(());
            }
            self.scanned = entry.id().index;
            self.record(engine, entry);
            if budget.spend(1) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        *engine.scheduler().budget() = budget;
        read.is_ok() && self.scanned == applied
    }

    fn record(&mut self, engine: &Engine, entry: &Entry<'_>) {
        let index = entry.id().index;
        let Some(command) = Command::decode(entry.body()).ok().filter(|_| entry.kind() == EntryKind::Command) else {
            return;
        };
        if let Some(internal) = Internal::of(&command) {
            return self.update(engine, command.key, |key| key.history.record_internal(internal));
        }
        engine.visit_writes(self.report.group, entry, |write| {
            write.changes(|change| match change {
                Change::Key(key) if engine.is_read_only_key(key) => {}
                Change::Key(name) => self.update(engine, name, |key| {
                    // A deadline is stored with the whole value.
                    let is_stored = changes_only_copy(write) && !drops_copy(write) && engine.expires_row(name);
                    let write = &if is_stored { Command::new(Op::Set, name) } else { *write };
                    key.history.record_write(index, write);
                    if key.history.is_changed() {
                        record_lost(&mut key.lost, write, index);
                    }
                }),
                Change::Slot | Change::Group => self.flushed = index,
            });
        });
    }

    fn update(&mut self, engine: &Engine, key: &[u8], update: impl FnOnce(&mut Suspect)) {
        if let Some(suspect) = self.keys.get_mut(key) {
            update(suspect);
        } else if self.scanned <= self.last && engine.is_read_through(key) {
            update(
                self.keys
                    .entry(key.into())
                    .or_insert(Suspect { history: History::Unchanged, lost: WriteSet::new(self.mark) }),
            );
        }
    }

    /// Returns whether no key is left.
    fn correct_keys(&mut self, now: Instant, engine: &mut Engine) -> bool {
        let group = self.report.group;
        let mut may_continue = true;
        while may_continue && let Some((key, suspect)) = self.keys.pop_first() {
            may_continue = engine.scheduler().budget().spend(1);
            let correction = match suspect.history {
                History::Unchanged | History::Vacant => Correction::Evict(&key),
                _ if is_present(engine, group, &key) => Correction::Store(&key, &suspect.lost),
                History::Deleted => Correction::Delete(&key, &suspect.lost),
                History::Written(index) if index > self.flushed => Correction::Delete(&key, &suspect.lost),
                History::Written(_) | History::Dropped => {
                    self.report.lost_keys.push(key);
                    continue;
                }
            };
            let Some(corrected) = engine.try_correct(now, group, correction) else {
                self.keys.insert(key, suspect);
                break;
            };
            self.corrected = corrected;
            if !matches!(correction, Correction::Evict(_)) {
                self.repinned.push(key);
            }
        }
        self.keys.is_empty()
    }
}

impl History {
    fn record_internal(&mut self, entry: Internal) {
        match entry {
            Internal::Load => self.record_drop(),
            Internal::Pin(_) if self.is_changed() => {}
            Internal::Pin(pin) => *self = if pin == Some(Pin::Vacant) { Self::Vacant } else { Self::Unchanged },
        }
    }

    fn record_write(&mut self, index: LogIndex, write: &Command<'_>) {
        let is_delete = matches!(write.op, Op::Delete | Op::GetDelete);
        if drops_copy(write) {
            self.record_drop();
        } else if is_delete && *self != Self::Vacant {
            *self = Self::Deleted;
        } else if !is_delete && !changes_only_copy(write) {
            *self = Self::Written(index);
        }
    }

    fn record_drop(&mut self) {
        if self.is_changed() {
            *self = Self::Dropped;
        }
    }

    fn is_changed(self) -> bool {
        !matches!(self, Self::Unchanged | Self::Vacant)
    }
}

fn is_present(engine: &Engine, group: GroupId, key: &[u8]) -> bool {
    engine.whole_keys(group).is_some_and(|(keys, _)| keys.item(key).is_some())
}
