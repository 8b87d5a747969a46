//! The memory of a [ring](crate::shard::wal::Ring), for a process that may die at any write.

use std::sync::{Arc, Mutex, MutexGuard};

use crate::storage::wal::Mapping;

/// Its clones share the bytes, as processes do.
#[derive(Clone, Debug)]
pub struct MemoryMapping(Arc<Mutex<Memory>>);

#[derive(Debug)]
struct Memory {
    bytes: Vec<u8>,
    /// How many more writes take effect, if the process is about to die.
    writes_left: Option<u32>,
    has_died: bool,
}

impl MemoryMapping {
    /// Returns so many zeros.
    #[must_use]
    pub fn new(len_bytes: usize) -> Self {
        Self(Arc::new(Mutex::new(Memory { bytes: vec![0; len_bytes], writes_left: None, has_died: false })))
    }

    /// Lets the process die in the middle of the write after so many more. Later writes have no effect.
    pub fn die_after(&self, writes: u32) {
        self.memory().writes_left = Some(writes);
    }

    /// Takes back [`MemoryMapping::die_after`], unless the process has died.
    pub fn survive(&self) {
        self.memory().writes_left = None;
    }

    /// Whether the process has died at a write.
    #[must_use]
    pub fn has_died(&self) -> bool {
        self.memory().has_died
    }

    /// Returns the bytes as a new process finds them.
    #[must_use]
    pub fn reopened(&self) -> Self {
        let copy = Self::new(0);
        copy.memory().bytes.clone_from(&self.memory().bytes);
        copy
    }

    /// Changes the bytes from outside.
    pub fn edit(&self, edit: impl FnOnce(&mut [u8])) {
        edit(&mut self.memory().bytes);
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.0.lock().expect("no holder panics")
    }

    /// The write at which the process dies keeps only its first `torn_len` bytes.
    fn put(&self, offset: usize, bytes: &[u8], torn_len: usize) {
        let mut memory = self.memory();
        if !memory.has_died {
            memory.has_died = memory.writes_left == Some(0);
            memory.writes_left = memory.writes_left.map(|left| left.saturating_sub(1));
            let len = if memory.has_died { torn_len } else { bytes.len() };
            memory.bytes[offset..][..len].copy_from_slice(&bytes[..len]);
        }
    }
}

impl Mapping for MemoryMapping {
    fn len_bytes(&self) -> usize {
        self.memory().bytes.len()
    }

    fn read(&self, offset: usize, bytes: &mut [u8]) {
        bytes.copy_from_slice(&self.memory().bytes[offset..][..bytes.len()]);
    }

    fn write(&mut self, offset: usize, bytes: &[u8]) {
        self.put(offset, bytes, bytes.len() / 2);
    }

    fn store(&mut self, offset: usize, word: u64) {
        self.put(offset, &word.to_ne_bytes(), 0);
    }
}
