//! The consistent core as a single object that never fails. It runs the production state machine, failure detector and
//! planner, and assumes consensus. In seeds with [real consensus](super::consensus), it only mirrors what that decides.
//!
//! Requests, updates and heartbeats can be delayed, lost or reordered. During the chaos phase, leaders are deposed and
//! groups are moved at random.

use core::mem::take;
use core::time::Duration;

use super::plan::{MS, Plan};
use super::regions::LEADER_MOVED;
use super::storms::ControlMessage;
use super::swarm::Feature;
use super::{Event, LossGen, Sim};
use crate::base::ids::{Epoch, GroupId, NodeId, ReplicaId};
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::config::{GroupConfig, Member};
use crate::control::balance::Balancer;
use crate::control::detector::{Detector, Heartbeat};
use crate::control::operation::{Decision, Operation};
use crate::control::planner::Planner;
use crate::control::record::{Ask, ChangeKind};
use crate::control::state::{Activation, Applied, Birth, Command, Planned, State};
use crate::control::update::GroupUpdate;
use crate::protocol::quorum::seal_quorum;
use crate::protocol::topology::Topology;
use crate::util::flat::{FlatMap, FlatSet};

/// The planning interval, in nanoseconds of true time.
const LOOK_NS: u64 = 10 * MS;
/// Requests, updates and heartbeats lost during the chaos, per 1000.
const LOSS_PERMILLE: u32 = 100;
/// Heartbeats replaced during the chaos by a false report that the process has exited, per 1000.
const REFUSED_PERMILLE: u32 = 5;

/// The simulated consistent core.
#[derive(Debug)]
pub(super) struct Core {
    pub(super) state: State,
    pub(super) detector: Detector,
    planner: Planner,
    pub(super) balancer: Balancer,
    /// The core is unreachable until this time.
    pub(super) out_until: u64,
    /// Nodes cut off from the core: until when, and whether their messages are delayed rather than lost.
    cuts: FlatMap<NodeId, (u64, bool)>,
    /// Whether learners that have caught up are promoted during the chaos.
    is_promoting: bool,
    /// The loss generation of every epoch so far.
    loss_gens: FlatMap<(GroupId, Epoch), LossGen>,
    /// Replicas that were once left out of an active configuration. That update may arrive late.
    left_out: FlatSet<(ReplicaId, GroupId)>,
    /// The number of operator commands so far.
    pub(super) operations: u64,
    /// The last one that the planner was given.
    topology: Topology,
    /// Whether real core nodes have changed which nodes take replicas since the last look.
    needs_refill: bool,
}

impl Core {
    pub(super) fn new(birth: Birth, patience: Duration, suspicion: Duration, is_promoting: bool) -> Self {
        let (detector, planner) = (Detector::new(suspicion, Vec::new()), Planner::new(patience));
        let (state, cuts, loss_gens) = (State::new(birth), FlatMap::new(), FlatMap::new());
        Self {
            state,
            detector,
            planner,
            balancer: super::workloads::moves::balancer(),
            out_until: 0,
            cuts,
            is_promoting,
            loss_gens,
            left_out: FlatSet::new(),
            operations: 0,
            topology: Topology::default(),
            needs_refill: false,
        }
    }

    /// Applies a command as if committed. In a plan without the balancer, it also refills under-replicated groups.
    fn apply(&mut self, command: &Command, plan: &Plan) -> Applied {
        let applied =
            if plan.moves.is_some() { self.state.apply(command) } else { self.state.apply_and_refill(command) };
        self.record_changes(&applied.changed);
        applied
    }

    /// Takes over a later state that real core nodes have decided.
    pub(super) fn follow(&mut self, state: &State) {
        let version = |state: &State, group| state.group(group).map(|record| record.version());
        let groups = state.groups().map(|record| record.active().group);
        let changed: Vec<GroupId> =
            groups.filter(|group| version(state, *group) != version(&self.state, *group)).collect();
        self.needs_refill |= !state.incarnations().eq(self.state.incarnations())
            || !self.state.down().is_subset(state.down())
            || state.roster().draining() != self.state.roster().draining();
        self.state = state.clone();
        self.record_changes(&changed);
    }

