//! Every configuration key, section by section.

use std::time::Duration;

use super::{CPUS_MAX, Fallback, Key, Kind, PEERS};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;

/// A Unix socket's address holds 108 bytes; the longest name in the directory is `/native-15.sock` and a zero byte.
const UNIX_DIR_BYTES_MAX: usize = 92;
const PATH_BYTES_MAX: usize = 4095;
const CORE_DEFAULT: &str = "if no node is marked, the 5, 3 or 1 nodes with the lowest ids";

const FILE: Kind = Kind::Path { bytes_max: 4096 };
const TLS_MODE: Kind = Kind::Choice { words: &["required", "optional", "off"], later: &[] };

macro_rules! keys {
    ($(key($id:ident, $place:expr, $kind:expr, $default:expr, $help:expr $(,)?),)*) => {
        /// Identifies a configuration key.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[expect(missing_docs, reason = "each variant is described by its row of the table, `Key::help`")]
        #[non_exhaustive]
        pub enum KeyId {
            $($id,)*
        }

        /// Every key, in the order of the ids.
        pub(crate) static KEYS: &[Key] =
            &[$(Key { id: KeyId::$id, section: $place.0, name: $place.1, kind: $kind, default: $default, help: $help },)*];
    };
}

keys![
    key(
        ClusterId,
        ("cluster", "id"),
        Kind::Name { len_max: 64 },
        Fallback::Text("quorate"),
        "cluster name; nodes with a different name are refused",
    ),
    key(
        Partitions,
        ("cluster", "partitions"),
        Kind::Count { min: 1, max: 16_384 },
        Fallback::Text("64"),
        "number of slot ranges, each with its own log; fixed when the cluster is created",
    ),
    key(
        Replicas,
        ("cluster", "replicas"),
        Kind::Count { min: 1, max: 7 },
        Fallback::Text("3"),
        "replicas of each group; with a majority write quorum, 3 tolerate one lost node and 5 tolerate two; \
         to change it in a running cluster, use QUORUM CONFIG, which allows up to 15, and leave this key as it is",
    ),
    key(
        WriteQuorum,
        ("cluster", "write_quorum"),
        Kind::Count { min: 1, max: 7 },
        Fallback::Derived("a majority of cluster.replicas"),
        "replicas (W) that must hold a write before it is acknowledged; the write survives W - 1 lost nodes; at \
         most cluster.replicas; changed with QUORUM CONFIG, like cluster.replicas",
    ),
    key(
        ClusterJoin,
        ("cluster", "join"),
        Kind::Patterns { len_max: 16 },
        Fallback::Absent("the node lists its peers, or runs alone"),
        "peer addresses (HOST:PORT) of members through which this node joins; it gets its id and the cluster's settings there; if all \
         nodes of the list have it and no cluster, the first founds one",
    ),
    key(
        ClusterSecret,
        ("cluster", "secret"),
        Kind::Secret { bytes_max: 512 },
        Fallback::Absent("no shared secret"),
        "a shared secret of at least 16 bytes that nodes prove to each other; it authenticates, but does not encrypt",
    ),
    key(
        ClusterSecretRequired,
        ("cluster", "secret_required"),
        Kind::Flag,
        Fallback::Text("true"),
        "whether nodes without cluster.secret are refused; set it to false while adding or changing the secret node by node",
    ),
    key(
        NodeId,
        ("node", "id"),
        Kind::Count { min: 1, max: 65_535 },
        Fallback::Required("set a number that is unique in the cluster, like id = 1 under [node]"),
        "this node's id, unique in the cluster; cluster.join assigns one; without it, peers and cluster.replicas, the node \
         runs alone",
    ),
    key(
        Core,
        ("node", "core"),
        Kind::Flag,
        Fallback::Derived(CORE_DEFAULT),
        "whether this is one of the 1, 3 or 5 nodes of the consistent core, which assigns leaders and replicas",
    ),
    key(
        Cpus,
        ("node", "cpus"),
        Kind::Cpus { count_max: CPUS_MAX },
        Fallback::Text("1"),
        "number of data threads (unpinned); auto for up to one less than the processors that affinity and cgroup allow; \
         or a list of CPU numbers (one pinned thread each)",
    ),
    key(
        MemoryMax,
        ("node", "memory_max"),
        Kind::Size { min: MIB, max: 16 * TIB },
        Fallback::Text("4 GiB"),
        "limit on stored data, including writes in flight; writes beyond it get -OOM, deletes are always allowed; \
         the log and buffers come on top; the default is lowered to fit node.resident_max",
    ),
    key(
        LogMemory,
        ("node", "log_memory"),
        Kind::Size { min: 4 * MIB, max: TIB },
        Fallback::Text("64 MiB"),
        "log memory, allocated at start and divided among the CPUs; a larger log lets a replica lag further before \
         it needs a snapshot",
    ),
    key(
        Poll,
        ("node", "poll"),
        Kind::Choice { words: &["spin", "adaptive", "park"], later: &[] },
        Fallback::Text("adaptive"),
        "idle strategy: spin has the lowest latency and uses a whole CPU; adaptive spins, yields, then sleeps; park \
         sleeps at once",
    ),
    key(
        Io,
        ("node", "io"),
        Kind::Choice { words: &["auto", "uring", "mio"], later: &[] },
        Fallback::Text("auto"),
        "network transport; auto tries io_uring and falls back to mio, and logs its choice at start",
    ),
    key(
        DataDir,
        ("node", "data_dir"),
        Kind::Path { bytes_max: PATH_BYTES_MAX },
        Fallback::Derived("quorate-ID in the working directory, where ID is node.id"),
        "directory for the write-ahead log, the data saved at a clean stop, the core store of a core node, and by default \
         a redb sink",
    ),
    key(
        Cache,
        ("node", "cache"),
        Kind::Patterns { len_max: 64 },
        Fallback::Absent("this node is not a cache"),
        "key patterns, such as match:*, that make this a cache node: it holds no replicas and caches matching keys on \
         read, up to node.memory_max; not allowed on core nodes; space-separated in the environment",
    ),
    key(
        Durability,
        ("node", "durability"),
        Kind::Choice { words: &["memory", "async", "sync"], later: &[] },
        Fallback::Text("async"),
        "where a write is when it is acknowledged: in the processes of a quorum (memory); in memory that outlives them, and \
         on their disks soon after (async); or on their disks (sync)",
    ),
    key(
        NodeRingDir,
        ("node", "ring_dir"),
        Kind::Path { bytes_max: PATH_BYTES_MAX },
        Fallback::Derived("/dev/shm"),
        "directory on a tmpfs that outlives the process and its container, for the writes that async mode has not synced yet",
    ),
    key(
        NodeResidentMax,
        ("node", "resident_max"),
        Kind::Size { min: 1 << 20, max: 1 << 46 },
        Fallback::Absent("the memory of the host, or the limit of the cgroup if lower"),
        "limit on the resident size of the process; from seven eighths of it, writes to this node's groups get -OOM",
    ),
    key(
        NodeSaveOnStop,
        ("node", "save_on_stop"),
        Kind::Flag,
        Fallback::Text("true"),
        "whether a node in memory mode that stops cleanly writes its data to node.data_dir, and loads it at the next start",
    ),
    key(
        NodeStallAfter,
        ("node", "stall_after"),
        Kind::Span { min: Duration::from_micros(1), max: Duration::from_secs(3600) },
        Fallback::Text("20 ms"),
        "a turn of a data thread that takes this long is logged with its job, and recorded for LATENCY LATEST",
    ),
    key(
        NodeStopGrace,
        ("node", "stop_grace"),
        Kind::Span { min: Duration::ZERO, max: Duration::from_secs(3600) },
        Fallback::Text("3 s"),
        "how long a stopping node keeps serving its RESP clients while load balancers and cluster clients move to other nodes; unless this is set, a quiet node stops sooner",
    ),
    key(
        NodeZone,
        ("node", "zone"),
        Kind::Name { len_max: 64 },
        Fallback::Absent("no zone"),
        "the failure domain of this node, such as a data center; QUORUM.SET with W LOCAL or W EACH needs one on every node",
    ),
    key(
        ListenResp,
        ("listen", "resp"),
        Kind::Address,
        Fallback::Text("127.0.0.1:7400"),
        "listen address for Redis clients",
    ),
    key(
        ListenNative,
        ("listen", "native"),
        Kind::Address,
        Fallback::Text("127.0.0.1:7500"),
        "listen address for native clients",
    ),
    key(
        ListenPeer,
        ("listen", "peer"),
        Kind::Address,
        Fallback::Text("127.0.0.1:7600"),
        "listen address for other nodes",
    ),
    key(
        ListenAdmin,
        ("listen", "admin"),
        Kind::Address,
        Fallback::Text("127.0.0.1:7700"),
        "listen address for HTTP: the console, /metrics, /healthz, /readyz, /servingz",
    ),
    key(
        ListenUnix,
        ("listen", "unix"),
        Kind::Path { bytes_max: UNIX_DIR_BYTES_MAX },
        Fallback::Absent("no Unix sockets"),
        "a directory for the Unix sockets resp.sock, native.sock and peer.sock, and NAME-CPU.sock for each CPU",
    ),
    key(
        ListenAdvertise,
        ("listen", "advertise"),
        Kind::Ip,
        Fallback::Absent("the bound address, or for a wildcard that of the interface which leads to the other nodes"),
        "what clients and other nodes are told: a host name for all listeners, or an IP address for those bound to a wildcard \
         such as 0.0.0.0",
    ),
    key(
        ListenHttp,
        ("listen", "http"),
        Kind::Address,
        Fallback::Absent("no HTTP listener"),
        "for browsers: serves the change feed as Server-Sent Events at /feed",
    ),
    key(
        ListenStandalone,
        ("listen", "standalone"),
        Kind::Address,
        Fallback::Absent("no standalone listener"),
        "for Redis applications: shows the cluster as one server with 16 databases, and answers as its Sentinel",
    ),
    key(
        ListenAdvertiseResp,
        ("listen", "advertise_resp"),
        Kind::Endpoint,
        Fallback::Absent("listen.advertise with the port of listen.resp"),
        "where RESP clients reach listen.resp behind NAT; the ports of the CPUs must follow it there too",
    ),
    key(
        ListenAdvertiseNative,
        ("listen", "advertise_native"),
        Kind::Endpoint,
        Fallback::Absent("listen.advertise with the port of listen.native"),
        "the same for listen.native",
    ),
    key(
        ListenAdvertisePeer,
        ("listen", "advertise_peer"),
        Kind::Endpoint,
        Fallback::Absent("listen.advertise with the port of listen.peer"),
        "the same for listen.peer",
    ),
    key(
        ListenAdvertiseStandalone,
        ("listen", "advertise_standalone"),
        Kind::Endpoint,
        Fallback::Absent("listen.advertise with the port of listen.standalone"),
        "where Sentinel clients reach listen.standalone behind NAT",
    ),
    key(
        ListenSharedMemory,
        ("listen", "shared_memory"),
        Kind::Flag,
        Fallback::Text("false"),
        "whether native clients and peers on this machine may use shared memory, through native.shm and peer-CPU.shm in listen.unix",
    ),
    key(
        Requirepass,
        ("security", "requirepass"),
        Kind::Secret { bytes_max: 512 },
        Fallback::Absent("clients connect without a password, from this machine only"),
        "the cluster's password, for clients and nodes; required to listen beyond loopback",
    ),
    key(
        Insecure,
        ("security", "insecure"),
        Kind::Flag,
        Fallback::Text("false"),
        "allow listening beyond loopback without a password",
    ),
    key(
        DebugCommands,
        ("security", "debug_commands"),
        Kind::Flag,
        Fallback::Text("false"),
        "enable DEBUG commands, which can deliberately corrupt a replica",
    ),
    key(
        TlsCert,
        ("tls", "cert"),
        FILE,
        Fallback::Absent("no TLS"),
        "PEM file with this node's certificate and any intermediates; `quorate cert create` makes one",
    ),
    key(TlsKey, ("tls", "key"), FILE, Fallback::Absent("no TLS"), "PEM file with the private key of tls.cert",),
    key(
        TlsCa,
        ("tls", "ca"),
        FILE,
        Fallback::Absent("no TLS"),
        "PEM file with the certificate authorities that sign the certificates of nodes",
    ),
    key(
        TlsClients,
        ("tls", "clients"),
        TLS_MODE,
        Fallback::Text("required"),
        "TLS on the RESP, standalone, native, admin and HTTP ports once tls.cert is set; optional also accepts plaintext on the same ports",
    ),
    key(
        TlsPeers,
        ("tls", "peers"),
        TLS_MODE,
        Fallback::Text("required"),
        "mutual TLS between nodes once tls.cert is set; use optional while turning it on node by node",
    ),
    key(
        ClientsErrorCodes,
        ("clients", "error_codes"),
        Kind::Choice { words: &["quorate", "redis"], later: &[] },
        Fallback::Text("quorate"),
        "with redis, a passing refusal begins with a code that Redis cluster clients retry, followed by Quorate's own",
    ),
    key(
        ClientsIdRetention,
        ("clients", "id_retention"),
        Kind::Span { min: Duration::from_secs(1), max: Duration::from_secs(7 * 86_400) },
        Fallback::Text("600 s"),
        "how long the id and reply of a REQUEST.RUN that this node receives are remembered; they count toward node.memory_max",
    ),
    key(
        ClientsOrdered,
        ("clients", "ordered"),
        Kind::Flag,
        Fallback::Text("false"),
        "whether RESP connections start with CLIENT ORDERED ON, which runs pipelined commands one at a time",
    ),
    key(
        ClientsSlowlogAfter,
        ("clients", "slowlog_after"),
        Kind::Span { min: Duration::from_micros(1), max: Duration::from_secs(3600) },
        Fallback::Text("10 ms"),
        "requests that take this long, from receipt to reply, are recorded for SLOWLOG GET",
    ),
    key(
        HttpAnonymous,
        ("http", "anonymous"),
        Kind::Flag,
        Fallback::Text("false"),
        "whether anyone may read all keys without a login, if the cluster has no password",
    ),
    key(
        HttpOrigins,
        ("http", "origins"),
        Kind::Patterns { len_max: 64 },
        Fallback::Absent("no other site"),
        "the sites whose pages may read the feed, such as https://scores.example.com, or * for all",
    ),
    key(
        HttpReadersMax,
        ("http", "readers_max"),
        Kind::Count { min: 1, max: 1_000_000 },
        Fallback::Text("10000"),
        "open streams of listen.http; further readers are asked to retry",
    ),
    key(KeyMax, ("limits", "key_max"), Kind::Size { min: 16, max: MIB }, Fallback::Text("64 KiB"), "maximum key size",),
    key(
        ValueMax,
        ("limits", "value_max"),
        Kind::Size { min: KIB, max: 14 * MIB },
        Fallback::Text("1 MiB"),
        "maximum size of a string or hash field, also after APPEND and SETRANGE; with the largest key it must fit \
         in 1/8 of a CPU's log and in the replication window",
    ),
    key(
        ArgumentsMax,
        ("limits", "arguments_max"),
        Kind::Count { min: 16, max: MIB },
        Fallback::Text("1048576"),
        "maximum arguments of one RESP command",
    ),
    key(
        ClientsMax,
        ("limits", "clients_max"),
        Kind::Count { min: 1, max: 1_000_000 },
        Fallback::Text("10000"),
        "maximum client connections; further ones get an error and are closed",
    ),
    key(
        PipelineMax,
        ("limits", "pipeline_max"),
        Kind::Count { min: 1, max: 65_536 },
        Fallback::Text("16384"),
        "maximum requests in flight per connection; the node stops reading from the connection at this limit, or \
         earlier under heavy load",
    ),
    key(
        WaitersMax,
        ("limits", "waiters_max"),
        Kind::Count { min: 64, max: 16_777_216 },
        Fallback::Text("65536"),
        "maximum waiting requests per CPU; further ones get -OVERLOAD",
    ),
    key(
        RequestTimeout,
        ("limits", "request_timeout"),
        Kind::Span { min: Duration::from_millis(10), max: Duration::from_secs(600) },
        // A forwarded request gets a second more. Both must end before the 5 s after which redis-py sends it again.
        Fallback::Text("3 s"),
        "how long a request waits for a quorum; a write then gets -UNKNOWN; give clients a timeout that is 2 s longer",
    ),
    key(
        OutputMax,
        ("limits", "output_max"),
        Kind::Size { min: 64 * KIB, max: 4 * GIB },
        Fallback::Text("32 MiB"),
        "output buffer limit per client; at the limit a subscriber is disconnected and other clients are paused; a \
         larger single reply is refused",
    ),
    key(
        LimitsScriptTime,
        ("limits", "script_time"),
        Kind::Span { min: Duration::from_millis(1), max: Duration::from_secs(300) },
        Fallback::Text("2 s"),
        "CPU time after which a script is aborted without effect; two thirds of limits.request_timeout apply if that is less",
    ),
    key(
        WindowBytes,
        ("replication", "window_bytes"),
        Kind::Size { min: 64 * KIB, max: GIB },
        Fallback::Text("4 MiB"),
        "maximum unacknowledged bytes per peer and group; 3 MiB saturates 25 Gbit/s at a 1 ms round trip",
    ),
    key(
        CopyRate,
        ("replication", "copy_rate"),
        Kind::Size { min: 64 * KIB, max: 1024 * GIB },
        Fallback::Text("12 MiB"),
        "bytes per second that each CPU sends to replicas that are catching up; if it is set, a limit on \
         snapshots; otherwise their least rate, and they also take the time that requests leave",
    ),
    key(
        ReadLease,
        ("replication", "read_lease"),
        Kind::Span { min: Duration::from_millis(10), max: Duration::from_secs(10) },
        Fallback::Text("100 ms"),
        "how long a leader may serve reads after its quorum last responded; failover waits for it to expire; \
         unless it is set, this is an upper bound, and the lease follows the round trip and the reads; the same on \
         every node",
    ),
    key(
        Suspicion,
        ("replication", "suspicion"),
        Kind::Span { min: Duration::from_millis(20), max: Duration::from_secs(60) },
        Fallback::Text("150 ms"),
        "failure detection timeout; nodes send four heartbeats per timeout; unless it is set, two measured round trips \
         are added; the same on every node",
    ),
    key(
        Repair,
        ("replication", "repair"),
        Kind::Flag,
        Fallback::Text("true"),
        "whether a corrupt replica is repaired from its leader; if false, this node stops serving the group until \
         it is restarted",
    ),
    key(
        ReplicationLazyFollowers,
        ("replication", "lazy_followers"),
        Kind::Flag,
        Fallback::Text("true"),
        "whether followers that a commit does not need get their entries in batches, up to 2 ms later; use one value on all nodes",
    ),
    key(
        BalanceAuto,
        ("balance", "auto"),
        Kind::Flag,
        Fallback::Text("true"),
        "whether leaders and replicas move by themselves to even out counts and load",
    ),
    key(
        BalanceCapacity,
        ("balance", "capacity"),
        Kind::Count { min: 1, max: 100 },
        Fallback::Text("90"),
        "busy time of a data thread, in percent, above which its groups move to other nodes",
    ),
    key(
        BalanceCoolDown,
        ("balance", "cool_down"),
        Kind::Span { min: Duration::from_secs(1), max: Duration::from_secs(86_400) },
        Fallback::Text("60 s"),
        "how long a group that has moved because of load or its clients stays before it may move again",
    ),
    key(
        BalanceFollowClients,
        ("balance", "follow_clients"),
        Kind::Flag,
        Fallback::Text("true"),
        "whether a group's leader moves to the member at which nearly all of its requests enter",
    ),
    key(
        BalanceLeaders,
        ("balance", "leaders"),
        Kind::Patterns { len_max: 64 },
        Fallback::Absent("no preference"),
        "node ids or zones, in order of preference; a group is led by a member that matches the earliest",
    ),
    key(
        BalanceRepairAfter,
        ("balance", "repair_after"),
        Kind::Span { min: Duration::from_secs(1), max: Duration::from_secs(86_400) },
        Fallback::Text("60 s"),
        "how long a node must be down before other nodes replace its replicas",
    ),
    key(
        BalanceSplit,
        ("balance", "split"),
        Kind::Flag,
        Fallback::Text("false"),
        "whether a group that overloads a thread is split by itself, and merged again later; its change stream then ends",
    ),
    key(
        ReadsAny,
        ("reads", "any"),
        Kind::Patterns { len_max: 64 },
        Fallback::Absent("the leader answers or confirms reads, unless the connection sent READONLY"),
        "key patterns that every node reads locally without READONLY; writes to them behave as with ACK COHERENT; \
         space-separated in the environment",
    ),
    key(
        EvictionKeys,
        ("eviction", "keys"),
        Kind::Patterns { len_max: 64 },
        Fallback::Absent("the keys of sink.read_through"),
        "patterns of the keys that may be evicted when memory is short; space-separated in the environment",
    ),
    key(
        SinkDatabase,
        ("sink", "database"),
        Kind::Database,
        Fallback::Absent("no database"),
        "a PostgreSQL URL shared by all nodes (rows go to the table quorate.keys), or redb for one file per node, \
         in node.data_dir or at redb:PATH",
    ),
    key(
        SinkKeys,
        ("sink", "keys"),
        Kind::Patterns { len_max: 64 },
        Fallback::Absent("all keys"),
        "key patterns to write to the database; space-separated in the environment",
    ),
    key(
        SinkTables,
        ("sink", "tables"),
        Kind::Tables { len_max: 64 },
        Fallback::Absent("keys are written only to quorate.keys"),
        "mappings from keys to your own tables: <id> in the pattern fills the primary key column id; hash fields \
         fill the columns of the same name, and a string fills the one other column; a map that ends in owned may \
         overwrite and delete the rows that its table already has; semicolon-separated in the environment",
    ),
    key(
        SinkMode,
        ("sink", "mode"),
        Kind::Choice { words: &["behind", "group", "sync"], later: &[] },
        Fallback::Text("behind"),
        "when a write is acknowledged: behind, once a quorum holds it; group, once the database has committed its \
         batch too; sync, once the database has accepted it, and the write is not visible until then",
    ),
    key(
        SinkGroup,
        ("sink", "group"),
        Kind::Patterns { len_max: 64 },
        Fallback::Absent("sink.mode applies to all keys"),
        "key patterns that use at least mode group, even if sink.keys omits them",
    ),
    key(
        SinkSync,
        ("sink", "sync"),
        Kind::Patterns { len_max: 64 },
        Fallback::Absent("sink.mode applies to all keys"),
        "key patterns that use mode sync, even if sink.keys omits them",
    ),
    key(
        SinkInterval,
        ("sink", "interval"),
        Kind::Span { min: Duration::from_millis(1), max: Duration::from_secs(60) },
        Fallback::Text("5 ms"),
        "batching interval; a key that changes several times within it is written once",
    ),
    key(
        SinkExpireRows,
        ("sink", "expire_rows"),
        Kind::Flag,
        Fallback::Absent("the database keeps its setting, which is true for a new one"),
        "whether an expiry ends the value of a read-through key in quorate.keys, and not only its copy; must be \
         equal on all nodes",
    ),
    key(
        SinkReadOnly,
        ("sink", "read_only"),
        Kind::Patterns { len_max: 64 },
        Fallback::Absent("all keys can be written"),
        "those patterns of sink.read_through whose rows are only read: DEL drops the copy, and other writes are refused; \
         must be equal on all nodes",
    ),
    key(
        SinkReadThrough,
        ("sink", "read_through"),
        Kind::Patterns { len_max: 64 },
        Fallback::Absent("no key is read from the database"),
        "key patterns that are a cache of PostgreSQL: a miss loads the row, and eviction, expiry and FLUSHALL drop only the \
         copy; they are stored even if sink.keys omits them; must be equal on all nodes",
    ),
    key(
        PeerId,
        (PEERS, "id"),
        Kind::Count { min: 1, max: 65_535 },
        Fallback::Required("set the peer's node id, like id = 2"),
        "the peer's node id",
    ),
    key(
        PeerAddress,
        (PEERS, "peer"),
        Kind::Endpoint,
        Fallback::Required("set the peer's address, like peer = \"127.0.0.1:7620\""),
        "address of its peer listener, by IP address or host name",
    ),
    key(
        PeerCore,
        (PEERS, "core"),
        Kind::Flag,
        Fallback::Derived(CORE_DEFAULT),
        "whether that node belongs to the consistent core",
    ),
    key(
        PeerResp,
        (PEERS, "resp"),
        Kind::Endpoint,
        Fallback::Derived("the same offset from its peer port as on this node"),
        "its RESP address, as reported to clients by CLUSTER SLOTS",
    ),
    key(
        PeerNative,
        (PEERS, "native"),
        Kind::Endpoint,
        Fallback::Derived("the same offset from its peer port as on this node"),
        "its native address, as reported to clients",
    ),
    key(
        PeerUnix,
        (PEERS, "unix"),
        Kind::Path { bytes_max: UNIX_DIR_BYTES_MAX },
        Fallback::Absent("the peer is reached over TCP"),
        "its Unix socket directory, to reach a peer on this machine without TCP",
    ),
];
