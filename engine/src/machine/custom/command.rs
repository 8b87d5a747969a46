//! The commands on instances, and their encoding in [envelopes](crate::machine::extension).
//!
//! The arguments of a call, query or upgrade are the machine's name as an item, and then the input. The leader puts the
//! version into the envelope's `time`, and marks a call there with [`FIRES_ALL`].

use core::ops::Range;
use core::time::Duration;

use super::catalog::is_valid_name;
use super::emitter::{self, EMIT};
use super::journal::{self, Switch};
use super::load::SnapshotPart;
use super::poll::Motion;
use super::user;
use crate::base::ids::{EntryId, LogIndex};
use crate::machine::application::{ApplicationId, Contents, Lifetime};
use crate::machine::carried::Carried;
use crate::machine::command::{Command, ENVELOPE, HEAD_BYTES, Module, Op, Opcode, TIME_AT, push_item};
use crate::machine::descriptor::{Descriptor, Fencing, Keys, RecordChange, Right};
use crate::machine::extension::{Encoded, open};
use crate::machine::keys::precopy::{push_item_with, split_item};
use crate::machine::legacy::{FIRES_ALL, POLLS, Rules, SHORT};
use crate::machine::request::REQUEST_ID_BYTES_MAX;
use crate::machine::table::numbers;

const CALL: u8 = 0;
const QUERY: u8 = 1;
const INFO: u8 = Maintenance::Info as u8;
const DUMP: u8 = Maintenance::Dump as u8;
const DELETE: u8 = Maintenance::Delete as u8;
const FREEZE: u8 = Maintenance::Freeze as u8;
const RESUME: u8 = Maintenance::Resume as u8;
const UPGRADE: u8 = 7;
const WAKE: u8 = 8;
const SEAL: u8 = 9;
const VERIFY: u8 = 10;
pub(super) const POLL: u8 = 16;
pub(super) const LOAD: u8 = 17;
const QUERY_WITH_POSITIONS: u8 = 23;

/// The most timers that a [`SHORT`] wake entry fires.
pub(super) const SHORT_WAKE_TIMERS: usize = 256;
pub(super) const TIMERS_PER_ENTRY: usize = 1024;
/// The machine does not run. The call gets the reply that is stored for its id, or else `WRONGTYPE` for its stream.
pub(crate) const BLOCKED: i64 = 1 << 33;

/// An input or a query for the instance under a key. Its answer is the machine's reply, as a byte string.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    subcommand: u8,
    key: &'a [u8],
    machine: &'a [u8],
    input: &'a [u8],
    fence: Option<EntryId>,
    id: Option<(&'a [u8], Duration)>,
}

/// A request id is empty or too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a request id must have 1 to {REQUEST_ID_BYTES_MAX} bytes")]
#[non_exhaustive]
pub struct InvalidId;

impl<'a> Call<'a> {
    /// Describes an input for [`Machine::apply`](super::Machine::apply).
    #[must_use]
    pub fn new(key: &'a [u8], machine: &'a str, input: &'a [u8]) -> Self {
        Self { subcommand: CALL, key, machine: machine.as_bytes(), input, fence: None, id: None }
    }

    /// Describes an input for [`Machine::query`](super::Machine::query). The answer is nil if the key has no instance.
    #[must_use]
    pub fn query(key: &'a [u8], machine: &'a str, input: &'a [u8]) -> Self {
        Self { subcommand: QUERY, ..Self::new(key, machine, input) }
    }

    /// Has a query also return the position of each output stream at its answer. An input ignores it.
    ///
    /// The answer is an array of the reply and the positions. Each of those is an array of a stream's key, and the id of the last
    /// event that the reply reflects.
    #[must_use]
    pub fn with_positions(self) -> Self {
        if self.is_write() { self } else { Self { subcommand: QUERY_WITH_POSITIONS, ..self } }
    }

    /// Presents the fencing token of the key's lease. A query ignores it.
    #[must_use]
    pub fn with_fence(self, token: EntryId) -> Self {
        Self { fence: Some(token), ..self }
    }

    /// Makes retries within `retention` get the first reply, as `REQUEST.RUN` with this id does. A query ignores it.
    ///
    /// # Errors
    /// See [`InvalidId`].
    pub fn with_id(self, id: &'a [u8], retention: Duration) -> Result<Self, InvalidId> {
        ApplicationId::is_valid(id).then_some(Self { id: Some((id, retention)), ..self }).ok_or(InvalidId)
    }

