//! One [`Heap`] of deadlines for each *block* of neighbouring slots, and a tournament tree over their first entries.
//!
//! A split or merge moves whole heaps. Keys with the same deadline expire in the order of their slots, so their heap and their
//! tables stay in the cache meanwhile. A heap for each slot would cost every new deadline several cache misses.
//!
//! # Invariants
//! - F1. The number of heaps is 0, or a power of two that divides `first`.
//! - F2. The second half of `fronts` has the front of each heap. Any other node is the lesser of its children, and the root is node 1.
//! - F3. `earliest`, `len` and `sum_ns` are those of all heaps together.

use core::cmp::Reverse;
use std::collections::BinaryHeap;

use super::index::{Front, Heap};
use crate::base::ids::Slot;
use crate::base::slots::SlotRange;
use crate::base::time::LogTime;

const BLOCK_SLOTS: u16 = 16;
/// Stands for an empty heap. No key has this slot.
const NO_FRONT: Front = (LogTime(u64::MAX), Slot(u16::MAX));

#[derive(Debug, Default)]
pub(super) struct Forest {
    /// Every request needs it, and the root is a cache miss away.
    earliest: Option<LogTime>,
    len: usize,
    sum_ns: u128,
    /// The block of the first heap.
    first: usize,
    heaps: Vec<Heap>,
    fronts: Vec<Front>,
}

/// Where [`Forest::due`] goes on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    /// A node of the tree, none of whose heaps has been visited.
    Tree(usize),
    /// A node of a heap.
    Heap(usize),
}

impl Forest {
    /// Changes the heap of a slot.
    #[inline]
    pub(super) fn edit<R>(&mut self, slot: Slot, edit: impl FnOnce(&mut Heap) -> R) -> R {
        if self.heap(slot).is_none() {
            self.cover(slot);
        }
        let position = self.position(slot);
        let heap = &mut self.heaps[position];
        let (len, sum_ns, front) = (heap.len(), heap.sum_ns(), heap.front());
        let result = edit(heap);
        self.len = self.len - len + heap.len();
        self.sum_ns = self.sum_ns.saturating_sub(sum_ns) + heap.sum_ns();
        if heap.front() != front {
            self.replay(position);
        }
        result
    }

    /// Removes the heaps of all blocks that overlap `slots`, unless they are empty.
    pub(super) fn take_heaps(&mut self, slots: SlotRange) -> impl Iterator<Item = Heap> {
        (block_around(slots.first).first.0..=slots.last.0).step_by(BLOCK_SLOTS.into()).map(Slot).filter_map(|slot| {
            self.heap(slot)?.front()?;
            Some(self.edit(slot, core::mem::take))
        })
    }

    /// Frees one entry of an index that is garbage. Returns whether there was one.
    pub(super) fn discard_one(&mut self) -> bool {
        self.len > 0 && self.edit(self.fronts[1].1, Heap::discard_one)
    }

    #[inline]
    pub(super) fn heap(&self, slot: Slot) -> Option<&Heap> {
        self.heaps.get(self.position(slot))
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn sum_ns(&self) -> u128 {
        self.sum_ns
    }

    #[inline]
    pub(super) fn earliest(&self) -> Option<LogTime> {
        self.earliest
    }

    /// Iterates in order over the deadlines at or before `time`, with slot, key and name. Cost: O(k log k) for k of them, and a path
    /// of the tree for each of their heaps.
    pub(super) fn due(&self, time: LogTime) -> impl Iterator<Item = (LogTime, Slot, &[u8], i64)> {
        let subtree = move |at: usize| {
            let front = self.fronts.get(at).filter(|front| **front != NO_FRONT && front.0 <= time)?;
            Some(Reverse((*front, &b""[..], Place::Tree(at))))
        };
        let mut frontier: BinaryHeap<_> = subtree(1).into_iter().collect();
        core::iter::from_fn(move || {
            let Reverse(((deadline, slot), _, place)) = frontier.pop()?;
            let position = self.position(slot);
            let at = match place {
                Place::Heap(at) => at,
                Place::Tree(top) => {
                    let path = core::iter::successors(Some(self.heaps.len() + position), |at| Some(at / 2));
                    frontier.extend(path.take_while(|at| *at > top).filter_map(|at| subtree(at ^ 1)));
                    0
                }
            };
            let heap = &self.heaps[position];
            let children = heap.due_children(at, time);
            frontier.extend(children.map(|(at, front)| Reverse((front, heap.named_key(at).0, Place::Heap(at)))));
            let (key, name) = heap.named_key(at);
            Some((deadline, slot, key, name))
        })
    }

    /// Counts the deadlines at or before `time`. Cost: O(their number).
    pub(super) fn count_due(&self, time: LogTime) -> usize {
        self.count_due_from(1, time)
    }

    fn count_due_from(&self, at: usize, time: LogTime) -> usize {
        if self.fronts.get(at).is_none_or(|front| front.0 > time) {
            return 0;
        }
        match at.checked_sub(self.heaps.len()) {
            Some(position) => self.heaps[position].count_due(time),
            None => self.count_due_from(2 * at, time) + self.count_due_from(2 * at + 1, time),
        }
    }

    #[inline]
    fn position(&self, slot: Slot) -> usize {
        usize::from(slot.0 / BLOCK_SLOTS).wrapping_sub(self.first)
    }

    /// Restores F2 after the front of a heap has changed.
    fn replay(&mut self, position: usize) {
        let (mut at, mut front) = (self.heaps.len() + position, self.heaps[position].front().unwrap_or(NO_FRONT));
        while core::mem::replace(&mut self.fronts[at], front) != front {
            if at == 1 {
                self.earliest = (front != NO_FRONT).then_some(front.0);
                return;
            }
            (at, front) = (at / 2, front.min(self.fronts[at ^ 1]));
        }
    }

    /// Adds empty heaps until one is that of `slot`.
    #[inline(never)]
    fn cover(&mut self, slot: Slot) {
        let block = usize::from(slot.0 / BLOCK_SLOTS);
        if self.len == 0 {
            // A draft is reused for other slots.
            self.heaps.truncate(1);
            self.first = block;
        }
        let mut count = self.heaps.len().max(1);
        while self.first / count != block / count {
            count *= 2;
        }
        let (known, added_before) = (self.heaps.len(), self.first % count);
        self.heaps.reserve_exact(count - known);
        self.heaps.resize_with(count, Heap::default);
        self.heaps[..added_before + known].rotate_right(added_before);
        self.first -= added_before;
        self.fronts.clear();
        self.fronts.resize(count, NO_FRONT);
        self.fronts.extend(self.heaps.iter().map(|heap| heap.front().unwrap_or(NO_FRONT)));
        (1..count).rev().for_each(|at| self.fronts[at] = self.fronts[2 * at].min(self.fronts[2 * at + 1]));
    }
}

/// Returns the slots that share a heap with `slot`.
pub(super) fn block_around(slot: Slot) -> SlotRange {
    let first = slot.0 - slot.0 % BLOCK_SLOTS;
    SlotRange { first: Slot(first), last: Slot(first + (BLOCK_SLOTS - 1)) }
}
