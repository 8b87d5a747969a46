//! The leader's side of the bootstrap of a static configuration, which has no core.

use super::{Network, Replication, Replicator, Status};
use crate::base::ids::{LogIndex, NodeId, ReplicaId};
use crate::base::time::Instant;
use crate::config::GroupConfig;
use crate::group::output::{Event, Refusal};
use crate::group::replication::founding::{Founding, Verdict, view_quorum};
use crate::group::replication::links::Links;
use crate::group::replication::progress::Peer;
use crate::group::waiting::RETRY_AFTER;
use crate::protocol::message::Refused;

impl Replication {
    pub(in crate::group) fn add_static_peers(&mut self, config: &GroupConfig, me: NodeId) {
        let others = config.members.iter().map(|member| member.node).filter(|node| *node != me);
        self.peers = others.map(Peer::new).collect();
    }

    /// Returns the members' responses to the bootstrap, while that is in progress.
    pub(super) fn founding(&mut self) -> Option<&mut Founding> {
        match &mut self.status {
            Status::Founding(founding) | Status::Proposing { founding, .. } => Some(founding),
            Status::Adopted { .. } | Status::Serving { .. } => None,
        }
    }

    /// Returns whether the bootstrap allows this incarnation to serve.
    #[inline]
    pub(in crate::group) fn verdict(&self, links: &Links, config: &GroupConfig) -> Verdict {
        let (count, write_quorum) = (config.members.len(), config.write_quorum);
        match &self.status {
            // An adopted leader accepts writes, which commit once its epoch is active.
            Status::Adopted { .. } | Status::Serving { .. } => Verdict::Founded,
            Status::Proposing { founding, .. } => {
                let need = view_quorum(count, write_quorum);
                let waiting = Verdict::Waiting { have: self.reachable(links), need };
                founding.refusal(count - 1, need - 1).unwrap_or(waiting)
            }
            Status::Founding(founding) => match founding.verdict(count, write_quorum) {
                // The log has no room for its first entry.
                Verdict::Founded => Verdict::Waiting { have: self.reachable(links), need: write_quorum },
                verdict @ (Verdict::Waiting { .. } | Verdict::Refused { .. }) => verdict,
            },
        }
    }

    /// Takes the members' responses, if enough of them accept this incarnation.
    pub(in crate::group) fn take_founding(&mut self, config: &GroupConfig) -> Option<Founding> {
        let Status::Founding(founding) = &mut self.status else { return None };
        if founding.verdict(config.members.len(), config.write_quorum) != Verdict::Founded {
            return None;
        }
        for peer in &mut self.peers {
            // A member that has not responded has acknowledged nothing, so its first incarnation becomes the voter.
            if let Some(incarnation) = peer.present {
                peer.count(incarnation);
            }
        }
        Some(core::mem::take(founding))
    }

    /// Records the first entry, at `view`.
    pub(in crate::group) fn on_founded(&mut self, founding: Founding, view: LogIndex) {
        self.status = Status::Proposing { view, founding };
    }

    /// Puts the responses back, because the log has no room for the first entry.
    pub(in crate::group) fn retry_founding(&mut self, founding: Founding, now: Instant) {
        (self.status, self.found_at) = (Status::Founding(founding), Some(now.saturating_add(RETRY_AFTER)));
    }

    pub(in crate::group) fn take_founding_retry(&mut self, now: Instant) -> bool {
        self.found_at.take_if(|at| *at <= now).is_some()
    }

    /// Decides whether a peer that has connected votes. Returns `false` while that is open.
    pub(super) fn admit_static_peer(&mut self, config: &GroupConfig, position: usize, replica: ReplicaId) -> bool {
        let peer = &mut self.peers[position];
        match &mut self.status {
            Status::Founding(founding) => {
                founding.forget(replica.node);
                return false;
            }
            Status::Proposing { founding, view } => {
                founding.forget(replica.node);
                // Until the peer has acknowledged the first entry, any incarnation may become the voter.
                if peer.voted < *view {
                    peer.count(replica.incarnation);
                }
            }
            Status::Serving { .. } if !config.is_assigned() && peer.voter.is_none() => {
                peer.count(replica.incarnation);
            }
            Status::Adopted { .. } | Status::Serving { .. } => {}
        }
        true
    }

    #[inline(always)]
    pub(in crate::group) fn check_serving(&self, links: &Links, config: &GroupConfig) -> Result<(), Refusal> {
        if matches!(self.status, Status::Serving { .. }) {
            return Ok(());
        }
        let group = config.group;
        match self.verdict(links, config) {
            Verdict::Founded => Ok(()),
            Verdict::Waiting { have, need } => Err(Refusal::NoQuorum { group, have, need }),
            Verdict::Refused { earlier, witnesses } => {
                let missing = ReplicaId { node: config.leader, incarnation: earlier };
                Err(Refusal::Unavailable { group, missing, witnesses })
            }
        }
    }
}

impl Replicator<'_> {
    pub(super) fn handle_founding_refused(&mut self, net: &mut impl Network, position: usize, refused: Refused) {
        let member = self.own.peers[position].node;
        let Some(earlier) = refused.leader.filter(|leader| leader.node == self.config.leader && *leader != net.me())
        else {
            return;
        };
        let before = self.own.verdict(net.links(), self.config);
        let Some(founding) = self.own.founding() else { return };
        founding.record_refused(member, earlier.incarnation);
        if let (Verdict::Waiting { .. }, Verdict::Refused { .. }) = (before, self.own.verdict(net.links(), self.config))
        {
            net.outputs().notify(Event::Unavailable { group: self.config.group, missing: earlier });
        }
    }
}
