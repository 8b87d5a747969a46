//! Decides when a CPU that is short of memory looks for victims, and for how long writes may wait for that.
//!
//! # Time and units
//! The host's monotonic clock.

use core::time::Duration;

use super::sampler::{Choice, Round};
use crate::base::ids::GroupId;
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::util::flat::FlatMap;

const INTERVAL: Duration = Duration::from_millis(1);
/// While rounds have no effect.
const STALLED_INTERVAL: Duration = Duration::from_millis(10);
/// With two round trips: how long a leader may take to evict victims.
const PATIENCE: Duration = Duration::from_millis(50);
/// After so long without an eviction, or half the request timeout, writes that do not fit are refused, unless there are victims.
const STALL: Duration = Duration::from_secs(1);

/// One shortage, from its first round until there is room.
#[derive(Debug)]
pub(super) struct Shortage {
    due_at: Instant,
    /// When it began or a key was last evicted, and the engine's count of them then.
    progress: (Instant, u64),
    /// For how long rounds have been tried since then, as of the last one. A pause of this thread does not count.
    tried: (Duration, Instant),
    /// How many keys were looked at since the last candidate.
    fruitless: usize,
    /// Whether that was all of them.
    is_exhausted: bool,
    /// When a round last chose victims.
    chosen_at: Option<Instant>,
    /// How many scripts were suspended on this CPU in the last round.
    suspended_count: usize,
    in_flight: FlatMap<GroupId, InFlight>,
}

/// Victims that a leader has been given.
#[derive(Debug)]
struct InFlight {
    bytes: usize,
    /// Of the replica here. They count as done when it changes.
    evicted_count: Option<u64>,
    deadline: Instant,
}

impl Shortage {
    pub(super) fn new(now: Instant, engine: &Engine) -> Self {
        let progress = (now, engine.evicted_count());
        Self {
            due_at: now,
            progress,
            tried: (Duration::ZERO, now),
            fruitless: 0,
            is_exhausted: false,
            chosen_at: None,
            suspended_count: 0,
            in_flight: FlatMap::new(),
        }
    }

    pub(super) fn due_at(&self) -> Instant {
        self.due_at
    }

    /// A round is due early when a script has ended, because the next one would hold up its group's evictions again.
    pub(super) fn is_due(&self, now: Instant, engine: &Engine) -> bool {
        self.due_at <= now || engine.suspended_count() < self.suspended_count
    }

    /// Begins a round. Returns how many bytes it should choose, and how.
    pub(super) fn begin_round(&mut self, now: Instant, engine: &Engine) -> (usize, Choice) {
        let evicted_count = engine.evicted_count();
        self.tried = (self.tried.0 + now.since(self.tried.1).min(STALLED_INTERVAL), now);
        if evicted_count != self.progress.1 {
            (self.progress, self.tried.0) = ((now, evicted_count), Duration::ZERO);
        }
        self.in_flight.retain(|group, it| now < it.deadline && engine.evicted_count_of(*group) == it.evicted_count);
        let in_flight: usize = self.in_flight.values().map(|it| it.bytes).sum();
        let choice = match self.tried.0 {
            tried if tried < patience(engine) => Choice::Coldest,
            tried if tried < 3 * patience(engine) => Choice::Coolest,
            _ => Choice::Any,
        };
        (engine.eviction_demand().saturating_sub(in_flight), choice)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    pub(super) fn is_busy(&self, group: GroupId) -> bool {
        self.in_flight.contains_key(&group)
    }

    pub(super) fn record_sample(&mut self, now: Instant, engine: &Engine, round: &Round) {
        if !round.victims.is_empty() {
            self.chosen_at = Some(now);
        }
        let may_find_more = round.has_candidates || engine.expects_candidates();
        self.fruitless = if may_find_more { 0 } else { self.fruitless.saturating_add(round.looked) };
        self.is_exhausted = !may_find_more && self.fruitless >= round.key_count;
    }

    pub(super) fn record_in_flight(&mut self, now: Instant, engine: &Engine, group: GroupId, bytes: usize) {
        let (evicted_count, deadline) = (engine.evicted_count_of(group), now.saturating_add(patience(engine)));
        self.in_flight.insert(group, InFlight { bytes, evicted_count, deadline });
    }

    /// Schedules the next round. Returns whether writes should still wait for room.
    pub(super) fn end_round(&mut self, now: Instant, engine: &Engine) -> bool {
        let (timeout, waited) = (engine.settings().request_timeout, now.since(self.progress.0));
        let stall = STALL.min(timeout / 2);
        let is_stalled = self.is_exhausted || waited >= stall;
        self.due_at = now.saturating_add(if is_stalled { STALLED_INTERVAL } else { INTERVAL });
        self.suspended_count = engine.suspended_count();
        // The leader of the victims may be running a script, which other nodes cannot see. Its budget counts only processor
        // time, so on a busy machine it can last until its request times out.
        let script_wait = stall.saturating_add(engine.script_time().saturating_mul(2)).min(timeout);
        let has_victims = !self.is_exhausted && self.chosen_at.is_some_and(|at| now.since(at) < stall);
        !is_stalled || (has_victims && waited < script_wait)
    }
}

fn patience(engine: &Engine) -> Duration {
    PATIENCE + 2 * engine.settings().round_trip()
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use super::*;
    use crate::base::ids::NodeId;
    use crate::config::Config;
    use crate::testing::cluster::Cluster;

    #[test]
    fn rounds_without_effect_become_less_selective_but_a_pause_does_not_count() {
        let config = Config { log_bytes: 4 << 20, value_bytes_max: 4 << 10, ..Config::default() };
        let mut cluster = Cluster::start(1, 1, 1, 1, config);
        let engine = cluster.engine_mut(NodeId(1));
        let mut shortage = Shortage::new(Instant(0), engine);
        let mut choices = Vec::from_iter((500..900).map(|ms| shortage.begin_round(Instant(ms * 1_000_000), engine).1));
        choices.dedup();
        assert_eq!(choices, [Choice::Coldest, Choice::Coolest, Choice::Any]);
    }

    #[test]
    fn writes_wait_for_victims_until_a_script_must_have_timed_out() {
        let config = Config { log_bytes: 4 << 20, value_bytes_max: 4 << 10, ..Config::default() };
        let mut cluster = Cluster::start(1, 1, 1, 1, config);
        let engine = cluster.engine_mut(NodeId(1));
        let timeout = engine.settings().request_timeout;
        engine.shared_mut().evaluations.time = timeout / 2;
        let mut shortage = Shortage::new(Instant(0), engine);
        for (waited, should_wait) in [(timeout / 100 * 99, true), (timeout, false)] {
            let now = Instant(0).saturating_add(waited);
            shortage.chosen_at = Some(now);
            assert_eq!(shortage.end_round(now, engine), should_wait);
        }
    }
}
