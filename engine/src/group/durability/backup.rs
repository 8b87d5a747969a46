//! How a leader gives out a [backup](crate::shard::wal::backup) of its group, and how a new group is seeded from one.
//!
//! # Bounds
//! A page has about [`PAGE_BYTES`] of entries, or else the remaining entries and at most that much of the state. It ends
//! sooner when the budget of the turn is spent.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex};
use crate::base::time::Instant;
use crate::group::waiting::Timer;
use crate::group::{Group, Role, SavedGroup, Shared, Source};
use crate::machine::collections::shares_value;
use crate::machine::command::Command;
use crate::machine::snapshot::{Damaged, SnapshotCursor, SnapshotSender};
use crate::protocol::entry::{EntryKind, StoredEntries};
use crate::storage::wal::Batch;
use crate::storage::wal::backup::PageError;
use crate::storage::wal::record::{Beginning, Head, entry_id};
use crate::util::sync::pool::Pool;

pub(super) const PAGE_BYTES: usize = 256 << 10;
/// A page takes so many bytes of the state even in a turn without budget, so that a backup ends beside any load.
const CHUNK_BYTES: usize = 16 << 10;
/// A log is kept for a backup while it has at most this fraction of the log memory, or four segments.
const KEPT_LOG_DIVISOR: usize = 64;
/// It is kept for so long after the last page.
const KEPT_LOG_FOR: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
struct Cursor {
    group: GroupId,
    /// The last entry that the reader has.
    entry: (Epoch, LogIndex),
    /// A [`SnapshotCursor`]. If it is empty, the ticket of a parked sender follows this struct.
    keys: Vec<u8>,
}

/// The cursor of a reader whose first page waits for the read lease.
#[derive(Serialize, Deserialize)]
struct Waiting {
    /// The time means nothing to another leader.
    leadership: (GroupId, Epoch),
    /// When the first request arrived.
    since_ns: u64,
}

impl Waiting {
    /// No [`Cursor`] begins with this: it is too long for the varint of a group.
    const TAG: [u8; 5] = [0xFF; 5];

    fn encode(leadership: (GroupId, Epoch), since: Instant) -> Vec<u8> {
        postcard::to_vec(&(Self::TAG, Self { leadership, since_ns: since.0 })).expect("plain data")
    }

    /// Returns the time in a waiting cursor of this leadership.
    fn since(cursor: &[u8], leadership: (GroupId, Epoch)) -> Option<Instant> {
        let waiting: Self = postcard::from_bytes(cursor.strip_prefix(&Self::TAG)?).ok()?;
        (waiting.leadership == leadership).then_some(Instant(waiting.since_ns))
    }
}

impl Group {
    /// Adds the page behind a cursor to `page`, or the first one. Returns the next cursor, unless the backup is complete.
    pub(crate) fn read_backup(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        cursor: Option<&[u8]>,
        page: &mut Batch,
    ) -> Result<Option<Vec<u8>>, PageError> {
        let (group, applied) = (self.id(), self.replica.applied);
        let leadership = (group, self.promise);
        let waited = cursor.and_then(|cursor| Waiting::since(cursor, leadership));
        let since = waited.unwrap_or(now);
        let leading = self
            .leading()
            .filter(|it| it.leader.replication.may_read(it.replica.commit))
            .ok_or(PageError::NotLeader)?;
        let (mut last, mut keys) = match cursor.filter(|_| waited.is_none()) {
            Some(cursor) => self.parse_cursor(shared, cursor).ok_or(PageError::Cursor)?,
            // A deposed leader would lack what has been acknowledged since.
            None if since >= leading.leader.replication.lease_end(leading.config, &shared.settings, now) => {
                leading.leader.replication.request_lease_for_backup(shared, now);
                // A retry might never find a lease that still holds, so an empty page keeps the time of this request.
                let waits = 2 * shared.settings.round_trip() > shared.settings.read_lease
                    && now.since(since) < shared.settings.request_timeout
                    && leading.leader.replication.check_quorum(&shared.links, leading.config).is_ok();
                return waits.then(|| Some(Waiting::encode(leadership, since))).ok_or(PageError::NoLease);
            }
            None => {
                let (slots, at, time) = (self.slots(), (applied.epoch, applied.index), self.replica.time.0);
                let beginning = Beginning { slots, base: at, applied: at, time, commit: at.1, is_continuation: false };
                page.push(&Head::Begin(group, beginning), |_| ());
                (applied, SnapshotSender::start())
            }
        };
        while last.index < applied.index && page.records().len() < PAGE_BYTES {
            let entries;
            (last, entries) = self.push_entries(&shared.pool, last.index, applied.index, page);
            // A replica that was copied or restarted has entries that it never ran.
            if !self.replica.state.keys().has_shared() && has_share(entries) {
                return Err(PageError::Cursor);
            }
        }
        self.record_backup_reader(shared, now, last.index);
        // A leader whose state turns out to be corrupt steps down.
        if last == applied && self.fill_page(shared, &mut keys, page).map_err(|Damaged| PageError::NotLeader)? {
            self.record_description(shared, now, page);
            page.push(&Head::Groups(vec![group]), |_| ());
            return Ok(None);
        }
        let cursor = |keys| Cursor { group, entry: (last.epoch, last.index), keys };
        let encoded = match keys.cursor().filter(|_| !self.replica.state.keys().has_shared()) {
            Some(keys) => postcard::to_vec(&cursor(keys.encode())),
            None => postcard::to_vec(&(cursor(Vec::new()), shared.backups.park(now, (group, self.promise), keys))),
        };
        Ok(Some(encoded.expect("plain data")))
    }

