//! The registry of configuration keys that have no public [`KeyId`].
//!
//! To add a key, define it with [`named`], list it in [`NAMED`] and read it with `Settings::named`. The file, the
//! environment, `--set` and `quorate config` pick it up through [`all`]. A new section also needs a row in
//! [`SECTIONS`](super::keys::SECTIONS).

use std::time::Duration;

use super::error::Problem;
use super::keys::{Fallback, KEYS, Key, KeyId, Kind, PEERS, SECTIONS};
use super::value::ValueProblem;

pub(super) static NAMED: &[&Key] = &[
    // One line per key.
    &BALANCE_AUTO,
    &BALANCE_CAPACITY,
    &BALANCE_COOL_DOWN,
    &BALANCE_FOLLOW_CLIENTS,
    &BALANCE_LEADERS,
    &BALANCE_SPLIT,
    &CLIENTS_ERROR_CODES,
    &CLIENTS_ID_RETENTION,
    &CLIENTS_ORDERED,
    &CLIENTS_SLOWLOG_AFTER,
    &CLUSTER_JOIN,
    &CLUSTER_SECRET,
    &CLUSTER_SECRET_REQUIRED,
    &EVICTION_KEYS,
    &HTTP_ANONYMOUS,
    &HTTP_ORIGINS,
    &HTTP_READERS_MAX,
    &LIMITS_SCRIPT_TIME,
    &LISTEN_HTTP,
    &LISTEN_STANDALONE,
    &LISTEN_ADVERTISE_RESP,
    &LISTEN_ADVERTISE_NATIVE,
    &LISTEN_ADVERTISE_PEER,
    &LISTEN_ADVERTISE_STANDALONE,
    &LISTEN_SHARED_MEMORY,
    &NODE_RESIDENT_MAX,
    &NODE_SAVE_ON_STOP,
    &NODE_STALL_AFTER,
    &NODE_STOP_GRACE,
    &NODE_ZONE,
    &REPLICATION_LAZY_FOLLOWERS,
    &SINK_EXPIRE_ROWS,
    &SINK_READ_ONLY,
    &SINK_READ_THROUGH,
    &TLS_CERT,
    &TLS_KEY,
    &TLS_CA,
    &TLS_CLIENTS,
    &TLS_PEERS,
];

pub(crate) static BALANCE_AUTO: Key = named(
    ("balance", "auto"),
    Kind::Flag,
    Fallback::Text("true"),
    "whether leaders and replicas move by themselves to even out counts and load",
);

pub(crate) static BALANCE_CAPACITY: Key = named(
    ("balance", "capacity"),
    Kind::Count { min: 1, max: 100 },
    Fallback::Text("90"),
    "busy time of a data thread, in percent, above which its groups move to other nodes",
);

pub(crate) static BALANCE_COOL_DOWN: Key = named(
    ("balance", "cool_down"),
    Kind::Span { min: Duration::from_secs(1), max: Duration::from_secs(86_400) },
    Fallback::Text("60 s"),
    "how long a group that has moved because of load or its clients stays before it may move again",
);

pub(super) static BALANCE_FOLLOW_CLIENTS: Key = named(
    ("balance", "follow_clients"),
    Kind::Flag,
    Fallback::Text("true"),
    "whether a group's leader moves to the member at which nearly all of its requests enter",
);

pub(super) static BALANCE_LEADERS: Key = named(
    ("balance", "leaders"),
    Kind::Patterns { len_max: 64 },
    Fallback::Absent("no preference"),
    "node ids or zones, in order of preference; a group is led by a member that matches the earliest",
);

pub(crate) static BALANCE_SPLIT: Key = named(
    ("balance", "split"),
    Kind::Flag,
    Fallback::Text("false"),
    "whether a group that overloads a thread is split by itself, and merged again later; its change stream then ends",
);

pub(super) static CLIENTS_ERROR_CODES: Key = named(
    ("clients", "error_codes"),
    Kind::Choice { words: &["quorate", "redis"], later: &[] },
    Fallback::Text("quorate"),
    "with redis, a passing refusal begins with a code that Redis cluster clients retry, followed by Quorate's own",
);

pub(super) static CLIENTS_ID_RETENTION: Key = named(
    ("clients", "id_retention"),
    Kind::Span { min: Duration::from_secs(1), max: Duration::from_secs(7 * 86_400) },
    Fallback::Text("600 s"),
    "how long the id and reply of a REQUEST.RUN that this node receives are remembered; they count toward node.memory_max",
);

