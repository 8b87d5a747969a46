//! Deferred handler events and close timeouts.
//!
//! A flush may find that a connection broke, drained or finished closing, but it does not call the handler. The event
//! is queued for this turn's delivery, or for the start of the next turn, which then does not park.

use std::collections::VecDeque;

use quorate_engine::time::Instant;

use super::address::ConnId;
use super::outbox::{Outbox, Phase};
use super::settings::CLOSE_GRACE;
use super::{CloseReason, Handler};

/// A queue of events for the handler.
///
/// Bounds: `Connected` and `Closed` once for each connection, `Drained` once for each time its backlog falls, which needs
/// a delivery in between to rise again.
#[derive(Debug, Default)]
pub(super) struct Pending {
    events: VecDeque<Event>,
    /// Unlike the other events, these are expensive, and wait while the handler has no time.
    closed: VecDeque<(ConnId, CloseReason)>,
    /// Whether the current run of deliveries has had one of those.
    has_closed: bool,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Connected(ConnId),
    Drained(ConnId),
}

impl Pending {
    pub(super) fn connected(&mut self, conn: ConnId) {
        self.events.push_back(Event::Connected(conn));
    }

    pub(super) fn drained(&mut self, conn: ConnId) {
        self.events.push_back(Event::Drained(conn));
    }

    pub(super) fn closed(&mut self, conn: ConnId, reason: CloseReason) {
        self.closed.push_back((conn, reason));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.events.is_empty() && self.closed.is_empty()
    }

    /// Delivers the next event, or returns `None` if there is none for now. For a `Closed` event, the inner value is the
    /// connection, whose index the transport releases once the kernel is done with it.
    pub(super) fn deliver_next_event<H: Handler>(&mut self, handler: &mut H) -> Option<Option<ConnId>> {
        let Some(event) = self.events.pop_front() else { return self.deliver_closed(handler).map(Some) };
        match event {
            Event::Connected(conn) => {
                if handler.outbox().is_open(conn) {
                    handler.connected(conn);
                }
                Some(None)
            }
            Event::Drained(conn) => {
                if handler.outbox().is_open(conn) {
                    handler.drained(conn);
                }
                Some(None)
            }
        }
    }

    fn deliver_closed<H: Handler>(&mut self, handler: &mut H) -> Option<ConnId> {
        let next = self.closed.pop_front_if(|_| !self.has_closed || handler.has_time());
        self.has_closed = next.is_some();
        let (conn, reason) = next?;
        let is_first = handler.outbox().retire(conn);
        assert!(is_first, "T1: {conn:?} closed twice");
        handler.closed(conn, reason);
        Some(conn)
    }
}

/// Deadlines of closing connections. All have the same timeout, so the queue is sorted.
#[derive(Debug, Default)]
pub(super) struct Grace {
    queue: VecDeque<(Instant, ConnId)>,
}

impl Grace {
    /// Starts the close timeout of `conn`.
    pub(super) fn begin(&mut self, conn: ConnId, now: Instant) {
        self.queue.push_back((now.saturating_add(CLOSE_GRACE), conn));
    }

    /// Returns the next deadline, skipping connections that have finished closing.
    pub(super) fn next_end(&mut self, outbox: &Outbox) -> Option<Instant> {
        while let Some(&(end, conn)) = self.queue.front() {
            if matches!(outbox.phase(conn), Some(Phase::Closing(_) | Phase::Retired)) {
                return Some(end);
            }
            self.queue.pop_front();
        }
        None
    }

    /// Takes a connection whose deadline has passed.
    pub(super) fn take_expired(&mut self, now: Instant) -> Option<ConnId> {
        let &(end, conn) = self.queue.front()?;
        if end > now {
            return None;
        }
        self.queue.pop_front();
        Some(conn)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }
}
