//! Measures a group's downtime on the monotonic clock of one replica.
//!
//! A replica cannot tell whether an entry is fresh or was written before an outage. But only fresh entries keep advancing
//! [key time](crate::machine::keys::key_clock) at the rate of its own clock, so it trusts a sample only after several have agreed,
//! if its epoch has begun while this process ran, or if the wall clock shows that it is fresh.

use core::time::Duration;

use crate::base::time::{Instant, LogTime, nanos};
use crate::util::lazy_box::Empty;

const SAMPLE_EVERY: Duration = Duration::from_millis(500);
/// How much the delay between appending and applying may vary between two samples that agree.
const JITTER_MAX: Duration = Duration::from_millis(100);
/// Old entries arrive in a few bursts, of which two can agree by chance.
const AGREEMENTS_MIN: u8 = 3;

/// An offset is monotonic time minus key time.
#[derive(Debug, Default, Hash)]
pub(crate) struct Stopwatch {
    applied: LogTime,
    /// When the last sample was taken, and its offset.
    sample: Option<(Instant, i64)>,
    agreement_count: u8,
    trusted_offset_ns: Option<i64>,
}

impl Empty for Stopwatch {
    const EMPTY: &'static Self =
        &Self { applied: LogTime(0), sample: None, agreement_count: 0, trusted_offset_ns: None };
}

impl Stopwatch {
    /// Records the key time of the last entry applied.
    pub(crate) fn record(&mut self, now: Instant, applied: LogTime) {
        let is_new = core::mem::replace(&mut self.applied, applied) != applied;
        if !is_new || self.sample.is_some_and(|(at, _)| now.since(at) < SAMPLE_EVERY) {
            return;
        }
        let offset = offset_ns(now, applied);
        let earlier = self.sample.replace((now, offset)).map(|(_, earlier)| earlier);
        let agreeing = earlier.filter(|earlier| earlier.abs_diff(offset) <= nanos(JITTER_MAX));
        self.agreement_count = agreeing.map_or(0, |_| self.agreement_count.saturating_add(1));
        if self.agreement_count >= AGREEMENTS_MIN {
            self.trusted_offset_ns = agreeing.min(Some(offset));
        }
    }

    /// Trusts without waiting for agreement that the last entry applied was written at `now`. The least delayed sample counts.
    pub(crate) fn trust(&mut self, now: Instant) {
        let offset = offset_ns(now, self.applied);
        self.trusted_offset_ns = Some(self.trusted_offset_ns.map_or(offset, |trusted| trusted.min(offset)));
    }

    /// Returns how long ago the key clock showed `key_time`; `None` if this replica has not seen it run.
    pub(crate) fn downtime_ns(&self, now: Instant, key_time: LogTime) -> Option<u64> {
        Some(u64::try_from(offset_ns(now, key_time).saturating_sub(self.trusted_offset_ns?)).unwrap_or(0))
    }
}

fn offset_ns(now: Instant, key_time: LogTime) -> i64 {
    now.0.wrapping_sub(key_time.0).cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn only_entries_that_arrive_in_real_time_are_trusted() {
        for (samples, downtime) in [
            (&[(11, 1), (12, 2), (13, 3), (14, 4)][..], Some(85)),
            (&[(11, 1), (12, 2), (13, 3), (14, 4), (99, 5)], Some(85)),
            (&[(96, 1), (97, 2), (98, 4), (99, 5)], None),
            (&[(96, 5), (97, 5), (98, 5), (99, 5)], None),
        ] {
            let mut stopwatch = Stopwatch::default();
            samples.iter().for_each(|(now, time)| stopwatch.record(Instant(now * SECOND), LogTime(time * SECOND)));
            let measured = stopwatch.downtime_ns(Instant(100 * SECOND), LogTime(5 * SECOND));
            assert_eq!(measured.map(|ns| ns / SECOND), downtime, "{samples:?}");
        }
    }
}
