//! Startup information shared by all threads of a node.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::wire;
use quorate_engine::config::{Config as EngineConfig, ConfigError as EngineConfigError, Placement};
use quorate_engine::config::{GroupConfig, Settings as EngineSettings};
use quorate_engine::control::directory::Location;
use quorate_engine::control::state::Birth;
use quorate_engine::ids::{CpuId, GroupId, NodeId};
use quorate_engine::machine::custom::Machines;
use quorate_engine::partition::first_group;
use quorate_engine::slots::SlotMap;
use quorate_engine::time::Instant;
use quorate_resp as resp;

use super::location::location_of;
use super::resolver::Resolver;
use crate::config::{Endpoint, KeyId, ListenerName, Settings, wal_memory};
use crate::io::transport::Address;

/// A node's identity and settings, and the cluster layout at bootstrap. Only resolved peer addresses change later.
#[derive(Debug)]
pub struct Facts {
    /// The node's configuration.
    pub settings: Settings,
    /// This node.
    pub node: NodeId,
    /// The slots, nodes, replicas and quorum that the cluster begins with.
    pub placement: Placement,
    /// CPUs of this node.
    pub cpu_count: u16,
    /// Digest of the settings that must be equal on all nodes.
    pub fingerprint: u64,
    /// When the node started, on the monotonic clock.
    pub started: Instant,
    /// Limits of the engine of one CPU.
    pub engine: EngineSettings,
    resolver: Resolver,
    location: Location,
    /// The addresses at which clients reach this node and its configured peers.
    pub addresses: BTreeMap<NodeId, NodeAddresses>,
}

/// Where clients reach a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAddresses {
    /// Host, without a port.
    pub host: String,
    /// Base port of the RESP listener.
    pub resp_port: u16,
    /// Base port of the native listener.
    pub native_port: u16,
    /// Base port of the peer listener.
    pub peer_port: u16,
}

impl NodeAddresses {
    pub(super) fn of(location: &Location) -> Option<Self> {
        let [resp, native, peer] = [&location.resp, &location.native, &location.peer].map(|text| Endpoint::parse(text));
        let resp = resp?;
        Some(Self { host: resp.host(), resp_port: resp.port(), native_port: native?.port(), peer_port: peer?.port() })
    }
}

/// Why a node cannot be built from its settings.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FactsError {
    /// The replica count, write quorum and node count are inconsistent.
    #[error(
        "replicas {replicas} and write_quorum {write_quorum} are invalid for {nodes} nodes; list every other node \
         under [[peers]]"
    )]
    Placement {
        /// Nodes known.
        nodes: usize,
        /// Replicas wanted.
        replicas: u8,
        /// Quorum wanted.
        write_quorum: u8,
    },
    /// A limit does not fit the engine.
    #[error("with {cpus} CPUs: {error}")]
    Engine {
        /// CPUs that share the memory.
        cpus: u16,
        /// What does not fit.
        error: EngineConfigError,
    },
}

/// Returns the endpoint of a CPU's listener, or of the control thread's for `None`, given the base endpoint.
fn listener_endpoint(base: &Endpoint, cpu: Option<CpuId>) -> Option<Endpoint> {
    let port = match cpu {
        Some(cpu) => base.port().checked_add(1)?.checked_add(cpu.0)?,
        None => base.port(),
    };
    Some(base.with_port(port))
}

