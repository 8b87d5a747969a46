//! The faults of the chaos phase.

use super::node::{Inbound, Node};
use super::plan::{Accuracy, MS};
use super::swarm::Feature;
use super::{End, Event, Sim};
use crate::base::ids::{GroupId, NodeId, ReplicaId};
use crate::machine::keys::kv::Damage;

/// The classes of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Break,
    Cut,
    Pause,
    Crash,
    Clog,
    /// A network partition in two, which may be one-way or only delay messages. The core is on one side.
    Split,
    /// Another member is told to take over.
    Depose,
    /// A group gains or loses a member.
    Change,
    /// A node's drain starts or is cancelled.
    Drain,
    /// The core cannot be reached.
    Outage,
    /// A byte of a replica's state is corrupted.
    Flip,
    /// So many nodes lose their memory at once that groups become unavailable.
    Lose,
    /// One node or all of them stop cleanly, or lose power.
    Stop,
    /// The code of a group panics at one node.
    Panic,
    /// Messages of a leader take longer than a read lease.
    Lag,
    /// One link is cut for long enough that leaders move.
    PartialPartition,
}

pub(super) const SOMETIMES: [&str; 2] = ["a panic left a state intact", "a panic tore a state"];

impl Sim {
    /// Tells a node that half of the pauses are long turns, its own included. Notices also cross cut links, and the core may depose
    /// the paused node all the same.
    pub(super) fn announce_long_turns(&mut self, to: NodeId) {
        if self.core.is_none() {
            return;
        }
        let is_working = |node: &Node| node.paused_until >= self.now && node.paused_until.count_ones() % 2 == 1;
        let working: Vec<NodeId> = self.nodes.iter().filter(|(_, node)| is_working(node)).map(|(id, _)| *id).collect();
        let now = self.clock(to);
        if let Some(shard) = self.nodes.get_mut(&to).and_then(|node| node.shard.as_mut()) {
            working.into_iter().for_each(|node| shard.engine_mut().record_long_turn(now, node));
        }
    }

    pub(super) fn schedule_fault(&mut self, fault: Fault) {
        let faults = self.plan.faults;
        let mean = match fault {
            Fault::Break => faults.breaks,
            Fault::Cut => faults.cuts,
            Fault::Pause => faults.pauses,
            Fault::Crash => faults.crashes,
            Fault::Clog => faults.clogs,
            Fault::Split => faults.splits,
            Fault::Depose => faults.deposals,
            Fault::Change => faults.changes,
            Fault::Drain => faults.drains,
            Fault::Outage => faults.outages,
            Fault::Flip => faults.flips,
            Fault::Lose => faults.losses,
            Fault::Stop => faults.stops,
            Fault::Panic => faults.panics,
            Fault::Lag => faults.lags,
            Fault::PartialPartition => faults.partial_partitions,
        };
        if let Some(mean) = mean {
            let at = self.now + self.rng.u64(..2 * mean);
            if at < self.plan.chaos_ns {
                self.schedule(at, Event::Fault(fault));
            }
        }
    }

    pub(super) fn fail(&mut self, fault: Fault) {
        self.report.faults += 1;
        self.trace(6, fault as u64, self.now);
        let count = self.nodes.len();
        let id = NodeId(u16::try_from(self.rng.usize(1..=count)).expect("few nodes"));
        let others = self.other_nodes(id);
        let other = others[self.rng.usize(..others.len())];
        let length = self.rng.u64(..400 * MS);
        match fault {
            Fault::Break => {
                let pairs = self.links.pairs();
                if let Some((one, two)) = self.rng.choice(pairs) {
                    self.end_connection(one, two);
                }
            }
            Fault::Cut => {
                self.links.cut(id, other, self.now + length);
                if self.rng.bool() {
                    self.links.cut(other, id, self.now + length);
                }
                // A stream delivers nothing after a gap, so an ordered connection must close.
                if self.plan.network.is_ordered {
                    self.end_connection(id, other);
                }
            }
            Fault::Pause => {
                if length > crate::base::time::nanos(self.plan.config.read_lease) {
                    self.note("a node paused for longer than a lease");
                }
                let node = self.nodes.get_mut(&id).expect("a node of the plan");
                node.paused_until = node.paused_until.max(self.now + length);
                if self.rng.bool() {
                    // Messages queue up until the isolation begins; the node misses all later ones.
                    let at = self.now + self.rng.u64(..4 * MS);
                    self.schedule(at, Event::Isolate { node: id, until: self.now + 2 * length });
                }
            }
            Fault::Crash => self.crash(id, length),
            Fault::Split => self.split(length),
            Fault::Depose => {
                let group = self.any_group();
                self.depose(group);
            }
            Fault::Change => {
                self.note("a member was dropped");
                self.place_elsewhere();
            }
            Fault::Drain => {
                let is_wanted = self.rng.bool();
                self.drain(id, is_wanted);
            }
            Fault::Outage => self.core.iter_mut().for_each(|core| core.out_until = self.now + length),
            Fault::Flip => self.flip(id),
            Fault::Panic => self.panic(id),
            Fault::Lag => self.lag(),
            Fault::PartialPartition => self.begin_partial_partition(),
            Fault::Stop => self.stop_nodes(id, length),
            Fault::Lose => self.lose_memory(length),
            Fault::Clog => {
                if let Some(replica) = self.links.peer(id, other) {
                    // Messages sent before the node notices the backpressure are lost.
                    self.links.clog(id, other);
                    self.deliver(id, Inbound::Busy(replica));
                    self.schedule(self.now + length / 4, Event::Unclogged { node: id, peer: other });
                }
            }
        }
        self.schedule_fault(fault);
    }

