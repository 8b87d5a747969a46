//! The `lease races` of the swarm: faults and requests that are timed to meet the end of a lease.
//!
//! Faults at random times rarely do, and leave the cluster little time to serve. So these seeds have few of them, and add:
//! - A link of a leader lags by more than a read lease, so that a reader receives leases that have already ended.
//! - Under wild clocks a leader stalls instead, and its clock slows down, so that its lease outlasts the takeover.
//! - Every other client only reads, so it never waits for a write. Half of all reads go to any node, such as a deposed leader.
//! - Holders put off renewals until the lease is about to expire, so that renewal and expiry are in flight together.
//!
//! None of this breaks an assumption: messages and clients may take any time, and only wild clocks change their rate by more
//! than a [slew](super::slews).

use core::time::Duration;

use fastrand::Rng;

use super::Sim;
use super::names::Names;
use super::plan::{Faults, MS, Plan};
use super::swarm::Feature;
use crate::base::ids::NodeId;
use crate::base::time::nanos;

pub(super) const SOMETIMES: [&str; 3] = [LINK_LAGGED, CLOCK_SLOWED, RENEWAL_PUT_OFF];
const LINK_LAGGED: &str = "a link lagged by more than a lease";
const CLOCK_SLOWED: &str = "the clock of a stalled leader slowed down";
const RENEWAL_PUT_OFF: &str = "a holder put off its renewal";

impl Plan {
    pub(super) fn add_lease_races(&mut self, rng: &mut Rng) {
        let lease_ms = if self.has(Feature::WildClocks) {
            // Writers give up on a stalled leader well before its lease ends.
            self.config.request_timeout = Duration::from_millis(20);
            rng.u64(60..100)
        } else {
            // A commit outlasts a tick of the timers, so a lease can expire meanwhile.
            self.network.delay_ns = rng.u64(MS..2 * MS);
            rng.u64(15..40)
        };
        self.patience_ns = self.patience_ns - 2 * nanos(self.config.read_lease) + 2 * lease_ms * MS;
        self.config.read_lease = Duration::from_millis(lease_ms);
        self.config.quorum_silence = self.config.read_lease * 3 / 2;
        self.chaos_ns = self.chaos_ns.max((600 + 5 * lease_ms) * MS);
        (self.clients, self.keys) = (self.clients.max(4), self.keys.min(4));
        if self.has(Feature::LocalReads) {
            // A follower answers only while no write to the slot is pending.
            self.names = Names::new(rng.u16(..10_000), 16);
        }
        self.calm_down(rng.u64(4..=16));
    }

    /// Makes the other faults `rarity` times rarer, and lifts the limits that would refuse most requests.
    pub(super) fn calm_down(&mut self, rarity: u64) {
        let Faults { breaks, cuts, pauses, crashes, clogs, splits, .. } = &mut self.faults;
        [breaks, cuts, pauses, crashes, clogs, splits].into_iter().flatten().for_each(|mean| *mean *= rarity);
        let Faults { deposals, changes, drains, outages, stops, panics, .. } = &mut self.faults;
        [deposals, changes, drains, outages, stops, panics].into_iter().flatten().for_each(|mean| *mean *= rarity);
        self.network.loss_permille = self.network.loss_permille.min(10);
        self.network.slow_permille = self.network.slow_permille.min(5);
        (self.replicas, self.suspicion_ns) = (usize::from(self.nodes), self.suspicion_ns.max(30 * MS));
        self.require_memory(1 << 16);
        self.config.waiters_max = self.config.waiters_max.max(32);
    }
}

impl Sim {
    /// Delays the messages of the leader of a key in use, unless the last lag still lasts.
    pub(super) fn lag(&mut self) {
        let key = self.rng.choice(self.histories.keys());
        let Some(key) = key.filter(|_| self.now >= self.lagging_until) else { return };
        let group = self.owner_of(key.as_bytes());
        if self.try_slew_leader(group) {
            return;
        }
        let (leader, lease) = (self.leader_of(group), nanos(self.plan.config.read_lease));
        if self.plan.has(Feature::WildClocks) {
            self.slow_clock(leader);
            self.lagging_until = self.stall(leader) + lease;
            return;
        }
        let mut peers = self.other_nodes(leader);
        peers.retain(|peer| peer.0 <= self.plan.readers() && self.links.peer(leader, *peer).is_some());
        if let Some(peer) = self.rng.choice(peers) {
            let delay = self.rng.u64(lease..3 * lease);
            self.lagging_until = self.now + 3 * delay;
            self.links.lag((leader, peer), self.lagging_until, delay);
            self.slew_against(peer);
            self.note(LINK_LAGGED);
        }
    }

    /// Lets a node's clock go on at no more than a fifth of the true rate, without a jump.
    fn slow_clock(&mut self, id: NodeId) {
        let (before, index) = (self.clock(id), usize::from(id.0) - 1);
        self.plan.clocks[index].0 = self.plan.clocks[index].0.min(self.rng.i64(-900_000..-800_000));
        let behind = before.0 - self.clock(id).0;
        self.plan.clocks[index].1 += behind;
        self.note(CLOCK_SLOWED);
    }

    /// Whether a client sends its request to any node, as if its routes were stale.
    pub(super) fn has_stale_route(&mut self, client: usize) -> bool {
        self.plan.has(Feature::LeaseRaces) && !self.is_healed && self.clients[client].is_reading() && self.rng.bool()
    }

    /// Returns when a client sends its next request, if it waits longer than usual.
    pub(super) fn put_off_request(&mut self, client: usize) -> Option<u64> {
        if !self.plan.has(Feature::LeaseRaces) {
            return None;
        }
        if let Some(at) = self.clients[client].put_off_renewal(self.plan.network.delay_ns) {
            self.note(RENEWAL_PUT_OFF);
            return Some(at.max(self.now));
        }
        // Writers leave followers the time to answer.
        let is_pausing = self.plan.has(Feature::LocalReads) && self.clients[client].writes_strings() && self.rng.bool();
        is_pausing.then(|| self.now + self.rng.u64(..2 * nanos(self.plan.config.read_lease)))
    }
}