    pub(super) fn set_topology(&mut self, topology: Topology, now: Instant) {
        if topology != self.topology {
            self.planner.set_topology(&topology, now);
            self.topology = topology;
        }
    }

    fn record_changes(&mut self, changed: &[GroupId]) {
        for record in changed.iter().filter_map(|group| self.state.group(*group)) {
            let left_out = self.state.incarnations().filter(|replica| !record.active().counts(*replica));
            self.left_out.extend(left_out.map(|replica| (replica, record.active().group)));
            let pending = record.pending().map(|change| &change.config);
            for config in [Some(record.active()), pending].into_iter().flatten() {
                self.loss_gens.insert((config.group, config.epoch), config.loss_gen);
            }
        }
    }

    /// Whether a replica may have been told to free a group.
    pub(super) fn may_release(&self, replica: ReplicaId, group: GroupId) -> bool {
        self.left_out.contains(&(replica, group)) || self.active(group).is_some_and(|active| !active.counts(replica))
    }

    /// Returns the loss generation of an epoch of a group.
    pub(super) fn loss_gen(&self, group: GroupId, epoch: Epoch) -> LossGen {
        self.loss_gens.get(&(group, epoch)).copied().unwrap_or_default()
    }

    /// Returns the latest loss generation of a group, active or not.
    pub(super) fn latest_loss_gen(&self, group: GroupId) -> LossGen {
        self.loss_gens.range((group, Epoch(0))..=(group, Epoch(u64::MAX))).map(|(_, latest)| *latest).max().unwrap_or(0)
    }

    pub(super) fn has_any_loss(&self) -> bool {
        self.loss_gens.values().any(|loss_gen| *loss_gen > 0)
    }

    /// Whether a loss of a group was ever accepted, active or not.
    pub(super) fn has_lost(&self, group: GroupId) -> bool {
        self.latest_loss_gen(group) > 0
    }

    /// Cuts a node off from the core in both directions. Its messages are delayed if `is_held`, and lost otherwise.
    pub(super) fn cut_off(&mut self, node: NodeId, until: u64, is_held: bool) {
        self.cuts.insert(node, (until, is_held));
    }

    /// Returns a group's active configuration, once it is formed.
    pub(super) fn active(&self, group: GroupId) -> Option<&GroupConfig> {
        self.state.group(group).map(|record| record.active())
    }

    /// Whether no change is pending, and every group has the current incarnations of all `nodes` as voters and the
    /// configured W.
    pub(super) fn is_settled(&self, nodes: &[NodeId]) -> bool {
        let is_held = |config: &GroupConfig| {
            nodes.iter().all(|node| self.state.current(*node).is_some_and(|replica| config.counts(replica)))
                && config.write_quorum == self.state.quorum_config().write_quorum()
        };
        self.state.groups().len() > 0
            && self.state.groups().all(|record| record.pending().is_none() && is_held(record.active()))
    }

    /// Whether every group survives the loss of a node's memory: its leader is alive, or enough members are to seal it.
    /// Before bootstrap only one node may fail at a time, because groups are formed from the registered incarnations,
    /// dead or alive.
    pub(super) fn can_lose(&self, gone: NodeId, is_up: impl Fn(NodeId) -> bool) -> bool {
        let lives = |member: &&Member| {
            let is_current = member.replica().is_some_and(|replica| self.state.is_current(replica));
            member.node != gone && is_up(member.node) && is_current
        };
        let can_go_on = |config: &GroupConfig| {
            let living = config.members.iter().filter(lives);
            let is_led = living.clone().any(|member| member.node == config.leader);
            is_led || living.count() >= seal_quorum(config.members.len(), config.write_quorum)
        };
        let others_live = || {
            let mut others = self.state.incarnations().filter(|replica| replica.node != gone);
            others.all(|replica| is_up(replica.node))
        };
        let is_formed = self.state.groups().len() > 0;
        let mut groups = self.state.groups();
        (is_formed || others_live())
            && groups.all(|record| {
                can_go_on(record.active()) && record.pending().is_none_or(|change| can_go_on(&change.config))
            })
    }
}

