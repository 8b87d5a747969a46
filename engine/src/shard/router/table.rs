//! The routing table: which group owns a slot, and which node leads that group, as last published by the consistent core.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::ids::{GroupId, NodeId, ReplicaId, Slot};
use crate::base::slots::{SlotMap, SlotRange};
use crate::config::GroupConfig;
use crate::control::record::ConfigUpdate;
use crate::protocol::partition::{ByGroup, PartitionMap, Successor, first_group};
use crate::protocol::serial::short_epoch;
use crate::util::flat::{FlatMap, FlatSet};

pub use crate::control::update::GroupUpdate;

/// Who executes requests for a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route<'a> {
    /// No leader: the core has not formed the group yet.
    Unformed,
    /// No leader: the group cannot recover without these lost members.
    Lost(&'a [ReplicaId]),
    /// This node, or its successor.
    Led(NodeId),
}

/// One CPU's copy of the routing table.
#[derive(Debug)]
pub struct RoutingTable {
    version: u64,
    partitions: SlotMap,
    /// By first group: the partitions that have been split.
    maps: FlatMap<GroupId, Arc<PartitionMap>>,
    /// What every request needs, in few cache lines.
    summaries: ByGroup<Summary>,
    /// `None` until the core has formed the group.
    groups: ByGroup<Option<GroupUpdate>>,
    /// Groups that were assigned to this node when it was already a member of others, and that it is still copying.
    additional: FlatSet<GroupId>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Summary {
    leader: Option<NodeId>,
    is_member: bool,
    is_closing: bool,
    short_epoch: u32,
    loss_gen: u64,
}

impl RoutingTable {
    pub(super) fn new(slots: SlotMap) -> Self {
        Self {
            version: 0,
            partitions: slots,
            maps: FlatMap::new(),
            summaries: ByGroup::new(slots.partition_count()),
            groups: ByGroup::new(slots.partition_count()),
            additional: FlatSet::new(),
        }
    }

    /// Takes a map, unless a later one is known. Returns the groups that it retires.
    pub(super) fn update_map(&mut self, map: &Arc<PartitionMap>) -> Vec<GroupId> {
        let first = self.partitions.group_of(map.slots().first);
        if !map.fits(self.partitions) || !self.is_unknown(map.newest()) {
            return Vec::new();
        }
        let retired: Vec<GroupId> =
            self.groups_of(first).map(|(group, _)| group).filter(|group| map.get(*group).is_none()).collect();
        for group in &retired {
            self.summaries.remove(*group);
            self.groups.remove(*group);
            self.additional.remove(group);
        }
        self.maps.insert(first, Arc::clone(map));
        self.version += 1;
        retired
    }

    /// Ignores what is older than the group's row, and groups that are not live.
    pub(super) fn update(&mut self, group: GroupId, update: GroupUpdate, own: Option<ReplicaId>, node: NodeId) {
        let active = &update.config.active;
        if self.slots_of(group).is_none()
            || self.config_update(group).is_some_and(|known| known.version > update.config.version)
        {
            return;
        }
        if let Some(own) = own {
            self.note_assignment(group, &update.config, own);
        }
        *self.summaries.entry(group) = Summary {
            leader: update.missing.is_empty().then_some(active.leader),
            is_member: active.has_node(node),
            is_closing: update.is_closing,
            short_epoch: short_epoch(active.epoch),
            loss_gen: active.loss_gen,
        };
        *self.groups.entry(group) = Some(update);
        self.version += 1;
    }

    /// Returns a number that grows with every update.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the group that owns a slot.
    #[inline]
    #[must_use]
    pub fn group_of(&self, slot: Slot) -> GroupId {
        let first = self.partitions.group_of(slot);
        self.maps.get(&first).map_or(first, |map| map.group_of(slot))
    }

    /// Whether `group` is a successor, or its partition has been split. Otherwise the group is all of its partition.
    #[inline]
    #[must_use]
    pub fn is_split(&self, group: GroupId) -> bool {
        group.0 >= self.partitions.partition_count() || self.maps.contains_key(&group)
    }

    /// Returns the first group of the partition that `group` belongs to, which may be retired.
    #[inline]
    #[must_use]
    pub fn first_group(&self, group: GroupId) -> GroupId {
        first_group(self.partitions, group)
    }

    /// Returns the map of the partition that `group` belongs to, if that has been split.
    #[must_use]
    pub fn map(&self, group: GroupId) -> Option<&Arc<PartitionMap>> {
        self.maps.get(&self.first_group(group))
    }

    /// Returns a live group that a cutover has created.
    #[must_use]
    pub fn successor(&self, group: GroupId) -> Option<&Successor> {
        self.map(group)?.get(group)
    }

    /// Iterates over the live groups of the partition that `group` belongs to, in slot order.
    pub fn groups_of(&self, group: GroupId) -> impl Iterator<Item = (GroupId, SlotRange)> {
        let (first, map) = (self.first_group(group), self.map(group));
        let successors = map.into_iter().flat_map(|map| map.groups()).map(|one| (one.group, one.slots));
        map.is_none().then(|| (first, self.partitions.slots_of(first))).into_iter().chain(successors)
    }

    /// Iterates over all live groups, in slot order.
    pub fn ranges(&self) -> impl Iterator<Item = (GroupId, SlotRange)> {
        (0..self.partitions.partition_count()).flat_map(|first| self.groups_of(GroupId(first)))
    }

