//! The files behind a process's [rings](quorate_engine::wal::Ring), on a tmpfs that outlives it.
//!
//! Each process has a directory in `node.ring_dir`, with a ring for each CPU. Its manifest names that directory, which is never in
//! `node.data_dir`: a volume that is rolled back would take the rings back too. The file `owner` is locked while the process runs,
//! and says where its log is. So any node can free the rings of a log that has been deleted. A log that has been moved looks the
//! same, so such orphans stay for a while.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use quorate_engine::control::state::Saved;
use quorate_engine::wal::{Mapping, Ring, Survey, WalError, drain_ring};
use rustix::fs::{FallocateFlags, fallocate, statfs, statvfs};
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use super::disk::FileDisk;
use super::manifest::{self, Manifest};
use super::mapping::FileMapping;
use crate::context::rings::{RingChange, Rings};
use crate::io::private_file;
use crate::io::random::random_id;

pub(crate) const DEFAULT_DIR: &str = "/dev/shm";
const PREFIX: &str = "quorate-ring-";
const OWNER: &str = "owner";
/// An empty file, from when a sweep first missed the directory of the log.
const ORPHANED: &str = "orphaned";
const ORPHAN_GRACE: Duration = Duration::from_hours(1);
/// For all orphans together. They also get no more than a quarter of the tmpfs.
const ORPHAN_BYTES_MAX: u64 = 512 << 20;
/// With less, each batch of a checkpoint would make acknowledgements wait for the disk.
const RING_BYTES_MIN: usize = 1 << 20;
/// A process that has just died, or one that sweeps, holds the lock only for a moment.
const LOCK_ATTEMPTS: u32 = 100;
const LOCK_RETRY_EVERY: Duration = Duration::from_millis(10);

/// The directory of this process. Dropping it frees the rings, unless the manifest names them.
#[derive(Debug)]
pub(crate) struct RingDir {
    path: PathBuf,
    /// The user who owns the directory above it. If that is removed, another user could make one of its name.
    parent_user: u32,
    owner: Owner,
    count: u16,
    ring_bytes: usize,
    lock: Option<File>,
    /// Each file, with its device and inode.
    files: Vec<(PathBuf, (u64, u64))>,
}

/// Where a log is.
#[derive(Debug, Serialize, Deserialize)]
struct Owner {
    path: OsString,
    /// The device and inode of that directory, and of each above it.
    ancestors: Vec<(u64, u64)>,
}

