//! The connection handshake: `Hello`, `Welcome` and `Reject`.

use quorate_engine::Unaligned;
use quorate_engine::control::founding::ClusterIdentity;
use quorate_engine::ids::{CpuId, Incarnation, NodeId};
use rkyv::bytecheck::CheckBytes;
use rkyv::{Archive, Portable, Serialize};

use super::header::{push_archived, push_frame};
use super::{About, Kind};

/// Longest name of a cluster, in bytes.
pub const CLUSTER_BYTES_MAX: usize = 64;
/// Longest password, in bytes.
pub const PASSWORD_BYTES_MAX: usize = 512;
/// Most nodes that a [`Welcome`] lists.
pub const NODES_MAX: usize = 64;
/// Longest address of a node, in bytes: more than the path of any Unix socket.
pub const ADDRESS_BYTES_MAX: usize = 255;
/// Longest text of a [`Reject`], in bytes.
pub(super) const REJECT_TEXT_BYTES_MAX: usize = 512;

/// Marks a [`Welcome::incarnation`] that holds the cluster's identity. No incarnation is so high.
const HOLDS_IDENTITY: u64 = 1 << 63;

pub(super) const HELLO_BYTES_MAX: u32 = 1024;
pub(super) const WELCOME_BYTES_MAX: u32 = 32 << 10;
pub(super) const REJECT_BYTES_MAX: u32 = 1024;

const _: () = {
    assert!(size_of::<ArchivedHelloHead>() + PASSWORD_BYTES_MAX <= HELLO_BYTES_MAX as usize);
    assert!(size_of::<ArchivedWelcomeHead>() + NODES_MAX * (4 + ADDRESS_BYTES_MAX) <= WELCOME_BYTES_MAX as usize);
    assert!(size_of::<ArchivedRejectHead>() + REJECT_TEXT_BYTES_MAX <= REJECT_BYTES_MAX as usize);
};

/// The role of the connecting side.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Portable, CheckBytes)]
#[rkyv(as = Role)]
#[bytecheck(crate = rkyv::bytecheck)]
#[repr(u8)]
pub enum Role {
    /// Another node of the cluster.
    Peer,
    /// A native client.
    Client,
    /// A node's control thread, connecting to the consistent core.
    Control,
}

/// The first frame that the connecting side sends. Its header carries the wire version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello<'a> {
    /// The cluster name, at most [`CLUSTER_BYTES_MAX`] bytes. A client may leave it empty to accept any cluster.
    pub cluster: &'a str,
    /// The identity of the sender's cluster, if it knows one. `None` for a client, and below feature version 7.
    pub identity: Option<ClusterIdentity>,
    /// The sender's role.
    pub role: Role,
    /// The node; 0 for a client.
    pub node: NodeId,
    /// The node's incarnation; 0 for a client.
    pub incarnation: Incarnation,
    /// The CPU of the node that owns this connection.
    pub cpu: CpuId,
    /// How many CPUs the node has; 0 for a client.
    pub cpu_count: u16,
    /// How many partitions it believes the cluster to have; 0 for a client.
    pub partitions: u32,
    /// How many replicas; 0 for a client.
    pub replicas: u16,
    /// How many of them make a write quorum; 0 for a client.
    pub write_quorum: u16,
    /// Digest of those settings that must be equal on all nodes; 0 for a client.
    pub fingerprint: u64,
    /// The password, at most [`PASSWORD_BYTES_MAX`] bytes; empty without one. With [`Role::Control`], a tag that says
    /// whether the node uses or lacks PostgreSQL, and which node it has dialled.
    pub password: &'a [u8],
}

