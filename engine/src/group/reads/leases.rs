//! Grants the leader's read lease.
//!
//! # Time and units
//! The granting node's monotonic clock.
//!
//! # Source
//! `docs/replication.md`, "Leaders" and "Coherent reads".

use crate::base::planted::{self, read_lease};
use crate::base::time::Instant;
use crate::config::{LeaseLength, Settings};
use crate::group::Group;
use crate::protocol::message::Message;

impl Group {
    /// Grants the lease that a message of the leader asks for. An earlier grant stands.
    #[inline]
    pub(in crate::group) fn grant_lease(&mut self, settings: &Settings, now: Instant, message: &Message<'_>) {
        // Only an append is echoed.
        let Message::Append(append) = message else { return };
        let (_, length) = LeaseLength::decode(append.sent, settings);
        let until = Instant(now.0.saturating_add(length.granted_ns(settings)));
        self.granted_until = if planted::is(read_lease::GRANT_LOWERED) { until } else { self.granted_until.max(until) };
    }
}
