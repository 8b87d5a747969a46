//! Taking and installing the state of a group in chunks, in ascending (slot, key) order, while writes go on.
//!
//! The sender encodes some keys right after applying an entry. By then the receiver has applied the same entries to the
//! keys that it already covers. `Kv::covers` skips writes to other keys, because a later chunk will include them. So
//! nothing is buffered for the receiver, and it converges at any write rate. Data is checked against its digest as it
//! is encoded, so corruption does not spread.
//!
//! A slot's *records* (everything but its keys) are sent with its first keys, so that both replicas decide alike on
//! writes during the transfer. They are sent again with its last keys, replacing the first copy, because a stored reply
//! may depend on a key that was not yet covered.
//!
//! What is larger than a chunk is pre-copied over many. A large value counts as
//! not covered until its last step. Large records come before the first key of their slot, and instead of the second copy,
//! those that change are sent again until the slot ends.
//!
//! # Bounds
//! A chunk ends behind the string, field or record that takes it over the wanted size. Small records of one slot and the credit of
//! pre-copies come on top. A chunk has no upper limit:
//! it may hold an instance without maps, of any size, or have an allowance for a slot that outruns the copy. Peers get a long one in pieces.
//!
//! # Source
//! `docs/snapshots.md`.

mod allowance;
mod pieces;
mod sender;

use crate::base::ids::Slot;
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::LogTime;
use crate::machine::keys::coverage::{Coverage, Position};
use crate::machine::keys::key::Key;
use crate::machine::keys::key_clock::KeyClock;
use crate::machine::keys::kv::{Item, Kind, Kv, OwnedCollection, OwnedFields, OwnedValue};
use crate::machine::keys::precopy::{Step, split_item};
use crate::machine::receipts::Receipts;
use crate::machine::state::State;
use crate::machine::table::numbers;

pub use crate::machine::keys::stored::Damaged;
pub(crate) use pieces::{Assembly, Pieces};
pub use sender::{SnapshotSender, Taken};

/// Where the next chunk starts.
#[derive(Clone, Debug, Hash)]
pub(crate) struct SnapshotCursor {
    /// The last key sent, or the last slot that was sent as a whole, if any.
    after: Option<Position>,
}

/// Why a chunk could not be installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InstallError {
    /// The bytes are not a chunk.
    #[error("malformed chunk")]
    Malformed,
    /// A key is of another group, or not behind those installed.
    #[error("a key of the chunk is out of order or of another group")]
    OutOfOrder,
}

/// The key clock begins every chunk, once it is set.
const KEY_CLOCK: u8 = 16;
/// The receipts end the last chunk, if there are any.
const RECEIPTS: u8 = 17;
/// What follows in a chunk.
const TEXT: u8 = 1;
const HASH: u8 = 2;
/// Records of a slot follow, in place of those it has.
const RECORDS: u8 = 3;
const RECORD: u8 = 4;
/// All keys of a slot are there.
const END: u8 = 5;
/// The type and key of a value that comes in steps.
const VALUE_BEGIN: u8 = 6;
const VALUE_STEP: u8 = 7;
/// The value is complete; its deadline and digest follow.
const VALUE_END: u8 = 8;
/// Its key was removed meanwhile. A key that was replaced is sent again instead.
const VALUE_GONE: u8 = 9;
/// A step of the records of a slot.
const PARTS: u8 = 10;
/// They are current.
const PARTS_END: u8 = 11;
/// A set, sorted set, list or stream. After [`VALUE_BEGIN`], its kind precedes the key.
const COLLECTION: u8 = 12;
/// As [`TEXT`], for a string that is digested in blocks.
const BITMAP: u8 = 24;
/// The rest of the message is a [piece](pieces) of a chunk, or its last one. Pieces are never stored.
const PIECE: u8 = 25;
const LAST_PIECE: u8 = 26;

impl SnapshotCursor {
    /// Creates a cursor before the first key.
    #[must_use]
    pub(crate) fn start() -> Self {
        Self { after: None }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let after = self.after.as_ref().map(|(slot, key)| (*slot, key.as_ref().map(Key::as_bytes)));
        postcard::to_vec(&after).expect("plain data")
    }

