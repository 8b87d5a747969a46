//! Deduplicates group configuration updates and the engines' requests for them. Keeps the maps of split partitions for
//! a core that is restored from before a cutover.

use std::sync::Arc;

use quorate_engine::control::balance::Order;
use quorate_engine::control::operation::Operation;
use quorate_engine::control::record::{Ask, ChangeKind};
use quorate_engine::control::retries::Retries;
use quorate_engine::flat::{FlatMap, FlatSet};
use quorate_engine::ids::{GroupId, ReplicaId};
use quorate_engine::partition::{ByGroup, PartitionMap, first_group};
use quorate_engine::router::GroupUpdate;
use quorate_engine::serving::incarnation_names;
use quorate_engine::slots::SlotMap;

use super::env::Env;

#[derive(Debug)]
pub(super) struct Groups {
    partitions: SlotMap,
    /// The last update of each group.
    latest: ByGroup<Option<GroupUpdate>>,
    retries: Retries,
    /// By first group.
    maps: FlatMap<GroupId, Arc<PartitionMap>>,
    /// Those that the core may lack.
    to_offer: FlatSet<GroupId>,
    is_core_restored: bool,
    /// The groups that wait for `accept-loss`.
    lost: FlatSet<GroupId>,
}

impl Groups {
    pub(super) fn new(partitions: SlotMap) -> Self {
        let latest = ByGroup::new(partitions.partition_count());
        Self {
            partitions,
            latest,
            retries: Retries::default(),
            maps: FlatMap::new(),
            to_offer: FlatSet::new(),
            is_core_restored: false,
            lost: FlatSet::new(),
        }
    }

    /// Takes the engines' requests that are due to be sent.
    pub(super) fn take_requests(&mut self, env: &Env) -> Vec<(GroupId, Ask)> {
        self.retries.admit(env.now, env.shared.exchange.take_asks())
    }

    /// Returns whether the update is new, and about a live group.
    pub(super) fn record(&mut self, update: &GroupUpdate) -> bool {
        let group = update.config.active.group;
        let first = first_group(self.partitions, group);
        update.map.iter().for_each(|map| self.record_map(map));
        if !self.is_live(group) {
            let is_salvaged = update.config.pending.as_ref().is_some_and(|change| change.kind == ChangeKind::Salvage);
            self.to_offer.extend(is_salvaged.then_some(first));
            return false;
        }
        if !self.fits(update) {
            tracing::warn!(group = group.0, "ignoring a configuration update with other slots than its group has");
            return false;
        }
        let known = self.latest.entry(group);
        let is_new = known.as_ref().map_or(0, |known| known.config.version) < update.config.version;
        if is_new {
            *known = Some(update.clone());
            self.record_loss(group, &update.missing);
            self.retries.record_update(group);
        }
        is_new
    }

    /// Warns once for all groups that are lost at the same time.
    fn record_loss(&mut self, group: GroupId, missing: &[ReplicaId]) {
        if missing.is_empty() {
            self.lost.remove(&group);
        } else if self.lost.insert(group) && self.lost.len() == 1 {
            tracing::warn!(
                missing = %incarnation_names(missing),
                "groups refuse reads and writes because too many replicas lost their data; `quorate status` lists them; run \
                 `quorate core accept-loss --all` to continue with what is left"
            );
        }
    }

    fn record_map(&mut self, map: &Arc<PartitionMap>) {
        let first = first_group(self.partitions, map.newest());
        if map.fits(self.partitions) && self.maps.get(&first).is_none_or(|known| known.newest() < map.newest()) {
            let before = self.maps.insert(first, Arc::clone(map));
            let retired = before.iter().flat_map(|before| before.groups()).filter(|old| map.get(old.group).is_none());
            retired.for_each(|old| self.latest.remove(old.group));
        }
    }

    /// Returns the last update of each live group.
    pub(super) fn latest(&self) -> impl Iterator<Item = &GroupUpdate> {
        self.latest.values().flatten().filter(|update| self.is_live(update.config.active.group))
    }

    /// Whether an update of a live group agrees with that group's slots. An engine would take requests for any that it names.
    fn fits(&self, GroupUpdate { config, map, .. }: &GroupUpdate) -> bool {
        let (group, first) = (config.active.group, first_group(self.partitions, config.active.group));
        let successor = self.maps.get(&first).and_then(|map| map.get(group));
        let slots = successor.map_or_else(|| self.partitions.slots_of(first), |successor| successor.slots);
        let mut configs = config.pending.iter().map(|change| &change.config).chain([&config.active]);
        map.as_ref().is_none_or(|map| map.fits(self.partitions))
            && configs.all(|it| (it.group, it.slots) == (group, slots))
    }

