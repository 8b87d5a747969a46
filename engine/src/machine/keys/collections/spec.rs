//! One row of a family's table. Its descriptor follows from how the row is built.

use super::args::Args;
use super::long_write::{Listed, Plan};
use super::waiting::Blocking;
use super::{ARGUMENTS_MAX, ELEMENTS_MAX, Outcome, Source, Steps, Target, apply, read, spec_of};
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, count_items};
use crate::machine::descriptor::{Access, Descriptor, Emit, INTERNAL, Keys, Layout, NamedKeys, Right, Run};
use crate::machine::keys::kv::{KEY_OVERHEAD_BYTES, RECORD_BYTES};

#[derive(Clone, Copy)]
pub(super) struct Spec {
    pub(super) name: &'static str,
    pub(super) descriptor: Descriptor,
    pub(super) handler: Handler,
    pub(super) grows: bool,
    pub(super) pops: bool,
    pub(super) takes_reply_limit: bool,
    pub(super) identifies: bool,
    pub(super) keeps_watches: bool,
    pub(super) is_random: bool,
    pub(super) blocking: Option<Blocking>,
    /// In nanoseconds.
    pub(super) cost: Option<fn(Source<'_>) -> usize>,
    pub(super) plan: Option<Plan>,
    /// Set instead if it is long only by its arguments.
    pub(super) parts: Option<Listed>,
    event: &'static str,
    /// The names of its arguments in change streams. If there are more arguments, each group of them is an event.
    operands: &'static [&'static str],
}

#[derive(Clone, Copy)]
pub(super) enum Handler {
    Read(ReadHandler),
    Write(WriteHandler),
    Evaluated(EvaluatedHandler),
}

