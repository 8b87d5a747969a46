//! Counts the log lines that the process has dropped. All its nodes share one `tracing` subscriber, and so one count.

use std::sync::atomic::{AtomicU64, Ordering};

/// Relaxed: a statistic.
static COUNT: AtomicU64 = AtomicU64::new(0);

/// Counts a log line that was not written, for `INFO` and the metrics.
pub fn record_dropped_log_line() {
    COUNT.fetch_add(1, Ordering::Relaxed);
}

pub(crate) fn count() -> u64 {
    COUNT.load(Ordering::Relaxed)
}
