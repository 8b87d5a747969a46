//! What read-through needs to know about its leader.

use crate::base::time::Instant;
use crate::config::{GroupConfig, Settings};
use crate::storage::replica::Replica;
use crate::util::sync::pool::Pool;

/// A read-only view of the group at the time of one decision.
pub(in crate::group) struct Facts<'a> {
    pub(in crate::group) now: Instant,
    pub(in crate::group) settings: &'a Settings,
    pub(in crate::group) config: &'a GroupConfig,
    pub(in crate::group) replica: &'a Replica,
    /// Holds the replica's log.
    pub(in crate::group) pool: &'a Pool,
    pub(in crate::group) uncommitted_bytes: usize,
    /// Whether the leader serves, and has applied the entries of earlier leaders.
    pub(in crate::group) may_read: bool,
    pub(in crate::group) is_closing: bool,
    /// Whether the queue of evaluations holds a request, other than the one that is running.
    pub(in crate::group) has_queued: bool,
    pub(in crate::group) has_suspended_script: bool,
    /// Whether eviction may free memory.
    pub(in crate::group) may_make_room: bool,
    /// Whether this turn may produce another answer.
    pub(in crate::group) has_answer_room: bool,
}

impl Facts<'_> {
    /// Whether the leader may append an entry of its own. One would restart a suspended script, or keep a closing group
    /// from draining.
    pub(super) fn may_append(&self) -> bool {
        self.may_read && (!self.is_closing || self.has_queued) && !self.has_suspended_script
    }

    /// Whether the leader may unpin a key, or correct a copy for the sink. That leaves half of the room for uncommitted entries
    /// to requests.
    pub(super) fn may_unpin(&self) -> bool {
        self.may_append() && self.uncommitted_bytes <= self.settings.uncommitted_bytes_max() / 2
    }

    /// Whether a wait for the database that began at `since` is over. The requests queued behind it still have time left.
    pub(super) fn is_late(&self, since: Instant) -> bool {
        since.saturating_add(self.settings.request_timeout / 2) <= self.now
    }
}
