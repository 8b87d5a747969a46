//! Limits the rate of snapshot transfers, over all groups that one CPU leads.
//!
//! Building and installing chunks takes CPU time on both sides, so unthrottled transfers would delay clients.
//!
//! Each transfer reserves a send time for its next chunk. Reservations are spaced by chunk size divided by rate. Unused
//! time accumulates up to [`BURST`].
//!
//! With an adaptive rate, a CPU whose clients are idle also sends *extra* chunks, which reserve nothing. They share one window, so
//! the sender, the link or the receiver sets their speed, whichever is slowest. A chunk whose time has come never waits for that window.
//!
//! # Bounds
//! Extra chunks start only while less than [`EXTRA_CHUNKS_MAX`] times `chunk_bytes` of them is unacknowledged, paused transfers
//! included. That bounds what they add to a turn at either end, and to the queue of a thin link. They also count against their group's window.
//!
//! # Time and units
//! The leader's monotonic clock.
//!
//! # Source
//! The generic cell rate algorithm: ITU-T I.371, "Traffic control and congestion control in B-ISDN", annex A.

use core::time::Duration;

use crate::base::ids::GroupId;
use crate::base::time::{Instant, nanos};
use crate::config::Settings;
use crate::protocol::message::StreamId;

/// How far the schedule may lag behind the clock.
const BURST: Duration = Duration::from_millis(4);
/// With the defaults, 256 KiB: about a millisecond of work, and what `copy_rate` sends in 21 ms.
const EXTRA_CHUNKS_MAX: usize = 16;
/// Each review that finds new requests suspends extra chunks for this much longer. So 50 scattered requests a second stop them.
const HOLD: Duration = Duration::from_millis(20);
/// Holds add up to this, which bridges the gaps in a steady load.
const HOLD_MAX: Duration = Duration::from_millis(200);
/// The time between reviews while clients are idle, and while they are not.
const REVIEW_IDLE: Duration = Duration::from_millis(1);
const REVIEW_BUSY: Duration = Duration::from_millis(10);
/// A review visits every group, so with many groups reviews are this far apart for each.
const REVIEW_NS_PER_GROUP: u64 = 4_000;
/// Reviews end this long after the last reservation.
const LINGER: Duration = Duration::from_secs(1);

/// The rate limiter for snapshot chunks.
#[derive(Debug, Default, Hash)]
pub(crate) struct Pace {
    /// The earliest unreserved send time.
    next: Instant,
    /// `None` unless an adaptive transfer is in progress. It wakes no one: the next turn does the review.
    review_at: Option<Instant>,
    /// [`Activity::count`] at the last review.
    activity_count: u64,
    held_until: Instant,
    is_idle: bool,
    /// The unacknowledged extra chunks.
    extra: Vec<ExtraChunk>,
}

/// A chunk that was sent ahead of the schedule.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct ExtraChunk {
    pub(crate) group: GroupId,
    pub(crate) stream: StreamId,
    pub(crate) sequence: u32,
    /// At least `chunk_bytes`.
    pub(crate) bytes: usize,
}

/// What a CPU has done for clients.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Activity {
    /// Changes with every request. Its value means nothing.
    pub(crate) count: u64,
    pub(crate) group_count: usize,
}

impl Pace {
    /// Reserves a send time for `bytes`. They count against the rate even if they are never sent.
    pub(crate) fn reserve(&mut self, settings: &Settings, bytes: usize, now: Instant) -> Instant {
        let at = self.next.max(Instant(now.0.saturating_sub(nanos(BURST))));
        let share_ns = (bytes as u64).saturating_mul(1_000_000_000) / settings.copy_rate as u64;
        self.next = at.saturating_add(Duration::from_nanos(share_ns));
        if settings.has_adaptive_copy_rate() {
            self.review_at.get_or_insert(now);
        }
        at
    }

    /// Whether a chunk may leave before its reserved time.
    pub(crate) fn allows_extra(&self, settings: &Settings) -> bool {
        let window_bytes = EXTRA_CHUNKS_MAX * settings.chunk_bytes;
        self.is_idle && self.extra.iter().map(|chunk| chunk.bytes).sum::<usize>() < window_bytes
    }

    pub(crate) fn record_extra(&mut self, chunk: ExtraChunk) {
        self.extra.push(chunk);
    }

