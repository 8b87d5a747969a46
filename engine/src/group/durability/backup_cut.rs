//! How a leader takes part in the [cut](crate::storage::wal::backup::Cut) of a backup, and gives out its entries up to there.

use core::time::Duration;

use crate::base::time::Instant;
use crate::group::durability::backup::PAGE_BYTES;
use crate::group::waiting::Timer;
use crate::group::{Group, Role, Shared};
use crate::storage::wal::Batch;
use crate::storage::wal::backup::{LogCursor, Mark, PageError, Position};
use crate::storage::wal::record::entry_id;

impl Group {
    /// Commits nothing that is appended from now on, for at most `limit`. A leader that holds, or has just held, ignores it.
    pub(crate) fn hold_commits(&mut self, shared: &mut Shared, now: Instant, limit: Duration) {
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.replication.may_read(self.replica.commit) && leader.replication.may_hold(now) {
            let timer = shared.waiting.timers.arm(now.saturating_add(limit), Timer::Hold(self.config.group));
            leader.replication.hold_commits(now, self.replica.log.last(), timer);
        }
    }

    /// Ends the hold that began at `since`. Returns its mark, unless it has ended before.
    pub(crate) fn release_commits(&mut self, shared: &mut Shared, now: Instant, since: Instant) -> Option<Mark> {
        let Role::Leader(leader) = &mut self.role else { return None };
        if leader.replication.holds_since() != Some(since) {
            return None;
        }
        let (last, timer) = leader.replication.release_commits(now)?;
        _ = shared.waiting.timers.cancel(timer);
        let group = self.config.group;
        if self.replica.commit < self.replica.log.last() {
            shared.applying.push_urgent(group);
        }
        Some(Mark { group, epoch: self.promise, last, released_ns: now.0 })
    }

    /// Adds the applied entries behind a cursor to `page`. Returns the next cursor, unless the reader has them all, or has reached
    /// its mark and that is confirmed. It does not need the keys.
    pub(crate) fn read_backup_log(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        LogCursor { position, mark }: LogCursor,
        page: &mut Batch,
    ) -> Result<Option<Vec<u8>>, PageError> {
        let (group, epoch, applied) = (self.id(), self.promise, self.replica.applied.index);
        let leading = self
            .leading()
            .filter(|it| it.leader.replication.may_read(it.replica.commit))
            .filter(|_| mark.is_none_or(|mark| (mark.group, mark.epoch) == (group, epoch)))
            .ok_or(PageError::NotLeader)?;
        // A successor may have acknowledged writes during the hold, unless a lease covers its end.
        let lease_end = leading.leader.replication.lease_end(leading.config, &shared.settings, now);
        let is_confirmed = mark.is_none_or(|mark| Instant(mark.released_ns) < lease_end);
        if !is_confirmed {
            leading.leader.replication.request_lease_for_backup(shared, now);
        }
        let (mut last, end) = (entry_id(position.entry), mark.map_or(applied, |mark| mark.last));
        if position.group != group || last.index > end || !self.can_continue_after(&shared.pool, last) {
            return Err(PageError::Cursor);
        }
        let through = end.min(applied);
        while last.index < through && page.records().len() < PAGE_BYTES {
            last = self.push_entries(&shared.pool, last.index, through, page).0;
        }
        self.record_backup_reader(shared, now, last.index);
        if last.index < end || !is_confirmed {
            let position = Position { group, entry: (last.epoch, last.index) };
            return Ok(Some(LogCursor { position, mark }.encode()));
        }
        if mark.is_some() {
            // Its epoch may have grown since the state was copied.
            self.record_description(shared, now, page);
        }
        Ok(None)
    }

    /// Whether its oldest segment has entries that a backup is about to read.
    pub(crate) fn is_oldest_unread(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.replication.is_oldest_unread(&self.replica.log))
    }
}
