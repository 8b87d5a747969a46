//! The extension envelope: the encoding of every command that needs feature version 2 or later.
//!
//! [`Op`] is closed, so a new command is an [`Op::Machine`] (a write) or an [`Op::MachineInfo`] (a read) with a
//! reserved flags value. [`Op::is_write`] therefore classifies it correctly.
//!
//! ```text
//!  flags   0x80
//!  number  revised << 16 | module id << 8 | subcommand id
//!  time    free for the module; not compared when a request is retried
//!  key     decides the slot
//!  value   items: the module's arguments, then any number of nested commands
//! ```
//!
//! Size limits, memory reservation, fencing, expiry, invalidation and sinks all follow from the nested commands. The
//! module id names either a `Wrapper`, which adds a rule to commands on keys and is listed in `wrapper_of`, or a `Module`
//! with state of its own, listed in `machine::registry`.
//!
//! Replicas always decode and apply an envelope. A host must not submit one below its [`Command::min_version`].
//!
//! Applying an existing entry never changes. Where feature version 3 corrects the rules of a command, the leader marks its
//! entry as *revised*. Clients need not know, and a retry that spans the upgrade is still the same request.

pub mod conditional;
pub mod decimal;
pub mod quorum;
pub(crate) mod routing;
pub mod transaction;

use core::ops::Range;

use super::answer::AnswerSink;
use super::command::{Command, Flags, HEAD_BYTES, NUMBER_AT, Op, TIME_AT, count_items, items, limit_at, push_item};
use super::idempotency::request;
use super::keys::kv::{Kv, Moment, digest_of_record};
use super::module::Access;
use super::registry::{access_of, module_of};
use crate::base::feature::FeatureVersion;
use crate::base::ids::Slot;

/// Marks an envelope. Must include neither [`Flags::TTL`] nor [`Flags::ABSOLUTE`].
pub(super) const ENVELOPE: Flags = Flags(0x80);

/// The bit of `number` that selects the rules of feature version 3.
const REVISED: i64 = 1 << 16;

/// Returns the wrapper with this module id. Ids are part of the log format.
fn wrapper_of(id: u8) -> Option<&'static dyn Wrapper> {
    match id {
        transaction::MODULE => Some(&transaction::Transactions),
        conditional::MODULE => Some(&conditional::Conditionals),
        decimal::MODULE => Some(&decimal::Decimals),
        quorum::MODULE => Some(&quorum::Quorums),
        routing::MODULE => Some(&routing::Routing),
        _ => None,
    }
}

impl Access {
    fn op(self) -> Op {
        match self {
            Self::Read | Self::BlockingRead => Op::MachineInfo,
            Self::Write | Self::Internal => Op::Machine,
        }
    }
}

/// A family of extension commands that wrap commands on keys and keep no state.
trait Wrapper {
    /// Classifies a subcommand; `None` if it does not exist.
    fn access(&self, subcommand: u8) -> Option<Access>;

    /// Returns the feature version that added a subcommand.
    fn min_version(&self, _subcommand: u8) -> FeatureVersion {
        FeatureVersion::V2
    }

    /// Checks the arguments and which commands are nested. This must bound the nesting depth: the nested commands are
    /// validated afterwards, recursively.
    fn is_valid(&self, extension: &Extension<'_>) -> bool;

    /// Applies a write. Its effect on a key must not depend on any other key, because a replica that is installing a
    /// snapshot holds only some keys of the slot.
    fn apply(&self, kv: &mut Kv, at: (Slot, Moment), extension: &Extension<'_>, answer: &mut AnswerSink<'_>);

    /// Answers a read. Only called for subcommands classified as [`Access::Read`].
    fn read(&self, _kv: &Kv, _moment: Moment, _extension: &Extension<'_>, answer: &mut AnswerSink<'_>) {
        answer.error(UNKNOWN);
    }

    /// Returns a digest that is equal for a request and its retries.
    fn request_digest(&self, extension: &Extension<'_>) -> u64 {
        extension.digest_with(extension.arguments())
    }
}

pub(super) const UNKNOWN: &str = "ERR unknown extension command";

/// An encoded extension command, as the builders of the modules return it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encoded(Vec<u8>);

impl Encoded {
    /// Builds the command of a wrapper. `nested` is a list of items, each an encoded command.
    fn new(id: [u8; 2], key: &[u8], arguments: &[u8], nested: &[u8]) -> Self {
        let access = wrapper_of(id[0]).and_then(|wrapper| wrapper.access(id[1]));
        Self::build((id, access.expect("builders use registered ids")), key, arguments, nested)
    }

