//! Tells a peer that is starting from one that stays unregistered. Both reject handshakes, but only the second is a fault.

use std::time::Duration;

use quorate_engine::time::Instant;

/// How long a start may take beyond the suspicion time, which a node may have to wait after a crash.
const START_MAX: Duration = Duration::from_secs(5);
/// A peer is dialled every second. After a longer gap than this, a rejection comes from another start.
const GAP_MAX: Duration = Duration::from_secs(5);

/// The consecutive rejections of one peer.
#[derive(Debug, Default)]
pub(super) struct Rejections {
    /// When the first and the last arrived.
    span: Option<(Instant, Instant)>,
    is_reported: bool,
}

impl Rejections {
    /// Records a rejection. Returns `true` for the first one that a start does not explain.
    pub(super) fn record(&mut self, now: Instant, suspicion: Duration) -> bool {
        let first = self.span.filter(|(_, last)| now.since(*last) <= GAP_MAX).map_or(now, |(first, _)| first);
        self.span = Some((first, now));
        let is_late = now.since(first) > suspicion + START_MAX;
        let was_reported = std::mem::replace(&mut self.is_reported, is_late);
        is_late && !was_reported
    }

    /// Whether they have only just begun. A peer that has crashed usually registers after one suspicion time.
    pub(super) fn are_brief(&self, suspicion: Duration) -> bool {
        self.span.is_some_and(|(first, last)| last.since(first) <= 2 * suspicion)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lasting_rejections_are_reported_once_for_each_start() {
        let mut rejections = Rejections::default();
        let is_reported = |second: &u64| rejections.record(Instant(second * 1_000_000_000), Duration::from_secs(1));
        let reported: Vec<u64> = (0..3).chain(100..120).chain(200..220).filter(is_reported).collect();
        assert_eq!(reported, [107, 207]);
    }
}
