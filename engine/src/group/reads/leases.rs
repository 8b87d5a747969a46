//! Grants the leader's read lease, and computes its end and the limit on reader leases from the members' echoes.
//!
//! # Time and units
//! Each node's monotonic clock. For the leader, a grant ends at the echoed send time + (1 − ρ) of the length that this append asked for.
//! The lease ends with the W-th latest grant; the leader counts as having just granted L.
//!
//! # Source
//! `docs/replication.md`, "Leaders" and "Coherent reads".

use crate::base::planted::{self, coherence, read_lease, rule};
use crate::base::time::Instant;
use crate::config::{GroupConfig, LeaseLength, Settings};
use crate::protocol::message::Message;
use crate::protocol::quorum::nth_largest;

use crate::group::Group;
use crate::group::leader::Leader;
use crate::group::takeover::change::LiveChange;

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

impl Leader {
    /// Returns the end of the read lease, exclusive. While an activation request is unresolved, the leases of both the
    /// active and the proposed configuration must hold.
    pub(in crate::group) fn lease_end(&self, config: &GroupConfig, settings: &Settings, now: Instant) -> Instant {
        let active = self.active_lease_end(config, settings, now);
        let Some(change) = self.change.as_ref().filter(|change| change.is_asked()) else { return active };
        let next = self.next_lease_end(change, settings, now);
        if planted::is(rule::LEASE_OF_BOTH) { next } else { active.min(next) }
    }

    /// Whether the lease holds and no change is under way. This is cheaper than [`Leader::lease_end`].
    #[inline]
    pub(in crate::group) fn has_steady_lease(&self, config: &GroupConfig, now: Instant) -> bool {
        let needed_count = config.write_quorum - 1;
        let grants = self.peers.iter().filter(|peer| peer.is_member && now < peer.grant_of(peer.voter));
        self.change.is_none() && grants.take(needed_count).count() == needed_count
    }

    /// Returns the end of the read lease that the active members have granted.
    fn active_lease_end(&self, config: &GroupConfig, settings: &Settings, now: Instant) -> Instant {
        let counts_all = planted::is(rule::LEASE_OF_MEMBERS);
        let voters = self.peers.iter().filter(|peer| peer.is_member || counts_all);
        let ends = voters.map(|peer| peer.grant_of(if counts_all { peer.present } else { peer.voter }).0);
        Instant(nth_largest(ends.chain([LeaseLength::FULL.held_until(now, settings).0]), config.write_quorum))
    }

    /// Returns the end of the read lease that the members of a change have granted.
    fn next_lease_end(&self, change: &LiveChange, settings: &Settings, now: Instant) -> Instant {
        let voters = self.peers.iter().filter(|peer| peer.next_voter.is_some());
        let ends = voters.map(|peer| peer.grant_of(peer.next_voter).0);
        Instant(nth_largest(ends.chain([LeaseLength::FULL.held_until(now, settings).0]), change.config.write_quorum))
    }

    /// Returns until when the leader counts as in contact with its quorum: the end of the lease, had every append asked for L.
    /// It permits no read.
    pub(in crate::group) fn contact_end(&self, config: &GroupConfig, settings: &Settings, now: Instant) -> Instant {
        let mut echo = self.confirmed(config, now);
        if let Some(change) = self.change.as_ref().filter(|change| change.is_asked()) {
            let voters = self.peers.iter().filter(|peer| peer.next_voter.is_some());
            let echoes = voters.map(|peer| peer.echo_of(peer.next_voter).0).chain([now.0]);
            echo = echo.min(Instant(nth_largest(echoes, change.config.write_quorum)));
        }
        LeaseLength::FULL.held_until(echo, settings)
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