    /// Builds the command of a module from its id and subcommand, with at most one nested command.
    pub(super) fn of_module(
        kind: ([u8; 2], Access),
        key: &[u8],
        arguments: &[u8],
        nested: Option<&Command<'_>>,
    ) -> Self {
        let mut list = Vec::new();
        nested.inspect(|nested| push_command(&mut list, nested));
        Self::build(kind, key, arguments, &list)
    }

    fn build((id, access): ([u8; 2], Access), key: &[u8], arguments: &[u8], nested: &[u8]) -> Self {
        let (mut value, mut bytes) = (Vec::with_capacity(4 + arguments.len() + nested.len()), Vec::new());
        push_item(&mut value, arguments);
        value.extend_from_slice(nested);
        let number = i64::from(u16::from_be_bytes(id));
        Command { op: access.op(), flags: ENVELOPE, number, time: 0, key, value: &value }.encode_into(&mut bytes);
        Self(bytes)
    }

    /// Sets the `time` of the envelope.
    pub(super) fn with_time(mut self, time: i64) -> Self {
        self.0[TIME_AT..HEAD_BYTES].copy_from_slice(&time.to_le_bytes());
        self
    }

    /// Clears the Unix deadlines that nested writes state beside their times to live: a deferred write starts later.
    pub(super) fn without_wall_deadlines(mut self) -> Self {
        edit_each_plain(&mut self.0, &mut |plain| {
            if Command::decode(plain).is_ok_and(|write| write.flags.has(Flags::TTL)) {
                plain[NUMBER_AT..TIME_AT].fill(0);
            }
        });
        self
    }

    /// Builds an envelope around one command.
    fn around(id: [u8; 2], arguments: &[u8], command: &Command<'_>) -> Self {
        let mut nested = Vec::new();
        push_command(&mut nested, command);
        Self::new(id, command.routing_key(), arguments, &nested)
    }

    /// Returns the command to submit.
    #[must_use]
    pub fn command(&self) -> Command<'_> {
        Command::decode(&self.0).expect("encoded by `new`")
    }
}

fn push_command(list: &mut Vec<u8>, command: &Command<'_>) {
    let len = u32::try_from(command.encoded_len()).expect("limits keep commands below 4 GiB");
    list.extend_from_slice(&len.to_le_bytes());
    command.encode_into(list);
}

/// A decoded envelope.
#[derive(Clone, Copy, Debug)]
pub struct Extension<'a> {
    module: u8,
    subcommand: u8,
    command: Command<'a>,
}

impl<'a> Extension<'a> {
    /// Opens the envelope; `None` for any other command.
    #[inline]
    #[must_use]
    pub fn of(command: &Command<'a>) -> Option<Self> {
        let [.., module, subcommand] = command.number.to_be_bytes();
        command.is_extension().then_some(Self { module, subcommand, command: *command })
    }

    /// Returns the nested commands in execution order.
    pub fn commands(&self) -> impl Iterator<Item = Command<'a>> + use<'a> {
        nested_in(self.command.value)
    }

    /// Whether the nested commands are stored for a later entry instead of being executed by this one.
    #[must_use]
    pub fn defers(&self) -> bool {
        access_of(&self.command) == Some(Access::Write)
    }

    pub(super) fn module(&self) -> u8 {
        self.module
    }

    pub(super) fn subcommand(&self) -> u8 {
        self.subcommand
    }

