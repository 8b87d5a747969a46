//! The types of a [backup](crate::shard::wal::backup) that groups and the core use.

use serde::{Deserialize, Serialize};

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
