//! Connections through [shared memory](crate::client::shm), beside the sockets of either transport.
//!
//! An *active* connection is polled in every turn, without a system call. Any other one has asked for a doorbell on its Unix socket.
//! These sockets and the listeners are in an epoll instance of their own, which the transport watches as one descriptor.
//!
//! # Invariants
//! - R1. An open connection is active, or has asked for a doorbell for everything that it waits for. The transport parks only
//!   when none is active.
//! - R2. What is in a ring outlives its writer, so closing needs no lingering, and the end is reported after the last record.
//!
//! # Bounds
//! A turn has the read budgets of the socket transports. Beyond [`ACTIVE_MAX`] connections, idle ones become inactive.
//!
//! # Threads
//! Single owner.

mod setup;

use std::collections::VecDeque;
use std::io;

use ::mio::{Events, Poll};
use quorate_engine::time::Instant;
use socket2::Socket;

use super::address::ConnId;
use super::outbox::{Carrier, Close, Delivery, Outbox, Phase};
use super::pending::{Grace, Pending};
use super::settings::{PREFERRED_BYTES, TURN_BYTES, TransportSettings};
use super::socket::ListenSocket;
use super::{CloseReason, Handler, TurnStats, Wait, layer};
use crate::client::shm::{self, Channel};
use crate::io::clock;

/// Polling so many rings takes less than one system call.
const ACTIVE_MAX: usize = 16;
/// Turns without input after which a connection is idle.
const IDLE_TURNS: u32 = 256;
const READ_BYTES: usize = 2 * shm::READ_BYTES_MIN;

#[derive(Debug)]
pub(super) struct Rings {
    poll: Poll,
    events: Events,
    /// Whether `poll` may have events.
    is_signalled: bool,
    listeners: Vec<Option<ListenSocket>>,
    /// When to try all listeners, because one may have connections left.
    accept_at: Option<Instant>,
    /// By index in the outbox.
    conns: Vec<Option<Conn>>,
    /// In the order in which they are read. May name connections that have closed.
    active: VecDeque<ConnId>,
    touched: Vec<u32>,
    pending: Pending,
    grace: Grace,
    buffer: Vec<u8>,
    settings: TransportSettings,
    stats: TurnStats,
}

#[derive(Debug)]
struct Conn {
    id: ConnId,
    socket: Socket,
    /// `None` until the listener's side has sent the memory.
    channel: Option<Channel>,
    is_active: bool,
    idle_turns: u32,
    input: Input,
    /// Output waits for room in the ring.
    is_blocked: bool,
    /// Its close timeout has started.
    is_timed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Input {
    Open,
    /// The socket has ended, but the ring may hold records.
    Ending,
    /// The handler has been told.
    Ended,
}

impl Rings {
    /// Whether a turn may have anything to do here.
    #[inline]
    pub(super) fn is_used(&self, outbox: &Outbox) -> bool {
        !self.listeners.is_empty() || outbox.has_used_rings()
    }

    /// Notes that its descriptor is readable.
    pub(super) fn signal(&mut self) {
        self.is_signalled = true;
    }

    /// Begins a turn. Returns how long the sockets' part of it may wait.
    pub(super) fn begin_turn<H: Handler>(&mut self, handler: &mut H, wait: Wait) -> Wait {
        self.stats = TurnStats::default();
        if !self.grace.is_empty() {
            let now = clock::now();
            while let Some(id) = self.grace.take_expired(now) {
                self.finish(id, CloseReason::Asked);
            }
        }
        self.flush(handler.outbox());
        self.receive(handler);
        match wait {
            Wait::Until(until) if self.stats.events == 0 && self.prepare_park(handler.outbox()) => {
                Wait::Until([until, self.accept_at, self.grace.next_end(handler.outbox())].into_iter().flatten().min())
            }
            Wait::Until(_) | Wait::No => Wait::No,
        }
    }

