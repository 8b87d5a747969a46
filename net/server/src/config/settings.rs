//! Validated node settings.
//!
//! Only [`Config::build`](super::Config::build) creates [`Settings`], and they are immutable. The sections are plain
//! data, so each module can take just the one it needs.

mod conversion;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use quorate_engine::control::balance::{BalanceSettings, LeaderPolicy};
use quorate_engine::control::roster::ListenerAddresses;
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{CpuId, NodeId};
use quorate_engine::wal;
use quorate_resp::error_codes::ErrorCodes;

use super::check::leader_preference;
use super::error::Origin;
use super::http::HttpSettings;
use super::inherit::{InheritError, SharedSettings};
use super::keys::KeyId;
use super::security::Protection;
use super::table_map::TableMap;
use super::types::{CpuPlan, DatabaseAddress, Durability, Endpoint, Io, ListenerName, Poll, Secret, SinkMode};
use super::value::Value;
use super::{Config, ConfigErrors, Entries, Entry, PeerEntries};

pub use super::note::Note;

/// The validated configuration of a node.
#[derive(Clone, Debug)]
pub struct Settings {
    cluster: ClusterSettings,
    node: NodeSettings,
    listen: ListenSettings,
    security: SecuritySettings,
    protection: Protection,
    limits: Limits,
    replication: ReplicationSettings,
    reads_any: Vec<String>,
    sink: Option<SinkSettings>,
    peers: Vec<PeerSettings>,
    core: Vec<NodeId>,
    notes: Vec<Note>,
    values: FlatMap<KeyId, Value>,
    /// What these were built from.
    entries: Entries,
    peer_entries: Vec<PeerEntries>,
    inherited: Option<SharedSettings>,
}

/// Settings that must be equal on every node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSettings {
    /// The name; 1 to 64 characters of `A-Z a-z 0-9 . _ -`.
    pub id: String,
    /// Ranges of slots; 1 to 16384.
    pub partitions: u16,
    /// N, copies of each group; at most the number of nodes.
    pub replicas: u8,
    /// W, acknowledgements of a write; 1 to N.
    pub write_quorum: u8,
}

/// Settings specific to this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeSettings {
    /// Its number; 1 and up. With `cluster.join`, a running node's facts have the one that was assigned.
    pub id: NodeId,
    /// The number of threads and their CPU affinity.
    pub cpus: CpuPlan,
    /// Bytes for keys and values.
    pub memory_bytes_max: u64,
    /// Bytes for the log, all CPUs together.
    pub log_bytes: u64,
    /// What an idle thread does.
    pub poll: Poll,
    /// Which transport.
    pub io: Io,
    /// The directory for persistent state, such as the core store.
    pub data_dir: PathBuf,
    /// Patterns of the keys to cache. Empty unless this is a cache node, which holds no groups.
    pub cache: Vec<String>,
    /// When writes reach the disk.
    pub durability: Durability,
}

/// The listener addresses of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenSettings {
    /// For Redis clients.
    pub resp: SocketAddr,
    /// For clients of the native protocol.
    pub native: SocketAddr,
    /// For the other nodes.
    pub peer: SocketAddr,
    /// For HTTP.
    pub admin: SocketAddr,
    /// The directory of the Unix sockets, if there are any.
    pub unix: Option<PathBuf>,
    /// The IP address to advertise for listeners bound to a wildcard address.
    pub advertise: Option<IpAddr>,
}

/// Client access settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecuritySettings {
    /// The password of the default user.
    pub requirepass: Option<Secret>,
    /// Whether `DEBUG` commands are served.
    pub has_debug_commands: bool,
}

/// Limits on client connections and requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of the longest key.
    pub key_bytes_max: usize,
    /// Bytes of the longest value.
    pub value_bytes_max: usize,
    /// Arguments of one RESP command.
    pub arguments_len_max: usize,
    /// Connections of clients.
    pub clients_len_max: usize,
    /// Unanswered requests of one connection.
    pub pipeline_len_max: usize,
    /// Requests that wait on one CPU.
    pub waiters_len_max: usize,
    /// How long a request may wait for its quorum.
    pub request_timeout: Duration,
    /// Bytes queued for one client.
    pub output_bytes_max: usize,
}

