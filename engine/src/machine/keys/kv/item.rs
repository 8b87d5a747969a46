//! One key with its value and metadata, in a single allocation unless it is large.
//!
//! ```text
//!  0        8            12        13      14
//!  ┌────────┬────────────┬─────────┬───────┬─────┬─────────────────────────────┬───────┐
//!  │ digest │ changed_at │ key_len │ flags │ key │ deadline and handle, if any │ value │
//!  └────────┴────────────┴─────────┴───────┴─────┴─────────────────────────────┴───────┘
//! ```
//!
//! This layout is private to a process; snapshots and digests do not depend on it.

use super::collection::{Collection, Kind, OwnedCollection};
use super::deadlines::Handle;
use super::fields::{Fields, OwnedFields, PACKED_BYTES_MAX};
use super::garbage::Discarded;
use super::overwrite;
use super::relocation::Stripes;
use crate::base::ids::LogIndex;
use crate::base::time::LogTime;
use crate::util::sync::hardware::touch;
use crate::util::sync::thin::{Pointee, Thin};

const CHANGED_AT: usize = 8;
const KEY_LEN_AT: usize = 12;
const FLAGS_AT: usize = 13;
const HEAD_BYTES: usize = 14;
const DEADLINE_BYTES: usize = size_of::<u64>();
const HANDLE_BYTES: usize = size_of::<Handle>();
const IS_HASH: u8 = 1;
const HAS_DEADLINE: u8 = 2;
/// The bits above hold the [`Kind`] of a collection.
const KIND_SHIFT: u8 = 2;
/// The low bits of the index of an item's last change that are kept.
const CHANGED_MASK: u64 = (1 << 32) - 1;

/// A longer value has an allocation of its own, so that it can grow in place.
const FLAT_VALUE_BYTES_MAX: usize = PACKED_BYTES_MAX;

#[derive(Clone, Debug)]
pub(crate) struct Item(Thin<Large>);

#[derive(Clone, Debug)]
struct Large {
    stamp: Stamp,
    key: Box<[u8]>,
    value: OwnedValue,
    deadline: Option<LogTime>,
    /// Meaningless without a deadline.
    handle: Handle,
    /// Set for a string that is digested in [blocks](super::blocks).
    block_sum: Option<u64>,
}

/// The digest, and the low bits of the index of the last change.
type Stamp = [u8; KEY_LEN_AT];

#[inline]
fn stamp_of(digest: u64, changed_at: LogIndex) -> Stamp {
    let mut stamp = Stamp::default();
    stamp[..CHANGED_AT].copy_from_slice(&digest.to_le_bytes());
    stamp[CHANGED_AT..].copy_from_slice(&changed_at.0.to_le_bytes()[..KEY_LEN_AT - CHANGED_AT]);
    stamp
}

#[inline]
fn digest_in(stamp: &Stamp) -> u64 {
    u64::from_le_bytes(*stamp.first_chunk().expect("8 of 12 bytes"))
}

/// The value of an item.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Value<'a> {
    Text(&'a [u8]),
    Hash(Fields<'a>),
    Collection(Collection<'a>),
}

/// A value that is being built or changed.
#[derive(Clone, Debug)]
pub(crate) enum OwnedValue {
    Text(Vec<u8>),
    Hash(OwnedFields),
    Collection(OwnedCollection),
}

impl<'a> Value<'a> {
    /// Returns the collection, if it is of this kind.
    pub(crate) fn collection(self, kind: Kind) -> Option<Collection<'a>> {
        if let Self::Collection(collection) = self { Some(collection).filter(|it| it.kind() == kind) } else { None }
    }

    pub(crate) fn type_name(self) -> &'static str {
        match self {
            Self::Text(_) => "string",
            Self::Hash(_) => "hash",
            Self::Collection(collection) => collection.kind().name(),
        }
    }

    /// Returns the bytes that count against the memory limit.
    pub(crate) fn len_bytes(self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Hash(fields) => fields.len_bytes(),
            Self::Collection(collection) => collection.len_bytes(),
        }
    }
}

impl OwnedValue {
    pub(super) fn view(&self) -> Value<'_> {
        match self {
            Self::Text(text) => Value::Text(text),
            Self::Hash(fields) => Value::Hash(fields.view()),
            Self::Collection(collection) => Value::Collection(collection.view()),
        }
    }

    /// Empties a value of more than about `count` pages, and returns them.
    #[inline]
    pub(super) fn take_pages_over(&mut self, count: usize) -> Option<Discarded> {
        match self {
            Self::Text(_) => None,
            Self::Hash(fields) => fields.take_pages_over(count),
            Self::Collection(collection) => (collection.view().len_bytes() >> 10 > count).then(|| collection.discard()),
        }
    }
}

