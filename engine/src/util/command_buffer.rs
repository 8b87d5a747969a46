//! One buffer for the commands of a first-in, first-out queue, so that queueing a command does not allocate.

use core::ops::Range;

/// Positions count from the first byte that it ever held. It keeps `KEPT_BYTES` of capacity after a burst.
#[derive(Debug, Default, Hash)]
pub(crate) struct CommandBuffer<const KEPT_BYTES: usize> {
    bytes: Vec<u8>,
    /// How many bytes have been removed from the front.
    removed: usize,
}

impl<const KEPT_BYTES: usize> CommandBuffer<KEPT_BYTES> {
    pub(crate) const fn new() -> Self {
        Self { bytes: Vec::new(), removed: 0 }
    }

    /// Appends a command at [`Self::end`], and may drop the bytes before `needed_from`.
    #[inline]
    pub(crate) fn push(&mut self, needed_from: usize, command: &[u8]) {
        let unused = needed_from - self.removed;
        if unused > self.bytes.len() / 2 {
            self.bytes.drain(..unused);
            self.bytes.shrink_to(KEPT_BYTES);
            self.removed = needed_from;
        }
        self.bytes.extend_from_slice(command);
    }

    #[inline]
    pub(crate) fn end(&self) -> usize {
        self.removed + self.bytes.len()
    }

    #[inline]
    pub(crate) fn get(&self, position: Range<usize>) -> &[u8] {
        &self.bytes[position.start - self.removed..position.end - self.removed]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_that_is_never_empty_keeps_its_positions_in_bounded_memory() {
        let mut buffer = CommandBuffer::<16>::new();
        buffer.push(0, &[0; 2]);
        for number in 1..=u8::MAX {
            let previous = buffer.end() - 2;
            buffer.push(previous, &[number; 2]);
            assert_eq!(buffer.get(previous..buffer.end()), [number - 1, number - 1, number, number]);
            assert!(buffer.bytes.capacity() <= 16, "a short queue must not grow and shrink again: {buffer:?}");
        }
    }
}
