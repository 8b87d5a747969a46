//! Runs the records of a journal on the instance in a dump, and compares what comes of them.

use core::ops::ControlFlow;
use core::time::Duration;
use std::borrow::Cow;
use std::io::{self, Read, Write};

use super::chain::Chain;
use super::file::{DumpWriter, FileError, FileKind, Frames};
use super::outcome::quoted;
use super::record::Record;
use super::{FIELDS, Journal, SHORTENED};
use crate::base::ids::EntryId;
use crate::base::time::nanos;
use crate::machine::custom::catalog::{Machines, printable};
use crate::machine::custom::instance::Instance;
use crate::machine::custom::instances::dumps::{Copier, Restorer};
use crate::machine::custom::{Machine, OutputStream};
use crate::machine::keys::precopy::split_item;

/// A replay of files that are in memory.
#[derive(Clone, Copy, Debug)]
pub struct Replay<'a> {
    /// The reply to `MACHINE.DUMP key REPLAY`.
    pub dump: &'a [u8],
    /// See [`file_of`](super::file_of). Records from before the dump, and those of other keys, are skipped.
    pub journal: &'a [u8],
    /// The version for the records of any older one.
    pub version: Option<u32>,
}

/// Why a replay fails. Records count from 1 in their file, and have their ids in an archive. All text is safe for a terminal.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// A file is damaged.
    #[error(transparent)]
    File(#[from] FileError),
    /// The dump has valid checksums around something else.
    #[error("the dump holds no instance that this release can read, or its maps differ from their digests")]
    NoInstance,
    /// This program lacks a version.
    #[error("this program lacks version {1} of state machine {0}; use a build that has it")]
    Missing(String, u32),
    /// The requested version is older than this one of the dump.
    #[error("the dump has version {0}, and an instance never returns to an older one")]
    Downgrade(u32),
    /// The machine rejects the snapshot.
    #[error("this program cannot restore the dump: {0}")]
    Restore(String),
    /// This record was damaged before it was saved.
    #[error("record {0} of the journal is damaged; only the instance may write to its stream")]
    Damaged(usize),
    /// No record has the key of the dump.
    #[error("the dump is of instance {0}, but the journal is of {1} from record 1 on")]
    OtherInstance(String, String),
    /// Nothing follows the dump.
    #[error(
        "the journal has no record after entry {0}, where the dump was taken; save the journal later, or use an earlier dump"
    )]
    Empty(EntryId),
    /// The chain of records is broken.
    #[error(
        "the journal has a gap between entry {0} and record {1} (entry {2}): it was trimmed or switched off, a record \
         was too long, or the instance was loaded, repaired or replaced; take a new dump"
    )]
    Gap(EntryId, usize, EntryId),
    /// This record was shortened, and no whole one follows it.
    #[error("the journal ends with a gap: record {0} was too long; raise limits.value_max and take a new dump")]
    Shortened(usize),
    /// The first record with another outcome, and the lines that describe it.
    #[error("record {0} (entry {1}) differs\n{2}")]
    Differs(usize, EntryId, String),
    /// A file cannot be read.
    #[error("cannot read the {0}: {1}")]
    Read(FileKind, io::Error),
    /// The dump has no position to continue from.
    #[error("the instance had no journal when it was dumped; run MACHINE.JOURNAL and take a new dump")]
    NoJournal,
    /// The first record after the dump is later than the time to stop at.
    #[error("the first record after the dump has Unix time {0} ms, which is after the given time; use an earlier dump")]
    TooLate(u64),
    /// The machine has failed to write its state.
    #[error("the state cannot be saved: {0}")]
    Snapshot(String),
}

impl Replay<'_> {
    /// Returns how many records it has replayed, and the entry of the last. Both files are checked before the first is run.
    ///
    /// # Errors
    /// See [`ReplayError`].
    pub fn run(mut self, machines: &Machines) -> Result<(usize, EntryId), ReplayError> {
        let mut replayer = Replayer::open(machines, &mut self.dump)?;
        replayer.version = self.version;
        replayer.check_file(&mut { self.journal })?;
        replayer.run_file(&mut self.journal)?;
        Ok(replayer.progress())
    }
}

/// The instance of a dump, on which records are run one at a time. Records from before the dump, and those of other keys, are skipped.
#[derive(Debug)]
pub struct Replayer {
    machines: Machines,
    key: Vec<u8>,
    instance: Instance,
    journal: Option<(OutputStream, Chain)>,
    /// The version for the records of any older one.
    pub version: Option<u32>,
    /// The Unix time of the last record to run.
    until: Option<Duration>,
    /// The Unix time of the last record that has continued the dump, even if it was too late to run.
    reached: Option<Duration>,
    /// Kept for its memory.
    reply: Vec<u8>,
}

