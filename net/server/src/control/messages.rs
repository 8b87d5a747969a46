//! Messages between nodes and the consistent core, as JSON in control frames.
//!
//! Every node dials every core node, and uses that connection for its requests and their replies. Two core nodes
//! therefore share two connections. Any message may be lost with its connection, so registrations, requests and
//! heartbeats are repeated, and a node receives the full state when it connects.

use std::collections::BTreeMap;

use omnipaxos::messages::Message;
use quorate_client::wire::Control;
use quorate_engine::control::balance::LoadReport;
use quorate_engine::control::consensus::{CoreConfig, CoreConfigId, Entry, Standing};
use quorate_engine::control::detector::Heartbeat;
use quorate_engine::control::founding::Founding;
use quorate_engine::control::journal::Recorded;
use quorate_engine::control::operation::{Operation, Outcome};
use quorate_engine::control::passwords::Passwords;
use quorate_engine::control::record::{Ask, ConfigUpdate};
use quorate_engine::control::roster::{ListenerAddresses, RegistrationError};
use quorate_engine::control::state::{MachineStatus, Resumption, State};
use quorate_engine::control::tolerance::Tolerance;
use quorate_engine::control::upgrade::{OLDEST, UpgradeStatus};
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::{GroupId, NodeId, ReplicaId};
use quorate_engine::partition::PartitionMap;
use quorate_engine::quorum::QuorumPolicy;
use quorate_engine::router::GroupUpdate;
use quorate_engine::topology::Beacon;
use serde::{Deserialize, Serialize};

use super::joining::{Application, ClusterMap, Reply};
use super::updates::{self, Batch};
use super::wills::Will;
use crate::context::discovery::Listener;
use crate::context::exchange::survey::Activity;

/// A message from any node to a core node.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ToCore {
    /// Requests an incarnation for the process that has drawn `nonce`.
    Register {
        nonce: u64,
        #[serde(default)]
        is_cache: bool,
        /// The incarnation whose log it has loaded.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        resumption: Option<Resumption>,
    },
    /// Shows that the sender is alive.
    Heartbeat(Heartbeat),
    /// Answers [`FromCore::Ping`] with the sender's monotonic clock.
    Pong { sent_ns: u64, clock_ns: u64 },
    /// Measures the link, also between two nodes outside the core.
    Beacon(Beacon),
    /// A CPU of the sender works through a long turn, or waits for a long sync. Repeated to every node while that lasts.
    LongTurn,
    /// The sender's standalone listener. Repeated to every node.
    Standalone(Listener),
    /// The sender's [subscriptions](crate::context::subscribers), to every node.
    Subscribers(String),
    /// The sender's will, to every node. From version 7 on.
    Will(Will),
    /// Requests a decision about a group.
    Ask { from: ReplicaId, group: GroupId, ask: Ask },
    /// Subscribes to the events from index `next` on.
    Events {
        next: u64,
        /// The sender's cluster, if it knows. This is its first message.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        founding: Option<Founding>,
        /// The newest version that its build supports.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        supported: Option<FeatureVersion>,
    },
    /// The only message of a node that is not a member yet.
    Join(Application),
    /// From the core's leader to a member that has not connected to it.
    Directory(Box<ClusterMap>),
    /// Submits an operation. A retry has the same number.
    Operate { from: ReplicaId, number: u64, operation: Operation },
    /// The load of the sender's CPUs.
    Load { from: ReplicaId, report: LoadReport },
    /// Confirms that the sender enforces the users of this index.
    UsersApplied { index: u64 },
    /// Requests the activity of all nodes, for a console.
    Survey,
    /// Answers [`FromCore::Survey`].
    Activity(Box<Activity>),
    /// The first message between core nodes.
    Store(StoreInfo),
    /// The sending core node's configuration.
    #[serde(rename = "Era")]
    CoreConfig(Box<CoreConfig>),
    /// A consensus message, and the configuration in which it was sent.
    Consensus {
        #[serde(rename = "era")]
        core_config: CoreConfigId,
        message: Box<Message<Entry>>,
    },
}

