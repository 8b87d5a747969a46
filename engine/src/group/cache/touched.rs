//! Encodes the invalidations that a leader sends to caches. Each names a key digest, a slot or the whole group.
//!
//! An item is 16 bytes, little endian: distance back from the message's last index (32 bits), slot (16), scope (16),
//! key digest (64).

use crate::base::ids::{LogIndex, Slot};
use crate::base::slots::SLOT_COUNT;
use crate::machine::command::{Change, Command};
use crate::machine::custom::may_add_events;
use crate::machine::keys::kv::digest_of_key;
use crate::protocol::entry::{Entry, EntryKind};

const ITEM_BYTES: usize = 16;

/// What an entry may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Keys with this digest.
    Key(u64),
    /// Any key of the slot.
    Slot(Slot),
    /// Any key of the group.
    Group,
}

/// Who gets the invalidations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    /// A cache node, for which coherent writes wait.
    Node,
    /// A client, whose cache may lag.
    Client,
}

/// Appends the invalidations for an entry. `through` is the message's last index.
pub(crate) fn push_entry(out: &mut Vec<u8>, through: LogIndex, entry: &Entry<'_>, audience: Audience) {
    if entry.kind() != EntryKind::Command {
        return;
    }
    let index = entry.id().index;
    match Command::decode(entry.body()) {
        // An input is answered before the entry that names its streams.
        Ok(command) if audience == Audience::Node && may_add_events(&command) => {
            push(out, through, (index, Scope::Slot(entry.slot())));
        }
        Ok(command) => command.changes(|change| {
            let scope = match change {
                Change::Key(key) => Scope::Key(digest_of(key)),
                Change::Slot => Scope::Slot(entry.slot()),
                Change::Group => Scope::Group,
            };
            push(out, through, (index, scope));
        }),
        Err(_) => push(out, through, (index, Scope::Group)),
    }
}

/// Appends one item.
pub(crate) fn push(out: &mut Vec<u8>, through: LogIndex, (index, scope): (LogIndex, Scope)) {
    let before = u32::try_from(through.0 - index.0).expect("a leader tells of a few thousand entries at a time");
    let (slot, number, digest) = match scope {
        Scope::Key(digest) => (0, 0_u16, digest),
        Scope::Slot(slot) => (slot.0, 1, 0),
        Scope::Group => (0, 2, 0),
    };
    out.extend_from_slice(&before.to_le_bytes());
    out.extend_from_slice(&slot.to_le_bytes());
    out.extend_from_slice(&number.to_le_bytes());
    out.extend_from_slice(&digest.to_le_bytes());
}

/// Whether `bytes` is a well-formed list of items for entries in `(after, through]`.
#[must_use]
pub fn is_valid(after: LogIndex, through: LogIndex, bytes: &[u8]) -> bool {
    let is_whole = after <= through && bytes.len().is_multiple_of(ITEM_BYTES);
    is_whole
        && bytes
            .as_chunks::<ITEM_BYTES>()
            .0
            .iter()
            .all(|item| read(through, item).is_some_and(|(index, _)| index > after))
}

/// Returns the digest of a key.
#[must_use]
pub fn digest_of(key: &[u8]) -> u64 {
    digest_of_key(key)
}

/// Returns the items of a valid list, each with its entry.
pub fn items(through: LogIndex, bytes: &[u8]) -> impl Iterator<Item = (LogIndex, Scope)> {
    bytes.as_chunks::<ITEM_BYTES>().0.iter().map_while(move |item| read(through, item))
}

fn read(through: LogIndex, item: &[u8]) -> Option<(LogIndex, Scope)> {
    let (before, rest) = item.split_first_chunk::<4>()?;
    let (slot, rest) = rest.split_first_chunk::<2>()?;
    let (number, rest) = rest.split_first_chunk::<2>()?;
    let digest = u64::from_le_bytes(*rest.first_chunk::<8>()?);
    let slot = u16::from_le_bytes(*slot);
    let scope = match (u16::from_le_bytes(*number), slot, digest) {
        (0, 0, digest) => Scope::Key(digest),
        (1, slot, 0) if slot < SLOT_COUNT => Scope::Slot(Slot(slot)),
        (2, 0, 0) => Scope::Group,
        _ => return None,
    };
    let index = through.0.checked_sub(u64::from(u32::from_le_bytes(*before)))?;
    Some((LogIndex(index), scope))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_said_is_read_and_nothing_else() {
        let (after, through, mut bytes) = (LogIndex(40), LogIndex(50), Vec::new());
        let expected = [
            (LogIndex(41), Scope::Key(u64::MAX)),
            (LogIndex(41), Scope::Slot(Slot(SLOT_COUNT - 1))),
            (LogIndex(50), Scope::Group),
        ];
        expected.into_iter().for_each(|item| push(&mut bytes, through, item));
        assert_eq!(items(through, &bytes).collect::<Vec<_>>(), expected);
        assert!(is_valid(after, through, &bytes) && is_valid(after, after, &[]));
        assert!(!is_valid(LogIndex(41), through, &bytes), "it is about an entry before the first one");
        assert!(!is_valid(after, LogIndex(39), &[]), "the last one is before the first");
        for len in (1..bytes.len()).filter(|len| !len.is_multiple_of(ITEM_BYTES)) {
            assert!(!is_valid(after, through, &bytes[..len]));
        }
        for (place, byte) in [(0, 10), (3, 1), (6, 3), (21, 0x40), (32 + 4, 1)] {
            let mut wrong = bytes.clone();
            wrong[place] = byte;
            assert!(!is_valid(after, through, &wrong), "byte {place}");
        }
    }
}
