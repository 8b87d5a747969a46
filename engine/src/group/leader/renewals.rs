//! Lease renewals without log entries. The leader records a renewal, sends it to its peers, and answers once a write
//! quorum has it.
//!
//! Like a committed entry, it then survives a takeover, because some sealed replica reports it. A new configuration is
//! activated only after its write quorum has all confirmed renewals. While the activation is unresolved, a renewal
//! needs a quorum in both configurations.
//!
//! Renewals are numbered and sent incrementally. A peer that reports a gap gets the full set, and one that does not
//! respond gets a retransmission.
//!
//! # Time and units
//! Renewals are stamped with log time. Request deadlines and retransmissions ([`Config::probe_after`]) use the leader's
//! monotonic clock, from receipt and from sending respectively.
//!
//! [`Config::probe_after`]: crate::config::Config::probe_after

use core::time::Duration;
use std::collections::VecDeque;

use crate::base::ids::{Epoch, Incarnation, ReplicaId};
use crate::base::time::Instant;
use crate::config::GroupConfig;
use crate::group::output::{Event, SmallMessage, Token};
use crate::group::replication::progress::{Peer, Progress, Tally};
use crate::group::waiting::{Kind, Waiter, WaiterKey, remove_first};
use crate::machine::answer::AnswerSink;
use crate::protocol::message::Renewals;
use crate::protocol::quorum::nth_largest;
use crate::util::lazy_box::LazyBox;

use super::Leader;
use crate::group::{Group, Leading, Role, Shared};

/// Minimum interval between sweeps for idle holders while the table is full.
const CLEARED_EVERY: Duration = Duration::from_secs(1);

/// How far renewals have spread.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct Spread {
    /// The last renewal that may have been confirmed to a holder.
    confirmed: u64,
    /// When peers that have not answered are told again.
    again_at: Option<Instant>,
    /// When holders without leases may be looked for again.
    clear_from: Instant,
    /// In the order of their numbers.
    unconfirmed: LazyBox<VecDeque<Unconfirmed>>,
}

/// A renewal that waits for a write quorum. It may take effect even if it is refused, but a retry is harmless.
#[derive(Debug, Hash)]
struct Unconfirmed {
    key: WaiterKey,
    number: u64,
    /// The answer: how many leases were renewed.
    count: usize,
}

impl Spread {
    /// Starts after the `last` renewal of earlier leaders.
    pub(in crate::group) fn through(last: u64) -> Self {
        Self { confirmed: last, ..Self::default() }
    }

    pub(in crate::group) fn next_alarm(&self) -> Option<Instant> {
        self.again_at
    }

    /// Returns the number of the last confirmed renewal, if a later one awaits its confirmation.
    pub(super) fn awaited_after(&self) -> Option<u64> {
        (!self.unconfirmed.is_empty()).then_some(self.confirmed)
    }

    pub(super) fn forget(&mut self, key: WaiterKey) {
        remove_first(&mut *self.unconfirmed, |renewal| renewal.key == key);
    }
}

impl Leader {
    /// Returns the last renewal held by a write quorum of `config`, including the leader. `voter_of` gives a peer's
    /// voting incarnation in it.
    fn renewals_known(&self, config: &GroupConfig, last: u64, voter_of: fn(&Peer) -> Option<Incarnation>) -> u64 {
        let voters = self.peers.iter().filter(|peer| voter_of(peer).is_some());
        let known = nth_largest(voters.map(|peer| peer.renewals_of(voter_of(peer))).chain([last]), config.write_quorum);
        known.min(self.synced.unwrap_or_default().renewals)
    }
}