pub(super) static LIMITS_SCRIPT_TIME: Key = named(
    ("limits", "script_time"),
    Kind::Span { min: Duration::from_millis(1), max: Duration::from_secs(300) },
    Fallback::Text("2 s"),
    "CPU time after which a script is aborted without effect; two thirds of limits.request_timeout apply if that is less",
);

pub(super) static REPLICATION_LAZY_FOLLOWERS: Key = named(
    ("replication", "lazy_followers"),
    Kind::Flag,
    Fallback::Text("true"),
    "whether followers that a commit does not need get their entries in batches, up to 2 ms later; use one value on all nodes",
);

pub(crate) static CLIENTS_ORDERED: Key = named(
    ("clients", "ordered"),
    Kind::Flag,
    Fallback::Text("false"),
    "whether RESP connections start with CLIENT ORDERED ON, which runs pipelined commands one at a time",
);

pub(super) static CLIENTS_SLOWLOG_AFTER: Key = named(
    ("clients", "slowlog_after"),
    Kind::Span { min: Duration::from_micros(1), max: Duration::from_secs(3600) },
    Fallback::Text("10 ms"),
    "requests that take this long, from receipt to reply, are recorded for SLOWLOG GET",
);

pub(super) static CLUSTER_JOIN: Key = named(
    ("cluster", "join"),
    Kind::Patterns { len_max: 16 },
    Fallback::Absent("the node lists its peers, or runs alone"),
    "peer addresses (HOST:PORT) of members through which this node joins; it gets its id and the cluster's settings there; if all \
     nodes of the list have it and no cluster, the first founds one",
);

pub(super) static EVICTION_KEYS: Key = named(
    ("eviction", "keys"),
    Kind::Patterns { len_max: 64 },
    Fallback::Absent("the keys of sink.read_through"),
    "patterns of the keys that may be evicted when memory is short; space-separated in the environment",
);

pub(super) static HTTP_ANONYMOUS: Key = named(
    ("http", "anonymous"),
    Kind::Flag,
    Fallback::Text("false"),
    "whether anyone may read all keys without a login, if the cluster has no password",
);

pub(super) static HTTP_ORIGINS: Key = named(
    ("http", "origins"),
    Kind::Patterns { len_max: 64 },
    Fallback::Absent("no other site"),
    "the sites whose pages may read the feed, such as https://scores.example.com, or * for all",
);

pub(super) static HTTP_READERS_MAX: Key = named(
    ("http", "readers_max"),
    Kind::Count { min: 1, max: 1_000_000 },
    Fallback::Text("10000"),
    "open streams of listen.http; further readers are asked to retry",
);

pub(super) static LISTEN_HTTP: Key = named(
    ("listen", "http"),
    Kind::Address,
    Fallback::Absent("no HTTP listener"),
    "for browsers: serves the change feed as Server-Sent Events at /feed",
);

pub(super) static LISTEN_STANDALONE: Key = named(
    ("listen", "standalone"),
    Kind::Address,
    Fallback::Absent("no standalone listener"),
    "for Redis applications: shows the cluster as one server with 16 databases, and answers as its Sentinel",
);

pub(super) static LISTEN_ADVERTISE_RESP: Key = named(
    ("listen", "advertise_resp"),
    Kind::Endpoint,
    Fallback::Absent("listen.advertise with the port of listen.resp"),
    "where RESP clients reach listen.resp behind NAT; the ports of the CPUs must follow it there too",
);

pub(super) static LISTEN_ADVERTISE_NATIVE: Key = named(
    ("listen", "advertise_native"),
    Kind::Endpoint,
    Fallback::Absent("listen.advertise with the port of listen.native"),
    "the same for listen.native",
);

pub(super) static LISTEN_ADVERTISE_PEER: Key = named(
    ("listen", "advertise_peer"),
    Kind::Endpoint,
    Fallback::Absent("listen.advertise with the port of listen.peer"),
    "the same for listen.peer",
);

pub(super) static LISTEN_ADVERTISE_STANDALONE: Key = named(
    ("listen", "advertise_standalone"),
    Kind::Endpoint,
    Fallback::Absent("listen.advertise with the port of listen.standalone"),
    "where Sentinel clients reach listen.standalone behind NAT",
);

pub(super) static LISTEN_SHARED_MEMORY: Key = named(
    ("listen", "shared_memory"),
    Kind::Flag,
    Fallback::Text("false"),
    "whether native clients and peers on this machine may use shared memory, through native.shm and peer-CPU.shm in listen.unix",
);

pub(super) static CLUSTER_SECRET: Key = named(
    ("cluster", "secret"),
    Kind::Secret { bytes_max: 512 },
    Fallback::Absent("no shared secret"),
    "a shared secret of at least 16 bytes that nodes prove to each other; it authenticates, but does not encrypt",
);

