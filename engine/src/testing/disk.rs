//! A disk in memory that loses and tears what was not synced, and whose sync can fail as that of Linux does.

use std::collections::BTreeSet;
use std::io;

use fastrand::Rng;

use crate::storage::wal::tail::SECTOR_BYTES;
use crate::storage::wal::{BLOCK_BYTES, Disk};
use crate::util::flat::FlatMap;

/// An in-memory disk with injectable faults.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk {
    files: FlatMap<u64, File>,
    /// The number of changes left before the power fails.
    changes_left: Option<u32>,
    fails_next_sync: bool,
}

#[derive(Clone, Debug, Default)]
struct File {
    cached: Vec<u8>,
    durable: Vec<u8>,
    /// Sectors.
    dirty: BTreeSet<usize>,
}

impl MemoryDisk {
    /// Makes every change fail after this many more.
    pub fn fail_after(&mut self, changes: u32) {
        self.changes_left = Some(changes);
    }

    /// Has the next sync fail, and mark its pages clean without writing them.
    pub fn fail_next_sync(&mut self) {
        self.fails_next_sync = true;
    }

    /// Drops the page cache, after writing none, some or all of its dirty sectors.
    pub fn cut_power(&mut self, rng: &mut Rng) {
        let chance = [0, 50, 100][rng.usize(..3)];
        for file in self.files.values_mut() {
            file.dirty.retain(|_| rng.u8(..100) < chance);
            file.flush();
            file.cached.clone_from(&file.durable);
        }
        self.restart();
    }

    /// Clears the injected faults, and keeps the page cache.
    pub fn restart(&mut self) {
        (self.changes_left, self.fails_next_sync) = (None, false);
    }

    /// Modifies a file without its writer's knowledge.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn edit(&mut self, file: u64, edit: impl FnOnce(&mut Vec<u8>)) {
        let file = self.files.get_mut(&file).expect("a file of the log");
        edit(&mut file.cached);
        file.durable.clone_from(&file.cached);
    }

    /// Returns the length of all files.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.files.values().map(|file| file.cached.len()).sum()
    }

    fn begin_change(&mut self) -> io::Result<()> {
        let Some(left) = &mut self.changes_left else { return Ok(()) };
        *left = left.checked_sub(1).ok_or_else(|| io::Error::other("the power is gone"))?;
        Ok(())
    }

    fn file(&mut self, file: u64) -> io::Result<&mut File> {
        self.files.get_mut(&file).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl File {
    fn flush(&mut self) {
        for sector in core::mem::take(&mut self.dirty) {
            let range = sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES;
            self.durable[range.clone()].copy_from_slice(&self.cached[range]);
        }
    }
}

fn size(number: u64) -> usize {
    usize::try_from(number).expect("it fits memory")
}

impl Disk for MemoryDisk {
    fn stamp(&self) -> u64 {
        1
    }

    fn step_bytes(&self) -> u64 {
        4 * BLOCK_BYTES as u64
    }

    fn files(&mut self) -> io::Result<Vec<u64>> {
        Ok(self.files.keys().copied().collect())
    }

    fn len(&mut self, file: u64) -> io::Result<u64> {
        Ok(self.file(file)?.cached.len() as u64)
    }

    fn read(&mut self, file: u64, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        bytes.copy_from_slice(&self.file(file)?.cached[size(offset)..][..bytes.len()]);
        Ok(())
    }

    fn create(&mut self, file: u64) -> io::Result<()> {
        self.begin_change()?;
        self.files.insert(file, File::default());
        Ok(())
    }

    fn allocate(&mut self, file: u64, len: u64) -> io::Result<()> {
        self.begin_change()?;
        let File { cached, durable, .. } = self.file(file)?;
        [cached, durable].into_iter().for_each(|bytes| bytes.resize(size(len).max(bytes.len()), 0));
        Ok(())
    }

    fn write(&mut self, file: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.begin_change()?;
        let (file, offset) = (self.file(file)?, size(offset));
        file.cached[offset..][..bytes.len()].copy_from_slice(bytes);
        file.dirty.extend(offset / SECTOR_BYTES..(offset + bytes.len()).div_ceil(SECTOR_BYTES));
        Ok(())
    }

    fn sync(&mut self, file: u64) -> io::Result<()> {
        self.begin_change()?;
        if core::mem::take(&mut self.fails_next_sync) {
            self.file(file)?.dirty.clear();
            return Err(io::Error::other("the sync has failed"));
        }
        self.file(file).map(File::flush)
    }

    fn remove(&mut self, file: u64) -> io::Result<()> {
        self.begin_change()?;
        self.files.remove(&file);
        Ok(())
    }
}
