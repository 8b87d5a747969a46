//! The directory in which a node keeps the log of each CPU, and their [`Manifest`].
//!
//! # Invariants
//! The manifest never claims more than the logs hold. In memory mode it is written last at a clean stop, and removed before the next
//! process talks to a peer. In the other modes it is rewritten at those two moments.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use quorate_engine::config::Settings;
use quorate_engine::control::state::{Resumption, Saved};
use quorate_engine::engine::Engine;
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::{CpuId, GroupId};
use quorate_engine::versions::Versions;
use quorate_engine::wal::{Heir, Mode, Recorder, Recovery, Survey, Tail, WalError};

use super::disk::{EXTENSION, FileDisk, prefix_of, sync_dir};
use super::manifest::{self, Manifest};
use super::ring_keeper::RingKeeper;
use super::rings::{self, RingDir};
use crate::context::Shared;
use crate::context::facts::Facts;
use crate::io::{clock, private_file};

const REJECTED: &str = "manifest.rejected";
const LOCK: &str = "lock";

/// Why the data in `node.data_dir` cannot be loaded.
#[derive(Debug, thiserror::Error)]
#[error("cannot load the saved data: {}: {problem}; {remedy}", path.display())]
pub struct LoadError {
    path: PathBuf,
    problem: String,
    remedy: String,
}

/// The directory of a node's write-ahead logs.
#[derive(Debug)]
pub struct WalDir {
    path: PathBuf,
    lock: Option<File>,
    rings: Option<RingKeeper>,
}

/// The logs that an earlier process has left.
#[derive(Clone, Debug)]
pub struct Found {
    path: PathBuf,
    manifest: Manifest,
    /// Whether a CPU has dropped a damaged batch. Relaxed: it is read after all CPUs have reported that they have loaded.
    is_damaged: Arc<AtomicBool>,
    /// The logs that have been rewritten for another number of CPUs. The stored manifest names them until the claim.
    superseded: Vec<PathBuf>,
    /// By log, if draining the rings has read them already.
    surveys: Vec<Option<Survey>>,
    /// How much of the logs has been read since. Relaxed: it serves only an estimate.
    read_bytes: Arc<AtomicU64>,
}

pub(crate) fn path_of(facts: &Facts) -> PathBuf {
    facts.settings.node().data_dir.join(format!("saved-{}", facts.node))
}

impl WalDir {
    /// Creates nothing: a node in memory mode that never stops cleanly needs no directory.
    pub fn new(facts: &Facts) -> Self {
        Self { path: path_of(facts), lock: None, rings: None }
    }

