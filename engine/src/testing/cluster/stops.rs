//! Scenario helpers for clean stops.

use super::Cluster;
use crate::base::feature::FeatureVersion;
use crate::base::ids::{GroupId, NodeId, ReplicaId};
use crate::config::GroupConfig;
use crate::control::state::{Resumption, Saved};
use crate::engine::Engine;
use crate::shard::versions::Versions;
use crate::shard::wal::{Heir, Recorder, Recovery, WalError};
use crate::testing::disk::MemoryDisk;

/// A process that has stopped cleanly.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Stopped {
    /// Its log.
    pub disk: MemoryDisk,
    run: ReplicaId,
    nonce: u64,
}

impl Cluster {
    /// Stops a node at once, and saves its data.
    ///
    /// # Panics
    /// If there is no core, or the node is down.
    pub fn stop(&mut self, node: NodeId) -> Stopped {
        let (run, now, mut disk) = (self.replica(node), self.now, MemoryDisk::default());
        Recorder::save(self.engine_mut(node), &mut Versions::new(""), now, &mut disk).expect("memory takes all");
        let mut nonces = (0..=self.next_token).map(|number| FeatureVersion::LATEST.nonce(number));
        let nonce = nonces.find(|nonce| self.core().registered(node, *nonce).is_some()).expect("it has registered");
        self.crash(node);
        Stopped { disk, run, nonce }
    }

    /// Starts a process with saved data. It gets no configuration updates while they are withheld.
    ///
    /// # Errors
    /// The log cannot be used; nothing has happened.
    ///
    /// # Panics
    /// If the core refuses the incarnation.
    pub fn start_from(&mut self, Stopped { disk, run, nonce: old }: &Stopped) -> Result<(), WalError> {
        let (slots, settings) = (self.placement.slots(), self.config.clone().build().expect("valid settings"));
        let settings = settings.with_machines(self.machines.clone());
        let mut recovery = Recovery::default();
        recovery.read(&mut disk.clone(), &settings, |_| true)?;
        let groups =
            (0..slots.group_count()).map(GroupId).map(|group| GroupConfig::undecided(group, slots.slots_of(group)));
        let mut engine = Engine::new(settings.with_lazy_followers(self.batch_interval), *run, groups.collect());
        engine.advance_feature_version(FeatureVersion::LATEST);
        recovery.fit(&engine)?;
        self.next_token += 1;
        let new = FeatureVersion::LATEST.nonce(self.next_token);
        let resumption = Resumption { run: *run, old: *old, new, saved: Saved::All };
        assert_eq!(self.core.as_mut().and_then(|core| core.apply(&resumption.command()).registered), Some(*run));
        let heir = Heir { is_same_incarnation: true, start: u32::try_from(self.next_token).expect("few requests") };
        recovery.resume(&mut engine, &mut Versions::new(""), self.now, heir);
        self.nodes.insert(run.node, (*run, engine));
        self.stage.places.insert(*run, run.node);
        self.tell();
        self.connect_to_all(run.node);
        Ok(())
    }
}
