//! Whether the disk of a CPU's write-ahead log is fit for a leader.
//!
//! A leader's own disk must be among the W, so a slow one delays every write. A replica with an unfit disk reports its group as
//! [unled](crate::engine::Engine::unled), and the core chooses another leader. No safety rule depends on this.
//!
//! Time alone does not clear a slow disk, because an idle disk gives no measurement. Only fast syncs clear it, so the
//! recorder probes it with empty batches. A disk that is slow only under load passes those probes, so each relapse doubles
//! the time for which it must be fast.
//!
//! # Time and units
//! The host's monotonic clock.

use core::time::Duration;

use crate::base::ids::LogIndex;
use crate::base::time::Instant;
use crate::group::{Group, Role, Shared};

/// How long leaders ask to be replaced. One that the core chooses later, as a last resort, stays until there is new evidence.
const RESIGN_FOR: Duration = Duration::from_secs(2);
/// How long a slow disk must be fast before it may lead again, unless it has relapsed.
const RECOVERY: Duration = Duration::from_secs(10);
const DOUBLINGS_MAX: u32 = 4;
/// A disk that is slow again within this time of its recovery has relapsed.
const RELAPSE_WITHIN: Duration = Duration::from_secs(300);
/// The longest time between two syncs of a slow disk.
const PROBE_EVERY: Duration = Duration::from_millis(500);
/// Healthy disks have outliers, so a single sync counts against a recovery only if it takes this long.
const OUTLIER_MAX: Duration = Duration::from_secs(1);

/// What the groups of one CPU know of their disk.
#[derive(Debug, Default)]
pub(crate) struct DiskHealth {
    /// Whether the log has taken nothing for as long as a request may wait.
    is_stalled: bool,
    is_full: bool,
    /// Since when acknowledgements have been withheld, with none released.
    waits_since: Option<Instant>,
    resigns_until: Instant,
    slow: Option<Slow>,
    /// Until when a new slow period counts as a relapse.
    relapses_until: Instant,
    /// How often relapses have doubled [`RECOVERY`].
    doublings: u32,
}

/// The progress of a slow disk toward its recovery.
#[derive(Debug)]
struct Slow {
    /// A sync that takes longer counts as slow.
    sync_max: Duration,
    was_last_slow: bool,
    /// When the last sync ended.
    synced_at: Instant,
    fast_for: Duration,
}

impl DiskHealth {
    pub(crate) fn set_stalled(&mut self, is_stalled: bool) {
        self.is_stalled = is_stalled;
    }

    pub(crate) fn set_full(&mut self, is_full: bool) {
        self.is_full = is_full;
    }

    /// Records whether any change waits for the log at the end of a turn.
    #[inline]
    pub(crate) fn record_waiting(&mut self, now: Instant, is_waiting: bool) {
        self.waits_since = self.waits_since.or(Some(now)).filter(|_| is_waiting);
    }

    /// Records that the log has released the acknowledgements of a group.
    #[inline]
    pub(crate) fn record_release(&mut self) {
        self.waits_since = None;
    }

    /// A full disk is not worth waiting for.
    #[inline]
    pub(crate) fn waits_since(&self) -> Option<Instant> {
        self.waits_since.filter(|_| !self.is_full)
    }

    /// Records that followers would commit much sooner without this disk. It stays slow while syncs exceed `sync_max`.
    pub(crate) fn record_slow(&mut self, now: Instant, sync_max: Duration) {
        if self.slow.is_none() {
            self.doublings = if now < self.relapses_until { DOUBLINGS_MAX.min(self.doublings + 1) } else { 0 };
        }
        self.resigns_until = now.saturating_add(RESIGN_FOR);
        self.slow = Some(Slow { sync_max, was_last_slow: true, synced_at: now, fast_for: Duration::ZERO });
    }

