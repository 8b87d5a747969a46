//! Executes a transaction, the effects of an evaluated request, or one long write, a few steps at a time.
//!
//! # Invariants
//! Keys, history and answer end up as [`Kv::apply_in`] leaves them, wherever the slices end. Other replicas slice elsewhere, or not at all.

use super::list_write::ListWrite;
use crate::base::ids::Slot;
use crate::base::scheduler::{Budget, STEP_BYTES};
use crate::machine::answer::AnswerSink;
use crate::machine::collections::{self, LongWrite};
use crate::machine::command::{Command, HEAD_BYTES, Module, NUMBER_AT, Op, items};
use crate::machine::extension::{evaluation, transaction};
use crate::machine::keys::kv::{Kv, Moment};

/// A long answer is that of a read of many elements.
const ANSWER_BYTES_PER_STEP: usize = 256;
/// A longer envelope is not searched for hidden work.
const WALKED_BYTES_MAX: usize = 4 << 10;

/// How far the commands of an entry have been executed.
#[derive(Debug)]
pub(super) struct Continuation {
    form: Form,
    /// A write of more steps is itself sliced.
    steps_max: usize,
    /// How many commands have ended, and where the next one is in the envelope's value.
    count: usize,
    offset: usize,
    /// The next command, if it has begun.
    write: Option<Begun>,
    /// The store's count of changes before that command.
    change_count: u64,
    /// The answers so far; `None` if they are too long or not needed.
    answers: Option<Vec<u8>>,
}

/// A write that is itself sliced.
#[derive(Debug)]
enum Begun {
    Collection(LongWrite),
    List(ListWrite),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Transaction { answer_bytes_max: usize },
    Effects,
    Write,
}

impl Form {
    #[inline]
    fn of(command: &Command<'_>) -> Self {
        match transaction::answer_limit(command) {
            Some(answer_bytes_max) => Self::Transaction { answer_bytes_max },
            None if evaluation::is_effects(command) => Self::Effects,
            None => Self::Write,
        }
    }
}

/// Whether an encoded command may take many steps although it has few bytes. `padded` begins with it, and mostly decides alone.
#[inline(always)]
pub(crate) fn may_hide_work<'a>(padded: &[u8], encoded: impl FnOnce() -> &'a [u8]) -> bool {
    let Some(head) = padded.first_chunk::<HEAD_BYTES>() else { return false };
    let (subcommand, module) = (head[NUMBER_AT], head[NUMBER_AT + 1]);
    if head[0] == Op::Machine as u8 && module != Module::Transaction as u8 && module != Module::Evaluation as u8 {
        return collections::may_be_long(module, subcommand);
    }
    (head[0] == Op::Machine as u8 || head[0] == Op::Carry as u8) && may_wrap_work(encoded())
}

#[inline(never)]
fn may_wrap_work(encoded: &[u8]) -> bool {
    let Some(command) = Command::decode(encoded).ok().filter(|_| encoded.len() <= WALKED_BYTES_MAX) else {
        return true;
    };
    if command.op == Op::Carry {
        // Envelopes do not nest.
        return command.value.first() != Some(&(Op::Carry as u8)) && may_hide_work(command.value, || command.value);
    }
    // The first item holds the arguments.
    command.is_extension() && items(command.value).skip(1).any(|nested| may_hide_work(nested, || nested))
}

