//! Measures how busy this CPU is, for the balancer.
//!
//! Busy time is the duration of the turns that had work, so polling does not count. It is capped by the thread's processor time,
//! so time lost to other processes does not count either.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_engine::time::Instant;

use crate::io::clock;
use crate::server::cpu::Cpu;

const SAMPLE_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct BusyTime {
    /// When the last sample was taken, and the thread's processor time then.
    sampled: (Instant, Duration),
    busy: Duration,
}

impl Cpu {
    /// Counts the time from `began` until the end of the last turn as busy.
    pub(crate) fn add_busy_time(&mut self, began: Instant) {
        self.busy_time.busy += self.front.now.since(began);
    }

    /// Leaves a sample for the control thread, if one is due.
    pub(crate) fn sample_load(&mut self, now: Instant) {
        let (sampled_at, used_before) = self.busy_time.sampled;
        if now.since(sampled_at) < SAMPLE_EVERY {
            return;
        }
        let Some(mut sample) = self.front.shared.exchange.try_lock_load(self.front.id) else { return };
        let used = clock::thread_time();
        let busy = self.busy_time.busy.min(used.saturating_sub(used_before));
        self.busy_time = BusyTime { sampled: (now, used), busy: Duration::ZERO };
        self.engine.sample_load(now.since(sampled_at), busy, &mut sample);
        let busy_us = u64::try_from(busy.as_micros()).unwrap_or(u64::MAX);
        self.front.shared.counters(self.front.id).busy_us.fetch_add(busy_us, Ordering::Relaxed);
    }
}
