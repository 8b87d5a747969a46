//! The channel between two CPUs of a node: a mailbox in each direction, and a doorbell to wake the receiver.
//!
//! It carries the same frames as peer connections, plus node-local queries such as log reads and group status. A record
//! too large for the ring is passed by pointer in a side queue, and a marker in the ring preserves its order.
//!
//! # Bounds
//! A ring holds [`RING_BYTES`], and a side queue [`LARGE_MAX`] records. Further records wait in a backlog, in order.
//! Requests are refused with `OVERLOAD` once it holds another ring of requests and answers. The number of requests in
//! flight bounds the answers. Large requests and answers are refused while [`Link::large_bytes`] exceeds the sender's budget.
//! Broadcasts beyond the link's share of [`BROADCAST_BYTES_MAX`] are replaced by one [`RecordKind::Overflow`].
//!
//! # Threads
//! Each end of a mailbox belongs to one CPU; the doorbell is shared.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crossbeam::queue::ArrayQueue;
use quorate_engine::ids::CpuId;
use quorate_engine::sync::mailbox::{self, Consumer, Producer};
use quorate_engine::time::Instant;

use super::pressure::Pressure;
use crate::context::bell::Wakeup;

/// Bytes of the ring from one CPU to another.
const RING_BYTES: usize = 1 << 20;
/// Maximum number of records in flight that are too large for the ring.
const LARGE_MAX: usize = 256;
/// Bytes of broadcasts among them. Further ones count against the backlog.
const LARGE_BROADCAST_BYTES_MAX: usize = 8 << 20;
/// Bytes of messages and changes that may wait for a CPU, divided among its links.
const BROADCAST_BYTES_MAX: usize = 64 << 20;
/// The least that a link gets of them, so that a burst from one publisher fits.
const BROADCAST_SHARE_MIN: usize = 16 << 20;
/// Publishers wait while more than this of broadcasts is outside the ring.
const CONGESTED_BYTES: usize = 64 << 10;
/// Records that are taken from one CPU together, and share a reading of the clock.
const BATCH_LEN: usize = 64;

/// What a record is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordKind {
    /// A frame, as between nodes.
    Frame,
    /// A request frame that asks for entries of a group's log, as this node holds them.
    Log,
    /// A request frame that asks what has changed in a group, as this node holds it.
    Changes,
    /// A request frame that asks for a page of the feed.
    Feed,
    /// A request frame that asks for the state of the groups.
    Status,
    /// A request frame that asks for `NODE STATS`.
    Stats,
    /// A request frame that is answered once the CPU follows the changes of all its groups.
    Follow,
    /// The same for their messages.
    Subscribe,
    /// Messages of committed writes were skipped. It has no frame.
    Skipped,
    /// A request frame for `CLIENT UNBLOCK`.
    Unblock,
    /// A request frame that asks for the sizes of the numbered databases that the CPU holds.
    Databases,
    /// A publish frame that describes a change, for tracking clients.
    Changed,
    /// The notice that messages of another node were lost; not a frame.
    Gap,
    /// Stands for the broadcasts that this link has dropped. It is empty.
    Overflow,
    /// A marker for a record in the side queue.
    Large,
}

impl RecordKind {
    const ALL: [Self; 15] = [
        Self::Frame,
        Self::Log,
        Self::Changes,
        Self::Feed,
        Self::Status,
        Self::Stats,
        Self::Follow,
        Self::Subscribe,
        Self::Skipped,
        Self::Unblock,
        Self::Databases,
        Self::Changed,
        Self::Gap,
        Self::Overflow,
        Self::Large,
    ];
}

/// The ends of one CPU towards another.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) cpu: CpuId,
    outgoing: Producer,
    outgoing_large: Arc<Large>,
    /// Records that found the ring full and must not be lost.
    backlog: VecDeque<Queued>,
    backlog_bytes: usize,
    /// The part of them that is broadcasts.
    broadcast_bytes: usize,
    broadcast_bytes_max: usize,
    /// Whether the backlog has an overflow record, which covers the broadcasts until it leaves.
    has_overflow: bool,
    pressure: Pressure,
    incoming: Consumer,
    incoming_large: Arc<Large>,
    bell: Arc<Wakeup>,
    /// Whether something was sent since the bell was rung.
    is_unannounced: bool,
}

#[derive(Debug)]
struct Queued {
    kind: RecordKind,
    bytes: Vec<u8>,
    class: Class,
}

#[derive(Clone, Copy, Debug)]
enum Class {
    Unicast,
    Broadcast,
}

