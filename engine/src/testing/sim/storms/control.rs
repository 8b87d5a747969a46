//! A simulated control thread, and what its work costs. The costs are estimates for an optimised build on a CPU of its own.

use core::time::Duration;

use super::Plan;
use super::data::DataMessage;
use super::thread::{Sent, Turn};
use crate::base::feature::FeatureVersion;
use crate::base::ids::{GroupId, NodeId, ReplicaId};
use crate::base::planted;
use crate::base::time::Instant;
use crate::control::consensus::{BufferedStore, Core, CoreConfig, CoreInput, CoreOutput, CoreSettings, CoreStore as _};
use crate::control::detector::Heartbeat;
use crate::control::rates::RoundTrip;
use crate::control::record::Ask;
use crate::control::retries::Retries;
use crate::control::state::{Birth, Command, Resumption, State};
use crate::control::update::GroupUpdate;
use crate::protocol::topology::Topology;
use crate::testing::store::MemoryStore;
use crate::util::flat::FlatMap;

/// Its writes block until its store is given a writer.
type Voter = Core<BufferedStore<MemoryStore>>;

const SUSPICION: Duration = Duration::from_millis(150);
/// Sending or receiving a small frame.
const FRAME_NS: u64 = 1_000;
/// Encoding or decoding one byte of a consensus message.
const JSON_BYTE_NS: u64 = 6;
/// Encoding or decoding one configuration update with its events, in a batch and as a frame of JSON.
const UPDATE_NS: [u64; 2] = [2_000, 6_000];
/// Visiting one group, for a plan or to apply an entry.
const GROUP_NS: u64 = 200;

pub(in crate::testing::sim) enum ControlMessage {
    /// With the size of a consensus message in bytes.
    Input(Box<CoreInput>, usize),
    /// From the node's own data thread.
    Ask(GroupId, Ask),
    /// The registration of a process that has loaded a log.
    Resume(Resumption),
    /// With the nonce of the process.
    Registered(ReplicaId, u64),
    /// A connection to this node was established.
    Connected(NodeId),
    Topology(Topology),
    /// The core's store has written a batch.
    Stored,
    /// From a fault or an operator.
    Propose(Box<Command>),
    Updates(Vec<GroupUpdate>),
    Ping(NodeId, Instant),
    Pong {
        from: ReplicaId,
        sent: Instant,
        remote: Instant,
    },
}

/// What a control thread starts with.
pub(in crate::testing::sim) struct Setup {
    pub(in crate::testing::sim) birth: Birth,
    /// The nodes up to this one form the core.
    pub(in crate::testing::sim) core_count: u16,
    pub(in crate::testing::sim) node_count: u16,
    pub(in crate::testing::sim) sync_ns: u64,
    /// The least time that the core allows for a change.
    pub(in crate::testing::sim) patience_min: Duration,
    pub(in crate::testing::sim) nonce: u64,
    /// The log that the process has loaded.
    pub(in crate::testing::sim) resumption: Option<Resumption>,
}

pub(in crate::testing::sim) struct ControlThread {
    node: NodeId,
    nonce: u64,
    resumption: Option<Resumption>,
    me: Option<ReplicaId>,
    core: Option<Voter>,
    store: MemoryStore,
    core_count: u16,
    node_count: u16,
    sync_ns: u64,
    retries: Retries,
    asks: FlatMap<GroupId, Ask>,
    versions: FlatMap<GroupId, u64>,
    beat_at: Instant,
    reported_silent: Vec<NodeId>,
}

impl ControlThread {
    pub(super) fn new(node: NodeId, plan: &Plan) -> Self {
        let Plan { core_count, sync_ns, .. } = *plan;
        let node_count = u16::try_from(plan.birth.nodes.len()).expect("nodes have 16-bit ids");
        let (birth, patience_min, nonce) = (plan.birth.clone(), Duration::ZERO, FeatureVersion::LATEST.nonce(1));
        let setup = Setup { birth, core_count, node_count, sync_ns, patience_min, nonce, resumption: None };
        Self::start(node, &setup, MemoryStore::default(), Instant(0))
    }

    /// Starts from a store that is new, or that an earlier process has written.
    pub(in crate::testing::sim) fn start(node: NodeId, setup: &Setup, mut store: MemoryStore, now: Instant) -> Self {
        let Setup { core_count, node_count, sync_ns, nonce, resumption, .. } = *setup;
        let core = (node.0 <= core_count).then(|| {
            let core_config = CoreConfig::first((1..=core_count).map(|node| (NodeId(node), u64::from(node))).collect());
            if store.core_config().is_none() {
                store.begin_config(&core_config);
            }
            let mut settings = CoreSettings::new(node, core_config, setup.birth.clone(), SUSPICION);
            settings.patience = settings.patience.max(setup.patience_min);
            Core::new(settings, BufferedStore::new(store.clone()), now)
        });
        let (retries, asks, versions, beat_at, reported_silent) = Default::default();
        Self {
            node,
            nonce,
            resumption,
            me: None,
            core,
            store,
            core_count,
            node_count,
            sync_ns,
            retries,
            asks,
            versions,
            beat_at,
            reported_silent,
        }
    }

