//! Sends published messages to one other node, and tells it which ones it may have missed.
//!
//! Messages are not acknowledged or sent again. One is missed if there is no connection or no room on it, and may be if its
//! connection closes soon after. A [`Gap`] then precedes the next message.
//!
//! What one process has missed does not concern the subscribers of the next. The handshake names only the incarnation, which a
//! restart may keep, so each process introduces itself on every connection.
//!
//! # Bounds
//! Messages wait only in the connections' buffers. There is one lane for each connection that has carried any.

use std::ops::Range;
use std::time::Duration;

use quorate_client::wire::Publish;
use quorate_engine::ids::{GroupId, Incarnation, NodeId, ReplicaId};
use quorate_engine::time::Instant;

use super::gaps::{ChannelSet, Gap, Process};
use crate::cpu::connections::Connections;
use crate::cpu::env::Env;
use crate::cpu::frames;
use crate::cpu::origin::Shard;
use crate::cpu::peers::pressure::Pressure;
use crate::io::transport::{ConnId, NODE_SILENCE};

/// The kind of query between nodes that carries a [`Gap`]. It is not answered.
pub(crate) const GAP: u8 = 8;
/// The kind that carries its sender's [`Process`], from feature version 7. It is not answered.
pub(crate) const INTRODUCTION: u8 = 9;

/// A message has arrived if its connection is still open this long after the kernel took it.
const IN_FLIGHT_MAX: Duration = NODE_SILENCE.saturating_mul(2);
/// This much of messages may queue behind other traffic, so that a light publisher does not wait for a busy log.
const LIGHT_BYTES_MAX: u64 = 256 << 10;
const WARN_EVERY: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Destination {
    node: NodeId,
    /// The last one that was connected.
    incarnation: Option<Incarnation>,
    /// The [`Process::start`] of its last process that has introduced itself.
    start: Option<u32>,
    lanes: Vec<Lane>,
    /// What it has not been notified of yet.
    missed: ChannelSet,
    warn_at: Instant,
}

/// How a node is reached.
#[derive(Clone, Copy, Debug)]
pub(super) enum Path {
    Direct(ConnId),
    Relayed(ConnId),
}

/// The messages for the node on one connection.
#[derive(Debug)]
struct Lane {
    conn: ConnId,
    burst: Burst,
    pressure: Pressure,
    /// The channels used since `rotated_at`, and in the period before.
    recent: ChannelSet,
    earlier: ChannelSet,
    rotated_at: Instant,
}

impl Destination {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            incarnation: None,
            start: None,
            lanes: Vec::new(),
            missed: ChannelSet::default(),
            warn_at: Instant(0),
        }
    }

    /// A new incarnation has none of the subscribers that missed something.
    pub(super) fn on_connected(&mut self, incarnation: Incarnation) {
        if self.incarnation != Some(incarnation) {
            *self = Self { incarnation: Some(incarnation), ..Self::new(self.node) };
        }
    }

    /// Nor has a new process. The first introduction may come from the process that has missed something.
    pub(super) fn on_introduced(&mut self, Process { replica, start }: Process) {
        if self.start.is_some_and(|known| known != start) {
            *self = Self::new(self.node);
        }
        self.on_connected(replica.incarnation);
        self.start = Some(start);
    }

    pub(super) fn send(&mut self, env: &Env, conns: &mut Connections, path: Option<Path>, publish: &Publish<'_>) {
        self.send_gap(env, conns, path);
        let Some(path) = path else { return self.missed.insert(publish.channel) };
        let before = conns.outbox.queued_bytes(path.conn());
        let encode = |out: &mut Vec<u8>| match path {
            Path::Direct(_) => publish.encode(out),
            Path::Relayed(_) => publish.encode_for(out, self.node),
        };
        if conns.try_send(path.conn(), encode) {
            let lane = self.lane(env.now, path.conn());
            let (sent, after) = (conns.outbox.sent_bytes(lane.conn), conns.outbox.queued_bytes(lane.conn));
            lane.burst.add(sent, sent + before as u64..sent + after as u64);
            lane.recent.insert(publish.channel);
        } else {
            self.missed.insert(publish.channel);
        }
    }

    /// Takes over the notice of a node that sends through this one.
    pub(super) fn relay_gap(&mut self, gap: &Gap) {
        let Some(incarnation) = self.incarnation else { return };
        let replica = ReplicaId { node: self.node, incarnation };
        if gap.concerns(Process { replica, start: self.start.unwrap_or(0) }) {
            self.missed.merge(&gap.channels);
        }
    }

    /// Sends the notice that is due, and forgets the messages that have arrived.
    pub(super) fn review(&mut self, env: &Env, conns: &mut Connections, path: Option<Path>) {
        self.send_gap(env, conns, path);
        for lane in &mut self.lanes {
            if env.now.since(lane.rotated_at) >= IN_FLIGHT_MAX && !conns.is_backed_up(lane.conn) {
                (lane.earlier, lane.rotated_at) = (core::mem::take(&mut lane.recent), env.now);
            }
        }
    }

    /// Whether publishers wait for this node.
    pub(super) fn holds(&mut self, now: Instant, conns: &Connections) -> bool {
        self.lanes.iter_mut().fold(false, |holds, lane| lane.holds(now, conns) | holds)
    }

    fn send_gap(&mut self, env: &Env, conns: &mut Connections, path: Option<Path>) {
        for closed in self.lanes.extract_if(.., |lane| !conns.outbox.is_open(lane.conn)) {
            self.missed.merge(&closed.recent);
            self.missed.merge(&closed.earlier);
        }
        if self.missed.is_empty() {
            return;
        }
        if env.now >= self.warn_at {
            self.warn_at = env.now.saturating_add(WARN_EVERY);
            tracing::warn!(node = self.node.0, "published messages may not have reached a node; see `quorate status`");
        }
        let Some(incarnation) = self.incarnation else {
            self.missed = ChannelSet::default();
            return;
        };
        if let Some(conn) = path.map(Path::conn)
            && let Ok(buffer) = conns.outbox.buffer(conn)
        {
            let to = ReplicaId { node: self.node, incarnation };
            // A process that is reached only through a relay may be a later one, which has not introduced itself.
            let start = self.start.filter(|_| matches!(path, Some(Path::Direct(_))));
            let (gap, value) = (Gap { to, channels: core::mem::take(&mut self.missed), start }, &mut Vec::new());
            frames::encode_message(buffer.as_vec(), GroupId(0), &Shard::query(GAP, &gap.encode(), value));
            // The notice may be lost too.
            self.lane(env.now, conn).recent.merge(&gap.channels);
        }
    }

    fn lane(&mut self, now: Instant, conn: ConnId) -> &mut Lane {
        let index = self.lanes.iter().position(|lane| lane.conn == conn).unwrap_or_else(|| {
            let (pressure, recent, earlier) = Default::default();
            self.lanes.push(Lane { conn, burst: Burst::default(), pressure, recent, earlier, rotated_at: now });
            self.lanes.len() - 1
        });
        &mut self.lanes[index]
    }
}