impl Replayer {
    /// Reads a dump, with little memory beyond its state.
    ///
    /// # Errors
    /// It is damaged, or cannot be read.
    pub fn open(machines: &Machines, dump: &mut dyn Read) -> Result<Self, ReplayError> {
        let (mut frames, mut bytes, mut restored) = (Frames::open(FileKind::Dump, dump)?, Vec::new(), None);
        while frames.next(&mut bytes)? {
            while let Some((item, rest)) = split_item(&bytes).filter(|_| frames.is_in_parts()) {
                match &mut restored {
                    None => restored = Some((item.to_vec(), Restorer::new(machines, item))),
                    Some((_, restorer)) => restorer.install(item).ok_or(ReplayError::NoInstance)?,
                }
                bytes.drain(..bytes.len() - rest.len());
            }
        }
        let decoded = match restored {
            Some((key, restorer)) => restorer.finish().filter(|_| bytes.is_empty()).map(|instance| (key, instance)),
            None => split_item(&bytes).and_then(|(key, it)| Some((key.to_vec(), Instance::decode(machines, it)?))),
        };
        let (key, mut instance) = decoded.ok_or(ReplayError::NoInstance)?;
        let journal = instance.begin_replay().map(|it| (it.stream.clone(), Chain::new(&key, it.position())));
        let (version, until, reached, reply) = Default::default();
        Ok(Self { machines: machines.clone(), key, instance, journal, version, until, reached, reply })
    }

    /// Prepares to read a journal from its start, through the Unix time `until`.
    pub fn begin_journal(&mut self, until: Option<Duration>) {
        self.until = until;
        self.journal.iter_mut().for_each(|(_, chain)| chain.rewind());
    }

    /// Checks that the records of a journal file continue the dump, and that this program has their versions.
    ///
    /// # Errors
    /// See [`ReplayError`].
    pub fn check_file(&self, journal: &mut dyn Read) -> Result<(), ReplayError> {
        let (mut chain, mut missing) = (self.journal.as_ref().ok_or(ReplayError::NoJournal)?.1.clone(), Ok(()));
        let (mut frames, mut bytes, mut number) = (Frames::open(FileKind::Journal, journal)?, Vec::new(), 1);
        while frames.next(&mut bytes)? {
            if let Some((record, after)) = chain.check(number, (&bytes, None))? {
                if self.is_too_late(&record) {
                    return missing;
                }
                missing = missing.and_then(|()| self.version_for(&record).map(drop));
                chain.advance(after);
            }
            number += 1;
            bytes.clear();
        }
        chain.finish().and(missing)
    }

    /// Runs the records of a journal file.
    ///
    /// # Errors
    /// See [`ReplayError`].
    pub fn run_file(&mut self, journal: &mut dyn Read) -> Result<(), ReplayError> {
        let (mut frames, mut bytes, mut number) = (Frames::open(FileKind::Journal, journal)?, Vec::new(), 1);
        while frames.next(&mut bytes)? {
            if self.run(number, (&bytes, None))?.is_break() {
                return Ok(());
            }
            number += 1;
            bytes.clear();
        }
        self.finish()
    }

    /// Runs the record in the stream entry with this id and these fields. Unless this breaks off, call [`Replayer::finish`] after the last.
    ///
    /// # Errors
    /// See [`ReplayError`].
    pub fn run_entry(&mut self, id: u64, fields: &[(&[u8], &[u8])]) -> Result<ControlFlow<()>, ReplayError> {
        let number = usize::try_from(id).unwrap_or(usize::MAX);
        let (mut record, mut input) = (None, None);
        for &(name, value) in fields {
            if name == b"entry" {
                record.get_or_insert(SHORTENED);
            } else if name == FIELDS[0].as_bytes() {
                record = Some(value);
            } else if name == FIELDS[1].as_bytes() {
                input = Some(value);
            }
        }
        self.run(number, (record.ok_or(ReplayError::Damaged(number))?, input))
    }

    /// Checks that the journal has continued the dump, and does not end with a gap.
    ///
    /// # Errors
    /// See [`ReplayError`].
    pub fn finish(&self) -> Result<(), ReplayError> {
        self.journal.as_ref().ok_or(ReplayError::NoJournal)?.1.finish()
    }

    /// Returns how many records it has run, and the entry of the last.
    #[must_use]
    pub fn progress(&self) -> (usize, EntryId) {
        self.journal.as_ref().map_or((0, EntryId::START), |(_, chain)| (chain.len(), chain.position().entry()))
    }

