//! The directory of an archive. Its segments are named `STAMP-0-NUMBER.segment`, with a random stamp that their checksums cover.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::ops::{ControlFlow, RangeInclusive};
use std::path::{Path, PathBuf};

use quorate_engine::archive::{self, ArchiveError};

use super::{Cause, Error, shown};
use crate::io::random::random_id;
use crate::wal::disk::{FileDisk, sync_dir};

const EXTENSION: &str = "segment";

/// The segments of one archive. Not a stable API.
#[expect(missing_debug_implementations, reason = "not a public API")]
pub struct Directory {
    path: PathBuf,
    disk: FileDisk,
    /// Held by the one archiver.
    _lock: Option<File>,
}

impl Directory {
    /// Opens it for writing, and creates it if need be.
    pub fn lock(path: &Path) -> Result<Self, Error> {
        let failed = |error| Cause::Create(shown(path), error);
        let lock = create_durably(path).and_then(|()| File::open(path)).map_err(failed)?;
        lock.try_lock().map_err(|error| match error {
            fs::TryLockError::WouldBlock => Cause::Locked(shown(path)),
            fs::TryLockError::Error(error) => failed(error),
        })?;
        let stamp = stamp_in(path)?.map_or_else(|| random_id().map_err(failed), Ok)?;
        Ok(Self::new(path, stamp, Some(lock)))
    }

    /// Runs `work` on its files. An error gets the name of the file that it is about.
    pub fn run<R>(&mut self, work: impl FnOnce(&mut FileDisk) -> Result<R, ArchiveError>) -> Result<R, Error> {
        work(&mut self.disk).map_err(|error| self.explain(error))
    }

    /// Opens it for reading.
    pub fn open(path: &Path) -> Result<Self, Error> {
        let mut directory = Self::new(path, stamp_in(path)?.ok_or_else(|| Cause::Empty(shown(path)))?, None);
        directory.run(archive::first_segment).map(|_| directory)
    }

    /// Reads and checks every segment. Returns the ids of the entries, if it has any.
    pub fn verify(&mut self) -> Result<Option<RangeInclusive<u64>>, Error> {
        let (mut first, mut last) = (None, 0);
        self.run(|disk| {
            archive::read(disk, &mut |id, _| {
                (first, last) = (first.or(Some(id)), id);
                ControlFlow::Continue(())
            })
        })?;
        Ok(first.map(|first| first..=last))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Adds the name of the file that an error is about.
    pub fn explain(&self, error: ArchiveError) -> Error {
        let path = match error {
            ArchiveError::Missing(segment)
            | ArchiveError::Foreign(segment)
            | ArchiveError::Unreadable { segment, .. } => self.disk.path_of(segment),
            ArchiveError::Write(_) => self.disk.path(),
            _ => self.path.clone(),
        };
        Cause::Archive(shown(path), error).into()
    }

    fn new(path: &Path, stamp: u64, lock: Option<File>) -> Self {
        Self { path: path.to_owned(), disk: FileDisk::new(path, stamp, 0).with_extension(EXTENSION), _lock: lock }
    }
}

/// Creates a directory and its missing parents, and syncs the entry of each.
fn create_durably(path: &Path) -> io::Result<()> {
    let missing_count = path.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists()).count();
    fs::create_dir_all(path)?;
    path.ancestors().skip(1).take(missing_count).try_for_each(|parent| match sync_dir(parent) {
        // A sync takes the right to list a directory, which creating an entry in it does not.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        result => result,
    })
}

/// Returns the stamp of the segments in a directory, if it has any. Those of a second archive are refused.
fn stamp_in(path: &Path) -> Result<Option<u64>, Cause> {
    let entries =
        fs::read_dir(path).and_then(|entries| entries.map(|it| Ok(it?.path())).collect::<io::Result<Vec<_>>>());
    let mut by_stamp = BTreeMap::<Option<u64>, Vec<PathBuf>>::new();
    for file in entries.map_err(|error| Cause::Read(shown(path), error))? {
        if file.extension().is_some_and(|extension| extension == EXTENSION) {
            by_stamp.entry(stamp_of(&file)).or_default().push(file);
        }
    }
    let own = by_stamp.iter().filter_map(|(stamp, files)| Some((files.len(), (*stamp)?))).max().map(|(_, stamp)| stamp);
    let mut foreign = by_stamp.into_iter().filter(|(stamp, _)| stamp.is_none() || *stamp != own).flat_map(|it| it.1);
    foreign.next().map_or(Ok(own), |file| Err(Cause::Foreign(shown(file))))
}

fn stamp_of(file: &Path) -> Option<u64> {
    let (stamp, number) = file.file_stem()?.to_str()?.split_once("-0-")?;
    let (parsed, own_number) = (u64::from_str_radix(stamp, 16).ok()?, number.parse::<u64>().ok()?);
    (format!("{parsed:016x}") == stamp && own_number.to_string() == number).then_some(parsed)
}
