//! The native client of Quorate, a replicated in-memory store.
//!
//! [`polling`] never blocks: the caller submits commands and polls for completions, which arrive in any order.
//! [`blocking`] wraps it and executes one command at a time. `tokio`, behind the feature of that name, is cloneable and
//! asynchronous.
//!
//! With `quorate dev` running:
//!
//! ```no_run
//! use quorate_client::{ClientOptions, blocking::Client};
//!
//! let mut client = Client::connect(ClientOptions::default())?;
//! client.set(b"px:ACME", b"100.25")?; // returns once a quorum holds it
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Every submitted command ends in exactly one [`Outcome`]. *Done* and *accepted* carry the [`Token`] of the log entry.
//! *Refused* means that the command had no effect and never will. *Unknown* means that it may have had one, for example
//! because the connection was lost after it was sent. The client retries until the deadline when that is safe: after a
//! refusal for overload, shutdown or a leader change (with exponential backoff), and for reads whose connection was
//! lost.
//!
//! ```text
//!             submit                 flush                   reply
//!   caller ───────────► queued ────────────────► sent ─────────────────► done, accepted, refused, unknown
//!                         ▲                       │
//!                         └──── backing off ◄─────┘ OVERLOAD, certainly not appended
//! ```
//!
//! A busy client also connects to the leaders and [routes by key](polling::Client::set_direct_routing).
//!
//! # Invariants
//! - C1. A ticket completes exactly once.
//! - C2. A write is resent only after a refusal that rules out any effect, or with the same request id
//!   ([`blocking::Client::execute_once`], and the Tokio client).
//! - C3. A refused write is not resent after a later write to its slot may have taken effect. It ends as refused instead.
//!
//! # Time and units
//! A timeout starts at the first poll after submission, so submitting reads no clock. Deadlines are checked once per
//! millisecond.
//! # Bounds
//! At most `window` commands are outstanding; submitting another returns an error. Sizes are checked before a command
//! is queued. Backoff is capped and never extends past the deadline.
//! # Threads
//! Single owner; a client is `Send`.

pub mod blocking;

pub mod follow;
pub mod polling;
#[cfg(feature = "tokio")]
pub mod tokio;

// Hidden items are shared with Quorate's other crates, and are not a stable API.
#[doc(hidden)]
pub mod clock;
#[doc(hidden)]
pub mod retry;
#[doc(hidden)]
pub mod shm;
#[doc(hidden)]
pub mod tls;
#[doc(hidden)]
pub mod trust;
#[doc(hidden)]
pub mod verdict;
#[doc(hidden)]
pub mod wire;
#[doc(hidden)]
pub mod wording;

mod backoff;
mod connection;
mod endpoint;
mod failover;
mod holds;
mod lanes;
mod routes;
mod security;
mod stream;
mod typed;
mod window;

use std::io;
use std::time::Duration;

use quorate_engine::ids::{Epoch, GroupId, LogIndex, NodeId};
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::collections;
use quorate_engine::machine::command::{Command, Op, items};
use quorate_engine::machine::custom::Call;
use thiserror::Error;

use crate::clock::now;
use crate::wire::{About, BodyLimits, CLUSTER_BYTES_MAX, PASSWORD_BYTES_MAX, RequestHead};

pub use backoff::Backoff;
pub use blocking::cache::{CopyCounts, CopyOptions};
pub use security::Security;
pub use trust::TlsError;
pub use wire::{DecodeError, Level, RefusalCode, RejectCode};

/// Maximum number of outstanding commands per client.
pub const WINDOW_MAX: usize = 1 << 20;

