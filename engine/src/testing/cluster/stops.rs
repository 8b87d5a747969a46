//! Scenario helpers for clean stops.

use super::Cluster;
use crate::base::feature::FeatureVersion;
use crate::base::ids::{NodeId, ReplicaId};
use crate::control::state::{Resumption, Saved};
use crate::shard::versions::Versions;
use crate::shard::wal::{Heir, Log, Recorder, Recovery, WalError};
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
        let (now, mut disk) = (self.now, MemoryDisk::default());
        Recorder::save(self.engine_mut(node), &mut Versions::new(""), now, &mut disk).expect("memory takes all");
        self.end_with_log(node, disk)
    }

    /// Ends the process of a node, which leaves these files.
    pub(super) fn end_with_log(&mut self, node: NodeId, disk: MemoryDisk) -> Stopped {
        let replica = self.replica(node);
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

    /// As [`Cluster::start_from`], as a new incarnation, like a node with an `async` log after a power cut.
    ///
    /// # Errors
    /// The log cannot be used; nothing has happened.
    pub fn inherit_from(&mut self, stopped: &Stopped) -> Result<(), WalError> {
        self.start_with_log(stopped, Saved::Part)
    }

    fn start_with_log(&mut self, stopped: &Stopped, saved: Saved) -> Result<(), WalError> {
        let (node, ..) = self.load(stopped, saved)?;
        self.tell();
        self.connect_to_all(node);
        Ok(())
    }

    /// Registers a process and loads its log. It has had no input yet.
    pub(super) fn load(
        &mut self,
        Stopped { disk, replica, nonce: old }: &Stopped,
        saved: Saved,
    ) -> Result<(NodeId, Log, Versions), WalError> {
        let mut recovery = Recovery::default();
        recovery.read(&mut disk.clone(), &self.settings(), |_| true)?;
        let (mut core, start) = (self.core().clone(), self.next_token + 1);
        let resumption = Resumption { replica: *replica, old: *old, new: FeatureVersion::LATEST.nonce(start), saved };
        let me = core.apply_and_refill(&resumption.command()).registered.expect("the core accepts it");
        assert_eq!(me == *replica, saved != Saved::Part);
        let mut engine = self.new_engine(me);
        recovery.fit(&engine)?;
        (self.core, self.next_token) = (core, start);
        let heir = Heir { is_same_incarnation: me == *replica, start: u32::try_from(start).expect("few requests") };
        let (log, mut versions) = (recovery.log(), Versions::new(""));
        recovery.resume(&mut engine, &mut versions, self.now, heir);
        self.nodes.insert(replica.node, (me, engine));
        self.stage.places.insert(me, replica.node);
        Ok((replica.node, log, versions))
    }
}
