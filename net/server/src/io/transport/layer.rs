//! A protocol between a socket and its handler, such as TLS. The handler reads and writes plaintext as on any connection.
//!
//! Output waits in the outbox, under its limits, until the handshake is over. A connection without a layer pays one branch.

use std::fmt::Debug;
use std::io::ErrorKind;

use quorate_engine::ids::NodeId;
use socket2::Socket;

use super::Handler;
use super::address::ConnId;
use super::outbox::Close;

/// Transforms the bytes of one connection. `wire` takes what is to be sent to the socket.
pub(crate) trait Layer: Debug + Send + Sync {
    /// Takes bytes from the socket, and puts those for the handler into `plain`, which is empty.
    fn receive(&mut self, bytes: &[u8], plain: &mut Vec<u8>, wire: &mut Vec<u8>) -> Progress;

    /// Takes the handler's output. Returns `false`, and takes nothing, during the handshake.
    fn send(&mut self, plain: &[u8], wire: &mut Vec<u8>) -> bool;

    /// Ends the output. May be called more than once.
    fn close(&mut self, wire: &mut Vec<u8>);

    /// Whether the other end still owes part of a handshake.
    fn is_handshaking(&self) -> bool;

    /// Whether the credentials of the other end allow it to act as `node`.
    fn permits(&self, node: NodeId) -> bool;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Continue,
    /// The other end will send nothing more.
    End,
    /// Later bytes pass unchanged.
    Remove,
    /// The connection is closed once `wire` is sent.
    Fail,
}

/// As [`deliver`], subject to [`Handler::discards_if_reset`]. A read reports a reset only after the bytes that came before it.
#[inline]
pub(super) fn deliver_unless_reset<H: Handler>(handler: &mut H, conn: ConnId, socket: Option<&Socket>, bytes: &[u8]) {
    if handler.discards_if_reset(conn) && socket.is_some_and(is_reset) {
        tracing::info!("discarded the unread requests of a client that has reset its connection");
        handler.outbox().close(conn, Close::Now);
    } else {
        deliver(handler, conn, bytes);
    }
}

#[cold]
fn is_reset(socket: &Socket) -> bool {
    socket.peer_addr().is_err_and(|error| error.kind() == ErrorKind::NotConnected)
}

/// Passes bytes from a socket to the handler.
#[inline]
pub(crate) fn deliver<H: Handler>(handler: &mut H, conn: ConnId, bytes: &[u8]) {
    let Some((plain, progress)) = handler.outbox().decode(conn, bytes) else {
        handler.outbox().record_input(conn.index);
        return handler.received(conn, bytes);
    };
    if !plain.is_empty() {
        handler.outbox().record_input(conn.index);
        handler.received(conn, &plain);
    }
    handler.outbox().recycle(plain);
    // Some clients wait for the answer to this before they close the socket.
    if progress == Progress::End && handler.outbox().is_open(conn) {
        handler.ended(conn);
    }
}
