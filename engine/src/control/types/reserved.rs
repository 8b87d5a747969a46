//! The core's reserved keys: the only file that names them.
//!
//! Most operations travel and are logged as a write to a reserved key, and an event about placement as the event of such a write.
//! That is their stored format. [`Change::decode`] tells what a logged operation means, and [`Request::decode`] does so for the
//! leader, before it proposes one.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::command::Command;
use super::directory::Location;
use super::journal::Event;
use super::keyspace::{Keyspace, Page, Stored, is_own};
use super::operation::{Decision, Operation};
use super::order::{self, Notice, Order, OrderError};
use super::passwords;
use super::record::Planned;
use super::resumption::Resumption;
use super::roster::ListenerAddresses;
use super::voters::{NextVoters, VoterChange};
use crate::base::feature::FeatureVersion;
use crate::base::ids::NodeId;
use crate::control::legacy::Rules;
use crate::quorum::QuorumConfig;

const RESUME_KEY: &str = "quorate:resume";
const RESTORE_KEY: &str = "quorate:restore";
const LOCATION_KEY: &str = "quorate:location";
const JOIN_KEY: &str = "quorate:join";
/// Shows the voters, once they have changed.
pub const VOTERS_KEY: &str = "quorate:voters";
const PASSWORD_KEY: &str = "quorate:password";
const ORDER_KEY: &str = "quorate:partition:order";
const QUORUM_KEY: &str = "quorate:quorum";
/// Holds the requested version in decimal. `quorate:upgrade:NODE` holds a confirmation, `VERSION STORE`.
const TARGET_KEY: &str = "quorate:upgrade";
/// Writing it is the finalization.
const VERSION_KEY: &str = "quorate:feature-version";
/// This key exists if the cluster was founded with a sink, at feature version 7 or later.
pub const SINK_ORIGIN_KEY: &str = "quorate:sink:origin";
const USER_PREFIX: &str = "quorate:user:";
const ZONE_PREFIX: &str = "quorate:zone:";
const DECLARATION_PREFIX: &str = "quorate:machines:";
const ACTIVATION_PREFIX: &str = "quorate:machine:";
const PAGE_PREFIX: &str = "quorate:keys-after:";
const EVENT_PREFIX: &str = "quorate:partition:event ";

/// A page of a backup ends with the key that takes it over this size.
const BACKUP_PAGE_BYTES: usize = 16 << 10;