/// The archived head of a [`Hello`]; the password is the tail.
#[derive(Clone, Copy, Debug, Archive, Serialize)]
pub(super) struct HelloHead {
    pub(super) cluster: [u8; CLUSTER_BYTES_MAX],
    #[rkyv(with = Unaligned)]
    pub(super) incarnation: u64,
    #[rkyv(with = Unaligned)]
    pub(super) fingerprint: u64,
    #[rkyv(with = Unaligned)]
    pub(super) partitions: u32,
    #[rkyv(with = Unaligned)]
    pub(super) node: u16,
    #[rkyv(with = Unaligned)]
    pub(super) cpu: u16,
    #[rkyv(with = Unaligned)]
    pub(super) cpu_count: u16,
    #[rkyv(with = Unaligned)]
    pub(super) replicas: u16,
    #[rkyv(with = Unaligned)]
    pub(super) write_quorum: u16,
    #[rkyv(with = Unaligned)]
    pub(super) password_len: u16,
    pub(super) cluster_len: u8,
    pub(super) role: Role,
    /// Little-endian; 0 for none.
    pub(super) identity: [u8; 6],
}

impl<'a> Hello<'a> {
    /// Creates a client's `Hello`.
    #[must_use]
    pub const fn client(cluster: &'a str, password: &'a [u8]) -> Self {
        Self {
            cluster,
            identity: None,
            role: Role::Client,
            node: NodeId(0),
            incarnation: Incarnation(0),
            cpu: CpuId(0),
            cpu_count: 0,
            partitions: 0,
            replicas: 0,
            write_quorum: 0,
            fingerprint: 0,
            password,
        }
    }

    /// Appends the frame to `out`.
    ///
    /// # Panics
    /// If name or password is longer than its bound; settings and client options are checked before.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let (cluster, cluster_len) = padded_name(self.cluster);
        assert!(self.password.len() <= PASSWORD_BYTES_MAX, "a password of {} bytes", self.password.len());
        let [identity @ .., _, _] = ClusterIdentity::to_bits(self.identity).to_le_bytes();
        let head = HelloHead {
            cluster,
            incarnation: self.incarnation.0,
            fingerprint: self.fingerprint,
            partitions: self.partitions,
            node: self.node.0,
            cpu: self.cpu.0,
            cpu_count: self.cpu_count,
            replicas: self.replicas,
            write_quorum: self.write_quorum,
            password_len: u16::try_from(self.password.len()).expect("asserted above"),
            cluster_len,
            role: self.role,
            identity,
        };
        push_frame(out, Kind::Hello, About::NOTHING, |out| {
            push_archived(out, &head);
            out.extend_from_slice(self.password);
        });
    }
}

/// Returns the [`Hello::password`] of a named user: both parts, each behind a NUL, as in SASL PLAIN.
pub(crate) fn join_login(user: &str, password: &str) -> String {
    format!("\0{user}\0{password}")
}

/// Returns the user and the password, if a [`Hello::password`] names a user.
pub fn split_login(login: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut parts = login.strip_prefix(b"\0")?.splitn(2, |byte| *byte == 0);
    parts.next().zip(parts.next())
}

/// The reply that accepts a [`Hello`], with the node's identity and the cluster layout.
///
/// The layout lets a client map a key to its slot, partition and group. Leaders change, so any node forwards requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Welcome<'a> {
    /// The cluster, at most [`CLUSTER_BYTES_MAX`] bytes.
    pub cluster: &'a str,
    /// The node.
    pub node: NodeId,
    /// The node's incarnation. A client gets the cluster's [identity](Self::identity) in its place, if there is one.
    pub incarnation: Incarnation,
    /// The CPU that owns this connection.
    pub cpu: CpuId,
    /// How many CPUs the node has.
    pub cpu_count: u16,
    /// How many partitions the cluster has.
    pub partitions: u32,
    /// How many replicas each group has.
    pub replicas: u16,
    /// How many of them make a write quorum.
    pub write_quorum: u16,
    /// Digest of those settings that must be equal on all nodes.
    pub fingerprint: u64,
    /// The native listener address of each node. Empty when sent to a peer.
    pub addresses: AddressList<'a>,
}

