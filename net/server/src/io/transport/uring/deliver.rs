//! The input path: turns completions into handler calls.

use std::io::ErrorKind;

use socket2::Socket;

use super::super::address::ListenerId;
use super::super::buffer::Sent;
use super::super::lanes::{ACCEPT_BATCH_LEN, BULK_BYTES_MIN};
use super::super::outbox::{Carrier, Delivery, Outbox, Phase};
use super::super::settings::ACCEPT_RETRY;
use super::super::socket;
use super::super::{CloseReason, Handler, layer};
use super::ring::Completion;
use super::slot::{Held, Kind, Receive, Stage, Tag};
use super::{Accept, UringTransport, index_of};
use crate::io::clock;

impl UringTransport {
    #[inline]
    pub(super) fn deliver<H: Handler>(&mut self, completion: Completion, handler: &mut H) {
        let tag = self.note_completion(completion);
        match tag.kind {
            Kind::Receive => self.on_receive(tag.index, completion, handler),
            Kind::Send => self.on_send(tag.index, completion.result, handler.outbox()),
            Kind::Connect => self.on_connect(tag.index, completion.result, handler.outbox()),
            Kind::Cancel => {
                self.slots[tag.index as usize].record_completion();
                self.settle(tag.index, handler.outbox());
            }
            Kind::Accept => self.on_listener_ready(tag.index, handler),
            Kind::Wake => self.on_wake(tag.index, completion),
            Kind::Forgotten => {}
        }
    }

    fn note_completion(&mut self, completion: Completion) -> Tag {
        if !completion.has_more() {
            assert!(self.in_flight > 0, "U2: more completions than submissions");
            self.in_flight -= 1;
        }
        Tag::from_bits(completion.user_data)
    }

    pub(super) fn deliver_pending<H: Handler>(&mut self, handler: &mut H) {
        if self.pending.is_empty() {
            return;
        }
        handler.fetched();
        while let Some(ended) = self.pending.deliver_next_event(handler) {
            self.stats.events += 1;
            if let Some(conn) = ended {
                self.settle(index_of(conn), handler.outbox());
            }
        }
    }

    /// Delivers the bytes held for connections whose reading has resumed.
    pub(super) fn deliver_resumed<H: Handler>(&mut self, handler: &mut H) {
        while let Some(index) = self.lists.resumed.pop() {
            handler.fetched();
            self.deliver_held(index, handler);
        }
    }

    fn deliver_held<H: Handler>(&mut self, index: u32, handler: &mut H) {
        let slot = &mut self.slots[index as usize];
        if slot.stage != Stage::Open || handler.outbox().reading(index) != Delivery::Deliver {
            return;
        }
        let Some(mut held) = slot.held.take() else { return };
        while handler.outbox().reading(index) == Delivery::Deliver
            && let Some(piece) = held.pieces.pop_front()
        {
            self.stats.events += 1;
            self.stats.bytes += piece.len() as u64;
            self.held_bytes -= piece.len();
            layer::deliver_unless_reset(handler, slot.id, slot.socket.as_ref(), &piece);
        }
        if handler.outbox().reading(index) == Delivery::Hold {
            slot.held = Some(held);
            return;
        }
        // A connection that is closing discards the rest.
        self.held_bytes -= held.len_bytes();
        if held.has_ended {
            self.on_end(index, handler);
        } else {
            self.review_reading(index, handler.outbox());
        }
    }

    fn on_receive<H: Handler>(&mut self, index: u32, completion: Completion, handler: &mut H) {
        let has_more = completion.has_more();
        let slot = &mut self.slots[index as usize];
        slot.waiting_count -= 1;
        if !has_more {
            slot.record_completion();
            slot.receive = Receive::Idle;
        }
        if let Some(buffer) = completion.buffer() {
            self.receive.take(buffer);
            if let Ok(len) = usize::try_from(completion.result)
                && len > 0
            {
                self.deliver_bytes(index, buffer, len, handler);
            }
            self.receive.give_back(buffer);
        }
        let stage = self.slots[index as usize].stage;
        match (completion.result, stage) {
            (_, Stage::Draining) => return self.settle(index, handler.outbox()),
            (0, _) => return self.on_stream_end(index, handler),
            (1.., _) => {}
            (error, Stage::Open) if -error == libc::ENOBUFS => {
                if let Err(reason) = self.read_without_ring(index, handler) {
                    return self.finish(index, reason);
                }
            }
            (error, _) if is_passing(error) => {}
            (error, Stage::Open) => return self.finish(index, CloseReason::Broken { errno: -error }),
            (_, Stage::Lingering) => return self.drain(index, handler.outbox()),
            (_, stage) => panic!("a receive completed for a connection in {stage:?}"),
        }
        let reads_on = match handler.outbox().reading(index) {
            // Otherwise more could arrive than is delivered.
            Delivery::Deliver => self.slots[index as usize].held.is_none(),
            Delivery::Hold => false,
            Delivery::Discard => true,
        };
        if !has_more && (stage == Stage::Lingering || reads_on) {
            self.slots[index as usize].wants.receive = true;
            self.enqueue_slot(index);
        }
    }

