//! The files of one log, named `STAMP-LOG-NUMBER.wal`.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crossbeam::channel::{RecvTimeoutError, Sender, bounded};
use quorate_engine::wal::{BLOCK_BYTES, Disk};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use crate::io::courtesy::Courtesy;
use crate::io::private_file;

pub(crate) const EXTENSION: &str = "wal";

const STEP_BYTES: u64 = 64 << 10;
const RUNNING_STEP_BYTES: u64 = 8 << 20;
/// A sync takes half as long in blocks that have been written before, as the file system's journal stays out of it. So a small batch is
/// followed by these zeros, unless a large one came just before. More of those, as in a checkpoint, would use them up at once.
static ZEROS: [u8; 256 << 10] = [0; _];
const RETRY_EVERY: Duration = Duration::from_millis(100);
/// Freeing the blocks of a large file at once holds up every sync on its disk. So a removed file shrinks by this much after each pause.
const SHRINK_BYTES: u64 = 1 << 20;
/// A larger file takes larger steps, so that it is gone before the next removal frees the rest at once.
const SHRINK_STEPS_MAX: u64 = 128;
const SHRINK_PAUSE_MIN: Duration = Duration::from_millis(2);
/// A pause is this many times as long as the last step. A step may wait for the disk to discard blocks, and syncs wait behind that.
const SHRINK_PAUSE_FACTOR: u32 = 8;

/// The files of one CPU's write-ahead log.
#[expect(missing_debug_implementations, reason = "not a public API")]
pub struct FileDisk {
    dir: PathBuf,
    stamp: u64,
    log: u32,
    extension: &'static str,
    /// The file that was used last.
    number: u64,
    open: Option<Open>,
    /// Set for the log of a running node, which waits for free space as long as this returns `true`.
    may_wait: Option<Box<dyn Fn() -> bool + Send>>,
    /// Dropping it frees the rest of the last removed file at once. So removed files do not pile up.
    shrinking: Option<Sender<()>>,
    courtesy: Option<Courtesy>,
    /// Relaxed: it serves only an estimate.
    read_bytes: Option<Arc<AtomicU64>>,
    /// See [`FileDisk::unsynced`].
    is_unsynced: bool,
}

struct Open {
    file: File,
    is_writable: bool,
    /// A small batch that ends behind this offset is followed by [`ZEROS`].
    zeros_due_at: u64,
}

impl FileDisk {
    pub fn new(dir: &Path, stamp: u64, log: u32) -> Self {
        let (open, may_wait, shrinking, courtesy, read_bytes, is_unsynced) = Default::default();
        Self {
            dir: dir.to_owned(),
            stamp,
            log,
            extension: EXTENSION,
            number: 0,
            open,
            may_wait,
            shrinking,
            courtesy,
            read_bytes,
            is_unsynced,
        }
    }

    pub(crate) fn with_extension(self, extension: &'static str) -> Self {
        Self { extension, ..self }
    }

    pub(crate) fn running(self, may_wait: impl Fn() -> bool + Send + 'static) -> Self {
        Self { may_wait: Some(Box::new(may_wait)), ..self }
    }

    /// Adds the length of each read to a counter.
    pub(crate) fn counting(self, read_bytes: &Arc<AtomicU64>) -> Self {
        Self { read_bytes: Some(Arc::clone(read_bytes)), ..self }
    }

    /// Offers the processor to other threads before each read, for a reader that may share it with a node.
    #[must_use]
    pub fn yielding(self) -> Self {
        Self { courtesy: Some(Courtesy::default()), ..self }
    }

    /// Syncs nothing. That is for a log which counts only once it and its directory have been synced otherwise, as that of a backup.
    #[must_use]
    pub fn unsynced(self) -> Self {
        Self { is_unsynced: true, ..self }
    }

    /// Returns the file that was used last, which is the one that an error is about.
    pub fn path(&self) -> PathBuf {
        self.path_of(self.number)
    }

    pub(crate) fn path_of(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{}{number}.{}", self.prefix(), self.extension))
    }

