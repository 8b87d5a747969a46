//! An `MSET`, `HSET` or `DEL` with many or large items, executed a few items at a time.

use crate::base::ids::Slot;
use crate::base::scheduler::Budget;
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::collections::{RUN_STEPS, first_part};
use crate::machine::command::{Command, Op};
use crate::machine::keys::hash;
use crate::machine::keys::kv::{Deletions, Kv, Moment};

/// How far such a write has come.
#[derive(Debug, Default)]
pub(super) struct ListWrite {
    done_bytes: usize,
    created_count: i64,
    deletions: Deletions,
}

impl ListWrite {
    /// Whether `command` is such a write, and takes more than about `steps_max` steps.
    #[inline]
    pub(super) fn is_needed(kv: &Kv, command: &Command<'_>, steps_max: usize) -> bool {
        matches!(command.op, Op::SetMany | Op::HashSet | Op::Delete)
            && command.value.len() > steps_max * size_of::<u32>()
            && first_part(command.value, width_of(command), steps_max).len() < command.value.len()
            && (command.op != Op::HashSet || hash::is_divisible(kv, command))
    }

    /// Takes at least one step. Returns whether the write has ended; only then has it answered.
    pub(super) fn advance(
        &mut self,
        kv: &mut Kv,
        ((slot, moment), command): ((Slot, Moment), &Command<'_>),
        budget: &mut Budget,
        answer: &mut AnswerSink<'_>,
    ) -> bool {
        let mut reply = Vec::new();
        while self.done_bytes < command.value.len() {
            let steps = budget.steps_left().min(RUN_STEPS);
            let value = first_part(&command.value[self.done_bytes..], width_of(command), steps);
            if command.op == Op::Delete {
                kv.delete_listed(value, &mut self.deletions);
            } else {
                reply.clear();
                kv.apply_in(slot, moment, &Command { value, ..*command }, &mut AnswerSink::into(&mut reply));
                if let Some((Answer::Int(count), _)) = Answer::read(&reply) {
                    self.created_count += count;
                }
            }
            self.done_bytes += value.len();
            if !budget.spend(steps) && self.done_bytes < command.value.len() {
                return false;
            }
        }
        if command.op == Op::Delete {
            kv.end_deletions(self.deletions, answer);
        } else if command.op == Op::HashSet {
            answer.int(self.created_count);
        } else {
            answer.ok();
        }
        true
    }
}

/// Returns how many items belong together.
fn width_of(command: &Command<'_>) -> usize {
    if command.op == Op::Delete { 1 } else { 2 }
}
