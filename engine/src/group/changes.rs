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

mod id;
mod told;

use core::ops::ControlFlow;

use thiserror::Error;

use crate::base::ids::{GroupId, LogIndex};
use crate::base::planted;
use crate::group::Group;
use crate::machine::command::Command;
use crate::protocol::entry::Entry;
use crate::util::sync::pool::Pool;

pub use id::ChangeId;
pub(crate) use id::Proof;
pub use told::{Change, event_of};

/// Most changes returned by one call.
pub const COUNT_MAX: u64 = 4096;
const BYTES_MAX: u64 = 256 << 10;
const ENTRIES_MAX: u64 = 4096;
/// A request for up to this many groups gets the full limits for each.
const SHARED_BY: u64 = 8;

/// A query for a group's changes.
#[derive(Clone, Debug, PartialEq, Eq)]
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
pub struct Progress {
    /// The id to resume from.
    pub after: ChangeId,
    /// Why the call ended.
    pub state: State,
}

/// Why a read of changes ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

/// Calls `visit` for each matching change of a group, in order.
pub(crate) fn tell(
    group: &Group,
    pool: &Pool,
    wanted: &Wanted,
    visit: impl FnMut(ChangeId, &Change<'_>),
) -> Result<Progress, Untold> {
    let copying = Untold::Copying { group: group.id() };
    let is_whole = group.whole_state().is_some() || group.has_complete_log();
    let last = group.last_change(pool).filter(|_| is_whole).ok_or(copying)?;
    let (applied, after, known) = (group.told(), wanted.after, group.changes_known_from());
    if after != ChangeId::END && after.seen() > applied {
        return Err(Untold::Ahead { group: group.id(), after, applied });
    }
    if after == ChangeId::END {
        return Ok(Progress { after: last, state: State::AtEnd });
    }
    // Planted bug 43: any id will do.
    if !(wanted.takes_what_is_left || group.continues(pool, after) || planted::is(43)) {
        return Ok(Progress { after: last, state: State::Lost });
    }
    let mut teller = Teller { wanted, after, state: State::AtEnd, looked_at: 0, count: 0, bytes: 0, visit };
    // `known` is never before the start of the log.
    let from = after.index.max(known);
    let read = group.read_log(pool, from, |entry| {
        if entry.id().index > applied {
            return ControlFlow::Break(());
        }
        teller.look_at(entry, group)
    });
    read.expect("whatever is known stands in the log");
    Ok(Progress { after: teller.after, state: teller.state })
}

struct Teller<'a, V> {
    wanted: &'a Wanted,
    after: ChangeId,
    state: State,
    looked_at: u64,
    count: u64,
    bytes: u64,
    visit: V,
}

impl<V: FnMut(ChangeId, &Change<'_>)> Teller<'_, V> {
    fn look_at(&mut self, entry: &Entry<'_>, group: &Group) -> ControlFlow<()> {
        if entry.id().index > self.wanted.through.index {
            return ControlFlow::Break(());
        }
        if self.looked_at >= self.share_of(ENTRIES_MAX) || self.is_full() {
            self.state = State::BrokenOff;
            return ControlFlow::Break(());
        }
        self.looked_at += 1;
        let mut number = 0;
        group.visit_writes(entry, |write| self.tell(entry, write, &mut number));
        if self.state == State::BrokenOff {
            return ControlFlow::Break(());
        }
        self.after = self.after.max(ChangeId::behind(entry));
        ControlFlow::Continue(())
    }

    fn is_full(&self) -> bool {
        self.count >= self.wanted.count.min(self.share_of(COUNT_MAX)) || self.bytes > self.share_of(BYTES_MAX)
    }

    fn share_of(&self, all: u64) -> u64 {
        (all * SHARED_BY / self.wanted.groups.max(SHARED_BY)).max(1)
    }

    /// `number` counts the changes of the entry.
    fn tell(&mut self, entry: &Entry<'_>, write: &Command<'_>, number: &mut u64) {
        told::tell(write, |change| {
            *number += 1;
            let id = ChangeId::new(entry, *number);
            let is_meant = change.key.is_none_or(|key| key.starts_with(&self.wanted.prefix));
            if id <= self.wanted.after || id > self.wanted.through || !is_meant {
                return;
            }
            if self.is_full() {
                // Planted bug 44: a reader that resumes here misses the rest of the entry.
                self.after = if planted::is(44) { ChangeId::behind(entry) } else { self.after };
                self.state = State::BrokenOff;
                return;
            }
            self.count += 1;
            self.bytes += change.len_bytes() as u64;
            self.after = id;
            (self.visit)(id, &change);
        });
    }
}
