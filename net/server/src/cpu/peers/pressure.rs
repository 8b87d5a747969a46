//! Decides whether publishers wait for a queue to another CPU or node.

use std::time::Duration;

use quorate_engine::time::Instant;

/// A receiver that takes nothing for this long has stopped, and publishers go on without it.
const STALL_MAX: Duration = Duration::from_secs(1);

/// The backpressure of one queue.
#[derive(Debug, Default)]
pub(crate) struct Pressure {
    /// When the queue last shrank or became congested; `None` while it is not congested.
    progress_at: Option<Instant>,
    queued_bytes: usize,
}

impl Pressure {
    /// Whether publishers wait. `congestion` has the queued bytes, if they are too many.
    pub(crate) fn holds(&mut self, now: Instant, congestion: Option<usize>) -> bool {
        let bytes = congestion.unwrap_or(0);
        if bytes < core::mem::replace(&mut self.queued_bytes, bytes) {
            self.progress_at = None;
        }
        congestion.is_some() && now.since(*self.progress_at.get_or_insert(now)) < STALL_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publishers_wait_for_a_slow_receiver_but_not_for_a_stopped_one() {
        let (mut pressure, mut now) = (Pressure::default(), Instant(0));
        let mut holds = |congestion| {
            now = now.saturating_add(STALL_MAX);
            pressure.holds(now, congestion)
        };
        assert_eq!([None, Some(9), Some(8), Some(7)].map(&mut holds), [false, true, true, true]);
        assert_eq!([Some(7), Some(20), Some(19)].map(&mut holds), [false, false, true]);
        assert_eq!([None, Some(30)].map(&mut holds), [false, true]);
    }
}
