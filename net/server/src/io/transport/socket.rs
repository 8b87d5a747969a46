//! Socket setup shared by both transports.
//!
//! TCP sockets use `TCP_NODELAY`, because each turn already batches its output. Connections between nodes time out when
//! the remote host stops responding. Addresses can be rebound after a restart. A stale Unix socket file is replaced,
//! but one in use is not.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::Path;

use socket2::{Domain, SockAddr, Socket, TcpKeepalive, Type};
use thiserror::Error;

use super::address::{Address, ListenOptions, PeerAddr, PortSharing, Remote};
use super::settings::{CLIENT_SILENCE, NODE_SILENCE, TransportSettings};

/// Why a listener could not be opened.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ListenError {
    /// The address is in use.
    #[error("{address} is taken by another process; stop that one, or choose another address")]
    Taken {
        /// The address asked for.
        address: Address,
    },
    /// Permission was denied.
    #[error("listening at {address} is not permitted; ports below 1024 and foreign directories need privileges")]
    Denied {
        /// The address asked for.
        address: Address,
    },
    /// No interface has this address.
    #[error("{address} is not an address of this machine")]
    NotLocal {
        /// The address asked for.
        address: Address,
    },
    /// Any other system error.
    #[error("cannot listen at {address}")]
    Failed {
        /// The address asked for.
        address: Address,
        /// The underlying error.
        source: io::Error,
    },
}

/// A socket that listens. Removes its file when dropped, if it has one.
#[derive(Debug)]
pub(super) struct ListenSocket {
    pub(super) socket: Socket,
    pub(super) address: Address,
}

impl ListenSocket {
    /// Binds and listens; `Blocking` is what the transport's way of accepting needs.
    pub(super) fn open(
        address: &Address,
        options: ListenOptions,
        settings: &TransportSettings,
        blocking: Blocking,
    ) -> Result<Self, ListenError> {
        match try_listen(address, options, settings, blocking) {
            Ok(socket) => {
                let address = actual_address(&socket, address);
                Ok(Self { socket, address })
            }
            Err(source) => Err(explain(address.clone(), source)),
        }
    }
}

impl Drop for ListenSocket {
    fn drop(&mut self) {
        if let Address::Unix(path) = &self.address {
            // The file may already have been removed.
            let _ = std::fs::remove_file(path);
        }
    }
}

/// Whether calls on a socket may wait in the kernel. io_uring needs sockets that may: on others it reports `EAGAIN`
/// instead of waiting on our behalf.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Blocking {
    #[cfg(target_os = "linux")]
    Yes,
    No,
}

/// Grows the process's table of descriptors in advance. Each doubling stops a thread for milliseconds, while Linux waits for
/// the other processors (`expand_fdtable`). A failure only leaves that for later.
pub(super) fn reserve_descriptors(connections: u32) {
    /// Their table takes 2 MiB.
    const RESERVED_MAX: u64 = 1 << 18;
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX);
    // A node has other files too.
    let count = (2 * u64::from(connections)).min(limit).min(RESERVED_MAX);
    if let (Ok(socket), Ok(last)) = (Socket::new(Domain::UNIX, Type::STREAM, None), count.saturating_sub(1).try_into())
    {
        _ = rustix::io::fcntl_dupfd_cloexec(&socket, last);
    }
}

/// Makes a socket to connect to a node with, and the address in the form in which the kernel wants it.
pub(super) fn dial(
    address: &Address,
    settings: &TransportSettings,
    blocking: Blocking,
) -> io::Result<(Socket, SockAddr)> {
    let target = sock_addr(address)?;
    let socket = Socket::new(target.domain(), Type::STREAM, None)?;
    socket.set_nonblocking(blocking == Blocking::No)?;
    adjust(&socket, address.is_tcp(), settings)?;
    if address.is_tcp() {
        end_when_silent(&socket)?;
    }
    Ok((socket, target))
}

/// Configures an accepted socket and returns the peer's address.
pub(super) fn welcome(socket: &Socket, listener: &Address, settings: &TransportSettings) -> io::Result<PeerAddr> {
    adjust(socket, listener.is_tcp(), settings)?;
    if !listener.is_tcp() {
        return Ok(PeerAddr::Unix);
    }
    // A peer that has already reset the connection has no address. The first read detects the reset.
    let unknown = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0));
    Ok(PeerAddr::Tcp(socket.peer_addr().ok().and_then(|address| address.as_socket()).unwrap_or(unknown)))
}

impl Address {
    fn is_tcp(&self) -> bool {
        matches!(self, Self::Tcp(_))
    }
}

fn sock_addr(address: &Address) -> io::Result<SockAddr> {
    match address {
        Address::Tcp(address) => Ok((*address).into()),
        Address::Unix(path) => SockAddr::unix(path),
    }
}

fn adjust(socket: &Socket, is_tcp: bool, settings: &TransportSettings) -> io::Result<()> {
    if is_tcp {
        socket.set_tcp_nodelay(true)?;
    }
    if let Some(bytes) = settings.socket_send_bytes {
        socket.set_send_buffer_size(bytes as usize)?;
    }
    if let Some(bytes) = settings.socket_receive_bytes {
        socket.set_recv_buffer_size(bytes as usize)?;
    }
    Ok(())
}

/// Makes the kernel close the connection, idle or not, if the remote host is unresponsive for [`NODE_SILENCE`].
fn end_when_silent(socket: &Socket) -> io::Result<()> {
    let third = NODE_SILENCE / 3;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(third).with_interval(third).with_retries(2))?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(NODE_SILENCE))?;
    Ok(())
}