/// The archived head of a [`Welcome`]; the addresses are the tail.
#[derive(Clone, Copy, Debug, Archive, Serialize)]
pub(super) struct WelcomeHead {
    pub(super) cluster: [u8; CLUSTER_BYTES_MAX],
    #[rkyv(with = Unaligned)]
    pub(super) incarnation: u64,
    #[rkyv(with = Unaligned)]
    pub(super) fingerprint: u64,
    #[rkyv(with = Unaligned)]
    pub(super) partitions: u32,
    #[rkyv(with = Unaligned)]
    pub(super) node: u16,
    #[rkyv(with = Unaligned)]
    pub(super) cpu: u16,
    #[rkyv(with = Unaligned)]
    pub(super) cpu_count: u16,
    #[rkyv(with = Unaligned)]
    pub(super) replicas: u16,
    #[rkyv(with = Unaligned)]
    pub(super) write_quorum: u16,
    #[rkyv(with = Unaligned)]
    pub(super) address_count: u16,
    pub(super) cluster_len: u8,
    pub(super) zero: [u8; 7],
}

impl Welcome<'_> {
    /// Tells a client the cluster's identity. It replaces the incarnation, which no client uses, since released clients refuse
    /// a frame whose reserved bytes are set.
    #[must_use]
    pub fn with_identity(self, identity: Option<ClusterIdentity>) -> Self {
        let marked = identity.map(|_| Incarnation(HOLDS_IDENTITY | ClusterIdentity::to_bits(identity)));
        Self { incarnation: marked.unwrap_or(self.incarnation), ..self }
    }

    /// Returns the cluster's identity, if the node has told it.
    #[must_use]
    pub fn identity(&self) -> Option<ClusterIdentity> {
        ClusterIdentity::from_bits(self.incarnation.0).filter(|_| self.incarnation.0 & HOLDS_IDENTITY != 0)
    }

    /// Appends the frame to `out`.
    ///
    /// # Panics
    /// If the name is longer than its bound, or there are more than [`NODES_MAX`] addresses.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let (cluster, cluster_len) = padded_name(self.cluster);
        let address_count = self.addresses.iter().count();
        assert!(address_count <= NODES_MAX, "{address_count} addresses");
        let head = WelcomeHead {
            cluster,
            incarnation: self.incarnation.0,
            fingerprint: self.fingerprint,
            partitions: self.partitions,
            node: self.node.0,
            cpu: self.cpu.0,
            cpu_count: self.cpu_count,
            replicas: self.replicas,
            write_quorum: self.write_quorum,
            address_count: u16::try_from(address_count).expect("asserted above"),
            cluster_len,
            zero: [0; 7],
        };
        push_frame(out, Kind::Welcome, About::NOTHING, |out| {
            push_archived(out, &head);
            out.extend_from_slice(self.addresses.bytes);
        });
    }
}

/// A packed list of node addresses. Each item is a 16-bit node id, a 16-bit length and the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct AddressList<'a> {
    bytes: &'a [u8],
}

impl<'a> AddressList<'a> {
    /// Returns the list in `bytes`, which [`push_address`] has made.
    #[must_use]
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { bytes }
    }

    /// Iterates over the list, stopping at the first malformed item.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &'a str)> + use<'a> {
        let mut rest = self.bytes;
        std::iter::from_fn(move || {
            let (node, text, behind) = split_address(rest)?;
            rest = behind;
            Some((node, text))
        })
    }

    /// Counts the addresses in hostile bytes; `None` unless all are whole, of legal length and UTF-8.
    pub(super) fn count_checked(&self) -> Option<usize> {
        let mut rest = self.bytes;
        let mut count = 0;
        while !rest.is_empty() {
            let (_, text, behind) = split_address(rest)?;
            if text.len() > ADDRESS_BYTES_MAX {
                return None;
            }
            rest = behind;
            count += 1;
        }
        Some(count)
    }
}

