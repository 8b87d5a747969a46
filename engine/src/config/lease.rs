//! How long a read lease an append asks for, and how it says so.
//!
//! Followers echo an append's send time, so its top bits carry the length, and the echo tells the leader what was granted. A plain time
//! asks for the configured lease L. A follower that ignores those bits grants L, which is never too little.
//!
//! ```text
//!   bit 63   62..58                57..0
//!   1        length, in L / 32     send time
//! ```
//!
//! # Source
//! `docs/replication-timing.md`, "The length of a read lease".

use core::time::Duration;

use super::Settings;
use crate::base::time::{Instant, held_ns, nanos};

/// The shortest lease for reads. A failover waits this long, and reads wait for followers that stall for 30% of it.
/// At 15 ms, the renewals of 64 groups cost about 5% of the read rate.
const LEASE_MIN: Duration = Duration::from_millis(25);
/// A renewal may leave with only an eighth of the lease left.
const LEASE_ROUND_TRIPS: u32 = 8;
/// Limits a CPU to about 13,000 planned renewals per second, until the lease reaches L.
const LEASE_PER_GROUP: Duration = Duration::from_micros(150);

const STEPS: u8 = 32;
/// Nine years. A later clock asks for L.
const TIME_BITS: u32 = 58;

/// The length of a read lease, as a share of the configured one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaseLength(u8);

impl LeaseLength {
    pub(crate) const NONE: Self = Self(0);
    pub(crate) const FULL: Self = Self(STEPS);

    /// Returns the shortest length that covers `wanted`, or the full one.
    fn covering(wanted: Duration, full: Duration) -> Self {
        let steps = nanos(wanted).saturating_mul(STEPS.into()).div_ceil(nanos(full));
        Self(u8::try_from(steps).unwrap_or(STEPS).min(STEPS))
    }

    /// Returns the `sent` field of an append that leaves at `now` and asks for this length.
    #[inline]
    pub(crate) fn encode(self, now: Instant) -> Instant {
        if self == Self::FULL || now.0 >> TIME_BITS != 0 {
            return now;
        }
        Instant((u64::from(STEPS + self.0) << TIME_BITS) | now.0)
    }

    /// Returns the send time and the length in a `sent` field.
    #[inline]
    pub(crate) fn decode(sent: Instant, settings: &Settings) -> (Instant, Self) {
        match u8::try_from(sent.0 >> TIME_BITS) {
            Ok(tag) if tag >= STEPS && settings.is_lease_adaptive => {
                (Instant(sent.0 & ((1 << TIME_BITS) - 1)), Self(tag - STEPS))
            }
            Ok(_) | Err(_) => (sent, Self::FULL),
        }
    }

    /// Returns for how many nanoseconds a follower grants it.
    #[inline]
    pub(crate) fn granted_ns(self, settings: &Settings) -> u64 {
        nanos(settings.read_lease) * u64::from(self.0) / u64::from(STEPS)
    }

    /// Returns when it ends for a leader that asked at `sent`, exclusive. Time 0 means no echo and no lease.
    #[inline]
    pub(crate) fn held_until(self, sent: Instant, settings: &Settings) -> Instant {
        if sent.0 == 0 { sent } else { Instant(sent.0.saturating_add(held_ns(self.granted_ns(settings)))) }
    }
}

/// Chooses the length of the lease for plain reads.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShortLease {
    floor: Duration,
    length: LeaseLength,
}

impl ShortLease {
    pub(super) fn new(group_count: usize, full: Duration) -> Self {
        let floor = LEASE_MIN.max(LEASE_PER_GROUP * u32::try_from(group_count).unwrap_or(u32::MAX));
        Self { floor, length: LeaseLength::covering(floor, full) }
    }

    pub(super) fn set_round_trip(&mut self, round_trip: Duration, full: Duration) {
        self.length = LeaseLength::covering(self.floor.max(LEASE_ROUND_TRIPS * round_trip), full);
    }

    pub(super) fn length(self) -> LeaseLength {
        self.length
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn adaptive() -> Settings {
        Config::default().build().unwrap()
    }

    #[test]
    fn a_send_time_carries_every_length_unless_it_has_no_room() {
        let (last, late) = (Instant((1 << TIME_BITS) - 1), Instant(u64::MAX / 2));
        for length in (0..=STEPS).map(LeaseLength) {
            assert_eq!(LeaseLength::decode(length.encode(last), &adaptive()), (last, length));
            assert_eq!(LeaseLength::decode(length.encode(late), &adaptive()), (late, LeaseLength::FULL));
        }
    }

    #[test]
    fn a_lease_ends_for_a_slewed_holder_before_it_does_for_a_slewed_granter() {
        let settings = adaptive();
        for length in (1..=STEPS).map(LeaseLength) {
            let held_ns = length.held_until(Instant(1), &settings).0 - 1;
            // In true time, with the holder's clock a tenth slow and the granter's a tenth fast.
            assert!(held_ns * 10 / 9 < length.granted_ns(&settings) * 10 / 11, "{length:?}");
        }
    }

    #[test]
    fn a_node_with_a_fixed_lease_grants_it_whatever_is_asked() {
        let fixed = Config { is_lease_adaptive: false, ..Config::default() }.build().unwrap();
        let sent = LeaseLength::NONE.encode(Instant(7));
        assert_eq!(LeaseLength::decode(sent, &fixed), (sent, LeaseLength::FULL));
    }

    #[test]
    fn the_length_grows_with_the_round_trip_and_the_groups_up_to_the_configured_one() {
        for (group_count, round_trip_ms, steps) in [(64, 5, 13), (64, 2000, 32), (256, 0, 13), (16384, 0, 32)] {
            let mut settings = adaptive().with_group_count(group_count);
            settings.set_round_trip(Duration::from_millis(round_trip_ms));
            assert_eq!(settings.short_lease(), LeaseLength(steps));
        }
    }
}
