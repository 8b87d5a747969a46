//! Computes the end of the leader's read lease from the members' echoes. Decides whether it covers a read, and when to renew it.
//!
//! # Time and units
//! The leader's monotonic clock. A grant ends at the echoed send time + (1 − ρ) of the length that this append asked for.
//! The lease ends with the W-th latest grant; the leader counts as having just granted L.

use core::time::Duration;

use super::change::LiveChange;
use super::quorum_check::QuorumCheck;
use super::{Network, Replication};
use crate::base::ids::{LogIndex, NodeId};
use crate::base::planted::{self, coherence, rule};
use crate::base::time::{Instant, nanos};
use crate::config::{GroupConfig, LeaseLength, Settings};
use crate::group::replication::progress::{Peer, Progress};
use crate::protocol::quorum::nth_largest;

const RENEWAL_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// How many times in the length of a full lease the planned renewals of a CPU leave.
const BATCHES_PER_LEASE: u64 = 8;

/// What rests on the leader's read lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::group) enum LeaseUse {
    OwnReads,
    /// Reader leases too, which must fit within it.
    Readers,
}

/// A renewal that no read waits for. It is due at an instant that all groups share, so each follower wakes once for all of them.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq)]
pub(in crate::group) enum PlannedRenewal {
    None,
    /// The group must end a turn to set its alarm.
    Wanted(Instant),
    Armed(Instant),
}

impl PlannedRenewal {
    #[inline]
    pub(in crate::group) fn is_wanted(self) -> bool {
        matches!(self, Self::Wanted(_))
    }

    #[inline]
    pub(super) fn arm(&mut self) {
        if let Self::Wanted(at) = *self {
            *self = Self::Armed(at);
        }
    }

    #[inline]
    pub(super) fn due(self) -> Option<Instant> {
        match self {
            Self::None => None,
            Self::Wanted(at) | Self::Armed(at) => Some(at),
        }
    }
}

/// Returns the time until which a full lease must last to need no renewal yet.
#[inline]
fn renewal_horizon(settings: &Settings, now: Instant) -> Instant {
    Instant(now.0.saturating_add(nanos(settings.read_lease) / 2))
}

/// As [`renewal_horizon`], for a short lease: a quarter must be left at the next batch.
#[inline]
fn short_horizon(lease_ns: u64, now: Instant) -> Instant {
    Instant(now.0.saturating_add(lease_ns / 4 * 3))
}

/// Returns the first instant after `now` at which short leases are renewed: twice in their length.
fn next_short_batch(lease_ns: u64, now: Instant) -> Instant {
    Instant(now.0.saturating_add(1).checked_next_multiple_of(lease_ns / 2).unwrap_or(u64::MAX))
}

impl Replication {
    /// Returns the lease that an append asks for now. Reader leases must fit within it.
    #[inline]
    pub(super) fn wanted_lease(&self, net: &impl Network, lease_use: LeaseUse, now: Instant) -> LeaseLength {
        if lease_use == LeaseUse::Readers { LeaseLength::FULL } else { self.demand.length(net, now) }
    }

    /// Returns whether the read lease covers a read that arrived at `since`, and has it renewed in time.
    ///
    /// A lease that has ended meanwhile still proves that no successor was active at the read's arrival, so the applied state has
    /// every write that was acknowledged by then.
    #[inline]
    pub(in crate::group) fn check_lease(
        &mut self,
        net: &impl Network,
        config: &GroupConfig,
        lease_use: LeaseUse,
        now: Instant,
        since: Instant,
    ) -> bool {
        self.demand.record_read(net, now);
        let length = self.wanted_lease(net, lease_use, now);
        let is_renewing = length != LeaseLength::FULL && self.renewal != PlannedRenewal::None;
        if is_renewing && self.has_steady_lease(config, now) {
            debug_assert!(since < self.lease_end(config, net.settings(), now));
            return true;
        }
        let lease_end = self.lease_end(config, net.settings(), now);
        if length != LeaseLength::FULL && now < lease_end {
            if !is_renewing {
                self.plan_short_renewals(net, now, length, lease_end);
            }
        } else if lease_end < renewal_horizon(net.settings(), now) {
            if since < now {
                self.renew_again(net.settings(), now);
            } else if !self.try_plan_renewal(net, lease_use, now, lease_end) {
                // The renewals in flight may all be too old for a new read.
                self.wants_lease = true;
            }
        }
        since < lease_end || planted::is(planted::common::READ_WITHOUT_LEASE)
    }

    /// Begins to renew a short lease with every batch, once less than three quarters are left. The reads of one group among many
    /// are too far apart to trigger each renewal in time.
    fn plan_short_renewals(&mut self, net: &impl Network, now: Instant, length: LeaseLength, lease_end: Instant) {
        let lease_ns = length.granted_ns(net.settings());
        if lease_end < short_horizon(lease_ns, now) {
            let at = next_short_batch(lease_ns, now);
            self.renewal = PlannedRenewal::Wanted(at);
            if lease_end.0 < at.0.saturating_add(lease_ns / 8) {
                self.renew_again(net.settings(), now);
            }
        }
    }

