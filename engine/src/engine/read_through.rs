//! What a host and its sink exchange with an engine for read-through keys. Not a stable API.

use core::cell::Cell;

use super::Engine;
use crate::base::ids::{GroupId, LogIndex};
use crate::base::time::Instant;
use crate::group::{Copies, Correction, Load};
use crate::machine::command::Command;
use crate::machine::confirmed_mark::ConfirmedMark;
use crate::machine::keys::stored::StoredValue;
use crate::machine::read_through::PinTable;

impl Engine {
    /// Makes the database the truth for the keys that `is_read_through` accepts. Its sink must want them, and every node must
    /// have the same setting.
    pub fn set_read_through(&mut self, is_read_through: impl Fn(&[u8]) -> bool + Send + Sync + 'static) {
        self.keep_entries_whole();
        self.shared.read_through.enable(Box::new(is_read_through));
    }

    /// Refuses writes to these read-through keys, and lets `DEL` drop only their copies. They must have no sink mode.
    pub fn set_read_only_keys(&mut self, is_read_only: impl Fn(&[u8]) -> bool + Send + Sync + 'static) {
        self.shared.read_through.set_read_only(Box::new(is_read_only));
    }

    pub(crate) fn has_read_only_keys(&self) -> bool {
        self.shared.read_through.has_read_only()
    }

    pub(crate) fn is_read_only_key(&self, key: &[u8]) -> bool {
        self.shared.read_through.is_read_only(key)
    }

    /// Selects the read-through keys whose rows store their deadlines, so that an expiry ends the value.
    pub fn set_expiring_rows(&mut self, expires_row: impl Fn(&[u8]) -> bool + Send + Sync + 'static) {
        self.shared.read_through.set_expiring(Box::new(expires_row));
    }

    /// Numbers the tables that keys are loaded from, so that a locked one fails no writes to the others.
    pub fn set_load_tables(&mut self, table_of: impl Fn(&[u8]) -> usize + Send + Sync + 'static) {
        self.shared.read_through.set_tables(Box::new(table_of));
    }

    /// Names the settings whose change makes the database void its marks. Under the same ones, a missing mark means lost commits.
    pub fn set_sink_settings(&mut self, settings: &str) {
        self.shared.read_through.set_sink_settings(settings);
    }

    /// Takes the next row to read. The query must see every batch that the sink has heard to be written.
    pub fn next_load(&mut self) -> Option<Load> {
        self.shared.read_through.next_load()
    }

    /// Handles the result of a load: the row if there is one, or the reason for the requests that fail. A turn must follow.
    /// A row whose time to live is not positive counts as absent.
    pub fn finish_load(
        &mut self,
        now: Instant,
        load: &Load,
        row: Result<Option<StoredValue>, String>,
        ttl_ns: Option<i64>,
    ) {
        if row.is_ok() {
            self.shared.read_through.record_loaded(&load.key);
        }
        if let Some(position) = self.position(load.group) {
            self.mark_dirty(position);
            self.guard(position, |group, shared| group.finish_load(shared, now, load, (row, ttl_ns)));
        }
    }

    /// Takes the number of reads that have waited for a load since the last call.
    pub fn take_read_misses(&mut self) -> u64 {
        self.shared.read_through.take_miss_count()
    }

    #[inline]
    pub(crate) fn is_read_through(&self, key: &[u8]) -> bool {
        self.shared.read_through.has(key)
    }

    pub(crate) fn expires_row(&self, key: &[u8]) -> bool {
        self.shared.read_through.expires_row(key)
    }

    #[inline]
    pub(crate) fn has_read_through(&self) -> bool {
        self.shared.read_through.is_enabled()
    }

    /// Whether a read may have to wait for a load at its leader.
    #[inline]
    pub(crate) fn may_miss(&self, read: &Command<'_>) -> bool {
        self.shared.read_through.may_miss(read)
    }

    /// Returns the pins of a group, unless its state here is incomplete or wrong.
    pub(crate) fn pins(&self, group: GroupId) -> Option<&PinTable> {
        Some(self.groups[self.position(group)?].whole_state()?.0.pins())
    }

    /// Whether the leader of a group knows that the database has all its unpinned read-through keys.
    pub(crate) fn has_checked_copies(&self, group: GroupId) -> bool {
        !self.has_read_through()
            || self.position(group).is_some_and(|position| self.groups[position].has_checked_copies())
    }

    /// Returns the mark that the unpinned keys of a group rely on, or 0. `None` unless its leader is here and serves.
    pub(crate) fn confirmed_mark(&self, group: GroupId) -> Option<LogIndex> {
        self.groups[self.position(group)?].confirmed_mark(&self.shared)
    }

    /// Returns the marks of its sources that the leader of a successor relies on, until it confirms one of its own.
    pub(crate) fn inherited_marks(&self, group: GroupId) -> Vec<ConfirmedMark> {
        let position = self.position(group).filter(|_| self.has_read_through());
        position.map_or_else(Vec::new, |position| self.groups[position].inherited_marks(&self.shared))
    }

    /// Returns the first entry from which the log of a group has all entries and their effects.
    pub(crate) fn changes_known_from(&self, group: GroupId) -> Option<LogIndex> {
        Some(self.groups[self.position(group)?].changes_known_from())
    }

    /// Has the leader of a group log a correction. Returns the end of its log, or `None` if the correction has to wait.
    pub(crate) fn try_correct(&mut self, now: Instant, group: GroupId, correction: Correction<'_>) -> Option<LogIndex> {
        let (position, is_done) = (self.position(group)?, Cell::new(false));
        self.guard_with_room(position, |group, shared| {
            group.try_correct(shared, now, correction).map(|it| is_done.set(it))
        });
        is_done.get().then(|| {
            self.mark_dirty(position);
            self.groups[position].last_index()
        })
    }

    /// Returns the groups that may have keys to check or to unpin.
    pub(crate) fn groups_with_pins(&self) -> Vec<GroupId> {
        self.shared.read_through.groups()
    }

    /// Unpins keys of a group, of which the database has everything through entry `stored`, except the keys that it `lacks`.
    pub(crate) fn unpin_stored(
        &mut self,
        now: Instant,
        group: GroupId,
        stored: LogIndex,
        lacks: &dyn Fn(&[u8]) -> bool,
        copies: Copies<'_>,
    ) {
        let Some(position) = self.position(group) else {
            self.shared.read_through.remove_group(group);
            return;
        };
        let before = self.groups[position].last_index();
        self.guard_with_room(position, |group, shared| group.unpin_stored(shared, now, stored, lacks, copies));
        if self.groups[position].last_index() > before {
            self.mark_dirty(position);
        }
    }
}
