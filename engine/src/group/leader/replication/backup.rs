//! What a leader does for a [backup](crate::shard::wal::backup) in progress: it holds its commits for a moment, and prefers to keep
//! the entries that the backup reads next.

use super::Replication;
use crate::base::ids::LogIndex;
use crate::base::time::Instant;
use crate::storage::log::Log;
use crate::storage::wal::backup::HOLD_MAX;
use crate::util::wheel::TimerId;

/// The greatest index that a leader may commit while it holds nothing.
pub(super) const UNLIMITED: LogIndex = LogIndex(u64::MAX);
/// After a hold, a leader begins no other for this many times as long, so that a loop of holds cannot stop its writes.
const REST_FACTOR: u32 = 3;

#[derive(Clone, Copy, Debug, Default, Hash)]
pub(super) struct ForBackup {
    /// When the hold began, and the timer that ends it.
    hold: Option<(Instant, TimerId)>,
    /// When the next hold may begin.
    rests_until: Instant,
    /// The last entry that the backup has, the bytes up to which the log is kept for it, and the timer that forgets it.
    reader: Option<(LogIndex, usize, TimerId)>,
}

impl Replication {
    /// Whether it holds nothing, and has rested since its last hold.
    pub(in crate::group) fn may_hold(&self, now: Instant) -> bool {
        self.backup.hold.is_none() && self.backup.rests_until <= now
    }

    /// Commits nothing behind `last` from now on. [`Replication::may_hold`] must be true.
    pub(in crate::group) fn hold_commits(&mut self, now: Instant, last: LogIndex, timer: TimerId) {
        (self.commit_max, self.backup.hold) = (last, Some((now, timer)));
    }

    /// Returns when it began to hold its commits, if it holds them.
    pub(in crate::group) fn holds_since(&self) -> Option<Instant> {
        self.backup.hold.map(|(since, _)| since)
    }

    /// Ends the hold, if there is one. Returns the last entry before it, and its timer.
    pub(in crate::group) fn release_commits(&mut self, now: Instant) -> Option<(LogIndex, TimerId)> {
        let (since, timer) = self.backup.hold.take()?;
        self.backup.rests_until = now.saturating_add(now.since(since).min(HOLD_MAX) * REST_FACTOR);
        Some((core::mem::replace(&mut self.commit_max, UNLIMITED), timer))
    }

    /// Records the last entry that a backup has. It counts only while the log has that entry and at most `log_bytes_max`.
    /// Returns the timer of the record that it replaces.
    pub(in crate::group) fn record_backup_reader(
        &mut self,
        last: LogIndex,
        log_bytes_max: usize,
        timer: TimerId,
    ) -> Option<TimerId> {
        self.backup.reader.replace((last, log_bytes_max, timer)).map(|(.., timer)| timer)
    }

    /// Keeps no more entries for a backup.
    pub(in crate::group) fn forget_backup_reader(&mut self) {
        self.backup.reader = None;
    }

    /// Whether a backup has yet to read a part of the oldest segment of a short log.
    ///
    /// Segments are freed in the order in which they were begun. Beside a busy group, that of a quiet one would go as soon as it is
    /// full, with entries that were appended a moment ago.
    pub(in crate::group) fn is_oldest_unread(&self, log: &Log) -> bool {
        self.backup.reader.is_some_and(|(last, bytes_max, _)| {
            (log.base().index..log.last()).contains(&last)
                && log.len_bytes() <= bytes_max
                && !log.can_release_oldest(last)
        })
    }
}
