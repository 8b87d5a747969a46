//! The slots that one connection's reads, or its writes, are using.
//!
//! A claim ends when its reply leaves, or when no request of its kind is in flight. Until then it may outlast its request,
//! which only makes another one wait longer.
//!
//! # Bounds
//! One entry per part of a request that has no reply yet. A lookup scans them, two bytes each.

use std::collections::VecDeque;

use crate::base::ids::Slot;

#[derive(Debug, Default)]
pub(super) struct Claims {
    in_flight: usize,
    /// One entry, with its sequence number, so that a connection without a pipeline never touches the queues.
    first: Option<(u64, Slot)>,
    slots: VecDeque<u16>,
    /// The sequence number of each entry's request.
    sequences: VecDeque<u64>,
    /// The sequence number after the last request that may use any slot.
    wide_end: u64,
}

impl Claims {
    #[inline]
    pub(super) fn begin(&mut self) {
        self.in_flight += 1;
    }

    #[inline]
    pub(super) fn end(&mut self) {
        self.in_flight -= 1;
    }

    #[inline]
    pub(super) fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Adds the slots of a request that is about to begin; `None` for all.
    #[inline]
    pub(super) fn add(&mut self, sequence: u64, slots: Option<impl Iterator<Item = Slot>>) {
        let Some(slots) = slots else { return self.wide_end = sequence + 1 };
        for slot in slots {
            if self.first.is_none() {
                self.first = Some((sequence, slot));
            } else {
                self.slots.push_back(slot.0);
                self.sequences.push_back(sequence);
            }
        }
    }

    /// Ends the claims of the requests before `oldest`.
    #[inline]
    pub(super) fn release(&mut self, oldest: u64) {
        if self.in_flight == 0 {
            self.slots.clear();
            self.sequences.clear();
            (self.first, self.wide_end) = (None, 0);
            return;
        }
        self.first.take_if(|(sequence, _)| *sequence < oldest);
        if self.wide_end <= oldest {
            self.wide_end = 0;
        }
        while self.sequences.pop_front_if(|sequence| *sequence < oldest).is_some() {
            self.slots.pop_front();
        }
    }

    #[inline]
    pub(super) fn overlap(&self, slots: Option<impl Iterator<Item = Slot>>) -> bool {
        let has = |slot: Slot| self.first.is_some_and(|(_, first)| first == slot) || self.slots.contains(&slot.0);
        self.in_flight > 0 && (self.wide_end > 0 || slots.is_none_or(|mut slots| slots.any(has)))
    }
}
