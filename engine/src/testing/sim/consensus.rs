//! The swarm's `consensus`: every process runs the [control thread of the storms](super::storms), with a real core on each initial
//! node. Their messages cross the simulated links, and they pause and die with their nodes. Only a core's store survives.
//! With `slow core disks` it is written in the background, as in the daemon, and a crash loses what is not synced.
//!
//! A process starts its shard once the core has registered it. The [stand-in](super::control) decides nothing in these seeds. It
//! mirrors the latest state that any core node has decided, for the clients, the faults, the balancer and the judge.

use fastrand::Rng;

use super::network::pair;
use super::node::Inbound;
use super::plan::{MS, Plan};
use super::storms::{ControlMessage, ControlThread, DataMessage, Sent, Setup, Turn};
use super::swarm::Feature;
use super::{Event, Sim};
use crate::base::ids::{NodeId, ReplicaId};
use crate::control::consensus::{BatchWriter as _, CoreInput};
use crate::control::operation::Operation;
use crate::control::state::Command;
use crate::control::update::GroupUpdate;
use crate::protocol::topology::Topology;
use crate::testing::store::{MemoryStore, SlowDisk};
use crate::util::flat::FlatMap;

pub(super) const LEADER_REPLACED: &str = "the leader of the core was replaced";
pub(super) const WRITES_LOST: &str = "a core node lost unsynced writes";

/// The least time between two turns that no message causes.
const TURN_GAP_NS: u64 = MS / 20;
/// Long enough that a core node takes its disk for stalled.
const STALL_NS: u64 = 1_500 * MS;

/// The control threads and their connections. Empty in seeds without consensus.
#[derive(Default)]
pub(super) struct Consensus {
    hosts: FlatMap<NodeId, Host>,
    stores: FlatMap<NodeId, MemoryStore>,
    /// The number of each open connection, lower id first.
    connections: FlatMap<(NodeId, NodeId), u64>,
    connection_count: u64,
    /// The arrival time of the last message in each direction.
    arrivals: FlatMap<(NodeId, NodeId), u64>,
    /// How many entries the mirrored state holds.
    applied: usize,
    last_leader: Option<NodeId>,
    /// When the nodes next report their load.
    loads_at: u64,
}

/// The control thread of a running process.
struct Host {
    thread: ControlThread,
    /// Numbers the process.
    number: u64,
    inbox: Vec<ControlMessage>,
    turn_at: Option<u64>,
    /// Configuration updates that the shard has yet to receive.
    updates: Vec<GroupUpdate>,
    topology: Topology,
    disk: SlowDisk,
    /// What its disk currently adds to each batch.
    disk_delay_ns: u64,
}

pub(super) enum HostEvent {
    Turn(NodeId),
    Arrive {
        from: NodeId,
        to: NodeId,
        connection: u64,
        message: ControlMessage,
    },
    /// A node finds that another's process has exited.
    Gone(NodeId, ReplicaId),
    /// The disk of the process with this number has written its batch.
    Stored(NodeId, u64),
}

impl Consensus {
    pub(super) fn is_running(&self, node: NodeId) -> bool {
        self.hosts.contains_key(&node)
    }

    /// Returns the leader of the latest round, with that round.
    pub(super) fn leader(&self) -> Option<(u32, NodeId)> {
        let cores = self.hosts.iter().filter_map(|(node, host)| Some((*node, host.thread.core()?)));
        cores.filter(|(_, core)| core.is_leader()).map(|(node, core)| (core.round(), node)).max()
    }

    /// Returns what the core nodes have to submit to advance a finalization.
    pub(super) fn upgrade_steps(&self) -> Vec<Operation> {
        self.hosts.values().filter_map(|host| host.thread.core()?.upgrade_step()).collect()
    }

    /// Returns a line about each core node, for a failure message.
    pub(super) fn describe(&self) -> Vec<String> {
        let cores = self.hosts.values().filter_map(|host| host.thread.core());
        cores.map(|core| format!("{core:?} in round {}", core.round())).collect()
    }
}

impl Plan {
    pub(super) fn add_consensus(&mut self, rng: &mut Rng) {
        self.is_promoting = true;
        self.add_topology(rng);
        // The first election and the registrations.
        self.chaos_ns += 400 * MS + 10 * self.distances.longest();
    }
}

impl Sim {
    pub(super) fn handle_host_event(&mut self, event: HostEvent) {
        match event {
            HostEvent::Turn(id) => {
                if let Some(host) = self.consensus.hosts.get_mut(&id).filter(|host| host.turn_at == Some(self.now)) {
                    host.turn_at = None;
                    self.turn_host(id);
                }
            }
            HostEvent::Arrive { from, to, connection, message } => {
                if self.consensus.connections.get(&pair(from, to)) == Some(&connection) {
                    self.tell_host(to, message);
                }
            }
            HostEvent::Stored(id, number) => {
                if let Some(host) = self.consensus.hosts.get_mut(&id).filter(|host| host.number == number) {
                    host.disk.finish();
                    self.tell_host(id, ControlMessage::Stored);
                }
            }
            HostEvent::Gone(id, replica) => {
                self.tell_host(id, ControlMessage::Input(Box::new(CoreInput::Gone(replica)), 0))
            }
        }
    }

