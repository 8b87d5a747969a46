//! Builds a [backup](super::backup) from the logs of stopped nodes, for a cluster that has lost every core store.
//!
//! As in a takeover, each group continues from the replica with the highest tail, uncommitted entries included. That replica has every
//! acknowledged write if the logs include those of a seal quorum. The leader's alone is not enough: it may have been deposed.
//!
//! # Bounds
//! It holds one replica of each group.

use core::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;

use super::{Batch, Disk, Recovery, Writer};
use crate::base::ids::{GroupId, ReplicaId};
use crate::base::slots::SlotRange;
use crate::config::GroupConfig;
use crate::control::record::ConfigUpdate;
use crate::group::SavedGroup;
use crate::machine::snapshot::SnapshotSender;
use crate::protocol::quorum::seal_quorum;
use crate::storage::wal::record::{Beginning, Head};
use crate::util::flat::FlatSet;

const CHUNK_BYTES: usize = 1 << 20;

/// The best replicas among the logs that were added.
#[derive(Debug, Default)]
pub struct Salvage {
    groups: BTreeMap<GroupId, Salvaged>,
}

/// The best replica of one group.
#[derive(Debug)]
pub struct Salvaged {
    best: SavedGroup,
    /// The latest that any log has.
    update: Option<ConfigUpdate>,
    /// The incarnations whose replicas have been compared.
    compared: FlatSet<ReplicaId>,
}

impl Salvage {
    /// Adds a log. `writer` is its incarnation, if the log holds all that this has acknowledged.
    pub fn add(&mut self, log: Recovery, writer: Option<ReplicaId>) {
        for group in log.into_groups().into_iter().filter(|group| group.is_sound) {
            let (id, update) = (group.id, group.description.update().cloned());
            let mut merged = Salvaged { best: group, update, compared: writer.into_iter().collect() };
            if let Some(Salvaged { best, update, compared }) = self.groups.remove(&id) {
                merged.best = core::cmp::max_by_key(best, merged.best, |group| group.replica.last());
                merged.update = update.into_iter().chain(merged.update).max_by_key(|update| update.version);
                merged.compared.extend(compared);
            }
            self.groups.insert(id, merged);
        }
    }

    /// Returns disjoint groups in slot order. The successors of a split or merge continue the logs of their sources, and replace them.
    #[must_use]
    pub fn into_groups(self) -> Vec<Salvaged> {
        let mut groups: Vec<Salvaged> = self.groups.into_values().collect();
        groups.sort_by_key(|group| Reverse((group.best.replica.last(), group.best.id)));
        let mut chosen: Vec<Salvaged> = Vec::new();
        for group in groups {
            if !chosen.iter().any(|later| later.slots().overlaps(group.slots())) {
                chosen.push(group);
            }
        }
        chosen.sort_by_key(|group| group.slots().first);
        chosen
    }
}

impl Salvaged {
    /// Returns its slots.
    #[must_use]
    pub fn slots(&self) -> SlotRange {
        self.best.replica.slots()
    }

    /// Whether it has every acknowledged write. A pending configuration may have become active.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let is_covered = |config: &GroupConfig| {
            let count = self.compared.iter().filter(|replica| config.counts(**replica)).count();
            count >= seal_quorum(config.members.len(), config.write_quorum)
        };
        let Some(ConfigUpdate { active, pending, .. }) = &self.update else { return false };
        is_covered(active) && pending.iter().all(|change| is_covered(&change.config))
    }

    /// Writes it as the backup of its group.
    ///
    /// # Errors
    /// Those of the disk, or the log needs a state machine that it was not read with.
    pub fn write(self, disk: &mut impl Disk) -> io::Result<()> {
        let SavedGroup { id: group, description, mut replica, .. } = self.best;
        replica.apply_through(replica.last().index);
        replica.check_machines().map_err(io::Error::other)?;
        let (mut state, last, time) = replica.into_state();
        let (slots, at) = (state.slots(), (last.epoch, last.index));
        let beginning = Beginning { slots, base: at, applied: at, time: time.0, commit: at.1, is_continuation: false };
        let (mut writer, mut batch, mut sender) = (Writer::create(disk)?, Batch::default(), SnapshotSender::start());
        batch.push(&Head::Begin(group, beginning), |_| ());
        loop {
            let mut chunk = Vec::new();
            let is_last = sender.take(&mut state, CHUNK_BYTES, &mut chunk).map(|taken| taken.is_last);
            batch.push(&Head::Chunk { group, at: last.index }, |out| out.extend_from_slice(&chunk));
            if is_last.map_err(|_| io::Error::other("the state is corrupt in memory"))? {
                break;
            }
            writer.append(disk, &mut core::mem::take(&mut batch))?;
        }
        batch.push(&Head::End { group, digest: Some(state.digest()) }, |_| ());
        batch.push(&Head::Description(group), |out| serde_json::to_writer(out, &description))?;
        batch.push(&Head::Groups(vec![group]), |_| ());
        writer.append(disk, &mut batch)
    }
}