    /// Frees the window of the extra chunks that are acknowledged, or whose transfer has ended.
    pub(crate) fn retain_extra(&mut self, is_in_flight: impl FnMut(&ExtraChunk) -> bool) {
        self.extra.retain(is_in_flight);
    }

    #[inline]
    pub(crate) fn is_review_due(&self, now: Instant) -> bool {
        self.review_at.is_some_and(|at| at <= now)
    }

    /// Decides whether clients count as idle until the next review.
    pub(crate) fn review(&mut self, activity: Activity, now: Instant) {
        if core::mem::replace(&mut self.activity_count, activity.count) != activity.count {
            self.held_until = self.held_until.max(now).saturating_add(HOLD).min(now.saturating_add(HOLD_MAX));
        }
        let is_copying = now < self.next.saturating_add(LINGER);
        self.is_idle = is_copying && self.held_until <= now;
        let interval = if self.is_idle { REVIEW_IDLE } else { REVIEW_BUSY };
        let interval = interval.max(Duration::from_nanos(activity.group_count as u64 * REVIEW_NS_PER_GROUP));
        self.review_at = is_copying.then_some(now.saturating_add(interval));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn adaptive() -> Settings {
        Config::default().build().unwrap().with_node_defaults()
    }

    /// Returns in how many milliseconds of a second extra chunks may leave, given the count of requests at each.
    fn idle_ms(settings: &Settings, count_at: fn(u64) -> u64) -> usize {
        let (mut pace, mut idle_ms) = (Pace::default(), 0);
        for ms in 0..1_000 {
            let now = Instant(ms * 1_000_000);
            pace.reserve(settings, 1_000, now);
            if pace.is_review_due(now) {
                pace.review(Activity { count: count_at(ms), group_count: 64 }, now);
            }
            idle_ms += usize::from(pace.allows_extra(settings));
        }
        idle_ms
    }

    #[test]
    fn extra_chunks_use_the_time_that_clients_leave() {
        assert_eq!(idle_ms(&adaptive(), |_| 0), 1_000);
        assert_eq!(idle_ms(&adaptive(), |ms| 1 + ms / 200), 900, "a trickle");
        assert_eq!(idle_ms(&adaptive(), |ms| 1 + ms / 15), 0, "a steady load");
        assert_eq!(idle_ms(&adaptive(), |ms| ms.saturating_sub(499)), 500, "a load that begins");
        assert_eq!(idle_ms(&adaptive(), |ms| 1 + ms.min(500)), 300, "a load that ends");
    }

    #[test]
    fn a_fixed_rate_allows_no_extra_chunks() {
        assert_eq!(idle_ms(&adaptive().with_adaptive_copy_rate(false), |_| 0), 0);
    }

    #[test]
    fn all_groups_share_the_window_and_reviews_end_with_the_transfers() {
        let (settings, mut pace) = (adaptive(), Pace::default());
        let idle = Activity { count: 0, group_count: 4 };
        pace.reserve(&settings, 1_000, Instant(0));
        pace.review(idle, Instant(0));
        for group in (0..4).map(GroupId) {
            assert!(pace.allows_extra(&settings));
            pace.record_extra(ExtraChunk { group, stream: StreamId(1), sequence: 0, bytes: 64 << 10 });
        }
        assert!(!pace.allows_extra(&settings));
        pace.retain_extra(|chunk| chunk.group != GroupId(0));
        assert!(pace.allows_extra(&settings));
        pace.review(idle, Instant(nanos(2 * LINGER)));
        assert!(!pace.allows_extra(&settings));
        assert!(!pace.is_review_due(Instant(u64::MAX)));
    }

    #[test]
    fn places_are_a_share_apart_and_little_of_what_was_not_used_is_made_up_for() {
        let settings = Config { copy_rate: 1_000_000, ..Config::default() }.build().unwrap();
        let mut pace = Pace::default();
        let start = Instant(1_000_000_000);
        let places: Vec<Instant> = (0..7).map(|_| pace.reserve(&settings, 1_000, start)).collect();
        let expected: Vec<Instant> =
            (0..7).map(|number| Instant(start.0 + number * 1_000_000 - nanos(BURST))).collect();
        assert_eq!(places, expected);
        // One that is longer has the next wait.
        let before = pace.reserve(&settings, 5_000, start);
        assert_eq!(pace.reserve(&settings, 1_000, start), before.saturating_add(Duration::from_millis(5)));
    }
}
