//! Network I/O for one CPU's event loop, over io_uring or mio, and shared memory beside either.
//!
//! One thread owns a transport with its listeners and connections; only the [`Waker`] is shared. Each call to
//! [`turn`](AnyTransport::turn) flushes queued output, fetches events from the kernel, delivers them to the
//! [`Handler`], and flushes again. Messages caused by a request therefore leave in the turn that received it, batched
//! into one send per connection.
//!
//! ```text
//!          ┌───────────────────────────────── turn ─────────────────────────────────┐
//!          flush ─► fetch ─► fetched() ─► accepted / connected / received / ..    ─► flush
//!            ▲                                       │                                ▲
//!            └────────── Outbox: buffer(conn), connect, close, pause ◄────────────────┘
//! ```
//!
//! # Invariants
//! - T1. `closed` is called once for each connection that was given an id, and no callback for it follows.
//! - T2. Bytes are sent in the order they were queued, and delivered in the order the peer sent them.
//! - T3. `fetched` is called after bytes are read from the kernel and before the `received` that delivers them.
//! - T4. A backlog on other connections does not delay a [preferred](Outbox::prefer) one: each turn has a bounded read
//!   budget for the others, and a separate one for it. Likewise, short input goes ahead of long input and new connections.
//!
//! # Time and units
//! A transport reads the clock only to time out slow closes, retry accepts and compute how long to park.
//!
//! # Bounds
//! See [`TransportSettings`]. At a limit, the [`Outbox`] returns an error or the data waits in the kernel.
//!
//! # Threads
//! A transport is created on the thread that uses it and never leaves it.

use std::fmt;
use std::path::PathBuf;

use quorate_engine::time::Instant;
use thiserror::Error;

mod address;
mod buffer;
mod lanes;
mod layer;
pub(crate) mod memory;
mod mio;
mod outbox;
mod pending;
mod rings;
mod settings;
mod socket;
#[cfg_attr(not(target_os = "linux"), path = "transport/no_uring.rs")]
mod uring;
mod waker;
mod watchdog;

pub use self::mio::MioTransport;
pub use address::{Address, ConnId, ListenOptions, ListenerId, PeerAddr, PortSharing, Remote};
pub use buffer::SendBuffer;
pub(crate) use lanes::{BULK_BYTES_MIN, BULK_WAITS_MAX};
pub(crate) use layer::{Layer, Progress, deliver};
pub use outbox::{Close, Outbox, Refused};
use rings::Rings;
pub use settings::{ACCEPT_RETRY, CLOSE_GRACE, NODE_SILENCE, SettingsError, TransportSettings};
pub use socket::ListenError;
pub(crate) use socket::{explain as explain_listen, remove_stale as remove_stale_socket};
pub use uring::{UringRefusal, UringTransport};
pub use waker::Waker;
pub(crate) use watchdog::{Watchdog, shortest_round_trip};

/// Callbacks through which a transport delivers network events.
///
/// ```
/// use quorate_server::io::transport::{CloseReason, ConnId, Handler, ListenerId, Outbox, PeerAddr};
///
/// /// Sends back what comes in.
/// struct Echo {
///     outbox: Outbox,
/// }
///
/// impl Handler for Echo {
///     fn fetched(&mut self) {}
///     fn accepted(&mut self, _listener: ListenerId, _conn: ConnId, _peer: PeerAddr) {}
///     fn connected(&mut self, _conn: ConnId) {}
///     fn received(&mut self, conn: ConnId, bytes: &[u8]) {
///         if self.outbox.send(conn, bytes).is_err() {
///             self.outbox.pause_reading(conn);
///         }
///     }
///     fn drained(&mut self, conn: ConnId) {
///         self.outbox.resume_reading(conn);
///     }
///     fn closed(&mut self, _conn: ConnId, _reason: CloseReason) {}
///     fn outbox(&mut self) -> &mut Outbox {
///         &mut self.outbox
///     }
/// }
/// ```
pub trait Handler {
    /// Called after fetching from the kernel, so that the handler can read the clock. Everything delivered until the
    /// next call arrived before this one (T3).
    fn fetched(&mut self);

    /// Whether a turn that has received something is always followed by another one at once. A busy turn may then leave its
    /// sends to that one, where they join what was written in between.
    fn turns_again(&self) -> bool {
        false
    }

    /// Whether the input of this turn has been only a few requests. The transport may then read a bounded amount beyond its budget,
    /// so that large requests share sends as small ones do.
    fn is_turn_light(&self) -> bool {
        false
    }

    /// Whether the turn may go on. If not, the transport leaves all but a small share of its input, sends and closes to the next one.
    fn has_time(&mut self) -> bool {
        true
    }

