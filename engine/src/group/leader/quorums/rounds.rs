//! Decides when a timed round of appends begins and ends. The [advisor](crate::quorum::Advisor) gets the measurements.

use crate::base::ids::{GroupId, LogIndex};
use crate::base::time::Instant;
use crate::group::leader::replication::Replication;
use crate::group::replication::links::Links;
use crate::group::replication::progress::{Peer, Progress};
use crate::quorum::meter::RoundTimer;
use crate::storage::replica::Replica;

/// What the leader knows just before it sends the appends of a turn.
pub(in crate::group) struct RoundFacts<'a> {
    pub(in crate::group) group: GroupId,
    pub(in crate::group) peers: &'a [Peer],
    /// The voters that can be reached, including the leader.
    pub(in crate::group) reachable: usize,
    pub(in crate::group) last: LogIndex,
    pub(in crate::group) is_serving: bool,
    /// Whether peers get an append even if it has no entries.
    pub(in crate::group) wants_lease: bool,
}

impl<'a> RoundFacts<'a> {
    #[cold]
    pub(in crate::group) fn of(group: GroupId, replication: &'a Replication, links: &Links, replica: &Replica) -> Self {
        Self {
            group,
            peers: replication.peers(),
            reachable: replication.reachable(links),
            last: replica.log.last(),
            is_serving: replication.is_serving(replica.commit),
            wants_lease: replication.wants_lease(),
        }
    }

    /// Records the acknowledgements of the group's open round. Returns whether a new round begins with this turn's appends.
    pub(in crate::group) fn advance(&self, timer: &mut RoundTimer, now: Instant) -> bool {
        let open = timer.sent_by(self.group);
        if let Some(sent) = open {
            let members = self.peers.iter().filter(|peer| peer.is_member);
            let acknowledged = 1 + members.filter(|peer| peer.echo_of(peer.voter) >= sent).count();
            timer.record(acknowledged, now);
            if acknowledged >= self.reachable {
                timer.finish(now);
                return false;
            }
        }
        let is_sent_to = |peer: &Peer| matches!(peer.progress, Progress::Replicate { next } if next <= self.last || self.wants_lease);
        if self.is_serving && self.peers.iter().any(is_sent_to) {
            timer.try_start(self.group, now);
        }
        open.is_none() && timer.sent_by(self.group).is_some()
    }
}