    /// Locks the directory of any stopped node, and returns its logs.
    pub fn open(path: &Path) -> Result<(Self, Found), LoadError> {
        let (dir, mut manifest) = Self::lock_stopped(path)?;
        // The logs may be damaged or read-only. They then count as incomplete, and the caller reads what it can.
        let _ = rings::drain(path, &mut manifest);
        Ok((dir, Found::new(path, manifest, Vec::new())))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the data of this node's previous process. A cache has none.
    pub(crate) fn find(&mut self, facts: &Facts) -> Result<Option<Found>, LoadError> {
        if !(self.path.is_dir() || facts.settings.wal_mode().is_some()) || !facts.settings.node().cache.is_empty() {
            return Ok(None);
        }
        self.lock().map_err(|error| LoadError::new(&self.path, &self.path, &error.into()))?;
        let path = self.path.join(manifest::NAME);
        let mut manifest: Manifest = match manifest::load(&self.path) {
            Err(WalError::Io(error)) if error.kind() == ErrorKind::NotFound => {
                if logs(&self.path).next().is_some() {
                    tracing::warn!(path = %self.path.display(), "ignoring files without a manifest, which were unfinished or rejected");
                }
                return Ok(None);
            }
            loaded => loaded.map_err(|error| LoadError::new(&self.path, &path, &error))?,
        };
        let describe = |cluster: &str, node, partitions| {
            format!("node {node} of cluster {cluster:?} with {partitions} partitions")
        };
        let cluster = facts.settings.cluster();
        let found = describe(&manifest.cluster, manifest.replica.node, manifest.partitions);
        let own = describe(&cluster.id, facts.node, cluster.partitions);
        if found != own {
            let remedy = String::from("correct the configuration, or give this node a node.data_dir of its own");
            return Err(LoadError { path, problem: format!("it belongs to {found}, and this is {own}"), remedy });
        }
        if manifest.birth.as_ref().is_some_and(|birth| *birth != facts.birth()) {
            let problem = String::from("it was restored for other nodes, or another cluster.replicas or write quorum");
            let remedy = format!("correct the configuration, or delete {} and restore again", self.path.display());
            return Err(LoadError { path, problem, remedy });
        }
        let surveys = self.drain_rings(&mut manifest)?;
        Ok(Some(Found::new(&self.path, manifest, surveys)))
    }

    /// Completes the logs of a killed node from their rings, and frees those.
    pub fn free_rings(path: &Path) -> Result<(), LoadError> {
        let (dir, mut manifest) = Self::lock_stopped(path)?;
        dir.drain_rings(&mut manifest).map(drop)
    }

    fn lock_stopped(path: &Path) -> Result<(Self, Manifest), LoadError> {
        let mut dir = Self { path: path.to_owned(), lock: None, rings: None };
        let manifest = dir.lock().map_err(WalError::from).and_then(|()| manifest::load(path));
        Ok((dir, manifest.map_err(|error| LoadError::new(path, path, &error))?))
    }

    fn drain_rings(&self, manifest: &mut Manifest) -> Result<Vec<Option<Survey>>, LoadError> {
        let rings = manifest.rings.clone();
        let surveys =
            rings::drain(&self.path, manifest).map_err(|(file, error)| LoadError::new(&self.path, &file, &error))?;
        if let Some(drained) = rings.filter(|_| manifest.rings.is_none()) {
            let stored = manifest::store(&self.path, manifest);
            stored.map_err(|error| LoadError::new(&self.path, &self.path.join(manifest::NAME), &error.into()))?;
            rings::remove_if_unused(Path::new(&drained));
        }
        Ok(surveys)
    }

    /// Creates the rings of this process, after [`WalDir::find`]. Without them, acknowledgements wait for the disk.
    ///
    /// # Errors
    /// `node.ring_dir` is set, and cannot hold them.
    pub(crate) fn create_rings(&mut self, facts: &Facts, shared: &Arc<Shared>) -> io::Result<()> {
        if facts.settings.wal_mode() != Some(Mode::Async) {
            return Ok(());
        }
        let chosen = facts.settings.ring_dir();
        let parent = chosen.unwrap_or(Path::new(rings::DEFAULT_DIR));
        let (is_short_lived, wanted_bytes) =
            (chosen.is_none() && rings::is_default_dir_short_lived(), facts.ring_bytes());
        // Waiting for the disk is safer than a ring that ends with its process, so such a ring is not made to fit.
        let ring_bytes = if is_short_lived {
            wanted_bytes
        } else {
            rings::fit(rings::free_bytes(parent), facts.cpu_count, wanted_bytes)
        };
        let (dir, rings) = match RingDir::create(parent, &self.path, facts.cpu_count, ring_bytes) {
            Ok(created) => created,
            Err(error) if chosen.is_some() => return Err(error),
            Err(error) => {
                tracing::warn!(
                    path = rings::DEFAULT_DIR,
                    %error,
                    bytes = usize::from(facts.cpu_count) * ring_bytes,
                    "cannot create the ring of the write-ahead log, so every write waits for the disk as in sync mode; set node.ring_dir to a tmpfs with room"
                );
                return Ok(());
            }
        };
        if ring_bytes < wanted_bytes {
            tracing::info!(
                path = %parent.display(),
                ring_bytes,
                wanted_bytes,
                "the tmpfs has little room, so each thread's ring is smaller, and bursts of writes may wait for the disk"
            );
        }
        if is_short_lived {
            tracing::warn!(
                "the ring of the write-ahead log ends with this container, so a crash of all nodes would lose their last writes; \
                 set node.ring_dir to a tmpfs that outlives it"
            );
        }
        let _ = shared.rings.set(rings);
        self.rings = Some(RingKeeper::start(dir, Arc::clone(shared))?);
        Ok(())
    }

    /// Creates the directory, and keeps other processes out of it until this one ends.
    pub(crate) fn lock(&mut self) -> io::Result<()> {
        if self.lock.is_none() {
            private_file::create_dir(&self.path)?;
            let file = private_file::open(&self.path.join(LOCK))?;
            file.try_lock().map_err(|error| match error {
                TryLockError::WouldBlock => io::Error::new(ErrorKind::ResourceBusy, "it is in use by another process"),
                TryLockError::Error(error) => error,
            })?;
            self.lock = Some(file);
        }
        Ok(())
    }

    /// Removes what earlier saves and attempts have left. A file whose sync has failed is never written again.
    pub fn clear(&mut self) -> io::Result<()> {
        self.lock()?;
        private_file::create_dir(&self.path)?;
        let stale = [manifest::NAME, REJECTED].map(|name| self.path.join(name)).into_iter().chain(logs(&self.path));
        stale.filter(|path| path.exists()).try_for_each(fs::remove_file)
    }

    /// Makes logs count that are complete and synced, and removes all others.
    pub fn commit(&self, manifest: &Manifest) -> io::Result<()> {
        manifest::store(&self.path, manifest)?;
        self.remove_all_but(manifest.stamp);
        Ok(())
    }

    fn remove_all_but(&self, stamp: u64) {
        let stale = logs(&self.path).filter(|path| !has_stamp(path, stamp)).chain([self.path.join(REJECTED)]);
        stale.for_each(|path| drop(fs::remove_file(path)));
    }

    /// Rewrites logs for another number of CPUs. The new ones count only from [`Found::claim`] on.
    pub(crate) fn regroup(&self, found: &mut Found, facts: &Facts, stamp: u64) -> Result<(), LoadError> {
        tracing::info!(
            from = found.manifest.cpus,
            to = facts.cpu_count,
            "rewriting the saved data for the number of CPUs"
        );
        // Each start that is refused leaves a copy.
        self.remove_all_but(found.manifest.stamp);
        found.superseded = logs(&self.path).filter(|path| has_stamp(path, found.manifest.stamp)).collect();
        let mut ends = Vec::new();
        for cpu in (0..facts.cpu_count).map(CpuId) {
            let mut engine = Engine::new(facts.engine.clone(), found.manifest.replica, facts.groups_on(cpu));
            let (mut versions, heir) = (Versions::new(""), Heir { is_same_incarnation: true, start: 0 });
            found.read(facts, cpu, &engine)?.resume(&mut engine, &mut versions, clock::now(), heir);
            let mut disk = FileDisk::new(&self.path, stamp, cpu.0.into());
            let saved = Recorder::save(&mut engine, &mut versions, clock::now(), &mut disk);
            ends.push(saved.map_err(|error| found.error(&disk.path(), &error.into()))?);
        }
        found.surveys.clear();
        found.manifest = Manifest {
            cpus: facts.cpu_count,
            stamp,
            ends,
            saved: found.saved(),
            rings: None,
            ..found.manifest.clone()
        };
        Ok(())
    }
}

impl Drop for WalDir {
    /// Closing is not enough: a child that the host is spawning shares the lock until it executes its program.
    fn drop(&mut self) {
        // First, or the next process could find them locked.
        self.rings = None;
        if let Some(file) = &self.lock {
            let _ = file.unlock();
        }
    }
}

impl Found {
    fn new(path: &Path, manifest: Manifest, surveys: Vec<Option<Survey>>) -> Self {
        let (is_damaged, superseded, read_bytes) = Default::default();
        Self { path: path.to_owned(), manifest, is_damaged, superseded, surveys, read_bytes }
    }

    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether a process of this feature version has crashed, and draining its rings has verified all logs and made them whole.
    pub(crate) fn is_drained(&self) -> bool {
        (self.manifest.saved == Saved::Acknowledged && !self.surveys.is_empty())
            && self.surveys.iter().all(Option::is_some)
            && FeatureVersion::of_nonce(self.manifest.nonce) == FeatureVersion::LATEST
    }

