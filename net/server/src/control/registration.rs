//! Gets this process an incarnation, and keeps the [`Manifest`] of its data up to date.
//!
//! The process is *registered* when the core has assigned the incarnation. It is *admitted* when it has also taken over
//! or rejected the files in `node.data_dir`. Only then do the CPUs learn the incarnation and talk to peers.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_engine::control::consensus::Core;
use quorate_engine::control::founding::Founding;
use quorate_engine::control::operation::Operation;
use quorate_engine::control::state::{Resumption, Saved, restore_operations};
use quorate_engine::control::upgrade::renew;
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::ReplicaId;
use quorate_engine::time::Instant;
use quorate_engine::wal::{Heir, Writer};

use super::env::Env;
use super::groups::Groups;
use super::local_core::LocalCore;
use super::messages::{AcceptedLog, ToCore};
use super::network::Network;
use super::operations::Operations;
use super::upgrade::Upgrade;
use crate::context::Verdict;
use crate::context::failure::FailureKind;
use crate::wal::dir::{Found, LoadError, path_of};
use crate::wal::disk::FileDisk;
use crate::wal::manifest::{self, Manifest};
use crate::wal::rings::remove_if_unused;

const RETRY_EVERY: Duration = Duration::from_millis(100);
/// The core drops a resumption until it has a leader and the old process is silent. After a crash of all nodes, clients wait for
/// that. Only voters retry this often, so that a large cluster does not flood the election.
const VOTER_RESUMES_EVERY: Duration = Duration::from_millis(10);
const FOREIGN_BACKUP: &str = "this node has restored a backup, but the cluster exists already or its other nodes have restored another \
     one; restore the same backup on every node before the first start, or delete this directory to join empty";
const OUTDATED: &str = "the saved data is out of date, and this node starts empty: since then it has run elsewhere or from a copy, \
     or was declared dead, or the cluster was created anew";

#[derive(Default)]
pub(crate) struct Registration {
    /// Identifies this process to the core.
    nonce: u64,
    /// Present once the saved data is claimed.
    resumption: Option<Resumption>,
    retry_at: Instant,
    replica: Option<ReplicaId>,
    accepted_log: Option<AcceptedLog>,
    /// Whether the core has formed the groups, and has a feature version at which this build serves.
    is_formed: bool,
    /// The previous process's data, until this one is admitted.
    found: Option<Found>,
    /// Present once it is admitted.
    manifest: Option<Manifest>,
    /// The pages of a restored backup's core keys that are still to be sent.
    backup_pages: Option<std::vec::IntoIter<Operation>>,
    /// Whether the last of the manifest's core keys has been sent.
    is_key_in_flight: bool,
}

impl Registration {
    pub(crate) fn new(random: u64, found: Option<Found>) -> Self {
        Self { nonce: FeatureVersion::LATEST.nonce(random), found, ..Self::default() }
    }

    pub(super) fn replica(&self) -> Option<ReplicaId> {
        self.replica
    }

    pub(super) fn is_admitted(&self) -> bool {
        self.manifest.is_some()
    }

    /// Whether it is registered in a cluster that has formed its groups, and so knows the feature version and the members.
    pub(super) fn is_in_cluster(&self) -> bool {
        self.replica.is_some() && self.is_formed
    }

    /// Whether this node has restored a backup, and the cluster is not formed yet.
    pub(super) fn is_restoring_backup(&self) -> bool {
        self.found.as_ref().is_some_and(Found::is_backup)
    }

    pub(super) fn saved_founding(&self) -> Option<Founding> {
        self.found.as_ref()?.manifest().founding.clone()
    }

    pub(super) fn into_manifest(self) -> Option<Manifest> {
        self.manifest
    }

    /// A bootstrapping node does not register, because it may turn out to have lost its disk.
    pub(super) fn wake_at(&self, core: &LocalCore, upgrade: &Upgrade) -> Option<Instant> {
        (self.replica.is_none() && !core.is_bootstrapping() && upgrade.may_register()).then_some(self.retry_at)
    }

    pub(super) fn retry_now(&mut self, now: Instant) {
        self.retry_at = self.retry_at.min(now);
    }

    pub(super) fn tick(&mut self, env: &Env, net: &mut Network, core: &mut LocalCore, upgrade: &Upgrade) {
        if self.wake_at(core, upgrade).is_some_and(|at| at <= env.now) {
            let is_resuming_voter = self.found.is_some() && core.voter().is_some();
            self.retry_at = env.now.saturating_add(if is_resuming_voter { VOTER_RESUMES_EVERY } else { RETRY_EVERY });
            if env.shared.is_loading.load(Ordering::Acquire) {
                return;
            }
            if let Err(error) = self.claim() {
                return env.shared.fail(FailureKind::Storage, error.to_string());
            }
            // An interrupted start of an earlier release may have left its nonce with the saved data.
            self.nonce = renew(self.nonce, env.shared.feature_version());
            self.resumption.iter_mut().for_each(|resumption| resumption.new = self.nonce);
            let is_cache = !env.facts.settings.node().cache.is_empty();
            core.submit(env, net, ToCore::Register { nonce: self.nonce, is_cache, resumption: self.resumption });
        }
    }

