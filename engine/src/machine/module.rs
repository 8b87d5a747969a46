//! The interface of a command family that has replicated state of its own.
//!
//! A [`Module`] describes the family's commands; a [`ModuleState`] holds its records in one group. Digests, snapshots,
//! scrubbing, the memory limit, request ids, timeouts and blocking reads then need no further code. To add a family,
//! implement both and list it in [`registry`](super::registry).
//!
//! Commands are [envelopes](super::extension). A write nested in an [`Access::Internal`] command runs with that entry.
//! One nested in an [`Access::Write`] is only validated and stored: caches, sinks and change streams learn of a changed
//! key from the entry's bytes, so the leader must later append an entry that names the write.

use core::any::Any;
use core::fmt::Debug;
use core::panic::{RefUnwindSafe, UnwindSafe};

use super::answer::AnswerSink;
use super::command::Command;
use super::keys::key_clock::KeyClock;
use super::keys::kv::{Garbage, Kv};
use super::leases::lease::{self, At, Lease};
use super::table::{Changed, Divisible, Table, Totals};
use crate::base::feature::FeatureVersion;
use crate::base::ids::Slot;
use crate::base::slots::SlotRange;
use crate::base::time::LogTime;

/// What can be told from the bytes of a family's commands.
pub(super) trait Module: Sync {
    /// Classifies a command; `None` if the family has no such command.
    fn classify(&self, command: &Command<'_>) -> Option<Access>;

    /// Returns the feature version that added an envelope's command, nested commands excluded.
    fn min_version(&self, _command: &Command<'_>) -> FeatureVersion {
        FeatureVersion::V2
    }

    /// Whether feature version 3 has [revised](super::extension) the rules of a write.
    fn has_revision(&self, _command: &Command<'_>) -> bool {
        false
    }

    /// Checks the arguments of an untrusted command, and which commands are nested in it.
    fn is_valid(&self, command: &Command<'_>) -> bool;

    /// Returns the most bytes by which applying a write can raise [`Totals::used_bytes`], nested writes excluded.
    fn growth_max(&self, command: &Command<'_>) -> usize;

    /// Returns the length and the limit of an argument that is too long.
    fn oversized(&self, _command: &Command<'_>) -> Option<(usize, usize)> {
        None
    }

    /// Whether the leader's host puts its wall clock into the command's `time`, unless that is set already.
    fn needs_wall_clock(&self, _command: &Command<'_>) -> bool {
        false
    }

    /// Creates the empty state of one group.
    fn new_state(&self) -> Box<dyn ModuleState>;
}

/// How a command is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    /// A read that may wait for `Command::time` nanoseconds: see [`ModuleState::blocks_on`].
    BlockingRead,
    Write,
    /// A write that only the leader appends; refused from clients.
    Internal,
}

/// A family's records in one group.
///
/// Records that arrive in a snapshot are only known to decode one by one, so no method may panic if they contradict
/// each other.
pub(super) trait ModuleState: Any + Debug + Send + Sync + UnwindSafe + RefUnwindSafe {
    fn table(&self) -> &dyn Divisible;

    fn table_mut(&mut self) -> &mut dyn Divisible;

    fn totals(&self) -> Totals;

    /// Hands over what takes long to free, before the state is dropped.
    fn discard(&mut self, _garbage: &mut Garbage) {}

    /// Moves large records out of the same module's state in a retired group, with their times `delay_ns` later. The
    /// records that it leaves are copied.
    fn inherit(&mut self, _source: &mut dyn Any, _slots: SlotRange, _delay_ns: u64) -> Result<(), Changed> {
        Ok(())
    }

    /// Applies a committed write.
    fn apply(&mut self, context: &mut Context<'_>, command: &Command<'_>, answer: &mut AnswerSink<'_>);

    /// Answers a read.
    fn read(&self, time: LogTime, command: &Command<'_>, answer: &mut AnswerSink<'_>);

    /// Returns the topic that a blocking read must wait for, or `None` to answer it now. See [`Context::wake`].
    fn blocks_on(&self, _command: &Command<'_>) -> Option<Vec<u8>> {
        None
    }

    /// Gives the leader up to `max` internal commands for the records that are due at `time`. Applying them must
    /// make progress, because the leader asks again as soon as they are applied.
    fn due(&self, _time: LogTime, _max: usize, _append: &mut Append<'_>) {}

    /// Gives the leader the internal commands that must precede `command`, as it depends on an overdue record.
    fn overdue(&self, _at: (Slot, LogTime), _command: &Command<'_>, _append: &mut Append<'_>) {}
}

/// Takes a command for the log, with its slot.
pub(super) type Append<'a> = dyn FnMut(Slot, &Command<'_>) + 'a;

/// The entry being applied, and what a module may do outside its own records.
pub(super) struct Context<'a> {
    pub(super) at: At,
    pub(super) keys: Keys<'a>,
    pub(super) notices: &'a mut Vec<Notice>,
}

/// The keys of the group, guarded by their leases.
pub(super) struct Keys<'a> {
    pub(super) kv: &'a mut Kv,
    pub(super) leases: &'a Table<Lease>,
    pub(super) clock: KeyClock,
}

impl Context<'_> {
    /// Executes a write that is nested in the entry, as a client without a fencing token would.
    ///
    /// A replica that is installing a snapshot may get another answer. Its records are replaced afterwards, but until
    /// then the answer must not decide which other writes run.
    pub(super) fn write(&mut self, write: &Command<'_>, answer: &mut AnswerSink<'_>) {
        match lease::check(self.keys.leases, self.at, None, write) {
            Ok(()) => self.keys.kv.apply_in(self.at.slot, self.keys.clock.moment(self.at.time), write, answer),
            Err(fenced) => answer.error_with(|| fenced.to_string()),
        }
    }

    /// Answers the reads of `key` that are blocked on `topic`, or on any topic. Start topics with a byte that no
    /// other module uses.
    pub(super) fn wake(&mut self, key: &[u8], topic: Option<Vec<u8>>) {
        self.notices.push(Notice::Wake { key: key.to_vec(), topic });
    }

    /// Publishes a pub/sub message, at most once: only the leader sends it.
    pub(super) fn publish(&mut self, channel: Vec<u8>, payload: Vec<u8>) {
        self.notices.push(Notice::Publish { channel, payload });
    }
}

/// What the leader does after applying an entry of a module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    /// See [`Context::wake`].
    Wake { key: Vec<u8>, topic: Option<Vec<u8>> },
    /// See [`Context::publish`].
    Publish { channel: Vec<u8>, payload: Vec<u8> },
}