    /// Returns the size of the logs. Loading [drained](Found::is_drained) ones reads each byte once.
    pub(crate) fn len_bytes(&self) -> u64 {
        let files = logs(&self.path).filter(|path| has_stamp(path, self.manifest.stamp));
        files.filter_map(|path| path.metadata().ok()).map(|metadata| metadata.len()).sum()
    }

    pub(crate) fn read_bytes(&self) -> u64 {
        self.read_bytes.load(Ordering::Relaxed)
    }

    /// Reads and verifies the groups of a CPU for its new engine.
    pub(crate) fn read(&self, facts: &Facts, cpu: CpuId, engine: &Engine) -> Result<Recovery, LoadError> {
        let (cpus, mut recovery) = (self.manifest.cpus, Recovery::default());
        for log in (0..cpus).filter(|log| *log == cpu.0 || cpus != facts.cpu_count) {
            self.read_log(log, &mut recovery, &facts.engine, &|group| facts.home_of(group) == cpu)?;
        }
        recovery.fit(engine).map_err(|error| self.error(&self.path, &error))?;
        Ok(recovery)
    }

    /// Adds the wanted groups of one log to `recovery`.
    pub fn read_log(
        &self,
        log: u16,
        recovery: &mut Recovery,
        settings: &Settings,
        is_wanted: &dyn Fn(GroupId) -> bool,
    ) -> Result<(), LoadError> {
        let mut disk = FileDisk::new(&self.path, self.manifest.stamp, log.into()).counting(&self.read_bytes);
        let expected = self.manifest.ends.get(usize::from(log));
        let read = match (expected, self.surveys.get(usize::from(log)).cloned().flatten()) {
            (Some(_), _) => recovery.read(&mut disk, settings, is_wanted).map(|end| (end, Tail::Clean)),
            (None, Some(survey)) => recovery.read_surveyed(&mut disk, survey, settings, is_wanted),
            (None, None) => recovery.read_after_crash(&mut disk, settings, is_wanted),
        };
        let path = disk.path();
        let (end, tail) = read.map_err(|error| self.error(&path, &error))?;
        if expected.is_some_and(|expected| *expected != end) {
            return Err(self.error(&path, &WalError::Damaged("it does not end where the manifest says")));
        }
        let (path, offset) = (path.display(), end.offset());
        if tail == Tail::Damaged {
            self.is_damaged.store(true, Ordering::Relaxed);
            tracing::warn!(
                %path,
                offset,
                "the last batch of the write-ahead log is damaged and may hold acknowledged writes; dropping it; this node \
                 counts in no quorum until it has caught up; start all other nodes, and check the disk"
            );
        } else if tail == Tail::Torn {
            tracing::warn!(%path, offset, "dropping a torn write at the end of the write-ahead log");
        }
        Ok(())
    }

