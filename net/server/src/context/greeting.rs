//! Builds and validates the handshake of peer and native connections.
//!
//! Two nodes link only if they know the same cluster identity, or both know none. The listener checks that, and names its own in the
//! rejection, from which a node without one learns it. A client is told the identity, and checks it itself.

use quorate_client::wire::{AddressList, Hello, Reject, RejectCode, Role, Welcome};
use quorate_engine::control::founding::{ClusterIdentity, Founding};
use quorate_engine::ids::{CpuId, Incarnation, NodeId, ReplicaId};
use quorate_resp::session::Password;

use super::Shared;
use super::facts::Facts;
use super::members::Members;
use crate::io::transport::{ConnId, Outbox};

/// Precedes the listener's [`Founding`], as JSON, at the end of a rejection's text.
const FOUNDING_MARK: &str = "; its core is ";

/// What a listener is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListenerKind {
    /// RESP clients.
    Resp,
    /// Native clients.
    Native,
    /// CPUs of other nodes.
    Peer,
    /// Control threads of other nodes.
    Control,
}

/// What the dialler of a control connection sends in place of a password: a word for `postgres`, and then `@` and `dialled`.
#[derive(Clone, Copy, Debug)]
struct Tags {
    postgres: Postgres,
    /// The node that it expects at this address.
    dialled: Option<NodeId>,
}

/// Whether a node writes to PostgreSQL, or could.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Postgres {
    Unused,
    Used,
    /// It was built without.
    Missing,
}

impl Tags {
    fn decode(hello: &Hello<'_>) -> Self {
        let mut parts = hello.password.split(|byte| *byte == b'@');
        let word = parts.next().unwrap_or_default();
        let postgres = [Postgres::Used, Postgres::Missing].into_iter().find(|it| it.word().as_bytes() == word);
        let dialled = parts.next().and_then(|digits| str::from_utf8(digits).ok()?.parse().ok()).map(NodeId);
        Self { postgres: postgres.unwrap_or(Postgres::Unused), dialled }
    }

    fn encode(self) -> String {
        let word = self.postgres.word();
        self.dialled.map_or_else(|| word.to_owned(), |node| format!("{word}@{}", node.0))
    }
}

impl Postgres {
    fn of(facts: &Facts) -> Self {
        match facts.settings.sink() {
            _ if cfg!(quorate_no_postgres) => Self::Missing,
            Some(sink) if sink.database.is_postgres() => Self::Used,
            _ => Self::Unused,
        }
    }

    fn word(self) -> &'static str {
        match self {
            Self::Unused => "",
            Self::Used => "postgres",
            Self::Missing => "no-postgres",
        }
    }
}

/// A handshake rejection: the code, the remote and local values, and a readable message.
pub(crate) type Rejection = (RejectCode, [u64; 2], String);

/// Returns the dialler's opening message. `replica` is `None` until this process is registered.
pub(crate) fn hello<'a>(
    (facts, shared): (&'a Facts, &Shared),
    role: Role,
    replica: Option<ReplicaId>,
    cpu: CpuId,
) -> Hello<'a> {
    let placement = &facts.placement;
    Hello {
        cluster: &facts.settings.cluster().id,
        identity: shared.identity(),
        role,
        node: facts.node,
        incarnation: replica.map_or(Incarnation(0), |replica| replica.incarnation),
        cpu,
        cpu_count: facts.cpu_count,
        partitions: placement.slots().partition_count(),
        replicas: u16::try_from(placement.replicas()).expect("at most 15"),
        write_quorum: u16::try_from(placement.write_quorum()).expect("at most 15"),
        fingerprint: facts.fingerprint,
        password: b"",
    }
}

/// Appends the opening message of a control connection to the address of `dialled`.
pub(crate) fn write_control_hello(
    (facts, shared): (&Facts, &Shared),
    replica: Option<ReplicaId>,
    dialled: NodeId,
    out: &mut Vec<u8>,
) {
    let hello = hello((facts, shared), Role::Control, replica, CpuId(0));
    // Until the cluster has an identity, the listener may be of a release that compares the whole field.
    let tags = Tags { postgres: Postgres::of(facts), dialled: hello.identity.map(|_| dialled) }.encode();
    Hello { password: tags.as_bytes(), ..hello }.encode(out);
}

/// Returns the node that the dialler of a control connection expects at this address, if it has named one.
pub(crate) fn dialled_node(hello: &Hello<'_>) -> Option<NodeId> {
    Tags::decode(hello).dialled
}

