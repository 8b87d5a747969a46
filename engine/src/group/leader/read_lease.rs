//! Decides whether the leader's read lease covers a read, and when to renew it. [`Leader::lease_end`] computes its end.
//!
//! # Time and units
//! The leader's monotonic clock.

use core::time::Duration;

use super::quorum_check::QuorumCheck;
use super::{Leader, Status};
use crate::base::ids::{LogIndex, NodeId};
use crate::base::planted;
use crate::base::time::{Instant, nanos};
use crate::config::{GroupConfig, LeaseLength, Settings};
use crate::group::replication::progress::{Peer, Progress};
use crate::group::{Leading, Shared};

const RENEWAL_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// How many times in the length of a full lease the planned renewals of a CPU leave.
const BATCHES_PER_LEASE: u64 = 8;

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

impl Leading<'_> {
    /// Returns the lease that an append asks for now. Reader leases must fit within it.
    #[inline]
    pub(super) fn wanted_lease(&self, shared: &Shared, now: Instant) -> LeaseLength {
        let is_shared = !self.readers.is_empty() || self.leader.coherence.has_lease_requests();
        if is_shared { LeaseLength::FULL } else { self.leader.demand.length(shared, now) }
    }

    /// Returns whether the read lease covers a read that arrived at `since`, and has it renewed in time.
    ///
    /// A lease that has ended meanwhile still proves that no successor was active at the read's arrival, so the applied state has
    /// every write that was acknowledged by then.
    #[inline]
    pub(in crate::group) fn check_lease(&mut self, shared: &Shared, now: Instant, since: Instant) -> bool {
        self.leader.demand.record_read(shared, now);
        let length = self.wanted_lease(shared, now);
        let is_renewing = length != LeaseLength::FULL && self.leader.renewal != PlannedRenewal::None;
        if is_renewing && self.leader.has_steady_lease(self.config, now) {
            debug_assert!(since < self.leader.lease_end(self.config, &shared.settings, now));
            return true;
        }
        let lease_end = self.leader.lease_end(self.config, &shared.settings, now);
        if length != LeaseLength::FULL && now < lease_end {
            if !is_renewing {
                self.plan_short_renewals(shared, now, length, lease_end);
            }
        } else if lease_end < renewal_horizon(&shared.settings, now) {
            if since < now {
                self.leader.renew_again(&shared.settings, now);
            } else if !self.try_plan_renewal(shared, now, lease_end) {
                // The renewals in flight may all be too old for a new read.
                self.leader.wants_lease = true;
            }
        }
        since < lease_end || planted::is(planted::common::READ_WITHOUT_LEASE)
    }

    /// Begins to renew a short lease with every batch, once less than three quarters are left. The reads of one group among many
    /// are too far apart to trigger each renewal in time.
    fn plan_short_renewals(&mut self, shared: &Shared, now: Instant, length: LeaseLength, lease_end: Instant) {
        let lease_ns = length.granted_ns(&shared.settings);
        if lease_end < short_horizon(lease_ns, now) {
            let at = next_short_batch(lease_ns, now);
            self.leader.renewal = PlannedRenewal::Wanted(at);
            if lease_end.0 < at.0.saturating_add(lease_ns / 8) {
                self.leader.renew_again(&shared.settings, now);
            }
        }
    }

    /// Leaves the renewal of a full lease to the next batch, if a quarter of the lease is left then. Returns whether none is needed now.
    fn try_plan_renewal(&mut self, shared: &Shared, now: Instant, lease_end: Instant) -> bool {
        if !shared.has_lazy_followers() || shared.settings.has_distant_peer() || self.has_readers(shared) {
            return false;
        }
        if now < self.leader.renew_from.min(lease_end) {
            // One has just been sent.
            return true;
        }
        let lease_ns = nanos(shared.settings.read_lease);
        let at = now.0.checked_next_multiple_of(lease_ns / BATCHES_PER_LEASE);
        let Some(at) = at.filter(|at| at.saturating_add(lease_ns / 4) < lease_end.0) else { return false };
        if self.leader.renewal == PlannedRenewal::None {
            self.leader.renewal = PlannedRenewal::Wanted(Instant(at));
        }
        true
    }

    /// Runs the planned renewal if it is due, unless a write has renewed the lease meanwhile.
    pub(super) fn renew_as_planned(&mut self, shared: &Shared, now: Instant) {
        if self.leader.renewal.due().is_none_or(|at| now < at) {
            return;
        }
        self.leader.renewal = PlannedRenewal::None;
        let (settings, length) = (&shared.settings, self.wanted_lease(shared, now));
        let (is_short, lease_ns) = (length != LeaseLength::FULL, length.granted_ns(settings));
        let horizon = if is_short { short_horizon(lease_ns, now) } else { renewal_horizon(settings, now) };
        if self.leader.lease_end(self.config, settings, now) < horizon {
            self.leader.renew_again(settings, now);
        }
        if is_short && self.leader.demand.has_read_within(lease_ns, now) {
            self.leader.renewal = PlannedRenewal::Wanted(next_short_batch(lease_ns, now));
        }
    }

    /// Stays in contact with the quorum while a request waits for something else. Otherwise the leader would be reported as stuck.
    pub(super) fn keep_lease(&mut self, shared: &Shared, now: Instant) {
        if self.leader.contact_end(self.config, &shared.settings, now) < renewal_horizon(&shared.settings, now) {
            self.leader.renew_again(&shared.settings, now);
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

impl Leader {
    /// Whether reads may be answered under a lease.
    pub(in crate::group) fn may_read(&self, commit: LogIndex) -> bool {
        if self.stuck().is_some() || self.own_fault.is_some() || self.is_closed() {
            return false;
        }
        match self.status {
            Status::Serving { view } => commit >= view || planted::is(planted::common::READ_BEFORE_VIEW),
            Status::Adopted { .. } => planted::is(planted::common::READ_BEFORE_VIEW),
            Status::Founding(_) | Status::Proposing { .. } => false,
        }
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
