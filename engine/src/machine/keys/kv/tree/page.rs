//! Consecutive records of a [`Tree`](super::Tree) in one buffer. A small collection is one page, stored inside its key's item.
//!
//! ```text
//!  page    digest (8 bytes) │ count (2 bytes) │ records
//!  record  length of the name │ length of the value │ name │ value      lengths are LEB128
//! ```
//!
//! Snapshots and log entries use the same encoding of records.

use core::cmp::Ordering;
use core::ops::Range;

use crate::machine::keys::kv::digest_of_field;

const HEAD_BYTES: usize = 10;
/// Of the two lengths of a record, each below 4 GiB.
const LENGTHS_BYTES_MAX: usize = 10;
const EMPTY: &[u8] = &[0; HEAD_BYTES];
/// A buffer grows in steps of this size, because doubling would waste a quarter of the memory.
const GROWTH_BYTES: usize = 96;
/// The most that a page grows in advance when records are pushed to its end.
const PUSH_GROWTH_BYTES: usize = 512;

/// A name and its value.
pub(crate) type Record<'a> = (&'a [u8], &'a [u8]);

/// Iterates over encoded records; stops at the first that is truncated.
#[derive(Clone, Debug, Default)]
pub(crate) struct Records<'a>(&'a [u8]);

impl<'a> Records<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes that have not been read.
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.0
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Record<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Record<'a>> {
        let (name_len, value_len, rest) = match *self.0 {
            [name @ ..0x80, value @ ..0x80, ref rest @ ..] => (name.into(), value.into(), rest),
            [] => return None,
            _ => split_lengths(self.0)?,
        };
        let (name, rest) = rest.split_at_checked(name_len)?;
        let (value, rest) = rest.split_at_checked(value_len)?;
        self.0 = rest;
        Some((name, value))
    }
}

fn split_lengths(bytes: &[u8]) -> Option<(usize, usize, &[u8])> {
    if let [name @ ..0x80, low @ 0x80..=0xFF, high @ ..0x80, ref rest @ ..] = *bytes {
        return Some((name.into(), usize::from(low & 0x7F) | (usize::from(high) << 7), rest));
    }
    let ((name, value), rest) = postcard::take_from_bytes::<(u32, u32)>(bytes).ok()?;
    Some((name as usize, value as usize, rest))
}

/// Appends one record.
#[inline]
pub(crate) fn push_record(out: &mut Vec<u8>, (name, value): Record<'_>) {
    // A copy of a known length needs no call, nor does an empty one.
    match short_lengths_of((name, value)) {
        Some(lengths) => out.extend_from_slice(&lengths),
        None => out.extend_from_slice(lengths_of((name, value), &mut [0; 20])),
    }
    if !name.is_empty() {
        out.extend_from_slice(name);
    }
    if !value.is_empty() {
        out.extend_from_slice(value);
    }
}

/// Returns the encoded lengths of a record, if each takes one byte.
#[inline(always)]
fn short_lengths_of((name, value): Record<'_>) -> Option<[u8; 2]> {
    let short = |bytes: &[u8]| u8::try_from(bytes.len()).ok().filter(|len| *len < 0x80);
    Some([short(name)?, short(value)?])
}

#[inline(never)]
fn lengths_of<'b>((name, value): Record<'_>, buffer: &'b mut [u8; 20]) -> &'b [u8] {
    postcard::to_slice(&(name.len(), value.len()), buffer).expect("each number takes at most 10 bytes")
}

/// Compares as slices do. Names mostly differ in their first bytes, where a call to `memcmp` would dominate.
#[inline(always)]
pub(super) fn compare(one: &[u8], other: &[u8]) -> Ordering {
    match (one.first_chunk(), other.first_chunk()) {
        (Some(first), Some(second)) => {
            u64::from_be_bytes(*first).cmp(&u64::from_be_bytes(*second)).then_with(|| one.cmp(other))
        }
        _ => one.iter().cmp(other),
    }
}

fn digest_of_all(bytes: &[u8]) -> u64 {
    Records(bytes).map(|(name, value)| digest_of_field(name, value)).fold(0, u64::wrapping_add)
}

/// What a page or a tree holds. None of it depends on page boundaries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) len: usize,
    /// Of the encoded records.
    pub(crate) bytes: usize,
    /// Wrapping sum of the digests of the records.
    pub(crate) digest: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PageRef<'a>(&'a [u8]);

