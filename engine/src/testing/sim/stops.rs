//! The workload of [`STOP_SEEDS`]: that of [cutovers](super::cutovers), while one node or all of them stop cleanly and resume.
//!
//! A stop comes at any moment, without a handover. Other nodes crash meanwhile.

use core::ops::Range;

use super::plan::MS;
use super::{Event, Sim};
use crate::control::state::Resumption;
use crate::engine::Engine;
use crate::feature::FeatureVersion;
use crate::ids::{NodeId, ReplicaId};
use crate::image::{self, Image};
use crate::time::Instant;
use crate::versions::Versions;

/// The seeds in which nodes stop cleanly, if there is a consistent core.
pub const STOP_SEEDS: Range<u64> = 9_000_000..10_000_000;

pub(super) const SOMETIMES: [&str; 3] = ["a node resumed", "all nodes stopped", "a node resumed with its clock reset"];

/// The answers of the database to the old process have arrived by then.
const DOWN_MIN_NS: u64 = 30 * MS;

/// What a node has on its disk.
#[derive(Debug)]
pub(super) struct Saved {
    run: ReplicaId,
    nonce: u64,
    bytes: Vec<u8>,
}

impl Sim {
    /// Stops one node, or all.
    pub(super) fn stop_cleanly(&mut self, id: NodeId, length: u64) {
        if self.is_damaged() || self.core.as_ref().is_none_or(|core| !core.state.is_formed()) {
            return;
        }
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
        let (node, now, mut bytes) = (&self.nodes[&id], self.clock(id), Vec::new());
        let Some(engine) = &node.engine else { return };
        let (run, nonce, mut unused) =
            (ReplicaId { node: id, incarnation: node.incarnation }, node.nonce, Versions::new(""));
        let versions = self.versions.as_mut().map_or(&mut unused, |workload| workload.of_node(id));
        image::write(engine, versions, now, nonce, &mut bytes).expect("a vector takes all");
        self.disks.insert(id, Saved { run, nonce, bytes });
        self.end(id, DOWN_MIN_NS + length);
    }

    /// Registers a process that has an image; `None` if it has none.
    pub(super) fn register_saved(&mut self, id: NodeId, number: u64) -> Option<ReplicaId> {
        let Saved { run, nonce: old, .. } = *self.disks.get(&id)?;
        self.decide(&Resumption { run, old, new: FeatureVersion::LATEST.nonce(number) }.command());
        let core = self.core.as_mut()?;
        assert_eq!(core.state.current(id), Some(run), "nobody was declared dead");
        core.detector.expect_anew(run, Instant(self.now));
        self.schedule(self.now, Event::Beat(run, 1));
        if self.rng.u8(..4) == 0 {
            self.plan.clocks[usize::from(id.0) - 1].1 = self.rng.u64(1..1 << 40);
            self.note(SOMETIMES[2]);
        }
        Some(run)
    }

    /// Loads the image of a node into its new engine, if it has one.
    pub(super) fn resume(&mut self, id: NodeId, engine: &mut Engine) {
        let Some(Saved { nonce, bytes, .. }) = self.disks.remove(&id) else { return };
        let (mut image, now, mut unused) = (Image::default(), self.clock(id), Versions::new(""));
        let settings = self.plan.config.clone().build().expect("plans keep within the limits");
        image
            .read(&bytes[..], nonce, &settings, |_| true)
            .and_then(|()| image.fit(engine))
            .expect("it was written here");
        let versions = self.versions.as_mut().map_or(&mut unused, |workload| workload.renew(id));
        image.resume(engine, versions, now);
        self.note(SOMETIMES[0]);
    }
}
