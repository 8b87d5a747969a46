//! Commits the core's batches of writes, so that the control thread does not wait for the disk.
//!
//! # Threads
//! One per voter, named `core-store`. It sleeps until it gets a batch, and wakes the control thread after each.

use std::io;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use omnipaxos::storage::StorageOp;
use quorate_engine::control::consensus::{BatchWriter, Entry};
use redb::Durability;

use super::Store;
use crate::context::Shared;
use crate::io::transport::Waker;
use crate::scheduler;

#[derive(Debug)]
pub(in crate::control) struct Writer {
    batches: mpsc::Sender<(Durability, Vec<StorageOp<Entry>>)>,
    /// One message per batch. If it has failed, the store says so by then.
    ended: mpsc::Receiver<()>,
    thread: JoinHandle<()>,
}

impl Writer {
    pub(in crate::control) fn start(store: Store, shared: Arc<Shared>, control: Waker) -> io::Result<Self> {
        let ((batches, inbox), (end, ended)) = (mpsc::channel(), mpsc::channel());
        let thread = scheduler::spawn("core-store", move || {
            let _guard = shared.panic_guard();
            for (durability, batch) in inbox {
                store.write(durability, batch);
                let _ = end.send(());
                control.wake();
            }
        })?;
        Ok(Self { batches, ended, thread })
    }
}

impl BatchWriter for Writer {
    fn begin(&mut self, batch: Vec<StorageOp<Entry>>) {
        let _ = self.batches.send((Durability::Immediate, batch));
    }

    fn try_finish(&mut self) -> bool {
        self.ended.try_recv().is_ok()
    }

    fn finish(&mut self) {
        self.ended.recv().expect("the thread runs until it is closed");
    }

    /// Waits for the thread, whose handle keeps the file locked.
    fn close(self: Box<Self>, rest: Vec<StorageOp<Entry>>) {
        let Self { batches, thread, .. } = *self;
        if !rest.is_empty() {
            // Closing the file syncs it.
            let _ = batches.send((Durability::None, rest));
        }
        drop(batches);
        // A panic has failed the node already.
        let _ = thread.join();
    }
}
