//! Compare-and-set and compare-and-delete on one string.

use super::{Encoded, UNKNOWN, digest_with, only_nested, open};
use crate::base::ids::Slot;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Flags, Module, Op, items, push_item};
use crate::machine::descriptor::{Descriptor, Keys, NamedKeys, Right, Run};
use crate::machine::keys::kv::{Kv, Moment};
use crate::machine::keys::strings::{self, WRONG_TYPE};

const IF_EQUAL: u8 = 0;
const IF_NOT_EQUAL: u8 = 1;

/// What a key must hold for a write to happen. A key that holds a hash is answered with `WRONGTYPE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Condition<'a> {
    /// This value.
    Equal(&'a [u8]),
    /// Any other value, or nothing.
    NotEqual(&'a [u8]),
}

impl<'a> Condition<'a> {
    /// Makes an [`Op::Set`] conditional. If the condition fails it answers nil, or the value with [`Flags::GET`].
    #[must_use]
    pub fn set(self, set: &Command<'_>) -> Encoded {
        self.around(set)
    }

    /// Builds a command that deletes `key` if the condition holds, and answers 1 or 0.
    #[must_use]
    pub fn delete(self, key: &[u8]) -> Encoded {
        let mut keys = Vec::new();
        push_item(&mut keys, key);
        self.around(&Command { value: &keys, ..Command::new(Op::Delete, b"") })
    }

    fn around(self, write: &Command<'_>) -> Encoded {
        match self {
            Self::Equal(value) => Encoded::around((Module::Conditional, IF_EQUAL), value, write),
            Self::NotEqual(value) => Encoded::around((Module::Conditional, IF_NOT_EQUAL), value, write),
        }
    }

    /// Returns the condition of a conditional write.
    #[must_use]
    pub fn of(command: &Command<'a>) -> Option<Self> {
        match open(command, Module::Conditional)? {
            (IF_EQUAL, value) => Some(Self::Equal(value)),
            (IF_NOT_EQUAL, value) => Some(Self::NotEqual(value)),
            _ => None,
        }
    }
}

pub(in crate::machine) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    matches!(command.subcommand(), IF_EQUAL | IF_NOT_EQUAL).then_some(&WRITE)
}

const WRITE: Descriptor = Descriptor {
    right: Right::Both,
    named_keys: NamedKeys::None,
    is_transactional: true,
    request_digest: Some(|envelope| digest_with(envelope, envelope.arguments())),
    ..Descriptor::wrapper("", Keys::Name, is_valid, Run::Write(apply))
};

fn is_valid(envelope: &Command<'_>) -> bool {
    let write = only_nested(envelope);
    write.is_some_and(|write| write.op == Op::Set || (write.op == Op::Delete && items(write.value).count() == 1))
}

fn apply(kv: &mut Kv, (slot, moment): (Slot, Moment), envelope: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let Some(write) = only_nested(envelope) else { return answer.error(UNKNOWN) };
    let item = kv.item(envelope.key);
    match strings::text_of(item).map(|text| text == Some(envelope.arguments())) {
        Err(()) => answer.error(WRONG_TYPE),
        Ok(is_equal) if is_equal == (envelope.subcommand() == IF_EQUAL) => kv.apply_in(slot, moment, &write, answer),
        Ok(_) if write.op == Op::Delete => answer.int(0),
        Ok(_) if write.flags.has(Flags::GET) => strings::get(kv, &write, answer),
        Ok(_) => answer.nil(),
    }
}
