//! Taking and installing the state of a group in chunks, in ascending (slot, key) order, while writes go on.
//!
//! The sender encodes the state of some keys right after it applied an entry; the receiver has by then applied the same
//! entries, to the keys it already covers. What is not covered yet is skipped by `Kv::covers`, because the chunk that
//! will bring it is taken later and has it inside. So nothing has to be kept for the receiver, and it converges at any
//! rate of writes. What is sent is checked against its digest as it is encoded: a replica whose memory is damaged gives that
//! to nobody.
//!
//! What a slot holds beside its keys, its *records*, is sent with the first keys of the slot, so that the writes that come while the
//! others are sent are judged alike; and once more, in place of all before, with the last ones: what a request was answered is kept
//! with its id, and may depend on a key that was not covered then.
//!
//! # Bounds
//! A chunk ends behind the key that takes it over the wanted size, so it is at most that plus one item and the records of one slot.
//!
//! # Source
//! `docs/replication.md`, "Snapshots".

use super::command::{items, push_item};
use super::key::Key;
use super::key_clock::KeyClock;
use super::kv::{Item, Kv, OwnedFields, OwnedValue, Value};
use super::state::State;
use super::table::Changed;
use crate::ids::Slot;
use crate::slots::{SlotRange, slot_of};
use crate::time::LogTime;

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

/// Where the next chunk starts.
#[derive(Clone, Debug, Hash)]
pub struct SnapshotCursor {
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

/// Memory is damaged: the bytes of a key do not have the digest that was kept of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a key does not have its digest any more")]
pub struct Damaged;

/// The key clock begins every chunk, once it is set.
const KEY_CLOCK: u8 = 16;
/// What follows in a chunk.
const TEXT: u8 = 1;
const HASH: u8 = 2;
/// Records of a slot follow, in place of those it has.
const RECORDS: u8 = 3;
const RECORD: u8 = 4;
/// All keys of a slot are there.
const END: u8 = 5;

impl SnapshotCursor {
    /// Creates a cursor before the first key.
    #[must_use]
    pub fn start() -> Self {
        Self { after: None }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let after = self.after.as_ref().map(|(slot, key)| (*slot, key.as_ref().map(Key::as_bytes)));
        postcard::to_allocvec(&after).expect("plain data")
    }

    /// Returns `None` unless the bytes are a cursor within these slots.
    pub(crate) fn decode(bytes: &[u8], slots: SlotRange) -> Option<Self> {
        let after: Option<(Slot, Option<&[u8]>)> = postcard::from_bytes(bytes).ok()?;
        let is_inside = after.is_none_or(|(slot, _)| slots.contains(slot));
        is_inside.then(|| Self { after: after.map(|(slot, key)| (slot, key.map(Key::new))) })
    }

