//! Configuration errors.
//!
//! Errors are collected so that one run of `config check` shows them all. Each gives its origin (file position,
//! variable or flag), the value found, what is allowed and, if possible, a suggestion.
//!
//! # Bounds
//! At most [`ERRORS_MAX`] errors are kept, and the rest are counted. Quoted input is truncated and escaped.

use std::fmt;
use std::io;
use std::sync::Arc;

use thiserror::Error;

use super::keys::{CPUS_MAX, FILE_BYTES_MAX, Key, LOG_SHARE, PEERS_MAX, PORT_DISTANCE};
use super::source::{Place, SourceText};
use super::types::ListenerName;
use super::units::format_size;
use super::value::{ValueProblem, did_you_mean};

/// Where a value or an error comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The built-in default.
    Default,
    /// A position in the file.
    File(Place),
    /// The file as a whole.
    WholeFile(Arc<str>),
    /// An environment variable.
    Environment(String),
    /// A flag of the command line, with its dashes.
    Flag(String),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File(place) => write!(f, "{place}"),
            Self::WholeFile(name) => f.write_str(name),
            Self::Environment(variable) => write!(f, "environment {variable}"),
            Self::Flag(flag) => write!(f, "flag {flag}"),
        }
    }
}

/// A configuration problem and its origin.
#[derive(Clone, Debug)]
pub struct ConfigError {
    /// Where it was written.
    pub origin: Origin,
    /// What is wrong.
    pub problem: Problem,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.origin {
            Origin::Default => write!(f, "{}", self.problem),
            Origin::Environment(variable) => write!(f, "{variable}: {}", self.problem),
            Origin::Flag(flag) => write!(f, "{flag}: {}", self.problem),
            Origin::File(_) | Origin::WholeFile(_) => write!(f, "{}: {}", self.origin, self.problem),
        }
    }
}

impl std::error::Error for ConfigError {}

/// A problem in a configuration. Its message is printed after the origin.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum Problem {
    /// The file could not be read.
    #[error("cannot be read: {error}; check the path and its permissions")]
    Unreadable {
        /// The underlying error.
        error: Arc<io::Error>,
    },
    /// The file exceeds the size limit.
    #[error("is larger than {}; check that this is the configuration file", format_size(FILE_BYTES_MAX))]
    TooLong,
    /// The file is not valid UTF-8.
    #[error("contains invalid UTF-8 at this position")]
    NotUtf8,
    /// The file is not TOML.
    #[error("syntax: {message}")]
    Syntax {
        /// The parser's message.
        message: String,
    },
    /// An unknown section, such as `[nodes]`.
    #[error("unknown section [{found}]{}", hint_for_section(.nearest.as_deref()))]
    UnknownSection {
        /// The name, escaped and truncated.
        found: String,
        /// The section that was probably meant.
        nearest: Option<&'static str>,
    },
    /// A key outside any section.
    #[error("`{found}` is outside any section{}", hint_for_outside(*.section))]
    OutsideSection {
        /// The name, escaped and truncated.
        found: String,
        /// The section that has such a key.
        section: Option<&'static str>,
    },
    /// An unknown key.
    #[error("unknown key `{found}` in [{section}]; {hint}")]
    UnknownKey {
        /// The section that contains it.
        section: &'static str,
        /// The name, escaped and truncated.
        found: String,
        /// What was probably meant.
        hint: KeyHint,
    },
    /// An environment variable or `--set` that names no key.
    #[error("is not a known setting{}", did_you_mean(.nearest.as_deref()))]
    UnknownName {
        /// The one that was probably meant.
        nearest: Option<String>,
    },
    /// `node = 1` where `[node]` belongs.
    #[error("`{section}` is {found}; expected {expected}")]
    NotASection {
        /// The section.
        section: &'static str,
        /// What it is instead.
        found: &'static str,
        /// What should be there.
        expected: &'static str,
    },
    /// An invalid value.
    #[error("`{}` {problem}", .key.full_name())]
    Value {
        /// The key.
        key: &'static Key,
        /// Why the value is invalid.
        problem: ValueProblem,
    },
    /// An environment variable is not valid UTF-8.
    #[error("is not UTF-8 text")]
    NotUnicode,
    /// `--set` without an equals sign.
    #[error("is {found:?}; expected SECTION.KEY=VALUE, like node.cpus=2")]
    NotAnAssignment {
        /// The input, truncated.
        found: String,
    },
    /// A peer of the environment or a flag that is not `ID@HOST:PORT`.
    #[error("is {found:?}; expected ID@HOST:PORT, like 2@127.0.0.1:7620")]
    NotAPeer {
        /// The input, truncated.
        found: String,
    },
    /// More peers than a node connects to.
    #[error("{count} peers; allowed is 0 to {PEERS_MAX}")]
    TooManyPeers {
        /// How many.
        count: usize,
    },
    /// A key without a default was not given.
    #[error("`{}` is missing; {what_to_write}", .key.full_name())]
    Missing {
        /// The key.
        key: &'static Key,
        /// What to do.
        what_to_write: &'static str,
    },
    /// Conflicting settings.
    #[error(transparent)]
    Conflict(#[from] Conflict),
}

