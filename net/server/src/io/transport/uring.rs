//! The io_uring transport.
//!
//! Each thread has one ring. Receives are multishot, and data arrives in a ring of provided buffers. A turn
//! enters the kernel to fetch only while a shared flag shows pending work; it may do so repeatedly, because one call
//! processes only about twenty completions. Output leaves at the end of the turn, in one plain `send` per connection.
//! It goes through the ring if it would block, or if many connections can share the system call.
//!
//! The kernel owns a submission's resources until its final completion. `KernelSend` and `ReceiveBuffers` track buffer
//! ownership, and a closed connection keeps its index and descriptor until all its submissions have completed (S1).
//!
//! # Invariants
//! - U1. A slot that needs a submission is in the work list exactly once, and stays there while the submission queue is
//!   full.
//! - U2. `in_flight` counts submissions that await their final completion. Memory that the kernel may access is freed
//!   only at 0, and is leaked otherwise.
//!
//! # Time and units
//! A park ends within microseconds of its deadline.
//!
//! # Bounds
//! See `TransportSettings`. A full submission queue costs a system call. Completions that overflow their queue wait in
//! the kernel. A receive that runs out of buffers ends, and is rearmed once some are returned.
//!
//! # Threads
//! Single owner; the kernel refuses other threads.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use quorate_engine::time::Instant;

use super::address::{Address, ConnId, ListenOptions, ListenerId};
use super::lanes::Quota;
use super::outbox::Outbox;
use super::pending::{Grace, Pending};
use super::rings::Rings;
use super::settings::TransportSettings;
use super::socket::{Blocking, ListenError, ListenSocket};
use super::waker::Waker;
use super::{Handler, TurnStats, Wait};
use crate::io::clock;

mod deliver;
mod fetch;
mod flush;
mod probe;
mod receive;
mod ring;
mod slot;

pub use probe::UringRefusal;
pub(super) use probe::open;

use receive::ReceiveBuffers;
use ring::{Completion, Ring};
use slot::Slot;

/// After receiving this much, one send per connection and turn matters more than the earliest reply.
const BUSY_TURN_BYTES: u64 = 2 << 10;

/// How often `drop` waits for outstanding completions, for at most [`DROP_WAIT`] each time.
const DROP_WAITS_MAX: u32 = 40;
const DROP_WAIT: Duration = Duration::from_millis(25);

/// A transport that uses one io_uring, with multishot receives.
#[derive(Debug)]
pub struct UringTransport {
    ring: Ring,
    receive: ReceiveBuffers,
    sources: Sources,
    pub(super) rings: Rings,
    slots: Vec<Slot>,
    lists: Lists,
    /// Completions that wait for their delivery, by lane.
    lanes: [VecDeque<Completion>; 3],
    quota: Quota,
    pending: Pending,
    grace: Grace,
    /// Submissions that await their final completion (U2).
    in_flight: u64,
    /// The input that all slots hold for their paused connections.
    held_bytes: usize,
    /// Whether the flush in progress submits its sends together.
    is_batching: bool,
    settings: TransportSettings,
    stats: TurnStats,
}

impl UringTransport {
    fn new(ring: Ring, receive: ReceiveBuffers, settings: &TransportSettings) -> io::Result<Self> {
        Ok(Self {
            ring,
            receive,
            sources: Sources {
                waker: Waker::new()?,
                is_watched: [false; 2],
                listeners: Vec::new(),
                needs_arming: true,
            },
            rings: Rings::new(settings)?,
            slots: Vec::new(),
            lists: Lists::default(),
            lanes: std::array::from_fn(|_| VecDeque::with_capacity(settings.completion_entries as usize)),
            quota: Quota::default(),
            pending: Pending::default(),
            grace: Grace::default(),
            in_flight: 0,
            held_bytes: 0,
            is_batching: false,
            settings: settings.clone(),
            stats: TurnStats::default(),
        })
    }

    pub(super) fn waker(&self) -> Waker {
        self.sources.waker.clone()
    }

    pub(super) fn has_input(&mut self) -> bool {
        self.has_waiting() || self.ring.has_completions() || self.ring.needs_enter()
    }

    pub(super) fn socket(&self, conn: ConnId) -> Option<&socket2::Socket> {
        self.slots.get(conn.index()).filter(|it| it.id == conn)?.socket.as_ref()
    }

    pub(super) fn listen(&mut self, address: &Address, options: ListenOptions) -> Result<ListenerId, ListenError> {
        let opened = ListenSocket::open(address, options, &self.settings, Blocking::No)?;
        let id = ListenerId(
            u32::try_from(self.sources.listeners.len()).expect("there are fewer listeners than descriptors"),
        );
        self.sources.listeners.push(Listener { opened: Some(opened), accept: Accept::Idle, retry_at: None });
        self.sources.needs_arming = true;
        Ok(id)
    }

    pub(super) fn local_address(&self, listener: ListenerId) -> Option<&Address> {
        let listener = self.sources.listeners.get(listener.0 as usize)?;
        let is_listening = listener.accept.is_wanted();
        listener.opened.as_ref().filter(|_| is_listening).map(|opened| &opened.address)
    }

    pub(super) fn stop_listening(&mut self, listener: ListenerId) {
        let Some(listener) = self.sources.listeners.get_mut(listener.0 as usize) else { return };
        listener.retry_at = None;
        if listener.accept == Accept::Armed {
            // The kernel listens until its poll has ended, so the socket is kept until then.
            listener.accept = Accept::Stopping;
            self.sources.needs_arming = true;
        } else if listener.accept == Accept::Idle {
            listener.opened = None;
        }
    }

