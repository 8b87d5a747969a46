//! Sends the batch of the [lazy followers](crate::group::replication::fanout), and takes the host's hints on its peers.

use std::sync::Arc;

use super::Engine;
use crate::base::ids::NodeId;
use crate::base::time::Instant;
use crate::group::Released;
use crate::group::output::Outputs;
use crate::group::replication::distances::Distances;
use crate::protocol::topology::Topology;

impl Engine {
    /// Adapts timeouts, and the choice of prompt followers, to the measured network. A wrong topology only costs time.
    pub fn set_topology(&mut self, topology: &Topology) {
        let distances = Distances::new(topology, self.shared.me.node);
        self.shared.settings.set_round_trip(distances.longest());
        self.shared.links.retime(&self.shared.settings);
        self.shared.fanout.set_distances(distances);
    }

    /// Returns this node's part of the last topology.
    pub(crate) fn distances(&self) -> Arc<Distances> {
        Arc::clone(self.shared.fanout.distances())
    }

    /// Records that a node works through a long turn or sync, or that this CPU has just had a long turn. Leaders then wait longer
    /// for responses. A wrong notice only delays a refusal or a takeover.
    pub fn record_long_turn(&mut self, now: Instant, node: NodeId) {
        self.shared.links.record_long_turn(node, self.shared.me.node, now);
    }

    /// Records that part of a large frame has reached a node, or come from it. Leaders then wait longer for responses, which may be
    /// queued behind that frame. A wrong notice only delays a refusal or a takeover.
    pub fn record_transfer(&mut self, now: Instant, node: NodeId) {
        self.shared.links.record_transfer(node, now);
    }

    /// Records that a node has forwarded a request. It is awake anyway, so it becomes a prompt follower unless another is much faster.
    #[inline]
    pub fn prefer_follower(&mut self, node: NodeId) {
        self.shared.fanout.prefer(node);
    }

    /// Says whether clients of this node follow changes. Leaders then hold nothing back from it.
    pub fn set_subscribed(&mut self, has_subscribers: bool) {
        self.shared.fanout.set_subscribed(has_subscribers);
    }

    /// Records that a node asks for read indexes. Returns the appends that were held back from it, which must precede the reply.
    pub fn catch_up_reader(&mut self, now: Instant, node: NodeId) -> Option<Outputs<'_>> {
        if !self.shared.fanout.record_reader(node, now) {
            return None;
        }
        self.shared.outputs.recycle();
        for rank in 0..self.shared.fanout.batch().len() {
            let position = self.shared.fanout.batch()[rank];
            self.mark_dirty(position);
            self.guard_routine(position, |group, shared| group.send_backlog_to(shared, now, node));
        }
        Some(Outputs::new(&mut self.shared.outputs, &self.groups, &self.shared.pool))
    }

    /// Returns how often lazy followers got their batch early, because an acknowledgement was late.
    #[must_use]
    pub fn hedge_count(&self) -> u64 {
        self.shared.fanout.hedge_count()
    }

    /// Has the groups in the batch send, now or at the end of this turn.
    #[inline(never)]
    pub(super) fn release_batch(&mut self, now: Instant) {
        self.shared.fanout.begin_batch(now);
        let answered_by = now.saturating_add(self.shared.settings.probe_after);
        while let Some(position) = self.shared.fanout.pop() {
            match self.guard_routine(position, |group, shared| group.release_backlog(shared, now)) {
                Some(Released::Entries) => self.alarms.set_no_later(position, answered_by),
                Some(Released::Notices) => {}
                Some(Released::Later) | None => self.mark_dirty(position),
            }
        }
    }
}
