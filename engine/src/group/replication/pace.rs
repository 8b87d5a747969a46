//! Decides which copy of one CPU takes the next step: a snapshot that it sends or installs, or a follower that it catches up.
//!
//! A group *claims* a step, which the [background job](crate::engine) takes when the scheduler allows.
//!
//! Each transfer reserves a send time for its next chunk. Reservations are spaced by chunk size divided by rate. Unused
//! time accumulates up to [`BURST`].
//!
//! With an adaptive rate, transfers also send *extra* chunks, which reserve nothing. They share one window, so the sender, the
//! link or the receiver sets their speed, whichever is slowest. The window shrinks once they queue, since requests would wait in the
//! same queue. A chunk whose time has come never waits for that window.
//!
//! # Bounds
//! One claim of each kind for each group. Extra chunks start only while less than the window is unacknowledged, paused transfers
//! included. They also count against their group's window.
//!
//! # Time and units
//! The leader's monotonic clock.
//!
//! # Source
//! The generic cell rate algorithm: ITU-T I.371, "Traffic control and congestion control in B-ISDN", annex A.

use core::ops::Bound;
use core::time::Duration;
use std::collections::BTreeSet;

use crate::base::ids::GroupId;
use crate::base::time::{Instant, nanos};
use crate::config::Settings;
use crate::protocol::message::StreamId;

/// How far the schedule may lag behind the clock.
const BURST: Duration = Duration::from_millis(4);
/// The window, in chunks. By default the least takes half a millisecond at 1 Gbit/s, and the most is 1 MiB.
const WINDOW_LEN_MIN: usize = 4;
const WINDOW_LEN_MAX: usize = 64;
/// A chunk has queued if its acknowledgement takes this much longer than the quickest one.
const QUEUEING_MAX: Duration = Duration::from_micros(500);
/// After a pause of this length, the transfers may be to other nodes.
const FORGET_AFTER: Duration = Duration::from_secs(1);

/// The queue and the rate limiter of copies.
#[derive(Debug, Default, Hash)]
pub(crate) struct Pace {
    claims: BTreeSet<Claim>,
    /// By [`Step`]: the group that was served last.
    served: [GroupId; 4],
    /// Whether the last step sent entries. A chunk whose time has come is next then, so neither starves the other.
    has_served_entries: bool,
    /// The earliest unreserved send time.
    next: Instant,
    /// The unacknowledged extra chunks.
    extra: Vec<ExtraChunk>,
    /// By how many chunks the window exceeds the least.
    growth: usize,
    /// The quickest acknowledgement of an extra chunk, and when to forget it.
    quickest: (Duration, Instant),
    resends_at_once: bool,
}

/// A group's wish for a step. The least goes first, and groups with equal wishes take turns.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Claim {
    pub(crate) step: Step,
    pub(crate) need: Need,
    pub(crate) group: GroupId,
}

/// What a copy does next.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    /// Installs a chunk, for which its sender waits.
    Install,
    /// Sends committed entries, before they leave the log.
    Entries,
    /// Sends a chunk whose time has come, or a piece of one.
    Chunk,
    ExtraChunk,
}

/// What depends on a copy.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// The group cannot commit until it ends.
    Quorum,
    Redundancy,
}

/// A chunk that was sent ahead of the schedule.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct ExtraChunk {
    pub(crate) group: GroupId,
    pub(crate) stream: StreamId,
    pub(crate) sequence: u32,
    /// At least `chunk_bytes`.
    pub(crate) bytes: usize,
    pub(crate) sent_at: Instant,
}

impl Pace {
    /// Whether a leader pauses before it resends entries that a peer keeps dropping.
    pub(crate) fn pauses_resends(&self) -> bool {
        !self.resends_at_once
    }

    #[cfg(feature = "testing")]
    pub(crate) fn resend_at_once(&mut self) {
        self.resends_at_once = true;
    }

    pub(crate) fn claim(&mut self, claim: Claim) {
        self.claims.insert(claim);
    }

    #[inline]
    pub(crate) fn has_claims(&self) -> bool {
        !self.claims.is_empty()
    }

    /// Whether a claim can be served now.
    #[inline]
    pub(crate) fn has_work(&self, settings: &Settings) -> bool {
        self.has_claims() && self.next_claim(settings).is_some()
    }

    #[inline(never)]
    pub(crate) fn next_claim(&self, settings: &Settings) -> Option<Claim> {
        let chunks = Claim { step: Step::Chunk, need: Need::Quorum, group: GroupId(0) }..;
        let chunk = self.claims.range(chunks).next().filter(|it| self.has_served_entries && it.step == Step::Chunk);
        let first = chunk.or(self.claims.first());
        let first = *first.filter(|it| it.step != Step::ExtraChunk || self.allows_extra(settings))?;
        let served = Claim { group: self.served[first.step as usize], ..first };
        let next = self.claims.range((Bound::Excluded(served), Bound::Unbounded)).next();
        Some(next.copied().filter(|next| (next.step, next.need) == (first.step, first.need)).unwrap_or(first))
    }

    pub(crate) fn record_served(&mut self, claim: Claim) {
        self.claims.remove(&claim);
        self.served[claim.step as usize] = claim.group;
        self.has_served_entries = claim.step == Step::Entries;
    }