    fn deliver_bytes<H: Handler>(&mut self, index: u32, buffer: u16, len: usize, handler: &mut H) {
        if self.slots[index as usize].stage != Stage::Open {
            return;
        }
        if self.slots[index as usize].held.is_some() {
            self.deliver_held(index, handler);
        }
        let slot = &mut self.slots[index as usize];
        match handler.outbox().reading(index) {
            Delivery::Deliver => {
                self.stats.events += 1;
                self.stats.bytes += len as u64;
                layer::deliver_unless_reset(handler, slot.id, slot.socket.as_ref(), self.receive.filled(buffer, len));
            }
            Delivery::Hold => {
                let held = slot.held.get_or_insert_with(|| Box::new(Held::default()));
                held.pieces.push_back(self.receive.filled(buffer, len).to_vec());
                self.record_held(len, handler.outbox());
            }
            Delivery::Discard => {}
        }
    }

    /// Handles EOF, or defers it if the connection is paused.
    fn on_stream_end<H: Handler>(&mut self, index: u32, handler: &mut H) {
        let slot = &mut self.slots[index as usize];
        if slot.stage == Stage::Lingering {
            return self.drain(index, handler.outbox());
        }
        slot.is_read_to_end = true;
        if slot.held.is_some() || handler.outbox().reading(index) == Delivery::Hold {
            slot.held.get_or_insert_with(|| Box::new(Held::default())).has_ended = true;
            return self.deliver_held(index, handler);
        }
        self.on_end(index, handler);
    }

    fn on_end<H: Handler>(&mut self, index: u32, handler: &mut H) {
        let id = self.slots[index as usize].id;
        match handler.outbox().phase(id) {
            Some(Phase::Live) => {
                self.stats.events += 1;
                handler.ended(id);
            }
            // The close may be complete now.
            _ => self.review(index, handler.outbox()),
        }
    }

    fn on_send(&mut self, index: u32, result: i32, outbox: &mut Outbox) {
        let slot = &mut self.slots[index as usize];
        slot.record_completion();
        let count = usize::try_from(result).unwrap_or(0);
        self.stats.bytes_sent += count as u64;
        let sent = slot.send.complete(count);
        if slot.stage == Stage::Draining {
            if let Sent::All(memory) = sent {
                outbox.recycle(memory);
            }
            return self.settle(index, outbox);
        }
        outbox.record_sent(index, count);
        if let Sent::All(memory) = sent {
            outbox.recycle(memory);
        }
        if result < 0 && !is_passing(result) {
            return self.finish(index, CloseReason::Broken { errno: -result });
        }
        // A flush limits how many long sends go on at once.
        if count < 2 * BULK_BYTES_MIN { self.review(index, outbox) } else { outbox.touch(index) }
    }

    fn on_connect(&mut self, index: u32, result: i32, outbox: &mut Outbox) {
        let slot = &mut self.slots[index as usize];
        slot.record_completion();
        slot.target = None;
        if slot.stage == Stage::Draining {
            return self.settle(index, outbox);
        }
        if result < 0 {
            return self.finish(index, CloseReason::Unreachable { errno: -result });
        }
        slot.stage = Stage::Open;
        self.pending.connected(slot.id);
        if outbox.reading(index) != Delivery::Hold {
            slot.wants.receive = true;
            self.enqueue_slot(index);
        }
        self.review(index, outbox);
    }

    fn on_listener_ready<H: Handler>(&mut self, number: u32, handler: &mut H) {
        let listener = &mut self.sources.listeners[number as usize];
        if std::mem::replace(&mut listener.accept, Accept::Idle) != Accept::Armed {
            listener.opened = None;
        }
        // The next poll ends at once if connections are left.
        self.sources.needs_arming = true;
        for _ in 0..ACCEPT_BATCH_LEN {
            let listener = &mut self.sources.listeners[number as usize];
            let Some(opened) = &listener.opened else { return };
            self.stats.syscalls += 1;
            match opened.socket.accept() {
                Ok((socket, _)) => self.admit(number, socket, handler),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::ConnectionAborted) => {}
                // Out of descriptors or memory. New connections stay queued until the retry.
                Err(_) => return listener.retry_at = Some(clock::now().saturating_add(ACCEPT_RETRY)),
            }
            if !handler.has_time() {
                return;
            }
        }
    }

    fn admit<H: Handler>(&mut self, number: u32, socket: Socket, handler: &mut H) {
        let listener = &self.sources.listeners[number as usize];
        let Some(opened) = &listener.opened else { return };
        let Ok(peer) = socket::welcome(&socket, &opened.address, &self.settings) else { return };
        // At the connection limit, drop the socket.
        let Some(id) = handler.outbox().open(Carrier::Socket) else { return };
        let slot = self.place(id);
        slot.socket = Some(socket);
        slot.stage = Stage::Open;
        slot.wants.receive = true;
        self.enqueue_slot(index_of(id));
        self.stats.events += 1;
        self.stats.syscalls += 2;
        handler.accepted(ListenerId(number), id, peer);
    }

    fn on_wake(&mut self, index: u32, completion: Completion) {
        if index == 0 {
            self.sources.waker.drain();
            self.stats.syscalls += 1;
        } else {
            self.rings.signal();
        }
        self.stats.events += 1;
        if !completion.has_more() {
            self.sources.is_watched[index as usize] = false;
            self.sources.needs_arming = true;
        }
    }

    /// Releases a completion's resources while the transport is being dropped.
    pub(super) fn discard(&mut self, completion: Completion) {
        let tag = self.note_completion(completion);
        if tag.kind == Kind::Send {
            drop(self.slots[tag.index as usize].send.complete(0));
        }
    }
}

/// Whether `result` is a transient error.
fn is_passing(result: i32) -> bool {
    matches!(-result, libc::ENOBUFS | libc::ECANCELED | libc::EINTR | libc::EAGAIN)
}
