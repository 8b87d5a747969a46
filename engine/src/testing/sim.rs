//! The deterministic simulator: a cluster with its network, clocks and clients, on one thread and driven by one seed.
//!
//! ```text
//!  seed ──▶ plan: nodes, limits, faults            true time, one event after another
//!           ┌─────────┐  parcels  ┌─────────┐
//!  clients ─▶ node 1  │ ────────▶ │ node 2  │     after every turn of a node: the judge
//!           │ engine  │ ◀──────── │ engine  │     at the end: are the clients' histories linearizable?
//!           └─────────┘           └─────────┘
//! ```
//!
//! It runs the production shard and engine unchanged. Each node handles its inputs in turns, using its own clock, and may pause
//! or drift.
//!
//! A run first injects the planned faults (*chaos*), then heals them all. Every group whose leader kept its memory must
//! then serve again, all replicas must converge, and every write acknowledged since the last accepted loss must be
//! present.
//!
//! Same seed and commit, same run: [`Report::trace`] is a digest of every event of it. It changes with the engine, the planner, the
//! detector and the simulator, and with nothing else.
//!
//! # Time and units
//! True time in nanoseconds, from 0. A node's clock shows `start + elapsed × (1 + rate)`.
//!
//! # Bounds
//! A run ends 20 s and 600 of its longest round trips after its chaos at the latest.

mod caches;
mod client;
mod connections;
mod consensus;
mod control;
mod coverage;
mod drills;
mod faults;
mod judge;
mod key;
mod loss;
mod meetings;
mod memory;
mod meter;
mod names;
mod network;
mod node;
mod order;
mod peace;
mod plan;
mod races;
mod regions;
mod requests;
mod routing;
mod scheduled;
mod slews;
mod stale;
mod storms;
mod swarm;
mod upgrade;
mod wall_clocks;
mod workloads;

use core::cmp::Reverse;
use core::time::Duration;
use std::collections::{BTreeSet, BinaryHeap};

use fastrand::Rng;

use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex, NodeId, ReplicaId};
use crate::base::slots::{SlotMap, slot_of};
use crate::base::time::Instant;
use crate::config::Placement;
use crate::control::detector::Heartbeat;
use crate::control::record::Ask;
use crate::control::update::GroupUpdate;
use crate::group::output::{Refusal, Token};
use crate::machine::keys::kv::Crowding;
use crate::protocol::topology::Topology;
use crate::shard::sink::{Answer as DatabaseAnswer, Ask as DatabaseAsk};
use crate::util::flat::{FlatMap, FlatSet};

use client::{Client, Histories, Request};
use consensus::{Consensus, HostEvent};
use control::Core;
use faults::Fault;
use judge::Judge;
use meetings::Meetings;
use names::Names;
use network::{Links, Parcel};
use node::{Inbound, Node};
use plan::{MS, Plan};
use scheduled::Scheduled;
use swarm::{Feature, Features};
use upgrade::Upgrade;
use wall_clocks::{ClockEvent, WallClocks};
use workloads::feed::FeedReader;
use workloads::leases::GuestBook;
use workloads::machines::deviation::Deviant;
use workloads::sink::Outlet;
use workloads::watchers::Watcher;

pub use coverage::{RAN_NODE_DEFAULTS, sometimes, sometimes_in_swarm};
pub use drills::{Drill, run_drill};
pub use key::{Asked, Held, KeyModel, KeyOp, Seen};
pub use regions::Layout;
pub use storms::{Phase, STORM_SEEDS, lose_zone};
pub use swarm::{PLAN_PERIOD, SWARM_SEEDS, features, seeds_with};
pub use upgrade::FINALIZED_UPGRADE;
pub use workloads::cutovers::CUTOVER_SEEDS;
pub use workloads::machines::MACHINE_SEEDS;
pub(super) use workloads::machines::Subject;
use workloads::moves;
pub use workloads::moves::MOVE_SEEDS;
use workloads::pipelines;
pub use workloads::pipelines::failovers::{
    a_late_copy_of_a_resent_write_is_refused, a_local_read_sees_every_acknowledged_write,
    a_pipeline_outlives_its_leader, a_read_at_the_leaders_node_keeps_its_place_without_an_entry,
    a_read_keeps_its_place_between_writes_through_a_failover,
};
pub use workloads::pipelines::{ORDER_SEEDS, ROUTER_SEEDS};
pub use workloads::quorums::QUORUM_SEEDS;
pub use workloads::relays::RELAY_SEEDS;
use workloads::stops;
pub use workloads::stops::STOP_SEEDS;
use workloads::transactions;
use workloads::versions;
pub use workloads::wal::WAL_SEEDS;
pub use workloads::workers::COLLECTION_SEEDS;
use workloads::workers::Workers;

