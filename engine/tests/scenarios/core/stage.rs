//! A deterministic simulation of core nodes, the processes of all nodes and their network.
//!
//! A process registers, sends heartbeats, activates its changes at once and has learners promoted. It may also read and
//! write one key of the core. Connections keep their order; a cut loses the messages in flight.
//!
//! An operation on that key sees every version acknowledged before it began (`version`).
//!
//! A wiped core node is a plain process until a configuration names its new store. A node started to restore the core
//! waits until it can, or stops. A superseded process stops.
//!
//! Checked at each step: core nodes with the same applied index agree (`seen`), each version of a group has one update
//! (`published`), and each incarnation has one process (`named`).

mod network;
mod processes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use omnipaxos::messages::Message;
use quorate_engine::control::consensus::{
    BufferedStore, Core, CoreConfig, CoreConfigId, CoreInput, CoreOutput, CoreSettings, CoreStore as _, Entry,
    NotRestored, Place, Pledge, Prospect, Restoration, Standing, known,
};
use quorate_engine::control::operation::{Decision, Operation, Outcome};
use quorate_engine::control::record::ConfigUpdate;
use quorate_engine::control::state::{Birth, Command, Hope, Resumption, State};
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::{GroupId, NodeId, ReplicaId};
use quorate_engine::slots::SlotMap;
use quorate_engine::testing::store::{MemoryStore, SlowDisk};
use quorate_engine::time::Instant;

use network::{Event, Payload, ends};

pub(crate) const MS: u64 = 1_000_000;
pub(crate) const SUSPICION_MS: u64 = 150;
pub(crate) const GROUPS: u32 = 4;
const BEAT_MS: u64 = 37;
const ASK_MS: u64 = 20;
const RESEND_MS: u64 = 100;

pub(crate) type Voter = Core<BufferedStore<MemoryStore>>;

/// Returns the nonce of a process of this build.
pub(crate) fn nonce(random: u64) -> u64 {
    FeatureVersion::LATEST.nonce(random)
}

/// Core nodes on a simulated network.
pub(crate) struct Stage {
    pub(crate) now: u64,
    pub(crate) random: Random,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    core_nodes: Vec<NodeId>,
    pub(crate) bootstrap: Birth,
    /// The generation of each connection and whether it is up, by its ends in ascending order.
    links: BTreeMap<(NodeId, NodeId), (u64, bool)>,
    /// The round trip between any two nodes, or only between `far` and the others.
    pub(crate) round_trip_ms: u64,
    pub(crate) far: Option<NodeId>,
    /// When the last message from one node to another arrives.
    arrivals: BTreeMap<(NodeId, NodeId), u64>,
    events: BTreeMap<(u64, u64), Event>,
    event_count: u64,
    seen: BTreeMap<(u32, u64, usize), State>,
    published: BTreeMap<(GroupId, u64), ConfigUpdate>,
    named: BTreeMap<ReplicaId, u64>,
    rules: Rules,
    store_count: u64,
    /// Whether processes use the key.
    pub(crate) is_operating: bool,
    /// Whether peers learn of a crash at once, as from a refused connection.
    pub(crate) is_crash_reported: bool,
    /// The latest acknowledged version of the key.
    version: u64,
    pub(crate) operation_count: u64,
    /// The outcome of the last [`Node::queued`] operation.
    pub(crate) outcome: Option<Outcome>,
}

/// The rule on stores that is removed to test the checks, if any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rules {
    Kept,
    /// A blank store votes in a configuration that does not name it.
    BlankStoresVote,
    /// Messages of any configuration are accepted.
    ConfigsAreMixed,
    /// A restored core does not skip the numbers that lost decisions may have used.
    NothingJumps,
}