/// A conflict between settings that are individually valid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Conflict {
    /// The write quorum exceeds the number of replicas.
    #[error(
        "`cluster.write_quorum` is {write_quorum} and `cluster.replicas` is {replicas}; allowed is 1 to {replicas}"
    )]
    QuorumAboveReplicas {
        /// W.
        write_quorum: u64,
        /// N.
        replicas: u64,
    },
    /// There are more replicas than nodes.
    #[error(
        "`cluster.replicas` is {replicas} but only {nodes} {noun} configured; add [[peers]] or set replicas = {nodes}; to add this node to a running cluster, use --join instead",
        nodes = .peers + 1,
        noun = if *.peers == 0 { "node is" } else { "nodes are" }
    )]
    PeersMissing {
        /// N.
        replicas: u64,
        /// How many `[[peers]]` there are.
        peers: u64,
    },
    /// The consistent core does not have 1, 3 or 5 nodes.
    #[error(
        "{count} nodes are marked as the consistent core (node.core, core under [[peers]]); mark the same 1, 3 or 5 \
         nodes in every node's configuration"
    )]
    CoreSize {
        /// How many are marked.
        count: usize,
    },
    /// Table mappings are configured without a PostgreSQL sink.
    #[error("`sink.tables` requires PostgreSQL; set sink.database to a PostgreSQL URL, or remove sink.tables")]
    TablesWithoutServer,
    /// `sink.group` or `sink.sync` is set without a database.
    #[error("`sink.group` and `sink.sync` require a database; set sink.database, or remove them")]
    ModeWithoutDatabase,
    /// A cache node belongs to the consistent core.
    #[error(
        "`node.cache` is not allowed on a core node; set core = false under [node], and core = true for the core \
         nodes under [[peers]]"
    )]
    CacheInCore,
    /// A node that is its own peer.
    #[error("peer {id} has the id of this node; list only the other nodes under [[peers]]")]
    PeerIsSelf {
        /// The id.
        id: u64,
    },
    /// Two peers with one id.
    #[error("peer {id} is already listed at {first}; give every node a unique id")]
    PeerTwice {
        /// The id.
        id: u64,
        /// Where it was first listed.
        first: Origin,
    },
    /// Two peers with one address.
    #[error("peer {id} has the address {address} of peer {other}; give every node a unique address")]
    PeerAddressTwice {
        /// The second peer.
        id: u64,
        /// The first peer.
        other: u64,
        /// The address of both.
        address: String,
    },
    /// A peer on a port of this node.
    #[error(
        "peer {id} is at {address}, but this node's {} listener uses ports {first} to {last}; keep nodes on one \
         machine {PORT_DISTANCE} ports apart",
        .listener.name()
    )]
    PeerOnOwnPort {
        /// The peer.
        id: u64,
        /// Its address.
        address: String,
        /// This node's listener on that port.
        listener: ListenerName,
        /// Its first port.
        first: u16,
        /// Its last port, inclusive.
        last: u16,
    },
    /// A peer's listener port cannot be derived from this node's port offsets.
    #[error(
        "cannot derive the {0} port of peer {id} at {address}: the offset from `listen.peer` to `listen.{0}` gives \
         an invalid port; set its {0} address under [[peers]]",
        .listener.name()
    )]
    PeerListenerUnknown {
        /// The peer.
        id: u64,
        /// The listener.
        listener: ListenerName,
        /// The address of its peer listener.
        address: String,
    },
    /// The port ranges of two listeners overlap.
    #[error(
        "`listen.{}` uses ports {} to {}, which overlap `listen.{}` ports {} to {}; with cpus = {cpus} keep base \
         ports at least {} apart (each CPU also listens on base + 1 + its index)",
        .second.0.name(), .second.1, .second.2, .first.0.name(), .first.1, .first.2, .cpus + 1
    )]
    ListenersOverlap {
        /// The first listener and its inclusive port range.
        first: (ListenerName, u16, u16),
        /// The second listener and its inclusive port range.
        second: (ListenerName, u16, u16),
        /// CPUs of this node.
        cpus: u16,
    },
    /// The per-CPU ports above a base port would exceed 65535.
    #[error(
        "`listen.{}` has port {port}; with cpus = {cpus} allowed is 1 to {} (each CPU also listens on base + 1 + \
         its index)",
        .listener.name(), u16::MAX - .cpus
    )]
    PortTooHigh {
        /// The listener.
        listener: ListenerName,
        /// Its base port.
        port: u16,
        /// CPUs of this node, at most [`CPUS_MAX`].
        cpus: u16,
    },
    /// A listener is exposed to the network without a password.
    #[error(
        "`listen.{}` = {address} can be reached from other machines; set security.requirepass, listen on 127.0.0.1, \
         or pass --insecure if the network is trusted",
        .listener.name()
    )]
    Unprotected {
        /// The listener.
        listener: ListenerName,
        /// Its address.
        address: String,
    },
    /// The admin listener, which has no authentication, is exposed to the network.
    #[error(
        "`listen.admin` = {address} can be reached from other machines and has no authentication; listen on \
         127.0.0.1, or pass --insecure if the network is trusted"
    )]
    AdminUnprotected {
        /// Its address.
        address: String,
    },
    /// The largest allowed entry does not fit in a group's share of the log.
    #[error(
        "an entry with the longest key and value takes {}, but a group may hold {} of uncommitted entries (1/{LOG_SHARE} \
         of a CPU's part of the log, with cpus = {cpus}); raise node.log_memory to {} or lower limits.value_max",
        format_size(*.entry_bytes), format_size(*.share_bytes), format_size(*.log_memory_min)
    )]
    EntryBeyondLog {
        /// The longest key and value with their overhead.
        entry_bytes: u64,
        /// One group's share of the log.
        share_bytes: u64,
        /// CPUs of this node.
        cpus: u16,
        /// The log memory required, in bytes.
        log_memory_min: u64,
    },
    /// There is too little log memory for the number of partitions.
    #[error(
        "{partitions} partitions need more than {} of log memory; raise node.log_memory to {}", format_size(*.log_memory),
        format_size(*.log_memory_min)
    )]
    LogBelowPartitions {
        /// How many there are.
        partitions: u64,
        /// The configured log memory, in bytes.
        log_memory: u64,
        /// The log memory required, in bytes.
        log_memory_min: u64,
    },
    /// The largest allowed entry exceeds another size limit.
    #[error(
        "an entry with the longest key and value takes {}, but {key} is {}; raise it to {} or lower limits.value_max",
        format_size(*.entry_bytes), format_size(*.room_bytes), format_size(*.room_bytes_min)
    )]
    EntryBeyondRoom {
        /// The key that is too small.
        key: &'static str,
        /// The longest key and value with their overhead.
        entry_bytes: u64,
        /// The key's configured value.
        room_bytes: u64,
        /// The value required.
        room_bytes_min: u64,
    },
    /// A key that has no effect without another.
    #[error("`{key}` is set but `{needed}` is not; set both, or neither")]
    #[non_exhaustive]
    Requires {
        /// The key that is set.
        key: String,
        /// The key that is missing.
        needed: String,
    },
    /// A cluster secret that could be guessed.
    #[error("`cluster.secret` is shorter than {bytes_min} bytes; generate one with `openssl rand -hex 32`")]
    #[non_exhaustive]
    ShortSecret {
        /// The least length.
        bytes_min: usize,
    },
    /// A node that joins also says who is in the cluster.
    #[error(
        "`cluster.join` cannot be combined with [[peers]] or `node.core`; remove those, since the node learns the members"
    )]
    JoinWithPeers,
    /// An element of `cluster.join` is no address.
    #[error("`cluster.join` has {found:?}; write the peer address of a member as HOST:PORT, like db1:7600")]
    #[non_exhaustive]
    JoinAddress {
        /// The element.
        found: String,
    },
    /// An element of `balance.leaders` is neither a node id nor a zone.
    #[error("`balance.leaders` has {found:?}; write a node id or the name of a zone, like [\"2\", \"east\"]")]
    #[non_exhaustive]
    LeaderPreference {
        /// The element.
        found: String,
    },
    /// The HTTP listener is exposed to the network without a password.
    #[error(
        "`listen.http` = {address} can be reached from other machines, and anyone could read all keys; set \
         security.requirepass, listen on 127.0.0.1, or pass --insecure if the network is trusted"
    )]
    #[non_exhaustive]
    HttpUnprotected {
        /// Its address.
        address: String,
    },
    /// The standalone listener is exposed to the network without a password.
    #[error(
        "`listen.standalone` = {address} can be reached from other machines; set security.requirepass, listen on \
         127.0.0.1, or pass --insecure if the network is trusted"
    )]
    #[non_exhaustive]
    StandaloneUnprotected {
        /// Its address.
        address: String,
    },
    /// The standalone listener is on a port of another listener.
    #[error(
        "`listen.standalone` has port {port}, which `listen.{listener}` uses (ports {first} to {last}); choose another"
    )]
    #[non_exhaustive]
    StandaloneOverlap {
        /// Its port.
        port: u16,
        /// The name of the other listener.
        listener: &'static str,
        /// The first port of that one.
        first: u16,
        /// Its last port, inclusive.
        last: u16,
    },
    /// An entry of `http.origins` is not an origin.
    #[error(
        "`http.origins` has {found:?}; write the scheme and host as a browser sends them, without a path, a wildcard or \
         the default port, like \"https://example.com\" or \"http://localhost:8000\""
    )]
    #[non_exhaustive]
    HttpOrigin {
        /// The entry, cut to a readable length.
        found: String,
    },
    /// Shared memory has no socket to be set up over, or this is not Linux.
    #[error("`listen.shared_memory` needs Linux and `listen.unix`; set that to a directory for the sockets")]
    SharedMemoryUnavailable,
    /// `sink.read_through` is set without a database that all nodes share.
    #[error(
        "`sink.read_through` requires PostgreSQL, because a redb file lacks the keys that were evicted before its node \
         became a replica; set sink.database to a PostgreSQL URL, or remove sink.read_through"
    )]
    ReadThroughWithoutServer,
    /// `sink.read_only` has a pattern that `sink.read_through` lacks.
    #[error("`sink.read_only` has a pattern that `sink.read_through` lacks; list it in both")]
    ReadOnlyWithoutReadThrough,
}

