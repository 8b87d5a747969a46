//! Works around an OmniPaxos 0.2.4 bug that can put undecided entries into a snapshot.
//!
//! A lagging core node catches up from a snapshot delta, which it merges into a snapshot of its own decided entries.
//! `InternalStorage::sync_log` raises the decided index before it calls `create_decided_snapshot`, so that snapshot
//! reads past the node's own decided prefix. It would then include undecided entries from a deposed leader, or be empty
//! if the log is too short. Every caller of [`Storage::get_entries`] wants only decided entries, so this wrapper omits
//! the rest.

use omnipaxos::ballot_leader_election::Ballot;
use omnipaxos::storage::{StopSign, Storage, StorageOp, StorageResult};

use super::entry::{Entry, Image};

/// A store whose `get_entries` stops at the stored decided index.
pub(super) struct Clipped<S>(pub(super) S);

impl<S: Storage<Entry>> Storage<Entry> for Clipped<S> {
    fn get_entries(&self, from: usize, to: usize) -> StorageResult<Vec<Entry>> {
        let to = to.min(self.0.get_decided_idx()?);
        if from < to { self.0.get_entries(from, to) } else { Ok(Vec::new()) }
    }

    // The remaining methods only delegate.

    fn write_atomically(&mut self, ops: Vec<StorageOp<Entry>>) -> StorageResult<()> {
        self.0.write_atomically(ops)
    }

    fn append_entry(&mut self, entry: Entry) -> StorageResult<()> {
        self.0.append_entry(entry)
    }

    fn append_entries(&mut self, entries: Vec<Entry>) -> StorageResult<()> {
        self.0.append_entries(entries)
    }

    fn append_on_prefix(&mut self, from_idx: usize, entries: Vec<Entry>) -> StorageResult<()> {
        self.0.append_on_prefix(from_idx, entries)
    }

    fn set_promise(&mut self, n_prom: Ballot) -> StorageResult<()> {
        self.0.set_promise(n_prom)
    }

    fn set_decided_idx(&mut self, ld: usize) -> StorageResult<()> {
        self.0.set_decided_idx(ld)
    }

    fn get_decided_idx(&self) -> StorageResult<usize> {
        self.0.get_decided_idx()
    }

    fn set_accepted_round(&mut self, na: Ballot) -> StorageResult<()> {
        self.0.set_accepted_round(na)
    }

    fn get_accepted_round(&self) -> StorageResult<Option<Ballot>> {
        self.0.get_accepted_round()
    }

    fn get_log_len(&self) -> StorageResult<usize> {
        self.0.get_log_len()
    }

    fn get_suffix(&self, from: usize) -> StorageResult<Vec<Entry>> {
        self.0.get_suffix(from)
    }

    fn get_promise(&self) -> StorageResult<Option<Ballot>> {
        self.0.get_promise()
    }

    fn set_stopsign(&mut self, s: Option<StopSign>) -> StorageResult<()> {
        self.0.set_stopsign(s)
    }

    fn get_stopsign(&self) -> StorageResult<Option<StopSign>> {
        self.0.get_stopsign()
    }

    fn trim(&mut self, idx: usize) -> StorageResult<()> {
        self.0.trim(idx)
    }

    fn set_compacted_idx(&mut self, idx: usize) -> StorageResult<()> {
        self.0.set_compacted_idx(idx)
    }

    fn get_compacted_idx(&self) -> StorageResult<usize> {
        self.0.get_compacted_idx()
    }

    fn set_snapshot(&mut self, snapshot: Option<Image>) -> StorageResult<()> {
        self.0.set_snapshot(snapshot)
    }

    fn get_snapshot(&self) -> StorageResult<Option<Image>> {
        self.0.get_snapshot()
    }
}
