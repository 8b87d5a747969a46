//! What the exit of a process means for the read leases that it held.

use super::Engine;
use crate::base::ids::{Epoch, GroupId, ReplicaId};
use crate::base::time::Instant;

impl Engine {
    /// Returns the active epochs that this process leads. No other process ever does.
    pub fn led_epochs(&self) -> impl Iterator<Item = (GroupId, Epoch)> {
        self.live_groups().filter_map(|group| Some((group.id(), group.led_epoch()?)))
    }

    /// Records that a process has exited, so that no takeover waits for its own read leases. `led` is what its
    /// [`Engine::led_epochs`] returned at any time. The call may come late, twice or never.
    ///
    /// The host must have proof: a closed connection or a refused port is none. A wrong call can cause stale reads.
    pub fn record_exit(&mut self, now: Instant, replica: ReplicaId, led: &[(GroupId, Epoch)]) {
        for &(id, epoch) in led {
            if let Some(position) = self.position(id) {
                self.mark_dirty(position);
                self.guard_routine(position, |group, shared| group.record_exit(shared, now, (replica, epoch)));
            }
        }
    }
}