    /// `report` returns the data thread's part of a heartbeat.
    pub(in crate::testing::sim) fn turn(
        &mut self,
        turn: &mut Turn,
        inbox: Vec<ControlMessage>,
        report: impl FnOnce() -> (Vec<u64>, Vec<GroupId>),
    ) {
        inbox.into_iter().for_each(|message| self.handle(turn, message));
        let now = turn.now();
        let silent = self.core.as_ref().map(|core| core.silent(now)).unwrap_or_default();
        if now >= self.aligned_beat_at() || silent != self.reported_silent {
            (self.beat_at, self.reported_silent) = (now.saturating_add(SUSPICION / 4), silent);
            self.beat(turn, report());
        }
        if let Some(from) = self.me {
            for (group, ask) in self.retries.admit(now, core::mem::take(&mut self.asks)) {
                self.send_to_core(turn, &CoreInput::Ask { from, group, ask });
            }
        }
        if let Some(core) = self.core.as_ref().filter(|core| core.wake_at() <= now) {
            turn.compute(if core.is_leader() { self.versions.len() } else { 0 }, GROUP_NS);
            self.drive(turn, Core::on_alarm);
        }
        self.drive(turn, Core::handle_backlog);
    }

    pub(in crate::testing::sim) fn wake_at(&self) -> Instant {
        let core_at = self.core.as_ref().map(|core| if core.has_backlog() { Instant(0) } else { core.wake_at() });
        core_at.map_or(self.beat_at, |at| at.min(self.aligned_beat_at()))
    }

    pub(in crate::testing::sim) fn core(&self) -> Option<&Voter> {
        self.core.as_ref()
    }

    pub(super) fn state(&self) -> Option<&State> {
        self.core.as_ref()?.state()
    }

    fn aligned_beat_at(&self) -> Instant {
        self.core.as_ref().map_or(self.beat_at, |core| core.align_heartbeat(self.beat_at))
    }

    fn handle(&mut self, turn: &mut Turn, message: ControlMessage) {
        turn.compute(usize::from(!matches!(message, ControlMessage::Ask(..))), FRAME_NS);
        match message {
            ControlMessage::Input(input, size_bytes) => {
                turn.compute(size_bytes, JSON_BYTE_NS);
                self.drive(turn, |core, now| {
                    if let CoreInput::Heartbeat(heartbeat) = &*input {
                        core.align_round(heartbeat.from.node, now);
                    }
                    core.enqueue(now, *input);
                });
            }
            ControlMessage::Ask(group, ask) => drop(self.asks.insert(group, ask)),
            ControlMessage::Connected(peer) => {
                self.drive(turn, |core, now| core.enqueue(now, CoreInput::Connected(peer)));
                let Some(state) = self.state() else { return };
                let configs = state.groups().filter_map(|record| state.config_update(record.active().group));
                let updates = configs.map(|config| GroupUpdate::of(state, config)).collect();
                turn.send(Sent::Control(peer, ControlMessage::Updates(updates)));
            }
            ControlMessage::Topology(topology) => self.drive(turn, |core, now| core.set_topology(&topology, now)),
            ControlMessage::Stored => self.drive(turn, |core, now| _ = core.poll_store(now)),
            ControlMessage::Propose(command) => self.drive(turn, |core, now| core.inject(now, *command)),
            ControlMessage::Resume(resumption) => self.drive(turn, |core, now| core.handle_resumption(now, resumption)),
            ControlMessage::Registered(me, nonce) => {
                // A core node that restarts announces the registrations of earlier processes again.
                if nonce == self.nonce && self.me.replace(me).is_none() {
                    turn.send(Sent::Data(self.node, DataMessage::Registered(me)));
                }
            }
            ControlMessage::Updates(mut updates) => {
                turn.compute(updates.len(), update_ns());
                updates.retain(|GroupUpdate { config, .. }| {
                    let known = self.versions.entry(config.active.group).or_default();
                    core::mem::replace(known, config.version.max(*known)) < config.version
                });
                updates.iter().for_each(|update| self.retries.record_update(update.config.active.group));
                turn.send(Sent::Data(self.node, DataMessage::Updates(updates)));
            }
            ControlMessage::Ping(core_node, sent) => {
                let Some(from) = self.me else { return };
                turn.send(Sent::Control(core_node, ControlMessage::Pong { from, sent, remote: turn.now() }));
            }
            ControlMessage::Pong { from, sent, remote } => {
                self.drive(turn, |core, received| core.record_round_trip(from, RoundTrip { sent, remote, received }));
            }
        }
    }

    fn beat(&mut self, turn: &mut Turn, (turns, without_quorum): (Vec<u64>, Vec<GroupId>)) {
        let (node, now) = (self.node, turn.now());
        let Some(from) = self.me else { return self.register(turn) };
        let silent = self.reported_silent.clone();
        self.send_to_core(
            turn,
            &CoreInput::Heartbeat(Heartbeat { from, turns, without_quorum, silent, clock_ns: now.0 }),
        );
        turn.send(Sent::Data(node, DataMessage::Wake));
        if self.core.is_some() {
            (1..=self.node_count).for_each(|to| turn.send(Sent::Control(NodeId(to), ControlMessage::Ping(node, now))));
        }
    }

