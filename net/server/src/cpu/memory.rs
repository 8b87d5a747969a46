//! Hands the nodes' memory reports to the engine, runs its compaction, and frees the buffers of idle connections. Clients that
//! exceed their budget are closed before a report can evict a key.
//!
//! # Bounds
//! Each maintenance loads four atomics. Once a second it visits the connections and groups.
//! It visits the connections more often while they may exceed their budget, and for each report that asks for eviction.

use std::time::Duration;

use quorate_engine::engine::{Compaction, Engine};
use quorate_engine::memory::Pressure;
use quorate_engine::time::Instant;

use super::connections::Connections;
use super::connections::table::Conn;
use super::env::Env;
use super::front::Front;

/// How often buffers are looked at, and for how long a connection must have sent nothing to lose them.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// How often the buffers are added up while they may exceed their budget.
const CROWDED_REVIEW_EVERY: Duration = Duration::from_millis(5);
/// How long eviction waits for the buffers of closed clients, who may keep coming back.
const DEFERRAL_MAX: Duration = Duration::from_secs(3);
/// Tracked keys may take as much as the buffers of clients, and this fraction of that while the node is full.
const TRACKING_WHEN_FULL: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Upkeep {
    /// The version of the reports that the engine has.
    seen: u64,
    /// The rounds that were requested.
    compactions: u64,
    compaction: Compaction,
    released_at: Instant,
    reviewed_at: Instant,
    /// This CPU's part of the node's overrun.
    overrun_bytes: usize,
    /// Since when every report of this node has asked for eviction.
    excess_since: Option<Instant>,
}

impl Upkeep {
    pub(super) fn maintain(&mut self, engine: &mut Engine, Front { env, conns, subscriptions, .. }: &mut Front) {
        let (view, cpus) = (&env.shared.memory, u64::from(env.facts.cpu_count));
        if engine.is_installing_snapshot() {
            view.record_catching_up(env.now);
        }
        let mut own = None;
        view.read_new(&mut self.seen, |node, report| match report.map(|it| it.share(cpus)) {
            Some(report) if node == env.facts.node => own = Some(report),
            report => engine.set_memory_pressure(node, report),
        });
        self.review_clients(env, conns, own);
        if let Some(mut own) = own {
            if let Some(allowance) = view.allowance_bytes() {
                let divisor = if own.room_bytes == 0 { TRACKING_WHEN_FULL } else { 1 };
                subscriptions.limit_tracking(allowance / cpus / divisor);
            }
            if self.record_excess(env.now, own.excess_bytes) && view.awaits_purge(env.now) {
                own.excess_bytes = 0;
            }
            engine.set_memory_pressure(env.facts.node, Some(own));
        }
        let requested = view.compactions();
        if std::mem::replace(&mut self.compactions, requested) != requested {
            self.compaction.begin();
        }
        if env.now.since(self.released_at) < IDLE_AFTER {
            return;
        }
        self.released_at = env.now;
        engine.release_idle_receipts(env.now);
        for (_, conn) in conns.table.iter_mut() {
            match conn {
                Conn::Resp(resp) if resp.parting.idle_time(env.now) >= IDLE_AFTER => resp.release_buffers(),
                Conn::Resp(_) => {}
                Conn::Native(native) => native.reader.iter_mut().for_each(|reader| reader.release_if_unused()),
            }
        }
    }

    pub(super) fn compact(&mut self, engine: &mut Engine) {
        engine.compact(&mut self.compaction);
    }

    #[inline]
    pub(super) fn is_compacting(&self) -> bool {
        self.compaction.is_running()
    }

    /// Records what a report of this node asks to evict. Returns whether there is an excess that may still wait.
    fn record_excess(&mut self, now: Instant, bytes: u64) -> bool {
        self.excess_since = (bytes > 0).then_some(self.excess_since.unwrap_or(now));
        self.excess_since.is_some_and(|since| now.since(since) < DEFERRAL_MAX)
    }

    /// Keeps the clients within their budget. `report`: this node's, if it is new.
    fn review_clients(&mut self, env: &Env, conns: &mut Connections, report: Option<Pressure>) {
        let Some(allowance) = env.shared.memory.allowance_bytes() else { return };
        conns.budget.set_allowance(allowance / u64::from(env.facts.cpu_count));
        conns.budget.set_overrun_elsewhere(env.shared.memory.overrun_beside(self.overrun_bytes));
        let is_crowded = conns.budget.may_be_exceeded(conns.outbox.queued_bytes_total());
        let interval = if is_crowded { CROWDED_REVIEW_EVERY } else { IDLE_AFTER };
        if env.now.since(self.reviewed_at) >= interval || report.is_some_and(|report| report.excess_bytes > 0) {
            self.reviewed_at = env.now;
            if conns.close_largest(env.now) {
                env.shared.memory.record_closed(env.now);
            }
            env.shared.memory.replace_overrun(&mut self.overrun_bytes, conns.budget.overrun_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_excess_stops_waiting() {
        let mut upkeep = Upkeep::default();
        let reports = [(0, 9), (2, 9), (3, 9), (60, 9), (61, 0), (62, 9)];
        let may_wait =
            reports.map(|(second, bytes): (u64, u64)| upkeep.record_excess(Instant(second * 1_000_000_000), bytes));
        assert_eq!(may_wait, [true, true, false, false, false, true]);
    }
}
