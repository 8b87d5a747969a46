//! Queues a handler's requests to its transport: send, connect, pause and close.
//!
//! The handler owns the outbox and may use it at any time, including inside a callback. The transport drains it at each
//! flush, so replies to one connection are batched into one write and the handler never blocks. The outbox also
//! allocates connection ids for both transports.
//!
//! ```text
//!            connect(), accepted                 close()            `closed` called          kernel done
//!   Vacant ────────────────────────► Live ──────────────► Closing ────────────────► Retired ─────────────► Vacant
//!                                      └──────────────── the peer went away ───────────▲                generation + 1
//! ```
//!
//! # Invariants
//! - O1. An index is reused only when the kernel holds nothing of its previous connection.
//! - O2. A connection that needs work from the transport is in `touched` exactly once. Corked output does not count.
//! - O3. `total` is the sum of `counted` over all entries, and `counted` is an entry's backlog when last measured.
//!
//! # Bounds
//! At most `connections_max` connections. A buffer accepts a message while less than `send_bytes_max` is queued, so it
//! exceeds that by at most one message. A connection with a backlog is also refused while the total backlog exceeds
//! `send_total_bytes_max`. Every refusal is returned as an error.
//!
//! # Threads
//! Single owner.

mod layered;

use std::path::PathBuf;

use thiserror::Error;

use super::address::{Address, ConnId};
use super::buffer::{BufferPool, SendBuffer};
use super::lanes::Lane;
use super::settings::{SEND_BYTES_MAX, TransportSettings};
use layered::Layered;

/// A batch of a flush has this many sends to the connections that have waited longest, and as many more to those that await a reply.
const BATCH_LENS: (usize, usize) = (16, 8);
/// Copying this much takes about as long as a short send.
const BYTES_PER_SEND: usize = 32 << 10;

/// How to end a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Close {
    /// Flush, shut down the sending side and wait for the peer to close, for at most
    /// [`CLOSE_GRACE`](super::settings::CLOSE_GRACE).
    AfterFlush,
    /// Discard queued output and close immediately.
    Now,
}

/// Why the outbox refused a send or a connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Refused {
    /// The connection is closed or being closed.
    #[error("the connection is gone")]
    Gone,
    /// The send backlog is at its limit.
    #[error("{queued} bytes are queued, the limit is {limit}")]
    Full {
        /// Bytes queued on this connection, or on all if their sum is what exceeds the limit.
        queued: usize,
        /// `send_bytes_max` or `send_total_bytes_max`.
        limit: usize,
    },
    /// There are `connections_max` connections.
    #[error("{limit} connections are open, which is the limit")]
    TooManyConnections {
        /// `connections_max`.
        limit: u32,
    },
}

/// What some connections have carried.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
}

/// The send buffers and pending operations of a transport's connections. The handler fills it, and each flush drains
/// it.
#[derive(Debug)]
pub struct Outbox {
    entries: Vec<Entry>,
    vacant: Vec<u32>,
    /// Indexes that the next flush must visit (O2).
    touched: Vec<u32>,
    /// See [`Outbox::flush_first`].
    first: Option<u32>,
    pool: BufferPool,
    /// Peers send far more than clients. In one pool, every buffer would grow to their size and be cold when they get it.
    peer_pool: BufferPool,
    limits: Limits,
    /// Bytes queued on all connections (O3).
    total: usize,
    has_used_rings: bool,
    client_traffic: Traffic,
}

impl Outbox {
    /// Makes an empty outbox with the limits of `settings`; the transport must have been opened with the same.
    #[must_use]
    pub fn new(settings: &TransportSettings) -> Self {
        Self {
            entries: Vec::new(),
            vacant: Vec::new(),
            touched: Vec::new(),
            first: None,
            pool: BufferPool::default(),
            peer_pool: BufferPool::default(),
            limits: Limits {
                connections: settings.connections_max,
                high: settings.send_high_bytes,
                low: settings.send_low_bytes,
                each: settings.send_bytes_max,
                all: settings.send_total_bytes_max,
            },
            total: 0,
            has_used_rings: false,
            client_traffic: Traffic::default(),
        }
    }