/// What a logged operation does to the state. A variant with a [`Write`] also stores its key, unless it is refused.
#[derive(Debug)]
pub(in crate::control) enum Change<'a> {
    Resume(Resumption),
    /// `None` if the page cannot be decoded.
    RestoreKeys(Option<BackupPage>),
    Locate(Location),
    AssignId {
        token: u64,
    },
    SetVoters {
        key: &'a str,
        next: NextVoters,
    },
    SetPassword {
        key: &'a str,
        change: passwords::Change,
    },
    AcceptLoss(&'a [Planned]),
    /// `None` if the version cannot be decoded.
    Finalize(Option<FeatureVersion>, Write<'a>),
    Place(Result<Order, OrderError>),
    /// The value is a list of rules to apply.
    SetUser(Write<'a>),
    Activate {
        name: &'a str,
        version: ActiveVersion,
        write: Write<'a>,
    },
    Configure(QuorumConfig, Write<'a>),
    SetKey(Write<'a>),
    DeleteKey {
        key: &'a str,
        expected: Option<u64>,
    },
    Report(&'a [Event]),
    Announce(ListenerAddresses),
    Drain {
        node: NodeId,
        is_wanted: bool,
    },
    Remove(NodeId),
    ReplaceStore {
        node: NodeId,
        store: u64,
    },
}

/// A write to a key of the core.
#[derive(Clone, Copy, Debug)]
pub(in crate::control) struct Write<'a> {
    pub(in crate::control) key: &'a str,
    pub(in crate::control) value: &'a [u8],
    /// The version that the key must have, if any.
    pub(in crate::control) expected: Option<u64>,
}

/// A write that the leader treats specially before it is logged. `None` stands for a value that cannot be decoded.
#[derive(Debug)]
pub(in crate::control) enum Request {
    ChangeVoters(Option<VoterChange>),
    Locate(Option<Location>),
    RestoreKeys,
    Place(Result<Order, OrderError>),
    Configure,
    Other,
}

/// Some core keys of the backup from which a cluster is created.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::control) struct BackupPage {
    pub(in crate::control) keys: Vec<(String, Vec<u8>)>,
    pub(in crate::control) is_last: bool,
}

/// The first and last version of each state machine of a node.
pub(in crate::control) type Declaration = BTreeMap<String, (u32, u32)>;

/// The version of a machine that was activated last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ActiveVersion {
    /// The version.
    pub version: u32,
    /// Whether it takes no more calls, and nodes no longer need it.
    pub is_retired: bool,
}

impl<'a> Change<'a> {
    /// Returns what the operation with this number means. A write that is not what its key stands for is a plain write.
    pub(in crate::control) fn decode(decision: &'a Decision, number: u64, rules: Rules) -> Self {
        match *decision {
            Decision::Set { ref key, ref value, version } => {
                let write = Write { key, value, expected: version };
                Self::reserved(write, number, rules).unwrap_or(Self::SetKey(write))
            }
            Decision::Delete { ref key, version } => Self::DeleteKey { key, expected: version },
            Decision::AcceptLoss(ref losses) => Self::AcceptLoss(losses),
            Decision::Report(ref events) => Self::Report(events),
            Decision::Announce(listeners) => Self::Announce(listeners),
            Decision::Drain { node, is_wanted } => Self::Drain { node, is_wanted },
            Decision::Remove { node } => Self::Remove(node),
            Decision::ReplaceStore { node, store } => Self::ReplaceStore { node, store },
        }
    }

    /// Whether it may assign replicas, or change the nodes that can hold them.
    pub(in crate::control) fn affects_placement(&self) -> bool {
        match self {
            Self::Resume(_)
            | Self::RestoreKeys(_)
            | Self::SetVoters { .. }
            | Self::AcceptLoss(_)
            | Self::Place(_)
            | Self::Configure(..)
            | Self::Drain { .. }
            | Self::Remove(_) => true,
            Self::Locate(_)
            | Self::AssignId { .. }
            | Self::SetPassword { .. }
            | Self::Finalize(..)
            | Self::SetUser(_)
            | Self::Activate { .. }
            | Self::SetKey(_)
            | Self::DeleteKey { .. }
            | Self::Report(_)
            | Self::Announce(_)
            | Self::ReplaceStore { .. } => false,
        }
    }

    fn reserved(write: Write<'a>, number: u64, rules: Rules) -> Option<Self> {
        let Write { key, value, expected } = write;
        Some(match key {
            RESUME_KEY if number == 0 => Self::Resume(from_json(value)?),
            RESTORE_KEY if rules.restores_keys() => Self::RestoreKeys(postcard::from_bytes(value).ok()),
            LOCATION_KEY if rules.has_directory() => Self::Locate(postcard::from_bytes(value).ok()?),
            JOIN_KEY if rules.has_directory() => Self::AssignId { token: u64::from_le_bytes(*value.first_chunk()?) },
            VOTERS_KEY if rules.has_directory() => Self::SetVoters { key, next: postcard::from_bytes(value).ok()? },
            PASSWORD_KEY if rules.version >= FeatureVersion::V7 => Self::SetPassword { key, change: from_json(value)? },
            VERSION_KEY => Self::Finalize(parse_version(value), write),
            ORDER_KEY if rules.has_orders() => Self::Place(from_json(value).ok_or(OrderError::Malformed)),
            QUORUM_KEY if rules.has_settings() && expected.is_none() => {
                Self::Configure(QuorumConfig::decode(value)?, write)
            }
            _ if user_of(key).is_some() && rules.has_settings() => Self::SetUser(write),
            _ => Self::Activate { name: key.strip_prefix(ACTIVATION_PREFIX)?, version: from_json(value)?, write },
        })
    }
}

impl Request {
    pub(in crate::control) fn decode(key: &str, value: &[u8]) -> Self {
        match key {
            VOTERS_KEY => Self::ChangeVoters(postcard::from_bytes(value).ok()),
            LOCATION_KEY => Self::Locate(postcard::from_bytes(value).ok()),
            RESTORE_KEY => Self::RestoreKeys,
            ORDER_KEY => Self::Place(from_json(value).ok_or(OrderError::Malformed)),
            QUORUM_KEY => Self::Configure,
            _ => Self::Other,
        }
    }
}

/// Whether the meaning of a write to `key` depends on the feature version.
pub(in crate::control) fn needs_version(key: &str) -> bool {
    [RESTORE_KEY, LOCATION_KEY, JOIN_KEY, VOTERS_KEY, PASSWORD_KEY, ORDER_KEY, QUORUM_KEY].contains(&key)
        || [USER_PREFIX, ACTIVATION_PREFIX].iter().any(|prefix| key.starts_with(prefix))
}

// ---- operations ----

impl Operation {
    /// Returns the operation that changes N, R and W.
    #[must_use]
    pub fn configure_quorums(config: QuorumConfig) -> Self {
        set(QUORUM_KEY, <[u8; 4]>::from(config))
    }

    /// Returns the operation that records the zone of a node, or that it has none.
    #[must_use]
    pub fn register_zone(node: NodeId, zone: Option<&str>) -> Self {
        let key = format!("{ZONE_PREFIX}{node}");
        match zone {
            Some(zone) => set(key, zone),
            None => Self::Delete { key, version: None },
        }
    }

    /// Returns the operation that assigns a node id, as the version of the outcome. A retry with the same token gets the same id.
    #[must_use]
    pub fn request_id(token: u64) -> Self {
        set(JOIN_KEY, token.to_le_bytes())
    }

    pub(in crate::control) fn request_version(version: FeatureVersion) -> Self {
        set(TARGET_KEY, version.to_string())
    }

    pub(in crate::control) fn finalize(version: FeatureVersion) -> Self {
        set(VERSION_KEY, version.to_string())
    }

    pub(in crate::control) fn declare_machines(node: NodeId, machines: &Declaration) -> Self {
        set(format!("{DECLARATION_PREFIX}{node}"), to_json(machines))
    }

    /// `expected` is the version that the machine's key must have, if any.
    pub(in crate::control) fn activate_machine(name: &str, version: ActiveVersion, expected: Option<u64>) -> Self {
        Self::Set { key: format!("{ACTIVATION_PREFIX}{name}"), value: to_json(&version), version: expected }
    }
}

impl Order {
    /// Returns the operation that submits it.
    #[must_use]
    pub fn operation(&self) -> Operation {
        set(ORDER_KEY, to_json(self))
    }

    /// Returns the decision by which the core's leader proposes it.
    pub(in crate::control) fn decision(&self) -> Decision {
        Decision::Set { key: ORDER_KEY.to_owned(), value: to_json(self), version: None }
    }
}

impl Location {
    /// Returns the operation by which a node announces it.
    #[must_use]
    pub fn operation(&self) -> Operation {
        set(LOCATION_KEY, to_postcard(self))
    }
}

impl passwords::Change {
    /// Returns the operation that makes it.
    #[must_use]
    pub fn operation(&self) -> Operation {
        set(PASSWORD_KEY, to_json(self))
    }
}

impl VoterChange {
    /// Returns the operation that requests it.
    #[must_use]
    pub fn operation(&self) -> Operation {
        set(VOTERS_KEY, to_postcard(self))
    }
}

impl NextVoters {
    /// Returns the decision that the core's leader proposes.
    #[must_use]
    pub fn decision(&self) -> Decision {
        Decision::Set { key: VOTERS_KEY.to_owned(), value: to_postcard(self), version: None }
    }
}

impl Resumption {
    /// Returns the command that decides it.
    pub(crate) fn command(self) -> Command {
        let decision = Decision::Set { key: RESUME_KEY.to_owned(), value: to_json(&self), version: None };
        Command::Operate { caller: self.replica, number: 0, decision }
    }
}

/// Returns the operations by which a founder gives the keys of its backup to the core, at least one.
#[must_use]
pub fn restore_operations(mut keys: &[(String, Vec<u8>)]) -> Vec<Operation> {
    let mut operations = Vec::new();
    while operations.is_empty() || !keys.is_empty() {
        let mut bytes = 0;
        let last = keys.iter().position(|(key, value)| {
            bytes += key.len() + value.len();
            bytes > BACKUP_PAGE_BYTES
        });
        let (page, rest) = keys.split_at(last.map_or(keys.len(), |last| last + 1));
        operations.push(set(RESTORE_KEY, to_postcard(&BackupPage { keys: page.to_vec(), is_last: rest.is_empty() })));
        keys = rest;
    }
    operations
}

pub(super) fn user_key(name: &str) -> String {
    format!("{USER_PREFIX}{name}")
}

/// Returns the user whose rules a key of the core holds.
#[must_use]
pub fn user_of(key: &str) -> Option<&str> {
    key.strip_prefix(USER_PREFIX)
}

// ---- reads that are computed ----

/// A query to the leader of the core. The reply is JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Query {
    /// The [`Progress`](crate::control::balance::Progress).
    Plan,
    /// A [`CpuReport`](crate::control::balance::CpuReport) for each CPU.
    Load,
}

impl Query {
    const fn key(self) -> &'static str {
        match self {
            Self::Plan => "quorate:partition:plan",
            Self::Load => "quorate:partition:load",
        }
    }

    /// Returns the query that a read of `key` is, if any.
    pub(in crate::control) fn of(key: &str) -> Option<Self> {
        [Self::Plan, Self::Load].into_iter().find(|query| query.key() == key)
    }

    /// Returns the operation that runs this query. The returned value has version 0.
    #[must_use]
    pub fn operation(self) -> Operation {
        Operation::Get { key: self.key().to_owned() }
    }
}

