//! Write-ahead logs with rings for the nodes of a [`Cluster`]. A disk takes no time, unless the test stalls it.

use std::io;

use super::{Cluster, Stopped};
use crate::base::ids::NodeId;
use crate::config::Config;
use crate::control::state::Saved;
use crate::engine::Engine;
use crate::shard::versions::Versions;
use crate::shard::wal::{Batch, End, Limits, Log, Recorder, Ring, Writer, drain_ring};
use crate::testing::disk::MemoryDisk;
use crate::testing::mapping::MemoryMapping;

/// The log of a running process.
#[derive(Debug)]
pub(super) struct Wal {
    recorder: Recorder,
    versions: Versions,
    limits: Limits,
    writer: Writer,
    disk: MemoryDisk,
    mapping: MemoryMapping,
    in_flight: Option<Batch>,
    is_stalled: bool,
    /// Whether it has given the engine work for another turn.
    has_left_work: bool,
}

/// What a killed process has left.
#[derive(Debug)]
#[non_exhaustive]
pub struct Killed {
    /// Its files.
    pub stopped: Stopped,
    /// Its ring.
    pub mapping: MemoryMapping,
    limits: Limits,
}

impl Cluster {
    /// Starts three nodes with one group, which have `async` logs from their first turn on.
    #[must_use]
    pub fn start_with_rings(config: Config, ring_bytes: usize) -> Self {
        let mut cluster = Self::stopped(3, 1, 3, 2, config);
        for node in (1..=3).map(NodeId) {
            cluster.run(node);
            cluster.start_wal(node, ring_bytes, Limits::default());
            cluster.connect_to_all(node);
        }
        cluster.wals.values_mut().for_each(|wal| wal.versions.set_nodes((1..=3).map(NodeId)));
        cluster
    }

    /// Gives a node a new `async` log. Commits wait for it only in the epochs that the node begins from now on.
    ///
    /// # Panics
    /// If the node is down.
    pub fn start_wal(&mut self, node: NodeId, ring_bytes: usize, limits: Limits) {
        let mut disk = MemoryDisk::default();
        Writer::create(&mut disk).expect("memory takes all");
        self.open_wal(node, (disk, Log::default(), Versions::new("")), (MemoryMapping::new(ring_bytes), limits));
    }

    /// Sets whether the batches of a node stay in flight.
    ///
    /// # Panics
    /// If the node has no log.
    pub fn set_disk_stalled(&mut self, node: NodeId, is_stalled: bool) {
        self.wal_mut(node).is_stalled = is_stalled;
    }

    /// Returns the files of a node's log.
    ///
    /// # Panics
    /// If it has none.
    pub fn disk_mut(&mut self, node: NodeId) -> &mut MemoryDisk {
        &mut self.wal_mut(node).disk
    }

    /// Returns the version vectors that a node's log records, and its engine. Their outputs are left to the test.
    ///
    /// # Panics
    /// If the node has no log.
    pub fn versions_mut(&mut self, node: NodeId) -> (&mut Versions, &mut Engine) {
        let (wal, (_, engine)) = self.wals.get_mut(&node).zip(self.nodes.get_mut(&node)).expect("the node has a log");
        (&mut wal.versions, engine)
    }

    /// Stops a node cleanly. Also returns the result of closing its log.
    ///
    /// # Panics
    /// If it has none, or a batch is in flight.
    pub fn close_wal(&mut self, node: NodeId) -> (Stopped, io::Result<End>) {
        let Wal { recorder, mut versions, mut writer, mut disk, .. } =
            self.wals.remove(&node).expect("the node has a log");
        let now = self.clock(node);
        let closed = recorder.close(self.engine_mut(node), &mut versions, now, (&mut writer, &mut disk));
        (self.end_with_log(node, disk), closed)
    }

    /// As [`Cluster::deliver_at_once`], but stops after the receiver's outputs have left, and before its log or ring records the
    /// turn. [`Cluster::kill`] then ends the process at that point.
    pub fn deliver_unrecorded(&mut self, from: NodeId, to: NodeId) {
        while self.hand_over(from, to) {}
        let now = self.clock(to);
        let Some((me, engine)) = self.nodes.get_mut(&to) else { return };
        self.stage.perform((to, *me), engine.end_turn(now));
    }

    /// Kills the process of a node. The batch in flight does not reach its files.
    ///
    /// # Panics
    /// If the node has no log.
    pub fn kill(&mut self, node: NodeId) -> Killed {
        let Wal { disk, mapping, limits, .. } = self.wals.remove(&node).expect("the node has a log");
        Killed { stopped: self.end_with_log(node, disk), mapping, limits }
    }

    /// Starts a process that drains the ring of a killed one and continues its log. Returns what it claims to the core.
    ///
    /// # Panics
    /// If the log cannot be read.
    pub fn restart_killed(&mut self, Killed { mut stopped, mut mapping, limits }: Killed) -> Saved {
        let (saved, _) = drain_ring(&mut mapping, &mut stopped.disk).expect("it was written here");
        let (node, log, versions) = self.load(&stopped, saved).expect("it was written here");
        self.open_wal(node, (stopped.disk, log, versions), (mapping, limits));
        self.tell();
        self.connect_to_all(node);
        saved
    }

    /// Records the turn that the engine of a node has ended, if the node has a log.
    pub(super) fn end_wal_turn(&mut self, node: NodeId) {
        let now = self.clock(node);
        let Some((wal, (me, engine))) = self.wals.get_mut(&node).zip(self.nodes.get_mut(&node)) else { return };
        let had_work = engine.has_work();
        wal.versions.end_turn(engine, now);
        if let Some(batch) = wal.recorder.end_turn(engine, &mut wal.versions, now) {
            wal.in_flight = Some(batch);
        }
        if let Some(mut batch) = wal.in_flight.take_if(|_| !wal.is_stalled) {
            wal.writer.append(&mut wal.disk, &mut batch).expect("memory takes all");
            wal.recorder.on_synced(engine, &mut wal.versions, now, batch);
            wal.has_left_work = true;
        }
        self.stage.perform((node, *me), engine.take_outputs());
        wal.has_left_work |= !had_work && engine.has_work();
    }

    /// Returns whether the log of a node has asked for another turn since the last call.
    pub(super) fn take_wal_work(&mut self, node: NodeId) -> bool {
        self.wals.get_mut(&node).is_some_and(|wal| core::mem::take(&mut wal.has_left_work))
    }

    fn open_wal(
        &mut self,
        node: NodeId,
        (mut disk, log, mut versions): (MemoryDisk, Log, Versions),
        (mapping, limits): (MemoryMapping, Limits),
    ) {
        versions.set_nodes(self.core.incarnations().map(|replica| replica.node));
        let ring = Ring::new(Box::new(mapping.clone()));
        let recorder = Recorder::start((self.engine_mut(node), &mut versions), (Some(ring), limits), log);
        let writer = Writer::open_before(&mut disk, log.end, log.tail).expect("memory takes all");
        let (in_flight, is_stalled, has_left_work) = (None, false, false);
        let wal = Wal { recorder, versions, limits, writer, disk, mapping, in_flight, is_stalled, has_left_work };
        self.wals.insert(node, wal);
    }

    fn wal_mut(&mut self, node: NodeId) -> &mut Wal {
        self.wals.get_mut(&node).expect("the node has a log")
    }
}
