//! Samples the resident size for each beacon, collects the reports of the other nodes, and decides when the CPUs compact.

use std::time::Duration;

use quorate_engine::flat::FlatMap;
use quorate_engine::ids::NodeId;
use quorate_engine::memory::{Gauge, Pressure};
use quorate_engine::time::Instant;

use super::env::Env;
use crate::config::wal_memory::WalMemory;
use crate::context::memory::{request_purge, unreclaimable_bytes};

/// A report is withdrawn after so many of this node's intervals without a new one, so that a dead node blocks no write.
const SILENT_INTERVALS_MAX: u32 = 6;
/// How often the resident size is read while it has no limit and the size of the data is unchanged.
const IDLE_SAMPLE_EVERY: Duration = Duration::from_secs(1);
/// What a process may take beside its data and its logs before it compacts.
const PROCESS_BYTES: u64 = 48 << 20;
/// The least change of the waste that is worth another round.
const CHANGE_BYTES_MIN: u64 = 4 << 20;
/// A node that is short of memory also compacts after a pause, which doubles while that changes nothing.
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(1280);

pub(super) struct MemoryWatch {
    /// `None` without `node.resident_max`.
    gauge: Option<Gauge>,
    wal: WalMemory,
    is_full: bool,
    /// Intervals since the last report of each other node.
    silent: FlatMap<NodeId, u32>,
    round: Round,
    /// The time of the last sample, and the counted bytes then.
    sampled: (Instant, u64),
}

/// The round of compaction that was requested last.
struct Round {
    at: Instant,
    /// The resident bytes beyond the counted ones then.
    waste: u64,
    pause: Duration,
}

impl Round {
    fn none(at: Instant) -> Self {
        Self { at, waste: 0, pause: PAUSE_MIN }
    }

    /// Returns whether another one is due, and becomes that one.
    fn try_advance(&mut self, now: Instant, (waste, used): (u64, u64), is_short: bool) -> bool {
        let has_changed = waste.abs_diff(self.waste) > (used / 16).max(CHANGE_BYTES_MIN);
        let is_due = has_changed || (is_short && now.since(self.at) >= self.pause);
        if is_due {
            *self = Self { at: now, waste, pause: if has_changed { PAUSE_MIN } else { PAUSE_MAX.min(2 * self.pause) } };
        }
        is_due
    }
}

impl MemoryWatch {
    pub(super) fn new(env: &Env) -> Self {
        let limit = env.facts.settings.resident_bytes_max();
        if let Some(limit) = limit {
            // Clients may come before the first sample.
            env.shared.memory.review_allowance(limit, limit);
        }
        let (gauge, wal) = (limit.map(Gauge::new), WalMemory::of(&env.facts.settings));
        Self { gauge, wal, is_full: false, silent: FlatMap::new(), round: Round::none(env.now), sampled: (env.now, 0) }
    }

    pub(super) fn handle_report(&mut self, env: &Env, from: NodeId, pressure: Pressure) {
        self.silent.insert(from, 0);
        env.shared.memory.record(from, Some(pressure));
    }

    /// Returns this node's report.
    pub(super) fn end_interval(&mut self, env: &Env, is_connected: impl Fn(NodeId) -> bool) -> Option<Pressure> {
        let (view, node) = (&env.shared.memory, env.facts.node);
        self.silent.values_mut().for_each(|intervals| *intervals += 1);
        let gone = self.silent.extract_if(|peer, silent| *silent > SILENT_INTERVALS_MAX || !is_connected(*peer));
        gone.for_each(|(peer, _)| view.record(peer, None));
        let used = env.shared.sum(|counters| &counters.used_bytes);
        if self.gauge.is_none() && used == self.sampled.1 && env.now.since(self.sampled.0) < IDLE_SAMPLE_EVERY {
            return None;
        }
        self.sampled = (env.now, used);
        let resident = unreclaimable_bytes()?;
        // Loaded data is resident, but not counted, until the core has said whether it may be used.
        let is_settled = env.shared.wal.get().is_some() && view.is_settled(env.now);
        let sample = if is_settled { Gauge::sample } else { Gauge::sample_unsettled };
        let pressure = self.gauge.as_mut().map(|gauge| sample(gauge, resident, used));
        self.review_waste(env, resident, used);
        if let Some(limit) = env.facts.settings.resident_bytes_max() {
            // The batches grow when the disk is slow, which is also when the requests of clients pile up.
            view.review_allowance(resident + self.wal.batch_bytes, limit);
            if !is_settled && resident > limit / 4 * 3 {
                request_purge();
            }
        }
        let is_full = pressure?.room_bytes == 0;
        view.record(node, pressure);
        match (std::mem::replace(&mut self.is_full, is_full), is_full) {
            (false, true) => tracing::warn!(resident, used, "near node.resident_max: refusing writes that add data"),
            (true, false) => tracing::info!(resident, used, "below node.resident_max again: accepting writes"),
            _ => {}
        }
        pressure
    }

    /// Requests compaction when the waste is high and has changed: keys were deleted, or the last round has helped.
    fn review_waste(&mut self, env: &Env, resident: u64, used: u64) {
        let is_short = self.gauge.as_ref().is_some_and(Gauge::is_short);
        let waste = resident.saturating_sub(used);
        // Recent messages take up to a quarter as much as the log.
        let log_bytes = env.facts.settings.node().log_bytes / 4 * 5;
        // Batches that keep up with the disk take at most as much as the rings.
        let is_high = is_short || waste > used / 4 + log_bytes + 2 * self.wal.ring_bytes + PROCESS_BYTES;
        if !is_high {
            self.round = Round::none(env.now);
        } else if used > 0 && self.round.try_advance(env.now, (waste, used), is_short) {
            env.shared.memory.request_compaction();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_that_change_nothing_become_rare() {
        let mut round = Round::none(Instant(0));
        let mut is_due =
            |second: u64, waste| round.try_advance(Instant(second * 1_000_000_000), (waste, 1 << 20), true);
        let seconds: Vec<u64> = (0..100).filter(|second| is_due(*second, 50 << 20)).collect();
        assert_eq!(seconds, [0, 5, 15, 35, 75]);
        assert!(is_due(100, 90 << 20) && is_due(105, 90 << 20), "keys were deleted");
    }
}