/// The seeds whose clients also run transactions and let many keys expire together.
pub const TRANSACTION_SEEDS: core::ops::Range<u64> = 2_000_000..3_000_000;
/// The seeds whose clients also feed and read delay buffers.
pub const EVENT_SEEDS: core::ops::Range<u64> = 3_000_000..4_000_000;

/// The seeds whose clients also write version vectors, if there is a consistent core.
pub const VERSION_SEEDS: core::ops::Range<u64> = 4_000_000..5_000_000;

/// Time limit for recovery after the chaos, in nanoseconds of true time.
const HEALED_NS: u64 = 20_000 * MS;
/// Round trips that recovery may take in addition. Copies, moves and the final requests go one after another.
const HEALED_ROUND_TRIPS: u64 = 600;
/// Steps of the search for an order of one key's operations.
const SEARCH_STEPS_MAX: u64 = 300_000;
/// Steps of the walk along the order of the log.
const WALK_STEPS_MAX: u64 = 300_000_000;

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Events processed.
    pub events: u64,
    /// Faults injected.
    pub faults: u64,
    /// Operations known to have taken effect.
    pub operations: u64,
    /// True time that passed, in nanoseconds.
    pub simulated_ns: u64,
    /// Keys whose history neither the log-order check nor the linearizability search could decide.
    pub undecided: u64,
    /// Requests of ordered connections whose order was checked.
    pub ordered: usize,
    /// The coverage points reached.
    pub sometimes: BTreeSet<&'static str>,
    /// A digest of all events.
    pub trace: u64,
}

/// How leaders and members are chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// A consistent core drives failover and membership changes.
    Core,
    /// No core, as in the in-process cluster: the members and the leader of a group are fixed, and no node restarts.
    Static,
}

/// Runs one seed.
///
/// # Panics
/// If an invariant is violated, a history is not linearizable, or a group does not serve after the faults are healed.
#[must_use]
pub fn run(seed: u64, mode: Mode) -> Report {
    if mode == Mode::Core && STORM_SEEDS.contains(&seed) {
        return storms::run(seed);
    }
    let mut sim = Sim::new(Plan::draw(Features::of_seed(seed, mode), seed), seed);
    sim.run();
    assert_eq!(sim.find_faulty_instance(), None);
    sim.finish()
}

/// Runs an application's machine without other costly workloads, and without faults that destroy its evidence. Fails if an instance
/// is faulty.
pub(super) fn run_machine(seed: u64, subject: Subject) -> Result<(), String> {
    use Feature::{
        Collections, Cutovers, Events, Losses, Machines, Panics, Pipelines, Quorums, Stops, Transactions, Versions,
    };
    let forced: &[Feature] = if seed.is_multiple_of(2) { &[Machines] } else { &[Machines, Cutovers, Stops] };
    let banned = [
        Collections,
        Events,
        Pipelines,
        Quorums,
        Transactions,
        Versions,
        Losses,
        Panics,
        Feature::Upgrade,
        Feature::MachineStreams,
    ];
    let plan = Plan::draw(Features::default().with(forced).draw_more(seed, &banned), seed);
    let mut sim = Sim::new(Plan { subject: Some(subject), callers: 3, ..plan }, seed);
    sim.run();
    sim.find_faulty_instance().map_or(Ok(()), Err)
}