/// A suggestion for an unknown key.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum KeyHint {
    /// A key of the same section.
    #[error("did you mean `{0}`?")]
    Nearest(&'static str),
    /// The same or nearly the same key of another section.
    #[error("did you mean `{key}` in [{section}]?")]
    Elsewhere {
        /// That section.
        section: &'static str,
        /// That key.
        key: &'static str,
    },
    /// All keys of the section, if none is similar.
    #[error("its keys are {}", .0.join(", "))]
    Listed(Vec<&'static str>),
}

/// The errors of a configuration: those of the file in line order, then the rest.
#[derive(Clone, Debug)]
pub struct ConfigErrors {
    errors: Vec<ConfigError>,
    omitted: usize,
    source: Option<Arc<SourceText>>,
}

impl ConfigErrors {
    /// Sorts and bounds `errors`, which must not be empty. `more` errors were counted and not kept.
    pub(super) fn new(mut errors: Vec<ConfigError>, more: usize, source: Option<Arc<SourceText>>) -> Self {
        assert!(!errors.is_empty(), "a configuration without errors is not refused");
        errors.sort_by_key(|error| match &error.origin {
            Origin::WholeFile(_) => (0, 0, 0),
            Origin::File(place) => (1, place.line, place.column),
            Origin::Environment(_) => (2, 0, 0),
            Origin::Flag(_) => (3, 0, 0),
            Origin::Default => (4, 0, 0),
        });
        let omitted = more + errors.len().saturating_sub(ERRORS_MAX);
        errors.truncate(ERRORS_MAX);
        Self { errors, omitted, source }
    }

    /// Returns the errors; at least one.
    #[must_use]
    pub fn errors(&self) -> &[ConfigError] {
        &self.errors
    }

    /// Returns how many errors there are, those left out included.
    #[must_use]
    pub fn count(&self) -> usize {
        self.errors.len() + self.omitted
    }

    /// Whether all errors come from command-line flags, which makes this a usage error.
    #[must_use]
    pub fn is_usage(&self) -> bool {
        self.errors.iter().all(|error| matches!(error.origin, Origin::Flag(_)))
    }

    /// Returns the line an error is about with a mark below it, if it is in the file and holds no password.
    #[must_use]
    pub fn excerpt(&self, error: &ConfigError) -> Option<String> {
        match (&error.origin, &self.source) {
            (Origin::File(place), Some(source)) => source.excerpt(place),
            _ => None,
        }
    }
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, error) in self.errors.iter().enumerate() {
            write!(f, "{}{error}", if index == 0 { "" } else { "\n" })?;
        }
        if self.omitted > 0 {
            write!(f, "\nand {} more", self.omitted)?;
        }
        Ok(())
    }
}

impl std::error::Error for ConfigErrors {}

/// Maximum number of errors reported: about one screenful.
pub(crate) const ERRORS_MAX: usize = 50;

const _: () = assert!(CPUS_MAX < PORT_DISTANCE as usize, "a node and its CPUs' listeners fit between two base ports");

fn hint_for_section(nearest: Option<&str>) -> String {
    match nearest {
        Some(section) => format!("; did you mean [{section}]?"),
        None => format!("; sections are {} and [[peers]]", section_names()),
    }
}

fn hint_for_outside(section: Option<&str>) -> String {
    match section {
        Some(section) => format!("; move it under [{section}]"),
        None => format!("; sections are {} and [[peers]]", section_names()),
    }
}

fn section_names() -> String {
    let names: Vec<String> = super::keys::SECTIONS.iter().map(|(section, _)| format!("[{section}]")).collect();
    names.join(", ")
}