impl RingDir {
    /// Creates `count` rings for the log in `log_dir`. All their memory is reserved, so that no later write can fail.
    pub(crate) fn create(parent: &Path, log_dir: &Path, count: u16, ring_bytes: usize) -> io::Result<(Self, Rings)> {
        let parent = parent.canonicalize()?;
        if !is_tmpfs(&parent)? {
            return Err(io::Error::other("it is not on a tmpfs"));
        }
        sweep(&parent, SystemTime::now(), orphan_bytes_max(&parent));
        let path = parent.join(format!("{PREFIX}{:016x}", random_id()?));
        let name = path.to_str().ok_or_else(|| io::Error::other("its path is not UTF-8"))?.to_owned();
        let (parent_user, owner) = (fs::metadata(&parent)?.uid(), Owner::of(log_dir)?);
        let mut dir = Self { path, parent_user, owner, count, ring_bytes, lock: None, files: Vec::new() };
        let rings = dir.create_files()?.into_iter().map(Ring::new).collect();
        Ok((dir, Rings::new(name, rings)))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the change for each CPU that suspends its ring and unmaps its file.
    pub(super) fn suspensions(&self) -> Vec<RingChange> {
        let private = || -> Option<Box<dyn Mapping>> { Some(Box::new(FileMapping::anonymous(self.ring_bytes).ok()?)) };
        (0..self.count).map(|_| RingChange::Suspend(private())).collect()
    }

    /// Whether the next process would find the files that this one has mapped.
    pub(super) fn is_intact(&self) -> bool {
        self.files.iter().all(|(path, expected)| identity(path).is_ok_and(|found| found == *expected))
    }

    /// Replaces all files by new ones, under the name that the manifest has. Returns the zeroed mapping of each CPU.
    pub(super) fn recreate(&mut self) -> io::Result<Vec<Box<dyn Mapping>>> {
        let parent = self.path.parent().expect("it was joined to one");
        if !(is_dir_of(parent, self.parent_user)? && is_tmpfs(parent)?) {
            return Err(io::Error::other("node.ring_dir has another owner now, or is not on a tmpfs"));
        }
        // What is left of the old files is of no use, and the new ones may need its room.
        if is_dir_of(&self.path, geteuid().as_raw()).unwrap_or(false) {
            fs::remove_dir_all(&self.path)?;
        }
        self.lock = None;
        // A failed attempt would fill the tmpfs for a moment.
        if free_bytes(parent) / usize::from(self.count.max(1)) < self.ring_bytes {
            return Err(ErrorKind::StorageFull.into());
        }
        self.create_files()
    }

    fn create_files(&mut self) -> io::Result<Vec<Box<dyn Mapping>>> {
        DirBuilder::new().mode(0o700).create(&self.path)?;
        self.fill().inspect_err(|_| drop(fs::remove_dir_all(&self.path)))
    }

    fn fill(&mut self) -> io::Result<Vec<Box<dyn Mapping>>> {
        let mut files = Vec::new();
        let mut open = |name: &str| -> io::Result<File> {
            let path = self.path.join(name);
            let file = private_file::open(&path)?;
            let metadata = file.metadata()?;
            files.push((path, (metadata.dev(), metadata.ino())));
            Ok(file)
        };
        // A sweep leaves an empty file alone, and a locked one.
        let mut lock = open(OWNER)?;
        lock.lock()?;
        lock.write_all(&crate::json::to_vec(&self.owner))?;
        let mut mappings: Vec<Box<dyn Mapping>> = Vec::new();
        for cpu in 0..self.count {
            let file = open(&cpu.to_string())?;
            fallocate(&file, FallocateFlags::empty(), 0, self.ring_bytes as u64)?;
            mappings.push(Box::new(FileMapping::new(&file)?));
        }
        (self.lock, self.files) = (Some(lock), files);
        Ok(mappings)
    }
}

impl Drop for RingDir {
    fn drop(&mut self) {
        let _ = self.lock.as_ref().map(File::unlock);
        remove_if_unused(&self.path);
    }
}

impl Owner {
    fn of(log_dir: &Path) -> io::Result<Self> {
        let path = log_dir.canonicalize()?;
        Ok(Self { ancestors: path.ancestors().map(identity).collect::<io::Result<_>>()?, path: path.into() })
    }

    /// Whether the directory of the log has been neither moved nor deleted.
    fn is_in_place(&self) -> bool {
        identity(Path::new(&self.path)).is_ok_and(|found| self.ancestors.first() == Some(&found))
    }

