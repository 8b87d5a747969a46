//! The inputs and outputs of a core node.

use omnipaxos::messages::Message;

use super::{CoreConfig, CoreConfigId, Entry, Standing};
use crate::base::ids::{GroupId, NodeId, ReplicaId};
use crate::control::policy::detector::Heartbeat;
use crate::control::types::operation::{Operation, Outcome};
use crate::control::types::record::{Ask, ConfigUpdate};
use crate::control::types::roster::RegistrationError;

/// An input to a core node.
#[derive(Clone, Debug)]
pub enum CoreInput {
    /// A consensus message from another core node.
    Message {
        /// The actual sender, regardless of what the message claims.
        from: NodeId,
        /// The sender's configuration.
        core_config: CoreConfigId,
        /// The message.
        message: Box<Message<Entry>>,
    },
    /// A new process requests an incarnation.
    Register {
        /// Its node.
        node: NodeId,
        /// Chosen at process start, and the same in every retry.
        nonce: u64,
        /// Whether the node is a cache, which holds no replicas.
        is_cache: bool,
    },
    /// A replica requests a configuration change.
    Ask {
        /// The sender.
        from: ReplicaId,
        /// The group.
        group: GroupId,
        /// The request.
        ask: Ask,
    },
    /// A node's heartbeat.
    Heartbeat(Heartbeat),
    /// An incarnation's process has exited: its host closed the connection and refuses new ones.
    Gone(ReplicaId),
    /// A node submits an operation, for itself or for a client.
    Operate {
        /// The sender's incarnation.
        from: ReplicaId,
        /// The sequence number. A node has one operation in flight, and retries it until it receives the outcome.
        number: u64,
        /// The operation.
        operation: Operation,
    },
    /// A connection to another core node was established.
    Connected(NodeId),
    /// Another core node announces its store. This is the first message on a new connection.
    Standing {
        /// The node.
        from: NodeId,
        /// The status of its store.
        standing: Standing,
    },
    /// Another core node announces its configuration.
    CoreConfig {
        /// The node.
        from: NodeId,
        /// The configuration.
        core_config: Box<CoreConfig>,
    },
}

/// An action that the host must perform for a core node.
#[derive(Clone, Debug)]
pub enum CoreOutput {
    /// A message for another core node.
    Send {
        /// The node.
        to: NodeId,
        /// In which configuration it is sent.
        core_config: CoreConfigId,
        /// What to send.
        message: Box<Message<Entry>>,
    },
    /// Announce this node's configuration to another core node.
    ShowConfig {
        /// The node.
        to: NodeId,
        /// The configuration.
        core_config: Box<CoreConfig>,
    },
    /// This node's store was replaced and no longer votes. The node must exit.
    Replaced,
    /// A process was assigned an incarnation. Notify its node, if connected to this core node.
    Registered {
        /// The assigned incarnation.
        replica: ReplicaId,
        /// The nonce from its registration.
        nonce: u64,
    },
    /// A node's incarnation was declared dead, or sends heartbeats but is unknown. Notify that node.
    Superseded {
        /// The placeholder incarnation that supersedes it, which no process holds.
        latest: ReplicaId,
    },
    /// An operation completed. Notify the node that submitted it.
    Operated {
        /// The submitter.
        to: ReplicaId,
        /// The operation's sequence number.
        number: u64,
        /// The result.
        outcome: Outcome,
    },
    /// A node may not register or remain in the cluster. Notify that node.
    Rejected {
        /// The node.
        node: NodeId,
        /// The reason.
        why: RegistrationError,
    },
    /// Cluster membership or addresses changed. Notify all nodes connected to this core node.
    Roster,
    /// A configuration update for all nodes connected to this core node.
    ConfigUpdate {
        /// The group.
        group: GroupId,
        /// The update.
        update: ConfigUpdate,
    },
}
