//! Whether the disk of a CPU's write-ahead log is fit for a leader.
//!
//! A leader's own disk must be among the W, so a slow one delays every write. A replica with an unfit disk reports its group as
//! [unled](crate::engine::Engine::unled), and the core chooses another leader. No safety rule depends on this.
//!
//! # Time and units
//! The host's monotonic clock.

use core::time::Duration;

use crate::base::ids::LogIndex;
use crate::base::time::Instant;
use crate::group::{Group, Role, Shared};

/// How long leaders ask to be replaced. One that the core chooses later, as a last resort, stays until there is new evidence.
const RESIGN_FOR: Duration = Duration::from_secs(2);
/// How long after its last slow sync a disk counts as slow.
const SLOW_FOR: Duration = Duration::from_secs(10);

/// What the groups of one CPU know of their disk.
#[derive(Debug, Default)]
pub(crate) struct DiskHealth {
    /// Whether the log has taken nothing for as long as a request may wait.
    is_stalled: bool,
    is_full: bool,
    resigns_until: Instant,
    slow_until: Instant,
    /// A longer sync shows that a slow disk has not recovered.
    sync_max: Duration,
}

impl DiskHealth {
    pub(crate) fn set_stalled(&mut self, is_stalled: bool) {
        self.is_stalled = is_stalled;
    }

    pub(crate) fn set_full(&mut self, is_full: bool) {
        self.is_full = is_full;
    }

    /// Records that followers would commit much sooner without this disk. It stays slow while syncs exceed `sync_max`.
    pub(crate) fn record_slow(&mut self, now: Instant, sync_max: Duration) {
        self.resigns_until = now.saturating_add(RESIGN_FOR);
        self.slow_until = now.saturating_add(SLOW_FOR);
        self.sync_max = sync_max;
    }

    pub(crate) fn record_sync(&mut self, now: Instant, took: Duration) {
        self.is_stalled = false;
        if self.is_slow(now) && took > self.sync_max {
            self.slow_until = now.saturating_add(SLOW_FOR);
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(crate) fn is_slow(&self, now: Instant) -> bool {
        now < self.slow_until
    }

    pub(crate) fn is_unfit(&self, now: Instant) -> bool {
        self.is_stalled || self.is_full || self.is_slow(now)
    }
}

impl Group {
    /// Whether another replica should lead because of this one's disk.
    pub(in crate::group) fn declines_for_disk(&self, shared: &Shared, now: Instant) -> bool {
        let disk = &shared.disk;
        match &self.role {
            Role::Leader(leader) => {
                disk.is_stalled
                    || (now < disk.resigns_until && leader.reachable(&shared.links) > self.config.write_quorum)
            }
            Role::Candidate(_) => disk.is_stalled,
            Role::Follower(_) => disk.is_unfit(now),
        }
    }

    /// Returns the last entry of a leader, unless its own disk has that.
    pub(crate) fn last_unsynced(&self) -> Option<LogIndex> {
        Some(self.replica.log.last()).filter(|last| self.awaits_own_disk(*last))
    }

    /// Whether it leads, and cannot commit an entry before its next sync.
    pub(crate) fn awaits_own_disk(&self, index: LogIndex) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.synced.is_some_and(|synced| synced.last < index))
    }

    /// Whether it leads, and W other members have acknowledged an entry.
    pub(crate) fn is_held_by_followers(&self, index: LogIndex) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.peers.iter().filter(|peer| peer.is_member && peer.voted >= index).count() >= self.config.write_quorum
    }
}
