//! The part of an [image](crate::image) that is not in the logs: pending writes, and the counters that keep dots unique.

use std::collections::BTreeMap;
use std::io::{self, Read};

use super::Versions;
use super::group::{Durable, Group};
use super::stream::StreamId;
use crate::engine::Engine;
use crate::ids::{GroupId, Incarnation, NodeId};
use crate::image::frames::{FrameReader, FrameWriter, Kind};
use crate::image::{ImageError, parse};
use crate::machine::versions::codec;
use crate::machine::versions::write::Write;
use crate::slots::SlotRange;
use crate::time::Instant;

/// What was read of one group.
#[derive(Debug)]
pub(crate) struct SavedVersions {
    group: GroupId,
    durable: Durable,
    /// In the order of their arrival.
    writes: Vec<(StreamId, Write)>,
}

impl SavedVersions {
    pub(crate) fn read(
        frames: &mut FrameReader<impl Read>,
        (group, slots): (GroupId, SlotRange),
    ) -> Result<Option<Self>, ImageError> {
        let Some(durable) = frames.take(Kind::Versions)?.map(parse).transpose()? else { return Ok(None) };
        let mut writes = Vec::new();
        while let Some(bytes) = frames.take(Kind::PendingWrite)? {
            let is_valid = |(id, write): &(StreamId, Write)| slots.contains(id.slot) && write.is_valid(id.slot);
            let write = codec::decode(bytes).filter(is_valid);
            writes.push(write.ok_or(ImageError::Damaged("a pending write is malformed"))?);
        }
        Ok(Some(Self { group, durable, writes }))
    }
}

impl Versions {
    /// Follows the engine's last cutovers. Returns the latest known incarnation of each node.
    pub(crate) fn prepare_saving(&mut self, engine: &Engine, now: Instant) -> BTreeMap<NodeId, Incarnation> {
        self.review();
        self.review_groups(engine, now);
        self.node.latest.clone()
    }

    pub(crate) fn save(&self, group: GroupId, frames: &mut FrameWriter<impl io::Write>) -> io::Result<()> {
        let Some(group) = self.groups.get(&group) else { return Ok(()) };
        frames.write_json(Kind::Versions, &group.durable())?;
        let mut writes = group.pending.by_arrival().into_iter();
        writes.try_for_each(|write| frames.write(Kind::PendingWrite, &codec::encode(&write)))
    }

    pub(crate) fn restore(
        &mut self,
        engine: &Engine,
        now: Instant,
        latest: BTreeMap<NodeId, Incarnation>,
        saved: Vec<SavedVersions>,
    ) {
        self.node.latest = latest;
        for SavedVersions { group: id, durable, writes } in saved {
            self.groups.insert(id, Group::restored(id, durable));
            let Some(store) = engine.versions_store(id).filter(|_| !writes.is_empty()) else { continue };
            let (group, node) = self.activate(id);
            for (stream, write) in writes {
                group.pending.add(&mut node.stats, store, now, stream, write);
            }
        }
        self.review();
    }
}
