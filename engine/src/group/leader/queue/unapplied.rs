//! Finds the entries that an evaluation must wait for, or see in its draft.

use crate::base::ids::{LogIndex, Slot};
use crate::group::leader::admission::is_versioned_write;
use crate::machine::command::Command;
use crate::machine::extension::evaluation::Drafts;
use crate::machine::keys::key_clock::KeyClock;
use crate::machine::watches;
use crate::protocol::entry::EntryKind;
use crate::storage::replica::Replica;
use crate::util::id_map::IdMap;
use crate::util::sync::pool::Pool;

/// The last entries that affect each slot. The log is scanned only while requests are queued.
#[derive(Debug, Default, Hash)]
pub(super) struct Unapplied {
    scanned: LogIndex,
    /// The last that affects all slots.
    barrier: LogIndex,
    /// Overrides `by_slot`, so that a group with one busy slot needs no table.
    newest: Option<(Slot, LogIndex)>,
    by_slot: IdMap<Slot, LogIndex>,
}

impl Unapplied {
    pub(super) const EMPTY: Self =
        Self { scanned: LogIndex(0), barrier: LogIndex(0), newest: None, by_slot: IdMap::new() };

    /// Scans the new entries, and brings the drafts up to date or discards them. The applied state lacks `downtime_ns`.
    pub(super) fn scan(&mut self, replica: &Replica, pool: &Pool, drafts: &mut Drafts, downtime_ns: u64) {
        if self.scanned <= replica.applied.index {
            self.newest = None;
            self.by_slot.clear();
        }
        replica.visit_from(pool, self.scanned.max(replica.applied.index).next(), |entry| {
            let is_local = |command: &Command<'_>| !command.changes_all() && KeyClock::of_tick(command).is_none();
            let command = Command::decode(entry.body()).ok().filter(|_| entry.kind() == EntryKind::Command);
            if command.as_ref().is_some_and(|it| is_versioned_write(it) || watches::is_bookkeeping(it)) {
                return;
            } else if command.as_ref().and_then(KeyClock::before_outage).is_some() {
                // This tick leaves key time unchanged. If it were a barrier, a slow group would starve the queue.
                return drafts.clear();
            }
            let Some(command) = command.filter(is_local) else {
                self.barrier = entry.id().index;
                return drafts.clear();
            };
            self.record(entry.slot(), entry.id().index);
            let time = entry.time().after(downtime_ns);
            if drafts.get_mut(entry.slot()).is_some_and(|draft| !draft.replay(&replica.state, time, &command)) {
                drafts.discard(entry.slot());
            }
        });
        self.scanned = replica.log.last();
    }

    /// Records the last entry of the log, whose writes the draft has already.
    pub(super) fn record_drafted(&mut self, slot: Slot, index: LogIndex) {
        self.scanned = index;
        self.record(slot, index);
    }

    fn record(&mut self, slot: Slot, index: LogIndex) {
        if let Some((other, last)) = self.newest.replace((slot, index))
            && other != slot
        {
            self.by_slot.insert(other, last);
        }
    }

    pub(super) fn last_of(&self, slot: Slot) -> LogIndex {
        let newest = self.newest.filter(|(newest, _)| *newest == slot).map(|(_, index)| index);
        newest.or_else(|| self.by_slot.get(&slot).copied()).unwrap_or_default().max(self.barrier)
    }
}