#[derive(Default)]
pub(crate) struct Node {
    /// `None` while the node is down or no configuration names its store.
    pub(crate) core: Option<Voter>,
    pub(crate) store: MemoryStore,
    /// How long a batch of writes takes. With `None`, writes are not buffered.
    pub(crate) commit_ms: Option<u64>,
    disk: Option<SlowDisk>,
    /// A restore in progress.
    restoration: Option<Restoration>,
    /// Why the last restore failed.
    pub(crate) not_restored: Option<NotRestored>,
    /// The id of its store.
    pub(crate) number: u64,
    /// Its wiped stores with their ids, which may return.
    pub(crate) old_stores: Vec<(MemoryStore, u64)>,
    /// Grows with each start; 0 while it is down.
    pub(crate) nonce: u64,
    pub(crate) replica: Option<ReplicaId>,
    pub(crate) updates: BTreeMap<GroupId, ConfigUpdate>,
    turns: u64,
    /// The operation in flight, its number, and the version known when it began.
    pub(crate) pending: Option<(u64, Operation, u64)>,
    request_count: u64,
    /// An operator's operation, which comes next.
    pub(crate) queued: Option<Operation>,
    /// Its process is silent, while its core node runs.
    pub(crate) is_mute: bool,
    /// The end of its pause.
    pub(crate) paused_until: u64,
    /// When its core node wakes next; alarms scheduled for later are stale.
    alarm_at: u64,
    /// The times at which it woke.
    pub(crate) alarms: Vec<u64>,
    /// The log and election messages that it has sent.
    pub(crate) message_count: u64,
}

impl Stage {
    /// Starts `node_count` nodes, of which the first `core_count` are core nodes.
    pub(crate) fn start(core_count: u16, node_count: u16, seed: u64) -> Self {
        let mut stage = Self::stopped(core_count, node_count, seed);
        (1..=node_count).for_each(|node| stage.boot(NodeId(node)));
        stage
    }

    /// Starts nodes that may all become voters, of which the first `voter_count` are.
    pub(crate) fn with_voters(voter_count: u16, node_count: u16, seed: u64) -> Self {
        let mut stage = Self::stopped(voter_count, node_count, seed);
        stage.core_nodes = stage.nodes.keys().copied().collect();
        (1..=node_count).for_each(|node| stage.boot(NodeId(node)));
        stage
    }

    /// Like [`Self::start`], but nothing runs yet.
    pub(crate) fn stopped(core_count: u16, node_count: u16, seed: u64) -> Self {
        let all: Vec<NodeId> = (1..=node_count).map(NodeId).collect();
        let slots = SlotMap::new(GROUPS).expect("in range");
        let (replicas, write_quorum) = (all.len().min(3), all.len().min(3) / 2 + 1);
        let node = |id: &NodeId| (*id, Node { number: u64::from(id.0), alarm_at: u64::MAX, ..Node::default() });
        let mut nodes: BTreeMap<NodeId, Node> = all.iter().map(node).collect();
        let core_nodes = all[..usize::from(core_count)].to_vec();
        let first = CoreConfig::first(core_nodes.iter().map(|node| (*node, u64::from(node.0))).collect());
        nodes.values_mut().take(core_nodes.len()).for_each(|node| node.store.begin_config(&first));
        Self {
            now: 0,
            random: Random(seed),
            nodes,
            core_nodes,
            bootstrap: Birth { slots, nodes: all, replicas, write_quorum },
            links: BTreeMap::new(),
            round_trip_ms: 0,
            far: None,
            arrivals: BTreeMap::new(),
            events: BTreeMap::new(),
            event_count: 0,
            seen: BTreeMap::new(),
            published: BTreeMap::new(),
            named: BTreeMap::new(),
            is_operating: false,
            is_crash_reported: false,
            version: 0,
            operation_count: 0,
            outcome: None,
            rules: Rules::Kept,
            store_count: u64::from(node_count),
        }
    }

    pub(crate) fn with_rules(mut self, rules: Rules) -> Self {
        self.rules = rules;
        self
    }

    // ---- faults ----

    /// Starts a node; a core node resumes from its store.
    pub(crate) fn boot(&mut self, node: NodeId) {
        self.boot_as(node, false);
    }

    /// Starts a core node to restore the core from its store.
    pub(crate) fn boot_to_restore(&mut self, node: NodeId) {
        self.boot_as(node, true);
    }

