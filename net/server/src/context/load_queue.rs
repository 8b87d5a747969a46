//! The queue of read-through loads from the CPUs to the loader thread, and its counters.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use quorate_engine::ids::CpuId;
use quorate_engine::sink::Load;
use quorate_engine::time::Instant;

use super::exchange::{Exchange, SinkMessage};
use super::latency::Histogram;

/// Loads that wait for the loader. Further ones fail.
const LEN_MAX: usize = 64 << 10;

/// The loads that wait, and why new ones would fail.
#[derive(Debug, Default)]
pub(crate) struct LoadQueue {
    state: Mutex<State>,
    arrived: Condvar,
    pub(crate) counters: LoadCounters,
}

#[derive(Debug, Default)]
struct State {
    waiting: VecDeque<QueuedLoad>,
    outage: Option<String>,
}

/// A load, with the CPU that waits for it and since when.
#[derive(Debug)]
pub(crate) struct QueuedLoad {
    pub(crate) cpu: CpuId,
    pub(crate) load: Load,
    pub(crate) since: Instant,
}

/// Relaxed: the counters are independent.
#[derive(Debug, Default)]
pub(crate) struct LoadCounters {
    /// Reads that waited for a load.
    pub(crate) misses: AtomicU64,
    /// Batches of keys that were sent to the database.
    pub(crate) queries: AtomicU64,
    pub(crate) failures: AtomicU64,
    /// Times that the database lost commits of a group, and not all read-through writes could be repeated.
    pub(crate) lossy_rollbacks: AtomicU64,
    /// Of the loads that found a row or its absence. Only the loader writes it.
    pub(crate) latency: Histogram,
}

impl LoadQueue {
    /// Queues all of `loads`, or leaves them there and returns why.
    pub(crate) fn try_append(&self, loads: &mut Vec<QueuedLoad>) -> Result<(), String> {
        let mut state = self.state.lock();
        if let Some(why) = &state.outage {
            return Err(why.clone());
        }
        if state.waiting.len() >= LEN_MAX {
            return Err(String::from("too many keys wait for the database; try again"));
        }
        state.waiting.extend(loads.drain(..));
        self.arrived.notify_one();
        Ok(())
    }

    /// Takes the oldest loads. If there are none, it first waits for up to `timeout`.
    pub(crate) fn take(&self, count_max: usize, timeout: Duration) -> Vec<QueuedLoad> {
        let mut state = self.state.lock();
        if state.waiting.is_empty() {
            self.arrived.wait_for(&mut state, timeout);
        }
        let count = state.waiting.len().min(count_max);
        state.waiting.drain(..count).collect()
    }

    /// Refuses loads until [`Self::end_outage`], and returns those that were waiting.
    pub(crate) fn begin_outage(&self, why: String) -> Vec<QueuedLoad> {
        let mut state = self.state.lock();
        state.outage = Some(why);
        state.waiting.drain(..).collect()
    }

    pub(crate) fn end_outage(&self) {
        self.state.lock().outage = None;
    }

    pub(crate) fn fail(&self, exchange: &Exchange, loads: Vec<QueuedLoad>, why: &str) {
        self.counters.failures.fetch_add(loads.len() as u64, Relaxed);
        for QueuedLoad { cpu, load, .. } in loads {
            exchange.post_sink_message(cpu, SinkMessage::Loaded { load, row: Err(why.to_owned()) });
        }
        exchange.wake_cpus();
    }
}

impl LoadCounters {
    /// Returns the loads that have succeeded.
    fn loads(&self) -> u64 {
        self.latency.buckets().map(|(_, count)| count).sum()
    }

    /// Returns the fields of `INFO`.
    pub(crate) fn fields(&self) -> [(&'static str, u64); 7] {
        let loads = self.loads();
        let percentile = |percent: u64| {
            let (rank, mut seen) = ((loads * percent).div_ceil(100), 0_u64);
            let bucket = self.latency.buckets().find(|(_, count)| {
                seen += count;
                seen > 0 && seen >= rank
            });
            bucket.map_or(0, |(bound_us, _)| bound_us)
        };
        [
            ("read_through_misses", self.misses.load(Relaxed)),
            ("loads", loads),
            ("load_queries", self.queries.load(Relaxed)),
            ("load_failures", self.failures.load(Relaxed)),
            ("load_usec", self.latency.sum_us()),
            ("load_p50_usec", percentile(50)),
            ("load_p99_usec", percentile(99)),
        ]
    }
}