fn try_listen(
    address: &Address,
    options: ListenOptions,
    settings: &TransportSettings,
    blocking: Blocking,
) -> io::Result<Socket> {
    let target = sock_addr(address)?;
    let socket = Socket::new(target.domain(), Type::STREAM, None)?;
    socket.set_nonblocking(blocking == Blocking::No)?;
    if address.is_tcp() {
        socket.set_reuse_address(true)?;
        if target.domain() == Domain::IPV6 {
            socket.set_only_v6(true)?;
        }
        if options.port == PortSharing::Shared {
            socket.set_reuse_port(true)?;
        }
    }
    // The receive window of accepted sockets is decided by the listener's buffer.
    adjust(&socket, address.is_tcp(), settings)?;
    // Accepted sockets inherit it.
    match options.remote {
        Remote::Node if address.is_tcp() => end_when_silent(&socket)?,
        // Keep idle clients, but detect dead hosts.
        Remote::Client if address.is_tcp() => {
            let probes =
                TcpKeepalive::new().with_time(CLIENT_SILENCE).with_interval(CLIENT_SILENCE / 10).with_retries(3);
            socket.set_tcp_keepalive(&probes)?;
        }
        Remote::Node | Remote::Client => {}
    }
    if let Err(error) = socket.bind(&target) {
        let Address::Unix(path) = address else { return Err(error) };
        if !is_stale_socket(path, &target) {
            return Err(error);
        }
        std::fs::remove_file(path)?;
        socket.bind(&target)?;
    }
    socket.listen(i32::try_from(options.backlog).unwrap_or(i32::MAX))?;
    Ok(socket)
}

/// Removes a socket file that a killed process has left behind, if there is one.
pub(crate) fn remove_stale(path: &Path) {
    if SockAddr::unix(path).is_ok_and(|target| is_stale_socket(path, &target)) {
        let _ = std::fs::remove_file(path);
    }
}

/// Whether `path` is a socket file without a listener.
fn is_stale_socket(path: &Path, target: &SockAddr) -> bool {
    use std::os::unix::fs::FileTypeExt as _;
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    let Ok(knock) = Socket::new(Domain::UNIX, Type::STREAM, None) else { return false };
    // Do not block on a full accept queue, which means that there is a listener.
    if knock.set_nonblocking(true).is_err() {
        return false;
    }
    is_socket && knock.connect(target).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

fn actual_address(socket: &Socket, asked: &Address) -> Address {
    match (asked, socket.local_addr().ok().and_then(|address| address.as_socket())) {
        (Address::Tcp(_), Some(bound)) => Address::Tcp(bound),
        _ => asked.clone(),
    }
}

/// Classifies an error from `bind` or `listen`.
pub(crate) fn explain(address: Address, source: io::Error) -> ListenError {
    match source.kind() {
        io::ErrorKind::AddrInUse => ListenError::Taken { address },
        io::ErrorKind::PermissionDenied => ListenError::Denied { address },
        io::ErrorKind::AddrNotAvailable => ListenError::NotLocal { address },
        _ => ListenError::Failed { address, source },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(address: &Address) -> Result<ListenSocket, ListenError> {
        ListenSocket::open(address, ListenOptions::default(), &TransportSettings::default(), Blocking::No)
    }

    #[test]
    fn port_0_becomes_the_port_that_was_chosen_and_is_then_taken() {
        let any = Address::Tcp("127.0.0.1:0".parse().unwrap());
        let first = open(&any).unwrap();
        assert_ne!(first.address, any);
        assert!(matches!(open(&first.address), Err(ListenError::Taken { .. })));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn connections_of_nodes_are_over_when_nobody_is_heard_and_those_of_clients_stay() {
        let limit = |socket: &Socket| (socket.tcp_user_timeout().unwrap(), socket.keepalive().unwrap());
        let settings = TransportSettings::default();
        for (remote, expected) in [(Remote::Node, (Some(NODE_SILENCE), true)), (Remote::Client, (None, true))] {
            let any = Address::Tcp("127.0.0.1:0".parse().unwrap());
            let options = ListenOptions { remote, ..ListenOptions::default() };
            let listener = ListenSocket::open(&any, options, &settings, Blocking::Yes).unwrap();
            let (dialled, target) = dial(&listener.address, &settings, Blocking::Yes).unwrap();
            dialled.connect(&target).unwrap();
            let (accepted, _) = listener.socket.accept().unwrap();
            assert_eq!(limit(&dialled), (Some(NODE_SILENCE), true), "only nodes are dialled");
            assert_eq!(limit(&accepted), expected, "{remote:?}");
        }
    }

    #[test]
    fn a_foreign_address_is_named() {
        let foreign = Address::Tcp("192.0.2.1:0".parse().unwrap());
        assert!(matches!(open(&foreign), Err(ListenError::NotLocal { address }) if address == foreign));
    }

    #[test]
    fn a_socket_file_left_behind_is_replaced_but_one_in_use_and_a_plain_file_are_not() {
        let directory = std::env::temp_dir().join(format!("quorate-socket-test-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let path = directory.join("door");
        let address = Address::Unix(path.clone());

        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        let first = open(&address).unwrap();
        assert!(matches!(open(&address), Err(ListenError::Taken { .. })));
        drop(first);
        assert!(!path.exists());

        std::fs::write(&path, b"not a socket").unwrap();
        assert!(open(&address).is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"not a socket");
        std::fs::remove_dir_all(&directory).unwrap();
    }
}
