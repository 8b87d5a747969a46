//! Compares the digests that peers report, and sends a snapshot to those whose state is wrong. See
//! [`divergence`](crate::group::divergence).

use super::lazy::is_sound_voter;
use super::{Network, Replication, Replicator};
use crate::base::ids::NodeId;
use crate::base::time::Instant;
use crate::config::GroupConfig;
use crate::group::output::{Event, SmallMessage, Stuck};
use crate::group::replication::links::Links;
use crate::group::replication::progress::{Peer, Progress};
use crate::protocol::comparison::{Right, Votes, Window};
use crate::protocol::message::Ack;

/// What a leader has found out about its own state.
#[derive(Clone, Copy, Debug, Hash)]
pub(in crate::group) enum OwnFault {
    /// More than half of the members have another one.
    Outvoted(Window),
    /// Its bytes are not what was written.
    Damaged,
}

/// How the states of the members compare, as their leader knows.
#[derive(Clone, Copy, Debug, Hash, Default)]
pub(super) enum Dispute {
    /// No unresolved difference.
    #[default]
    None,
    /// States differ, and more votes are needed.
    Open,
    /// States differ, and no majority is possible.
    Undecided,
}

impl Replication {
    /// Takes the fault for which the leader has to step down.
    #[inline]
    pub(in crate::group) fn take_own_fault(&mut self) -> Option<OwnFault> {
        self.own_fault.take().map(|fault| *fault)
    }

    /// Whether the members other than `node` that acknowledge entries are a write quorum.
    pub(in crate::group) fn can_spare(&self, links: &Links, config: &GroupConfig, node: NodeId) -> bool {
        let others = self.peers.iter().filter(|peer| peer.node != node && is_acknowledging(links, peer));
        others.count() + 1 >= config.write_quorum
    }
}

