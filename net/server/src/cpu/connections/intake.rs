//! Decides which of a CPU's clients may go on sending a large request or transaction.
//!
//! Such a request reserves its size in the node's [pool](InputPool) until it is answered. That also bounds its copies on the way:
//! between CPUs, in the lanes to other nodes, in their reassembly, and those kept for resending. A client whose reservation cannot
//! grow is not read, so the rest of its request stays in its socket.
//!
//! ```text
//!   small ──▶ arriving ◀──▶ waiting, not read
//!                 └──▶ in flight ──▶ answered
//! ```
//!
//! # Bounds
//! A client has at most [`LARGE_BYTES`] and one read of a request without a reservation. No client keeps the others waiting for
//! good: one that stops sending is closed, and a reservation ends after [`HOLD_MAX`] if its request blocks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_engine::time::Instant;

use crate::context::input_pool::{InputPool, Reservation};

/// Less input needs no reservation. It is more than a read can leave behind the end of a request.
pub(crate) const LARGE_BYTES: usize = 64 << 10;
/// Reservations grow by this much, so that a value of the default limit never waits halfway.
const STEP_BYTES: usize = 5 << 18;
/// While others wait, the client with the exempt reservation must send this much in each [`EXEMPT_PATIENCE`].
const EXEMPT_PROGRESS_BYTES: usize = 256 << 10;
const EXEMPT_PATIENCE: Duration = Duration::from_secs(1);
/// How long a request keeps its reservation without a reply or, while others wait, without any input.
const HOLD_MAX: Duration = Duration::from_secs(5);
/// How often those times are checked.
pub(super) const CHECK_EVERY: Duration = Duration::from_millis(50);

/// `C` identifies a connection.
#[derive(Debug)]
pub(crate) struct Intake<C> {
    pool: Arc<InputPool>,
    arriving: BTreeMap<C, Arriving>,
    /// Those of them that wait, by ticket.
    line: BTreeMap<u64, C>,
    in_flight: Vec<InFlight<C>>,
    checked_at: Instant,
}

/// A connection whose input has just been handled.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observed {
    /// What it has received and not submitted.
    pub(super) bytes: usize,
    /// Whether it is not read for another reason.
    pub(super) is_held: bool,
    /// Names the reply to what it has submitted, for [`Intake::release_answered`].
    pub(super) reply: u64,
}

#[derive(Debug)]
struct Arriving {
    reservation: Reservation,
    /// The most that was observed.
    bytes: usize,
    is_held: bool,
    held_for: Duration,
    /// The size at its last progress, and for how long it was read since then.
    progress_bytes: usize,
    quiet_for: Duration,
}

#[derive(Debug)]
struct InFlight<C> {
    conn: C,
    reply: u64,
    age: Duration,
    _reservation: Reservation,
}

impl<C: Copy + Ord> Intake<C> {
    pub(super) fn new(pool: Arc<InputPool>) -> Self {
        Self { pool, arriving: BTreeMap::new(), line: BTreeMap::new(), in_flight: Vec::new(), checked_at: Instant(0) }
    }

    /// Whether a connection with `bytes` of unsubmitted input needs [`Intake::admit`].
    #[inline]
    pub(super) fn concerns(&self, bytes: usize) -> bool {
        bytes >= LARGE_BYTES || !self.arriving.is_empty()
    }

    /// Returns whether a connection may be read further. If not, [`Intake::pop_admitted`] returns it later.
    #[inline(never)]
    pub(super) fn admit(&mut self, conn: C, Observed { bytes, is_held, reply }: Observed) -> bool {
        // A transaction also shrinks a little, as its commands lose their framing.
        if self.arriving.get(&conn).is_some_and(|request| bytes < LARGE_BYTES.max(request.bytes / 2))
            && let Some(Arriving { mut reservation, bytes, .. }) = self.take(conn)
        {
            reservation.shrink_to(bytes);
            self.in_flight.push(InFlight { conn, reply, age: Duration::ZERO, _reservation: reservation });
        }
        if bytes < LARGE_BYTES || (is_held && !self.arriving.contains_key(&conn)) {
            return true;
        }
        let request = self.arriving.entry(conn).or_insert_with(|| Arriving::new(Reservation::new(&self.pool)));
        (request.bytes, request.is_held) = (request.bytes.max(bytes), is_held);
        let is_admitted = request.try_reserve();
        if is_admitted {
            self.line.remove(&request.reservation.ticket());
        } else {
            self.line.insert(request.reservation.ticket(), conn);
        }
        is_admitted
    }

