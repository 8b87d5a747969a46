//! Grants the leader's read lease, and ends it early if the leader's process has exited.
//!
//! One process leads an epoch, so the exit of the leader *of an epoch* is a lasting fact. It says nothing about another process of
//! the same incarnation, which leads other epochs.
//!
//! Reader leases outlive their leader. It grants one only while L / 2 of its own lease is left, and asks for L until that has ended.
//! So they rest on grants above L / 2 alone, and those always run out.
//!
//! # Time and units
//! The granting node's monotonic clock.
//!
//! # Source
//! `docs/replication.md`, "Leaders", "A leader that has exited" and "Coherent reads".

use crate::base::ids::{Epoch, ReplicaId};
use crate::base::planted::{self, read_lease};
use crate::base::time::{Instant, nanos};
use crate::config::{LeaseLength, Settings};
use crate::group::leader::replication::Status;
use crate::group::{Group, Role, Shared};
use crate::protocol::message::{Envelope, Message};

/// The read leases that a replica has granted.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(in crate::group) struct Grants {
    /// The end of those that no exit shortens.
    firm_until: Instant,
    /// The end of the short ones of `holder`.
    short_until: Instant,
    holder: Option<(ReplicaId, Epoch)>,
    /// Whether `holder` has exited. Its last appends may arrive later than that news.
    has_exited: bool,
}

impl Grants {
    /// Returns when all have run out.
    pub(in crate::group) fn until(&self) -> Instant {
        self.firm_until.max(self.short_until)
    }

    /// Adds grants whose holders are unknown.
    pub(in crate::group) fn inherit(&mut self, until: Instant) {
        self.firm_until = self.firm_until.max(until);
    }

    #[inline]
    fn grant(&mut self, settings: &Settings, now: Instant, leader: (ReplicaId, Epoch), length: LeaseLength) {
        if planted::is(read_lease::GRANT_LOWERED) {
            *self = Self::default();
        }
        if length == LeaseLength::NONE {
            return;
        }
        let length_ns = length.granted_ns(settings);
        let until = Instant(now.0.saturating_add(length_ns));
        if length_ns > nanos(settings.read_lease) / 2 && !planted::is(read_lease::READERS_END_WITH_LEADER) {
            self.inherit(until);
        } else if self.holder != Some(leader) {
            *self = Self { firm_until: self.until(), short_until: until, holder: Some(leader), has_exited: false };
        } else if !self.has_exited {
            self.short_until = self.short_until.max(until);
        }
    }

    /// Ends the short grants of a leader that has exited. Returns whether one was running.
    fn record_exit(&mut self, now: Instant, leader: (ReplicaId, Epoch)) -> bool {
        let is_holder = |holder: (ReplicaId, Epoch)| {
            holder == leader || (holder.0 == leader.0 && planted::is(read_lease::EXIT_ENDS_INCARNATION))
        };
        if !self.holder.is_some_and(is_holder) {
            return false;
        }
        self.has_exited = true;
        now < core::mem::take(&mut self.short_until)
    }
}

impl Group {
    /// Grants the lease that a message of the leader asks for. An earlier grant stands.
    #[inline]
    pub(in crate::group) fn grant_lease(&mut self, settings: &Settings, now: Instant, envelope: &Envelope<'_>) {
        // Only an append is echoed.
        let Message::Append(append) = &envelope.message else { return };
        let (_, length) = LeaseLength::decode(append.sent, settings);
        self.grants.grant(settings, now, (envelope.from, envelope.epoch), length);
    }

    /// Returns the active epoch that this replica leads.
    pub(crate) fn led_epoch(&self) -> Option<Epoch> {
        let Role::Leader(leader) = &self.role else { return None };
        matches!(leader.replication.status(), Status::Serving { .. }).then_some(self.config.epoch)
    }

    /// Records that the process which led an epoch has exited. A takeover that has begun may already wait for its lease.
    pub(crate) fn record_exit(&mut self, shared: &mut Shared, now: Instant, exited: (ReplicaId, Epoch)) {
        if !self.grants.record_exit(now, exited) || now < self.granted_until() {
            return;
        }
        let (me, group, epoch) = (shared.me, self.id(), self.promise);
        if let Some(mut leading) = self.leading() {
            leading.replicator().end_grants_of(shared, now, me);
        } else if let Role::Candidate(candidate) = &mut self.role {
            candidate.end_grants_of(now, me);
            candidate.ask_at = now;
        } else if let Role::Follower(follower) = &self.role
            && let Some(from) = follower.leader().filter(|leader| *leader != exited.0)
        {
            // It answers the seal again, which needs no room in the log.
            let _ = self.handle_message(shared, now, &Envelope { from, group, epoch, message: Message::Seal });
        }
    }
}