impl Facts {
    /// Derives the cluster layout and engine limits from `settings`.
    ///
    /// # Errors
    /// If replicas, quorum and nodes do not fit together, or a limit is out of range once the memory is divided among
    /// the CPUs.
    pub fn new(settings: Settings, started: Instant) -> Result<Self, FactsError> {
        let cluster = settings.cluster();
        let nodes = settings.founders();
        let slots = SlotMap::new(u32::from(cluster.partitions));
        let (replicas, write_quorum) = (usize::from(cluster.replicas), usize::from(cluster.write_quorum));
        let placement = slots.and_then(|slots| Placement::new(slots, nodes.clone(), replicas, write_quorum));
        let placement = placement.ok_or(FactsError::Placement {
            nodes: nodes.len(),
            replicas: cluster.replicas,
            write_quorum: cluster.write_quorum,
        })?;
        let cpu_count = settings.node().cpus.count();
        let engine = engine_config(&settings, cpu_count)
            .build()
            .map_err(|error| FactsError::Engine { cpus: cpu_count, error })?;
        let node = settings.node().id;
        let fingerprint = fingerprint(&settings);
        let (location, resolver) = (location_of(&settings), Resolver::new(settings.listen().peer));
        let addresses = addresses(&settings, &location);
        Ok(Self { settings, node, placement, cpu_count, fingerprint, started, engine, resolver, location, addresses })
    }

    pub fn with_machines(self, machines: Machines) -> Self {
        Self { engine: self.engine.with_machines(machines), ..self }
    }

    /// Returns the addresses that this node announces.
    pub fn location(&self) -> &Location {
        &self.location
    }

    /// Returns what is fixed when the cluster is created.
    #[must_use]
    pub fn birth(&self) -> Birth {
        Birth {
            slots: self.placement.slots(),
            nodes: self.placement.nodes().to_vec(),
            replicas: self.placement.replicas(),
            write_quorum: self.placement.write_quorum(),
        }
    }

    /// Returns a hash of the initial node ids, to detect nodes that would bootstrap with different members.
    #[must_use]
    pub fn founders(&self) -> u32 {
        let nodes: Vec<u8> = self.placement.nodes().iter().flat_map(|node| node.0.to_le_bytes()).collect();
        crc32c::crc32c(&nodes)
    }

    /// Returns how long a change may be under way before the core supersedes it: longer than two read leases, because the
    /// leases of a leader that was never active are waited for by the next one.
    #[must_use]
    pub fn patience(&self) -> Duration {
        let replication = self.settings.replication();
        (2 * replication.suspicion).max(3 * replication.read_lease)
    }

    /// Returns the size of each CPU's ring.
    pub(crate) fn ring_bytes(&self) -> usize {
        wal_memory::ring_bytes(self.engine.log_bytes)
    }

    /// Returns the CPU of a node with `cpu_count` CPUs on which `group` lives.
    #[inline]
    #[must_use]
    pub fn cpu_of(group: GroupId, cpu_count: u16) -> CpuId {
        let cpu = group.0 % u32::from(cpu_count.max(1));
        CpuId(u16::try_from(cpu).expect("below a 16-bit number"))
    }

    /// Returns the local CPU that hosts `group` or forwards its requests.
    #[must_use]
    pub fn home_of(&self, group: GroupId) -> CpuId {
        self.cpu_among(group, self.cpu_count)
    }

    /// As [`Facts::cpu_of`], also for a successor: it stays on the CPU of its partition.
    #[inline]
    pub(crate) fn cpu_among(&self, group: GroupId, cpu_count: u16) -> CpuId {
        Self::cpu_of(first_group(self.placement.slots(), group), cpu_count)
    }