/// Replication and failure detection settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicationSettings {
    /// Bytes sent to one peer and not yet acknowledged, per group.
    pub window_bytes: u64,
    /// Snapshot transfer rate per CPU, in bytes per second.
    pub copy_rate: u64,
    /// L, how long a leader may answer reads after its quorum's last acknowledgement.
    pub read_lease: Duration,
    /// How long a node may be silent before it is suspected.
    pub suspicion: Duration,
    /// Whether a diverged replica is repaired from its leader.
    pub repair: bool,
}

/// Settings of the database sink, which copies writes to a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SinkSettings {
    /// The database's address.
    pub database: DatabaseAddress,
    /// Patterns of the keys to store; `None` for all keys.
    pub keys: Option<Vec<String>>,
    /// Mappings from keys to user-defined tables.
    pub tables: Vec<TableMap>,
    /// When a write to these keys is acknowledged.
    pub mode: SinkMode,
    /// Patterns of those among them that have a stricter mode, the strictest first.
    pub stricter: Vec<(SinkMode, Vec<String>)>,
    /// How long changes are collected.
    pub interval: Duration,
}

/// The id and addresses of another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerSettings {
    /// Its number.
    pub id: NodeId,
    /// Its peer listener.
    pub peer: Endpoint,
    /// Its RESP listener, as advertised to clients.
    pub resp: Endpoint,
    /// Its native listener, as advertised to clients.
    pub native: Endpoint,
    /// The directory of its Unix sockets; then it is reached through them.
    pub unix: Option<PathBuf>,
}

// For the node and the command line.
#[doc(hidden)]
impl Settings {
    /// Returns the value of a key; `None` if it is unset and has no constant default.
    pub(super) fn value(&self, id: KeyId) -> Option<&Value> {
        self.values.get(&id)
    }

    /// Whether a key is set on this node or inherited from its cluster, even if to its default.
    pub(crate) fn is_explicit(&self, id: KeyId) -> bool {
        self.entries.get(&id).is_some_and(|entry| entry.origin != Origin::Default)
    }

    pub(crate) fn has_fixed_lease(&self) -> bool {
        self.is_explicit(KeyId::ReadLease)
    }

    pub(crate) fn id_retention(&self) -> Duration {
        if let Some(Value::Span(span)) = self.value(KeyId::ClientsIdRetention) { *span } else { Duration::MAX }
    }

    /// A longer script would time out the writes that wait behind it.
    pub(crate) fn script_time(&self) -> Duration {
        let max = self.limits().request_timeout * 2 / 3;
        if let Some(Value::Span(span)) = self.value(KeyId::LimitsScriptTime) { max.min(*span) } else { max }
    }

    /// Returns how long a script without declared keys may run, unsliced, before it uses its first key. With an explicit
    /// `limits.script_time`, earlier releases allowed up to a fifth of the suspicion time.
    pub(crate) fn script_trial_time(&self) -> Duration {
        const USUAL: Duration = Duration::from_millis(20);
        let is_explicit = self.is_explicit(KeyId::LimitsScriptTime);
        self.script_time().min(if is_explicit { USUAL.max(self.replication().suspicion / 5) } else { USUAL })
    }

    pub(crate) fn has_lazy_followers(&self) -> bool {
        self.value(KeyId::ReplicationLazyFollowers) == Some(&Value::Flag(true))
    }

    pub(crate) fn stop_grace(&self) -> Duration {
        if let Some(Value::Span(span)) = self.value(KeyId::NodeStopGrace) { *span } else { Duration::ZERO }
    }

    /// Whether the operator has set `node.stop_grace`.
    pub(crate) fn has_explicit_stop_grace(&self) -> bool {
        self.is_explicit(KeyId::NodeStopGrace)
    }