    /// Returns the command to submit. It borrows `buffer`, and allocates nothing if that is large enough.
    #[must_use]
    pub fn command<'b>(&self, buffer: &'b mut Vec<u8>) -> Command<'b> {
        let Self { subcommand, key, machine, input, fence, id } = *self;
        buffer.clear();
        if let Some((id, retention)) = id {
            let contents = [b"machine.call", key, machine, input].into_iter().fold(Contents::default(), Contents::with);
            ApplicationId::encode_into(key, id, contents, Lifetime::For(retention), buffer);
        }
        let id_len = buffer.len();
        buffer.reserve(HEAD_BYTES + key.len() + 2 * size_of::<u32>() + machine.len() + input.len());
        buffer.extend_from_slice(&[0; HEAD_BYTES]);
        buffer.extend_from_slice(key);
        push_item_with(buffer, |arguments| self.push_arguments(arguments));
        let op = if self.is_write() { Op::Machine } else { Op::MachineInfo };
        let (number, value) = (Module::Instances.number(subcommand), &buffer[id_len + HEAD_BYTES + key.len()..]);
        let head = Command { op, flags: ENVELOPE, number, time: 0, key, value }.head();
        buffer[id_len..][..HEAD_BYTES].copy_from_slice(&head);
        let (request, encoded) = buffer.split_at(id_len);
        let carried = Carried { fence, request: id.and(Some(request)) };
        if op.is_write() && !carried.is_empty() {
            return carried.around(encoded);
        }
        Command::decode(encoded).expect("encoded just now")
    }

    /// Returns the command without its token and id, in a buffer of its own.
    #[doc(hidden)]
    #[must_use]
    pub fn encode(&self) -> Encoded {
        let mut arguments = Vec::new();
        self.push_arguments(&mut arguments);
        Encoded::new((Module::Instances, self.subcommand), self.key, &arguments, None)
    }

    /// Whether it is an input, as opposed to a query.
    #[must_use]
    pub fn is_write(&self) -> bool {
        !matches!(self.subcommand, QUERY | QUERY_WITH_POSITIONS)
    }

    /// Whether `name` can be that of a machine.
    #[must_use]
    pub fn is_valid_name(name: &str) -> bool {
        is_valid_name(name.as_bytes())
    }

    /// Returns the machine and the input of a call or query.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn arguments_of(command: &Command<'a>) -> Option<(&'a [u8], &'a [u8])> {
        let (CALL | QUERY | QUERY_WITH_POSITIONS, arguments) = open(command, Module::Instances)? else { return None };
        user::split(arguments).map(|(machine, _, input)| (machine, input))
    }

    fn push_arguments(&self, out: &mut Vec<u8>) {
        push_item(out, self.machine);
        out.extend_from_slice(self.input);
    }
}

/// An operator's command on one instance. The numbers are part of the log format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Maintenance {
    /// Describes it.
    Info = 2,
    /// Returns its snapshot, even while it is frozen.
    Dump = 3,
    /// Removes it, with its timers.
    Delete = 4,
    /// Refuses its inputs and queries, and holds its timers.
    Freeze = 5,
    /// Continues it from the state in which it was frozen.
    Resume = 6,
}

impl Maintenance {
    /// Builds the command for the instance under `key`.
    #[must_use]
    pub fn encode(self, key: &[u8]) -> Encoded {
        Encoded::new((Module::Instances, self as u8), key, b"", None)
    }

    /// Returns what a command does, if it is one of these.
    #[doc(hidden)]
    #[must_use]
    pub fn of(command: &Command<'_>) -> Option<Self> {
        let request = Request::of(command)?;
        let is_fault = matches!(request, Request::Fault { .. });
        if let Request::Maintain(what) = request { Some(what) } else { is_fault.then_some(Self::Freeze) }
    }
}