/// Returns the flags and the value bytes of a flat item, or `None` if the key or value does not fit one.
#[inline]
fn flat_parts<'a>(key_len: usize, value: Value<'a>, deadline: Option<LogTime>) -> Option<(u8, &'a [u8])> {
    let (kind, bytes) = match value {
        Value::Text(text) => (0, text),
        Value::Hash(fields) => (IS_HASH, fields.packed()?),
        Value::Collection(collection) => ((collection.kind() as u8) << KIND_SHIFT, collection.packed()?),
    };
    let fits = key_len <= usize::from(u8::MAX) && bytes.len() <= FLAT_VALUE_BYTES_MAX;
    fits.then_some((kind | if deadline.is_some() { HAS_DEADLINE } else { 0 }, bytes))
}

#[inline]
fn key_end(flat: &[u8]) -> usize {
    HEAD_BYTES + usize::from(flat[KEY_LEN_AT])
}

#[inline]
fn value_start(flat: &[u8]) -> usize {
    key_end(flat) + if flat[FLAGS_AT] & HAS_DEADLINE == 0 { 0 } else { DEADLINE_BYTES + HANDLE_BYTES }
}

#[inline]
fn flat_value(flat: &[u8]) -> Value<'_> {
    let bytes = &flat[value_start(flat)..];
    match flat[FLAGS_AT] & !HAS_DEADLINE {
        0 => Value::Text(bytes),
        flags if let Some(kind) = Kind::decode(flags >> KIND_SHIFT) => {
            Value::Collection(Collection::Packed(kind, bytes))
        }
        _ => Value::Hash(Fields::Packed(bytes)),
    }
}

impl Item {
    /// Creates an item with the digest 0.
    pub(crate) fn new(key: &[u8], value: OwnedValue, deadline: Option<LogTime>) -> Self {
        Self::flat(key, value.view(), deadline).unwrap_or_else(|| {
            Self(Thin::boxed(Large {
                stamp: Stamp::default(),
                key: key.into(),
                value,
                deadline,
                handle: 0,
                block_sum: None,
            }))
        })
    }

    /// As [`Item::new`], with one allocation for a short text.
    pub(crate) fn text(key: &[u8], text: &[u8], deadline: Option<LogTime>) -> Self {
        Self::flat(key, Value::Text(text), deadline)
            .unwrap_or_else(|| Self::new(key, OwnedValue::Text(text.into()), deadline))
    }

    fn flat(key: &[u8], value: Value<'_>, deadline: Option<LogTime>) -> Option<Self> {
        let (flags, value) = flat_parts(key.len(), value, deadline)?;
        let mut head = [0; HEAD_BYTES];
        (head[KEY_LEN_AT], head[FLAGS_AT]) = (u8::try_from(key.len()).ok()?, flags);
        let deadline = deadline.map(|deadline| {
            let mut bytes = [0; DEADLINE_BYTES + HANDLE_BYTES];
            bytes[..DEADLINE_BYTES].copy_from_slice(&deadline.0.to_le_bytes());
            bytes
        });
        Some(Self(Thin::concat([&head, key, deadline.as_slice().as_flattened(), value])))
    }

    // ---- changes; none of them computes the digest ----

    /// Sets a text and the deadline. Allocates nothing if the lengths stay the same.
    #[inline]
    pub(super) fn set_text(&mut self, text: &[u8], deadline: Option<LogTime>) {
        if let Pointee::Boxed(large) = self.0.get_mut()
            && let OwnedValue::Text(old) = &mut large.value
            && flat_parts(large.key.len(), Value::Text(text), deadline).is_none()
        {
            overwrite(old, text);
            large.block_sum = None;
            large.deadline = deadline;
        } else if !self.try_overwrite(Value::Text(text), deadline) {
            self.replace(Self::text(self.key(), text, deadline));
        }
    }

    /// Returns the stamp and the text of a flat item without a deadline.
    #[inline]
    fn plain_parts(&mut self) -> Option<(&mut Stamp, &mut [u8])> {
        let Pointee::Bytes(flat) = self.0.get_mut() else { return None };
        let (stamp, [key_len, 0, rest @ ..]) = flat.split_first_chunk_mut()? else { return None };
        Some((stamp, rest.get_mut(usize::from(*key_len)..)?))
    }

