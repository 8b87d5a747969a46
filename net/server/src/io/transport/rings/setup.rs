//! The Unix sockets under the rings: listening, dialling, doorbells and the end of a connection.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use ::mio::unix::SourceFd;
use ::mio::{Events, Interest, Poll, Token};
use socket2::Socket;

use super::super::address::{Address, ConnId, ListenOptions, ListenerId, PeerAddr};
use super::super::lanes::ACCEPT_BATCH_LEN;
use super::super::outbox::Carrier;
use super::super::pending::{Grace, Pending};
use super::super::settings::{ACCEPT_RETRY, TransportSettings};
use super::super::socket::{self, Blocking, ListenError, ListenSocket};
use super::super::{CloseReason, Handler, TurnStats};
use super::{Conn, Input, READ_BYTES, Rings};
use crate::client::shm::{self, Channel};
use crate::io::clock;

const EVENTS_CAPACITY: usize = 64;
/// Of all listeners. The token of a connection is its index.
const LISTENERS: Token = Token(1 << 30);
/// The ids of listeners begin here, above those of the sockets.
const FIRST_LISTENER: u32 = 1 << 31;

impl Rings {
    pub(in crate::io::transport) fn new(settings: &TransportSettings) -> io::Result<Self> {
        Ok(Self {
            poll: Poll::new()?,
            events: Events::with_capacity(EVENTS_CAPACITY),
            is_signalled: false,
            listeners: Vec::new(),
            accept_at: None,
            conns: Vec::new(),
            active: VecDeque::new(),
            touched: Vec::new(),
            pending: Pending::default(),
            grace: Grace::default(),
            buffer: Vec::new(),
            settings: settings.clone(),
            stats: TurnStats::default(),
        })
    }

    pub(in crate::io::transport) fn listen(&mut self, address: &Address) -> Result<ListenerId, ListenError> {
        let opened = ListenSocket::open(address, ListenOptions::default(), &self.settings, Blocking::No)?;
        self.watch(&opened.socket, LISTENERS).map_err(|source| socket::explain(address.clone(), source))?;
        let number = u32::try_from(self.listeners.len()).expect("there are fewer listeners than descriptors");
        self.listeners.push(Some(opened));
        Ok(ListenerId(FIRST_LISTENER + number))
    }

    /// Returns `None` if the listener is not one of these, or has stopped.
    pub(in crate::io::transport) fn local_address(&self, listener: ListenerId) -> Option<&Address> {
        Some(&self.listeners.get(listener.0.checked_sub(FIRST_LISTENER)? as usize)?.as_ref()?.address)
    }

    pub(in crate::io::transport) fn stop_listening(&mut self, listener: ListenerId) {
        listener.0.checked_sub(FIRST_LISTENER).and_then(|number| self.listeners.get_mut(number as usize)?.take());
    }

    pub(super) fn dial(&mut self, id: ConnId, address: &Address) {
        // A Unix socket connects at once or not at all.
        let dialled = socket::dial(address, &self.settings, Blocking::No)
            .and_then(|(socket, target)| socket.connect(&target).map(|()| socket));
        if let Err(error) = dialled.and_then(|socket| self.install(id, socket, None)) {
            self.pending.closed(id, unreachable_because(&error));
        }
    }

    #[inline(never)]
    pub(super) fn poll_sockets<H: Handler>(&mut self, handler: &mut H) {
        let mut must_accept = self.accept_at.take_if(|at| *at <= clock::now()).is_some();
        if self.is_signalled {
            self.stats.syscalls += 1;
            let polled = self.poll.poll(&mut self.events, Some(Duration::ZERO));
            let (mut tokens, mut len) = ([LISTENERS; EVENTS_CAPACITY], 0);
            for (token, event) in tokens.iter_mut().zip(&self.events) {
                (*token, len) = (event.token(), len + 1);
            }
            // The transport hears only of new events.
            self.is_signalled = polled.is_err() || len == EVENTS_CAPACITY;
            for token in &tokens[..len] {
                must_accept |= *token == LISTENERS;
                self.on_readable(token.0, handler);
            }
        }
        if must_accept {
            (0..self.listeners.len()).for_each(|number| self.accept_from(number, handler));
        }
    }

