//! The engine's access to the queue of [evaluated requests](super::leader::evaluations) of a group that it may lead.

use super::{Batch, Group, Role, Shared, Submitted};
use crate::base::ids::Slot;
use crate::base::time::Instant;
use crate::group::output::Refusal;
use crate::group::waiting::Cause;
use crate::machine::keys::kv::Kv;

impl Group {
    pub(crate) fn has_queued(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.evaluations.len() > 0)
    }

    pub(crate) fn has_ready_evaluation(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.evaluations.is_ready(self.replica.applied.index))
            && !self.is_mid_entry()
    }

    pub(crate) fn has_long_evaluation(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.evaluations.is_long())
    }

    /// Iterates over the first key of each queued request, unless the queue has to wait.
    pub(crate) fn queued_keys(&self) -> impl Iterator<Item = (&Kv, Slot, &[u8])> {
        let leader = if let Role::Leader(leader) = &self.role { Some(leader) } else { None };
        leader.filter(|_| self.has_ready_evaluation()).into_iter().flat_map(move |leader| {
            let requests = leader.evaluations.requests();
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
            && let Some(key) = leading.leader.evaluations.first()
        {
            leading.fail_waiter(shared, key, Cause::Refused(refusal));
        }
    }
}