impl Path {
    fn conn(self) -> ConnId {
        let (Self::Direct(conn) | Self::Relayed(conn)) = self;
        conn
    }
}

impl Lane {
    fn holds(&mut self, now: Instant, conns: &Connections) -> bool {
        let queued = conns.outbox.queued_bytes(self.conn);
        let is_heavy = self.burst.is_heavy(conns.outbox.sent_bytes(self.conn)) || conns.budget.is_nearly_full(queued);
        self.pressure.holds(now, (is_heavy && conns.is_backed_up(self.conn)).then_some(queued))
    }
}

/// The messages that were queued before the first of them left. Offsets count all bytes of the connection.
#[derive(Debug, Default)]
struct Burst {
    bytes: u64,
    /// It is over once this much is sent: its first message, or all of them if it is heavy.
    end: u64,
}

impl Burst {
    fn add(&mut self, sent: u64, message: Range<u64>) {
        if sent >= self.end {
            *self = Self { bytes: 0, end: message.end };
        }
        self.bytes += message.end - message.start;
        if self.is_heavy(sent) {
            self.end = message.end;
        }
    }

    fn is_heavy(&self, sent: u64) -> bool {
        self.bytes > LIGHT_BYTES_MAX && sent < self.end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_process_has_missed_is_forgotten_when_the_next_one_keeps_the_incarnation() {
        let replica = ReplicaId { node: NodeId(3), incarnation: Incarnation(7) };
        let gap = |start| Gap { to: replica, channels: ChannelSet::all(), start };
        let mut destination = Destination::new(replica.node);
        destination.on_connected(replica.incarnation);
        destination.relay_gap(&gap(None));
        for (start, is_forgotten) in [(0, false), (0, false), (1, true)] {
            destination.on_introduced(Process { replica, start });
            destination.on_connected(replica.incarnation);
            assert_eq!(destination.missed.is_empty(), is_forgotten);
        }
        destination.relay_gap(&gap(Some(0)));
        assert!(destination.missed.is_empty(), "another node has not heard of the restart yet");
        destination.relay_gap(&gap(Some(1)));
        assert!(!destination.missed.is_empty());
    }

    #[test]
    fn only_unsent_messages_make_a_burst_heavy_behind_a_busy_log() {
        let (mut burst, backlog) = (Burst::default(), 1_000_000);
        for sent in (0..10_000).map(|step| step * 10_000) {
            burst.add(sent, sent + backlog..sent + backlog + 1000);
            assert!(!burst.is_heavy(sent));
        }
        let (sent, end) = (100_000_000, 102_000_000);
        burst.add(sent, sent + backlog..end);
        assert_eq!([sent, end - 1, end].map(|sent| burst.is_heavy(sent)), [true, true, false]);
    }
}
