//! Writes and syncs the archiver's batches on another thread, so that the stream is read meanwhile.
//!
//! # Bounds
//! One batch is being written, and the next grows to [`BATCH_BYTES_MAX`] and one page. Then the reader waits for the disk.

use std::sync::mpsc::{self, Receiver, SyncSender, TryRecvError};
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use quorate_engine::archive::{Archiver, PendingBatch, SegmentWriter};

use crate::archive::{Directory, Error};
use crate::cli::Failure;
use crate::cli::data::machine::failed;

/// A batch is written when it has this size or age, and the one before it is on disk.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_AGE: Duration = Duration::from_secs(1);
const BATCH_BYTES_MAX: usize = 32 << 20;

/// Dropping it ends its thread.
pub(super) struct Store {
    batches: SyncSender<PendingBatch>,
    /// The last durable id after each batch.
    results: Receiver<Result<Option<u64>, Error>>,
    is_writing: bool,
    began_at: Instant,
    durable: Option<u64>,
}

impl Store {
    pub(super) fn start<'scope>(
        scope: &'scope Scope<'scope, '_>,
        directory: &'scope mut Directory,
        mut writer: SegmentWriter,
    ) -> Result<Self, Failure> {
        let ((batches, pending), (written, results)) = (mpsc::sync_channel::<PendingBatch>(1), mpsc::sync_channel(1));
        let durable = writer.durable();
        let write_all = move || {
            for batch in pending {
                let result = directory.run(|disk| writer.append(disk, batch));
                drop(written.send(result.map(|()| writer.durable())));
            }
        };
        let spawned = thread::Builder::new().name("archive".to_owned()).spawn_scoped(scope, write_all);
        spawned.map_err(|error| failed(anyhow!("cannot start a thread: {error}")))?;
        Ok(Self { batches, results, is_writing: false, began_at: Instant::now(), durable })
    }

    /// Returns the last id that is known to survive a crash.
    pub(super) fn durable(&self) -> Option<u64> {
        self.durable
    }

    /// Begins to write the archiver's batch if it is due. It waits for the disk only if that batch is at its limit.
    pub(super) fn write_if_due(&mut self, archiver: &mut Archiver) -> Result<(), Failure> {
        let bytes = archiver.pending_bytes();
        match self.results.try_recv() {
            Err(TryRecvError::Empty) if bytes < BATCH_BYTES_MAX => {}
            Err(_) => self.wait()?,
            Ok(result) => self.record(result)?,
        }
        if !self.is_writing && (bytes >= BATCH_BYTES || self.began_at.elapsed() >= BATCH_AGE) {
            self.begin(archiver);
        }
        Ok(())
    }

    /// Returns once all of the archiver's entries are durable.
    pub(super) fn flush(&mut self, archiver: &mut Archiver) -> Result<(), Failure> {
        self.wait()?;
        self.begin(archiver);
        self.wait()
    }

    fn begin(&mut self, archiver: &mut Archiver) {
        self.batches.send(archiver.take_batch()).expect("the thread runs until this is dropped");
        (self.is_writing, self.began_at) = (true, Instant::now());
    }

    fn wait(&mut self) -> Result<(), Failure> {
        if self.is_writing {
            let result = self.results.recv().expect("the thread answers each batch");
            self.record(result)?;
        }
        Ok(())
    }

    fn record(&mut self, result: Result<Option<u64>, Error>) -> Result<(), Failure> {
        (self.durable, self.is_writing) = (result.map_err(failed)?, false);
        Ok(())
    }
}