    /// Gives a new group the state of its parts. Their leases end, as their tokens may have been superseded since.
    pub(crate) fn restore(&mut self, shared: &mut Shared, parts: Vec<SavedGroup>) {
        let source = |SavedGroup { id, replica, .. }: SavedGroup| {
            let (mut state, end, time) = replica.into_state();
            state.end_leases(end, time);
            state.remove_pins(end, time);
            state.forget_receipts();
            Source::of_backup(id, state, end, time)
        };
        let mut sources: Vec<Source> = parts.into_iter().map(source).collect();
        Source::align_key_clocks(&mut sources);
        self.seed(shared, &mut sources.iter_mut().collect::<Vec<_>>(), 0);
    }

    /// Whether it has applied this entry, and still has all later ones.
    pub(super) fn can_continue_after(&self, pool: &Pool, entry: EntryId) -> bool {
        entry.index <= self.replica.applied.index && self.replica.log.epoch_at(pool, entry.index) == Some(entry.epoch)
    }

    /// Adds a record with at least one of the applied entries behind `after`. Returns the last one, and the bytes of all.
    pub(super) fn push_entries<'a>(
        &self,
        pool: &'a Pool,
        after: LogIndex,
        through: LogIndex,
        page: &mut Batch,
    ) -> (EntryId, &'a [u8]) {
        let (log, first) = (&self.replica.log, after.next());
        let (commit, _) = log.piece(pool, first..=through, PAGE_BYTES);
        let entries = log.bytes(pool, first..=commit).expect("a piece is contiguous");
        page.push(&Head::Entries { group: self.id(), after, commit }, |out| out.extend_from_slice(entries));
        (EntryId { epoch: log.epoch_at(pool, commit).expect("it is in the log"), index: commit }, entries)
    }

    /// Records the last entry that a backup has.
    pub(super) fn record_backup_reader(&mut self, shared: &mut Shared, now: Instant, last: LogIndex) {
        let Role::Leader(leader) = &mut self.role else { return };
        let bytes_max = (shared.settings.log_bytes / KEPT_LOG_DIVISOR).max(4 * shared.settings.segment_bytes);
        let timer = shared.waiting.timers.arm(now.saturating_add(KEPT_LOG_FOR), Timer::IdleBackup(self.config.group));
        if let Some(earlier) = leader.replication.record_backup_reader(last, bytes_max, timer) {
            _ = shared.waiting.timers.cancel(earlier);
        }
    }

    /// Adds at least one chunk of the state. Returns whether that has ended.
    fn fill_page(&mut self, shared: &mut Shared, keys: &mut SnapshotSender, page: &mut Batch) -> Result<bool, Damaged> {
        let end = page.records().len() + PAGE_BYTES;
        loop {
            let before = page.records().len();
            let is_last = self.record_chunk(shared, (keys, CHUNK_BYTES), page)?;
            let budget = shared.scheduler.budget();
            let has_time = Self::spend_on_chunk(budget, page.records().len() - before)
                && Self::chunk_bytes_for(budget) >= CHUNK_BYTES;
            if is_last || !has_time || page.records().len() >= end {
                return Ok(is_last);
            }
        }
    }

    fn parse_cursor(&self, shared: &mut Shared, cursor: &[u8]) -> Option<(EntryId, SnapshotSender)> {
        let (Cursor { group, entry, keys }, ticket) = postcard::take_from_bytes(cursor).ok()?;
        let is_known = group == self.id() && self.can_continue_after(&shared.pool, entry_id(entry));
        let sender = if keys.is_empty() {
            shared.backups.take((group, self.promise), postcard::from_bytes(ticket).ok()?)?
        } else if self.replica.state.keys().has_shared() {
            // The reader starts again, and then has a parked sender throughout.
            return None;
        } else {
            SnapshotSender::at(SnapshotCursor::decode(&keys, self.slots())?)
        };
        is_known.then_some((entry_id(entry), sender))
    }
}

fn has_share(entries: &[u8]) -> bool {
    StoredEntries::new(entries)
        .filter(|entry| entry.kind() == EntryKind::Command)
        .any(|entry| Command::decode(entry.body()).is_ok_and(|command| shares_value(&command)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiting_cursor_is_no_page_cursor_and_belongs_to_one_leadership() {
        let leadership = (GroupId(u32::MAX), Epoch(2));
        let waiting = Waiting::encode(leadership, Instant(7));
        assert_eq!(Waiting::since(&waiting, leadership), Some(Instant(7)));
        assert_eq!(Waiting::since(&waiting, (leadership.0, Epoch(3))), None);
        assert!(postcard::take_from_bytes::<Cursor>(&waiting).is_err());
        let page = Cursor { group: leadership.0, entry: (leadership.1, LogIndex(7)), keys: Vec::new() };
        assert_eq!(Waiting::since(&postcard::to_vec(&page).unwrap(), leadership), None);
    }
}
