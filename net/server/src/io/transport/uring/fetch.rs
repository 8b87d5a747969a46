//! Takes completions from the kernel, and delivers them by [`Lane`] (T4).
//!
//! All connections share the completion queue and the receive buffers. With multishot receives, one heavy sender would fill both
//! with megabytes of requests. So a connection that fills a buffer gets one buffer at a time, and its backlog stays in its socket.
//! One that gets no buffer is read with a plain system call.
//!
//! A multishot receive can empty its socket before the handler sees the first buffer and pauses the connection. The rest is then
//! held in memory. While that exceeds [`HELD_BYTES_MAX`], only preferred connections have multishot receives.
//!
//! # Invariants
//! L1. The waiting receives of a connection are all in one lane, so they keep their order (T2).
//!
//! # Bounds
//! Waiting completions are bounded by the number of receive buffers and submissions. Held input is bounded by [`HELD_BYTES_MAX`]
//! and what the receive buffers take until the cancellations arrive, plus one buffer for each paused connection.

use std::collections::VecDeque;
use std::mem::MaybeUninit;

use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};

use super::super::lanes::{BULK_BYTES_MIN, Lane};
use super::super::outbox::{Delivery, Outbox};
use super::super::{CloseReason, Handler, layer};
use super::UringTransport;
use super::ring::Completion;
use super::slot::{Kind, Receive, Stage, Tag};

/// How often a turn looks for more input after it has delivered some.
const ROUNDS_MAX: u32 = 8;
/// Kernel entries before a delivery. Each processes about twenty completions.
const ENTERS_MAX: u32 = 6;
/// Bytes of one plain read, and of a receive that shows a heavy sender.
const READ_BYTES: usize = 32 << 10;
/// After this many shorter receives, a heavy sender gets a multishot one again.
const SINGLE_RECEIVES: u8 = 16;
/// The held input above which no more is taken ahead of the handler.
pub(super) const HELD_BYTES_MAX: usize = 1 << 20;

impl UringTransport {
    /// Fetches and delivers completions until none remain or the turn admits no more.
    pub(super) fn fetch<H: Handler>(&mut self, handler: &mut H) {
        for _ in 0..ROUNDS_MAX {
            self.gather(handler.outbox());
            if !self.has_waiting() {
                return;
            }
            handler.fetched();
            for lane in self.quota.order() {
                while !self.lanes[lane as usize].is_empty()
                    && self.quota.admits(lane, handler)
                    && let Some(completion) = self.lanes[lane as usize].pop_front()
                {
                    let before = self.stats.bytes;
                    self.deliver(completion, handler);
                    self.quota.record(lane, self.stats.bytes - before);
                }
            }
            self.receive.publish();
            self.deliver_pending(handler);
            if self.has_waiting() {
                // The caller must not take the turn for an idle one.
                self.stats.events += 1;
                return;
            }
            let may_have_more = !self.lists.work.is_empty() || self.has_input();
            if !may_have_more || !handler.has_time() {
                return;
            }
        }
    }

    pub(super) fn has_waiting(&self) -> bool {
        self.lanes.iter().any(|lane| !lane.is_empty())
    }

    /// Moves completions from the kernel into their lanes.
    fn gather(&mut self, outbox: &mut Outbox) {
        for _ in 0..ENTERS_MAX {
            self.submit_work(outbox);
            if self.ring.needs_enter() {
                self.enter();
            }
            while let Some(completion) = self.ring.take_completion() {
                let lane = self.assign_lane(completion, outbox);
                self.lanes[lane as usize].push_back(completion);
            }
            if !self.ring.needs_enter() {
                return;
            }
        }
    }

    fn assign_lane(&mut self, completion: Completion, outbox: &Outbox) -> Lane {
        let Tag { kind, index } = Tag::from_bits(completion.user_data);
        match kind {
            Kind::Accept => Lane::Bulk,
            Kind::Wake | Kind::Forgotten => Lane::Preferred,
            Kind::Receive => self.assign_receive(index, completion, outbox),
            Kind::Send | Kind::Connect | Kind::Cancel if outbox.is_preferred(index) => Lane::Preferred,
            Kind::Send | Kind::Connect | Kind::Cancel => Lane::Prompt,
        }
    }

