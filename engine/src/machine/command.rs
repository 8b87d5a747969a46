//! The encoding of commands. A command is encoded once and validated once on entering a node. The same bytes are then
//! logged, replicated and read in place by the state machine.
//!
//! It consists of a fixed little-endian header ([`Op`], flags, two numbers, two lengths), followed by `key` and `value`. It
//! contains no pointers, and the header's lengths are checked against the total. Multiple arguments are packed into
//! `value` as [`items`], each a 32-bit little-endian length followed by the bytes.
//!
//! ```text
//!  0      1      2        4         8           12         16         24        32
//!  ┌──────┬──────┬────────┬─────────┬───────────┬──────────┬──────────┬─────────┬─────┬───────┐
//!  │ op   │flags │ zero   │ key_len │ value_len │ zero     │ number   │ time    │ key │ value │
//!  └──────┴──────┴────────┴─────────┴───────────┴──────────┴──────────┴─────────┴─────┴───────┘
//! ```
//!
//! # Time and units
//! `time` of a write is a time to live in nanoseconds from the logged time of its entry, if [`Flags::TTL`] is set.
//! With [`Flags::ABSOLUTE`] it is nanoseconds since the Unix epoch instead; the leader's host turns it into a time to
//! live with [`resolve_absolute`] before the command is appended, so that no wall clock ever decides what a replica does.
//! For a write with a time to live, `number` is the deadline that the client stated, in nanoseconds since the Unix
//! epoch, or 0. It is only stored and reported back.
//!
//! # Bounds
//! Key and value together fit 32 bits; tighter limits are the business of [`crate::config::Config`].

mod op;
mod opcode;

use core::ops::Range;

use rkyv::rancor::Failure;
use rkyv::validation::archive::ArchiveValidator;

use crate::base::ids::LogIndex;
use crate::protocol::entry::{Entry, EntryKind};

pub use op::Op;
pub use opcode::{Module, Opcode};

/// What a command may change: see [`Command::changes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change<'a> {
    /// This key.
    Key(&'a [u8]),
    /// Any key of its slot.
    Slot,
    /// Any key of its group.
    Group,
}

/// Options of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Flags(pub u8);

impl Flags {
    /// `Set`, `HashSet`: only if it does not exist. `Expire`: only if there is no expiry.
    pub const IF_ABSENT: Self = Self(1);
    /// `Set`: only if it exists. `Expire`: only if there is an expiry.
    pub const IF_PRESENT: Self = Self(1 << 1);
    /// `Set`: answer with the old value.
    pub const GET: Self = Self(1 << 2);
    /// `Set`: keep the expiry the key has.
    pub const KEEP_TTL: Self = Self(1 << 3);
    /// `time` holds a time to live. `HashSet`: of the hash, if there was none before.
    pub const TTL: Self = Self(1 << 4);
    /// `time` holds a point in Unix time, to be resolved before the append.
    pub const ABSOLUTE: Self = Self(1 << 5);
    /// `Expire`: only if the new deadline is later than the old one.
    pub const IF_LATER: Self = Self(1 << 6);
    /// `Expire`: only if the new deadline is earlier than the old one, or there is none.
    pub const IF_EARLIER: Self = Self(1 << 7);

    /// Whether all of `other` are set.
    #[must_use]
    pub const fn has(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns both sets together.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

/// Marks an [extension envelope](super::extension). Must include neither [`Flags::TTL`] nor [`Flags::ABSOLUTE`].
pub(super) const ENVELOPE: Flags = Flags(0x80);

/// Bytes in front of the key.
pub const HEAD_BYTES: usize = 32;
const FLAGS_AT: usize = 1;
const KEY_LEN_AT: usize = 4;
const VALUE_LEN_AT: usize = 8;
pub(super) const NUMBER_AT: usize = 16;
pub(super) const TIME_AT: usize = 24;

/// One command, decoded. `key` and `value` borrow from the bytes it was read from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Command<'a> {
    /// What it does.
    pub op: Op,
    /// Its options.
    pub flags: Flags,
    /// A number whose meaning depends on `op`.
    pub number: i64,
    /// A time or second number whose meaning depends on `op`.
    pub time: i64,
    /// The key; for commands over several keys, empty (the keys are items).
    pub key: &'a [u8],
    /// The value, or packed items.
    pub value: &'a [u8],
}

/// Why bytes are not a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CommandError {
    /// Shorter than a head.
    #[error("a command of {len} bytes is shorter than its head of {HEAD_BYTES}")]
    Short {
        /// Bytes given.
        len: usize,
    },
    /// The head has an unknown operation.
    #[error("the head of the command is malformed: operation {op}")]
    Malformed {
        /// The first byte.
        op: u8,
    },
    /// The lengths in the head do not add up.
    #[error("the command says {said} bytes and has {len}")]
    Length {
        /// What the head says, head included.
        said: u64,
        /// Bytes given.
        len: usize,
    },
    /// The packed items are not what the operation takes.
    #[error("the items of {op:?} are malformed")]
    Items {
        /// The operation.
        op: Op,
    },
}

