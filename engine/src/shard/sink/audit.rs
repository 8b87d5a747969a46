//! Queues a group's state machine transitions for the database's audit table.
//!
//! Transitions travel in the batch that advances the mark over them, so a writer resumes at the mark after any failure. An entry
//! id names each, and the database ignores one that it already has. The writer copies transitions out of the log as they are
//! applied. If it needs some that it can no longer read, it queues a [`Gap`] in their place.
//!
//! # Invariants
//! - I1. Every transition through `written` is in the database, or in one of its gaps.
//! - I2. The queue holds those after `written` and through `collected`, in log order.
//!
//! # Bounds
//! The queue takes about [`QUEUE_BYTES_MAX`], and twice that after a claim. When it is full, transitions wait in the log.
//! Before the log drops them, the leader refuses writes, unless the database has stopped answering.

use core::ops::ControlFlow;
use std::collections::VecDeque;
use std::sync::Arc;

use super::{Mark, Settings, succession};
use crate::base::ids::{EntryId, GroupId, LogIndex};
use crate::base::slots::SlotRange;
use crate::engine::Engine;
use crate::machine::automaton::TRANSITION;
use crate::machine::command::Command;
use crate::machine::module::Effect;
use crate::protocol::entry::Entry;
use crate::util::flat::FlatMap;

const QUEUE_BYTES_MAX: usize = 4 << 20;
/// What a queued record takes beside its texts.
const RECORD_BYTES: usize = 320;
/// The most effects that one call looks at.
const LOOKED_AT_MAX: usize = 16_384;

/// A row of the audit table.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Transition {
    /// The group whose log has it, which a split or merge may have retired since.
    pub group: GroupId,
    /// Its entry in that log. The indexes of one machine's transitions grow, also across splits and merges.
    pub entry: EntryId,
    /// The machine's name.
    pub machine: Vec<u8>,
    /// The source state.
    pub from: Vec<u8>,
    /// The target state.
    pub to: Vec<u8>,
    /// The event that caused it.
    pub trigger: Vec<u8>,
    /// The rule's action.
    pub action: Option<Vec<u8>>,
    /// The event's value, as a decimal number.
    pub input: Option<String>,
    /// The event's time in nanoseconds since the Unix epoch, or 0.
    pub at_ns: i64,
}

/// Entries whose transitions may be missing from the audit table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    /// The group whose log had them.
    pub group: GroupId,
    /// The first entry.
    pub first: LogIndex,
    /// The last entry, inclusive.
    pub last: LogIndex,
    /// Whether there is a sign of transitions in them. If not, only those of machines that were deleted since can be missing.
    pub has_transitions: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Record {
    Transition(Arc<Transition>),
    Gap(Gap),
}

/// The transitions of one group that the database lacks.
#[derive(Debug)]
pub(super) struct Audit {
    group: GroupId,
    written: LogIndex,
    collected: LogIndex,
    queue: VecDeque<Queued>,
    bytes: usize,
    /// The last known marks of all groups that this one has replaced, or of none.
    source_marks: FlatMap<GroupId, Mark>,
}

#[derive(Debug)]
struct Queued {
    /// The highest mark that is true without it.
    after: LogIndex,
    /// The lowest mark that covers it.
    last: LogIndex,
    record: Record,
}

impl Audit {
    /// Starts with the entries after `applied`. The first claim adds the earlier ones that the database lacks.
    pub(super) fn new(group: GroupId, applied: LogIndex, source_marks: FlatMap<GroupId, Mark>) -> Self {
        Self { group, written: applied, collected: applied, queue: VecDeque::new(), bytes: 0, source_marks }
    }

    /// Queues the transitions through entry `seen`, as far as there is room.
    pub(super) fn collect(&mut self, settings: &Settings, engine: &Engine, seen: LogIndex) {
        if self.collected < seen {
            self.collected = self.read(settings, engine, self.group, (self.collected, seen));
        }
    }

    /// Continues at the mark that a claim has found; 0 if there is none.
    pub(super) fn resume(&mut self, settings: &Settings, engine: &Engine, mark: Mark) {
        if mark.through >= self.written {
            return self.advance(mark.through);
        }
        // A merged group inherits the lowest mark of its sources. The others hold too, unless the database has lost commits.
        let inherited = succession::oldest(self.source_marks.values().copied().map(Some));
        let is_intact = inherited.is_some_and(|known| known.through <= mark.through && known.latest <= mark.latest);
        let source_marks = if is_intact { self.source_marks.clone() } else { FlatMap::new() };
        let newer = core::mem::replace(self, Self::new(self.group, mark.through, source_marks));
        if let Some(base) = engine.seeded_at(self.group).filter(|base| mark.through < *base) {
            self.inherit(settings, engine, base);
        }
        self.collect(settings, engine, newer.written);
        if self.collected == newer.written {
            (self.collected, self.bytes) = (newer.collected, self.bytes + newer.bytes);
            self.queue.extend(newer.queue);
        }
    }

    /// Queues what the database lacks from the groups that this one has replaced. No mark lies between those records.
    fn inherit(&mut self, settings: &Settings, engine: &Engine, base: LogIndex) {
        let (mark, sources) = (self.written, engine.sources_of(self.group).collect::<Vec<_>>());
        let ends = sources.iter().map(|source| engine.successors_of(*source).and(engine.told(*source)));
        match ends.collect::<Option<Vec<_>>>().filter(|ends| !ends.is_empty()) {
            Some(ends) => {
                for (source, end) in sources.into_iter().zip(ends).filter(|(_, end)| mark < *end) {
                    let after = self.source_marks.get(&source).map_or(mark, |known| known.through.max(mark));
                    let read = self.read(settings, engine, source, (after, end));
                    if read < end {
                        self.push_gap(Gap { group: source, first: read.next(), last: end, has_transitions: true });
                    }
                }
            }
            None => {
                let has_transitions =
                    engine.may_have_moved_in(self.group, &(mark.next()..=base), |name| settings.wanted.has(name));
                self.push_gap(Gap { group: self.group, first: mark.next(), last: base, has_transitions });
            }
        }
        self.queue.iter_mut().for_each(|queued| (queued.after, queued.last) = (mark, base));
        self.collected = base;
    }

