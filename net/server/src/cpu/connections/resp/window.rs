//! Flow control by bytes: a pipeline of large writes waits for its replies, instead of filling the log and being refused.
//!
//! The requests of a connection form steps of about equal size. A step begins only when the one before the last is answered. So no
//! request needs to remember its size.

use quorate_engine::config::UNCOMMITTED_SHARE;

/// Bounds the bytes of a connection's requests in flight.
#[derive(Debug, Default)]
pub(super) struct Window {
    step_bytes: usize,
    /// The size of the current step.
    bytes: usize,
    /// The sequence numbers after the last two steps, the earlier one first.
    ends: [u64; 2],
}

impl Window {
    /// A step is a quarter of what one group may have uncommitted in a log of `log_bytes`, and the request that passes that.
    pub(super) fn new(log_bytes: usize) -> Self {
        Self { step_bytes: log_bytes / UNCOMMITTED_SHARE / 4, bytes: 0, ends: [0; 2] }
    }

    /// Counts a request that has been handled. `next` is the sequence number after it.
    #[inline]
    pub(super) fn add(&mut self, len_bytes: usize, next: u64) {
        self.bytes += len_bytes;
        if self.bytes >= self.step_bytes {
            let fills_both = self.bytes >= 2 * self.step_bytes;
            (self.bytes, self.ends) = (0, [if fills_both { next } else { self.ends[1] }, next]);
        }
    }

    /// Whether the next request has to wait, if all before the sequence number `oldest` are answered.
    #[inline]
    pub(super) fn is_full(&self, oldest: u64) -> bool {
        oldest < self.ends[0]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipeline_keeps_one_to_two_steps_in_flight() {
        let log_bytes = 64 << 20;
        for len_bytes in [100, 10_000, 1 << 20, 3 << 20] {
            let (mut window, mut next) = (Window::new(log_bytes), 0);
            let step_len = window.step_bytes.div_ceil(len_bytes) as u64;
            for oldest in 0..5 * step_len {
                while !window.is_full(oldest) {
                    next += 1;
                    window.add(len_bytes, next);
                }
                assert!((step_len + 1..=2 * step_len).contains(&(next - oldest)), "{len_bytes}: {oldest} to {next}");
            }
        }
    }

    #[test]
    fn a_request_that_fills_the_window_is_the_last_in_flight() {
        let mut window = Window::new(16 << 20);
        window.add(1 << 20, 1);
        assert_eq!([0, 1].map(|oldest| window.is_full(oldest)), [true, false]);
    }
}
