//! Splits and merges, as the core records them.
//!
//! ```text
//!         a merge first moves the            a final change           every leader asks to activate
//!  order ─ second group to the first ──▶ begins in each source ──▶ its change: the sources are replaced
//! ```
//!
//! If any other change of a source begins before that, the cutover is cancelled and the sources go on. So a failure is an
//! ordinary failover, of the sources or of the successors.
//!
//! # Invariants
//! A final epoch never becomes the active epoch of its group. One partition has one cutover at a time.
//!
//! # Source
//! `docs/replication.md`, "Split and merge".

use serde::{Deserialize, Serialize};

use super::{Group, State};
use crate::base::ids::{Epoch, GroupId, Slot};
use crate::base::slots::{SLOT_COUNT, SlotRange};
use crate::control::types::journal::Event;
use crate::control::types::order::{Cause, Decision, Move, Notice, OrderError, Reshape, Transfer};
use crate::control::types::record::Record;
use crate::protocol::partition::{GROUPS_MAX, Origin, PartitionMap, Successor, first_group};

/// How many ids of each partition a restored core skips.
const IDS_SKIPPED: u32 = 1000;

/// A split or merge in progress.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Cutover {
    reshape: Reshape,
    cause: Cause,
    /// The sources with their final epochs; empty until they have the same members and leader.
    closing: Vec<(GroupId, Epoch)>,
    /// Those whose members all hold the last entry.
    closed: Vec<GroupId>,
}

impl State {
    /// Returns the epoch of a group's pending change, if that is its last one.
    pub(crate) fn final_epoch(&self, group: GroupId) -> Option<Epoch> {
        self.cutover_of(group)?.closing.iter().find(|(source, _)| *source == group).map(|(_, epoch)| *epoch)
    }

    /// Returns the map of the partition that `group` belongs to, if that has been split.
    pub(crate) fn partition_map(&self, group: GroupId) -> Option<PartitionMap> {
        let successor =
            |group: &Group| Some(Successor { group: group.id(), slots: group.slots(), origin: group.origin.clone()? });
        self.siblings(group).into_iter().map(successor).collect::<Option<Vec<_>>>()?.try_into().ok()
    }

    /// Whether a group is about to be split or merged.
    pub(in crate::control) fn is_source(&self, group: GroupId) -> bool {
        self.cutover_of(group).is_some_and(|cutover| cutover.reshape.sources().contains(&group))
    }

    /// Iterates over the splits and merges in progress.
    pub(in crate::control) fn reshapes(&self) -> impl Iterator<Item = &Reshape> {
        self.cutovers.values().map(|cutover| &cutover.reshape)
    }

    /// Iterates over the pairs of neighbours that the balancer has created.
    pub(in crate::control) fn automatic_neighbors(&self) -> impl Iterator<Item = (GroupId, GroupId)> {
        let automatic = || self.successors().iter().filter(|group| group.is_automatic);
        automatic().filter_map(move |left| {
            let is_next = |right: &&Group| {
                left.slots().last.0 + 1 == right.slots().first.0
                    && self.first_of(left.id()) == self.first_of(right.id())
            };
            Some((left.id(), automatic().find(is_next)?.id()))
        })
    }

    /// Returns into how many groups this one can be split.
    pub(in crate::control) fn parts_max(&self, group: GroupId) -> usize {
        GROUPS_MAX + 1 - self.siblings(group).len()
    }

    pub(in crate::control) fn first_of(&self, group: GroupId) -> GroupId {
        first_group(self.birth.slots, group)
    }

    fn cutover_of(&self, group: GroupId) -> Option<&Cutover> {
        self.cutovers.get(&self.first_of(group))
    }

    fn successors(&self) -> &[Group] {
        &self.groups[self.groups.partition_point(|group| group.id().0 < self.birth.slots.partition_count())..]
    }