impl<'a> Command<'a> {
    /// Creates a command without options, numbers and value.
    #[must_use]
    pub const fn new(op: Op, key: &'a [u8]) -> Self {
        Self { op, flags: Flags(0), number: 0, time: 0, key, value: &[] }
    }

    /// Returns how many bytes [`Command::encode_into`] writes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        HEAD_BYTES + self.key.len() + self.value.len()
    }

    /// Returns the encoded head. `key` and `value` go behind it, in this order.
    ///
    /// # Panics
    /// If key or value is longer than 32 bits say; limits are checked long before.
    #[must_use]
    #[inline(always)]
    pub fn head(&self) -> [u8; HEAD_BYTES] {
        let key_len = u32::try_from(self.key.len()).expect("limits keep keys below 4 GiB");
        let value_len = u32::try_from(self.value.len()).expect("limits keep values below 4 GiB");
        let first = self.op as u64 | u64::from(self.flags.0) << (8 * FLAGS_AT) | u64::from(key_len) << (8 * KEY_LEN_AT);
        let mut bytes = [0; HEAD_BYTES];
        bytes[..VALUE_LEN_AT].copy_from_slice(&first.to_le_bytes());
        bytes[VALUE_LEN_AT..NUMBER_AT].copy_from_slice(&u64::from(value_len).to_le_bytes());
        bytes[NUMBER_AT..TIME_AT].copy_from_slice(&self.number.to_le_bytes());
        bytes[TIME_AT..].copy_from_slice(&self.time.to_le_bytes());
        bytes
    }

    /// Appends the encoded command to `out`.
    #[inline]
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        out.reserve(self.encoded_len());
        out.extend_from_slice(&self.head());
        out.extend_from_slice(self.key);
        out.extend_from_slice(self.value);
    }

    /// Decodes a command that has been checked before, by [`Command::check`], on this node or on the one that sent it.
    ///
    /// # Errors
    /// Everything but the inside of the items is checked again, because it costs next to nothing.
    #[inline]
    pub fn decode(bytes: &'a [u8]) -> Result<Self, CommandError> {
        let Some((head, rest)) = bytes.split_first_chunk::<HEAD_BYTES>() else {
            return Err(CommandError::Short { len: bytes.len() });
        };
        // `rkyv::access` would create and drop a table of shared pointers, in a call that is not inlined.
        let tag = &head[..FLAGS_AT];
        let op = *rkyv::api::access_with_context::<Op, _, Failure>(tag, &mut ArchiveValidator::new(tag))
            .map_err(|_| CommandError::Malformed { op: head[0] })?;
        let key_len = u32::from_le_bytes(field(head, KEY_LEN_AT)) as usize;
        let value_len = u32::from_le_bytes(field(head, VALUE_LEN_AT)) as usize;
        if rest.len() != key_len + value_len {
            let said = (HEAD_BYTES + key_len + value_len) as u64;
            return Err(CommandError::Length { said, len: bytes.len() });
        }
        let (key, value) = rest.split_at(key_len);
        Ok(Self {
            op,
            flags: Flags(head[FLAGS_AT]),
            number: i64::from_le_bytes(field(head, NUMBER_AT)),
            time: i64::from_le_bytes(field(head, TIME_AT)),
            key,
            value,
        })
    }

    /// Decodes a command from hostile bytes: everything in it is checked, once.
    ///
    /// # Errors
    /// What is wrong with the bytes; nothing was read beyond them.
    #[inline]
    pub fn check(bytes: &'a [u8]) -> Result<Self, CommandError> {
        let command = Self::decode(bytes)?;
        command.validate()?;
        Ok(command)
    }

    /// Whether it is a `SET` without options: the most frequent write, and valid with any key and value.
    #[inline]
    pub(crate) fn is_plain_set(&self) -> bool {
        self.op == Op::Set && self.flags == Flags(0)
    }

    /// Whether it is an [extension envelope](super::extension).
    #[inline]
    #[must_use]
    pub fn is_extension(&self) -> bool {
        self.flags == ENVELOPE && matches!(self.op, Op::Machine | Op::MachineInfo)
    }

    /// Turns an absolute expiry into a time to live, given the wall clock in nanoseconds since the Unix epoch; see [`resolve_absolute`].
    #[cfg(feature = "embed")]
    pub(crate) fn as_of(self, wall_now: i64) -> Self {
        let flags = Flags((self.flags.0 & !Flags::ABSOLUTE.0) | Flags::TTL.0);
        Self { flags, number: self.time, time: self.time.saturating_sub(wall_now).max(0), ..self }
    }

    /// Returns the stored id of the [`Module`] of an envelope, for tables and digests.
    pub(super) fn module_id(&self) -> u8 {
        self.number.to_le_bytes()[1]
    }

    /// Returns the subcommand id of an envelope.
    pub(super) fn subcommand(&self) -> u8 {
        self.number.to_le_bytes()[0]
    }

    /// Returns the first item of an envelope, or the `value` of any other command.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn arguments(&self) -> &'a [u8] {
        if self.is_extension() { items(self.value).next().unwrap_or_default() } else { self.value }
    }

    /// Returns the commands nested in an envelope, in execution order.
    #[doc(hidden)]
    #[inline]
    pub fn nested(&self) -> impl Iterator<Item = Command<'a>> + use<'a> {
        let mut list = items(if self.is_extension() { self.value } else { &[] });
        // The arguments. `skip` would check for them at every step.
        list.next();
        list.map_while(|bytes| Command::decode(bytes).ok())
    }

    /// Returns the first key of an encoded command, or of the write that it carries, without decoding the rest. It is empty if
    /// there is none.
    #[inline]
    pub(crate) fn key_in(mut bytes: &[u8]) -> Option<&[u8]> {
        if bytes.first() == Some(&(Op::Carry as u8)) {
            // The key of the envelope is the request id.
            bytes = bytes.get(HEAD_BYTES..)?.get(key_len_in(bytes)?..)?;
        }
        let len = key_len_in(bytes)?;
        if len == 0 {
            return Some(Command::decode(bytes).ok()?.routing_key());
        }
        bytes.get(HEAD_BYTES..)?.get(..len)
    }

    /// Whether an encoded command has a time to live.
    #[inline]
    pub(crate) fn has_ttl_in(bytes: &[u8]) -> bool {
        bytes.get(FLAGS_AT).is_some_and(|flags| Flags(*flags).has(Flags::TTL))
    }

    /// Builds a query for the changes after an entry; see [`Op::Touched`].
    #[must_use]
    pub fn touched_behind(after: LogIndex, patience: core::time::Duration) -> Self {
        let (number, time) = (i64::try_from(after.0), i64::try_from(patience.as_nanos()));
        Self { number: number.unwrap_or(i64::MAX), time: time.unwrap_or(i64::MAX), ..Self::new(Op::Touched, b"") }
    }
}