    /// Returns the send buffer of `conn` for appending one message, and schedules a flush.
    ///
    /// # Errors
    /// `Gone` for a connection that is closed or closing, `Full` if its backlog is at a limit: then keep the message
    /// until [`drained`](super::Handler::drained), answer `-OVERLOAD`, or close.
    #[inline]
    pub fn buffer(&mut self, conn: ConnId) -> Result<&mut SendBuffer, Refused> {
        self.output_of(conn, true, self.limits.each)
    }

    /// As [`buffer`](Self::buffer), with `bytes_max` in place of `send_bytes_max`.
    #[inline]
    pub(crate) fn buffer_within(&mut self, conn: ConnId, bytes_max: usize) -> Result<&mut SendBuffer, Refused> {
        self.output_of(conn, true, bytes_max)
    }

    /// As [`buffer`](Self::buffer), but the message may wait until [`uncork`](Self::uncork) is called.
    #[inline]
    pub(crate) fn corked_buffer(&mut self, conn: ConnId) -> Result<&mut SendBuffer, Refused> {
        self.output_of(conn, false, self.limits.each)
    }

    /// Schedules the output of `conn` for the next flush.
    #[inline]
    pub(crate) fn uncork(&mut self, conn: ConnId) {
        if self.named(conn).is_some() {
            self.touch(conn.index);
        }
    }

    #[inline]
    fn output_of(&mut self, conn: ConnId, needs_flush: bool, bytes_max: usize) -> Result<&mut SendBuffer, Refused> {
        let entry = self.entries.get_mut(conn.index()).ok_or(Refused::Gone)?;
        if entry.generation != conn.generation || entry.phase != Phase::Live {
            return Err(Refused::Gone);
        }
        let queued = entry.queued();
        if queued >= bytes_max
            && queued - bytes_max >= entry.exempt
            && !quorate_engine::planted::is(quorate_engine::planted::common::OUTBOX_UNBOUNDED)
        {
            return Err(Refused::Full { queued, limit: bytes_max });
        }
        if entry.counted > 0 && self.total >= self.limits.all && !entry.is_preferred {
            return Err(Refused::Full { queued: self.total, limit: self.limits.all });
        }
        if needs_flush && !entry.touched {
            entry.touched = true;
            self.touched.push(conn.index);
        }
        if !entry.output.has_memory() {
            let warm = if entry.uses_peer_pool() { self.peer_pool.take_idle() } else { None };
            entry.output = SendBuffer::from_vec(warm.unwrap_or_else(|| self.pool.take()));
        }
        Ok(&mut entry.output)
    }

    /// Flushes `conn` before all others, until this is called for another connection.
    #[inline]
    pub(crate) fn flush_first(&mut self, conn: ConnId) {
        self.first = Some(conn.index);
    }

    /// Isolates `conn` from load on other connections. It is read in every turn (T4) and is exempt from
    /// `send_total_bytes_max`.
    pub fn prefer(&mut self, conn: ConnId) {
        if let Some(entry) = self.named(conn) {
            entry.is_preferred = true;
        }
    }

    /// Lets `conn` exceed `send_bytes_max` by the largest `bytes` given so far. One large log entry then does not keep
    /// other messages from a peer.
    pub(crate) fn exempt(&mut self, conn: ConnId, bytes: usize) {
        if let Some(entry) = self.named(conn) {
            entry.exempt = entry.exempt.max(bytes);
        }
    }

    /// Appends `bytes` as one message.
    ///
    /// # Errors
    /// As [`buffer`](Self::buffer).
    #[inline]
    pub fn send(&mut self, conn: ConnId, bytes: &[u8]) -> Result<(), Refused> {
        self.buffer(conn)?.extend_from_slice(bytes);
        Ok(())
    }

    /// Starts connecting to the node at `address`; see [`Remote::Node`](super::Remote::Node). Output can be queued
    /// immediately and is sent once connected. The handler later gets [`connected`](super::Handler::connected) or
    /// [`closed`](super::Handler::closed).
    ///
    /// # Errors
    /// `TooManyConnections`.
    pub fn connect(&mut self, address: Address) -> Result<ConnId, Refused> {
        self.dial(Carrier::Socket, address)
    }

    /// As [`connect`](Self::connect), to a [shared-memory listener](super::AnyTransport::listen_shared).
    ///
    /// # Errors
    /// `TooManyConnections`.
    pub fn connect_shared(&mut self, path: PathBuf) -> Result<ConnId, Refused> {
        self.dial(Carrier::Ring, Address::Unix(path))
    }