impl Continuation {
    /// Whether `command` takes more than about `steps_max` steps, and can be sliced.
    #[inline]
    pub(super) fn is_needed(kv: &Kv, command: &Command<'_>, steps_max: usize) -> bool {
        let is_long = |write: &Command<'_>| {
            LongWrite::is_needed(kv, write, steps_max) || ListWrite::is_needed(kv, write, steps_max)
        };
        match Form::of(command) {
            Form::Write => is_long(command),
            Form::Transaction { .. } | Form::Effects => {
                // Two commands are enough if they are large.
                let count_max = if command.value.len() > steps_max * STEP_BYTES { steps_max.min(1) } else { steps_max };
                command.nested().enumerate().any(|(position, nested)| position >= count_max || is_long(&nested))
            }
        }
    }

    pub(super) fn begin(kv: &mut Kv, command: &Command<'_>, steps_max: usize) -> Self {
        kv.begin_batch();
        let (form, offset) = (Form::of(command), size_of::<u32>() + command.arguments().len());
        let answers = (form != Form::Effects).then(Vec::new);
        Self { form, steps_max, count: 0, offset, write: None, change_count: 0, answers }
    }

    /// Takes at least one step. Returns whether none is left.
    pub(super) fn advance(
        &mut self,
        kv: &mut Kv,
        at: (Slot, Moment),
        entry: &Command<'_>,
        budget: &mut Budget,
    ) -> bool {
        while let Some(command) = self.next_command(entry) {
            if self.write.is_none() {
                self.change_count = kv.change_count();
                self.write = if ListWrite::is_needed(kv, &command, self.steps_max) {
                    Some(Begun::List(ListWrite::default()))
                } else {
                    LongWrite::begin(kv, &command, self.steps_max).map(Begun::Collection)
                };
            }
            if !self.execute(kv, at, &command, budget) {
                return false;
            }
            let is_idle = command.op.is_write() && kv.change_count() == self.change_count;
            if is_idle && matches!(self.form, Form::Transaction { .. }) {
                kv.history_mut().record_idle_write(self.count);
            }
            let bytes = size_of::<u32>() + command.encoded_len();
            (self.count, self.offset, self.write) = (self.count + 1, self.offset + bytes, None);
            if !budget.spend_bytes(bytes) {
                return false;
            }
        }
        kv.end_batch(budget)
    }

    /// Writes the answer of the entry, after the last step.
    pub(super) fn answer(self, entry: &Command<'_>, answer: &mut AnswerSink<'_>) {
        match self.form {
            Form::Write => answer.whole(&self.answers.unwrap_or_default()),
            Form::Effects => answer.whole(evaluation::reply_of(entry)),
            Form::Transaction { answer_bytes_max } => {
                let is_whole = self.answers.is_some_and(|answers| {
                    answer.try_within(answer_bytes_max, |answer| {
                        answer.array(self.count);
                        answer.whole(&answers);
                    })
                });
                if !is_whole {
                    answer.error(transaction::REPLY_DROPPED);
                }
            }
        }
    }

    fn next_command<'a>(&self, entry: &Command<'a>) -> Option<Command<'a>> {
        if self.form == Form::Write {
            return (self.count == 0).then_some(*entry);
        }
        Command::decode(items(entry.value.get(self.offset..)?).next()?).ok()
    }

    /// Executes a command, or as much of a long write as the budget allows. Returns whether it has ended.
    fn execute(
        &mut self,
        kv: &mut Kv,
        (slot, moment): (Slot, Moment),
        command: &Command<'_>,
        budget: &mut Budget,
    ) -> bool {
        let mut has_ended = true;
        let mut run = |answer: &mut AnswerSink<'_>| match &mut self.write {
            Some(Begun::Collection(write)) => has_ended = write.advance(kv, (slot, command), budget, answer),
            Some(Begun::List(write)) => has_ended = write.advance(kv, ((slot, moment), command), budget, answer),
            None if command.op.is_write() => kv.apply_in(slot, moment, command, answer),
            None if answer.is_wanted() => kv.read(moment, command, answer),
            None => {}
        };
        let bytes_max =
            if let Form::Transaction { answer_bytes_max } = self.form { answer_bytes_max } else { usize::MAX };
        if let Some(answers) = &mut self.answers {
            let before = answers.len();
            if AnswerSink::into(answers).try_within(bytes_max.saturating_sub(before), run) {
                budget.spend((answers.len() - before) / ANSWER_BYTES_PER_STEP);
            } else {
                self.answers = None;
            }
        } else {
            run(&mut AnswerSink::discard());
        }
        has_ended
    }
}
