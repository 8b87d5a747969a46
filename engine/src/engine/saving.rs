//! Resumes the groups of a CPU from a [write-ahead log](crate::shard::wal), and gives out and restores [backups](crate::shard::wal::backup).

use core::time::Duration;

use super::Engine;
use crate::base::ids::{GroupId, ReplicaId};
use crate::base::scheduler::Job;
use crate::base::slots::SlotRange;
use crate::base::time::Instant;
use crate::group::Trigger;
use crate::group::{Group, GroupBackup, SavedGroup, WallClock};
use crate::storage::replica::Replica;
use crate::storage::wal::backup::{HOLD_MAX, LogCursor, Mark, PageError};
use crate::storage::wal::{Batch, Heir, WalError};

impl Engine {
    /// Records what the wall clock shows at `now`, in nanoseconds since the Unix epoch. Call it regularly, and before the first
    /// configuration update. Without it, keys do not age while their group has no leader.
    ///
    /// The engine trusts this time. The daemon passes the one that a majority of the nodes agrees on.
    pub fn set_wall_clock(&mut self, now: Instant, unix_ns: u64) {
        self.shared.wall_clock = Some(WallClock::new(now, unix_ns));
    }

    /// Adds the next page of a group's backup to `page`. Returns the cursor of the one after it, if there is one.
    ///
    /// # Errors
    /// See [`PageError`].
    pub fn read_backup(
        &mut self,
        now: Instant,
        (group, cursor): (GroupId, Option<&[u8]>),
        page: &mut Batch,
    ) -> Result<Option<Vec<u8>>, PageError> {
        let position = self.position(group).ok_or(PageError::NotLeader)?;
        self.mark_dirty(position);
        let slice = self.shared.scheduler.enter(Job::Backup);
        let read = match cursor.and_then(LogCursor::decode) {
            Some(cursor) => self.guard_routine_for(Trigger::Request, position, |group, shared| {
                group.read_backup_log(shared, now, cursor, page)
            }),
            None => {
                self.guard_for(Trigger::Request, position, |group, shared| group.read_backup(shared, now, cursor, page))
            }
        };
        self.shared.scheduler.leave(slice);
        read.unwrap_or(Err(PageError::NotLeader))
    }

    /// Has the groups that are led here commit nothing that is appended from now on, for the [cut](crate::shard::wal::backup::Cut)
    /// of a backup. That ends by itself after `limit`, and within a second.
    pub fn hold_commits(&mut self, now: Instant, limit: Duration) {
        self.groups.iter_mut().for_each(|group| group.hold_commits(&mut self.shared, now, limit.min(HOLD_MAX)));
    }

    /// Ends the holds that began at `since`. Returns the marks of those that have lasted until now, for
    /// [`Cut::add`](crate::shard::wal::backup::Cut::add).
    pub fn release_commits(&mut self, now: Instant, since: Instant) -> Vec<u8> {
        let marks = self.groups.iter_mut().filter_map(|group| group.release_commits(&mut self.shared, now, since));
        postcard::to_vec(&marks.collect::<Vec<Mark>>()).expect("plain data")
    }

    /// Seeds a group of a new engine from backups that have each of its slots once.
    ///
    /// # Panics
    /// If the group does not live here.
    pub fn restore(&mut self, group: GroupId, parts: Vec<GroupBackup>) {
        let position = self.position(group).expect("a group of this engine");
        self.groups[position].restore(&mut self.shared, parts.into_iter().map(|part| part.0).collect());
    }

    pub(crate) fn me(&self) -> ReplicaId {
        self.shared.me
    }

    pub(crate) fn group_slots(&self) -> impl Iterator<Item = (GroupId, SlotRange)> {
        self.live_groups().map(|group| (group.id(), group.slots()))
    }

    /// See [`Recovery::fit`](crate::shard::wal::Recovery::fit).
    pub(crate) fn fit_saved(&self, saved: &mut [SavedGroup]) -> Result<(), WalError> {
        saved.iter().try_for_each(|group| group.replica.check_machines())?;
        saved.sort_by_key(|group| group.replica.slots().first);
        let mut own: Vec<&Group> = self.groups.iter().collect();
        own.sort_by_key(|group| group.slots().first);
        let slots = saved.iter().flat_map(|group| group.replica.slots().slots());
        let mut ids: Vec<GroupId> = saved.iter().map(|group| group.id).collect();
        ids.sort();
        let is_placed = |group: &SavedGroup| match self.position(group.id) {
            Some(position) => self.groups[position].slots() == group.replica.slots(),
            None => group.id >= self.shared.successors_from,
        };
        let is_whole = slots.eq(own.iter().flat_map(|group| group.slots().slots()));
        if !(is_whole && ids.is_sorted_by(|one, other| one < other) && saved.iter().all(is_placed)) {
            return Err(WalError::Damaged("its groups are not those of this node"));
        }
        // A new pool hands out its segments without gaps.
        let (pool, size) = (&self.shared.pool, self.shared.pool.size());
        while saved.iter().map(|group| group.replica.count_segments(pool)).sum::<usize>() > size.segments as usize {
            if saved.iter().all(|group| group.replica.applied_bytes() == 0) {
                return Err(WalError::LogTooSmall);
            }
            saved.iter_mut().for_each(|group| group.replica.trim());
        }
        Ok(())
    }

    /// See [`Recovery::stage`](crate::shard::wal::Recovery::stage).
    pub(crate) fn stage_group(&mut self, saved: SavedGroup) -> SavedGroup<Replica> {
        let SavedGroup { id, description, replica, is_sound } = saved;
        // The group may have no position yet. The first one stands in: it has no entries, so it never frees any.
        let replica = replica.into_replica(0, &mut self.shared.pool).expect("it was fitted");
        SavedGroup { id, description, replica, is_sound }
    }

    /// See [`Recovery::discard`](crate::shard::wal::Recovery::discard).
    pub(crate) fn discard_staged(&mut self, mut replica: Replica) {
        replica.log.clear(&mut self.shared.pool);
        self.shared.garbage.append(&mut replica.state.into_garbage());
    }

    /// See [`Recovery::resume`](crate::shard::wal::Recovery::resume).
    pub(crate) fn resume_groups(&mut self, now: Instant, saved: Vec<SavedGroup<Replica>>, heir: Heir) {
        if saved.is_empty() {
            return;
        }
        let mut ids: Vec<GroupId> = saved.iter().map(|group| group.id).collect();
        ids.sort();
        let split = self.live_groups().map(Group::id).filter(|group| ids.binary_search(group).is_err());
        split.collect::<Vec<_>>().into_iter().for_each(|group| drop(self.retire(now, group, None)));
        for group in saved {
            let position = self.position(group.id).unwrap_or_else(|| self.add(group.id, group.replica.slots, None));
            self.groups[position].resume(&mut self.shared, now, group, heir);
            self.may_be_stuck[position] = true;
            self.mark_dirty(position);
        }
    }
}

#[cfg(test)]
#[cfg(feature = "testing")]
mod tests;
