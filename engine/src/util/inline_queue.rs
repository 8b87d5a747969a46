//! A FIFO queue that keeps its first element inline.
//!
//! Where writes are spread over many groups, most queues of a group hold one element at most. A buffer on the heap would cost each
//! write a cache miss and a TLB miss per queue.
//!
//! The other elements are in a ring that starts over whenever it is empty, so a short queue keeps using the same cache lines.
//! A `VecDeque` would cycle through its whole capacity, and its `push_back` is not inlined.

use core::hash::{Hash, Hasher};

use crate::util::sync::hardware::prefetch;

const RING_LEN_MIN: usize = 4;

#[derive(Debug)]
pub(crate) struct InlineQueue<T> {
    /// `None` only if the queue is empty.
    front: Option<T>,
    /// Its length is 0 or a power of two. It holds `rest_len` elements from `start` on.
    ring: Vec<T>,
    start: usize,
    rest_len: usize,
}

impl<T: Copy> Default for InlineQueue<T> {
    fn default() -> Self {
        Self::with_capacity(0)
    }
}

impl<T: Copy + Hash> Hash for InlineQueue<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.len().hash(state);
        self.iter().for_each(|element| element.hash(state));
    }
}

impl<T: Copy> InlineQueue<T> {
    pub(crate) fn with_capacity(capacity: usize) -> Self {
        Self { front: None, ring: Vec::with_capacity(capacity), start: 0, rest_len: 0 }
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        usize::from(self.front.is_some()) + self.rest_len
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.front.is_none()
    }

    #[inline]
    pub(crate) fn front(&self) -> Option<&T> {
        self.front.as_ref()
    }

    #[inline]
    pub(crate) fn back(&self) -> Option<&T> {
        self.rest_len.checked_sub(1).map(|last| &self.ring[self.position(last)]).or(self.front())
    }

    pub(crate) fn get_mut(&mut self, index: usize) -> Option<&mut T> {
        let Some(offset) = index.checked_sub(1) else { return self.front.as_mut() };
        let position = (offset < self.rest_len).then(|| self.position(offset))?;
        self.ring.get_mut(position)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.front.iter().chain((0..self.rest_len).map(move |offset| &self.ring[self.position(offset)]))
    }

    /// Starts loading the next few elements after the first.
    #[inline]
    pub(crate) fn prefetch(&self) {
        if let Some(last) = self.rest_len.checked_sub(1) {
            for offset in [0, last.min(3), last.min(6)] {
                prefetch(self.ring.as_ptr().wrapping_add(self.position(offset)));
            }
        }
    }

    #[inline(always)]
    pub(crate) fn push_back(&mut self, element: T) {
        if self.front.is_none() {
            self.front = Some(element);
            return;
        }
        if self.rest_len == self.ring.len() {
            self.grow();
        }
        let position = self.position(self.rest_len);
        self.ring[position] = element;
        self.rest_len += 1;
    }

    #[inline(always)]
    pub(crate) fn pop_front(&mut self) -> Option<T> {
        let popped = self.front.take();
        if self.rest_len > 0 {
            self.front = Some(self.ring[self.start]);
            self.rest_len -= 1;
            self.start = if self.rest_len == 0 { 0 } else { self.position(1) };
        }
        popped
    }

    #[inline(always)]
    pub(crate) fn pop_front_if(&mut self, is_popped: impl FnOnce(&T) -> bool) -> Option<T> {
        if self.front().is_some_and(is_popped) { self.pop_front() } else { None }
    }

    pub(crate) fn clear(&mut self) {
        (self.front, self.start, self.rest_len) = (None, 0, 0);
    }

    #[inline(always)]
    fn position(&self, offset: usize) -> usize {
        (self.start + offset) & (self.ring.len() - 1)
    }

    /// Doubles a full ring. With two copies side by side, the elements that had wrapped around follow the others.
    #[cold]
    fn grow(&mut self) {
        if self.ring.is_empty() {
            self.ring.resize(RING_LEN_MIN, self.front.expect("the ring holds what follows the front"));
        } else {
            self.ring.extend_from_within(..);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn a_wrapped_ring_grows_in_order_and_an_empty_one_starts_over() {
        let mut queue = InlineQueue::default();
        for step in 0..50 {
            queue.push_back(2 * step);
            queue.push_back(2 * step + 1);
            assert_eq!(queue.pop_front(), Some(step));
        }
        assert!(core::iter::from_fn(|| queue.pop_front()).eq(50..100));
        assert_eq!(queue.start, 0);
    }

    #[test]
    fn it_behaves_like_a_deque() {
        let (mut queue, mut expected) = (InlineQueue::default(), VecDeque::new());
        for step in 0..2_000_u32 {
            match step.wrapping_mul(0x9e37_79b9) >> 27 {
                0 => {
                    queue.clear();
                    expected.clear();
                }
                1..=16 => {
                    queue.push_back(step);
                    expected.push_back(step);
                }
                17..=24 => assert_eq!(queue.pop_front(), expected.pop_front()),
                _ => assert_eq!(queue.pop_front_if(|it| it % 2 == 0), expected.pop_front_if(|it| *it % 2 == 0)),
            }
            assert!(queue.iter().eq(&expected), "step {step}");
            assert_eq!((queue.len(), queue.is_empty()), (expected.len(), expected.is_empty()));
            assert_eq!((queue.front(), queue.back()), (expected.front(), expected.back()));
        }
    }
}
