//! The system clocks of an embedded cluster.

use nix::time::{ClockId, clock_gettime};

use crate::base::time::Instant;

/// Returns nanoseconds since the Unix epoch. Used only for commands that refer to wall-clock time.
#[cold]
pub(super) fn wall_ns() -> i64 {
    let time = clock_gettime(ClockId::CLOCK_REALTIME).expect("every system has this clock");
    time.tv_sec().saturating_mul(1_000_000_000).saturating_add(time.tv_nsec())
}

/// Returns the time of `CLOCK_BOOTTIME`: monotonic, and goes on while the machine sleeps, as leases must.
///
/// Cost: no system call on the platforms we support; some 26 ns where it was measured.
pub(super) fn now() -> Instant {
    let time = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("every Linux since 2.6.39 has this clock");
    let seconds = u64::try_from(time.tv_sec()).expect("time since boot is not negative");
    let nanos = u64::try_from(time.tv_nsec()).expect("parts of a second are not negative");
    Instant(seconds * 1_000_000_000 + nanos)
}