    /// Ends a turn, and returns what its two parts have done together.
    pub(super) fn end_turn<H: Handler>(&mut self, handler: &mut H, sockets: TurnStats) -> TurnStats {
        if self.is_signalled {
            self.receive(handler);
        }
        self.flush(handler.outbox());
        TurnStats {
            events: self.stats.events + sockets.events,
            syscalls: self.stats.syscalls + sockets.syscalls,
            bytes: self.stats.bytes + sockets.bytes,
            bytes_sent: self.stats.bytes_sent + sockets.bytes_sent,
        }
    }

    fn receive<H: Handler>(&mut self, handler: &mut H) {
        if self.is_signalled || self.accept_at.is_some() {
            self.poll_sockets(handler);
        }
        self.deliver_pending(handler);
        let (mut budget, mut skipped_at) = (TURN_BYTES, None);
        let mut kept = 0;
        for _ in 0..self.active.len() {
            let Some(id) = self.active.pop_front() else { break };
            if handler.outbox().is_preferred(id.index) {
                self.read(id, PREFERRED_BYTES, handler);
            } else if budget == TURN_BYTES || (budget > 0 && handler.has_time()) {
                budget = budget.saturating_sub(self.read(id, 1, handler));
            } else {
                skipped_at.get_or_insert(kept);
            }
            let is_crowded = self.active.len() >= ACTIVE_MAX;
            let Some(conn) = find(&mut self.conns, id) else { continue };
            let (is_blocked, is_idle) = (conn.is_blocked, conn.idle_turns >= IDLE_TURNS);
            if !(is_crowded && is_idle && conn.try_deactivate(handler.outbox())) {
                self.active.push_back(id);
                kept += 1;
            }
            if is_blocked {
                self.write(id, handler.outbox());
            }
        }
        // Connections that were skipped go first in the next turn.
        self.active.rotate_left(skipped_at.unwrap_or(0).min(self.active.len()));
        self.deliver_pending(handler);
    }

    /// Delivers input until there is no more, or `enough` bytes have come. Returns how many have.
    fn read<H: Handler>(&mut self, id: ConnId, enough: u64, handler: &mut H) -> u64 {
        let Some(conn) = find(&mut self.conns, id) else { return 0 };
        let Some(channel) = &mut conn.channel else { return 0 };
        conn.idle_turns = conn.idle_turns.saturating_add(1);
        let mut total = 0;
        while total < enough && conn.input != Input::Ended && (total == 0 || handler.has_time()) {
            let delivery = handler.outbox().reading(id.index);
            if delivery == Delivery::Hold {
                break;
            }
            let len = match channel.read(&conn.socket, &mut self.buffer) {
                Ok(0) if conn.input == Input::Ending && delivery == Delivery::Deliver => {
                    (conn.input, self.stats.events) = (Input::Ended, self.stats.events + 1);
                    handler.ended(id);
                    break;
                }
                Ok(0) => break,
                Ok(len) => len,
                Err(error) => {
                    self.break_off(id, &error);
                    break;
                }
            };
            (conn.idle_turns, total) = (0, total + len as u64);
            if delivery == Delivery::Deliver {
                self.stats.events += 1;
                self.stats.bytes += len as u64;
                handler.fetched();
                layer::deliver(handler, id, &self.buffer[..len]);
            }
        }
        total
    }

    pub(super) fn flush(&mut self, outbox: &mut Outbox) {
        if outbox.is_idle() {
            return;
        }
        let mut touched = std::mem::take(&mut self.touched);
        outbox.take_touched(Carrier::Ring, &mut touched);
        for index in touched.drain(..) {
            let id = outbox.conn(index);
            if let Some(address) = outbox.take_dial(Carrier::Ring, index) {
                self.dial(id, &address);
            }
            self.write(id, outbox);
            // Reading may have been resumed, and output is usually answered.
            self.activate(id);
        }
        self.touched = touched;
    }

