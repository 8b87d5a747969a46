//! A request on its way through the router.

use crate::group::{Level, Request};
use crate::ids::{GroupId, LogIndex, Slot};
use crate::machine::command::Command;
use crate::output::Token;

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

    /// Returns it as an input of the engine.
    #[inline]
    #[must_use]
    pub fn request(&self, token: Token) -> Request<'a> {
        let Self { group, slot, bytes, level, after, .. } = *self;
        Request { token, group, slot, command: bytes, level, after }
    }
}

/// A copy of a task of this node, to be sent later or again.
#[derive(Debug)]
pub struct StoredTask {
    group: GroupId,
    slot: Slot,
    bytes: Vec<u8>,
    level: Level,
    after: LogIndex,
}

impl StoredTask {
    pub(super) const EMPTY: Self =
        Self { group: GroupId(0), slot: Slot(0), bytes: Vec::new(), level: Level::Commit, after: LogIndex(0) };

    pub(super) fn of(task: &Task<'_>) -> Self {
        let mut stored = Self::EMPTY;
        stored.set(task);
        stored
    }

    /// Reuses the buffer.
    #[inline]
    pub(super) fn set(&mut self, task: &Task<'_>) {
        (self.group, self.slot, self.level, self.after) = (task.group, task.slot, task.level, task.after);
        self.bytes.clear();
        self.bytes.extend_from_slice(task.bytes);
    }

    pub(super) fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the task.
    #[must_use]
    pub fn task(&self) -> Task<'_> {
        Task { level: self.level, after: self.after, ..Task::new(self.group, self.slot, &self.bytes) }
    }
}
