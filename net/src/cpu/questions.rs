//! Clients that keep copies ask what has changed behind an entry; while nothing has, the question waits here.
//!
//! ```text
//!  client                              leader
//!    │ ── what has changed behind 40? ──▶ │   nothing yet: it waits
//!    │ ◀─ through 43: `a` and `b` ─────── │   or, when the client's patience is over: through 40, nothing
//!    │ ── what has changed behind 43? ──▶ │
//! ```
//!
//! So a client knows that it has missed nothing, and when it has heard last. The answer is a read like any other: a leader that may have a
//! successor gives none.
//!
//! # Time and units
//! Patience counts on this node's monotonic clock from when the question came to the CPU that leads the group; it is cut to
//! `limits.request_timeout`.
//!
//! # Bounds
//! Half as many as requests may wait on a CPU; one more is refused.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_engine::Level;
use quorate_engine::ids::{GroupId, LogIndex, Slot};
use quorate_engine::machine::command::Command;
use quorate_engine::time::Instant;

use super::ending::Ending;
use super::failures::overload;
use super::origin::Origin;
use super::{Cpu, Task};

/// Those that wait, by group.
#[derive(Debug, Default)]
pub(super) struct Questions {
    groups: BTreeMap<GroupId, Vec<Question>>,
    count: usize,
}

#[derive(Clone, Copy, Debug)]
struct Question {
    origin: Origin,
    slot: Slot,
    level: Level,
    hops: u8,
    after: LogIndex,
    until: Instant,
}

impl Questions {
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns when somebody's patience is over next.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.groups.values().flatten().map(|question| question.until).min()
    }
}

impl Cpu {
    /// Has a question wait, if nothing has changed yet in a group that is led here. Returns whether it is dealt with.
    #[cold]
    pub(super) fn wait_for_change(&mut self, origin: Origin, task: &Task<'_>) -> bool {
        let command = task.command;
        let limits = self.front.facts.settings.limits();
        let (patience, most) = (Duration::from_nanos(command.patience_ns()), limits.waiters_len_max / 2);
        let after = LogIndex(u64::try_from(command.number).unwrap_or(0));
        self.engine.apply_acknowledged(task.group);
        let is_waiting = self.engine.applied(task.group).is_some_and(|applied| applied.index == after);
        if patience.is_zero() || !is_waiting || self.front.is_stopping {
            return false;
        }
        if self.front.questions.count >= most {
            self.front.finish(origin, &Ending::Failed(overload("the queue of blocked readers")));
            return true;
        }
        let until = self.front.now.saturating_add(patience.min(limits.request_timeout));
        let Task { slot, level, hops, .. } = *task;
        let question = Question { origin, slot, level, hops, after, until };
        self.front.questions.groups.entry(task.group).or_default().push(question);
        self.front.questions.count += 1;
        true
    }

    /// Has those questions answered that need wait no longer: something has changed, the time is over, or another node leads.
    pub(super) fn answer_questions(&mut self) {
        let Self { engine, front, .. } = self;
        let (now, is_stopping) = (front.now, front.is_stopping);
        let mut due = Vec::new();
        front.questions.groups.retain(|group, questions| {
            engine.apply_acknowledged(*group);
            let applied = engine.applied(*group).filter(|_| engine.leads(*group)).map(|applied| applied.index);
            let is_due = |question: &mut Question| {
                is_stopping || question.until <= now || applied.is_none_or(|applied| applied != question.after)
            };
            due.extend(questions.extract_if(.., is_due).map(|question| (*group, question)));
            !questions.is_empty()
        });
        front.questions.count -= due.len();
        for (group, Question { origin, slot, level, hops, after, .. }) in due {
            let mut command = Vec::new();
            Command::touched_behind(after, Duration::ZERO).encode_into(&mut command);
            self.execute(origin, &Task { level, hops, ..Task::new(group, slot, &command) });
        }
    }
}
