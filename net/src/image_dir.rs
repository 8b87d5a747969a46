//! The directory in which a node keeps the [images](quorate_engine::image) of a clean stop: one file per CPU, and a manifest.
//!
//! # Invariants
//! The manifest is written last, when the process will send nothing any more. It is removed before the next process talks to a
//! peer. So while it exists, the files hold all that the incarnation has acknowledged or promised.
//!
//! # Format
//! The manifest is a line of JSON and a line with its CRC-32C in hexadecimal.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use quorate_engine::control::state::Resumption;
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::{CpuId, ReplicaId};
use quorate_engine::image::{FORMAT, ImageError};
use quorate_engine::partition::PartitionMap;
use serde::{Deserialize, Serialize};

use crate::context::facts::Facts;
use crate::private_file;

const MANIFEST: &str = "manifest";
const REJECTED: &str = "manifest.rejected";
const LOCK: &str = "lock";
const EXTENSION: &str = "image";

/// Why the data of a clean stop cannot be loaded.
#[derive(Debug, thiserror::Error)]
#[error("cannot load the data saved at the last stop: {}: {problem}; {remedy}", path.display())]
pub struct LoadError {
    path: PathBuf,
    problem: String,
    remedy: String,
}

/// What the control thread knows of a process that has been registered.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) run: ReplicaId,
    pub(crate) nonce: u64,
    /// The number of its last operation at the core.
    pub(crate) operations: u64,
    /// The partitions that have been split.
    pub(crate) maps: Vec<PartitionMap>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Manifest {
    format: u32,
    cluster: String,
    partitions: u16,
    cpus: u16,
    identity: Identity,
    /// The nonce with which a process has asked to resume. The core may have accepted it.
    next_nonce: Option<u64>,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct ImageDir {
    path: PathBuf,
    lock: Option<File>,
}

/// A complete set of images.
#[derive(Clone, Debug)]
pub(crate) struct Saved {
    path: PathBuf,
    manifest: Manifest,
}

impl ImageDir {
    /// Creates nothing: a node that never stops cleanly needs no directory.
    pub(crate) fn new(facts: &Facts) -> Self {
        Self { path: facts.settings.node().data_dir.join(format!("saved-{}", facts.node)), lock: None }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns what the last process of this node has saved. A cache holds no groups, and looks for nothing.
    pub(crate) fn find(&mut self, facts: &Facts) -> Result<Option<Saved>, LoadError> {
        if !self.path.is_dir() || !facts.settings.node().cache.is_empty() {
            return Ok(None);
        }
        self.lock().map_err(|error| LoadError::new(&self.path, &self.path, &error.into()))?;
        let path = self.path.join(MANIFEST);
        let manifest = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                if self.images().next().is_some() {
                    tracing::warn!(path = %self.path.display(), "ignoring the files of a save that was unfinished or rejected");
                }
                return Ok(None);
            }
            read => read.map_err(ImageError::from).and_then(|bytes| Manifest::parse(&bytes)),
        };
        let manifest = manifest.map_err(|error| LoadError::new(&self.path, &path, &error))?;
        let describe = |cluster: &str, node, partitions| {
            format!("node {node} of cluster {cluster:?} with {partitions} partitions")
        };
        let cluster = facts.settings.cluster();
        let found = describe(&manifest.cluster, manifest.identity.run.node, manifest.partitions);
        let own = describe(&cluster.id, facts.node, cluster.partitions);
        if found != own {
            let remedy = String::from("correct the configuration, or give this node a node.data_dir of its own");
            return Err(LoadError { path, problem: format!("it belongs to {found}, and this is {own}"), remedy });
        }
        Ok(Some(Saved { path: self.path.clone(), manifest }))
    }

    /// Creates the directory, and keeps other processes out of it until this one ends.
    pub(crate) fn lock(&mut self) -> io::Result<()> {
        if self.lock.is_none() {
            fs::create_dir_all(&self.path)?;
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
    pub(crate) fn clear(&mut self) -> io::Result<()> {
        self.lock()?;
        fs::create_dir_all(&self.path)?;
        let stale = [MANIFEST, REJECTED].map(|name| self.path.join(name)).into_iter().chain(self.images());
        stale.filter(|path| path.exists()).try_for_each(fs::remove_file)
    }

    /// Returns where a CPU writes its image.
    pub(crate) fn file_of(&self, identity: &Identity, cpu: CpuId) -> PathBuf {
        image_path(&self.path, identity, cpu)
    }

    /// Makes the images count, which are synced.
    pub(crate) fn commit(&self, facts: &Facts, identity: &Identity) -> io::Result<()> {
        let cluster = facts.settings.cluster();
        let (partitions, cpus, identity) = (cluster.partitions, facts.cpu_count, identity.clone());
        let manifest =
            Manifest { format: FORMAT, cluster: cluster.id.clone(), partitions, cpus, identity, next_nonce: None };
        // The directory and `data_dir` may be new.
        self.path.ancestors().take(2).try_for_each(sync_dir)?;
        // Its parent may be unreadable, or on a file system without sync; then it was not created by this process.
        self.path.ancestors().skip(2).take(1).for_each(|parent| drop(sync_dir(parent)));
        manifest.store(&self.path)
    }

    fn images(&self) -> impl Iterator<Item = PathBuf> + use<> {
        let paths = fs::read_dir(&self.path).into_iter().flatten().flatten().map(|entry| entry.path());
        paths.filter(|path| path.extension().is_some_and(|extension| extension == EXTENSION))
    }
}

impl Saved {
    pub(crate) fn identity(&self) -> &Identity {
        &self.manifest.identity
    }

    /// Returns the files that may hold groups of a CPU.
    pub(crate) fn files_for(&self, cpu: CpuId, cpu_count: u16) -> Vec<PathBuf> {
        let cpus = (0..self.manifest.cpus).map(CpuId).filter(|saved| *saved == cpu || self.manifest.cpus != cpu_count);
        cpus.map(|cpu| image_path(&self.path, self.identity(), cpu)).collect()
    }

    /// Explains what is wrong with one of the files, or with all of them together.
    pub(crate) fn error(&self, file: Option<&Path>, error: &ImageError) -> LoadError {
        LoadError::new(&self.path, file.unwrap_or(&self.path), error)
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
    pub(crate) fn claim(&mut self, random: u64) -> Result<Resumption, LoadError> {
        let is_new = self.manifest.next_nonce.is_none();
        let new = *self.manifest.next_nonce.get_or_insert(FeatureVersion::LATEST.nonce(random));
        if is_new {
            self.manifest
                .store(&self.path)
                .map_err(|error| self.error(Some(&self.path.join(MANIFEST)), &error.into()))?;
        }
        Ok(Resumption { run: self.identity().run, old: self.identity().nonce, new })
    }

    /// Makes sure that the files are never loaded again. Rejected ones stay until the next stop.
    pub(crate) fn invalidate(&self, is_accepted: bool) -> io::Result<()> {
        let manifest = self.path.join(MANIFEST);
        if is_accepted { fs::remove_file(manifest) } else { fs::rename(manifest, self.path.join(REJECTED)) }?;
        sync_dir(&self.path)?;
        if is_accepted {
            // That can take seconds. What is left goes at the next stop.
            let files = self.files_for(CpuId(0), 0);
            drop(std::thread::Builder::new().spawn(move || files.iter().try_for_each(fs::remove_file)));
        }
        Ok(())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Manifest {
    fn parse(bytes: &[u8]) -> Result<Self, ImageError> {
        #[derive(Deserialize)]
        struct Versioned {
            format: u32,
        }
        let json = bytes.split(|byte| *byte == b'\n').next().unwrap_or_default();
        if bytes != with_checksum(json) {
            return Err(ImageError::Damaged("its checksum is wrong"));
        }
        let malformed = |_| ImageError::Damaged("it is not a manifest");
        match serde_json::from_slice::<Versioned>(json).map_err(malformed)?.format {
            FORMAT => serde_json::from_slice(json).map_err(malformed),
            format => Err(ImageError::Newer(format)),
        }
    }

    fn store(&self, dir: &Path) -> io::Result<()> {
        let temporary = dir.join("manifest.new");
        let mut file = private_file::open(&temporary)?;
        file.set_len(0)?;
        file.write_all(&with_checksum(&serde_json::to_vec(self)?))?;
        file.sync_all()?;
        fs::rename(temporary, dir.join(MANIFEST))?;
        sync_dir(dir)
    }
}

impl LoadError {
    fn new(dir: &Path, path: &Path, error: &ImageError) -> Self {
        let give_up = format!("delete {} to start empty and copy the data from the other nodes", dir.display());
        let remedy = match error {
            ImageError::Newer(_) => String::from("start the release that has written it"),
            ImageError::LogTooSmall => String::from("start once with the previous node.log_memory and node.cpus"),
            ImageError::Io(error) if error.kind() == ErrorKind::ResourceBusy => {
                String::from("wait until that one has exited, or give this node a node.data_dir of its own")
            }
            ImageError::Io(error) if error.kind() != ErrorKind::NotFound => {
                format!("check the permissions and the free space of node.data_dir, or {give_up}")
            }
            _ => format!("put back the file of that stop, or {give_up}"),
        };
        Self { path: path.to_owned(), problem: error.to_string(), remedy }
    }
}

fn with_checksum(json: &[u8]) -> Vec<u8> {
    [json, format!("\n{:08x}\n", crc32c::crc32c(json)).as_bytes()].concat()
}

fn image_path(dir: &Path, identity: &Identity, cpu: CpuId) -> PathBuf {
    dir.join(format!("{:016x}-{cpu}.{EXTENSION}", identity.nonce))
}

fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(if path.as_os_str().is_empty() { Path::new(".") } else { path })?.sync_all()
}
