//! Lets one thread read whether another is runnable, and its processor time. Only Linux tells, through `/proc`.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_engine::control::long_turns::ThreadState;

/// The file stays open, so that it can be read when the process has run out of descriptors.
#[derive(Debug, Default)]
pub(crate) struct ThreadStatus {
    file: OnceLock<File>,
    /// Relaxed: it only decides whether the file is worth reading.
    is_idle: AtomicBool,
}

impl ThreadStatus {
    /// Makes it report on the calling thread.
    pub(crate) fn attach(&self) {
        match File::open("/proc/thread-self/stat") {
            Ok(file) => drop(self.file.set(file)),
            Err(error) => tracing::debug!(%error, "cannot read /proc, so a long command may look like a stalled CPU"),
        }
    }

    /// Records whether the thread is about to sleep, or has work.
    #[inline]
    pub(crate) fn set_idle(&self, is_idle: bool) {
        self.is_idle.store(is_idle, Ordering::Relaxed);
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.is_idle.load(Ordering::Relaxed)
    }

    /// Returns `None` if the system does not tell. Cost: one system call, and nothing for the thread.
    pub(crate) fn read(&self) -> Option<ThreadState> {
        let mut line = [0; 512];
        let len = self.file.get()?.read_at(&mut line, 0).ok()?;
        parse(&line[..len])
    }
}

/// Reads fields 3, 14 and 15 of `proc_pid_stat(5)`. Field 2 is the thread's name in parentheses.
fn parse(line: &[u8]) -> Option<ThreadState> {
    let after_name = line.rsplit(|byte| *byte == b')').next()?;
    let mut fields = std::str::from_utf8(after_name).ok()?.split_ascii_whitespace();
    let is_runnable = fields.next()? == "R";
    let (user, system): (u64, u64) = (fields.nth(10)?.parse().ok()?, fields.next()?.parse().ok()?);
    Some(ThreadState { is_runnable, ticks: user.wrapping_add(system) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_and_the_times_follow_any_name() {
        let line = b"71 (a) R (b) t 1 71 71 0 -1 4194368 90 0 0 0 25 17 0 0 20 0 5";
        assert_eq!(parse(line), Some(ThreadState { is_runnable: false, ticks: 42 }));
        assert_eq!(parse(b"71 (a) R 1"), None);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn another_thread_sees_a_blocked_thread_as_not_runnable() {
        let status = ThreadStatus::default();
        assert_eq!(status.read(), None);
        status.attach();
        assert!(status.read().unwrap().is_runnable);
        // This thread blocks until the other has ended.
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while status.read().unwrap().is_runnable {
                    std::thread::yield_now();
                }
            });
        });
    }
}