    pub(crate) fn resident_bytes_max(&self) -> Option<u64> {
        if let Value::Size(bytes) = self.value(KeyId::NodeResidentMax)? { Some(*bytes) } else { None }
    }

    /// Returns by how much `node.resident_max` divides the bounds of the buffers that no budget counts, from 1 to 8.
    pub(crate) fn buffer_divisor(&self) -> usize {
        /// With this much for each CPU, they have their full size.
        const AMPLE_BYTES: u64 = 512 << 20;
        let ample = AMPLE_BYTES * u64::from(self.node().cpus.count());
        let divisor = self.resident_bytes_max().and_then(|limit| ample.checked_div(limit)).unwrap_or(1);
        usize::try_from(divisor).unwrap_or(usize::MAX).clamp(1, 8)
    }

    /// Whether `node.resident_max` is too low for the unused parts of huge pages, or for the freed copies of large requests.
    #[doc(hidden)]
    #[must_use]
    pub fn is_memory_scarce(&self) -> bool {
        self.resident_bytes_max().is_some_and(|limit| limit <= 1 << 30)
    }

    pub(crate) fn slowlog_after(&self) -> Duration {
        if let Some(Value::Span(span)) = self.value(KeyId::ClientsSlowlogAfter) { *span } else { Duration::MAX }
    }

    pub(crate) fn stall_after(&self) -> Duration {
        if let Some(Value::Span(span)) = self.value(KeyId::NodeStallAfter) { *span } else { Duration::MAX }
    }

    /// Returns `listen.shared_memory`.
    pub(crate) fn has_shared_memory(&self) -> bool {
        self.value(KeyId::ListenSharedMemory) == Some(&Value::Flag(true))
    }

    /// Returns `None` without `listen.http`.
    pub fn http(&self) -> Option<HttpSettings> {
        HttpSettings::of(&self.entries)
    }

    /// Returns `listen.standalone`.
    pub fn standalone(&self) -> Option<SocketAddr> {
        if let Value::Address(address) = self.value(KeyId::ListenStandalone)? { Some(*address) } else { None }
    }

    /// Returns `[tls]` and `cluster.secret`.
    pub(crate) fn protection(&self) -> &Protection {
        &self.protection
    }

    /// Returns the codes under which RESP connections report errors.
    pub(crate) fn error_codes(&self) -> ErrorCodes {
        let is_redis = self.value(KeyId::ClientsErrorCodes) == Some(&Value::Word("redis"));
        if is_redis { ErrorCodes::Redis } else { ErrorCodes::Quorate }
    }

    /// Whether RESP connections start with `CLIENT ORDERED ON`.
    pub(crate) fn are_clients_ordered(&self) -> bool {
        self.value(KeyId::ClientsOrdered) == Some(&Value::Flag(true))
    }

    /// Returns when the write-ahead log is written, if there is one. A cache holds no groups, and has none.
    pub(crate) fn wal_mode(&self) -> Option<wal::Mode> {
        let mode = match self.node.durability {
            Durability::Memory => None,
            Durability::Async => Some(wal::Mode::Async),
            Durability::Sync => Some(wal::Mode::Sync),
        };
        mode.filter(|_| self.node.cache.is_empty())
    }

    /// Returns `node.ring_dir`, if it is set.
    pub(crate) fn ring_dir(&self) -> Option<&std::path::Path> {
        if let Some(Value::Path(path)) = self.value(KeyId::NodeRingDir) { Some(path) } else { None }
    }

    pub(crate) fn saves_on_stop(&self) -> bool {
        self.value(KeyId::NodeSaveOnStop) == Some(&Value::Flag(true))
    }

