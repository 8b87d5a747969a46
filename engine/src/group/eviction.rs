//! A group's part in eviction: any replica offers candidates, and the leader logs the victims.

mod uses;

use super::{Group, Role, Shared};
use crate::base::ids::LogIndex;
use crate::base::time::Instant;
use crate::group::memory::SPARE;
use crate::machine::keys::kv::{Hand, Sampled};
use crate::storage::log::LogFull;
use uses::Uses;

/// What the groups of one CPU know of eviction.
#[derive(Debug, Default)]
pub(crate) struct SharedEviction {
    /// The CPU's share of the policy's memory, which is a part of `Shared::used_bytes`.
    pub(crate) metadata_bytes: usize,
    /// The used and reserved bytes at which all that is held would fit. An amount to free would outlive the evictions for it.
    pub(crate) ceiling_bytes: Option<usize>,
    pub(crate) may_make_room: bool,
    pub(crate) uses: Uses,
}

impl SharedEviction {
    /// Whether a write that does not fit should wait instead of being refused.
    #[inline]
    pub(crate) fn may_make_room(&self) -> bool {
        self.may_make_room
    }

    /// Asks for room for `growth` bytes below `limit`, until the next turn.
    pub(super) fn ask_for_room(&mut self, limit: usize, growth: usize) {
        // With some to spare, or the writes of other groups would keep taking it.
        let ceiling = limit - limit / SPARE - growth;
        self.ceiling_bytes = Some(self.ceiling_bytes.map_or(ceiling, |other| other.min(ceiling)));
    }
}

impl Group {
    /// Moves the hand over up to `count` keys, and visits those that no lease or pin keeps. Returns how many it has passed.
    pub(crate) fn sample<'a>(&'a self, hand: &mut Hand, count: usize, mut visit: impl FnMut(Sampled<'a>)) -> usize {
        let (state, has_pins) = (&self.replica.state, self.has_pins());
        state.keys().sample(hand, count, |sampled| {
            let is_pinned = has_pins && state.pins().get(sampled.slot, sampled.key).is_some();
            if !is_pinned && !state.is_fenced(sampled.slot, sampled.key) {
                visit(sampled);
            }
        });
        count.min(state.key_count())
    }

    pub(crate) fn has_pins(&self) -> bool {
        !self.replica.state.pins().is_empty()
    }

    pub(crate) fn evicted_count(&self) -> u64 {
        self.replica.state.keys_in_progress().evicted_count()
    }

    /// Whether it leads, and has appended evictions that are not applied.
    pub(crate) fn is_evicting(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.evictions.is_in_flight(self.replica.applied.index))
    }

    /// Evicts those of `keys` that may go, if it leads. They were chosen by a replica that had applied entry `seen`.
    pub(crate) fn evict(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (seen, keys): (LogIndex, &[&[u8]]),
    ) -> Result<(), LogFull> {
        if self.refuse_if_stuck().is_err() {
            return Ok(());
        }
        self.leading().map_or(Ok(()), |mut leading| leading.evict(shared, now, seen, keys))
    }
}
