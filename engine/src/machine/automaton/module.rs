//! The descriptors of the state machine commands, and their module.

use super::{Automaton, Chart, MachineVerb, Moved, Occurrence, RULES_MAX, STEP_BYTES_MAX};
use crate::base::slots::slot_of;
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Flags, Opcode};
use crate::machine::descriptor::{Descriptor, Fencing, Keys, Right};
use crate::machine::growth::record_bytes;
use crate::machine::module::{Context, ModuleState, find_state};
use crate::machine::table::{Divisible, Table, Totals};

pub(in crate::machine) type Automata = Table<Automaton>;

pub(in crate::machine) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    if let Opcode::Extension(_, subcommand) = command.opcode() {
        return (subcommand == 0).then_some(&APPLY_USING);
    }
    match (command.op.is_write(), command.flags.0) {
        (true, verb) => WRITES.get(usize::from(verb)),
        (false, 0) => Some(&const { Descriptor::read("sm.state", Keys::Name) }),
        (false, _) => Some(&const { Descriptor::read("sm.history", Keys::Name) }),
    }
}

/// By [`MachineVerb`], followed by the [stamped](super::stamped) `Apply`.
const WRITES: &[Descriptor] = &[
    Descriptor {
        name: "sm.define",
        is_valid: Some(|define| Chart::read(define.value).is_some_and(|chart| chart.fault().is_none())),
        ..APPLY
    },
    APPLY,
    Descriptor { name: "sm.delete", is_valid: Some(|delete| delete.value.is_empty()), growth: |_| 0, ..APPLY },
    Descriptor {
        // A retry may be stamped although the first attempt, before an upgrade, was not.
        request_digest: Some(|apply| Command { flags: Flags(MachineVerb::Apply as u8), ..*apply }.request_digest()),
        ..APPLY
    },
];

const APPLY: Descriptor = Descriptor {
    right: Right::Both,
    fencing: Fencing::Required,
    is_valid: Some(|apply| Occurrence::read(apply.value).is_some()),
    records: |apply, emit| emit(Some(apply.key), Occurrence::of(apply).map_or(Vec::new(), |event| event.details())),
    ..Descriptor::write("sm.apply", Keys::Name, |apply| record_bytes(apply) + STEP_BYTES_MAX)
};

const APPLY_USING: Descriptor = Descriptor {
    is_valid: Some(|apply| Occurrence::of(apply).is_some() && apply.nested().next().is_none()),
    growth: |apply| record_bytes(apply) + 2 * STEP_BYTES_MAX + 4 * RULES_MAX,
    ..APPLY
};

impl ModuleState for Automata {
    fn table(&self) -> &dyn Divisible {
        self
    }

    fn table_mut(&mut self) -> &mut dyn Divisible {
        self
    }

    fn totals(&self) -> Totals {
        Self::totals(self)
    }

    fn apply(&mut self, context: &mut Context<'_>, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        if let Some(Moved { message, effect }) =
            super::apply((self, find_state(context.earlier)), context.at, command, answer)
        {
            context.publish([b"sm:", command.key].concat(), message);
            context.record(effect);
        }
    }

    fn read(&self, _time: LogTime, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        super::read(self, slot_of(command.key), command, answer);
    }
}
