//! Finds the records of a journal that continue a dump, and checks that none is missing between them.

use super::outcome::quoted;
use super::record::{Position, Record};
use super::{ReplayError, SHORTENED};
use crate::base::ids::EntryId;

/// How far the records of one instance have been followed.
#[derive(Clone, Debug)]
pub(super) struct Chain {
    key: Vec<u8>,
    position: Position,
    /// How many records it has accepted.
    len: usize,
    /// Whether one of them is in the present journal.
    has_begun: bool,
    /// The first record that is later than the dump but does not continue it. One that does may still follow.
    stray: Option<(usize, EntryId)>,
    /// A shortened record that no whole one has followed.
    shortened: Option<usize>,
    /// The key of another instance, until a record has this one's.
    other: Option<Vec<u8>>,
    has_own: bool,
}

impl Chain {
    pub(super) fn new(key: &[u8], position: Position) -> Self {
        let (stray, shortened, other) = Default::default();
        Self { key: key.to_vec(), position, len: 0, has_begun: false, stray, shortened, other, has_own: false }
    }

    /// Prepares for another journal, or for the same one from its start.
    pub(super) fn rewind(&mut self) {
        *self = Self { len: self.len, ..Self::new(&self.key, self.position) };
    }

    pub(super) fn position(&self) -> Position {
        self.position
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns a record with the position after it, if it is the next one. Pass that to [`Chain::advance`].
    pub(super) fn check<'a>(
        &mut self,
        number: usize,
        (bytes, input): (&'a [u8], Option<&'a [u8]>),
    ) -> Result<Option<(Record<'a>, Position)>, ReplayError> {
        if bytes == SHORTENED {
            self.shortened.get_or_insert(number);
            return Ok(None);
        }
        let (record, after) = Record::decode(bytes, input).ok_or(ReplayError::Damaged(number))?;
        if record.key != self.key {
            self.other.get_or_insert_with(|| record.key.to_vec());
            return Ok(None);
        }
        // The positions show whether a shortened record lies after the dump.
        (self.has_own, self.shortened) = (true, None);
        if record.previous == self.position {
            return Ok(Some((record, after)));
        } else if self.has_begun {
            return Err(ReplayError::Gap(self.position.entry(), number, record.entry()));
        } else if record.entry().index > self.position.entry().index {
            self.stray.get_or_insert((number, record.entry()));
        }
        Ok(None)
    }

    pub(super) fn advance(&mut self, position: Position) {
        (self.position, self.len, self.has_begun) = (position, self.len + 1, true);
    }

    /// Checks, at the end of the journal, that it has continued the dump and does not end with a gap.
    pub(super) fn finish(&self) -> Result<(), ReplayError> {
        match (&self.other, self.shortened, self.stray) {
            (Some(other), ..) if !self.has_own => Err(ReplayError::OtherInstance(quoted(&self.key), quoted(other))),
            (_, Some(number), _) => Err(ReplayError::Shortened(number)),
            _ if self.has_begun => Ok(()),
            (.., Some((number, entry))) => Err(ReplayError::Gap(self.position.entry(), number, entry)),
            _ if self.len > 0 => Ok(()),
            (.., None) => Err(ReplayError::Empty(self.position.entry())),
        }
    }
}