    pub(super) fn turn<H: Handler>(&mut self, handler: &mut H, wait: Wait) -> TurnStats {
        self.stats = TurnStats::default();
        if !self.grace.is_empty() {
            self.end_grace(handler.outbox());
        }
        self.quota.begin_turn();
        self.flush(handler);
        self.fetch(handler);
        self.deliver_resumed(handler);
        self.deliver_pending(handler);

        if let Wait::Until(until) = wait
            && self.stats.events == 0
            // A completion without an event has begun the turn too, and may have released a connection.
            && self.quota.is_unused()
            && self.can_park(handler.outbox())
        {
            let timeout = self.park_time(until, handler.outbox());
            // The kernel would set a timer even for no time at all.
            if timeout != Some(Duration::ZERO) {
                // A listener's poll may have ended without an event, as at the connection limit.
                self.prepare(handler.outbox());
                self.stats.syscalls += 1;
                self.ring.park(timeout);
                self.fetch(handler);
            }
        }
        if self.stats.bytes >= BUSY_TURN_BYTES && handler.turns_again() {
            return self.stats;
        }
        self.flush(handler);
        self.enter_to_submit();
        self.stats
    }

    pub(super) fn flush_now(&mut self, outbox: &mut Outbox) {
        self.prepare(outbox);
        self.enter_to_submit();
    }

    /// Prepares batches of output while the handler has time. The last one is left in the submission queue.
    fn flush<H: Handler>(&mut self, handler: &mut H) {
        while self.prepare(handler.outbox()) {
            self.stats.events += 1;
            handler.fetched();
            self.enter_to_submit();
            if !handler.has_time() {
                return;
            }
        }
    }

    fn enter_to_submit(&mut self) {
        if self.ring.has_submissions() {
            self.enter();
        }
    }

    fn enter(&mut self) {
        self.stats.syscalls += 1;
        self.ring.enter();
    }

    fn can_park(&mut self, outbox: &Outbox) -> bool {
        self.pending.is_empty()
            && self.lists.resumed.is_empty()
            && self.lists.work.is_empty()
            && outbox.is_idle()
            && !self.has_waiting()
            && !self.ring.has_completions()
    }

    fn park_time(&mut self, until: Option<Instant>, outbox: &Outbox) -> Option<Duration> {
        let retries = self.sources.listeners.iter().filter_map(|listener| listener.retry_at);
        let end = retries.chain(until).chain(self.grace.next_end(outbox)).min()?;
        Some(end.since(clock::now()))
    }

    /// The slot of `id`, made if it is the first of its index.
    fn place(&mut self, id: ConnId) -> &mut Slot {
        while self.slots.len() <= id.index() {
            self.slots.push(Slot::vacant(id));
        }
        let slot = &mut self.slots[id.index()];
        assert_eq!(slot.stage, slot::Stage::Vacant, "O1: {id:?} takes the place of {:?}", slot.id);
        assert_eq!(slot.submissions, 0, "S1: {id:?} takes the place of {:?}, which the kernel still has", slot.id);
        let is_listed = slot.is_listed;
        *slot = Slot { is_listed, ..Slot::vacant(id) };
        slot
    }
}

impl Drop for UringTransport {
    fn drop(&mut self) {
        // The kernel may still access the buffers, so cancel everything and wait.
        let is_alone = self.cancel_everything();
        if is_alone {
            return self.receive.unregister(&self.ring.submitter());
        }
        // U2: leak the memory rather than let the kernel write to it after it is freed. `receive` does so by itself.
        for slot in &mut self.slots {
            std::mem::take(&mut slot.send).leak();
            if let Some(target) = slot.target.take() {
                std::mem::forget(target);
            }
        }
    }
}

impl UringTransport {
    /// Ends all submissions. Returns whether the kernel has completed every one of them.
    fn cancel_everything(&mut self) -> bool {
        for slot in &mut self.slots {
            drop(slot.send.orphan());
            if let Some(socket) = &slot.socket
                && slot.submissions > 0
            {
                // It may be closed already, and the cancel below ends what is left.
                let _ = socket.shutdown(std::net::Shutdown::Both);
            }
        }
        self.push_cancel_any();
        std::mem::take(&mut self.lanes).into_iter().flatten().for_each(|completion| self.discard(completion));
        for _ in 0..DROP_WAITS_MAX {
            if self.in_flight == 0 {
                return true;
            }
            self.ring.park(Some(DROP_WAIT));
            while let Some(completion) = self.ring.take_completion() {
                self.discard(completion);
            }
        }
        self.in_flight == 0
    }
}

/// Event sources other than connections.
#[derive(Debug)]
struct Sources {
    waker: Waker,
    /// Whether the waker and the rings have a multishot poll, by the index in its tag.
    is_watched: [bool; 2],
    listeners: Vec<Listener>,
    /// A listener or the waker is to be armed or stopped.
    needs_arming: bool,
}

/// Work lists of slot indexes.
#[derive(Debug, Default)]
struct Lists {
    /// They want submissions (U1).
    work: VecDeque<u32>,
    /// Their held bytes may be delivered now.
    resumed: Vec<u32>,
    scratch: Vec<u32>,
}

#[derive(Debug)]
struct Listener {
    opened: Option<ListenSocket>,
    accept: Accept,
    retry_at: Option<Instant>,
}

/// The state of a listener's poll. A multishot accept would take any number of connections in one system call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Accept {
    Idle,
    Armed,
    /// To be cancelled; then waiting for its last completion.
    Stopping,
    Cancelled,
}

impl Accept {
    fn is_wanted(self) -> bool {
        matches!(self, Self::Idle | Self::Armed)
    }
}

fn index_of(id: ConnId) -> u32 {
    u32::try_from(id.index()).expect("an index is 32 bits wide")
}