    /// Returns `None` unless the bytes are a cursor within these slots.
    pub(crate) fn decode(bytes: &[u8], slots: SlotRange) -> Option<Self> {
        let after: Option<(Slot, Option<&[u8]>)> = postcard::from_bytes(bytes).ok()?;
        let is_inside = after.is_none_or(|(slot, _)| slots.contains(slot));
        is_inside.then(|| Self { after: after.map(|(slot, key)| (slot, key.map(Key::new))) })
    }

    /// Returns the number of the first slot that is not known to be complete.
    fn next_slot(&self, slots: SlotRange) -> u16 {
        self.after.as_ref().map_or(slots.first.0, |(slot, key)| slot.0 + u16::from(key.is_none()))
    }

    /// Returns the last key sent, if it is in `slot`.
    fn key_in(&self, slot: Slot) -> Option<&[u8]> {
        self.after.as_ref().filter(|(at, _)| *at == slot)?.1.as_ref().map(Key::as_bytes)
    }
}

impl State {
    /// Installs one chunk behind those installed before. `is_last`: from now on every key is covered.
    ///
    /// # Errors
    /// The bytes are hostile: they are refused if they are malformed, and the state must then be thrown away.
    pub fn install(&mut self, chunk: &[u8], is_last: bool) -> Result<(), InstallError> {
        let mut rest = chunk;
        let mut records_of = None;
        while let Some((&tag, behind)) = rest.split_first() {
            rest = match tag {
                KEY_CLOCK => {
                    let (clock, behind) = KeyClock::decode(behind).ok_or(InstallError::Malformed)?;
                    self.set_key_clock(clock);
                    behind
                }
                RECEIPTS => {
                    let (receipts, behind) = Receipts::decode(behind).ok_or(InstallError::Malformed)?;
                    self.set_receipts(receipts);
                    behind
                }
                END => {
                    let (slot, behind) = self.split_slot(behind)?;
                    if !self.keys_mut().cover_slot(slot) {
                        return Err(InstallError::OutOfOrder);
                    }
                    behind
                }
                RECORDS | PARTS_END => {
                    let (slot, behind) = self.split_slot(behind)?;
                    if !self.keys().coverage().reaches(slot) {
                        return Err(InstallError::OutOfOrder);
                    }
                    if tag == RECORDS {
                        self.clear_records(slot);
                    } else {
                        self.finish_parts().ok_or(InstallError::Malformed)?;
                    }
                    records_of = Some(slot);
                    behind
                }
                RECORD => {
                    let slot = records_of.ok_or(InstallError::OutOfOrder)?;
                    self.install_record_at(slot, behind).ok_or(InstallError::Malformed)?
                }
                TEXT | BITMAP | HASH | COLLECTION => {
                    self.keys_mut().install_key(tag, behind).ok_or(InstallError::Malformed)??
                }
                PARTS => {
                    let (slot, behind) = self.split_slot(behind)?;
                    let (step, behind) = Step::split(behind).ok_or(InstallError::Malformed)?;
                    self.install_parts(slot, step).ok_or(InstallError::Malformed)?;
                    behind
                }
                VALUE_BEGIN => self.keys_mut().begin_value(behind)?,
                _ => self.keys_mut().continue_value(tag, behind).ok_or(InstallError::Malformed)?,
            };
        }
        if is_last {
            // The checkpoint of a corrupt replica ends anywhere.
            self.keys_mut().discard_incoming();
            *self.keys_mut().coverage_mut() = Coverage::All;
        }
        Ok(())
    }

    fn split_slot<'a>(&self, chunk: &'a [u8]) -> Result<(Slot, &'a [u8]), InstallError> {
        let (number, rest) = chunk.split_first_chunk::<2>().ok_or(InstallError::Malformed)?;
        let slot = Slot(u16::from_le_bytes(*number));
        if self.slots().contains(slot) { Ok((slot, rest)) } else { Err(InstallError::OutOfOrder) }
    }

    fn install_record_at<'a>(&mut self, slot: Slot, chunk: &'a [u8]) -> Option<&'a [u8]> {
        let (&kind, rest) = chunk.split_first()?;
        let (name, rest) = split_item(rest)?;
        let (bytes, rest) = split_item(rest)?;
        self.install_record(slot, kind, name, bytes).then_some(rest)
    }
}