impl Page {
    /// Whether a read of `key` returns a page.
    #[must_use]
    pub fn is_key(key: &str) -> bool {
        key.starts_with(PAGE_PREFIX)
    }

    /// Returns the operation that reads the page behind a key, as JSON. The value that comes back has the version 0.
    #[must_use]
    pub fn operation(after: &str) -> Operation {
        Operation::Get { key: format!("{PAGE_PREFIX}{after}") }
    }
}

// ---- stored keys ----

impl Keyspace {
    /// Answers a read of [`Page::operation`].
    pub(in crate::control) fn answer(&self, key: &str) -> Option<Vec<u8>> {
        Some(to_json(&self.page(key.strip_prefix(PAGE_PREFIX)?, |key| !is_own(key) || user_of(key).is_some())))
    }

    /// Returns the users by name, each with its rules in normal form.
    pub fn users(&self) -> impl Iterator<Item = (&str, &Stored)> {
        self.with_prefix(USER_PREFIX)
    }

    pub(in crate::control) fn zone_of(&self, node: NodeId) -> Option<String> {
        self.get(&format!("{ZONE_PREFIX}{node}")).map(|stored| String::from_utf8_lossy(&stored.value).into_owned())
    }

    pub(in crate::control) fn declaration_of(&self, node: NodeId) -> Option<Declaration> {
        from_json(&self.get(&format!("{DECLARATION_PREFIX}{node}"))?.value)
    }

