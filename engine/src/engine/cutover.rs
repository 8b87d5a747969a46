//! Replaces retired groups with their successors, as a [`PartitionMap`] says.
//!
//! # Bounds
//! A retired group keeps its position, and its log until that is evicted. Unless the engine was created with it, it gives up both
//! when its successors are retired too and another group needs a position.

use super::{Engine, Input};
use crate::base::ids::{Epoch, GroupId, LogIndex};
use crate::base::slots::SlotRange;
use crate::base::time::Instant;
use crate::config::GroupConfig;
use crate::control::update::GroupUpdate;
use crate::group::output::Outputs;
use crate::group::{Group, Source};
use crate::protocol::partition::{Origin, PartitionMap};

/// A group that successors have replaced.
#[derive(Debug)]
pub(super) struct Retired {
    position: usize,
    /// Empty if some of them had been replaced too when this node heard of it.
    successors: Vec<GroupId>,
}

impl Engine {
    /// As [`Input::ConfigUpdate`], for a cluster whose groups may be split and merged.
    ///
    /// Cost: a cutover looks once at each slot and record of its sources. A merge also looks at each key with a deadline, unless
    /// its source has the later clock.
    pub fn handle_group_update(&mut self, now: Instant, group: GroupId, update: &GroupUpdate) -> Outputs<'_> {
        self.shared.outputs.recycle();
        if let Some(map) = update.map.as_ref().filter(|map| self.position(map.newest()).is_none()) {
            self.is_cutting_over = true;
            self.cut_over(now, map);
            self.is_cutting_over = false;
        }
        self.handle_config_update(now, group, &update.config, update.is_closing);
        self.review_offers(now, &Input::ConfigUpdate { group, update: &update.config });
        Outputs::new(&mut self.shared.outputs, &self.groups, &self.shared.pool)
    }

    /// Has a leader that has drained for a handover wait for [`Engine::hand_over`].
    pub fn defer_handovers(&mut self) {
        self.shared.drained.get_or_insert_default();
    }

    /// Hands over the groups that have drained and for which the host holds no replies. The engine may have work afterwards.
    pub fn hand_over(&mut self, now: Instant, is_ready: impl Fn(GroupId) -> bool) -> Outputs<'_> {
        self.shared.outputs.recycle();
        let drained = self.shared.drained.iter_mut().flat_map(|drained| drained.extract_if(|group| is_ready(*group)));
        for group in drained.collect::<Vec<_>>() {
            if let Some(position) = self.position(group) {
                self.mark_dirty(position);
                self.guard(position, |group, shared| group.hand_over(shared, now));
            }
        }
        Outputs::new(&mut self.shared.outputs, &self.groups, &self.shared.pool)
    }

    /// Returns the position of a group whose log can be read here, which may be retired.
    pub(super) fn log_position(&self, group: GroupId) -> Option<usize> {
        self.position(group).or_else(|| self.readable(group).map(|retired| retired.position))
    }

    /// Returns the groups that have replaced a group, if its log can be read here to the end.
    #[must_use]
    pub fn successors_of(&self, group: GroupId) -> Option<&[GroupId]> {
        self.readable(group).map(|retired| &retired.successors[..])
    }

    /// Iterates over the groups that a seeded successor has replaced.
    pub(crate) fn sources_of(&self, group: GroupId) -> impl Iterator<Item = GroupId> {
        let slots = self.slots(group);
        let is_source = move |retired: &Retired| match &retired.successors[..] {
            [] => slots.is_some_and(|slots| slots.overlaps(self.groups[retired.position].slots())),
            successors => successors.contains(&group),
        };
        self.retired.iter().filter(move |(_, retired)| is_source(retired)).map(|(source, _)| *source)
    }

    fn readable(&self, group: GroupId) -> Option<&Retired> {
        let is_readable =
            |retired: &&Retired| !retired.successors.is_empty() && self.groups[retired.position].has_complete_log();
        self.retired.get(&group).filter(is_readable)
    }

    /// Iterates over the live groups that a cutover has created.
    pub(crate) fn successors(&self) -> impl Iterator<Item = (GroupId, SlotRange)> {
        let successors = self.live_groups().filter(|group| group.id() >= self.shared.successors_from);
        successors.map(|group| (group.id(), group.slots()))
    }

    /// Returns the index behind which the log of a successor begins, if the replica here was seeded from its sources.
    #[must_use]
    pub fn seeded_at(&self, group: GroupId) -> Option<LogIndex> {
        self.groups[self.position(group)?].seeded_at()
    }

    /// Retires and seeds in one step, so that no source is freed and no seal is answered in between.
    #[cold]
    fn cut_over(&mut self, now: Instant, map: &PartitionMap) {
        let partition = self.live_groups().filter(|group| map.slots().contains(group.slots().first));
        let known: Vec<GroupId> = partition.map(Group::id).collect();
        if known.iter().max().is_none_or(|newest| *newest > map.newest()) {
            return;
        }
        let retired = known.iter().filter(|group| map.get(**group).is_none());
        let mut sources: Vec<Source> = retired.map(|group| self.retire(now, *group, Some(map))).collect();
        for successor in map.groups().iter().filter(|successor| !known.contains(&successor.group)) {
            let (position, Origin { sources: ids, loss_gen }) =
                (self.add(successor.group, successor.slots, Some(map)), &successor.origin);
            let is_own = |source: &&mut Source| ids.iter().any(|(group, _)| source.is_complete(*group));
            let mut own: Vec<&mut Source> = sources.iter_mut().filter(is_own).collect();
            if own.len() == ids.len() {
                self.groups[position].seed(&mut self.shared, &mut own, *loss_gen);
            }
        }
        sources.into_iter().for_each(|source| self.shared.garbage.append(&mut source.into_garbage()));
    }

    /// Without a map, the group has no log and no known successors.
    pub(super) fn retire(&mut self, now: Instant, group: GroupId, map: Option<&PartitionMap>) -> Source {
        let position = self.position(group).expect("it is live");
        let final_epoch =
            map.into_iter().flat_map(sources_of).find(|(source, _)| *source == group).map(|(_, epoch)| epoch);
        let source = self.groups[position].retire(&mut self.shared, final_epoch);
        self.positions.remove(group);
        self.shared.outboxes.record_change(group);
        let successors = || {
            map.into_iter()
                .flat_map(PartitionMap::groups)
                .filter(|one| one.origin.sources.iter().any(|(source, _)| *source == group))
        };
        let has_all = successors().map(|one| one.slots.len()).sum::<usize>() >= self.groups[position].slots().len();
        let successors = successors().filter(|_| has_all).map(|one| one.group).collect();
        self.retired.insert(group, Retired { position, successors });
        self.mark_dirty(position);
        self.cache.iter_mut().for_each(|cache| cache.forget(group));
        self.review_offers_of(now, position);
        source
    }

    /// Adds an empty successor; returns its position.
    pub(super) fn add(&mut self, id: GroupId, slots: SlotRange, map: Option<&PartitionMap>) -> usize {
        let is_spare = |group: &GroupId, retired: &mut Retired| {
            *group >= self.shared.successors_from
                && map.is_some_and(|map| {
                    map.slots().contains(self.groups[retired.position].slots().first)
                        && sources_of(map).all(|(source, _)| source != *group)
                })
        };
        let position = self.retired.extract_if(is_spare).next().map_or(self.groups.len(), |(_, spare)| spare.position);
        let config = GroupConfig::undecided(id, slots);
        let group = Group::new(config, position, &self.shared.settings);
        match self.groups.get_mut(position) {
            Some(spare) => core::mem::replace(spare, group).forget_log(&mut self.shared),
            None => self.groups.push(group),
        }
        let len = self.groups.len();
        self.alarms.grow(len);
        self.may_be_stuck.resize(len, true);
        self.needs_review.resize(len, true);
        self.prefetched.resize(len, LogIndex(0));
        self.prefetched[position] = LogIndex(0);
        self.deferred.iter_mut().for_each(|deferred| deferred.grow(len));
        self.meter.restart(position);
        self.positions.insert(id, position);
        self.dirty.retain(|dirty| *dirty != position);
        self.mark_dirty(position);
        position
    }
}

fn sources_of(map: &PartitionMap) -> impl Iterator<Item = (GroupId, Epoch)> {
    map.groups().iter().flat_map(|successor| successor.origin.sources.iter().copied())
}