/// Connection settings and limits of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientOptions {
    /// Native listener addresses, tried in order: `host:port`, `unix:/path`, or `shm:/path` for shared memory.
    /// Names are resolved once, at startup.
    pub addresses: Vec<String>,
    /// The expected cluster name. If empty, any cluster is accepted.
    pub cluster: String,
    /// The password; empty without one.
    pub password: String,
    /// How many commands may be outstanding, 1 to [`WINDOW_MAX`].
    pub window: usize,
    /// The default and maximum timeout of a command.
    pub request_timeout: Duration,
    /// Timeout of one connection attempt, including the handshake, and of [`polling::Client::connect`] as a whole.
    pub connect_timeout: Duration,
    /// Delays between retries.
    pub backoff: Backoff,
    /// Maximum key length in bytes. Nodes enforce their own limit; this check saves a round trip.
    pub key_bytes_max: usize,
    /// Maximum value length in bytes.
    pub value_bytes_max: usize,
    /// Maximum frame sizes.
    pub limits: BodyLimits,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            addresses: vec![String::from("127.0.0.1:7500")],
            cluster: String::new(),
            password: String::new(),
            window: 1024,
            request_timeout: Duration::from_secs(5),
            connect_timeout: Duration::from_secs(2),
            backoff: Backoff::default(),
            key_bytes_max: 64 << 10,
            value_bytes_max: 1 << 20,
            limits: BodyLimits::DEFAULT,
        }
    }
}

impl ClientOptions {
    fn check(&self) -> Result<(), ConnectError> {
        let too_long = |what, given, limit| Err(ConnectError::TooLong { what, given, limit });
        if self.addresses.is_empty() {
            return Err(ConnectError::NoAddress);
        }
        if self.cluster.len() > CLUSTER_BYTES_MAX {
            return too_long("the cluster id", self.cluster.len(), CLUSTER_BYTES_MAX);
        }
        if self.password.len() > PASSWORD_BYTES_MAX {
            return too_long("the password", self.password.len(), PASSWORD_BYTES_MAX);
        }
        if self.window == 0 || self.window > WINDOW_MAX {
            return Err(ConnectError::Window { window: self.window });
        }
        Ok(())
    }

    /// Checks the lengths in a command.
    fn check_command(&self, command: &Command<'_>) -> Result<(), SubmitError> {
        let too_large = |what, given, limit| Err(SubmitError::TooLarge { what, given, limit });
        let request_max = (self.limits.request_bytes_max as usize).saturating_sub(REQUEST_HEAD_BYTES);
        if command.encoded_len() > request_max {
            return too_large("command", command.encoded_len(), request_max);
        }
        if command.op == Op::Carry
            && let Some((_, inner)) = Carried::read(command)
        {
            return self.check_command(&inner);
        }
        // A node would close the connection, with the other commands on it.
        if Call::arguments_of(command).is_some() && command.validate().is_err() {
            return Err(SubmitError::Malformed);
        }
        if command.is_extension() {
            return command.nested().try_for_each(|nested| self.check_command(&nested));
        }
        if command.key.len() > self.key_bytes_max {
            return too_large("key", command.key.len(), self.key_bytes_max);
        }
        let item_max = if command.op.keys_are_items() && command.op != Op::SetMany {
            ("key", self.key_bytes_max)
        } else {
            ("value", self.value_bytes_max)
        };
        let largest = if is_list(command.op) {
            items(command.value).map(<[u8]>::len).max().unwrap_or(0)
        } else {
            command.value.len()
        };
        if largest > item_max.1 {
            return too_large(item_max.0, largest, item_max.1);
        }
        Ok(())
    }
}

/// Bytes reserved in a request for the head that precedes the command.
const REQUEST_HEAD_BYTES: usize = 64;

/// Whether the value of a command is a list of items, each of which is a value or key by itself.
fn is_list(op: Op) -> bool {
    op.keys_are_items() || matches!(op, Op::HashSet | Op::HashDelete | Op::HashGetMany)
}

/// Identifies a submitted command. A client never reuses a ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// A command with its execution options.
#[derive(Clone, Copy, Debug)]
pub struct Submission<'a> {
    /// The command.
    pub command: Command<'a>,
    /// The acknowledgement level to wait for.
    pub level: Level,
    /// The timeout, capped at [`ClientOptions::request_timeout`].
    pub timeout: Option<Duration>,
    /// A log position that a read must observe. Tokens of other groups are ignored.
    pub read_after: Option<Token>,
    /// The group, for commands that name no key; otherwise the key decides.
    pub group: Option<GroupId>,
}

