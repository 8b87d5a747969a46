//! Watches this node's CPUs for [long turns](quorate_engine::control::long_turns), and tells those who wait for them.
//!
//! A long turn counts as progress in heartbeats and health checks. The leaders on other nodes wait for this one's replicas, and the
//! CPU itself learns afterwards that the silence of its followers was its own. A long sync is only announced to the other nodes, because
//! the CPU goes on turning and hears its followers.
//!
//! An idle CPU sleeps for less than two heartbeats, and is woken only if it oversleeps. A virtual processor that its host has
//! descheduled fires no timers, so its thread would look blocked. Once woken, it counts as waiting for a processor.

use std::sync::atomic::Ordering;

use quorate_engine::control::long_turns::{ThreadState, TurnWatch, is_long_sync};
use quorate_engine::ids::CpuId;
use quorate_engine::time::Instant;

use super::env::Env;
use super::network::Network;

#[derive(Default)]
pub(super) struct LongTurns {
    /// By CPU.
    watches: Vec<CpuWatch>,
    look_at: Instant,
}

impl LongTurns {
    pub(super) fn wake_at(&self) -> Instant {
        self.look_at
    }

    pub(super) fn look(&mut self, env: &Env, net: &mut Network) {
        // Two looks find a long turn, and the notice must arrive before a leader gives up. At the default timeouts, heartbeats
        // come more often, so this timer never fires.
        self.look_at = env.now.saturating_add(env.facts.engine.quorum_silence / 3);
        // A load is no turn, and nobody waits for it.
        if env.shared.is_loading.load(Ordering::Acquire) {
            return;
        }
        self.watches.resize_with(usize::from(env.facts.cpu_count), CpuWatch::default);
        let mut is_any_long = false;
        for ((watch, counters), cpu) in self.watches.iter_mut().zip(env.shared.all_counters()).zip(0..) {
            let sample = Sample { turns: counters.turns.load(Ordering::Relaxed), is_idle: counters.thread.is_idle() };
            if watch.look(env.now, sample, || counters.thread.read()) {
                counters.long_turn_looks.fetch_add(1, Ordering::Relaxed);
                env.shared.exchange.post_own_long_turn(CpuId(cpu), env.facts.node);
                is_any_long = true;
            }
            let since_ns = counters.awaits_disk_since_ns.load(Ordering::Relaxed);
            is_any_long |= since_ns != 0 && is_long_sync(env.now.since(Instant(since_ns)), &env.facts.engine);
        }
        if self.watches.iter().any(|watch| watch.has_overslept) {
            env.shared.exchange.wake_cpus();
        }
        if is_any_long {
            net.announce_long_turn();
        }
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Sample {
    turns: u64,
    is_idle: bool,
}

#[derive(Default)]
struct CpuWatch {
    turn: TurnWatch,
    last: Sample,
    /// Whether `last` has been the same for two looks.
    is_still: bool,
    has_overslept: bool,
}

impl CpuWatch {
    /// Returns whether the CPU is working through a long turn, or waiting for a processor.
    fn look(&mut self, now: Instant, sample: Sample, thread: impl FnOnce() -> Option<ThreadState>) -> bool {
        // An idle thread is examined only once its timer should have woken it.
        let is_examined = !sample.is_idle || self.is_still;
        self.is_still = std::mem::replace(&mut self.last, sample) == sample;
        self.has_overslept = sample.is_idle && is_examined && self.is_still;
        // Leaving a sleep begins a new turn.
        let count = 2 * sample.turns + u64::from(sample.is_idle);
        self.turn.look(now, count, || is_examined.then(thread).flatten())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the looks that find a runnable thread in a long turn.
    fn long_looks(samples: &[(u64, bool)]) -> Vec<u64> {
        let (mut watch, mut long) = (CpuWatch::default(), Vec::new());
        for (look, &(turns, is_idle)) in (0_u64..).zip(samples) {
            let thread = || Some(ThreadState { is_runnable: true, ticks: 0 });
            long.extend(watch.look(Instant(look * 40_000_000), Sample { turns, is_idle }, thread).then_some(look));
        }
        long
    }

    #[test]
    fn only_a_sleep_that_spans_three_looks_needs_a_wakeup() {
        let mut watch = CpuWatch::default();
        let overslept = [1, 1, 2, 2, 2, 3].map(|turns| {
            watch.look(Instant(0), Sample { turns, is_idle: true }, || None);
            watch.has_overslept
        });
        assert_eq!(overslept, [false, false, false, false, true, false]);
    }

    #[test]
    fn a_thread_that_has_just_woken_is_in_no_long_turn() {
        assert!(long_looks(&[(1, true), (1, true), (2, true), (2, false), (3, true)]).is_empty());
    }

    #[test]
    fn a_long_turn_is_found_at_the_second_look_and_a_starved_sleeper_at_the_third() {
        assert_eq!(long_looks(&[(1, false); 3]), [1, 2]);
        assert_eq!(long_looks(&[(1, true); 3]), [2]);
    }
}
