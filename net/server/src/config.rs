//! Loads and validates a node's configuration.
//!
//! There are four layers, each overriding the previous ones: defaults, the file, the environment
//! (`QUORATE_SECTION__KEY`) and flags. [`Config`] holds the merged values with their origins. [`Config::build`]
//! validates them together and returns the [`Settings`] that the rest of the crate uses.
//!
//! ```text
//! keys (the table) ──▶ default ─┐
//! node.toml ── file ──▶ Raw ────┤ value::read   ┌─▶ Settings (checked) ──▶ the node
//! environment ────────▶ Raw ────┤ ──▶ Config ───┤
//! flags ──────────────▶ Raw ────┘    + origins  └─▶ ConfigErrors (all of them)
//! ```
//!
//! # Invariants
//! - I1. A [`Settings`] exists only if every layer is valid, including values that were overridden.
//! - I2. Loading never panics, whatever the input. Problems are returned as errors.
//!
//! # Bounds
//! The file has at most 1 MiB and 63 peers, and every key has a range.

pub(crate) mod auto_cpus;
#[doc(hidden)]
pub mod cgroup;
mod check;
pub(crate) mod error;
mod eviction;
mod file;
pub(crate) mod http;
pub(crate) mod inherit;
pub(crate) mod keys;
mod nearest;
mod note;
#[cfg(not(quorate_no_postgres))]
mod postgres_url;
#[doc(hidden)]
pub mod print;
pub(crate) mod security;
pub(crate) mod settings;
mod source;
mod standalone;
pub(crate) mod table_map;
pub(crate) mod types;
#[doc(hidden)]
pub mod units;
pub(crate) mod value;
pub(crate) mod wal_memory;

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::sync::Arc;

pub use error::{ConfigError, ConfigErrors, Conflict, Origin, Problem};
pub use keys::{Key, KeyId};
pub use settings::Settings;
// For the command line.
#[doc(hidden)]
pub use {
    http::is_origin,
    keys::{CPUS_MAX, Kind, PORT_DISTANCE},
    nearest::nearest,
    settings::{Note, PeerSettings, SinkSettings},
    types::{CpuPlan, DatabaseAddress, Durability, Endpoint, Io, ListenerName, Poll, Secret, SinkMode},
};

use file::FileLayer;
use keys::{KEYS, PEERS_MAX};
use quorate_engine::flat::FlatMap;
use source::SourceText;
use value::{Raw, Value, cut};

/// A node's merged configuration, before it is validated as a whole.
///
/// ```
/// use quorate_server::config::Config;
///
/// let config = Config::from_text("node.toml", "[cluster]\nreplicas = 1\n[node]\nid = 1\ncpus = 2\n");
/// let settings = config.build().expect("a correct file");
/// assert_eq!(settings.node().cpus.count(), 2);
///
/// let errors = Config::from_text("node.toml", "[node]\nid = 1\nlog_memry = '64 MiB'\n").build().expect_err("a typo");
/// assert!(errors.to_string().starts_with(
///     "node.toml:3:1: unknown key `log_memry` in [node]; did you mean `log_memory`?"
/// ));
/// ```
#[derive(Debug, Default)]
pub struct Config {
    entries: Entries,
    peers: Vec<PeerEntries>,
    errors: Vec<ConfigError>,
    /// Errors of the file that were only counted.
    omitted: usize,
    source: Option<Arc<SourceText>>,
    /// Set once the node has joined a cluster, whose settings are among `entries` then.
    inherited: Option<inherit::SharedSettings>,
    /// The number of threads that `node.cpus = "auto"` stands for, if more than one.
    auto_cpus: Option<u16>,
}

/// The inputs that override the defaults.
#[derive(Debug, Default)]
pub struct Sources<'a> {
    /// The file, if there is one.
    pub file: Option<&'a Path>,
    /// Names and values of the environment, like `std::env::vars_os()`.
    pub environment: Vec<(OsString, OsString)>,
    /// Command-line flags, in order. The last flag for a key wins.
    pub flags: Vec<Flag>,
}

/// One flag of the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flag {
    /// Its name with the dashes, as it is shown in errors.
    pub name: String,
    /// What it sets.
    pub target: FlagTarget,
    /// Its argument.
    pub text: String,
}

/// What a flag sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagTarget {
    /// One key.
    Key(KeyId),
    /// The key that the text names: `SECTION.KEY=VALUE`.
    Named,
    /// One of the peers: `ID@HOST:PORT`. All such flags together replace the peers of the other layers.
    Peer,
}

type Entries = FlatMap<KeyId, Entry>;

