//! Deduplication of retried writes, by request id or by sequence number, and their order.

pub mod application;
pub mod floor;
pub mod order;
pub mod request;
pub mod scope;
pub mod source;

use super::answer::AnswerSink;
use super::carried::Carried;
use super::command::{Command, Op};
use super::descriptor::{Descriptor, Fencing, INTERNAL, Keys, RecordChange};
use super::extension::evaluation;
use super::growth::{growth_max, record_bytes};
use super::leases::lease::At;
use super::leases::staged;
use super::table::{RECORD_OVERHEAD_BYTES, Table};
use crate::base::ids::Slot;
use crate::util::lazy_box::LazyBox;

use request::{ANSWER_BYTES_MAX, Answered, Verdict};
use source::{Message, SourceProgress, Turn};

pub(super) const OPS: &[Op] = &[Op::Carry, Op::SessionTime, Op::RequestClose, Op::RequestForget, Op::RequestInfo];

#[expect(clippy::wildcard_enum_match_arm, reason = "the others belong to other families")]
pub(super) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    const SESSION: Descriptor = Descriptor {
        fencing: Fencing::Exempt,
        record_change: RecordChange::Never,
        ..Descriptor::write("request.session", Keys::Name, |_| 0)
    };
    Some(match command.op {
        Op::Carry => &const { Descriptor { name: INTERNAL, is_valid: Some(Carried::is_valid), growth, ..SESSION } },
        Op::SessionTime => &SESSION,
        Op::RequestClose => &const { Descriptor { name: "request.close", growth: record_bytes, ..SESSION } },
        Op::RequestForget => &const { Descriptor::internal(Keys::All) },
        _ => &const { Descriptor::read("request.status", Keys::Name) },
    })
}

/// Returns the growth of a write with a fencing token, a request id or a position.
fn growth(command: &Command<'_>) -> usize {
    let Some((carried, inner)) = &Carried::read(command) else { return 0 };
    // Blocking pops must work when memory is full.
    let id = carried.request.filter(|_| !evaluation::is_receipt(inner));
    let kept = id.map_or(0, |id| RECORD_OVERHEAD_BYTES + id.len() + ANSWER_BYTES_MAX);
    let kept = kept + order::Position::of(command).map_or(0, |_| order::RECORD_BYTES);
    let growth = growth_max(inner);
    // The write may be staged. One that only frees memory is always admitted, although staging it takes a little.
    let is_kept = carried.fence.is_some() && growth > 0 && inner.is_deferrable();
    growth + kept + if is_kept { RECORD_OVERHEAD_BYTES + staged::bytes_of(inner) } else { 0 }
}

/// The requests that one group has executed. Any write may consult them, so they are no [module](super::module).
#[derive(Debug, Default, Hash)]
pub(super) struct Requests {
    pub(super) answered: LazyBox<Table<Answered>>,
    pub(super) sources: LazyBox<Table<SourceProgress>>,
}

/// A write with a request id, at the entry that applies it.
pub(super) struct Attempt<'a> {
    pub(super) at: At,
    pub(super) turn: Turn,
    /// The first slot of the group.
    pub(super) first: Slot,
    pub(super) id: &'a [u8],
    pub(super) write: Command<'a>,
}

impl Requests {
    fn knows(&self, &Attempt { at, turn, first, .. }: &Attempt<'_>, message: Message<'_>) -> bool {
        source::is_known(&self.sources, at.slot, message, turn) || floor::covers(&self.sources, first, message)
    }

    pub(super) fn is_new(&self, attempt: &Attempt<'_>) -> bool {
        let &Attempt { at, id, .. } = attempt;
        match Message::of(id) {
            Some(message) => !self.knows(attempt, message),
            None => matches!(request::verdict(&self.answered, at.slot, at.time, id), Verdict::New),
        }
    }

    /// Returns whether the write is to be executed and then [recorded](Self::record). Otherwise answers it.
    pub(super) fn admit(&mut self, attempt: &Attempt<'_>, answer: &mut AnswerSink<'_>) -> bool {
        // Later entries depend on what the leader has evaluated, so that is never refused.
        if evaluation::is_effects(&attempt.write) || self.admits(attempt, answer) {
            return true;
        } else if Message::of(attempt.id).is_none() && self.is_new(attempt) {
            // The table is full. A replica that installs a snapshot may hold shorter answers, and so have room for this one.
            request::resend(&mut self.answered, attempt.at.slot, attempt.id);
        }
        false
    }

    /// Whether a position can be recorded in a slot without changing what [`Requests::admits`] says.
    pub(super) fn has_room_for_position(&self, slot: Slot) -> bool {
        self.answered.has_room(slot, 2 * order::RECORD_BYTES)
    }

    /// Whether a claim has a greater number than the receipt of its lane.
    pub(super) fn replaces_receipt(&self, &Attempt { at, id, .. }: &Attempt<'_>) -> bool {
        matches!(request::verdict(&self.answered, at.slot, at.time, id), Verdict::Known(receipt) if receipt.precedes(id))
    }

    /// As [`Requests::admit`], without any effect.
    pub(super) fn admits(&self, attempt: &Attempt<'_>, answer: &mut AnswerSink<'_>) -> bool {
        let &Attempt { at, id, write, .. } = attempt;
        match Message::of(id) {
            Some(message) if self.knows(attempt, message) => {
                source::repeat(&self.sources, at.slot, message, &write, answer)
            }
            Some(_) if self.sources.is_full(at.slot) => request::refuse_full(answer),
            Some(_) => return true,
            None => match request::verdict(&self.answered, at.slot, at.time, id) {
                Verdict::Known(answered) => answered.repeat(id, &write, answer),
                Verdict::Over => request::refuse_over(answer),
                Verdict::NoSession => request::refuse_unknown(answer),
                Verdict::New if self.answered.is_full(at.slot) => request::refuse_full(answer),
                Verdict::New => return true,
            },
        }
        false
    }

    pub(super) fn record(&mut self, &Attempt { at, turn, id, write, .. }: &Attempt<'_>, answer: &[u8]) {
        match Message::of(id) {
            Some(message) if source::is_retryable(message.source.scope, &write, answer) => {
                // A replica that is installing a snapshot may lack the key, and so have used the number up.
                if let Some(sources) = self.sources.existing_mut() {
                    sources.resend(at.slot, &message.source.stored());
                }
            }
            Some(message) => source::record(&mut self.sources, at.slot, (message, &write, answer), turn),
            None => request::keep(&mut self.answered, at, id, &write, answer),
        }
    }

    pub(super) fn apply(&mut self, At { id, slot, time }: At, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        if floor::is_command(command) {
            // An envelope belongs to one slot, which a replica that is installing a snapshot may lack.
            answer.error("ERR this command takes no request id or fencing token");
        } else if command.op == Op::RequestClose {
            request::close(&mut self.answered, slot, (id, time), command.value, answer);
        } else if command.op == Op::RequestForget {
            request::forget(&mut self.answered, slot, command, answer);
        } else {
            // A session: the time says when it ends, and the index tells it from others of the same millisecond.
            // The groups of a split partition count alike, so their leaders add the id of the group.
            let group = if command.number == 0 { String::new() } else { format!(".{}", command.number) };
            answer.bulk(format!("{}-{}{group}", time.0 / 1_000_000, id.index).as_bytes());
        }
    }
}
