//! What the latency histograms and the slow log need to know about the start of a request.

use quorate_engine::time::Instant;
use quorate_resp::table::CommandRow;

use crate::context::slow_log::ShortKey;

/// A request in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Started {
    pub(crate) at_us: u32,
    /// The index of its command; `None` for a native request.
    pub(crate) row: Option<u16>,
    pub(crate) name: &'static str,
    pub(crate) key: ShortKey,
}

impl Started {
    #[inline]
    pub(crate) fn new(now: Instant, row: &CommandRow, key: &[u8]) -> Self {
        Self { at_us: wrapped_us(now), row: Some(row.index), name: row.name, key: ShortKey::new(key) }
    }
}

/// Wraps every 71 minutes, which is longer than any request that is measured.
#[expect(clippy::cast_possible_truncation, reason = "it is meant to wrap")]
#[inline]
pub(crate) fn wrapped_us(now: Instant) -> u32 {
    (now.0 / 1000) as u32
}