#[inline(always)]
fn field<const N: usize>(head: &[u8; HEAD_BYTES], at: usize) -> [u8; N] {
    *head[at..].first_chunk().expect("a field of the head")
}

#[inline(always)]
fn key_len_in(command: &[u8]) -> Option<usize> {
    Some(u32::from_le_bytes(*command.get(KEY_LEN_AT..)?.first_chunk()?) as usize)
}

/// Appends one item to a packed list.
///
/// # Panics
/// If the item is longer than 32 bits say; limits are checked long before.
#[inline]
pub fn push_item(out: &mut Vec<u8>, item: &[u8]) {
    let len = u32::try_from(item.len()).expect("limits keep items below 4 GiB");
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(item);
}

/// Walks a packed list; stops at the first item that is not whole.
#[derive(Clone, Copy, Debug)]
pub struct Items<'a> {
    rest: &'a [u8],
}

/// Returns the items packed in `bytes`.
#[must_use]
pub fn items(bytes: &[u8]) -> Items<'_> {
    Items { rest: bytes }
}

impl<'a> Iterator for Items<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        let (len, rest) = self.rest.split_first_chunk::<4>()?;
        let (item, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        self.rest = rest;
        Some(item)
    }
}

/// Calls `visit` for everything that a committed entry may have changed of the keys, if it has changed any: see
/// `Engine::may_have_changed`.
#[doc(hidden)]
pub fn changes_of<'a>(entry: &Entry<'a>, visit: impl FnMut(Change<'a>)) {
    if entry.kind() == EntryKind::Command
        && let Ok(command) = Command::decode(entry.body())
    {
        command.changes(visit);
    }
}

