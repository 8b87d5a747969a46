//! Tells an engine how busy its simulated thread is, as often as the daemon does. Times are on the node's clock.

use core::mem::take;
use core::time::Duration;

use crate::base::time::Instant;
use crate::engine::Engine;

/// An estimate of what a turn costs, apart from the work that takes simulated time.
const TURN_COST: Duration = Duration::from_micros(10);

#[derive(Default)]
pub(super) struct Meter {
    /// When this period began; `None` before the first turn.
    began: Option<Instant>,
    busy: Duration,
}

impl Meter {
    /// Counts a turn that ends `now`, and whose `work` has taken simulated time.
    pub(super) fn record_turn(&mut self, engine: &mut Engine, now: Instant, work: Duration) {
        self.busy += TURN_COST + work;
        let elapsed = now.since(*self.began.get_or_insert(now));
        if elapsed >= Engine::LOAD_PERIOD {
            self.began = Some(now);
            engine.record_busy_time(elapsed, take(&mut self.busy));
        }
    }
}