    /// Leaves the renewal of a full lease to the next batch, if a quarter of the lease is left then. Returns whether none is needed now.
    fn try_plan_renewal(&mut self, net: &impl Network, lease_use: LeaseUse, now: Instant, lease_end: Instant) -> bool {
        let has_readers = lease_use == LeaseUse::Readers || net.settings().tells_agreed;
        if !net.fanout().is_enabled() || net.settings().has_distant_peer() || has_readers {
            return false;
        }
        if now < self.renew_from.min(lease_end) {
            // One has just been sent.
            return true;
        }
        let lease_ns = nanos(net.settings().read_lease);
        let at = now.0.checked_next_multiple_of(lease_ns / BATCHES_PER_LEASE);
        let Some(at) = at.filter(|at| at.saturating_add(lease_ns / 4) < lease_end.0) else { return false };
        if self.renewal == PlannedRenewal::None {
            self.renewal = PlannedRenewal::Wanted(Instant(at));
        }
        true
    }

    /// Runs the planned renewal if it is due, unless a write has renewed the lease meanwhile.
    pub(in crate::group) fn renew_as_planned(
        &mut self,
        net: &impl Network,
        config: &GroupConfig,
        lease_use: LeaseUse,
        now: Instant,
    ) {
        if self.renewal.due().is_none_or(|at| now < at) {
            return;
        }
        self.renewal = PlannedRenewal::None;
        let (settings, length) = (net.settings(), self.wanted_lease(net, lease_use, now));
        let (is_short, lease_ns) = (length != LeaseLength::FULL, length.granted_ns(settings));
        let horizon = if is_short { short_horizon(lease_ns, now) } else { renewal_horizon(settings, now) };
        if self.lease_end(config, settings, now) < horizon {
            self.renew_again(settings, now);
        }
        if is_short && self.demand.has_read_within(lease_ns, now) {
            self.renewal = PlannedRenewal::Wanted(next_short_batch(lease_ns, now));
        }
    }

    /// Stays in contact with the quorum while a request waits for something else. Otherwise the leader would be reported as stuck.
    pub(in crate::group) fn keep_lease(&mut self, net: &impl Network, config: &GroupConfig, now: Instant) {
        if self.contact_end(config, net.settings(), now) < renewal_horizon(net.settings(), now) {
            self.renew_again(net.settings(), now);
        }
    }

    /// Records a read that has found no lease, and asks for one.
    pub(in crate::group) fn request_lease_for_read(&mut self, net: &impl Network, now: Instant) {
        self.demand.record_read(net, now);
        self.ask(net.settings(), now);
    }

    /// Records a backup that has found no lease, and asks for one.
    pub(in crate::group) fn request_lease_for_backup(&mut self, net: &impl Network, now: Instant) {
        self.demand.record_backup(net, now);
        self.ask(net.settings(), now);
    }

    /// Returns the end of the read lease, exclusive. While an activation request is unresolved, the leases of both the
    /// active and the proposed configuration must hold.
    pub(in crate::group) fn lease_end(&self, config: &GroupConfig, settings: &Settings, now: Instant) -> Instant {
        let active = self.active_lease_end(config, settings, now);
        let Some(change) = self.change.as_ref().filter(|change| change.is_asked()) else { return active };
        let next = self.next_lease_end(change, settings, now);
        if planted::is(rule::LEASE_OF_BOTH) { next } else { active.min(next) }
    }

    /// Whether the lease holds and no change is under way. This is cheaper than [`Replication::lease_end`].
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

    /// Whether reads may be answered under a lease.
    pub(in crate::group) fn may_read(&self, commit: LogIndex) -> bool {
        if self.stuck().is_some() || self.own_fault.is_some() || self.is_closed() {
            return false;
        }
        self.is_serving(commit) || planted::is(planted::common::READ_BEFORE_VIEW)
    }

    /// Whether it has been waiting out of contact for a full lease length, and until a probe would have begun. False while
    /// a probe is outstanding, because another leader would wait for the same members.
    pub(in crate::group) fn is_stuck(&self, config: &GroupConfig, settings: &Settings, now: Instant) -> bool {
        let is_asking = matches!(self.quorum_check, QuorumCheck::Probing { .. });
        let Some(since) = self.waits_since.filter(|_| !is_asking) else { return false };
        let patience = settings.read_lease + 4 * settings.round_trip();
        since.max(self.contact_end(config, settings, now)).saturating_add(patience) < now
    }

    /// Asks its members for an answer, if `node` is a voter that can be asked. Returns whether it is.
    pub(in crate::group) fn probe_members(&mut self, node: NodeId, commit: LogIndex) -> bool {
        let can_answer = |peer: &Peer| {
            peer.node == node && peer.is_voter_present() && matches!(peer.progress, Progress::Replicate { .. })
        };
        let is_asking = self.may_read(commit) && self.peers.iter().any(can_answer);
        self.wants_lease |= is_asking;
        is_asking
    }

    /// Renews the lease for something that already waits. That happens at most four times per round trip, and once a
    /// millisecond: each response that does not complete a quorum would otherwise cause another renewal.
    pub(super) fn renew_again(&mut self, settings: &Settings, now: Instant) {
        if self.renew_from <= now {
            let interval = RENEWAL_INTERVAL_MIN.max(settings.round_trip() / 4);
            (self.wants_lease, self.renew_from) = (true, now.saturating_add(interval));
        }
    }
}
