//! Any bytes as a [write-ahead log](crate::shard::wal), for the fuzzer: reading one ends in an error or in an engine whose invariants hold.

use super::disk::MemoryDisk;
use crate::base::ids::{GroupId, Incarnation, NodeId, ReplicaId};
use crate::base::slots::SlotMap;
use crate::base::time::Instant;
use crate::config::{Config, GroupConfig};
use crate::engine::Engine;
use crate::shard::versions::Versions;
use crate::shard::wal::{Batch, Disk as _, Heir, Recovery, Writer};

/// Reads `data` as a file, and as the records of a batch whose checksum is right. The log is that of a cluster with one partition.
/// Returns how many keys it has, if it is accepted.
///
/// # Panics
/// If an invariant does not hold.
#[must_use]
pub fn run_bytes(data: &[u8]) -> Option<usize> {
    let (mut raw, mut framed, mut batch) = (MemoryDisk::default(), MemoryDisk::default(), Batch::default());
    raw.create(0).ok()?;
    raw.edit(0, |file| file.extend_from_slice(data));
    batch.extend(data);
    Writer::create(&mut framed).ok()?.append(&mut framed, &mut batch).ok()?;
    load(&mut raw).or_else(|| load(&mut framed))
}

fn load(disk: &mut MemoryDisk) -> Option<usize> {
    let config = Config {
        log_bytes: 64 << 10,
        segment_bytes: 1 << 10,
        key_bytes_max: 64,
        value_bytes_max: 1 << 10,
        ..Config::default()
    };
    let (settings, mut recovery) = (config.build().expect("valid settings"), Recovery::default());
    recovery.read(disk, &settings, |_| true).ok()?;
    let group = GroupConfig::undecided(GroupId(0), SlotMap::new(1)?.slots_of(GroupId(0)));
    let mut engine = Engine::new(settings, ReplicaId { node: NodeId(1), incarnation: Incarnation(1) }, vec![group]);
    engine.set_containing(false);
    recovery.fit(&engine).ok()?;
    recovery.resume(&mut engine, &mut Versions::new(""), Instant(0), Heir { is_same_incarnation: true, start: 1 });
    engine.check();
    Some(engine.key_count())
}
