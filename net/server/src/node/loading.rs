//! Finds the moment at which a node that loads its logs after a crash starts its part of the consistent core.
//!
//! After a crash of all nodes, the core must elect a leader and find the old processes silent before any node can resume. It does that
//! during the end of the load. An earlier start would run the core's timers, such as `balance.repair_after`, against nodes that are loading.

use std::time::Duration;

use super::cpu_thread::CpuThread;
use crate::io::clock;
use crate::wal::dir::Found;

/// The speed of a load is known after this long.
const ELAPSED_MIN: Duration = Duration::from_millis(50);
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// Waits until the load that has just begun has ended, or is likely to end within `lead`.
pub(super) fn wait_until_near_end(found: &Found, threads: &[CpuThread], lead: Duration) {
    let (began, len_bytes) = (clock::now(), found.len_bytes());
    while threads.iter().any(CpuThread::is_loading)
        && !is_near_end((found.read_bytes(), len_bytes), clock::now().since(began), lead)
    {
        std::thread::sleep(LOOK_EVERY);
    }
}

fn is_near_end((read_bytes, len_bytes): (u64, u64), elapsed: Duration, lead: Duration) -> bool {
    let left_bytes = u128::from(len_bytes.saturating_sub(read_bytes));
    elapsed >= ELAPSED_MIN && left_bytes * elapsed.as_micros() <= u128::from(read_bytes) * lead.as_micros()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_is_near_once_the_rest_takes_no_longer_than_the_lead() {
        let is_near = |read_bytes, elapsed_ms| {
            is_near_end((read_bytes, 1000), Duration::from_millis(elapsed_ms), Duration::from_millis(300))
        };
        assert_eq!([0, 699, 700, 1001].map(|bytes| is_near(bytes, 700)), [false, false, true, true]);
        assert!(!is_near(990, 60_000), "a slow load");
        assert!(!is_near(900, 10), "its speed is not known yet");
    }
}