/// Counts the items in `bytes`; `None` if the last one is not whole.
pub(super) fn count_items(bytes: &[u8]) -> Option<usize> {
    let mut items = items(bytes);
    let count = items.by_ref().count();
    items.rest.is_empty().then_some(count)
}

/// Returns where the limit of an [`Op::Append`] stands in its encoded bytes, be it the command or what that carries; nothing for any
/// other command.
pub(crate) fn limit_at(command: &Command<'_>) -> Option<Range<usize>> {
    let is_append = |command: &Command<'_>| command.op == Op::Append;
    let head = is_append(command).then_some(0);
    let carried = command.inner().filter(|inner| command.op == Op::Carry && is_append(inner));
    let head = head.or_else(|| carried.map(|_| HEAD_BYTES + command.key.len()));
    head.map(|head| head + NUMBER_AT..head + TIME_AT)
}

/// Turns an absolute expiry in encoded, checked command bytes into a time to live, given the leader's wall clock in
/// nanoseconds since the Unix epoch. The expiry itself becomes its `number`. Commands without one stay as they are.
///
/// A deadline that has passed becomes a time to live of 0: the key ends when the command is applied. An event or
/// heartbeat of the [delay buffer](super::events) gets the wall clock itself.
pub fn resolve_absolute(mut bytes: &mut [u8], wall_now: i64) {
    if bytes.first() == Some(&(Op::Carry as u8)) {
        let Ok(command) = Command::decode(bytes) else { return };
        let at = HEAD_BYTES + command.key.len();
        // One level, as commands are checked to have.
        bytes = &mut bytes[at..];
    }
    edit_each(bytes, &mut |command| resolve_absolute_in(command, wall_now));
}

/// Calls `edit` for a checked, encoded command and for all that are nested in it, to change their heads in place.
pub(super) fn edit_each(bytes: &mut [u8], edit: &mut dyn FnMut(&mut [u8])) {
    edit(bytes);
    let Some(envelope) = Command::decode(bytes).ok().filter(Command::is_extension) else { return };
    let mut end = HEAD_BYTES + envelope.key.len() + size_of::<u32>() + envelope.arguments().len();
    while let Some(len) = bytes.get(end..).and_then(|rest| items(rest).next()).map(<[u8]>::len) {
        end += size_of::<u32>() + len;
        edit_each(&mut bytes[end - len..end], edit);
    }
}

