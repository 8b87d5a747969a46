//! The *sections* of an instance: its maps and its two sets of timers. A copy gets each in pages, and then the items that have changed.
//!
//! # Format
//! A page is a sequence of items. An item is its key and its optional value, each as a byte string of `postcard`.

use core::any::Any;
use core::ops::Bound::{Excluded, Unbounded};
use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_bytes::Bytes;

use super::hasher::Hasher;
use crate::machine::command::items;
use crate::machine::keys::key::Key;
use crate::machine::keys::precopy::push_item_with;

/// After an entry that changes more, the section is copied anew.
const CHANGED_BYTES_MAX: usize = 256 << 10;
const MUST_SERIALIZE: &str = "the keys and values of a map must serialize";

/// A section that has left its field.
pub(in crate::machine::custom) type Detached = Box<dyn Any + Send>;

/// Frees one item at a time.
pub(in crate::machine::custom) type Freeing = Box<dyn ExactSizeIterator<Item = ()> + Send + Sync>;

/// A section, with keys and values as bytes. The methods of a map run the application's code, so they may panic.
pub trait Section {
    /// Returns how many items it has.
    fn item_count(&self) -> usize;

    /// Returns the sum of the hashes of its items, in constant time.
    fn items_digest(&mut self) -> u64;

    /// Returns its log of changed keys.
    fn changes(&mut self) -> &mut Changes;

    /// Appends the items after a key, until that takes `bytes`. Returns the last key, or `None` at the end.
    fn encode_after(&self, after: Option<&[u8]>, bytes: usize, out: &mut Vec<u8>) -> Option<Vec<u8>>;

    /// Appends one item, or its removal.
    fn encode_item(&self, key: &[u8], out: &mut Vec<u8>);

    /// Writes or removes an item. `None` if it is malformed.
    fn install_item(&mut self, key: &[u8], value: Option<&[u8]>) -> Option<()>;

    /// Takes its contents out, for [`Section::attach`] on a section of the same type.
    fn detach(&mut self) -> Detached;

    /// Replaces its contents.
    fn attach(&mut self, detached: Detached);

    /// Takes its items out.
    fn discard(&mut self) -> Freeing;
}

/// A key or value of a map: any type with `Serialize` and `Deserialize`.
pub trait Encode: Sized + Send + Sync + 'static {
    /// Appends its bytes.
    fn encode(&self, out: &mut Vec<u8>);

    /// Returns a hash of its bytes and of an earlier hash.
    fn hash_after(&self, earlier: u64) -> u64;

    /// Reads exactly these bytes.
    fn decode(bytes: &[u8]) -> Option<Self>;
}

impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> Encode for T {
    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        append(self, out);
    }

    #[inline]
    fn hash_after(&self, earlier: u64) -> u64 {
        postcard::serialize_with_flavor(self, Hasher::after(earlier)).expect(MUST_SERIALIZE)
    }

    #[inline]
    fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::take_from_bytes(bytes).ok().filter(|(_, rest)| rest.is_empty()).map(|(value, _)| value)
    }
}

/// A key or value of a machine that this program cannot run.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::machine::custom) struct Raw(Key);

impl Encode for Raw {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.0.as_bytes());
    }

    fn hash_after(&self, earlier: u64) -> u64 {
        let mut hasher = Hasher::after(earlier);
        hasher.push_all(self.0.as_bytes());
        hasher.finish()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        Some(Self(Key::new(bytes)))
    }
}

/// The keys that one entry has changed. They are logged only while a copy is in progress.
///
/// The *ticket* names the entry and the section. A map that the machine has replaced or moved no longer has it.
#[derive(Debug, Default)]
pub struct Changes {
    /// 0 if nothing is logged.
    ticket: u64,
    /// As items.
    keys: Vec<u8>,
}

impl Changes {
    pub(super) const NONE: Self = Self { ticket: 0, keys: Vec::new() };

    pub(in crate::machine::custom) fn begin(&mut self, ticket: u64) {
        self.ticket = ticket;
        self.keys.clear();
    }

    /// Returns the keys for [`keys_in`], or `None` if they are not known.
    pub(in crate::machine::custom) fn end(&mut self, ticket: u64) -> Option<Vec<u8>> {
        let ended = core::mem::take(self);
        (ended.ticket == ticket).then_some(ended.keys)
    }

    #[inline]
    pub(in crate::machine::custom) fn record(&mut self, key: &impl Encode) {
        if self.ticket != 0 {
            self.push(key);
        }
    }

    #[inline(never)]
    fn push(&mut self, key: &impl Encode) {
        // After a panic in the middle of a key, the changes are not known.
        let ticket = core::mem::take(&mut self.ticket);
        push_item_with(&mut self.keys, |out| key.encode(out));
        self.ticket = ticket;
        if self.keys.len() > CHANGED_BYTES_MAX {
            *self = Self::NONE;
        }
    }
}

/// They are no part of the state.
impl PartialEq for Changes {
    fn eq(&self, _other: &Self) -> bool {
        true
    }
}

pub(in crate::machine::custom) fn keys_in(changes: &[u8]) -> impl Iterator<Item = &[u8]> {
    items(changes)
}

/// Replaces `scratch` with a key and a value, and returns both.
#[inline]
fn encode_pair<'a>(scratch: &'a mut Vec<u8>, key: &impl Encode, value: &impl Encode) -> (&'a [u8], &'a [u8]) {
    scratch.clear();
    key.encode(scratch);
    let key_len = scratch.len();
    value.encode(scratch);
    scratch.split_at(key_len)
}

/// See [`Section::encode_after`].
pub(in crate::machine::custom) fn encode_after<K: Encode + Ord, V: Encode>(
    items: &BTreeMap<K, V>,
    after: Option<&[u8]>,
    bytes: usize,
    out: &mut Vec<u8>,
) -> Option<Vec<u8>> {
    let after = after.map(|key| K::decode(key).expect("a key of a map must deserialize"));
    let (start, mut scratch) = (out.len(), Vec::new());
    for (key, value) in items.range((after.map_or(Unbounded, Excluded), Unbounded)) {
        let (key, value) = encode_pair(&mut scratch, key, value);
        push(out, key, Some(value));
        if out.len() - start >= bytes {
            return Some(key.to_vec());
        }
    }
    None
}

/// See [`Section::encode_item`]. A key of another type is from before a change of version, and adds nothing.
pub(in crate::machine::custom) fn encode_item<K: Encode + Ord, V: Encode>(
    items: &BTreeMap<K, V>,
    key: &[u8],
    out: &mut Vec<u8>,
) {
    let Some(decoded) = K::decode(key) else { return };
    let Some(value) = items.get(&decoded) else { return push(out, key, None) };
    let mut scratch = Vec::new();
    let (key, value) = encode_pair(&mut scratch, &decoded, value);
    push(out, key, Some(value));
}

/// Installs the items of a page. `None` if one is malformed.
pub(in crate::machine::custom) fn install_items(section: &mut dyn Section, mut page: &[u8]) -> Option<()> {
    while !page.is_empty() {
        let ((key, value), rest) = postcard::take_from_bytes::<(&[u8], Option<&[u8]>)>(page).ok()?;
        section.install_item(key, value)?;
        page = rest;
    }
    Some(())
}

fn push(out: &mut Vec<u8>, key: &[u8], value: Option<&[u8]>) {
    append(&(Bytes::new(key), value.map(Bytes::new)), out);
}

#[inline]
fn append(value: &impl Serialize, out: &mut Vec<u8>) {
    postcard::to_extend(value, out).expect(MUST_SERIALIZE);
}