    /// Copies queued output into the ring, and performs a close that has been asked for.
    fn write(&mut self, id: ConnId, outbox: &mut Outbox) {
        let Some((conn, phase)) = find(&mut self.conns, id).zip(outbox.phase(id)) else { return };
        if phase == Phase::Closing(Close::Now) {
            return self.finish(id, CloseReason::Asked);
        }
        if let Some(channel) = &mut conn.channel {
            outbox.encode(id.index);
            outbox.note_high(id.index);
            let len = match channel.write(&conn.socket, outbox.output(id.index)) {
                Ok(len) => len,
                Err(error) => return self.break_off(id, &error),
            };
            outbox.advance_output(id.index, len);
            self.stats.bytes_sent += len as u64;
            conn.is_blocked = !outbox.output(id.index).is_empty();
            if outbox.note_queued(id.index) {
                self.pending.drained(id);
            }
            let expects_input = conn.input == Input::Ending && outbox.reading(id.index) == Delivery::Deliver;
            if conn.is_blocked && conn.input != Input::Open && !expects_input {
                return self.finish(id, CloseReason::Broken { errno: libc::EPIPE });
            } else if phase != Phase::Live && !conn.is_blocked {
                let reason = if conn.input == Input::Ended { CloseReason::Ended } else { CloseReason::Asked };
                return self.finish(id, reason);
            }
        }
        if phase != Phase::Live && !std::mem::replace(&mut conn.is_timed, true) {
            self.grace.begin(id, clock::now());
        }
    }

    fn activate(&mut self, id: ConnId) {
        let Some(conn) = find(&mut self.conns, id) else { return };
        conn.idle_turns = 0;
        if let Some(channel) = conn.channel.as_ref().filter(|_| !conn.is_active) {
            channel.cancel_sleep();
            conn.is_active = true;
            self.active.push_back(id);
        }
    }

    /// Returns whether the transport may park (R1).
    fn prepare_park(&mut self, outbox: &Outbox) -> bool {
        self.active.retain(|id| find(&mut self.conns, *id).is_some_and(|conn| !conn.try_deactivate(outbox)));
        self.active.is_empty() && self.pending.is_empty() && !self.is_signalled
    }

    fn break_off(&mut self, id: ConnId, error: &io::Error) {
        tracing::warn!(%error, "closing a shared-memory connection");
        self.finish(id, CloseReason::Broken { errno: libc::EPROTO });
    }

    /// Closes a connection and queues its `closed` event, unless that has happened.
    fn finish(&mut self, id: ConnId, reason: CloseReason) {
        // Closing the only descriptor of a socket takes it out of epoll.
        if self.conns.get_mut(id.index()).and_then(|conn| conn.take_if(|conn| conn.id == id)).is_some() {
            self.pending.closed(id, reason);
        }
    }

    fn deliver_pending<H: Handler>(&mut self, handler: &mut H) {
        if self.pending.is_empty() {
            return;
        }
        handler.fetched();
        while let Some(closed) = self.pending.deliver_next_event(handler) {
            self.stats.events += 1;
            closed.inspect(|id| handler.outbox().release(id.index));
        }
    }
}

impl Conn {
    /// Asks for doorbells instead of being polled. Returns `false` if there is work already.
    fn try_deactivate(&mut self, outbox: &Outbox) -> bool {
        let wants_input = self.input != Input::Ended && outbox.reading(self.id.index) != Delivery::Hold;
        // The end of the socket rings only once.
        let must_report_end = self.input != Input::Open && (self.is_blocked || wants_input);
        let sleeps = |channel: &Channel| channel.prepare_sleep(wants_input, self.is_blocked);
        self.is_active = must_report_end || !self.channel.as_ref().is_none_or(sleeps);
        !self.is_active
    }
}

fn find(conns: &mut [Option<Conn>], id: ConnId) -> Option<&mut Conn> {
    conns.get_mut(id.index())?.as_mut().filter(|conn| conn.id == id)
}
