//! Creates an engine, and starts its groups if there is no consistent core to do so.

use std::collections::{BTreeMap, VecDeque};

use super::Engine;
use super::alarms::Alarms;
use super::load::Meter;
use super::positions::Positions;
use super::scrub::Scrub;
use crate::base::feature::UpgradeStage;
use crate::base::ids::{GroupId, LogIndex, ReplicaId};
use crate::base::scheduler::Scheduler;
use crate::base::time::Instant;
use crate::config::{ENTRY_OVERHEAD_BYTES, GroupConfig, Settings};
use crate::control::record::ConfigUpdate;
use crate::group::cache::Cache;
use crate::group::output::OutputQueue;
use crate::group::replication::fanout::Fanout;
use crate::group::replication::links::Links;
use crate::group::replication::notices::Notices;
use crate::group::replication::pace::Pace;
use crate::group::waiting::SharedWaiting;
use crate::group::{Group, Shared, SharedQuorums};
use crate::machine::keys::kv::Garbage;
use crate::util::flat::FlatMap;
use crate::util::sync::pool::Pool;
use crate::util::wheel::Wheel;

impl Engine {
    /// Creates the engine of one CPU with the groups that live on it.
    ///
    /// A host with a consistent core gives [undecided](GroupConfig::undecided) groups, and passes in the core's updates. Its
    /// peers may run the previous release, so the engine produces nothing newer until [`Engine::advance_upgrade`].
    /// A panic in one group is [contained](Engine::take_panics).
    ///
    /// A host without a core gives each group's first configuration, [with incarnations](GroupConfig::with_incarnation), and
    /// must never start an incarnation twice. They take effect at the first [`Engine::end_turn`], and no upgrade is pending.
    /// A panic reaches the host, because nothing could replace the replica.
    ///
    /// Cost: touches all the memory of the log, so that nothing is faulted in later.
    ///
    /// # Panics
    /// If a group is listed twice, or has a member without an incarnation.
    #[must_use]
    pub fn new(settings: Settings, me: ReplicaId, groups: Vec<GroupConfig>) -> Self {
        let shared = shared_by(&groups, settings, me);
        let mut positions = Positions::new(shared.successors_from);
        for (position, config) in groups.iter().enumerate() {
            let group = config.group;
            assert!(positions.get(group).is_none(), "{group:?} is listed twice");
            assert!(
                config.members.iter().all(|member| member.incarnation.is_some()),
                "{group:?} has a member without an incarnation; use `GroupConfig::with_incarnation` or `GroupConfig::undecided`"
            );
            positions.insert(group, position);
        }
        let is_containing = shared.has_core;
        let first_configs = groups.iter().filter(|group| group.leader_replica().is_some()).cloned().collect();
        let groups = groups.into_iter().enumerate();
        let groups: Vec<Group> =
            groups.map(|(position, group)| Group::new(group, position, &shared.settings)).collect();
        let cache = Cache::new(&shared.settings);
        let mut engine = Self {
            shared,
            cache,
            positions,
            retired: FlatMap::new(),
            dirty: Vec::with_capacity(groups.len()),
            alarms: Alarms::new(groups.len()),
            copy_memory: Default::default(),
            prefetched: vec![LogIndex(0); groups.len()],
            may_be_stuck: vec![true; groups.len()],
            needs_review: vec![true; groups.len()],
            deferred: None,
            meter: Meter::new(groups.len()),
            groups,
            scrub: Scrub::default(),
            sweep_pause: None,
            followed: None,
            turned: None,
            offers: Vec::new(),
            first_configs,
            is_containing,
            panics: Vec::new(),
            is_cutting_over: false,
        };
        engine.defer_applying();
        for position in 0..engine.groups.len() {
            engine.mark_dirty(position);
        }
        if !engine.shared.has_core {
            engine.advance_upgrade(UpgradeStage::Finalized);
        }
        engine
    }

    /// Stands in for the core's first update of each group. Logged time begins at `now`.
    #[cold]
    pub(super) fn appoint_first_leaders(&mut self, now: Instant) {
        for active in core::mem::take(&mut self.first_configs) {
            let update = ConfigUpdate { version: 1, active, pending: None, learners: Vec::new() };
            self.handle_config_update(now, update.active.group, &update, false);
        }
    }
}

/// Creates what `groups` share.
fn shared_by(groups: &[GroupConfig], settings: Settings, me: ReplicaId) -> Shared {
    let size = settings.pool_size(groups.len());
    let timers = Wheel::new(settings.timer_tick, settings.timer_lists.trailing_zeros(), Instant(0));
    let successors_from = GroupId(groups.iter().map(|group| group.group.0 + 1).max().unwrap_or(0));
    Shared {
        scheduler: Scheduler::default(),
        applying: Default::default(),
        sweeps: VecDeque::new(),
        garbage: Garbage::default(),
        backups: Default::default(),
        successors_from,
        pool: Pool::with_large_runs(size, settings.regular_bytes_max() + ENTRY_OVERHEAD_BYTES),
        links: Links::new(&settings),
        fanout: Fanout::new(&settings, groups.len()),
        pace: Pace::default(),
        memory: crate::group::MemoryLimits::new(settings.memory_bytes_max),
        notices: Notices::new(settings.commit_notice, groups.len()),
        waiting: SharedWaiting::new(settings.waiters_max, timers),
        settings: settings.with_group_count(groups.len()),
        me,
        outboxes: Default::default(),
        upgrade: UpgradeStage::Pending,
        has_core: groups.iter().all(|group| group.members.is_empty()),
        machine_versions: BTreeMap::new(),
        runs_chores: true,
        outputs: OutputQueue::default(),
        wall_clock: None,
        used_bytes: 0,
        reserved_bytes: 0,
        connected: Vec::new(),
        busy: Vec::new(),
        quorums: SharedQuorums::default(),
        evaluations: Default::default(),
        eviction: Default::default(),
        serials: Default::default(),
        read_through: Default::default(),
        wal: None,
        drained: None,
        disk: Default::default(),
    }
}