    /// Returns what the logs hold, once they have been read.
    pub fn saved(&self) -> Saved {
        if self.is_damaged.load(Ordering::Relaxed) { Saved::Part } else { self.manifest.saved }
    }

    /// Has the next start make a new claim. The core must have accepted the current one.
    pub(crate) fn finish_claim(&self, nonce: u64) -> io::Result<()> {
        manifest::store(&self.path, &Manifest { nonce, next_nonce: None, ..self.manifest.clone() })
    }

    /// Returns the error for a node that would create a cluster beside these files.
    pub(crate) fn without_core_store(&self) -> LoadError {
        let problem = String::from("it belongs to an existing cluster, and this node would create a new one");
        let remedy =
            format!("put core.redb back, start without --create, or delete {} to start empty", self.path.display());
        LoadError { path: self.path.clone(), problem, remedy }
    }

    /// Returns what to ask of the core. The nonce is stored first, so that a restart before the answer asks the same, while a copy of
    /// the directory that was made before does not.
    pub(crate) fn claim(&mut self, nonce: u64) -> Result<Resumption, LoadError> {
        let new = self.manifest.next_nonce.unwrap_or(nonce);
        let starts = self.manifest.starts + u32::from(self.manifest.next_nonce.is_none());
        let claimed = Manifest { saved: self.saved(), next_nonce: Some(new), starts, ..self.manifest.clone() };
        let stored = manifest::store(&self.path, &claimed);
        stored.map_err(|error| self.error(&self.path.join(manifest::NAME), &error.into()))?;
        self.manifest = claimed;
        remove_in_background(std::mem::take(&mut self.superseded));
        Ok(Resumption { replica: self.manifest.replica, old: self.manifest.nonce, new, saved: self.manifest.saved })
    }