impl<'a> PageRef<'a> {
    pub(super) const EMPTY: Self = Self(EMPTY);

    /// `bytes` come from [`PageRef::as_bytes`].
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    pub(super) fn as_bytes(self) -> &'a [u8] {
        self.0
    }

    #[inline]
    pub(super) fn totals(self) -> Totals {
        let ([digest @ .., low, high], records) = self.0.split_first_chunk::<HEAD_BYTES>().expect("it has a head");
        let len = u16::from_le_bytes([*low, *high]).into();
        Totals { len, bytes: records.len(), digest: u64::from_le_bytes(*digest) }
    }

    #[inline]
    pub(super) fn records(self) -> Records<'a> {
        Records(&self.0[HEAD_BYTES..])
    }

    /// Returns the rank of a name and the bytes of its record; those are empty if it is missing.
    #[inline]
    pub(super) fn locate(self, name: &[u8]) -> (usize, Range<usize>) {
        let (mut records, mut rank) = (self.records(), 0);
        loop {
            let start = self.0.len() - records.0.len();
            match records.next().map_or(Ordering::Greater, |(other, _)| compare(other, name)) {
                Ordering::Less => rank += 1,
                Ordering::Equal => return (rank, start..self.0.len() - records.0.len()),
                Ordering::Greater => return (rank, start..start),
            }
        }
    }

    pub(super) fn get(self, name: &[u8]) -> Option<&'a [u8]> {
        Records(&self.0[self.locate(name).1]).next().map(|(_, value)| value)
    }

    /// Returns where the record of a rank starts.
    fn offset_of(self, rank: usize) -> usize {
        let mut records = self.records();
        records.by_ref().take(rank).for_each(drop);
        self.0.len() - records.0.len()
    }

    /// Whether the bytes still have their digest and count.
    pub(super) fn is_intact(self) -> bool {
        let totals = self.totals();
        digest_of_all(&self.0[HEAD_BYTES..]) == totals.digest && self.records().count() == totals.len
    }
}

/// The digest changes by differences only, so that no write, split or merge hides damaged bytes from the scrub.
#[derive(Clone, Debug)]
pub(super) struct Page(Vec<u8>);

/// Where in its page a new record lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Edge {
    First,
    Neither,
    Last,
}

impl Page {
    pub(super) fn new(page: PageRef<'_>) -> Self {
        let mut bytes = Vec::with_capacity(page.0.len() + GROWTH_BYTES);
        bytes.extend_from_slice(page.0);
        Self(bytes)
    }

    /// `records` are encoded and ascending, and fit a page.
    pub(super) fn of_records(records: &[u8]) -> Self {
        let mut page = Self([EMPTY, records].concat());
        page.adjust(digest_of_all(records), Records(records).count().cast_signed());
        page
    }

