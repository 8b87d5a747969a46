//! Checks that the numbered rows of standard input that the cluster will skip are those that earlier runs have read.
//!
//! The cluster keeps only a source's highest number, so it takes the rows of another file for duplicates. Ingest therefore keeps three
//! [marks](super::marks) with digests, and the cluster refuses to raise a mark to its present number with another digest.
//!
//! | Mark | Number | Digest |
//! |---|---|---|
//! | `first` | The first row of the latest input that has overlapped with no earlier one | Of that row |
//! | `chain` | The last row of the inputs that begin with that row | Of all rows through it |
//! | `last` | The last row of any input | Of that row |
//!
//! A producer that resends from the middle of its feed can only be compared with `last`. A fourth mark, `refused`, has the number of
//! the last write that the cluster has refused, which a later run would otherwise count as a duplicate.
//!
//! # Invariants
//! - I1. No row is written before the marks cover it, so a run that is killed leaves no row that they do not describe.
//! - I2. No row is written while a comparison is outstanding, unless the rows that wait exceed [`HELD_BYTES_MAX`].
//!
//! # Bounds
//! [`HELD_BYTES_MAX`] of rows wait for a comparison, and [`AHEAD_MAX`] for an update of the marks.

use std::collections::VecDeque;

use quorate_engine::ids::Slot;
use sha2::{Digest as _, Sha256};

use super::marks::{Mark, Marks};
use super::{AHEAD_MAX, Message};

/// The rows of standard input on their way to the writer.
pub(super) struct Input {
    marks: InputMarks,
    /// The numbers that the marks had at the start. `chain_end` and `last` are `None` once they need no comparison.
    first: Option<u64>,
    chain_end: Option<u64>,
    last: Option<u64>,
    refused: Option<u64>,
    /// Whether rows are numbered by their lines, so that every input must begin with the same row.
    is_by_line: bool,
    /// Over the rows so far; `None` if this input does not begin at the mark `first`.
    chain: Option<Sha256>,
    /// The highest number so far, and the digest of its row.
    highest: Option<(u64, [u8; 32])>,
    /// The highest number for which the marks have been raised, or are being raised.
    raised: Option<u64>,
    /// The highest number that the marks are known to cover.
    covered: Option<u64>,
    unsent: Vec<(Slot, Vec<u8>)>,
    /// The commands for marks that have not ended, including `unsent`.
    in_flight: usize,
    held: VecDeque<Message>,
    held_bytes: usize,
}

/// The marks of one source.
pub(super) struct InputMarks {
    first: Mark,
    chain: Mark,
    last: Mark,
    refused: Mark,
}

impl InputMarks {
    pub(super) fn of(source: &str) -> Self {
        // One owner keeps `first` ahead of `chain`. Another lets `last` be raised meanwhile.
        let (whole, end) = (format!("input\n{source}"), format!("input\n{source}\nend"));
        Self {
            first: Mark::new(&whole, "first"),
            chain: Mark::new(&whole, "chain"),
            last: Mark::new(&end, "last"),
            refused: Mark::new(&end, "refused"),
        }
    }

    pub(super) fn forget(&self, marks: &mut Marks<'_>) -> Result<(), String> {
        [&self.refused, &self.last, &self.chain, &self.first].into_iter().try_for_each(|mark| marks.forget(mark))
    }
}

impl Input {
    /// Reads the marks of a source whose numbers are in the field `sequence`.
    pub(super) fn load(own: InputMarks, sequence: &str, marks: &mut Marks<'_>) -> Result<Self, String> {
        let (first, chain_end, last) = (marks.read(&own.first)?, marks.read(&own.chain)?, marks.read(&own.last)?);
        Ok(Self {
            refused: marks.read(&own.refused)?,
            marks: own,
            first,
            chain_end,
            last,
            is_by_line: sequence.contains("@line"),
            chain: None,
            highest: None,
            raised: last,
            covered: None,
            unsent: Vec::new(),
            in_flight: 0,
            held: VecDeque::new(),
            held_bytes: 0,
        })
    }

    /// Takes the next row. Fails if the input cannot be that of earlier runs.
    pub(super) fn push(&mut self, row: Message) -> Result<(), String> {
        // The writer checks a number that goes back against the rows of this run.
        if let Some(number) = row.number.filter(|number| self.highest.is_none_or(|(highest, _)| highest < *number)) {
            let digest = digest_of(number, &row);
            if self.highest.replace((number, digest)).is_none() {
                self.begin(number, &digest)?;
            }
            self.chain.iter_mut().for_each(|chain| chain.update(digest));
            if let Some(missing) = self.awaited().filter(|awaited| *awaited < number) {
                return Err(differs(&format!("it lacks number {missing}")));
            }
            if self.chain_end.take_if(|end| *end == number).is_some() {
                self.raise_chain(number);
            }
            if self.last.take_if(|last| *last == number).is_some() {
                self.raise_last(number, &digest);
            }
        }
        self.held_bytes += bytes_of(&row);
        self.held.push_back(row);
        Ok(())
    }

