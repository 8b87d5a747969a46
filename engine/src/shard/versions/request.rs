//! What clients ask, and its encoding as a command.

use serde::{Deserialize, Serialize};

use super::Rule;
use crate::base::slots::SlotRange;
use crate::machine::command::Command;
use crate::machine::extension::Encoded;
use crate::machine::versions::Kind;
use crate::machine::versions::codec::{self, Bytes};

/// The `time` of a write that asks for [`Acknowledge::SecondCopy`], and whose arguments ask for one copy. The previous release
/// ignores that field, so clients and forwarding nodes need not know which release serves the write.
const WANTS_SECOND_COPY: i64 = 1;

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Acknowledge {
    /// When this many nodes hold it. It is lost only if all of them stop before it is logged.
    Copies(u8),
    /// When it is committed to the log, like an ordinary write.
    Commit,
    /// When two nodes hold it, or one if that node is paused or reaches no other replica.
    #[default]
    SecondCopy,
}

/// Builds the commands that [`Versions::submit`](super::Versions::submit) takes.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Request;

impl Request {
    /// Returns the RESP name of a request; `None` for any other command.
    #[must_use]
    pub fn name_of(command: &Command<'_>) -> Option<&'static str> {
        Verb::of(command).map(|_| command.descriptor().name)
    }

    /// Reads a key. Answers a map of `value`, `siblings`, `vector`, `conflicts` and `context`.
    #[must_use]
    pub fn get(key: &[u8]) -> Encoded {
        Kind::Read.encode(key, &Verb::Get)
    }

    /// Writes a value in place of those that `context` was read with. Answers the vector.
    #[must_use]
    pub fn put(key: &[u8], value: &[u8], context: Option<&[u8]>, acknowledge: Acknowledge) -> Encoded {
        Self::write(key, Edit::Put(value.into()), context, acknowledge)
    }

    /// Deletes a counter, or the values that `context` was read with. Answers OK.
    #[must_use]
    pub fn delete(key: &[u8], context: Option<&[u8]>, acknowledge: Acknowledge) -> Encoded {
        Self::write(key, Edit::Delete, context, acknowledge)
    }

    /// Adds to a counter. Answers the vector.
    #[must_use]
    pub fn delta(key: &[u8], amount: i64, acknowledge: Acknowledge) -> Encoded {
        Self::write(key, Edit::Delta(amount), None, acknowledge)
    }

    /// Reads the rule of a key. Answers its text.
    #[must_use]
    pub fn rule(key: &[u8]) -> Encoded {
        Kind::Read.encode(key, &Verb::Rule)
    }

    /// Sets the rule of a key, which needs a quorum. Answers OK.
    #[must_use]
    pub fn set_rule(key: &[u8], rule: Rule) -> Encoded {
        Kind::Write.encode(key, &Verb::SetRule(rule))
    }

    /// Lists up to `count` keys that have several siblings, in the group with these slots.
    #[must_use]
    pub fn conflicts(group: SlotRange, count: u32) -> Encoded {
        Kind::Read.encode(codec::key_in(group.first), &Verb::Conflicts(count))
    }

    /// Waits until the writes that the replica holds are logged and it has applied all that is committed. Answers OK.
    #[must_use]
    pub fn sync(group: SlotRange) -> Encoded {
        Kind::Read.encode(codec::key_in(group.first), &Verb::Sync)
    }

    /// Makes the replica keep its pending writes to itself. Answers OK.
    #[must_use]
    pub fn pause(group: SlotRange) -> Encoded {
        Kind::Write.encode(codec::key_in(group.first), &Verb::SetPaused(true))
    }

    /// Ends a pause. Answers OK.
    #[must_use]
    pub fn resume(group: SlotRange) -> Encoded {
        Kind::Write.encode(codec::key_in(group.first), &Verb::SetPaused(false))
    }

    fn write(key: &[u8], edit: Edit, context: Option<&[u8]>, acknowledge: Acknowledge) -> Encoded {
        let (stated, time) = match acknowledge {
            Acknowledge::SecondCopy => (Acknowledge::Copies(1), WANTS_SECOND_COPY),
            Acknowledge::Copies(_) | Acknowledge::Commit => (acknowledge, 0),
        };
        Kind::Write.encode(key, &Verb::Write(edit, context.map(Bytes::from), stated)).with_time(time)
    }
}

/// The arguments of a request. The order of variants is part of the wire format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Verb {
    Get,
    /// With the client's context, if it gave one.
    Write(Edit, Option<Bytes>, Acknowledge),
    Rule,
    SetRule(Rule),
    Conflicts(u32),
    Sync,
    SetPaused(bool),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Edit {
    Put(Bytes),
    Delete,
    Delta(i64),
}

impl Verb {
    /// Decodes a request. A write that claims to be a read is refused, because hosts retry reads.
    pub(super) fn of(command: &Command<'_>) -> Option<Self> {
        let (kind, arguments) = Kind::of(command)?;
        let mut verb: Self = codec::decode(arguments)?;
        if let Self::Write(_, _, acknowledge) = &mut verb
            && *acknowledge == Acknowledge::Copies(1)
            && command.time == WANTS_SECOND_COPY
        {
            *acknowledge = Acknowledge::SecondCopy;
        }
        let expected = match verb {
            Self::Get | Self::Rule | Self::Conflicts(_) | Self::Sync => Kind::Read,
            Self::Write(..) | Self::SetRule(_) | Self::SetPaused(_) => Kind::Write,
        };
        (kind == expected).then_some(verb)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::Slot;

    #[test]
    fn each_request_has_the_descriptor_of_its_command() {
        let (group, level) = (SlotRange { first: Slot(0), last: Slot(0) }, Acknowledge::Commit);
        for (request, name) in [
            (Request::get(b"k"), "vv.get"),
            (Request::put(b"k", b"v", None, level), "vv.put"),
            (Request::delete(b"k", None, level), "vv.del"),
            (Request::delta(b"k", 1, level), "vv.delta"),
            (Request::rule(b"k"), "vv.policy"),
            (Request::set_rule(b"k", Rule::Siblings), "vv.policy"),
            (Request::conflicts(group, 1), "vv|conflicts"),
            (Request::sync(group), "vv|sync"),
            (Request::pause(group), "vv|sync"),
        ] {
            assert_eq!(Request::name_of(&request.command()), Some(name));
        }
    }

    #[test]
    fn the_default_differs_from_one_copy_only_in_a_field_that_the_previous_release_ignores() {
        let builders: [fn(Acknowledge) -> Encoded; 3] = [
            |acknowledge| Request::put(b"k", b"v", None, acknowledge),
            |acknowledge| Request::delete(b"k", None, acknowledge),
            |acknowledge| Request::delta(b"k", 1, acknowledge),
        ];
        for build in builders {
            let (default, one) = (build(Acknowledge::default()), build(Acknowledge::Copies(1)));
            assert!(matches!(Verb::of(&default.command()), Some(Verb::Write(_, _, Acknowledge::SecondCopy))));
            assert!(matches!(Verb::of(&one.command()), Some(Verb::Write(_, _, Acknowledge::Copies(1)))));
            assert!(default.command().validate().is_ok());
            assert_eq!(default.with_time(0).as_bytes(), one.as_bytes());
        }
    }
}