    /// Replaces a short text without a deadline by one of the same length, and the stamp. Returns the former digest; `None` if the
    /// item is of another kind, and unchanged.
    #[inline]
    pub(super) fn try_swap_text(&mut self, text: &[u8], digest: u64, changed_at: LogIndex) -> Option<u64> {
        let (stamp, old) = self.plain_parts().filter(|(_, old)| old.len() == text.len())?;
        let before = core::mem::replace(stamp, stamp_of(digest, changed_at));
        old.copy_from_slice(text);
        Some(digest_in(&before))
    }

    pub(super) fn set_deadline(&mut self, deadline: Option<LogTime>) {
        match self.0.get_mut() {
            Pointee::Boxed(large) => large.deadline = deadline,
            Pointee::Bytes(flat) => {
                let field = key_end(flat)..value_start(flat);
                match (flat[field].first_chunk_mut::<DEADLINE_BYTES>(), deadline) {
                    (Some(bytes), Some(deadline)) => *bytes = deadline.0.to_le_bytes(),
                    _ => self.replace(Self::flat(self.key(), self.value(), deadline).expect("it was flat before")),
                }
            }
        }
    }

    /// Records where the index holds its deadline. Other changes keep the handle for as long as there is a deadline.
    pub(super) fn set_handle(&mut self, handle: Handle) {
        match self.0.get_mut() {
            Pointee::Boxed(large) => large.handle = handle,
            Pointee::Bytes(flat) => {
                let field = key_end(flat)..value_start(flat);
                if let Some(bytes) = flat[field].last_chunk_mut::<HANDLE_BYTES>() {
                    *bytes = handle.to_le_bytes();
                }
            }
        }
    }

    /// Changes the value. Cost: two copies of a flat value, none of a large one.
    pub(super) fn edit<R>(&mut self, edit: impl FnOnce(&mut OwnedValue) -> R) -> R {
        let mut value = match self.0.get_mut() {
            Pointee::Boxed(large) => return edit(&mut large.value),
            Pointee::Bytes(flat) => Self::unpack(flat),
        };
        let result = edit(&mut value);
        self.repack(value);
        result
    }

    #[inline]
    fn unpack(flat: &[u8]) -> OwnedValue {
        match flat_value(flat) {
            Value::Text(text) => OwnedValue::Text(text.into()),
            Value::Hash(_) => OwnedValue::Hash(OwnedFields::from_packed(&flat[value_start(flat)..])),
            Value::Collection(it) => OwnedValue::Collection(OwnedCollection::from_packed(it.kind(), it.packed())),
        }
    }

    #[inline]
    fn repack(&mut self, value: OwnedValue) {
        let deadline = self.deadline();
        if !self.try_overwrite(value.view(), deadline) {
            self.replace(Self::new(self.key(), value, deadline));
        }
    }

    #[inline]
    fn try_overwrite(&mut self, value: Value<'_>, deadline: Option<LogTime>) -> bool {
        let Pointee::Bytes(flat) = self.0.get_mut() else { return false };
        let start = value_start(flat);
        let fits = |(flags, bytes): &(u8, &[u8])| *flags == flat[FLAGS_AT] && start + bytes.len() == flat.len();
        let Some((_, bytes)) = flat_parts(0, value, deadline).filter(fits) else { return false };
        flat[start..].copy_from_slice(bytes);
        if let Some(deadline) = deadline {
            flat[start - HANDLE_BYTES - DEADLINE_BYTES..start - HANDLE_BYTES]
                .copy_from_slice(&deadline.0.to_le_bytes());
        }
        true
    }

    /// See [`OwnedValue::take_pages_over`].
    #[inline]
    pub(super) fn take_pages_over(&mut self, count: usize) -> Option<Discarded> {
        let Pointee::Boxed(large) = self.0.get_mut() else { return None };
        large.value.take_pages_over(count)
    }

    /// Copies what `stripes` selects, of a collection from `rank` on. Returns whether the budget has sufficed.
    pub(super) fn relocate(&mut self, stripes: &mut Stripes<'_>, rank: &mut usize) -> bool {
        let large = match self.0.get_mut() {
            Pointee::Boxed(large) => large,
            Pointee::Bytes(flat) => {
                if stripes.selects(flat) {
                    self.0 = self.0.clone();
                }
                return true;
            }
        };
        let is_done = match &mut large.value {
            OwnedValue::Text(text) => {
                if stripes.selects(text) {
                    // A smaller block would not fit the holes that earlier copies have left, and their pages stay resident
                    // until the pass ends.
                    let mut moved = Vec::with_capacity(text.capacity());
                    moved.extend_from_slice(text);
                    *text = moved;
                }
                true
            }
            OwnedValue::Collection(collection) => collection.relocate(stripes, rank),
            OwnedValue::Hash(_) => true,
        };
        if stripes.selects(&large.key) {
            large.key = large.key.clone();
        }
        if stripes.selects(&large.stamp) {
            // Not a clone, which would copy the value and end the tracking for snapshots.
            let value = core::mem::replace(&mut large.value, OwnedValue::Text(Vec::new()));
            let moved = Large { key: core::mem::take(&mut large.key), value, ..*large };
            self.0 = Thin::boxed(moved);
        }
        is_done
    }

