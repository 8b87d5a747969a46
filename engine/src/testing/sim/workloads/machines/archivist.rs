//! Dumps a [book](super::book) in parts while it runs, follows its journal into an archive on a disk that fails, trims the stream
//! behind that, and replays the archive.
//!
//! The replay must agree and cover the inputs since the dump. Only the stream's length limit may leave a gap.

use fastrand::Rng;
use itertools::Itertools;

use super::book::Book;
use crate::machine::answer::Answer;
use crate::machine::custom::Machines;
use crate::machine::custom::journal::{self, DumpWriter, ReplayError, Replayer, Switch};
use crate::machine::extension::Encoded;
use crate::storage::archive::{self, ArchiveError, Archiver, SegmentWriter};
use crate::testing::collections::{byte_strings, command};
use crate::testing::disk::MemoryDisk;

pub(super) const REPLAYED: &str = "an archive was replayed from a dump in parts";
pub(super) const RESUMED: &str = "an archiver resumed after a crash";
const RECORDS_MAX: usize = 48;

/// Collects the parts of a dump.
#[derive(Debug, Default)]
pub(super) struct Dumper {
    cursor: u64,
    parts: Vec<u8>,
}

impl Dumper {
    pub(super) fn encode(&self, key: &str) -> Encoded {
        journal::dump_part(key.as_bytes(), self.cursor)
    }

    /// Handles an answer, and returns the instance once it is whole.
    pub(super) fn hear(&mut self, answer: &[u8]) -> Option<Replayer> {
        let (cursor, part) = match Answer::read(answer) {
            Some((Answer::Error(text), _)) if self.cursor != 0 && text.starts_with(b"ERR the cursor") => {
                *self = Self::default();
                return None;
            }
            Some((Answer::Array { count: 2, rest }, _))
                if let Some((Answer::Int(cursor), part)) = Answer::read(rest) =>
            {
                (cursor, part)
            }
            _ => panic!("a dump got {}", answer.escape_ascii()),
        };
        self.cursor = cursor.cast_unsigned();
        self.parts.extend(byte_strings(part).concat());
        (cursor == 0).then(|| {
            let mut file = Vec::new();
            let mut writer = DumpWriter::new(&mut file).expect("it is in memory");
            writer.push(&core::mem::take(&mut self.parts)).and_then(|()| writer.finish()).expect("it is in memory");
            Replayer::open(&Machines::default().with::<Book>(), &mut &file[..]).expect("a dump is whole")
        })
    }
}

#[derive(Debug)]
pub(super) struct Archivist {
    rng: Rng,
    next: Request,
    disk: MemoryDisk,
    archiver: Archiver,
    writer: SegmentWriter,
    /// With the inputs that had been applied before its dump ended.
    replayer: Option<(Replayer, u64)>,
}

#[derive(Debug)]
enum Request {
    Start,
    Dump(Dumper),
    Read,
    Trim(u64),
}

impl Archivist {
    pub(super) fn new(rng: Rng) -> Self {
        let mut disk = MemoryDisk::default();
        let (archiver, writer) = open(&mut disk);
        Self { rng, next: Request::Start, disk, archiver, writer, replayer: None }
    }

    /// Returns the next request for the instance under `key`.
    pub(super) fn encode(&self, key: &str) -> Encoded {
        let stream = format!("{key}:journal");
        match &self.next {
            Request::Start => {
                Switch { stream: stream.as_bytes(), length_max: RECORDS_MAX as u64 }.encode(key.as_bytes())
            }
            Request::Dump(dumper) => dumper.encode(key),
            Request::Read => command(&format!("xrange {stream} {}-0 +", self.archiver.position())),
            Request::Trim(id) => command(&format!("xtrim {stream} MINID {id}-0")),
        }
    }

    /// Handles the answer, which must reflect so many `inputs`. Returns the coverage point that it reaches.
    ///
    /// # Panics
    /// If it breaks one of the rules above.
    pub(super) fn hear(&mut self, answer: &[u8], inputs: u64) -> Option<&'static str> {
        if let Request::Dump(dumper) = &mut self.next {
            (self.replayer, self.next) = (Some((dumper.hear(answer)?, inputs)), Request::Read);
            return None;
        }
        assert!(!matches!(Answer::read(answer), Some((Answer::Error(_), _))), "{}", answer.escape_ascii());
        match core::mem::replace(&mut self.next, Request::Read) {
            Request::Start => self.next = Request::Dump(Dumper::default()),
            Request::Read => return self.archive(answer, inputs),
            Request::Dump(_) | Request::Trim(_) => {}
        }
        None
    }

    fn archive(&mut self, answer: &[u8], inputs: u64) -> Option<&'static str> {
        let strings = byte_strings(answer);
        // An id is followed by five names and values.
        let entries = strings.chunks(11);
        let is_full = entries.len() == RECORDS_MAX;
        for entry in entries {
            let id = String::from_utf8_lossy(entry[0]).trim_end_matches("-0").parse().expect("an id");
            match self.archiver.push((id, 0), &Vec::from_iter(entry[1..].iter().copied().tuples())) {
                Ok(()) => {}
                Err(ArchiveError::Gap { .. }) if is_full => return self.start_over(),
                Err(error) => panic!("{error}"),
            }
        }
        if self.rng.u8(..3) == 0 {
            self.disk.fail_after(self.rng.u32(..5));
        }
        let is_written = self.writer.append(&mut self.disk, self.archiver.take_batch()).is_ok();
        self.disk.restart();
        if !is_written {
            self.disk.cut_power(&mut self.rng);
            (self.archiver, self.writer) = open(&mut self.disk);
            return Some(RESUMED);
        }
        self.next = self.writer.durable().filter(|_| self.rng.bool()).map_or(Request::Read, Request::Trim);
        self.replay(inputs, is_full)
    }

    fn replay(&mut self, inputs: u64, is_full: bool) -> Option<&'static str> {
        let (replayer, dumped) = self.replayer.as_mut()?;
        replayer.begin_journal(None);
        let mut first = None;
        let run = &mut |id, fields: &archive::Fields<'_>| {
            first.get_or_insert(id);
            replayer.run_entry(id, fields).unwrap_or_else(|error| panic!("{error}"))
        };
        archive::read(&mut self.disk, run).expect("it was written here");
        let count = replayer.progress().0 as u64;
        match replayer.finish() {
            Ok(()) | Err(ReplayError::Empty(_)) => {
                assert!(*dumped + count >= inputs, "only {count} records for {inputs}")
            }
            // The stream was trimmed past the dump before the archive began.
            Err(ReplayError::Gap(..)) if count == 0 && (is_full || first > Some(1)) => return self.start_over(),
            Err(error) => panic!("{error}"),
        }
        if self.rng.u8(..4) == 0 {
            self.next = Request::Dump(Dumper::default());
        }
        (count > 0).then_some(REPLAYED)
    }

    fn start_over(&mut self) -> Option<&'static str> {
        *self = Self::new(self.rng.fork());
        None
    }
}

fn open(disk: &mut MemoryDisk) -> (Archiver, SegmentWriter) {
    Archiver::open(disk, b"journal", 0).expect("an archive survives any crash")
}