    /// Claims the saved data, once. Until then an earlier release can use it: afterwards that would register with this build's nonce.
    fn claim(&mut self) -> Result<(), LoadError> {
        if let (Some(found), None) = (&mut self.found, self.resumption) {
            let resumption = found.claim(self.nonce)?;
            (self.nonce, self.resumption) = (resumption.new, Some(resumption));
        }
        Ok(())
    }

    /// Handles a reply of the core. Returns whether it is the first for this process.
    pub(super) fn complete(&mut self, env: &Env, replica: ReplicaId, nonce: u64, log: Option<AcceptedLog>) -> bool {
        let ReplicaId { node, incarnation } = replica;
        let is_first = node == env.facts.node && nonce == self.nonce && self.replica.is_none();
        if is_first {
            tracing::info!(node = node.0, incarnation = incarnation.0, "registered with the consistent core");
            (self.replica, self.accepted_log) = (Some(replica), log);
            // Registering ends a drain. The event that says so comes later, and `/readyz` must not pass meanwhile.
            env.shared.exchange.end_drain(node);
        }
        is_first
    }

    /// Fails the node if `current` supersedes it: all its messages would be dropped.
    pub(super) fn check_current(&self, env: &Env, current: ReplicaId) {
        if let Some(own) = self.replica.filter(|own| own.node == current.node && own.incarnation < current.incarnation)
        {
            let message = format!(
                "this incarnation has been superseded ({} by {}); either another process uses the same node.id (give each its own), or \
                 `core accept-loss` or a core restore declared it dead (start it again)",
                own.incarnation, current.incarnation
            );
            env.shared.fail(FailureKind::Superseded, message);
        }
    }

    /// Fails a registered data node that lacks the active version of a state machine. Before that, it may know an outdated one.
    pub(super) fn check_machines(&self, env: &Env) {
        let is_concerned = self.replica.is_some() && env.facts.settings.node().cache.is_empty();
        let status = env.shared.exchange.machines.read(Clone::clone).filter(|_| is_concerned);
        if let Some((name, version)) = status.as_ref().and_then(|it| it.missing_from(env.facts.engine.machines())) {
            let message = format!(
                "the cluster runs version {version} of state machine {name}, which this program lacks; start the node with a \
                 program that has it, or run MACHINE RETIRE {name} first"
            );
            env.shared.fail(FailureKind::MachineMissing, message);
        }
    }

    pub(super) fn is_formed(&self) -> bool {
        self.is_formed
    }

    pub(super) fn record_formed(&mut self) {
        self.is_formed = true;
    }

    /// A restored backup stays untouched until the groups are formed. Only then is it known, too, whether the cluster
    /// can resume from a new log. Once they are formed, the node also needs the cluster time.
    pub(super) fn try_admit(
        &mut self,
        env: &Env,
        founding: Option<&Founding>,
        groups: &mut Groups,
        operations: &mut Operations,
    ) {
        let Some(replica) = self.replica.filter(|_| !self.is_admitted()) else { return };
        self.check_machines(env);
        if env.shared.termination.is_aborted() || (self.is_formed && !env.shared.cluster_time.is_settled()) {
            return;
        }
        let (is_backup, mode) = (self.is_restoring_backup(), env.facts.settings.wal_mode());
        let begins_log = self.accepted_log.is_none() && !is_backup && mode.is_some();
        if !self.is_formed && (begins_log || (is_backup && self.accepted_log.is_some())) {
            return;
        }
        // The files alone have all that is acknowledged only if there is no ring.
        let rings = env.shared.rings.get().map(|rings| rings.path().to_owned());
        let saved = if mode.is_some() && rings.is_none() { Saved::Acknowledged } else { Saved::Part };
        let (mut manifest, mut heir) =
            (Manifest { rings, ..Manifest::new(&env.facts, replica, self.nonce, saved) }, None);
        let found = self.found.take();
        match (&found, self.accepted_log) {
            (Some(found), Some(log)) => {
                let Manifest { replica: previous, stamp, starts, maps, .. } = found.manifest().clone();
                match self.check_log(found, replica, log) {
                    Ok(first_operation) => operations.resume(env.now, first_operation),
                    Err(message) => return env.shared.fail(FailureKind::Rejected, message),
                }
                groups.restore(&maps);
                heir = Some(Heir { is_same_incarnation: previous == replica, start: starts });
                let stamp = if mode.is_some() { stamp } else { manifest.stamp };
                manifest = Manifest { stamp, starts, maps, core_keys: found.pending_core_keys(), ..manifest };
            }
            (Some(found), None) if found.is_backup() => {
                return env.shared.fail(FailureKind::Rejected, format!("{}: {FOREIGN_BACKUP}", found.path().display()));
            }
            (Some(found), None) => tracing::warn!(path = %found.path().display(), "{OUTDATED}"),
            (None, _) => {}
        }
        manifest.founding = founding.cloned();
        if let Err(error) = take_over_files(env, found.as_ref(), &manifest, heir.is_some()) {
            let path = path_of(&env.facts).display().to_string();
            let message = format!("cannot write to node.data_dir ({path}): {error}; make it writable and start again");
            return env.shared.fail(FailureKind::Storage, message);
        }
        let _ = env.shared.wal.set(Verdict { heir, stamp: manifest.stamp });
        self.manifest = Some(manifest);
        self.save_maps(env, groups);
        env.shared.exchange.post_incarnation(replica);
    }