/// The value of a key in the highest layer that sets it.
#[derive(Clone, Debug)]
struct Entry {
    /// `None` if the value was invalid, in which case an error has been recorded.
    value: Option<Value>,
    origin: Origin,
}

/// One of `[[peers]]`.
#[derive(Clone, Debug)]
struct PeerEntries {
    entries: Entries,
    origin: Origin,
}

impl Config {
    /// Reads all layers. Errors are reported by [`Config::build`].
    #[must_use]
    pub fn load(sources: &Sources<'_>) -> Self {
        let mut config = match sources.file {
            Some(path) => Self::from_layer(FileLayer::read(path)),
            None => Self::default(),
        };
        config.apply_environment(&sources.environment);
        config.apply_flags(&sources.flags);
        config
    }

    /// Parses the contents of a configuration file. `name` identifies it in errors.
    #[must_use]
    pub fn from_text(name: &str, text: &str) -> Self {
        Self::from_layer(FileLayer::parse(name, text.to_owned()))
    }

    /// Validates the configuration and returns the node's settings.
    ///
    /// # Errors
    /// [`ConfigErrors`] with the invalid values of every layer and all conflicts between values.
    pub fn build(&self) -> Result<Settings, ConfigErrors> {
        self.build_for(auto_cpus::processors)
    }

    fn build_for(&self, processors: impl FnOnce() -> usize) -> Result<Settings, ConfigErrors> {
        let mut errors = self.errors.clone();
        errors.extend(check::check(self));
        if errors.is_empty() {
            assert_eq!(self.omitted, 0, "I1: errors are only counted when others are kept");
            return Ok(Settings::from_checked(self.with_auto_cpus(processors).as_ref().unwrap_or(self)));
        }
        Err(ConfigErrors::new(errors, self.omitted, self.source.clone()))
    }
}

// For the node and the command line.
#[doc(hidden)]
impl Config {
    /// Returns the value of `id` and where it came from. `None` if it was wrong, or has no default and was not given.
    #[must_use]
    pub fn value(&self, id: KeyId) -> Option<(Value, Origin)> {
        lookup(&self.entries, id)
    }

    /// Returns where `id` was set, or [`Origin::Default`].
    #[must_use]
    pub fn origin(&self, id: KeyId) -> Origin {
        self.entries.get(&id).map_or(Origin::Default, |entry| entry.origin.clone())
    }

    /// Makes this the configuration of a single node, if it says nothing of a cluster.
    pub fn default_to_single_node(&mut self) {
        let keys = [KeyId::NodeId, KeyId::Replicas];
        let is_single =
            self.peers.is_empty() && self.errors.is_empty() && keys.iter().all(|key| !self.entries.contains_key(key));
        if is_single && !self.joins() {
            self.entries.extend(keys.map(|key| (key, Entry { value: Some(Value::Count(1)), origin: Origin::Default })));
        }
    }

    /// Makes `limit_bytes` the default of `node.resident_max`, and lowers that of `node.memory_max`, so that the process fits into
    /// both with room for the write-ahead log, buffers and copies. `u64::MAX` stands for no limit.
    pub fn default_to_memory_limit(&mut self, limit_bytes: u64) {
        self.share_memory_limit(limit_bytes, 0);
    }

    /// As [`Config::default_to_memory_limit`], in a program that holds `program_bytes` already.
    ///
    /// The resident limit covers the whole process, as the kernel's does, so it follows the program's use by itself. If the program
    /// leaves too little below it, the node would evict keys and block the writes of its groups from the start. It then gets no
    /// resident limit, and `node.memory_max` fits what is left.
    fn share_memory_limit(&mut self, limit_bytes: u64, program_bytes: u64) {
        const PROCESS_BYTES: u64 = 64 << 20;
        const MIB: u64 = 1 << 20;
        const EMPTY_PROCESS_BYTES: u64 = 32 << 20;
        let Some((Value::Size(log), _)) = self.value(KeyId::LogMemory) else { return };
        let wal = wal_memory::WalMemory::planned(self, auto_cpus::processors).unwrap_or_default();
        // Without a limit, cgroup v1 shows nearly 2^63. Under a very low one, an empty node would be short of memory.
        if limit_bytes < 1 << 46 && limit_bytes / 16 * 13 >= program_bytes + log + wal.ring_bytes + EMPTY_PROCESS_BYTES
        {
            let entry = Entry { value: Some(Value::Size(limit_bytes)), origin: Origin::Default };
            self.entries.entry(KeyId::NodeResidentMax).or_insert(entry);
        }
        let limit_bytes = match self.value(KeyId::NodeResidentMax) {
            Some((Value::Size(resident), _)) => resident.min(limit_bytes),
            _ => limit_bytes.saturating_sub(program_bytes),
        };
        let Some((Value::Size(default), Origin::Default)) = self.value(KeyId::MemoryMax) else { return };
        let kept_messages = log / 4;
        let uncounted = log + kept_messages + wal.total_bytes() + PROCESS_BYTES;
        let fitting = (limit_bytes.saturating_sub(uncounted) / 4 * 3 / MIB).max(16) * MIB;
        if fitting < default {
            let entry = Entry { value: Some(Value::Size(fitting)), origin: Origin::Default };
            self.entries.insert(KeyId::MemoryMax, entry);
        }
    }

