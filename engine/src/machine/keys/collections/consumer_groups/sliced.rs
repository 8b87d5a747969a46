//! The [long writes](super::super::long_write) to many pending entries.

use core::mem::take;

use super::super::long_write::{Resumable, run_handler};
use super::super::{Outcome, Source, Target};
use super::{Args, Delivery, IdleClaim, KIND, Stream, StreamId, edit, named, write_entries};
use crate::machine::answer::AnswerSink;
use crate::machine::legacy::Rules;

const REMOVED_PER_STEP: usize = 4;
const STEPS_PER_CLAIM: usize = 2;

/// Whose pending entries `XGROUP` removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Whose {
    Group,
    Consumer,
}

pub(super) fn plan_removal(source: Source<'_>, whose: Whose, steps_max: usize) -> Option<Box<dyn Resumable>> {
    let (stream, mut args) = (Stream::of(source.get(KIND).ok()?), Args::of(source.command));
    let group = stream.group(args.next()?)?;
    let len = match whose {
        Whose::Group => group.pending_between(stream.records, StreamId::ZERO, StreamId::MAX).len(),
        Whose::Consumer => usize::try_from(group.consumer(stream.records, args.next()?)?.pending_count).ok()?,
    };
    (len > steps_max * REMOVED_PER_STEP).then(|| Box::new(whose) as Box<dyn Resumable>)
}

/// Removes the pending entries, and then runs the command, whose answer does not depend on them.
impl Resumable for Whose {
    fn resume(&mut self, target: &mut Target<'_>, steps: usize, answer: &mut AnswerSink<'_>) -> Outcome<bool> {
        let (command, mut args) = (target.command, Args::of(target.command));
        let (group, consumer) = (named(target, args.value()?)?, args.next().filter(|_| *self == Self::Consumer));
        if target.edit(KIND, |stream| Ok(group.remove_first_pending(stream, consumer, steps * REMOVED_PER_STEP)))? {
            return Ok(false);
        }
        run_handler(target, Args::of(command), answer).map(|()| true)
    }
}

pub(super) fn plan_claim(source: Source<'_>, steps_max: usize) -> Option<Box<dyn Resumable>> {
    let claim = IdleClaim::parse(Args::of(source.command)).ok()?;
    // A limit on the size applies to all entries together.
    let is_long = claim.count * STEPS_PER_CLAIM > steps_max
        && source.len() > steps_max
        && Rules::of(source.command).is_unlimited();
    is_long.then(|| Box::new(Claiming { claim, ..Claiming::default() }) as Box<dyn Resumable>)
}

/// An `XAUTOCLAIM`, which claims and then encodes its entries.
#[derive(Debug, Default)]
struct Claiming {
    claim: IdleClaim,
    /// Those of its [`Delivery`].
    ids: Vec<StreamId>,
    bytes: usize,
    is_complete: bool,
    encoded_len: usize,
    encoded: Vec<u8>,
}

impl Resumable for Claiming {
    fn resume(&mut self, target: &mut Target<'_>, steps: usize, answer: &mut AnswerSink<'_>) -> Outcome<bool> {
        if !self.is_complete {
            let mut args = Args::of(target.command);
            let mut delivery =
                Delivery { ids: take(&mut self.ids), bytes: self.bytes, ..Delivery::new(target, &mut args)? };
            edit(target, |stream| {
                self.is_complete = self.claim.advance(stream, &mut delivery, steps.div_ceil(STEPS_PER_CLAIM));
                if self.is_complete {
                    delivery.record_activity(stream);
                }
                Ok(())
            })?;
            (self.ids, self.bytes) = (delivery.ids, delivery.bytes);
            return Ok(false);
        }
        let ids = &self.ids[self.encoded_len..self.ids.len().min(self.encoded_len + steps)];
        let stream = Stream::of(target.get(KIND)?);
        write_entries(stream, ids, self.claim.are_ids_enough, &mut AnswerSink::into(&mut self.encoded));
        self.encoded_len += ids.len();
        if self.encoded_len < self.ids.len() {
            return Ok(false);
        }
        self.claim.answer(answer, |answer| {
            answer.array(self.ids.len());
            answer.whole(&self.encoded);
        });
        Ok(true)
    }
}