    /// Returns the groups that the cluster begins with, one for each partition.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        (0..self.placement.slots().group_count()).map(GroupId)
    }

    /// Returns the groups that live on one CPU of this node if they live on the node at all, which the core decides.
    #[must_use]
    pub fn groups_on(&self, cpu: CpuId) -> Vec<GroupConfig> {
        self.groups()
            .filter(|group| self.home_of(*group) == cpu)
            .map(|group| GroupConfig::undecided(group, self.placement.slots().slots_of(group)))
            .collect()
    }

    /// Whether CPU `ours` of this node and CPU `theirs` of a node with `their_count` CPUs are connected: they have a
    /// group in common, or one of them is the first and the other has no group at all, and could not pass on what is
    /// published there.
    #[must_use]
    pub fn are_connected(&self, ours: CpuId, theirs: CpuId, their_count: u16) -> bool {
        let is_without_group = |cpu: CpuId| u32::from(cpu.0) >= self.placement.slots().group_count();
        if is_without_group(ours) || is_without_group(theirs) {
            return ours == CpuId(0) || theirs == CpuId(0);
        }
        // Our groups recur on their CPUs after `their_count` of them.
        let groups = (u32::from(ours.0)..self.placement.slots().group_count()).step_by(self.cpu_count.into());
        let mut groups = groups.take(their_count.max(1).into()).map(GroupId);
        ours.0 < self.cpu_count && groups.any(|group| Self::cpu_of(group, their_count) == theirs)
    }

    /// Returns where to reach one CPU of another node, or its control thread: its Unix socket if both share a folder, else
    /// its port.
    #[must_use]
    pub fn peer_listener(&self, node: NodeId, cpu: Option<CpuId>) -> Option<Address> {
        let peer = self.settings.peers().iter().find(|peer| peer.id == node)?;
        if let Some(path) = peer.unix_socket(ListenerName::Peer, cpu) {
            return Some(Address::Unix(path));
        }
        self.next_address(&peer.peer, cpu)
    }

    /// Returns where clients reach a node through shared memory, if it is on this machine.
    pub(crate) fn shared_address(&self, node: NodeId) -> Option<String> {
        let socket = match self.settings.peers().iter().find(|peer| peer.id == node) {
            Some(peer) => peer.unix_socket(ListenerName::Native, None),
            None => self.settings.listen().unix_socket(ListenerName::Native, None).filter(|_| node == self.node),
        };
        let path = std::path::absolute(Address::Unix(socket?).shared_path()?).ok()?;
        Some(format!("{}{}", crate::client::shm::SCHEME, path.to_str()?))
    }

    /// Returns where to dial one CPU, or the control thread, of the node with this base endpoint.
    pub(super) fn next_address(&self, base: &Endpoint, cpu: Option<CpuId>) -> Option<Address> {
        self.resolver.next_address(&listener_endpoint(base, cpu)?).map(Address::Tcp)
    }

    pub(crate) fn resolver(&self) -> &Resolver {
        &self.resolver
    }

    /// Returns the limits of RESP requests.
    #[must_use]
    pub fn resp_limits(&self) -> resp::Limits {
        let limits = self.settings.limits();
        let default = resp::Limits::default();
        let bulk_bytes_max = u32::try_from(limits.value_bytes_max.max(limits.key_bytes_max)).unwrap_or(u32::MAX);
        resp::Limits {
            args_max: u32::try_from(limits.arguments_len_max).unwrap_or(u32::MAX),
            bulk_bytes_max,
            request_bytes_max: 32 << 20,
            ..default
        }
    }

    /// Returns the limits of frames.
    #[must_use]
    pub fn body_limits(&self) -> wire::BodyLimits {
        let request_bytes_max = quorate_engine::serving::LARGE_REQUEST_BYTES_MAX;
        wire::BodyLimits { request_bytes_max, ..wire::BodyLimits::DEFAULT }
    }
}

/// An upper bound on the overhead of a reply between nodes.
const REPLY_HEAD_BYTES: usize = 1024;
/// A longer suspicion timeout delays `NOQUORUM` no further, because the writes that arrive meanwhile may end as unknown.
const SUSPICION_SILENCE_MAX: Duration = Duration::from_secs(1);