    /// Returns the Unix time of the last record, if the journal has ended at least a millisecond before the time to stop at.
    #[must_use]
    pub fn early_end(&self) -> Option<Duration> {
        self.reached.filter(|reached| self.until.is_some_and(|until| reached.as_millis() < until.as_millis()))
    }

    /// Returns the name and version of the machine.
    #[must_use]
    pub fn machine(&self) -> (&str, u32) {
        self.instance.machine()
    }

    /// Returns the state, if it is an `M`.
    pub fn state_mut<M: Machine>(&mut self) -> Option<&mut M> {
        self.instance.state_mut()
    }

    /// Returns a digest of the state and the timers.
    ///
    /// # Errors
    /// The machine panics.
    pub fn digest(&self) -> Result<u64, ReplayError> {
        self.instance.state_digest().map_err(ReplayError::Snapshot)
    }

    /// Returns what `MACHINE.LOAD` takes.
    ///
    /// # Errors
    /// The machine panics.
    pub fn snapshot(&self) -> Result<Cow<'_, [u8]>, ReplayError> {
        self.instance.snapshot().map_err(ReplayError::Snapshot)
    }

    /// Writes a dump from which a replay can go on.
    ///
    /// # Errors
    /// The file cannot be written, or the machine panics.
    pub fn save(&mut self, file: &mut dyn Write) -> io::Result<()> {
        let journal = self.journal.as_ref().map(|(stream, chain)| Journal::new(stream.clone(), chain.position()));
        self.instance.with_journal(journal, |instance| {
            let (mut writer, mut copier) = (DumpWriter::new(file)?, Copier::new(&self.key, instance));
            loop {
                let mut step = Vec::new();
                let is_last = copier.step(&self.key, instance, &mut step).map_err(ReplayError::Snapshot);
                writer.push(&step)?;
                if is_last.map_err(io::Error::other)? {
                    return writer.finish();
                }
            }
        })
    }

    fn run(&mut self, number: usize, bytes: (&[u8], Option<&[u8]>)) -> Result<ControlFlow<()>, ReplayError> {
        let (_, chain) = self.journal.as_mut().ok_or(ReplayError::NoJournal)?;
        let is_first = chain.len() == 0;
        let Some((record, after)) = chain.check(number, bytes)? else { return Ok(ControlFlow::Continue(())) };
        self.reached = Some(Duration::from_nanos(record.wall_ns));
        if self.is_too_late(&record) {
            return if is_first {
                Err(ReplayError::TooLate(record.wall_ns / 1_000_000))
            } else {
                Ok(ControlFlow::Break(()))
            };
        }
        let version = self.version_for(&record)?;
        if let Err([recorded, replayed]) = self.instance.replay(&record, version, &mut self.reply) {
            let fault = self.instance.problem().map(|reason| format!("\n  fault:    {}", printable(reason)));
            let (cause, fault) = (describe(&record), fault.unwrap_or_default());
            let lines = format!("{cause}\n  recorded: {recorded}\n  replayed: {replayed}{fault}");
            return Err(ReplayError::Differs(number, record.entry(), lines));
        }
        self.journal.iter_mut().for_each(|(_, chain)| chain.advance(after));
        Ok(ControlFlow::Continue(()))
    }

    fn is_too_late(&self, record: &Record<'_>) -> bool {
        self.until.is_some_and(|until| record.wall_ns > nanos(until))
    }

    /// Returns the version that a record runs as.
    fn version_for(&self, record: &Record<'_>) -> Result<u32, ReplayError> {
        let (name, own) = self.instance.machine();
        let version = record.version.max(self.version.unwrap_or(own));
        if version == own && self.version.is_none_or(|it| it == own) && self.instance.live_version().is_some() {
            return Ok(version);
        }
        let definition = self.machines.get(name.as_bytes());
        if self.version.is_some_and(|oldest| oldest < own) && self.progress().0 == 0 {
            Err(ReplayError::Downgrade(own))
        } else if let Some(lacked) =
            [own, version].into_iter().find(|it| definition.is_none_or(|own| !own.supports(*it)))
        {
            Err(ReplayError::Missing(printable(name), lacked))
        } else if self.instance.live_version().is_none() {
            Err(ReplayError::Restore(printable(self.instance.problem().unwrap_or_default())))
        } else {
            Ok(version.max(own))
        }
    }
}

fn describe(record: &Record<'_>) -> String {
    let input = if record.has_input { quoted(record.input) } else { String::from("none (timers or lease ends)") };
    let user = record.user.map(|user| format!(" from {}", quoted(user.as_bytes()))).unwrap_or_default();
    format!("  input:    {input}{user} at Unix time {} ms", record.wall_ns / 1_000_000)
}