    /// Reserves a send time for `bytes`. They count against the rate even if they are never sent.
    pub(crate) fn reserve(&mut self, settings: &Settings, bytes: usize, now: Instant) -> Instant {
        let at = self.next.max(Instant(now.0.saturating_sub(nanos(BURST))));
        let share_ns = (bytes as u64).saturating_mul(1_000_000_000) / settings.copy_rate as u64;
        self.next = at.saturating_add(Duration::from_nanos(share_ns));
        at
    }

    /// Whether the window has room for an extra chunk.
    pub(crate) fn allows_extra(&self, settings: &Settings) -> bool {
        let window_bytes = (WINDOW_LEN_MIN + self.growth) * settings.chunk_bytes;
        self.extra.iter().map(|chunk| chunk.bytes).sum::<usize>() < window_bytes
    }

    pub(crate) fn record_extra(&mut self, chunk: ExtraChunk) {
        self.extra.push(chunk);
    }

    /// Frees the window of a transfer's chunks through `sequence`, and adapts it to how long they have taken.
    pub(crate) fn record_ack(&mut self, transfer: (GroupId, StreamId), sequence: u32, now: Instant) {
        for chunk in self.extra.extract_if(.., |it| (it.group, it.stream) == transfer && it.sequence <= sequence) {
            let (delay, (quickest, forget_at)) = (now.since(chunk.sent_at), self.quickest);
            let (quickest, growth) = if now < forget_at { (quickest.min(delay), self.growth) } else { (delay, 0) };
            self.quickest = (quickest, now.saturating_add(FORGET_AFTER));
            let growth = if delay > quickest + QUEUEING_MAX { growth.saturating_sub(1) } else { growth + 1 };
            self.growth = growth.min(WINDOW_LEN_MAX - WINDOW_LEN_MIN);
        }
    }

    /// Frees the window of the extra chunks whose transfer has ended.
    pub(crate) fn retain_extra(&mut self, is_in_flight: impl FnMut(&ExtraChunk) -> bool) {
        self.extra.retain(is_in_flight);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::config::Config;

    const TRANSFER: (GroupId, StreamId) = (GroupId(0), StreamId(1));

    fn extra(sequence: u32, bytes: usize, sent_at: Instant) -> ExtraChunk {
        ExtraChunk { group: TRANSFER.0, stream: TRANSFER.1, sequence, bytes, sent_at }
    }

    /// Sends extra chunks over a link that takes `chunk_us` for each. Returns the longest time that one of the later ones has
    /// waited for the link, and how busy that was, in percent.
    fn run_link(chunk_us: u64, round_trip_us: u64) -> (u64, u64) {
        let (settings, mut pace) = (Config::default().build().unwrap(), Pace::default());
        let (mut acks, mut now_us, mut free_us, mut waited_us) = (VecDeque::new(), 0, 0, 0);
        for sequence in 0..2_000 {
            while !pace.allows_extra(&settings) {
                let (acked, at_us) = acks.pop_front().unwrap();
                now_us = at_us;
                pace.record_ack(TRANSFER, acked, Instant(now_us * 1_000));
            }
            pace.record_extra(extra(sequence, settings.chunk_bytes, Instant(now_us * 1_000)));
            free_us = now_us.max(free_us);
            waited_us = if sequence < 1_000 { 0 } else { waited_us.max(free_us - now_us) };
            free_us += chunk_us;
            acks.push_back((sequence, free_us + round_trip_us));
        }
        (waited_us, 2_000 * chunk_us * 100 / free_us)
    }

    #[test]
    fn extra_chunks_fill_a_link_but_not_its_queue() {
        for (chunk_us, round_trip_us) in [(131, 50), (131, 500), (13, 500)] {
            let (waited_us, busy_percent) = run_link(chunk_us, round_trip_us);
            assert!(waited_us <= 2_000 && busy_percent >= 85, "{waited_us} us, {busy_percent}%");
        }
    }

    #[test]
    fn groups_take_turns_and_those_without_a_quorum_go_first() {
        let (settings, mut pace) = (Config::default().build().unwrap(), Pace::default());
        let claim = |need, group| Claim { step: Step::ExtraChunk, need, group: GroupId(group) };
        (1..=4).for_each(|group| pace.claim(claim(if group > 2 { Need::Quorum } else { Need::Redundancy }, group)));
        let serve = |_| {
            let claim = pace.next_claim(&settings).unwrap();
            pace.record_served(claim);
            pace.claim(claim);
            claim.group.0
        };
        assert_eq!([(); 4].map(serve), [3, 4, 3, 4]);
        pace.record_extra(extra(0, WINDOW_LEN_MIN * settings.chunk_bytes, Instant(0)));
        assert!(!pace.has_work(&settings), "all groups share the window");
        pace.claim(Claim { step: Step::Chunk, ..claim(Need::Redundancy, 1) });
        assert!(pace.has_work(&settings), "a chunk whose time has come does not wait for it");
    }

    #[test]
    fn entries_and_chunks_whose_time_has_come_take_turns() {
        let (settings, mut pace) = (Config::default().build().unwrap(), Pace::default());
        for (step, group) in [(Step::Entries, 1), (Step::Chunk, 2), (Step::ExtraChunk, 3)] {
            pace.claim(Claim { step, need: Need::Redundancy, group: GroupId(group) });
        }
        let serve = |_| {
            let claim = pace.next_claim(&settings).unwrap();
            pace.record_served(claim);
            pace.claim(claim);
            claim.group.0
        };
        assert_eq!([(); 4].map(serve), [1, 2, 1, 2]);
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
