//! The native wire format, used between nodes and by native clients.
//!
//! A *frame* is a 32-byte header and a body. The body is a fixed-size archived *head*, whose type depends on the
//! frame's kind, followed by a *tail* of raw bytes: log entries, a command, a reply or text. Frames have no pointers
//! and need no alignment, so they are decoded in place and encoded directly into the send buffer.
//!
//! ```text
//!  0       4        8         10     12       16      20         24      32
//!  ┌───────┬────────┬─────────┬──────┬────────┬───────┬──────────┬───────┬──────────────┬──────────┐
//!  │ magic │ crc32c │ version │ kind │ length │ group │ reserved │ epoch │ head of kind │ tail ... │
//!  └───────┴────────┴─────────┴──────┴────────┴───────┴──────────┴───────┴──────────────┴──────────┘
//!                    └─────────────────── covered by the checksum ───────────────────────────────────┘
//!                                                                      └──── `length` bytes ─────┘
//! ```
//!
//! The checksum covers everything after it, except the entries of an `Append`, which have their own.
//!
//! A connection starts with a handshake: a [`Hello`], answered by a [`Welcome`] or a [`Reject`]. It fixes the cluster,
//! the wire version and the (node, incarnation, CPU) of both ends, so later frames omit them. A version mismatch is
//! reported with both numbers, so the magic and version fields must never move.
//!
//! Input is untrusted until [`Frames::next`] or `decode` returns it as a [`Frame`]. All validation happens there, and
//! later code does not check lengths again. Encoding is canonical: reserved fields must be zero.
//!
//! A client may put the writes that it has in flight to one slot in a *chain*: their epoch is 2^61 plus the same random number of 24
//! bits, which is not 0. After one is refused with `Overload`, `NotLeader` or `Stopping`, the rest are refused with `Overload`, so the
//! client can send them all again in order, in a new chain.
//!
//! # Bounds
//! [`BodyLimits`] bounds the kinds that carry user data, and constants bound the rest. An oversized frame is rejected
//! from its header, before its body arrives. A connection's [`Stage`] determines which kinds it may send. Before the
//! handshake, only a `Hello` of at most 1 KiB is accepted.
//!
//! # Source
//! CRC-32C: RFC 3720, appendix B.4.

mod control;
mod decode;
mod error;
pub mod fragments;
mod frames;
mod header;
mod hello;
mod peer;
mod publish;
mod request;
mod status;
#[cfg(test)]
mod tests;

use quorate_engine::ids::{Epoch, GroupId, ReplicaId};
use quorate_engine::message::{Envelope, Message};
use quorate_engine::serving::REQUEST_BYTES_MAX;

pub use control::Control;
pub use decode::{NUMBER_MAX, decode};
pub use error::DecodeError;
pub use frames::{FrameReader, Frames, REMAINDER_KEPT_BYTES};
pub use header::{HEADER_BYTES, MAGIC, WIRE_VERSION};
pub(crate) use hello::join_login;

pub use hello::{
    ADDRESS_BYTES_MAX, AddressList, CLUSTER_BYTES_MAX, Hello, NODES_MAX, PASSWORD_BYTES_MAX, Reject, RejectCode, Role,
    Welcome, push_address, split_login,
};
pub use peer::{encode_append_with, encode_message};
pub use publish::{Audience, Publish};
pub use request::{
    Certainty, Level, Refusal, RefusalCode, Reply, ReplyHead, Request, RequestHead, encode_request_bytes,
};
pub use status::{StatusReply, StatusRequest};

