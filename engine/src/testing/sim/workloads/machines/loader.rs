//! Freezes a [book](super::book), dumps it, loads that state again in parts, and resumes it.
//!
//! Its writes have request ids, so each part must be accepted, whatever has happened to the replicas since the one before.

use core::time::Duration;

use super::archivist::Dumper;
use crate::machine::answer::Answer;
use crate::machine::application::{ApplicationId, Contents};
use crate::machine::carried::Carried;
use crate::machine::custom::{Maintenance, SnapshotPart};

pub(super) const LOADED: &str = "an instance was loaded in parts";
/// The reason of an instance that a run has left in the middle of this.
pub(super) const FROZEN: &str = "by MACHINE.FREEZE";
const PART_COUNT: usize = 4;

#[derive(Debug)]
pub(super) struct Loader {
    /// Names its request ids.
    name: u64,
    step: Step,
}

#[derive(Debug)]
enum Step {
    Freeze,
    Dump(Dumper),
    /// With the snapshot, and how much of it is loaded.
    Load(Vec<u8>, usize),
    Resume,
}

impl Loader {
    pub(super) fn new(name: u64) -> Self {
        Self { name, step: Step::Freeze }
    }

    /// Returns the next request for the instance under `key`.
    pub(super) fn encode(&self, key: &str) -> Vec<u8> {
        let (write, step) = match &self.step {
            Step::Dump(dumper) => return dumper.encode(key).as_bytes().to_vec(),
            Step::Freeze => (Maintenance::Freeze.encode(key.as_bytes()), String::from("freeze")),
            Step::Load(snapshot, offset) => (part(snapshot, *offset).encode(key.as_bytes()), offset.to_string()),
            Step::Resume => (Maintenance::Resume.encode(key.as_bytes()), String::from("resume")),
        };
        let id = format!("{}.{step}", self.name);
        let id = ApplicationId::encode(key.as_bytes(), id.as_bytes(), Contents::default(), Duration::from_secs(3600));
        let mut bytes = Vec::new();
        Carried { fence: None, request: id.as_deref() }.around(write.as_bytes()).encode_into(&mut bytes);
        bytes
    }

    /// Handles the answer. Returns whether it has ended.
    ///
    /// # Panics
    /// If a request has failed.
    pub(super) fn hear(&mut self, answer: &[u8]) -> bool {
        match (&mut self.step, Answer::read(answer).map(|(answer, _)| answer)) {
            (Step::Freeze, Some(Answer::Int(1))) => self.step = Step::Dump(Dumper::default()),
            (Step::Dump(dumper), _) => {
                if let Some(dump) = dumper.hear(answer) {
                    self.step = Step::Load(dump.snapshot().expect("a book does not panic").into_owned(), 0);
                }
            }
            (Step::Load(snapshot, offset), Some(Answer::Ok)) => {
                *offset += part(snapshot, *offset).bytes.len();
                if *offset == snapshot.len() {
                    self.step = Step::Resume;
                }
            }
            (Step::Resume, Some(Answer::Int(1))) => return true,
            (step, _) => panic!("{step:?} got {}", answer.escape_ascii()),
        }
        false
    }
}

fn part(snapshot: &[u8], offset: usize) -> SnapshotPart<'_> {
    let end = snapshot.len().min(offset + snapshot.len().div_ceil(PART_COUNT));
    SnapshotPart { offset: offset as u64, total: snapshot.len() as u64, bytes: &snapshot[offset..end] }
}