impl Queued {
    fn broadcast_bytes(&self) -> usize {
        match self.class {
            Class::Unicast => 0,
            Class::Broadcast => self.bytes.len(),
        }
    }
}

/// Long records in one direction.
#[derive(Debug)]
struct Large {
    queue: ArrayQueue<Queued>,
    /// Their total size. The sender adds to it and the receiver subtracts.
    bytes: AtomicUsize,
    /// The part of it that is broadcasts.
    broadcast_bytes: AtomicUsize,
}

/// There is no room; nothing was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LinkFull;

impl Link {
    /// Joins two CPUs: returns the end of `one` towards `two` and the other way round. `bells`: theirs, in this order.
    pub(crate) fn pair(one: CpuId, two: CpuId, bells: [&Arc<Wakeup>; 2]) -> (Self, Self) {
        let (to_two, from_one) = mailbox::channel(RING_BYTES);
        let (to_one, from_two) = mailbox::channel(RING_BYTES);
        let large = || {
            Arc::new(Large {
                queue: ArrayQueue::new(LARGE_MAX),
                bytes: AtomicUsize::new(0),
                broadcast_bytes: AtomicUsize::new(0),
            })
        };
        let (large_to_two, large_to_one) = (large(), large());
        let link = |cpu, outgoing, outgoing_large, incoming, incoming_large, bell| Self {
            cpu,
            outgoing,
            outgoing_large,
            backlog: VecDeque::new(),
            backlog_bytes: 0,
            broadcast_bytes: 0,
            broadcast_bytes_max: BROADCAST_BYTES_MAX,
            has_overflow: false,
            pressure: Pressure::default(),
            incoming,
            incoming_large,
            bell,
            is_unannounced: false,
        };
        let [bell_one, bell_two] = bells.map(Arc::clone);
        (
            link(two, to_two, Arc::clone(&large_to_two), from_two, Arc::clone(&large_to_one), bell_two),
            link(one, to_one, large_to_one, from_one, large_to_two, bell_one),
        )
    }

    /// Limits its broadcasts to the share of one of `link_count` links.
    pub(crate) fn share_backlog(&mut self, link_count: usize) {
        self.broadcast_bytes_max = (BROADCAST_BYTES_MAX / link_count).max(BROADCAST_SHARE_MIN);
    }

