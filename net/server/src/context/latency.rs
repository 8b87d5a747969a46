//! A histogram of latencies that one thread writes and any thread reads.
//!
//! There are four buckets per power of two of microseconds, so a percentile is at most a quarter too high. Latencies of more than
//! 33 s share the last bucket.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const BUCKET_COUNT: usize = 97;

#[derive(Debug)]
pub(crate) struct Histogram {
    counts: [AtomicU64; BUCKET_COUNT],
    sum_us: AtomicU64,
}

impl Default for Histogram {
    fn default() -> Self {
        Self { counts: [const { AtomicU64::new(0) }; BUCKET_COUNT], sum_us: AtomicU64::new(0) }
    }
}

impl Histogram {
    /// Only the owning thread may call this. Relaxed: each count stands for itself.
    pub(crate) fn record(&self, latency_us: u64, count: u64) {
        let add = |counter: &AtomicU64, more| counter.store(counter.load(Ordering::Relaxed) + more, Ordering::Relaxed);
        add(&self.counts[bucket_of(latency_us)], count);
        add(&self.sum_us, latency_us * count);
    }

    /// Returns each bucket's inclusive upper bound in microseconds, and its count.
    pub(crate) fn buckets(&self) -> impl Iterator<Item = (u64, u64)> {
        self.counts.iter().enumerate().map(|(index, count)| (bound_of(index), count.load(Ordering::Relaxed)))
    }

    pub(crate) fn sum_us(&self) -> u64 {
        self.sum_us.load(Ordering::Relaxed)
    }
}

/// A histogram in 1,024ths of a millisecond instead of microseconds, so that its buckets end at 500 µs, 1 ms, 2 ms and so on.
#[derive(Debug, Default)]
pub(crate) struct TurnTimes(Histogram);

impl TurnTimes {
    pub(crate) const UNITS_PER_SECOND: f64 = 1_024_000.0;

    /// Only the owning thread may call this.
    pub(crate) fn record(&self, time: Duration) {
        self.0.record(quorate_engine::time::nanos(time).saturating_mul(1_024).div_ceil(1_000_000), 1);
    }

    pub(crate) fn in_units(&self) -> &Histogram {
        &self.0
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the shifted value is below 8")]
fn bucket_of(latency_us: u64) -> usize {
    let below = latency_us.saturating_sub(1);
    let shift = (below | 4).ilog2() - 2;
    (4 * shift as usize + (below >> shift) as usize).min(BUCKET_COUNT - 1)
}

fn bound_of(index: usize) -> u64 {
    let shift = (index / 4).saturating_sub(1);
    ((index - 4 * shift) as u64 + 1) << shift
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_latency_is_counted_under_the_lowest_bound_that_holds_it() {
        for latency_us in (1..5_000).chain((12..=25).flat_map(|power| [(1 << power) - 1, 1 << power])) {
            let index = bucket_of(latency_us);
            assert!(latency_us <= bound_of(index) && bound_of(index) <= latency_us + latency_us / 4, "{latency_us}");
            assert!(index == 0 || bound_of(index - 1) < latency_us, "{latency_us}");
        }
        assert_eq!((bucket_of(0), bucket_of(u64::MAX)), (0, BUCKET_COUNT - 1));
    }
}