    fn on_readable<H: Handler>(&mut self, index: usize, handler: &mut H) {
        let Some(conn) = self.conns.get_mut(index).and_then(Option::as_mut) else { return };
        let (id, is_dialling) = (conn.id, conn.channel.is_none());
        if is_dialling {
            match Channel::receive(&conn.socket) {
                Ok(None) => return,
                Ok(channel) => conn.channel = channel,
                Err(error) => return self.finish(id, unreachable_because(&error)),
            }
            self.pending.connected(id);
        }
        self.stats.syscalls += 2;
        match shm::drain_doorbells(&conn.socket) {
            Ok(false) if conn.input == Input::Open => conn.input = Input::Ending,
            Ok(_) => {}
            Err(error) => return self.break_off(id, &error),
        }
        if is_dialling {
            // The handler may add a layer before anything is sent.
            self.deliver_pending(handler);
            self.write(id, handler.outbox());
        }
        self.activate(id);
    }

    fn accept_from<H: Handler>(&mut self, number: usize, handler: &mut H) {
        for _ in 0..ACCEPT_BATCH_LEN {
            let Some(listener) = &self.listeners[number] else { return };
            self.stats.syscalls += 1;
            match listener.socket.accept() {
                Ok((socket, _)) => self.admit(number, socket, handler),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::ConnectionAborted) => {}
                // Out of descriptors or memory.
                Err(_) => {
                    self.accept_at.get_or_insert(clock::now().saturating_add(ACCEPT_RETRY));
                    return;
                }
            }
            if !handler.has_time() {
                break;
            }
        }
        self.accept_at = Some(clock::now());
    }

    /// At the connection limit, or if the other side has gone already, it drops the socket.
    fn admit<H: Handler>(&mut self, number: usize, socket: Socket, handler: &mut H) {
        let ring_bytes = self.settings.socket_send_bytes.map_or(shm::RING_BYTES, |bytes| bytes as usize);
        let Ok(channel) = socket.set_nonblocking(true).and_then(|()| Channel::offer(&socket, ring_bytes)) else {
            return;
        };
        let Some(id) = handler.outbox().open(Carrier::Ring) else { return };
        if self.install(id, socket, Some(channel)).is_err() {
            self.pending.closed(id, CloseReason::Broken { errno: libc::ENOMEM });
        }
        self.stats.events += 1;
        handler.fetched();
        handler.accepted(
            ListenerId(FIRST_LISTENER + u32::try_from(number).expect("listen() checked it")),
            id,
            PeerAddr::Unix,
        );
    }

    fn install(&mut self, id: ConnId, socket: Socket, channel: Option<Channel>) -> io::Result<()> {
        self.watch(&socket, Token(id.index()))?;
        self.buffer.resize(READ_BYTES, 0);
        self.conns.resize_with(self.conns.len().max(id.index() + 1), || None);
        let conn = Conn {
            id,
            socket,
            channel,
            is_active: false,
            idle_turns: 0,
            input: Input::Open,
            is_blocked: false,
            is_timed: false,
        };
        self.conns[id.index()] = Some(conn);
        self.activate(id);
        Ok(())
    }

    fn watch(&self, socket: &Socket, token: Token) -> io::Result<()> {
        self.poll.registry().register(&mut SourceFd(&socket.as_raw_fd()), token, Interest::READABLE)
    }
}

/// When it becomes readable, the transport must call [`Rings::signal`], and must not park in that turn.
impl AsRawFd for Rings {
    fn as_raw_fd(&self) -> RawFd {
        self.poll.as_raw_fd()
    }
}

fn unreachable_because(error: &io::Error) -> CloseReason {
    let fallback = if error.kind() == ErrorKind::UnexpectedEof { libc::ECONNRESET } else { libc::EPROTO };
    CloseReason::Unreachable { errno: error.raw_os_error().unwrap_or(fallback) }
}
