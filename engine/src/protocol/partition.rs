//! The groups of a partition that has been split. This module is not a stable API.
//!
//! A group never changes its slots. A split or merge is a *cutover*: it retires its *sources* and replaces them with *successors*.
//! The first group of partition `p` has the id `p`, and successors have ids `p + P * k` for ever greater `k`, where `P` is the
//! number of partitions. So an id names its partition, and is never reused.
//!
//! # Bounds
//! [`GROUPS_MAX`] groups per partition.
//!
//! # Source
//! `docs/replication.md`, "Split and merge".

use serde::{Deserialize, Serialize};

use crate::base::ids::{Epoch, GroupId, Slot};
use crate::base::slots::{SlotMap, SlotRange};
use crate::util::flat::FlatMap;

/// The most groups that share one partition.
pub const GROUPS_MAX: usize = 8;

/// The groups of one partition after a cutover.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "Vec<Successor>")]
pub struct PartitionMap(Vec<Successor>);

/// A group that a cutover has created.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Successor {
    /// Its id.
    pub group: GroupId,
    /// Its slots.
    pub slots: SlotRange,
    /// Where its first state comes from.
    pub origin: Origin,
}

/// The groups whose state a successor begins with.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Origin {
    /// Each with its final epoch. The only entry of that epoch is the last one of the group.
    pub sources: Vec<(GroupId, Epoch)>,
    /// Their loss generation.
    pub loss_gen: u64,
}

impl TryFrom<Vec<Successor>> for PartitionMap {
    type Error = &'static str;

    fn try_from(groups: Vec<Successor>) -> Result<Self, Self::Error> {
        let is_contiguous = groups.windows(2).all(|pair| pair[0].slots.last.0 + 1 == pair[1].slots.first.0);
        let is_unique = (0..groups.len()).all(|at| groups[..at].iter().all(|other| other.group != groups[at].group));
        let is_valid = (1..=GROUPS_MAX).contains(&groups.len()) && is_contiguous && is_unique;
        is_valid.then_some(Self(groups)).ok_or("invalid partition map")
    }
}

impl PartitionMap {
    /// Returns the groups in slot order.
    #[must_use]
    pub fn groups(&self) -> &[Successor] {
        &self.0
    }

    /// Returns the greatest id. It grows with every cutover, so it is also the version of the map.
    #[must_use]
    pub fn newest(&self) -> GroupId {
        self.0.iter().map(|successor| successor.group).max().expect("a map is not empty")
    }

    /// Returns the slots of all groups together.
    #[must_use]
    pub fn slots(&self) -> SlotRange {
        SlotRange { first: self.0[0].slots.first, last: self.0[self.0.len() - 1].slots.last }
    }

    /// Returns a group, unless it is retired or not known yet.
    #[must_use]
    pub fn get(&self, group: GroupId) -> Option<&Successor> {
        self.0.iter().find(|successor| successor.group == group)
    }

    /// Returns the owner of one of its slots.
    pub(crate) fn group_of(&self, slot: Slot) -> GroupId {
        self.0[self.0.partition_point(|successor| successor.slots.last < slot)].group
    }

    /// Whether it divides exactly one of these partitions among successors of that partition.
    #[must_use]
    pub fn fits(&self, partitions: SlotMap) -> bool {
        let first = partitions.group_of(self.slots().first);
        let belongs = |group: GroupId| group != first && first_group(partitions, group) == first;
        self.slots() == partitions.slots_of(first) && self.0.iter().all(|successor| belongs(successor.group))
    }
}

/// Returns the first group of the partition that `group` belongs to. Its id is the number of the partition.
#[inline]
#[must_use]
pub fn first_group(partitions: SlotMap, group: GroupId) -> GroupId {
    let count = partitions.partition_count();
    if group.0 < count { group } else { GroupId(group.0 % count) }
}

/// A value for each group: an array for the first groups of the partitions, and a map for the sparse ids of successors.
#[derive(Clone, Debug)]
pub struct ByGroup<T> {
    first: Vec<T>,
    successors: FlatMap<GroupId, T>,
}

impl<T: Default> ByGroup<T> {
    /// Creates it with default values for the ids below `first_len`.
    #[must_use]
    pub fn new(first_len: u32) -> Self {
        Self { first: (0..first_len).map(|_| T::default()).collect(), successors: FlatMap::new() }
    }

    /// Returns the value of a group; `None` for a successor that has none.
    #[inline]
    pub fn get(&self, group: GroupId) -> Option<&T> {
        self.first.get(group.0 as usize).or_else(|| self.successors.get(&group))
    }

    /// As [`ByGroup::get`], to be changed.
    #[inline]
    pub fn get_mut(&mut self, group: GroupId) -> Option<&mut T> {
        self.first.get_mut(group.0 as usize).or_else(|| self.successors.get_mut(&group))
    }

    /// Returns the value of a group, after inserting the default if there is none.
    #[inline]
    pub fn entry(&mut self, group: GroupId) -> &mut T {
        self.first.get_mut(group.0 as usize).unwrap_or_else(|| self.successors.entry(group).or_default())
    }

    /// Forgets the value of a group.
    pub fn remove(&mut self, group: GroupId) {
        *self.entry(group) = T::default();
        self.successors.remove(&group);
    }

    /// Iterates over all values.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.first.iter().chain(self.successors.values())
    }
}