    /// Stands in for the load reports of heartbeats, since the balancer runs on the mirrored state.
    pub(super) fn report_loads(&mut self) {
        if self.now >= self.consensus.loads_at {
            self.consensus.loads_at = self.now + self.plan.suspicion_ns / 4;
            let replicas: Vec<ReplicaId> =
                self.nodes.values().filter_map(|node| Some(node.engine()?.replica_id())).collect();
            replicas.into_iter().for_each(|replica| self.report_load(replica));
        }
    }

    pub(super) fn start_host(&mut self, id: NodeId, number: u64) {
        let setup = Setup {
            birth: self.plan.birth(),
            core_count: self.plan.nodes,
            node_count: self.plan.nodes + self.plan.joiners,
            sync_ns: 0,
            // As in the daemon.
            patience_min: 3 * self.plan.config.read_lease,
            nonce: self.upgrade.build_of(id).nonce(number),
            resumption: self.resumption(id, number),
        };
        let store = self.consensus.stores.entry(id).or_default().clone();
        let disk = SlowDisk::new(store.clone());
        let thread = ControlThread::start(id, &setup, store, self.clock(id));
        if let Some(core) = thread.core().filter(|_| self.plan.has(Feature::SlowCoreDisks)) {
            core.store().set_writer(Box::new(disk.clone()));
        }
        let (inbox, turn_at, updates, topology, disk_delay_ns) = Default::default();
        self.consensus
            .hosts
            .insert(id, Host { thread, number, inbox, turn_at, updates, topology, disk, disk_delay_ns });
        self.want_host_turn(id, self.now);
    }

    /// Kills a control thread. `is_noticed`: its machine lives on, and refuses the next connection.
    pub(super) fn end_host(&mut self, replica: ReplicaId, is_noticed: bool) {
        let id = replica.node;
        if self.consensus.hosts.remove(&id).is_some_and(|host| host.disk.is_writing()) {
            self.note(WRITES_LOST);
        }
        self.consensus.stores[&id].crash();
        self.consensus.connections.retain(|(one, two), _| *one != id && *two != id);
        for other in self.other_nodes(id) {
            if is_noticed && self.links.is_passable(id, other, self.now) {
                let at = self.now + self.links.delay() + self.plan.distances.round_trip(id, other) * 3 / 2;
                self.schedule(at, Event::Host(HostEvent::Gone(other, replica)));
            }
        }
    }

    /// Opens the missing connections. Both ends are notified at once, after all that the old connection has delivered.
    pub(super) fn connect_hosts(&mut self) {
        let ids: Vec<NodeId> = self.consensus.hosts.keys().copied().collect();
        let pairs = ids.iter().flat_map(|one| ids.iter().map(move |two| (*one, *two)));
        for (one, two) in pairs.filter(|(one, two)| one < two) {
            let is_idle = |id: NodeId| self.consensus.hosts[&id].inbox.is_empty() && !self.is_paused(id);
            let is_missing = !self.consensus.connections.contains_key(&(one, two));
            if is_missing && is_idle(one) && is_idle(two) && self.links.is_passable(one, two, self.now) {
                self.consensus.connection_count += 1;
                self.consensus.connections.insert((one, two), self.consensus.connection_count);
                self.tell_host(one, ControlMessage::Connected(two));
                self.tell_host(two, ControlMessage::Connected(one));
            }
        }
    }

    /// Has the core's leader propose a command of a fault or an operator. It is lost if there is none.
    pub(super) fn propose(&mut self, command: &Command) {
        if let Some((_, leader)) = self.consensus.leader() {
            self.tell_host(leader, ControlMessage::Propose(Box::new(command.clone())));
        }
    }

    pub(super) fn set_host_topology(&mut self, id: NodeId, topology: &Topology) {
        if let Some(host) = self.consensus.hosts.get_mut(&id).filter(|host| host.topology != *topology) {
            host.topology = topology.clone();
            self.tell_host(id, ControlMessage::Topology(topology.clone()));
        }
    }

    pub(super) fn tell_host(&mut self, id: NodeId, message: ControlMessage) {
        if let Some(host) = self.consensus.hosts.get_mut(&id) {
            host.inbox.push(message);
            self.turn_host(id);
        }
    }

    fn is_paused(&self, id: NodeId) -> bool {
        self.nodes[&id].paused_until > self.now
    }

    fn want_host_turn(&mut self, id: NodeId, at: u64) {
        let host = self.consensus.hosts.get_mut(&id).expect("its process runs");
        if host.turn_at.is_none_or(|turn_at| at < turn_at) {
            host.turn_at = Some(at);
            self.schedule(at, Event::Host(HostEvent::Turn(id)));
        }
    }