impl<'a> Submission<'a> {
    /// Creates a submission with level `Commit` and the default timeout.
    #[must_use]
    pub const fn new(command: Command<'a>) -> Self {
        Self { command, level: Level::Commit, timeout: None, read_after: None, group: None }
    }

    /// Appends the request frame, without a number or a timeout.
    #[doc(hidden)]
    pub fn encode(&self, group: GroupId, out: &mut Vec<u8>) {
        let (about, head) = request_head(group, self.level, self.read_after);
        head.encode(out, about, &self.command);
    }

    /// Whether the answer is the same at every node, and comes without waiting for anything but replication.
    fn is_routable(&self) -> bool {
        let command @ Command { op, .. } = self.command.executed();
        let is_routed_extension =
            || Call::arguments_of(&command).is_some() || collections::client_args(&command).is_some();
        (command.reads_keys() || op.writes_keys() || is_routed_extension())
            && !op.is_keyless()
            && self.group.is_none()
            && matches!(self.level, Level::Commit | Level::Accepted)
    }
}

fn request_head(group: GroupId, level: Level, read_after: Option<Token>) -> (About, RequestHead) {
    let token = read_after.filter(|token| token.group == group);
    let (epoch, read_after) = token.map_or((Epoch(0), LogIndex(0)), |token| (token.epoch, token.index));
    (About { group, epoch }, RequestHead { level, read_after, ..RequestHead::default() })
}

/// A position in a group's log. Pass a write's token to a later read to make sure that it observes the write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Token {
    /// The group.
    pub group: GroupId,
    /// The group's epoch at the time of the reply.
    pub epoch: Epoch,
    /// The log index.
    pub index: LogIndex,
    /// How many times the group has permanently lost data.
    pub loss_gen: u64,
}

/// A completed command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Completion<'a> {
    /// The ticket returned on submission.
    pub ticket: Ticket,
    /// The result.
    pub outcome: Outcome<'a>,
}

/// The result of a command. Borrows from the receive buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome<'a> {
    /// The command was executed on committed state, unless it is a quorum write whose reply says `ACCEPTED`.
    Done {
        /// The log position that was written or read.
        token: Token,
        /// The state machine's reply, which may be an error such as `WRONGTYPE`.
        answer: Answer<'a>,
    },
    /// The leader has appended the command to its log.
    Accepted {
        /// The log position of the write.
        token: Token,
    },
    /// The node status requested by [`polling::Client::submit_status`].
    Status {
        /// One JSON object.
        json: &'a str,
    },
    /// The command had no effect and never will.
    Refused(RefusedBy<'a>),
    /// The command may or may not have taken effect.
    Unknown(UnknownCause),
}

/// Why a command was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RefusedBy<'a> {
    /// The reason.
    pub code: RefusalCode,
    /// Two numbers whose meaning depends on `code`.
    pub details: [u64; 2],
    /// A human-readable message.
    pub text: &'a str,
}

impl RefusedBy<'static> {
    /// The deadline passed before the command could have an effect.
    #[doc(hidden)]
    pub const TIMED_OUT: Self = Self {
        code: RefusalCode::Timeout,
        details: [0, 0],
        text: "TIMEOUT the deadline passed; the command had no effect and can be retried",
    };

    /// A retry would have put a refused write behind a later one.
    pub(crate) const OVERTAKEN: Self = Self {
        code: RefusalCode::Overload,
        details: [0, 0],
        text: "OVERLOAD 0 the write was refused and had no effect; it was not retried, because a later one has overtaken it",
    };
}

/// Why the outcome of a command is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum UnknownCause {
    /// The connection was lost after the command was sent.
    #[error("the connection was lost")]
    ConnectionLost,
    /// No answer came in time.
    #[error("the request timed out")]
    Deadline,
    /// The node reported that it does not know the outcome.
    #[error("the node could not confirm the write: {0:?}")]
    Node(RefusalCode),
}

