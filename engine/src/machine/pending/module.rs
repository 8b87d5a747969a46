//! The descriptors of the waiting list, and its module.

use super::user::is_marked;
use super::{PENDING_ID_BYTES_MAX, Pending, PendingQuestion, PendingVerb, sender_of};
use crate::base::ids::Slot;
use crate::base::slots::slot_of;
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Flags, Op, items};
use crate::machine::descriptor::{Access, Descriptor, INTERNAL, Keys, Right};
use crate::machine::growth::record_bytes;
use crate::machine::leases::lease::NAME_BYTES_MAX;
use crate::machine::module::{Append, Context, ModuleState};
use crate::machine::table::{Divisible, Record as _, Table, Totals};

pub(in crate::machine) type WaitingList = Table<Pending>;

pub(in crate::machine) const OPS: &[Op] = &[Op::Pending, Op::PendingInfo, Op::PendingList];

#[expect(clippy::wildcard_enum_match_arm, reason = "the others belong to other families")]
pub(in crate::machine) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    let asks = |question: PendingQuestion| command.flags.0 == question as u8;
    Some(match command.op {
        Op::PendingList => &const { Descriptor::read("waitlist|list", Keys::All) },
        Op::PendingInfo if asks(PendingQuestion::Why) => &Descriptor { name: "waitlist.why", ..GET },
        Op::PendingInfo if asks(PendingQuestion::Await) => &Descriptor { name: "waitlist.await", blocks: true, ..GET },
        Op::PendingInfo => &GET,
        _ => match PendingVerb::of(command)? {
            PendingVerb::Submit if sender_of(command).is_some() => &SUBMIT_AS_USER,
            PendingVerb::Submit => &SUBMIT,
            PendingVerb::Confirm if is_marked(command) => &Descriptor { needs_upgrade: true, ..CONFIRM },
            PendingVerb::Confirm => &CONFIRM,
            PendingVerb::Cancel if sender_of(command).is_some() => {
                &Descriptor { name: "waitlist.cancel", growth: |_| 0, ..SUBMIT_AS_USER }
            }
            PendingVerb::Cancel => &Descriptor { name: "waitlist.cancel", growth: |_| 0, ..SUBMIT },
            PendingVerb::End => &Descriptor { name: INTERNAL, access: Access::Internal, ..SUBMIT },
        },
    })
}

const SUBMIT: Descriptor = Descriptor {
    right: Right::Both,
    is_valid: Some(super::is_valid),
    records: |command, emit| emit(Some(command.key), super::details_of(command)),
    ..Descriptor::write("waitlist.submit", Keys::Name, record_bytes)
};

const SUBMIT_AS_USER: Descriptor = Descriptor {
    needs_upgrade: true,
    // Another attempt may lack its sender, because nodes learn of a feature version at different times.
    request_digest: Some(|write| Command { number: 0, ..*write }.request_digest()),
    ..SUBMIT
};

const CONFIRM: Descriptor = Descriptor { name: "waitlist.confirm", ..SUBMIT };

const GET: Descriptor = Descriptor {
    // A blocked read keeps its key and id in memory.
    oversized: |get| {
        [(get.value.len(), PENDING_ID_BYTES_MAX), (get.key.len(), NAME_BYTES_MAX)]
            .into_iter()
            .find(|(len, max)| len > max)
    },
    ..Descriptor::read("waitlist.get", Keys::Name)
};

impl ModuleState for WaitingList {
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
        let Some(id) = super::apply(self, context.at, command, answer) else { return };
        let pending = self.get(context.at.slot, &super::name_of(command.key, id)).expect("it was just changed");
        context.record(pending.effect());
        if pending.ended.is_some() {
            context.wake(command.key, Some(topic(id)));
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