    /// Whether `conn` uses shared memory.
    pub(crate) fn is_shared(&self, conn: ConnId) -> bool {
        self.is_open(conn) && self.entries[conn.index()].carrier == Carrier::Ring
    }

    fn dial(&mut self, carrier: Carrier, address: Address) -> Result<ConnId, Refused> {
        let conn = self.open(carrier).ok_or(Refused::TooManyConnections { limit: self.limits.connections })?;
        self.entries[conn.index()].dial = Some(address);
        self.touch(conn.index);
        Ok(conn)
    }

    /// Closes a connection. It accepts no more output and delivers no more input, and `closed` follows once. A second
    /// call can only turn `AfterFlush` into `Now`. Does nothing for a stale id.
    pub fn close(&mut self, conn: ConnId, how: Close) {
        let Some(entry) = self.named(conn) else { return };
        match (entry.phase, how) {
            (Phase::Live, _) | (Phase::Closing(Close::AfterFlush), Close::Now) => {
                entry.phase = Phase::Closing(how);
                self.touch(conn.index);
            }
            _ => {}
        }
    }

    /// Closes every connection, and discards all output.
    pub(crate) fn close_all(&mut self) {
        (0..).take(self.entries.len()).for_each(|index| self.close(self.conn(index), Close::Now));
    }

    /// Queues a short final message, even if the buffer is full, and closes after flushing. If the total backlog is at
    /// its limit, closes immediately instead to free the memory. Does nothing if `conn` is closing or closed.
    pub fn dismiss(&mut self, conn: ConnId, last_words: &[u8]) {
        let how = if self.total < self.limits.all { Close::AfterFlush } else { Close::Now };
        if let Some(entry) = self.named(conn).filter(|entry| entry.phase == Phase::Live) {
            entry.output.extend_from_slice(last_words);
            self.close(conn, how);
        }
    }

    /// Stops delivering input from `conn`, with immediate effect, until [`resume_reading`](Self::resume_reading). The
    /// peer gets backpressure from its socket. EOF is not reported during the pause either.
    pub fn pause_reading(&mut self, conn: ConnId) {
        self.set_reading(conn, Reading::Paused);
    }

    /// Resumes delivering input from `conn`, starting with any bytes that were held back.
    pub fn resume_reading(&mut self, conn: ConnId) {
        self.set_reading(conn, Reading::On);
    }

    /// Counts the output of `conn` toward the total now, instead of after the next flush.
    pub(crate) fn count_queued(&mut self, conn: ConnId) {
        if self.named(conn).is_some() {
            self.recount(conn.index);
        }
    }

    /// Returns how many bytes are queued on all connections that have a backlog.
    #[must_use]
    pub fn queued_bytes_total(&self) -> usize {
        self.total
    }

    /// Returns the number of unsent bytes queued on `conn`, or 0 for a stale id.
    #[inline]
    #[must_use]
    pub fn queued_bytes(&self, conn: ConnId) -> usize {
        match self.entries.get(conn.index()) {
            Some(entry) if entry.generation == conn.generation => entry.queued(),
            _ => 0,
        }
    }

    /// As [`queued_bytes`](Self::queued_bytes), without what is not counted toward the total yet (O3).
    pub(crate) fn backlog_bytes(&self, conn: ConnId) -> usize {
        self.entries.get(conn.index()).map_or(0, |entry| entry.counted.min(self.queued_bytes(conn)))
    }

    /// Returns how many bytes have left the buffer of `conn`, or 0 for a stale id.
    pub(crate) fn sent_bytes(&self, conn: ConnId) -> u64 {
        self.entries.get(conn.index()).filter(|entry| entry.generation == conn.generation).map_or(0, |entry| entry.sent)
    }

    /// Counts input for [`take_client_traffic`](Self::take_client_traffic).
    #[inline]
    pub(crate) fn record_received(&mut self, conn: ConnId, count: usize) {
        if self.entries.get(conn.index()).is_some_and(|entry| !entry.is_preferred) {
            self.client_traffic.received_bytes += count as u64;
        }
    }

