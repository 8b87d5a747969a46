//! A write-ahead log for the scenarios that need one.

use quorate_engine::testing::cluster::Cluster;
use quorate_engine::testing::disk::MemoryDisk;
use quorate_engine::versions::Versions;
use quorate_engine::wal::{Limits, Log, Recorder, Writer};

use crate::support::A;

/// The `sync` log of node A, on a disk that takes no time. It has a turn only when the test gives it one.
pub(crate) struct Wal {
    pub(crate) recorder: Recorder,
    pub(crate) versions: Versions,
    pub(crate) writer: Writer,
    pub(crate) disk: MemoryDisk,
}

impl Wal {
    pub(crate) fn start(cluster: &mut Cluster, limits: Limits) -> Self {
        let (mut disk, mut versions) = (MemoryDisk::default(), Versions::new(""));
        let recorder = Recorder::start((cluster.engine_mut(A), &mut versions), (None, limits), Log::default());
        Self { recorder, versions, writer: Writer::create(&mut disk).expect("an empty disk"), disk }
    }

    /// Returns how many bytes the turn has written.
    pub(crate) fn end_turn(&mut self, cluster: &mut Cluster) -> usize {
        let (now, engine) = (cluster.now(), cluster.engine_mut(A));
        let Some(mut batch) = self.recorder.end_turn(engine, &mut self.versions, now) else { return 0 };
        let bytes = batch.records().len();
        self.writer.append(&mut self.disk, &mut batch).expect("the disk has room");
        self.recorder.on_synced(engine, &mut self.versions, now, batch);
        bytes
    }
}