struct Sim {
    plan: Plan,
    placement: Placement,
    core: Option<Core>,
    consensus: Consensus,
    /// The nodes that a survey of the links has ever found running.
    started: FlatSet<NodeId>,
    rng: Rng,
    now: u64,
    queue: BinaryHeap<Reverse<Scheduled>>,
    sequence: u64,
    nodes: FlatMap<NodeId, Node>,
    links: Links,
    clients: Vec<Client>,
    pipelines: pipelines::Pipelines,
    workers: Workers,
    histories: Histories,
    guests: GuestBook,
    commits: transactions::Commits,
    /// The database, in a third of the seeds.
    outlet: Option<Outlet>,
    read_through: Option<workloads::read_through::Workload>,
    versions: Option<versions::Workload>,
    watchers: Vec<Watcher>,
    watchers_rng: Rng,
    feed: FeedReader,
    judge: Judge,
    upgrade: Upgrade,
    meetings: Meetings,
    full_nodes: memory::FullNodes,
    wall_clocks: Option<WallClocks>,
    /// The key names in use since the last accepted loss.
    era: Names,
    report: Report,
    next_incarnation: u64,
    /// The logs of the nodes that are down.
    disks: FlatMap<NodeId, stops::DataDir>,
    /// The last entry of each group that a process has read from its log.
    resumed_through: FlatMap<GroupId, LogIndex>,
    /// Half-open ranges of entries whose effects some replica does not know.
    copied: FlatSet<(GroupId, LogIndex, LogIndex)>,
    messages: workloads::messages::Ledger,
    /// The replica that was corrupted last.
    damaged: Option<(NodeId, GroupId)>,
    deviant: Deviant,
    is_healed: bool,
    /// Until this time, sending a snapshot does not get a leader deposed.
    undisturbed_until: u64,
    /// Until this time, no other lag begins.
    lagging_until: u64,
    /// What time daemons have added to the rates of clocks, in parts per million.
    slews: Vec<(NodeId, i64)>,
    /// Final writes and reads completed after the chaos.
    errands_done: usize,
    /// One key per group, for the final writes.
    last_keys: Vec<(GroupId, String)>,
    /// Logical time: advances with each client call and return.
    moment: u64,
    _crowding: Option<Crowding>,
}

enum Event {
    Arrive(Parcel),
    Turn(NodeId),
    Connected {
        node: NodeId,
        peer: ReplicaId,
        connection: u64,
    },
    Lost {
        node: NodeId,
        peer: NodeId,
        connection: u64,
    },
    Connect(NodeId, NodeId),
    Unclogged {
        node: NodeId,
        peer: NodeId,
    },
    Isolate {
        node: NodeId,
        until: u64,
    },
    Depose(GroupId),
    Request {
        node: NodeId,
        request: Request,
    },
    /// The leader's reply to a read that a cache forwarded.
    Answered {
        request: Request,
        end: End,
    },
    Reply {
        client: usize,
        token: Token,
        end: End,
    },
    Patience {
        client: usize,
        token: Token,
    },
    Client(usize),
    Pipeline(usize),
    Worker(usize),
    Frame(Box<routing::Carried>),
    Restart(NodeId),
    Ask {
        from: ReplicaId,
        group: GroupId,
        ask: Ask,
    },
    ConfigUpdate {
        node: NodeId,
        group: GroupId,
        update: GroupUpdate,
    },
    Beat(ReplicaId, u64),
    Heard(Box<Heartbeat>),
    /// The core is notified, rightly or wrongly, that an incarnation's process has exited.
    Gone(ReplicaId),
    /// A node gets the proof that a process has exited, which led these epochs.
    Exited(NodeId, ReplicaId, Vec<(GroupId, Epoch)>),
    CoreLooks,
    /// Notifies a node that all its incarnations before this unused one are declared dead.
    Superseded(ReplicaId),
    OperatorLooks,
    /// A process polls its sink for changes to write to the database.
    SinkTurn(ReplicaId),
    SinkAsk {
        replica: ReplicaId,
        ask: Box<(crate::shard::sink::Guard, DatabaseAsk)>,
        back: Option<u64>,
    },
    SinkAnswer {
        replica: ReplicaId,
        group: GroupId,
        number: u64,
        answer: DatabaseAnswer,
    },
    /// Of the process with this nonce.
    Load(NodeId, u64, workloads::read_through::Event),
    Versions(versions::Event),
    /// The process with this nonce has synced its batch.
    Synced(NodeId, u64),
    Host(HostEvent),
    Clock(ClockEvent),
    SlewsEnd,
    Survey,
    Memory,
    Trim,
    Upgrade,
    Surveyed(Topology),
    Fault(Fault),
    Heal,
}

