//! The fields of a hash, sorted by name: packed into one buffer while they are few, in pages otherwise.

use super::garbage::Discarded;
use super::paged::{Paged, Size};
use super::scan::{self, Buckets, Step};
use super::{FIELD_OVERHEAD_BYTES, digest_of_field};
use crate::machine::command::{items, push_item};

/// Every write copies and digests a packed hash, and every read walks it.
pub(super) const PACKED_BYTES_MAX: usize = 2048;
const PACKED_LEN_MAX: usize = 32;
/// The lengths of a packed field and its value, 16 bits each.
const LENGTHS_BYTES: usize = 4;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Fields<'a> {
    Packed(&'a [u8]),
    Paged(&'a Paged),
}

#[derive(Clone, Debug)]
pub(crate) enum OwnedFields {
    Packed(Vec<u8>),
    Paged(Paged),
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

/// Makes a range `len` bytes long by moving what follows it, and returns it to be overwritten.
fn resize_range(packed: &mut Vec<u8>, old: core::ops::Range<usize>, len: usize) -> &mut [u8] {
    if old.len() != len {
        let (before, after) = (packed.len(), packed.len() - old.len() + len);
        packed.resize(before.max(after), 0);
        packed.copy_within(old.end..before, old.start + len);
        packed.truncate(after);
    }
    &mut packed[old.start..old.start + len]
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

    pub(crate) fn paged(self) -> Option<&'a Paged> {
        if let Self::Paged(paged) = self { Some(paged) } else { None }
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        self.iter_buckets(0..=u8::MAX)
    }

    fn iter_buckets(self, buckets: Buckets) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let paged = self.paged().map(|paged| paged.iter(buckets));
        unpack(self.packed().unwrap_or_default()).chain(paged.into_iter().flatten())
    }

    /// Returns one step of a scan, sorted by name.
    pub(crate) fn scan(self, cursor: i64, wanted: usize) -> Step<(&'a [u8], &'a [u8])> {
        let named = |buckets| self.iter_buckets(buckets).map(|field| (field.0, field));
        let mut step = scan::step(self.len(), cursor, wanted, named);
        step.found.sort_unstable_by_key(|(name, _)| *name);
        step
    }

    /// Appends the names and values as items, as a snapshot has them.
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        match self {
            Self::Packed(packed) => unpack(packed).flat_map(<[_; 2]>::from).for_each(|item| push_item(out, item)),
            Self::Paged(paged) => paged.encode(out),
        }
    }

    pub(crate) fn value(self, field: &[u8]) -> Option<&'a [u8]> {
        match self {
            Self::Packed(packed) => unpack(packed).find(|(other, _)| *other == field).map(|(_, value)| value),
            Self::Paged(paged) => paged.value(field),
        }
    }

    pub(crate) fn size(self) -> Size {
        let mut size = self.paged().map_or_else(Size::default, Paged::size);
        unpack(self.packed().unwrap_or_default()).for_each(|field| size.add(field));
        size
    }

    pub(crate) fn len(self) -> usize {
        self.size().fields
    }

    /// Returns the bytes that count against the memory limit; the same for both forms.
    pub(crate) fn len_bytes(self) -> usize {
        let size = self.size();
        FIELD_OVERHEAD_BYTES * size.fields + size.name_bytes + size.value_bytes
    }

    pub(super) fn digest(self) -> u64 {
        if let Self::Paged(paged) = self { paged.digest() } else { self.compute_digest() }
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
    /// Reads `count` fields as [`Fields::encode`] writes them, and returns the bytes that follow too.
    pub(crate) fn decode(bytes: &[u8], count: usize) -> Option<(Self, &[u8])> {
        if count > PACKED_LEN_MAX {
            return Paged::decode(bytes, count).map(|(paged, rest)| (Self::Paged(paged), rest));
        }
        let (mut fields, mut list, mut len) = (Self::default(), items(bytes), 0);
        for _ in 0..count {
            let (field, value) = (list.next()?, list.next()?);
            fields.put(field, value).then_some(())?;
            len += 2 * size_of::<u32>() + field.len() + value.len();
        }
        Some((fields, &bytes[len..]))
    }

    /// Empties the hash and returns its pages, if it has more than `count`.
    pub(super) fn take_pages_over(&mut self, count: usize) -> Option<Discarded> {
        let Self::Paged(paged) = self else { return None };
        (paged.page_count() > count).then(|| paged.discard())
    }

    pub(super) fn from_packed(packed: &[u8]) -> Self {
        Self::Packed(packed.into())
    }

    pub(crate) fn view(&self) -> Fields<'_> {
        match self {
            Self::Packed(packed) => Fields::Packed(packed),
            Self::Paged(paged) => Fields::Paged(paged),
        }
    }

    /// Sets a field; returns whether it is new.
    pub(crate) fn put(&mut self, field: &[u8], value: &[u8]) -> bool {
        let packed = match self {
            Self::Packed(packed) => packed,
            Self::Paged(paged) => return paged.put(field, value),
        };
        let old = locate(packed, field);
        let is_new = old.is_empty();
        if packed.len() - old.len() + packed_len((field, value)) > PACKED_BYTES_MAX
            || (is_new && unpack(packed).count() == PACKED_LEN_MAX)
        {
            let mut paged = Paged::default();
            for (field, value) in unpack(packed).chain([(field, value)]) {
                paged.put(field, value);
            }
            *self = Self::Paged(paged);
        } else {
            let lengths = [field, value].map(|bytes| u16::try_from(bytes.len()).expect("at most 2 KiB").to_le_bytes());
            let mut rest = resize_range(packed, old, packed_len((field, value)));
            for part in [lengths.as_flattened(), field, value] {
                rest.split_off_mut(..part.len()).expect("resized for all parts").copy_from_slice(part);
            }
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
            Self::Paged(paged) => paged.remove(field),
        }
    }
}
