//! Messages between nodes and the consistent core, as JSON in control frames.
//!
//! Every node dials every core node, and uses that connection for its requests and their replies. Two core nodes
//! therefore share two connections. Any message may be lost with its connection, so registrations, requests and
//! heartbeats are repeated, and a node receives the full state when it connects.

use std::collections::BTreeMap;

use omnipaxos::messages::Message;
use quorate_engine::control::balance::LoadReport;
use quorate_engine::control::core::{Entry, Era, EraId, Standing};
use quorate_engine::control::detector::Heartbeat;
use quorate_engine::control::founding::Founding;
use quorate_engine::control::journal::Recorded;
use quorate_engine::control::operation::{Operation, Outcome};
use quorate_engine::control::record::{Ask, News};
use quorate_engine::control::roster::{Doors, Unwelcome};
use quorate_engine::control::state::Resumption;
use quorate_engine::control::upgrade::UpgradeStatus;
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::{GroupId, NodeId, ReplicaId};
use quorate_engine::partition::PartitionMap;
use quorate_engine::quorum::QuorumPolicy;
use quorate_engine::router::GroupNews;
use serde::{Deserialize, Serialize};

use super::updates::Batch;
use crate::protocol::wire::Control;

/// From a node to one of the core.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ToCore {
    /// A process of the node that greeted has started.
    Register {
        /// Drawn at its start.
        nonce: u64,
        /// Whether it holds no group, and keeps copies of keys.
        #[serde(default)]
        is_cache: bool,
        /// The incarnation whose log it has loaded. Only clusters of feature version 2 have logs.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        resumption: Option<Resumption>,
    },
    /// It lives.
    Heartbeat(Heartbeat),
    /// Answers [`FromCore::Ping`].
    Pong {
        /// As in the ping.
        sent_ns: u64,
        /// Its own monotonic clock.
        clock_ns: u64,
    },
    /// A replica of it asks for a decision about its group.
    Ask {
        /// The replica.
        from: ReplicaId,
        /// The group.
        group: GroupId,
        /// What it asks for.
        ask: Ask,
    },
    /// It wants to be told what has happened.
    Events {
        /// From this index on.
        next: u64,
        /// The cluster that it belongs to, if it knows. This is its first message.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        founding: Option<Founding>,
    },
    /// It wants something of the core.
    Operate {
        /// Which run of it.
        from: ReplicaId,
        /// Its number.
        number: u64,
        /// What it wants.
        operation: Operation,
    },
    /// How busy its CPUs are. Needs feature version 2.
    Load {
        /// Its incarnation.
        from: ReplicaId,
        /// By CPU.
        report: LoadReport,
    },
    /// It enforces the users of a roster. Needs feature version 3.
    UsersApplied {
        /// The index that they came with.
        index: u64,
    },
    /// From one node of the core to another, first of all: which store it has.
    Store(StoreInfo),
    /// From one node of the core to another: in which era it is.
    Era(Box<Era>),
    /// From one node of the core to another.
    Consensus {
        /// In which era it was sent.
        era: EraId,
        /// What it says.
        message: Box<Message<Entry>>,
    },
}

/// What the core knows of the incarnation of a log that it has accepted.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct LogStanding {
    pub(super) last_operation: u64,
}

/// From a node of the core to any node.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum FromCore {
    /// To a core node that has shown its own, and to any other node first of all: which store the node that answers has.
    Store(StoreInfo),
    /// To one that has shown that it is in an earlier era, or in none: in which one the node that answers is.
    Era(Box<Era>),
    /// To one whose store the core does not know: another process of its node is heard. The connection ends.
    Occupied,
    /// A process of the node that greeted has been registered.
    Registered {
        /// As this run.
        run: ReplicaId,
        /// What that process has drawn at its start.
        nonce: u64,
        /// Present if the process may use the log that it has shown.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        log: Option<LogStanding>,
    },
    /// Which run of the node that greeted counts.
    Current {
        /// The run.
        run: ReplicaId,
    },
    /// What has happened, in its order.
    Events(Vec<Recorded>),
    /// Something that the node wanted has ended.
    Operated {
        /// For which run of it.
        to: ReplicaId,
        /// Its number.
        number: u64,
        /// How it ended.
        outcome: Outcome,
    },
    /// The node that greeted is not to be registered, or not to stay.
    Unwelcome(Unwelcome),
    /// Who belongs to the cluster.
    Roster {
        /// Grows with each change.
        version: u64,
        /// Where nodes are reached that have said so.
        doors: BTreeMap<NodeId, Doors>,
        /// Nodes that were taken out.
        removed: Vec<NodeId>,
        /// The upgrade status, with the index of the core's next event. Version 1 neither sends nor reads it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        upgrade: Option<(u64, UpgradeStatus)>,
        /// N, R, W and zones, with the same index. Absent below version 2.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        quorums: Option<(u64, QuorumPolicy)>,
        /// The name and rules of each user, as of the same index.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        users: Option<(u64, Vec<(String, String)>)>,
    },
    /// Requests a reading of the node's clock. Needs feature version 3.
    Ping {
        /// The core node's monotonic clock.
        sent_ns: u64,
    },
    /// Many [`FromCore::News`] at once. Needs feature version 3.
    Updates(Batch),
    /// What is known about a group.
    News {
        /// The group.
        group: GroupId,
        /// What is known.
        news: Box<News>,
        /// Members that are gone, if the group cannot be led again without them.
        missing: Vec<ReplicaId>,
        /// See [`GroupNews`]. This and the map need feature version 2.
        #[serde(default, skip_serializing_if = "core::ops::Not::not")]
        is_closing: bool,
        /// The groups of its partition, if that has been split.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        map: Option<PartitionMap>,
    },
}

impl From<&GroupNews> for FromCore {
    fn from(GroupNews { news, missing, is_closing, map }: &GroupNews) -> Self {
        let (group, news, map) = (news.active.group, Box::new(News::clone(news)), map.as_deref().cloned());
        Self::News { group, news, missing: missing.to_vec(), is_closing: *is_closing, map }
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

/// Appends a frame to `out`.
pub(super) fn encode(words: &impl Serialize, out: &mut Vec<u8>) {
    let json = serde_json::to_string(words).expect("numbers, texts and lists have a form in JSON");
    Control { json: &json }.encode(out);
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn released_messages_are_read_and_written_unchanged() {
        let first = include_str!("../../../tests/fixtures/v1/control.ndjson");
        for line in first.lines().chain(include_str!("../../../tests/fixtures/v2/control.ndjson").lines()) {
            let written = match serde_json::from_str::<ToCore>(line) {
                Ok(message) => serde_json::to_value(message),
                Err(_) => serde_json::to_value(serde_json::from_str::<FromCore>(line).expect(line)),
            };
            let mut expected: Value = serde_json::from_str(line).unwrap();
            if let Some(store) = expected.get_mut("Store").filter(|store| store["supported"].is_null()) {
                store["supported"] = 1.into();
            }
            assert_eq!(written.unwrap(), expected);
        }
    }
}