    /// Sends a record, or changes nothing. An owned one is copied only into the ring.
    pub(crate) fn try_send<'a>(&mut self, kind: RecordKind, bytes: impl Into<Cow<'a, [u8]>>) -> Result<(), LinkFull> {
        if self.backlog_bytes - self.broadcast_bytes >= RING_BYTES {
            return Err(LinkFull);
        }
        self.send(kind, bytes);
        Ok(())
    }

    /// Sends a record now or as soon as there is room: answers must not be lost.
    pub(crate) fn send<'a>(&mut self, kind: RecordKind, bytes: impl Into<Cow<'a, [u8]>>) {
        self.enqueue(kind, Class::Unicast, bytes.into());
    }

    /// As [`Link::send`], for a record that no request bounds. The other CPU gets either it or an overflow record.
    pub(crate) fn send_broadcast(&mut self, kind: RecordKind, bytes: &[u8]) {
        if self.has_overflow {
            return;
        } else if self.broadcast_bytes >= self.broadcast_bytes_max {
            self.has_overflow = true;
            return self.send(RecordKind::Overflow, Vec::<u8>::new());
        }
        self.enqueue(kind, Class::Broadcast, Cow::Borrowed(bytes));
    }

    /// Whether publishers wait for the other CPU.
    pub(crate) fn holds(&mut self, now: Instant) -> bool {
        // Relaxed: as in `large_bytes`.
        let bytes = self.broadcast_bytes + self.outgoing_large.broadcast_bytes.load(Ordering::Relaxed);
        let congestion = Some(bytes).filter(|bytes| *bytes > CONGESTED_BYTES);
        self.pressure.holds(now, congestion)
    }

    fn enqueue(&mut self, kind: RecordKind, class: Class, bytes: Cow<'_, [u8]>) {
        let pushed = if self.has_backlog() { Err(bytes) } else { self.push(kind, class, bytes) };
        if let Err(bytes) = pushed {
            let queued = Queued { kind, bytes: bytes.into_owned(), class };
            self.backlog_bytes += queued.bytes.len();
            self.broadcast_bytes += queued.broadcast_bytes();
            self.backlog.push_back(queued);
        }
    }

    /// Returns the bytes if there is no room.
    fn push<'a>(&mut self, kind: RecordKind, class: Class, bytes: Cow<'a, [u8]>) -> Result<(), Cow<'a, [u8]>> {
        let tag = [kind as u8];
        if bytes.len() + tag.len() <= self.outgoing.record_bytes_max() {
            if self.outgoing.try_push(&[tag.as_slice(), &*bytes]).is_err() {
                return Err(bytes);
            }
        } else {
            // Relaxed: as in `large_bytes`.
            let is_over_budget = matches!(class, Class::Broadcast)
                && self.outgoing_large.broadcast_bytes.load(Ordering::Relaxed) >= LARGE_BROADCAST_BYTES_MAX;
            if is_over_budget || self.outgoing_large.queue.is_full() {
                return Err(bytes);
            }
            // This end is the only one that adds, so there is still room after the announcement has gone through.
            if self.outgoing.try_push(&[&[RecordKind::Large as u8]]).is_err() {
                return Err(bytes);
            }
            // Relaxed: a tally that nothing else depends on; the other end takes away what it finds in the queue later.
            self.outgoing_large.bytes.fetch_add(bytes.len(), Ordering::Relaxed);
            let large = Queued { kind, bytes: bytes.into_owned(), class };
            self.outgoing_large.broadcast_bytes.fetch_add(large.broadcast_bytes(), Ordering::Relaxed);
            let added = self.outgoing_large.queue.push(large);
            assert!(added.is_ok(), "only this CPU adds long records, and there was room");
        }
        self.is_unannounced = true;
        Ok(())
    }

    /// Takes a batch of records into `into`, as (kind, bytes).
    pub(crate) fn receive(&mut self, into: &mut Vec<(RecordKind, Vec<u8>)>, spare: &mut Vec<Vec<u8>>) {
        for _ in 0..BATCH_LEN {
            let Some(record) = self.incoming.peek() else { return };
            let kind = |tag: u8| RecordKind::ALL[usize::from(tag)];
            let (tag, bytes) = record.split_first().expect("every record has a tag");
            if kind(*tag) == RecordKind::Large {
                // The announcement is published before the record itself is added.
                let Some(large) = self.incoming_large.queue.pop() else { return };
                // Relaxed: as where it was added.
                self.incoming_large.bytes.fetch_sub(large.bytes.len(), Ordering::Relaxed);
                self.incoming_large.broadcast_bytes.fetch_sub(large.broadcast_bytes(), Ordering::Relaxed);
                into.push((large.kind, large.bytes));
            } else {
                let mut buffer = spare.pop().unwrap_or_default();
                buffer.clear();
                buffer.extend_from_slice(bytes);
                into.push((kind(*tag), buffer));
            }
            self.incoming.advance();
        }
    }

    /// Returns how many bytes of long records the other CPU has not taken yet, and of all that wait for room.
    pub(crate) fn large_bytes(&self) -> usize {
        // Relaxed: a tally; a moment ago it may have been another.
        self.backlog_bytes + self.outgoing_large.bytes.load(Ordering::Relaxed)
    }

    /// Sends what waited, and rings the bell if something was sent. Once a turn.
    pub(crate) fn flush(&mut self, from: CpuId) {
        while let Some(queued) = self.backlog.pop_front() {
            let (len, broadcast_bytes) = (queued.bytes.len(), queued.broadcast_bytes());
            let Queued { kind, bytes, class } = queued;
            if let Err(bytes) = self.push(kind, class, Cow::Owned(bytes)) {
                self.backlog.push_front(Queued { kind, bytes: bytes.into_owned(), class });
                break;
            }
            self.backlog_bytes -= len;
            self.broadcast_bytes -= broadcast_bytes;
            self.has_overflow &= kind != RecordKind::Overflow;
        }
        if core::mem::take(&mut self.is_unannounced) {
            self.bell.ring(from);
        }
    }

    /// Whether records wait here.
    pub(crate) fn has_incoming(&mut self) -> bool {
        !self.incoming.is_empty()
    }

    /// Whether records wait for room.
    pub(crate) fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair() -> (Link, Link) {
        let bells = [Wakeup::new(), Wakeup::new()];
        Link::pair(CpuId(0), CpuId(1), [&bells[0], &bells[1]])
    }

    fn receive(link: &mut Link) -> Vec<(RecordKind, Vec<u8>)> {
        let mut records = Vec::new();
        link.receive(&mut records, &mut Vec::new());
        records
    }

    fn drain(from: &mut Link, to: &mut Link) -> Vec<RecordKind> {
        let mut kinds = Vec::new();
        while from.has_backlog() || to.has_incoming() {
            from.flush(CpuId(0));
            kinds.extend(receive(to).into_iter().map(|(kind, _)| kind));
        }
        kinds
    }

    #[test]
    fn records_of_all_sizes_arrive_in_order() {
        let (mut one, mut two) = pair();
        let large = vec![7; RING_BYTES];
        one.send(RecordKind::Frame, b"first");
        one.send(RecordKind::Log, &large);
        one.send(RecordKind::Status, b"");
        one.flush(CpuId(0));
        let expected =
            [(RecordKind::Frame, b"first".to_vec()), (RecordKind::Log, large), (RecordKind::Status, Vec::new())];
        assert_eq!(one.large_bytes(), RING_BYTES);
        assert_eq!(receive(&mut two), expected);
        assert_eq!(one.large_bytes(), 0);
        assert!(receive(&mut one).is_empty());
    }

    #[test]
    fn an_owned_large_record_is_not_copied_even_if_it_waits() {
        let (mut one, mut two) = pair();
        while !one.has_backlog() {
            one.send(RecordKind::Frame, vec![1_u8; 64 << 10]);
        }
        let large = vec![7_u8; RING_BYTES];
        let address = large.as_ptr();
        one.send(RecordKind::Log, large);
        assert!(receive(&mut two).iter().all(|(kind, _)| *kind == RecordKind::Frame));
        one.flush(CpuId(0));
        assert_eq!(receive(&mut two).last().map(|(_, bytes)| bytes.as_ptr()), Some(address));
    }

    #[test]
    fn a_full_link_refuses_requests_and_keeps_answers() {
        let (mut one, mut two) = pair();
        let record = vec![1; 64 << 10];
        let mut sent = 0;
        while one.try_send(RecordKind::Frame, &record).is_ok() {
            sent += 1;
        }
        one.send(RecordKind::Frame, &record);
        assert_eq!(one.try_send(RecordKind::Frame, b"refused"), Err(LinkFull));
        assert_eq!(one.large_bytes(), RING_BYTES + record.len());
        assert_eq!(drain(&mut one, &mut two).len(), sent + 1);
        assert_eq!(one.large_bytes(), 0);
    }

    #[test]
    fn waiting_broadcasts_hold_publishers_and_refuse_no_request() {
        let (mut one, mut two) = pair();
        (0..500).for_each(|_| one.send_broadcast(RecordKind::Frame, &[1; 16_000]));
        assert!(one.holds(Instant(0)));
        assert_eq!(one.try_send(RecordKind::Status, b""), Ok(()));
        assert_eq!(drain(&mut one, &mut two), [[RecordKind::Frame; 500].as_slice(), &[RecordKind::Status]].concat());
        assert!(!one.holds(Instant(0)));
    }

    #[test]
    fn a_large_broadcast_holds_publishers_but_a_large_answer_does_not() {
        let ((mut one, mut two), large) = (pair(), vec![7; RING_BYTES]);
        one.send(RecordKind::Frame, &large);
        assert!(!one.holds(Instant(0)));
        one.send_broadcast(RecordKind::Frame, &large);
        assert!(one.holds(Instant(0)));
        assert_eq!(receive(&mut two).len(), 2);
        assert!(!one.holds(Instant(0)));
    }

    #[test]
    fn large_broadcasts_are_bounded_by_their_bytes() {
        let ((mut one, mut two), large) = (pair(), vec![7; RING_BYTES]);
        (0..LARGE_MAX).for_each(|_| one.send_broadcast(RecordKind::Frame, &large));
        assert_eq!(one.large_bytes(), LARGE_BROADCAST_BYTES_MAX + BROADCAST_BYTES_MAX);
        assert!(drain(&mut one, &mut two).ends_with(&[RecordKind::Frame, RecordKind::Overflow]));
    }

    #[test]
    fn too_many_broadcasts_end_in_one_overflow_record() {
        let ((mut one, mut two), record) = (pair(), vec![1; 64 << 10]);
        (0..2 * BROADCAST_BYTES_MAX / record.len()).for_each(|_| one.send_broadcast(RecordKind::Changed, &record));
        one.send(RecordKind::Frame, b"");
        assert_eq!(one.large_bytes(), BROADCAST_BYTES_MAX);
        assert!(drain(&mut one, &mut two).ends_with(&[RecordKind::Changed, RecordKind::Overflow, RecordKind::Frame]));
        one.send_broadcast(RecordKind::Changed, &record);
        assert_eq!(drain(&mut one, &mut two), [RecordKind::Changed]);
    }
}