/// Divides what is set for the node among its CPUs.
fn engine_config(settings: &Settings, cpu_count: u16) -> EngineConfig {
    let limits = settings.limits();
    let default = EngineConfig::default();
    let share = |bytes: u64| usize::try_from(bytes / u64::from(cpu_count)).unwrap_or(usize::MAX);
    // Whole segments.
    let log_bytes = share(settings.node().log_bytes) / default.segment_bytes * default.segment_bytes;
    EngineConfig {
        log_bytes,
        memory_bytes_max: share(settings.node().memory_bytes_max),
        tells_agreed: !settings.reads_any().is_empty(),
        // A cache holds nothing else.
        cache_bytes: if settings.node().cache.is_empty() { 0 } else { share(settings.node().memory_bytes_max) },
        key_bytes_max: limits.key_bytes_max,
        value_bytes_max: limits.value_bytes_max,
        // A forwarded answer must fit in a frame.
        answer_bytes_max: limits
            .output_bytes_max
            .min(wire::BodyLimits::DEFAULT.reply_bytes_max as usize - REPLY_HEAD_BYTES),
        waiters_max: limits.waiters_len_max,
        resend_bytes: default.resend_bytes / settings.buffer_divisor(),
        window_bytes: usize::try_from(settings.replication().window_bytes).unwrap_or(usize::MAX),
        copy_rate: usize::try_from(settings.replication().copy_rate).unwrap_or(usize::MAX),
        has_adaptive_copy_rate: !settings.is_explicit(KeyId::CopyRate),
        batch_interval: if settings.has_lazy_followers() { default.batch_interval } else { Duration::ZERO },
        request_timeout: limits.request_timeout,
        read_lease: settings.replication().read_lease,
        is_lease_adaptive: !settings.has_fixed_lease(),
        quorum_silence: default.quorum_silence.max(quorum_silence(settings)),
        repair: settings.replication().repair,
        ..default
    }
}

/// Returns how long the settings ask a leader to wait for silent followers: longer than any lease, and as long as the core waits
/// for a silent node.
fn quorum_silence(settings: &Settings) -> Duration {
    let replication = settings.replication();
    (replication.read_lease * 3 / 2).max(replication.suspicion.min(SUSPICION_SILENCE_MAX))
}

/// Hashes the settings that must match on all nodes. The node list is excluded because membership changes.
fn fingerprint(settings: &Settings) -> u64 {
    let cluster = settings.cluster();
    let mut text = format!("{}|{}|{}|{}", cluster.id, cluster.partitions, cluster.replicas, cluster.write_quorum);
    // Each node uses its own setting when it waits for leases to expire.
    let replication = settings.replication();
    text.push_str(&format!("|{:?}|{:?}", replication.read_lease, replication.suspicion));
    for node in settings.core_nodes() {
        text.push_str(&format!("|core {node}"));
    }
    // A node without these patterns would acknowledge a write before caches are coherent.
    for pattern in settings.reads_any() {
        text.push_str(&format!("|any {pattern}"));
    }
    // A node without these would answer nil for a key that is only in the database.
    for pattern in settings.read_through() {
        text.push_str(&format!("|through {pattern}"));
    }
    // So would one that looks in another table.
    for map in settings.sink().filter(|_| !settings.read_through().is_empty()).into_iter().flat_map(|sink| &sink.tables)
    {
        text.push_str(&format!("|table {map}"));
    }
    // A node without these would delete a row where the others drop a copy.
    for pattern in settings.read_only() {
        text.push_str(&format!("|read only {pattern}"));
    }
    // A node without it would load values that have ended.
    if settings.expires_rows() == Some(true) {
        text.push_str("|expire rows");
    }
    let low = u64::from(crc32c::crc32c(text.as_bytes()));
    text.push('!');
    low | u64::from(crc32c::crc32c(text.as_bytes())) << 32
}

fn addresses(settings: &Settings, own: &Location) -> BTreeMap<NodeId, NodeAddresses> {
    let others = settings.peers().iter().map(|peer| {
        let addresses = NodeAddresses {
            host: peer.resp.host(),
            resp_port: peer.resp.port(),
            native_port: peer.native.port(),
            peer_port: peer.peer.port(),
        };
        (peer.id, addresses)
    });
    others.chain(NodeAddresses::of(own).map(|own| (settings.node().id, own))).collect()
}
