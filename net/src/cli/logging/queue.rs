//! The log lines that wait for the output.
//!
//! # Bounds
//! Once a line exceeds the limit on bytes, all are dropped until the queue is empty. So there is one gap, and it is reported where it is.
//!
//! # Threads
//! Any thread pushes, and one writes. The lock is never held during a write.

use std::collections::VecDeque;
use std::io::Write;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

pub(super) struct Queue {
    state: Mutex<State>,
    has_work: Condvar,
    is_idle: Condvar,
    bytes_max: usize,
    /// Called for each line that is dropped, or that the output refuses.
    on_drop: fn(),
}

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// The lines that were dropped after the last of `lines`.
    dropped_count: u64,
    /// The lines that the output has refused since it last took one.
    refused_count: u64,
    /// When the writer began its current line or report.
    busy_since: Option<Instant>,
}

impl Queue {
    pub(super) fn new(bytes_max: usize, on_drop: fn()) -> Self {
        Self { state: Mutex::default(), has_work: Condvar::new(), is_idle: Condvar::new(), bytes_max, on_drop }
    }

    /// Queues a line, or drops it.
    pub(super) fn push(&self, line: &[u8]) {
        let mut state = self.lock();
        if state.dropped_count > 0 || state.bytes + line.len() > self.bytes_max {
            state.dropped_count += 1;
            (self.on_drop)();
        } else {
            state.push(line);
        }
        drop(state);
        self.has_work.notify_one();
    }

    /// Queues one of the few texts that must not be dropped.
    pub(super) fn push_beyond_limit(&self, text: &[u8]) {
        self.lock().push(text);
        self.has_work.notify_one();
    }

    /// Waits for a line and writes it. At the end of a gap, passes the number of missing lines to `report`, which may push one.
    pub(super) fn write_next(&self, output: &mut impl Write, report: impl FnOnce(u64)) {
        let waited = self.has_work.wait_while(self.lock(), |state| !state.has_work());
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        state.busy_since = Some(Instant::now());
        let missing_count = if let Some(line) = state.lines.pop_front() {
            state.bytes -= line.len();
            drop(state);
            let is_written = output.write_all(&line).is_ok();
            state = self.lock();
            if is_written {
                std::mem::take(&mut state.refused_count)
            } else {
                state.refused_count += 1;
                (self.on_drop)();
                0
            }
        } else {
            std::mem::take(&mut state.dropped_count)
        };
        drop(state);
        if missing_count > 0 {
            report(missing_count);
        }
        self.lock().busy_since = None;
        self.is_idle.notify_all();
    }

    /// Waits until all is written, for at most `patience`.
    pub(super) fn flush(&self, patience: Duration) {
        let is_busy = |state: &mut State| state.has_work() || state.busy_since.is_some();
        drop(self.is_idle.wait_timeout_while(self.lock(), patience, is_busy));
    }

    /// Whether no line is being dropped, and no write has been under way for `patience`.
    pub(super) fn is_keeping_up(&self, patience: Duration) -> bool {
        let state = self.lock();
        state.dropped_count == 0 && state.busy_since.is_none_or(|since| since.elapsed() < patience)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn push(&mut self, line: &[u8]) {
        self.bytes += line.len();
        self.lines.push_back(line.to_vec());
    }

    fn has_work(&self) -> bool {
        !self.lines.is_empty() || self.dropped_count > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_next(queue: &Queue, output: &mut impl Write) {
        queue.write_next(output, |count| queue.push(format!("[{count}]").as_bytes()));
    }

    fn drain(queue: &Queue) -> String {
        let mut output = Vec::new();
        while queue.lock().has_work() {
            write_next(queue, &mut output);
        }
        String::from_utf8_lossy(&output).into_owned()
    }

    #[test]
    fn lines_beyond_the_limit_are_dropped_and_reported_at_their_place() {
        let queue = Queue::new(8, || ());
        ["one ", "two", "three", "4"].into_iter().for_each(|line| queue.push(line.as_bytes()));
        assert!(!queue.is_keeping_up(Duration::MAX));
        assert_eq!(drain(&queue), "one two[2]");
        queue.push(b"five");
        assert_eq!(drain(&queue), "five");
        queue.push(b"longer than the limit");
        assert_eq!(drain(&queue), "[1]");
    }

    #[test]
    fn a_full_queue_takes_a_fatal_error_and_a_flush_without_a_writer_ends() {
        let queue = Queue::new(4, || ());
        ["full", "lost"].into_iter().for_each(|line| queue.push(line.as_bytes()));
        queue.push_beyond_limit(b" error");
        queue.flush(Duration::from_millis(1));
        assert_eq!(drain(&queue), "full error[1]");
    }

    #[test]
    fn lines_that_the_output_refuses_are_reported_once_it_takes_one() {
        let (queue, mut full_disk): (_, &mut [u8]) = (Queue::new(64, || ()), &mut []);
        for line in ["one", "two"] {
            queue.push(line.as_bytes());
            write_next(&queue, &mut full_disk);
        }
        assert_eq!(drain(&queue), "");
        queue.push(b"three");
        assert_eq!(drain(&queue), "three[2]");
    }
}
