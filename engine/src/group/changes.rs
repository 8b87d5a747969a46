//! The change feed: a group's key changes in log order, without gaps, resumable on any replica.
//!
//! A reader passes the id of the last change it received and gets the following ones. If they were trimmed from the
//! log, or the id belongs to another log, it gets a new id to resume from and must reload its data. Any replica that
//! has reached the new id is recent enough for the reload.
//!
//! The log holds commands, not effects. Each replica records which applied commands changed nothing, and omits them.
//!
//! # Bounds
//! A call returns up to [`COUNT_MAX`] changes and about 256 KiB, though a larger change is still returned. It scans at
//! most 4096 entries. A request for many groups gets a smaller share of each.

mod change;
mod id;

use thiserror::Error;

use crate::base::ids::{GroupId, LogIndex};

#[doc(hidden)]
pub use change::{Change, event_of};
pub(super) use change::{split_by_change, visit_changes};
pub use id::ChangeId;
pub(crate) use id::Proof;

/// Most changes returned by one call.
pub const COUNT_MAX: u64 = 4096;

/// A query for a group's changes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct Wanted {
    /// Key prefix to match. Group-wide changes always match.
    pub prefix: Box<[u8]>,
    /// Lower bound, exclusive; [`ChangeId::END`] for future changes only.
    pub after: ChangeId,
    /// Upper bound, inclusive.
    pub through: ChangeId,
    /// Most changes to return.
    pub count: u64,
    /// Whether to start at the oldest available change if earlier ones are gone.
    pub takes_what_is_left: bool,
    /// Number of groups in the client's request, which share the limits.
    pub groups: u64,
}

impl Wanted {
    /// Returns a query for all changes after `after`.
    #[must_use]
    pub fn behind(after: ChangeId) -> Self {
        let (prefix, through) = (Box::default(), ChangeId::END);
        Self { prefix, after, through, count: COUNT_MAX, takes_what_is_left: false, groups: 1 }
    }
}

/// A reader's position after a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct Progress {
    /// The id to resume from.
    pub after: ChangeId,
    /// Why the call ended.
    pub state: State,
}

/// Why a read of changes ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum State {
    /// There are no more changes for now.
    AtEnd,
    /// A limit was reached; there may be more.
    BrokenOff,
    /// The feed cannot resume from the given id. No changes were returned.
    Lost,
}

/// Why a replica cannot serve the change feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[doc(hidden)]
pub enum Untold {
    /// The group lives elsewhere.
    #[error("this node holds no replica of group {group}")]
    NotHere {
        /// Which group.
        group: GroupId,
    },
    /// The replica's state is incomplete or corrupt.
    #[error("this node is copying group {group}")]
    Copying {
        /// Which group.
        group: GroupId,
    },
    /// The reader has seen more than this replica, or has an id of another cluster.
    #[error("{after} is ahead of this node, which has come to entry {applied} of group {group}")]
    Ahead {
        /// Which group.
        group: GroupId,
        /// The id that the reader passed.
        after: ChangeId,
        /// The last entry applied here.
        applied: LogIndex,
    },
}
