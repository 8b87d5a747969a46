//! The waiting list as a [`Module`].

use super::{PENDING_ID_BYTES_MAX, Pending, PendingQuestion, PendingVerb};
use crate::base::ids::Slot;
use crate::base::slots::slot_of;
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Flags, Op, items};
use crate::machine::keys::kv::KEY_OVERHEAD_BYTES;
use crate::machine::leases::lease::NAME_BYTES_MAX;
use crate::machine::module::{Access, Append, Context, Module, ModuleState};
use crate::machine::table::{Divisible, RECORD_OVERHEAD_BYTES, Record as _, Table, Totals};

pub(in crate::machine) struct WaitingList;

impl Module for WaitingList {
    fn classify(&self, command: &Command<'_>) -> Option<Access> {
        Some(if command.op == Op::Pending {
            if PendingVerb::of(command) == Some(PendingVerb::End) { Access::Internal } else { Access::Write }
        } else if command.op == Op::PendingInfo && command.flags.0 == PendingQuestion::Await as u8 {
            Access::BlockingRead
        } else {
            Access::Read
        })
    }

    fn is_valid(&self, command: &Command<'_>) -> bool {
        command.op != Op::Pending || super::is_valid(command)
    }

    fn growth_max(&self, command: &Command<'_>) -> usize {
        RECORD_OVERHEAD_BYTES + KEY_OVERHEAD_BYTES + command.key.len() + 2 * command.value.len()
    }

    /// A blocked read keeps its key and id in memory.
    fn oversized(&self, command: &Command<'_>) -> Option<(usize, usize)> {
        let lengths = [(command.value.len(), PENDING_ID_BYTES_MAX), (command.key.len(), NAME_BYTES_MAX)];
        lengths.into_iter().find(|(len, max)| command.op == Op::PendingInfo && len > max)
    }

    fn new_state(&self) -> Box<dyn ModuleState> {
        Box::<Table<Pending>>::default()
    }
}

impl ModuleState for Table<Pending> {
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
        if let Some(ended) = super::apply(self, context.at, command, answer) {
            context.wake(command.key, Some(topic(ended)));
        }
    }

    fn read(&self, time: LogTime, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        if command.op == Op::PendingList {
            super::list(self, time, answer);
        } else {
            super::read(self, slot_of(command.key), time, command, answer);
        }
    }

    fn blocks_on(&self, command: &Command<'_>) -> Option<Vec<u8>> {
        super::is_open(self, slot_of(command.key), command).then(|| topic(command.value))
    }

    fn due(&self, time: LogTime, max: usize, append: &mut Append<'_>) {
        for (due, slot, name) in Self::due(self, time).take(max) {
            append(slot, &end(name, due));
        }
    }

    fn overdue(&self, (slot, time): (Slot, LogTime), command: &Command<'_>, append: &mut Append<'_>) {
        if let Some(name) = super::name_in(command)
            && let Some(due) = self.get(slot, &name).and_then(Pending::due)
            && due <= time
        {
            append(slot, &end(&name, due));
        }
    }
}

fn topic(id: &[u8]) -> Vec<u8> {
    [b"w", id].concat()
}

/// Returns the command that expires or forgets the request with this record name.
fn end(name: &[u8], due: LogTime) -> Command<'_> {
    let (key, time) = (items(name).next().unwrap_or_default(), i64::try_from(due.0).unwrap_or(i64::MAX));
    Command { flags: Flags(PendingVerb::End as u8), time, value: name, ..Command::new(Op::Pending, key) }
}
