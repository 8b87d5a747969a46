//! A shared mapping of a file. What is written to it is in the file at once, even if the process is killed.

#![expect(unsafe_code, reason = "it maps a file, and stores words in it atomically")]

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering, compiler_fence};

use memmap2::{MmapMut, MmapOptions};
use quorate_engine::wal::Mapping;

#[derive(Debug)]
pub(super) struct FileMapping(MmapMut);

impl FileMapping {
    /// Maps all pages now, so that no turn has to. The caller must hold the lock of the file's directory.
    pub(super) fn new(file: &File) -> io::Result<Self> {
        // SAFETY: no other process changes the file while it is mapped, because its directory is private and locked.
        unsafe { MmapOptions::new().populate().map_mut(file) }.map(Self)
    }

    /// Maps zeros without a file, which end with the process. Only the pages that are written take memory.
    pub(super) fn anonymous(len_bytes: usize) -> io::Result<Self> {
        MmapMut::map_anon(len_bytes).map(Self)
    }
}

impl Mapping for FileMapping {
    fn len_bytes(&self) -> usize {
        self.0.len()
    }

    fn read(&self, offset: usize, bytes: &mut [u8]) {
        bytes.copy_from_slice(&self.0[offset..][..bytes.len()]);
    }

    fn write(&mut self, offset: usize, bytes: &[u8]) {
        self.0[offset..][..bytes.len()].copy_from_slice(bytes);
    }

    fn store(&mut self, offset: usize, word: u64) {
        let place = self.0[offset..][..size_of::<u64>()].as_mut_ptr().cast::<AtomicU64>();
        assert!(place.is_aligned(), "a word at {offset}");
        // SAFETY: the eight bytes are aligned and borrowed exclusively, and any bits are a valid word.
        let place = unsafe { &*place };
        // The reader is a later process, which sees what this thread had executed when it died, as a signal handler would. So only
        // the compiler must keep the order, in both directions.
        compiler_fence(Ordering::SeqCst);
        place.store(word, Ordering::Relaxed);
        compiler_fence(Ordering::SeqCst);
    }
}
