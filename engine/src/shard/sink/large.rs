//! The large values of a batch, which the database's thread copies so that the engine's does not have to.

use super::{Ask, Question};
use crate::machine::keys::kv::Captured;
use crate::machine::keys::stored::Stored;
use crate::machine::snapshot::Damaged;

/// Values as of their batch's entry, each with the index of its row.
#[derive(Debug, Default)]
#[must_use = "until they are filled in, their rows read as deletions"]
pub struct LargeValues(Vec<(usize, Captured)>);

impl LargeValues {
    /// Returns the value of a row if it is copied already, and keeps it otherwise.
    pub(super) fn take_or_defer(&mut self, row: usize, value: Captured) -> Option<Stored> {
        if let Captured::Copied(stored) = value {
            return Some(stored);
        }
        self.0.push((row, value));
        None
    }

    /// Returns about how many bytes they have.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.0.iter().map(|(_, value)| value.len_bytes()).sum()
    }

    /// Verifies the values and copies them into the request that they came with.
    ///
    /// # Errors
    /// See [`Damaged`]. Write nothing, and answer [`Fenced`](super::Answer::Fenced): the sink then retries later.
    pub fn fill(self, ask: &mut Ask) -> Result<(), Damaged> {
        if let Question::Write(batch) = &mut ask.what {
            for (row, value) in self.0 {
                batch.rows[row].stored = Some(value.into_stored()?);
            }
        }
        Ok(())
    }
}