impl Kv {
    /// Covers a slot to its end; returns whether it was not yet.
    fn cover_slot(&mut self, slot: Slot) -> bool {
        let Coverage::Through(through) = self.coverage_mut() else { return false };
        let is_new = through.as_ref().is_none_or(|(last, key)| *last < slot || (*last == slot && key.is_some()));
        if is_new {
            *through = Some((slot, None));
        }
        is_new
    }

    /// Installs the key at the front of `chunk`, whose tag was read; returns what stands behind it.
    fn install_key<'a>(&mut self, tag: u8, chunk: &'a [u8]) -> Option<Result<&'a [u8], InstallError>> {
        let (key, rest) = split_item(chunk)?;
        let ([deadline, name], rest) = numbers(rest)?;
        let deadline = deadline_from(deadline);
        let (item, rest) = if tag == TEXT {
            let (text, rest) = split_item(rest)?;
            (Item::text(key, text, deadline), rest)
        } else if tag == BITMAP {
            let (text, rest) = split_item(rest)?;
            (Item::text(key, text, deadline).into_blocks()?, rest)
        } else if tag == COLLECTION {
            let (records, rest) = split_item(rest)?;
            (Item::new(key, OwnedValue::Collection(OwnedCollection::decode(records)?), deadline), rest)
        } else {
            let (count, rest) = rest.split_first_chunk::<4>()?;
            let (fields, rest) = OwnedFields::decode(rest, u32::from_le_bytes(*count) as usize)?;
            if fields.view().len() == 0 {
                return None;
            }
            (Item::new(key, OwnedValue::Hash(fields), deadline), rest)
        };
        Some(self.advance_coverage(key).map(|slot| self.install_item((slot, key), item, name)).and(Ok(rest)))
    }

    /// Accepts the next key, a gap, or the incoming key again. Returns its slot.
    fn advance_coverage(&mut self, key: &[u8]) -> Result<Slot, InstallError> {
        let slot = slot_of(key);
        if self.incoming_key().is_none() && self.close_gap(key) {
            return Ok(slot);
        }
        match self.incoming_key() {
            Some(incoming) if incoming == key => self.discard_incoming(),
            None if self.slots().contains(slot) && !self.coverage().includes(slot, key) => {
                *self.coverage_mut() = Coverage::Through(Some((slot, Some(Key::new(key)))));
            }
            Some(_) | None => return Err(InstallError::OutOfOrder),
        }
        Ok(slot)
    }

    fn install_item(&mut self, (slot, key): (Slot, &[u8]), item: Item, deadline_name: u64) {
        self.insert_in(slot, key, item, Some(deadline_name.cast_signed()));
    }

    fn begin_value<'a>(&mut self, chunk: &'a [u8]) -> Result<&'a [u8], InstallError> {
        let (kind, rest) = match chunk {
            [HASH, rest @ ..] => (None, rest),
            [COLLECTION, kind, rest @ ..] if let Some(kind) = Kind::decode(*kind) => (Some(kind), rest),
            _ => return Err(InstallError::Malformed),
        };
        let (key, rest) = split_item(rest).ok_or(InstallError::Malformed)?;
        self.advance_coverage(key)?;
        self.begin_incoming(key, kind);
        Ok(rest)
    }

    /// Handles a tag about the incoming value; returns the rest of `chunk`.
    fn continue_value<'a>(&mut self, tag: u8, chunk: &'a [u8]) -> Option<&'a [u8]> {
        let slot = slot_of(self.incoming_key()?);
        match tag {
            VALUE_STEP => Step::split(chunk).and_then(|(step, rest)| self.continue_incoming(step).and(Some(rest))),
            VALUE_END => {
                let ([deadline, name, digest], rest) = numbers(chunk)?;
                let (key, item) = self.take_incoming(deadline_from(deadline))?;
                self.install_item((slot, key.as_bytes()), item, name);
                (self.item(key.as_bytes())?.digest() == digest).then_some(rest)
            }
            VALUE_GONE => {
                self.discard_incoming();
                Some(chunk)
            }
            _ => None,
        }
    }
}

fn deadline_from(encoded: u64) -> Option<LogTime> {
    (encoded != 0).then_some(LogTime(encoded))
}

#[cfg(test)]
mod tests;
