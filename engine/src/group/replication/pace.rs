//! Limits the rate of snapshot transfers, over all groups that one CPU leads.
//!
//! Building and installing chunks takes CPU time on both sides, so unthrottled transfers would delay clients.
//!
//! Each transfer reserves a send time for its next chunk. Reservations are spaced by chunk size divided by rate. Unused
//! time accumulates up to [`BURST`].
//!
//! # Time and units
//! The leader's monotonic clock.
//!
//! # Source
//! The generic cell rate algorithm: ITU-T I.371, "Traffic control and congestion control in B-ISDN", annex A.

use core::time::Duration;

use crate::base::time::{Instant, nanos};
use crate::config::Settings;

/// How far the schedule may lag behind the clock.
const BURST: Duration = Duration::from_millis(4);

/// The rate limiter for snapshot chunks.
#[derive(Debug, Default, Hash)]
pub(crate) struct Pace {
    /// The earliest unreserved send time.
    next: Instant,
}

impl Pace {
    /// Reserves a send time for `bytes`. They count against the rate even if they are never sent.
    pub(crate) fn reserve(&mut self, settings: &Settings, bytes: usize, now: Instant) -> Instant {
        let at = self.next.max(Instant(now.0.saturating_sub(nanos(BURST))));
        let share_ns = (bytes as u64).saturating_mul(1_000_000_000) / settings.copy_rate as u64;
        self.next = at.saturating_add(Duration::from_nanos(share_ns));
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn places_are_a_share_apart_and_little_of_what_was_not_used_is_made_up_for() {
        let settings = Config { copy_rate: 1_000_000, ..Config::default() }.build().unwrap();
        let mut pace = Pace::default();
        let start = Instant(1_000_000_000);
        let places: Vec<Instant> = (0..7).map(|_| pace.reserve(&settings, 1_000, start)).collect();
        let expected: Vec<Instant> =
            (0..7).map(|number| Instant(start.0 + number * 1_000_000 - nanos(BURST))).collect();
        assert_eq!(places, expected);
        // One that is longer has the next wait.
        let before = pace.reserve(&settings, 5_000, start);
        assert_eq!(pace.reserve(&settings, 1_000, start), before.saturating_add(Duration::from_millis(5)));
    }
}
