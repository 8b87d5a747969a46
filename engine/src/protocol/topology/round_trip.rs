//! Estimates the round trip of one link as a windowed minimum, which queues and stalls do not raise.

use core::time::Duration;
use std::collections::VecDeque;

/// A longer sample is a stall. It also keeps the timeouts that are derived from a round trip from overflowing.
pub(super) const ROUND_TRIP_MAX: Duration = Duration::from_secs(5);
/// The window counts intervals that had a sample, so the burst of late answers after a pause takes only one place.
const WINDOW_LEN: usize = 20;
/// With fewer intervals the handshake still counts, because a process that starts answers slowly.
const TRUSTED_LEN: usize = 8;
/// It also counts while the samples exceed it by less than this: a busy machine delays every answer, but not the transport's.
const SCHEDULING_MAX: Duration = Duration::from_millis(10);
/// The estimate follows a change of more than a fifth, and of more than these.
const RISE_MIN: Duration = Duration::from_millis(2);
const FALL_MIN: Duration = Duration::from_micros(500);

#[derive(Debug, Default)]
pub(super) struct RoundTrip {
    /// A proxy between the nodes makes this too short.
    handshake: Option<Duration>,
    /// The shortest sample of the current interval.
    shortest: Option<Duration>,
    window: VecDeque<Duration>,
    estimate: Option<Duration>,
}

impl RoundTrip {
    pub(super) fn record_handshake(&mut self, sample: Duration) {
        self.handshake = Some(sample.min(ROUND_TRIP_MAX));
    }

    pub(super) fn record(&mut self, sample: Duration) {
        if sample <= self.shortest.unwrap_or(ROUND_TRIP_MAX) {
            self.shortest = Some(sample);
        }
    }

    pub(super) fn end_interval(&mut self) {
        self.window.extend(self.shortest.take());
        if self.window.len() > WINDOW_LEN {
            self.window.pop_front();
        }
        let sampled = self.window.iter().copied().min();
        let counts =
            |handshake: &Duration| self.window.len() < TRUSTED_LEN || sampled < Some(*handshake + SCHEDULING_MAX);
        let Some(new) = sampled.into_iter().chain(self.handshake.filter(counts)).min() else { return };
        let differs = |old: Duration| new.abs_diff(old) > (old / 5).max(if new > old { RISE_MIN } else { FALL_MIN });
        if self.estimate.is_none_or(differs) {
            self.estimate = Some(new);
        }
    }

    pub(super) fn estimate(&self) -> Option<Duration> {
        self.estimate
    }
}
