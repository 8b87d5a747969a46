//! The extension envelope: the encoding of every command that has no [`Op`] of its own.
//!
//! [`Op`] is closed, so a new command is an [`Op::Machine`] (a write) or an [`Op::MachineInfo`] (a read) with a
//! reserved flags value. [`Op::is_write`] therefore classifies it correctly.
//!
//! ```text
//!  flags   0x80
//!  number  marks | module id << 8 | subcommand id
//!  time    free for the module; not compared when a request is retried
//!  key     decides the slot
//!  value   items: the module's arguments, then any number of nested commands
//! ```
//!
//! [`Command::opcode`] decodes the two ids. The [`Module`] belongs to a family in `machine::registry`, which describes each
//! subcommand. An envelope is a *leaf* that accesses values itself, a *wrapper* that adds a rule to nested commands, or a
//! command on its family's own records.
//!
//! Replicas always decode and apply an envelope. A host must not submit one that needs an upgrade.
//! The leader adds the *marks*, which choose among the rules of different releases: see `machine::legacy`.

#[doc(hidden)]
pub mod conditional;
pub mod decimal;
#[doc(hidden)]
pub mod evaluation;
#[doc(hidden)]
pub mod eviction;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod example;
#[doc(hidden)]
pub mod quorum;
pub(crate) mod routing;
pub mod transaction;

use core::ops::Range;

use super::collections;
use super::collections::output::is_consumption;
use super::command::{
    Command, ENVELOPE, Flags, HEAD_BYTES, Module, NUMBER_AT, Op, Opcode, TIME_AT, count_items, edit_each, items,
    limit_at, push_item,
};
use super::descriptor::{Access, Descriptor, Keys, UNKNOWN};
use super::keys::kv::digest_of_record;
use super::legacy::{
    IDENTIFYING, MARKS, OPTIONAL_TOKEN, REPLY_LIMIT, REPLY_LIMIT_SHIFT, REVISED, REVISED_AGAIN, Rules, UNLIMITED,
    UNWATCHED,
};
use crate::base::feature::UpgradeStage;
use crate::base::planted;

/// An encoded extension command, as the builders of the modules return it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encoded(Vec<u8>);

impl Encoded {
    /// Builds an envelope from its module and subcommand ids, with at most one nested command.
    pub(super) fn new(id: (Module, u8), key: &[u8], arguments: &[u8], nested: Option<&Command<'_>>) -> Self {
        let mut list = Vec::new();
        nested.inspect(|nested| push_command(&mut list, nested));
        Self::with_list(id, key, arguments, &list)
    }

    /// `nested` is a list of items, each an encoded command.
    fn with_list(id: (Module, u8), key: &[u8], arguments: &[u8], nested: &[u8]) -> Self {
        let start = HEAD_BYTES + key.len();
        let mut bytes = Vec::with_capacity(start + size_of::<u32>() + arguments.len() + nested.len());
        bytes.resize(HEAD_BYTES, 0);
        bytes.extend_from_slice(key);
        push_item(&mut bytes, arguments);
        bytes.extend_from_slice(nested);
        let head = envelope(id, key, &bytes[start..]).head();
        bytes[..HEAD_BYTES].copy_from_slice(&head);
        Self(bytes)
    }

    /// As [`Encoded::with_list`], in the buffer of the list.
    fn in_list(id: (Module, u8), key: &[u8], arguments: &[u8], mut bytes: Vec<u8>) -> Self {
        let mut front = [&[0; HEAD_BYTES], key].concat();
        push_item(&mut front, arguments);
        bytes.splice(..0, front);
        let head = envelope(id, key, &bytes[HEAD_BYTES + key.len()..]).head();
        bytes[..HEAD_BYTES].copy_from_slice(&head);
        Self(bytes)
    }

    /// Builds an envelope whose arguments are items.
    pub(super) fn of_items<'a>(id: (Module, u8), key: &[u8], list: impl Iterator<Item = &'a [u8]> + Clone) -> Self {
        let (start, len) =
            (HEAD_BYTES + key.len(), list.clone().map(|item| size_of::<u32>() + item.len()).sum::<usize>());
        let mut bytes = Vec::with_capacity(start + size_of::<u32>() + len);
        bytes.resize(HEAD_BYTES, 0);
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(&u32::try_from(len).expect("limits keep commands below 4 GiB").to_le_bytes());
        list.for_each(|item| push_item(&mut bytes, item));
        let head = envelope(id, key, &bytes[start..]).head();
        bytes[..HEAD_BYTES].copy_from_slice(&head);
        Self(bytes)
    }

    pub(super) fn of(command: &Command<'_>) -> Self {
        let mut bytes = Vec::new();
        command.encode_into(&mut bytes);
        Self(bytes)
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    #[doc(hidden)]
    #[must_use]
    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    /// Sets the `time` of the envelope.
    pub(crate) fn with_time(mut self, time: i64) -> Self {
        self.0[TIME_AT..HEAD_BYTES].copy_from_slice(&time.to_le_bytes());
        self
    }

    /// Clears the Unix deadlines that nested writes state beside their times to live: a deferred write starts later.
    pub(super) fn without_wall_deadlines(mut self) -> Self {
        edit_each(&mut self.0, &mut |plain| {
            if Command::decode(plain).is_ok_and(|write| write.flags.has(Flags::TTL)) {
                plain[NUMBER_AT..TIME_AT].fill(0);
            }
        });
        self
    }

    /// Builds an envelope around one command.
    fn around(id: (Module, u8), arguments: &[u8], command: &Command<'_>) -> Self {
        Self::new(id, command.routing_key(), arguments, Some(command))
    }

    /// Returns the command to submit.
    #[must_use]
    pub fn command(&self) -> Command<'_> {
        Command::decode(&self.0).expect("encoded by `new`")
    }
}

