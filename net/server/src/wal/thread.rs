//! The thread that writes one log, so that no data thread waits for a disk.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use crossbeam::channel::{Receiver, Sender, bounded};
use quorate_engine::ids::CpuId;
use quorate_engine::wal::{Batch, Log, Writer};

use super::disk::FileDisk;
use crate::context::Shared;
use crate::context::failure::FailureKind;
use crate::scheduler;

/// It takes one batch at a time. A failure fails the node, unless the node is stopping.
pub(crate) struct WriterThread {
    batches: Sender<Batch>,
    synced: Receiver<Batch>,
    /// A batch that is handed over in the next turn.
    queued: Option<Batch>,
    /// Whether a ring spares acknowledgements the wait for the disk.
    has_ring: bool,
    /// Whether the batch in flight waits for free space. Relaxed, because it publishes no other data.
    is_full: Arc<AtomicBool>,
    /// What was last logged about the disk.
    is_slow: bool,
    thread: JoinHandle<io::Result<(Writer, FileDisk)>>,
}

impl WriterThread {
    /// Returns when all that was read from the log is durable.
    pub(crate) fn start(cpu: CpuId, shared: &Arc<Shared>, disk: FileDisk, log: Log) -> io::Result<Self> {
        let ((batches, to_write), (tell_synced, synced)) = (bounded(1), bounded(1));
        let (shared, watcher) = (Arc::clone(shared), Arc::clone(shared));
        let is_full = Arc::new(AtomicBool::new(false));
        let (to_set, to_clear) = (Arc::clone(&is_full), Arc::clone(&is_full));
        let mut disk = disk.running(move || {
            to_set.store(true, Ordering::Relaxed);
            watcher.exchange.wake_cpu(cpu);
            !watcher.stop.phase().refuses_work()
        });
        let mut writer = Writer::open_before(&mut disk, log.end, log.tail)?;
        let has_ring = shared.rings.get().is_some();
        let thread = scheduler::spawn(&format!("wal-{cpu}"), move || {
            let _guard = shared.panic_guard();
            if has_ring {
                scheduler::stop_preempting();
            }
            let written = to_write.into_iter().try_for_each(|mut batch: Batch| {
                let has_records = !batch.records().is_empty();
                writer.append(&mut disk, &mut batch)?;
                if has_records {
                    writer.confirm(&mut disk)?;
                }
                to_clear.store(false, Ordering::Relaxed);
                // It fails only once the CPU has ended.
                let _ = tell_synced.send(batch);
                shared.exchange.wake_cpu(cpu);
                Ok(())
            });
            if let Err(error) = &written
                && !shared.stop.phase().refuses_work()
            {
                let path = disk.path().display().to_string();
                let message = format!(
                    "cannot write the write-ahead log {path}: {error}; check the disk and start the node again"
                );
                shared.fail(FailureKind::Storage, message);
            }
            written.map(|()| (writer, disk))
        })?;
        Ok(Self { batches, synced, queued: None, has_ring, is_full, is_slow: false, thread })
    }

    /// Waking the thread takes a system call. With a ring, this turn's acknowledgements leave first.
    pub(crate) fn send(&mut self, batch: Batch) {
        self.queued = Some(batch);
        if !self.has_ring {
            self.send_queued();
        }
    }

    #[inline]
    pub(crate) fn send_queued(&mut self) {
        if let Some(batch) = self.queued.take() {
            // A writer that has ended confirms nothing more, and its error fails the node or `finish`.
            let _ = self.batches.send(batch);
        }
    }

    /// Logs when the disk becomes slow, and when that ends.
    pub(crate) fn record_slow(&mut self, is_slow: bool) {
        match (core::mem::replace(&mut self.is_slow, is_slow), is_slow) {
            (false, true) => tracing::warn!(
                "the write-ahead log lags far behind those of other nodes, so they take over; check the disk of node.data_dir"
            ),
            (true, false) => tracing::info!("the disk of the write-ahead log is fast again; this node may lead"),
            (false, false) | (true, true) => {}
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    /// Whether a batch waits to be handed over or taken back.
    pub(crate) fn has_batch(&self) -> bool {
        self.queued.is_some() || !self.synced.is_empty()
    }

    pub(crate) fn take_synced(&self) -> Option<Batch> {
        self.synced.try_recv().ok()
    }

    /// Waits for the batch in flight, and returns it if it was not taken yet.
    pub(crate) fn finish(mut self) -> io::Result<(Writer, FileDisk, Option<Batch>)> {
        self.send_queued();
        drop(self.batches);
        let (writer, disk) = self.thread.join().map_err(|_| io::Error::other("the writer has panicked"))??;
        Ok((writer, disk, self.synced.try_recv().ok()))
    }
}
