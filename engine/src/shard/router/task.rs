//! A request on its way through the router.

use core::time::Duration;

use crate::base::ids::{GroupId, LogIndex, Slot};
use crate::group::output::Token;
use crate::group::{Level, Request};
use crate::machine::automaton::shared;
use crate::machine::command::Command;
use crate::machine::extension::evaluation;
use crate::machine::listing;
use crate::protocol::serial::Serial;
use crate::shard::versions::Versions;

/// Beyond every entry: such a read sees all that its leader has appended.
pub(super) const EVERYTHING: LogIndex = LogIndex(u64::MAX >> 2);

/// Whether a request that gets no answer may have changed something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It only reads.
    None,
    /// It may write.
    Write,
}

/// A command for one group, decoded once, and how to execute it.
#[derive(Clone, Copy, Debug)]
pub struct Task<'a> {
    /// The group.
    pub group: GroupId,
    /// The slot of its keys, or the group's first slot.
    pub slot: Slot,
    /// The command as it is forwarded and logged.
    pub bytes: &'a [u8],
    /// The same, decoded.
    pub command: Command<'a>,
    /// What to wait for.
    pub level: Level,
    /// The entry that a read must see; 0 for none.
    pub after: LogIndex,
    /// How many nodes have forwarded it.
    pub hops: u8,
    /// Under which the node that has forwarded a write can find out what became of it.
    pub serial: Serial,
    /// Set if an earlier attempt was in doubt: the low bits of the loss generation in which that was not executed.
    pub resent_in: Option<u16>,
}

impl<'a> Task<'a> {
    /// Creates a task of this node at [`Level::Commit`].
    ///
    /// # Panics
    /// If `bytes` is not a command.
    #[inline]
    #[must_use]
    pub fn new(group: GroupId, slot: Slot, bytes: &'a [u8]) -> Self {
        let command = Command::decode(bytes).expect("checked where it entered");
        Self {
            group,
            slot,
            bytes,
            command,
            level: Level::Commit,
            after: LogIndex(0),
            hops: 0,
            serial: Serial::NONE,
            resent_in: None,
        }
    }

    /// Returns whether it reads or writes.
    #[inline]
    #[must_use]
    pub fn effect(&self) -> Effect {
        if self.command.op.is_write() { Effect::Write } else { Effect::None }
    }

    /// Whether it concerns every key of its group.
    #[must_use]
    #[inline]
    pub fn is_group_wide(&self) -> bool {
        let command = &self.command;
        command.op.is_keyless()
            || (command.is_extension()
                && (Versions::is_group_wide(command)
                    || shared::is_group_wide(command)
                    || listing::is_group_wide(command)))
    }

    /// Whether it is the write of a blocking command.
    pub(super) fn is_claim(&self) -> bool {
        evaluation::is_claim(&self.command.executed())
    }

    /// Returns it for another group than the one it was made for. Positions in the log of that one mean nothing here, so a read
    /// sees all that the leader has appended.
    pub(super) fn readdressed(self, group: GroupId) -> Self {
        Self { group, after: if self.effect() == Effect::None { EVERYTHING } else { self.after }, ..self }
    }

    /// Returns it as an input of the engine.
    #[inline]
    #[must_use]
    pub fn request(&self, token: Token) -> Request<'a> {
        let Self { group, slot, bytes, level, after, .. } = *self;
        Request { token, group, slot, command: bytes, level, after }
    }
}

/// A copy of a task, to be sent later or again.
#[derive(Clone, Debug)]
pub struct StoredTask {
    group: GroupId,
    slot: Slot,
    bytes: Vec<u8>,
    level: Level,
    after: LogIndex,
    hops: u8,
    serial: Serial,
    resent_in: Option<u16>,
}

impl StoredTask {
    pub(super) const EMPTY: Self = Self {
        group: GroupId(0),
        slot: Slot(0),
        bytes: Vec::new(),
        level: Level::Commit,
        after: LogIndex(0),
        hops: 0,
        serial: Serial::NONE,
        resent_in: None,
    };

    pub(crate) fn of(task: &Task<'_>) -> Self {
        let mut stored = Self::EMPTY;
        stored.set(task);
        stored
    }

    /// Reuses the buffer.
    #[inline]
    pub(super) fn set(&mut self, task: &Task<'_>) {
        (self.group, self.slot, self.level, self.after) = (task.group, task.slot, task.level, task.after);
        (self.hops, self.serial, self.resent_in) = (task.hops, task.serial, task.resent_in);
        self.bytes.clear();
        self.bytes.extend_from_slice(task.bytes);
    }

    /// Has a blocking command wait no longer than this, and at least a moment.
    pub(super) fn set_patience(&mut self, left: Duration) {
        let time = i64::try_from(left.as_nanos()).unwrap_or(i64::MAX).max(1);
        let mut bytes = Vec::with_capacity(self.bytes.len());
        Command { time, ..self.task().command }.encode_into(&mut bytes);
        self.bytes = bytes;
    }

    #[inline]
    pub(super) fn serial(&self) -> Serial {
        self.serial
    }

    /// Returns the serial that it had.
    #[inline]
    pub(super) fn replace_serial(&mut self, serial: Serial) -> Serial {
        core::mem::replace(&mut self.serial, serial)
    }

    /// Notes that an attempt was not executed in this loss generation. The earliest one counts.
    pub(super) fn record_unexecuted(&mut self, loss_gen: u64) {
        // A claim that fails is tried again unless it may have run, and no element is safe from an accepted loss anyway.
        if !self.task().is_claim() {
            self.resent_in.get_or_insert(short_loss_gen(loss_gen));
        }
    }

    pub(super) fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the task.
    #[must_use]
    pub fn task(&self) -> Task<'_> {
        let Self { level, after, hops, serial, resent_in, .. } = *self;
        Task { level, after, hops, serial, resent_in, ..Task::new(self.group, self.slot, &self.bytes) }
    }
}

/// Returns the bits of a loss generation that [`Task::resent_in`] holds.
pub(super) fn short_loss_gen(loss_gen: u64) -> u16 {
    u16::try_from(loss_gen & u64::from(u16::MAX)).expect("masked")
}
