//! Confines a panic to the group whose code raised it. [`Group::on_panic`] decides what becomes of the replica.
//!
//! A group's code also changes what the groups of a CPU share:
//!
//! | Shared | After a panic |
//! |---|---|
//! | Counts of waiters and bytes | Recomputed from the groups |
//! | Outputs | Kept: one is queued only when it is complete |
//! | The timer wheel, the pool and the end of the group's log | Verified; if they are damaged, the panic goes on to the host |
//!
//! Cost: nothing until a panic. Then O(groups + timers + pages of that log).

use core::any::Any;
use core::panic::AssertUnwindSafe;
use std::panic::{catch_unwind, resume_unwind};

use super::Engine;
use crate::group::{ContainedPanic, Group, Shared, Trigger};

impl Engine {
    /// Takes the panics that were contained since the last call. A host with a core must call this after each turn.
    ///
    /// The request that was in hand may have got no reply: once the outputs are performed, the host must end all unanswered
    /// requests of these groups, as having an unknown outcome.
    #[inline]
    pub fn take_panics(&mut self) -> Vec<ContainedPanic> {
        core::mem::take(&mut self.panics)
    }

    /// Runs a group's code, after the rest of an entry that is half applied. Returns `None` if it has panicked, and the replica is out of service.
    #[inline(always)]
    pub(crate) fn guard<R>(&mut self, position: usize, work: impl FnOnce(&mut Group, &mut Shared) -> R) -> Option<R> {
        self.guard_for(Trigger::Other, position, work)
    }

    #[inline(always)]
    pub(super) fn guard_for<R>(
        &mut self,
        trigger: Trigger,
        position: usize,
        work: impl FnOnce(&mut Group, &mut Shared) -> R,
    ) -> Option<R> {
        self.guard_routine_for(trigger, position, |group, shared| {
            group.finish_entry(shared);
            work(group, shared)
        })
    }

    /// As [`Engine::guard`], for code that runs in the middle of a long entry. It must not need the keys then.
    #[inline(always)]
    pub(crate) fn guard_routine<R>(
        &mut self,
        position: usize,
        work: impl FnOnce(&mut Group, &mut Shared) -> R,
    ) -> Option<R> {
        self.guard_routine_for(Trigger::Other, position, |group, shared| {
            group.finish_entry_unless_routine(shared);
            work(group, shared)
        })
    }

    #[inline(always)]
    pub(super) fn guard_routine_for<R>(
        &mut self,
        trigger: Trigger,
        position: usize,
        work: impl FnOnce(&mut Group, &mut Shared) -> R,
    ) -> Option<R> {
        let (group, shared) = (&mut self.groups[position], &mut self.shared);
        match catch_unwind(AssertUnwindSafe(|| work(group, shared))) {
            Ok(result) => Some(result),
            Err(panic) => {
                self.contain(trigger, position, panic);
                None
            }
        }
    }

    /// Runs a group's code again for as long as it finds the log full and room can be made.
    #[inline(always)]
    pub(super) fn guard_with_room<E>(
        &mut self,
        position: usize,
        work: impl Fn(&mut Group, &mut Shared) -> Result<(), E>,
    ) {
        self.guard_routine_with_room(position, |group, shared| {
            group.finish_entry(shared);
            work(group, shared)
        });
    }

    /// The same for [routine](Engine::guard_routine) code.
    #[inline(always)]
    pub(super) fn guard_routine_with_room<E>(
        &mut self,
        position: usize,
        work: impl Fn(&mut Group, &mut Shared) -> Result<(), E>,
    ) {
        while self.guard_routine(position, &work).is_some_and(|result| result.is_err()) && self.release_oldest() {}
    }

    /// Prepares to be saved after a panic that has reached the host. Returns whether its groups can be.
    ///
    /// Cost: verifies every entry of every log.
    pub(crate) fn salvage(&mut self) -> bool {
        let verify = || {
            self.shared.pool.check();
            for group in &mut self.groups {
                group.salvage(&self.shared.pool);
                group.finish_entry(&mut self.shared);
            }
        };
        let is_verified = catch_unwind(AssertUnwindSafe(verify)).is_ok();
        (0..self.groups.len()).for_each(|position| self.mark_dirty(position));
        is_verified && !self.is_cutting_over
    }

    #[cold]
    #[inline(never)]
    fn contain(&mut self, trigger: Trigger, position: usize, panic: Box<dyn Any + Send>) {
        if !self.is_containing || self.groups[position].has_given_up() {
            resume_unwind(panic);
        }
        self.shared.waiting.timers.check();
        self.shared.pool.check();
        self.groups[position].check_log_end(&self.shared.pool);
        let (group, pool) = (&mut self.groups[position], &self.shared.pool);
        // If this panics too, the state is torn.
        _ = catch_unwind(AssertUnwindSafe(|| group.finish_entry_after_panic(pool)));
        let shared = &mut self.shared;
        shared.waiting.reset_counts();
        (shared.reserved_bytes, shared.used_bytes, shared.memory.snapshot_count) = (0, 0, 0);
        shared.used_bytes += shared.eviction.metadata_bytes + self.copy_memory.counted_bytes();
        self.groups.iter().for_each(|group| group.add_counts(shared));
        self.panics.push(self.groups[position].on_panic(shared, trigger));
        self.mark_dirty(position);
    }
}

#[cfg(feature = "testing")]
impl Engine {
    /// Sets whether a panic in a group's code is contained. A test turns that off, so that it fails on a panic.
    pub fn set_containing(&mut self, is_containing: bool) {
        self.is_containing = is_containing;
    }

    /// Contains a panic of a group between two inputs, as if it `is_applying` an entry or else as if it had only read its state.
    /// No request loses its reply. End the turn afterwards.
    /// Returns whether this node has such a replica.
    pub fn inject_panic(&mut self, group: crate::base::ids::GroupId, is_applying: bool) -> bool {
        let Some(position) = self.position(group) else { return false };
        let was_containing = core::mem::replace(&mut self.is_containing, true);
        self.guard_for(Trigger::Request, position, |group, _| group.inject_panic(is_applying));
        self.is_containing = was_containing;
        true
    }
}
