//! An in-memory core store that survives restarts of its node.
//!
//! A real store does not sync the decided index, so [`MemoryStore::crash`] loses it.

use std::cell::RefCell;
use std::rc::Rc;

use omnipaxos::ballot_leader_election::Ballot;
use omnipaxos::storage::{StopSign, Storage, StorageOp, StorageResult};

use crate::control::consensus::{BatchWriter, Contents, CoreConfig, CoreStore, Entry, Image, Pledge};

/// An in-memory core store. Clones share their contents.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore(Rc<RefCell<Content>>);

#[derive(Debug, Default)]
struct Content {
    core_config: Option<CoreConfig>,
    pledge: Option<Pledge>,
    paxos: Contents,
    /// The decided index as of the last write of another field.
    decided_on_disk: usize,
    writes: u64,
}

impl MemoryStore {
    /// Returns the stored core configuration.
    #[must_use]
    pub fn core_config(&self) -> Option<CoreConfig> {
        self.0.borrow().core_config.clone()
    }

    /// Returns the restore to which the node has committed itself, if any.
    #[must_use]
    pub fn pledge(&self) -> Option<Pledge> {
        self.0.borrow().pledge
    }

    /// Stores a commitment to a restore, unless there is one already.
    pub fn give_pledge(&self, pledge: Pledge) {
        self.0.borrow_mut().pledge.get_or_insert(pledge);
    }

    /// Simulates a crash of its node, which loses the unsynced decided index.
    pub fn crash(&self) {
        let mut content = self.0.borrow_mut();
        content.paxos.decided = content.decided_on_disk;
    }

    /// Returns the number of writes that needed a sync.
    #[must_use]
    pub fn writes(&self) -> u64 {
        self.0.borrow().writes
    }

    /// Returns the log, without what is in the image.
    #[must_use]
    pub fn log(&self) -> Vec<Entry> {
        self.0.borrow().paxos.log.clone()
    }

    /// Returns how many entries the log has, those in the image included.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.borrow().paxos.end()
    }

    /// Whether nothing was ever written to the log.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// A slow disk. A batch reaches the store only when the test calls [`BatchWriter::finish`], so a crash before that loses it.
/// Clones share the batch in flight.
#[derive(Clone, Debug)]
pub struct SlowDisk {
    store: MemoryStore,
    batch: Rc<RefCell<Vec<StorageOp<Entry>>>>,
}

impl SlowDisk {
    /// Creates the disk of a store.
    #[must_use]
    pub fn new(store: MemoryStore) -> Self {
        Self { store, batch: Rc::default() }
    }

    pub(super) fn is_writing(&self) -> bool {
        !self.batch.borrow().is_empty()
    }
}

impl BatchWriter for SlowDisk {
    fn begin(&mut self, batch: Vec<StorageOp<Entry>>) {
        assert!(self.batch.replace(batch).is_empty(), "two batches are in flight");
    }

    fn try_finish(&mut self) -> bool {
        !self.is_writing()
    }

    fn finish(&mut self) {
        self.store.write_atomically(self.batch.take()).expect("it is in memory");
    }

    fn close(self: Box<Self>, _lost: Vec<StorageOp<Entry>>) {}
}

impl Content {
    fn write(&mut self, op: StorageOp<Entry>) {
        if let StorageOp::AppendOnPrefix(first, _) = &op {
            assert!((self.paxos.compacted..=self.paxos.end()).contains(first), "a gap in the log");
        }
        self.paxos.write(&op);
    }
}

impl CoreStore for MemoryStore {
    fn begin_config(&mut self, core_config: &CoreConfig) {
        let mut content = self.0.borrow_mut();
        let base = usize::from(core_config.start.is_some());
        let image = core_config.start.clone().map(|state| Image::State(Box::new(state)));
        *content = Content {
            core_config: Some(core_config.clone()),
            paxos: Contents { compacted: base, decided: base, image, ..Contents::default() },
            decided_on_disk: base,
            writes: content.writes + 1,
            ..Content::default()
        };
    }
}

impl Storage<Entry> for MemoryStore {
    fn write_atomically(&mut self, ops: Vec<StorageOp<Entry>>) -> StorageResult<()> {
        let mut content = self.0.borrow_mut();
        ops.into_iter().for_each(|op| content.write(op));
        content.decided_on_disk = content.paxos.decided;
        content.writes += 1;
        Ok(())
    }

    fn append_entry(&mut self, entry: Entry) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::AppendEntry(entry)])
    }

    fn append_entries(&mut self, entries: Vec<Entry>) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::AppendEntries(entries)])
    }

    fn append_on_prefix(&mut self, from_idx: usize, entries: Vec<Entry>) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::AppendOnPrefix(from_idx, entries)])
    }

    fn set_promise(&mut self, n_prom: Ballot) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::SetPromise(n_prom)])
    }

    fn set_decided_idx(&mut self, ld: usize) -> StorageResult<()> {
        self.0.borrow_mut().paxos.decided = ld;
        Ok(())
    }

    fn get_decided_idx(&self) -> StorageResult<usize> {
        Ok(self.0.borrow().paxos.decided)
    }

    fn set_accepted_round(&mut self, na: Ballot) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::SetAcceptedRound(na)])
    }

    fn get_accepted_round(&self) -> StorageResult<Option<Ballot>> {
        Ok(self.0.borrow().paxos.accepted_round)
    }

    fn get_entries(&self, from: usize, to: usize) -> StorageResult<Vec<Entry>> {
        Ok(self.0.borrow().paxos.entries(from, to))
    }

    fn get_log_len(&self) -> StorageResult<usize> {
        Ok(self.0.borrow().paxos.log.len())
    }

    fn get_suffix(&self, from: usize) -> StorageResult<Vec<Entry>> {
        let end = self.len();
        self.get_entries(from, end)
    }

    fn get_promise(&self) -> StorageResult<Option<Ballot>> {
        Ok(self.0.borrow().paxos.promise)
    }

    fn set_stopsign(&mut self, s: Option<StopSign>) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::SetStopsign(s)])
    }

    fn get_stopsign(&self) -> StorageResult<Option<StopSign>> {
        Ok(self.0.borrow().paxos.stop_sign.clone())
    }

    fn trim(&mut self, idx: usize) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::Trim(idx)])
    }

    fn set_compacted_idx(&mut self, idx: usize) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::SetCompactedIdx(idx)])
    }

    fn get_compacted_idx(&self) -> StorageResult<usize> {
        Ok(self.0.borrow().paxos.compacted)
    }

    fn set_snapshot(&mut self, snapshot: Option<Image>) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::SetSnapshot(snapshot)])
    }

    fn get_snapshot(&self) -> StorageResult<Option<Image>> {
        Ok(self.0.borrow().paxos.image.clone())
    }
}
