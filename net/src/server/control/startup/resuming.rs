//! What a process does with `node.data_dir` when it is registered, and how it keeps the [`Manifest`] there up to date.

use std::io;

use quorate_engine::control::core::Core;
use quorate_engine::control::operation::Operation;
use quorate_engine::control::state::Saved;
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::ReplicaId;
use quorate_engine::wal::{Heir, Mode, Writer};

use crate::server::context::Verdict;
use crate::server::control::Control;
use crate::server::control::messages::LogStanding;
use crate::server::wal::dir::{Found, path_of};
use crate::server::wal::disk::FileDisk;
use crate::server::wal::manifest::{self, Manifest};

impl Control {
    /// Tells the CPUs of the incarnation, once the files are settled. A restored backup stays as it is until the groups are formed, and
    /// only then is it known whether the cluster can resume from a new log.
    pub(in crate::server::control) fn try_admit(&mut self) {
        let Some(run) = self.run.filter(|_| self.manifest.is_none()) else { return };
        let is_backup = self.is_restoring_backup();
        let begins_log = self.log_standing.is_none() && !is_backup && self.facts.settings.wal_mode().is_some();
        if !self.is_formed && (begins_log || (is_backup && self.log_standing.is_some())) {
            return;
        }
        if begins_log && self.shared.feature_version() < FeatureVersion::V2 {
            tracing::error!(
                "node.durability other than \"memory\" needs feature version 2; exiting; start with \"memory\", and change \
                 it after `quorate upgrade finalize`"
            );
            std::process::exit(1);
        }
        self.end_resuming(run, self.log_standing);
        self.shared.exchange.post_incarnation(run);
    }

    /// Takes over the logs or rejects them, before the CPUs talk to peers.
    fn end_resuming(&mut self, run: ReplicaId, standing: Option<LogStanding>) {
        let mode = self.facts.settings.wal_mode();
        let saved = if mode == Some(Mode::Sync) { Saved::Acknowledged } else { Saved::Part };
        let (mut manifest, mut heir) = (Manifest::new(&self.facts, run, self.nonce, saved), None);
        let found = self.resuming.take().map(|(_, found)| found);
        match (&found, standing) {
            (Some(found), Some(standing)) => {
                heir = Some(self.inherit(found, run, standing));
                let Manifest { stamp, starts, maps, core_keys, .. } = found.manifest().clone();
                let stamp = if mode.is_some() { stamp } else { manifest.stamp };
                manifest = Manifest { stamp, starts, maps, core_keys, ..manifest };
            }
            (Some(found), None) => reject(found),
            (None, _) => {}
        }
        manifest.founding = self.identity.bound().cloned();
        if let Err(error) = self.take_over_files(found.as_ref(), &manifest, heir.is_some()) {
            let path = path_of(&self.facts);
            tracing::error!(path = %path.display(), %error, "cannot write to node.data_dir; exiting; make it writable and start again");
            std::process::exit(1);
        }
        let _ = self.shared.wal.set(Verdict { heir, stamp: manifest.stamp });
        self.manifest = Some(manifest);
        self.record_maps();
    }

    /// Keeps the maps of split partitions for a core that may be restored while this node is down.
    pub(in crate::server::control) fn record_maps(&mut self) {
        if let Some(manifest) = self.manifest.as_mut().filter(|manifest| self.known.maps().ne(&manifest.maps)) {
            manifest.maps = self.known.maps().cloned().collect();
            self.update_manifest();
        }
    }

    /// Whether this node has restored a backup, and the cluster is not formed yet.
    pub(in crate::server::control) fn is_restoring_backup(&self) -> bool {
        self.resuming.as_ref().is_some_and(|(_, found)| found.is_backup())
    }

    /// Returns the next operation that gives the core keys of a backup.
    pub(in crate::server::control) fn take_restored_keys(&mut self) -> Option<Operation> {
        let takes_pages = self.shared.feature_version() >= FeatureVersion::V3;
        // Every core node is a founder and has the keys, and one sender is enough.
        let sends_pages = takes_pages && self.core().is_some_and(Core::is_leader);
        let Some(Manifest { core_keys, .. }) = &mut self.manifest else {
            let (_, found) = self.resuming.as_ref().filter(|(_, found)| sends_pages && found.is_backup())?;
            return self.backup_keys.take_page(&found.manifest().core_keys);
        };
        if core_keys.is_empty() {
            return None;
        }
        let next = if takes_pages { None } else { self.backup_keys.take_key(core_keys) };
        if next.is_none() {
            core_keys.clear();
            self.update_manifest();
        }
        next
    }

    fn inherit(&mut self, found: &Found, run: ReplicaId, standing: LogStanding) -> Heir {
        let Manifest { run: before, starts, maps, saved, .. } = found.manifest();
        let (path, first_operation) = (found.path().display(), u64::from(*starts) << 32);
        // A copy that was made after the nonce had been stored looks like a repeat, but the original has used the core since.
        if standing.last_operation > first_operation {
            tracing::error!(%path, "the saved data is a copy of data that has been used since; exiting; delete it to start empty");
            std::process::exit(1);
        }
        // The core had already let an interrupted start keep the incarnation, and has taken this one for a repeat.
        if *saved == Saved::Part && *before == run {
            let error = found.finish_claim(self.nonce).err().map(tracing::field::display);
            tracing::error!(%path, error, "the log was damaged after an interrupted start; exiting; start the node again");
            std::process::exit(1);
        }
        if *saved == Saved::Part {
            tracing::warn!(%path, "the log may lack the last writes before the crash, so this node rejoins its groups as a learner");
        } else if *before != run && !found.is_backup() {
            tracing::warn!(%path, "this node has run without this data since, so it rejoins its groups as a learner; see `quorate status`");
        }
        // A stop before the next news of the core must save again.
        self.shared.upgrade.raise(FeatureVersion::V2);
        self.wish_count = first_operation;
        self.report_nothing();
        self.known.restore(maps);
        Heir { is_same_incarnation: *before == run, start: *starts }
    }

    fn take_over_files(&self, found: Option<&Found>, manifest: &Manifest, is_accepted: bool) -> io::Result<()> {
        let (path, is_recording) = (path_of(&self.facts), self.facts.settings.wal_mode().is_some());
        if !(is_accepted && is_recording) {
            found.map_or(Ok(()), |found| found.invalidate(is_accepted))?;
        }
        if !is_recording {
            return Ok(());
        }
        for cpu in (0..manifest.cpus).filter(|_| !is_accepted) {
            Writer::create(&mut FileDisk::new(&path, manifest.stamp, cpu.into()))?;
        }
        manifest::store(&path, manifest)
    }

    pub(in crate::server::control) fn update_manifest(&self) {
        let (Some(manifest), Some(_)) = (&self.manifest, self.facts.settings.wal_mode()) else { return };
        if let Err(error) = manifest::store(&path_of(&self.facts), manifest) {
            tracing::warn!(%error, "cannot update the manifest in node.data_dir");
        }
    }
}

fn reject(found: &Found) {
    let path = found.path().display();
    if found.is_backup() {
        tracing::error!(
            %path,
            "this node has restored a backup, but the cluster exists already or its other nodes have restored another one; \
             exiting; restore the same backup on every node before the first start, or delete this directory to join empty"
        );
        std::process::exit(1);
    }
    tracing::warn!(
        %path,
        "the saved data is out of date, and this node starts empty: since then it has run elsewhere or from a copy, or was \
         declared dead, or the cluster was created anew"
    );
}
