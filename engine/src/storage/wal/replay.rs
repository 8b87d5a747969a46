//! A replica that is rebuilt from records, as a learner rebuilds one from a snapshot and the entries beside it.

use super::WalError;
use super::record::{Beginning, entry_id};
use crate::base::ids::{EntryId, LogIndex};
use crate::base::slots::SlotRange;
use crate::base::time::LogTime;
use crate::config::Settings;
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::custom::Instances;
use crate::machine::keys::kv::KeyPrefetcher;
use crate::machine::state::State;
use crate::protocol::entry::{Entries, Entry, EntryKind, StoredEntries};
use crate::storage::log::{Log, LogFull, count_segments};
use crate::storage::replica::{Replica, apply};
use crate::util::sync::pool::Pool;

const BAD_LOG: WalError = WalError::Damaged("a log is malformed");
const BAD_STATE: WalError = WalError::Damaged("a part of the state is malformed");
/// So many bytes of applied entries become a block.
const BLOCK_BYTES_MIN: usize = 64 << 10;
/// So many bytes of a group's entries are worth applying in one go.
const RUN_BYTES: usize = 256 << 10;
/// A buffer up to this size is used again for the next entries. A new one would be copied as it grows, into untouched memory.
const REUSED_BYTES_MAX: usize = 4 * RUN_BYTES;
/// The keys of so many entries are loaded into the processor's cache at once.
const WINDOW_LEN: usize = 32;

#[derive(Debug)]
pub(crate) struct Replayed {
    state: State,
    time: LogTime,
    commit: LogIndex,
    /// The entries before, within and at the end of the log.
    base: EntryId,
    applied: EntryId,
    last: EntryId,
    /// The applied entries before `entries`, oldest first. A single buffer would be copied whenever it grows or is trimmed.
    blocks: Vec<Vec<u8>>,
    entries: Vec<u8>,
    /// Where the entries begin that are not applied.
    applied_bytes: usize,
}

impl Replayed {
    pub(crate) fn begin(beginning: Beginning, entries: &[u8], settings: &Settings) -> Result<Self, WalError> {
        let Beginning { slots, base, applied, time, commit, .. } = beginning;
        if ![base.1, applied.1, commit, LogIndex(u64::MAX / 2)].is_sorted() {
            return Err(BAD_LOG);
        }
        let (state, base) = (State::uncovered(slots).with_machines(settings.machines()), entry_id(base));
        let (time, entries_kept) = (LogTime(time), Vec::new());
        let mut replica = Self {
            state,
            time,
            commit: base.index,
            base,
            applied: base,
            last: base,
            blocks: Vec::new(),
            entries: entries_kept,
            applied_bytes: 0,
        };
        replica.extend(base.index, entries, commit)?;
        for entry in StoredEntries::new(entries).take_while(|entry| entry.id().index <= applied.1) {
            (replica.applied, replica.applied_bytes) = (entry.id(), replica.applied_bytes + entry.raw().len());
        }
        replica.close_block();
        if replica.applied == entry_id(applied) { Ok(replica) } else { Err(BAD_LOG) }
    }

    /// Replaces the entries behind `after`.
    pub(crate) fn extend(&mut self, after: LogIndex, entries: &[u8], commit: LogIndex) -> Result<(), WalError> {
        if !(self.commit..=self.last.index).contains(&after) {
            return Err(BAD_LOG);
        }
        if after < self.last.index {
            let unapplied = StoredEntries::new(&self.entries[self.applied_bytes..]);
            let kept = unapplied.take_while(|entry| entry.id().index <= after);
            let (last, len) =
                kept.fold((self.applied, self.applied_bytes), |(_, len), entry| (entry.id(), len + entry.raw().len()));
            self.last = last;
            self.entries.truncate(len);
        }
        let last = Entries::new(entries).try_fold(self.last, |last, entry| {
            let entry = entry.ok()?;
            let is_valid = (entry.id().index == last.index.next() && entry.id().epoch >= last.epoch)
                && self.state.slots().contains(entry.slot())
                && (entry.kind() != EntryKind::Command || Command::check(entry.body()).is_ok());
            is_valid.then(|| entry.id())
        });
        self.last = last.filter(|last| last.index >= commit).ok_or(BAD_LOG)?;
        self.entries.extend_from_slice(entries);
        self.commit = self.commit.max(commit);
        Ok(())
    }

    pub(crate) fn install(&mut self, at: LogIndex, chunk: &[u8]) -> Result<(), WalError> {
        if !(self.applied.index..=self.commit).contains(&at) {
            return Err(BAD_STATE);
        }
        self.apply_through(at);
        self.state.install(chunk, false).map_err(|_| BAD_STATE)
    }

    /// Ends the installation. Returns the digest of the state.
    pub(crate) fn finish(&mut self) -> Result<u64, WalError> {
        self.state.install(&[], true).map_err(|_| BAD_STATE)?;
        Ok(self.state.digest())
    }

    pub(crate) fn apply_committed(&mut self) {
        self.apply_through(self.commit);
    }

    /// As [`Replayed::apply_committed`], and drops the applied entries, unless more than as many would have to move.
    pub(crate) fn apply_and_drop(&mut self) {
        self.apply_entries(self.commit);
        if self.applied_bytes >= self.entries.len() / 2 {
            self.base = self.applied;
            self.blocks.clear();
            self.entries.drain(..core::mem::take(&mut self.applied_bytes));
            if self.entries.capacity() > REUSED_BYTES_MAX {
                self.free_spare();
            }
        }
    }

