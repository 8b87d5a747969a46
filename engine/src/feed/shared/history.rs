//! The latest events and cursors of a shared read, for the readers that return after it has moved on.
//!
//! # Bounds
//! After trimming, [`BYTES_PER_READER`] for each reader that the read has had at once, at most [`BYTES_MAX`], and at least one cursor.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::feed::cursor::Cursor;
use crate::feed::page::Event;
use crate::feed::read::Batch;

const BYTES_PER_READER: usize = 8 << 10;
const BYTES_MAX: usize = 256 << 10;
/// Roughly what the allocations of an event take beyond its bytes. Cursors are charged it too, which keeps their list short.
const OVERHEAD_BYTES: usize = 512;

/// A [`Batch`] whose cursor is encoded, and whose parts are shared.
#[derive(Debug)]
pub struct Delivery {
    /// Where the next read begins.
    pub next: Arc<str>,
    /// In order for each key.
    pub events: Vec<Arc<Event>>,
    /// Whether the reader may not have caught up.
    pub has_more: bool,
}

#[derive(Debug, Default)]
pub(super) struct History {
    events: VecDeque<Arc<Event>>,
    /// The number of the first of them.
    first: u64,
    /// In order, each with the number of the event after it. Of those with one number, the first has ended a batch of this read.
    cursors: VecDeque<(u64, Arc<str>)>,
    bytes: usize,
    bytes_max: usize,
}

impl Delivery {
    /// Returns a copy with the cursor decoded; `None` if that names too many groups.
    #[must_use]
    pub fn to_batch(&self) -> Option<Batch> {
        let events = self.events.iter().map(|event| Event::clone(event)).collect();
        Some(Batch { next: Cursor::parse(self.next.as_bytes())?, events, has_more: self.has_more })
    }
}

impl History {
    /// Adds a batch and the cursor after it.
    pub(super) fn push(&mut self, events: Vec<Event>, cursor: &Arc<str>) {
        if events.is_empty() && self.find(cursor.as_bytes()) == Some(self.end()) {
            return;
        }
        self.bytes += events.iter().map(|event| event.len_bytes() + OVERHEAD_BYTES).sum::<usize>();
        self.bytes += cursor.len() + OVERHEAD_BYTES;
        self.events.extend(events.into_iter().map(Arc::new));
        self.cursors.push_back((self.end(), Arc::clone(cursor)));
    }

    /// Lets the readers at the end of another history continue at the end of this one.
    pub(super) fn absorb(&mut self, other: &Self) {
        self.bytes_max = BYTES_MAX.min(self.bytes_max + other.bytes_max);
        for (_, cursor) in other.cursors.iter().filter(|(next, _)| *next == other.end()) {
            self.push(Vec::new(), cursor);
        }
    }

    pub(super) fn reserve_for(&mut self, readers: usize) {
        self.bytes_max = readers.saturating_mul(BYTES_PER_READER).clamp(self.bytes_max, BYTES_MAX);
    }

    /// Drops the oldest cursors and their events. Numbers from [`History::find`] become invalid.
    pub(super) fn trim(&mut self) {
        while let Some((next, cursor)) = self.cursors.front() {
            if self.first < *next {
                self.bytes -= self.events.pop_front().map_or(0, |event| event.len_bytes() + OVERHEAD_BYTES);
                self.first += 1;
            } else if self.bytes > self.bytes_max && self.cursors.len() > 1 {
                self.bytes -= cursor.len() + OVERHEAD_BYTES;
                self.cursors.pop_front();
            } else {
                break;
            }
        }
    }

    /// Returns the number of the event after a cursor.
    pub(super) fn find(&self, cursor: &[u8]) -> Option<u64> {
        // Cursors begin alike, but end in a checksum.
        let is_same = |known: &[u8]| known.last_chunk::<8>() == cursor.last_chunk() && known == cursor;
        self.cursors.iter().rfind(|(_, known)| is_same(known.as_bytes())).map(|(next, _)| *next)
    }

    /// Returns the number of the next event.
    pub(super) fn end(&self) -> u64 {
        self.first + self.events.len() as u64
    }

    /// Returns the batch that begins with event `start`, and as many later ones as `count` allows.
    pub(super) fn deliver(&self, start: u64, count: usize) -> Delivery {
        let later = self.cursors.range(self.cursors.partition_point(|(next, _)| *next <= start)..);
        let last =
            later.reduce(|last, next| if next.0 > last.0 && next.0 - start <= count as u64 { next } else { last });
        let (end, cursor) = last.expect("a cursor follows every event");
        let offset = |number: u64| usize::try_from(number - self.first).expect("the events are in memory");
        let events = self.events.range(offset(start)..offset(*end)).cloned().collect();
        Delivery { next: Arc::clone(cursor), events, has_more: *end < self.end() }
    }
}
