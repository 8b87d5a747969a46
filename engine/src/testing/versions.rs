//! A [`Cluster`] whose nodes also run [`Versions`], for scenarios and fuzzing. Nothing happens unless the test says so.

use super::cluster::Cluster;
use crate::base::ids::{GroupId, NodeId, ReplicaId};
use crate::base::slots::{SlotMap, slot_of};
use crate::config::Config;
use crate::group::output::Token;
use crate::machine::command::Command;
use crate::machine::extension::Encoded;
use crate::shard::versions::{Error, Output, Reading, Request, Stats, Submission, Versions};
use crate::util::flat::{FlatMap, FlatSet};
use crate::util::id_map::IdMap;

/// A test cluster whose nodes also run [`Versions`].
#[derive(Debug)]
pub struct VersionedCluster {
    cluster: Cluster,
    map: SlotMap,
    node_count: u16,
    processes: FlatMap<NodeId, (ReplicaId, Versions)>,
    /// Pairs of nodes without a connection, in both directions.
    cut: FlatSet<(NodeId, NodeId)>,
    in_flight: Vec<Parcel>,
    outcomes: IdMap<Token, Result<Vec<u8>, Error>>,
    last_token: u64,
}

/// A message of [`Versions`] in flight.
#[derive(Clone, Debug)]
pub struct Parcel {
    from: ReplicaId,
    to: ReplicaId,
    group: GroupId,
    bytes: Vec<u8>,
}

impl Parcel {
    /// Returns its sender and its receiver.
    #[must_use]
    pub fn route(&self) -> (NodeId, NodeId) {
        (self.from.node, self.to.node)
    }

    /// Returns the encoded message, to be tampered with.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }
}

impl VersionedCluster {
    /// Starts nodes with a consistent core. Each group has three replicas and a write quorum of two.
    ///
    /// # Panics
    /// If the numbers do not fit together.
    #[must_use]
    pub fn start(node_count: u16, partitions: u32, config: Config) -> Self {
        let cluster = Cluster::start(node_count, partitions, 3, 2, config);
        let map = SlotMap::new(partitions).expect("checked by the cluster");
        let (processes, cut, in_flight, outcomes) = Default::default();
        let mut this = Self { cluster, map, node_count, processes, cut, in_flight, outcomes, last_token: 0 };
        (1..=node_count).for_each(|node| this.start_process(NodeId(node)));
        this.run_for(5);
        this
    }