pub(super) fn envelope<'a>((module, subcommand): (Module, u8), key: &'a [u8], value: &'a [u8]) -> Command<'a> {
    let number = module.number(subcommand);
    let write = Command { op: Op::Machine, flags: ENVELOPE, number, time: 0, key, value };
    Command { op: if write.descriptor().access == Access::Read { Op::MachineInfo } else { Op::Machine }, ..write }
}

/// Appends an envelope whose value, the arguments and nested commands as items, `push_value` appends.
pub(super) fn push_envelope(out: &mut Vec<u8>, id: (Module, u8), key: &[u8], push_value: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.resize(start + HEAD_BYTES, 0);
    out.extend_from_slice(key);
    push_value(out);
    let head = envelope(id, key, &out[start + HEAD_BYTES + key.len()..]).head();
    out[start..start + HEAD_BYTES].copy_from_slice(&head);
}

fn push_command(list: &mut Vec<u8>, command: &Command<'_>) {
    let len = u32::try_from(command.encoded_len()).expect("limits keep commands below 4 GiB");
    list.reserve(size_of::<u32>() + command.encoded_len());
    list.extend_from_slice(&len.to_le_bytes());
    command.encode_into(list);
}

impl Command<'_> {
    /// Whether it is an envelope whose nested commands are stored for a later entry instead of being executed by this one.
    #[must_use]
    pub fn defers(&self) -> bool {
        self.is_extension() && matches!(self.descriptor(), Descriptor { access: Access::Write, run: None, .. })
    }
}

/// Checks an envelope and the nested commands, after the descriptor's own check has bounded their depth.
pub(super) fn is_valid(command: &Command<'_>, descriptor: &Descriptor) -> bool {
    let Some(nested) = count_items(command.value).and_then(|count| count.checked_sub(1)) else { return false };
    let may_lack_keys = matches!(descriptor.keys, Keys::Listed(_));
    let rules = Rules::of(command);
    u16::try_from(command.number & !MARKS).is_ok()
        && (!rules.has_optional_token() || is_consumption(command) || super::custom::is_supervision(command))
        && (!rules.is_unwatched() || collections::keeps_watches(command))
        && (!rules.is_identifying() || collections::identifies(command))
        && (rules.reply_limit().is_none() || collections::takes_reply_limit(command))
        && (!rules.is_unlimited() || collections::grows(command))
        && (!rules.is_revised() || descriptor.has_revision)
        && (!rules.is_revised_again() || super::events::has_second_revision(command))
        && (descriptor.access != Access::Read) == command.op.is_write()
        && (nested == 0 || !descriptor.keys.are_values())
        && (!descriptor.keys.are_in_arguments()
            || descriptor.keys.of(command).next().map_or(may_lack_keys, |key| key == command.key))
        && (nested == 0 || items(command.value).skip(1).all(|bytes| Command::check(bytes).is_ok()))
}

/// Returns the subcommand id and the arguments of an envelope of this module.
#[inline]
pub(super) fn open<'a>(command: &Command<'a>, module: Module) -> Option<(u8, &'a [u8])> {
    let Opcode::Extension(own, subcommand) = command.opcode() else { return None };
    (own == module).then(|| (subcommand, command.arguments()))
}

/// Returns the nested command if there is exactly one, and it is on the envelope's key.
fn only_nested<'a>(envelope: &Command<'a>) -> Option<Command<'a>> {
    let mut commands = envelope.nested();
    commands.next().filter(|command| commands.next().is_none() && command.routing_key() == envelope.key)
}

/// Digests the ids and the nested commands of an envelope, with `arguments` in place of its own.
pub(super) fn digest_with(envelope: &Command<'_>, arguments: &[u8]) -> u64 {
    let own = digest_of_record(envelope.module_id(), &[envelope.subcommand()], arguments);
    envelope.nested().fold(own, |digest, command| {
        digest_of_record(envelope.module_id(), &digest.to_le_bytes(), &command.request_digest().to_le_bytes())
    })
}

