//! The model's global state and its enabled actions.

use super::bounds::{Bounds, Change, Cutover, Links, Order};
use super::core::{Cores, Word};
use super::interned::Interned;
use super::judge;
use super::mail::{Mail, Mails};
use super::process::{Act, Line, Processes};
use crate::base::feature::FeatureVersion;
use crate::base::ids::{Epoch, LogIndex, NodeId, ReplicaId};
use crate::control::record::Ask;

/// One global state. Its large parts are interned by the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    /// The clock of each node, in ticks.
    pub(super) clocks: Vec<u64>,
    /// The process of each node.
    pub(super) processes: Vec<u32>,
    pub(super) core: u32,
    /// Messages that may still be delivered.
    pub(super) mail: Vec<u32>,
    /// The last entry that the answer to any request has shown.
    pub(super) seen: LogIndex,
    /// The entries that any process has known to be committed.
    pub(super) committed: u32,
    /// The active loss generation and its first epoch; earlier replies and commits are disregarded.
    pub(super) generation: (u64, Epoch),
    used: Used,
    pub(super) fault: Option<Fault>,
}

/// How much of each bound is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
struct Used {
    writes: u8,
    renewals: u8,
    epochs: u8,
    restarts: u8,
    gaps: u8,
}

/// A safety violation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Fault {
    /// A committed entry is missing from the log of the active configuration's leader, or another entry was committed
    /// at its index.
    Lost,
    /// Two logs differ before an entry that both hold, or two states after the same entries.
    Forked,
    /// A write was acknowledged with another write's entry.
    Misattributed,
    /// A read missed what an earlier reply had shown.
    Stale,
    /// The commit index of a process fell, although it had not discarded lost data.
    Uncommitted,
    /// A replica has answered in an older loss generation after others have in the one that is active.
    Outlived,
    /// A process has failed one of its own assertions, or reports a protocol violation by a peer.
    Stopped(String),
}

/// A transition of the model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// A message reaches a process.
    Deliver {
        /// Its number.
        mail: u32,
    },
    /// A configuration update reaches a node.
    Tell {
        /// Which node.
        node: u16,
        /// The update's number.
        mail: u32,
    },
    /// A process's request reaches the core.
    Ask {
        /// The request's number.
        mail: u32,
    },
    /// A process's timer fires.
    Wake {
        /// On this node.
        node: u16,
        /// The time on its clock.
        tick: u64,
    },
    /// All clocks advance by one tick.
    Tick,
    /// A client writes.
    Write {
        /// To this node.
        node: u16,
    },
    /// A client reads, and the leader cannot answer at once, or renews its lease.
    Read {
        /// On this node.
        node: u16,
    },
    /// The core decides on a change that was planned on a version of the record.
    Change {
        /// Which one.
        change: Change,
        /// Its leader.
        leader: NodeId,
        /// The version.
        version: u64,
    },
    /// A process ends, and another one starts in its place.
    Restart {
        /// On this node.
        node: u16,
    },
    /// A process connects to a new incarnation of a peer.
    Meet {
        /// The process.
        node: u16,
        /// The incarnation.
        peer: ReplicaId,
    },
}

/// The interned states of all components.
#[derive(Debug)]
pub(super) struct Tables {
    pub(super) processes: Processes,
    pub(super) mails: Mails,
    pub(super) cores: Cores,
    pub(super) chains: Interned<Vec<Line>>,
    /// Whether there is a clock.
    pub(super) is_timed: bool,
    pub(super) links: Links,
    /// Whether gaps are limited. Counting them otherwise would only tell equal states apart.
    pub(super) counts_gaps: bool,
}