    fn boot_as(&mut self, node: NodeId, is_restoring: bool) {
        self.event_count += 1;
        let nonce = nonce(self.event_count);
        let host = self.node_mut(node);
        (host.nonce, host.replica, host.is_mute) = (nonce, None, false);
        (host.pending, host.request_count) = (None, 0);
        host.updates.clear();
        self.schedule(0, Event::Beat(node, nonce));
        self.schedule(0, Event::Ask(node, nonce));
        if let Some(core_config) =
            self.nodes[&node].store.core_config().filter(|core_config| core_config.stores.contains_key(&node))
        {
            if is_restoring {
                let own = (node, self.nodes[&node].number);
                let restoration = Restoration::new(own, core_config, &self.core_nodes);
                let host = self.node_mut(node);
                (host.restoration, host.not_restored) = (Some(restoration), None);
            } else {
                self.start_core(node);
            }
        }
        for other in self.others(node) {
            if self.nodes[&other].nonce != 0 {
                self.connect(node, other);
            }
        }
    }

    /// Starts the core of a node from its store.
    fn start_core(&mut self, node: NodeId) {
        let now = Instant(self.now);
        let core_config = self.nodes[&node].store.core_config().expect("its store has a configuration");
        let suspicion = Duration::from_millis(SUSPICION_MS);
        let settings = CoreSettings::new(node, core_config, self.bootstrap.clone(), suspicion);
        let host = self.node_mut(node);
        host.core = Some(Core::new(settings, BufferedStore::new(host.store.clone()), now));
        host.disk = None;
        host.alarm_at = u64::MAX;
        self.after(node);
    }

    /// Crashes a node and replaces its store with a blank one.
    pub(crate) fn wipe(&mut self, node: NodeId) {
        self.crash(node);
        self.store_count += 1;
        let number = self.store_count;
        let core_config = self.latest_config();
        let is_amnesiac = self.rules == Rules::BlankStoresVote;
        let host = self.node_mut(node);
        let before = core::mem::take(&mut host.store);
        host.old_stores.push((before, core::mem::replace(&mut host.number, number)));
        if is_amnesiac {
            host.store.begin_config(&core_config);
        }
    }

    /// Crashes a node and swaps one of its old stores back in.
    pub(crate) fn bring_back(&mut self, node: NodeId, old: usize) {
        self.crash(node);
        let host = self.node_mut(node);
        let (store, number) = core::mem::take(&mut host.old_stores[old]);
        host.old_stores[old] =
            (core::mem::replace(&mut host.store, store), core::mem::replace(&mut host.number, number));
    }

    /// Crashes a node; its store survives.
    pub(crate) fn crash(&mut self, node: NodeId) {
        let host = self.node_mut(node);
        host.store.crash();
        let gone = host.replica.filter(|_| self.is_crash_reported);
        let host = self.node_mut(node);
        (host.core, host.restoration, host.nonce, host.replica) = (None, None, 0, None);
        for other in self.others(node) {
            let was_connected = self.links.get(&ends(node, other)).is_some_and(|link| link.1);
            self.cut(node, other);
            if let Some(gone) = gone.filter(|_| was_connected) {
                self.input(other, CoreInput::Gone(gone));
                self.beat(other);
            }
        }
    }

    /// Announces the configuration of a node's store to a core node.
    fn show_standing(&mut self, node: NodeId, to: NodeId) {
        if self.core_nodes.contains(&node) {
            let standing = self.nodes[&node].standing();
            self.send(node, to, Payload::Input(CoreInput::Standing { from: node, standing }));
        }
    }

    /// Completes or fails a restore, once its result is known.
    fn advance_restoration(&mut self, node: NodeId) {
        let Some(restoration) = &self.nodes[&node].restoration else { return };
        match restoration.prospect() {
            Prospect::Waiting(_) => {}
            Prospect::None(why) => {
                self.crash(node);
                self.node_mut(node).not_restored = Some(why);
            }
            Prospect::Ready(stores) => {
                let known = known(&self.nodes[&node].store).expect("there was a cluster");
                let mut core_config = restoration.core_config(stores, &known, self.now / MS);
                if self.rules == Rules::NothingJumps {
                    core_config.start = Some(known.carried_over());
                }
                self.node_mut(node).restoration = None;
                self.enter(node, &core_config);
            }
        }
    }

    /// Moves a store to a configuration, and starts its core node.
    fn enter(&mut self, node: NodeId, core_config: &CoreConfig) {
        self.node_mut(node).store.begin_config(core_config);
        self.start_core(node);
        // Both ends announce their stores.
        for other in self.others(node) {
            self.show_standing(node, other);
            self.show_standing(other, node);
        }
    }