    /// Returns `None` if `node.cpus` is invalid.
    fn cpu_plan(&self) -> Option<CpuPlan> {
        match self.value(KeyId::Cpus)? {
            (Value::Cpus(plan), _) => Some(plan),
            _ => Some(CpuPlan::Count(self.auto_cpus.unwrap_or(1))),
        }
    }

    /// Whether the node gets its id and the cluster's settings from a member.
    fn joins(&self) -> bool {
        self.inherited.is_some() || self.entries.contains_key(&KeyId::ClusterJoin)
    }

    fn from_layer(layer: FileLayer) -> Self {
        let FileLayer { entries, peers, errors, omitted, source } = layer;
        Self { entries, peers: peers.unwrap_or_default(), errors, omitted, source, inherited: None, auto_cpus: None }
    }

    fn apply_environment(&mut self, environment: &[(OsString, OsString)]) {
        let mut ours: Vec<_> =
            environment.iter().filter_map(|(name, value)| Some((setting_variable(name)?, value))).collect();
        // The environment has no order; errors should.
        ours.sort();
        for (name, value) in ours {
            let origin = Origin::Environment(name.to_owned());
            let Some(text) = value.to_str() else {
                self.refuse(origin, Problem::NotUnicode);
                continue;
            };
            if name == PEERS_VARIABLE {
                let peers = text.split(',').map(str::trim).filter(|peer| !peer.is_empty());
                self.replace_peers(peers.map(|peer| (origin.clone(), peer)).collect());
                continue;
            }
            let settable = || KEYS.iter().filter(|key| key.section != keys::PEERS);
            match settable().find(|key| key.variable() == name) {
                Some(key) => self.set(key, origin, text),
                None => {
                    let variables: Vec<String> = settable().map(Key::variable).collect();
                    let nearest = nearest(name, variables.iter().map(String::as_str)).map(str::to_owned);
                    self.refuse(origin, Problem::UnknownName { nearest });
                }
            }
        }
    }

    fn apply_flags(&mut self, flags: &[Flag]) {
        let mut peers = Vec::new();
        for flag in flags {
            let origin = Origin::Flag(flag.name.clone());
            match flag.target {
                FlagTarget::Key(id) => self.set(Key::of(id), origin, &flag.text),
                FlagTarget::Peer => peers.push((origin, flag.text.as_str())),
                FlagTarget::Named => self.set_named(origin, &flag.text),
            }
        }
        if !peers.is_empty() {
            self.replace_peers(peers);
        }
    }

    /// Sets `SECTION.KEY=VALUE`.
    fn set_named(&mut self, origin: Origin, assignment: &str) {
        let parts =
            assignment.split_once('=').and_then(|(name, text)| Some((name.trim().split_once('.')?, text.trim())));
        let Some(((section, name), text)) = parts else {
            // What follows the name may be a password.
            let name = assignment.split(['=', ':', ' ']).next().unwrap_or_default();
            return self.refuse(origin, Problem::NotAnAssignment { found: cut(name) });
        };
        match Key::find(section, name).filter(|key| key.section != keys::PEERS) {
            Some(key) => self.set(key, origin, text),
            None => {
                let names: Vec<String> = KEYS.iter().map(Key::full_name).collect();
                let found = format!("{section}.{name}");
                let nearest = nearest(&found, names.iter().map(String::as_str)).map(str::to_owned);
                self.refuse(origin, Problem::UnknownName { nearest });
            }
        }
    }

    fn set(&mut self, key: &'static Key, origin: Origin, text: &str) {
        let read = key.read(&Raw::Bare(text.to_owned()));
        if let Err(problem) = &read {
            self.refuse(origin.clone(), Problem::Value { key, problem: problem.clone() });
        }
        self.entries.insert(key.id, Entry { value: read.ok(), origin });
    }

