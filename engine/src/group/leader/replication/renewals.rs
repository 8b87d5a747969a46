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

use super::responses::Outcome;
use super::{Network, Replication, Replicator};
use crate::base::ids::Incarnation;
use crate::base::time::Instant;
use crate::config::GroupConfig;
use crate::group::output::Event;
use crate::group::replication::progress::{Peer, Progress, Tally};
use crate::group::waiting::{WaiterKey, remove_first};
use crate::protocol::quorum::nth_largest;
use crate::storage::replica::Replica;
use crate::util::lazy_box::LazyBox;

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
    pub(in crate::group) fn next_alarm(&self) -> Option<Instant> {
        self.again_at
    }
}

impl Replication {
    /// Returns the last renewal held by a write quorum of `config`, including the leader. `voter_of` gives a peer's
    /// voting incarnation in it.
    fn renewals_known(&self, config: &GroupConfig, last: u64, voter_of: fn(&Peer) -> Option<Incarnation>) -> u64 {
        let voters = self.peers.iter().filter(|peer| voter_of(peer).is_some());
        let known = nth_largest(voters.map(|peer| peer.renewals_of(voter_of(peer))).chain([last]), config.write_quorum);
        known.min(self.synced.unwrap_or_default().renewals)
    }

    /// Starts after the `last` renewal of earlier leaders.
    pub(in crate::group) fn inherit_renewals(&mut self, last: u64) {
        self.spread.confirmed = last;
    }

    /// Has a holder wait until a write quorum knows the renewal with this number, which has renewed `count` leases.
    pub(in crate::group) fn await_renewal(&mut self, key: WaiterKey, number: u64, count: usize) {
        self.spread.unconfirmed.push_back(Unconfirmed { key, number, count });
    }

    pub(in crate::group) fn forget_renewal(&mut self, key: WaiterKey) {
        remove_first(&mut *self.spread.unconfirmed, |renewal| renewal.key == key);
    }

    /// Returns the number of the last confirmed renewal, if a later one awaits its confirmation.
    pub(in crate::group) fn renewal_awaited_after(&self) -> Option<u64> {
        (!self.spread.unconfirmed.is_empty()).then_some(self.spread.confirmed)
    }

    /// Confirms the renewals that enough members know. `answer` gets the waiter and the number of leases, and returns whether it
    /// still waited.
    pub(in crate::group) fn confirm_renewals(
        &mut self,
        config: &GroupConfig,
        replica: &Replica,
        mut answer: impl FnMut(WaiterKey, usize) -> bool,
    ) {
        if self.spread.unconfirmed.is_empty() || !self.may_read(replica.commit) {
            return;
        }
        let last = replica.state.renewals().last();
        let active = self.renewals_known(config, last, |peer| peer.voter);
        let asked = self.change.as_ref().filter(|change| change.is_asked());
        let next = asked.map_or(last, |next| self.renewals_known(&next.config, last, |peer| peer.next_voter));
        while let Some(renewal) = self.spread.unconfirmed.pop_front_if(|it| it.number <= active.min(next)) {
            if answer(renewal.key, renewal.count) {
                self.spread.confirmed = renewal.number;
            }
        }
    }

    /// Has the end of the turn resend unacknowledged renewals, if that is due.
    pub(in crate::group) fn retransmit_renewals(&mut self, now: Instant) {
        if self.spread.again_at.take_if(|at| *at <= now).is_some() {
            self.peers.iter_mut().for_each(Peer::resend_renewals);
        }
    }
}

impl Replicator<'_> {
    /// Forgets the holders without leases, if their table is full.
    pub(in crate::group) fn make_room_for_renewal(&mut self, now: Instant) {
        if self.replica.state.renewals().is_full() && self.own.spread.clear_from <= now {
            self.own.spread.clear_from = now.saturating_add(CLEARED_EVERY);
            self.replica.state.forget_idle_holders();
            if !self.replica.state.renewals().is_full() {
                // Send the full set, so that peers drop the same holders.
                self.own.peers.iter_mut().for_each(|peer| peer.sent_renewals = 0);
            }
        }
    }

    /// Whether enough members of the configuration to be activated know all renewals that a holder may have been told of.
    pub(in crate::group) fn may_activate_with_renewals(&self) -> bool {
        let last = self.replica.state.renewals().last();
        let known = match &self.own.change {
            Some(change) => self.own.renewals_known(&change.config, last, |peer| peer.next_voter),
            None => self.own.renewals_known(self.config, last, |peer| peer.voter),
        };
        known >= self.own.spread.confirmed
    }

    /// Sends new renewals to the peers.
    #[cold]
    pub(in crate::group) fn spread_renewals(&mut self, net: &mut impl Network, now: Instant) {
        if self.own.synced.is_none() {
            return;
        }
        let renewals = self.replica.state.renewals();
        let (group, epoch, last) = (self.config.group, self.epoch(), renewals.last());
        for peer in &mut self.own.peers {
            let (Some(to), Progress::Replicate { .. }) = (peer.replica(), &peer.progress) else { continue };
            if peer.sent_renewals == last || net.is_busy(to.node) {
                continue;
            }
            let after = core::mem::replace(&mut peer.sent_renewals, last);
            net.outputs().renewals(to, group, epoch, (after, last), |out| renewals.tell(after, out));
            let again_at = now.saturating_add(net.settings().probe_after);
            self.own.spread.again_at.get_or_insert(again_at);
        }
    }

    /// Handles a peer's acknowledgement of renewals. A `through` of 0 requests the full set.
    pub(super) fn handle_renewed(
        &mut self,
        net: &mut impl Network,
        position: usize,
        tally: Tally,
        through: u64,
    ) -> Outcome {
        if tally == Tally::Before {
            // It may have followed another leader since, which knew less.
            return Outcome::Nothing;
        }
        let peer = &mut self.own.peers[position];
        if through > self.replica.state.renewals().last() {
            let from = peer.replica().expect("found by it");
            let what = "an acknowledgement of renewals that were never sent";
            net.outputs().notify(Event::Malformed { group: self.config.group, from, what });
            return Outcome::Nothing;
        }
        if through == 0 {
            peer.sent_renewals = 0;
            return Outcome::Nothing;
        }
        peer.on_renewed(through);
        Outcome::Renewed
    }
}