    /// Pledges a blank store to a restore.
    fn pledge(&mut self, node: NodeId, pledge: Pledge) {
        self.nodes[&node].store.give_pledge(pledge);
        self.others(node).into_iter().for_each(|other| self.show_standing(node, other));
    }

    /// Starts and connects all nodes. Pauses run out by themselves.
    pub(crate) fn heal(&mut self) {
        let all: Vec<NodeId> = self.nodes.keys().copied().collect();
        for node in &all {
            let host = self.node_mut(*node);
            host.is_mute = false;
            if host.nonce == 0 {
                self.boot(*node);
            }
        }
        for (one, other) in all.iter().flat_map(|one| all.iter().map(move |other| (*one, *other))) {
            if one < other && !self.links.get(&(one, other)).is_some_and(|link| link.1) {
                self.connect(one, other);
            }
        }
    }

    /// Gives a core node an input at once.
    pub(crate) fn input(&mut self, node: NodeId, mut input: CoreInput) {
        let now = Instant(self.now);
        let rules = self.rules;
        let host = self.node_mut(node);
        match (&host.core, &mut host.restoration, &mut input) {
            (Some(core), _, CoreInput::Message { core_config, .. }) if rules == Rules::ConfigsAreMixed => {
                *core_config = core.core_config().id()
            }
            (None, Some(restoration), CoreInput::Standing { from, standing }) => {
                restoration.hear(*from, *standing);
                self.advance_restoration(node);
            }
            // It was demoted.
            (None, None, CoreInput::Standing { from, standing })
                if let Some(core_config) = host.store.core_config() =>
            {
                let is_behind = standing.place.core_config().number < core_config.number;
                let input = is_behind.then(|| CoreInput::CoreConfig { from: node, core_config: Box::new(core_config) });
                input.into_iter().for_each(|input| self.send(node, *from, Payload::Input(input)));
            }
            (None, None, CoreInput::Standing { standing, .. }) => {
                if let Some(pledge) = standing.place.wants_pledge(standing.number) {
                    self.pledge(node, pledge);
                }
            }
            (None, None, CoreInput::CoreConfig { core_config, .. })
                if core_config.admits(node, host.number, host.store.pledge())
                    && host.store.core_config().is_none_or(|own| core_config.follows(&own)) =>
            {
                let core_config = core_config.clone();
                self.enter(node, &core_config);
            }
            _ => (),
        }
        if let Some(core) = self.nodes.get_mut(&node).and_then(|node| node.core.as_mut()) {
            core.handle(now, input);
        }
        self.after(node);
    }

    /// Gives a core node the claim of a process with a log. Its incarnation may then get a second nonce.
    pub(crate) fn resume(&mut self, node: NodeId, resumption: Resumption) {
        let now = Instant(self.now);
        self.named.remove(&resumption.replica);
        self.node_mut(node).core.as_mut().expect("it runs").handle_resumption(now, resumption);
        self.after(node);
    }

    // ---- time ----

    pub(crate) fn run_for(&mut self, ms: u64) {
        let end = self.now + ms * MS;
        while let Some(entry) = self.events.first_entry().filter(|entry| entry.key().0 <= end) {
            let ((at, _), event) = entry.remove_entry();
            self.now = self.now.max(at);
            self.dispatch(event);
        }
        self.now = end;
    }

    /// Runs until `count` messages other than heartbeats have arrived.
    pub(crate) fn run_steps_of_change(&mut self, mut count: u32) {
        let end = self.now + 1_000 * MS;
        while count > 0 && self.now < end {
            let ((at, _), event) = self.events.pop_first().expect("processes never rest");
            count -= u32::from(match &event {
                Event::Arrival(.., Payload::Input(CoreInput::Message { message, .. })) => {
                    matches!(**message, Message::SequencePaxos(_))
                }
                Event::Arrival(.., Payload::Input(input)) => !matches!(input, CoreInput::Heartbeat(_)),
                _ => false,
            });
            self.now = self.now.max(at);
            self.dispatch(event);
        }
    }

