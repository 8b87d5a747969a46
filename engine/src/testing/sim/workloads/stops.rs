//! The workload of [`STOP_SEEDS`]: one node or all of them stop cleanly and resume.
//!
//! A stop comes at any moment, without a handover. Other nodes crash meanwhile.

use core::ops::Range;

use crate::base::ids::{NodeId, ReplicaId};
use crate::base::time::Instant;
use crate::control::state::{Resumption, Saved};
use crate::shard::Shard;
use crate::shard::wal::{Heir, Log, Recovery};
use crate::testing::disk::MemoryDisk;
use crate::testing::sim::plan::MS;
use crate::testing::sim::routing::Origin;
use crate::testing::sim::{Event, Sim};

/// The seeds in which nodes stop cleanly, if there is a consistent core.
pub const STOP_SEEDS: Range<u64> = 9_000_000..10_000_000;

pub(in crate::testing::sim) const SOMETIMES: [&str; 3] =
    ["a node resumed", "all nodes stopped", "a node resumed with its clock reset"];

/// Long enough for the database's replies to the old process to arrive.
pub(in crate::testing::sim) const DOWN_MIN_NS: u64 = 30 * MS;

/// What a node that is down has on its disk.
#[derive(Debug)]
pub(in crate::testing::sim) struct DataDir {
    pub(in crate::testing::sim) replica: ReplicaId,
    pub(in crate::testing::sim) nonce: u64,
    pub(in crate::testing::sim) saved: Saved,
    pub(in crate::testing::sim) disk: MemoryDisk,
}

/// A log that a new process has read.
pub(in crate::testing::sim) struct Loaded {
    pub(in crate::testing::sim) disk: MemoryDisk,
    pub(in crate::testing::sim) log: Log,
}

impl Sim {
    /// Stops one node, or all: cleanly, or by a power cut if they have write-ahead logs. With rings, any set may be killed.
    pub(in crate::testing::sim) fn stop_nodes(&mut self, id: NodeId, length: u64) {
        if self.is_damaged() || self.core.as_ref().is_none_or(|core| !core.state.is_formed()) {
            return;
        }
        if self.try_kill_processes(length) {
            return;
        }
        self.nodes.values_mut().flat_map(|node| &mut node.wal).for_each(|wal| wal.is_doomed |= self.rng.u8(..4) == 0);
        if self.rng.u8(..3) > 0 {
            return self.stop(id, length);
        }
        self.note(SOMETIMES[1]);
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            let length = self.rng.u64(..=length);
            self.stop(id, length);
        }
    }

    fn stop(&mut self, id: NodeId, length: u64) {
        if self.nodes[&id].wal.is_some() && self.rng.u8(..4) > 0 {
            return self.end(id, DOWN_MIN_NS + length);
        }
        self.stop_cleanly(id, length);
    }

    pub(in crate::testing::sim) fn stop_cleanly(&mut self, id: NodeId, length: u64) {
        let now = self.clock(id);
        let node = self.nodes.get_mut(&id).expect("a node of the plan");
        let Some(shard) = &mut node.shard else { return };
        let mut disk = MemoryDisk::default();
        match node.wal.take() {
            Some(wal) => disk = wal.close(shard, now),
            None => _ = shard.save(now, None, &mut disk).expect("memory takes all"),
        }
        let replica = ReplicaId { node: id, incarnation: node.incarnation };
        self.disks.insert(id, DataDir { replica, nonce: node.nonce, saved: Saved::All, disk });
        self.end(id, DOWN_MIN_NS + length);
    }

    /// Registers a process that has a log; `None` if it has none. A log that the core rejects is dropped.
    pub(in crate::testing::sim) fn register_saved(&mut self, id: NodeId, number: u64) -> Option<ReplicaId> {
        self.decide(&self.resumption(id, number)?.command());
        let replica = self.core.as_ref()?.state.current(id)?;
        self.check_saved(replica);
        self.core.as_mut()?.detector.expect_anew(replica, Instant(self.now));
        self.schedule(self.now, Event::Beat(replica, 1));
        if self.rng.u8(..4) == 0 {
            self.plan.clocks[usize::from(id.0) - 1].1 = self.rng.u64(1..1 << 40);
            self.note(SOMETIMES[2]);
        }
        Some(replica)
    }

    /// Returns what the process of this number claims when it registers, if its node has a log.
    pub(in crate::testing::sim) fn resumption(&self, id: NodeId, number: u64) -> Option<Resumption> {
        let DataDir { replica, nonce: old, saved, .. } = *self.disks.get(&id)?;
        Some(Resumption { replica, old, new: self.upgrade.build_of(id).nonce(number), saved })
    }

    /// Drops the log of a registered process if the core has rejected it.
    pub(in crate::testing::sim) fn check_saved(&mut self, replica: ReplicaId) {
        let is_rejected = self.core.as_ref().is_some_and(|core| !core.state.has_accepted_log(replica));
        if is_rejected && self.disks.remove(&replica.node).is_some() {
            assert!(self.plan.faults.losses.is_some(), "no node was declared dead");
        }
    }

    /// Loads the log of a node into its new engine, if it has one. `start` numbers the process.
    pub(in crate::testing::sim) fn resume(
        &mut self,
        me: ReplicaId,
        shard: &mut Shard<Origin>,
        start: u64,
    ) -> Option<Loaded> {
        let DataDir { replica, mut disk, .. } = self.disks.remove(&me.node)?;
        let (mut recovery, now) = (Recovery::default(), self.clock(me.node));
        let settings = self.plan.settings();
        recovery.read_after_crash(&mut disk, &settings, |_| true).expect("it was written here");
        recovery.fit(shard.engine()).expect("it has fitted before");
        let heir = Heir { is_same_incarnation: replica == me, start: u32::try_from(start).expect("few starts") };
        let log = recovery.log();
        shard.resume(now, recovery, heir);
        for status in shard.engine().status() {
            let through = self.resumed_through.entry(status.group).or_default();
            *through = status.last.max(*through);
        }
        // The commit index is not synced, so it may fall across a restart.
        self.judge.forget_all(me);
        self.note(if replica == me { SOMETIMES[0] } else { super::wal::INHERITED });
        Some(Loaded { disk, log })
    }
}