    #[inline]
    pub(super) fn view(&self) -> PageRef<'_> {
        PageRef(&self.0)
    }

    fn adjust(&mut self, digest: u64, count: isize) {
        let totals = self.view().totals();
        let len = u16::try_from(totals.len.saturating_add_signed(count)).expect("an overfull page is split at once");
        self.0[..8].copy_from_slice(&totals.digest.wrapping_add(digest).to_le_bytes());
        self.0[8..HEAD_BYTES].copy_from_slice(&len.to_le_bytes());
    }

    /// See [`Tree::update`](super::Tree::update).
    pub(super) fn update<V: AsRef<[u8]>>(
        &mut self,
        name: &[u8],
        decide: impl FnOnce(Option<&[u8]>) -> Option<V>,
    ) -> Edge {
        let (rank, old) = self.view().locate(name);
        let new = decide(Records(&self.0[old.clone()]).next().map(|(_, value)| value));
        new.map_or(Edge::Neither, |value| self.put_at(rank, old, (name, value.as_ref())))
    }

    /// See [`Tree::push`](super::Tree::push).
    pub(super) fn push(&mut self, (name, value): Record<'_>) -> Edge {
        if self.view().records().last().is_some_and(|(last, _)| compare(last, name).is_ge()) {
            return self.update(name, |_| Some(value));
        }
        let (end, len) = (self.0.len(), LENGTHS_BYTES_MAX + name.len() + value.len());
        if end + len > self.0.capacity() {
            self.0.reserve_exact(len + end.min(PUSH_GROWTH_BYTES));
        }
        push_record(&mut self.0, (name, value));
        self.adjust(digest_of_field(name, value), 1);
        Edge::Last
    }

    /// Puts a record where [`PageRef::locate`] has found its place.
    fn put_at(&mut self, rank: usize, old: Range<usize>, (name, value): Record<'_>) -> Edge {
        let (end, mut buffer) = (self.0.len(), [0; 20]);
        let short = short_lengths_of((name, value));
        let lengths = match &short {
            Some(short) => &short[..],
            None => lengths_of((name, value), &mut buffer),
        };
        let len = lengths.len() + name.len() + value.len();
        let digest = digest_of_field(name, value).wrapping_sub(digest_of_all(&self.0[old.clone()]));
        self.adjust(digest, old.is_empty().into());
        self.resize(old.clone(), len);
        let (head, rest) = self.0[old.start..][..len].split_at_mut(lengths.len());
        match short {
            // A copy of a known length needs no call.
            Some(short) => head[..short.len()].copy_from_slice(&short),
            None => head.copy_from_slice(lengths),
        }
        let (name_bytes, value_bytes) = rest.split_at_mut(name.len());
        name_bytes.copy_from_slice(name);
        value_bytes.copy_from_slice(value);
        match rank {
            _ if old.start == end => Edge::Last,
            0 => Edge::First,
            _ => Edge::Neither,
        }
    }

    pub(super) fn remove(&mut self, name: &[u8]) {
        let (_, old) = self.view().locate(name);
        self.adjust(digest_of_all(&self.0[old.clone()]).wrapping_neg(), -isize::from(!old.is_empty()));
        self.resize(old, 0);
    }

    /// Removes the records of these ranks for which `keep` returns `false`.
    pub(super) fn retain(&mut self, ranks: Range<usize>, mut keep: impl FnMut(Record<'_>) -> bool) {
        let start = self.view().offset_of(ranks.start);
        let (mut read, mut written, mut digest, mut count) = (start, start, 0_u64, 0);
        for _ in ranks {
            let mut records = Records(&self.0[read..]);
            let Some((name, value)) = records.next() else { break };
            let record = read..self.0.len() - records.0.len();
            read = record.end;
            if keep((name, value)) {
                self.0.copy_within(record.clone(), written);
                written += record.len();
            } else {
                (digest, count) = (digest.wrapping_sub(digest_of_field(name, value)), count - 1);
            }
        }
        self.adjust(digest, count);
        self.resize(written..read, 0);
    }

    /// Leaves `len` unspecified bytes in place of `old`.
    fn resize(&mut self, old: Range<usize>, len: usize) {
        let (before, after) = (self.0.len(), self.0.len() - old.len() + len);
        if after > self.0.capacity() {
            self.0.reserve_exact(after - before + GROWTH_BYTES);
        }
        if after != before {
            self.0.resize(after.max(before), 0);
            self.0.copy_within(old.end..before, old.start + len);
            self.0.truncate(after);
        }
        if self.0.capacity() > 2 * (after + GROWTH_BYTES) {
            self.shrink();
        }
    }

    /// An allocator may keep the whole block when it is asked to shrink it.
    fn shrink(&mut self) {
        self.0 = self.0.clone();
    }

    /// Moves the records from `rank` on to a new page.
    pub(super) fn split_off(&mut self, rank: usize) -> Self {
        let at = self.view().offset_of(rank);
        let (digest, count) = (digest_of_all(&self.0[at..]), (self.view().totals().len - rank).cast_signed());
        let mut upper = Self([EMPTY, &self.0[at..]].concat());
        upper.adjust(digest, count);
        self.adjust(digest.wrapping_neg(), -count);
        self.0.truncate(at);
        self.shrink();
        upper
    }

    /// Adds the records of the next page.
    pub(super) fn append(&mut self, next: PageRef<'_>) {
        self.0 = [&self.0, next.records().rest()].concat();
        self.adjust(next.totals().digest, next.totals().len.cast_signed());
    }

    #[cfg(test)]
    pub(super) fn corrupt(&mut self) {
        *self.0.last_mut().expect("it has a head") ^= 1;
    }
}
