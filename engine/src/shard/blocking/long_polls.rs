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

use core::time::Duration;

use crate::base::ids::{GroupId, LogIndex};
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::machine::command::Command;
use crate::shard::Failed;
use crate::shard::router::{StoredTask, Task};
use crate::util::flat::FlatMap;

/// The waiting long polls, by group. `R` names a requester.
#[derive(Debug)]
pub(in crate::shard) struct LongPolls<R> {
    groups: FlatMap<GroupId, Vec<LongPoll<R>>>,
    count: usize,
}

#[derive(Debug)]
struct LongPoll<R> {
    requester: R,
    /// The same query without a wait.
    task: StoredTask,
    after: LogIndex,
    until: Instant,
}

impl<R> LongPolls<R> {
    pub(in crate::shard) fn new() -> Self {
        Self { groups: FlatMap::new(), count: 0 }
    }

    /// Parks a long poll if its group, which is led here, has not changed yet. Returns whether it did.
    #[cold]
    pub(in crate::shard) fn try_park(
        &mut self,
        now: Instant,
        engine: &Engine,
        requester: R,
        task: &Task<'_>,
    ) -> Result<bool, Failed> {
        let timeout = Duration::from_nanos(task.command.patience_ns()).min(engine.settings().request_timeout);
        let after = LogIndex(u64::try_from(task.command.number).unwrap_or(0));
        if timeout.is_zero() || engine.applied(task.group).is_none_or(|applied| applied.index != after) {
            return Ok(false);
        } else if self.count >= engine.settings().waiters_max / 2 {
            return Err(Failed::overload("the queue of blocked readers"));
        }
        let (Task { group, slot, level, hops, .. }, mut bytes) = (*task, Vec::new());
        Command::touched_behind(after, Duration::ZERO).encode_into(&mut bytes);
        let task = StoredTask::of(&Task { level, hops, ..Task::new(group, slot, &bytes) });
        let until = now.saturating_add(timeout);
        self.groups.entry(group).or_default().push(LongPoll { requester, task, after, until });
        self.count += 1;
        Ok(true)
    }

    /// Takes the long polls whose group has changed or has another leader, and those that have timed out.
    pub(in crate::shard) fn take_due(&mut self, now: Instant, engine: &Engine) -> Vec<(R, StoredTask)> {
        let mut due = Vec::new();
        self.groups.retain(|group, polls| {
            let applied = engine.applied(*group).filter(|_| engine.leads(*group)).map(|applied| applied.index);
            let is_due = |poll: &mut LongPoll<R>| poll.until <= now || applied != Some(poll.after);
            due.extend(polls.extract_if(.., is_due).map(|poll| (poll.requester, poll.task)));
            !polls.is_empty()
        });
        self.count -= due.len();
        due
    }

    pub(in crate::shard) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(in crate::shard) fn next_deadline(&self) -> Option<Instant> {
        self.groups.values().flatten().map(|poll| poll.until).min()
    }
}
