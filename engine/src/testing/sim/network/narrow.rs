//! A link that drops large packets, as with a wrong MTU.
//!
//! Handshakes and the core's messages pass. A connection delivers nothing from its first large replication message on, until it is
//! closed. The daemon's [`DataPath`] judges the link from those closes.

use core::time::Duration;

use crate::base::ids::NodeId;
use crate::protocol::topology::data_path::{DataPath, Interval};

/// When the daemon closes a connection that makes no progress.
const STALL_MAX: Duration = Duration::from_millis(900);

#[derive(Debug, Default)]
pub(super) struct Narrow {
    /// The lower id first.
    ends: Option<(NodeId, NodeId)>,
    packet_bytes_max: usize,
    is_dropping: bool,
    /// The connection that has lost a packet, and how long ago.
    stalled: Option<(u64, Duration)>,
    /// After a drop, the daemon tests each connection with large packets.
    has_dropped: bool,
    path: DataPath,
}

impl Narrow {
    pub(super) fn between(ends: (NodeId, NodeId), packet_bytes_max: usize) -> Self {
        Self { ends: Some(ends), packet_bytes_max, is_dropping: true, ..Self::default() }
    }

    pub(super) fn heal(&mut self) {
        self.is_dropping = false;
    }

    pub(super) fn record_sent(&mut self, ends: (NodeId, NodeId), connection: u64, len_bytes: usize) {
        if self.ends == Some(ends) && len_bytes > self.packet_bytes_max {
            self.send_large(connection);
        }
    }

    /// Returns whether to close the link's open connection.
    pub(super) fn review(&mut self, open: Option<u64>, interval: Interval) -> bool {
        self.stalled = self.stalled.filter(|(it, _)| Some(*it) == open).map(|(it, age)| (it, age + interval.length));
        if let Some(connection) = open.filter(|_| self.has_dropped) {
            self.send_large(connection);
        }
        let is_dropped = self.stalled.is_some_and(|(_, age)| age >= STALL_MAX);
        if is_dropped {
            self.has_dropped = true;
            self.path.record_drop();
        }
        self.path.review(interval);
        is_dropped
    }

    pub(super) fn ends(&self) -> Option<(NodeId, NodeId)> {
        self.ends
    }

    pub(super) fn is_stalled(&self, connection: u64) -> bool {
        self.stalled.is_some_and(|(stalled, _)| stalled == connection)
    }

    pub(super) fn is_blocked(&self, ends: (NodeId, NodeId)) -> bool {
        self.ends == Some(ends) && self.path.is_blocked()
    }

    fn send_large(&mut self, connection: u64) {
        if self.is_dropping && !self.is_stalled(connection) {
            self.stalled = Some((connection, Duration::ZERO));
        }
    }
}
