//! Reads the files of `machine dump`, `machine journal` and `machine archive`, and replays them. None of this needs a cluster.
//!
//! ```no_run
//! use quorate_server::archive::Replay;
//! # let machines = quorate_server::machine::Machines::default();
//!
//! let mut replay = Replay::open(&machines, "open.dump")?;
//! let count = replay.run("journal/", None)?;
//! println!("{count} records lead to the digest {:016x}", replay.digest()?);
//! # Ok::<(), quorate_server::archive::Error>(())
//! ```

mod directory;
mod read_ahead;

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use quorate_engine::archive::{self, ArchiveError};
use quorate_engine::ids::EntryId;
use quorate_engine::machine::custom::journal::{ReplayError, Replayer};
use quorate_engine::machine::custom::{Machine, Machines};

#[doc(hidden)]
pub use self::directory::Directory;

/// Calls `visit` with the id and the fields of each entry after the id `after`, until it breaks off. The id `7-0` is given as 7.
///
/// It holds one batch of entries in memory, and an archiver may be writing meanwhile.
///
/// # Errors
/// A segment is damaged, missing or of another archive; or the archive begins later. An `after` of 0 accepts any beginning
/// in the first segment.
pub fn read(
    directory: impl AsRef<Path>,
    after: u64,
    mut visit: impl FnMut(u64, &[(&[u8], &[u8])]) -> ControlFlow<()>,
) -> Result<(), Error> {
    let (mut directory, mut first_id) = (Directory::open(directory.as_ref())?, None);
    let removed = directory.run(archive::first_segment)?.checked_sub(1);
    let accepts_any = after == 0 && removed.is_none();
    let is_late = |first_id: u64| first_id > after.saturating_add(1) && !accepts_any;
    directory.run(|disk| {
        archive::read(disk, &mut |id, fields| match id {
            _ if is_late(*first_id.get_or_insert(id)) => ControlFlow::Break(()),
            id if id <= after => ControlFlow::Continue(()),
            id => visit(id, fields),
        })
    })?;
    match (first_id.filter(|id| is_late(*id)), removed) {
        (Some(_), Some(missing)) => Err(directory.explain(ArchiveError::Missing(missing))),
        (Some(id), None) => Err(Error(Cause::Late(shown(directory.path()), id))),
        (None, _) => Ok(()),
    }
}

/// An instance of a state machine, restored from a dump, on which recorded inputs run as they did in the cluster.
#[derive(Debug)]
pub struct Replay(Replayer);

impl Replay {
    /// Reads a file of `machine dump` or [`Replay::save`].
    ///
    /// # Errors
    /// It cannot be read, or is damaged.
    pub fn open(machines: &Machines, dump: impl AsRef<Path>) -> Result<Self, Error> {
        let opened = Replayer::open(machines, &mut open_file(dump.as_ref())?);
        Ok(Self(opened.map_err(|error| Cause::File(shown(dump.as_ref()), error))?))
    }

    /// Has the records of older versions run as this one, which shows what it changes.
    pub fn set_version(&mut self, version: u32) {
        self.0.version = Some(version);
    }

    /// Runs the records that follow its state, through the time `until`, and compares each reply, event and message. Returns how many
    /// it has run since it was opened. `journal` is the directory of `machine archive`, or the file of `machine journal`.
    ///
    /// It holds only the state and a few batches of records in memory, which a second thread reads ahead. Call it again to go on to a later time.
    ///
    /// # Errors
    /// An output differs, the journal has a gap or is damaged, or this program lacks a version.
    pub fn run(&mut self, journal: impl AsRef<Path>, until: Option<SystemTime>) -> Result<usize, Error> {
        let journal = journal.as_ref();
        self.0.begin_journal(until.map(|time| time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()));
        if journal.is_dir() {
            self.run_archive(Directory::open(journal)?)?;
        } else {
            let named = |error: ReplayError| {
                if matches!(error, ReplayError::File(_) | ReplayError::Read(..)) {
                    Cause::File(shown(journal), error)
                } else {
                    Cause::Replay(error)
                }
            };
            // A pipe can be read only once.
            if journal.is_file() {
                self.0.check_file(&mut open_file(journal)?).map_err(named)?;
            }
            self.0.run_file(&mut open_file(journal)?).map_err(named)?;
        }
        Ok(self.0.progress().0)
    }

    /// Returns the log entry of the last record that it has run, or that of the dump.
    #[must_use]
    pub fn entry(&self) -> EntryId {
        self.0.progress().1
    }

    /// Returns the state, to inspect or correct it. `None` if it is not an `M`, or this program cannot restore it.
    pub fn state_mut<M: Machine>(&mut self) -> Option<&mut M> {
        self.0.state_mut()
    }

    /// Returns a digest of the state and its timers. A dump taken after the same record has the same one.
    ///
    /// # Errors
    /// The machine's `snapshot` panics.
    pub fn digest(&self) -> Result<u64, Error> {
        Ok(self.0.digest().map_err(Cause::Replay)?)
    }

    /// Writes the state as a dump, for a later replay or for `machine load`.
    ///
    /// # Errors
    /// The write fails, or the machine's `snapshot` panics.
    pub fn save(&mut self, dump: impl Write) -> io::Result<()> {
        self.0.save(&mut BufWriter::new(dump))
    }

    /// For the subcommands. Not a stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn replayer(&self) -> &Replayer {
        &self.0
    }

    fn run_archive(&mut self, mut directory: Directory) -> Result<(), Error> {
        let (count_before, removed) = (self.0.progress().0, directory.run(archive::first_segment)?.checked_sub(1));
        let read = read_ahead::read(&mut directory, |id, fields| match self.0.run_entry(id, fields) {
            Ok(ControlFlow::Continue(())) => ControlFlow::Continue(()),
            result => ControlFlow::Break(result.map(drop)),
        });
        let (ended, damage) = read.map_or_else(|damage| (None, Some(damage)), |ended| (ended, None));
        match (ended.unwrap_or_else(|| self.0.finish()), removed, damage) {
            // The replay could not begin even if later damage were repaired.
            (Err(ReplayError::Gap(..)), Some(missing), _) if self.0.progress().0 == count_before => {
                Err(directory.explain(ArchiveError::Missing(missing)))
            }
            (.., Some(damage)) => Err(damage),
            (result, ..) => Ok(result.map_err(Cause::Replay)?),
        }
    }
}

/// Why a dump, a journal or an archive cannot be used. Its text names the file and the position, and is safe for a terminal.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct Error(Cause);

#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error(transparent)]
    Replay(ReplayError),
    #[error("{0}: {1}")]
    File(String, ReplayError),
    #[error("cannot read {0}: {1}")]
    Read(String, io::Error),
    #[error("cannot create {0}: {1}")]
    Create(String, io::Error),
    #[error("{0}: {1}")]
    Archive(String, ArchiveError),
    #[error("{0} holds no archive; make one with the subcommand `machine archive`")]
    Empty(String),
    #[error("{0} is a segment of another archive, from byte 0; move it away")]
    Foreign(String),
    #[error("{0} is in use by another archiver")]
    Locked(String),
    #[error("{0} begins only at {1}-0")]
    Late(String, u64),
}

impl From<Cause> for Error {
    fn from(cause: Cause) -> Self {
        Self(cause)
    }
}

fn open_file(path: &Path) -> Result<BufReader<File>, Cause> {
    File::open(path).map(BufReader::new).map_err(|error| Cause::Read(shown(path), error))
}

fn shown(path: impl Into<PathBuf>) -> String {
    path.into().to_string_lossy().escape_debug().to_string()
}