impl Tables {
    /// Returns the initial state, in which every node knows that the first leader's first entry is committed.
    pub(super) fn start(&mut self, bounds: &Bounds, cutover: Option<Cutover>) -> World {
        let nodes: Vec<NodeId> = (1..=bounds.nodes).map(NodeId).collect();
        let mut world = World {
            clocks: vec![0; nodes.len()],
            processes: Vec::new(),
            core: self.cores.start(bounds.nodes, usize::from(bounds.members), bounds.write_quorum),
            mail: Vec::new(),
            seen: LogIndex(0),
            committed: judge::chain(&mut self.chains, Vec::new()),
            generation: (0, Epoch(0)),
            used: Used::default(),
            fault: None,
        };
        let nonce = FeatureVersion::LATEST.nonce(u32::MAX.into());
        for node in &nodes {
            self.say(&mut world, &Word::Register(*node, nonce));
        }
        let holders = nodes.iter().copied().filter(|node| !bounds.idle.contains(&node.0)).collect();
        self.say(&mut world, &Word::Place(holders));
        let replicas: Vec<ReplicaId> = nodes.iter().map(|node| self.cores.get(world.core).current(*node)).collect();
        world.processes = replicas.iter().map(|replica| self.processes.start(*replica)).collect();
        for (node, replica) in (1..).zip(&replicas) {
            for peer in replicas.iter().filter(|peer| *peer != replica) {
                self.act(&mut world, node, Act::Connect(*peer));
            }
        }
        self.settle(&mut world, bounds);
        if cutover == Some(Cutover::Merge) {
            self.say(&mut world, &Word::Split);
            self.settle(&mut world, bounds);
        }
        world.clocks.fill(first_tick(bounds) / 2);
        // A read that is parked renews the commit index of the others as well as the lease.
        self.act(&mut world, 1, Act::Get(LogIndex(0)));
        self.settle(&mut world, bounds);
        world.clocks.fill(first_tick(bounds));
        world.mail.clear();
        world.used = Used::default();
        for update in self.cores.get(world.core).updates.clone() {
            let mail = self.mails.number(Mail::ConfigUpdate(update));
            self.send(&mut world, mail);
        }
        match cutover {
            Some(Cutover::Split) => self.say(&mut world, &Word::Split),
            Some(Cutover::Merge) => self.say(&mut world, &Word::Merge),
            None => {}
        }
        world
    }

    /// Has every other node lose its connection to node 1, and get a new one.
    pub(super) fn reconnect_followers(&mut self, world: &mut World) {
        let leader = self.processes.get(world.process(1)).me;
        for node in 2..=world.node_count() {
            self.act(world, node, Act::Lose(leader));
            self.act(world, node, Act::Connect(leader));
        }
    }

    /// Closes the connection between a node and node 1 for good.
    pub(super) fn cut_link(&mut self, world: &mut World, node: u16) {
        for (own, other) in [(node, 1), (1, node)] {
            let peer = self.processes.get(world.process(other)).me;
            self.act(world, own, Act::Lose(peer));
        }
    }

    /// Delivers everything once, until nothing is left.
    fn settle(&mut self, world: &mut World, bounds: &Bounds) {
        let mut came = Vec::new();
        loop {
            let actions = self.actions(world, bounds);
            let is_mail =
                |action: &&Action| matches!(action, Action::Deliver { .. } | Action::Tell { .. } | Action::Ask { .. });
            let Some(action) = actions.iter().find(|action| is_mail(action) && !came.contains(*action)) else { return };
            *world = self.next(world, action);
            came.push(action.clone());
        }
    }

    /// As [`Tables::actions`], within the limits on delivery, which do not apply to the bootstrap.
    pub(super) fn allowed_actions(&mut self, world: &World, bounds: &Bounds) -> Vec<Action> {
        let allows_gap = bounds.gaps_max.is_none_or(|max| world.used.gaps < max);
        let mut actions = self.actions(world, bounds);
        actions.retain(|action| !matches!(action, Action::Tell { node, .. } if bounds.unaware.contains(node)));
        if !allows_gap {
            actions.retain(|action| !matches!(action, Action::Deliver { mail } if self.leaves_gap(world, *mail)));
        }
        actions
    }

    /// Returns the enabled actions that change the state.
    fn actions(&mut self, world: &World, bounds: &Bounds) -> Vec<Action> {
        let mut actions = Vec::new();
        if world.fault.is_some() {
            return actions;
        }
        for &mail in &world.mail {
            self.mail_actions(world, mail, &mut actions);
        }
        if world.clocks[0] < first_tick(bounds) + bounds.ticks {
            actions.push(Action::Tick);
        }
        for node in 1..=bounds.nodes {
            self.node_actions(world, bounds, node, &mut actions);
        }
        let used = world.used.epochs;
        match bounds.order {
            Order::Given => {
                self.changes(world, bounds, bounds.changes.iter().skip(usize::from(used)).take(1), &mut actions)
            }
            Order::Any(max) if used < max => self.changes(world, bounds, bounds.changes.iter(), &mut actions),
            Order::Any(_) => {}
        }
        actions
    }

