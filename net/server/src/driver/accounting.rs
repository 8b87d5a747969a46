//! Measures the processor time of turns and jobs, and reports stalls.
//!
//! # Time and units
//! Reading a thread's processor time is a system call, so that is done at most every [`SAMPLE_EVERY`]. A turn is charged its
//! length or the processor time since the last sample, whichever is less. That is never too little, and at most one period too much.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_engine::scheduler::{Job, Scheduler};
use quorate_engine::time::Instant;

use crate::context::Counters;
use crate::io::clock;

const SAMPLE_EVERY: Duration = Duration::from_micros(100);
/// A turn without work that takes longer has sent output or run a background job.
const POLL_MAX: Duration = Duration::from_micros(5);

#[derive(Debug, Default)]
pub(super) struct Accounting {
    sampled_at: Instant,
    /// The thread's processor time then.
    sampled: Duration,
}

/// What a turn has taken.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    /// The job that has run longest.
    pub(super) job: Job,
    pub(super) on_cpu: Duration,
    pub(super) off_cpu: Duration,
}

impl Accounting {
    /// Records a turn in `counters`, unless it has only polled.
    #[inline]
    pub(super) fn record(
        &mut self,
        counters: &Counters,
        scheduler: &Scheduler,
        turn: Range<Instant>,
        has_worked: bool,
    ) -> Option<Usage> {
        let length = turn.end.since(turn.start);
        let on_cpu =
            if turn.end.since(self.sampled_at) < SAMPLE_EVERY { length } else { self.sample(turn.end).min(length) };
        if !has_worked && length <= POLL_MAX {
            return None;
        }
        counters.turn_processor_times.record(micros(on_cpu), 1);
        let mut longest = (Job::Requests, Duration::ZERO);
        for (job, time) in scheduler.times(length) {
            let (run_max_us, run_us) = (&counters.job_runs_max_us[job as usize], micros(time.min(on_cpu)));
            if run_us > run_max_us.load(Ordering::Relaxed) {
                run_max_us.store(run_us, Ordering::Relaxed);
            }
            longest = if time > longest.1 { (job, time) } else { longest };
        }
        Some(Usage { job: longest.0, on_cpu, off_cpu: length - on_cpu })
    }

    /// Returns the processor time since the last sample.
    #[inline(never)]
    fn sample(&mut self, now: Instant) -> Duration {
        self.sampled_at = now;
        let total = clock::thread_time();
        total.saturating_sub(std::mem::replace(&mut self.sampled, total))
    }
}

fn micros(duration: Duration) -> u64 {
    quorate_engine::time::nanos(duration).div_ceil(1_000)
}
