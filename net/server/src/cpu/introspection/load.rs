//! Publishes this CPU's counters to other threads, and measures how busy it is for the balancer.
//!
//! Busy time is the duration of the turns that had work, so polling does not count. It is capped by the thread's processor time,
//! so time lost to other processes does not count either.
//!
//! # Time and units
//! Counters are published with the first maintenance after [`PUBLISH_EVERY`]. A sleeping CPU wakes for that only if they are likely
//! to have changed. Otherwise it sleeps for a little longer than the interval between probes, which usually wake it first.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_engine::engine::Engine;
use quorate_engine::quorum::QuorumCounts;
use quorate_engine::time::Instant;

use crate::cpu::env::Env;
use crate::cpu::origin::Shard;
use crate::io::clock;

const PUBLISH_EVERY: Duration = Duration::from_millis(20);
/// Publishing visits every group, so it takes one period for this many of them, up to a limit.
const GROUPS_PER_PERIOD: u32 = 256;
const PERIODS_MAX: u32 = 4;
/// Key statistics seldom change unless the bytes in use do.
const COUNT_KEYS_EVERY: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// When the last sample was taken, and the thread's processor time then.
    sampled: (Instant, Duration),
    busy: Duration,
    publish_at: Instant,
    /// When to publish if nothing seems to change.
    idle_publish_at: Instant,
    count_keys_at: Instant,
    /// As last published.
    used_bytes: usize,
}

impl Meter {
    pub(crate) fn add_busy(&mut self, busy: Duration) {
        self.busy += busy;
    }

    /// Publishes what is due. Returns whether the counters were.
    pub(crate) fn publish(&mut self, env: &Env, shard: &mut Shard) -> bool {
        self.sample(env, shard.engine_mut());
        if env.now < self.publish_at {
            return false;
        }
        let (counters, engine) = (env.counters(), shard.engine());
        let (used_bytes, in_flight) = (engine.used_bytes(), shard.in_flight_len() as u64);
        if core::mem::replace(&mut self.used_bytes, used_bytes) != used_bytes || env.now >= self.count_keys_at {
            self.count_keys_at = env.now.saturating_add(COUNT_KEYS_EVERY);
            counters.used_bytes.store(used_bytes as u64, Ordering::Relaxed);
            counters.used_bytes_peak.fetch_max(used_bytes as u64, Ordering::Relaxed);
            counters.keys.store(engine.key_count() as u64, Ordering::Relaxed);
            counters.frozen_instances.store(engine.frozen_instance_count() as u64, Ordering::Relaxed);
            publish_key_stats(env, shard);
        }
        counters.under_way.store(in_flight, Ordering::Relaxed);
        env.shared.exchange.set_log_slow(env.id, engine.is_disk_slow());
        let (unled, is_settled) = shard.engine_mut().review_leaders(env.now);
        env.shared.exchange.set_without_quorum(env.id, unled);
        publish_quorums(env, shard);

        let facts = &env.facts;
        let period = PUBLISH_EVERY * (facts.placement.slots().group_count() / GROUPS_PER_PERIOD).clamp(1, PERIODS_MAX);
        let sleep = env.sleep_max.min(facts.engine.read_lease);
        self.publish_at = env.now.saturating_add(period);
        self.idle_publish_at = env.now.saturating_add(if is_settled { sleep.max(period) } else { period });
        true
    }

    /// Has a sleeping CPU wake as soon as the counters are due.
    pub(crate) fn expect_change(&mut self) {
        self.idle_publish_at = self.publish_at;
    }

    /// Returns when a sleeping CPU must wake to publish.
    pub(crate) fn wake_at(&self, engine: &Engine) -> Instant {
        if engine.used_bytes() == self.used_bytes { self.idle_publish_at } else { self.publish_at }
    }

    /// Leaves a sample for the control thread, if one is due.
    fn sample(&mut self, env: &Env, engine: &mut Engine) {
        let (elapsed, used_before) = (env.now.since(self.sampled.0), self.sampled.1);
        if elapsed >= Engine::LOAD_PERIOD
            && let Some(mut sample) = env.shared.exchange.try_lock_load(env.id)
        {
            self.sampled = (env.now, clock::thread_time());
            let busy = core::mem::take(&mut self.busy).min(self.sampled.1.saturating_sub(used_before));
            engine.sample_load(elapsed, busy, &mut sample);
            engine.record_busy_time(elapsed, busy);
            let busy_percent = busy.as_micros() * 100 / elapsed.as_micros();
            env.shared.saturation.record(env.id, usize::try_from(busy_percent).unwrap_or(100).min(100));
            env.counters().busy_us.fetch_add(u64::try_from(busy.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
        }
    }
}

pub(crate) fn publish_key_stats(env: &Env, shard: &Shard) {
    env.counters().keyspace.publish(shard.engine().key_stats().map(|(_, stats)| stats).sum());
}

/// Adds the quorum requests that this CPU has counted and timed to the node's totals.
pub(crate) fn publish_quorums(env: &Env, shard: &mut Shard) {
    let (stale_reads, engine) = (shard.take_stale_reads(), shard.engine_mut());
    let (counts, round) = (engine.take_quorum_counts(), engine.take_round());
    if counts != QuorumCounts::default() || round.is_some() || stale_reads > 0 {
        let mut measured = env.shared.exchange.quorums.measured();
        measured.counts += counts;
        measured.stale_reads += stale_reads;
        round.into_iter().for_each(|round| measured.advisor.record(round));
    }
}
