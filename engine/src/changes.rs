//! What has changed, in the order of the log, for whoever must miss nothing and may ask one replica after another.
//!
//! A reader shows the id of the last change it has. It is told those behind it, or that it cannot go on: because they have left the log, or
//! because the log is another one than that which the id is from. Then it gets an id to go on from, and has to read anew what it keeps; whatever
//! it reads after that, at a replica that has come as far, is as new.
//!
//! The log holds what was asked for. What of it has changed nothing is left out: each replica knows that of the entries it has applied.
//!
//! # Bounds
//! [`COUNT_MAX`] changes at a time and about 256 KiB of them, but one in any case. After 4096 entries a reader is to ask again. Who asks about
//! many groups at once gets less of each, so that all of them together are not too many.

mod id;
mod told;

use core::ops::ControlFlow;

use thiserror::Error;

use crate::entry::Entry;
use crate::group::Group;
use crate::ids::{GroupId, LogIndex};
use crate::machine::command::Command;
use crate::planted;
use crate::sync::pool::Pool;

pub use id::ChangeId;
pub(crate) use id::Proof;
pub use told::{Change, event_of};

/// Most changes told at a time.
pub const COUNT_MAX: u64 = 4096;
const BYTES_MAX: u64 = 256 << 10;
const ENTRIES_MAX: u64 = 4096;
/// Of so many groups at once everybody gets as much as of one.
const SHARED_BY: u64 = 8;

/// Which changes of a group are asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// What their keys begin with; those of whole groups are told in any case.
    pub prefix: Box<[u8]>,
    /// They stand behind this; [`ChangeId::END`] for those that come from now on.
    pub after: ChangeId,
    /// And before or at this.
    pub through: ChangeId,
    /// At most so many.
    pub count: u64,
    /// Whether it is all right if the first ones are not there any more.
    pub takes_what_is_left: bool,
    /// Of how many groups changes are asked for at once.
    pub groups: u64,
}

impl Wanted {
    /// Returns all that there are behind `after`.
    #[must_use]
    pub fn behind(after: ChangeId) -> Self {
        let (prefix, through) = (Box::default(), ChangeId::END);
        Self { prefix, after, through, count: COUNT_MAX, takes_what_is_left: false, groups: 1 }
    }
}

/// How far a reader has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Where it goes on.
    pub after: ChangeId,
    /// What there is for it.
    pub state: State,
}

/// What there is for a reader behind what it was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Nothing, so far.
    AtEnd,
    /// Perhaps more.
    BrokenOff,
    /// It was told nothing, as it cannot go on from where it was.
    Lost,
}

/// Why a replica tells nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Untold {
    /// The group lives elsewhere.
    #[error("this node holds no replica of group {group}")]
    NotHere {
        /// Which group.
        group: GroupId,
    },
    /// Its state is not whole, or known to be wrong.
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
        /// What the reader has shown.
        after: ChangeId,
        /// The last entry applied here.
        applied: LogIndex,
    },
}

/// Calls `visit` for the changes of a group that are wanted, in their order.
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
    // The log goes back as far as that.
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
                // Planted bug 44: whoever goes on from here misses the rest of the entry.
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