    /// Whether this process would see the log if it existed. Another container or an unmounted volume may have it.
    fn is_in_sight(&self) -> bool {
        let ancestors = Path::new(&self.path).ancestors().zip(&self.ancestors);
        let mut on_its_device = ancestors.take_while(|(_, (device, _))| *device == self.ancestors[0].0);
        on_its_device.any(|(path, expected)| identity(path).is_ok_and(|found| found == *expected))
    }
}

/// Completes the logs of a dead process from its rings. If they are whole then, `manifest` says so and names no rings. The
/// caller may store it, and then [free](remove_if_unused) them. Returns the surveys of the logs that it has read, by CPU.
///
/// # Errors
/// A file that cannot be used now. The rings are kept for another attempt.
pub(super) fn drain(log_dir: &Path, manifest: &mut Manifest) -> Result<Vec<Option<Survey>>, (PathBuf, WalError)> {
    let Some(path) = manifest.rings.clone().map(PathBuf::from) else { return Ok(Vec::new()) };
    let _lock = match lock_for(&path, log_dir) {
        Ok(lock) => lock,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            tracing::warn!(
                path = %path.display(),
                "the ring of the last process is gone, and with it any writes that were not synced; that is expected after a power \
                 cut; otherwise put node.ring_dir on a tmpfs that outlives the process and its container"
            );
            return Ok(Vec::new());
        }
        Err(error) => return Err((path, error.into())),
    };
    let drain_one = |cpu: u16| {
        let mut disk = FileDisk::new(log_dir, manifest.stamp, cpu.into());
        let ring = path.join(cpu.to_string());
        match File::options().read(true).write(true).open(&ring).and_then(|file| FileMapping::new(&file)) {
            Ok(mut mapping) => drain_ring(&mut mapping, &mut disk).map_err(|error| (disk.path(), error)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok((Saved::Part, None)),
            Err(error) => Err((ring, error.into())),
        }
    };
    let drained: Vec<_> = std::thread::scope(|scope| {
        let spawn = |cpu| std::thread::Builder::new().spawn_scoped(scope, move || drain_one(cpu));
        let threads: Vec<_> = (0..manifest.cpus).map(spawn).collect();
        let joined = threads.into_iter().map(|thread| thread?.join().map_err(|_| io::Error::other("it has panicked")));
        joined.map(|joined| joined.unwrap_or_else(|error| Err((log_dir.to_owned(), error.into())))).collect()
    });
    let drained = drained.into_iter().collect::<Result<Vec<(Saved, Option<Survey>)>, _>>()?;
    let (drained, surveys): (Vec<_>, Vec<_>) = drained.into_iter().unzip();
    if drained.iter().any(|saved| *saved != Saved::Acknowledged) {
        tracing::warn!(
            path = %log_dir.display(),
            "the write-ahead log does not end where the ring of the last process begins: it is an older copy, or one of them is damaged"
        );
        return Ok(surveys);
    }
    (manifest.saved, manifest.rings) = (Saved::Acknowledged, None);
    Ok(surveys)
}

/// Returns the size of each of `count` rings. If they can, they leave half of `free_bytes`, which their replacements would need.
pub(super) fn fit(free_bytes: usize, count: u16, wanted_bytes: usize) -> usize {
    let share = free_bytes / 2 / usize::from(count.max(1));
    (share - share % RING_BYTES_MIN).max(RING_BYTES_MIN).min(wanted_bytes)
}

/// Returns the room in a tmpfs, or `usize::MAX` if it has no limit or cannot be asked.
pub(super) fn free_bytes(path: &Path) -> usize {
    let limited = statvfs(path).ok().filter(|tmpfs| tmpfs.f_blocks > 0);
    limited.and_then(|tmpfs| usize::try_from(tmpfs.f_bavail.saturating_mul(tmpfs.f_frsize)).ok()).unwrap_or(usize::MAX)
}

/// Whether [`DEFAULT_DIR`] is that of a container, which gets a new one at each start. That of a pod outlives its containers.
pub(super) fn is_default_dir_short_lived() -> bool {
    let is_container = ["/.dockerenv", "/run/.containerenv"].iter().any(|marker| Path::new(marker).exists());
    is_container
        && std::env::var_os("KUBERNETES_SERVICE_HOST").is_none()
        && fs::read_to_string("/proc/mounts").is_ok_and(|mounts| has_own_default_dir(&mounts))
}

/// Docker and Podman name the tmpfs that they create for a container `shm`. One of the host keeps its name.
fn has_own_default_dir(mounts: &str) -> bool {
    mounts.lines().any(|mount| mount.split(' ').take(2).eq(["shm", DEFAULT_DIR]))
}

/// Locks the rings of a log. After a reboot, any user could have made a directory of their name.
fn lock_for(path: &Path, log_dir: &Path) -> io::Result<File> {
    if !is_dir_of(path, geteuid().as_raw())? && !is_dir_of(path, fs::metadata(log_dir.join(manifest::NAME))?.uid())? {
        return Err(ErrorKind::NotFound.into());
    }
    let file = File::open(path.join(OWNER))?;
    for _ in 0..LOCK_ATTEMPTS {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_RETRY_EVERY),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    Err(io::Error::new(ErrorKind::ResourceBusy, "its process still runs, so this directory is a copy of that one's"))
}

/// Removes unused rings, except for the latest orphans that fit into `room_bytes`.
fn sweep(parent: &Path, now: SystemTime, mut room_bytes: u64) {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    let rings = entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes()));
    let mut orphans = Vec::new();
    for path in rings.map(|entry| entry.path()) {
        if_unused(&path, |owner| {
            if owner.is_in_place() {
                let _ = fs::remove_dir_all(&path);
            } else {
                orphans.push((orphaned_at(&path, now).unwrap_or(now), path.clone()));
            }
        });
    }
    orphans.sort();
    for (since, path) in orphans.into_iter().rev() {
        let files = fs::read_dir(&path).into_iter().flatten().flatten().filter(|file| file.file_name() != OWNER);
        let bytes: u64 = files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum();
        if bytes <= room_bytes && now.duration_since(since).unwrap_or_default() < ORPHAN_GRACE {
            room_bytes -= bytes;
        } else {
            remove_if_unused(&path);
        }
    }
}