/// A decoded command.
#[derive(Clone, Copy, Debug)]
pub(super) enum Request<'a> {
    Call(Versioned<'a>),
    Query {
        machine: &'a [u8],
        input: &'a [u8],
    },
    Maintain(Maintenance),
    /// A replica's request to freeze the instance, unless it has been resumed or created again since that entry.
    Fault {
        generation: LogIndex,
        reason: &'a [u8],
    },
    /// Raises the version of an idle instance.
    Upgrade(Versioned<'a>),
    /// Fires up to so many due timers.
    Wake(usize),
    /// The first entry of an audit.
    Seal,
    /// The second, with the index of the first and the leader's digest there.
    Verify {
        sealed: LogIndex,
        digest: u64,
    },
    /// The same, marked with [`POLLS`].
    Compare(LogIndex, u64),
    Poll(LogIndex, Motion<'a>),
    Load(SnapshotPart<'a>),
    Journal(Switch<'a>),
    DumpForReplay,
    /// With its cursor.
    DumpPart(u64),
}

impl<'a> Request<'a> {
    pub(super) fn of(command: &Command<'a>) -> Option<Self> {
        let (subcommand, arguments) = open(command, Module::Instances)?;
        let rules = Rules::of(command);
        let named = || split_item(arguments).filter(|(machine, _)| is_valid_name(machine));
        let versioned = |is_call: bool| {
            let mark = if is_call { command.time & (FIRES_ALL | BLOCKED) } else { 0 };
            let version = u32::try_from(command.time & !mark).ok()?;
            let (machine, user, input) =
                user::split_valid(arguments).filter(|(_, user, _)| is_call || user.is_none())?;
            Some(Versioned {
                machine,
                user,
                version,
                fires_all: rules.fires_all_timers(),
                input: is_call.then_some(input),
            })
        };
        Some(match (subcommand, arguments) {
            (CALL, _) => Self::Call(versioned(true)?),
            (UPGRADE, _) => Self::Upgrade(versioned(false)?),
            (QUERY | QUERY_WITH_POSITIONS, _) => named().map(|(machine, input)| Self::Query { machine, input })?,
            (INFO, []) => Self::Maintain(Maintenance::Info),
            (DUMP, []) => Self::Maintain(Maintenance::Dump),
            (DELETE, []) => Self::Maintain(Maintenance::Delete),
            (FREEZE, []) => Self::Maintain(Maintenance::Freeze),
            (RESUME, []) => Self::Maintain(Maintenance::Resume),
            (FREEZE, _) => {
                numbers(arguments).map(|([index], reason)| Self::Fault { generation: LogIndex(index), reason })?
            }
            (WAKE, _) => Self::Wake(if rules.is_short_wake() { SHORT_WAKE_TIMERS } else { TIMERS_PER_ENTRY }),
            (SEAL, []) => Self::Seal,
            (POLL, _) => postcard::from_bytes(arguments).ok().map(|(since, motion)| Self::Poll(since, motion))?,
            (journal::SWITCH, _) => Self::Journal(Switch::of(command)?),
            (journal::DUMP, []) => Self::DumpForReplay,
            (journal::DUMP_PART, _) => Self::DumpPart(u64::from_le_bytes(arguments.try_into().ok()?)),
            (LOAD, _) => Self::Load(SnapshotPart::of(command)?),
            (VERIFY, _) if rules.polls() => {
                numbers(arguments).map(|([index, digest], _)| Self::Compare(LogIndex(index), digest))?
            }
            (VERIFY, _) => {
                numbers(arguments).map(|([index, digest], _)| Self::Verify { sealed: LogIndex(index), digest })?
            }
            _ => return None,
        })
    }
}

/// A write into which the leader puts the active version.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Versioned<'a> {
    pub(crate) machine: &'a [u8],
    pub(super) user: Option<&'a str>,
    pub(super) version: u32,
    pub(super) fires_all: bool,
    /// `None` for an upgrade.
    pub(crate) input: Option<&'a [u8]>,
}

impl<'a> Versioned<'a> {
    /// Returns the write, carried or not, and where its version is in the encoding of `command`.
    pub(crate) fn of(command: &Command<'a>) -> Option<(Self, Range<usize>)> {
        let executed = command.executed();
        let (Request::Call(write) | Request::Upgrade(write)) = Request::of(&executed)? else { return None };
        let start = command.encoded_len() - executed.encoded_len();
        Some((write, start + TIME_AT..start + HEAD_BYTES))
    }

    /// Returns what the leader puts there.
    pub(crate) fn stamp(&self, version: u32) -> i64 {
        i64::from(version) | if self.input.is_some() { FIRES_ALL } else { 0 }
    }
}

/// Whether a command is a [`Versioned`] write.
pub(in crate::machine) fn takes_version(command: &Command<'_>) -> bool {
    matches!(command.opcode(), Opcode::Extension(Module::Instances, CALL | UPGRADE))
}

/// Whether the answer to a command comes from a machine.
pub(crate) fn is_answered_by_machine(command: &Command<'_>) -> bool {
    matches!(command.opcode(), Opcode::Extension(Module::Instances, CALL | LOAD))
}

/// Marks an encoded command that is due: the end of an audit with [`POLLS`] if the host
/// `runs_chores`, and a wake entry as [`SHORT`].
pub(crate) fn mark_due(bytes: &mut [u8], runs_chores: bool) {
    let mark = match Command::decode(bytes).ok().and_then(|command| open(&command, Module::Instances)) {
        Some((VERIFY, _)) if runs_chores => POLLS,
        Some((WAKE, _)) => SHORT,
        _ => return,
    };
    bytes[TIME_AT..HEAD_BYTES].copy_from_slice(&mark.to_le_bytes());
}

#[inline]
pub(crate) fn wants_positions(command: &Command<'_>) -> bool {
    matches!(command.opcode(), Opcode::Extension(Module::Instances, QUERY_WITH_POSITIONS))
}

pub(crate) fn is_call(command: &Command<'_>) -> bool {
    matches!(command.opcode(), Opcode::Extension(Module::Instances, CALL))
}

/// Whether a command, carried or not, deletes an instance.
pub(crate) fn is_delete(command: &Command<'_>) -> bool {
    matches!(command.executed().opcode(), Opcode::Extension(Module::Instances, DELETE))
}

/// Whether a command, carried or not, resumes an instance.
pub(crate) fn is_resume(command: &Command<'_>) -> bool {
    matches!(command.executed().opcode(), Opcode::Extension(Module::Instances, RESUME))
}

/// Whether it is an operator's write that needs no fencing token, as it leaves the machine's state alone.
pub(in crate::machine) fn is_supervision(command: &Command<'_>) -> bool {
    matches!(command.opcode(), Opcode::Extension(Module::Instances, FREEZE | RESUME | journal::SWITCH))
}

pub(super) fn fault(key: &[u8], generation: LogIndex, reason: &str) -> Encoded {
    Encoded::new((Module::Instances, FREEZE), key, &[&generation.0.to_le_bytes(), reason.as_bytes()].concat(), None)
}

pub(super) fn upgrade(key: &[u8], machine: &str) -> Encoded {
    Call { subcommand: UPGRADE, ..Call::new(key, machine, b"") }.encode()
}

/// The deadline only keeps the leader from taking it for an earlier one that is still in flight.
pub(super) fn wake(key: &[u8], deadline: u64) -> Encoded {
    Encoded::new((Module::Instances, WAKE), key, &deadline.to_le_bytes(), None)
}

pub(super) fn seal(key: &[u8]) -> Encoded {
    Encoded::new((Module::Instances, SEAL), key, b"", None)
}

pub(super) fn verify(key: &[u8], sealed: LogIndex, digest: u64) -> Encoded {
    Encoded::new((Module::Instances, VERIFY), key, [sealed.0, digest].map(u64::to_le_bytes).as_flattened(), None)
}

pub(in crate::machine) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    const IS_VALID: Option<fn(&Command<'_>) -> bool> =
        Some(|command| Request::of(command).is_some() && command.nested().next().is_none());
    const READ: Descriptor = Descriptor { is_valid: IS_VALID, ..Descriptor::read("machine.query", Keys::Name) };
    // The leader reserves the growth that the machine declares.
    const WRITE: Descriptor = Descriptor {
        is_valid: IS_VALID,
        fencing: Fencing::Exempt,
        record_change: RecordChange::Always,
        ..Descriptor::write("machine.resume", Keys::Name, |_| 0)
    };
    const AUDIT: Descriptor = Descriptor { is_valid: IS_VALID, ..Descriptor::internal(Keys::Name) };
    const TIMERS: Descriptor = Descriptor { record_change: RecordChange::Always, ..AUDIT };
    const INPUT: Descriptor =
        Descriptor { name: "machine.call", right: Right::Both, fencing: Fencing::Required, ..WRITE };
    Some(match open(command, Module::Instances)?.0 {
        CALL => &INPUT,
        EMIT => &emitter::DESCRIPTOR,
        QUERY | QUERY_WITH_POSITIONS => &READ,
        INFO => &Descriptor { name: "machine.info", ..READ },
        DUMP | journal::DUMP | journal::DUMP_PART => &Descriptor { name: "machine.dump", ..READ },
        DELETE => &Descriptor { name: "machine.del", fencing: Fencing::Required, ..WRITE },
        FREEZE => &Descriptor { name: "machine.freeze", ..WRITE },
        // A journal shows the inputs and replies.
        journal::SWITCH => &Descriptor { name: "machine.journal", right: Right::Both, ..WRITE },
        RESUME => &Descriptor { has_revision: true, ..WRITE },
        // Not internal, because a node submits it like a client's write.
        UPGRADE => &Descriptor { name: "machine|activate", ..WRITE },
        POLL => &Descriptor { name: "machine|activate", record_change: RecordChange::Never, ..WRITE },
        LOAD => &Descriptor { name: "machine.load", fencing: Fencing::Required, has_listed_arguments: true, ..WRITE },
        SEAL | VERIFY => &AUDIT,
        WAKE => &TIMERS,
        _ => return None,
    })
}