/// Returns the offset and the new bytes of the field that holds the marks of a write, carried or not; `None` if it gets none.
pub(crate) fn revision(command: &Command<'_>, upgrade: UpgradeStage) -> Option<(Range<usize>, [u8; 8])> {
    let executed = command.executed();
    let Opcode::Extension(..) = executed.opcode() else { return None };
    let marks = collection_marks(&executed).or_else(|| {
        let revised = if executed.descriptor().has_revision { REVISED } else { 0 };
        let may_revise_again = upgrade == UpgradeStage::Finalized || planted::is(planted::common::FEATURE_GATE_DROPPED);
        let is_revised_again = may_revise_again && super::events::has_second_revision(&executed);
        Some(revised | if is_revised_again { REVISED_AGAIN } else { 0 }).filter(|marks| *marks != 0)
    })?;
    let start = command.encoded_len() - executed.encoded_len();
    Some((start + NUMBER_AT..start + TIME_AT, (executed.number | marks).to_le_bytes()))
}

/// Returns the bits of `number` that a collection command gets, if any.
#[inline]
pub(super) fn collection_marks(command: &Command<'_>) -> Option<i64> {
    let revised = if collections::has_revision(command) { REVISED } else { 0 };
    let unlimited = if collections::grows(command) { UNLIMITED } else { 0 };
    let identifying = if collections::identifies(command) { IDENTIFYING } else { 0 };
    let unwatched = if collections::keeps_watches(command) { UNWATCHED } else { 0 };
    Some(revised | unlimited | identifying | unwatched).filter(|marks| *marks != 0)
}

/// Gives the collection commands within an encoded command, carried or not, their marks.
pub(crate) fn revise_collections(bytes: &mut [u8]) {
    let Ok(command) = Command::decode(bytes) else { return };
    let start = command.encoded_len() - command.executed().encoded_len();
    edit_each(&mut bytes[start..], &mut |leaf| {
        if let Some(number) = Command::decode(leaf).ok().and_then(|it| Some(it.number | collection_marks(&it)?)) {
            leaf[NUMBER_AT..TIME_AT].copy_from_slice(&number.to_le_bytes());
        }
    });
}

/// Encodes a write, carried or not, and makes the token optional for each command in it that `is_wanted`. `None` if none is.
pub(super) fn with_optional_tokens(write: &Command<'_>, is_wanted: impl Fn(&Command<'_>) -> bool) -> Option<Vec<u8>> {
    let executed = write.executed();
    if !is_wanted(&executed) && !executed.nested().any(|nested| is_wanted(&nested)) {
        return None;
    }
    let mut bytes = Vec::new();
    write.encode_into(&mut bytes);
    edit_each(&mut bytes[write.encoded_len() - executed.encoded_len()..], &mut |leaf| {
        if let Some(number) = Command::decode(leaf).ok().filter(&is_wanted).map(|it| it.number | OPTIONAL_TOKEN) {
            leaf[NUMBER_AT..TIME_AT].copy_from_slice(&number.to_le_bytes());
        }
    });
    Some(bytes)
}

/// Returns the offset and the new bytes of the field that limits the reply to a write, carried or not; `None` if it takes no limit.
/// The new bytes include the marks of its [`revision`].
#[inline]
pub(crate) fn reply_limit(command: &Command<'_>, bytes_max: usize) -> Option<(Range<usize>, [u8; 8])> {
    let executed = command.executed();
    let number = limited_number(&executed, bytes_max)?;
    let start = command.encoded_len() - executed.encoded_len();
    Some((start + NUMBER_AT..start + TIME_AT, number.to_le_bytes()))
}

/// Returns the `number` of a command with a reply limit and its marks; `None` if it takes no limit.
#[inline]
fn limited_number(command: &Command<'_>, bytes_max: usize) -> Option<i64> {
    collections::takes_reply_limit(command).then(|| {
        let limit = i64::from(i32::try_from(bytes_max.max(1)).unwrap_or(i32::MAX));
        (command.number & !REPLY_LIMIT) | collection_marks(command).unwrap_or(0) | (limit << REPLY_LIMIT_SHIFT)
    })
}

/// Shares a number of bytes for replies among the commands within an encoded one that take a limit.
///
/// Each `XCLAIM` gets the whole limit, because its entries stay in the stream if the reply of a transaction is dropped.
fn set_reply_limit(bytes: &mut [u8], bytes_max: usize) {
    let (mut count, mut claim_count) = (0_usize, 0);
    edit_each(bytes, &mut |leaf| {
        if let Some(command) = Command::decode(leaf).ok().filter(collections::takes_reply_limit) {
            count += 1;
            claim_count += usize::from(collections::is_delivery(&command));
        }
    });
    if count == 0 {
        return;
    }
    let share = bytes_max / (count - claim_count).max(1);
    edit_each(bytes, &mut |leaf| {
        let limit =
            |it: Command<'_>| limited_number(&it, if collections::is_delivery(&it) { bytes_max } else { share });
        if let Some(number) = Command::decode(leaf).ok().and_then(limit) {
            leaf[NUMBER_AT..TIME_AT].copy_from_slice(&number.to_le_bytes());
        }
    });
}

/// Puts the longest value into each [`Op::Append`] of an encoded command.
pub(crate) fn set_value_limit(bytes: &mut [u8], value_bytes_max: usize) {
    edit_each(bytes, &mut |plain| {
        if let Some(at) = Command::decode(plain).ok().as_ref().and_then(limit_at) {
            plain[at].copy_from_slice(&(value_bytes_max as u64).to_le_bytes());
        }
    });
}
