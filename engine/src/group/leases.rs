//! How long a leader may answer reads, and have others answer them: what it can tell from echoes of its members.
//!
//! # Time and units
//! The leader's monotonic clock. A lease ends at the W-th newest echoed send time + L(1 − ρ); its own clock counts as its own echo.
//!
//! # Source
//! `docs/replication.md`, "Leaders" and "Coherent reads".

use crate::config::{GroupConfig, Settings};
use crate::planted::{self, coherence, rule};
use crate::replication::quorum::nth_largest;
use crate::time::Instant;

use super::change::LiveChange;
use super::leader::Leader;

impl Leader {
    /// Returns the end of the read lease; exclusive. It is the lease of the members that are active, and, from asking for
    /// the activation of a change until that is known, also that of the members that would be.
    pub(super) fn lease_end(&self, config: &GroupConfig, settings: &Settings, now: Instant) -> Instant {
        let active = self.active_lease_end(config, settings, now);
        let Some(change) = self.change.as_ref().filter(|change| change.is_asked()) else { return active };
        let next = self.next_lease_end(change, settings, now);
        if planted::is(rule::LEASE_OF_BOTH) { next } else { active.min(next) }
    }

    /// Returns the end of the read lease that the active members have granted.
    fn active_lease_end(&self, config: &GroupConfig, settings: &Settings, now: Instant) -> Instant {
        let anybody = planted::is(rule::LEASE_OF_MEMBERS);
        let voters = self.peers.iter().filter(|peer| peer.is_member || anybody);
        let echoes = voters.map(|peer| peer.echo_of(if anybody { peer.present } else { peer.voter }).0).chain([now.0]);
        end_of_lease(nth_largest(echoes, config.write_quorum), settings)
    }

    /// Returns the end of the read lease that the members of a change have granted.
    fn next_lease_end(&self, change: &LiveChange, settings: &Settings, now: Instant) -> Instant {
        let voters = self.peers.iter().filter(|peer| peer.next_voter.is_some());
        let echoes = voters.map(|peer| peer.echo_of(peer.next_voter).0).chain([now.0]);
        let echo = nth_largest(echoes, change.config.write_quorum);
        end_of_lease(echo, settings)
    }

    /// Returns when a lease must end that is granted to a reader now: when that of the leader does, and from the beginning of a change on
    /// also that of the members that would be. So it has ended before whoever could grant another one to somebody else.
    pub(super) fn reader_lease_end(&self, config: &GroupConfig, settings: &Settings, now: Instant) -> Instant {
        let active = self.active_lease_end(config, settings, now);
        match self.change.as_ref().filter(|change| !change.is_superseded()) {
            Some(_) if planted::is(coherence::CAPPED_BY_NEXT) => active,
            Some(change) => active.min(self.next_lease_end(change, settings, now)),
            None => active,
        }
    }
}

/// Returns when a lease ends that was granted in answer to what was sent at `echo`; 0: to nothing.
fn end_of_lease(echo: u64, settings: &Settings) -> Instant {
    Instant(if echo == 0 { 0 } else { echo.saturating_add(settings.lease_held_ns()) })
}
