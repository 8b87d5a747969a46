//! A non-blocking connection to one node: connect, handshake, then frames in both directions.
//!
//! This layer knows nothing about commands. It buffers output so that a flush takes one write, and stops accepting
//! requests once the node announces its shutdown.
//!
//! # Bounds
//! Output is limited to [`OUTPUT_BYTES_MAX`] plus one frame. [`Connection::receive`] reads at most [`READS_MAX`] times
//! per call, so that a fast node cannot starve the caller.

use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_engine::control::founding::ClusterIdentity;
use quorate_engine::time::Instant;

use super::endpoint::Endpoint;
use super::security::Tunnel;
use super::stream::Stream;
use super::{ClientOptions, Cluster, ConnectError};
use crate::wire::{Body, Frame, FrameReader, Hello, RefusalCode, RejectCode, Stage, Welcome};

/// Bytes queued above which no further request is encoded.
pub(super) const OUTPUT_BYTES_MAX: usize = 256 << 10;
/// Bytes taken by one read.
const INPUT_BYTES: usize = 64 << 10;
/// Reads in one call.
const READS_MAX: usize = 16;

/// Relaxed: the ids only have to differ.
#[cfg(feature = "tokio")]
static NEXT_ID: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);

/// A connection, from the first attempt to its end.
#[derive(Debug)]
pub(super) struct Connection {
    name: String,
    /// See [`Endpoint::identity`].
    identity: Arc<OnceLock<ClusterIdentity>>,
    #[cfg(feature = "tokio")]
    id: u64,
    stream: Stream,
    phase: Phase,
    /// Deadline for connecting and completing the handshake.
    deadline: Instant,
    timeout: Duration,
    /// Send time of a command that timed out, if nothing has been received since.
    unanswered: Option<Instant>,
    /// When bytes were last received.
    received_at: Instant,
    reader: FrameReader,
    input: Box<[u8]>,
    tunnel: Option<Box<Tunnel>>,
    /// Bytes for the socket, already encrypted if TLS is on.
    output: Vec<u8>,
    /// Bytes at the front of `output` that are sent.
    sent: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    /// The socket is still connecting.
    Opening,
    /// The handshake is in progress.
    Greeting,
    /// Established.
    Up,
    /// The node is shutting down. It answers requests in flight, but new ones might be lost, so none are sent.
    Leaving {
        /// The node's message.
        text: String,
    },
}

impl Connection {
    /// Begins to connect, for `timeout` at most.
    pub(super) fn open(
        endpoint: &Endpoint,
        options: &ClientOptions,
        timeout: Duration,
        now: Instant,
    ) -> Result<Self, ConnectError> {
        let unreachable = |source| ConnectError::Unreachable { address: endpoint.name.clone(), source };
        let stream = Stream::connect(endpoint).map_err(unreachable)?;
        let tunnel = if endpoint.address.is_unix() { Ok(None) } else { endpoint.security.begin(&endpoint.name) };
        let mut tunnel =
            tunnel.map_err(|source| ConnectError::Tls { address: endpoint.name.clone(), source })?.map(Box::new);
        let mut output = Vec::new();
        let hello = Hello::client(&options.cluster, options.password.as_bytes());
        hello.encode(tunnel.as_mut().map_or(&mut output, |tunnel| &mut tunnel.plain));
        Ok(Self {
            name: endpoint.name.clone(),
            identity: Arc::clone(&endpoint.identity),
            #[cfg(feature = "tokio")]
            id: NEXT_ID.fetch_add(1, std::sync::atomic::Ordering::Relaxed),
            stream,
            phase: Phase::Opening,
            deadline: now.saturating_add(timeout),
            timeout,
            unanswered: None,
            received_at: now,
            reader: FrameReader::new(Stage::Answering, options.limits),
            input: vec![0; INPUT_BYTES].into_boxed_slice(),
            tunnel,
            output,
            sent: 0,
        })
    }

