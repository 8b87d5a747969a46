//! The slow disks of a [`Stage`]. A batch reaches its store only when its time is over, so a crash before that loses it.

use std::cell::RefCell;
use std::rc::Rc;

use omnipaxos::storage::{Storage as _, StorageOp};
use quorate_engine::control::core::{BatchWriter, Entry};
use quorate_engine::testing::store::MemoryStore;

/// Clones share the batch in flight.
#[derive(Clone, Debug)]
pub(super) struct Disk {
    store: MemoryStore,
    batch: Rc<RefCell<Vec<StorageOp<Entry>>>>,
}

impl Disk {
    pub(super) fn new(store: MemoryStore) -> Self {
        Self { store, batch: Rc::default() }
    }
}

impl BatchWriter for Disk {
    fn begin(&mut self, batch: Vec<StorageOp<Entry>>) {
        assert!(self.batch.replace(batch).is_empty(), "two batches are in flight");
    }

    fn try_finish(&mut self) -> bool {
        self.batch.borrow().is_empty()
    }

    fn finish(&mut self) {
        self.store.write_atomically(self.batch.take()).expect("it is in memory");
    }

    fn close(self: Box<Self>, _lost: Vec<StorageOp<Entry>>) {}
}