/// Why a command was not queued. It has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum SubmitError {
    /// The window is full. Poll for completions, then submit again.
    #[error("the window is full ({window} commands in flight); poll for completions and retry")]
    Full {
        /// The window size.
        window: usize,
    },
    /// The command, or a part of it, exceeds a size limit.
    #[error("{what} of {given} bytes is longer than the limit of {limit}")]
    TooLarge {
        /// The part that is too large.
        what: &'static str,
        /// Its length in bytes.
        given: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The command cannot carry a request id, so it cannot be made idempotent.
    #[error("{op:?} cannot be made idempotent; only single-slot writes other than lease commands can")]
    NotOnce {
        /// The command's operation.
        op: Op,
    },
    /// The command is malformed, such as a call to a state machine whose name is invalid.
    #[error("the command is malformed; check the name of its state machine")]
    Malformed,
}

/// Why a connection failed or was closed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The options name no address.
    #[error("no address to connect to")]
    NoAddress,
    /// An option exceeds its length limit.
    #[error("{what} of {given} bytes is longer than {limit}")]
    TooLong {
        /// The option.
        what: &'static str,
        /// Its length in bytes.
        given: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The window is not 1 to [`WINDOW_MAX`].
    #[error("window is {window}; allowed is 1 to {WINDOW_MAX}")]
    Window {
        /// The window.
        window: usize,
    },
    /// The address is malformed, or its host name does not resolve.
    #[error("{address}: cannot resolve: {source}")]
    Resolve {
        /// The configured address.
        address: String,
        /// The underlying error.
        source: io::Error,
    },
    /// The connection could not be established, or it broke.
    #[error("{address}: cannot connect: {source}")]
    Unreachable {
        /// The configured address.
        address: String,
        /// The underlying error.
        source: io::Error,
    },
    /// The node did not respond in time.
    #[error("{address}: no answer within {timeout:?}")]
    Silent {
        /// The configured address.
        address: String,
        /// How long we waited.
        timeout: Duration,
    },
    /// The node rejected the connection.
    #[error("{address}: refused: {text}")]
    Rejected {
        /// The configured address.
        address: String,
        /// The reason.
        code: RejectCode,
        /// A human-readable message.
        text: String,
    },
    /// The node belongs to a different cluster than the options name, or than the client has reached before.
    #[error("{address}: belongs to cluster {found}, not {expected}")]
    WrongCluster {
        /// The configured address.
        address: String,
        /// The node's cluster.
        found: String,
        /// The cluster in the options.
        expected: String,
    },
    /// The node sent bytes that are invalid in this version of the native protocol.
    #[error("{address}: {source}")]
    Wire {
        /// The configured address.
        address: String,
        /// The decoding error.
        source: DecodeError,
    },
    /// The node's certificate is not accepted, or it does not speak TLS.
    #[error("{address}: TLS failed: {source}")]
    #[non_exhaustive]
    Tls {
        /// The configured address.
        address: String,
        /// The cause and its remedy.
        source: io::Error,
    },
}

impl ConnectError {
    /// Whether retrying is pointless until the options or the node change.
    #[must_use]
    pub const fn is_permanent(&self) -> bool {
        match self {
            Self::NoAddress | Self::TooLong { .. } | Self::Window { .. } | Self::WrongCluster { .. } => true,
            Self::Tls { .. } => true,
            Self::Rejected { code, .. } => matches!(
                code,
                RejectCode::WrongCluster
                    | RejectCode::WrongVersion
                    | RejectCode::WrongPassword
                    | RejectCode::WrongListener
                    | RejectCode::Malformed
            ),
            Self::Wire { source, .. } => matches!(source, DecodeError::Version { .. } | DecodeError::Magic { .. }),
            Self::Resolve { .. } | Self::Unreachable { .. } | Self::Silent { .. } => false,
        }
    }
}

/// Cluster metadata received in the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// Its name.
    pub name: String,
    /// The node at the other end.
    pub node: NodeId,
    /// How many partitions there are.
    pub partitions: u32,
    /// How many replicas each group had when the cluster was created; `QUORUM CONFIG` can change that.
    pub replicas: u16,
    /// How many of them made a write quorum.
    pub write_quorum: u16,
    /// The native listener address of each node.
    pub addresses: Vec<(NodeId, String)>,
}
