//! Spare buffers for queued commands, their results and their entries.

const SPARE_MAX: usize = 128;
const SPARE_BYTES_MAX: usize = 4 << 10;

#[derive(Debug, Default)]
pub(in crate::group) struct Buffers(Vec<Vec<u8>>);

impl Buffers {
    /// Returns an empty buffer: the last one used, which is the most likely to be cached.
    pub(in crate::group) fn take(&mut self) -> Vec<u8> {
        self.0.pop().unwrap_or_default()
    }

    pub(in crate::group) fn recycle(&mut self, buffers: impl IntoIterator<Item = Vec<u8>>) {
        for mut buffer in buffers {
            if self.0.len() < SPARE_MAX && (1..=SPARE_BYTES_MAX).contains(&buffer.capacity()) {
                buffer.clear();
                self.0.push(buffer);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bounded_number_of_small_buffers_come_back_empty() {
        let mut buffers = Buffers::default();
        buffers.recycle([vec![1; SPARE_BYTES_MAX + 1]]);
        assert_eq!(buffers.take().capacity(), 0);
        buffers.recycle(vec![vec![1; 8]; SPARE_MAX + 1]);
        assert_eq!(buffers.0.len(), SPARE_MAX);
        let buffer = buffers.take();
        assert_eq!((buffer.len(), buffer.capacity()), (0, 8));
    }
}