pub(super) static CLUSTER_SECRET_REQUIRED: Key = named(
    ("cluster", "secret_required"),
    Kind::Flag,
    Fallback::Text("true"),
    "whether nodes without cluster.secret are refused; set it to false while adding or changing the secret node by node",
);

pub(super) static NODE_RESIDENT_MAX: Key = named(
    ("node", "resident_max"),
    Kind::Size { min: 1 << 20, max: 1 << 46 },
    Fallback::Absent("the memory limit of the cgroup, if any"),
    "limit on the resident size of the process; from seven eighths of it, writes to this node's groups get -OOM",
);

pub(crate) static NODE_SAVE_ON_STOP: Key = named(
    ("node", "save_on_stop"),
    Kind::Flag,
    Fallback::Text("true"),
    "whether a node in memory mode that stops cleanly writes its data to node.data_dir, and loads it at the next start",
);

pub(super) static NODE_STALL_AFTER: Key = named(
    ("node", "stall_after"),
    Kind::Span { min: Duration::from_micros(1), max: Duration::from_secs(3600) },
    Fallback::Text("20 ms"),
    "a turn of a data thread that takes this long is logged with its job, and recorded for LATENCY LATEST",
);

pub(super) static NODE_STOP_GRACE: Key = named(
    ("node", "stop_grace"),
    Kind::Span { min: Duration::ZERO, max: Duration::from_secs(3600) },
    Fallback::Text("3 s"),
    "how long a stopping node keeps serving its RESP clients while load balancers and cluster clients move to other nodes; unless this is set, a quiet node stops sooner",
);

pub(crate) static NODE_ZONE: Key = named(
    ("node", "zone"),
    Kind::Name { len_max: 64 },
    Fallback::Absent("no zone"),
    "the failure domain of this node, such as a data center; QUORUM.SET with W LOCAL or W EACH needs one on every node",
);

pub(super) static SINK_EXPIRE_ROWS: Key = named(
    ("sink", "expire_rows"),
    Kind::Flag,
    Fallback::Absent("the database keeps its setting, which is true for a new one"),
    "whether an expiry ends the value of a read-through key in quorate.keys, and not only its copy; must be \
     equal on all nodes",
);

pub(super) static SINK_READ_ONLY: Key = named(
    ("sink", "read_only"),
    Kind::Patterns { len_max: 64 },
    Fallback::Absent("all keys can be written"),
    "those patterns of sink.read_through whose rows are only read: DEL drops the copy, and other writes are refused; \
     must be equal on all nodes",
);

pub(super) static SINK_READ_THROUGH: Key = named(
    ("sink", "read_through"),
    Kind::Patterns { len_max: 64 },
    Fallback::Absent("no key is read from the database"),
    "key patterns that are a cache of PostgreSQL: a miss loads the row, and eviction, expiry and FLUSHALL drop only the \
     copy; they are stored even if sink.keys omits them; must be equal on all nodes",
);

const FILE: Kind = Kind::Path { bytes_max: 4096 };
const TLS_MODE: Kind = Kind::Choice { words: &["required", "optional", "off"], later: &[] };

pub(super) static TLS_CERT: Key = named(
    ("tls", "cert"),
    FILE,
    Fallback::Absent("no TLS"),
    "PEM file with this node's certificate and any intermediates; `quorate cert create` makes one",
);

pub(super) static TLS_KEY: Key =
    named(("tls", "key"), FILE, Fallback::Absent("no TLS"), "PEM file with the private key of tls.cert");

pub(super) static TLS_CA: Key = named(
    ("tls", "ca"),
    FILE,
    Fallback::Absent("no TLS"),
    "PEM file with the certificate authorities that sign the certificates of nodes",
);

pub(super) static TLS_CLIENTS: Key = named(
    ("tls", "clients"),
    TLS_MODE,
    Fallback::Text("required"),
    "TLS on the RESP, standalone, native, admin and HTTP ports once tls.cert is set; optional also accepts plaintext on the same ports",
);

pub(super) static TLS_PEERS: Key = named(
    ("tls", "peers"),
    TLS_MODE,
    Fallback::Text("required"),
    "mutual TLS between nodes once tls.cert is set; use optional while turning it on node by node",
);

/// Defines a key that is identified by its name alone. Its `id` is a placeholder and must not leave the crate.
const fn named(place: (&'static str, &'static str), kind: Kind, default: Fallback, help: &'static str) -> Key {
    assert!(!matches!(default, Fallback::Required(_)), "existing configuration files must stay valid");
    Key { id: KeyId::PeerUnix, section: place.0, name: place.1, kind, default, help }
}