    /// Runs until something holds; fails if it takes longer than ten seconds.
    pub(crate) fn run_until(&mut self, what: &str, is_so: impl Fn(&Self) -> bool) {
        for _ in 0..2_000 {
            if is_so(self) {
                return;
            }
            self.run_for(5);
        }
        panic!("never {what}: {:?}", self.cores().collect::<Vec<_>>());
    }

    // ---- core nodes ----

    /// Schedules a core node's alarm, if it is earlier than the current one.
    fn set_alarm(&mut self, node: NodeId) {
        let now = self.now;
        let host = self.node_mut(node);
        let Some(core) = &host.core else { return };
        let wake_at = core.wake_at().0.max(now + 1);
        if wake_at < host.alarm_at {
            host.alarm_at = wake_at;
            let start = host.nonce;
            self.schedule(wake_at - now, Event::Alarm(node, start));
        }
    }

    /// Begins the next batch of a core node with a slow disk.
    fn flush(&mut self, node: NodeId) {
        let now = Instant(self.now);
        let host = self.node_mut(node);
        let (Some(core), Some(commit_ms)) = (&host.core, host.commit_ms) else { return };
        if host.disk.is_none() {
            core.store().set_writer(Box::new(host.disk.insert(SlowDisk::new(host.store.clone())).clone()));
        }
        if core.store().flush(now) {
            let start = host.nonce;
            self.schedule(commit_ms * MS, Event::Commit(node, start));
        }
    }

    /// Performs the outputs of a core node, and checks its state.
    fn after(&mut self, node: NodeId) {
        self.set_alarm(node);
        self.flush(node);
        let Some(core) = self.nodes.get_mut(&node).and_then(|node| node.core.as_mut()) else { return };
        let outputs: Vec<CoreOutput> = core.drain_outputs().collect();
        let (invited, is_demoted) = (core.take_invitations(), core.is_demoted());
        if let Some(state) = core.state().filter(|_| !is_demoted) {
            let CoreConfigId { number, restored_from } = core.core_config().id();
            let position = (number, restored_from, core.applied());
            let before = self.seen.entry(position).or_insert_with(|| state.clone());
            assert_eq!(before, state, "node {node} disagrees at {} ms", self.now / MS);
        }
        if is_demoted {
            self.node_mut(node).core = None;
        }
        invited.into_iter().for_each(|candidate| self.show_standing(candidate, node));
        for output in outputs {
            match output {
                CoreOutput::Send { to, core_config, message } => {
                    self.send(node, to, Payload::Input(CoreInput::Message { from: node, core_config, message }));
                }
                CoreOutput::ShowConfig { to, core_config } => {
                    self.send(node, to, Payload::Input(CoreInput::CoreConfig { from: node, core_config }));
                }
                CoreOutput::Replaced => return self.crash(node),
                CoreOutput::ConfigUpdate { group, update } => self.publish(node, group, &update),
                CoreOutput::Registered { replica, nonce } => {
                    assert_eq!(*self.named.entry(replica).or_insert(nonce), nonce, "{replica:?} is assigned twice");
                    self.send(node, replica.node, Payload::Registered(replica, nonce));
                }
                CoreOutput::Operated { to, number, outcome } => {
                    self.send(node, to.node, Payload::Operated(to, number, outcome));
                }
                CoreOutput::Roster => {}
                CoreOutput::Rejected { node, why } => panic!("no node was removed, but {node} is refused: {why}"),
                CoreOutput::Superseded { latest } => self.send(node, latest.node, Payload::Current(latest)),
            }
        }
    }

    // ---- queries ----

    pub(crate) fn node_mut(&mut self, node: NodeId) -> &mut Node {
        self.nodes.get_mut(&node).expect("there is such a node")
    }

    /// The latest configuration of any store in use.
    pub(crate) fn latest_config(&self) -> CoreConfig {
        let core_configs = self.nodes.values().filter_map(|node| node.store.core_config());
        core_configs.max_by_key(|core_config| core_config.number).expect("some store has a configuration")
    }