    pub(in crate::control) fn active_machines(&self) -> impl Iterator<Item = (String, ActiveVersion)> {
        self.with_prefix(ACTIVATION_PREFIX)
            .filter_map(|(name, stored)| Some((name.to_owned(), from_json(&stored.value)?)))
    }

    /// Deletes the zone and the declaration of a node.
    pub(in crate::control) fn forget(&mut self, node: NodeId) {
        for prefix in [ZONE_PREFIX, DECLARATION_PREFIX] {
            self.delete(&format!("{prefix}{node}"), None).expect("no version is expected");
        }
    }

    pub(in crate::control) fn requested_version(&self) -> Option<FeatureVersion> {
        parse_version(&self.get(TARGET_KEY)?.value)
    }

    /// Returns the operation by which a voter confirms that its store is marked for `target`, unless it has done so.
    pub(in crate::control) fn missing_confirmation(
        &self,
        node: NodeId,
        target: FeatureVersion,
        store: u64,
    ) -> Option<Operation> {
        let (key, value) = (format!("{TARGET_KEY}:{node}"), format!("{target} {store}"));
        self.get(&key).is_none_or(|stored| stored.value != value.as_bytes()).then(|| set(key, value))
    }

    /// Stores the version as a finalization does, and returns the event for that.
    pub(in crate::control) fn record_version(&mut self, version: FeatureVersion) -> Option<Event> {
        let version = self.set(VERSION_KEY, version.to_string().as_bytes(), None).ok()?;
        Some(Event::Stored { key: VERSION_KEY.to_owned(), version })
    }
}

// ---- events ----

impl Notice {
    fn of(event: &Event) -> Option<Self> {
        let Event::Stored { key, .. } = event else { return None };
        serde_json::from_str(key.strip_prefix(EVENT_PREFIX)?).ok()
    }

    pub(in crate::control) fn event(&self) -> Event {
        let json = serde_json::to_string(self).expect("plain data");
        Event::Stored { key: format!("{EVENT_PREFIX}{json}"), version: 0 }
    }
}

impl order::Decision {
    /// Returns the decision that an event records, if it does.
    #[must_use]
    pub fn of(event: &Event) -> Option<Self> {
        if let Notice::Rebalance(decision) = Notice::of(event)? { Some(decision) } else { None }
    }
}

/// Returns the fields of an event about placement as users see them; `None` for any other event.
#[must_use]
pub fn describe(event: &Event) -> Option<Value> {
    let mut fields = serde_json::Map::new();
    let Value::Object(nested) = serde_json::json!(Notice::of(event)?) else { return None };
    for (name, value) in nested {
        if let Value::Object(ends) = value {
            fields.extend(ends.into_iter().map(|(end, node)| (format!("{name}_{end}"), node)));
        } else {
            fields.insert(name, value);
        }
    }
    Some(fields.into())
}

fn set(key: impl Into<String>, value: impl Into<Vec<u8>>) -> Operation {
    Operation::Set { key: key.into(), value: value.into(), version: None }
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("plain data")
}

fn to_postcard(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("plain data")
}

fn from_json<T: DeserializeOwned>(value: &[u8]) -> Option<T> {
    serde_json::from_slice(value).ok()
}

fn parse_version(value: &[u8]) -> Option<FeatureVersion> {
    str::from_utf8(value).ok()?.parse().ok().map(FeatureVersion::new)
}