/// Iterates over every key, section by section.
pub(crate) fn all() -> impl Iterator<Item = &'static Key> {
    let sections = SECTIONS.iter().map(|(section, _)| *section).chain([PEERS]);
    sections.flat_map(|section| KEYS.iter().chain(NAMED.iter().copied()).filter(move |key| key.section == section))
}

pub(super) fn find(section: &str, name: &str) -> Option<&'static Key> {
    all().find(|key| key.section == section && key.name == name)
}

/// Returns the error for an invalid value of `key`.
pub(super) fn invalid(key: &'static Key, problem: ValueProblem) -> Problem {
    if NAMED.contains(&key) {
        Problem::NamedValue { name: key.full_name(), problem }
    } else {
        Problem::Value { key, problem }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::value::Value;
    use crate::config::{Config, print};

    const NODE: &str = "[cluster]\nreplicas = 1\n[node]\nid = 1\n";

    #[test]
    fn named_keys_are_unique_and_described() {
        for key in NAMED {
            assert_ne!(key.section, PEERS);
            assert_eq!(all().filter(|other| other.full_name() == key.full_name()).count(), 1, "{}", key.name);
            assert!(print::reference().contains(&key.full_name()));
            assert!(print::json_schema()["properties"][key.section]["properties"][key.name].is_object());
        }
    }

    #[test]
    fn a_named_key_is_read_from_every_layer() {
        let ordered = |config: &Config| config.build().unwrap().named(&CLIENTS_ORDERED).cloned();
        assert_eq!(ordered(&Config::from_text("a.toml", NODE)), Some(Value::Flag(false)));
        let mut config = Config::from_text("a.toml", &format!("{NODE}[clients]\nordered = true\n"));
        assert_eq!(ordered(&config), Some(Value::Flag(true)));
        assert!(print::to_toml(&config, print::Origins::Hidden).contains("\nordered = true\n"));
        config.apply_environment(&[("QUORATE_CLIENTS__ORDERED".into(), "false".into())]);
        assert_eq!(ordered(&config), Some(Value::Flag(false)));
        config.set_named(crate::config::Origin::Default, "clients.ordered=true");
        assert_eq!(ordered(&config), Some(Value::Flag(true)));
    }

    /// After 5 s redis-py sends a write again, and a refusal of that attempt would hide the first.
    #[test]
    fn a_forwarded_write_ends_well_before_the_default_timeout_of_redis_py() {
        let settings = Config::from_text("a.toml", NODE).build().unwrap();
        assert!(settings.limits().request_timeout + quorate_engine::router::EXECUTOR_GRACE <= Duration::from_secs(4));
    }

    #[test]
    fn script_times_follow_the_timeouts() {
        for (limits, expected_ms) in [
            ("", [2_000, 20]),
            ("script_time = '150 ms'", [150, 150]),
            ("script_time = '5 s'", [2_000, 200]),
            ("script_time = '5 s'\nrequest_timeout = '6 s'", [4_000, 200]),
        ] {
            let text = format!("{NODE}[replication]\nsuspicion = '1 s'\n[limits]\n{limits}\n");
            let settings = Config::from_text("a.toml", &text).build().unwrap();
            let times = [settings.script_time(), settings.script_trial_time()];
            assert_eq!(times, expected_ms.map(Duration::from_millis), "{limits}");
        }
    }

    #[test]
    fn preferred_leaders_are_nodes_or_zones() {
        use quorate_engine::control::balance::Preference::{Node, Zone};
        let build = |list| Config::from_text("a.toml", &format!("{NODE}[balance]\nleaders = [{list}]")).build();
        let policy = build("'2', 'east', 'zone:1'").unwrap().leader_policy();
        assert_eq!(policy.preferences, [Node(quorate_engine::ids::NodeId(2)), Zone("east".into()), Zone("1".into())]);
        assert!(policy.follow_rate_min.is_some());
        for list in ["'0'", "'65536'", "''", "'zone:'", "'a,b'"] {
            assert!(build(list).unwrap_err().to_string().contains("write a node id or the name of a zone"), "{list}");
        }
    }

    #[test]
    fn errors_name_the_key() {
        let error = |line| Config::from_text("a.toml", &format!("{NODE}[clients]\n{line}")).build().unwrap_err();
        assert!(error("ordered = 3").to_string().starts_with("a.toml:6:11: `clients.ordered` is a number"));
        assert!(error("orderd = true").to_string().ends_with("did you mean `ordered`?"));
    }
}
