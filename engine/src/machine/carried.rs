//! The envelope that attaches a fencing token or a request id to a write.
//!
//! Most writes have neither and need no envelope. The others are wrapped in an [`Op::Carry`] whose value is the
//! unchanged encoded command, so each command has only one encoding. Keyless commands span slots and cannot be wrapped.
//!
//! ```text
//!  Carry { flags: what there is, number, time: the token, key: the id, value: [ command ] }
//! ```
//!
//! A [position](super::order) may precede the id in the key.

use super::command::{Command, Flags, Op};
use super::order::POSITION_BYTES;
use crate::base::ids::{EntryId, Epoch, LogIndex};

/// The fencing token and request id of a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Carried<'a> {
    /// The token of the lease that authorizes the write.
    pub fence: Option<EntryId>,
    /// The request id, which makes retries idempotent.
    pub request: Option<&'a [u8]>,
}

const HAS_FENCE: Flags = Flags(1);
const HAS_REQUEST: Flags = Flags(1 << 1);
pub(super) const HAS_POSITION: Flags = Flags(1 << 2);

impl<'a> Carried<'a> {
    /// Unwraps a validated [`Op::Carry`] into its options and inner command.
    #[must_use]
    pub fn read(command: &Command<'a>) -> Option<(Self, Command<'a>)> {
        let inner = Command::decode(command.value).ok()?;
        let token =
            EntryId { epoch: Epoch(command.number.cast_unsigned()), index: LogIndex(command.time.cast_unsigned()) };
        let fence = command.flags.has(HAS_FENCE).then_some(token);
        Some((Self { fence, request: Self::request_of(command) }, inner))
    }

    /// Returns the request id of a validated command, if it is an envelope with one.
    #[inline]
    #[must_use]
    pub fn request_of(command: &Command<'a>) -> Option<&'a [u8]> {
        let start = if command.flags.has(HAS_POSITION) { POSITION_BYTES } else { 0 };
        command.key.get(start..).filter(|_| command.op == Op::Carry && command.flags.has(HAS_REQUEST))
    }

    /// Whether there is neither a token nor a request id.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.fence.is_none() && self.request.is_none()
    }

    /// Wraps an encoded command in an envelope with these options.
    #[must_use]
    pub fn around(&self, command: &'a [u8]) -> Command<'a> {
        let token = self.fence.unwrap_or(EntryId::START);
        let has_fence = if self.fence.is_some() { HAS_FENCE } else { Flags::default() };
        let has_request = if self.request.is_some() { HAS_REQUEST } else { Flags::default() };
        Command {
            op: Op::Carry,
            flags: has_fence.with(has_request),
            number: token.epoch.0.cast_signed(),
            time: token.index.0.cast_signed(),
            key: self.request.unwrap_or_default(),
            value: command,
        }
    }

    /// Whether an envelope and the write inside it are valid.
    pub(super) fn is_valid(command: &Command<'_>) -> bool {
        let is_known = command.flags.0 & !HAS_FENCE.with(HAS_REQUEST).with(HAS_POSITION).0 == 0;
        let is_whole = !command.flags.has(HAS_POSITION) || command.key.len() >= POSITION_BYTES;
        // Lease commands take no request id: a replayed reply would promise time that has already passed.
        let has_id = command.flags.has(HAS_REQUEST);
        // Envelopes do not nest, which bounds the work on untrusted input.
        let is_inner = |inner: Command<'_>| {
            let is_apt = inner.op != Op::Carry && !(has_id && inner.op == Op::Lease);
            is_apt && inner.op.is_write() && !inner.op.is_keyless() && inner.validate().is_ok()
        };
        is_known && is_whole && Command::decode(command.value).is_ok_and(is_inner)
    }
}
