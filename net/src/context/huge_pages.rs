//! Whether the kernel may give this process huge pages: not while state is copied to it or from it.
//!
//! New memory is cleared when it is first touched, a whole page at once, and copying touches new memory all the time. Where the host
//! has yet to find that memory as well, 2 MiB take a processor for some 5 ms, and whoever else wants it waits. Small pages take as
//! long, in pieces. Look-ups are slower with them, by a tenth or two when they go all over a million keys; the kernel joins them
//! later, and takes its time (`khugepaged`: 16 MiB in ten seconds, of all processes together, if it was not told otherwise).
//!
//! # Time and units
//! The node's monotonic clock, from the last piece of state that came.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_engine::time::Instant;

/// How long no state must have come before huge pages are allowed again.
const QUIET_FOR: Duration = Duration::from_secs(1);

/// See the module. One for the process: the kernel has one switch for all its threads.
#[derive(Debug, Default)]
pub(crate) struct HugePages {
    /// When huge pages are allowed again, in nanoseconds; 0 while they are.
    off_until: AtomicU64,
    /// Held while the switch is turned.
    switch: Mutex<()>,
}

impl HugePages {
    /// State is being copied.
    pub(crate) fn avoid(&self, now: Instant) {
        let until = now.saturating_add(QUIET_FOR).0;
        if self.off_until.swap(until, Ordering::Relaxed) == 0 {
            self.turn();
        }
    }

    /// Allows them again, if it is time.
    pub(crate) fn allow_again(&self, now: Instant) {
        let until = self.off_until.load(Ordering::Relaxed);
        let is_over = until != 0 && until <= now.0;
        if is_over && self.off_until.compare_exchange(until, 0, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            self.turn();
        }
    }

    /// Tells the kernel what holds now: whoever comes last through the lock sees what was stored last.
    fn turn(&self) {
        let _turning = self.switch.lock();
        #[cfg(target_os = "linux")]
        if let Err(error) = nix::sys::prctl::set_thp_disable(self.off_until.load(Ordering::Relaxed) != 0) {
            tracing::debug!(%error, "cannot configure transparent huge pages for this process");
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use nix::sys::prctl::get_thp_disable;

    use super::*;

    #[test]
    fn they_are_off_until_no_state_has_come_for_a_while() {
        let (pages, second) = (HugePages::default(), 1_000_000_000);
        let is_off = || get_thp_disable().unwrap();
        pages.allow_again(Instant(second));
        assert!(!is_off());
        pages.avoid(Instant(second));
        pages.avoid(Instant(2 * second));
        assert!(is_off());
        pages.allow_again(Instant(3 * second - 1));
        assert!(is_off(), "counted from the last piece");
        pages.allow_again(Instant(3 * second));
        assert!(!is_off());
    }
}
