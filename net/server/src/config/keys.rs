//! The table of configuration keys, with the name, type, default, range and help text of each.
//!
//! Validation of every layer, spelling suggestions, `config print` and `config schema` all use this table. [`KeyId`] is
//! closed, so further keys are registered by name in the private `registry` module.
//!
//! # Time and units
//! Sizes are bytes, durations are [`Duration`]; both are written with their unit. All ranges are inclusive.
//!
//! # Bounds
//! Every key has a range, so anything sized from a setting is bounded.

use std::time::Duration;

pub use super::value::Kind;
use super::value::{Raw, Value, ValueProblem};

/// Identifies a configuration key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(missing_docs, reason = "each variant is described by its row of the table, `Key::help`")]
pub enum KeyId {
    ClusterId,
    Partitions,
    Replicas,
    WriteQuorum,
    NodeId,
    Core,
    Cpus,
    MemoryMax,
    LogMemory,
    Poll,
    Io,
    DataDir,
    Cache,
    Durability,
    ListenResp,
    ListenNative,
    ListenPeer,
    ListenAdmin,
    ListenUnix,
    ListenAdvertise,
    Requirepass,
    Insecure,
    DebugCommands,
    KeyMax,
    ValueMax,
    ArgumentsMax,
    ClientsMax,
    PipelineMax,
    WaitersMax,
    RequestTimeout,
    OutputMax,
    WindowBytes,
    CopyRate,
    ReadLease,
    Suspicion,
    Repair,
    ReadsAny,
    SinkDatabase,
    SinkKeys,
    SinkTables,
    SinkMode,
    SinkGroup,
    SinkSync,
    SinkInterval,
    PeerId,
    PeerAddress,
    PeerCore,
    PeerResp,
    PeerNative,
    PeerUnix,
}

/// The definition of a configuration key.
#[derive(Debug, PartialEq, Eq)]
pub struct Key {
    /// The key's identifier.
    pub id: KeyId,
    /// Its TOML section; [`PEERS`] is an array of tables.
    pub section: &'static str,
    /// Its name there.
    pub name: &'static str,
    /// Its type and range.
    pub kind: Kind,
    /// Its default.
    pub default: Fallback,
    /// What it does, and why its default and range are what they are.
    pub help: &'static str,
}

/// Section and name of a key.
pub(super) type KeyPath = (&'static str, &'static str);

