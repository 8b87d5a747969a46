//! The table of configuration keys, with the name, type, default, range and help text of each.
//!
//! To add a key, give it a row in [`KEYS`] and read it with `Settings::value`. The file, the environment, `--set`, spelling
//! suggestions and `quorate config` all use that table. A new section also needs a row in [`SECTIONS`].
//!
//! # Time and units
//! Sizes are bytes, durations are [`Duration`](std::time::Duration); both are written with their unit. All ranges are inclusive.
//!
//! # Bounds
//! Every key has a range, so anything sized from a setting is bounded.

mod table;

pub(crate) use table::KEYS;
pub use table::KeyId;

pub use super::value::Kind;
use super::value::{Raw, Value, ValueProblem};

/// The definition of a configuration key.
#[derive(Debug, PartialEq, Eq)]
pub struct Key {
    /// The key's identifier.
    pub id: KeyId,
    /// Its TOML section; `peers` is an array of tables.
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
        &KEYS[id as usize]
    }

    /// Returns the row of `section.name`, if there is one.
    #[must_use]
    pub fn find(section: &str, name: &str) -> Option<&'static Self> {
        KEYS.iter().find(|key| key.section == section && key.name == name)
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
    /// If `raw` is invalid for this key.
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
pub(crate) const SECTIONS: &[(&str, &str)] = &[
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
pub(crate) const PEERS: &str = "peers";

/// The most CPUs of one node: with a base port of its own each node stays 20 ports from the next on its machine.
pub const CPUS_MAX: usize = 16;

/// The recommended gap between the base ports of nodes on one machine. It fits a base port and [`CPUS_MAX`] per-CPU
/// ports.
pub const PORT_DISTANCE: u16 = 20;

/// The most entries under `[[peers]]`. The connections of a node grow with its peers and its CPUs.
pub(crate) const PEERS_MAX: usize = 63;

/// The most bytes of a configuration file. A file of all keys and all peers has less than 16 KiB.
pub(crate) const FILE_BYTES_MAX: u64 = 1 << 20;

/// The part of a CPU's log memory that the uncommitted entries of one group may take, as a divisor.
pub(crate) const LOG_SHARE: u64 = quorate_engine::config::UNCOMMITTED_SHARE as u64;

/// What an entry of the log has around its key and value: its header, padding, and the operands of a command.
pub(crate) const ENTRY_OVERHEAD: u64 = quorate_engine::config::ENTRY_OVERHEAD_BYTES as u64;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::config::{Config, print};

    const NODE: &str = "[cluster]\nreplicas = 1\n[node]\nid = 1\n";

    #[test]
    fn keys_are_unique_described_and_in_the_order_of_their_sections() {
        assert!(
            KEYS.is_sorted_by_key(|key| SECTIONS
                .iter()
                .position(|(name, _)| *name == key.section)
                .unwrap_or(usize::MAX))
        );
        let (reference, schema) = (print::reference(), print::json_schema());
        for key in KEYS {
            assert_eq!(Key::find(key.section, key.name), Some(key));
            assert!(!key.help.ends_with('.') && !key.help.is_empty());
            if key.section != PEERS {
                assert!(reference.contains(&key.full_name()));
                assert!(schema["properties"][key.section]["properties"][key.name].is_object());
            }
        }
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

    #[test]
    fn a_key_is_read_from_every_layer() {
        let ordered = |config: &Config| config.build().unwrap().value(KeyId::ClientsOrdered).cloned();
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
