//! Reads the named options at the end of a request.

use std::time::Duration;

use super::error::RejectedWord;
use super::leases::{WAIT_MS_MAX, wait};
use super::number::integer;
use super::words::Word;
use super::{Args, PlanError};

/// A cursor over `NAME value` arguments.
#[expect(missing_debug_implementations, reason = "not a public API")]
pub struct Options<'a> {
    rest: Args<'a>,
    name: &'a [u8],
    /// The valid options, for error messages.
    known: &'static str,
}

impl<'a> Options<'a> {
    pub fn new(args: Args<'a>, known: &'static str) -> Self {
        Self { rest: args, name: b"", known }
    }

    /// Moves to the next option and returns its name in upper case.
    pub fn next_name(&mut self) -> Option<Word> {
        self.name = self.value().ok()?;
        Some(Word::new(self.name))
    }

    pub fn value(&mut self) -> Result<&'a [u8], PlanError> {
        let value = self.rest.first().ok_or_else(|| self.unknown())?;
        self.rest = self.rest.skip(1);
        Ok(value)
    }

    /// Takes all remaining arguments, at least one.
    pub fn rest(&mut self) -> Result<Args<'a>, PlanError> {
        let rest = Some(self.rest).filter(|rest| !rest.is_empty()).ok_or_else(|| self.unknown())?;
        self.rest = rest.take(0);
        Ok(rest)
    }

    pub fn unsigned(&mut self) -> Result<u64, PlanError> {
        unsigned(self.value()?)
    }

    pub fn milliseconds(&mut self) -> Result<Duration, PlanError> {
        self.unsigned().map(Duration::from_millis)
    }

    /// Reads the value of `BLOCK`. As in Redis, 0 waits as long as possible.
    pub fn block_timeout(&mut self) -> Result<Duration, PlanError> {
        let ns = wait(self.value()?)?.unsigned_abs();
        Ok(if ns == 0 { Duration::from_millis(WAIT_MS_MAX.unsigned_abs()) } else { Duration::from_nanos(ns) })
    }

    pub fn one_of<T: Copy>(&mut self, choices: &[(&str, T)]) -> Result<T, PlanError> {
        let value = self.value()?;
        let found = choices.iter().find(|(name, _)| name.as_bytes().eq_ignore_ascii_case(value));
        found
            .map(|(_, choice)| *choice)
            .ok_or_else(|| PlanError::Word { word: RejectedWord::new(value), known: self.known })
    }

    /// Returns the error for the current option.
    pub fn unknown(&self) -> PlanError {
        PlanError::Word { word: RejectedWord::new(self.name), known: self.known }
    }
}

/// Reads a number that is not negative.
pub fn unsigned(text: &[u8]) -> Result<u64, PlanError> {
    u64::try_from(integer(text)?).map_err(|_| PlanError::NotInteger)
}