    /// Returns `[balance]`.
    pub(crate) fn balance(&self) -> BalanceSettings {
        let is_automatic = self.value(KeyId::BalanceAuto) == Some(&Value::Flag(true));
        let may_split = self.value(KeyId::BalanceSplit) == Some(&Value::Flag(true));
        let mut settings = BalanceSettings { is_automatic, may_split, ..BalanceSettings::default() };
        if let Some(Value::Count(percent)) = self.value(KeyId::BalanceCapacity) {
            settings.capacity_percent = *percent;
        }
        if let Some(Value::Span(cool_down)) = self.value(KeyId::BalanceCoolDown) {
            settings.cool_down = *cool_down;
        }
        if let Some(Value::Span(repair_after)) = self.value(KeyId::BalanceRepairAfter) {
            settings.repair_after = *repair_after;
        }
        settings
    }

    /// Returns `balance.leaders` and `balance.follow_clients`.
    pub(crate) fn leader_policy(&self) -> LeaderPolicy {
        let preferences = match self.value(KeyId::BalanceLeaders) {
            Some(Value::Patterns(names)) => names.iter().filter_map(|name| leader_preference(name)).collect(),
            _ => Vec::new(),
        };
        let follows = self.value(KeyId::BalanceFollowClients) == Some(&Value::Flag(true));
        LeaderPolicy { preferences, follow_rate_min: follows.then_some(LeaderPolicy::FOLLOW_RATE_MIN) }
    }

    /// Returns `node.zone`.
    pub(crate) fn zone(&self) -> Option<&str> {
        if let Value::Name(zone) = self.value(KeyId::NodeZone)? { Some(zone) } else { None }
    }

    /// Returns the cluster-wide settings.
    #[must_use]
    pub fn cluster(&self) -> &ClusterSettings {
        &self.cluster
    }

    /// Returns the settings specific to this node.
    #[must_use]
    pub fn node(&self) -> &NodeSettings {
        &self.node
    }

    /// Returns the listener addresses.
    #[must_use]
    pub fn listen(&self) -> &ListenSettings {
        &self.listen
    }

    /// Returns the client access settings.
    #[must_use]
    pub fn security(&self) -> &SecuritySettings {
        &self.security
    }

    /// Returns the client limits.
    #[must_use]
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Returns the replication settings.
    #[must_use]
    pub fn replication(&self) -> &ReplicationSettings {
        &self.replication
    }

    /// Returns the patterns of the keys for which any node serves reads.
    #[must_use]
    pub fn reads_any(&self) -> &[String] {
        &self.reads_any
    }

    /// Returns the sink settings, if a database is configured.
    #[must_use]
    pub fn sink(&self) -> Option<&SinkSettings> {
        self.sink.as_ref()
    }

    /// Returns the read-through patterns whose rows are never written.
    pub(crate) fn read_only(&self) -> &[String] {
        if let Some(Value::Patterns(patterns)) = self.value(KeyId::SinkReadOnly) { patterns } else { &[] }
    }

    /// Whether the rows of read-through keys in `quorate.keys` expire with them; `None` leaves that to the database.
    pub(crate) fn expires_rows(&self) -> Option<bool> {
        if self.read_through().is_empty() {
            return Some(false);
        }
        self.value(KeyId::SinkExpireRows).map(|value| *value == Value::Flag(true))
    }

    /// Returns the patterns of the keys that are a cache of the database.
    pub(crate) fn read_through(&self) -> &[String] {
        if let Some(Value::Patterns(patterns)) = self.value(KeyId::SinkReadThrough) { patterns } else { &[] }
    }

    /// Returns the other nodes, in the order in which they were listed; no id twice, this node's not among them.
    #[must_use]
    pub fn peers(&self) -> &[PeerSettings] {
        &self.peers
    }

    /// Returns all node ids of the cluster in ascending order, this node's included.
    #[must_use]
    pub fn node_ids(&self) -> Vec<NodeId> {
        let mut ids: Vec<NodeId> = self.peers.iter().map(|peer| peer.id).chain([self.node.id]).collect();
        ids.sort();
        ids
    }

    /// Returns the nodes that the consistent core was created with, ascending: 1, 3 or 5. None before a node has joined.
    #[must_use]
    pub fn core_nodes(&self) -> &[NodeId] {
        &self.core
    }

