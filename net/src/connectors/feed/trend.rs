//! Tells whether a recording lists its newest row first.

/// Counts the steps between the times of successive rows.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Trend {
    last_ns: Option<i64>,
    fall_count: u64,
    rise_count: u64,
}

impl Trend {
    pub(super) fn record(&mut self, time_ns: i64) {
        let last_ns = self.last_ns.replace(time_ns).unwrap_or(time_ns);
        self.fall_count += u64::from(time_ns < last_ns);
        self.rise_count += u64::from(time_ns > last_ns);
    }

    pub(super) fn step_count(self) -> u64 {
        self.fall_count + self.rise_count
    }

    /// Whether over three in four steps fall. Late rows do not make that many, nor does a random order.
    pub(super) fn is_falling(self) -> bool {
        self.fall_count > 3 * self.rise_count
    }
}
