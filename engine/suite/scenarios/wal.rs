//! A write-ahead log for the scenarios that need one.

use quorate_engine::testing::cluster::Cluster;
use quorate_engine::testing::disk::MemoryDisk;
use quorate_engine::testing::mapping::MemoryMapping;
use quorate_engine::versions::Versions;
use quorate_engine::wal::{Limits, Log, Mode, Recorder, Ring, Writer};

use crate::support::A;

/// The write-ahead log of node A, on a disk that takes no time.
pub(crate) struct Wal {
    pub(crate) recorder: Recorder,
    pub(crate) versions: Versions,
    pub(crate) writer: Writer,
    pub(crate) disk: MemoryDisk,
}

impl Wal {
    pub(crate) fn start(cluster: &mut Cluster, mode: Mode, limits: Limits) -> Self {
        let (mut disk, mut versions) = (MemoryDisk::default(), Versions::new(""));
        let ring = (mode == Mode::Async).then(|| Ring::new(Box::new(MemoryMapping::new(1 << 20))));
        let recorder = Recorder::start((cluster.engine_mut(A), &mut versions), (ring, limits), Log::default());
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