    fn is_live(&self, group: GroupId) -> bool {
        let first = first_group(self.partitions, group);
        self.maps.get(&first).map_or(group == first, |map| map.get(group).is_some())
    }

    pub(super) fn maps(&self) -> impl Iterator<Item = &PartitionMap> {
        self.maps.values().map(|map| &**map)
    }

    /// Adds the maps that were known before a clean stop.
    pub(super) fn restore(&mut self, maps: &[PartitionMap]) {
        maps.iter().for_each(|map| self.record_map(&Arc::new(map.clone())));
        if self.is_core_restored {
            self.offer_all();
        }
    }

    /// To be called when the core has been restored.
    pub(super) fn offer_all(&mut self) {
        self.is_core_restored = true;
        self.to_offer.extend(self.maps.keys().copied());
    }

    /// Returns the next map to give to the core.
    pub(super) fn take_offer(&mut self) -> Option<Operation> {
        let first = *self.to_offer.first()?;
        self.to_offer.remove(&first);
        let map = self.maps.get(&first)?;
        Some(Order::Adopt(PartitionMap::clone(map)).operation())
    }
}

/// The updates that the CPUs must not get yet. Only the newest of each group is kept, as [`Groups::record`] would do.
#[derive(Debug, Default)]
pub(super) struct HeldUpdates(FlatMap<GroupId, GroupUpdate>);

impl HeldUpdates {
    pub(super) fn hold(&mut self, updates: Vec<GroupUpdate>) {
        for update in updates {
            let group = update.config.active.group;
            if self.0.get(&group).is_none_or(|held| held.config.version < update.config.version) {
                self.0.insert(group, update);
            }
        }
    }

    /// Takes them in the order of their groups. Each successor's update has the map that makes it live.
    pub(super) fn take(&mut self) -> Vec<GroupUpdate> {
        std::mem::take(&mut self.0).into_values().collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::config::GroupConfig;
    use quorate_engine::control::record::{Change, ConfigUpdate};
    use quorate_engine::partition::{Origin, Successor};

    use super::*;

    #[test]
    fn an_update_that_contradicts_the_slots_of_its_group_reaches_no_engine() {
        let (partitions, group) = (SlotMap::new(2).unwrap(), GroupId(0));
        let all = SlotMap::new(1).unwrap().slots_of(group);
        let [own, wide] = [partitions.slots_of(group), all].map(|slots| GroupConfig::undecided(group, slots));
        let origin = Origin { sources: Vec::new(), loss_gen: 0 };
        let map = Arc::new(PartitionMap::try_from(vec![Successor { group: GroupId(2), slots: all, origin }]).unwrap());
        let mut groups = Groups::new(partitions);
        let mut record = |active: &GroupConfig, pending: Option<&GroupConfig>, map| {
            let pending = pending.map(|config| Change { config: config.clone(), kind: ChangeKind::Takeover });
            let config = Arc::new(ConfigUpdate { version: 1, active: active.clone(), pending, learners: Vec::new() });
            groups.record(&GroupUpdate { config, missing: Arc::default(), is_closing: false, map })
        };
        assert!(!record(&wide, None, None));
        assert!(!record(&own, Some(&wide), None));
        assert!(!record(&own, None, Some(map)));
        assert!(record(&own, Some(&own), None));
    }

    #[test]
    fn only_the_newest_update_of_each_group_is_held() {
        let update = |(group, version)| {
            let active = GroupConfig::undecided(GroupId(group), SlotMap::new(2).unwrap().slots_of(GroupId(group)));
            let config = Arc::new(ConfigUpdate { version, active, pending: None, learners: Vec::new() });
            GroupUpdate { config, missing: Arc::default(), is_closing: false, map: None }
        };
        let mut held = HeldUpdates::default();
        held.hold([(1, 1), (0, 3), (1, 2)].map(update).to_vec());
        held.hold([(0, 2), (1, 2), (1, 4)].map(update).to_vec());
        assert_eq!(held.take(), [(0, 3), (1, 4)].map(update));
        assert!(held.is_empty());
    }
}