    /// Returns the groups of the partition that `group` belongs to, in slot order.
    fn siblings(&self, group: GroupId) -> Vec<&Group> {
        let first = self.first_of(group);
        if let Some(whole) = self.placement(first) {
            return vec![whole];
        }
        let mut siblings: Vec<&Group> =
            self.successors().iter().filter(|other| self.first_of(other.id()) == first).collect();
        siblings.sort_by_key(|group| group.slots().first);
        siblings
    }

    /// Returns the next `count` ids of the partition that `group` belongs to.
    fn next_ids(&self, group: GroupId, count: usize) -> Option<Vec<GroupId>> {
        let (step, first) = (self.birth.slots.partition_count(), self.first_of(group));
        let skipped = self.ids_from.map(|from| (from.0 / step * step).saturating_add(first.0));
        let newest = self.siblings(group).iter().map(|group| group.id().0).chain(skipped).max()?;
        let ids = core::iter::successors(newest.checked_add(step), |id| id.checked_add(step));
        Some(ids.take(count).map(GroupId).collect::<Vec<_>>()).filter(|ids| ids.len() == count)
    }

    // ---- orders ----

    pub(in crate::control) fn check_reshape(&self, reshape: &Reshape) -> Result<(), OrderError> {
        let known = |group| self.group(group).map(Record::active).ok_or(OrderError::NoGroup(group));
        let group = reshape.sources()[0];
        let first = known(group)?;
        match reshape {
            Reshape::Split { at, .. } => {
                let is_inside = |slot: &Slot| first.slots.contains(*slot) && *slot != first.slots.first;
                if first.slots.len() == 1 {
                    return Err(OrderError::OneSlot(group));
                }
                if at.is_empty() || !at.is_sorted_by(|one, other| one < other) || !at.iter().all(is_inside) {
                    return Err(OrderError::Boundaries(group, first.slots));
                }
                if at.len() >= self.parts_max(group) {
                    return Err(OrderError::TooManyGroups(group));
                }
            }
            Reshape::Merge { second, .. } => {
                let other = known(*second)?;
                let touch =
                    first.slots.last.0 + 1 == other.slots.first.0 || other.slots.last.0 + 1 == first.slots.first.0;
                if !touch || self.first_of(group) != self.first_of(*second) {
                    return Err(OrderError::NotNeighbors(group, *second));
                }
                if first.loss_gen != other.loss_gen {
                    return Err(OrderError::LossesDiffer(group, *second));
                }
                self.nodes_of(group).iter().try_for_each(|node| self.check_target(*node))?;
            }
        }
        self.next_ids(group, GROUPS_MAX).ok_or(OrderError::TooManyGroups(group))?;
        let is_busy = |source: &GroupId| !self.is_in_place(*source) || self.cutover_of(*source).is_some();
        reshape.sources().into_iter().find(is_busy).map_or(Ok(()), |source| Err(OrderError::Busy(source)))
    }

    /// Begins the cutover of a decision that has been checked.
    pub(super) fn begin_cutover(&mut self, decision: Decision, happened: &mut Vec<Event>) {
        let Some(reshape) = decision.reshape.clone() else { return };
        let group = decision.step.group;
        if let Reshape::Merge { second, .. } = reshape
            && let Some((nodes, leader)) =
                self.placement(group).map(|first| (first.nodes.clone(), first.record.active().leader))
            && let Some(second) = self.placement_mut(second)
        {
            second.replace_nodes(nodes);
            second.preferred = Some(leader).filter(|leader| *leader != second.record.active().leader);
        }
        let cutover = Cutover { reshape, cause: decision.cause, closing: Vec::new(), closed: Vec::new() };
        self.cutovers.insert(self.first_of(group), cutover);
        happened.push(Notice::Rebalance(decision).event());
    }