impl Leading<'_> {
    /// Renews all leases of a holder. Returns whether it does: if not, that takes an entry.
    pub(in crate::group) fn renew(&mut self, shared: &mut Shared, now: Instant, token: Token, holder: &[u8]) -> bool {
        // An adopted entry that is not applied yet may end one of the leases.
        if !self.leader.may_read(self.replica.commit) || self.log_outage(shared, now).is_err() {
            return false;
        }
        if self.replica.state.renewals().is_full() && self.leader.spread.clear_from <= now {
            self.leader.spread.clear_from = now.saturating_add(CLEARED_EVERY);
            self.replica.state.forget_idle_holders();
            if !self.replica.state.renewals().is_full() {
                // Send the full set, so that peers drop the same holders.
                self.leader.peers.iter_mut().for_each(|peer| peer.sent_renewals = 0);
            }
        }
        let time = self.leader.log_time(now);
        let Some((number, count)) = self.replica.state.renew(time, holder) else { return false };
        let waiter = Waiter::new(Kind::Renewal, token, shared.deadline(now));
        let key = self.admit(shared, waiter);
        self.leader.spread.unconfirmed.push_back(Unconfirmed { key, number, count });
        true
    }

    /// Whether enough members of the configuration to be activated know all renewals that a holder may have been told of.
    pub(in crate::group) fn may_activate_with_renewals(&self) -> bool {
        let last = self.replica.state.renewals().last();
        let known = match &self.leader.change {
            Some(change) => self.leader.renewals_known(&change.config, last, |peer| peer.next_voter),
            None => self.leader.renewals_known(self.config, last, |peer| peer.voter),
        };
        known >= self.leader.spread.confirmed
    }

    /// Sends new renewals to the peers, and confirms those that have a quorum.
    #[cold]
    pub(in crate::group) fn spread_renewals(&mut self, shared: &mut Shared, now: Instant) {
        if self.leader.synced.is_none() {
            return;
        }
        let renewals = self.replica.state.renewals();
        let (group, epoch, last) = (self.config.group, self.epoch(), renewals.last());
        for peer in &mut self.leader.peers {
            let (Some(to), Progress::Replicate { .. }) = (peer.replica(), &peer.progress) else { continue };
            if peer.sent_renewals == last || shared.busy.contains(&to.node) {
                continue;
            }
            let after = core::mem::replace(&mut peer.sent_renewals, last);
            shared.outputs.renewals(to, group, epoch, (after, last), |out| renewals.tell(after, out));
            let again_at = now.saturating_add(shared.settings.probe_after);
            self.leader.spread.again_at.get_or_insert(again_at);
        }
        self.confirm_renewals(shared);
    }

    /// Answers holders whose renewals enough members know.
    fn confirm_renewals(&mut self, shared: &mut Shared) {
        if self.leader.spread.unconfirmed.is_empty() || !self.leader.may_read(self.replica.commit) {
            return;
        }
        let last = self.replica.state.renewals().last();
        let active = self.leader.renewals_known(self.config, last, |peer| peer.voter);
        let asked = self.leader.change.as_ref().filter(|change| change.is_asked());
        let next = asked.map_or(last, |next| self.leader.renewals_known(&next.config, last, |peer| peer.next_voter));
        while let Some(renewal) = self.leader.spread.unconfirmed.pop_front_if(|it| it.number <= active.min(next)) {
            let Some(waiter) = self.take_waiter(shared, renewal.key) else { continue };
            self.leader.spread.confirmed = renewal.number;
            shared.outputs.done(waiter.token, |out| {
                AnswerSink::into(out).count(renewal.count);
                self.replica.applied
            });
        }
    }

    /// Handles a peer's acknowledgement of renewals. A `through` of 0 requests the full set.
    pub(in crate::group) fn handle_renewed(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        position: usize,
        tally: Tally,
        through: u64,
    ) {
        if tally == Tally::Before {
            // It may have followed another leader since, which knew less.
            return;
        }
        let peer = &mut self.leader.peers[position];
        if through > self.replica.state.renewals().last() {
            let from = peer.replica().expect("found by it");
            let what = "an acknowledgement of renewals that were never sent";
            return shared.outputs.notify(Event::Malformed { group: self.config.group, from, what });
        }
        if through == 0 {
            peer.sent_renewals = 0;
            return;
        }
        peer.on_renewed(through);
        self.confirm_renewals(shared);
        if self.is_asking(position) {
            self.ask_core(shared, now);
        }
    }

    /// Has the end of the turn resend unacknowledged renewals, if that is due.
    pub(super) fn retransmit_renewals(&mut self, now: Instant) {
        if self.leader.spread.again_at.take_if(|at| *at <= now).is_some() {
            self.leader.peers.iter_mut().for_each(Peer::resend_renewals);
        }
    }
}

impl Group {
    /// Records and acknowledges renewals from the leader.
    pub(in crate::group) fn handle_renewals(
        &mut self,
        shared: &mut Shared,
        from: ReplicaId,
        epoch: Epoch,
        heard: &Renewals<'_>,
    ) {
        if !self.follows(from, epoch) {
            return;
        }
        let Role::Follower(follower) = &mut self.role else { return };
        let through = follower.record_renewal_range(heard.after, heard.through);
        if through > 0 {
            // A full set that arrives out of order must not replace newer renewals.
            let is_all = heard.after == 0 && heard.through == through;
            self.replica.state.renewals_mut().hear(heard.told, is_all);
        }
        shared.outputs.small(from, self.config.group, epoch, SmallMessage::Renewed { through });
    }
}