/// The default of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallback {
    /// This value, written as in the environment.
    Text(&'static str),
    /// Derived from other keys, as the text describes.
    Derived(&'static str),
    /// Unset; the text describes the effect.
    Absent(&'static str),
    /// The key is required; the text says what to set.
    Required(&'static str),
}

impl Key {
    /// Returns the row of `id`.
    #[must_use]
    pub fn of(id: KeyId) -> &'static Self {
        let key = &KEYS[id as usize];
        debug_assert_eq!(key.id, id, "the table is in the order of the ids");
        key
    }

    /// Returns the row of `section.name`, if there is one.
    #[must_use]
    pub fn find(section: &str, name: &str) -> Option<&'static Self> {
        KEYS.iter().find(|key| key.section == section && key.name == name)
    }

    /// Returns section and name, which identify a key whether or not it has a [`KeyId`].
    pub(super) fn path(&self) -> KeyPath {
        (self.section, self.name)
    }

    /// Returns `section.name`, as errors and flags spell it.
    #[must_use]
    pub fn full_name(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }

    /// Returns the environment variable that sets it. The peers have one variable together.
    #[must_use]
    pub fn variable(&self) -> String {
        format!("QUORATE_{}__{}", self.section.to_ascii_uppercase(), self.name.to_ascii_uppercase())
    }

    /// Reads a value that was written for this key.
    ///
    /// # Errors
    /// A [`ValueProblem`] if `raw` is invalid for this key.
    pub fn read(&self, raw: &Raw) -> Result<Value, ValueProblem> {
        Value::read(self.kind, raw)
    }

    /// Returns the default value, if it is a constant.
    #[must_use]
    pub fn default_value(&self) -> Option<Value> {
        match self.default {
            Fallback::Text(text) => {
                Some(self.read(&Raw::Bare(text.to_owned())).expect("a test reads every default of the table"))
            }
            Fallback::Derived(_) | Fallback::Absent(_) | Fallback::Required(_) => None,
        }
    }
}

/// The sections of the file, in the order in which they are printed.
pub const SECTIONS: &[(&str, &str)] = &[
    ("cluster", "cluster-wide settings; the same on every node"),
    ("node", "settings of this node"),
    ("listen", "listen addresses; for resp, native and peer, each CPU also listens on base port + 1 + its index"),
    ("security", "access control"),
    ("tls", "encryption, and authentication of nodes by certificate; SIGHUP reloads the files"),
    ("clients", "defaults for client connections"),
    ("http", "the feed for browsers, once listen.http is set"),
    ("limits", "limits on client requests"),
    ("replication", "replication and failure detection"),
    ("balance", "automatic rebalancing; the core nodes' values apply"),
    ("reads", "read routing; the same on every node"),
    ("eviction", "keys that make room when memory is short; the same on every node"),
    ("sink", "a database that receives the cluster's writes; the same on every node"),
];

/// The array of tables with the other nodes.
pub const PEERS: &str = "peers";

/// The most CPUs of one node: with a base port of its own each node stays 20 ports from the next on its machine.
pub const CPUS_MAX: usize = 16;

/// The recommended gap between the base ports of nodes on one machine. It fits a base port and [`CPUS_MAX`] per-CPU
/// ports.
pub const PORT_DISTANCE: u16 = 20;

/// The most entries under `[[peers]]`. The connections of a node grow with its peers and its CPUs.
pub const PEERS_MAX: usize = 63;

/// The most bytes of a configuration file. A file of all keys and all peers has less than 16 KiB.
pub const FILE_BYTES_MAX: u64 = 1 << 20;

/// The part of a CPU's log memory that the uncommitted entries of one group may take, as a divisor.
pub const LOG_SHARE: u64 = quorate_engine::config::UNCOMMITTED_SHARE as u64;

/// What an entry of the log has around its key and value: its header, padding, and the operands of a command.
pub const ENTRY_OVERHEAD: u64 = quorate_engine::config::ENTRY_OVERHEAD_BYTES as u64;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;

/// A Unix socket's address holds 108 bytes; the longest name in the directory is `/native-15.sock` and a zero byte.
const UNIX_DIR_BYTES_MAX: usize = 92;
const PATH_BYTES_MAX: usize = 4095;
const CORE_DEFAULT: &str = "if no node is marked, the 5, 3 or 1 nodes with the lowest ids";

const fn key(id: KeyId, place: (&'static str, &'static str), kind: Kind, default: Fallback, help: &'static str) -> Key {
    Key { id, section: place.0, name: place.1, kind, default, help }
}

/// Every key, in the order of [`KeyId`].
pub const KEYS: &[Key] = &[
    key(
        KeyId::ClusterId,
        ("cluster", "id"),
        Kind::Name { len_max: 64 },
        Fallback::Text("quorate"),
        "cluster name; nodes with a different name are refused",
    ),
    key(
        KeyId::Partitions,
        ("cluster", "partitions"),
        Kind::Count { min: 1, max: 16_384 },
        Fallback::Text("64"),
        "number of slot ranges, each with its own log; fixed when the cluster is created",
    ),
    key(
        KeyId::Replicas,
        ("cluster", "replicas"),
        Kind::Count { min: 1, max: 7 },
        Fallback::Text("3"),
        "replicas of each group; with a majority write quorum, 3 tolerate one lost node and 5 tolerate two; \
         to change it in a running cluster, use QUORUM CONFIG, which allows up to 15, and leave this key as it is",
    ),
    key(
        KeyId::WriteQuorum,
        ("cluster", "write_quorum"),
        Kind::Count { min: 1, max: 7 },
        Fallback::Derived("a majority of cluster.replicas"),
        "replicas (W) that must hold a write before it is acknowledged; the write survives W - 1 lost nodes; at \
         most cluster.replicas; changed with QUORUM CONFIG, like cluster.replicas",
    ),
    key(
        KeyId::NodeId,
        ("node", "id"),
        Kind::Count { min: 1, max: 65_535 },
        Fallback::Required("set a number that is unique in the cluster, like id = 1 under [node]"),
        "this node's id, unique in the cluster; cluster.join assigns one; without it, peers and cluster.replicas, the node \
         runs alone",
    ),
    key(
        KeyId::Core,
        ("node", "core"),
        Kind::Flag,
        Fallback::Derived(CORE_DEFAULT),
        "whether this is one of the 1, 3 or 5 nodes of the consistent core, which assigns leaders and replicas",
    ),
    key(
        KeyId::Cpus,
        ("node", "cpus"),
        Kind::Cpus { count_max: CPUS_MAX },
        Fallback::Text("1"),
        "number of data threads (unpinned); auto for up to one less than the processors that affinity and cgroup allow; \
         or a list of CPU numbers (one pinned thread each)",
    ),
    key(
        KeyId::MemoryMax,
        ("node", "memory_max"),
        Kind::Size { min: MIB, max: 16 * TIB },
        Fallback::Text("4 GiB"),
        "limit on stored data, including writes in flight; writes beyond it get -OOM, deletes are always allowed; \
         the log and buffers come on top; in a cgroup with a memory limit, the default is lowered to fit",
    ),
    key(
        KeyId::LogMemory,
        ("node", "log_memory"),
        Kind::Size { min: 4 * MIB, max: TIB },
        Fallback::Text("64 MiB"),
        "log memory, allocated at start and divided among the CPUs; a larger log lets a replica lag further before \
         it needs a snapshot",
    ),
    key(
        KeyId::Poll,
        ("node", "poll"),
        Kind::Choice { words: &["spin", "adaptive", "park"], later: &[] },
        Fallback::Text("adaptive"),
        "idle strategy: spin has the lowest latency and uses a whole CPU; adaptive spins, yields, then sleeps; park \
         sleeps at once",
    ),
    key(
        KeyId::Io,
        ("node", "io"),
        Kind::Choice { words: &["auto", "uring", "mio"], later: &[] },
        Fallback::Text("auto"),
        "network transport; auto tries io_uring and falls back to mio, and logs its choice at start",
    ),
    key(
        KeyId::DataDir,
        ("node", "data_dir"),
        Kind::Path { bytes_max: PATH_BYTES_MAX },
        Fallback::Derived("quorate-ID in the working directory, where ID is node.id"),
        "directory for the write-ahead log, the data saved at a clean stop, the core store of a core node, and by default \
         a redb sink",
    ),
    key(
        KeyId::Cache,
        ("node", "cache"),
        Kind::Patterns { len_max: 64 },
        Fallback::Absent("this node is not a cache"),
        "key patterns, such as match:*, that make this a cache node: it holds no replicas and caches matching keys on \
         read, up to node.memory_max; not allowed on core nodes; space-separated in the environment",
    ),
    key(
        KeyId::Durability,
        ("node", "durability"),
        Kind::Choice { words: &["memory", "async", "sync"], later: &[] },
        Fallback::Text("memory"),
        "where a write is when it is acknowledged: in the memory of a quorum; there, and on its disks soon after (async); \
         or on its disks (sync)",
    ),
    key(
        KeyId::ListenResp,
        ("listen", "resp"),
        Kind::Address,
        Fallback::Text("127.0.0.1:7400"),
        "listen address for Redis clients",
    ),
    key(
        KeyId::ListenNative,
        ("listen", "native"),
        Kind::Address,
        Fallback::Text("127.0.0.1:7500"),
        "listen address for native clients",
    ),
    key(
        KeyId::ListenPeer,
        ("listen", "peer"),
        Kind::Address,
        Fallback::Text("127.0.0.1:7600"),
        "listen address for other nodes",
    ),
    key(
        KeyId::ListenAdmin,
        ("listen", "admin"),
        Kind::Address,
        Fallback::Text("127.0.0.1:7700"),
        "listen address for HTTP: the console, /metrics, /healthz, /readyz, /servingz",
    ),
    key(
        KeyId::ListenUnix,
        ("listen", "unix"),
        Kind::Path { bytes_max: UNIX_DIR_BYTES_MAX },
        Fallback::Absent("no Unix sockets"),
        "a directory for the Unix sockets resp.sock, native.sock and peer.sock, and NAME-CPU.sock for each CPU",
    ),
    key(
        KeyId::ListenAdvertise,
        ("listen", "advertise"),
        Kind::Ip,
        Fallback::Absent("the bound address, or for a wildcard that of the interface which leads to the other nodes"),
        "what clients and other nodes are told: a host name for all listeners, or an IP address for those bound to a wildcard \
         such as 0.0.0.0",
    ),
    key(
        KeyId::Requirepass,
        ("security", "requirepass"),
        Kind::Secret { bytes_max: 512 },
        Fallback::Absent("clients connect without a password, from this machine only"),
        "the cluster's password, for clients and nodes; required to listen beyond loopback",
    ),
    key(
        KeyId::Insecure,
        ("security", "insecure"),
        Kind::Flag,
        Fallback::Text("false"),
        "allow listening beyond loopback without a password",
    ),
    key(
        KeyId::DebugCommands,
        ("security", "debug_commands"),
        Kind::Flag,
        Fallback::Text("false"),
        "enable DEBUG commands, which can deliberately corrupt a replica",
    ),
    key(
        KeyId::KeyMax,
        ("limits", "key_max"),
        Kind::Size { min: 16, max: MIB },
        Fallback::Text("64 KiB"),
        "maximum key size",
    ),
    key(
        KeyId::ValueMax,
        ("limits", "value_max"),
        Kind::Size { min: KIB, max: 14 * MIB },
        Fallback::Text("1 MiB"),
        "maximum size of a string or hash field, also after APPEND and SETRANGE; with the largest key it must fit \
         in 1/8 of a CPU's log and in the replication window",
    ),
    key(
        KeyId::ArgumentsMax,
        ("limits", "arguments_max"),
        Kind::Count { min: 16, max: MIB },
        Fallback::Text("1048576"),
        "maximum arguments of one RESP command",
    ),
    key(
        KeyId::ClientsMax,
        ("limits", "clients_max"),
        Kind::Count { min: 1, max: 1_000_000 },
        Fallback::Text("10000"),
        "maximum client connections; further ones get an error and are closed",
    ),
    key(
        KeyId::PipelineMax,
        ("limits", "pipeline_max"),
        Kind::Count { min: 1, max: 65_536 },
        Fallback::Text("16384"),
        "maximum requests in flight per connection; the node stops reading from the connection at this limit, or \
         earlier under heavy load",
    ),
    key(
        KeyId::WaitersMax,
        ("limits", "waiters_max"),
        Kind::Count { min: 64, max: 16_777_216 },
        Fallback::Text("65536"),
        "maximum waiting requests per CPU; further ones get -OVERLOAD",
    ),
    key(
        KeyId::RequestTimeout,
        ("limits", "request_timeout"),
        Kind::Span { min: Duration::from_millis(10), max: Duration::from_secs(600) },
        // A forwarded request gets a second more. Both must end before the 5 s after which redis-py sends it again.
        Fallback::Text("3 s"),
        "how long a request waits for a quorum; a write then gets -UNKNOWN; give clients a timeout that is 2 s longer",
    ),
    key(
        KeyId::OutputMax,
        ("limits", "output_max"),
        Kind::Size { min: 64 * KIB, max: 4 * GIB },
        Fallback::Text("32 MiB"),
        "output buffer limit per client; at the limit a subscriber is disconnected and other clients are paused; a \
         larger single reply is refused",
    ),
    key(
        KeyId::WindowBytes,
        ("replication", "window_bytes"),
        Kind::Size { min: 64 * KIB, max: GIB },
        Fallback::Text("4 MiB"),
        "maximum unacknowledged bytes per peer and group; 3 MiB saturates 25 Gbit/s at a 1 ms round trip",
    ),
    key(
        KeyId::CopyRate,
        ("replication", "copy_rate"),
        Kind::Size { min: 64 * KIB, max: 1024 * GIB },
        Fallback::Text("12 MiB"),
        "bytes per second that each CPU sends to replicas that are catching up; if it is set, a limit on \
         snapshots; otherwise their least rate, and they also take the time that requests leave",
    ),
    key(
        KeyId::ReadLease,
        ("replication", "read_lease"),
        Kind::Span { min: Duration::from_millis(10), max: Duration::from_secs(10) },
        Fallback::Text("100 ms"),
        "how long a leader may serve reads after its quorum last responded; failover waits for it to expire; \
         unless it is set, this is an upper bound, and the lease follows the round trip and the reads; the same on \
         every node",
    ),
    key(
        KeyId::Suspicion,
        ("replication", "suspicion"),
        Kind::Span { min: Duration::from_millis(20), max: Duration::from_secs(60) },
        Fallback::Text("150 ms"),
        "failure detection timeout; nodes send four heartbeats per timeout; unless it is set, two measured round trips \
         are added; the same on every node",
    ),
    key(
        KeyId::Repair,
        ("replication", "repair"),
        Kind::Flag,
        Fallback::Text("true"),
        "whether a corrupt replica is repaired from its leader; if false, this node stops serving the group until \
         it is restarted",
    ),
    key(
        KeyId::ReadsAny,
        ("reads", "any"),
        Kind::Patterns { len_max: 64 },
        Fallback::Absent("the leader answers or confirms reads, unless the connection sent READONLY"),
        "key patterns that every node reads locally without READONLY; writes to them behave as with ACK COHERENT; \
         space-separated in the environment",
    ),
    key(
        KeyId::SinkDatabase,
        ("sink", "database"),
        Kind::Database,
        Fallback::Absent("no database"),
        "a PostgreSQL URL shared by all nodes (rows go to the table quorate.keys), or redb for one file per node, \
         in node.data_dir or at redb:PATH",
    ),
    key(
        KeyId::SinkKeys,
        ("sink", "keys"),
        Kind::Patterns { len_max: 64 },
        Fallback::Absent("all keys"),
        "key patterns to write to the database; space-separated in the environment",
    ),
    key(
        KeyId::SinkTables,
        ("sink", "tables"),
        Kind::Tables { len_max: 64 },
        Fallback::Absent("keys are written only to quorate.keys"),
        "mappings from keys to your own tables: <id> in the pattern fills the primary key column id; hash fields \
         fill the columns of the same name, and a string fills the one other column; a map that ends in owned may \
         overwrite and delete the rows that its table already has; semicolon-separated in the environment",
    ),
    key(
        KeyId::SinkMode,
        ("sink", "mode"),
        Kind::Choice { words: &["behind", "group", "sync"], later: &[] },
        Fallback::Text("behind"),
        "when a write is acknowledged: behind, once a quorum holds it; group, once the database has committed its \
         batch too; sync, once the database has accepted it, and the write is not visible until then",
    ),
    key(
        KeyId::SinkGroup,
        ("sink", "group"),
        Kind::Patterns { len_max: 64 },
        Fallback::Absent("sink.mode applies to all keys"),
        "key patterns that use at least mode group, even if sink.keys omits them",
    ),
    key(
        KeyId::SinkSync,
        ("sink", "sync"),
        Kind::Patterns { len_max: 64 },
        Fallback::Absent("sink.mode applies to all keys"),
        "key patterns that use mode sync, even if sink.keys omits them",
    ),
    key(
        KeyId::SinkInterval,
        ("sink", "interval"),
        Kind::Span { min: Duration::from_millis(1), max: Duration::from_secs(60) },
        Fallback::Text("5 ms"),
        "batching interval; a key that changes several times within it is written once",
    ),
    key(
        KeyId::PeerId,
        (PEERS, "id"),
        Kind::Count { min: 1, max: 65_535 },
        Fallback::Required("set the peer's node id, like id = 2"),
        "the peer's node id",
    ),
    key(
        KeyId::PeerAddress,
        (PEERS, "peer"),
        Kind::Endpoint,
        Fallback::Required("set the peer's address, like peer = \"127.0.0.1:7620\""),
        "address of its peer listener, by IP address or host name",
    ),
    key(
        KeyId::PeerCore,
        (PEERS, "core"),
        Kind::Flag,
        Fallback::Derived(CORE_DEFAULT),
        "whether that node belongs to the consistent core",
    ),
    key(
        KeyId::PeerResp,
        (PEERS, "resp"),
        Kind::Endpoint,
        Fallback::Derived("the same offset from its peer port as on this node"),
        "its RESP address, as reported to clients by CLUSTER SLOTS",
    ),
    key(
        KeyId::PeerNative,
        (PEERS, "native"),
        Kind::Endpoint,
        Fallback::Derived("the same offset from its peer port as on this node"),
        "its native address, as reported to clients",
    ),
    key(
        KeyId::PeerUnix,
        (PEERS, "unix"),
        Kind::Path { bytes_max: UNIX_DIR_BYTES_MAX },
        Fallback::Absent("the peer is reached over TCP"),
        "its Unix socket directory, to reach a peer on this machine without TCP",
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_in_the_order_of_the_ids_and_names_are_unique() {
        for (index, key) in KEYS.iter().enumerate() {
            assert_eq!(key.id as usize, index, "{}", key.full_name());
            assert!(key.section == PEERS || SECTIONS.iter().any(|(section, _)| *section == key.section));
            assert!(!key.help.ends_with('.') && !key.help.is_empty());
            assert_eq!(KEYS.iter().filter(|other| other.full_name() == key.full_name()).count(), 1);
        }
        assert_eq!(KEYS.last().map(|key| key.id), Some(KeyId::PeerUnix));
    }

    #[test]
    fn every_default_is_a_value_of_its_key() {
        for key in KEYS {
            if let Fallback::Text(text) = key.default {
                let read = key.read(&Raw::Bare(text.to_owned()));
                assert!(read.is_ok(), "{}: {read:?}", key.full_name());
            }
        }
    }
}
