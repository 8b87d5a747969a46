//! Lengthens the chunks of a slot that outruns its copy, until the copy wins.
//!
//! Credit keeps a copy ahead of writes that carry their data. But a `RENAME` or `COPY` of any size is a short entry, which can
//! restart the value in transit, or put a value that was sent ahead of the cursor again. The allowance grows geometrically while
//! that goes on, so the slot ends at the latest when one chunk holds all that keeps moving.
//!
//! # Bounds
//! A few times the size of what keeps moving. Like credit, it does not count against the copy rate.

/// This many restarts in a row add no allowance, because each new attempt gets credit of its own.
const FREE_RESTARTS: u32 = 2;
/// A slot is late once it has sent twice the keys that it began with, and this many more.
const FREE_KEYS: usize = 16;
/// A chunk that begins a key of a late slot adds this fraction of its length to the later ones.
const LATE_DIVISOR: usize = 8;

/// The extra bytes that the chunks of one slot may have, and the evidence that the slot outruns its copy.
#[derive(Debug, Default, Hash)]
pub(super) struct Allowance {
    /// How many keys may be sent before the slot is late. `None` before the first one.
    keys_left: Option<usize>,
    has_late_key: bool,
    late_bytes: usize,
    /// The restarts since a value that is sent in steps was last completed, and the bytes that they add.
    restart_count: u32,
    restart_bytes: usize,
    last_chunk_bytes: usize,
}

impl Allowance {
    /// Returns by how much a chunk may exceed its wanted size.
    pub(super) fn bytes(&self) -> usize {
        self.late_bytes.saturating_add(self.restart_bytes)
    }

    /// Records that a key is begun, in a slot that has `slot_len` keys now.
    pub(super) fn record_key(&mut self, slot_len: usize) {
        let left = self.keys_left.get_or_insert(2 * slot_len + FREE_KEYS);
        self.has_late_key |= *left == 0;
        *left = left.saturating_sub(1);
    }

    /// Records that the value in transit has been removed or replaced.
    pub(super) fn record_restart(&mut self) {
        self.restart_count = self.restart_count.saturating_add(1);
        if self.restart_count > FREE_RESTARTS {
            self.restart_bytes = self.restart_bytes.max(2 * self.last_chunk_bytes);
        }
    }

    pub(super) fn record_complete_value(&mut self) {
        (self.restart_count, self.restart_bytes) = (0, 0);
    }

    pub(super) fn record_chunk(&mut self, bytes: usize) {
        self.last_chunk_bytes = bytes;
        if core::mem::take(&mut self.has_late_key) {
            self.late_bytes += bytes.div_ceil(LATE_DIVISOR);
        }
    }
}
