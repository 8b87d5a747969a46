//! Runs the records of a journal on the instance in a dump, and compares what comes of them.

use super::SHORTENED;
use super::file::{FileError, FileKind};
use super::outcome::quoted;
use super::record::{Position, Record};
use crate::base::ids::EntryId;
use crate::machine::custom::catalog::{Machines, printable};
use crate::machine::custom::instance::Instance;
use crate::machine::keys::precopy::split_item;

/// What to replay.
#[derive(Clone, Copy, Debug)]
pub struct Replay<'a> {
    /// The reply to `MACHINE.DUMP key REPLAY`.
    pub dump: &'a [u8],
    /// See [`file_of`](super::file_of). Records from before the dump, and those of other keys, are skipped.
    pub journal: &'a [u8],
    /// The version for the records of any older one.
    pub version: Option<u32>,
}

/// Why a replay fails. Records count from 1 in their file. All text is safe for a terminal.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// A file is damaged.
    #[error(transparent)]
    File(#[from] FileError),
    /// The dump has valid checksums around something else.
    #[error("the dump holds no instance that this release can read")]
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
    #[error("the journal has no record after entry {0}, where the dump was taken; save the journal later")]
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
}

/// A record with its number, and the position after it.
type Numbered<'a> = (usize, Record<'a>, Position);

impl<'a> Replay<'a> {
    /// Returns how many records it has replayed, and the entry of the last. Both files are checked before the first is run.
    ///
    /// # Errors
    /// See [`ReplayError`].
    pub fn run(self, machines: &Machines) -> Result<(usize, EntryId), ReplayError> {
        let image = FileKind::Dump.read(self.dump)?.concat();
        let (key, encoded) = split_item(&image).ok_or(ReplayError::NoInstance)?;
        let mut instance = Instance::decode(machines, encoded).ok_or(ReplayError::NoInstance)?;
        let start = instance.begin_replay().ok_or(ReplayError::NoInstance)?;
        let records = self.records_after(key, start)?;

        let (name, dumped) = instance.machine();
        let oldest = self.version.unwrap_or(dumped);
        let mut needed =
            core::iter::once(dumped).chain(records.iter().map(|(_, record, _)| record.version.max(oldest)));
        let definition = machines.get(name.as_bytes());
        if oldest < dumped {
            return Err(ReplayError::Downgrade(dumped));
        } else if let Some(version) = needed.find(|version| definition.is_none_or(|it| !it.supports(*version))) {
            return Err(ReplayError::Missing(printable(name), version));
        } else if instance.live_version().is_none() {
            return Err(ReplayError::Restore(printable(instance.problem().unwrap_or_default())));
        }

        for (number, record, _) in &records {
            let outcome = instance.replay(record, record.version.max(oldest));
            if let Some([recorded, replayed]) = record.outcome.difference(&outcome) {
                let fault = instance.problem().map(|reason| format!("\n  fault:    {}", printable(reason)));
                let (cause, fault) = (describe(record), fault.unwrap_or_default());
                let lines = format!("{cause}\n  recorded: {recorded}\n  replayed: {replayed}{fault}");
                return Err(ReplayError::Differs(*number, record.entry(), lines));
            }
        }
        Ok((records.len(), records.last().map_or(start, |(.., position)| *position).entry()))
    }

    /// Returns the records that continue a dump: at least one, and without a gap.
    fn records_after(self, key: &[u8], start: Position) -> Result<Vec<Numbered<'a>>, ReplayError> {
        let (mut records, mut other, mut shortened) = (Vec::<Numbered<'a>>::new(), None, None);
        for (number, bytes) in (1..).zip(FileKind::Journal.read(self.journal)?) {
            if bytes == SHORTENED {
                shortened = shortened.or(Some(number));
                continue;
            }
            let (record, after) = Record::decode(bytes).ok_or(ReplayError::Damaged(number))?;
            if record.key == key {
                records.push((number, record, after));
                // The chain shows whether an earlier gap lies after the dump.
                shortened = None;
            } else {
                other = other.or(Some(record.key));
            }
        }
        if let Some(other) = other.filter(|_| records.is_empty()) {
            return Err(ReplayError::OtherInstance(quoted(key), quoted(other)));
        } else if let Some(number) = shortened {
            return Err(ReplayError::Shortened(number));
        }
        let first = records.iter().position(|(_, record, _)| record.previous == start);
        let first =
            first.or_else(|| records.iter().position(|(_, record, _)| record.entry().index > start.entry().index));
        records.drain(..first.ok_or(ReplayError::Empty(start.entry()))?);
        let mut position = start;
        for (number, record, after) in &records {
            if record.previous != position {
                return Err(ReplayError::Gap(position.entry(), *number, record.entry()));
            }
            position = *after;
        }
        Ok(records)
    }
}

fn describe(record: &Record<'_>) -> String {
    let input = if record.has_input { quoted(record.input) } else { String::from("none (timers or lease ends)") };
    let user = record.user.map(|user| format!(" from {}", quoted(user.as_bytes()))).unwrap_or_default();
    format!("  input:    {input}{user} at Unix time {} ms", record.wall_ns / 1_000_000)
}
