//! Reads the operating system's clocks.
//!
//! Decision logic takes the time as an argument instead, so that tests can control it.
//!
//! # Time and units
//! [`now`] is `CLOCK_BOOTTIME` in nanoseconds. It never jumps and keeps running during suspend, so a lease cannot
//! outlive a suspension. Systems without it use `CLOCK_MONOTONIC`, which stops during suspend. [`wall_clock_ns`] counts
//! nanoseconds since the Unix epoch. It may jump either way, so a node compares it with those of the other nodes before
//! it decides an expiry by it.
//!
//! # Threads
//! Both can be called from any thread, and cost one vDSO call of about 26 ns.

use std::cell::Cell;

use nix::time::{ClockId, clock_gettime};
use quorate_engine::time::Instant;

#[cfg(any(target_os = "linux", target_os = "android"))]
const MONOTONIC: ClockId = ClockId::CLOCK_BOOTTIME;
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const MONOTONIC: ClockId = ClockId::CLOCK_MONOTONIC;

const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// How far a simulated wall clock is ahead of the monotonic one.
const SIMULATED_EPOCH_NS: u64 = 1_800_000_000 * NANOS_PER_SECOND;

thread_local! {
    static SIMULATED: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Reads the monotonic clock. Call it after the bytes it is to be compared with were received, never before.
#[must_use]
pub fn now() -> Instant {
    Instant(read_ns(MONOTONIC))
}

/// Reads the wall clock, in nanoseconds since the Unix epoch; 0 for a clock set before it.
#[must_use]
pub fn wall_clock_ns() -> u64 {
    read_ns(ClockId::CLOCK_REALTIME)
}

/// Reads both clocks at the same moment. Retries a few times if the thread was preempted in between.
pub fn now_and_wall_clock_ns() -> (Instant, u64) {
    let read = || (now(), wall_clock_ns(), now());
    let is_close = |(before, _, after): &(Instant, u64, Instant)| after.since(*before).as_millis() == 0;
    let (_, wall_ns, now) = std::iter::repeat_with(read).take(3).find(is_close).unwrap_or_else(read);
    (now, wall_ns)
}

/// Returns the processor time that the calling thread has used.
pub fn thread_time() -> std::time::Duration {
    std::time::Duration::from_nanos(read_ns(ClockId::CLOCK_THREAD_CPUTIME_ID))
}

/// Makes all clocks of the calling thread stand at `now`. `None` restores those of the operating system.
pub fn simulate(now: Option<Instant>) {
    SIMULATED.set(now);
}

fn read_ns(clock: ClockId) -> u64 {
    if let Some(Instant(now)) = SIMULATED.get() {
        return if clock == ClockId::CLOCK_REALTIME { now.saturating_add(SIMULATED_EPOCH_NS) } else { now };
    }
    let time = clock_gettime(clock).expect("the clock exists on every system this is compiled for");
    let seconds = u64::try_from(time.tv_sec()).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec()).unwrap_or(0);
    seconds.saturating_mul(NANOS_PER_SECOND).saturating_add(nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_monotonic_clock_never_goes_back() {
        let mut last = now();
        for _ in 0..10_000 {
            let next = now();
            assert!(next >= last, "{next:?} before {last:?}");
            last = next;
        }
    }

    #[test]
    fn the_wall_clock_is_past_the_year_2024() {
        assert!(wall_clock_ns() > 1_704_067_200 * NANOS_PER_SECOND);
    }
}
