//! Verbs for scenarios about clean stops.

use super::Cluster;
use crate::config::GroupConfig;
use crate::control::state::Resumption;
use crate::engine::Engine;
use crate::feature::FeatureVersion;
use crate::ids::{GroupId, NodeId, ReplicaId};
use crate::image::{self, Image, ImageError};
use crate::versions::Versions;

/// A process that has stopped cleanly.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Stopped {
    /// Its image.
    pub bytes: Vec<u8>,
    run: ReplicaId,
    nonce: u64,
}

const STAMP: u64 = 1;

impl Cluster {
    /// Stops a node at once, and saves its image.
    ///
    /// # Panics
    /// If there is no core, or the node is down.
    pub fn stop(&mut self, node: NodeId) -> Stopped {
        let (run, mut bytes) = (self.replica(node), Vec::new());
        image::write(self.engine(node), &mut Versions::new(""), self.now, STAMP, &mut bytes)
            .expect("a vector takes all");
        let mut nonces = (0..=self.next_token).map(|number| FeatureVersion::LATEST.nonce(number));
        let nonce = nonces.find(|nonce| self.core().registered(node, *nonce).is_some()).expect("it has registered");
        self.crash(node);
        Stopped { bytes, run, nonce }
    }

    /// Starts a process with an image. It has heard no news yet if they are kept from it.
    ///
    /// # Errors
    /// The image cannot be used; nothing has happened.
    ///
    /// # Panics
    /// If the core refuses the incarnation.
    pub fn start_from(&mut self, Stopped { bytes, run, nonce: old }: &Stopped) -> Result<(), ImageError> {
        let (slots, settings) = (self.placement.slots(), self.config.clone().build().expect("valid settings"));
        let mut image = Image::default();
        image.read(&bytes[..], STAMP, &settings, |_| true)?;
        let groups =
            (0..slots.group_count()).map(GroupId).map(|group| GroupConfig::undecided(group, slots.slots_of(group)));
        let mut engine = Engine::new(settings, *run, groups.collect());
        image.fit(&engine)?;
        self.next_token += 1;
        let resumption = Resumption { run: *run, old: *old, new: FeatureVersion::LATEST.nonce(self.next_token) };
        assert_eq!(self.core.as_mut().and_then(|core| core.apply(&resumption.command()).registered), Some(*run));
        image.resume(&mut engine, &mut Versions::new(""), self.now);
        self.nodes.insert(run.node, (*run, engine));
        self.stage.places.insert(*run, run.node);
        self.tell();
        self.connect_to_all(run.node);
        Ok(())
    }
}