fn resolve_absolute_in(bytes: &mut [u8], wall_now: i64) {
    if Command::decode(bytes).is_ok_and(|command| command.lacks_wall_clock()) {
        bytes[TIME_AT..HEAD_BYTES].copy_from_slice(&wall_now.max(1).to_le_bytes());
    }
    let Some(flags) = bytes.get(FLAGS_AT).copied().map(Flags) else { return };
    if !flags.has(Flags::ABSOLUTE) {
        return;
    }
    let Some(time) = bytes.get_mut(TIME_AT..TIME_AT + 8) else { return };
    let at = i64::from_le_bytes(<[u8; 8]>::try_from(&*time).expect("the slice has 8 bytes"));
    time.copy_from_slice(&at.saturating_sub(wall_now).max(0).to_le_bytes());
    bytes[NUMBER_AT..NUMBER_AT + 8].copy_from_slice(&at.to_le_bytes());
    bytes[FLAGS_AT] = (flags.0 & !Flags::ABSOLUTE.0) | Flags::TTL.0;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_comes_back_as_it_went_in() {
        let command = Command {
            flags: Flags::TTL.with(Flags::GET),
            number: -7,
            time: i64::MAX,
            value: b"100.25",
            ..Command::new(Op::Set, b"px:ACME")
        };
        let mut bytes = Vec::new();
        command.encode_into(&mut bytes);
        assert_eq!(bytes.len(), command.encoded_len());
        assert_eq!(Command::check(&bytes), Ok(command));
    }

    /// Otherwise the leader would sample request ids as hot keys, and replicas would prefetch them.
    #[test]
    fn the_key_of_a_carried_write_is_not_its_request_id() {
        let mut list = Vec::new();
        push_item(&mut list, b"px:ACME");
        for write in [Command::new(Op::Set, b"px:ACME"), Command { value: &list, ..Command::new(Op::Delete, b"") }] {
            for id in [&b""[..], &b"1-2-x"[..]] {
                let (mut inner, mut carried) = (Vec::new(), Vec::new());
                write.encode_into(&mut inner);
                Command { value: &inner, ..Command::new(Op::Carry, id) }.encode_into(&mut carried);
                assert_eq!(Command::key_in(&inner), Some(&b"px:ACME"[..]));
                assert_eq!(Command::key_in(&carried), Some(&b"px:ACME"[..]));
                assert_eq!(Command::key_in(&carried[..HEAD_BYTES + id.len()]), None);
            }
        }
    }

    #[test]
    fn the_bytes_of_a_command_are_fixed() {
        let mut bytes = Vec::new();
        Command { number: 2, time: 3, value: b"v", flags: Flags::TTL, ..Command::new(Op::Set, b"k") }
            .encode_into(&mut bytes);
        let mut expected = vec![0, 16, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0];
        expected.extend([2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, b'k', b'v']);
        assert_eq!(bytes, expected);
    }

    #[test]
    fn hostile_bytes_are_refused_at_every_length_and_operation() {
        let mut bytes = Vec::new();
        Command { value: b"value", ..Command::new(Op::Set, b"key") }.encode_into(&mut bytes);
        for len in 0..bytes.len() {
            assert!(Command::check(&bytes[..len]).is_err());
        }
        for op in 60..=255 {
            bytes[0] = op;
            assert_eq!(Command::check(&bytes), Err(CommandError::Malformed { op }));
        }
    }

    #[test]
    fn items_must_be_whole_and_come_in_the_right_number() {
        let mut list = Vec::new();
        push_item(&mut list, b"a");
        let encode = |op, value: &[u8]| {
            let mut bytes = Vec::new();
            Command { value, ..Command::new(op, b"") }.encode_into(&mut bytes);
            bytes
        };
        assert_eq!(Command::check(&encode(Op::SetMany, &list)), Err(CommandError::Items { op: Op::SetMany }));
        assert!(Command::check(&encode(Op::Delete, &list)).is_ok());
        assert!(Command::check(&encode(Op::Delete, &list[..4])).is_err());
        assert!(Command::check(&encode(Op::Delete, &[])).is_err());
        push_item(&mut list, b"");
        assert!(Command::check(&encode(Op::SetMany, &list)).is_ok());
    }

    #[test]
    fn absolute_expiry_becomes_a_time_to_live() {
        let encode = |flags, time, number| {
            let mut bytes = Vec::new();
            Command { flags, time, number, ..Command::new(Op::Expire, b"k") }.encode_into(&mut bytes);
            bytes
        };
        for (at, left) in [(1_500, 500), (1_000, 0), (10, 0)] {
            let mut bytes = encode(Flags::ABSOLUTE.with(Flags::IF_LATER), at, 0);
            resolve_absolute(&mut bytes, 1_000);
            assert_eq!(bytes, encode(Flags::TTL.with(Flags::IF_LATER), left, at));
        }
        let mut relative = encode(Flags::TTL, 5, 7);
        resolve_absolute(&mut relative, 1_000);
        assert_eq!(relative, encode(Flags::TTL, 5, 7));
    }
}