    /// Whether every configuration that may be the latest keeps a majority without this store. While a replacement is
    /// in any log, the latest is unknown.
    pub(crate) fn can_lose(&self, node: NodeId) -> bool {
        let core_configs: Vec<CoreConfig> = self.nodes.values().filter_map(|node| node.store.core_config()).collect();
        let is_end = |entry: &Entry| {
            matches!(
                entry,
                Entry::Command { command: Command::Operate { decision: Decision::ReplaceStore { .. }, .. }, .. }
            )
        };
        if self.nodes.values().any(|node| node.store.log().iter().any(is_end)) {
            return false;
        }
        let is_left = |core_config: &CoreConfig, other: &NodeId| {
            let host = &self.nodes[other];
            *other != node && host.store.core_config().is_some() && core_config.names(*other, host.number)
        };
        core_configs.iter().all(|core_config| {
            2 * self.core_nodes.iter().filter(|other| is_left(core_config, other)).count() > self.core_nodes.len()
        })
    }

    pub(crate) fn cores(&self) -> impl Iterator<Item = &Voter> {
        self.nodes.values().filter_map(|node| node.core.as_ref())
    }

    pub(crate) fn core(&self, node: NodeId) -> &Voter {
        self.nodes[&node].core.as_ref().expect("a core node that is up")
    }

    /// The core node that leads, if exactly one of these does.
    pub(crate) fn leader_among(&self, nodes: &[NodeId]) -> Option<NodeId> {
        let leads = |node: &&NodeId| self.nodes[node].core.as_ref().is_some_and(Core::is_leader);
        let leaders: Vec<&NodeId> = nodes.iter().filter(leads).collect();
        if let [leader] = leaders[..] { Some(*leader) } else { None }
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.leader_among(&self.core_nodes)
    }

    /// Whether the core has a leader, all processes are registered, and each group is fully replicated or lost.
    pub(crate) fn is_settled(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let Some(state) = self.core(leader).state() else { return false };
        let is_up =
            |replica: ReplicaId| self.nodes[&replica.node].replica == Some(replica) && state.is_current(replica);
        let position = |core: &Voter| (core.core_config().number, core.applied());
        let is_alike = self.cores().all(|core| position(core) == position(self.core(leader)));
        let replicas = self.bootstrap.replicas;
        is_alike
            && self.nodes.values().all(|node| node.nonce == 0 || node.replica.is_some())
            && state.groups().len() == GROUPS as usize
            && state.groups().all(|record| {
                let members = record.active().members.iter().filter_map(|member| member.replica());
                let is_held = members.clone().all(is_up) && members.count() == replicas;
                (record.pending().is_none() && is_held) || state.hope(record.active().group) != Hope::Some
            })
    }

    /// Checks that no core node has forgotten a published update, and that each epoch has one leader.
    pub(crate) fn check(&self) {
        for core in self.cores() {
            for (group, version) in self.published.keys() {
                let record = core.state().and_then(|state| state.group(*group)).expect("a published group");
                assert!(record.version() >= *version, "{core:?} has forgotten version {version} of {group:?}");
            }
        }
        let epochs: BTreeSet<(GroupId, u64)> =
            self.published.values().map(|update| (update.active.group, update.active.epoch.0)).collect();
        let leaders =
            self.published.values().map(|update| (update.active.group, update.active.epoch.0, update.active.leader));
        assert_eq!(leaders.collect::<BTreeSet<_>>().len(), epochs.len(), "an epoch with two leaders");
    }
}

impl Node {
    /// What it announces of its store.
    fn standing(&self) -> Standing {
        let place = match (&self.core, &self.restoration, self.store.pledge()) {
            (Some(core), ..) => Place::In(core.core_config().id()),
            (None, Some(restoration), _) => return restoration.standing(),
            (None, None, Some(pledge)) => Place::Pledged(pledge.to),
            (None, None, None) => {
                self.store.core_config().map_or(Place::Joining, |core_config| Place::In(core_config.id()))
            }
        };
        Standing { number: self.number, place }
    }
}

/// A seeded generator (splitmix64).
pub(crate) struct Random(pub u64);

impl Random {
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut bits = self.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (bits ^ (bits >> 31)) % end
    }

    pub(crate) fn choice(&mut self, nodes: &[NodeId]) -> NodeId {
        let index = self.below(nodes.len() as u64);
        nodes[usize::try_from(index).expect("below a usize")]
    }
}
