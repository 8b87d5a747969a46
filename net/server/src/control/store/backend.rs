//! The file under the core store, with a fallback to memory when a write fails.
//!
//! OmniPaxos panics on a storage error, and failing the node would erase the node's data. So the first failed write
//! freezes the file, as a crash would, and the call in progress finishes on a copy in memory. The caller must check
//! [`Fallback::failure`] before it acts on any write, and discard the store if there is one.

use std::fs::File;
use std::io;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use redb::backends::{FileBackend, InMemoryBackend};
use redb::{BackendError, DatabaseError, StorageBackend};

/// The offset of the flags in redb's file format.
pub(super) const FLAGS_AT: u64 = 9;
/// The flag which says that the current commit has reached the disk whole. redb sets it in a commit of two phases.
pub(super) const COMMIT_IS_COMPLETE: u8 = 4;

/// Off until enabled: a failed write is then an ordinary error.
#[derive(Debug, Default)]
pub(super) struct Fallback {
    /// Relaxed: it is set before the writer's thread starts.
    is_enabled: AtomicBool,
    taken: OnceLock<(String, InMemoryBackend)>,
}

impl Fallback {
    pub(super) fn enable(&self) {
        self.is_enabled.store(true, Ordering::Relaxed);
    }

    /// Returns the error since which writes have not reached the disk.
    pub(super) fn failure(&self) -> Option<&str> {
        self.taken.get().map(|(error, _)| error.as_str())
    }
}

/// Clones share the file.
#[derive(Clone, Debug)]
pub(super) struct Backend {
    file: Arc<FileBackend>,
    fallback: Arc<Fallback>,
}

impl Backend {
    pub(super) fn new(file: File, fallback: Arc<Fallback>) -> Result<Self, DatabaseError> {
        // Given a backend, redb would take an empty file for a new database.
        if file.metadata()?.len() == 0 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the file is empty").into());
        }
        Ok(Self { file: Arc::new(FileBackend::new(file)), fallback })
    }

    /// Marks the last synced commit as complete, which leaves the file as a commit of two phases would. No other commit may be under way.
    ///
    /// Without the mark, redb takes a wrong checksum for a commit that was interrupted, and goes back to the one before. The mark needs no
    /// sync: if it is lost, the commit is still there.
    pub(super) fn mark_complete(&self) -> Result<(), BackendError> {
        let mut flags = [0];
        self.read(FLAGS_AT, &mut flags)?;
        self.write(FLAGS_AT, &[flags[0] | COMMIT_IS_COMPLETE])
    }

    fn current(&self) -> &dyn StorageBackend {
        match self.fallback.taken.get() {
            Some((_, memory)) => memory,
            None => &*self.file,
        }
    }

    fn change(&self, change: impl Fn(&dyn StorageBackend) -> Result<(), BackendError>) -> Result<(), BackendError> {
        match change(self.current()) {
            Err(error) if self.fallback.is_enabled.load(Ordering::Relaxed) && self.fallback.failure().is_none() => {
                let memory = self.copy()?;
                change(&self.fallback.taken.get_or_init(|| (error.to_string(), memory)).1)
            }
            result => result,
        }
    }

    fn copy(&self) -> Result<InMemoryBackend, BackendError> {
        let len = self.file.len()?;
        let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
        self.file.read(0, &mut bytes)?;
        let memory = InMemoryBackend::new();
        memory.set_len(len)?;
        StorageBackend::write(&memory, 0, &bytes)?;
        Ok(memory)
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        self.current().len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.current().read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.change(|storage| storage.set_len(len))
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.change(|storage| storage.sync_data())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.change(|storage| storage.write(offset, data))
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}
