//! Which keys a replica holds while it installs a snapshot.

use super::key::Key;
use crate::base::ids::Slot;

/// Which keys of a group are installed.
#[derive(Clone, Debug, Hash)]
pub(crate) enum Coverage {
    /// All of them: the normal state.
    All,
    /// Those up to and with this position; `None` for none.
    Through(Option<Position>),
}

/// A position in (slot, key) order: a key, or the end of a slot.
pub(crate) type Position = (Slot, Option<Key>);

impl Coverage {
    /// Whether anything of a slot is installed. What is done to the records of others is part of what will be.
    pub(crate) fn reaches(&self, slot: Slot) -> bool {
        match self {
            Self::All => true,
            Self::Through(through) => through.as_ref().is_some_and(|(last, _)| slot <= *last),
        }
    }

    pub(crate) fn includes(&self, slot: Slot, key: &[u8]) -> bool {
        match self {
            Self::All => true,
            Self::Through(None) => false,
            Self::Through(Some((last_slot, None))) => slot <= *last_slot,
            Self::Through(Some((last_slot, Some(last_key)))) => (slot, key) <= (*last_slot, last_key.as_bytes()),
        }
    }
}
