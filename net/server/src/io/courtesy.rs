//! Shares the processor between slices of long work.

use std::time::Duration;

use quorate_engine::time::Instant;

use super::clock;

/// A yield that takes longer has gone to a thread that keeps the processor.
const YIELD_MAX: Duration = Duration::from_micros(500);

/// Offers the processor to other threads between slices. Otherwise the kernel would let a follower or a client that
/// shares it wait for milliseconds.
#[derive(Debug, Default)]
pub(crate) struct Courtesy {
    /// Beside a thread that never yields, this one would get one slice for each of that thread's time slices.
    keeps_until: Instant,
}

impl Courtesy {
    /// Returns the time after the yield, if there was one.
    #[cold]
    pub(crate) fn try_yield(&mut self) -> Option<Instant> {
        let before = Some(clock::now()).filter(|now| *now >= self.keeps_until)?;
        std::thread::yield_now();
        let after = clock::now();
        if after.since(before) > YIELD_MAX {
            self.keeps_until = after.saturating_add(after.since(before));
        }
        Some(after)
    }
}
