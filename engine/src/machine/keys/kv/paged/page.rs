//! Consecutive fields of a large hash, encoded as in a snapshot: name and value, each after its 32-bit length.

use core::cmp::Ordering;
use core::ops::Range;
use std::sync::Arc;

use crate::machine::command::items;
use crate::machine::keys::kv::scan::{BUCKETS, bucket_of};
use crate::machine::keys::kv::{SPARE_BYTES_MAX, digest_of_field, digest_of_key};

const LEN_BYTES: usize = size_of::<u32>();

#[derive(Clone, Debug, Default)]
pub(super) struct Page {
    /// The fields and spare capacity. Shared with clones, and copied on write.
    buffer: Arc<[u8]>,
    len: usize,
    /// Wrapping sum of the digests of the fields.
    digest: u64,
    /// The scan buckets of the names.
    buckets: BucketSet,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BucketSet([u64; BUCKETS / 64]);

impl BucketSet {
    fn insert(&mut self, bucket: u8) {
        self.0[usize::from(bucket / 64)] |= 1 << (bucket % 64);
    }
}

impl FromIterator<u8> for BucketSet {
    fn from_iter<I: IntoIterator<Item = u8>>(buckets: I) -> Self {
        let mut set = Self::default();
        buckets.into_iter().for_each(|bucket| set.insert(bucket));
        set
    }
}

/// Iterates over encoded fields; stops at the first that is truncated.
#[inline]
pub(super) fn pairs(bytes: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut list = items(bytes);
    core::iter::from_fn(move || Some((list.next()?, list.next()?)))
}

pub(super) fn encoded_len(name: &[u8], value: &[u8]) -> usize {
    2 * LEN_BYTES + name.len() + value.len()
}

fn digest_of_all(bytes: &[u8]) -> u64 {
    pairs(bytes).map(|(name, value)| digest_of_field(name, value)).fold(0, u64::wrapping_add)
}

fn buckets_of(bytes: &[u8]) -> BucketSet {
    pairs(bytes).map(|(name, _)| bucket_of(digest_of_key(name))).collect()
}

impl Page {
    pub(super) fn from_encoded(bytes: &[u8]) -> Self {
        Self { buffer: bytes.into(), len: bytes.len(), digest: digest_of_all(bytes), buckets: buckets_of(bytes) }
    }

    /// Writes a field in place of the bytes that [`Page::locate`] has returned for its name.
    pub(super) fn write(&mut self, old: Range<usize>, name: &[u8], value: &[u8]) {
        let mut at = old.start;
        self.resize_range(old, encoded_len(name, value));
        let buffer = Arc::make_mut(&mut self.buffer);
        for item in [name, value] {
            let len = u32::try_from(item.len()).expect("limits keep items below 4 GiB");
            buffer[at..][..LEN_BYTES].copy_from_slice(&len.to_le_bytes());
            buffer[at + LEN_BYTES..][..item.len()].copy_from_slice(item);
            at += LEN_BYTES + item.len();
        }
        self.digest = self.digest.wrapping_add(digest_of_field(name, value));
        self.buckets.insert(bucket_of(digest_of_key(name)));
    }

    pub(super) fn remove(&mut self, old: Range<usize>) {
        self.resize_range(old, 0);
        self.buckets = buckets_of(self.encoded());
    }

    /// Takes the fields in `old` out of the digest, and leaves `len` unspecified bytes in their place.
    fn resize_range(&mut self, old: Range<usize>, len: usize) {
        self.digest = self.digest.wrapping_sub(digest_of_all(&self.encoded()[old.clone()]));
        if len == old.len() {
            return;
        }
        let (before, after, capacity) = (self.len, self.len - old.len() + len, self.buffer.len());
        if (after..=after + after / 2 + SPARE_BYTES_MAX).contains(&capacity) {
            Arc::make_mut(&mut self.buffer).copy_within(old.end..before, old.start + len);
        } else {
            let spare = if after > capacity { SPARE_BYTES_MAX } else { 0 };
            let former = core::mem::replace(&mut self.buffer, core::iter::repeat_n(0, after + spare).collect());
            let buffer = Arc::make_mut(&mut self.buffer);
            buffer[..old.start].copy_from_slice(&former[..old.start]);
            buffer[old.start + len..after].copy_from_slice(&former[old.end..before]);
        }
        self.len = after;
    }

    /// Moves the later half of the fields to a new page; `None` if there is only one.
    pub(super) fn split_off(&mut self) -> Option<Self> {
        let kept = pairs(self.encoded()).take(pairs(self.encoded()).count() / 2);
        let at = Some(kept.map(|(name, value)| encoded_len(name, value)).sum()).filter(|at| *at > 0)?;
        let upper = Self::from_encoded(&self.encoded()[at..]);
        self.remove(at..self.len);
        Some(upper)
    }

    /// Adds the fields of the next page.
    pub(super) fn append(&mut self, next: &Self) {
        self.buffer = [self.encoded(), next.encoded()].concat().into();
        self.len += next.len;
        self.digest = self.digest.wrapping_add(next.digest);
        self.buckets = buckets_of(self.encoded());
    }

    /// Returns the bytes that a field takes, or the empty range where it belongs.
    pub(super) fn locate(&self, name: &[u8]) -> Range<usize> {
        let mut start = 0;
        for (other, value) in pairs(self.encoded()) {
            match other.cmp(name) {
                Ordering::Less => start += encoded_len(other, value),
                Ordering::Equal => return start..start + encoded_len(other, value),
                Ordering::Greater => break,
            }
        }
        start..start
    }

    pub(super) fn value_in(&self, field: Range<usize>) -> Option<&[u8]> {
        pairs(&self.encoded()[field]).next().map(|(_, value)| value)
    }

    pub(super) fn first_name(&self) -> &[u8] {
        items(self.encoded()).next().unwrap_or_default()
    }

    pub(super) fn has_any(&self, buckets: BucketSet) -> bool {
        self.buckets.0.iter().zip(buckets.0).fold(0, |any, (own, other)| any | (own & other)) != 0
    }

    pub(super) fn encoded(&self) -> &[u8] {
        &self.buffer[..self.len]
    }

    pub(super) fn len_bytes(&self) -> usize {
        self.len
    }

    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the number of fields, if the bytes still have the digest.
    pub(super) fn checked_len(&self) -> Option<usize> {
        (digest_of_all(self.encoded()) == self.digest).then(|| pairs(self.encoded()).count())
    }

    #[cfg(test)]
    pub(super) fn corrupt(&mut self, at: usize) {
        Arc::make_mut(&mut self.buffer)[at] ^= 1;
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.buffer.len()
    }
}
