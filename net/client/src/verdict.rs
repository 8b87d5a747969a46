//! Classifies a node's reply as a final outcome or a reason to retry.

use std::time::Duration;

use quorate_engine::machine::answer::Answer;

use super::{Outcome, RefusedBy, Token, UnknownCause};
use crate::wire::{About, Body, Certainty, Frame, Level, Refusal, RefusalCode, Reply};

/// What a frame means for a command.
#[derive(Debug)]
pub enum Verdict<'a> {
    /// The command has completed.
    Ended(Outcome<'a>),
    /// The command had no effect and can be retried.
    TryAgain {
        /// The delay that the node suggests.
        hint: Duration,
    },
}

impl<'a> Verdict<'a> {
    /// Returns the request number and the verdict, or `None` if the frame is not a reply.
    pub fn of(frame: &Frame<'a>, reports_sink_refusals: bool) -> Option<(u64, Self)> {
        match frame.body {
            Body::Reply(reply) => Some((reply.head.number, Verdict::Ended(outcome_of_reply(frame.about, reply)?))),
            Body::Refusal(refusal) if reports_sink_refusals && refusal.text.starts_with("SINKREFUSED") => {
                Some((refusal.number, outcome_of_refusal(Refusal { certainty: Certainty::Never, ..refusal })))
            }
            Body::Refusal(refusal) => Some((refusal.number, outcome_of_refusal(refusal))),
            Body::StatusReply(reply) => Some((reply.number, Verdict::Ended(Outcome::Status { json: reply.json }))),
            Body::Hello(_)
            | Body::Welcome(_)
            | Body::Reject(_)
            | Body::Message(_)
            | Body::Request(_)
            | Body::Publish(_)
            | Body::Status(_)
            | Body::Control(_) => None,
        }
    }
}

fn outcome_of_reply(about: About, reply: Reply<'_>) -> Option<Outcome<'_>> {
    let (index, loss_gen) = (reply.head.index, reply.head.loss_gen);
    let token = Token { group: about.group, epoch: about.epoch, index, loss_gen };
    match reply.head.level {
        Level::Accepted => Some(Outcome::Accepted { token }),
        Level::Commit | Level::Coherent | Level::Sink | Level::Restored => {
            Answer::read(reply.answer).map(|(answer, _)| Outcome::Done { token, answer })
        }
    }
}

fn outcome_of_refusal(refusal: Refusal<'_>) -> Verdict<'_> {
    match (refusal.certainty, refusal.code) {
        (Certainty::Never, RefusalCode::Overload) => {
            Verdict::TryAgain { hint: Duration::from_micros(refusal.details[0]) }
        }
        // Another node is taking over, or already has.
        (Certainty::Never, RefusalCode::Stopping | RefusalCode::NotLeader) => {
            Verdict::TryAgain { hint: Duration::ZERO }
        }
        (Certainty::Never, code) => {
            Verdict::Ended(Outcome::Refused(RefusedBy { code, details: refusal.details, text: refusal.text }))
        }
        (Certainty::Unknown, code) => Verdict::Ended(Outcome::Unknown(UnknownCause::Node(code))),
    }
}
