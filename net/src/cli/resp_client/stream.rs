//! A blocking connection to a node, with or without TLS.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::panic::AssertUnwindSafe;

use rustls::{ClientConnection, StreamOwned};

use crate::client::Security;
use crate::client::tls::{explained, server_name};

#[derive(Debug)]
pub(in crate::cli) enum Stream {
    Plain(TcpStream),
    Tls(AssertUnwindSafe<Box<StreamOwned<ClientConnection, TcpStream>>>),
}

impl Stream {
    /// Completes the handshake, if there is one. `address` is `HOST:PORT`.
    pub(in crate::cli) fn open(mut socket: TcpStream, address: &str, security: &Security) -> io::Result<Self> {
        let Some(config) = security.tls() else { return Ok(Self::Plain(socket)) };
        let mut connection =
            server_name(address).and_then(|name| ClientConnection::new(config, name)).map_err(explained)?;
        while connection.is_handshaking() {
            connection.complete_io(&mut socket).map_err(|error| match error.kind() {
                io::ErrorKind::WouldBlock => io::Error::other("no answer; check that the node runs with [tls]"),
                _ => error.downcast().map_or_else(|error| error, explained),
            })?;
        }
        Ok(Self::Tls(AssertUnwindSafe(Box::new(StreamOwned::new(connection, socket)))))
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.read(buffer),
            Self::Tls(stream) => stream.read(buffer),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.write(bytes),
            Self::Tls(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(stream) => stream.flush(),
            Self::Tls(stream) => stream.flush(),
        }
    }
}
