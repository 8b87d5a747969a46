//! Decides by which rules an entry is applied, so that those of earlier releases keep their replies and digests.
//!
//! What an existing entry does never changes: a log can end in uncommitted entries of any release, and every replica must apply
//! them alike. To correct a command, a release has the leader put a *mark* into its entry, and keeps the earlier rule for
//! entries without one. Clients need not know, and a retry that spans an upgrade is still the same request.
//!
//! Leaders always set the marks of feature versions up to 6, and those of version 7 once the upgrade to it is finalized. Most marks
//! are in the `number` of an [envelope](super::extension):
//!
//! ```text
//!  bits  32..63       21             20              19         18           17         16       0..16
//!        reply limit  revised again  optional token  unwatched  identifying  unlimited  revised  opcode
//! ```
//!
//! The others are in `time`, where their meaning depends on the command. `legacy/cases.txt` has an entry without each mark.

#[cfg(test)]
mod tests;

use super::command::Command;
use super::descriptor::{Descriptor, Fencing, Keys, Right};

pub(super) const REVISED: i64 = 1 << 16;
pub(super) const UNLIMITED: i64 = 1 << 17;
pub(super) const IDENTIFYING: i64 = 1 << 18;
pub(super) const UNWATCHED: i64 = 1 << 19;
pub(super) const OPTIONAL_TOKEN: i64 = 1 << 20;
pub(super) const REVISED_AGAIN: i64 = 1 << 21;
pub(super) const REPLY_LIMIT_SHIFT: u32 = 32;
/// The bits of `number` that hold the reply limit, or 0.
pub(super) const REPLY_LIMIT: i64 = (i32::MAX as i64) << REPLY_LIMIT_SHIFT;
/// All bits of `number` that hold marks.
pub(super) const MARKS: i64 =
    REVISED | UNLIMITED | IDENTIFYING | UNWATCHED | OPTIONAL_TOKEN | REVISED_AGAIN | REPLY_LIMIT;

/// A bit in the `time` of a call to a machine.
pub(super) const FIRES_ALL: i64 = 1 << 32;
/// The `time` of the second entry of an audit.
pub(super) const POLLS: i64 = 1;
/// The `time` of a wake entry.
pub(super) const SHORT: i64 = 1;
/// The `time` of a named user's response in the waiting list.
pub(super) const OWN_NAME: i64 = 1 << 22;

/// The marks of one command. A nested command has its own.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    /// The `number` of an envelope, or 0 for any other command.
    marks: i64,
    time: i64,
}

impl Rules {
    #[inline]
    pub(super) fn of(command: &Command<'_>) -> Self {
        Self { marks: if command.is_extension() { command.number } else { 0 }, time: command.time }
    }

    /// Whether the corrected rules of its family apply. Feature version 3 added those of the delay buffer and of transactions, 4
    /// those of streams, and 5 those of bitmaps and of resuming an instance.
    pub(super) fn is_revised(self) -> bool {
        self.marks & REVISED != 0
    }

    /// Whether the delay buffer's rules of feature version 7 apply.
    pub(super) fn is_revised_again(self) -> bool {
        self.marks & REVISED_AGAIN != 0
    }

    /// Whether only memory limits the collection that it adds to. Otherwise that holds 64 MiB.
    pub(super) fn is_unlimited(self) -> bool {
        self.marks & UNLIMITED != 0
    }

    /// Whether it gives an identity to a stream that has had no entry.
    pub(super) fn is_identifying(self) -> bool {
        self.marks & IDENTIFYING != 0
    }

    /// Whether it keeps the watches of a key that exists.
    pub(super) fn is_unwatched(self) -> bool {
        self.marks & UNWATCHED != 0
    }

    /// Whether it needs no fencing token, although one that it presents must be current.
    pub(super) fn has_optional_token(self) -> bool {
        self.marks & OPTIONAL_TOKEN != 0
    }

    /// Returns the most bytes that the leader allows for the reply, if it has stated that.
    pub(super) fn reply_limit(self) -> Option<usize> {
        usize::try_from(self.marks >> REPLY_LIMIT_SHIFT).ok().filter(|bytes| *bytes > 0)
    }

    /// Returns the most bytes that a pop without a [reply limit](Self::reply_limit) may answer, if its `time` states that.
    pub(super) fn pop_limit_in_time(self) -> Option<usize> {
        usize::try_from(self.time).ok().filter(|bytes| *bytes > 0)
    }

    /// Whether a call fires all due timers before its input, however many they are.
    pub(super) fn fires_all_timers(self) -> bool {
        self.time & FIRES_ALL != 0
    }

    /// Whether a difference that an audit finds leads to a poll. Otherwise it is a fault.
    pub(super) fn polls(self) -> bool {
        self.time == POLLS
    }

    /// Whether a wake entry fires fewer timers, so that its turn is short.
    pub(super) fn is_short_wake(self) -> bool {
        self.time == SHORT
    }

    /// Whether a user who responds for another party needs the request's permission.
    pub(super) fn requires_own_name(self) -> bool {
        self.time == OWN_NAME
    }
}

/// The reply to [`Op::Hosted`](super::command::Op::Hosted) and its query. Request ids store it, so it must not change.
pub(super) const NO_HOSTED_MACHINE: &str =
    "ERR this node has no state machine of its host's own: it is given by the program that embeds the engine";

pub(super) fn describe_hosted(command: &Command<'_>) -> Option<&'static Descriptor> {
    const APPLY: Descriptor = Descriptor {
        right: Right::Both,
        fencing: Fencing::Required,
        ..Descriptor::write("sm.apply", Keys::Name, |_| 0)
    };
    Some(if command.op.is_write() { &APPLY } else { &const { Descriptor::read("sm.state", Keys::Name) } })
}