type ReadHandler = fn(Source<'_>, Args<'_>, &mut AnswerSink<'_>) -> Outcome;
type WriteHandler = fn(&mut Target<'_>, Args<'_>, &mut AnswerSink<'_>) -> Outcome;
type EvaluatedHandler = fn(&mut dyn Steps, &Command<'_>, &mut AnswerSink<'_>) -> Outcome;

/// The time to look at one record.
pub(super) const SCAN_NS: usize = 10;

impl Spec {
    const fn new(descriptor: Descriptor, handler: Handler) -> Self {
        let name = descriptor.name;
        let descriptor =
            Descriptor { group_len: 0, has_listed_arguments: true, is_valid: Some(is_valid), ..descriptor };
        Self {
            name,
            descriptor,
            handler,
            grows: false,
            pops: false,
            takes_reply_limit: false,
            identifies: false,
            keeps_watches: false,
            is_random: false,
            blocking: None,
            cost: None,
            plan: None,
            parts: None,
            event: name,
            operands: &[],
        }
    }

    pub(super) const fn read(name: &'static str, handler: ReadHandler) -> Self {
        Self::new(
            Descriptor { run: Some(Run::Read(read)), ..Descriptor::read(name, Keys::One) },
            Handler::Read(handler),
        )
    }

    /// A write that adds nothing.
    pub(super) const fn write(name: &'static str, handler: WriteHandler) -> Self {
        let descriptor = Descriptor {
            run: Some(Run::Write(apply)),
            event: Some(|write| spec_of(write).map_or("", |spec| spec.event)),
            records: emit_operands,
            ..Descriptor::write(name, Keys::One, |_| 0)
        };
        Self::new(descriptor, Handler::Write(handler))
    }

    /// `rights` are those for the first key and for the others.
    pub(super) const fn evaluated(name: &'static str, rights: [Right; 2], handler: EvaluatedHandler) -> Self {
        let descriptor =
            Descriptor { right: rights[0], later_right: Some(rights[1]), ..Descriptor::evaluated(name, Keys::One) };
        Self::new(descriptor, Handler::Evaluated(handler))
    }

    pub(super) const fn keys(mut self, layout: Layout) -> Self {
        self.descriptor.keys = Keys::Listed(layout);
        self
    }

    pub(super) const fn names_keys(mut self, place: NamedKeys) -> Self {
        self.descriptor.named_keys = place;
        self
    }

    pub(super) const fn grows(mut self, growth: fn(&Command<'_>) -> usize) -> Self {
        self.descriptor.growth = growth;
        self.grows = true;
        self
    }

    /// Its reply shows something of the value.
    pub(super) const fn reveals(mut self) -> Self {
        self.descriptor.right = Right::Both;
        self
    }

    pub(super) const fn pops(mut self) -> Self {
        self.pops = true;
        self.reveals()
    }

    /// Marks a command whose effect depends on the [limit](super::room) of its reply.
    pub(super) const fn limits_reply(self) -> Self {
        Self { takes_reply_limit: true, ..self }
    }

    /// Marks a command that may give a stream its identity.
    pub(super) const fn identifies(self) -> Self {
        Self { identifies: true, ..self }
    }

    /// Marks a write that `WATCH` ignores.
    pub(super) const fn keeps_watches(self) -> Self {
        Self { keeps_watches: true, ..self }
    }

    pub(super) const fn random(self) -> Self {
        Self { is_random: true, ..self }
    }

    pub(super) const fn timed(mut self) -> Self {
        self.descriptor.needs_wall_clock = true;
        self
    }

    pub(super) const fn blocks(self, blocking: Blocking) -> Self {
        Self { blocking: Some(blocking), ..self }
    }

    pub(super) const fn costs(self, cost: fn(Source<'_>) -> usize) -> Self {
        Self { cost: Some(cost), ..self }
    }

    /// Marks a write that can be applied in slices.
    pub(super) const fn sliced(self, plan: Plan) -> Self {
        Self { plan: Some(plan), ..self }
    }

    /// Lets it be applied a few arguments at a time.
    pub(super) const fn in_parts(self, listed: Listed) -> Self {
        Self { parts: Some(listed), ..self }
    }

    /// It may look at every record of its key.
    pub(super) const fn linear(self) -> Self {
        self.costs(|source| source.len() * SCAN_NS)
    }

    pub(super) const fn event(self, event: &'static str) -> Self {
        Self { event, ..self }
    }

    pub(super) const fn operands(self, operands: &'static [&'static str]) -> Self {
        Self { operands, ..self }
    }

    pub(super) const fn records(mut self, records: for<'a> fn(&Command<'a>, &mut Emit<'a, '_>)) -> Self {
        self.descriptor.records = records;
        self
    }

    /// Marks a command that has [earlier rules](crate::machine::legacy).
    pub(super) const fn revised(mut self) -> Self {
        self.descriptor.has_revision = true;
        self
    }

    /// No client sends it. A write is a step of an evaluated command.
    pub(super) const fn internal(mut self) -> Self {
        if matches!(self.descriptor.access, Access::Write) {
            self.descriptor.access = Access::Internal;
        }
        (self.descriptor.name, self.descriptor.is_transactional) = (INTERNAL, false);
        self
    }

    pub(super) fn arguments_max(&self) -> usize {
        if self.descriptor.keys == Keys::One { ARGUMENTS_MAX } else { ELEMENTS_MAX }
    }

    pub(super) fn is_public(&self) -> bool {
        self.descriptor.is_transactional
    }
}

fn is_valid(command: &Command<'_>) -> bool {
    let fits = |count| count <= ELEMENTS_MAX || spec_of(command).is_some_and(|spec| count <= spec.arguments_max());
    count_items(command.arguments()).is_some_and(fits)
}

fn emit_operands<'a>(command: &Command<'a>, emit: &mut Emit<'a, '_>) {
    let (names, mut args) = (spec_of(command).map_or(&[][..], |spec| spec.operands), Args::of(command));
    loop {
        emit(Some(command.key), names.iter().zip(&mut args).map(|(name, arg)| (*name, arg.into())).collect());
        if names.is_empty() || args.is_empty() {
            return;
        }
    }
}

/// Bounds the growth of a command that adds a record for each argument, with up to `name_bytes` more.
pub(super) fn elements_bytes(command: &Command<'_>, name_bytes: usize) -> usize {
    const LENGTHS_BYTES: usize = 10;
    let element_bytes = |arg: &[u8]| arg.len() + name_bytes + LENGTHS_BYTES + RECORD_BYTES;
    KEY_OVERHEAD_BYTES + command.key.len() + Args::of(command).map(element_bytes).sum::<usize>()
}
