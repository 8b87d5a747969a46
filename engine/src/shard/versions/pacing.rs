//! Keeps a backlog of pending writes from crowding out the log: in each turn, and on each connection.

use super::RESEND_EVERY;
use crate::base::ids::NodeId;
use crate::base::time::Instant;
use crate::util::flat::FlatMap;

/// Bytes of writes that a CPU sends to one peer, or appends, in one turn. Also the size of a log entry.
pub(super) const TURN_BYTES: usize = 256 << 10;
/// Streams or slots that each step of a turn handles.
const TURN_STREAMS: usize = 256;
/// Unacknowledged bytes that a CPU has in flight to one peer.
const WINDOW_BYTES: usize = 256 << 10;

#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// How many groups share the current turn.
    groups: usize,
    windows: FlatMap<NodeId, Window>,
}

#[derive(Debug, Default)]
struct Window {
    bytes: usize,
    /// When those bytes count as lost, unless the peer acknowledges something.
    expires_at: Instant,
}

impl Pacing {
    pub(super) fn begin_turn(&mut self, groups: usize) {
        self.groups = groups;
    }

    /// Returns one group's share of the streams or slots of a turn.
    pub(super) fn streams(&self) -> usize {
        (TURN_STREAMS / self.groups.max(1)).max(4)
    }

    /// Returns one group's share of the bytes of a turn.
    pub(super) fn bytes(&self) -> usize {
        (TURN_BYTES / self.groups.max(1)).max(1 << 10)
    }

    /// Returns until when nothing may be sent to a peer, if its window is full.
    pub(super) fn blocked_until(&self, peer: NodeId, now: Instant) -> Option<Instant> {
        let window = self.windows.get(&peer)?;
        (window.bytes >= WINDOW_BYTES && now < window.expires_at).then_some(window.expires_at)
    }

    pub(super) fn record_sent(&mut self, peer: NodeId, bytes: usize, now: Instant) {
        let window = self.windows.entry(peer).or_default();
        if window.expires_at <= now {
            *window = Window { bytes: 0, expires_at: now.saturating_add(RESEND_EVERY) };
        }
        window.bytes += bytes;
    }

    pub(super) fn record_acked(&mut self, peer: NodeId, bytes: usize, now: Instant) {
        if let Some(window) = self.windows.get_mut(&peer) {
            *window =
                Window { bytes: window.bytes.saturating_sub(bytes), expires_at: now.saturating_add(RESEND_EVERY) };
        }
    }
}
