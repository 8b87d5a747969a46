//! Change ids, which identify both a position and the log that it belongs to.
//!
//! Like a Redis stream id, an id is two numbers: `812-3107214463000001`. The first is the entry's index. The second is
//! the entry's checksum times a million, plus the number of the change within the entry, from 1. Ids therefore sort in
//! log order, and an id from another log (another cluster, or before an accepted loss) is detected.
//!
//! Only the epoch of a snapshot's last entry is known. It replaces the checksum, offset to lie above all checksums.

use core::fmt;

use crate::base::ids::{EntryId, Epoch, LogIndex};
use crate::protocol::entry::Entry;

/// A position in a group's change feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangeId {
    /// The entry.
    pub index: LogIndex,
    /// The entry's checksum or epoch, combined with the number of the change.
    pub rest: u64,
}

/// Bound on distinct ids per entry. Further changes share the last id.
const CHANGES_MAX: u64 = 1_000_000;
/// Check values from here up encode an epoch.
const CHECKSUMS: u64 = 1 << 32;

/// How an id identifies its entry, besides the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proof {
    None,
    Checksum(u32),
    /// Modulo 2³².
    Epoch(u32),
}

impl ChangeId {
    /// Before all others.
    pub const START: Self = Self { index: LogIndex(0), rest: 0 };
    /// After all others.
    pub const END: Self = Self { index: LogIndex(u64::MAX), rest: u64::MAX };

    /// Returns the id of change `number` of an entry, from 1 on.
    pub(in crate::group) fn new(entry: &Entry<'_>, number: u64) -> Self {
        let rest = u64::from(entry.header().crc32c) * CHANGES_MAX + number.min(CHANGES_MAX - 1);
        Self { index: entry.id().index, rest }
    }

    /// Returns the id after all changes of an entry.
    pub(crate) fn behind(entry: &Entry<'_>) -> Self {
        Self::new(entry, CHANGES_MAX)
    }

    /// Returns the id after an entry whose checksum is unknown.
    pub(crate) fn after_snapshot(EntryId { epoch, index }: EntryId) -> Self {
        Self { index, rest: (CHECKSUMS + epoch.0 % CHECKSUMS) * CHANGES_MAX + CHANGES_MAX - 1 }
    }

    /// Whether this is the last id of its entry.
    pub(crate) fn is_end_of_entry(self) -> bool {
        self.rest % CHANGES_MAX == CHANGES_MAX - 1
    }

    pub(crate) fn proof(self) -> Proof {
        let check = self.rest / CHANGES_MAX;
        let low = |number: u64| u32::try_from(number % CHECKSUMS).expect("below 2^32");
        match check {
            0 => Proof::None,
            // The end of a range that was given by index alone.
            _ if self.rest == u64::MAX => Proof::None,
            check if check < CHECKSUMS => Proof::Checksum(low(check)),
            check => Proof::Epoch(low(check)),
        }
    }

    /// Returns the last entry that a reader at this id has seen, at least in part.
    pub(in crate::group) fn seen(self) -> LogIndex {
        if self.rest == 0 { self.index.previous() } else { self.index }
    }

    /// Parses an id. `rest` is the default for the second number.
    #[must_use]
    pub fn parse(text: &[u8], rest: u64) -> Option<Self> {
        let text = core::str::from_utf8(text).ok()?;
        let number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().ok()).flatten();
        let (index, rest) = match text.split_once('-') {
            Some((index, rest)) => (number(index)?, number(rest)?),
            None => (number(text)?, rest),
        };
        Some(Self { index: LogIndex(index), rest })
    }

    /// Returns the preceding id, saturating at the first.
    #[must_use]
    pub fn previous(self) -> Self {
        match (self.index.0, self.rest) {
            (0, 0) => self,
            (index, 0) => Self { index: LogIndex(index - 1), rest: u64::MAX },
            (_, rest) => Self { rest: rest - 1, ..self },
        }
    }
}

impl Proof {
    /// Whether an entry of this epoch, with this checksum if it is still there, may be the one.
    pub(crate) fn fits(self, epoch: Epoch, checksum: Option<u32>) -> bool {
        match self {
            Self::None => true,
            Self::Checksum(stated) => checksum == Some(stated),
            Self::Epoch(stated) => epoch.0 % CHECKSUMS == u64::from(stated),
        }
    }
}

impl fmt::Display for ChangeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.index, self.rest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_read_as_they_are_written() {
        let id = ChangeId { index: LogIndex(812), rest: 3_107_214_463_000_001 };
        assert_eq!(id.to_string(), "812-3107214463000001");
        assert_eq!(ChangeId::parse(id.to_string().as_bytes(), 0), Some(id));
        assert_eq!(ChangeId::parse(b"812", 7), Some(ChangeId { index: LogIndex(812), rest: 7 }));
        for wrong in ["", "-", "1-", "-1", "+1", "1-x", "1-2-3", "18446744073709551616"] {
            assert_eq!(ChangeId::parse(wrong.as_bytes(), 0), None, "{wrong}");
        }
    }

    #[test]
    fn the_id_before_another_is_the_greatest_that_is_less() {
        assert_eq!(ChangeId::parse(b"3-0", 0).map(ChangeId::previous), ChangeId::parse(b"2", u64::MAX));
        assert_eq!(ChangeId::parse(b"3-4", 0).map(ChangeId::previous), ChangeId::parse(b"3-3", 0));
        assert_eq!(ChangeId::START.previous(), ChangeId::START);
    }

    #[test]
    fn an_id_proves_which_entry_it_is_about() {
        let id = ChangeId { index: LogIndex(812), rest: 7_000_001 };
        assert!(id.proof().fits(Epoch(3), Some(7)) && !id.proof().fits(Epoch(3), Some(8)));
        assert!(!id.proof().fits(Epoch(3), None), "the entry is not there any more");
        let behind = ChangeId::after_snapshot(EntryId { epoch: Epoch(3 + CHECKSUMS), index: LogIndex(812) });
        assert!(behind > id && behind.proof().fits(Epoch(3), None) && !behind.proof().fits(Epoch(4), None));
        assert_eq!(ChangeId::parse(b"812", 0).map(ChangeId::proof), Some(Proof::None));
    }
}