    fn mail_actions(&mut self, world: &World, mail: u32, actions: &mut Vec<Action>) {
        match self.mails.get(mail) {
            Mail::Letter { from, to, .. } => {
                let (node, from, to) = (to.node.0, *from, *to);
                let process = self.processes.get(world.process(node));
                let is_open = process.me == to && process.connected.contains(&from);
                if is_open && self.matters(world, node, Act::Read(mail)) {
                    actions.push(Action::Deliver { mail });
                }
            }
            Mail::ConfigUpdate(_) => {
                for node in 1..=world.node_count() {
                    if self.matters(world, node, Act::Read(mail)) {
                        actions.push(Action::Tell { node, mail });
                    }
                }
            }
            Mail::Ask { from, group, ask: Ask::Activate { epoch } } => {
                let word = Word::Activate(*from, *group, *epoch);
                if self.cores.step(&mut self.mails, world.core, &word).0 != world.core {
                    actions.push(Action::Ask { mail });
                }
            }
            // The core decides on changes by itself, whether it is asked or not.
            Mail::Ask { .. } => {}
        }
    }

    fn node_actions(&mut self, world: &World, bounds: &Bounds, node: u16, actions: &mut Vec<Action>) {
        let state = world.process(node);
        // Without a global clock, each process's clock advances independently.
        let ahead = if self.is_timed { 0 } else { u64::from(bounds.lease_ticks) };
        if let Some(tick) = self.processes.due(state, world.clock(node), ahead)
            && self.would_matter(world, node, Act::Wake, tick)
        {
            actions.push(Action::Wake { node, tick });
        }
        if world.used.writes < bounds.writes && self.matters(world, node, Act::Write(world.used.writes + 1)) {
            actions.push(Action::Write { node });
        }
        if world.used.renewals < bounds.renewals && self.matters(world, node, Act::Get(world.seen)) {
            actions.push(Action::Read { node });
        }
        let process = self.processes.get(state);
        for peer in &process.connected {
            let current = self.processes.get(world.process(peer.node.0)).me;
            if current != *peer {
                actions.push(Action::Meet { node, peer: current });
            }
        }
        if world.used.restarts < bounds.restarts_max && bounds.restarts.contains(&node) {
            actions.push(Action::Restart { node });
        }
    }