    /// As [`RoutingTable::ranges`], without their slots.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.ranges().map(|(group, _)| group)
    }

    /// Returns the slots of a live group.
    #[must_use]
    pub fn slots_of(&self, group: GroupId) -> Option<SlotRange> {
        self.groups_of(group).find(|(live, _)| *live == group).map(|(_, slots)| slots)
    }

    /// Returns the slots of a live group, or else those of its partition.
    #[must_use]
    pub fn slots_around(&self, group: GroupId) -> SlotRange {
        self.slots_of(group).unwrap_or_else(|| self.partitions.slots_of(self.first_group(group)))
    }

    /// Iterates over the entries of successors.
    pub(super) fn successors_in<'a, T>(
        &self,
        map: &'a BTreeMap<GroupId, T>,
    ) -> impl Iterator<Item = (&'a GroupId, &'a T)> + use<'a, T> {
        map.range(GroupId(self.partitions.partition_count())..)
    }

    /// Whether `group` is later than any cutover that is known here.
    #[must_use]
    pub fn is_unknown(&self, group: GroupId) -> bool {
        group > self.map(group).map_or(self.first_group(group), |map| map.newest())
    }

    /// Whether `group` is known here, or may come of a cutover that is known to have begun.
    #[must_use]
    pub fn may_exist(&self, group: GroupId) -> bool {
        !self.is_unknown(group) || self.groups_of(group).any(|(live, _)| self.is_closing(live))
    }

    /// Whether successors have replaced `group`.
    #[must_use]
    pub fn is_retired(&self, group: GroupId) -> bool {
        self.map(group).is_some_and(|map| group < map.newest() && map.get(group).is_none())
    }

    /// Whether `group` may be a successor whose configuration has not arrived yet.
    pub(super) fn is_awaited(&self, group: GroupId) -> bool {
        self.is_split(group) && !self.is_retired(group) && self.get(group).is_none()
    }

    /// Whether the leader takes no requests, because a cutover has begun.
    #[inline]
    pub(super) fn is_closing(&self, group: GroupId) -> bool {
        self.summary(group).is_closing
    }

    fn note_assignment(&mut self, group: GroupId, update: &ConfigUpdate, own: ReplicaId) {
        let is_new = |old: &Arc<ConfigUpdate>| {
            !old.active.has_node(own.node) && old.learners.iter().all(|learner| learner.node != own.node)
        };
        if !update.learners.contains(&own) {
            self.additional.remove(&group);
        } else if self.config_update(group).is_some_and(is_new)
            && self.groups.values().flatten().any(|known| known.config.active.counts(own))
        {
            self.additional.insert(group);
        }
    }

    /// Whether this node copies `group` on top of those it already serves, as when another node is drained.
    pub fn is_additional(&self, group: GroupId) -> bool {
        self.additional.contains(&group)
    }

    /// Whether another node is taking over from the group's leader.
    pub(super) fn is_moving(&self, group: GroupId) -> bool {
        self.config_update(group).is_some_and(|update| {
            update.pending.as_ref().is_some_and(|change| change.config.leader != update.active.leader)
        })
    }

    /// Returns all that is known of a live group.
    pub fn get(&self, group: GroupId) -> Option<&GroupUpdate> {
        self.groups.get(group)?.as_ref()
    }

    /// Returns the configurations of a group.
    pub fn config_update(&self, group: GroupId) -> Option<&Arc<ConfigUpdate>> {
        self.get(group).map(|known| &known.config)
    }

    /// Iterates over the nodes that are members or learners of a group, or are about to become members. Some may repeat.
    pub fn holders(&self, group: GroupId) -> impl Iterator<Item = NodeId> {
        self.config_update(group).into_iter().flat_map(|update| {
            let configs = update.pending.iter().map(|change| &change.config).chain([&update.active]);
            let members = configs.flat_map(|config| &config.members).map(|member| member.node);
            members.chain(update.learners.iter().map(|learner| learner.node))
        })
    }

    /// Returns the configuration that is active.
    pub fn active(&self, group: GroupId) -> Option<&GroupConfig> {
        self.config_update(group).map(|update| &update.active)
    }

    #[inline]
    fn summary(&self, group: GroupId) -> Summary {
        self.summaries.get(group).copied().unwrap_or_default()
    }

    /// Returns how often a loss of the group's writes was accepted.
    #[inline]
    #[must_use]
    pub fn loss_gen(&self, group: GroupId) -> u64 {
        self.summary(group).loss_gen
    }

    /// Returns the active epoch, as a serial holds it.
    #[inline]
    pub(super) fn short_epoch(&self, group: GroupId) -> u32 {
        self.summary(group).short_epoch
    }

    /// Returns the leader, unless the group is unformed or lost.
    #[inline]
    #[must_use]
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.summary(group).leader
    }

    /// Whether this node is in the active configuration.
    #[inline]
    pub fn is_member(&self, group: GroupId) -> bool {
        self.summary(group).is_member
    }

    /// Returns who executes requests for a group.
    #[must_use]
    pub fn route(&self, group: GroupId) -> Route<'_> {
        match (self.leader(group), self.get(group)) {
            (Some(leader), _) => Route::Led(leader),
            (None, Some(known)) => Route::Lost(&known.missing),
            (None, None) => Route::Unformed,
        }
    }
}