    /// Whether long input and new connections wait for a later turn, because earlier work should finish first.
    fn postpones_bulk(&self) -> bool {
        false
    }

    /// Whether the input that is about to be delivered should be discarded, and `conn` closed, if the peer has reset it meanwhile.
    /// Finding that out takes a system call.
    fn discards_if_reset(&self, _conn: ConnId) -> bool {
        false
    }

    /// A peer has connected to `listener`.
    fn accepted(&mut self, listener: ListenerId, conn: ConnId, peer: PeerAddr);

    /// A connection started with [`Outbox::connect`] is established.
    fn connected(&mut self, conn: ConnId);

    /// Delivers received bytes. The slice is never empty and may end anywhere, so the handler does the framing.
    fn received(&mut self, conn: ConnId, bytes: &[u8]);

    /// Queued output of `conn` fell to the low-water mark after a flush had begun with more than the high one.
    fn drained(&mut self, conn: ConnId);

    /// The peer has shut down its sending side, but may still read. The default closes the connection after a flush. A
    /// handler with pending replies should send them first and then close.
    fn ended(&mut self, conn: ConnId) {
        self.outbox().close(conn, Close::AfterFlush);
    }

    /// The connection has closed. Called once, when `conn` is already stale (T1).
    fn closed(&mut self, conn: ConnId, reason: CloseReason);

    /// The outbox of this transport; always the same one.
    fn outbox(&mut self) -> &mut Outbox;
}

/// Why a connection closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CloseReason {
    /// [`Outbox::close`] asked for it.
    Asked,
    /// The peer closed its side first.
    Ended,
    /// The connection could not be opened.
    Unreachable {
        /// The system's error number.
        errno: i32,
    },
    /// The connection broke: reset by the peer, timed out, route lost.
    Broken {
        /// The system's error number.
        errno: i32,
    },
}

impl fmt::Display for CloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Asked => write!(f, "closed by us"),
            Self::Ended => write!(f, "closed by the peer"),
            Self::Unreachable { errno } => {
                write!(f, "cannot connect: {}", std::io::Error::from_raw_os_error(*errno))
            }
            Self::Broken { errno } => {
                write!(f, "connection lost: {}", std::io::Error::from_raw_os_error(*errno))
            }
        }
    }
}

/// Whether a turn that finds nothing returns or parks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Returns at once.
    No,
    /// Parks until an event arrives, the [`Waker`] fires or the deadline passes. `None` means no deadline.
    Until(Option<Instant>),
}

/// What one turn did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TurnStats {
    /// Calls to the handler other than `fetched`, and wakes. 0: the turn was empty, so yield or park.
    pub events: u32,
    /// System calls made.
    pub syscalls: u32,
    /// Bytes delivered.
    pub bytes: u64,
    /// Bytes sent.
    pub bytes_sent: u64,
}

/// Which implementation to use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IoChoice {
    /// io_uring if it works here, else readiness.
    #[default]
    Auto,
    /// io_uring, or an error.
    Uring,
    /// Readiness (epoll).
    Mio,
}

/// The selected implementation and the reason for it. Printed at startup and shown by `INFO`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    /// `io_uring` or `mio`.
    pub driver: &'static str,
    /// One sentence without a full stop.
    pub reason: String,
}

/// Why no transport could be opened.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum OpenError {
    /// A setting is out of range.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// io_uring was asked for and cannot be used.
    #[error("{refusal}; allow it, or choose io = \"auto\" or \"mio\"")]
    Uring {
        /// What is missing.
        refusal: UringRefusal,
    },
    /// The system is out of descriptors or memory.
    #[error("cannot set up readiness-based input and output: {source}; see the limit on open files (ulimit -n)")]
    Mio {
        /// The underlying error.
        source: std::io::Error,
    },
}

/// Opens a transport for the calling thread. io_uring is selected only after a successful probe.
///
/// # Errors
/// `Settings` for a value out of range, `Uring` if it was asked for and is refused, `Mio` if the system has no
/// descriptors left.
pub fn open(choice: IoChoice, settings: &TransportSettings) -> Result<(AnyTransport, Choice), OpenError> {
    settings.check()?;
    socket::reserve_descriptors(settings.connections_max);
    if choice == IoChoice::Mio {
        return open_mio(settings, "asked for".to_owned());
    }
    match (uring::open(settings), choice) {
        (Ok((transport, reason)), _) => {
            Ok((AnyTransport::Uring(Box::new(transport)), Choice { driver: "io_uring", reason }))
        }
        (Err(refusal), IoChoice::Uring) => Err(OpenError::Uring { refusal }),
        (Err(refusal), _) => open_mio(settings, refusal.to_string()),
    }
}

