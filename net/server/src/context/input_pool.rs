//! The memory that the large requests of a node's clients share, from their first bytes until their replies.
//!
//! The length of a RESP request is known only at its end, so a reservation grows as its request arrives. Incomplete requests could
//! then fill the pool and wait for each other. To prevent that, one reservation at a time is *exempt* from the capacity.
//!
//! # Invariants
//! - P1. The pool grants no bytes beyond its capacity, apart from those of the exempt reservation.
//! - P2. No reservation takes the room or the exemption that an older one waits for, so each is granted in the end.
//!
//! # Threads
//! Shared by all CPUs, behind one lock. Nobody is woken: a CPU asks again for its reservations that wait.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::memory::request_purge;

/// After an exempt request of this size, the freed copies go back to the system at once. The allocator may not reuse their pages.
const PURGED_BYTES_MIN: usize = 4 << 20;

/// It has no limit until it is given a capacity.
#[derive(Debug, Default)]
pub(crate) struct InputPool {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    capacity_bytes: Option<usize>,
    /// Without the exempt reservation.
    used_bytes: usize,
    has_exempt: bool,
    next_ticket: u64,
    /// The further bytes that reservations wait for, by ticket.
    waiting: BTreeMap<u64, usize>,
}

/// One request's part of the pool. Dropping it gives that back.
#[derive(Debug)]
pub(crate) struct Reservation {
    pool: Arc<InputPool>,
    ticket: u64,
    bytes: usize,
    is_exempt: bool,
}

impl InputPool {
    /// Applies to later growth; nothing that was granted is taken back.
    pub(crate) fn set_capacity(&self, bytes: usize) {
        self.state.lock().capacity_bytes = Some(bytes);
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.state.lock().waiting.is_empty()
    }
}

impl State {
    /// Whether `bytes` fit beside those that older reservations wait for (P2).
    fn has_room(&self, ticket: u64, bytes: usize) -> bool {
        let wanted = self.waiting.range(..ticket).map(|(_, wanted)| *wanted);
        let Some(capacity) = self.capacity_bytes else { return true };
        wanted.chain([bytes, self.used_bytes]).try_fold(capacity, usize::checked_sub).is_some()
    }
}

impl Reservation {
    /// Returns an empty reservation, which is younger than all others.
    pub(crate) fn new(pool: &Arc<InputPool>) -> Self {
        let mut state = pool.state.lock();
        state.next_ticket += 1;
        Self { pool: Arc::clone(pool), ticket: state.next_ticket, bytes: 0, is_exempt: false }
    }

    /// Grows to `bytes`, or waits in line for that. Returns whether it has them.
    pub(crate) fn try_grow(&mut self, bytes: usize) -> bool {
        if bytes > self.bytes && !self.is_exempt {
            let (mut state, more) = (self.pool.state.lock(), bytes - self.bytes);
            if state.has_room(self.ticket, more) {
                state.used_bytes += more;
            } else if !state.has_exempt && state.waiting.range(..self.ticket).next().is_none() {
                (state.has_exempt, self.is_exempt) = (true, true);
                state.used_bytes -= self.bytes;
            } else {
                state.waiting.insert(self.ticket, more);
                return false;
            }
            state.waiting.remove(&self.ticket);
        }
        self.bytes = self.bytes.max(bytes);
        true
    }

    /// Gives back what exceeds `bytes`, and leaves the line.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        let (mut state, freed) = (self.pool.state.lock(), self.bytes.saturating_sub(bytes));
        state.waiting.remove(&self.ticket);
        state.used_bytes -= if self.is_exempt { 0 } else { freed };
        self.bytes -= freed;
    }

    /// Returns its place in line: older reservations have lower tickets.
    pub(crate) fn ticket(&self) -> u64 {
        self.ticket
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_exempt(&self) -> bool {
        self.is_exempt
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if !self.is_exempt {
            return self.shrink_to(0);
        }
        self.pool.state.lock().has_exempt = false;
        if self.bytes >= PURGED_BYTES_MIN {
            request_purge();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reservations<const LEN: usize>(capacity_bytes: usize) -> [Reservation; LEN] {
        let pool = Arc::new(InputPool::default());
        pool.set_capacity(capacity_bytes);
        std::array::from_fn(|_| Reservation::new(&pool))
    }

    #[test]
    fn the_oldest_that_waits_is_the_next_to_be_exempt() {
        let [mut first, mut second, mut third] = reservations::<3>(10);
        assert!(first.try_grow(4) && second.try_grow(3) && third.try_grow(3));
        assert!(first.try_grow(100) && !third.try_grow(20) && !second.try_grow(20));
        drop(first);
        assert!(!third.try_grow(20) && second.try_grow(20));
    }

    #[test]
    fn a_younger_one_passes_only_if_there_is_room_for_both() {
        let [mut exempt, mut full, mut older, mut younger] = reservations::<4>(10);
        assert!(exempt.try_grow(11) && full.try_grow(10) && !older.try_grow(4));
        full.shrink_to(5);
        assert!(!younger.try_grow(2));
        full.shrink_to(4);
        assert!(younger.try_grow(2) && older.try_grow(4));
    }
}
