//! Tells a CPU that works through one long turn from one that has stalled. This module is not a stable API.
//!
//! The [failure detector](super::detector) expects each CPU's count of turns to grow. A large removal can take longer than the
//! suspicion time, and a new leader would only have to do the same work. So the node looks at a thread whose count stands still, and
//! counts the look as progress if the thread has used processor time since the last one, or waits for a processor. A thread that is
//! stopped, blocked or dead does neither. No safety argument rests on any of this.
//!
//! A CPU whose acknowledgements wait for a long sync is as silent to its leaders, and a new leader would wait for the same disk. So the
//! node announces that wait like a long turn.
//!
//! # Time and units
//! The node's monotonic clock. A turn begins at the first look that sees its count.

use core::time::Duration;

use crate::base::time::Instant;
use crate::config::Config;

/// A turn that takes longer counts as an endless loop.
pub const TURN_MAX: Duration = Duration::from_secs(60);
/// A runnable thread that gets no processor for this long counts as stalled.
const STARVED_MAX: Duration = Duration::from_secs(2);
/// A shorter turn is ordinary, however often it is looked at.
const TURN_MIN: Duration = Duration::from_millis(10);

/// Returns whether to announce that a CPU has [waited](crate::engine::Engine::awaits_disk_since) for its disk for so long.
///
/// A probe times out after two thirds of the quorum silence, and the node looks at least once in a third. A disk that takes
/// longer than a request may wait counts as stalled.
#[must_use]
pub fn is_long_sync(waited: Duration, config: &Config) -> bool {
    (config.quorum_silence / 6..=config.request_timeout).contains(&waited)
}

/// What the operating system says about a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThreadState {
    /// Whether it runs, or waits only for a processor.
    pub is_runnable: bool,
    /// The processor time that it has used, in any unit.
    pub ticks: u64,
}

/// Watches one CPU from another thread.
#[derive(Debug, Default)]
pub struct TurnWatch(Option<Turn>);

#[derive(Debug)]
struct Turn {
    count: u64,
    began: Instant,
    ticks: Option<u64>,
    /// When the thread was last known to have run.
    ran_at: Instant,
}

impl TurnWatch {
    /// Returns whether the CPU is working through a long turn. `thread` is called only if `count` has not changed.
    pub fn look(&mut self, now: Instant, count: u64, thread: impl FnOnce() -> Option<ThreadState>) -> bool {
        let Some(turn) = self.0.as_mut().filter(|turn| turn.count == count) else {
            self.0 = Some(Turn { count, began: now, ticks: None, ran_at: now });
            return false;
        };
        if !(TURN_MIN..=TURN_MAX).contains(&now.since(turn.began)) {
            return false;
        }
        let Some(thread) = thread() else { return false };
        let has_run = turn.ticks.replace(thread.ticks).is_some_and(|before| before != thread.ticks);
        if has_run {
            turn.ran_at = now;
        }
        has_run || (thread.is_runnable && now.since(turn.ran_at) <= STARVED_MAX)
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;
    use crate::base::ids::{Incarnation, NodeId, ReplicaId};
    use crate::control::policy::detector::{Detector, Heartbeat};

    const SUSPICION_MS: u64 = 150;
    const BEAT_MS_MAX: u64 = 48;
    /// The time to suspect a CPU whose heartbeats show no progress.
    const DETECTION_MS_MAX: u64 = SUSPICION_MS + 2 * BEAT_MS_MAX;

    /// Returns after how many milliseconds of one turn a detector suspects the node. `thread` gets that time.
    fn suspected_after(rng: &mut Rng, thread: impl Fn(u64) -> Option<ThreadState>) -> u64 {
        let from = ReplicaId { node: NodeId(1), incarnation: Incarnation(1) };
        let mut detector = Detector::new(Duration::from_millis(SUSPICION_MS), Vec::new());
        let (mut watch, mut progress, mut ms) = (TurnWatch::default(), 0, 0);
        loop {
            let now = Instant(ms * 1_000_000);
            progress += u64::from(watch.look(now, 7, || thread(ms)));
            let (without_quorum, silent) = Default::default();
            detector.hear(&Heartbeat { from, turns: vec![progress], without_quorum, silent, clock_ns: now.0 }, now);
            if detector.is_suspected(from, now) {
                return ms;
            }
            ms += rng.u64(1..=BEAT_MS_MAX);
        }
    }

    fn assert_detected_from(ms: u64, suspected_after: u64) {
        assert!((ms..=ms + DETECTION_MS_MAX).contains(&suspected_after), "{suspected_after} ms, expected from {ms}");
    }

    #[test]
    fn an_endless_loop_is_suspected_at_the_cap_however_rarely_it_is_scheduled() {
        for seed in 0..20 {
            let rng = &mut Rng::with_seed(seed);
            let ms_per_tick = rng.u64(10..1_500);
            let thread = |ms: u64| Some(ThreadState { is_runnable: true, ticks: ms / ms_per_tick });
            assert_detected_from(60_000, suspected_after(rng, thread));
        }
    }

    #[test]
    fn a_thread_that_blocks_in_a_long_turn_is_suspected_in_the_usual_time() {
        for seed in 0..200 {
            let rng = &mut Rng::with_seed(seed);
            let blocks_at = if rng.bool() { 0 } else { rng.u64(..5_000) };
            let thread = |ms: u64| Some(ThreadState { is_runnable: ms < blocks_at, ticks: ms.min(blocks_at) / 10 });
            assert_detected_from(blocks_at, suspected_after(rng, thread));
        }
    }

    #[test]
    fn a_starved_thread_has_a_shorter_cap_and_an_unknown_one_has_none() {
        for seed in 0..20 {
            let rng = &mut Rng::with_seed(seed);
            assert_detected_from(2_000, suspected_after(rng, |_| Some(ThreadState { is_runnable: true, ticks: 5 })));
            assert_detected_from(0, suspected_after(rng, |_| None));
        }
    }

    #[test]
    fn a_cpu_that_turns_is_not_examined_and_each_turn_has_its_own_cap() {
        let (mut watch, second) = (TurnWatch::default(), |at: u64| Instant(at * 1_000_000_000));
        for count in 0..100 {
            assert!(!watch.look(second(2 * count), count, || unreachable!("the count has changed")));
            assert!(watch.look(second(2 * count + 1), count, || Some(ThreadState { is_runnable: true, ticks: 0 })));
        }
    }
}