/// Returns the `now` of the first call for these rings.
fn orphaned_at(path: &Path, now: SystemTime) -> io::Result<SystemTime> {
    let marker = path.join(ORPHANED);
    if let Ok(file) = File::create_new(&marker) {
        file.set_modified(now)?;
    }
    fs::metadata(marker)?.modified()
}

fn orphan_bytes_max(parent: &Path) -> u64 {
    let limited = statvfs(parent).ok().filter(|tmpfs| tmpfs.f_blocks > 0);
    limited.map_or(u64::MAX, |tmpfs| tmpfs.f_blocks.saturating_mul(tmpfs.f_frsize) / 4).min(ORPHAN_BYTES_MAX)
}

/// Removes the rings of a process that has ended, if no manifest names them. In doubt they stay.
pub(crate) fn remove_if_unused(path: &Path) {
    if_unused(path, |_| drop(fs::remove_dir_all(path)));
}

/// Calls `act` under the lock of the rings, if their process has ended and no manifest at the path of its log names them.
fn if_unused(path: &Path, act: impl FnOnce(&Owner)) {
    let is_own = is_dir_of(path, geteuid().as_raw()).unwrap_or(false);
    let file = is_own.then(|| File::open(path.join(OWNER)).ok()).flatten();
    let Some(lock) = file.filter(|file| file.try_lock().is_ok()) else { return };
    let is_unused = |owner: &Owner| match manifest::load::<Manifest>(Path::new(&owner.path)) {
        Ok(manifest) => manifest.rings.is_none_or(|named| Path::new(&named).file_name() != path.file_name()),
        Err(error) => matches!(error, WalError::Io(error) if error.kind() == ErrorKind::NotFound),
    };
    let owner: Option<Owner> = serde_json::from_reader(io::BufReader::new(&lock)).ok();
    if let Some(owner) = owner.filter(Owner::is_in_sight).filter(is_unused) {
        act(&owner);
    }
    // Closing is not enough: a child that is being spawned shares the lock until it executes its program.
    let _ = lock.unlock();
}

fn is_tmpfs(path: &Path) -> io::Result<bool> {
    // The two types differ between C libraries.
    Ok(i128::from(statfs(path)?.f_type) == i128::from(libc::TMPFS_MAGIC))
}

fn is_dir_of(path: &Path, user: u32) -> io::Result<bool> {
    fs::symlink_metadata(path).map(|metadata| metadata.is_dir() && metadata.uid() == user)
}

