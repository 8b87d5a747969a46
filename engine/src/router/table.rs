//! The routing table: which group owns a slot, and which node leads that group, as last published by the consistent core.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::config::GroupConfig;
use crate::control::record::News;
use crate::ids::{GroupId, NodeId, ReplicaId, Slot};
use crate::slots::{SLOT_COUNT, SlotMap};

/// What the core has published about a group.
#[derive(Clone, Debug)]
pub struct GroupNews {
    /// Its configurations.
    pub news: Arc<News>,
    /// Members that are gone, if the group cannot be led again without them.
    pub missing: Arc<[ReplicaId]>,
}

/// Who executes requests for a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route<'a> {
    /// Nobody: the core has not formed it yet.
    Unformed,
    /// Nobody: the group cannot be led again without these members, which are gone.
    Lost(&'a [ReplicaId]),
    /// This node, or its successor.
    Led(NodeId),
}

/// One CPU's copy of the routing table.
#[derive(Debug)]
pub struct RoutingTable {
    version: u64,
    partitions: SlotMap,
    /// By slot, once a group's range differs from its partition's. Follows the active configurations.
    owners: Option<Box<[u16]>>,
    /// By group: what every request needs, in few cache lines.
    summaries: Vec<Summary>,
    /// By group; `None` until the core has formed it.
    groups: Vec<Option<GroupNews>>,
    /// Groups that were assigned to this node when it was already a member of others, and that it is still copying.
    additional: BTreeSet<GroupId>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Summary {
    leader: Option<NodeId>,
    is_member: bool,
    loss_gen: u64,
}

fn short(group: GroupId) -> u16 {
    u16::try_from(group.0).expect("there are no more groups than slots")
}

impl RoutingTable {
    pub(super) fn new(slots: SlotMap) -> Self {
        let count = slots.group_count() as usize;
        Self {
            version: 0,
            partitions: slots,
            owners: None,
            summaries: vec![Summary::default(); count],
            groups: vec![None; count],
            additional: BTreeSet::new(),
        }
    }

    /// Ignores what is older than the group's row.
    pub(super) fn update(&mut self, group: GroupId, update: GroupNews, own: Option<ReplicaId>, node: NodeId) {
        let (index, active) = (group.0 as usize, &update.news.active);
        if index >= self.groups.len() || self.news(group).is_some_and(|known| known.version > update.news.version) {
            return;
        }
        if let Some(own) = own {
            self.note_assignment(group, &update.news, own);
        }
        if self.owners.is_some() || active.slots != self.partitions.slots_of(group) {
            let first_owners = || (0..SLOT_COUNT).map(|slot| short(self.partitions.group_of(Slot(slot)))).collect();
            let owners = self.owners.get_or_insert_with(first_owners);
            owners[usize::from(active.slots.first.0)..=usize::from(active.slots.last.0)].fill(short(group));
        }
        let leader = update.missing.is_empty().then_some(active.leader);
        self.summaries[index] = Summary { leader, is_member: active.has_node(node), loss_gen: active.loss_gen };
        self.groups[index] = Some(update);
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
        match &self.owners {
            None => self.partitions.group_of(slot),
            Some(owners) => GroupId(owners[usize::from(slot.0)].into()),
        }
    }

    fn note_assignment(&mut self, group: GroupId, news: &News, own: ReplicaId) {
        let is_new = |old: &Arc<News>| {
            !old.active.has_node(own.node) && old.learners.iter().all(|learner| learner.node != own.node)
        };
        if !news.learners.contains(&own) {
            self.additional.remove(&group);
        } else if self.news(group).is_some_and(is_new)
            && self.groups.iter().flatten().any(|known| known.news.active.counts(own))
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
        self.news(group)
            .is_some_and(|news| news.pending.as_ref().is_some_and(|change| change.config.leader != news.active.leader))
    }

    fn get(&self, group: GroupId) -> Option<&GroupNews> {
        self.groups.get(group.0 as usize)?.as_ref()
    }

    /// Returns the configurations of a group.
    pub fn news(&self, group: GroupId) -> Option<&Arc<News>> {
        self.get(group).map(|known| &known.news)
    }

    /// Returns the configuration that is active.
    pub fn active(&self, group: GroupId) -> Option<&GroupConfig> {
        self.news(group).map(|news| &news.active)
    }

    #[inline]
    fn summary(&self, group: GroupId) -> Summary {
        self.summaries.get(group.0 as usize).copied().unwrap_or_default()
    }

    /// Returns how often a loss of the group's writes was accepted.
    #[inline]
    #[must_use]
    pub fn loss_gen(&self, group: GroupId) -> u64 {
        self.summary(group).loss_gen
    }

    /// Returns the leader, unless the group is unformed or lost.
    #[inline]
    #[must_use]
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.summary(group).leader
    }

    /// Whether this node is in the active configuration.
    #[inline]
    pub(super) fn is_member(&self, group: GroupId) -> bool {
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