/// Returns the reply to an accepted handshake.
pub(crate) fn welcome<'a>(
    facts: &'a Facts,
    replica: Option<ReplicaId>,
    cpu: CpuId,
    addresses: AddressList<'a>,
) -> Welcome<'a> {
    let placement = &facts.placement;
    Welcome {
        cluster: &facts.settings.cluster().id,
        node: facts.node,
        incarnation: replica.map_or(Incarnation(0), |replica| replica.incarnation),
        cpu,
        cpu_count: facts.cpu_count,
        partitions: placement.slots().partition_count(),
        replicas: u16::try_from(placement.replicas()).expect("at most 15"),
        write_quorum: u16::try_from(placement.write_quorum()).expect("at most 15"),
        fingerprint: facts.fingerprint,
        addresses,
    }
}

/// Returns the reason to reject `hello`, if any. On the control listener, the membership check is left to the core.
pub(crate) fn rejection(
    (facts, shared): (&Facts, &Shared),
    members: &Members,
    hello: &Hello<'_>,
    listener: ListenerKind,
) -> Option<Rejection> {
    let own = &facts.settings.cluster().id;
    let is_any_cluster = hello.cluster.is_empty() && hello.role == Role::Client;
    if hello.cluster != own && !is_any_cluster {
        let text = format!("this node belongs to cluster {own:?}, not to {:?}: check cluster.id", hello.cluster);
        return Some((RejectCode::WrongCluster, [0; 2], text));
    }
    let listen = facts.settings.listen();
    let wrong_listener = match (hello.role, listener) {
        (Role::Client, ListenerKind::Native | ListenerKind::Resp) => return None,
        (Role::Client, ListenerKind::Peer | ListenerKind::Control) => {
            Some(format!("clients connect to port {}", listen.native.port()))
        }
        (Role::Peer | Role::Control, ListenerKind::Native | ListenerKind::Resp) => {
            Some(format!("nodes connect to port {}", listen.peer.port()))
        }
        (Role::Peer, ListenerKind::Control) => {
            Some(format!("replication connections use port {} and above", listen.peer.port().saturating_add(1)))
        }
        (Role::Control, ListenerKind::Peer) => {
            Some(format!("control threads of nodes connect to port {}", listen.peer.port()))
        }
        (Role::Peer, ListenerKind::Peer) | (Role::Control, ListenerKind::Control) => None,
    };
    if let Some(text) = wrong_listener {
        return Some((RejectCode::WrongListener, [0; 2], text));
    }
    if hello.identity.zip(shared.identity()).is_some_and(|(theirs, ours)| theirs != ours) {
        return identity_rejection(facts, shared.identity(), hello, listener);
    }
    if hello.node == facts.node {
        let text = format!("this is node {} itself: two nodes have the same node.id", facts.node);
        return Some((RejectCode::OwnNode, [0; 2], text));
    }
    if listener == ListenerKind::Peer && !members.contains(hello.node) {
        let text = format!(
            "node {} is not in the member list of node {}: it is still joining or was removed",
            hello.node, facts.node
        );
        return Some((RejectCode::UnknownNode, [u64::from(hello.node.0), 0], text));
    }
    if let Some(text) = postgres_conflict(facts, hello) {
        return Some((RejectCode::WrongSettings, [0; 2], text));
    }
    if hello.fingerprint != facts.fingerprint {
        return Some((RejectCode::WrongSettings, [hello.fingerprint, facts.fingerprint], difference(facts, hello)));
    }
    // Last, so that a node learns the identity only of a cluster that it fits.
    identity_rejection(facts, shared.identity(), hello, listener)
}

fn identity_rejection(
    facts: &Facts,
    ours: Option<ClusterIdentity>,
    hello: &Hello<'_>,
    listener: ListenerKind,
) -> Option<Rejection> {
    let (node, other) = (facts.node, hello.node);
    let (code, text) = match (hello.identity, ours) {
        (theirs, ours) if theirs == ours => return None,
        (Some(theirs), Some(ours)) => (
            RejectCode::WrongCluster,
            format!(
                "node {other} belongs to another cluster of this name (identity {theirs}) than node {node} (identity {ours}); \
                 an address that it knows has passed to node {node}, or its node.data_dir is of an earlier cluster"
            ),
        ),
        // An earlier release logs this text, and a current one goes on with the identity.
        (None, Some(ours)) if listener == ListenerKind::Control => (
            RejectCode::WrongCluster,
            format!(
                "the cluster of node {node} (identity {ours}) requires feature version 7; node {other} belongs to another \
                 cluster of this name, or must be started with the current release"
            ),
        ),
        (theirs, _) => {
            let unaware = if theirs.is_none() { other } else { node };
            let text = format!("node {unaware} has yet to learn the cluster's identity, or belongs to another cluster");
            (RejectCode::NotRegistered, text)
        }
    };
    Some((code, [hello.identity, ours].map(ClusterIdentity::to_bits), text))
}