/// The type of a frame. The discriminants are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u16)]
pub enum Kind {
    /// Starts the handshake.
    Hello = 1,
    /// Accepts the connection.
    Welcome = 2,
    /// Rejects the connection, or announces that it will close.
    Reject = 3,
    /// Leader to replica: entries.
    Append = 16,
    /// Replica to leader: acknowledges a prefix of the log.
    Ack = 17,
    /// Replica to leader: another leader is followed.
    Refused = 18,
    /// Replica to leader: a gap or a conflict.
    Mismatch = 19,
    /// Leader to replica: part of a snapshot.
    Chunk = 20,
    /// Replica to leader: snapshot progress.
    ChunkAck = 21,
    /// Candidate to replica: promise an epoch.
    Seal = 22,
    /// Replica to candidate: the promise, with its log position.
    Sealed = 23,
    /// Candidate to replica: send entries.
    Fetch = 24,
    /// Replica to candidate: entries.
    Fetched = 25,
    /// Replica to candidate: those entries have left the log.
    Unfetchable = 26,
    /// Between a leader and a replica: the replica's state is wrong.
    Diverged = 27,
    /// Leader to replica: lease renewals and their times.
    Renewals = 28,
    /// Replica to leader: acknowledges renewals.
    Renewed = 29,
    /// Replica to leader: requests a read lease.
    WantsLease = 30,
    /// Leader to replica: the index through which all readers agree, and optionally a read lease.
    Coherent = 31,
    /// A client's command, sent directly or forwarded by a node.
    Request = 32,
    /// The request was done, or accepted.
    Reply = 33,
    /// The request was refused, or its outcome is not known.
    Refusal = 34,
    /// Cache to leader: acknowledges invalidations through an index, and optionally requests a read lease.
    Seen = 40,
    /// Leader to cache: invalidations.
    Touched = 41,
    /// A message for the subscribers at another node.
    Publish = 48,
    /// Requests a node's status.
    Status = 64,
    /// A node's status.
    StatusReply = 65,
    /// Between a node and a node of the consistent core.
    Control = 80,
}

impl Kind {
    /// All kinds, in the order of their numbers.
    pub const ALL: [Self; 28] = [
        Self::Hello,
        Self::Welcome,
        Self::Reject,
        Self::Append,
        Self::Ack,
        Self::Refused,
        Self::Mismatch,
        Self::Chunk,
        Self::ChunkAck,
        Self::Seal,
        Self::Sealed,
        Self::Fetch,
        Self::Fetched,
        Self::Unfetchable,
        Self::Diverged,
        Self::Renewals,
        Self::Renewed,
        Self::WantsLease,
        Self::Coherent,
        Self::Request,
        Self::Reply,
        Self::Refusal,
        Self::Seen,
        Self::Touched,
        Self::Publish,
        Self::Status,
        Self::StatusReply,
        Self::Control,
    ];

    /// Returns the kind with this number.
    #[must_use]
    pub const fn from_number(number: u16) -> Option<Self> {
        Some(match number {
            1 => Self::Hello,
            2 => Self::Welcome,
            3 => Self::Reject,
            16 => Self::Append,
            17 => Self::Ack,
            18 => Self::Refused,
            19 => Self::Mismatch,
            20 => Self::Chunk,
            21 => Self::ChunkAck,
            22 => Self::Seal,
            23 => Self::Sealed,
            24 => Self::Fetch,
            25 => Self::Fetched,
            26 => Self::Unfetchable,
            27 => Self::Diverged,
            28 => Self::Renewals,
            29 => Self::Renewed,
            30 => Self::WantsLease,
            31 => Self::Coherent,
            32 => Self::Request,
            33 => Self::Reply,
            34 => Self::Refusal,
            40 => Self::Seen,
            41 => Self::Touched,
            48 => Self::Publish,
            64 => Self::Status,
            65 => Self::StatusReply,
            80 => Self::Control,
            _ => return None,
        })
    }

    /// Whether frames of this kind are about a group; the others have group and epoch 0, except a relayed `Publish`.
    #[must_use]
    pub const fn is_about_group(self) -> bool {
        match self {
            Self::Append
            | Self::Ack
            | Self::Refused
            | Self::Mismatch
            | Self::Chunk
            | Self::ChunkAck
            | Self::Seal
            | Self::Sealed
            | Self::Fetch
            | Self::Fetched
            | Self::Unfetchable
            | Self::Diverged
            | Self::Renewals
            | Self::Renewed
            | Self::WantsLease
            | Self::Coherent
            | Self::Seen
            | Self::Touched
            | Self::Request
            | Self::Reply
            | Self::Refusal => true,
            Self::Hello
            | Self::Welcome
            | Self::Reject
            | Self::Publish
            | Self::Status
            | Self::StatusReply
            | Self::Control => false,
        }
    }

    /// Whether the header of this kind may have this group and epoch. A `Publish` may name a node in place of the group.
    fn allows_header(self, group: u32, epoch: u64) -> bool {
        self.is_about_group() || (epoch == 0 && (group == 0 || (self == Self::Publish && u16::try_from(group).is_ok())))
    }
}

