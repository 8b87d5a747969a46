//! Writes to one collection that can stop between two steps. No one may look at the key until such a write has ended.

use core::fmt::Debug;

use super::args::Args;
use super::spec::Handler;
use super::{Outcome, Score, Source, Target, spec_of};
use crate::base::ids::Slot;
use crate::base::scheduler::{Budget, STEP_BYTES};
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::command::{Command, items};
use crate::machine::descriptor::UNKNOWN;
use crate::machine::keys::history::SideEffect;
use crate::machine::keys::kv::{EditStart, Kv};
use crate::machine::legacy::Rules;

/// The budget is asked after so many steps. Each run looks the key up again.
pub(in crate::machine) const RUN_STEPS: usize = 32;

/// What is left of a write.
pub(super) trait Resumable: Debug + Send + Sync {
    /// Takes about `steps` steps. Returns whether the write has ended; only then has it answered.
    fn resume(&mut self, target: &mut Target<'_>, steps: usize, answer: &mut AnswerSink<'_>) -> Outcome<bool>;
}

/// Returns the work of a write, unless it takes at most about that many steps. Changes nothing.
pub(super) type Plan = fn(Source<'_>, usize) -> Option<Box<dyn Resumable>>;

/// A write that has begun. It runs within a [batch](Kv::begin_batch).
#[derive(Debug)]
pub(in crate::machine) struct LongWrite {
    work: Box<dyn Resumable>,
    start: EditStart,
    side_effect: Option<SideEffect>,
}

impl LongWrite {
    /// Whether `command` is a write that takes more than about `steps_max` steps, and can be sliced.
    #[inline]
    pub(in crate::machine) fn is_needed(keys: &Kv, command: &Command<'_>, steps_max: usize) -> bool {
        plan(keys, command, steps_max).is_some()
    }

    /// Begins `command`, if that [is needed](LongWrite::is_needed).
    pub(in crate::machine) fn begin(keys: &Kv, command: &Command<'_>, steps_max: usize) -> Option<Self> {
        plan(keys, command, steps_max).map(|work| Self { work, start: keys.begin_edit(command.key), side_effect: None })
    }

    /// Takes at least one step. Returns whether the write has ended; only then has it answered.
    pub(in crate::machine) fn advance(
        &mut self,
        keys: &mut Kv,
        (slot, command): (Slot, &Command<'_>),
        budget: &mut Budget,
        answer: &mut AnswerSink<'_>,
    ) -> bool {
        loop {
            let (steps, mut target) =
                (budget.steps_left().min(RUN_STEPS), Target { keys, slot, command, side_effect: None });
            let outcome = self.work.resume(&mut target, steps, answer).inspect_err(|fault| answer.error(fault));
            self.side_effect = self.side_effect.or(target.side_effect);
            let may_go_on = budget.spend(steps);
            if outcome != Ok(false) {
                keys.end_edit(command.key, self.start, self.side_effect);
                return true;
            } else if !may_go_on {
                return false;
            }
        }
    }
}

#[inline]
fn plan(keys: &Kv, command: &Command<'_>, steps_max: usize) -> Option<Box<dyn Resumable>> {
    let (spec, source) = (spec_of(command)?, Source { keys, command });
    spec.parts.map_or_else(|| spec.plan?(source, steps_max), |listed| listed.plan(source, steps_max))
}

/// Runs the handler of the target's command on `args`.
pub(super) fn run_handler(target: &mut Target<'_>, args: Args<'_>, answer: &mut AnswerSink<'_>) -> Outcome {
    let Some(Handler::Write(handler)) = spec_of(target.command).map(|spec| spec.handler) else {
        return Err(UNKNOWN.into());
    };
    handler(target, args, answer)
}

/// Returns the start of a list that takes about `steps` steps, and at least one. Each has `width` items.
pub(in crate::machine) fn first_part(list: &[u8], width: usize, steps: usize) -> &[u8] {
    let (mut rest, mut bytes, mut count) = (items(list), 0, 0);
    loop {
        bytes += rest.by_ref().take(width).map(|item| size_of::<u32>() + item.len()).sum::<usize>();
        count += 1;
        if bytes == list.len() || count + bytes / STEP_BYTES >= steps {
            return &list[..bytes];
        }
    }
}

/// What the arguments of a command are, if it does the same as several commands with a part of them each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Listed {
    /// The answer is the sum of those of the parts.
    Members,
    /// The same, for pairs of a score and a member. One invalid score refuses them all.
    ScoredMembers,
    /// The answer is that of the last part.
    Elements,
}

impl Listed {
    /// As a [`Plan`].
    #[inline]
    fn plan(self, Source { command, .. }: Source<'_>, steps_max: usize) -> Option<Box<dyn Resumable>> {
        let is_long = command.value.len() > steps_max * size_of::<u32>()
            && (Args::of(command).nth(steps_max).is_some()
                || first_part(command.arguments(), 1, steps_max).len() < command.arguments().len())
            // A limit on the size applies to all arguments together.
            && (Rules::of(command).is_unlimited() || spec_of(command).is_some_and(|spec| !spec.grows));
        let checked = if self == Self::ScoredMembers { 0 } else { usize::MAX };
        is_long.then(|| Box::new(Parts { listed: self, checked, done: 0, number: 0 }) as Box<dyn Resumable>)
    }
}

/// Offsets are in the bytes of the arguments.
#[derive(Debug)]
struct Parts {
    listed: Listed,
    /// How far the scores are known to be valid.
    checked: usize,
    done: usize,
    number: i64,
}

impl Resumable for Parts {
    fn resume(&mut self, target: &mut Target<'_>, steps: usize, answer: &mut AnswerSink<'_>) -> Outcome<bool> {
        const CHECKS_PER_STEP: usize = 8;
        let (command, width) = (target.command, if self.listed == Listed::ScoredMembers { 2 } else { 1 });
        let all = command.arguments();
        if self.checked < all.len() {
            let part = first_part(&all[self.checked..], width, steps * CHECKS_PER_STEP);
            self.checked += part.len();
            if items(part).count().is_multiple_of(2)
                && items(part).step_by(2).all(|score| Score::parse(score).is_some())
            {
                return Ok(false);
            }
            // It has options, or fails.
            return run_handler(target, Args::of(command), answer).map(|()| true);
        }
        let (part, mut reply) = (first_part(&all[self.done..], width, steps), Vec::new());
        run_handler(target, Args::within(part), &mut AnswerSink::into(&mut reply))?;
        let number = if let Some((Answer::Int(number), _)) = Answer::read(&reply) { number } else { 0 };
        self.number = if self.listed == Listed::Elements { number } else { self.number + number };
        self.done += part.len();
        if self.done == all.len() {
            answer.int(self.number);
        }
        Ok(self.done == all.len())
    }
}