    fn assign_receive(&mut self, index: u32, completion: Completion, outbox: &Outbox) -> Lane {
        let (slot, len) = (&mut self.slots[index as usize], usize::try_from(completion.result).unwrap_or(0));
        let lacks_buffer = completion.result == -libc::ENOBUFS;
        let is_long = len >= BULK_BYTES_MIN || (lacks_buffer && slot.single_receives > 0);
        // L1
        if slot.waiting_count == 0 {
            let is_bulk = is_long || ((len > 0 || lacks_buffer) && outbox.is_new(index));
            slot.lane = outbox.lane(index, is_bulk);
        } else if slot.lane != Lane::Preferred && outbox.is_preferred(index) {
            // Beside a load, what follows a node's handshake might never drain from that lane.
            promote(&mut self.lanes, std::mem::replace(&mut slot.lane, Lane::Preferred), index);
        }
        slot.waiting_count += 1;
        let lane = slot.lane;
        if len < READ_BYTES {
            slot.single_receives = slot.single_receives.saturating_sub(u8::from(len > 0));
        } else {
            slot.single_receives = SINGLE_RECEIVES;
            if completion.has_more() && slot.receive == Receive::Armed {
                slot.wants.stop_receive = true;
                self.enqueue_slot(index);
            }
        }
        lane
    }

    /// Whether the next receive of the connection at `index` is a multishot one.
    pub(super) fn may_receive_ahead(&self, index: u32, outbox: &Outbox) -> bool {
        self.slots[index as usize].single_receives == 0
            && (self.held_bytes <= HELD_BYTES_MAX || outbox.is_preferred(index))
    }

    /// Counts input that is held for a paused connection, and ends the multishot receives once there is too much.
    ///
    /// Cost: a pass over the connections in that case. It cancels at most one in [`SINGLE_RECEIVES`] receives of each.
    #[cold]
    pub(super) fn record_held(&mut self, len: usize, outbox: &Outbox) {
        let had_room = self.held_bytes <= HELD_BYTES_MAX;
        self.held_bytes += len;
        if !had_room || self.held_bytes <= HELD_BYTES_MAX {
            return;
        }
        for index in (0_u32..).take(self.slots.len()) {
            let slot = &mut self.slots[index as usize];
            let is_multishot = slot.receive == Receive::Armed && slot.single_receives == 0;
            if is_multishot && slot.stage == Stage::Open && !outbox.is_preferred(index) {
                (slot.single_receives, slot.wants.stop_receive) = (SINGLE_RECEIVES, true);
                self.enqueue_slot(index);
            }
        }
    }

    /// Reads a connection whose receive has just ended for want of a buffer.
    ///
    /// # Errors
    /// It is broken.
    #[cold]
    pub(super) fn read_without_ring<H: Handler>(&mut self, index: u32, handler: &mut H) -> Result<(), CloseReason> {
        let slot = &mut self.slots[index as usize];
        // T2: all that came before is delivered, and the kernel takes nothing meanwhile.
        let (Some(socket), None, Receive::Idle) = (&slot.socket, &slot.held, slot.receive) else { return Ok(()) };
        if handler.outbox().reading(index) != Delivery::Deliver {
            return Ok(());
        }
        let mut buffer = [MaybeUninit::uninit(); READ_BYTES];
        self.stats.syscalls += 1;
        match recv(socket, &mut buffer, RecvFlags::DONTWAIT) {
            // The next receive finds the end of the stream again.
            Ok((_, 0)) | Err(Errno::AGAIN | Errno::INTR) => {}
            Ok(((bytes, _), len)) => {
                self.stats.events += 1;
                self.stats.bytes += len as u64;
                if len == READ_BYTES {
                    slot.single_receives = SINGLE_RECEIVES;
                }
                handler.fetched();
                layer::deliver_unless_reset(handler, slot.id, Some(socket), bytes);
            }
            Err(errno) => return Err(CloseReason::Broken { errno: errno.raw_os_error() }),
        }
        Ok(())
    }
}

/// Moves the waiting receives of the connection at `index` to the preferred lane (L1).
#[cold]
fn promote(lanes: &mut [VecDeque<Completion>; 3], from: Lane, index: u32) {
    let tag = Tag { kind: Kind::Receive, index }.to_bits();
    let own: Vec<Completion> = lanes[from as usize].iter().copied().filter(|it| it.user_data == tag).collect();
    lanes[from as usize].retain(|it| it.user_data != tag);
    lanes[Lane::Preferred as usize].extend(own);
}