impl ToCore {
    /// Returns the incarnation that the message claims to be from.
    pub(super) fn sender(&self) -> Option<ReplicaId> {
        match self {
            Self::Heartbeat(heartbeat) => Some(heartbeat.from),
            Self::Ask { from, .. } | Self::Operate { from, .. } | Self::Load { from, .. } => Some(*from),
            _ => None,
        }
    }
}

/// The core's record of an incarnation whose log it has accepted.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct AcceptedLog {
    pub(super) last_operation: u64,
}

/// A message from a core node to any node.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum FromCore {
    /// Answers [`ToCore::Store`], and is the first message to a node outside the core.
    Store(StoreInfo),
    /// The sender's configuration, for a core node that has an earlier one or none.
    #[serde(rename = "Era")]
    CoreConfig(Box<CoreConfig>),
    /// The recipient's store is unknown, and another process of its node is alive. The recipient disconnects.
    Occupied,
    /// Answers [`ToCore::Register`].
    Registered {
        #[serde(rename = "run")]
        replica: ReplicaId,
        nonce: u64,
        /// Present if the process may use its log.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        log: Option<AcceptedLog>,
    },
    /// The latest incarnation of the recipient's node.
    Current {
        #[serde(rename = "run")]
        replica: ReplicaId,
    },
    /// Events, in order.
    Events(Vec<Recorded>),
    /// Answers [`ToCore::Operate`].
    Operated { to: ReplicaId, number: u64, outcome: Outcome },
    /// The recipient may not join the cluster, or must leave it.
    #[serde(rename = "Unwelcome")]
    Rejected(RegistrationError),
    /// The cluster's members and settings.
    Roster(Box<Roster>),
    /// Answers [`ToCore::Join`].
    Join(Reply),
    /// The members and voters.
    Directory(Box<ClusterMap>),
    /// Asks a node that is to vote for [`ToCore::Store`].
    Invitation,
    /// The failures that the cluster survives.
    Tolerance(Tolerance),
    /// Requests a reading of the recipient's clock.
    Ping { sent_ns: u64 },
    /// As [`ToCore::Beacon`], from the node that has accepted the connection.
    Beacon(Beacon),
    /// As [`ToCore::LongTurn`], from the node that has accepted the connection.
    LongTurn,
    /// As [`ToCore::Standalone`], from the node that has accepted the connection.
    Standalone(Listener),
    /// As [`ToCore::Subscribers`], from the node that has accepted the connection.
    Subscribers(String),
    /// As [`ToCore::Will`], from the node that has accepted the connection.
    Will(Will),
    /// Requests the recipient's activity.
    Survey,
    /// Answers [`ToCore::Survey`], once for each node.
    Activity { node: NodeId, activity: Box<Activity> },
    /// The configurations of many groups.
    Updates(Batch),
    /// A group's configuration, as release 0.1.6 sends it to a node that has just connected.
    #[serde(rename = "News")]
    Update {
        group: GroupId,
        #[serde(rename = "news")]
        config: Box<ConfigUpdate>,
        /// Members that are gone, if the group cannot be led again without them.
        missing: Vec<ReplicaId>,
        /// See [`GroupUpdate`].
        #[serde(default, skip_serializing_if = "core::ops::Not::not")]
        is_closing: bool,
        /// The groups of its partition, if that has been split.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        map: Option<PartitionMap>,
    },
}

/// The cluster's members and settings.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Roster {
    pub(super) version: u64,
    /// The addresses that nodes have announced.
    #[serde(rename = "doors")]
    pub(super) listeners: BTreeMap<NodeId, ListenerAddresses>,
    pub(super) removed: Vec<NodeId>,
    /// The upgrade status, with the index of the core's next event. Version 1 neither sends nor reads it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) upgrade: Option<(u64, UpgradeStatus)>,
    /// N, R, W and zones, with the same index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) quorums: Option<(u64, QuorumPolicy)>,
    /// The name and rules of each user, as of the same index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) users: Option<(u64, Vec<(String, String)>)>,
    /// The versions of the application's state machines, with the same index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) machines: Option<(u64, MachineStatus)>,
    /// The cache nodes, with the same index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) caches: Option<(u64, Vec<NodeId>)>,
    /// Absent below version 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) passwords: Option<Box<Passwords>>,
    /// The newest version of the sender's build, while the cluster is below version 6. Earlier releases never send it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) supported: Option<FeatureVersion>,
}