fn open_mio(settings: &TransportSettings, reason: String) -> Result<(AnyTransport, Choice), OpenError> {
    let transport = MioTransport::open(settings).map_err(|source| OpenError::Mio { source })?;
    Ok((AnyTransport::Mio(Box::new(transport)), Choice { driver: "mio", reason }))
}

/// The transport of one CPU. Both implementations behave alike, which one suite of tests checks.
#[derive(Debug)]
pub enum AnyTransport {
    /// The io_uring transport, available only on Linux.
    Uring(Box<UringTransport>),
    /// The readiness-based transport.
    Mio(Box<MioTransport>),
}

impl AnyTransport {
    /// Runs one turn: flushes output, fetches events, delivers them to `handler`, and flushes again.
    ///
    /// Cost: an empty turn with [`Wait::No`] is a few loads and no system call over io_uring, and over readiness one
    /// failing read for each of a few connections or one poll for many. No allocation once the buffers have grown to what
    /// the load needs.
    pub fn turn<H: Handler>(&mut self, handler: &mut H, wait: Wait) -> TurnStats {
        let has_rings = self.rings().is_used(handler.outbox());
        let wait = if has_rings { self.rings_mut().begin_turn(handler, wait) } else { wait };
        let stats = match self {
            Self::Uring(transport) => transport.turn(handler, wait),
            Self::Mio(transport) => transport.turn(handler, wait),
        };
        if has_rings { self.rings_mut().end_turn(handler, stats) } else { stats }
    }

    /// Sends the most urgent output ahead of the next turn.
    pub(crate) fn flush(&mut self, outbox: &mut Outbox) {
        self.rings_mut().flush(outbox);
        match self {
            Self::Uring(transport) => transport.flush_now(outbox),
            Self::Mio(transport) => _ = transport.flush_batch(outbox),
        }
    }

    /// Listens at `address`. Connections come as [`Handler::accepted`].
    ///
    /// # Errors
    /// `Taken`, `Denied`, `NotLocal`, or `Failed` with the underlying error.
    pub fn listen(&mut self, address: &Address, options: ListenOptions) -> Result<ListenerId, ListenError> {
        match self {
            Self::Uring(transport) => transport.listen(address, options),
            Self::Mio(transport) => transport.listen(address, options),
        }
    }

    /// Listens at a Unix socket whose connections carry their bytes in shared memory, on Linux. Each ring has
    /// [`socket_send_bytes`](TransportSettings::socket_send_bytes), or 256 KiB.
    ///
    /// # Errors
    /// As [`listen`](Self::listen).
    pub fn listen_shared(&mut self, path: PathBuf) -> Result<ListenerId, ListenError> {
        self.rings_mut().listen(&Address::Unix(path))
    }

    /// Returns the bound address of `listener`, including a port chosen by the system. `None` once it has stopped.
    #[must_use]
    pub fn local_address(&self, listener: ListenerId) -> Option<&Address> {
        self.rings().local_address(listener).or_else(|| match self {
            Self::Uring(transport) => transport.local_address(listener),
            Self::Mio(transport) => transport.local_address(listener),
        })
    }

    /// Stops listening, at the latest in the next turn; accepted connections stay.
    pub fn stop_listening(&mut self, listener: ListenerId) {
        self.rings_mut().stop_listening(listener);
        match self {
            Self::Uring(transport) => transport.stop_listening(listener),
            Self::Mio(transport) => transport.stop_listening(listener),
        }
    }

    /// Returns a handle with which other threads can wake this transport.
    #[must_use]
    pub fn waker(&self) -> Waker {
        match self {
            Self::Uring(transport) => transport.waker(),
            Self::Mio(transport) => transport.waker(),
        }
    }

    /// Whether the kernel has events for the next turn. Only io_uring tells without a system call, so readiness always says no.
    pub(crate) fn has_input(&mut self) -> bool {
        match self {
            Self::Uring(transport) => transport.has_input(),
            Self::Mio(_) => false,
        }
    }

    /// Returns the socket of a connection, unless that is closed or uses shared memory.
    pub(crate) fn socket(&self, conn: ConnId) -> Option<&socket2::Socket> {
        match self {
            Self::Uring(transport) => transport.socket(conn),
            Self::Mio(transport) => transport.socket(conn),
        }
    }

    #[inline]
    fn rings(&self) -> &Rings {
        match self {
            Self::Uring(transport) => &transport.rings,
            Self::Mio(transport) => &transport.rings,
        }
    }

    fn rings_mut(&mut self) -> &mut Rings {
        match self {
            Self::Uring(transport) => &mut transport.rings,
            Self::Mio(transport) => &mut transport.rings,
        }
    }
}
