//! Decides whether a link that passes beacons is blocked for data, as by a wrong MTU or a firewall on some ports.
//!
//! The only evidence is a *drop*: this node has closed a data connection, or given up a dial, because the other host did not
//! acknowledge its packets. A host answers for a process that is busy, paused, starting or stopping, so those cause none.
//!
//! After a drop, the node dials again and sends full-sized packets on each new connection. So drops recur while the fault lasts, even
//! when no group uses the link any more, and their end shows that it has healed.

use core::mem;
use core::time::Duration;

/// So many drops in a row block a link. Random loss or the end of an outage can cause one or two.
const DROPS_MIN: u8 = 3;
/// Drops within this and two round trips count as one, since all connections of a link fail together.
const SPACING: Duration = Duration::from_millis(400);
/// Drops are forgotten after this and 16 round trips without one: twice the time to back off, connect and fail again.
const QUIET: Duration = Duration::from_secs(4);
/// If the other node is not heard for this and four round trips, the drops were those of an outage.
const OUTAGE: Duration = Duration::from_millis(750);

/// One end's judgement of the data connections of a link.
#[derive(Debug, Default)]
pub(crate) struct DataPath {
    has_new_drop: bool,
    drop_count: u8,
    since_counted: Duration,
    since_drop: Duration,
    since_heard: Duration,
    is_blocked_there: bool,
}

/// The time since the last review.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Interval {
    pub(crate) length: Duration,
    pub(crate) round_trip: Duration,
    /// Whether anything has arrived from the other node's control thread.
    pub(crate) is_heard: bool,
}

impl DataPath {
    pub(crate) fn record_drop(&mut self) {
        self.has_new_drop = true;
    }

    /// Records what the other end has found. Only the end that dials or sends sees drops.
    pub(super) fn set_blocked_there(&mut self, is_blocked: bool) {
        self.is_blocked_there = is_blocked;
    }

    pub(crate) fn review(&mut self, Interval { length, round_trip, is_heard }: Interval) {
        let has_dropped = mem::take(&mut self.has_new_drop);
        self.since_counted += length;
        self.since_drop = if has_dropped { Duration::ZERO } else { self.since_drop + length };
        self.since_heard = if is_heard { Duration::ZERO } else { self.since_heard + length };
        let is_outage = self.since_heard > OUTAGE + round_trip * 4 && !self.is_blocked_here();
        if is_outage || self.since_drop > QUIET + round_trip * 16 {
            self.drop_count = 0;
        } else if has_dropped && self.is_blocked_there {
            // The ends may take turns at closing first.
            self.drop_count = DROPS_MIN;
        } else if has_dropped && is_heard && self.since_counted >= SPACING + round_trip * 2 {
            (self.drop_count, self.since_counted) = (self.drop_count.saturating_add(1), Duration::ZERO);
        }
    }

    /// Whether this end's own drops block the link. Only that is sent, or the ends would keep each other blocked.
    pub(super) fn is_blocked_here(&self) -> bool {
        self.drop_count >= DROPS_MIN
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.is_blocked_here() || self.is_blocked_there
    }
}
