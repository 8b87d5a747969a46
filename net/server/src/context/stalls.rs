//! The turns of data threads that have taken too long, for the log, `LATENCY` and the console.
//!
//! # Threads
//! A data thread only stores a stall, without allocating. The control thread logs it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_engine::ids::CpuId;
use quorate_engine::scheduler::Job;
use quorate_engine::time::{Instant, nanos};

/// The log gets at most one line in this time.
const LOG_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Stalls {
    /// `u64::MAX` if nothing is recorded. Relaxed: it guards no other data.
    threshold_ns: AtomicU64,
    record: Mutex<Record>,
}

/// A turn that has reached the threshold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stall {
    pub(crate) cpu: CpuId,
    /// The job that has run longest.
    pub(crate) job: Job,
    pub(crate) on_cpu: Duration,
    pub(crate) off_cpu: Duration,
    pub(crate) unix_ms: u64,
}

/// The stalls of one job that were spent mostly on the processor, or mostly off it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Event {
    pub(crate) latest: Stall,
    pub(crate) length_max: Duration,
}

#[derive(Debug)]
struct Record {
    /// By job, and by whether most of the time was off the processor.
    events: [[Option<Event>; 2]; Job::COUNT],
    /// The longest stall since the last line of the log, and the number of the others.
    unlogged: Option<(Stall, u64)>,
    log_at: Instant,
}

impl Stalls {
    pub(crate) fn new(threshold: Duration) -> Self {
        let record = Record { events: [[None; 2]; Job::COUNT], unlogged: None, log_at: Instant(0) };
        Self { threshold_ns: AtomicU64::new(nanos(threshold)), record: Mutex::new(record) }
    }

    /// Sets the threshold as `latency-monitor-threshold` does, where 0 records nothing.
    pub(crate) fn set_threshold_ms(&self, ms: u64) {
        self.threshold_ns.store(if ms == 0 { u64::MAX } else { ms.saturating_mul(NS_PER_MS) }, Ordering::Relaxed);
    }

    pub(crate) fn threshold_ms(&self) -> u64 {
        let ns = self.threshold_ns.load(Ordering::Relaxed);
        if ns == u64::MAX { 0 } else { ns.div_ceil(NS_PER_MS) }
    }

    #[inline]
    pub(crate) fn is_stall(&self, length: Duration) -> bool {
        nanos(length) >= self.threshold_ns.load(Ordering::Relaxed)
    }

    #[cold]
    pub(crate) fn record(&self, stall: Stall) {
        let Record { events, unlogged, .. } = &mut *self.record.lock();
        let event = &mut events[stall.job as usize][usize::from(stall.is_off_cpu())];
        let length_max = event.map_or(Duration::ZERO, |event| event.length_max).max(stall.length());
        *event = Some(Event { latest: stall, length_max });
        *unlogged = Some(unlogged.map_or((stall, 0), |(longest, left_out)| {
            (if stall.length() > longest.length() { stall } else { longest }, left_out + 1)
        }));
    }

    /// Logs the longest stall since the last line, unless that was just written.
    pub(crate) fn log(&self, now: Instant) {
        if let Some((Stall { cpu, job, on_cpu, off_cpu, .. }, left_out)) = self.take_unlogged(now) {
            tracing::warn!(cpu = cpu.0, job = %job.name(), ?on_cpu, ?off_cpu, left_out, "a data thread stalled");
        }
    }

    /// Returns the events, the one with the latest stall first.
    pub(crate) fn events(&self) -> Vec<Event> {
        let events = self.record.lock().events;
        let mut events: Vec<Event> = events.into_iter().flatten().flatten().collect();
        events.sort_by_key(|event| std::cmp::Reverse(event.latest.unix_ms));
        events
    }

    /// Forgets the events whose names are chosen, and returns how many there were.
    pub(crate) fn reset(&self, is_chosen: impl Fn(&str) -> bool) -> usize {
        // The names are compared without the lock, which a stalled thread may be waiting for.
        let chosen: Vec<Event> = self.events().into_iter().filter(|event| is_chosen(&event.name())).collect();
        let events = &mut self.record.lock().events;
        chosen
            .iter()
            .for_each(|Event { latest, .. }| events[latest.job as usize][usize::from(latest.is_off_cpu())] = None);
        chosen.len()
    }

    fn take_unlogged(&self, now: Instant) -> Option<(Stall, u64)> {
        let Record { unlogged, log_at, .. } = &mut *self.record.lock();
        let line = unlogged.take_if(|_| now >= *log_at)?;
        *log_at = now.saturating_add(LOG_EVERY);
        Some(line)
    }
}

impl Stall {
    pub(crate) fn length(&self) -> Duration {
        self.on_cpu + self.off_cpu
    }

    fn is_off_cpu(&self) -> bool {
        self.off_cpu > self.on_cpu
    }
}

impl Event {
    pub(crate) fn name(&self) -> String {
        [self.latest.job.name(), if self.latest.is_off_cpu() { "-off-cpu" } else { "" }].concat()
    }
}

pub(crate) const NS_PER_MS: u64 = 1_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    fn stall(job: Job, [on_cpu, off_cpu]: [u64; 2], unix_ms: u64) -> Stall {
        let [on_cpu, off_cpu] = [on_cpu, off_cpu].map(Duration::from_millis);
        Stall { cpu: CpuId(0), job, on_cpu, off_cpu, unix_ms }
    }

    #[test]
    fn the_log_gets_the_longest_stall_of_each_second_and_counts_the_others() {
        let stalls = Stalls::new(Duration::from_millis(20));
        let all = [20, 30, 90, 40].map(|ms| stall(Job::Expiry, [ms, 0], 0));
        stalls.record(all[0]);
        assert_eq!(stalls.take_unlogged(Instant(5)), Some((all[0], 0)));
        all[1..].iter().for_each(|stall| stalls.record(*stall));
        let next = Instant(5).saturating_add(LOG_EVERY);
        assert_eq!(stalls.take_unlogged(Instant(next.0 - 1)), None);
        assert_eq!(stalls.take_unlogged(next), Some((all[2], 2)));
        assert_eq!(stalls.take_unlogged(Instant(u64::MAX)), None);
    }

    #[test]
    fn time_off_the_processor_is_an_event_of_its_own() {
        let stalls = Stalls::new(Duration::from_millis(20));
        let shown = || -> Vec<_> {
            let show = |it: &Event| format!("{} {:?} {:?}", it.name(), it.latest.length(), it.length_max);
            stalls.events().iter().map(show).collect()
        };
        stalls.record(stall(Job::Expiry, [50, 1], 1));
        stalls.record(stall(Job::Expiry, [1, 70], 2));
        stalls.record(stall(Job::Expiry, [20, 5], 3));
        assert_eq!(shown(), ["expiry 25ms 51ms", "expiry-off-cpu 71ms 71ms"]);
        assert_eq!(stalls.reset(|name| name == "expiry"), 1);
        assert_eq!(shown(), ["expiry-off-cpu 71ms 71ms"]);
    }

    #[test]
    fn a_threshold_of_zero_records_nothing() {
        let stalls = Stalls::new(Duration::from_micros(500));
        assert_eq!([499, 500].map(|us| stalls.is_stall(Duration::from_micros(us))), [false, true]);
        assert_eq!(stalls.threshold_ms(), 1);
        stalls.set_threshold_ms(0);
        assert_eq!((stalls.threshold_ms(), stalls.is_stall(Duration::from_secs(3_600))), (0, false));
    }
}
