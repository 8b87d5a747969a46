//! Scenario helpers for clean stops.

use super::Cluster;
use crate::base::feature::FeatureVersion;
use crate::base::ids::{NodeId, ReplicaId};
use crate::control::state::{Resumption, Saved};
use crate::shard::versions::Versions;
use crate::shard::wal::{Heir, Recorder, Recovery, WalError};
use crate::testing::disk::MemoryDisk;

/// A process that has stopped cleanly.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Stopped {
    /// Its log.
    pub disk: MemoryDisk,
    replica: ReplicaId,
    nonce: u64,
}

impl Cluster {
    /// Stops a node at once, and saves its data.
    ///
    /// # Panics
    /// If the node is down.
    pub fn stop(&mut self, node: NodeId) -> Stopped {
        let (replica, now, mut disk) = (self.replica(node), self.now, MemoryDisk::default());
        Recorder::save(self.engine_mut(node), &mut Versions::new(""), now, &mut disk).expect("memory takes all");
        let mut nonces = (0..=self.next_token).map(|number| FeatureVersion::LATEST.nonce(number));
        let nonce = nonces.find(|nonce| self.core().registered(node, *nonce).is_some()).expect("it has registered");
        self.crash(node);
        Stopped { disk, replica, nonce }
    }

    /// Starts a process with saved data. It gets no configuration updates while they are withheld.
    ///
    /// # Errors
    /// The log cannot be used; nothing has happened.
    ///
    /// # Panics
    /// If the core refuses the incarnation.
    pub fn start_from(&mut self, stopped: &Stopped) -> Result<(), WalError> {
        self.start_with_log(stopped, Saved::All)
    }

    /// As [`Cluster::start_from`], as a new incarnation, like a node with an `async` log after a crash.
    ///
    /// # Errors
    /// The log cannot be used; nothing has happened.
    pub fn inherit_from(&mut self, stopped: &Stopped) -> Result<(), WalError> {
        self.start_with_log(stopped, Saved::Part)
    }

    fn start_with_log(
        &mut self,
        Stopped { disk, replica, nonce: old }: &Stopped,
        saved: Saved,
    ) -> Result<(), WalError> {
        let mut recovery = Recovery::default();
        recovery.read(&mut disk.clone(), &self.settings(), |_| true)?;
        let (mut core, start) = (self.core().clone(), self.next_token + 1);
        let resumption = Resumption { replica: *replica, old: *old, new: FeatureVersion::LATEST.nonce(start), saved };
        let me = core.apply(&resumption.command()).registered.expect("the core accepts it");
        assert_eq!(me == *replica, saved == Saved::All);
        let mut engine = self.new_engine(me);
        recovery.fit(&engine)?;
        (self.core, self.next_token) = (core, start);
        let heir = Heir { is_same_incarnation: me == *replica, start: u32::try_from(start).expect("few requests") };
        recovery.resume(&mut engine, &mut Versions::new(""), self.now, heir);
        self.nodes.insert(replica.node, (me, engine));
        self.stage.places.insert(me, replica.node);
        self.tell();
        self.connect_to_all(replica.node);
        Ok(())
    }
}
