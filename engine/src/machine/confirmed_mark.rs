//! The mark that the database last confirmed for a group with read-through keys.
//!
//! The leader unpins keys on the strength of it. It is replicated so that any later leader can tell a database that has lost
//! commits from one that is only behind.

use super::answer::AnswerSink;
use super::command::Command;
use super::descriptor::{Descriptor, Keys, UNKNOWN};
use super::extension::Encoded;
use super::module::{Context, ModuleState};
use super::table::{Divisible, Record, Table, Totals, numbers};
use crate::base::ids::{GroupId, LogIndex, Slot};
use crate::base::time::LogTime;

pub(super) const MODULE: u8 = 47;
const CONFIRM: u8 = 0;
const NAME: &[u8] = b"mark";

const COMMAND: Descriptor = Descriptor {
    is_valid: Some(|command| Mark::decode(command.arguments()).is_some()),
    records: |_, _| {},
    ..Descriptor::internal(Keys::Name)
};

pub(super) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    (command.subcommand() == CONFIRM).then_some(&COMMAND)
}

/// Builds the entry that sets the mark. It belongs to the first slot of the group.
pub(crate) fn confirming(group: GroupId, through: LogIndex) -> Encoded {
    let mut arguments = Vec::new();
    Mark { group, through }.encode(&mut arguments);
    Encoded::new([MODULE, CONFIRM], b"", &arguments, None)
}

/// One record, in the first slot. A successor ignores those that it inherits, which count the entries of other logs.
#[derive(Debug, Default)]
pub(crate) struct ConfirmedMark(Table<Mark>);

impl ConfirmedMark {
    /// Returns 0 if the group has none.
    pub(crate) fn of(&self, group: GroupId, first: Slot) -> LogIndex {
        self.0.get(first, NAME).filter(|mark| mark.group == group).map_or(LogIndex(0), |mark| mark.through)
    }
}

impl ModuleState for ConfirmedMark {
    fn table(&self) -> &dyn Divisible {
        &self.0
    }

    fn table_mut(&mut self) -> &mut dyn Divisible {
        &mut self.0
    }

    fn totals(&self) -> Totals {
        self.0.totals()
    }

    fn apply(&mut self, context: &mut Context<'_>, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        self.0.change(context.at.slot, NAME, |mark| *mark = Mark::decode(command.arguments()));
        answer.ok();
    }

    fn read(&self, _time: LogTime, _command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        answer.error(UNKNOWN);
    }
}

#[derive(Clone, Copy, Debug)]
struct Mark {
    group: GroupId,
    through: LogIndex,
}

impl Record for Mark {
    const KIND: u8 = 47;

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend([self.group.0.into(), self.through.0].into_iter().flat_map(u64::to_le_bytes));
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let ([group, through], []) = numbers::<2>(bytes)? else { return None };
        Some(Self { group: GroupId(group.try_into().ok()?), through: LogIndex(through) })
    }

    fn due(&self) -> Option<LogTime> {
        None
    }
}
