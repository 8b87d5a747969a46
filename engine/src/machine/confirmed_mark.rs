//! The mark that the database last confirmed for a group with read-through keys.
//!
//! The leader unpins keys on the strength of it. It is replicated so that any later leader can tell a database that has lost
//! commits from one that is only behind. A successor relies on the marks of its sources until it logs its own.

use core::any::Any;

use super::answer::AnswerSink;
use super::command::{Command, Module};
use super::descriptor::{Descriptor, Keys, UNKNOWN};
use super::extension::Encoded;
use super::module::{Context, ModuleState};
use super::table::{AnyTable, Changed, Divisible, Record, Table, Totals, numbers};
use crate::base::ids::{Epoch, GroupId, LogIndex, Slot};
use crate::base::slots::SlotRange;
use crate::base::time::LogTime;

const CONFIRM: u8 = 0;
const NAME: &[u8] = b"mark";

const COMMAND: Descriptor = Descriptor {
    is_valid: Some(|command| ConfirmedMark::decode(command.arguments()).is_some()),
    records: |_, _| {},
    ..Descriptor::internal(Keys::Name)
};

pub(super) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    (command.subcommand() == CONFIRM).then_some(&COMMAND)
}

/// Builds the entry that sets the mark. It belongs to the first slot of the group.
pub(crate) fn confirming(mark: ConfirmedMark) -> Encoded {
    let mut arguments = Vec::new();
    mark.encode(&mut arguments);
    Encoded::new((Module::ConfirmedMark, CONFIRM), b"", &arguments, None)
}

/// One record in the first slot of the group, and one in that of each merged source. A newer mark supersedes those in its slots.
#[derive(Debug, Default)]
pub(crate) struct MarkTable(Table<ConfirmedMark>);

impl MarkTable {
    /// Iterates over the marks that are neither superseded nor 0, in the order of their slots.
    pub(crate) fn iter(&self) -> impl Iterator<Item = ConfirmedMark> {
        let current = self.0.iter().filter(|(slot, _, mark)| self.newest_of(*slot) == Some(**mark));
        current.map(|(_, _, mark)| *mark).filter(|mark| mark.through > LogIndex(0))
    }

    fn newest_of(&self, slot: Slot) -> Option<ConfirmedMark> {
        let covering = self.0.iter().filter(|(at, _, mark)| *at <= slot && mark.slots.contains(slot));
        covering.map(|(_, _, mark)| *mark).max_by_key(|mark| (mark.loss_gen, mark.epoch))
    }
}

impl ModuleState for MarkTable {
    fn table(&self) -> &dyn Divisible {
        &self.0
    }

    fn table_mut(&mut self) -> &mut dyn Divisible {
        &mut self.0
    }

    fn totals(&self) -> Totals {
        self.0.totals()
    }

    /// Repeats the mark of the successor's first slot in that slot, from where it is copied like any record.
    fn inherit(&mut self, source: &mut dyn Any, slots: SlotRange, _delay_ns: u64) -> Result<(), Changed> {
        let source: &mut Self = source.downcast_mut().expect("the same module");
        // Storing digests a record anew, which would hide damage.
        source.0.slots(..).try_for_each(|slot| source.0.take(slot, &mut |_, _, _| {}))?;
        if let Some(newest) = source.newest_of(slots.first) {
            source.0.change(slots.first, NAME, |mark| *mark = Some(newest));
        }
        Ok(())
    }

    fn apply(&mut self, context: &mut Context<'_>, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        self.0.change(context.at.slot, NAME, |mark| *mark = ConfirmedMark::decode(command.arguments()));
        answer.ok();
    }

    fn read(&self, _time: LogTime, _command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        answer.error(UNKNOWN);
    }
}

/// A mark, and the group whose entries it counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConfirmedMark {
    pub(crate) group: GroupId,
    pub(crate) slots: SlotRange,
    pub(crate) epoch: Epoch,
    /// The database voids the mark if this or the sink's settings change.
    pub(crate) loss_gen: u64,
    pub(crate) settings_digest: u64,
    pub(crate) through: LogIndex,
}

impl Record for ConfirmedMark {
    const KIND: u8 = 47;

    fn encode(&self, out: &mut Vec<u8>) {
        let Self { group, slots: SlotRange { first, last }, epoch, loss_gen, settings_digest, through } = *self;
        let fields = [group.0.into(), first.0.into(), last.0.into(), epoch.0, loss_gen, settings_digest, through.0];
        out.extend(fields.into_iter().flat_map(u64::to_le_bytes));
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let ([group, first, last, epoch, loss_gen, settings_digest, through], []) = numbers::<7>(bytes)? else {
            return None;
        };
        let group = GroupId(group.try_into().ok()?);
        let slots = (Slot(first.try_into().ok()?), Slot(last.try_into().ok()?)).try_into().ok()?;
        Some(Self { group, slots, epoch: Epoch(epoch), loss_gen, settings_digest, through: LogIndex(through) })
    }

    fn due(&self) -> Option<LogTime> {
        None
    }
}
