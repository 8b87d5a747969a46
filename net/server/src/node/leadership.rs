//! Tells the process that embeds a node when that node gains or loses the lead of a key.

use std::fmt;
use std::sync::Arc;

use quorate_engine::ids::Slot;

use crate::context::Shared;

/// Watches whether this node leads a key, through failovers, moves, splits and merges.
///
/// **It is a hint, not a lock.** A node that is paused or cut off learns late that it was replaced, so two nodes can both report
/// the lead. For work that only one may do, acquire a lease and present its fencing token with each write.
#[derive(Clone)]
pub struct Leadership {
    shared: Arc<Shared>,
    slot: Slot,
    /// What the last change has reported.
    was_leader: bool,
}

impl Leadership {
    pub(super) fn new(shared: Arc<Shared>, slot: Slot) -> Self {
        Self { shared, slot, was_leader: false }
    }

    /// Whether this node leads the key, as far as it knows.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.shared.led_slots.leads(self.slot)
    }

    /// Completes with `true` when the node has the lead, next with `false` when it has lost it, and so on. A change that is
    /// undone before it is seen is not reported. A node that stops loses the lead, and `None` follows.
    ///
    /// It runs on any runtime, and is cancel-safe.
    pub async fn changed(&mut self) -> Option<bool> {
        let is_leader = self.shared.led_slots.changed(self.slot, self.was_leader).await;
        self.report(is_leader)
    }

    /// Blocks until [`Leadership::changed`] would complete.
    pub fn wait_for_change(&mut self) -> Option<bool> {
        let is_leader = self.shared.led_slots.wait(self.slot, self.was_leader);
        self.report(is_leader)
    }

    fn report(&mut self, is_leader: bool) -> Option<bool> {
        (std::mem::replace(&mut self.was_leader, is_leader) != is_leader).then_some(is_leader)
    }
}

impl fmt::Debug for Leadership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leadership").field("slot", &self.slot).finish_non_exhaustive()
    }
}
