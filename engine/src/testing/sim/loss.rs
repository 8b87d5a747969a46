//! Data loss: so many nodes lose their memory that groups are unavailable until an operator accepts the loss.
//!
//! The operator checks periodically and is truthful: it accepts a loss only if the leader's process has ended and too
//! few members remain to seal the group. Members that only appear to be gone are declared dead too. They exit when
//! notified, and are restarted.

use super::plan::MS;
use super::{Event, Sim};
use crate::base::ids::{GroupId, NodeId, ReplicaId};
use crate::base::time::Instant;
use crate::config::{GroupConfig, Member};
use crate::control::operation::Decision;
use crate::control::planner::Planner;
use crate::control::record::ChangeKind;
use crate::control::state::{Command, Planned};
use crate::protocol::quorum::seal_quorum;

impl Sim {
    /// Wipes the memory of all nodes, or of a group's leader and enough members to prevent a takeover.
    pub(super) fn lose_memory(&mut self, length: u64) {
        let group = self.any_group();
        let Some(config) = self.core.as_ref().and_then(|core| core.active(group)).cloned() else { return };
        if self.is_repair_pending() {
            // The surviving replica might be the corrupt one.
            return;
        }
        let mut gone: Vec<NodeId> = self.nodes.keys().copied().collect();
        if self.rng.u8(..3) > 0 {
            gone = config.members.iter().map(|member| member.node).filter(|node| *node != config.leader).collect();
            self.rng.shuffle(&mut gone);
            // Any W members intersect every seal quorum; the leader is one of these W.
            gone.truncate(self.rng.usize(config.write_quorum - 1..=gone.len()));
            gone.push(config.leader);
        }
        for node in gone {
            if self.nodes[&node].shard.is_some() {
                let length = self.rng.u64(..=length);
                self.end(node, length);
            }
        }
        // The remaining nodes may seem to be gone as well.
        let left: Vec<NodeId> = self.nodes.keys().copied().filter(|node| self.nodes[node].shard.is_some()).collect();
        let Some(node) = self.rng.choice(left).filter(|_| self.rng.bool()) else { return };
        if let Some(core) = &mut self.core {
            core.cut_off(node, self.now + 2 * length, false);
        }
    }

    /// The operator inspects the cluster and accepts losses.
    pub(super) fn look_for_losses(&mut self) {
        let wait = self.rng.u64(self.plan.operator_ns / 2..2 * self.plan.operator_ns);
        self.schedule(self.now + wait, Event::OperatorLooks);
        let is_impatient = self.rng.u8(..8) == 0 && !self.is_healed && !self.is_repair_pending();
        let is_due = |group: &GroupId| self.is_lost(*group) && (is_impatient || !self.is_going_on(*group));
        let mut lost: Vec<GroupId> = self.groups().filter(is_due).collect();
        if self.rng.bool() {
            lost.truncate(1);
        }
        let Some(core) = &mut self.core else { return };
        let (state, detector, now) = (&core.state, &core.detector, Instant(self.now));
        let losses = lost.into_iter().filter_map(|group| Planner::accept_loss(state, detector, group, now).ok());
        let losses: Vec<Planned> = losses.collect();
        let Some(caller) = losses.first().and_then(|loss| state.current(loss.leader)) else { return };
        let has_left = |loss: &Planned| {
            let active = state.group(loss.group).map(|record| record.active());
            loss.members.iter().any(|member| active.is_some_and(|config| config.members.contains(member)))
        };
        let has_left: Vec<bool> = losses.iter().map(has_left).collect();
        core.operations += 1;
        let (number, decision) = (core.operations, Decision::AcceptLoss(losses));
        for has_left in has_left {
            let (partial, total) = ("a loss was accepted with survivors", "a loss was accepted without survivors");
            self.note(if has_left { partial } else { total });
        }
        self.decide(&Command::Operate { caller, number, decision });
        self.begin_era();
    }

    /// Moves the clients that model their keys to new ones, since they cannot know what survived a loss.
    fn begin_era(&mut self) {
        (self.era, self.commits) = (self.era.next_era(), Default::default());
        self.pipelines.begin_era();
        self.workers.begin_era(self.era);
        for client in 0..self.clients.len() {
            if self.clients[client].begin_era(&self.plan, self.era) {
                self.next_operation(client);
            }
        }
    }

    /// Notifies a node of its latest incarnation, which no process has. A process with an earlier one exits.
    pub(super) fn hear_superseded(&mut self, latest: ReplicaId) {
        let node = &self.nodes[&latest.node];
        if node.shard.is_some() && node.incarnation < latest.incarnation {
            let length = self.rng.u64(..100 * MS);
            self.end(latest.node, length);
        }
    }

    /// Whether a member's process is alive.
    fn lives(&self, member: &Member) -> bool {
        let node = &self.nodes[&member.node];
        node.shard.is_some() && member.incarnation == Some(node.incarnation)
    }

    fn is_led(&self, config: &GroupConfig) -> bool {
        config.members.iter().any(|member| member.node == config.leader && self.lives(member))
    }

    /// Whether no replica can lead a group: its leader and too many members are dead.
    fn is_lost(&self, group: GroupId) -> bool {
        let Some(config) = self.core.as_ref().and_then(|core| core.active(group)) else { return false };
        let living = config.members.iter().filter(|member| self.lives(member)).count();
        !self.is_led(config) && living < seal_quorum(config.members.len(), config.write_quorum)
    }

    /// Whether a loss that was accepted can still become active.
    fn is_going_on(&self, group: GroupId) -> bool {
        let Some(record) = self.core.as_ref().and_then(|core| core.state.group(group)) else { return false };
        let Some(change) = record.pending().filter(|change| change.kind == ChangeKind::Loss) else { return false };
        let config = &change.config;
        let is_left = |member: &&Member| record.active().members.contains(member);
        let living = config.members.iter().filter(|member| self.lives(member)).count();
        self.is_led(config)
            && living >= config.write_quorum
            && config.members.iter().filter(is_left).all(|member| self.lives(member))
    }
}
