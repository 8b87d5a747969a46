//! One waiting request, and the rules by which each kind of wait ends.

use core::hash::{Hash, Hasher};

use crate::base::ids::{EntryId, LogIndex};
use crate::base::time::Instant;
use crate::group::output::{Ended, Refusal, Token};
use crate::machine::command::Command;

/// A request in the table.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) kind: Kind,
    pub(crate) token: Token,
    pub(crate) deadline: Instant,
    pub(crate) level: Level,
    /// Encoded. Empty if the request will not run again.
    pub(crate) command: Vec<u8>,
    /// The entry by which the request may take effect. With one, a failure leaves the outcome unknown.
    pub(crate) entry: Option<EntryId>,
    /// Its rank in the order of arrival, from 1. It is 0 until the first admission.
    pub(super) number: u64,
}

impl Waiter {
    #[inline]
    pub(crate) fn new(kind: Kind, token: Token, deadline: Instant) -> Self {
        Self { kind, token, deadline, level: Level::Commit, command: Vec::new(), entry: None, number: 0 }
    }

    #[inline]
    pub(crate) fn with_command(self, command: Vec<u8>, level: Level) -> Self {
        Self { command, level, ..self }
    }

    pub(crate) fn with_entry(self, id: EntryId) -> Self {
        Self { entry: Some(id), ..self }
    }

    #[inline]
    pub(crate) fn decoded(&self) -> Command<'_> {
        Command::decode(&self.command).expect("checked before it waited")
    }

    /// Returns the outcome of a failed wait.
    pub(crate) fn failure(&self, refusal: Refusal) -> Ended {
        self.entry.map_or(Ended::Refused(refusal), |id| Ended::Unknown { id })
    }
}

/// Omits the number, which depends on requests that have ended.
impl Hash for Waiter {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self { kind, token, deadline, level, command, entry, number: _ } = self;
        (kind, token, deadline, *level as u8, command, entry).hash(state);
    }
}

/// How much of an acknowledgement a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// The leader has appended it.
    Accepted,
    /// W replicas hold it, and it was executed.
    Commit,
    /// As `Commit`, and no replica or cache serves an older value any more: see
    /// [`Engine::read`](crate::engine::Engine::read). Reads at the leader use this level to be consistent with those.
    Coherent,
    /// As `Commit`; the host keeps the answer back until a database has it: see [`sink`](crate::shard::sink).
    Sink,
    /// As `Commit`, for data restored from a database. The host does not wait for a sink.
    Restored,
    /// As `Commit`, but it takes effect only when a database has agreed, and is answered that it waits: see
    /// [`proposed`](crate::machine::proposed).
    Decided,
}

/// What a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    /// The read lease, or an earlier write of its connection.
    Read,
    /// A write quorum that has its lease renewal.
    Renewal,
    /// `need` followers that hold the entry at `index`.
    Acks { need: u8, index: LogIndex },
    /// Its turn in the queue of queue.
    Queued,
    /// The end of a long entry.
    HeldUp,
    /// Its answer to become coherent. The reader leases bound this wait.
    Held,
    /// A lease to become free, or a key to change.
    Blocked,
    /// Members that confirm the leader.
    QuorumRead,
    /// The replicas that the write names.
    QuorumWrite,
    /// A row from the database.
    Miss,
    /// The fate of an entry whose leader was deposed. Like plain writes, these time out in log order.
    Orphan,
}

impl Kind {
    #[inline]
    pub(crate) const fn rules(self) -> Rules {
        let usual = Rules {
            clock: Clock::Alarm,
            lack: Lack::Quorum,
            is_blocked: false,
            ends_on_closing: false,
            ends_on_quorum_loss: false,
        };
        match self {
            Self::Renewal | Self::QuorumRead | Self::QuorumWrite => usual,
            Self::Read => Rules { lack: Lack::Lease, ends_on_quorum_loss: true, ..usual },
            Self::Queued | Self::HeldUp => Rules { lack: Lack::Capacity, ends_on_quorum_loss: true, ..usual },
            Self::Held | Self::Orphan => Rules { clock: Clock::None, ..usual },
            Self::Acks { .. } => Rules { clock: Clock::Timer, ends_on_closing: true, ..usual },
            Self::Blocked => Rules { clock: Clock::Timer, is_blocked: true, ends_on_closing: true, ..usual },
            Self::Miss => Rules { ends_on_closing: true, ..usual },
        }
    }
}

/// How a kind of waiter is counted, timed and refused.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    pub(super) clock: Clock,
    pub(crate) lack: Lack,
    /// Whether it waits for another client. Such requests have their own limit, and a shutdown refuses them.
    pub(crate) is_blocked: bool,
    /// Whether a cutover or handover refuses it rather than wait for it.
    pub(crate) ends_on_closing: bool,
    /// Whether it times out as soon as the leader finds that it has no quorum.
    pub(crate) ends_on_quorum_loss: bool,
}

/// What watches a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Clock {
    /// The group's alarm. The timeout is fixed, so deadlines come in arrival order.
    Alarm,
    /// A timer of its own, because the request chooses its timeout.
    Timer,
    None,
}

/// What the refusal after a timeout reports as missing.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Lack {
    Lease,
    Quorum,
    /// Overload, unless the quorum is missing too.
    Capacity,
}

/// Why a wait fails.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Cause {
    /// With the present time.
    Timeout(Instant),
    Refused(Refusal),
}

/// Who replies to a request whose wait has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// The leader sends its [failure outcome](Waiter::failure).
    Default,
    /// Its feature has replied, or has passed the request on.
    Sent,
}
