//! The links of one CPU to the others. A record is the sender's number in two bytes, then a frame.

use std::borrow::Cow;

use quorate_engine::ids::CpuId;
use quorate_engine::time::Instant;

use super::links::{Link, RecordKind};

/// Capacity that is kept for encoding records: enough for a value of the default limit.
const KEPT_BYTES_MAX: usize = 4 << 20;

#[derive(Debug)]
pub(crate) struct Mailboxes {
    own: CpuId,
    links: Vec<Link>,
    record: Vec<u8>,
}

/// Splits a record into its sender and its frame.
pub(crate) fn sender(record: &[u8]) -> (CpuId, &[u8]) {
    let (mark, frame) = record.split_first_chunk::<2>().expect("every record is marked");
    (CpuId(u16::from_le_bytes(*mark)), frame)
}

fn link_to(links: &mut [Link], cpu: CpuId) -> &mut Link {
    links.iter_mut().find(|link| link.cpu == cpu).expect("every CPU has a link to every other")
}

/// Lends an encoded record, or gives it away if its buffer is too large to keep.
#[inline]
fn hand_over(record: &mut Vec<u8>) -> Cow<'_, [u8]> {
    if record.len() > KEPT_BYTES_MAX { Cow::Owned(std::mem::take(record)) } else { Cow::Borrowed(record.as_slice()) }
}

impl Mailboxes {
    pub(crate) fn new(own: CpuId, mut links: Vec<Link>) -> Self {
        let count = links.len();
        links.iter_mut().for_each(|link| link.share_backlog(count));
        Self { own, links, record: Vec::new() }
    }

    fn encode(&mut self, frame: impl FnOnce(&mut Vec<u8>)) {
        self.record.clear();
        self.record.extend_from_slice(&self.own.0.to_le_bytes());
        frame(&mut self.record);
    }

    /// Sends a frame that must not be lost.
    pub(crate) fn send(&mut self, cpu: CpuId, kind: RecordKind, frame: impl FnOnce(&mut Vec<u8>)) {
        self.encode(frame);
        link_to(&mut self.links, cpu).send(kind, hand_over(&mut self.record));
    }

    /// Sends a frame if there is room; returns whether there was.
    #[must_use]
    pub(crate) fn try_send(&mut self, cpu: CpuId, kind: RecordKind, frame: impl FnOnce(&mut Vec<u8>)) -> bool {
        self.encode(frame);
        link_to(&mut self.links, cpu).try_send(kind, hand_over(&mut self.record)).is_ok()
    }

    /// Sends a frame to every other CPU. One that is too far behind gets [`RecordKind::Overflow`] instead.
    pub(crate) fn broadcast(&mut self, kind: RecordKind, frame: impl FnOnce(&mut Vec<u8>)) {
        if !self.links.is_empty() {
            self.encode(frame);
            self.links.iter_mut().for_each(|link| link.send_broadcast(kind, &self.record));
        }
    }

    /// Whether publishers wait for another CPU.
    pub(crate) fn holds(&mut self, now: Instant) -> bool {
        self.links.iter_mut().fold(false, |holds, link| link.holds(now) | holds)
    }

    pub(crate) fn receive(&mut self, into: &mut Vec<(RecordKind, Vec<u8>)>, spare: &mut Vec<Vec<u8>>) {
        self.links.iter_mut().for_each(|link| link.receive(into, spare));
    }

    pub(crate) fn flush(&mut self) {
        self.links.iter_mut().for_each(|link| link.flush(self.own));
    }

    /// Frees the capacity that a large record has needed.
    pub(crate) fn release_buffer(&mut self) {
        if self.record.capacity() > KEPT_BYTES_MAX {
            self.record = Vec::new();
        }
    }

    /// Whether records wait to be received or sent.
    pub(crate) fn has_records(&mut self) -> bool {
        self.links.iter_mut().any(|link| link.has_incoming() || link.has_backlog())
    }

    /// Returns the bytes of large records that a CPU has not taken yet.
    pub(crate) fn large_bytes(&mut self, cpu: CpuId) -> usize {
        link_to(&mut self.links, cpu).large_bytes()
    }
}