    /// Closes the sources that have come together, and cancels what another change has overtaken. Follows every command.
    pub(super) fn advance_cutovers(&mut self, happened: &mut Vec<Event>) {
        for (first, mut cutover) in core::mem::take(&mut self.cutovers) {
            let groups = cutover.reshape.sources();
            let is_pending = |state: &Self, (group, epoch): &(GroupId, Epoch)| {
                state.group(*group).and_then(Record::pending).is_some_and(|change| change.config.epoch == *epoch)
            };
            let mut goes_on = cutover.closing.iter().all(|source| is_pending(self, source));
            if cutover.closing.is_empty() {
                let sources: Vec<&Group> = groups.iter().filter_map(|group| self.placement(*group)).collect();
                let (one, other) = (sources[0], sources[sources.len() - 1]);
                let (active, other_active) = (one.record.active(), other.record.active());
                goes_on = (&one.nodes, one.target_leader(), active.loss_gen)
                    == (&other.nodes, other.target_leader(), other_active.loss_gen);
                let is_aligned =
                    (&active.members, active.write_quorum) == (&other_active.members, other_active.write_quorum);
                if goes_on && is_aligned && groups.iter().all(|group| self.is_in_place(*group)) {
                    let close = |group: &GroupId| Some((*group, self.placement_mut(*group)?.record.renew()?));
                    cutover.closing = groups.iter().filter_map(close).collect();
                    goes_on = cutover.closing.len() == groups.len();
                }
            }
            if goes_on {
                self.cutovers.insert(first, cutover);
                continue;
            }
            for (group, _) in
                cutover.closing.iter().filter(|source| is_pending(self, source)).copied().collect::<Vec<_>>()
            {
                self.placement_mut(group).and_then(|group| group.record.renew());
            }
            happened.push(Notice::CutoverCancelled { groups }.event());
        }
    }

    /// Records that all members of a source hold its last entry. With the last source, that is the cutover.
    pub(super) fn record_closed(&mut self, group: GroupId, happened: &mut Vec<Event>) {
        let first = self.first_of(group);
        let Some(cutover) = self.cutovers.get_mut(&first).filter(|cutover| !cutover.closed.contains(&group)) else {
            return;
        };
        cutover.closed.push(group);
        if cutover.closed.len() == cutover.closing.len()
            && let Some(cutover) = self.cutovers.remove(&first)
        {
            self.cut_over(&cutover, happened);
        }
    }

    fn cut_over(&mut self, Cutover { reshape, cause, closing, .. }: &Cutover, happened: &mut Vec<Event>) {
        let sources = reshape.sources();
        let (at, leaders) =
            if let Reshape::Split { at, leaders, .. } = reshape { (&at[..], &leaders[..]) } else { (&[][..], &[][..]) };
        let ids = self.next_ids(sources[0], at.len() + 1).expect("checked with the order");
        let old: Vec<&Group> = sources.iter().filter_map(|group| self.placement(*group)).collect();
        let slots = old.iter().flat_map(|group| [group.slots().first, group.slots().last]);
        let (first, last) = (slots.clone().min().unwrap_or_default(), slots.max().unwrap_or_default());
        let ranges =
            [first].into_iter().chain(at.iter().copied()).zip(at.iter().map(|next| Slot(next.0 - 1)).chain([last]));
        let (records, leader): (Vec<&Record>, _) =
            (old.iter().map(|group| &group.record).collect(), old[0].record.active().leader);
        let origin = Origin { sources: closing.clone(), loss_gen: records[0].active().loss_gen };
        let successor = |(group, (first, last)): (&GroupId, (Slot, Slot))| Group {
            origin: Some(origin.clone()),
            is_automatic: *cause == Cause::Load,
            ..Group::new(Record::succeeding(&records, *group, SlotRange { first, last }), old[0].nodes.clone())
        };
        let successors = ids.iter().zip(ranges).map(successor).collect();
        self.replace(&sources, successors, happened);
        for (group, to) in ids.iter().zip(leaders) {
            self.spread(*group, Transfer { from: leader, to: *to }, happened);
        }
    }

