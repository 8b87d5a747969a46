//! The [cluster time](quorate_engine::wall_clock), as the control thread publishes it to the other threads.
//!
//! Whatever decides an expiry, a timer or an id reads this instead of the host's wall clock. It runs on the monotonic clock, so a
//! step of the wall clock has no effect until a majority confirms it.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_engine::time::Instant;
use quorate_engine::wall_clock::{ClockStatus, ClusterClock};

use crate::io::clock;

const DISPUTED: &str = "no majority of the nodes agrees on the wall time; check NTP on all hosts";

thread_local! {
    /// A CPU's copy of the offset.
    static OFFSET_NS: Cell<Option<i64>> = const { Cell::new(None) };
}

/// The published cluster time of one node.
///
/// The atomics are relaxed. A CPU gets its groups through its mailbox, whose lock orders them after the first offset.
#[derive(Debug, Default)]
pub(crate) struct ClusterTime {
    /// The cluster time minus the monotonic time. Its lowest bit is set, so that 0 can mean that the host's wall clock
    /// applies.
    offset_ns: AtomicI64,
    is_settled: AtomicBool,
    status: Mutex<ClockStatus>,
}

impl ClusterTime {
    pub(crate) fn publish(&self, clock: &ClusterClock) {
        self.offset_ns.store(clock.offset_ns().map_or(0, |offset_ns| offset_ns | 1), Ordering::Relaxed);
        *self.status.lock() = clock.status();
    }

    /// Lets the node take part in groups from now on.
    pub(crate) fn settle(&self) {
        self.is_settled.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.is_settled.load(Ordering::Relaxed)
    }

    /// Updates the calling thread's copy, which [`now_ns`] reads. Returns the monotonic time and the cluster time.
    pub(crate) fn refresh(&self) -> (Instant, u64) {
        let offset_ns = Some(self.offset_ns.load(Ordering::Relaxed)).filter(|offset_ns| *offset_ns != 0);
        OFFSET_NS.set(offset_ns);
        offset_ns.map_or_else(clock::now_and_wall_clock_ns, |offset_ns| {
            let now = clock::now();
            (now, now.0.saturating_add_signed(offset_ns))
        })
    }

    pub(crate) fn status(&self) -> ClockStatus {
        *self.status.lock()
    }
}

/// Returns the cluster time in nanoseconds since the Unix epoch, on a thread that [refreshes](ClusterTime::refresh) it.
#[inline]
pub(crate) fn now_ns() -> u64 {
    OFFSET_NS.get().map_or_else(clock::wall_clock_ns, |offset_ns| clock::now().0.saturating_add_signed(offset_ns))
}

/// Returns what is wrong with the wall clocks, for the log and the node's status.
pub(crate) fn describe(status: ClockStatus) -> Option<String> {
    let error = Duration::from_nanos(status.error_ns.unsigned_abs()).as_secs_f64();
    let side = if status.error_ns > 0 { "ahead of" } else { "behind" };
    let wrong = format!("its wall clock is {error:.1} s {side} the cluster time, which it uses instead");
    match (status.is_wrong(), status.is_disputed) {
        (true, true) => Some(format!("{wrong}; {DISPUTED}")),
        (true, false) => Some(format!("wrong clock: {wrong}; check NTP on this host")),
        (false, true) => Some(DISPUTED.to_owned()),
        (false, false) => None,
    }
}