/// Adds the listener's founding to the rejection of a node that knows no identity, so that it can recognize its cluster by the stores.
pub(crate) fn with_founding((code, [theirs, ours], text): Rejection, founding: Option<Founding>) -> Rejection {
    let founding = founding.filter(|_| code == RejectCode::WrongCluster && theirs == 0 && ours != 0);
    let suffix = founding.map(|it| format!("{FOUNDING_MARK}{}", crate::json::to_string(&it))).unwrap_or_default();
    (code, [theirs, ours], format!("{text}{suffix}"))
}

/// Returns what [`with_founding`] has added.
pub(crate) fn founding_of(reject: &Reject<'_>) -> Option<Founding> {
    serde_json::from_slice(reject.text.split_once(FOUNDING_MARK)?.1.as_bytes()).ok()
}

/// Any member may become a leader, and one that lacks PostgreSQL would acknowledge writes without storing them.
fn postgres_conflict(facts: &Facts, hello: &Hello<'_>) -> Option<String> {
    let (writer, lean) = match (Postgres::of(facts), Tags::decode(hello).postgres) {
        (Postgres::Used, Postgres::Missing) => (facts.node, hello.node),
        (Postgres::Missing, Postgres::Used) => (hello.node, facts.node),
        _ => return None,
    };
    Some(format!(
        "node {writer} writes to PostgreSQL, but node {lean} was built without it; build node {lean} without \
         --cfg quorate_no_postgres, and give it the same [sink]"
    ))
}

/// Whether this node was rejected because its build lacks PostgreSQL. For other settings, the rejection has fingerprints.
pub(crate) fn is_build_rejected(reject: &Reject<'_>) -> bool {
    cfg!(quorate_no_postgres) && reject.code == RejectCode::WrongSettings && [reject.theirs, reject.ours] == [0; 2]
}

/// Names the setting that differs, as far as a handshake shows it.
fn difference(facts: &Facts, hello: &Hello<'_>) -> String {
    let (own, node, other) = (facts.settings.cluster(), facts.node, hello.node);
    let numbers = [
        ("cluster.partitions", hello.partitions, own.partitions.into()),
        ("cluster.replicas", hello.replicas.into(), own.replicas.into()),
        ("cluster.write_quorum", hello.write_quorum.into(), own.write_quorum.into()),
    ];
    let what = match numbers.into_iter().find(|(_, theirs, ours): &(_, u32, u32)| theirs != ours) {
        Some((key, theirs, ours)) => format!("{key} is {theirs} on node {other} but {ours} on node {node}"),
        None => {
            let (replication, core) =
                (facts.settings.replication(), facts.settings.core_nodes().iter().map(|node| node.0));
            format!(
                "node {other} differs from node {node} in one of: core = true on nodes {:?}, replication.read_lease = {:?}, \
                 replication.suspicion = {:?}, reads.any = {:?}, sink.read_through = {:?} and, if that is set, sink.tables, \
                 sink.expire_rows and sink.read_only",
                core.collect::<Vec<_>>(),
                replication.read_lease,
                replication.suspicion,
                facts.settings.reads_any(),
                facts.settings.read_through()
            )
        }
    };
    format!("{what}; it must be the same everywhere; a new node inherits it with --join")
}

/// Rejects a node whose certificate was issued for another one.
pub(crate) fn check_certificate(outbox: &Outbox, conn: ConnId, hello: &Hello<'_>) -> Option<Rejection> {
    (hello.role != Role::Client && !outbox.permits(conn, hello.node)).then(|| {
        let text = format!("the certificate is not that of node {}; give each node its own", hello.node);
        (RejectCode::UnknownNode, [u64::from(hello.node.0), 0], text)
    })
}

/// Rejects a native client that does not present `password`, the node's current password for all client ports.
pub(crate) fn authenticate(hello: &Hello<'_>, password: Option<Password>) -> Option<Rejection> {
    let is_wrong = hello.role == Role::Client && password.is_some_and(|password| !password.is(hello.password));
    let text = "wrong password: give the one in security.requirepass, or the one last set with CONFIG SET";
    is_wrong.then(|| (RejectCode::WrongPassword, [0; 2], text.to_owned()))
}

/// Whether `welcome` comes from the dialled node, with the same cluster and settings.
pub(crate) fn is_expected(facts: &Facts, welcome: &Welcome<'_>, node: NodeId) -> bool {
    welcome.node == node
        && welcome.cluster == facts.settings.cluster().id
        && welcome.fingerprint == facts.fingerprint
        && welcome.cpu_count > 0
}
