//! The engine's access to the queue of [evaluated requests](super::leader::queue) of a group that it may lead.

use super::leader::queue::Resumed;
use super::{Batch, Group, Request, Role, Shared, Submitted};
use crate::base::ids::Slot;
use crate::base::time::Instant;
use crate::group::output::Refusal;
use crate::group::waiting::Cause;
use crate::machine::keys::kv::Kv;

impl Group {
    pub(crate) fn has_queued(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.queue.len() > 0)
    }

    pub(crate) fn has_ready_evaluation(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.queue.is_ready(self.replica.applied.index))
            && !self.is_mid_entry()
    }

    pub(crate) fn has_long_evaluation(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.queue.is_long())
    }

    /// Iterates over the first key of each queued request, unless the queue has to wait.
    pub(crate) fn queued_keys(&self) -> impl Iterator<Item = (&Kv, Slot, &[u8])> {
        let leader = if let Role::Leader(leader) = &self.role { Some(leader) } else { None };
        leader.filter(|_| self.has_ready_evaluation()).into_iter().flat_map(move |leader| {
            let requests = leader.queue.requests();
            requests.filter_map(move |(slot, key)| {
                Some((self.replica.state.keys(), slot, leader.waiting.get(key)?.decoded().routing_key()))
            })
        })
    }

    pub(crate) fn run_queued(&mut self, shared: &mut Shared, now: Instant, batch: &mut Batch) -> Submitted {
        self.leading().map_or(Submitted::Taken, |mut leading| leading.run_queued(shared, now, batch))
    }

    pub(crate) fn refuse_first_queued(&mut self, shared: &mut Shared, refusal: Refusal) {
        if let Some(mut leading) = self.leading()
            && let Some(key) = leading.leader.queue.first()
        {
            leading.fail_waiter(shared, key, Cause::Refused(refusal));
        }
    }

    /// Whether it leads, and no new request may run yet.
    #[inline(always)]
    pub(crate) fn is_held_up(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.held_up.is_some())
    }

    /// Has a request wait behind the others. `false` has no effect.
    pub(crate) fn try_hold_up(&mut self, shared: &mut Shared, now: Instant, request: &Request<'_>) -> bool {
        let (group, Role::Leader(leader)) = (self.id(), &mut self.role) else { return false };
        let Some(held_up) = &mut leader.held_up else { return false };
        // Another node has acknowledged a versioned write, so its wait must not fail.
        let Some(key) =
            held_up.try_add(&mut leader.waiting, &mut shared.waiting, &shared.settings, now, group, request)
        else {
            return false;
        };
        leader.clock.record_delay(&self.replica.state, now, key, request);
        true
    }

    /// Takes the first request, if the entry has ended. If there is none, new requests need wait no longer.
    pub(crate) fn take_held_up(&mut self, shared: &mut Shared) -> Option<Resumed> {
        let (group, is_mid_entry) = (self.id(), self.is_mid_entry());
        let Role::Leader(leader) = &mut self.role else { return None };
        let held_up = leader.held_up.as_mut().filter(|_| !is_mid_entry)?;
        let resumed = held_up.take(&mut leader.waiting, &mut shared.waiting, group);
        if resumed.is_none() {
            leader.held_up = None;
        }
        resumed
    }
}