    /// A node is isolated in both directions.
    pub(super) fn isolate(&mut self, id: NodeId, until: u64) {
        if self.is_healed {
            return;
        }
        for other in self.other_nodes(id) {
            self.links.cut(id, other, until);
            self.links.cut(other, id, until);
            if self.plan.network.is_ordered {
                self.end_connection(id, other);
            }
        }
        if let Some(core) = &mut self.core {
            core.cut_off(id, until, false);
        }
    }

    /// Deposes a leader that has begun to send a snapshot, before the snapshot is installed.
    pub(super) fn disturb_snapshot(&mut self, group: GroupId) {
        let is_chaos = self.plan.faults.deposals.is_some() && self.now < self.plan.chaos_ns;
        if is_chaos && self.now >= self.undisturbed_until {
            // The next leader restarts the snapshot, so without a pause the group would fail over for ever.
            self.undisturbed_until = self.now + 200 * MS;
            let at = self.now + self.rng.u64(..20 * MS);
            self.schedule(at, Event::Depose(group));
        }
    }

    /// Flips a byte that no client reads, in a replica that the group can spare. Until it is repaired, no other node
    /// may lose its data.
    fn flip(&mut self, id: NodeId) {
        let group = self.any_group();
        if !self.may_damage(id) {
            return;
        }
        let key = self.group_key("flip", group);
        let engine = self.nodes.get_mut(&id).and_then(|node| node.engine_mut()).expect("it is up");
        if engine.corrupt(group, key.as_bytes(), Damage::Byte) {
            self.damaged = Some((id, group));
            self.note("a byte flipped");
        }
    }

    /// Any number of replicas may panic with their states intact. A torn state counts as a flipped byte.
    fn panic(&mut self, id: NodeId) {
        let (group, is_torn) = (self.any_group(), self.rng.bool() && self.may_damage(id));
        let Some(engine) = self.nodes.get_mut(&id).and_then(Node::engine_mut) else { return };
        if !engine.inject_panic(group, is_torn) {
            return;
        } else if is_torn {
            self.judge.forget(engine.me(), group);
            self.damaged = Some((id, group));
        }
        self.note(SOMETIMES[usize::from(is_torn)]);
        self.want_turn(id, self.now);
    }

    pub(super) fn may_damage(&self, id: NodeId) -> bool {
        let is_up = |node: NodeId| self.nodes[&node].shard.is_some();
        let Some(core) = &self.core else { return false };
        // A group that has yet to shrink to one replica may keep the damaged one.
        let keeps_a_copy = core.state.quorum_config().replicas() > 1;
        is_up(id) && keeps_a_copy && core.can_lose(id, is_up) && !self.is_any_dying() && !self.is_repair_pending()
    }

    /// Whether a replica is damaged, or would be again after a power cut. No fault may destroy another copy meanwhile.
    pub(super) fn is_repair_pending(&self) -> bool {
        self.is_damaged() || (self.damaged.is_some() && self.nodes.keys().any(|id| self.would_resume_corrupt(*id)))
    }