impl Replicator<'_> {
    /// Compares a peer's digest with the leader's. Returns whether its acknowledgement may count.
    #[inline]
    pub(super) fn compare(&mut self, net: &mut impl Network, position: usize, ack: &Ack) -> bool {
        let reported = ack.state;
        if self.own.peers[position].compared.is_wrong {
            self.review_wrong_peer(net, position);
        }
        if let Some(own) = self.replica.notes.at(reported.applied) {
            let change = reported.digest.wrapping_sub(own);
            self.own.peers[position].compared.note(reported.applied, change);
            if change != 0 || !matches!(self.own.dispute, Dispute::None) {
                self.judge_states(net);
            }
        }
        if let Dispute::Open = self.own.dispute
            && reported.applied < self.replica.applied.index
            && self.replica.applied.index == self.replica.log.last()
        {
            // It did not know yet how far the log is committed. Once it does, and has applied that, it tells the last index.
            self.own.wants_lease = true;
        }
        !self.own.peers[position].compared.is_wrong && self.own.own_fault.is_none()
    }

    /// Handles an acknowledgement from a peer that counts as wrong.
    #[cold]
    fn review_wrong_peer(&mut self, net: &mut impl Network, position: usize) {
        let compared = &mut self.own.peers[position].compared;
        if compared.differs() {
            // The notification was lost, or crossed this acknowledgement.
            self.notify_diverged_peer(net, position);
        } else {
            // Only the peer said so, and it may have restarted with an intact state, which a notification would mark as
            // corrupt. If the acknowledgement is merely late, the peer repeats its report.
            compared.is_wrong = false;
        }
    }

    /// Decides by majority which replicas have diverged.
    #[cold]
    fn judge_states(&mut self, net: &mut impl Network) {
        let peers = &self.own.peers;
        let differing = peers.iter().map(|peer| peer.compared).filter(|known| known.differs() && !known.is_wrong);
        let Some(since) = differing.map(|known| known.at()).min() else {
            self.own.dispute = Dispute::None;
            return;
        };
        let mut votes = Votes::of(self.config.members.len());
        for peer in peers.iter().filter(|peer| peer.is_member && !peer.compared.is_wrong) {
            if peer.is_voter_present() && peer.compared.at() >= since {
                votes.add(peer.compared.change);
            } else {
                // One that does not come back is replaced by the core.
                votes.add_later();
            }
        }
        match votes.right() {
            Right::By(0) => {
                self.own.dispute = Dispute::None;
                for position in 0..self.own.peers.len() {
                    let compared = &mut self.own.peers[position].compared;
                    if compared.differs() && !core::mem::replace(&mut compared.is_wrong, true) {
                        self.notify_diverged_peer(net, position);
                    }
                }
            }
            Right::By(change) => {
                let of_right = peers.iter().map(|peer| peer.compared).filter(|known| known.change == change);
                let window = of_right.map(|known| known.window()).min().expect("more than half have it");
                self.own.own_fault = Some(Box::new(OwnFault::Outvoted(window)));
            }
            Right::Open => {
                if let Dispute::None = self.own.dispute {
                    // Followers report digests only in response to appends.
                    self.own.wants_lease = true;
                }
                self.own.dispute = Dispute::Open;
            }
            Right::NoMajority => {
                if !matches!(self.own.dispute, Dispute::Undecided) {
                    let (group, why) = (self.config.group, Stuck::Undecided);
                    net.outputs().notify(Event::ManualInterventionRequired { group, why });
                }
                self.own.dispute = Dispute::Undecided;
            }
        }
    }

    /// Re-evaluates a dispute after the peers have changed.
    pub(super) fn judge_again(&mut self, net: &mut impl Network) {
        if !matches!(self.own.dispute, Dispute::None) {
            self.judge_states(net);
        }
    }

    /// Tells a peer that it is wrong.
    #[cold]
    fn notify_diverged_peer(&self, net: &mut impl Network, position: usize) {
        let peer = &self.own.peers[position];
        if let Some(to) = peer.replica() {
            let message = SmallMessage::Diverged(peer.compared.window());
            net.outputs().small(to, self.config.group, self.epoch(), message);
        }
    }

    /// A peer says that it is wrong: it gets a snapshot. One whose repair is off says so only after its restart.
    pub(super) fn handle_peer_diverged(&mut self, net: &mut impl Network, now: Instant, position: usize) {
        let peer = &mut self.own.peers[position];
        peer.compared.is_wrong = true;
        // During a snapshot this does not count as a response, so that a stalled transfer still times out.
        if !matches!(peer.progress, Progress::Snapshot(_)) {
            peer.heard = now;
            self.begin_snapshot(net, position, now);
        }
        self.judge_again(net);
    }

    /// Begins a snapshot for a member that acknowledges entries, unless a change is under way. `false` has no effect.
    pub(in crate::group) fn try_copy_to(&mut self, net: &mut impl Network, now: Instant, node: NodeId) -> bool {
        let found = self.own.peers.iter().position(|peer| peer.node == node && is_acknowledging(net.links(), peer));
        let Some(position) = found.filter(|_| self.own.change.is_none()) else { return false };
        self.own.peers[position].is_lazy = false;
        self.begin_snapshot(net, position, now);
        true
    }

    /// Returns a member to ordinary replication, if the log has what it lacks. `false` has no effect.
    pub(in crate::group) fn try_cancel_copy(&mut self, now: Instant, node: NodeId) -> bool {
        let Some(peer) = self.own.peers.iter_mut().find(|peer| peer.node == node) else { return false };
        // Behind the log, it would only need another snapshot.
        let can_follow = peer.is_member && peer.matched >= self.replica.log.base().index;
        if can_follow {
            peer.begin_probe(self.replica.log.last().next(), now);
        }
        can_follow
    }
}

fn is_acknowledging(links: &Links, peer: &Peer) -> bool {
    is_sound_voter(peer) && matches!(peer.progress, Progress::Replicate { .. }) && !links.is_silent(peer.node)
}