fn identity(path: &Path) -> io::Result<(u64, u64)> {
    fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_engine::ids::CpuId;

    use super::*;
    use crate::config::Config;
    use crate::context::Shared;
    use crate::context::bell::Wakeup;
    use crate::context::facts::Facts;
    use crate::io::clock;
    use crate::wal::dir::WalDir;

    /// Returns a log's directory, and rings for it whose process has been killed.
    fn killed(parent: &Path) -> (tempfile::TempDir, PathBuf) {
        let log_dir = tempfile::tempdir().unwrap();
        let (dir, _) = RingDir::create(parent, log_dir.path(), 2, 4096).unwrap();
        (log_dir, kill(dir))
    }

    fn kill(dir: RingDir) -> PathBuf {
        dir.lock.as_ref().unwrap().unlock().unwrap();
        core::mem::ManuallyDrop::new(dir).path.clone()
    }

    #[test]
    fn a_sweep_frees_only_rings_that_no_process_or_log_can_need() {
        let parent = tempfile::tempdir_in(DEFAULT_DIR).unwrap();
        let running_log = tempfile::tempdir().unwrap();
        let (running, _) = RingDir::create(parent.path(), running_log.path(), 1, 4096).unwrap();
        let (damaged_log, of_damaged) = killed(parent.path());
        fs::write(damaged_log.path().join(manifest::NAME), "{").unwrap();
        let (_, of_unseen) = killed(parent.path());
        let unseen = Owner { path: "/data/saved-1".into(), ancestors: vec![(u64::MAX, 1); 3] };
        fs::write(of_unseen.join(OWNER), crate::json::to_vec(&unseen)).unwrap();
        let (_, of_deleted) = killed(parent.path());
        sweep(parent.path(), SystemTime::now(), 0);
        let (_empty_log, of_empty) = killed(parent.path());
        assert!(!of_deleted.exists());
        sweep(parent.path(), SystemTime::now(), u64::MAX);
        let paths = [running.path.clone(), of_damaged, of_unseen, of_empty];
        assert_eq!(paths.each_ref().map(|path| path.exists()), [true, true, true, false]);
        drop(running);
        assert!(!paths[0].exists());
    }

    #[test]
    fn the_rings_of_a_moved_log_outlast_the_start_of_another_node_until_the_grace_time_ends() {
        let (parent, folder) = (tempfile::tempdir_in(DEFAULT_DIR).unwrap(), tempfile::tempdir().unwrap());
        let (old, new) = (folder.path().join("old"), folder.path().join("new"));
        ["1", "2"].into_iter().for_each(|node| fs::create_dir_all(old.join(node)).unwrap());
        let of_moved = kill(RingDir::create(parent.path(), &old.join("2"), 1, 4096).unwrap().0);
        fs::rename(&old, &new).unwrap();
        let _first = RingDir::create(parent.path(), &new.join("1"), 1, 4096).unwrap();
        let since = fs::metadata(of_moved.join(ORPHANED)).unwrap().modified().unwrap();
        for (elapsed, is_kept) in [(ORPHAN_GRACE / 2, true), (ORPHAN_GRACE, false)] {
            sweep(parent.path(), since + elapsed, u64::MAX);
            assert_eq!(of_moved.join("0").exists(), is_kept, "{elapsed:?}");
        }
    }

    #[test]
    fn the_oldest_orphans_go_when_they_take_too_much_room() {
        let (parent, now) = (tempfile::tempdir_in(DEFAULT_DIR).unwrap(), SystemTime::now());
        let orphans = [1, 3, 2].map(|minutes| {
            let (_, path) = killed(parent.path());
            orphaned_at(&path, now - Duration::from_mins(minutes)).unwrap();
            path
        });
        // Each takes two pages.
        sweep(parent.path(), now, 4 * 4096);
        assert_eq!(orphans.map(|path| path.exists()), [true, false, true]);
    }

    #[test]
    fn a_file_that_is_removed_or_replaced_is_noticed_and_created_again() {
        let (parent, log_dir) = (tempfile::tempdir_in(DEFAULT_DIR).unwrap(), tempfile::tempdir().unwrap());
        let (mut dir, _rings) = RingDir::create(parent.path(), log_dir.path(), 2, 4096).unwrap();
        let damages: [fn(&Path) -> io::Result<()>; 4] = [
            |path| fs::remove_dir_all(path),
            |path| fs::remove_file(path.join(OWNER)),
            |path| fs::rename(path.join("0"), path.join("1")).and_then(|()| fs::write(path.join("0"), "")),
            |path| fs::rename(path, path.with_file_name("moved")),
        ];
        for damage in damages {
            damage(dir.path()).unwrap();
            assert!(!dir.is_intact());
            assert_eq!(dir.recreate().unwrap().len(), 2);
            sweep(parent.path(), SystemTime::now(), 0);
            assert!(dir.is_intact());
        }
    }

    #[test]
    fn a_suspended_ring_gives_up_the_room_of_its_file_and_can_be_put_back() {
        let (parent, log_dir) = (tempfile::tempdir_in(DEFAULT_DIR).unwrap(), tempfile::tempdir().unwrap());
        let (mut dir, rings) = RingDir::create(parent.path(), log_dir.path(), 1, 4096).unwrap();
        let (mut ring, file) = (rings.take(CpuId(0)).unwrap(), dir.path().join("0"));
        let is_mapped = || fs::read_to_string("/proc/self/maps").unwrap().contains(file.to_str().unwrap());
        let content = fs::read(&file).unwrap();
        fs::remove_dir_all(dir.path()).unwrap();
        rings.set_changes(dir.suspensions());
        rings.apply_change(CpuId(0), &mut ring);
        assert!(!is_mapped());
        rings.set_changes(dir.recreate().unwrap().into_iter().map(RingChange::Move).collect());
        rings.apply_change(CpuId(0), &mut ring);
        assert_eq!(fs::read(&file).unwrap(), content);
    }

    #[test]
    fn the_remains_of_the_old_files_go_even_if_the_new_ones_do_not_fit_yet() {
        let (parent, log_dir) = (tempfile::tempdir_in(DEFAULT_DIR).unwrap(), tempfile::tempdir().unwrap());
        let (mut dir, _rings) = RingDir::create(parent.path(), log_dir.path(), 1, 4096).unwrap();
        fs::remove_file(dir.path().join(OWNER)).unwrap();
        dir.ring_bytes = usize::MAX;
        assert!(dir.recreate().is_err());
        assert!(!dir.path().exists());
    }

    #[test]
    fn rings_shrink_to_half_of_the_free_room_but_not_below_a_minimum() {
        let mib = |free_mib: usize, count: u16| fit(free_mib << 20, count, 4 << 20) >> 20;
        assert_eq!([mib(64, 1), mib(64, 8), mib(64, 12), mib(64, 48), mib(0, 1)], [4, 4, 2, 1, 1]);
    }

    #[test]
    fn the_tmpfs_of_a_container_is_told_from_one_of_its_host() {
        let is_own = |mount: &str| has_own_default_dir(&format!("overlay / overlay rw 0 0\n{mount} tmpfs rw 0 0\n"));
        assert_eq!(["shm /dev/shm", "tmpfs /dev/shm", "shm /dev/shm2"].map(is_own), [true, false, false]);
    }

    #[test]
    fn a_node_that_cannot_create_rings_starts_without_unless_their_directory_was_chosen() {
        for (ring_dir, starts) in [("", true), ("ring_dir = '/dev/shm'", false)] {
            // The rings cannot name a log that does not exist.
            let text = format!("[cluster]\nreplicas = 1\n[node]\nid = 1\ndata_dir = '/nonexistent'\n{ring_dir}\n");
            let facts = Facts::new(Config::from_text("node.toml", &text).build().unwrap(), clock::now()).unwrap();
            let bells: Vec<_> = (0..facts.cpu_count).map(|_| Wakeup::new()).collect();
            let shared = Arc::new(Shared::new(&facts, &bells, None));
            assert_eq!(WalDir::new(&facts).create_rings(&facts, &shared).is_ok(), starts, "{ring_dir}");
            assert!(shared.rings.get().is_none());
        }
    }

    #[test]
    fn a_directory_that_is_not_in_memory_is_refused() {
        let error = RingDir::create(Path::new("/proc"), &std::env::temp_dir(), 1, 4096).unwrap_err();
        assert_eq!(error.to_string(), "it is not on a tmpfs");
    }
}