    /// Returns the traffic since the last call, without that of [preferred](Self::prefer) connections.
    pub(crate) fn take_client_traffic(&mut self) -> Traffic {
        std::mem::take(&mut self.client_traffic)
    }

    /// Whether `conn` accepts output.
    #[must_use]
    pub fn is_open(&self, conn: ConnId) -> bool {
        self.phase(conn) == Some(Phase::Live)
    }

    /// Returns the number of connections, including those still closing.
    #[must_use]
    pub fn connection_count(&self) -> usize {
        self.entries.len() - self.vacant.len()
    }

    /// Whether the next flush has nothing to do.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.touched.is_empty()
    }

    fn set_reading(&mut self, conn: ConnId, reading: Reading) {
        let Some(entry) = self.named(conn) else { return };
        if entry.reading != reading {
            entry.reading = reading;
            self.touch(conn.index);
        }
    }

    fn named(&mut self, conn: ConnId) -> Option<&mut Entry> {
        let entry = self.entries.get_mut(conn.index())?;
        let is_named = entry.generation == conn.generation && matches!(entry.phase, Phase::Live | Phase::Closing(_));
        is_named.then_some(entry)
    }

    pub(super) fn touch(&mut self, index: u32) {
        let entry = &mut self.entries[index as usize];
        if !entry.touched {
            entry.touched = true;
            self.touched.push(index);
        }
    }
}

/// The transport's side of the outbox.
impl Outbox {
    /// Allocates a connection id, or returns `None` at the limit.
    pub(super) fn open(&mut self, carrier: Carrier) -> Option<ConnId> {
        let index = match self.vacant.pop() {
            Some(index) => index,
            None => {
                let index = u32::try_from(self.entries.len()).ok().filter(|&index| index < self.limits.connections)?;
                self.entries.push(Entry::vacant());
                index
            }
        };
        let entry = &mut self.entries[index as usize];
        assert!(entry.phase == Phase::Vacant, "O1: index {index} named in {:?}", entry.phase);
        entry.phase = Phase::Live;
        entry.reading = Reading::On;
        entry.carrier = carrier;
        self.has_used_rings |= carrier == Carrier::Ring;
        Some(ConnId { index, generation: entry.generation })
    }

    pub(super) fn has_used_rings(&self) -> bool {
        self.has_used_rings
    }

    /// Moves the touched indexes of one carrier into the empty vector `into`, in flush order.
    pub(super) fn take_touched(&mut self, carrier: Carrier, into: &mut Vec<u32>) {
        debug_assert!(into.is_empty());
        if self.has_used_rings || carrier == Carrier::Ring {
            into.extend(self.touched.extract_if(.., |index| self.entries[*index as usize].carrier == carrier));
        } else {
            std::mem::swap(&mut self.touched, into);
        }
        if let Some(at) = into.iter().position(|index| Some(*index) == self.first) {
            into[..=at].rotate_right(1);
        }
        for &index in &*into {
            self.entries[index as usize].touched = false;
        }
    }

    /// Cuts a `list` from [`take_touched`](Self::take_touched) down to one batch, and schedules the rest again. Returns whether
    /// there is a rest. Neither a peer nor a reply waits for a message to a thousand subscribers.
    #[inline]
    pub(super) fn cut_to_batch(&mut self, list: &mut Vec<u32>) -> bool {
        let (len, (mut oldest, mut replies)) = (list.len(), BATCH_LENS);
        list.retain(|&index| {
            let entry = &mut self.entries[index as usize];
            let left = if oldest == 0 && entry.awaits_reply { &mut replies } else { &mut oldest };
            if !entry.is_preferred {
                if *left == 0 {
                    self.touch(index);
                    return false;
                }
                *left = left.saturating_sub(1 + entry.queued().min(SEND_BYTES_MAX) / BYTES_PER_SEND);
            }
            entry.awaits_reply &= entry.output.is_empty();
            true
        });
        list.len() < len
    }

    /// Returns the id of the connection now at `index`.
    pub(super) fn conn(&self, index: u32) -> ConnId {
        ConnId { index, generation: self.entries[index as usize].generation }
    }

    /// Returns the phase of `conn`, or `None` for a stale id.
    pub(super) fn phase(&self, conn: ConnId) -> Option<Phase> {
        let entry = self.entries.get(conn.index())?;
        (entry.generation == conn.generation).then_some(entry.phase)
    }

