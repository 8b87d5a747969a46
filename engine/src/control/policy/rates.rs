//! Whose clock goes too fast or too slow: leases rest on clocks whose rates differ by less than a bound.
//!
//! A core node reads each node's clock by a round trip, which gives the offset of the two clocks to within half its duration. If the
//! offset changes from window to window by more than that error, one clock is faster than the other. A backlog only widens the error.
//! A node is *off* if at most half of the clocks, its own included, agree with it: of two clocks that differ, both are.
//!
//! # Time and units
//! Windows of [`WINDOW`] on the receiver's clock, counted from the first reading in each. Rates in parts per million, relative to
//! the receiver's clock. Two clocks disagree if they differ by more than [`CLOCK_DRIFT_PPM`] and by the error of the readings,
//! at least [`JITTER`], over the time in which they were compared.
//!
//! # Bounds
//! Six windows of each node.

use core::time::Duration;
use std::collections::VecDeque;

use crate::base::time::{Instant, nanos};
use crate::config::CLOCK_DRIFT_PPM;

/// How long the best reading is looked for.
pub const WINDOW: Duration = Duration::from_secs(2);
/// Over how many windows rates are compared at most.
const WINDOWS_MAX: usize = 6;
/// Over how many windows they are compared at least.
const WINDOWS_MIN: usize = 4;
/// How much the minimum network delay may vary between windows.
pub const JITTER: Duration = Duration::from_millis(50);

/// Estimates one incarnation's clock rate relative to the receiver's.
#[derive(Clone, Debug, Default)]
pub(in crate::control) struct Rate {
    /// The last one is not over.
    windows: VecDeque<Window>,
}

/// A reading of another node's clock.
#[derive(Clone, Copy, Debug)]
pub struct RoundTrip {
    /// When the request left, on the local clock.
    pub sent: Instant,
    /// What the other clock showed when it was answered.
    pub remote: Instant,
    /// When the reply arrived, on the local clock.
    pub received: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Window {
    since: Instant,
    best: Reading,
}

/// Ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Reading {
    error: Duration,
    /// How far the other clock lay behind, and when.
    behind_ns: i64,
    at: Instant,
}

impl Rate {
    pub(in crate::control) fn record_round_trip(&mut self, RoundTrip { sent, remote: theirs, received }: RoundTrip) {
        let error = received.since(sent) / 2;
        let mine = sent.min(received).saturating_add(error);
        let signed = |at: Instant| i64::try_from(at.0).unwrap_or(i64::MAX);
        let reading = Reading { error, behind_ns: signed(mine).saturating_sub(signed(theirs)), at: mine };
        match self.windows.back_mut().filter(|window| mine.since(window.since) < WINDOW) {
            Some(window) => window.best = window.best.min(reading),
            None => {
                self.windows.push_back(Window { since: mine, best: reading });
                if self.windows.len() > WINDOWS_MAX + 1 {
                    self.windows.pop_front();
                }
            }
        }
    }

    /// Returns by how much the other clock is faster than the receiver's, in parts per million, and how far that may be wrong; `None`
    /// until they were compared for long enough.
    pub(in crate::control) fn ppm(&self) -> Option<(i64, i64)> {
        let over = self.windows.len().checked_sub(1).filter(|over| *over >= WINDOWS_MIN)?;
        let (first, last) = (self.windows.front()?.best, self.windows.get(over - 1)?.best);
        let span = i64::try_from(last.at.since(first.at).as_nanos()).ok().filter(|span| *span > 0)?;
        let ppm = |ns: i64| i64::try_from(i128::from(ns) * 1_000_000 / i128::from(span)).unwrap_or(i64::MAX);
        let error = i64::try_from(nanos(JITTER.max(first.error + last.error))).unwrap_or(i64::MAX);
        Some((ppm(first.behind_ns.saturating_sub(last.behind_ns)), ppm(error)))
    }
}

/// Whether two clocks whose rates are these, and wrong by so much at most, may be within the bound.
fn agree(one: (i64, i64), two: (i64, i64)) -> bool {
    let bound = i64::try_from(CLOCK_DRIFT_PPM).expect("a small constant");
    let differ = one.0.saturating_sub(two.0).saturating_abs();
    differ <= bound.saturating_add(one.1).saturating_add(two.1)
}

