//! A FIFO queue that keeps its first element inline.
//!
//! Where writes are spread over many groups, most queues of a group hold one element at most. A buffer on the heap would cost each
//! write a cache miss and a TLB miss per queue.

use std::collections::VecDeque;

#[derive(Debug, Hash)]
pub(crate) struct InlineQueue<T> {
    /// `None` only if the queue is empty.
    front: Option<T>,
    rest: VecDeque<T>,
}

impl<T> Default for InlineQueue<T> {
    fn default() -> Self {
        Self::with_capacity(0)
    }
}

impl<T> InlineQueue<T> {
    pub(crate) fn with_capacity(capacity: usize) -> Self {
        Self { front: None, rest: VecDeque::with_capacity(capacity) }
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        usize::from(self.front.is_some()) + self.rest.len()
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
        self.rest.back().or(self.front())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.front.iter().chain(&self.rest)
    }

    #[inline(always)]
    pub(crate) fn push_back(&mut self, element: T) {
        match self.front {
            None => self.front = Some(element),
            Some(_) => self.rest.push_back(element),
        }
    }

    #[inline(always)]
    pub(crate) fn pop_front(&mut self) -> Option<T> {
        core::mem::replace(&mut self.front, self.rest.pop_front())
    }

    #[inline(always)]
    pub(crate) fn pop_front_if(&mut self, is_popped: impl FnOnce(&T) -> bool) -> Option<T> {
        if self.front().is_some_and(is_popped) { self.pop_front() } else { None }
    }

    pub(crate) fn clear(&mut self) {
        self.front = None;
        self.rest.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
