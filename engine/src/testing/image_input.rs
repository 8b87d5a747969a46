//! Any bytes as an [image](crate::image), for the fuzzer: reading one ends in an error or in an engine whose invariants hold.

use crate::config::{Config, GroupConfig};
use crate::engine::Engine;
use crate::ids::{GroupId, Incarnation, NodeId, ReplicaId};
use crate::image::Image;
use crate::image::frames::FrameWriter;
use crate::slots::SlotMap;
use crate::time::Instant;
use crate::versions::Versions;

/// Reads `data` as it is, and as frames whose checksums are right: each is a kind, a length in two bytes, and a body. The stamp is 1,
/// and the image that of a cluster with one partition. Returns how many keys it has, if it is accepted.
///
/// # Panics
/// If an invariant does not hold.
#[must_use]
pub fn run_bytes(data: &[u8]) -> Option<usize> {
    let (mut framed, mut rest) = (Vec::new(), data);
    let mut frames = FrameWriter::new(&mut framed).ok()?;
    while let Some(([kind, len @ ..], behind)) = rest.split_first_chunk::<3>() {
        let body;
        (body, rest) = behind.split_at(behind.len().min(u16::from_le_bytes(*len).into()));
        frames.write_raw(*kind, body).ok()?;
    }
    load(data).or_else(|| load(&framed))
}

fn load(file: &[u8]) -> Option<usize> {
    let config = Config {
        log_bytes: 64 << 10,
        segment_bytes: 1 << 10,
        key_bytes_max: 64,
        value_bytes_max: 1 << 10,
        ..Config::default()
    };
    let (settings, mut image) = (config.build().expect("valid settings"), Image::default());
    image.read(file, 1, &settings, |_| true).ok()?;
    let group = GroupConfig::undecided(GroupId(0), SlotMap::new(1)?.slots_of(GroupId(0)));
    let mut engine = Engine::new(settings, ReplicaId { node: NodeId(1), incarnation: Incarnation(1) }, vec![group]);
    image.fit(&engine).ok()?;
    image.resume(&mut engine, &mut Versions::new(""), Instant(0));
    engine.check();
    Some(engine.key_count())
}