    /// Queues the transitions of this group's slots from the log of `group`, after one entry and through another. Returns how
    /// far it came.
    fn read(
        &mut self,
        settings: &Settings,
        engine: &Engine,
        group: GroupId,
        (mut after, last): (LogIndex, LogIndex),
    ) -> LogIndex {
        let (Some((journal, unknown)), Some(slots)) =
            (engine.journal(group).zip(engine.effects_unknown_through(group)), engine.slots(self.group))
        else {
            return after;
        };
        let lost = journal.last_lost_transition().max(unknown).min(last);
        if lost > after && self.bytes < QUEUE_BYTES_MAX {
            let has_transitions = journal.last_lost_transition() > after
                || engine.may_have_moved_in(self.group, &(after.next()..=lost), |name| settings.wanted.has(name));
            self.push_gap(Gap { group, first: after.next(), last: lost, has_transitions });
            after = lost;
        } else if lost > after {
            return after;
        }
        let effects = journal.starting_at(after.next()).take_while(|(index, _)| *index <= last);
        for (looked_at, (index, effect)) in effects.enumerate() {
            if self.bytes >= QUEUE_BYTES_MAX || looked_at == LOOKED_AT_MAX {
                return index.previous();
            } else if effect.event() == TRANSITION {
                let read = engine.read_log(group, index, |entry| {
                    let transition =
                        Transition::of(group, slots, entry, effect).filter(|it| settings.wanted.has(&it.machine));
                    transition
                        .into_iter()
                        .for_each(|it| self.push(index.previous(), index, Record::Transition(it.into())));
                    ControlFlow::Break(())
                });
                if read.is_err() {
                    self.push_gap(Gap { group, first: index, last: index, has_transitions: true });
                }
            }
        }
        last
    }

    fn push_gap(&mut self, gap: Gap) {
        self.push(gap.first.previous(), gap.last, Record::Gap(gap));
    }

    fn push(&mut self, after: LogIndex, last: LogIndex, record: Record) {
        self.bytes += record.len_bytes();
        self.queue.push_back(Queued { after, last, record });
    }

    /// Adds the next records to a batch that has all keys through `through`. Returns the mark that it may set.
    pub(super) fn fill(&self, settings: &Settings, through: LogIndex, records: &mut Vec<Record>) -> Option<LogIndex> {
        let (mut bytes, mut previous) = (0, None);
        for queued in &self.queue {
            let is_full = records.len() >= settings.batch_rows_max || bytes >= settings.batch_bytes_max;
            if queued.last > through || (is_full && previous != Some(queued.last)) {
                // A database cannot store a mark of 0.
                return Some(through.min(queued.after)).filter(|mark| *mark > LogIndex(0));
            }
            (bytes, previous) = (bytes + queued.record.len_bytes(), Some(queued.last));
            records.push(queued.record.clone());
        }
        Some(through.min(self.collected))
    }

    /// Drops the records that the database's mark covers.
    pub(super) fn advance(&mut self, mark: LogIndex) {
        while let Some(queued) = self.queue.pop_front_if(|queued| queued.last <= mark) {
            self.bytes -= queued.record.len_bytes();
        }
        self.queue.shrink_to(2 * self.queue.len() + 16);
        (self.written, self.collected) = (self.written.max(mark), self.collected.max(mark));
    }

    /// Returns the last entry through which the database has all transitions.
    pub(super) fn through(&self) -> LogIndex {
        self.queue.front().map_or(self.collected, |queued| queued.after)
    }

    /// Whether transitions wait in the older half of a log that will soon reuse its memory.
    #[inline]
    pub(super) fn is_at_risk(&self, engine: &Engine, seen: LogIndex) -> bool {
        self.bytes >= QUEUE_BYTES_MAX
            && engine.is_log_half_full()
            && engine.changes_known_from(self.group).is_some_and(|first| self.collected.0 < first.0.midpoint(seen.0))
    }

    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }
}

impl Transition {
    /// Returns the transition of an entry, if it lies in `slots`.
    fn of(group: GroupId, slots: SlotRange, entry: &Entry<'_>, effect: &Effect) -> Option<Self> {
        let command = Command::decode(entry.body()).ok().filter(|_| slots.contains(entry.slot()))?.executed();
        let details = effect.details(&command);
        let detail = |name| details.iter().find(|(known, _)| *known == name).map(|(_, value)| value.to_vec());
        let number = |name| String::from_utf8(detail(name)?).ok();
        Some(Self {
            group,
            entry: entry.id(),
            machine: command.key.to_vec(),
            from: detail("from")?,
            to: detail("to")?,
            trigger: detail("trigger")?,
            action: detail("action"),
            input: number("input"),
            at_ns: number("at_ns")?.parse().ok()?,
        })
    }
}

impl Record {
    fn len_bytes(&self) -> usize {
        let Self::Transition(it) = self else { return RECORD_BYTES };
        let texts = [&it.machine, &it.from, &it.to, &it.trigger].into_iter().chain(&it.action);
        RECORD_BYTES + texts.map(Vec::len).sum::<usize>() + it.input.as_ref().map_or(0, String::len)
    }
}
