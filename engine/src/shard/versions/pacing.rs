//! Keeps a backlog of pending writes from crowding out the log: in each turn, and on each connection.

use super::RESEND_EVERY;
use crate::base::ids::NodeId;
use crate::base::scheduler::STEP_BYTES;
use crate::base::time::Instant;
use crate::util::flat::FlatMap;

/// The size of a log entry.
pub(super) const ENTRY_BYTES_MAX: usize = 256 << 10;
/// Unacknowledged bytes that a CPU has in flight to one peer.
const WINDOW_BYTES: usize = 256 << 10;

#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// One group's share of the steps of the current turn.
    steps: usize,
    windows: FlatMap<NodeId, Window>,
}

#[derive(Debug, Default)]
struct Window {
    bytes: usize,
    /// When those bytes count as lost, unless the peer acknowledges something.
    expires_at: Instant,
}

impl Pacing {
    pub(super) fn begin_turn(&mut self, steps: usize, group_count: usize) {
        self.steps = steps / group_count.max(1);
    }

    /// Returns one group's share of the streams or slots of a turn.
    pub(super) fn streams(&self) -> usize {
        self.steps.max(4)
    }

    /// Returns one group's share of the bytes of a turn. It also bounds a message, so it fits the window.
    pub(super) fn bytes(&self) -> usize {
        self.steps.clamp(1, WINDOW_BYTES / STEP_BYTES) * STEP_BYTES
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_fits_the_window_whatever_the_budget() {
        let mut pacing = Pacing::default();
        for steps in [0, 1_000, usize::MAX] {
            pacing.begin_turn(steps, 1);
            assert!((1..=WINDOW_BYTES).contains(&pacing.bytes()), "{steps}");
        }
    }
}
