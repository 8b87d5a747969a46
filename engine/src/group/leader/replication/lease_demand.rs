//! Remembers what a leader has needed its read lease for, and so how long a lease to ask for. No safety rule depends on the choice.
//!
//! # Time and units
//! The leader's monotonic clock.

use super::Network;
use crate::base::time::Instant;
use crate::config::LeaseLength;

/// For how long after a read the appends ask for a lease.
const REMEMBERED_NS: u64 = 1_000_000_000;

/// The last uses of a leader's read lease; time 0 means never. With a fixed lease, none are recorded.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct LeaseDemand {
    read_at: Instant,
    backup_at: Instant,
}

impl LeaseDemand {
    #[inline]
    pub(super) fn record_read(&mut self, net: &impl Network, now: Instant) {
        if net.settings().is_lease_adaptive {
            self.read_at = now;
        }
    }

    /// Notes a backup that has found no lease. A short one could end before each retry of its client.
    pub(super) fn record_backup(&mut self, net: &impl Network, now: Instant) {
        if net.settings().is_lease_adaptive {
            self.backup_at = now;
        }
    }

    /// Whether there was a read in the last `span_ns`.
    pub(super) fn has_read_within(&self, span_ns: u64, now: Instant) -> bool {
        is_within(self.read_at, span_ns, now)
    }

    /// Returns the length to ask for, unless reader leases need more.
    #[inline]
    pub(super) fn length(&self, net: &impl Network, now: Instant) -> LeaseLength {
        if !net.settings().is_lease_adaptive || is_within(self.backup_at, REMEMBERED_NS, now) {
            LeaseLength::FULL
        } else if self.has_read_within(REMEMBERED_NS, now) {
            length_for_reads(net)
        } else {
            LeaseLength::NONE
        }
    }
}

/// Returns the length that plain reads need. An echo that waits for a disk could outlast a short lease.
#[inline]
pub(in crate::group) fn length_for_reads(net: &impl Network) -> LeaseLength {
    if net.settings().is_lease_adaptive && !net.is_sync() { net.settings().short_lease() } else { LeaseLength::FULL }
}

#[inline]
fn is_within(at: Instant, span_ns: u64, now: Instant) -> bool {
    at.0 != 0 && now.0.saturating_sub(at.0) < span_ns
}