    fn sync_entries(&self) -> io::Result<()> {
        if self.is_unsynced { Ok(()) } else { sync_dir(&self.dir) }
    }

    fn prefix(&self) -> String {
        format!("{}{}-", prefix_of(self.stamp), self.log)
    }

    fn open(&mut self, number: u64, is_writable: bool) -> io::Result<&mut Open> {
        let is_same = core::mem::replace(&mut self.number, number) == number;
        let open = match self.open.take().filter(|open| is_same && open.is_writable >= is_writable) {
            Some(open) => open,
            None => {
                let file = File::options().read(true).write(is_writable).open(self.path())?;
                Open { file, is_writable, zeros_due_at: 0 }
            }
        };
        Ok(self.open.insert(open))
    }

    /// Repeats what has failed for lack of space. No data has been written by it.
    fn with_space(&mut self, attempt: impl Fn(&mut Self) -> io::Result<()>) -> io::Result<()> {
        let is_full = |error: &io::Error| {
            matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge)
        };
        let mut has_waited = false;
        loop {
            match attempt(self) {
                Err(error) if is_full(&error) && self.shrinking.take().is_some() => std::thread::sleep(RETRY_EVERY),
                Err(error) if is_full(&error) && self.may_wait.as_ref().is_some_and(|may_wait| may_wait()) => {
                    if !core::mem::replace(&mut has_waited, true) {
                        tracing::error!(
                            path = %self.path().display(),
                            %error,
                            "the write-ahead log cannot grow, so this node takes no writes; retrying; free space in node.data_dir"
                        );
                    }
                    std::thread::sleep(RETRY_EVERY);
                }
                Ok(()) if has_waited => {
                    tracing::info!("the write-ahead log has space again");
                    return Ok(());
                }
                result => return result,
            }
        }
    }
}

impl Disk for FileDisk {
    fn stamp(&self) -> u64 {
        self.stamp
    }

    fn step_bytes(&self) -> u64 {
        if self.may_wait.is_some() { RUNNING_STEP_BYTES } else { STEP_BYTES }
    }

    fn files(&mut self) -> io::Result<Vec<u64>> {
        let (prefix, mut numbers) = (self.prefix(), Vec::new());
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            let number = name.to_str().and_then(|name| name.strip_prefix(&prefix)?.strip_suffix(self.extension));
            numbers.extend(number.and_then(|number| number.strip_suffix('.')?.parse::<u64>().ok()));
        }
        Ok(numbers)
    }

    fn len(&mut self, file: u64) -> io::Result<u64> {
        Ok(self.open(file, false)?.file.metadata()?.len())
    }

    fn read(&mut self, file: u64, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.courtesy.as_mut().and_then(Courtesy::try_yield);
        if let Some(read_bytes) = &self.read_bytes {
            read_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        }
        self.open(file, false)?.file.read_exact_at(bytes, offset)
    }

    fn create(&mut self, file: u64) -> io::Result<()> {
        (self.number, self.open) = (file, None);
        self.with_space(|disk| private_file::open(&disk.path())?.set_len(0))?;
        self.sync_entries()
    }

    fn allocate(&mut self, file: u64, len: u64) -> io::Result<()> {
        self.with_space(|disk| {
            let file = &disk.open(file, true)?.file;
            let old = file.metadata()?.len().min(len - 1);
            match fallocate(file, FallocateFlags::empty(), old, len - old) {
                Err(Errno::OPNOTSUPP) => file.set_len(len),
                allocated => Ok(allocated?),
            }
        })?;
        if self.is_unsynced { Ok(()) } else { self.open(file, true)?.file.sync_all() }
    }

    fn write(&mut self, file: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let is_running_batch = self.may_wait.is_some() && bytes.len() >= BLOCK_BYTES;
        let (open, end) = (self.open(file, true)?, offset + bytes.len() as u64);
        if is_running_batch {
            super::direct::write_blocks(&open.file, bytes, offset)?;
        } else {
            open.file.write_all_at(bytes, offset)?;
        }
        if bytes.len() > ZEROS.len() / 8 {
            open.zeros_due_at = end + ZEROS.len() as u64;
        } else if is_running_batch && end > open.zeros_due_at {
            let room = usize::try_from(open.file.metadata()?.len().saturating_sub(end)).unwrap_or(usize::MAX);
            let zeros = &ZEROS[..room.min(ZEROS.len())];
            open.file.write_all_at(zeros, end)?;
            open.zeros_due_at = end + zeros.len() as u64;
        }
        Ok(())
    }

    fn sync(&mut self, file: u64) -> io::Result<()> {
        if self.is_unsynced { Ok(()) } else { self.open(file, true)?.file.sync_data() }
    }

    fn remove(&mut self, file: u64) -> io::Result<()> {
        (self.number, self.open) = (file, None);
        // The blocks of a file are freed only when it is closed.
        let last_use = File::options().write(true).open(self.path()).or_else(|_| File::open(self.path()))?;
        fs::remove_file(self.path())?;
        self.sync_entries()?;
        let (shrinking, hurry) = bounded(0);
        self.shrinking = Some(shrinking);
        let may_go_on = move |pause| hurry.recv_timeout(pause) == Err(RecvTimeoutError::Timeout);
        drop(crate::scheduler::spawn("unlink", move || drop(shrink(&last_use, may_go_on))));
        Ok(())
    }
}

