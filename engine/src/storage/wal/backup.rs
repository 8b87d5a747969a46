//! The types of a [backup](crate::shard::wal::backup) that groups and the core use.

use core::time::Duration;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::WalError;
use super::record::{Head, visit_records};
use crate::base::ids::{Epoch, GroupId, LogIndex};
use crate::protocol::entry::Entries;

/// The longest time for which a leader holds its commits.
pub(crate) const HOLD_MAX: Duration = Duration::from_secs(1);

/// Where the logs of a backup end: if they have a write, they have every write that was committed before that was sent.
///
/// The client has every leader [hold](crate::engine::Engine::hold_commits) its commits behind its last entry, which is its *mark*.
/// Only when all have answered does it release them. So there is a moment at which all hold. An entry up to a mark was sent before
/// that moment, and whatever was committed by then lies at or before a mark. No clocks are compared.
#[derive(Debug, Default)]
pub struct Cut(BTreeMap<GroupId, Mark>);

/// A hold that has lasted until its release.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub(crate) group: GroupId,
    /// The promise of the leader. The other fields mean nothing to another one.
    pub(crate) epoch: Epoch,
    pub(crate) last: LogIndex,
    pub(crate) released_ns: u64,
}

/// The last entry in the pages that a client has read of one group. Any later leader can continue from there.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Position {
    pub(crate) group: GroupId,
    pub(crate) entry: (Epoch, LogIndex),
}

/// The cursor of a client that has the state of a group, and reads only entries.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct LogCursor {
    pub(crate) position: Position,
    /// Without it, the pages end with the last applied entry.
    pub(crate) mark: Option<Mark>,
}

impl Cut {
    /// Adds the marks that a [release](crate::engine::Engine::release_commits) has returned. Of two leaders, the later one counts.
    ///
    /// # Errors
    /// They are malformed.
    pub fn add(&mut self, marks: &[u8]) -> Result<(), WalError> {
        let marks: Vec<Mark> = postcard::from_bytes(marks).map_err(|_| WalError::Damaged("a mark is malformed"))?;
        for mark in marks {
            if self.0.get(&mark.group).is_none_or(|known| known.epoch < mark.epoch) {
                self.0.insert(mark.group, mark);
            }
        }
        Ok(())
    }
}

impl Default for Position {
    /// That of a client without a page.
    fn default() -> Self {
        Self { group: GroupId(0), entry: (Epoch(0), LogIndex(0)) }
    }
}

impl Position {
    /// Moves behind the next page.
    ///
    /// # Errors
    /// The page is malformed.
    pub fn advance(&mut self, page: &[u8]) -> Result<(), WalError> {
        visit_records(page, |head, body| {
            if let Head::Begin(group, beginning) = head {
                *self = Self { group, entry: beginning.applied };
            } else if matches!(head, Head::Entries { .. }) {
                let last = Entries::new(body).last().and_then(Result::ok);
                let id = last.ok_or(WalError::Damaged("a log is malformed"))?.id();
                self.entry = (id.epoch, id.index);
            }
            Ok(())
        })
    }

    /// Returns the cursor of the entries that the leader has applied since. The state must have been read to its end.
    #[must_use]
    pub fn cursor(self) -> Vec<u8> {
        LogCursor { position: self, mark: None }.encode()
    }

    /// As [`Position::cursor`], for the entries up to a cut, if the group has a mark there. Its pages end only when the leader has
    /// confirmed that it led throughout its hold.
    #[must_use]
    pub fn cursor_to(self, cut: &Cut) -> Option<Vec<u8>> {
        cut.0.get(&self.group).map(|mark| LogCursor { position: self, mark: Some(*mark) }.encode())
    }
}

impl LogCursor {
    /// No other cursor begins with this: it is too long for the varint of a group.
    const TAG: [u8; 5] = [0xFE; 5];

    pub(crate) fn encode(self) -> Vec<u8> {
        postcard::to_vec(&(Self::TAG, self)).expect("plain data")
    }

    pub(crate) fn decode(cursor: &[u8]) -> Option<Self> {
        postcard::from_bytes(cursor.strip_prefix(&Self::TAG)?).ok()
    }
}

/// Why a node gives no page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PageError {
    /// It does not serve the group.
    #[error("NOTLEADER this thread does not lead the group; use the port that CLUSTER SLOTS names")]
    NotLeader,
    /// It may have been deposed, and is finding out.
    #[error("TRYAGAIN the leader is renewing its read lease")]
    NoLease,
    /// The cursor is malformed or has expired, or what follows it has left the log.
    #[error("ERR the cursor is invalid or too old; read the group again from the beginning")]
    Cursor,
}

/// The greatest of each number that a cluster has given out. A cluster that is restored continues above them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Floors {
    /// Fencing tokens begin with it.
    pub epoch: u64,
    /// The loss generation.
    pub loss_gen: u64,
    /// Of any node.
    pub incarnation: u64,
    /// Of the keys of the consistent core.
    pub key_version: u64,
}

impl Floors {
    /// Returns the greater of each.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        self.combine(other, u64::max)
    }

    /// Adds a number to each.
    #[must_use]
    pub fn advanced_by(self, jump: u64) -> Self {
        self.combine(self, |floor, _| floor.saturating_add(jump))
    }

    fn combine(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            epoch: combine(self.epoch, other.epoch),
            loss_gen: combine(self.loss_gen, other.loss_gen),
            incarnation: combine(self.incarnation, other.incarnation),
            key_version: combine(self.key_version, other.key_version),
        }
    }
}
