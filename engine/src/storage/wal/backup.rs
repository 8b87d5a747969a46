//! Backups. That of a group is a log with one checkpoint, which its leader gives out page by page.
//!
//! # Source
//! `docs/replication.md`, "Backups".

use serde::{Deserialize, Serialize};

use super::{Disk, Recovery, WalError};
use crate::base::slots::SlotRange;
use crate::config::Config;
use crate::group::SavedGroup;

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

/// The backup of one group, read and verified.
#[derive(Debug)]
pub struct GroupBackup(pub(crate) SavedGroup);

impl GroupBackup {
    /// Reads it, and compares its state with the digest that the leader had.
    ///
    /// # Errors
    /// See [`WalError`].
    pub fn read(disk: &mut impl Disk) -> Result<Self, WalError> {
        let mut recovery = Recovery::default();
        recovery.read(disk, &Config::default().build().expect("the default settings"), |_| true)?;
        match <[SavedGroup; 1]>::try_from(recovery.into_groups()) {
            Ok([group]) if group.is_sound => Ok(Self(group)),
            Ok(_) | Err(_) => Err(WalError::Damaged("it does not hold one whole group")),
        }
    }

    /// Returns its slots.
    #[must_use]
    pub fn slots(&self) -> SlotRange {
        self.0.replica.slots()
    }

    /// Returns how many keys it has.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.0.replica.key_count()
    }

    /// Returns the numbers that its leader knew.
    #[must_use]
    pub fn floors(&self) -> Floors {
        self.0.description.floors()
    }
}
