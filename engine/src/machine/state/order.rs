//! Decides whether it is the turn of a write that has a [position](crate::machine::order).

use super::State;
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::extension::evaluation;
use crate::machine::leases::lease::At;
use crate::machine::order::{EARLY, Position};
use crate::machine::proposed::{self, Proposed};
use crate::machine::table::Table;

/// How a write is about to take effect.
#[derive(Clone, Copy, Debug)]
pub(super) enum Effect {
    /// At once. `drafted` is the last number of its client that the leader has evaluated, but not applied yet.
    Immediate { drafted: u64 },
    /// After a database has accepted it.
    Proposed,
}

impl State {
    /// Returns whether it is a request's turn among the writes of its client, and otherwise answers it. Unlike [`admit`],
    /// it changes nothing. `drafted` is the last number of that client in the draft.
    pub(in crate::machine) fn admits_position(
        &self,
        at: At,
        (request, drafted): (&Command<'_>, u64),
        answer: &mut AnswerSink<'_>,
    ) -> bool {
        let effect = Effect::Immediate { drafted };
        let refusal = Position::of(request).and_then(|position| {
            let last = position.last_in(&self.requests.answered, at);
            refusal(&self.proposed, at, (position, last), effect)
        });
        refusal.is_none_or(|refusal| is_retry_or_refuse(self, at, (request, refusal), answer))
    }
}

/// Gives a write its turn, if it has a position. Returns whether it goes on to its request id; otherwise it has been answered.
pub(super) fn admit(
    state: &mut State,
    at: At,
    (write, effect): (&Command<'_>, Effect),
    answer: &mut AnswerSink<'_>,
) -> bool {
    let Some(position) = Position::of(write) else { return true };
    let proposals: &Table<Proposed> = &state.proposed;
    let mut refused: Option<&'static str> = None;
    position.record_if(&mut state.requests.answered, at, |last| {
        // Later entries depend on what the leader has evaluated, so that is never refused.
        refused =
            refusal(proposals, at, (position, last), effect).filter(|_| !evaluation::is_effects(&write.executed()));
        refused.is_none()
    });
    refused.is_none_or(|refusal| is_retry_or_refuse(state, at, (write, refusal), answer))
}

/// Returns why it is not the turn of a position, given the `last` number of its client that the slot stores.
fn refusal(
    proposals: &Table<Proposed>,
    at: At,
    (position, last): (Position, u64),
    effect: Effect,
) -> Option<&'static str> {
    let has_unsettled = |is_sought: fn(&u64, &u64) -> bool| {
        !proposals.is_empty()
            && proposed::of_slot(proposals, at.slot)
                .filter_map(|write| Position::of(&write))
                .any(|other| other.client == position.client && is_sought(&other.number, &position.number))
    };
    match effect {
        Effect::Immediate { drafted } => {
            position.refusal(at.time, last.max(drafted)).or_else(|| has_unsettled(u64::lt).then_some(EARLY))
        }
        // A retry is settled after its original, and then gets that one's reply.
        Effect::Proposed => position.refusal(at.time, last).filter(|_| !has_unsettled(u64::eq)),
    }
}

/// Returns `true` for a write whose request id is spent: it cannot execute again, so it may get its stored reply out of
/// turn. Answers any other write with `refusal`.
fn is_retry_or_refuse(
    state: &State,
    at: At,
    (write, refusal): (&Command<'_>, &str),
    answer: &mut AnswerSink<'_>,
) -> bool {
    let is_retry = state.is_spent(at.slot, at.time, write);
    if !is_retry {
        answer.error(refusal);
    }
    is_retry
}