    /// Whether a founder of a new cluster has restored them from a backup.
    pub(crate) fn is_backup(&self) -> bool {
        matches!(self.manifest.saved, Saved::Backup { .. })
    }

    /// Returns the keys of a backup that the core may lack although the groups are formed. A cluster that was restored at feature
    /// version 2 copied them while it served. Any later one has them before it forms its groups.
    pub(crate) fn pending_core_keys(&self) -> Vec<(String, Vec<u8>)> {
        let is_of_version_2 = |nonce: u64| FeatureVersion::of_nonce(nonce).number() <= 2;
        let is_founded_from_pages = self.is_backup() && !self.manifest.next_nonce.is_some_and(is_of_version_2);
        if is_founded_from_pages { Vec::new() } else { self.manifest.core_keys.clone() }
    }

    /// Makes sure that the logs are never loaded again. Rejected ones stay until the next stop.
    pub(crate) fn invalidate(&self, is_accepted: bool) -> io::Result<()> {
        let manifest = self.path.join(manifest::NAME);
        if is_accepted { fs::remove_file(manifest) } else { fs::rename(manifest, self.path.join(REJECTED)) }?;
        sync_dir(&self.path)?;
        if is_accepted {
            remove_in_background(logs(&self.path).filter(|path| has_stamp(path, self.manifest.stamp)).collect());
        }
        Ok(())
    }

    fn error(&self, file: &Path, error: &WalError) -> LoadError {
        LoadError::new(&self.path, file, error)
    }
}

impl LoadError {
    #[doc(hidden)]
    pub fn with_remedy(self, remedy: &str) -> Self {
        Self { remedy: remedy.to_owned(), ..self }
    }

    fn new(dir: &Path, path: &Path, error: &WalError) -> Self {
        let give_up = format!("delete {} to start empty and copy the data from the other nodes", dir.display());
        let remedy = match error {
            WalError::Newer(_) => String::from("start the release that has written it"),
            WalError::MachineMissing { .. } => String::from("start the node with the program that has written it"),
            WalError::LogTooSmall => String::from("start once with a larger node.log_memory, or a lower node.cpus"),
            WalError::Io(error) if error.kind() == ErrorKind::ResourceBusy => {
                String::from("wait until that one has exited, or give this node a node.data_dir of its own")
            }
            WalError::Io(error) if error.kind() != ErrorKind::NotFound => {
                format!("check the permissions and the free space of node.data_dir, or {give_up}")
            }
            _ => format!("put back the file as the node left it, or {give_up}"),
        };
        Self { path: path.to_owned(), problem: error.to_string(), remedy }
    }
}

fn logs(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == EXTENSION))
}

/// Removing logs can take seconds. What is left goes at the next stop.
fn remove_in_background(files: Vec<PathBuf>) {
    if !files.is_empty() {
        drop(crate::scheduler::spawn("unlink", move || files.iter().try_for_each(fs::remove_file)));
    }
}

fn has_stamp(path: &Path, stamp: u64) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix_of(stamp)))
}
