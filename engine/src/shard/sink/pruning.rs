//! Decides when a database deletes the write sets of the pins that have gone.

use crate::base::ids::LogIndex;
use crate::base::slots::SlotRange;
use crate::machine::read_through::PinTable;

/// So many write sets are stored between two prunings, or as many as there are pins.
const INTERVAL: usize = 256;
/// With more pins, listing them would hold up a turn. Pruning then waits until the database has caught up.
const PINS_MAX: usize = 64 << 10;

/// The write sets that a database must keep. It may delete all others of these slots.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LivePins {
    /// The slots of the group.
    pub slots: SlotRange,
    /// See [`WriteSet::pinned_at`](super::WriteSet::pinned_at).
    pub pinned_at: Vec<LogIndex>,
}

#[derive(Debug, Default)]
pub(super) struct Pruning {
    /// Write sets until the next one. A new leader begins with one, since it does not know what is left.
    left_count: usize,
}

impl Pruning {
    /// Counts the write sets of a batch, and returns the pins if it is to prune.
    pub(super) fn advance(&mut self, count: usize, pins: &PinTable, slots: SlotRange) -> Option<LivePins> {
        self.left_count = self.left_count.saturating_sub(count);
        if count == 0 || self.left_count > 0 {
            return None;
        }
        let pinned_at: Vec<LogIndex> = pins.write_sets().take(PINS_MAX).map(|set| set.pinned_at()).collect();
        self.left_count = pinned_at.len().max(INTERVAL);
        (pinned_at.len() < PINS_MAX).then_some(LivePins { slots, pinned_at })
    }
}
