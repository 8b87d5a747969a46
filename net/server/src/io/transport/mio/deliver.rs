//! The input path: polls, accepts, reads and calls the handler.

use std::io::{self, Read as _};
use std::time::Duration;

use ::mio::{Interest, Token};
use socket2::Socket;

use super::super::address::{Address, ListenerId};
use super::super::lanes::{ACCEPT_BATCH_LEN, BULK_BYTES_MIN, Lane};
use super::super::outbox::{Carrier, Delivery, Outbox, Phase};
use super::super::settings::ACCEPT_RETRY;
use super::super::socket;
use super::super::{CloseReason, Handler, layer};
use super::conn::Stage;
use super::{FIRST_LISTENER, MioTransport, RINGS, WAKER, errno, index_of};
use crate::io::clock;

impl MioTransport {
    pub(super) fn poll_events<H: Handler>(&mut self, timeout: Option<Duration>, handler: &mut H) {
        self.epoll.turns_since_poll = 0;
        self.stats.syscalls += 1;
        match self.epoll.poll.poll(&mut self.epoll.events, timeout) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => self.epoll.events.clear(),
            Err(error) => panic!("epoll refused a call that is always valid: {error}"),
        }
        let mut is_woken = false;
        for event in &self.epoll.events {
            match event.token() {
                WAKER => is_woken = true,
                RINGS => {
                    self.rings.signal();
                    self.stats.events += 1;
                }
                Token(number) if number >= FIRST_LISTENER => {
                    self.listeners[number - FIRST_LISTENER].is_ready = true;
                }
                Token(index) => {
                    let conn = &mut self.conns[index];
                    // A hang-up is seen by reading, also on a socket that reported nothing else.
                    if event.is_readable() || event.is_read_closed() || event.is_error() {
                        conn.has_ended |= event.is_read_closed() || event.is_error();
                        conn.mark_ready(&mut self.lists.ready);
                    }
                    if event.is_writable() || event.is_error() {
                        self.lists.writable.push(conn.index);
                    }
                }
            }
        }
        if is_woken {
            self.waker.drain();
            self.stats.events += 1;
            self.stats.syscalls += 1;
        }
        self.complete_dials(handler.outbox());
        self.deliver_pending(handler);
    }

    pub(super) fn deliver_pending<H: Handler>(&mut self, handler: &mut H) {
        if self.pending.is_empty() {
            return;
        }
        handler.fetched();
        while let Some(ended) = self.pending.deliver_next_event(handler) {
            self.stats.events += 1;
            if let Some(conn) = ended
                && self.conns[conn.index()].stage == Stage::Gone
            {
                self.conns[conn.index()].stage = Stage::Vacant;
                handler.outbox().release(index_of(conn));
            }
        }
    }

    pub(super) fn read_some<H: Handler>(&mut self, handler: &mut H, is_direct: bool) {
        if is_direct {
            for &index in &self.lists.open {
                self.conns[index as usize].mark_ready(&mut self.lists.ready);
            }
        }
        let mut list = std::mem::take(&mut self.lists.scratch);
        std::mem::swap(&mut list, &mut self.lists.ready);
        for lane in self.quota.order() {
            let mut is_admitted = true;
            list.retain(|&index| {
                if !is_admitted || self.lane(index, handler.outbox()) != lane {
                    return true;
                }
                is_admitted = self.quota.admits(lane, handler);
                if is_admitted {
                    self.read_conn(index, lane, handler);
                }
                !is_admitted
            });
        }
        self.accept_some(handler);
        // The caller must not take the turn for an idle one. A direct read is no sign of input.
        self.stats.events += u32::from(!list.is_empty() && !is_direct);
        // Connections that were skipped go ahead of those that were read and have more.
        list.append(&mut self.lists.ready);
        self.lists.scratch = std::mem::replace(&mut self.lists.ready, list);
        self.deliver_pending(handler);
    }

    fn lane(&self, index: u32, outbox: &Outbox) -> Lane {
        let conn = &self.conns[index as usize];
        outbox.lane(index, !conn.has_ended && (conn.is_bulk || outbox.is_new(index)))
    }

    /// Reads a connection that was ready: once, or if it is preferred, for as long as its lane is admitted.
    fn read_conn<H: Handler>(&mut self, index: u32, lane: Lane, handler: &mut H) {
        self.conns[index as usize].is_listed = false;
        loop {
            let before = self.stats.bytes;
            let has_more = self.read_once(index, handler);
            self.quota.record(lane, self.stats.bytes - before);
            if !has_more {
                return;
            } else if lane != Lane::Preferred || !self.quota.admits(lane, handler) {
                // Stay ready (E1), but let other connections be read and replies be flushed first.
                return self.conns[index as usize].mark_ready(&mut self.lists.ready);
            }
        }
    }

    /// Returns whether there may be more.
    fn read_once<H: Handler>(&mut self, index: u32, handler: &mut H) -> bool {
        let conn = &mut self.conns[index as usize];
        if !matches!(conn.stage, Stage::Open | Stage::Lingering) || conn.is_read_to_end {
            return false;
        }
        let delivery = handler.outbox().reading(index);
        if delivery == Delivery::Hold {
            conn.is_held = true;
            return false;
        }
        let Some(socket) = &conn.socket else { return false };
        self.stats.syscalls += 1;
        let mut reader: &Socket = socket;
        match reader.read(&mut self.buffer) {
            Ok(0) => self.on_end(index, handler),
            Ok(count) => {
                conn.is_bulk = count >= BULK_BYTES_MIN;
                if delivery == Delivery::Deliver {
                    self.stats.events += 1;
                    self.stats.bytes += count as u64;
                    handler.fetched();
                    layer::deliver_unless_reset(handler, conn.id, Some(socket), &self.buffer[..count]);
                }
                return count == self.buffer.len() || conn.has_ended;
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return true,
            Err(error) => self.on_broken(index, errno(&error), handler.outbox()),
        }
        false
    }

    fn on_end<H: Handler>(&mut self, index: u32, handler: &mut H) {
        let conn = &mut self.conns[index as usize];
        conn.is_read_to_end = true;
        let id = conn.id;
        match handler.outbox().phase(id) {
            Some(Phase::Live) => {
                self.stats.events += 1;
                handler.fetched();
                handler.ended(id);
            }
            // The flush decides whether the close is complete now.
            Some(Phase::Closing(_)) => self.lists.writable.push(index),
            // Our side is already shut down, so lingering is over.
            _ => self.drop_lingering(index, handler.outbox()),
        }
    }

    fn on_broken(&mut self, index: u32, errno: i32, outbox: &mut Outbox) {
        if self.conns[index as usize].stage == Stage::Lingering {
            self.drop_lingering(index, outbox);
        } else {
            self.finish(index, CloseReason::Broken { errno });
        }
    }

    fn accept_some<H: Handler>(&mut self, handler: &mut H) {
        for number in 0..self.listeners.len() {
            let listener = &mut self.listeners[number];
            if let Some(retry_at) = listener.retry_at
                && clock::now() >= retry_at
            {
                listener.retry_at = None;
                listener.is_ready = true;
            }
            // Even without time one is accepted, or long input could keep new connections waiting.
            if listener.is_ready && !handler.postpones_bulk() {
                self.accept_from(number, handler);
            }
        }
    }

    fn accept_from<H: Handler>(&mut self, number: usize, handler: &mut H) {
        for _ in 0..ACCEPT_BATCH_LEN {
            let listener = &mut self.listeners[number];
            let Some(opened) = &listener.opened else { return };
            self.stats.syscalls += 1;
            match opened.socket.accept() {
                Ok((socket, _)) => {
                    let address = opened.address.clone();
                    self.admit(number, socket, &address, handler);
                }
                Err(error) => match error.kind() {
                    io::ErrorKind::WouldBlock => {
                        listener.is_ready = false;
                        return;
                    }
                    io::ErrorKind::Interrupted | io::ErrorKind::ConnectionAborted => {}
                    _ => {
                        // Out of descriptors or memory. Retry on a timer: epoll will not report the queued connections
                        // again.
                        listener.is_ready = false;
                        listener.retry_at = Some(clock::now().saturating_add(ACCEPT_RETRY));
                        return;
                    }
                },
            }
            if !handler.has_time() {
                return;
            }
        }
    }

    fn admit<H: Handler>(&mut self, number: usize, socket: Socket, listener: &Address, handler: &mut H) {
        let Ok(peer) = socket::welcome(&socket, listener, &self.settings) else { return };
        let listener = ListenerId(u32::try_from(number).expect("listen() checked it"));
        if socket.set_nonblocking(true).is_err() {
            return;
        }
        // At the connection limit, drop the socket.
        let Some(id) = handler.outbox().open(Carrier::Socket) else { return };
        self.install(id, socket, Stage::Open);
        if self.register(id, Interest::READABLE).is_err() {
            self.finish(index_of(id), CloseReason::Broken { errno: libc::ENOMEM });
        }
        self.stats.events += 1;
        handler.fetched();
        handler.accepted(listener, id, peer);
    }
}
