//! Measures the processor time of turns and jobs.
//!
//! # Time and units
//! Reading a thread's processor time is a system call, so that is done at most every [`SAMPLE_EVERY`]. A turn is charged its
//! length or the processor time since the last sample, whichever is less. That is never too little, and at most one period too much.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_engine::ids::CpuId;
use quorate_engine::scheduler::{Job, Scheduler};
use quorate_engine::time::Instant;

use crate::context::Counters;
use crate::context::stalls::{NS_PER_MS, Stall};
use crate::io::clock;

const SAMPLE_EVERY: Duration = Duration::from_micros(100);
/// A turn without work that takes longer has sent output or run a background job.
const POLL_MAX: Duration = Duration::from_micros(5);

#[derive(Debug)]
pub(super) struct Accounting {
    thread_time: fn() -> Duration,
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

impl Default for Accounting {
    fn default() -> Self {
        Self { thread_time: clock::thread_time, sampled_at: Instant(0), sampled: Duration::ZERO }
    }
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
        counters.turn_processor_times.record(on_cpu);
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
        let total = (self.thread_time)();
        total.saturating_sub(std::mem::replace(&mut self.sampled, total))
    }
}

impl Usage {
    #[cold]
    pub(super) fn into_stall(self, cpu: CpuId) -> Stall {
        let Self { job, on_cpu, off_cpu } = self;
        Stall { cpu, job, on_cpu, off_cpu, unix_ms: clock::wall_clock_ns() / NS_PER_MS }
    }
}

fn micros(duration: Duration) -> u64 {
    quorate_engine::time::nanos(duration).div_ceil(1_000)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use quorate_engine::scheduler::{Clock, Limits};

    use super::*;

    thread_local! {
        /// The time and the thread's processor time, in microseconds.
        static TIMES: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
    }

    fn now() -> Instant {
        Instant(1_000 * TIMES.get().0)
    }

    fn pass(on_cpu_us: u64, off_cpu_us: u64) {
        TIMES.set((TIMES.get().0 + on_cpu_us + off_cpu_us, TIMES.get().1 + on_cpu_us));
    }

    #[test]
    fn a_turn_names_its_longest_job_and_leaves_out_the_wait_before_it() {
        let mut accounting =
            Accounting { thread_time: || Duration::from_micros(TIMES.get().1), ..Accounting::default() };
        let (counters, mut scheduler) = (Counters::default(), Scheduler::default());
        let mut turn = |job, on_cpu_us, off_cpu_us| {
            pass(0, 900_000);
            let start = now();
            scheduler.begin_turn(start, Limits::Time(Clock { now, has_input: || false }));
            pass(100, 0);
            let slice = scheduler.enter(job);
            pass(on_cpu_us, off_cpu_us);
            scheduler.leave(slice);
            let usage = accounting.record(&counters, &scheduler, start..now(), true).unwrap();
            (usage.job, micros(usage.on_cpu), micros(usage.off_cpu))
        };
        assert_eq!(turn(Job::Expiry, 1_900, 0), (Job::Expiry, 2_000, 0));
        assert_eq!(turn(Job::Scrub, 400, 30_000), (Job::Scrub, 500, 30_000));
        assert_eq!(turn(Job::Scrub, 0, 0), (Job::Requests, 100, 0));
        let run_max_us = |job: Job| counters.job_runs_max_us[job as usize].load(Ordering::Relaxed);
        assert_eq!([Job::Expiry, Job::Scrub].map(run_max_us), [1_900, 500]);
        // Turns of exactly 500 µs and 2 ms are at the ends of their buckets.
        let buckets = counters.turn_processor_times.in_units().buckets().filter(|(_, count)| *count > 0);
        assert_eq!(buckets.collect::<Vec<_>>(), [(112, 1), (512, 1), (2_048, 1)]);
    }
}
