//! The swarm's `stale replicas`: members need snapshots, and have no room for them beside their replicas.
//!
//! Other seeds write too little for that. A member must miss a whole log, and a full one stops the writes.

use super::plan::{MS, Plan};
use super::swarm::Feature;
use super::{Event, Sim};
use crate::engine::Engine;
use crate::group::GroupState;
use crate::protocol::memory::Pressure;

pub(super) const DEMOTION_ASKED: &str = "a member had no room for a snapshot";
pub(super) const EMPTIED: &str = "a learner freed its replica for a snapshot";

/// Leaves room for every write, and for no snapshot.
const PRESSURE: Pressure = Pressure { room_bytes: u64::MAX, excess_bytes: u64::MAX };

impl Plan {
    /// Gives groups a member to spare, and snapshots enough chunks to pause between.
    pub(super) fn allow_demotions(&mut self) {
        (self.replicas, self.is_promoting, self.keys) = (usize::from(self.nodes), true, self.keys.max(8));
        (self.config.chunk_bytes, self.config.chunks_in_flight) = (self.config.chunk_bytes.min(64), 1);
        if self.has(Feature::Quorums) {
            // With W = 1, they could damage the only current copy.
            (self.faults.flips, self.faults.panics) = (None, None);
        }
    }
}

impl Sim {
    /// Reports the pressure to each engine, and trims some logs. After the chaos, withdraws the reports.
    pub(super) fn make_replicas_stale(&mut self) {
        for (id, node) in &mut self.nodes {
            let Some(engine) = node.engine_mut() else { continue };
            if !self.full_nodes.is_known_full(*id) {
                engine.set_memory_pressure(*id, (!self.is_healed).then_some(PRESSURE));
            }
            if !self.is_healed && self.rng.u8(..8) == 0 {
                trim_logs(engine);
            }
        }
        if !self.is_healed {
            self.schedule(self.now + 10 * MS, Event::Trim);
        }
    }
}

/// Frees the applied entries of each leader that has a lagging member, as when another group fills the pool.
fn trim_logs(engine: &mut Engine) {
    for status in engine.status().into_iter().filter(|status| status.state == GroupState::Serving) {
        let is_ahead = status.members.iter().any(|member| member.counts && member.matched < status.applied);
        let position = engine.groups().iter().position(|group| group.id() == status.group);
        let Some(position) = position.filter(|_| is_ahead) else { continue };
        let (group, shared) = engine.group_mut(position);
        while group.can_release() {
            group.release_oldest(&mut shared.pool);
        }
        if group.is_all_applied() {
            group.release_all(&mut shared.pool);
        }
    }
}
