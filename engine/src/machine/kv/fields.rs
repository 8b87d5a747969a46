//! The fields of a hash, sorted by name: packed into one buffer while they are few, in a tree otherwise.

use std::collections::BTreeMap;

use super::{FIELD_OVERHEAD_BYTES, digest_of_field, overwrite};
use crate::machine::key::Key;

/// Every write copies and digests a packed hash, and every read walks it.
pub(super) const PACKED_BYTES_MAX: usize = 2048;
const PACKED_LEN_MAX: usize = 32;
/// The lengths of a packed field and its value, 16 bits each.
const LENGTHS_BYTES: usize = 4;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Fields<'a> {
    Packed(&'a [u8]),
    Tree(&'a Tree),
}

#[derive(Clone, Debug)]
pub(crate) enum OwnedFields {
    Packed(Vec<u8>),
    Tree(Tree),
}

pub(super) type FieldTree = BTreeMap<Key, Vec<u8>>;

#[derive(Clone, Debug, Default)]
pub(crate) struct Tree {
    fields: FieldTree,
    /// Wrapping sum of the digests of all fields.
    digest: u64,
    len_bytes: usize,
}

fn unpack(mut bytes: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    core::iter::from_fn(move || {
        let (&[a, b, c, d], rest) = bytes.split_first_chunk::<LENGTHS_BYTES>()?;
        let (field, rest) = rest.split_at_checked(u16::from_le_bytes([a, b]).into())?;
        let (value, rest) = rest.split_at_checked(u16::from_le_bytes([c, d]).into())?;
        bytes = rest;
        Some((field, value))
    })
}

fn packed_len((field, value): (&[u8], &[u8])) -> usize {
    LENGTHS_BYTES + field.len() + value.len()
}

/// Returns the bytes that a field takes in a packed hash, or the empty range where it belongs.
fn locate(packed: &[u8], field: &[u8]) -> core::ops::Range<usize> {
    let start = unpack(packed).take_while(|(other, _)| *other < field).map(packed_len).sum();
    start..start + unpack(&packed[start..]).next().filter(|(other, _)| *other == field).map_or(0, packed_len)
}

impl Default for Fields<'_> {
    fn default() -> Self {
        Self::Packed(&[])
    }
}

impl<'a> Fields<'a> {
    pub(super) fn packed(self) -> Option<&'a [u8]> {
        if let Self::Packed(packed) = self { Some(packed) } else { None }
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let tree = if let Self::Tree(tree) = self { Some(&tree.fields) } else { None };
        let tree = tree.into_iter().flatten().map(|(field, value)| (field.as_bytes(), value.as_slice()));
        unpack(self.packed().unwrap_or_default()).chain(tree)
    }

    pub(crate) fn value(self, field: &[u8]) -> Option<&'a [u8]> {
        match self {
            Self::Packed(packed) => unpack(packed).find(|(other, _)| *other == field).map(|(_, value)| value),
            Self::Tree(tree) => tree.fields.get(field).map(Vec::as_slice),
        }
    }

    pub(crate) fn len(self) -> usize {
        match self {
            Self::Packed(packed) => unpack(packed).count(),
            Self::Tree(tree) => tree.fields.len(),
        }
    }

    /// Returns the bytes that count against the memory limit; the same for both forms.
    pub(crate) fn len_bytes(self) -> usize {
        match self {
            Self::Packed(packed) => packed.len() + (FIELD_OVERHEAD_BYTES - LENGTHS_BYTES) * self.len(),
            Self::Tree(tree) => tree.len_bytes,
        }
    }

    pub(super) fn digest(self) -> u64 {
        if let Self::Tree(tree) = self { tree.digest } else { self.compute_digest() }
    }

    /// Returns the digest, computed from every byte.
    pub(super) fn compute_digest(self) -> u64 {
        self.iter().fold(0, |sum, (field, value)| sum.wrapping_add(digest_of_field(field, value)))
    }
}

impl Default for OwnedFields {
    fn default() -> Self {
        Self::Packed(Vec::new())
    }
}

impl OwnedFields {
    /// Empties the hash and returns its fields, if it has more than `len`.
    pub(super) fn take_over(&mut self, len: usize) -> Option<FieldTree> {
        let Self::Tree(tree) = self else { return None };
        (tree.fields.len() > len).then(|| core::mem::take(tree).fields)
    }

    pub(super) fn from_packed(packed: &[u8]) -> Self {
        Self::Packed(packed.into())
    }

    pub(crate) fn view(&self) -> Fields<'_> {
        match self {
            Self::Packed(packed) => Fields::Packed(packed),
            Self::Tree(tree) => Fields::Tree(tree),
        }
    }

    /// Sets a field; returns whether it is new.
    pub(crate) fn put(&mut self, field: &[u8], value: &[u8]) -> bool {
        let packed = match self {
            Self::Packed(packed) => packed,
            Self::Tree(tree) => return tree.put(field, value),
        };
        let old = locate(packed, field);
        let is_new = old.is_empty();
        if packed.len() - old.len() + packed_len((field, value)) > PACKED_BYTES_MAX
            || (is_new && unpack(packed).count() == PACKED_LEN_MAX)
        {
            let mut tree = Tree::default();
            for (field, value) in unpack(packed).chain([(field, value)]) {
                tree.put(field, value);
            }
            *self = Self::Tree(tree);
        } else {
            let lengths = [field, value].map(|bytes| u16::try_from(bytes.len()).expect("at most 2 KiB").to_le_bytes());
            packed.splice(old, lengths.as_flattened().iter().chain(field).chain(value).copied());
        }
        is_new
    }

    /// Removes a field; returns whether it was there.
    pub(crate) fn remove(&mut self, field: &[u8]) -> bool {
        match self {
            Self::Packed(packed) => {
                let old = locate(packed, field);
                packed.drain(old).len() > 0
            }
            Self::Tree(tree) => tree.remove(field),
        }
    }
}

impl Tree {
    fn put(&mut self, field: &[u8], value: &[u8]) -> bool {
        self.digest = self.digest.wrapping_add(digest_of_field(field, value));
        if let Some(old) = self.fields.get_mut(field) {
            self.digest = self.digest.wrapping_sub(digest_of_field(field, old));
            self.len_bytes = self.len_bytes - old.len() + value.len();
            overwrite(old, value);
            return false;
        }
        self.len_bytes += FIELD_OVERHEAD_BYTES + field.len() + value.len();
        self.fields.insert(Key::new(field), value.to_vec());
        true
    }

    fn remove(&mut self, field: &[u8]) -> bool {
        let Some(value) = self.fields.remove(field) else { return false };
        self.digest = self.digest.wrapping_sub(digest_of_field(field, &value));
        self.len_bytes -= FIELD_OVERHEAD_BYTES + field.len() + value.len();
        true
    }
}