    pub(super) fn arguments(&self) -> &'a [u8] {
        items(self.command.value).next().unwrap_or_default()
    }

    /// Returns the nested command if there is exactly one, and it is on the envelope's key.
    fn only_command(&self) -> Option<Command<'a>> {
        let mut commands = self.commands();
        commands.next().filter(|command| commands.next().is_none() && command.routing_key() == self.command.key)
    }

    /// Whether the entry is applied by the rules of feature version 3.
    pub(super) fn is_revised(&self) -> bool {
        self.command.number & REVISED != 0
    }

    fn has_revision(&self) -> bool {
        self.is_transaction() || module_of(&self.command).is_some_and(|module| module.has_revision(&self.command))
    }

    pub(super) fn min_version(&self) -> FeatureVersion {
        let own = match wrapper_of(self.module) {
            _ if self.is_revised() => FeatureVersion::V3,
            Some(wrapper) => wrapper.min_version(self.subcommand),
            None => module_of(&self.command).map_or(FeatureVersion::LATEST, |module| module.min_version(&self.command)),
        };
        self.commands().map(|nested| nested.min_version()).fold(own, Ord::max)
    }

    pub(super) fn is_valid(&self) -> bool {
        let (module, wrapper) = (module_of(&self.command), wrapper_of(self.module));
        let access = wrapper.map_or_else(|| access_of(&self.command), |wrapper| wrapper.access(self.subcommand));
        u16::try_from(self.command.number & !REVISED).is_ok()
            && (!self.is_revised() || self.has_revision())
            && access.map(Access::op) == Some(self.command.op)
            && count_items(self.command.value) == Some(1 + self.commands().count())
            && wrapper.is_none_or(|wrapper| wrapper.is_valid(self))
            && module.is_none_or(|module| module.is_valid(&self.command))
            && self.commands().all(|command| command.validate().is_ok())
    }

    pub(super) fn apply(&self, kv: &mut Kv, at: (Slot, Moment), answer: &mut AnswerSink<'_>) {
        match wrapper_of(self.module) {
            Some(wrapper) => wrapper.apply(kv, at, self, answer),
            None => answer.error(UNKNOWN),
        }
    }

    pub(super) fn read(&self, kv: &Kv, moment: Moment, answer: &mut AnswerSink<'_>) {
        match wrapper_of(self.module) {
            Some(wrapper) => wrapper.read(kv, moment, self, answer),
            None => answer.error(UNKNOWN),
        }
    }

    pub(super) fn request_digest(&self) -> u64 {
        match wrapper_of(self.module) {
            Some(wrapper) => wrapper.request_digest(self),
            None => {
                let digest = self.digest_with(self.arguments());
                digest_of_record(self.module, self.command.key, &digest.to_le_bytes())
            }
        }
    }

    fn digest_with(&self, arguments: &[u8]) -> u64 {
        let own = digest_of_record(self.module, &[self.subcommand], arguments);
        self.commands().fold(own, |digest, command| {
            digest_of_record(self.module, &digest.to_le_bytes(), &request::digest_of(&command).to_le_bytes())
        })
    }
}

/// Returns the commands nested in the value of an envelope.
pub(super) fn nested_in(value: &[u8]) -> impl Iterator<Item = Command<'_>> {
    items(value).skip(1).map_while(|bytes| Command::decode(bytes).ok())
}

/// Calls `visit` for each plain command inside `command`, or for `command` itself if it is no envelope.
pub(crate) fn for_each_plain<'a>(command: &Command<'a>, visit: &mut dyn FnMut(&Command<'a>)) {
    match Extension::of(command) {
        Some(extension) => extension.commands().for_each(|nested| for_each_plain(&nested, visit)),
        None => visit(command),
    }
}

/// Returns the offset and the new bytes of the field that marks a write, carried or not, as revised; `None` if it has no
/// revision at `version`.
pub(crate) fn revision(command: &Command<'_>, version: FeatureVersion) -> Option<(Range<usize>, [u8; 8])> {
    let executed = command.executed();
    Extension::of(&executed).filter(|extension| version >= FeatureVersion::V3 && extension.has_revision())?;
    let start = command.encoded_len() - executed.encoded_len();
    Some((start + NUMBER_AT..start + TIME_AT, (executed.number | REVISED).to_le_bytes()))
}

/// Puts the longest value into each [`Op::Append`] of an encoded command.
pub(crate) fn set_value_limit(bytes: &mut [u8], value_bytes_max: usize) {
    edit_each_plain(bytes, &mut |plain| {
        if let Some(at) = Command::decode(plain).ok().as_ref().and_then(limit_at) {
            plain[at].copy_from_slice(&(value_bytes_max as u64).to_le_bytes());
        }
    });
}

/// As [`for_each_plain`], for editing the heads of checked, encoded commands in place.
pub(super) fn edit_each_plain(bytes: &mut [u8], edit: &mut dyn FnMut(&mut [u8])) {
    let Some(extension) = Command::decode(bytes).ok().as_ref().and_then(Extension::of) else { return edit(bytes) };
    let mut end = HEAD_BYTES + extension.command.key.len() + size_of::<u32>() + extension.arguments().len();
    while let Some(len) = bytes.get(end..).and_then(|rest| items(rest).next()).map(<[u8]>::len) {
        end += size_of::<u32>() + len;
        edit_each_plain(&mut bytes[end - len..end], edit);
    }
}