impl FromCore {
    pub(super) fn roster(state: &State) -> Self {
        let (roster, index, status) = (state.roster(), state.journal().next(), state.upgrade_status());
        Self::Roster(Box::new(Roster {
            version: roster.version(),
            listeners: roster.listeners().clone(),
            removed: roster.removed().iter().copied().collect(),
            quorums: state.quorum_policy().map(|policy| (index, policy)),
            users: Some((index, rules_of(state))),
            machines: state.machine_status().map(|status| (index, status)),
            caches: Some(caches_of(state)),
            passwords: Some(state.passwords()).filter(|it| !it.is_empty()).cloned().map(Box::new),
            supported: (status.version < OLDEST).then_some(FeatureVersion::LATEST),
            upgrade: Some((index, status)),
        }))
    }

    /// Returns the full state, for a node that has just connected.
    pub(super) fn snapshot(state: &State, node: NodeId) -> impl Iterator<Item = Self> {
        let removed = state.roster().removed().contains(&node).then_some(Self::Rejected(RegistrationError::Removed));
        let current = state.latest(node).map(|replica| Self::Current { replica });
        let updates = state.groups().filter_map(|record| state.config_update(record.active().group));
        let updates: Vec<GroupUpdate> = updates.map(|update| GroupUpdate::of(state, update)).collect();
        removed.into_iter().chain(current).chain([Self::roster(state)]).chain(updates::messages(&updates))
    }
}

/// A core node's store, and the newest feature version that its build supports.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoreInfo {
    #[serde(flatten)]
    pub(super) standing: Standing,
    #[serde(default)]
    pub(super) supported: FeatureVersion,
    /// Only for a node outside the core. Earlier releases ignore the whole message there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) founding: Option<Founding>,
    /// Whether the sender takes that node for a member of another cluster.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub(super) is_foreign: bool,
}

impl From<Standing> for StoreInfo {
    fn from(standing: Standing) -> Self {
        Self { standing, supported: FeatureVersion::LATEST, founding: None, is_foreign: false }
    }
}

pub(super) fn rules_of(state: &State) -> Vec<(String, String)> {
    let users = state.keyspace().users();
    users.map(|(name, stored)| (name.to_owned(), String::from_utf8_lossy(&stored.value).into())).collect()
}

/// Returns the cache nodes with the index of the core's next event.
pub(super) fn caches_of(state: &State) -> (u64, Vec<NodeId>) {
    (state.journal().next(), state.roster().caches().collect())
}

pub(super) fn encode(message: &impl Serialize) -> Vec<u8> {
    // Enough for a heartbeat.
    let mut frame = Vec::with_capacity(256);
    Control { json: &crate::json::to_string(message) }.encode(&mut frame);
    frame
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::Value;

    use super::*;

    fn assert_unchanged<T: Serialize + DeserializeOwned>(json: &str) {
        let message: T = serde_json::from_slice(json.as_bytes()).expect(json);
        let value = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).expect(json);
        assert_eq!(value(&crate::json::to_vec(&message)), value(json.as_bytes()));
    }

    #[test]
    fn messages_of_version_6_are_read_and_written_unchanged() {
        for line in include_str!("messages/version_6.txt").lines().filter(|line| !line.starts_with('#')) {
            let (direction, json) = line.split_once(' ').unwrap();
            if direction != "from" {
                assert_unchanged::<ToCore>(json);
            }
            if direction != "to" {
                assert_unchanged::<FromCore>(json);
            }
        }
    }
}
