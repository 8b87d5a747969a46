//! The fallback transport for when io_uring is unavailable: non-blocking sockets and epoll, through `mio`.
//!
//! With up to `direct_reads_max` connections, each turn reads all of them without polling, which saves a system call
//! when there is data. Epoll then runs only every [`POLL_EVERY_TURNS`] turns, for accepts, writability and wakeups.
//! With more connections, each turn polls and reads only the ready ones, because a failed read costs twice as much as
//! an empty poll (measured at 300 and 150 ns).
//!
//! ```text
//!   dial ─► Dialling ─► Open ─► Lingering (shut down; discards input until EOF)   ─► Vacant
//!   accepted ────────────┘└───────────────► Gone (`closed` not yet delivered) ───────────▲
//! ```
//!
//! # Invariants
//! - E1. Epoll is edge-triggered, so a connection stays in `ready` until a read is short or empty. The transport parks
//!   only when `ready` is empty.
//! - E2. Write interest is registered exactly while output is blocked or a connect is in progress. Otherwise every read
//!   by a Unix socket's peer would cause a wakeup.
//!
//! # Time and units
//! Epoll timeouts are rounded up to milliseconds, so a park may end up to 1 ms late.
//!
//! # Bounds
//! All connections share one read buffer. A turn reads each connection once while its [lane](super::lanes) is admitted, and the next
//! turn resumes there. Only preferred connections are read repeatedly.
//!
//! # Threads
//! Single owner.

use std::io;
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use ::mio::unix::SourceFd;
use ::mio::{Events, Interest, Poll, Token};
use quorate_engine::time::Instant;

use super::address::{Address, ConnId, ListenOptions, ListenerId};
use super::lanes::Quota;
use super::outbox::Outbox;
use super::pending::{Grace, Pending};
use super::rings::Rings;
use super::settings::TransportSettings;
use super::socket::{Blocking, ListenError, ListenSocket};
use super::waker::Waker;
use super::{Handler, TurnStats, Wait};
use crate::io::clock;

mod conn;
mod deliver;
mod flush;

use conn::Conn;

/// Turns between polls while connections are read directly.
const POLL_EVERY_TURNS: u32 = 16;

/// Events fetched from epoll at a time; what is left comes with the next call.
const EVENTS_CAPACITY: usize = 256;

const WAKER: Token = Token(usize::MAX >> 1);
const RINGS: Token = Token(WAKER.0 - 1);
const FIRST_LISTENER: usize = 1 << 30;

/// A readiness-based transport that uses non-blocking sockets and `mio`.
#[derive(Debug)]
pub struct MioTransport {
    epoll: Epoll,
    waker: Waker,
    pub(super) rings: Rings,
    listeners: Vec<Listener>,
    conns: Vec<Conn>,
    lists: Lists,
    quota: Quota,
    pending: Pending,
    grace: Grace,
    buffer: Box<[u8]>,
    /// Number of connections waiting for writability: connecting, or blocked on output.
    expecting: u32,
    settings: TransportSettings,
    stats: TurnStats,
}

impl MioTransport {
    /// Sets up epoll and the waker.
    ///
    /// # Errors
    /// What the system says: usually that there are no descriptors left.
    pub(super) fn open(settings: &TransportSettings) -> io::Result<Self> {
        let poll = Poll::new()?;
        let waker = Waker::new()?;
        poll.registry().register(&mut SourceFd(&waker.as_raw_fd()), WAKER, Interest::READABLE)?;
        let rings = Rings::new(settings)?;
        poll.registry().register(&mut SourceFd(&rings.as_raw_fd()), RINGS, Interest::READABLE)?;
        Ok(Self {
            epoll: Epoll { poll, events: Events::with_capacity(EVENTS_CAPACITY), turns_since_poll: 0 },
            waker,
            rings,
            listeners: Vec::new(),
            conns: Vec::new(),
            lists: Lists::default(),
            quota: Quota::default(),
            pending: Pending::default(),
            grace: Grace::default(),
            buffer: vec![0; settings.read_buffer_bytes as usize].into_boxed_slice(),
            expecting: 0,
            settings: settings.clone(),
            stats: TurnStats::default(),
        })
    }

    pub(super) fn waker(&self) -> Waker {
        self.waker.clone()
    }