    /// Whether the consistent core was created with this node.
    #[must_use]
    pub fn is_core(&self) -> bool {
        self.core.contains(&self.node.id)
    }

    /// Returns the warnings to print at startup.
    #[must_use]
    pub fn notes(&self) -> &[Note] {
        &self.notes
    }
}

/// Joining a cluster.
// For the node and the command line.
#[doc(hidden)]
impl Settings {
    /// Iterates over `cluster.join`.
    pub(crate) fn seeds(&self) -> impl Iterator<Item = Endpoint> {
        let seeds = if let Some(Value::Patterns(seeds)) = self.value(KeyId::ClusterJoin) { &seeds[..] } else { &[] };
        seeds.iter().filter_map(|seed| Endpoint::parse(seed))
    }

    /// Returns `node.id`, if the operator has set it.
    pub(crate) fn configured_id(&self) -> Option<NodeId> {
        let entry = self.entries.get(&KeyId::NodeId);
        entry.filter(|entry| entry.origin != Origin::Default).map(|_| self.node.id)
    }

    /// Whether nothing about a cluster was configured, so that the node has founded one by itself.
    pub fn is_bare(&self) -> bool {
        self.configured_id().is_none() && self.seeds().next().is_none() && !self.has_joined()
    }

    pub(crate) fn has_joined(&self) -> bool {
        self.inherited.is_some()
    }

    /// Returns the nodes that the first placement is computed for.
    pub(crate) fn founders(&self) -> Vec<NodeId> {
        self.inherited.as_ref().map_or_else(|| self.node_ids(), |shared| shared.founders.clone())
    }

    /// Returns what a node inherits that joins through this one.
    pub(crate) fn shared(&self) -> SharedSettings {
        SharedSettings::new(&self.entries, self.founders(), self.core.clone())
    }

    /// Checks that nothing contradicts the cluster, and that no credential is missing.
    pub(crate) fn check_joining(&self, shared: &SharedSettings) -> Result<(), InheritError> {
        shared.check(&self.entries)
    }

    /// Returns the settings of this node as member `node` of a cluster.
    pub(crate) fn inherit(&self, node: NodeId, shared: &SharedSettings) -> Result<Self, InheritError> {
        let assigned =
            [(KeyId::NodeId, Value::Count(node.0.into())), (KeyId::DataDir, Value::Path(self.node.data_dir.clone()))];
        Ok(shared.under(&self.entries, assigned).build()?)
    }

    /// Returns these settings with the default memory limits of a node whose program holds `program_bytes` of `limit_bytes`.
    pub(crate) fn with_memory_limit(&self, limit_bytes: u64, program_bytes: u64) -> Result<Self, ConfigErrors> {
        let (entries, peers, inherited) = (self.entries.clone(), self.peer_entries.clone(), self.inherited.clone());
        let mut config = Config { entries, peers, inherited, ..Config::default() };
        config.share_memory_limit(limit_bytes, program_bytes);
        // `auto` leaves one processor over, so it chooses as before unless the memory is too small for that.
        config.build_for(|| usize::from(self.node.cpus.count()) + 1)
    }

    /// Returns the settings with which this node founds a cluster instead of joining one, if they allow a bare start.
    pub(crate) fn without_seeds(&self) -> Option<Self> {
        let mut config = Config { entries: self.entries.clone(), ..Config::default() };
        config.entries.remove(&KeyId::ClusterJoin);
        let data_dir = Entry { value: Some(Value::Path(self.node.data_dir.clone())), origin: Origin::Default };
        config.entries.entry(KeyId::DataDir).or_insert(data_dir);
        config.default_to_single_node();
        config.build().ok().filter(Self::is_bare)
    }

