//! Keeps transparent huge pages from the heap of a daemon.
//!
//! The kernel zeroes a whole page on first touch. If the host of a virtual machine must also back it, a 2 MiB page blocks a
//! processor for about 5 ms, and no budget can end that turn sooner. Small pages cost as much in total, but in short steps.
//!
//! The setting covers the whole process and its children, so an embedded node leaves it alone.

use std::sync::atomic::{AtomicBool, Ordering};

/// Whether nodes may change the process's setting. Written before their threads start.
static IS_MANAGED: AtomicBool = AtomicBool::new(false);

/// Lets nodes disable huge pages for this process.
pub fn manage_huge_pages() {
    IS_MANAGED.store(true, Ordering::Relaxed);
}

/// Disables them, if the process has opted in. Memory that was touched before keeps its pages.
pub(crate) fn disable() {
    #[cfg(target_os = "linux")]
    if IS_MANAGED.load(Ordering::Relaxed)
        && let Err(error) = nix::sys::prctl::set_thp_disable(true)
    {
        tracing::debug!(%error, "cannot disable transparent huge pages for this process");
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use nix::sys::prctl::{get_thp_disable, set_thp_disable};

    use super::*;

    #[test]
    fn only_a_process_that_opts_in_has_them_disabled() {
        set_thp_disable(false).unwrap();
        disable();
        assert!(!get_thp_disable().unwrap());
        manage_huge_pages();
        disable();
        assert!(get_thp_disable().unwrap());
    }
}