/// Returns which of these rates are off.
pub(in crate::control) fn off<K: Copy>(rates: &[(K, (i64, i64))]) -> impl Iterator<Item = (K, i64)> {
    let agreeing = |rate: &(i64, i64)| rates.iter().filter(|(_, other)| agree(*rate, *other)).count();
    rates.iter().filter(move |(_, rate)| 2 * agreeing(rate) <= rates.len()).map(|(key, (ppm, _))| (*key, *ppm))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEAT_NS: u64 = 37_500_000;

    /// A clock that is faster by so much, read for so long, with each reply up to 10 ms on its way.
    fn heard(ppm: i64, seconds: u64) -> Rate {
        let mut rate = Rate::default();
        let mut random = fastrand::Rng::with_seed(7);
        for beat in 0..seconds * 1_000_000_000 / BEAT_NS {
            let sent = 1_000_000_000_000 + beat * BEAT_NS;
            let shown = sent.wrapping_add_signed(i64::try_from(sent).expect("small") / 1_000_000 * ppm);
            let received = Instant(sent + random.u64(..10_000_000));
            rate.record_round_trip(RoundTrip { sent: Instant(sent), remote: Instant(shown), received });
        }
        rate
    }

    #[test]
    fn a_rate_is_known_after_some_windows() {
        assert_eq!(heard(50_000, 7).ppm(), None);
        let (ppm, error) = heard(50_000, 20).ppm().expect("known");
        assert!((ppm - 50_000).abs() < 1_500 && error < 10_000, "{ppm}, {error}");
        let (ppm, _) = heard(-50_000, 20).ppm().expect("known");
        assert!((ppm + 50_000).abs() < 1_500, "{ppm}");
    }

    #[test]
    fn replies_that_all_take_longer_for_a_while_are_no_other_rate() {
        let mut rate = heard(0, 10);
        for beat in 0..200 {
            let sent = 1_010_000_000_000 + beat * BEAT_NS;
            let (sent, received) = (Instant(sent), Instant(sent + 40_000_000));
            rate.record_round_trip(RoundTrip { sent, remote: sent, received });
        }
        let rates = [(1, (0, 0)), (2, (0, 0)), (3, rate.ppm().expect("known"))];
        assert_eq!(off(&rates).count(), 0);
    }

    /// Reads a clock that is faster by `ppm` four times a second, each with the given delays of request and reply in milliseconds.
    /// Returns how many readings it took to find the clock off.
    fn readings_until_off(ppm: i64, mut delays: impl FnMut(u64) -> (u64, u64)) -> Option<u64> {
        let mut rate = Rate::default();
        (0..160).find(|number| {
            let (sent, (there, back)) = (250 * number, delays(*number));
            let remote = Instant((sent + there) * 1_000_000_u64.wrapping_add_signed(ppm));
            let received = Instant((sent + there + back) * 1_000_000);
            rate.record_round_trip(RoundTrip { sent: Instant(sent * 1_000_000), remote, received });
            rate.ppm().is_some_and(|rate| !agree(rate, (0, 0)))
        })
    }

    #[test]
    fn a_backlog_that_grows_or_drains_in_either_direction_is_not_drift() {
        for growth in [5, 14, 60, 200] {
            let delay = |number: u64| growth * number.min(160 - number);
            assert_eq!(readings_until_off(0, |number| (0, delay(number))), None);
            assert_eq!(readings_until_off(0, |number| (delay(number), 0)), None);
        }
    }

    #[test]
    fn drift_is_detected_within_ten_seconds_though_most_round_trips_are_slow() {
        for ppm in [-50_000, 50_000] {
            let found = readings_until_off(ppm, |number| (1, if number % 4 == 0 { 1 } else { 200 }));
            assert!(found.is_some_and(|count| count <= 40), "{ppm}: {found:?}");
        }
    }

    #[test]
    fn a_clock_that_fewer_than_half_agree_with_is_off() {
        let off = |ppm: &[i64]| -> Vec<usize> {
            let rates: Vec<_> = ppm.iter().map(|ppm| (*ppm, 0)).enumerate().collect();
            super::off(&rates).map(|(index, _)| index).collect()
        };
        assert_eq!(off(&[0, 100, 30_000]), [2]);
        assert_eq!(off(&[0, 30_000, 30_100]), [0], "the receiver's own");
        assert_eq!(off(&[0, 19_000, -19_000]), [0; 0], "each agrees with the one in the middle");
        assert_eq!(off(&[0, 30_000]), [0, 1]);
        assert_eq!(off(&[0]), [0; 0]);
    }
}