    /// Moves a part of a group that was split for its load to the node that was chosen for it, and keeps it there.
    fn spread(&mut self, group: GroupId, moved: Transfer, happened: &mut Vec<Event>) {
        let replica = (!self.nodes_of(group).contains(&moved.to)).then_some(moved);
        let step = Move { group, replica, leader: Some(moved) };
        if moved.from != moved.to && self.check_move(&step).is_ok() {
            let reason = format!("a part of a group that overloaded node {}", moved.from);
            self.begin_move(&Decision::new(step, Cause::Load, reason), happened);
        }
        self.placement_mut(group).into_iter().for_each(|group| group.pin_here(Cause::Load));
    }

    fn replace(&mut self, sources: &[GroupId], successors: Vec<Group>, happened: &mut Vec<Event>) {
        let notice =
            Notice::Cutover { sources: sources.to_vec(), successors: successors.iter().map(Group::id).collect() };
        happened.push(notice.event());
        self.groups.retain(|group| !sources.contains(&group.id()));
        self.groups.extend(successors);
        self.groups.sort_by_key(Group::id);
    }

    // ---- after a restore ----

    /// Drops the cutovers in progress, whose changes are gone, and skips the ids that the lost core may have given.
    pub(super) fn forget_cutovers(&mut self) {
        self.cutovers.clear();
        let newest = self.groups.last().map(Group::id).max(self.ids_from);
        self.ids_from = newest.map(|id| GroupId(id.0.saturating_add(IDS_SKIPPED * self.birth.slots.partition_count())));
    }

    /// Takes over the map of a node, if that knows of a cutover which was lost with the core. The groups stay uncertain. Until then a
    /// salvage of the sources cannot end, as that node does not answer for them.
    pub(super) fn adopt(&mut self, map: &PartitionMap, happened: &mut Vec<Event>) {
        let siblings = self.siblings(map.newest());
        let is_newer = siblings.iter().all(|group| group.id() < map.newest());
        let old: Vec<&Group> = siblings.into_iter().filter(|group| map.get(group.id()).is_none()).collect();
        if !map.fits(self.birth.slots)
            || !is_newer
            || old.is_empty()
            || !old.iter().all(|group| group.record.is_uncertain())
        {
            return;
        }
        let records: Vec<&Record> = old.iter().map(|group| &group.record).collect();
        let successor = |Successor { group, slots, origin }: &Successor| Group {
            origin: Some(origin.clone()),
            ..Group::new(Record::succeeding(&records, *group, *slots), old[0].nodes.clone())
        };
        let successors: Vec<Group> =
            map.groups().iter().filter(|one| self.placement(one.group).is_none()).map(successor).collect();
        let sources: Vec<GroupId> = old.iter().map(|group| group.id()).collect();
        let keeps_slots = |one: &Successor| self.placement(one.group).is_none_or(|group| group.slots() == one.slots);
        if map.groups().iter().all(keeps_slots) {
            self.replace(&sources, successors, happened);
        }
    }

    // ---- what is read from a wire or a file ----

    /// Whether every slot has one group, and every partition either its first group or a map.
    pub(super) fn covers_all_slots(&self) -> bool {
        let partitions = self.birth.slots;
        let is_placed = |group: &Group| match group.origin {
            None => group.id().0 < partitions.partition_count() && group.slots() == partitions.slots_of(group.id()),
            Some(_) => self.partition_map(group.id()).is_some_and(|map| map.fits(partitions)),
        };
        self.groups.is_sorted_by(|one, other| one.id() < other.id())
            && self.groups.iter().all(is_placed)
            && self.groups.iter().map(|group| group.slots().len()).sum::<usize>() == usize::from(SLOT_COUNT)
    }

    pub(super) fn are_cutovers_sound(&self) -> bool {
        self.cutovers.iter().all(|(first, Cutover { reshape, closing, .. })| {
            let sources = reshape.sources();
            matches!(
                self.check_reshape(reshape),
                Err(OrderError::Busy(_) | OrderError::Down(_) | OrderError::Draining(_) | OrderError::NoNode(_))
            ) && self.first_of(sources[0]) == *first
                && (closing.is_empty() || closing.iter().map(|(group, _)| group).eq(&sources))
        })
    }
}