    fn replace(&mut self, mut new: Self) {
        *new.stamp_mut() = *self.stamp();
        if let Some((_, handle)) = self.indexed() {
            new.set_handle(handle);
        }
        *self = new;
    }

    /// Records what the item adds to the digest, and the entry that changed it.
    #[inline]
    pub(super) fn set_stamp(&mut self, digest: u64, changed_at: LogIndex) {
        *self.stamp_mut() = stamp_of(digest, changed_at);
    }

    #[inline]
    fn stamp_mut(&mut self) -> &mut Stamp {
        match self.0.get_mut() {
            Pointee::Bytes(flat) => flat.first_chunk_mut().expect("it starts with a head"),
            Pointee::Boxed(large) => &mut large.stamp,
        }
    }

    #[inline]
    pub(super) fn set_block_sum(&mut self, sum: Option<u64>) {
        if let Pointee::Boxed(large) = self.0.get_mut() {
            large.block_sum = sum;
        }
    }

    // ---- queries ----

    #[inline]
    pub(in crate::machine) fn block_sum(&self) -> Option<u64> {
        if let Pointee::Boxed(large) = self.0.get() { large.block_sum } else { None }
    }

    #[inline]
    fn stamp(&self) -> &Stamp {
        match self.0.get() {
            Pointee::Bytes(flat) => flat.first_chunk().expect("it starts with a head"),
            Pointee::Boxed(large) => &large.stamp,
        }
    }

    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        match self.0.get() {
            Pointee::Bytes(flat) => &flat[HEAD_BYTES..key_end(flat)],
            Pointee::Boxed(large) => &large.key,
        }
    }

    #[inline]
    pub(crate) fn value(&self) -> Value<'_> {
        match self.0.get() {
            Pointee::Bytes(flat) => flat_value(flat),
            Pointee::Boxed(large) => large.value.view(),
        }
    }

    #[inline]
    pub(crate) fn deadline(&self) -> Option<LogTime> {
        match self.0.get() {
            Pointee::Bytes(flat) => {
                flat[key_end(flat)..value_start(flat)].first_chunk().map(|at| LogTime(u64::from_le_bytes(*at)))
            }
            Pointee::Boxed(large) => large.deadline,
        }
    }

    /// Returns the deadline and its handle in the index.
    #[inline]
    pub(super) fn indexed(&self) -> Option<(LogTime, Handle)> {
        let deadline = self.deadline()?;
        let handle = match self.0.get() {
            Pointee::Bytes(flat) => Handle::from_le_bytes(*flat[..value_start(flat)].last_chunk()?),
            Pointee::Boxed(large) => large.handle,
        };
        Some((deadline, handle))
    }

    /// Returns the digest as of the last [`Item::set_stamp`].
    #[inline]
    pub(in crate::machine) fn digest(&self) -> u64 {
        digest_in(self.stamp())
    }

    /// Returns the entry of the last change, or a later one if that was 2^32 entries before `current`.
    pub(super) fn changed_at(&self, current: LogIndex) -> LogIndex {
        let low = u64::from_le_bytes(*self.stamp().last_chunk().expect("8 of 12 bytes")) >> 32;
        LogIndex(current.0.saturating_sub(current.0.wrapping_sub(low) & CHANGED_MASK))
    }

    /// Returns its collection, unless that is packed.
    #[inline]
    pub(super) fn owned_collection(&self) -> Option<&OwnedCollection> {
        match self.0.get() {
            Pointee::Boxed(Large { value: OwnedValue::Collection(collection), .. }) => Some(collection),
            Pointee::Boxed(_) | Pointee::Bytes(_) => None,
        }
    }

    /// Loads the head.
    #[inline]
    pub(super) fn prefetch_head(&self) {
        self.0.touch();
    }

    /// Loads a typical key and value, once the head is there.
    #[inline]
    pub(super) fn prefetch_rest(&self) {
        match self.0.get() {
            Pointee::Bytes(flat) => [62, 126].into_iter().for_each(|at| touch(&flat[at.min(flat.len() - 1)])),
            Pointee::Boxed(large) => touch(&*large.key),
        }
    }
}
