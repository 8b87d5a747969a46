//! A request on its way through the router.

use core::time::Duration;

use crate::base::ids::{GroupId, LogIndex, Slot};
use crate::group::output::Token;
use crate::group::{Level, Request};
use crate::machine::automaton::shared;
use crate::machine::command::Command;
use crate::machine::listing;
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
        Self { group, slot, bytes, command, level: Level::Commit, after: LogIndex(0), hops: 0 }
    }

    /// Returns whether it reads or writes.
    #[inline]
    #[must_use]
    pub fn effect(&self) -> Effect {
        if self.command.op.is_write() { Effect::Write } else { Effect::None }
    }

    /// Whether it concerns every key of its group.
    #[must_use]
    pub fn is_group_wide(&self) -> bool {
        let command = &self.command;
        command.op.is_keyless()
            || Versions::is_group_wide(command)
            || shared::is_group_wide(command)
            || listing::is_group_wide(command)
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
}

impl StoredTask {
    pub(super) const EMPTY: Self =
        Self { group: GroupId(0), slot: Slot(0), bytes: Vec::new(), level: Level::Commit, after: LogIndex(0), hops: 0 };

    pub(crate) fn of(task: &Task<'_>) -> Self {
        let mut stored = Self::EMPTY;
        stored.set(task);
        stored
    }

    /// Reuses the buffer.
    #[inline]
    pub(super) fn set(&mut self, task: &Task<'_>) {
        (self.group, self.slot, self.level, self.after) = (task.group, task.slot, task.level, task.after);
        self.hops = task.hops;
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

    pub(super) fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the task.
    #[must_use]
    pub fn task(&self) -> Task<'_> {
        Task { level: self.level, after: self.after, hops: self.hops, ..Task::new(self.group, self.slot, &self.bytes) }
    }
}
