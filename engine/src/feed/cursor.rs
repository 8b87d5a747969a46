//! A reader's position in the logs of all groups, and its text form.
//!
//! The text is URL-safe Base64 of a version byte, the postcard encoding and a CRC-32C. Clients store it, so the encoding of
//! a version must not change.

use core::fmt;
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::base::ids::{GroupId, LogIndex};
use crate::group::changes::ChangeId;
use crate::machine::keys::kv::WalkPosition;

const VERSION: u8 = 1;
/// Every live group there can be, and as many retired ones.
const GROUPS_MAX: usize = 32_768;

/// Where a reader continues the feed. Its `Display` is the cursor of `FEED.READ`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The group that is served first, so that a busy one does not starve the others.
    pub(super) turn: GroupId,
    /// The keys that an unfinished snapshot delivers next.
    pub(super) snapshot: Option<WalkPosition>,
    pub(super) positions: BTreeMap<GroupId, Position>,
}

/// A position in the log of one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) place: Place,
    pub(super) shown: Shown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Place {
    /// The end of the log, which is yet to be asked for. A client never gets such a cursor.
    Now,
    /// The oldest change that the log still holds.
    Oldest,
    /// After a [`ChangeId`].
    After(LogIndex, u64),
}

/// The latest state of a group from which the reader has got values. Logged values up to there would be a step back (I3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Shown {
    /// None after its position.
    Nothing,
    Through(LogIndex),
    /// Some state of a successor, or of the group that this one succeeds.
    Unknown,
}

impl Cursor {
    /// Creates a cursor after the given change of each group, as `XREAD` reports them. A missing group gets a `reset`.
    #[must_use]
    pub fn from_positions(positions: impl IntoIterator<Item = (GroupId, ChangeId)>) -> Self {
        let positions = positions.into_iter().map(|(group, id)| (group, Position::at(Place::after(id))));
        Self { positions: positions.collect(), ..Self::default() }
    }

    /// Parses the text of a cursor; `None` if it is not one, or is damaged.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (body, checksum) = bytes.split_last_chunk()?;
        let encoded =
            body.strip_prefix(&[VERSION]).filter(|_| crc32c::crc32c(body) == u32::from_le_bytes(*checksum))?;
        postcard::from_bytes(encoded).ok().filter(|cursor: &Self| cursor.positions.len() <= GROUPS_MAX)
    }

    /// Whether it is at or past `other` in every group. False during a snapshot, and if the two name different groups.
    #[must_use]
    pub fn has_reached(&self, other: &Self) -> bool {
        let has_reached = |(own, other): (&Position, &Position)| own.place.id() >= other.place.id();
        self.snapshot.is_none()
            && self.positions.keys().eq(other.positions.keys())
            && self.positions.values().zip(other.positions.values()).all(has_reached)
    }

    /// Whether it is at or past a change. False if it does not name the group.
    #[must_use]
    pub fn includes(&self, group: GroupId, change: ChangeId) -> bool {
        self.positions.get(&group).is_some_and(|position| position.place.id() >= change)
    }

    /// Whether it means the same position whenever it is read.
    pub(super) fn is_fixed(&self) -> bool {
        self.positions.values().all(|position| matches!(position.place, Place::After(..)))
    }

    /// Returns how many groups it names.
    #[doc(hidden)]
    #[must_use]
    pub fn group_count(&self) -> usize {
        self.positions.len()
    }

    /// Encodes what distinguishes it from `base`, for [`Cursor::with_difference`] in the same process.
    #[doc(hidden)]
    #[must_use]
    pub fn difference_from(&self, base: &Self) -> Vec<u8> {
        let changed = self.positions.iter().filter(|(group, position)| base.positions.get(group) != Some(position));
        let positions = changed.map(|(group, position)| (*group, *position)).collect();
        let removed: Vec<&GroupId> =
            base.positions.keys().filter(|group| !self.positions.contains_key(group)).collect();
        let changed = Self { turn: self.turn, snapshot: self.snapshot.clone(), positions };
        postcard::to_vec(&(changed, removed)).expect("a vector has room")
    }

    /// Returns the cursor that has this difference from it.
    #[doc(hidden)]
    #[must_use]
    pub fn with_difference(mut self, difference: &[u8]) -> Option<Self> {
        let (changed, removed): (Self, Vec<GroupId>) = postcard::from_bytes(difference).ok()?;
        removed.iter().for_each(|group| _ = self.positions.remove(group));
        self.positions.extend(changed.positions);
        Some(Self { positions: self.positions, ..changed })
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = vec![VERSION];
        postcard::to_extend(self, &mut bytes).expect("a vector has room");
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl Position {
    pub(super) fn at(place: Place) -> Self {
        Self { place, shown: Shown::Nothing }
    }
}

impl Place {
    pub(super) fn after(id: ChangeId) -> Self {
        Self::After(id.index, id.rest)
    }

    pub(super) fn id(self) -> ChangeId {
        match self {
            Self::Now => ChangeId::END,
            Self::Oldest => ChangeId::START,
            Self::After(index, rest) => ChangeId { index, rest },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cursor(indexes: &[u64]) -> Cursor {
        let ids = indexes.iter().map(|index| ChangeId { index: LogIndex(*index), rest: 7 });
        Cursor::from_positions((0..).map(GroupId).zip(ids))
    }

    #[test]
    fn a_cursor_survives_its_text_and_damage_is_detected() {
        let text = cursor(&[5, 300]).to_string();
        assert_eq!(Cursor::parse(text.as_bytes()), Some(cursor(&[5, 300])));
        for at in 0..text.len() {
            let mut damaged = text.clone().into_bytes();
            damaged[at] = if damaged[at] == b'g' { b'w' } else { b'g' };
            assert_eq!(Cursor::parse(&damaged), None);
            assert_eq!(Cursor::parse(&text.as_bytes()[..at]), None);
        }
    }

    #[test]
    fn the_encoding_is_fixed() {
        let bytes = URL_SAFE_NO_PAD.decode(cursor(&[5]).to_string()).unwrap();
        assert_eq!(bytes[..bytes.len() - 4], [1, 0, 0, 1, 0, 2, 5, 7, 0]);
    }

    #[test]
    fn a_cursor_has_reached_another_only_in_all_groups() {
        assert!(cursor(&[5, 9]).has_reached(&cursor(&[5, 8])));
        assert!(!cursor(&[4, 9]).has_reached(&cursor(&[5, 8])));
        assert!(!cursor(&[5]).has_reached(&cursor(&[5, 8])));
    }
}