    fn turn_host(&mut self, id: NodeId) {
        if self.is_paused(id) {
            return self.want_host_turn(id, self.nodes[&id].paused_until);
        }
        let clock = self.clock(id);
        let engine = self.nodes.get_mut(&id).and_then(|node| node.engine_mut());
        let host = self.consensus.hosts.get_mut(&id).expect("its process runs");
        // Work takes no time here.
        let mut turn = Turn::new(clock.0, 0);
        let report = || (vec![clock.0], engine.map(|engine| engine.review_leaders(clock).0).unwrap_or_default());
        let applied_before = host.thread.core().map(|core| core.applied());
        host.thread.turn(&mut turn, core::mem::take(&mut host.inbox), report);
        let (wake_at, has_applied) =
            (host.thread.wake_at(), host.thread.core().map(|core| core.applied()) != applied_before);
        self.trace(8, u64::from(id.0), clock.0);
        self.flush_store(id);
        if has_applied {
            self.mirror(id);
        }
        for (_, sent) in turn.into_sent() {
            self.perform_host(id, sent);
        }
        if self.nodes[&id].shard.is_some() {
            let host = self.consensus.hosts.get_mut(&id).expect("its process runs");
            for update in core::mem::take(&mut host.updates) {
                self.deliver(id, Inbound::ConfigUpdate((update.config.active.group, update)));
            }
        }
        let at = self.true_time(id, wake_at).max(self.now + TURN_GAP_NS);
        self.want_host_turn(id, at);
    }

    /// Begins a core node's next batch, if one is due. Disks are slow only from the bootstrap to the end of the chaos.
    fn flush_store(&mut self, id: NodeId) {
        let clock = self.clock(id);
        let host = self.consensus.hosts.get_mut(&id).expect("its process runs");
        let Some(core) = host.thread.core() else { return };
        // As in the daemon, a backlog puts the batch off for a few turns.
        let is_deferred = core.store().has_writer() && core.has_backlog() && self.rng.u8(..5) != 0;
        if is_deferred || !core.store().flush(clock) {
            return;
        }
        let is_formed = self.core.as_ref().is_some_and(|core| core.state.is_formed());
        if is_formed && self.rng.u8(..4) == 0 {
            host.disk_delay_ns = if self.rng.bool() { MS << self.rng.u8(2..9) } else { 0 };
        }
        let delay_ns = if is_formed && self.rng.u8(..100) == 0 { STALL_NS } else { host.disk_delay_ns };
        let at = self.now + self.rng.u64(..MS) + delay_ns.min(self.plan.chaos_ns.saturating_sub(self.now));
        let event = HostEvent::Stored(id, host.number);
        self.schedule(at, Event::Host(event));
    }

    /// Checks what a core node has decided against the mirrored state, or advances that.
    fn mirror(&mut self, id: NodeId) {
        let Consensus { hosts, applied, last_leader, .. } = &mut self.consensus;
        let (Some(real), Some(mirror)) = (hosts[&id].thread.core(), &mut self.core) else { return };
        let Some(state) = real.state() else { return };
        if real.applied() > *applied {
            *applied = real.applied();
            mirror.follow(state);
        } else if real.applied() == *applied {
            assert_eq!(*state, mirror.state, "Agreement: core node {id} differs after {applied} entries");
        }
        if real.is_leader() && last_leader.replace(id).is_some_and(|last| last != id) {
            self.note(LEADER_REPLACED);
        }
    }

    fn perform_host(&mut self, from: NodeId, sent: Sent) {
        let host = self.consensus.hosts.get_mut(&from).expect("its process runs");
        match sent {
            Sent::Control(to, message) if to == from => {
                host.inbox.push(message);
                self.want_host_turn(from, self.now + 1_000);
            }
            Sent::Control(to, message) => self.send_to_host(from, to, message),
            Sent::Data(_, DataMessage::Registered(me)) => {
                let number = host.number;
                self.check_saved(me);
                self.start_shard(me, number);
            }
            Sent::Data(_, DataMessage::Updates(updates)) => host.updates.extend(updates),
            Sent::Data(_, DataMessage::Connected(_) | DataMessage::Peer(..) | DataMessage::Wake) => {}
        }
    }

    /// Control connections keep their order, and end with the first message that meets a cut.
    fn send_to_host(&mut self, from: NodeId, to: NodeId, message: ControlMessage) {
        let Some(&connection) = self.consensus.connections.get(&pair(from, to)) else { return };
        if !self.links.is_passable(from, to, self.now) {
            self.consensus.connections.remove(&pair(from, to));
            return;
        }
        let arrival = self.links.earliest_arrival(from, to, self.now) + self.links.delay();
        let last = self.consensus.arrivals.entry((from, to)).or_default();
        *last = arrival.max(*last + 1);
        let at = *last;
        self.schedule(at, Event::Host(HostEvent::Arrive { from, to, connection, message }));
    }
}
