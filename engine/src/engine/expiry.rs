//! Sweeps the groups that have more overdue keys, leases or timers than their alarms end, as a background job.
//!
//! Applying an expiry costs every replica more than appending it costs the leader. So after a full slice the sweep waits until
//! that is applied. Otherwise acknowledgements would bring many slices at once, and requests would queue behind them on the links.
//!
//! # Bounds
//! A leader queues its group once. The sweep waits for at most [`PAUSE_MAX`], so a slow or distant group does not stop the others.

use core::time::Duration;

use super::Engine;
use crate::base::scheduler::{Backlog, Job};
use crate::base::time::Instant;

const PAUSE_MAX: Duration = Duration::from_millis(1);
/// It does not wait for a group that has set about as many deadlines between two slices as a slice ends.
const OUTRUN_DEBT: usize = 128;
/// About the length of an end in the log.
const END_BYTES: usize = 256;
/// The sweep gets its largest share once it is this far behind.
const DELAY_MAX: Duration = Duration::from_millis(100);

/// The group of the last full slice, by position, and until when the sweep waits for it.
pub(super) type Pause = Option<(usize, Instant)>;

impl Engine {
    #[inline]
    pub(super) fn has_due_sweep(&self) -> bool {
        !self.shared.sweeps.is_empty() && self.sweep_paused_until().is_none()
    }

    #[inline]
    pub(super) fn sweep_paused_until(&self) -> Option<Instant> {
        let (position, until) = self.sweep_pause?;
        self.groups[position].is_sweep_in_flight().then_some(until)
    }

    #[inline(never)]
    pub(super) fn sweep(&mut self, now: Instant) {
        if self.sweep_paused_until().is_some_and(|until| now < until) {
            return;
        }
        self.sweep_pause = None;
        let Some(&(_, due_at)) = self.shared.sweeps.front() else { return };
        let backlog = Backlog::of_delay(now.since(due_at), DELAY_MAX);
        let Some(slice) = self.shared.scheduler.try_enter(Job::Expiry, backlog) else { return };
        while let Some((group, _)) = self.shared.sweeps.pop_front() {
            let Some(position) = self.position(group) else { continue };
            self.mark_dirty(position);
            let debt = self.groups[position].sweep_debt();
            let is_outrun = debt >= OUTRUN_DEBT;
            // A slice that finds the log full ends there, and a busy log is always full of applied entries.
            let segments = (debt * END_BYTES).div_ceil(self.shared.settings.segment_bytes) + 1;
            while is_outrun
                && (self.shared.pool.free_segments() as usize) < segments
                && self.release_applied(|group| !group.holds_back_oldest())
            {}
            self.guard_routine_with_room(position, |group, shared| group.sweep(shared, now));
            if !self.shared.scheduler.budget().spend(1) {
                self.sweep_pause = (!is_outrun).then(|| (position, now.saturating_add(PAUSE_MAX)));
                break;
            }
        }
        self.shared.scheduler.leave(slice);
    }
}
