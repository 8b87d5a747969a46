//! The non-blocking byte stream of a connection: a socket, or [shared memory](crate::shm) beside one.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_engine::time::Instant;
use socket2::{Domain, Protocol, Socket, Type};

use crate::endpoint::Endpoint;
use crate::shm::{self, Channel};

/// How often a client that only polls looks for the end of a connection through shared memory, which takes a system call.
const CHECK_SOCKET_EVERY: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(super) struct Stream {
    socket: Socket,
    shared: Option<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    /// `None` until the node has sent the memory.
    channel: Option<Channel>,
    /// Whether doorbells have been asked for. Relaxed: the client has one owner.
    has_slept: AtomicBool,
    check_at: Instant,
    has_ended: bool,
}

impl Stream {
    /// Begins to connect.
    pub(super) fn connect(endpoint: &Endpoint) -> io::Result<Self> {
        let domain = endpoint.address.domain();
        let socket = Socket::new(domain, Type::STREAM, (domain != Domain::UNIX).then_some(Protocol::TCP))?;
        socket.set_nonblocking(true)?;
        if domain != Domain::UNIX {
            socket.set_tcp_nodelay(true)?;
        }
        match socket.connect(&endpoint.address) {
            Err(error) if error.raw_os_error() != Some(nix::libc::EINPROGRESS) => Err(error),
            Ok(()) | Err(_) => Ok(Self { socket, shared: endpoint.is_shared().then(Shared::default) }),
        }
    }

    /// Returns whether connecting has finished.
    pub(super) fn try_open(&mut self) -> io::Result<bool> {
        if let Some(shared) = &mut self.shared {
            shared.channel = Channel::receive(&self.socket)?;
            return Ok(shared.channel.is_some());
        } else if let Some(error) = self.socket.take_error()? {
            return Err(error);
        }
        match self.socket.peer_addr() {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::NotConnected => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Closes it, with a reset if it is TCP.
    pub(super) fn reset(self) {
        // At worst it is closed in the ordinary way.
        let _ = self.socket.set_linger(Some(Duration::ZERO));
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(channel) = self.shared.as_mut().and_then(|shared| shared.channel.as_mut()) else {
            return self.socket.write(bytes);
        };
        or_would_block(channel.write(&self.socket, bytes)?)
    }

    pub(super) fn read(&mut self, now: Instant, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(Shared { channel: Some(channel), has_slept, check_at, has_ended }) = &mut self.shared else {
            return self.socket.read(buffer);
        };
        if core::mem::take(has_slept.get_mut()) || now >= *check_at {
            channel.cancel_sleep();
            *check_at = now.saturating_add(CHECK_SOCKET_EVERY);
            *has_ended = !shm::drain_doorbells(&self.socket)?;
        }
        let len = channel.read(&self.socket, buffer)?;
        if *has_ended { Ok(len) } else { or_would_block(len) }
    }

    /// Prepares to wait for the socket. Returns whether that must include writability, or `None` if there is work already.
    pub(super) fn prepare_wait(&self, wants_write: bool) -> Option<bool> {
        let Some(Shared { channel, has_slept, .. }) = &self.shared else { return Some(wants_write) };
        has_slept.store(true, Ordering::Relaxed);
        channel.as_ref().is_none_or(|channel| channel.prepare_sleep(true, wants_write)).then_some(false)
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn or_would_block(len: usize) -> io::Result<usize> {
    if len == 0 { Err(ErrorKind::WouldBlock.into()) } else { Ok(len) }
}