    /// Returns the commands for the marks, to be sent in order.
    pub(super) fn take_commands(&mut self) -> Vec<(Slot, Vec<u8>)> {
        if let Some((number, digest)) = self.highest.filter(|_| self.in_flight == 0 && self.awaited().is_none()) {
            self.covered = self.raised;
            if self.raised < Some(number) {
                self.raised = Some(number);
                self.raise_chain(number);
                self.raise_last(number, &digest);
            }
        }
        std::mem::take(&mut self.unsent)
    }

    /// Records that one of those commands has succeeded.
    pub(super) fn record_raised(&mut self) {
        self.in_flight -= 1;
    }

    /// Records that the cluster has refused the write with this number.
    pub(super) fn record_refused(&mut self, number: u64) {
        self.send(self.marks.refused.slot(), self.marks.refused.raise(number));
    }

    /// Whether the write with this number is the last that earlier runs have had refused.
    pub(super) fn was_refused(&self, number: u64) -> bool {
        self.refused == Some(number)
    }

    /// Returns the next row that may be written (I1, I2).
    pub(super) fn pop(&mut self) -> Option<Message> {
        let is_forced = self.awaited().is_some() && self.in_flight == 0 && self.held_bytes > HELD_BYTES_MAX;
        let row = self.held.pop_front_if(|row| is_forced || row.number <= self.covered)?;
        self.held_bytes -= bytes_of(&row);
        Some(row)
    }

    pub(super) fn has_room(&self) -> bool {
        self.held_bytes <= HELD_BYTES_MAX && (self.awaited().is_some() || self.held.len() < usize::from(AHEAD_MAX))
    }

    /// Returns the result of an input that has ended; `None` while rows are still to be written. `explain` makes the error for
    /// one that is too short to be compared.
    pub(super) fn result(&self, explain: fn(&str) -> String) -> Option<Result<(), String>> {
        match self.awaited().zip(self.highest) {
            Some((awaited, (highest, _))) => {
                Some(Err(explain(&format!("it ends at number {highest}, and they have read through {awaited}"))))
            }
            None => self.held.is_empty().then_some(Ok(())),
        }
    }

    /// Decides by the first row which marks the input is compared with.
    fn begin(&mut self, number: u64, digest: &[u8]) -> Result<(), String> {
        let overlaps = self.first.max(self.chain_end).max(self.last) >= Some(number);
        match self.first.filter(|first| overlaps && *first != number) {
            Some(first) if self.is_by_line => {
                return Err(differs(&format!("it begins at line {number}, not at {first}")));
            }
            Some(_) => self.chain_end = None,
            None => {
                self.chain = Some(Sha256::new());
                self.send(self.marks.first.slot(), self.marks.first.raise_with(number, digest));
            }
        }
        self.chain_end.take_if(|end| *end < number);
        self.last.take_if(|last| *last < number);
        Ok(())
    }

    /// Returns the next number at which the input is compared.
    fn awaited(&self) -> Option<u64> {
        self.chain_end.into_iter().chain(self.last).min()
    }

    fn raise_chain(&mut self, number: u64) {
        if let Some(chain) = self.chain.clone() {
            self.send(self.marks.chain.slot(), self.marks.chain.raise_with(number, &chain.finalize()));
        }
    }

    fn raise_last(&mut self, number: u64, digest: &[u8]) {
        self.send(self.marks.last.slot(), self.marks.last.raise_with(number, digest));
    }

    fn send(&mut self, slot: Slot, command: Vec<u8>) {
        self.unsent.push((slot, command));
        self.in_flight += 1;
    }
}

/// Returns the error for an input that is not that of earlier runs.
pub(super) fn differs(symptom: &str) -> String {
    format!(
        "this input is not what earlier runs have read under this --source: {symptom}; its rows would be skipped as \
         duplicates, so give other input a new --source"
    )
}

/// Returns the error for an input that a request to stop has cut short.
pub(super) fn interrupted(symptom: &str) -> String {
    format!(
        "stopped before this input could be compared with earlier runs under this --source: {symptom}; send it again to \
         continue"
    )
}

/// Clusters store what is derived from it, so it must never change.
fn digest_of(number: u64, row: &Message) -> [u8; 32] {
    let mut hasher = Sha256::new_with_prefix(number.to_le_bytes());
    for_each_word(row, |position, word| {
        hasher.update([position as u64, word.len() as u64].map(u64::to_le_bytes).as_flattened());
        hasher.update(word);
    });
    hasher.finalize().into()
}

fn bytes_of(row: &Message) -> usize {
    let mut bytes = size_of::<Message>() + row.label.len();
    for_each_word(row, |_, word| bytes += size_of::<Vec<u8>>() + word.len());
    bytes
}

/// Visits the keys, values and arguments of a row, each with the position of its write.
fn for_each_word(row: &Message, mut visit: impl FnMut(usize, &[u8])) {
    for (position, write) in row.writes.iter().enumerate() {
        visit(position, &write.key);
        visit(position, &write.value);
    }
    for (position, command) in (row.writes.len()..).zip(&row.commands) {
        command.words().for_each(|word| visit(position, word));
    }
}

/// Beyond this, the oldest rows are sent without waiting. They are duplicates, unless the comparison then fails.
const HELD_BYTES_MAX: usize = 256 << 20;