    /// Ends the reservations of the requests whose reply `is_answered` accepts.
    pub(super) fn release_answered(&mut self, is_answered: impl Fn(C, u64) -> bool) {
        self.in_flight.retain(|request| request.age < HOLD_MAX && !is_answered(request.conn, request.reply));
    }

    /// Returns a connection that has waited, and may be read again.
    pub(super) fn pop_admitted(&mut self) -> Option<C> {
        let first = self.line.first_entry()?;
        self.arriving.get_mut(first.get())?.try_reserve().then(|| first.remove())
    }

    /// Returns the clients that send too little while others wait, with the sizes of their requests. The caller closes them.
    pub(super) fn take_stalled(&mut self, now: Instant) -> Vec<(C, usize)> {
        let (elapsed, mut stalled) = (now.since(self.checked_at), Vec::new());
        if elapsed < CHECK_EVERY {
            return stalled;
        }
        self.checked_at = now;
        // No client is to blame for a long turn of this CPU.
        let elapsed = elapsed.min(2 * CHECK_EVERY);
        self.in_flight.iter_mut().for_each(|request| request.age += elapsed);
        let is_contended = !self.arriving.is_empty() && self.pool.has_waiting();
        self.arriving.retain(|conn, request| {
            if self.line.contains_key(&request.reservation.ticket()) {
                return true;
            }
            request.pass_time(elapsed);
            let is_stalled = is_contended && request.is_stalled();
            stalled.extend(is_stalled.then_some((*conn, request.bytes)));
            !is_stalled && request.held_for < HOLD_MAX
        });
        stalled
    }

    pub(super) fn forget(&mut self, conn: C) {
        self.take(conn);
    }

    /// Returns how much of a connection's input the pool accounts for.
    pub(super) fn reserved_bytes(&self, conn: C) -> usize {
        self.arriving.get(&conn).map_or(0, |request| request.reservation.bytes())
    }

    pub(super) fn is_waiting(&self, conn: C) -> bool {
        self.arriving.get(&conn).is_some_and(|request| self.line.contains_key(&request.reservation.ticket()))
    }

    /// Whether each maintenance must look for replies or for room.
    #[inline]
    pub(super) fn needs_polling(&self) -> bool {
        !self.line.is_empty() || !self.in_flight.is_empty()
    }

    /// Whether [`Intake::take_stalled`] has clients to watch.
    #[inline]
    pub(super) fn has_arriving(&self) -> bool {
        !self.arriving.is_empty()
    }

    fn take(&mut self, conn: C) -> Option<Arriving> {
        let request = self.arriving.remove(&conn)?;
        self.line.remove(&request.reservation.ticket());
        Some(request)
    }
}

impl Arriving {
    fn new(reservation: Reservation) -> Self {
        let (held_for, quiet_for) = (Duration::ZERO, Duration::ZERO);
        Self { reservation, bytes: 0, is_held: false, held_for, progress_bytes: 0, quiet_for }
    }

    /// Reserves what has arrived and the next read. Returns whether it has that.
    fn try_reserve(&mut self) -> bool {
        let wanted = (self.bytes + LARGE_BYTES).next_multiple_of(STEP_BYTES);
        if wanted > self.reservation.bytes() {
            (self.progress_bytes, self.quiet_for) = (self.bytes, Duration::ZERO);
        }
        self.reservation.try_grow(wanted)
    }

    fn pass_time(&mut self, elapsed: Duration) {
        let progress_bytes_min = if self.reservation.is_exempt() { EXEMPT_PROGRESS_BYTES } else { 1 };
        self.held_for = if self.is_held { self.held_for + elapsed } else { Duration::ZERO };
        if self.bytes >= self.progress_bytes + progress_bytes_min {
            (self.progress_bytes, self.quiet_for) = (self.bytes, Duration::ZERO);
        } else if !self.is_held {
            self.quiet_for += elapsed;
        }
    }

    fn is_stalled(&self) -> bool {
        !self.is_held && self.quiet_for >= if self.reservation.is_exempt() { EXEMPT_PATIENCE } else { HOLD_MAX }
    }
}

#[cfg(test)]
mod tests;