    fn replace_peers(&mut self, peers: Vec<(Origin, &str)>) {
        self.peers.clear();
        if peers.len() > PEERS_MAX {
            let origin = peers[0].0.clone();
            return self.refuse(origin, Problem::TooManyPeers { count: peers.len() });
        }
        for (origin, text) in peers {
            let Some((id, address)) = text.split_once('@') else {
                self.refuse(origin, Problem::NotAPeer { found: cut(text) });
                continue;
            };
            let mut entries = Entries::new();
            for (id, text) in [(KeyId::PeerId, id), (KeyId::PeerAddress, address)] {
                let key = Key::of(id);
                let read = key.read(&Raw::Bare(text.to_owned())).map_err(|problem| Problem::Value { key, problem });
                if let Err(problem) = &read {
                    self.refuse(origin.clone(), problem.clone());
                }
                entries.insert(key.id, Entry { value: read.ok(), origin: origin.clone() });
            }
            self.peers.push(PeerEntries { entries, origin });
        }
    }

    fn refuse(&mut self, origin: Origin, problem: Problem) {
        self.errors.push(ConfigError { origin, problem });
    }
}

impl PeerEntries {
    fn value(&self, id: KeyId) -> Option<(Value, Origin)> {
        lookup(&self.entries, id)
    }
}

/// Returns the configured value, or else the default.
fn lookup(entries: &Entries, id: KeyId) -> Option<(Value, Origin)> {
    match entries.get(&id) {
        Some(entry) => Some((entry.value.clone()?, entry.origin.clone())),
        None => Some((Key::of(id).default_value()?, Origin::Default)),
    }
}

/// Returns the name of a variable that sets something. Others that start with our prefix belong to tools and tests.
fn setting_variable(name: &OsStr) -> Option<&str> {
    let name = name.to_str()?;
    let rest = name.strip_prefix("QUORATE_")?;
    (rest.contains("__") || name == PEERS_VARIABLE).then_some(name)
}

/// The variable that lists all peers: `2@127.0.0.1:7620,3@127.0.0.1:7640`.
pub const PEERS_VARIABLE: &str = "QUORATE_PEERS";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_a_cgroup_is_the_resident_limit_unless_an_empty_node_nearly_fills_it() {
        let resident_max = |limit_bytes: u64| {
            let mut config = Config::from_text("node.toml", "[cluster]\nreplicas = 1\n[node]\nid = 1\n");
            config.default_to_memory_limit(limit_bytes);
            config.build_for(|| 1).unwrap().resident_bytes_max()
        };
        assert_eq!([128 << 20, 144 << 20, u64::MAX].map(resident_max), [None, Some(144 << 20), None]);
    }

    #[test]
    fn an_embedded_node_has_the_limits_of_a_daemon_unless_its_program_nearly_fills_them() {
        let limits_mib = |lines: &str, program_mib: u64| {
            let peer = "[[peers]]\nid = 2\npeer = '127.0.0.1:7620'\n[[peers]]\nid = 3\npeer = '127.0.0.1:7640'\n";
            let built = Config::from_text("node.toml", &format!("[node]\nid = 1\n{lines}\n{peer}")).build().unwrap();
            let settings = built.with_memory_limit(4 << 30, program_mib << 20).unwrap();
            assert_eq!(settings.peers(), built.peers());
            (settings.resident_bytes_max().map(|bytes| bytes >> 20), settings.node().memory_bytes_max >> 20)
        };
        // The log, its messages, the ring, the batches and the process take 176 MiB.
        assert_eq!(limits_mib("", 0), (Some(4096), (4096 - 176) / 4 * 3));
        assert_eq!(limits_mib("", 2048), limits_mib("", 0));
        assert_eq!(limits_mib("", 3584), (None, (512 - 176) / 4 * 3));
        assert_eq!(limits_mib("resident_max = '1 GiB'", 3584), (Some(1024), (1024 - 176) / 4 * 3));
        assert_eq!(limits_mib("memory_max = '8 GiB'", 0), (Some(4096), 8192));
    }

    #[test]
    fn buffers_shrink_with_the_resident_limit_of_each_cpu() {
        let shrunk = |(limit, cpus): (&str, u16)| {
            let text = format!("[cluster]\nreplicas = 1\n[node]\nid = 1\ncpus = {cpus}\nresident_max = '{limit}'\n");
            let settings = Config::from_text("node.toml", &text).build().unwrap();
            (settings.buffer_divisor(), settings.is_memory_scarce())
        };
        let cases = [("1 MiB", 1), ("256 MiB", 4), ("256 MiB", 1), ("1 GiB", 1), ("2 GiB", 4)];
        assert_eq!(cases.map(shrunk), [(8, true), (8, true), (2, true), (1, true), (1, false)]);
    }
}