/// The group and epoch in a frame's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct About {
    /// The group.
    pub group: GroupId,
    /// Between replicas: the message epoch. Of a request: the epoch of its `read_after`, 0 without one. A client's
    /// write may name its chain here instead. Of a reply: the epoch at which it was answered.
    pub epoch: Epoch,
}

impl About {
    /// The value for frames that concern no group.
    pub const NOTHING: Self = Self { group: GroupId(0), epoch: Epoch(0) };
}

/// A validated frame. Borrows from the bytes it was decoded from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The group and epoch in its header.
    pub about: About,
    /// The decoded body.
    pub body: Body<'a>,
}

/// The decoded body of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Body<'a> {
    /// Starts the handshake.
    Hello(Hello<'a>),
    /// Accepts the connection.
    Welcome(Welcome<'a>),
    /// The connection is refused.
    Reject(Reject<'a>),
    /// A replication message.
    Message(Message<'a>),
    /// A command.
    Request(Request<'a>),
    /// Its outcome: done or accepted.
    Reply(Reply<'a>),
    /// Its outcome: refused or unknown.
    Refusal(Refusal<'a>),
    /// A pub/sub message.
    Publish(Publish<'a>),
    /// Asks for the state of a node.
    Status(StatusRequest),
    /// The state of a node.
    StatusReply(StatusReply<'a>),
    /// Between a node and a node of the consistent core.
    Control(Control<'a>),
}

impl<'a> Frame<'a> {
    /// Returns the kind.
    #[must_use]
    pub const fn kind(&self) -> Kind {
        match self.body {
            Body::Hello(_) => Kind::Hello,
            Body::Welcome(_) => Kind::Welcome,
            Body::Reject(_) => Kind::Reject,
            Body::Message(Message::Append(_)) => Kind::Append,
            Body::Message(Message::Ack(_)) => Kind::Ack,
            Body::Message(Message::Refused(_)) => Kind::Refused,
            Body::Message(Message::Mismatch(_)) => Kind::Mismatch,
            Body::Message(Message::Chunk(_)) => Kind::Chunk,
            Body::Message(Message::ChunkAck(_)) => Kind::ChunkAck,
            Body::Message(Message::Seal) => Kind::Seal,
            Body::Message(Message::Sealed(_)) => Kind::Sealed,
            Body::Message(Message::Fetch { .. }) => Kind::Fetch,
            Body::Message(Message::Fetched(_)) => Kind::Fetched,
            Body::Message(Message::Unfetchable) => Kind::Unfetchable,
            Body::Message(Message::Diverged(_)) => Kind::Diverged,
            Body::Message(Message::Renewals(_)) => Kind::Renewals,
            Body::Message(Message::Renewed { .. }) => Kind::Renewed,
            Body::Message(Message::WantsLease { .. }) => Kind::WantsLease,
            Body::Message(Message::Coherent(_)) => Kind::Coherent,
            Body::Message(Message::Seen(_)) => Kind::Seen,
            Body::Message(Message::Touched(_)) => Kind::Touched,
            Body::Request(_) => Kind::Request,
            Body::Reply(_) => Kind::Reply,
            Body::Refusal(_) => Kind::Refusal,
            Body::Publish(_) => Kind::Publish,
            Body::Status(_) => Kind::Status,
            Body::StatusReply(_) => Kind::StatusReply,
            Body::Control(_) => Kind::Control,
        }
    }

    /// Wraps a replication message in an envelope with sender `from`. Returns `None` for other frames.
    #[must_use]
    pub fn envelope(&self, from: ReplicaId) -> Option<Envelope<'a>> {
        let Body::Message(message) = self.body else { return None };
        Some(Envelope { from, group: self.about.group, epoch: self.about.epoch, message })
    }

    /// Appends the frame to `out`: the very bytes it was decoded from.
    ///
    /// Cost: one copy of the tail, one pass for the checksum, no allocation but the growth of `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match &self.body {
            Body::Hello(hello) => hello.encode(out),
            Body::Welcome(welcome) => welcome.encode(out),
            Body::Reject(reject) => reject.encode(out),
            Body::Message(message) => encode_message(out, self.about, message),
            Body::Request(request) => encode_request_bytes(out, self.about, &request.head, request.encoded),
            Body::Reply(reply) => reply.encode(out, self.about),
            Body::Refusal(refusal) => refusal.encode(out, self.about),
            Body::Publish(message) => message.encode_for(out, self.relay_to().unwrap_or(publish::DIRECT)),
            Body::Status(status) => status.encode(out),
            Body::StatusReply(reply) => reply.encode(out),
            Body::Control(control) => control.encode(out),
        }
    }
}

/// The role and handshake state of a connection's remote end, which determine the frames that it may send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// An inbound connection before the handshake: `Hello`.
    Greeting,
    /// An outbound connection that awaits the handshake reply: `Welcome` or `Reject`.
    Answering,
    /// It is a client: `Request` and `Status`.
    Client,
    /// It is a node, and we are its client: `Reply`, `Refusal`, `StatusReply` and `Reject`.
    Server,
    /// One end is a node of the consistent core, and the other one any node: `Control` and `Reject`.
    Core,
    /// Both ends are nodes: replication messages, forwarded requests and their outcomes, `Publish` and `Reject`.
    Peer,
}

impl Stage {
    /// Whether frames of this kind are allowed.
    #[must_use]
    pub const fn allows(self, kind: Kind) -> bool {
        match self {
            Self::Greeting => matches!(kind, Kind::Hello),
            Self::Answering => matches!(kind, Kind::Welcome | Kind::Reject),
            Self::Client => matches!(kind, Kind::Request | Kind::Status),
            Self::Server => matches!(kind, Kind::Reply | Kind::Refusal | Kind::StatusReply | Kind::Reject),
            Self::Core => matches!(kind, Kind::Control | Kind::Reject),
            Self::Peer => matches!(
                kind,
                Kind::Append
                    | Kind::Ack
                    | Kind::Refused
                    | Kind::Mismatch
                    | Kind::Chunk
                    | Kind::ChunkAck
                    | Kind::Seal
                    | Kind::Sealed
                    | Kind::Fetch
                    | Kind::Fetched
                    | Kind::Unfetchable
                    | Kind::Diverged
                    | Kind::Renewals
                    | Kind::Renewed
                    | Kind::WantsLease
                    | Kind::Coherent
                    | Kind::Seen
                    | Kind::Touched
                    | Kind::Request
                    | Kind::Reply
                    | Kind::Refusal
                    | Kind::Publish
                    | Kind::Reject
            ),
        }
    }
}

/// Configurable limits on the size of frame bodies, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BodyLimits {
    /// `Request` and `Publish`.
    pub request_bytes_max: u32,
    /// `Reply`, `Refusal` and `StatusReply`.
    pub reply_bytes_max: u32,
    /// `Append`, `Chunk`, `Fetched`, `Renewals`, `Sealed` and `Touched`, which can be larger than any client request.
    pub peer_bytes_max: u32,
}

impl BodyLimits {
    /// The default limits.
    pub const DEFAULT: Self = Self {
        request_bytes_max: REQUEST_BYTES_MAX,
        // All fields of a large hash.
        reply_bytes_max: 256 << 20,
        // A snapshot chunk holds at least one whole key, of up to 64 MiB, and up to 96 MiB of each kind of records that a slot has.
        peer_bytes_max: 1 << 30,
    };

    /// Returns the longest body of a kind.
    #[must_use]
    pub const fn of(&self, kind: Kind) -> u32 {
        match kind {
            Kind::Request | Kind::Publish => self.request_bytes_max,
            Kind::Reply | Kind::Refusal | Kind::StatusReply => self.reply_bytes_max,
            Kind::Append | Kind::Chunk | Kind::Fetched | Kind::Renewals | Kind::Sealed | Kind::Touched => {
                self.peer_bytes_max
            }
            Kind::Control => control::CONTROL_BYTES_MAX,
            Kind::Hello => hello::HELLO_BYTES_MAX,
            Kind::Welcome => hello::WELCOME_BYTES_MAX,
            Kind::Reject => hello::REJECT_BYTES_MAX,
            Kind::Ack
            | Kind::Refused
            | Kind::Mismatch
            | Kind::ChunkAck
            | Kind::Seal
            | Kind::Fetch
            | Kind::Unfetchable
            | Kind::Diverged
            | Kind::Renewed
            | Kind::WantsLease
            | Kind::Coherent
            | Kind::Seen
            | Kind::Status => SMALL_BYTES_MAX,
        }
    }
}

impl Default for BodyLimits {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// Bound of kinds without a tail; their exact length is checked with their head.
const SMALL_BYTES_MAX: u32 = 64;
