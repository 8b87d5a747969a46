//! Lends the start of a large run to a host, which then sends it in pieces without a copy of its own.

use std::sync::Arc;

use super::super::words::{WORD_BYTES, Words};
use super::Pool;

/// The first bytes of a large run. They stay readable after the run is freed.
#[derive(Debug)]
pub struct LargeBytes {
    words: Arc<Words>,
    len: usize,
}

impl LargeBytes {
    /// Returns how many there are, a multiple of 8.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.len
    }

    /// Fills `out` with those from `offset` on.
    ///
    /// # Panics
    /// Unless `offset` and the length of `out` are multiples of 8, and within the bytes.
    pub fn copy_to(&self, offset: usize, out: &mut [u8]) {
        let (start, end) = (offset, offset + out.len());
        assert!((start | end).is_multiple_of(WORD_BYTES) && end <= self.len, "{start}..{end} of {} bytes", self.len);
        self.words.load(start / WORD_BYTES, out);
    }
}

impl Pool {
    /// Returns `bytes` if a large run begins with them. The owner must not overwrite them before it frees the run.
    pub(crate) fn lend_large(&self, bytes: &[u8]) -> Option<LargeBytes> {
        let begins = |words: &Words| core::ptr::from_ref(words.word(0)).addr() == bytes.as_ptr().addr();
        let (_, words) = self.large.iter().find(|(_, words)| begins(words))?;
        Some(LargeBytes { words: Arc::clone(words), len: bytes.len() })
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::super::PoolSize;
    use super::*;

    #[test]
    fn only_the_start_of_a_large_run_is_lent_and_it_outlives_the_run() {
        let mut pool = Pool::with_large_runs(PoolSize { segments: 4, segment_bytes: 64 }, 64);
        let (small, large) = (pool.allocate(0, 1).unwrap(), pool.allocate(0, 3).unwrap());
        pool.set_word(large, 1, 7);
        assert!(pool.lend_large(pool.bytes(small, 0, 16)).is_none());
        assert!(pool.lend_large(pool.bytes(large, 8, 16)).is_none());
        let (lent, mut out) = (pool.lend_large(pool.bytes(large, 0, 16)).unwrap(), [0; 8]);
        pool.free(large);
        lent.copy_to(8, &mut out);
        assert_eq!((lent.len_bytes(), out), (16, 7_u64.to_le_bytes()));
    }
}