/// Shortens a removed file step by step, unless it has another name. `may_go_on` takes the pause before each step.
fn shrink(file: &File, mut may_go_on: impl FnMut(Duration) -> bool) -> io::Result<()> {
    let metadata = file.metadata()?;
    let (mut len, mut pause) = (metadata.len(), SHRINK_PAUSE_MIN);
    let step_bytes = SHRINK_BYTES.max(len.div_ceil(SHRINK_STEPS_MAX));
    while metadata.nlink() == 0 && len > step_bytes && may_go_on(pause) {
        let began = Instant::now();
        len -= step_bytes;
        file.set_len(len)?;
        pause = SHRINK_PAUSE_MIN.max(began.elapsed() * SHRINK_PAUSE_FACTOR);
    }
    Ok(())
}

/// Returns what the names of all files with a stamp begin with.
pub(crate) fn prefix_of(stamp: u64) -> String {
    format!("{stamp:016x}-")
}

pub(crate) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(if path.as_os_str().is_empty() { Path::new(".") } else { path })?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_batch_is_followed_by_zeros_unless_it_follows_a_large_one() {
        let mut disk = FileDisk::new(&std::env::temp_dir(), std::process::id().into(), u32::MAX).running(|| false);
        for (first_bytes, expected) in [(BLOCK_BYTES, 0), (ZEROS.len() / 4, 1)] {
            // The ones show where zeros are written.
            fs::write(disk.path(), vec![1; ZEROS.len()]).unwrap();
            disk.open = None;
            disk.write(0, 0, &vec![2; first_bytes]).unwrap();
            disk.write(0, first_bytes as u64, &[2; BLOCK_BYTES]).unwrap();
            assert_eq!(fs::read(disk.path()).unwrap()[first_bytes + BLOCK_BYTES], expected);
        }
        fs::remove_file(disk.path()).unwrap();
    }

    #[test]
    fn a_file_shrinks_in_steps_once_it_has_no_name() {
        let path = std::env::temp_dir().join(format!("quorate-shrink-{}", std::process::id()));
        let file = File::create(&path).unwrap();
        file.set_len(4 * SHRINK_BYTES).unwrap();
        let steps = || file.metadata().unwrap().len() / SHRINK_BYTES;
        shrink(&file, |_| true).unwrap();
        assert_eq!(steps(), 4, "a hard link keeps its data");
        fs::remove_file(path).unwrap();
        let mut seen = Vec::new();
        let may_go_on = |_| {
            seen.push(steps());
            seen.len() < 3
        };
        shrink(&file, may_go_on).unwrap();
        assert_eq!((seen, steps()), (vec![4, 3, 2], 2));

        file.set_len(3 * SHRINK_STEPS_MAX * SHRINK_BYTES).unwrap();
        shrink(&file, |_| true).unwrap();
        assert_eq!(steps(), 3, "a large file takes larger steps");
    }
}