    /// Whether enough entries have come to apply them. A log alternates between its groups every few entries, and applying them in
    /// that order would miss the processor's cache for each.
    pub(crate) fn has_full_run(&self) -> bool {
        self.entries.len() >= RUN_BYTES
    }

    /// Returns how much room it holds for further entries.
    pub(crate) fn spare_bytes(&self) -> usize {
        self.entries.capacity() - self.entries.len()
    }

    pub(crate) fn free_spare(&mut self) {
        self.entries = Vec::from(self.entries.as_slice());
    }

    /// Returns how many bytes of its entries only spare a peer the copy of the state.
    pub(crate) fn applied_bytes(&self) -> usize {
        self.blocks.iter().map(Vec::len).sum::<usize>() + self.applied_bytes
    }

    /// Drops the older half of those.
    pub(crate) fn trim(&mut self) {
        let mut excess = self.applied_bytes().div_ceil(2);
        for block in &mut self.blocks {
            excess = excess.saturating_sub(drop_oldest(block, excess, &mut self.base));
        }
        self.blocks.retain(|block| !block.is_empty());
        self.applied_bytes -= drop_oldest(&mut self.entries, excess, &mut self.base);
    }

    pub(crate) fn slots(&self) -> SlotRange {
        self.state.slots()
    }

    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    pub(crate) fn state_mut(&mut self) -> &mut State {
        &mut self.state
    }

    /// Returns the state, with the last entry applied and its time.
    pub(crate) fn into_state(self) -> (State, EntryId, LogTime) {
        (self.state, self.applied, self.time)
    }

    /// Checks that no instance has skipped an entry for lack of its machine.
    pub(crate) fn check_machines(&self) -> Result<(), WalError> {
        let missing = self.state.module::<Instances>().missing();
        missing.map_or(Ok(()), |(machine, version)| Err(WalError::MachineMissing { machine: machine.into(), version }))
    }

    pub(crate) fn key_count(&self) -> usize {
        self.state.key_count()
    }

    /// Returns how many segments its log will take in this pool.
    pub(crate) fn count_segments(&self, pool: &Pool) -> usize {
        count_segments(pool, self.buffers().flat_map(StoredEntries::new).map(|entry| entry.raw().len()))
    }

    pub(crate) fn into_replica(self, owner: u32, pool: &mut Pool) -> Result<Replica, LogFull> {
        let mut log = Log::starting_after(owner, self.base);
        self.buffers().try_for_each(|entries| log.append_parsed(pool, entries))?;
        log.publish(self.commit);
        Ok(Replica { log, commit: self.commit, ..Replica::seeded(owner, self.state, self.applied, self.time) })
    }

    pub(crate) fn last(&self) -> EntryId {
        self.last
    }

    pub(crate) fn apply_through(&mut self, through: LogIndex) {
        self.apply_entries(through);
        self.close_block();
    }

    fn apply_entries(&mut self, through: LogIndex) {
        let unapplied = StoredEntries::new(&self.entries[self.applied_bytes..]);
        let mut due = unapplied.take_while(|entry| entry.id().index <= through);
        loop {
            prefetch_keys(&self.state, due.clone().take(WINDOW_LEN));
            for entry in due.by_ref().take(WINDOW_LEN) {
                apply(&mut self.state, &entry, &mut AnswerSink::discard());
                (self.applied, self.time) = (entry.id(), entry.time());
                self.applied_bytes += entry.raw().len();
            }
            self.state.clear_notifications();
            drop(core::mem::take(self.state.garbage_mut()));
            if due.clone().next().is_none() {
                break;
            }
        }
    }

    /// Returns all its entries, oldest first.
    fn buffers(&self) -> impl Iterator<Item = &[u8]> {
        self.blocks.iter().chain([&self.entries]).map(Vec::as_slice)
    }

    /// Moves the applied entries to a block, if there are enough of them.
    fn close_block(&mut self) {
        if self.applied_bytes < BLOCK_BYTES_MIN.max(self.entries.len() / 2) {
            return;
        }
        let applied_bytes = core::mem::take(&mut self.applied_bytes);
        if self.entries.capacity() <= REUSED_BYTES_MAX {
            self.blocks.push(Vec::from(&self.entries[..applied_bytes]));
            self.entries.drain(..applied_bytes);
            return;
        }
        let unapplied = self.entries.split_off(applied_bytes);
        let block = core::mem::replace(&mut self.entries, unapplied);
        // An allocator may ignore a request to shrink by less than half.
        let is_tight = block.capacity() - block.len() <= block.len() / 8;
        self.blocks.push(if is_tight { block } else { Vec::from(block.as_slice()) });
    }
}

/// Loads the keys that entries are about to write, so that their cache misses overlap.
fn prefetch_keys<'a>(state: &State, entries: impl Iterator<Item = Entry<'a>>) {
    let (kv, mut keys) = (state.keys_in_progress(), KeyPrefetcher::new());
    for entry in entries.filter(|entry| entry.kind() == EntryKind::Command) {
        if let Some(key) = Command::key_in(entry.body()) {
            kv.prefetch_sums(entry.slot());
            keys.push(kv, entry.slot(), key);
        }
    }
    keys.flush();
}

/// Drops whole entries until `bytes` are gone or none is left, and advances `base`. Returns how many bytes they had.
fn drop_oldest(entries: &mut Vec<u8>, bytes: usize, base: &mut EntryId) -> usize {
    let mut len = 0;
    for entry in StoredEntries::new(entries) {
        if len >= bytes {
            break;
        }
        (*base, len) = (entry.id(), len + entry.raw().len());
    }
    if len > 0 {
        *entries = entries.split_off(len);
    }
    len
}