/// A loss generation of a group.
type LossGen = u64;

/// An owned outcome.
#[derive(Clone, Debug)]
enum End {
    Done(EntryId, Vec<u8>, LossGen),
    /// Takes effect, if at all, no later than this loss generation.
    Accepted(EntryId, LossGen),
    /// Bounded like `Accepted`.
    Unknown(EntryId, LossGen),
    Refused(Refusal),
    /// The connection to the node was refused, or ended.
    Gone {
        is_sent: bool,
    },
}

impl Sim {
    fn new(plan: Plan, seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed ^ 0x51b0_1e5e_ed00_0001);
        let slots = SlotMap::new(plan.partitions).expect("1 to 16384 partitions");
        let nodes: Vec<NodeId> = (1..=plan.nodes).map(NodeId).collect();
        let placement =
            Placement::new(slots, nodes.clone(), nodes.len(), plan.write_quorum).expect("a valid placement");
        let links = Links::new(plan.network, plan.distances.clone(), slots, rng.fork());
        let clients = Client::all(&plan, seed, &mut rng);
        let core = (!plan.has(Feature::FixedLeaders)).then(|| {
            let (patience, suspicion) =
                (Duration::from_nanos(plan.patience_ns), Duration::from_nanos(plan.suspicion_ns));
            Core::new(plan.birth(), patience, suspicion, plan.is_promoting)
        });
        let mut sim = Self {
            _crowding: plan.has(Feature::BusySlots).then(Crowding::begin),
            placement,
            core,
            consensus: Consensus::default(),
            started: FlatSet::new(),
            now: 0,
            queue: BinaryHeap::new(),
            sequence: 0,
            nodes: FlatMap::new(),
            links,
            clients,
            pipelines: pipelines::Pipelines::new(plan.pipelines, plan.names, Rng::with_seed(seed ^ 0x919e_119e))
                .with_order(plan.has(Feature::OrderedConnections)),
            workers: Workers::new(plan.workers, plan.names, Rng::with_seed(seed ^ 0x3024_e250))
                .with_sketches(plan.has(Feature::Bitmaps), plan.config.chunk_bytes),
            histories: Histories::new(),
            guests: GuestBook::new(&plan),
            commits: transactions::Commits::default(),
            versions: plan.has(Feature::Versions).then(|| versions::Workload::new(seed, plan.names)),
            watchers: Watcher::all((0..plan.partitions).filter(|_| plan.has(Feature::Changes)).map(GroupId)),
            feed: FeedReader::new(seed ^ 0xfeed),
            watchers_rng: Rng::with_seed(seed ^ 0x3a7c_4e25),
            outlet: plan.has(Feature::Database).then(|| Outlet::new(Rng::with_seed(seed ^ 0xda7a_ba5e))),
            read_through: workloads::read_through::Workload::new(&plan, seed),
            // A sparse seed has less state to check.
            judge: Judge::new(if plan.has(Feature::Sparse) { 256 } else { 1024 }),
            upgrade: Upgrade::new(&plan, rng.fork()),
            meetings: Meetings::default(),
            full_nodes: memory::FullNodes::new(seed),
            wall_clocks: WallClocks::new(&plan, seed),
            era: plan.names,
            report: Report { trace: seed, ..Report::default() },
            next_incarnation: 1,
            disks: FlatMap::new(),
            resumed_through: FlatMap::new(),
            copied: FlatSet::new(),
            messages: Default::default(),
            damaged: None,
            deviant: Deviant::new(&plan, seed),
            is_healed: false,
            undisturbed_until: 0,
            lagging_until: 0,
            slews: Vec::new(),
            errands_done: 0,
            last_keys: Vec::new(),
            moment: 0,
            plan,
            rng,
        };
        sim.begin(nodes);
        sim
    }

    /// Schedules node starts, client requests and faults.
    fn begin(&mut self, nodes: Vec<NodeId>) {
        if self.plan.nodes == 5 {
            self.note("five nodes");
        }
        for node in nodes {
            let at = self.rng.u64(..50 * MS);
            self.nodes.insert(node, Node::down());
            self.schedule(at, Event::Restart(node));
        }
        for node in (self.plan.nodes + 1..=self.plan.nodes + self.plan.joiners).map(NodeId) {
            let at = self.rng.u64(..self.plan.chaos_ns);
            self.nodes.insert(node, Node::down());
            self.schedule(at, Event::Restart(node));
            self.note("a node joined");
        }
        for client in 0..self.clients.len() {
            let at = self.rng.u64(..100 * MS);
            self.schedule(at, Event::Client(client));
        }
        let at = if self.plan.has(Feature::NoFaults) { moves::FORMED_NS } else { 0 };
        (0..self.plan.pipelines).for_each(|client| self.schedule(at, Event::Pipeline(client)));
        (0..self.plan.workers).for_each(|worker| self.schedule(at, Event::Worker(worker)));
        for fault in [Fault::Break, Fault::Cut, Fault::Pause, Fault::Crash, Fault::Clog] {
            self.schedule_fault(fault);
        }
        if self.core.is_some() {
            self.schedule(0, Event::CoreLooks);
            let faults = [
                Fault::Split,
                Fault::Depose,
                Fault::Change,
                Fault::Outage,
                Fault::Flip,
                Fault::Lose,
                Fault::Drain,
                Fault::Stop,
                Fault::Panic,
                Fault::Lag,
                Fault::PartialPartition,
            ];
            for fault in faults {
                self.schedule_fault(fault);
            }
            if self.plan.faults.losses.is_some() {
                self.schedule(0, Event::OperatorLooks);
            }
        }
        if self.plan.topology.is_some() {
            self.schedule(0, Event::Survey);
        }
        if self.plan.has(Feature::FullNodes) {
            self.schedule(0, Event::Memory);
        }
        if self.wall_clocks.is_some() {
            self.schedule(0, Event::Clock(ClockEvent::Fault));
        }
        if self.plan.has(Feature::StaleReplicas) {
            self.schedule(0, Event::Trim);
        }
        if self.plan.has(Feature::Upgrade) {
            self.schedule(0, Event::Upgrade);
        }
        self.schedule(self.plan.chaos_ns, Event::Heal);
    }

    fn run(&mut self) {
        let end = self.plan.chaos_ns + HEALED_NS + HEALED_ROUND_TRIPS * self.plan.distances.longest();
        loop {
            // Checked only periodically, because it costs more than a step.
            let is_time = self.queue.is_empty() || self.report.events.is_multiple_of(64);
            if self.is_healed && is_time && self.is_settled() {
                return;
            }
            let Some(Reverse(Scheduled { at, event, .. })) = self.queue.pop() else { self.give_up("nothing happens") };
            if at > end && at > end + self.scrub_allowance_ns() + self.slow_clock_allowance_ns() {
                self.give_up("the time is over");
            }
            self.now = at;
            self.report.events += 1;
            self.happen(*event);
        }
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Arrive(parcel) => self.arrive(parcel),
            Event::Turn(node) => self.turn_with_deviation(node),
            Event::Connected { node, peer, connection } => {
                self.trace(2, u64::from(node.0), connection);
                if self.links.learn(node, peer, connection) {
                    self.deliver(node, Inbound::Connected(peer));
                }
            }
            Event::Lost { node, peer, connection } => self.lose(node, peer, connection),
            Event::Connect(one, two) => self.connect(one, two),
            Event::Unclogged { node, peer } => {
                if let Some(replica) = self.links.peer(node, peer) {
                    self.deliver(node, Inbound::Ready(replica));
                }
            }
            Event::Isolate { node, until } => self.isolate(node, until),
            Event::Depose(group) => self.depose(group),
            Event::Request { node, request } => self.request(node, request),
            Event::Answered { request, end } => {
                let cache = request.via.expect("it was passed on");
                self.deliver(cache, Inbound::Answered(request, end));
            }
            Event::Reply { client, token, end } => self.reply(client, token, &end),
            Event::Patience { client, token } => {
                if self.clients[client].is_waiting_for(token) {
                    self.clients[client].lose(LossGen::MAX, None, &mut self.histories);
                    self.next_operation(client);
                }
            }
            Event::Client(client) => self.next_operation_now(client),
            Event::Pipeline(client) => self.pipeline(client),
            Event::Worker(worker) => self.work(worker),
            Event::Frame(carried) => self.arrive_frame(*carried),
            Event::Restart(node) => self.restart(node),
            Event::Ask { from, group, ask } => self.answer(from, group, ask),
            Event::ConfigUpdate { node, group, update } => self.deliver(node, Inbound::ConfigUpdate((group, update))),
            Event::Beat(replica, number) => self.beat(replica, number),
            Event::Heard(heartbeat) => self.hear(&heartbeat),
            Event::Gone(replica) => self.hear_gone(replica),
            Event::Exited(node, replica, led) => self.deliver(node, Inbound::Exited(replica, led)),
            Event::CoreLooks => self.plan_groups(),
            Event::Superseded(latest) => self.hear_superseded(latest),
            Event::OperatorLooks => self.look_for_losses(),
            Event::SinkTurn(replica) => self.turn_sink(replica),
            Event::SinkAsk { replica, ask, back } => self.ask_database(replica, &ask, back),
            Event::SinkAnswer { replica, group, number, answer } => {
                self.hear_database(replica, (group, number), answer)
            }
            Event::Load(node, nonce, event) => self.handle_load(node, nonce, event),
            Event::Versions(event) => self.handle_versions(event),
            Event::Synced(node, nonce) => self.sync_wal(node, nonce),
            Event::Host(event) => self.handle_host_event(event),
            Event::Clock(event) => self.handle_clock_event(event),
            Event::SlewsEnd => self.end_slews(),
            Event::Survey => self.survey(),
            Event::Upgrade => self.advance_upgrade(),
            Event::Memory => self.report_memory(),
            Event::Trim => self.make_replicas_stale(),
            Event::Surveyed(topology) => self.spread_topology(&topology),
            Event::Fault(fault) => self.fail(fault),
            Event::Heal => self.heal(),
        }
    }

    /// Returns a key in `group` that starts with `name`.
    fn group_key(&self, name: &str, group: GroupId) -> String {
        let formed = self.core.as_ref().and_then(|core| core.active(group));
        let slots = formed.map_or_else(|| self.placement.slots().slots_of(group), |active| active.slots);
        let mut names = (0..).map(|number| format!("{name}{number}"));
        names.find(|key| slots.contains(slot_of(key.as_bytes()))).expect("some name lies in each group")
    }

    fn schedule(&mut self, at: u64, event: Event) {
        self.sequence += 1;
        self.queue.push(Reverse(Scheduled { at, sequence: self.sequence, event: Box::new(event) }));
    }

    /// Returns a node's local time.
    fn clock(&self, id: NodeId) -> Instant {
        let (rate, start) = self.plan.clocks[usize::from(id.0) - 1];
        Instant(start + scale(self.now, 1_000_000 + rate, 1_000_000))
    }

    /// Returns the true time at which a node's clock shows `at`, or a little later.
    fn true_time(&self, id: NodeId, at: Instant) -> u64 {
        let (rate, start) = self.plan.clocks[usize::from(id.0) - 1];
        scale(at.0.saturating_sub(start).min(u64::MAX >> 24), 1_000_000, 1_000_000 + rate) + 2
    }

    fn trace(&mut self, kind: u64, one: u64, two: u64) {
        for word in [kind, one, two, self.now] {
            self.report.trace = (self.report.trace ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
        }
    }
}

/// Returns `value * numerator / denominator`.
fn scale(value: u64, numerator: i64, denominator: i64) -> u64 {
    let scaled = i128::from(value) * i128::from(numerator) / i128::from(denominator);
    u64::try_from(scaled).expect("true time and clocks stay far below 2^63")
}
