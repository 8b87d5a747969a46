//! A one-way channel between two threads: a ring, plus an overflow queue for oversized records.
//!
//! An oversized record is passed on the heap, and an empty record marks its position in the ring. This preserves order
//! and keeps rings small enough for the CPU cache, whatever the value size limit.
//!
//! # Bounds
//! The ring, plus [`OVERFLOW_MAX`] overflow records. A push to a full link fails without effect.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::util::sync::mailbox::{self, Consumer, Producer};

/// Most records on the heap at one time.
const OVERFLOW_MAX: usize = 64;

type Aside = Arc<Mutex<VecDeque<Vec<u8>>>>;

/// Returns the two ends of a link with a ring of `ring_bytes`, a power of two.
pub(super) fn link(ring_bytes: usize) -> (Outlet, Inlet) {
    shared_link(ring_bytes, 1)
}

/// Returns a link that takes as much as `ways` links with a ring of `ring_bytes` each. `ways` is a power of two.
pub(super) fn shared_link(ring_bytes: usize, ways: usize) -> (Outlet, Inlet) {
    let (producer, consumer) = mailbox::channel(ring_bytes * ways);
    let (aside, record_bytes_max) = (Aside::default(), producer.record_bytes_max() / ways);
    let outlet = Outlet { producer, record_bytes_max, aside: Arc::clone(&aside), overflow_max: OVERFLOW_MAX * ways };
    (outlet, Inlet { consumer, aside, current: None })
}

/// The link has no room for a record now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Full;

/// The sending end.
#[derive(Debug)]
pub(super) struct Outlet {
    producer: Producer,
    /// Longer records use the overflow queue.
    record_bytes_max: usize,
    aside: Aside,
    overflow_max: usize,
}

impl Outlet {
    /// Sends the concatenation of `parts`, which must not be empty, as one record.
    ///
    /// Cost: no allocation, unless the record is longer than a quarter of the ring.
    #[inline]
    pub(super) fn push(&mut self, parts: &[&[u8]]) -> Result<(), Full> {
        if parts.iter().map(|part| part.len()).sum::<usize>() > self.record_bytes_max {
            return self.push_overflow(parts);
        }
        self.producer.try_push(parts).map_err(|_| Full)
    }

    #[cold]
    fn push_overflow(&mut self, parts: &[&[u8]]) -> Result<(), Full> {
        {
            let mut aside = self.aside.lock();
            if aside.len() == self.overflow_max {
                return Err(Full);
            }
            aside.push_back(parts.concat());
        }
        // The other end takes it only when it finds the empty record.
        self.producer.try_push(&[]).map_err(|_| {
            self.aside.lock().pop_back();
            Full
        })
    }

    /// Hints that the next record will have `len` bytes after its first `offset`.
    #[inline]
    pub(super) fn prefetch(&self, offset: usize, len: usize) {
        self.producer.prefetch(offset, len);
    }

    /// Whether the other end has taken everything.
    pub(super) fn is_drained(&mut self) -> bool {
        self.producer.is_drained()
    }

    /// Whether the other end is gone.
    pub(super) fn is_abandoned(&self) -> bool {
        self.producer.is_abandoned()
    }
}

/// The receiving end.
#[derive(Debug)]
pub(super) struct Inlet {
    consumer: Consumer,
    aside: Aside,
    /// The record that was peeked at, if it came on the heap.
    current: Option<Vec<u8>>,
}

impl Inlet {
    /// Hands up to `records_max` records to `handle`, oldest first; returns how many. Not to be mixed with
    /// [`Inlet::peek`].
    #[inline]
    pub(super) fn poll(&mut self, records_max: usize, mut handle: impl FnMut(&[u8])) -> usize {
        let aside = &self.aside;
        self.consumer.poll(records_max, |record| {
            if record.is_empty() {
                let record = aside.lock().pop_front().expect("put there before the empty record");
                handle(&record);
            } else {
                handle(record);
            }
        })
    }

    /// Returns the oldest record, which stays until [`Inlet::advance`].
    #[inline]
    pub(super) fn peek(&mut self) -> Option<&[u8]> {
        let Self { consumer, aside, current } = self;
        if let Some(record) = current {
            return Some(record);
        }
        let record = consumer.peek()?;
        if !record.is_empty() {
            return Some(record);
        }
        let record = aside.lock().pop_front().expect("put there before the empty record");
        Some(current.insert(record))
    }

    /// Consumes the record that `peek` last returned.
    #[inline]
    pub(super) fn advance(&mut self) {
        self.current = None;
        self.consumer.advance();
    }

    /// Whether there is no record at the moment.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.consumer.is_empty()
    }

    /// Whether the sender was dropped. Its records remain readable.
    pub(super) fn is_abandoned(&self) -> bool {
        self.consumer.is_abandoned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_records_keep_their_place() {
        let (mut outlet, mut inlet) = link(256);
        let long = vec![7; 1000];
        outlet.push(&[b"a"]).unwrap();
        outlet.push(&[&long[..500], &long[500..]]).unwrap();
        outlet.push(&[b"b"]).unwrap();
        let mut got = Vec::new();
        assert_eq!(inlet.poll(9, |record| got.push(record.to_vec())), 3);
        assert_eq!(got, [b"a".to_vec(), long, b"b".to_vec()]);
        assert!(inlet.is_empty() && outlet.is_drained());
    }

    #[test]
    fn a_record_that_is_peeked_at_stays() {
        let (mut outlet, mut inlet) = link(256);
        outlet.push(&[&[7; 1000]]).unwrap();
        outlet.push(&[b"b"]).unwrap();
        assert_eq!(inlet.peek(), Some(&[7; 1000][..]));
        assert_eq!(inlet.peek(), Some(&[7; 1000][..]));
        inlet.advance();
        assert_eq!(inlet.peek(), Some(&b"b"[..]));
        inlet.advance();
        assert_eq!(inlet.peek(), None);
    }

    #[test]
    fn a_shared_link_takes_as_many_long_records_as_separate_ones() {
        let (mut outlet, _inlet) = shared_link(4096, 2);
        assert_eq!((0..).take_while(|_| outlet.push(&[&[0; 1500]]).is_ok()).count(), 127, "the ring has 128 lines");
    }

    #[test]
    fn both_ways_are_bounded() {
        let (mut outlet, mut inlet) = link(2048);
        for _ in 0..OVERFLOW_MAX {
            outlet.push(&[&[0; 2000]]).unwrap();
        }
        assert_eq!(outlet.push(&[&[0; 2000]]), Err(Full));
        assert_eq!(inlet.poll(1, |_| {}), 1);
        let mut pushed = OVERFLOW_MAX - 1;
        while outlet.push(&[b"fill"]).is_ok() {
            pushed += 1;
        }
        while outlet.push(&[&[0; 2000]]).is_ok() {
            pushed += 1;
        }
        assert_eq!(inlet.poll(usize::MAX, |_| {}), pushed, "what was refused left nothing behind");
    }
}
