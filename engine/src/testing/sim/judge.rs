//! The invariants that the simulator checks after every turn of a node and at the end.
//!
//! - *Agreement*: replicas that have applied the same index of a group in the same loss generation have the same state. After an
//!   accepted loss they must also be at the same entry, because the surviving log may start with uncommitted entries
//!   that had been replaced elsewhere.
//! - *Stable commit*: an incarnation's commit index never falls, unless it reports discarding lost data or the core has removed it.
//!   No two incarnations disagree on what was applied.
//! - A reply's loss generation is no lower than that of any reply about its slot before the request was sent. Without forwarding and
//!   cutovers, that of a group's replies never falls at all.
//!
//! The engine asserts the other invariants itself. It also checks its bookkeeping against the stored bytes, unless the
//! simulator has corrupted them.

use std::collections::BTreeMap;

use super::LossGen;
use super::node::client_of;
use crate::base::ids::{Epoch, GroupId, LogIndex, ReplicaId, Slot};
use crate::engine::Engine;
use crate::group::output::Token;
use crate::util::flat::FlatMap;

/// Identifies a history: replicas that share it must have the same state at the same index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct History {
    /// The loss generation of the last entry applied.
    pub(super) loss_gen: LossGen,
    /// Its stamp, if a loss was accepted.
    pub(super) stamp: Option<Epoch>,
}

/// Checks invariants across replicas.
#[derive(Debug, Default)]
pub(super) struct Judge {
    /// The digest of each group at each index that any replica has applied, by the history it belongs to.
    states: BTreeMap<(GroupId, History, LogIndex), (ReplicaId, u64)>,
    commits: FlatMap<(ReplicaId, GroupId), LogIndex>,
    /// The latest loss generation of each group in which any node has answered.
    loss_gens: FlatMap<GroupId, LossGen>,
    /// The latest loss generation in which any node has answered, by slot.
    slot_loss_gens: FlatMap<Slot, LossGen>,
    /// For each client: its last request, that request's slot, and the slot's loss generation when it was sent.
    asked: FlatMap<usize, (Token, Slot, LossGen)>,
    turns: u64,
    /// Turns between two runs of the expensive checks.
    turns_per_check: u64,
}

impl Judge {
    pub(super) fn new(turns_per_check: u64) -> Self {
        Self { turns_per_check, ..Self::default() }
    }

    /// Checks a node after its turn. `history_of` maps a group and an entry's stamp to the entry's history.
    ///
    /// # Panics
    /// If an invariant does not hold.
    pub(super) fn look(
        &mut self,
        replica: ReplicaId,
        engine: &Engine,
        history_of: impl Fn(GroupId, Epoch) -> History,
        may_release: impl Fn(GroupId) -> bool,
        is_damaged: bool,
    ) {
        self.turns += 1;
        engine.visit_positions(|group, commit, applied, digest| {
            let before = self.commits.insert((replica, group), commit).unwrap_or_default();
            assert!(
                before <= commit || may_release(group),
                "Stable commit: commit of {group} fell from {before} to {commit} at {replica:?}"
            );
            // A corrupt state is not saved. If a failed sync restarts its node, it waits for its repair with an empty one.
            if is_damaged && digest == 0 && !engine.is_sound(group) {
                return;
            }
            let place = (group, history_of(group, applied.epoch), applied.index);
            let (other, known) = *self.states.entry(place).or_insert((replica, digest));
            assert_eq!(digest, known, "Agreement: {replica:?} and {other:?} differ at {applied} of {group}");
        });
        if self.turns.is_multiple_of(self.turns_per_check) && !is_damaged {
            engine.check();
        }
    }

    /// Records that a replica has discarded its data for a group.
    pub(super) fn forget(&mut self, replica: ReplicaId, group: GroupId) {
        self.commits.remove(&(replica, group));
    }

    /// Records that a process resumes from its log.
    pub(super) fn forget_all(&mut self, replica: ReplicaId) {
        self.commits.retain(|(known, _), _| *known != replica);
    }

    pub(super) fn ask(&mut self, token: Token, slot: Slot) {
        self.asked.insert(client_of(token), (token, slot, self.slot_loss_gens.get(&slot).copied().unwrap_or_default()));
    }

    /// # Panics
    /// If a later loss generation had answered before this request was sent.
    pub(super) fn answer_client(&mut self, token: Token, loss_gen: LossGen) {
        let Some(&(_, slot, least)) = self.asked.get(&client_of(token)).filter(|asked| asked.0 == token) else {
            return;
        };
        assert!(least <= loss_gen, "an answer of loss generation {loss_gen} to a request sent after one of {least}");
        let latest = self.slot_loss_gens.entry(slot).or_default();
        *latest = loss_gen.max(*latest);
    }

    /// Records a reply for a group in this loss generation.
    ///
    /// # Panics
    /// If an earlier reply had a later loss generation.
    pub(super) fn answer(&mut self, group: GroupId, loss_gen: LossGen) {
        let latest = self.loss_gens.entry(group).or_default();
        assert!(*latest <= loss_gen, "an answer of loss generation {loss_gen} of {group} comes after one of {latest}");
        *latest = loss_gen;
    }
}