    /// Checks that an accepted log may be used. Returns the number after which this process's operations begin.
    fn check_log(&self, found: &Found, replica: ReplicaId, log: AcceptedLog) -> Result<u64, String> {
        let Manifest { replica: previous, starts, saved, .. } = *found.manifest();
        let (path, first_operation) = (found.path().display(), u64::from(starts) << 32);
        // A copy that was made after the nonce had been stored looks like a retry, but the original has used the core since.
        if log.last_operation > first_operation {
            return Err(format!(
                "{path}: the saved data is a copy of data that has been used since; delete it to start empty"
            ));
        }
        if saved == Saved::Part && previous == replica {
            // The core had already let an interrupted start keep the incarnation, and has taken this one for a retry.
            let error = found.finish_claim(self.nonce).err().map(|error| format!(" ({error})")).unwrap_or_default();
            return Err(format!("{path}: the log was damaged after an interrupted start{error}; start the node again"));
        } else if saved == Saved::Part {
            tracing::warn!(%path, "the log may lack the last writes before the crash, so this node rejoins its groups as a learner");
        } else if previous != replica && !found.is_backup() {
            tracing::warn!(%path, "this node has run without this data since, so it rejoins its groups as a learner; see `quorate status`");
        }
        Ok(first_operation)
    }

    /// Keeps the maps of split partitions for a core that may be restored while this node is down.
    pub(super) fn save_maps(&mut self, env: &Env, groups: &Groups) {
        if let Some(manifest) = self.manifest.as_mut().filter(|manifest| groups.maps().ne(&manifest.maps)) {
            manifest.maps = groups.maps().cloned().collect();
            save(env, manifest);
        }
    }

    pub(super) fn save_founding(&mut self, env: &Env, founding: Option<&Founding>) {
        if let Some(manifest) = &mut self.manifest {
            manifest.founding = founding.cloned();
            save(env, manifest);
        }
    }

    /// Returns the next page of a restored backup's core keys. The core forms the groups when it has the last one.
    pub(super) fn take_backup_keys(&mut self, env: &Env, core: &LocalCore) -> Option<Operation> {
        // Every core node is a founder and has the keys, and one sender is enough.
        let is_sender = env.shared.upgrade.is_supported() && core.voter().is_some_and(Core::is_leader);
        let keys = &self.found.as_ref().filter(|found| is_sender && found.is_backup())?.manifest().core_keys;
        self.backup_pages.get_or_insert_with(|| restore_operations(keys).into_iter()).next()
    }

    /// Drops the [pending core key](Found::pending_core_keys) that was sent last, and returns the operation that stores the next one
    /// unless it exists. No operation may be in flight.
    pub(super) fn take_key(&mut self, env: &Env) -> Option<Operation> {
        let manifest = self.manifest.as_mut().filter(|manifest| !manifest.core_keys.is_empty())?;
        if std::mem::replace(&mut self.is_key_in_flight, true) {
            manifest.core_keys.pop();
        }
        if manifest.core_keys.is_empty() {
            save(env, manifest);
        }
        manifest.core_keys.last().cloned().map(|(key, value)| Operation::Set { key, value, version: Some(0) })
    }
}

fn take_over_files(env: &Env, found: Option<&Found>, manifest: &Manifest, is_accepted: bool) -> io::Result<()> {
    let (path, is_recording) = (path_of(&env.facts), env.facts.settings.wal_mode().is_some());
    if !(is_accepted && is_recording) {
        found.map_or(Ok(()), |found| found.invalidate(is_accepted))?;
    }
    if !is_recording {
        return Ok(());
    }
    for cpu in (0..manifest.cpus).filter(|_| !is_accepted) {
        Writer::create(&mut FileDisk::new(&path, manifest.stamp, cpu.into()))?;
    }
    manifest::store(&path, manifest)?;
    // Those that the start has refused were named until now.
    found.iter().filter_map(|found| found.manifest().rings.as_deref()).for_each(|old| remove_if_unused(old.as_ref()));
    Ok(())
}

fn save(env: &Env, manifest: &Manifest) {
    if let Some(Err(error)) = env.facts.settings.wal_mode().map(|_| manifest::store(&path_of(&env.facts), manifest)) {
        tracing::warn!(%error, "cannot update the manifest in node.data_dir");
    }
}