    /// Whether a state is corrupt or torn, and is still used or not yet replaced.
    pub(super) fn is_damaged(&self) -> bool {
        self.damaged.is_some_and(|(id, group)| {
            // A damaged node is not stopped until it is repaired.
            let Some(engine) = self.nodes[&id].engine() else { return false };
            // A successor inherits the damage in a cutover.
            !engine.is_sound(group)
                || (self.plan.has(Feature::Cutovers) && engine.group_slots().any(|(other, _)| !engine.is_sound(other)))
        })
    }

    fn split(&mut self, length: u64) {
        if self.try_stall_leader() {
            return;
        }
        let until = self.now + length;
        let (inside, outside): (Vec<NodeId>, Vec<NodeId>) =
            self.nodes.keys().copied().partition(|_| self.rng.u8(..3) == 0);
        let (is_one_way, is_stall) = (self.rng.u8(..3) == 0, self.rng.u8(..3) == 0);
        for (one, two) in inside.iter().flat_map(|one| outside.iter().map(move |two| (*one, *two))) {
            for (from, to) in [(one, two), (two, one)].into_iter().take(if is_one_way { 1 } else { 2 }) {
                if is_stall {
                    self.links.stall(from, to, until);
                } else {
                    self.links.cut(from, to, until);
                }
            }
            if is_stall {
                continue;
            }
            if self.plan.network.is_ordered {
                self.end_connection(one, two);
            }
        }
        if let Some(core) = &mut self.core {
            inside.iter().for_each(|node| core.cut_off(*node, until, is_stall));
        }
    }

    /// Whether every group can go on without the data of this node, and of those that are down.
    pub(super) fn can_lose_node(&self, id: NodeId) -> bool {
        self.core.as_ref().is_some_and(|core| core.can_lose(id, |node| self.nodes[&node].shard.is_some()))
    }

    pub(super) fn crash(&mut self, id: NodeId, length: u64) {
        if self.nodes[&id].shard.is_some() && self.can_lose_node(id) && !self.is_repair_pending() {
            self.nodes.entry(id).and_modify(|node| node.wal = None);
            self.end(id, length);
        }
    }

    /// A notice may be lost, overtake the last appends, or arrive in a takeover or after the next process has begun to lead.
    fn send_exit_notices(&mut self, replica: ReplicaId) {
        let Some(engine) = self.nodes[&replica.node].engine().filter(|_| self.plan.has(Feature::ExitNotices)) else {
            return;
        };
        let led: Vec<_> = engine.led_epochs().collect();
        if led.is_empty() {
            return;
        }
        let mut rng = fastrand::Rng::with_seed(self.now);
        for other in self.other_nodes(replica.node) {
            let delay_max = [MS / 10, MS / 10, 10 * MS, 1_000 * MS][rng.usize(..4)];
            if rng.u8(..8) > 0 {
                self.schedule(self.now + rng.u64(..delay_max), Event::Exited(other, replica, led.clone()));
            }
        }
    }

    /// Kills the process of a running node, and schedules a restart.
    pub(super) fn end(&mut self, id: NodeId, length: u64) {
        self.keep_wal(id, true);
        let leads =
            self.groups().filter_map(|group| self.core.as_ref()?.active(group)).any(|config| config.leader == id);
        self.note(if leads { "a leader restarted without memory" } else { "a follower restarted without memory" });
        // If the host fails along with the process, the core gets no notification.
        let replica = ReplicaId { node: id, incarnation: self.nodes[&id].incarnation };
        if self.plan.has(Feature::Consensus) {
            // A drill kills only the process.
            let is_noticed = self.plan.topology == Some(Accuracy::Exact) || self.rng.bool();
            self.end_host(replica, is_noticed);
        } else if self.rng.bool()
            && let Some(at) = self.core_delay(id)
        {
            self.schedule(at, Event::Gone(replica));
        }
        self.send_exit_notices(replica);
        self.nodes.insert(id, Node::down());
        self.links.forget(id);
        for other in self.other_nodes(id) {
            self.end_connection(id, other);
        }
        // A waiting client sees the connection close, and does not learn the outcome.
        for client in 0..self.clients.len() {
            let at = self.now + self.links.delay();
            if let Some(token) = self.clients[client].token_at(id) {
                self.schedule(at, Event::Reply { client, token, end: End::Gone { is_sent: true } });
            }
        }
        let least = if self.disks.contains_key(&id) { super::stops::DOWN_MIN_NS } else { 0 };
        self.schedule(self.now + length.max(least), Event::Restart(id));
    }
}
