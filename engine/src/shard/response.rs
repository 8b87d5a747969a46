//! The outcome of a request, independent of the client's protocol.

use super::router::{Effect, RoutingTable, Session};
use super::versions::Error;
use crate::base::ids::{EntryId, GroupId, LogIndex};
use crate::base::time::nanos;
use crate::group::output::{Outcome, Refusal};
use crate::quorum::WriteReply;

/// How a request ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response<'a> {
    /// It was executed, with this answer.
    Done(Position, &'a [u8]),
    /// It was appended.
    Accepted(Position),
    /// It was refused, or its outcome is unknown.
    Failed(Failed),
}

/// The entry of a write, or the last entry that a read observed. Within a group, later positions compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The group.
    pub group: GroupId,
    /// How often a loss of its writes had been accepted.
    pub loss_gen: u64,
    /// The entry.
    pub id: EntryId,
}

/// Why a request has no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failed {
    /// If not, the request has had no effect and never will.
    pub may_have_run: bool,
    /// The kind of failure.
    pub code: Code,
    /// Two numbers whose meaning depends on the code.
    pub details: [u64; 2],
    /// The message for the client. It begins with an upper-case code.
    pub text: String,
}

/// The kinds of failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "they are the refusal codes of the native protocol, and documented there")]
pub enum Code {
    Overload,
    NoQuorum,
    NotLeader,
    Unavailable,
    OutOfMemory,
    TooLarge,
    CrossSlot,
    Timeout,
    LeaderLost,
    TooManyHops,
    NotBuilt,
    Stopping,
}

impl<'a> Response<'a> {
    /// Wraps an answer that comes from the node itself rather than from a group.
    #[must_use]
    pub fn of_node(answer: &'a [u8]) -> Self {
        Self::Done(Position::NONE, answer)
    }

    #[inline]
    pub(super) fn of(outcome: &Outcome<'a>, table: &RoutingTable, group: GroupId) -> Self {
        match *outcome {
            Outcome::Done { id, answer } => Self::Done(Position::new(table, group, id), answer),
            Outcome::Accepted { id } => Self::Accepted(Position::new(table, group, id)),
            Outcome::Refused(ref refusal) => Self::Failed(refusal.into()),
            Outcome::Unknown { id } => Self::Failed(Failed::unknown(
                Code::Timeout,
                format!(
                    "UNKNOWN entry {id} of group {group} was appended and not confirmed in time; it may still take effect"
                ),
            )),
        }
    }

    /// Returns its position, unless it failed.
    #[inline]
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        match self {
            Self::Done(at, _) | Self::Accepted(at) => Some(*at),
            Self::Failed(_) => None,
        }
    }

    /// Tells a session how its request with this sequence number has ended.
    #[inline(always)]
    pub fn record(&self, session: &mut Session, sequence: u64, effect: Effect) {
        let Some(Position { group, loss_gen, id }) = self.position() else { return };
        let answer = if let Self::Done(_, answer) = self { Some(answer) } else { None };
        if answer.is_some() && id.index > LogIndex(0) {
            session.record_seen(group, id);
        }
        let is_committed = || answer.is_some_and(|answer| !WriteReply::is_accepted(answer));
        match effect {
            Effect::None => session.record_read(answer.map_or(0, |answer| answer.len())),
            // A blocking pop has timed out.
            Effect::Write if id == EntryId::START => {}
            Effect::Write => session.record_write(sequence, group, id, loss_gen, is_committed()),
        }
    }

    /// Whether it proves that the request has had no effect.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Failed(Failed { may_have_run: false, .. }))
    }
}

impl From<Failed> for Response<'_> {
    fn from(failed: Failed) -> Self {
        Self::Failed(failed)
    }
}

impl Position {
    /// That of an answer that comes from no group.
    pub const NONE: Self = Self { group: GroupId(0), loss_gen: 0, id: EntryId::START };

    /// Returns the position of an entry in the current loss generation.
    #[inline]
    #[must_use]
    pub fn new(table: &RoutingTable, group: GroupId, id: EntryId) -> Self {
        Self { group, loss_gen: table.loss_gen(group), id }
    }
}

impl Failed {
    /// A failure after which the request has not taken effect and never will.
    pub fn refused(code: Code, text: impl Into<String>) -> Self {
        Self { may_have_run: false, code, details: [0; 2], text: text.into() }
    }

    /// A failure after which the request may have taken effect.
    pub fn unknown(code: Code, text: impl Into<String>) -> Self {
        Self { may_have_run: true, ..Self::refused(code, text) }
    }

    /// The refusal of a request that found `what` full.
    #[must_use]
    pub fn overload(what: &str) -> Self {
        Self::refused(Code::Overload, format!("OVERLOAD 1000 {what} is full; retry in 1000 us")).with([1000, 0])
    }

    pub(super) fn starting() -> Self {
        Self::refused(
            Code::Unavailable,
            "UNAVAILABLE this node has not joined the cluster yet; retry, or see `quorate status`",
        )
    }

    /// Sets the details.
    #[must_use]
    pub fn with(self, details: [u64; 2]) -> Self {
        Self { details, ..self }
    }

    /// Returns `None` if the request itself is wrong. That is an error answer, as it is for ordinary commands.
    #[expect(clippy::wildcard_enum_match_arm, reason = "most errors are the request's")]
    pub(super) fn of_versions(error: Error) -> Option<Self> {
        let (code, details) = match error {
            Error::Limit(refusal) => return Some((&refusal).into()),
            Error::Unknown => return Some(Self::unknown(Code::Timeout, error.to_string())),
            Error::NoQuorum { have, need } => (Code::NoQuorum, [have as u64, need as u64]),
            Error::ValueTooLarge { len, max } => (Code::TooLarge, [len as u64, max as u64]),
            Error::PendingFull => (Code::Overload, [100_000, 0]),
            Error::SlotFull => (Code::OutOfMemory, [0; 2]),
            Error::NoLeader | Error::Unavailable => (Code::Unavailable, [0; 2]),
            _ => return None,
        };
        Some(Self::refused(code, error.to_string()).with(details))
    }
}

impl From<&Refusal> for Failed {
    fn from(refusal: &Refusal) -> Self {
        let (code, details) = match *refusal {
            Refusal::NoQuorum { have, need, .. } | Refusal::NoLease { have, need, .. } => {
                (Code::NoQuorum, [have as u64, need as u64])
            }
            Refusal::Diverged { .. } | Refusal::MachineInactive => (Code::Unavailable, [0; 2]),
            Refusal::NoMachine => (Code::NotBuilt, [0; 2]),
            Refusal::NotLeader { leader, .. } => (Code::NotLeader, [u64::from(leader.0), 0]),
            Refusal::NotHere { .. } => (Code::NotLeader, [0; 2]),
            Refusal::Overload { retry_after, .. } => (Code::Overload, [nanos(retry_after) / 1000, 0]),
            Refusal::OutOfMemory { used, max } => (Code::OutOfMemory, [used as u64, max as u64]),
            Refusal::KeyTooLong { len, max }
            | Refusal::ValueTooLarge { len, max }
            | Refusal::CommandTooLarge { len, max } => (Code::TooLarge, [len as u64, max as u64]),
        };
        Self::refused(code, refusal.to_string()).with(details)
    }
}