    /// Whether the connection is established and the node is not shutting down.
    pub(super) fn is_up(&self) -> bool {
        self.phase == Phase::Up
    }

    /// Returns the connect deadline, if the handshake is incomplete.
    pub(super) fn ends_at(&self) -> Option<Instant> {
        matches!(self.phase, Phase::Opening | Phase::Greeting).then_some(self.deadline)
    }

    /// Drives a connection attempt. Does nothing once the connection is established.
    pub(super) fn advance(&mut self, now: Instant) -> Result<(), ConnectError> {
        if matches!(self.phase, Phase::Up | Phase::Leaving { .. }) {
            return Ok(());
        }
        if now >= self.deadline {
            return Err(self.silence(self.timeout));
        }
        if self.phase == Phase::Opening && self.stream.try_open().map_err(|source| self.unreachable(source))? {
            self.phase = Phase::Greeting;
        }
        Ok(())
    }

    /// If the node is shutting down, returns the error to close with once no request is in flight.
    pub(super) fn farewell(&self) -> Option<ConnectError> {
        let Phase::Leaving { text } = &self.phase else { return None };
        Some(ConnectError::Rejected { address: self.name.clone(), code: RejectCode::Stopping, text: text.clone() })
    }

    /// Whether the connection is established and the output buffer is below its limit.
    pub(super) fn has_room(&self) -> bool {
        let plain_len = self.tunnel.as_ref().map_or(0, |tunnel| tunnel.plain.len());
        self.phase == Phase::Up && plain_len + self.output.len() - self.sent < OUTPUT_BYTES_MAX
    }

    /// Where to write requests, if there is room.
    pub(super) fn output(&mut self) -> Option<&mut Vec<u8>> {
        self.has_room().then(|| self.tunnel.as_mut().map_or(&mut self.output, |tunnel| &mut tunnel.plain))
    }

    /// See [`Stream::prepare_wait`].
    pub(super) fn prepare_wait(&self) -> Option<bool> {
        let has_output = self.sent < self.output.len() || self.tunnel.as_deref().is_some_and(Tunnel::has_output);
        self.stream.prepare_wait(self.phase == Phase::Opening || has_output)
    }

    /// Returns a number that no other connection of the process has, unlike its descriptor.
    #[cfg(feature = "tokio")]
    pub(super) fn id(&self) -> u64 {
        self.id
    }

    /// Writes as much buffered output as the socket accepts.
    pub(super) fn flush(&mut self) -> Result<(), ConnectError> {
        if self.phase == Phase::Opening {
            return Ok(());
        }
        if let Some(tunnel) = &mut self.tunnel {
            tunnel.encrypt(&mut self.output);
        }
        while self.sent < self.output.len() {
            match self.stream.write(&self.output[self.sent..]) {
                Ok(0) => return Err(self.unreachable(ErrorKind::WriteZero.into())),
                Ok(count) => self.sent += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => (),
                Err(error) => return Err(self.unreachable(error)),
            }
        }
        // Compact only when it is cheap: once at least half of the buffer is sent.
        if self.sent * 2 >= self.output.len() {
            self.output.drain(..self.sent);
            self.sent = 0;
        }
        Ok(())
    }