impl Sim {
    pub(super) fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        let formed = self.core.iter().flat_map(|core| core.state.groups()).map(|record| record.active().group);
        let formed: Vec<GroupId> = formed.collect();
        let first = formed.is_empty().then(|| self.partitions());
        first.into_iter().flatten().chain(formed)
    }

    /// Iterates over the initial groups.
    pub(super) fn partitions(&self) -> impl Iterator<Item = GroupId> + use<> {
        (0..self.plan.partitions).map(GroupId)
    }

    /// Returns the group that currently owns a key.
    pub(super) fn owner_of(&self, key: &[u8]) -> GroupId {
        let (slot, mut records) = (slot_of(key), self.core.iter().flat_map(|core| core.state.groups()));
        let owner = records.find(|record| record.active().slots.contains(slot));
        owner.map_or_else(|| self.placement.slots().group_of(slot), |record| record.active().group)
    }

    pub(super) fn any_group(&mut self) -> GroupId {
        let groups: Vec<GroupId> = self.groups().collect();
        groups[self.rng.u32(..u32::try_from(groups.len()).expect("a few")) as usize]
    }

    fn has_faults(&self) -> bool {
        !self.is_healed && !self.plan.is_core_reliable
    }

    // ---- messages to the core ----

    /// Registers a starting node and returns its incarnation; `None` if there is no core.
    pub(super) fn register(&mut self, node: NodeId, nonce: u64) -> Option<ReplicaId> {
        let now = Instant(self.now);
        let core = self.core.as_mut()?;
        let nonce = self.upgrade.build_of(node).nonce(nonce);
        let applied = core.apply(&Command::Register { node, nonce, is_cache: false }, &self.plan);
        let replica = applied.registered.expect("a registration");
        core.detector.expect(replica, now);
        applied.changed.iter().for_each(|group| self.tell_group(*group));
        self.schedule(self.now, Event::Beat(replica, 1));
        Some(replica)
    }

    /// Sends a replica's request to the core.
    pub(super) fn ask(&mut self, from: ReplicaId, group: GroupId, ask: Ask) {
        if ask.is_demotion(from) {
            self.note(super::stale::DEMOTION_ASKED);
        }
        if self.plan.has(Feature::Consensus) {
            return self.tell_host(from.node, ControlMessage::Ask(group, ask));
        }
        match self.core_delay(from.node) {
            Some(at) => self.schedule(at, Event::Ask { from, group, ask }),
            None => self.note("the core had no answer"),
        }
    }

    /// Handles a replica's request at the core.
    pub(super) fn answer(&mut self, from: ReplicaId, group: GroupId, ask: Ask) {
        let Some(core) = &mut self.core else { return };
        let what = match ask {
            Ask::Activate { epoch } => {
                self.decide(&Command::Activate(vec![Activation { group, epoch, caller: from }]));
                // Resend the configuration even if unchanged: the last update may have been lost.
                return self.tell_group(group);
            }
            Ask::Promote { .. } if ask.is_demotion(from) => return core.planner.note(from, group, ask),
            Ask::Promote { .. } if !core.is_promoting && !self.is_healed => return,
            Ask::Promote { .. } => "a leader asked to count a learner",
            Ask::Renew { .. } => "a leader asked for a new epoch",
            Ask::HandOver { .. } => "a candidate asked the replica with the log to take over",
        };
        core.planner.note(from, group, ask);
        self.note(what);
    }

    /// Sends a node's heartbeat and schedules the next.
    pub(super) fn beat(&mut self, replica: ReplicaId, number: u64) {
        let now = self.clock(replica.node);
        let Some(node) = self.nodes.get_mut(&replica.node).filter(|it| it.incarnation == replica.incarnation) else {
            return;
        };
        let Some((without_quorum, _)) = node.engine_mut().map(|engine| engine.review_leaders(now)) else { return };
        let is_still = node.paused_until > self.now;
        self.schedule(self.now + self.plan.suspicion_ns / 4 + 1, Event::Beat(replica, number + 1));
        let at = self.core_delay(replica.node).filter(|_| !is_still);
        if let Some(at) = at {
            self.report_load(replica);
            if self.has_faults() && self.rng.u32(..1000) < REFUSED_PERMILLE {
                return self.schedule(at, Event::Gone(replica));
            }
            let clock_ns = if self.plan.has(Feature::WildClocks) { self.now } else { now.0 };
            let heartbeat =
                Heartbeat { from: replica, turns: vec![number], without_quorum, silent: Vec::new(), clock_ns };
            self.schedule(at, Event::Heard(Box::new(heartbeat)));
        }
    }

    /// Handles a heartbeat at the core.
    pub(super) fn hear(&mut self, heartbeat: &Heartbeat) {
        let now = Instant(self.now);
        let Some(core) = &mut self.core else { return };
        core.detector.hear(heartbeat, now);
        let node = heartbeat.from.node;
        if let Some(latest) = core.state.latest(node).filter(|_| core.state.current(node).is_none()) {
            self.tell_superseded(latest);
        }
    }

    /// Notifies the core that an incarnation's process has exited.
    pub(super) fn hear_gone(&mut self, replica: ReplicaId) {
        let now = Instant(self.now);
        let Some(core) = &mut self.core else { return };
        core.detector.gone(replica, now);
        let node = &self.nodes[&replica.node];
        let lives = node.shard.is_some() && node.incarnation == replica.incarnation;
        self.note(if lives { "a live incarnation was declared dead" } else { "an incarnation was declared dead" });
    }

    // ---- messages from the core ----

    pub(super) fn core_delay(&mut self, node: NodeId) -> Option<u64> {
        let cut = self.core.as_ref().and_then(|core| core.cuts.get(&node).copied());
        let (cut_until, is_held) = cut.filter(|(until, _)| *until > self.now).unwrap_or((self.now, true));
        let is_out = !is_held || self.core.as_ref().is_some_and(|core| core.out_until > self.now);
        let is_lost = self.has_faults() && (is_out || self.rng.u32(..1000) < LOSS_PERMILLE);
        // The core is where the first node is.
        let distance = self.plan.distances.round_trip(NodeId(1), node) / 2;
        (!is_lost).then(|| cut_until + distance + self.links.delay() + self.rng.u64(..5 * MS))
    }

    fn tell_superseded(&mut self, latest: ReplicaId) {
        if let Some(at) = self.core_delay(latest.node) {
            self.schedule(at, Event::Superseded(latest));
        }
    }

    fn tell_group(&mut self, group: GroupId) {
        let Some(update) =
            self.core.as_ref().and_then(|core| Some(GroupUpdate::of(&core.state, core.state.config_update(group)?)))
        else {
            return;
        };
        for node in self.nodes.keys().copied().collect::<Vec<_>>() {
            if let Some(at) = self.core_delay(node) {
                self.schedule(at, Event::ConfigUpdate { node, group, update: update.clone() });
            }
        }
    }

    // ---- decisions ----

    pub(super) fn decide(&mut self, command: &Command) {
        if self.plan.has(Feature::Consensus) {
            return self.propose(command);
        }
        let Some(core) = &mut self.core else { return };
        let next_event = core.state.journal().next();
        let Applied { changed, superseded, .. } = core.apply(command, &self.plan);
        self.note_cutovers(next_event);
        changed.iter().for_each(|group| self.tell_group(*group));
        superseded.into_iter().for_each(|latest| self.tell_superseded(latest));
    }

    /// Submits a write to a key of the core, as an operator.
    pub(super) fn operate(&mut self, operation: Operation) {
        let Some(core) = &mut self.core else { return };
        let (Some(caller), Operation::Set { key, value, version }) = (core.state.incarnations().next(), operation)
        else {
            return;
        };
        core.operations += 1;
        let (number, decision) = (core.operations, Decision::Set { key, value, version });
        self.decide(&Command::Operate { caller, number, decision });
    }

    /// Runs the planner over all groups, and sends the configuration updates.
    pub(super) fn plan_groups(&mut self) {
        self.schedule(self.now + LOOK_NS + self.plan.distances.longest() / 8, Event::CoreLooks);
        if self.is_healed {
            self.restore_members();
        }
        if let Some(core) = &mut self.core {
            core.balancer.observe(&core.planner, &core.detector, &core.state, Instant(self.now));
        }
        self.balance();
        if self.plan.has(Feature::Consensus) {
            if self.plan.moves.is_none() && self.core.as_mut().is_some_and(|core| take(&mut core.needs_refill)) {
                self.refill();
            }
            self.report_loads();
            return self.connect_hosts();
        }
        let now = Instant(self.now);
        let Some(core) = &mut self.core else { return };
        let plan = core.planner.plan(&core.state, &core.detector, now);
        let ends = self.links.partial(self.now);
        let avoids_cut = |planned: &Planned| {
            let leader = core.active(planned.group).map(|active| active.leader);
            let heard = leader.filter(|leader| core.detector.is_heard(*leader, now));
            ends.zip(heard).is_some_and(|(ends, leader)| ends.contains(&leader) && !ends.contains(&planned.leader))
        };
        if plan.iter().any(avoids_cut) {
            self.note(LEADER_MOVED);
        }
        if !plan.is_empty() {
            self.decide(&Command::Change(plan));
        }
        self.groups().for_each(|group| self.tell_group(group));
    }

    /// Deposes a leader regardless of its health.
    pub(super) fn depose(&mut self, group: GroupId) {
        let Some(core) = self.core.as_ref().filter(|_| !self.is_healed) else { return };
        let Some(record) = core.state.group(group) else { return };
        // Only an operator may supersede an accepted loss.
        if record.pending().is_some_and(|change| change.kind == ChangeKind::Loss) {
            return;
        }
        let version = record.version();
        let GroupConfig { members, write_quorum, .. } = record.active().clone();
        let candidate = self.rng.choice(members.clone()).expect("there are members");
        let (kind, leader) = (ChangeKind::Takeover, candidate.node);
        let planned = Planned { group, version, kind, leader, members, write_quorum };
        self.decide(&Command::Change(vec![planned]));
    }

    /// Changes a group's placement at random, adding or removing one node.
    pub(super) fn place_elsewhere(&mut self) {
        if self.plan.has(Feature::Quorums)
            && (self.plan.moves.is_none() || (self.has_faults() && self.rng.u8(..8) == 0))
        {
            return self.reconfigure();
        } else if self.plan.moves.is_some() {
            return self.order_move();
        }
        let group = GroupId(self.rng.u32(..self.plan.partitions));
        let Some(core) = self.core.as_ref().filter(|core| core.state.group(group).is_some()) else { return };
        let mut nodes = core.state.nodes_of(group).to_vec();
        let others: Vec<NodeId> = self.nodes.keys().copied().filter(|node| !nodes.contains(node)).collect();
        match self.rng.choice(others).filter(|_| self.rng.bool()) {
            Some(node) => nodes.push(node),
            None if nodes.len() > self.plan.write_quorum => drop(nodes.swap_remove(self.rng.usize(..nodes.len()))),
            None => return,
        }
        self.decide(&Command::Place { group, nodes });
    }

    /// Starts or cancels the drain of a node, as an operator.
    pub(super) fn drain(&mut self, node: NodeId, is_wanted: bool) {
        let Some(core) = &mut self.core else { return };
        let Some(caller) = core.state.incarnations().next() else { return };
        core.operations += 1;
        let (number, decision) = (core.operations, Decision::Drain { node, is_wanted });
        self.decide(&Command::Operate { caller, number, decision });
        let is_draining = |core: &Core| core.state.is_draining(node) == Some(true) && core.state.left(node).held > 0;
        if is_wanted && self.core.as_ref().is_some_and(is_draining) {
            self.note("a node was to give up what it held");
        }
    }

    /// Refills under-replicated groups as if every node had room, in a plan without the balancer.
    fn refill(&mut self) {
        for command in self.core.as_ref().map(|core| core.state.refills()).unwrap_or_default() {
            self.decide(&command);
        }
    }

    /// Reconnects all nodes to the core and cancels drains. Unless the balancer is in use, places every group on all
    /// nodes.
    fn restore_members(&mut self) {
        let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
        let draining = self.core.as_ref().map(|core| core.state.roster().draining().clone());
        draining.into_iter().flatten().for_each(|node| self.drain(node, false));
        for group in self.groups() {
            let Some(core) = &mut self.core else { return };
            core.cuts.clear();
            if self.plan.moves.is_none() && core.state.group(group).is_some() && core.state.nodes_of(group) != nodes {
                self.decide(&Command::Place { group, nodes: nodes.clone() });
            }
        }
    }
}

/// A group's configuration update.
pub(super) type Told = (GroupId, GroupUpdate);