    /// Whether bytes of the connection at `index` may be delivered.
    pub(super) fn reading(&self, index: u32) -> Delivery {
        let entry = &self.entries[index as usize];
        match (entry.phase, entry.reading) {
            (Phase::Live, Reading::On) => Delivery::Deliver,
            (Phase::Live, Reading::Paused) => Delivery::Hold,
            _ => Delivery::Discard,
        }
    }

    /// Whether the connection at `index` does not wait for others.
    pub(super) fn is_preferred(&self, index: u32) -> bool {
        self.entries[index as usize].is_preferred
    }

    pub(super) fn lane(&self, index: u32, is_bulk: bool) -> Lane {
        match (self.is_preferred(index), is_bulk) {
            (true, _) => Lane::Preferred,
            (false, false) => Lane::Prompt,
            (false, true) => Lane::Bulk,
        }
    }

    /// Whether the handler has yet to get input from the connection at `index`.
    pub(super) fn is_new(&self, index: u32) -> bool {
        self.entries[index as usize].is_new
    }

    /// Notes that the handler gets input from the connection at `index`.
    #[inline]
    pub(super) fn record_input(&mut self, index: u32) {
        let entry = &mut self.entries[index as usize];
        (entry.is_new, entry.awaits_reply) = (false, true);
    }

    /// The address a new connection is to be opened to, once.
    pub(super) fn take_dial(&mut self, carrier: Carrier, index: u32) -> Option<Address> {
        let entry = &mut self.entries[index as usize];
        entry.dial.take_if(|_| entry.carrier == carrier)
    }

    /// The next piece of the output that is queued at `index` and not yet handed to the kernel.
    pub(super) fn output(&self, index: u32) -> &[u8] {
        self.wire(index).next_piece()
    }

    pub(super) fn whole_output(&self, index: u32) -> &[u8] {
        self.wire(index).unsent()
    }

    fn wire(&self, index: u32) -> &SendBuffer {
        let entry = &self.entries[index as usize];
        entry.layered.as_ref().map_or(&entry.output, |layered| &layered.wire)
    }

    /// Notes that the kernel copied `count` bytes of [`output`](Self::output).
    pub(super) fn advance_output(&mut self, index: u32, count: usize) {
        let entry = &mut self.entries[index as usize];
        entry.sent += count as u64;
        self.client_traffic.sent_bytes += if entry.is_preferred { 0 } else { count as u64 };
        let wire = entry.wire();
        wire.advance(count);
        if wire.is_empty() {
            let (memory, _) = std::mem::take(wire).into_parts();
            let pool = if entry.uses_peer_pool() { &mut self.peer_pool } else { &mut self.pool };
            pool.put(memory);
        }
    }

    /// Takes the whole output at `index`, and where in it the unsent part begins, to hand it to the kernel. It stays
    /// counted as queued until [`record_sent`](Self::record_sent).
    #[cfg(target_os = "linux")]
    pub(super) fn lend_output(&mut self, index: u32) -> (Vec<u8>, usize) {
        let entry = &mut self.entries[index as usize];
        let wire = std::mem::take(entry.wire());
        entry.lent += wire.len();
        wire.into_parts()
    }

    /// Notes that `count` lent bytes are sent.
    #[cfg(target_os = "linux")]
    pub(super) fn record_sent(&mut self, index: u32, count: usize) {
        let entry = &mut self.entries[index as usize];
        assert!(count <= entry.lent, "{count} bytes sent of {} lent", entry.lent);
        // The backlog may have passed the high-water mark since the last flush, with the handler now waiting for
        // `drained`.
        entry.was_high |= entry.queued() > self.limits.high;
        entry.lent -= count;
        entry.sent += count as u64;
        self.client_traffic.sent_bytes += if entry.is_preferred { 0 } else { count as u64 };
    }

    /// Takes back a buffer.
    pub(super) fn recycle(&mut self, memory: Vec<u8>) {
        self.pool.put(memory);
    }

    /// Notes how much is queued at `index` before a flush sends any of it.
    pub(super) fn note_high(&mut self, index: u32) {
        let entry = &mut self.entries[index as usize];
        entry.was_high |= entry.queued() > self.limits.high;
    }

