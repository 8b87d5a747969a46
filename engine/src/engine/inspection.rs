//! What simulators and models see of an engine and no host does.

use core::hash::{Hash, Hasher};

use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex, Slot};
use crate::base::time::Instant;
use crate::group::replication::fanout::Fanout;
use crate::group::{Group, Shared};
use crate::protocol::entry::Entry;

use super::Engine;

impl Engine {
    /// Whether a lazy follower is owed entries.
    pub(crate) fn holds_entries_back(&self) -> bool {
        self.shared.fanout.has_entries()
    }

    /// Drops outdated alarms, and counts every peer as last heard at `heard_at`. An engine that leads nothing also forgets how it
    /// has ranked its followers.
    pub(crate) fn forget_history(&mut self, heard_at: Instant) {
        self.alarms.prune_all();
        let Shared { settings, connected, links, fanout, .. } = &mut self.shared;
        connected.iter().for_each(|peer| links.connected(peer.node, heard_at));
        if !self.groups.iter().any(Group::leads) {
            *fanout = Fanout::new(settings, self.groups.len());
            connected.iter().for_each(|peer| fanout.connected(peer.node));
        }
    }

    pub(crate) fn has_delayed_notice(&self) -> bool {
        self.shared.notices.has_delayed()
    }

    /// Whether a snapshot is in the middle of a large value.
    pub(crate) fn is_receiving_value(&self) -> bool {
        self.groups.iter().filter_map(Group::installing).any(|replica| replica.state.keys().incoming_key().is_some())
    }

    /// Calls `visit` for each group with its commit index, the last entry applied and the digest of the state there.
    pub(crate) fn visit_positions(&self, mut visit: impl FnMut(GroupId, LogIndex, EntryId, u64)) {
        for group in self.live_groups() {
            let (commit, applied, digest) = group.positions();
            visit(group.id(), commit, applied, digest);
        }
    }

    /// Feeds `hasher` everything that decides what this engine does next: two engines that feed it the same do the same
    /// with the same inputs, as long as neither lacks memory for its log.
    ///
    /// # Panics
    /// If outputs were not taken.
    pub(crate) fn fingerprint(&self, hasher: &mut impl Hasher) {
        // The scrub decides when damage is found, and nothing where there is none.
        // What a cache keeps is judged by what it answers. The model times no rounds.
        let Self {
            shared,
            groups,
            positions: _,
            retired: _,
            dirty,
            alarms,
            copy_memory: _,
            scrub: _,
            sweep_pause,
            prefetched: _,
            meter: _,
            deferred,
            may_be_stuck: _,
            needs_review: _,
            cache: _,
            followed: _,
            turned: _,
            offers: _,
            first_configs: _,
            is_containing: _,
            panics: _,
            is_cutting_over: _,
        } = self;
        let Shared {
            upgrade: _,
            has_core: _,
            outboxes: _,
            machine_versions: _,
            runs_chores: _,
            notices: _,
            fanout,
            scheduler: _,
            applying,
            sweeps,
            garbage: _,
            memory: _,
            backups: _,
            successors_from: _,
            settings: _,
            me,
            pool,
            outputs,
            waiting,
            used_bytes,
            reserved_bytes,
            connected,
            busy,
            links,
            pace,
            quorums: _,
            wal: _,
            drained: _,
            disk: _,
            evaluations: _,
            serials: _,
            eviction: _,
            read_through: _,
            wall_clock: _,
        } = shared;
        assert!(outputs.is_empty(), "outputs are taken before the next input");
        (me, waiting, used_bytes, reserved_bytes, connected, busy, links, pace, dirty, alarms).hash(hasher);
        (sweeps, sweep_pause, deferred, applying.behind_since()).hash(hasher);
        applying.queued().for_each(|group| group.hash(hasher));
        fanout.hash(hasher);
        for group in groups {
            group.hash(hasher);
            group.visit_entries(pool, |entry| entry.raw().hash(hasher));
        }
    }

    /// Returns the live group that owns a slot, as far as this engine has heard.
    pub(crate) fn group_of(&self, slot: Slot) -> Option<GroupId> {
        self.live_groups().find(|group| group.slots().contains(slot)).map(Group::id)
    }

    /// Returns the highest epoch that was promised in a group.
    pub(crate) fn promise(&self, group: GroupId) -> Epoch {
        self.position(group).map_or(Epoch(0), |position| self.groups[position].promise())
    }

    /// Calls `visit` for each entry in the logs of a group.
    pub(crate) fn visit_entries(&self, group: GroupId, visit: impl FnMut(&Entry<'_>)) {
        if let Some(position) = self.position(group) {
            self.groups[position].visit_entries(&self.shared.pool, visit);
        }
    }

    /// Whether copies are kept of keys of a group, as others hold it.
    pub(crate) fn caches(&self, group: GroupId) -> bool {
        let is_held = |position: usize| self.groups[position].held_by_others(self.shared.me).is_none();
        self.cache.is_some() && !self.position(group).is_none_or(is_held)
    }

    /// Whether the state of a group fits what is kept of it, and this is known to be so.
    pub(crate) fn is_sound(&self, group: GroupId) -> bool {
        self.position(group).is_none_or(|position| self.groups[position].is_sound())
    }
}