    /// Returns the engines and the core. Crash, restart and separate nodes through this type instead.
    pub fn cluster(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    /// Stops a node, which loses its memory.
    pub fn crash(&mut self, node: NodeId) {
        self.cluster.crash(node);
        self.processes.remove(&node);
    }

    /// Starts a node as a new incarnation.
    pub fn restart(&mut self, node: NodeId) {
        self.cluster.restart(node);
        self.start_process(node);
    }

    /// Cuts all connections of a node.
    pub fn isolate(&mut self, node: NodeId) {
        self.cluster.isolate(node);
        self.cut.extend(self.processes.keys().flat_map(|other| [(node, *other), (*other, node)]));
    }

    /// Restores one connection for good. Restore the others in the same way, not with [`Self::heal`].
    pub fn connect(&mut self, one: NodeId, two: NodeId) {
        self.cluster.dial(one, two);
        self.cut.retain(|pair| *pair != (one, two) && *pair != (two, one));
    }

    /// Restores all connections.
    pub fn heal(&mut self) {
        self.cluster.heal();
        self.cut.clear();
    }

    /// Sends a request to a node, which does not forward it.
    ///
    /// # Panics
    /// If the node is down.
    pub fn submit(&mut self, node: NodeId, command: Command<'_>) -> Token {
        self.last_token += 1;
        let (token, now) = (Token(self.last_token), self.cluster.now());
        let submission = Submission::new(token, self.map.group_of(slot_of(command.key)), command, now.0);
        let (_, versions) = self.processes.get_mut(&node).expect("the node is up");
        versions.review();
        if versions.submit(self.cluster.engine(node), now, &submission).is_err() {
            self.outcomes.insert(token, Err(Error::Unavailable));
        }
        self.perform(node);
        token
    }

    /// Takes the outcome of a request, if it has one.
    pub fn take_outcome(&mut self, token: Token) -> Option<Result<Vec<u8>, Error>> {
        self.outcomes.remove(&token)
    }

    /// Sends a request, and lets time pass only if it is not answered at once.
    ///
    /// # Errors
    /// That of the request.
    ///
    /// # Panics
    /// If it is not answered within a minute.
    pub fn call(&mut self, node: NodeId, request: &Encoded) -> Result<Vec<u8>, Error> {
        let token = self.submit(node, request.command());
        for _ in 0..60_000 {
            if let Some(outcome) = self.take_outcome(token) {
                return outcome;
            }
            self.run_for(1);
        }
        panic!("{request:?} is never answered");
    }

    /// Reads a key at a node.
    ///
    /// # Panics
    /// If the node does not serve it.
    pub fn read(&mut self, node: NodeId, key: &[u8]) -> Reading {
        Reading::of(&self.call(node, &Request::get(key)).expect("the node serves the key")).expect("a reading")
    }

    /// Ends the turn of every node's [`Versions`], and takes the messages in flight. No engine message is delivered.
    pub fn take_parcels(&mut self) -> Vec<Parcel> {
        for node in self.processes.keys().copied().collect::<Vec<_>>() {
            let now = self.cluster.now();
            let (_, versions) = self.processes.get_mut(&node).expect("listed just now");
            versions.review();
            versions.end_turn(self.cluster.engine_mut(node), now);
            self.perform(node);
        }
        core::mem::take(&mut self.in_flight)
    }

    /// Hands a message to its receiver, if that is up and connected to the sender.
    pub fn deliver(&mut self, parcel: &Parcel) {
        let Parcel { from, to, group, bytes } = parcel;
        let receiver = self.processes.get_mut(&to.node).filter(|(replica, _)| replica == to);
        if let (Some((_, versions)), Ok(message), false) =
            (receiver, Command::check(bytes), self.cut.contains(&parcel.route()))
        {
            let now = self.cluster.now();
            versions.receive(self.cluster.engine_mut(to.node), now, (*from, *group), &message);
            self.perform(to.node);
        }
    }

    /// Lets time pass in steps of a millisecond, delivering everything.
    pub fn run_for(&mut self, milliseconds: u64) {
        for _ in 0..milliseconds {
            self.cluster.tick(1);
            loop {
                let parcels = self.take_parcels();
                parcels.iter().for_each(|parcel| self.deliver(parcel));
                self.cluster.settle();
                if parcels.is_empty() {
                    break;
                }
            }
        }
    }

    /// Returns the counters of a node.
    ///
    /// # Panics
    /// If the node is down.
    #[must_use]
    pub fn stats(&self, node: NodeId) -> Stats {
        self.processes[&node].1.stats(self.cluster.engine(node))
    }

    /// Whether no node has a pending write or a waiting request.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.processes.values().all(|(_, versions)| versions.is_idle())
    }

    /// Returns how many actors the logged clock of a key's slot has at a node.
    ///
    /// # Panics
    /// If the node has no sound replica.
    #[must_use]
    pub fn clock_len(&self, node: NodeId, key: &[u8]) -> usize {
        let store = self.cluster.engine(node).site(self.map.group_of(slot_of(key))).and_then(|site| site.store);
        store.expect("a sound replica").clock(slot_of(key)).clock().dots().len()
    }

    fn start_process(&mut self, node: NodeId) {
        let mut versions = Versions::new("staged");
        versions.set_nodes((1..=self.node_count).map(NodeId));
        self.processes.insert(node, (self.cluster.core().current(node).expect("it has registered"), versions));
    }

    fn perform(&mut self, node: NodeId) {
        let (from, versions) = self.processes.get_mut(&node).expect("the node is up");
        while let Some(output) = versions.next_output() {
            match output {
                Output::Send { to, group, message } => {
                    let mut bytes = Vec::new();
                    message.command().encode_into(&mut bytes);
                    self.in_flight.push(Parcel { from: *from, to, group, bytes });
                }
                Output::Reply { token, result, .. } => {
                    assert!(self.outcomes.insert(token, result).is_none(), "{token:?} was answered twice");
                }
            }
        }
    }
}