    /// Appends the keys behind the cursor to `out` until it has grown by `wanted_bytes`; returns whether these were the
    /// last ones. At least one key is taken, if there is one.
    ///
    /// Cost: a look-up, and the copy and the digest of what is taken.
    ///
    /// # Errors
    /// A key is not what was written: see [`Damaged`].
    pub fn take(&mut self, state: &State, wanted_bytes: usize, out: &mut Vec<u8>) -> Result<bool, Damaged> {
        if state.key_clock().is_set() {
            out.push(KEY_CLOCK);
            state.key_clock().encode(out);
        }
        let start = out.len();
        let range = state.slots();
        let first = match &self.after {
            None => range.first.0,
            Some((slot, None)) => slot.0 + 1,
            Some((slot, Some(_))) => slot.0,
        };
        for slot in (first..=range.last.0).map(Slot) {
            let after = match &self.after {
                Some((at, Some(key))) if *at == slot => Some(key.clone()),
                Some(_) | None => None,
            };
            let is_begun = after.is_some();
            let pushed = push_keys(state.keys(), slot, after, wanted_bytes.saturating_sub(out.len() - start), out)?;
            if let Some(last) = pushed.last {
                self.after = Some((slot, Some(last)));
            }
            if state.has_records(slot) && (pushed.is_end || !is_begun) {
                if pushed.is_end {
                    push_slot(END, slot, out);
                    self.after = Some((slot, None));
                }
                push_records(state, slot, out).map_err(|Changed| Damaged)?;
            }
            if out.len() - start >= wanted_bytes {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn push_slot(tag: u8, slot: Slot, out: &mut Vec<u8>) {
    out.push(tag);
    out.extend_from_slice(&slot.0.to_le_bytes());
}

fn push_records(state: &State, slot: Slot, out: &mut Vec<u8>) -> Result<(), Changed> {
    push_slot(RECORDS, slot, out);
    state.take_records(slot, |kind, name, bytes| {
        out.extend_from_slice(&[RECORD, kind]);
        push_item(out, name);
        push_item(out, bytes);
    })
}

/// What was taken of the keys of a slot.
struct Pushed {
    last: Option<Key>,
    /// Whether there are no others behind them.
    is_end: bool,
}

/// Appends the keys of a slot behind `after` until `room` is taken; at least one, if there is one.
fn push_keys(kv: &Kv, slot: Slot, after: Option<Key>, room: usize, out: &mut Vec<u8>) -> Result<Pushed, Damaged> {
    let start = out.len();
    let mut last = None;
    let mut is_end = true;
    for item in kv.table(slot).sorted_after(after.as_ref().map(Key::as_bytes)) {
        if item.checked_digest().is_none() {
            return Err(Damaged);
        }
        let name = item.deadline().map_or(0, |deadline| kv.deadline_name(slot, item.key(), deadline));
        push_key(out, item, name);
        last = Some(item.key());
        if out.len() - start >= room {
            is_end = false;
            break;
        }
    }
    Ok(Pushed { last: last.map(Key::new), is_end })
}

fn push_key(out: &mut Vec<u8>, item: &Item, deadline_name: i64) {
    out.push(if let Value::Hash(_) = item.value() { HASH } else { TEXT });
    push_item(out, item.key());
    out.extend_from_slice(&item.deadline().map_or(0, |deadline| deadline.0).to_le_bytes());
    out.extend_from_slice(&deadline_name.to_le_bytes());
    match item.value() {
        Value::Text(text) => push_item(out, text),
        Value::Hash(fields) => {
            let count = u32::try_from(fields.len()).expect("memory ends long before 2^32 fields");
            out.extend_from_slice(&count.to_le_bytes());
            fields.encode(out);
        }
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
                END => {
                    let (slot, behind) = self.split_slot(behind)?;
                    if !self.keys_mut().cover_slot(slot) {
                        return Err(InstallError::OutOfOrder);
                    }
                    behind
                }
                RECORDS => {
                    let (slot, behind) = self.split_slot(behind)?;
                    if !self.keys().coverage().reaches(slot) {
                        return Err(InstallError::OutOfOrder);
                    }
                    self.clear_records(slot);
                    records_of = Some(slot);
                    behind
                }
                RECORD => {
                    let slot = records_of.ok_or(InstallError::OutOfOrder)?;
                    self.install_record_at(slot, behind).ok_or(InstallError::Malformed)?
                }
                TEXT | HASH => self.keys_mut().install_key(tag, behind).ok_or(InstallError::Malformed)??,
                _ => return Err(InstallError::Malformed),
            };
        }
        if is_last {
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
        let (deadline, rest) = rest.split_first_chunk::<8>()?;
        let (name, rest) = rest.split_first_chunk::<8>()?;
        let deadline = Some(LogTime(u64::from_le_bytes(*deadline))).filter(|deadline| deadline.0 != 0);
        let (item, rest) = if tag == TEXT {
            let (text, rest) = split_item(rest)?;
            (Item::text(key, text, deadline), rest)
        } else {
            let (count, rest) = rest.split_first_chunk::<4>()?;
            let (fields, rest) = OwnedFields::decode(rest, u32::from_le_bytes(*count) as usize)?;
            if fields.view().len() == 0 {
                return None;
            }
            (Item::new(key, OwnedValue::Hash(fields), deadline), rest)
        };
        let slot = slot_of(key);
        if !self.slots().contains(slot) || self.coverage().includes(slot, key) {
            return Some(Err(InstallError::OutOfOrder));
        }
        *self.coverage_mut() = Coverage::Through(Some((slot, Some(Key::new(key)))));
        self.insert_in(slot, key, item);
        if deadline.is_some() {
            self.name_deadline(slot, key, i64::from_le_bytes(*name));
        }
        Some(Ok(rest))
    }
}

fn split_item(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let item = items(bytes).next()?;
    Some((item, &bytes[size_of::<u32>() + item.len()..]))
}