    fn register(&mut self, turn: &mut Turn) {
        let Some(resumption) = self.resumption else {
            let (node, nonce) = (self.node, self.nonce);
            return self.send_to_core(turn, &CoreInput::Register { node, nonce, is_cache: false });
        };
        (1..=self.core_count).for_each(|to| turn.send(Sent::Control(NodeId(to), ControlMessage::Resume(resumption))));
    }

    fn send_to_core(&mut self, turn: &mut Turn, input: &CoreInput) {
        for to in (1..=self.core_count).map(NodeId).filter(|to| *to != self.node) {
            turn.compute(1, FRAME_NS);
            turn.send(Sent::Control(to, ControlMessage::Input(Box::new(input.clone()), 0)));
        }
        self.drive(turn, |core, now| core.enqueue(now, input.clone()));
    }

    /// Calls the core, pays for what it has written and applied, and performs its outputs.
    fn drive(&mut self, turn: &mut Turn, call: impl FnOnce(&mut Voter, Instant)) {
        let Some(core) = &mut self.core else { return };
        let (writes, applied) = (self.store.writes(), core.applied());
        call(core, turn.now());
        turn.block((self.store.writes() - writes) * self.sync_ns);
        turn.compute((core.applied() - applied) * self.versions.len(), GROUP_NS);
        let mut updates = Vec::new();
        for output in core.drain_outputs().collect::<Vec<_>>() {
            match output {
                CoreOutput::Send { to, core_config, message } => {
                    let size_bytes = serde_json::to_vec(&message).expect("plain data").len();
                    turn.compute(size_bytes, JSON_BYTE_NS);
                    let input = CoreInput::Message { from: self.node, core_config, message };
                    turn.send(Sent::Control(to, ControlMessage::Input(Box::new(input), size_bytes)));
                }
                CoreOutput::Registered { replica, nonce } => {
                    turn.send(Sent::Control(replica.node, ControlMessage::Registered(replica, nonce)))
                }
                CoreOutput::ConfigUpdate { update, .. } => {
                    updates.extend(core.state().map(|state| GroupUpdate::of(state, update)))
                }
                CoreOutput::Roster
                | CoreOutput::ShowConfig { .. }
                | CoreOutput::Replaced
                | CoreOutput::Superseded { .. }
                | CoreOutput::Operated { .. }
                | CoreOutput::Rejected { .. } => {}
            }
        }
        turn.compute(updates.len(), update_ns());
        for to in (1..=self.node_count).filter(|_| !updates.is_empty()) {
            turn.send(Sent::Control(NodeId(to), ControlMessage::Updates(updates.clone())));
        }
    }
}

fn update_ns() -> u64 {
    UPDATE_NS[usize::from(planted::is(planted::UNDAMPED_RECOVERY))]
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::super::{Cluster, MS, Plan};
    use super::{ControlMessage, CoreInput, Heartbeat, Turn};
    use crate::base::slots::SlotMap;

    fn resting_cluster() -> Cluster {
        let mut rng = Rng::with_seed(1);
        let mut plan = Plan { core_count: 5, slowdown: 1, ..Plan::draw(&mut rng) };
        plan.birth.slots = SlotMap::new(4).unwrap();
        let mut cluster = Cluster::new(plan, rng);
        cluster.run_for(2_000 * MS);
        cluster
    }

    #[test]
    fn a_heartbeat_ends_a_resting_round() {
        let mut cluster = resting_cluster();
        let from = cluster.nodes[1].control.1.me.unwrap();
        let control = &mut cluster.nodes[0].control.1;
        let now = control.core().unwrap().next_round().0 - 1;
        let (turns, without_quorum, silent) = (vec![0], Vec::new(), Vec::new());
        let input = CoreInput::Heartbeat(Heartbeat { from, turns, without_quorum, silent, clock_ns: now });
        control.handle(&mut Turn::new(now, 0), ControlMessage::Input(Box::new(input), 0));
        assert_eq!(control.core().unwrap().next_round().0, now);
    }

    #[test]
    fn resting_voters_send_their_heartbeats_together_after_a_pause() {
        let mut cluster = resting_cluster();
        let (thread, control) = &mut cluster.nodes[0].control;
        thread.pause_until(control.beat_at.0 + 18 * MS);
        cluster.run_for(2_000 * MS);
        let next_beats =
            |cluster: &Cluster| cluster.nodes.iter().map(|node| node.control.1.beat_at.0).collect::<Vec<_>>();
        // At any one moment, only some of them may have sent theirs.
        let are_together = (0..4).any(|_| {
            cluster.run_for(10 * MS);
            let beats = next_beats(&cluster);
            beats.iter().all(|at| at.abs_diff(beats[0]) < 2 * MS)
        });
        assert!(are_together, "{:?}", next_beats(&cluster));
    }
}
