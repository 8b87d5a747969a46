//! Disables transparent huge pages while this process sends or receives a snapshot, serves a backup, or compacts its memory.
//!
//! The kernel zeroes a whole page on first touch, and these jobs constantly touch new memory. If the host must also
//! back that memory, a 2 MiB page blocks a processor for about 5 ms. Small pages cost as much in total, but in short
//! steps. They slow lookups across a million keys by 10 to 20% until `khugepaged` merges them, by default at 16 MiB per
//! ten seconds for all processes together.
//!
//! The setting covers the whole process and its children, so an embedded node leaves it alone.
//!
//! # Time and units
//! The node's monotonic clock, measured from the last step of such a job.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_engine::time::Instant;

/// How long after the last step huge pages are enabled again.
const QUIET_FOR: Duration = Duration::from_secs(1);

/// Whether nodes may change the process's setting. Written before their threads start.
static IS_MANAGED: AtomicBool = AtomicBool::new(false);

/// Lets nodes switch huge pages off and on for this process, unless it was started with them off.
pub fn manage_huge_pages() {
    #[cfg(target_os = "linux")]
    IS_MANAGED.store(nix::sys::prctl::get_thp_disable() == Ok(false), Ordering::Relaxed);
}

/// The huge page switch. There is one per process, because the kernel's setting covers all threads.
#[derive(Debug, Default)]
pub(crate) struct HugePages {
    /// When huge pages are allowed again, in nanoseconds; 0 while they are.
    off_until: AtomicU64,
    /// Serializes changes to the kernel's setting.
    switch: Mutex<()>,
}

impl HugePages {
    /// Disables huge pages for `QUIET_FOR` from `now`.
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

    /// Applies the current state to the kernel. The last thread to take the lock sees the latest value.
    fn turn(&self) {
        if !IS_MANAGED.load(Ordering::Relaxed) {
            return;
        }
        let _turning = self.switch.lock();
        #[cfg(target_os = "linux")]
        if let Err(error) = nix::sys::prctl::set_thp_disable(self.off_until.load(Ordering::Relaxed) != 0) {
            tracing::debug!(%error, "cannot configure transparent huge pages for this process");
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use nix::sys::prctl::{get_thp_disable, set_thp_disable};

    use super::*;

    #[test]
    fn only_a_process_that_opts_in_has_them_off_during_transfers() {
        let (pages, second) = (HugePages::default(), 1_000_000_000);
        let is_off = || get_thp_disable().unwrap();
        let assert_untouched = |was_off| {
            pages.avoid(Instant(0));
            assert_eq!(is_off(), was_off);
            pages.allow_again(Instant(second));
            assert_eq!(is_off(), was_off);
        };
        set_thp_disable(false).unwrap();
        assert_untouched(false);
        set_thp_disable(true).unwrap();
        manage_huge_pages();
        assert_untouched(true);

        set_thp_disable(false).unwrap();
        manage_huge_pages();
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
