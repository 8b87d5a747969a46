//! The answers to requests, decoded.

use super::VersionVector;
use crate::machine::answer::Answer;

/// A versioned key as one replica saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reading {
    value: Option<Vec<u8>>,
    siblings: Vec<Vec<u8>>,
    vector: VersionVector,
    conflicts: u64,
    context: Vec<u8>,
}

impl Reading {
    /// Decodes the answer to `Request::get`; `None` for anything else.
    #[must_use]
    pub fn of(answer: &[u8]) -> Option<Self> {
        let (Answer::Map { count: 5.., .. }, mut rest) = Answer::read(answer)? else { return None };
        let rest = &mut rest;
        let value = bulk(field(rest)?);
        let siblings = members(field(rest)?, rest, bulk)?;
        let vector = members(field(rest)?, rest, count)?;
        Some(Self { value, siblings, vector, conflicts: count(field(rest)?)?, context: bulk(field(rest)?)? })
    }

    /// Returns the value that the key's rule chooses. A counter's is its total in decimal.
    #[must_use]
    pub fn value(&self) -> Option<&[u8]> {
        self.value.as_deref()
    }

    /// Returns every value that no write has overwritten.
    #[must_use]
    pub fn siblings(&self) -> &[Vec<u8>] {
        &self.siblings
    }

    /// Returns how often each node has written the key.
    #[must_use]
    pub fn vector(&self) -> &VersionVector {
        &self.vector
    }

    /// Returns how many conflicts the log has seen on the key.
    #[must_use]
    pub fn conflicts(&self) -> u64 {
        self.conflicts
    }

    /// Returns the context with which a write replaces exactly these siblings.
    #[must_use]
    pub fn context(&self) -> &[u8] {
        &self.context
    }
}

fn next<'a>(rest: &mut &'a [u8]) -> Option<Answer<'a>> {
    let (answer, behind) = Answer::read(rest)?;
    *rest = behind;
    Some(answer)
}

/// Skips the name of a field, and returns its value.
fn field<'a>(rest: &mut &'a [u8]) -> Option<Answer<'a>> {
    next(rest).and_then(|_| next(rest))
}

fn members<T, C: FromIterator<T>>(array: Answer<'_>, rest: &mut &[u8], read: fn(Answer<'_>) -> Option<T>) -> Option<C> {
    let Answer::Array { count, .. } = array else { return None };
    (0..count).map(|_| read(next(rest)?)).collect()
}

fn bulk(answer: Answer<'_>) -> Option<Vec<u8>> {
    if let Answer::Bulk(bytes) = answer { Some(bytes.to_vec()) } else { None }
}

fn count(answer: Answer<'_>) -> Option<u64> {
    if let Answer::Int(number) = answer { number.try_into().ok() } else { None }
}