    /// Returns the host name, or the address behind NAT, that was configured for a listener.
    pub(crate) fn advertised(&self, listener: ListenerName) -> Option<Endpoint> {
        let key = match listener {
            ListenerName::Resp => KeyId::ListenAdvertiseResp,
            ListenerName::Native => KeyId::ListenAdvertiseNative,
            ListenerName::Peer | ListenerName::Admin => KeyId::ListenAdvertisePeer,
        };
        self.advertised_by(key, self.listen.base(listener).port())
    }

    /// The same for `listen.standalone`.
    pub(crate) fn advertised_standalone(&self) -> Option<Endpoint> {
        self.advertised_by(KeyId::ListenAdvertiseStandalone, self.standalone()?.port())
    }

    fn advertised_by(&self, key: KeyId, port: u16) -> Option<Endpoint> {
        match (self.value(key), self.value(KeyId::ListenAdvertise)) {
            (Some(Value::Endpoint(endpoint)), _) => Some(endpoint.clone()),
            (_, Some(Value::Name(host))) => Some(Endpoint::Name { host: host.clone(), port }),
            _ => None,
        }
    }
}

impl ListenSettings {
    /// Returns the addresses to advertise, or `None` if one is a wildcard and `advertise` is unset.
    #[must_use]
    pub fn advertised(&self) -> Option<ListenerAddresses> {
        let seen = |listener: SocketAddr| {
            let ip = Some(listener.ip()).filter(|ip| !ip.is_unspecified()).or(self.advertise)?;
            Some(SocketAddr::new(ip, listener.port()))
        };
        Some(ListenerAddresses { resp: seen(self.resp)?, native: seen(self.native)?, peer: seen(self.peer)? })
    }

    /// Returns a listener's base address, which all CPUs share.
    #[must_use]
    pub fn base(&self, listener: ListenerName) -> SocketAddr {
        match listener {
            ListenerName::Resp => self.resp,
            ListenerName::Native => self.native,
            ListenerName::Peer => self.peer,
            ListenerName::Admin => self.admin,
        }
    }

    /// Returns the address of a per-CPU listener: base port + 1 + CPU.
    ///
    /// # Panics
    /// For the admin listener, or if the port overflows. Validation rules that out only for this node's CPUs.
    #[must_use]
    pub fn of_cpu(&self, listener: ListenerName, cpu: CpuId) -> SocketAddr {
        assert!(listener.is_per_cpu(), "CPUs have no {} listener of their own", listener.name());
        let base = self.base(listener);
        let port = base.port().checked_add(cpu.0).and_then(|port| port.checked_add(1));
        SocketAddr::new(base.ip(), port.expect("the check leaves room for every CPU above the base port"))
    }

    /// Returns a listener's Unix socket: `NAME.sock`, or `NAME-CPU.sock` for one CPU. `None` without `listen.unix` and
    /// for the admin listener.
    #[must_use]
    pub fn unix_socket(&self, listener: ListenerName, cpu: Option<CpuId>) -> Option<PathBuf> {
        unix_socket(self.unix.as_ref()?, listener, cpu)
    }
}

impl PeerSettings {
    /// Returns the Unix socket of one of the peer's listeners, if it is reached through Unix sockets.
    #[must_use]
    pub fn unix_socket(&self, listener: ListenerName, cpu: Option<CpuId>) -> Option<PathBuf> {
        unix_socket(self.unix.as_ref()?, listener, cpu)
    }

    /// Returns the address of its peer listener for `cpu`: base port + 1 + CPU. `None` if the port overflows.
    #[must_use]
    pub fn of_cpu(&self, cpu: CpuId) -> Option<Endpoint> {
        let port = self.peer.port().checked_add(cpu.0)?.checked_add(1)?;
        Some(self.peer.with_port(port))
    }
}

fn unix_socket(dir: &std::path::Path, listener: ListenerName, cpu: Option<CpuId>) -> Option<PathBuf> {
    if !listener.is_per_cpu() {
        return None;
    }
    Some(match cpu {
        None => dir.join(format!("{}.sock", listener.name())),
        Some(cpu) => dir.join(format!("{}-{cpu}.sock", listener.name())),
    })
}