    pub(super) fn socket(&self, conn: ConnId) -> Option<&socket2::Socket> {
        self.conns.get(conn.index()).filter(|it| it.id == conn)?.socket.as_ref()
    }

    pub(super) fn listen(&mut self, address: &Address, options: ListenOptions) -> Result<ListenerId, ListenError> {
        let opened = ListenSocket::open(address, options, &self.settings, Blocking::No)?;
        let number = self.listeners.len();
        let id = ListenerId(u32::try_from(number).expect("there are fewer listeners than descriptors"));
        let token = Token(FIRST_LISTENER + number);
        let registered =
            self.epoll.poll.registry().register(&mut SourceFd(&opened.socket.as_raw_fd()), token, Interest::READABLE);
        if let Err(source) = registered {
            return Err(ListenError::Failed { address: address.clone(), source });
        }
        self.listeners.push(Listener { opened: Some(opened), is_ready: false, retry_at: None });
        Ok(id)
    }

    pub(super) fn local_address(&self, listener: ListenerId) -> Option<&Address> {
        self.listeners.get(listener.0 as usize)?.opened.as_ref().map(|opened| &opened.address)
    }

    pub(super) fn stop_listening(&mut self, listener: ListenerId) {
        if let Some(listener) = self.listeners.get_mut(listener.0 as usize) {
            // Closing the descriptor takes it out of epoll.
            listener.opened = None;
            listener.is_ready = false;
            listener.retry_at = None;
        }
    }

    pub(super) fn turn<H: Handler>(&mut self, handler: &mut H, wait: Wait) -> TurnStats {
        self.stats = TurnStats::default();
        if !self.grace.is_empty() {
            self.end_grace(handler.outbox());
        }
        self.quota.begin_turn();
        self.flush(handler);
        self.deliver_pending(handler);

        let is_direct = self.is_direct();
        self.epoll.turns_since_poll += 1;
        // The poll that waits returns at once if this one would find anything.
        let parks = wait != Wait::No && !is_direct && self.stats.events == 0 && self.can_park(handler.outbox());
        if self.expecting > 0 || (!parks && (!is_direct || self.epoll.turns_since_poll >= POLL_EVERY_TURNS)) {
            self.poll_events(Some(Duration::ZERO), handler);
        }
        self.read_some(handler, is_direct);

        if let Wait::Until(until) = wait
            && self.stats.events == 0
            && self.can_park(handler.outbox())
        {
            let timeout = self.park_time(until, handler.outbox());
            self.poll_events(timeout, handler);
            self.read_some(handler, false);
        }
        self.flush(handler);
        self.stats
    }

    /// Whether few enough connections are open to read them all without polling.
    fn is_direct(&self) -> bool {
        self.lists.open.len() <= self.settings.direct_reads_max as usize
    }

    fn can_park(&self, outbox: &Outbox) -> bool {
        outbox.is_idle()
            && self.lists.ready.is_empty()
            && self.lists.writable.is_empty()
            && self.pending.is_empty()
            && self.listeners.iter().all(|listener| !listener.is_ready)
    }

    fn park_time(&mut self, until: Option<Instant>, outbox: &Outbox) -> Option<Duration> {
        let retries = self.listeners.iter().filter_map(|listener| listener.retry_at);
        let end = retries.chain(until).chain(self.grace.next_end(outbox)).min()?;
        let left = end.since(clock::now());
        // Round up to milliseconds: waking before the deadline would spin.
        Some(Duration::from_millis(u64::try_from(left.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)))
    }
}

#[derive(Debug)]
struct Epoll {
    poll: Poll,
    events: Events,
    turns_since_poll: u32,
}

/// Work lists of connection indexes.
#[derive(Debug, Default)]
struct Lists {
    /// They are open and read, in no order.
    open: Vec<u32>,
    /// They may have unread bytes (E1).
    ready: Vec<u32>,
    /// They can be flushed again, besides those the outbox names.
    writable: Vec<u32>,
    scratch: Vec<u32>,
}

#[derive(Debug)]
struct Listener {
    opened: Option<ListenSocket>,
    /// Connections may be waiting to be accepted.
    is_ready: bool,
    retry_at: Option<Instant>,
}

fn index_of(id: ConnId) -> u32 {
    u32::try_from(id.index()).expect("an index is 32 bits wide")
}

fn errno(error: &io::Error) -> i32 {
    error.raw_os_error().unwrap_or(libc::EIO)
}
