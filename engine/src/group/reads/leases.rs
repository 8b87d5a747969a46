//! Computes the leader's read lease, and the limit on reader leases, from the send times that members echo.
//!
//! # Time and units
//! The leader's monotonic clock. A lease ends at the W-th newest echoed send time + L(1 − ρ); its own clock counts as its own echo.
//!
//! # Source
//! `docs/replication.md`, "Leaders" and "Coherent reads".

use crate::base::planted::{self, coherence, rule};
use crate::base::time::Instant;
use crate::config::{GroupConfig, Settings};
use crate::protocol::quorum::nth_largest;

use crate::group::leader::Leader;
use crate::group::takeover::change::LiveChange;

impl Leader {
    /// Returns the end of the read lease, exclusive. While an activation request is unresolved, the leases of both the
    /// active and the proposed configuration must hold.
    pub(in crate::group) fn lease_end(&self, config: &GroupConfig, settings: &Settings, now: Instant) -> Instant {
        let active = self.active_lease_end(config, settings, now);
        let Some(change) = self.change.as_ref().filter(|change| change.is_asked()) else { return active };
        let next = self.next_lease_end(change, settings, now);
        if planted::is(rule::LEASE_OF_BOTH) { next } else { active.min(next) }
    }

    /// Returns the end of the read lease that the active members have granted.
    fn active_lease_end(&self, config: &GroupConfig, settings: &Settings, now: Instant) -> Instant {
        let counts_all = planted::is(rule::LEASE_OF_MEMBERS);
        let voters = self.peers.iter().filter(|peer| peer.is_member || counts_all);
        let echoes =
            voters.map(|peer| peer.echo_of(if counts_all { peer.present } else { peer.voter }).0).chain([now.0]);
        end_of_lease(nth_largest(echoes, config.write_quorum), settings)
    }

    /// Returns the end of the read lease that the members of a change have granted.
    fn next_lease_end(&self, change: &LiveChange, settings: &Settings, now: Instant) -> Instant {
        let voters = self.peers.iter().filter(|peer| peer.next_voter.is_some());
        let echoes = voters.map(|peer| peer.echo_of(peer.next_voter).0).chain([now.0]);
        let echo = nth_largest(echoes, change.config.write_quorum);
        end_of_lease(echo, settings)
    }

    /// Returns the latest end of a reader lease granted now: that of the leader's own lease, in both configurations
    /// during a change. It therefore expires before another leader can grant one.
    pub(in crate::group) fn reader_lease_end(
        &self,
        config: &GroupConfig,
        settings: &Settings,
        now: Instant,
    ) -> Instant {
        let active = self.active_lease_end(config, settings, now);
        match self.change.as_ref().filter(|change| !change.is_superseded()) {
            Some(_) if planted::is(coherence::CAPPED_BY_NEXT) => active,
            Some(change) => active.min(self.next_lease_end(change, settings, now)),
            None => active,
        }
    }
}

/// Returns the end of the lease based on the echoed send time `echo`; 0 means no echo and no lease.
fn end_of_lease(echo: u64, settings: &Settings) -> Instant {
    Instant(if echo == 0 { 0 } else { echo.saturating_add(settings.lease_held_ns()) })
}