    fn changes<'a>(
        &mut self,
        world: &World,
        bounds: &Bounds,
        changes: impl Iterator<Item = &'a Change> + Clone,
        actions: &mut Vec<Action>,
    ) {
        let is_lost = bounds.has_liar || self.cores.get(world.core).is_lost();
        // The planner may act on any earlier version.
        for &mail in &world.mail {
            let Mail::ConfigUpdate(update) = self.mails.get(mail) else { continue };
            if update.config.active.group != self.cores.get(world.core).group {
                continue;
            }
            let (version, active) = (update.config.version, update.config.active.leader);
            for change in changes.clone() {
                let leader = match change {
                    Change::Takeover { leader, .. } => NodeId(*leader),
                    Change::Loss { .. } if !is_lost => continue,
                    Change::Loss { leader, .. } => NodeId(*leader),
                    Change::Live { members } if members.contains(&active.0) => active,
                    Change::Live { .. } => continue,
                };
                let word = Word::Change { change: change.clone(), leader, version };
                if self.cores.step(&mut self.mails, world.core, &word).0 != world.core {
                    actions.push(Action::Change { change: change.clone(), leader, version });
                }
            }
        }
    }

    /// Returns the state after an action.
    pub(super) fn next(&mut self, world: &World, action: &Action) -> World {
        let mut next = world.clone();
        match action {
            Action::Deliver { mail } => {
                let Mail::Letter { to, .. } = self.mails.get(*mail) else { unreachable!("a letter is delivered") };
                let node = to.node.0;
                next.used.gaps += u8::from(self.counts_gaps && self.leaves_gap(world, *mail));
                self.receive(&mut next, *mail);
                self.act(&mut next, node, Act::Read(*mail));
            }
            Action::Tell { node, mail } => self.act(&mut next, *node, Act::Read(*mail)),
            Action::Ask { mail } => {
                if let Mail::Ask { from, group, ask: Ask::Activate { epoch } } = self.mails.get(*mail) {
                    let word = Word::Activate(*from, *group, *epoch);
                    self.say(&mut next, &word);
                }
            }
            Action::Wake { node, tick } => {
                next.clocks[usize::from(*node) - 1] = *tick;
                self.act(&mut next, *node, Act::Wake);
            }
            Action::Tick => next.clocks.iter_mut().for_each(|clock| *clock += 1),
            Action::Write { node } => {
                next.used.writes += 1;
                let number = next.used.writes;
                self.act(&mut next, *node, Act::Write(number));
            }
            Action::Read { node } => {
                next.used.renewals += 1;
                self.act(&mut next, *node, Act::Get(world.seen));
            }
            Action::Change { change, leader, version } => {
                next.used.epochs += 1;
                let word = Word::Change { change: change.clone(), leader: *leader, version: *version };
                self.say(&mut next, &word);
            }
            Action::Restart { node } => self.restart(&mut next, NodeId(*node)),
            Action::Meet { node, peer } => {
                let process = self.processes.get(next.process(*node));
                let before = process.connected.iter().copied().find(|known| known.node == peer.node);
                if let Some(before) = before {
                    self.act(&mut next, *node, Act::Lose(before));
                }
                self.act(&mut next, *node, Act::Connect(*peer));
            }
        }
        if next.fault.is_none() {
            judge::look(self, &mut next);
        }
        self.forget(&mut next);
        next
    }

    fn restart(&mut self, world: &mut World, node: NodeId) {
        world.used.restarts += 1;
        let nonce = FeatureVersion::LATEST.nonce(u64::from(world.used.restarts));
        self.say(world, &Word::Register(node, nonce));
        let replica = self.cores.get(world.core).current(node);
        world.processes[usize::from(node.0) - 1] = self.processes.start(replica);
        for other in (1..=world.node_count()).map(NodeId).filter(|other| *other != node) {
            let peer = self.cores.get(world.core).current(other);
            self.act(world, node.0, Act::Connect(peer));
        }
    }

    /// Applies a command to the core, and sends the resulting updates.
    fn say(&mut self, world: &mut World, word: &Word) {
        let (core, updates) = self.cores.step(&mut self.mails, world.core, word);
        world.core = core;
        updates.into_iter().for_each(|mail| self.send(world, mail));
    }

    /// Has the process of a node do something.
    fn act(&mut self, world: &mut World, node: u16, act: Act) {
        if world.fault.is_some() {
            return;
        }
        let before = world.process(node);
        let mut step = self.processes.step(&mut self.mails, before, act, world.clock(node)).clone();
        if let Some(fault) = step.fault.take() {
            world.fault = Some(Fault::Stopped(fault));
            return;
        }
        world.processes[usize::from(node) - 1] = step.next;
        for mail in &step.sent {
            if self.is_heard(*mail) {
                self.send(world, *mail);
            }
        }
        judge::judge(self, world, node, before, &step);
    }
}

impl World {
    /// Returns the safety violation, if any.
    #[must_use]
    pub fn fault(&self) -> Option<&Fault> {
        self.fault.as_ref()
    }

    pub(super) fn process(&self, node: u16) -> u32 {
        self.processes[usize::from(node) - 1]
    }

    pub(super) fn clock(&self, node: u16) -> u64 {
        self.clocks[usize::from(node) - 1]
    }

    pub(super) fn node_count(&self) -> u16 {
        u16::try_from(self.processes.len()).expect("a few nodes")
    }
}

/// Returns the initial tick. The leases from the first entry are either valid from tick 0, or have expired after one
/// renewal, which told every node that the entry is committed.
fn first_tick(bounds: &Bounds) -> u64 {
    if bounds.leased { 0 } else { 2 * u64::from(bounds.lease_ticks) }
}