    /// Reads without blocking and passes each post-handshake frame to `on_frame`. Returns the cluster metadata if this
    /// call completed the handshake.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        options: &ClientOptions,
        mut on_frame: impl FnMut(Frame<'_>),
    ) -> Result<Option<Cluster>, ConnectError> {
        let mut cluster = None;
        if self.phase == Phase::Opening {
            return Ok(None);
        }
        for _ in 0..READS_MAX {
            let count = match self.stream.read(now, &mut self.input) {
                Ok(0) => return Err(self.unreachable(ErrorKind::UnexpectedEof.into())),
                Ok(count) => count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(self.unreachable(error)),
            };
            (self.unanswered, self.received_at) = (None, now);
            let bytes = &self.input[..count];
            let bytes = self.tunnel.as_mut().map_or(Ok(bytes), |tunnel| tunnel.decrypt(bytes, &mut self.output));
            let bytes = bytes.map_err(|source| ConnectError::Tls { address: self.name.clone(), source })?;
            let mut frames = self.reader.frames(bytes);
            while let Some(frame) = frames.next() {
                let frame = frame.map_err(|source| ConnectError::Wire { address: self.name.clone(), source })?;
                match frame.body {
                    Body::Welcome(welcome) => {
                        cluster = Some(check_welcome(&self.name, &welcome, options)?);
                        check_identity(&self.name, &welcome, &self.identity)?;
                        self.phase = Phase::Up;
                        frames.enter(Stage::Server);
                    }
                    Body::Reject(reject) => {
                        let (address, text) = (self.name.clone(), reject.text.to_owned());
                        return Err(ConnectError::Rejected { address, code: reject.code, text });
                    }
                    Body::Refusal(refusal) => {
                        if refusal.code == RefusalCode::Stopping {
                            self.phase = Phase::Leaving { text: refusal.text.to_owned() };
                        }
                        on_frame(frame);
                    }
                    _ => on_frame(frame),
                }
            }
            if count < self.input.len() {
                break;
            }
        }
        Ok(cluster)
    }

    /// Closes it so that the kernel stops retransmitting, and a frozen node discards what it has not read. Writes that were given
    /// up could otherwise take effect after later ones.
    pub(super) fn reset(self) {
        self.stream.reset();
    }

    /// Records that a command sent at `sent` has timed out.
    pub(super) fn note_unanswered(&mut self, sent: Instant) {
        self.unanswered = self.unanswered.or(Some(sent));
    }

    /// Returns when bytes were last received.
    pub(super) fn received_at(&self) -> Instant {
        self.received_at
    }

    /// Whether a command has timed out and nothing has been received for `timeout`.
    pub(super) fn is_silent(&self, now: Instant, timeout: Duration) -> bool {
        self.unanswered.is_some_and(|sent| now.since(sent.max(self.received_at)) >= timeout)
    }

    /// Returns the error for an unresponsive node.
    pub(super) fn silence(&self, timeout: Duration) -> ConnectError {
        ConnectError::Silent { address: self.name.clone(), timeout }
    }

    fn unreachable(&self, source: io::Error) -> ConnectError {
        ConnectError::Unreachable { address: self.name.clone(), source }
    }
}

impl AsFd for Connection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

/// Binds the client to the first cluster that has an identity, and refuses the nodes of any other.
fn check_identity(address: &str, welcome: &Welcome<'_>, own: &OnceLock<ClusterIdentity>) -> Result<(), ConnectError> {
    let (found, name) = (welcome.identity(), welcome.cluster);
    match (found, found.map(|found| own.get_or_init(|| found)).or_else(|| own.get())) {
        (Some(found), Some(own)) if found != *own => Err(ConnectError::WrongCluster {
            address: address.to_owned(),
            found: format!("{name} with identity {found}"),
            expected: format!("the one with identity {own} that this client has used"),
        }),
        (None, Some(own)) => Err(ConnectError::Rejected {
            address: address.to_owned(),
            code: RejectCode::NotRegistered,
            text: format!("the node is not in the cluster with identity {own}: it is still starting, or is in another"),
        }),
        _ => Ok(()),
    }
}

fn check_welcome(address: &str, welcome: &Welcome<'_>, options: &ClientOptions) -> Result<Cluster, ConnectError> {
    if !options.cluster.is_empty() && welcome.cluster != options.cluster {
        return Err(ConnectError::WrongCluster {
            address: address.to_owned(),
            found: welcome.cluster.to_owned(),
            expected: options.cluster.clone(),
        });
    }
    Ok(Cluster {
        name: welcome.cluster.to_owned(),
        node: welcome.node,
        partitions: welcome.partitions,
        replicas: welcome.replicas,
        write_quorum: welcome.write_quorum,
        addresses: welcome.addresses.iter().map(|(node, address)| (node, address.to_owned())).collect(),
    })
}
