//! The bytes of the entries that a leader has appended, and the memory that it has reserved for them until they are applied.

use crate::config::Settings;
use crate::storage::replica::Replica;
use crate::util::inline_queue::InlineQueue;
use crate::util::sync::pool::Pool;

/// What was appended and is not committed.
#[derive(Debug, Hash, Default)]
pub(in crate::group) struct Uncommitted {
    /// Bytes of the entries.
    pub(in crate::group) bytes: usize,
    /// How many bytes are reserved for each of them, in their order.
    reserved: InlineQueue<usize>,
}

impl Uncommitted {
    /// Notes an entry of `bytes` in the log that may make the state grow by `growth`.
    #[inline(always)]
    pub(in crate::group) fn add(&mut self, bytes: usize, growth: usize) {
        self.bytes += bytes;
        self.reserved.push_back(growth);
    }

    /// Moves reserved bytes to the last entry, from the one that is `distance` before it.
    pub(super) fn move_to_last(&mut self, distance: u64, bytes: usize) {
        let last = self.reserved.len() - 1;
        let from = usize::try_from(distance).ok().and_then(|distance| last.checked_sub(distance));
        *from.and_then(|from| self.reserved.get_mut(from)).expect("it is not applied") -= bytes;
        *self.reserved.get_mut(last).expect("within the length") += bytes;
    }

    /// Starts loading what [`Uncommitted::take`] reads next.
    #[inline]
    pub(in crate::group) fn prefetch(&self) {
        self.reserved.prefetch();
    }

    pub(super) fn reserved_bytes(&self) -> usize {
        self.reserved.iter().sum()
    }

    /// Forgets the oldest entry, as it is applied; returns what was reserved for it.
    pub(in crate::group) fn take(&mut self, bytes: usize) -> usize {
        self.bytes -= bytes;
        self.reserved.pop_front().expect("noted when it was appended")
    }

    /// Whether `len` more bytes would exceed the group's share of the log. Large entries lie outside it.
    #[inline(always)]
    pub(super) fn exceeds_share(&self, settings: &Settings, pool: &Pool, replica: &Replica, len: usize) -> bool {
        let (bytes, max) = (self.bytes + len, settings.uncommitted_bytes_max());
        bytes > max && bytes > max + unapplied_large_bytes(pool, replica)
    }
}

#[cold]
fn unapplied_large_bytes(pool: &Pool, replica: &Replica) -> usize {
    if pool.large_bytes() == 0 { 0 } else { replica.log.large_bytes_after(pool, replica.applied.index) }
}