    pub(crate) fn record_sync(&mut self, now: Instant, took: Duration) {
        self.is_stalled = false;
        let Some(slow) = &mut self.slow else { return };
        let is_slow = took > slow.sync_max;
        if !is_slow {
            // A pause of this thread says nothing about the disk.
            slow.fast_for += now.since(slow.synced_at).min(2 * PROBE_EVERY);
        } else if slow.was_last_slow || took >= OUTLIER_MAX {
            slow.fast_for = Duration::ZERO;
        }
        (slow.was_last_slow, slow.synced_at) = (is_slow, now);
        if slow.fast_for >= RECOVERY * (1 << self.doublings) {
            (self.slow, self.relapses_until) = (None, now.saturating_add(RELAPSE_WITHIN));
        }
    }

    /// Returns when a slow disk must sync next, even if there is nothing to write.
    pub(crate) fn probe_at(&self) -> Option<Instant> {
        self.slow.as_ref().map(|slow| slow.synced_at.saturating_add(PROBE_EVERY))
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(crate) fn is_slow(&self) -> bool {
        self.slow.is_some()
    }

    pub(crate) fn is_unfit(&self) -> bool {
        self.is_stalled || self.is_full || self.is_slow()
    }
}

impl Group {
    /// Whether another replica should lead because of this one's disk.
    pub(in crate::group) fn declines_for_disk(&self, shared: &Shared, now: Instant) -> bool {
        let disk = &shared.disk;
        match &self.role {
            Role::Leader(leader) => {
                disk.is_stalled
                    || (now < disk.resigns_until
                        && leader.replication.reachable(&shared.links) > self.config.write_quorum)
            }
            Role::Candidate(_) => disk.is_stalled,
            Role::Follower(_) => disk.is_unfit(),
        }
    }

    /// Returns the last entry of a leader, unless its own disk has that.
    pub(crate) fn last_unsynced(&self) -> Option<LogIndex> {
        Some(self.replica.log.last()).filter(|last| self.awaits_own_disk(*last))
    }

    /// Whether it leads, and cannot commit an entry before its next sync.
    pub(crate) fn awaits_own_disk(&self, index: LogIndex) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.replication.synced().is_some_and(|synced| synced.last < index))
    }

    /// Whether it leads, and W other members have acknowledged an entry.
    pub(crate) fn is_held_by_followers(&self, index: LogIndex) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.replication.peers().iter().filter(|peer| peer.is_member && peer.voted >= index).count()
            >= self.config.write_quorum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYNC_MAX: Duration = Duration::from_millis(12);

    /// Finds the disk slow, and probes it with syncs that take these milliseconds in turn. Returns the seconds until it recovers.
    fn recover(disk: &mut DiskHealth, now: &mut Instant, syncs_ms: &[u64]) -> Option<u64> {
        let began = *now;
        disk.record_slow(began, SYNC_MAX);
        for took in syncs_ms.iter().copied().map(Duration::from_millis).cycle().take(1000) {
            let Some(at) = disk.probe_at() else { return Some(now.since(began).as_secs()) };
            *now = at.saturating_add(took);
            disk.record_sync(*now, took);
        }
        None
    }

    #[test]
    fn only_lasting_or_long_delays_prevent_a_recovery() {
        let recover = |syncs_ms: &[u64]| recover(&mut DiskHealth::default(), &mut Instant(0), syncs_ms);
        assert_eq!([recover(&[0]), recover(&[0, 0, 0, 0, 50])], [Some(10), Some(12)]);
        assert_eq!([recover(&[100]), recover(&[0, 0, 0, 50, 50]), recover(&[0, 0, 0, 1000])], [None; 3]);
    }

    #[test]
    fn one_fast_sync_after_a_pause_is_no_recovery() {
        let mut disk = DiskHealth::default();
        disk.record_slow(Instant(0), SYNC_MAX);
        disk.record_sync(Instant(0).saturating_add(10 * RECOVERY), Duration::ZERO);
        assert!(disk.is_slow());
    }

    #[test]
    fn each_relapse_doubles_the_recovery() {
        let (mut disk, mut now) = (DiskHealth::default(), Instant(0));
        assert_eq!([(); 6].map(|()| recover(&mut disk, &mut now, &[0])), [10, 20, 40, 80, 160, 160].map(Some));
        assert_eq!(recover(&mut disk, &mut now.saturating_add(RELAPSE_WITHIN), &[0]), Some(10));
    }
}