/// Appends one address to a packed list: `host:port`, or `unix:` and a path.
///
/// # Panics
/// If it is longer than [`ADDRESS_BYTES_MAX`]; settings are checked before.
pub fn push_address(out: &mut Vec<u8>, node: NodeId, address: &str) {
    assert!(address.len() <= ADDRESS_BYTES_MAX, "an address of {} bytes", address.len());
    let len = u16::try_from(address.len()).expect("asserted above");
    out.extend_from_slice(&node.0.to_le_bytes());
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(address.as_bytes());
}

fn split_address(bytes: &[u8]) -> Option<(NodeId, &str, &[u8])> {
    let (node, rest) = bytes.split_first_chunk::<2>()?;
    let (len, rest) = rest.split_first_chunk::<2>()?;
    let (text, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes(*len)))?;
    Some((NodeId(u16::from_le_bytes(*node)), std::str::from_utf8(text).ok()?, rest))
}

/// Why a connection is refused, or is about to be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Portable, CheckBytes)]
#[rkyv(as = RejectCode)]
#[bytecheck(crate = rkyv::bytecheck)]
#[repr(u8)]
pub enum RejectCode {
    /// The cluster names differ, or the identities. For identities, `theirs` and `ours` are their bits.
    WrongCluster,
    /// The wire versions differ. `theirs` is the rejected side's, and `ours` the rejecting side's.
    WrongVersion,
    /// A wrong password, or none.
    WrongPassword,
    /// A node that this one does not know.
    UnknownNode,
    /// The connecting node claims this node's id.
    OwnNode,
    /// A peer connected to the client listener, or a client to the peer listener.
    WrongListener,
    /// Settings that must be equal are not; `theirs` and `ours` are the fingerprints.
    WrongSettings,
    /// The node is known under another incarnation; this one has lost its data.
    WrongIncarnation,
    /// A frame could not be decoded.
    Malformed,
    /// The connection limit is reached; `ours` is the limit.
    TooManyConnections,
    /// The node is shutting down.
    Stopping,
    /// The consistent core has not registered this incarnation yet. Retry later.
    NotRegistered,
}

/// Rejects a connection. The receiver closes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reject<'a> {
    /// The reason.
    pub code: RejectCode,
    /// The rejected side's value, if `code` defines one.
    pub theirs: u64,
    /// The rejecting side's value.
    pub ours: u64,
    /// A human-readable message, truncated to 512 bytes.
    pub text: &'a str,
}

/// The archived head of a [`Reject`]; the text is the tail.
#[derive(Clone, Copy, Debug, Archive, Serialize)]
pub(super) struct RejectHead {
    #[rkyv(with = Unaligned)]
    pub(super) theirs: u64,
    #[rkyv(with = Unaligned)]
    pub(super) ours: u64,
    #[rkyv(with = Unaligned)]
    pub(super) text_len: u16,
    pub(super) code: RejectCode,
    pub(super) zero: [u8; 5],
}

impl Reject<'_> {
    /// Appends the frame to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let text = cut(self.text, REJECT_TEXT_BYTES_MAX);
        let head = RejectHead {
            theirs: self.theirs,
            ours: self.ours,
            text_len: u16::try_from(text.len()).expect("cut to 512 bytes"),
            code: self.code,
            zero: [0; 5],
        };
        push_frame(out, Kind::Reject, About::NOTHING, |out| {
            push_archived(out, &head);
            out.extend_from_slice(text.as_bytes());
        });
    }
}

/// Returns the longest beginning of `text` with at most `bytes_max` bytes.
pub(super) fn cut(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

fn padded_name(name: &str) -> ([u8; CLUSTER_BYTES_MAX], u8) {
    assert!(name.len() <= CLUSTER_BYTES_MAX, "a cluster name of {} bytes", name.len());
    let mut padded = [0; CLUSTER_BYTES_MAX];
    padded[..name.len()].copy_from_slice(name.as_bytes());
    (padded, u8::try_from(name.len()).expect("asserted above"))
}
