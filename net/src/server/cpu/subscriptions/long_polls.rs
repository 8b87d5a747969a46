//! Long polls in which caching clients request the changes after a log index.
//!
//! ```text
//!  client                              leader
//!    │ ── changes after 40? ────────────▶ │   none yet: the request waits
//!    │ ◀─ through 43: `a` and `b` ─────── │   or, on timeout: through 40, none
//!    │ ── changes after 43? ────────────▶ │
//! ```
//!
//! The client thus knows that it has missed nothing, and how fresh its cache is. The answer is an ordinary read, so a
//! leader that may have been replaced gives none.
//!
//! # Time and units
//! The timeout counts on this node's monotonic clock from the request's arrival at the leading CPU. It is capped at
//! `limits.request_timeout`.
//!
//! # Bounds
//! Long polls are limited to half of a CPU's limit on waiting requests. Further ones are refused.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_engine::Level;
use quorate_engine::ids::{GroupId, LogIndex, Slot};
use quorate_engine::machine::command::Command;
use quorate_engine::time::Instant;

use crate::server::cpu::requests::failures::overload;
use crate::server::cpu::requests::origin::Origin;
use crate::server::cpu::requests::outcome::Ending;
use crate::server::cpu::{Cpu, Task};

/// The waiting long polls, by group.
#[derive(Debug, Default)]
pub(crate) struct Questions {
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
    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns when the next long poll times out.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.groups.values().flatten().map(|question| question.until).min()
    }
}

impl Cpu {
    /// Parks a long poll if its group, which is led here, has not changed yet. Returns whether it was parked or
    /// refused.
    #[cold]
    pub(crate) fn wait_for_change(&mut self, origin: Origin, task: &Task<'_>) -> bool {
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

    /// Executes the long polls whose group has changed or has another leader, and those that have timed out.
    pub(crate) fn answer_long_polls(&mut self) {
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