    /// Updates the backlog count after a send. Returns whether the handler is due a `drained` call.
    pub(super) fn note_queued(&mut self, index: u32) -> bool {
        let queued = self.recount(index);
        self.resume_encoding(index);
        let entry = &mut self.entries[index as usize];
        let is_drained = entry.was_high && queued <= self.limits.low;
        if is_drained {
            entry.was_high = false;
        }
        is_drained && entry.phase == Phase::Live
    }

    /// Measures the backlog at `index`, and returns it (O3).
    #[inline]
    fn recount(&mut self, index: u32) -> usize {
        let entry = &mut self.entries[index as usize];
        let queued = entry.queued();
        self.total = self.total - entry.counted + queued;
        entry.counted = queued;
        queued
    }

    /// Invalidates `conn` just before `closed` is delivered. Returns `false` if it was already retired.
    pub(super) fn retire(&mut self, conn: ConnId) -> bool {
        let Some(entry) = self.named(conn) else { return false };
        entry.phase = Phase::Retired;
        entry.dial = None;
        entry.layered = None;
        entry.was_high = false;
        let (memory, _) = std::mem::take(&mut entry.output).into_parts();
        if entry.is_preferred {
            // Each peer's connection brings a buffer, which grows to the size of its largest backlog.
            self.peer_pool = BufferPool::default();
        } else {
            self.pool.put(memory);
        }
        true
    }

    /// Gives the index back: the kernel holds nothing of it any more (O1).
    pub(super) fn release(&mut self, index: u32) {
        let entry = &mut self.entries[index as usize];
        assert!(entry.phase == Phase::Retired, "O1: index {index} released in {:?}", entry.phase);
        self.total -= entry.counted;
        *entry =
            Entry { generation: entry.generation.wrapping_add(1).max(1), touched: entry.touched, ..Entry::vacant() };
        self.vacant.push(index);
    }
}

/// Which part of the transport serves a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Carrier {
    Socket,
    Ring,
}

/// The lifecycle state of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// No connection has this index.
    Vacant,
    /// Accepts output and delivers input.
    Live,
    /// The handler has requested a close.
    Closing(Close),
    /// `closed` has been delivered, but kernel operations may still be in flight.
    Retired,
}

/// What to do with received bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    /// The handler gets them.
    Deliver,
    /// The handler gets them when it reads again.
    Hold,
    /// They are dropped.
    Discard,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reading {
    On,
    Paused,
}

#[derive(Debug)]
struct Entry {
    generation: u32,
    phase: Phase,
    carrier: Carrier,
    reading: Reading,
    touched: bool,
    is_new: bool,
    /// It has had input since its last send.
    awaits_reply: bool,
    /// A flush began with more than the high-water mark.
    was_high: bool,
    output: SendBuffer,
    /// Bytes handed to the transport and not yet sent.
    lent: usize,
    sent: u64,
    /// What this entry adds to the total (O3).
    counted: usize,
    /// See [`Outbox::prefer`].
    is_preferred: bool,
    /// See [`Outbox::exempt`].
    exempt: usize,
    dial: Option<Address>,
    layered: Option<Box<Layered>>,
}

impl Entry {
    fn vacant() -> Self {
        Self {
            generation: 1,
            phase: Phase::Vacant,
            carrier: Carrier::Socket,
            reading: Reading::On,
            touched: false,
            is_new: true,
            awaits_reply: false,
            was_high: false,
            output: SendBuffer::default(),
            lent: 0,
            sent: 0,
            counted: 0,
            is_preferred: false,
            exempt: 0,
            dial: None,
            layered: None,
        }
    }

    #[inline]
    fn queued(&self) -> usize {
        self.output.len() + self.lent + self.layered.as_ref().map_or(0, |layered| layered.wire.len())
    }

    /// A layer takes its buffers from the common pool, so they return there.
    #[inline]
    fn uses_peer_pool(&self) -> bool {
        self.is_preferred && self.layered.is_none()
    }

    /// Returns the buffer that the socket is written from.
    fn wire(&mut self) -> &mut SendBuffer {
        self.layered.as_mut().map_or(&mut self.output, |layered| &mut layered.wire)
    }
}

#[derive(Debug)]
struct Limits {
    connections: u32,
    high: usize,
    low: usize,
    each: usize,
    all: usize,
}

#[cfg(test)]
mod tests;
