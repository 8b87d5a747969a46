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

use super::PAGE_BYTES_MAX;
use crate::machine::keys::kv::digest_of_field;

const HEAD_BYTES: usize = 10;
const EMPTY: &[u8] = &[0; HEAD_BYTES];
/// A buffer grows in steps of this size, because doubling would waste a quarter of the memory.
const GROWTH_BYTES: usize = 96;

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

/// Appends one record, whose value `write` appends.
#[inline]
pub(crate) fn push_record_with(out: &mut Vec<u8>, name: &[u8], write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; 2]);
    out.extend_from_slice(name);
    write(out);
    let (name_at, end) = (start + 2, out.len());
    let record = (name, &out[name_at + name.len()..]);
    if let Some(lengths) = short_lengths_of(record) {
        out[start..name_at].copy_from_slice(&lengths);
    } else {
        let mut buffer = [0; 20];
        let lengths = lengths_of(record, &mut buffer);
        out.resize(end + lengths.len() - 2, 0);
        out.copy_within(name_at..end, start + lengths.len());
        out[start..start + lengths.len()].copy_from_slice(lengths);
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

/// Returns the length of an encoded record.
#[inline]
fn len_of(record: Record<'_>) -> usize {
    let lengths = if short_lengths_of(record).is_some() { 2 } else { lengths_of(record, &mut [0; 20]).len() };
    lengths + record.0.len() + record.1.len()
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

impl Totals {
    /// Accounts for the change of a part.
    #[inline]
    pub(super) fn replace(&mut self, before: Self, after: Self) {
        self.len = self.len - before.len + after.len;
        self.bytes = self.bytes - before.bytes + after.bytes;
        self.digest = self.digest.wrapping_sub(before.digest).wrapping_add(after.digest);
    }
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
pub(super) struct Page {
    bytes: Vec<u8>,
    /// Where some record starts, if there is any. After an append it is the last, so the next append needs no scan.
    tail: usize,
}

/// Where in its page a new record lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Edge {
    First,
    Neither,
    Last,
}

/// An end of a page or a tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    First,
    Last,
}

/// The result of a push to a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pushed {
    Done,
    /// A record of this length belongs at that end, but needs a new page.
    Full(usize),
    /// A record does not belong at that end.
    Misplaced,
}

/// Returns how many unused bytes a page at an end of a tree may have. Pushes and pops would soon resize it again, and there are
/// only a few such pages.
#[inline]
pub(super) fn spare_bytes_of(tree: Totals) -> usize {
    GROWTH_BYTES + tree.bytes / 16
}

/// Returns how much to allocate in advance for records of `record_len`, when a page holds `used_bytes`.
fn room_ahead(used_bytes: usize, record_len: usize, spare_bytes: usize) -> usize {
    let room = spare_bytes.min(PAGE_BYTES_MAX.saturating_sub(used_bytes));
    if record_len > GROWTH_BYTES { room - room % record_len } else { room }
}

impl Page {
    fn of_bytes(bytes: Vec<u8>) -> Self {
        Self { bytes, tail: HEAD_BYTES }
    }

    /// Returns an empty page for pushes of records of `record_len`.
    pub(super) fn with_room(record_len: usize, spare_bytes: usize) -> Self {
        let mut bytes = Vec::with_capacity(HEAD_BYTES + record_len + room_ahead(record_len, record_len, spare_bytes));
        bytes.extend_from_slice(EMPTY);
        Self::of_bytes(bytes)
    }

    pub(super) fn new(page: PageRef<'_>) -> Self {
        let mut bytes = Vec::with_capacity(page.0.len() + GROWTH_BYTES);
        bytes.extend_from_slice(page.0);
        Self::of_bytes(bytes)
    }

    /// `records` are encoded and ascending, and fit a page.
    pub(super) fn of_records(records: &[u8]) -> Self {
        let mut page = Self::of_bytes([EMPTY, records].concat());
        page.adjust(digest_of_all(records), Records(records).count().cast_signed());
        page
    }

    #[inline]
    pub(super) fn view(&self) -> PageRef<'_> {
        PageRef(&self.bytes)
    }

    #[inline]
    pub(super) fn last_name(&self) -> Option<&[u8]> {
        Records(&self.bytes[self.tail..]).last().map(|(name, _)| name)
    }

    #[inline]
    fn adjust(&mut self, digest: u64, count: isize) {
        let totals = self.view().totals();
        let len = u16::try_from(totals.len.saturating_add_signed(count)).expect("an overfull page is split at once");
        self.bytes[..8].copy_from_slice(&totals.digest.wrapping_add(digest).to_le_bytes());
        self.bytes[8..HEAD_BYTES].copy_from_slice(&len.to_le_bytes());
    }

    /// See [`Tree::update`](super::Tree::update).
    pub(super) fn update<V: AsRef<[u8]>>(
        &mut self,
        name: &[u8],
        decide: impl FnOnce(Option<&[u8]>) -> Option<V>,
    ) -> Edge {
        let (rank, old) = self.view().locate(name);
        let new = decide(Records(&self.bytes[old.clone()]).next().map(|(_, value)| value));
        let Some(value) = new else { return Edge::Neither };
        let edge = self.put_at(rank, old, (name, value.as_ref()));
        self.shrink_if_sparse(0);
        edge
    }

    /// Adds a record at one end, if it belongs there and fits. An empty page takes any.
    #[inline]
    pub(super) fn push(&mut self, side: Side, record: Record<'_>, spare_bytes: usize) -> Pushed {
        let ((name, value), end, len) = (record, self.bytes.len(), len_of(record));
        let is_outermost = match side {
            Side::First => self.view().records().next().is_none_or(|(first, _)| compare(name, first).is_lt()),
            Side::Last => self.last_name().is_none_or(|last| compare(last, name).is_lt()),
        };
        if !is_outermost {
            return Pushed::Misplaced;
        } else if end > HEAD_BYTES && end + len > HEAD_BYTES + PAGE_BYTES_MAX {
            self.seal();
            return Pushed::Full(len);
        }
        self.reserve(len, len, spare_bytes);
        match side {
            Side::First => _ = self.put_at(0, HEAD_BYTES..HEAD_BYTES, record),
            Side::Last => {
                push_record(&mut self.bytes, record);
                self.adjust(digest_of_field(name, value), 1);
                self.tail = end;
            }
        }
        Pushed::Done
    }

    /// As [`Page::push`] at the last end, for each of `records` until one is refused. That one is not consumed.
    #[inline]
    pub(super) fn extend(&mut self, records: &mut Records<'_>, spare_bytes: usize) -> Pushed {
        let (encoded, mut last) = (records.0, self.last_name());
        let (mut end, mut last_len, mut digest, mut count) = (self.bytes.len(), 0, 0_u64, 0_isize);
        let pushed = loop {
            let mut rest = records.clone();
            let Some((name, value)) = rest.next() else { break Pushed::Done };
            let len = records.0.len() - rest.0.len();
            if last.is_some_and(|last| compare(last, name).is_ge()) {
                break Pushed::Misplaced;
            } else if end > HEAD_BYTES && end + len > HEAD_BYTES + PAGE_BYTES_MAX {
                break Pushed::Full(len);
            }
            digest = digest.wrapping_add(digest_of_field(name, value));
            (last, last_len, end, count) = (Some(name), len, end + len, count + 1);
            *records = rest;
        };
        if count > 0 {
            let taken = &encoded[..end - self.bytes.len()];
            self.reserve(taken.len(), last_len, spare_bytes);
            self.bytes.extend_from_slice(taken);
            self.adjust(digest, count);
            self.tail = end - last_len;
        }
        if matches!(pushed, Pushed::Full(_)) {
            self.seal();
        }
        pushed
    }

    /// Replaces the value of the first record, if that has this name and a value of this length. Returns whether it has.
    #[inline]
    pub(super) fn try_overwrite_first(&mut self, (name, value): Record<'_>) -> bool {
        let mut records = self.view().records();
        let Some((first, old)) = records.next() else { return false };
        if first != name || old.len() != value.len() {
            return false;
        }
        let digest = digest_of_field(name, value).wrapping_sub(digest_of_field(name, old));
        let end = self.bytes.len() - records.0.len();
        self.bytes[end - value.len()..end].copy_from_slice(value);
        self.adjust(digest, 0);
        true
    }

    /// Makes room for `len` more bytes, and for further records of `record_len`.
    #[inline]
    fn reserve(&mut self, len: usize, record_len: usize, spare_bytes: usize) {
        let after = self.bytes.len() + len;
        if after > self.bytes.capacity() {
            self.bytes.reserve_exact(len + room_ahead(after - HEAD_BYTES, record_len, spare_bytes));
        }
    }

    /// Frees the room for pushes, which now go to another page.
    fn seal(&mut self) {
        if self.bytes.capacity() - self.bytes.len() > GROWTH_BYTES {
            self.shrink();
        }
    }

    /// Puts a record where [`PageRef::locate`] has found its place.
    fn put_at(&mut self, rank: usize, old: Range<usize>, (name, value): Record<'_>) -> Edge {
        let (end, mut buffer) = (self.bytes.len(), [0; 20]);
        let short = short_lengths_of((name, value));
        let lengths = match &short {
            Some(short) => &short[..],
            None => lengths_of((name, value), &mut buffer),
        };
        let len = lengths.len() + name.len() + value.len();
        let digest = digest_of_field(name, value).wrapping_sub(digest_of_all(&self.bytes[old.clone()]));
        self.adjust(digest, old.is_empty().into());
        self.resize(old.clone(), len);
        let (head, rest) = self.bytes[old.start..][..len].split_at_mut(lengths.len());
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
        self.adjust(digest_of_all(&self.bytes[old.clone()]).wrapping_neg(), -isize::from(!old.is_empty()));
        self.resize(old, 0);
        self.shrink_if_sparse(0);
    }

    /// Removes the records of these ranks for which `keep` returns `false`. It may keep `spare_bytes` however little is left.
    pub(super) fn retain(&mut self, ranks: Range<usize>, spare_bytes: usize, mut keep: impl FnMut(Record<'_>) -> bool) {
        let start = self.view().offset_of(ranks.start);
        let (mut read, mut written, mut digest, mut count) = (start, start, 0_u64, 0);
        for _ in ranks {
            let mut records = Records(&self.bytes[read..]);
            let Some((name, value)) = records.next() else { break };
            let record = read..self.bytes.len() - records.0.len();
            read = record.end;
            if keep((name, value)) {
                self.bytes.copy_within(record.clone(), written);
                written += record.len();
            } else {
                (digest, count) = (digest.wrapping_sub(digest_of_field(name, value)), count - 1);
            }
        }
        self.adjust(digest, count);
        self.resize(written..read, 0);
        self.shrink_if_sparse(spare_bytes);
    }

    /// Leaves `len` unspecified bytes in place of `old`.
    fn resize(&mut self, old: Range<usize>, len: usize) {
        let (before, after) = (self.bytes.len(), self.bytes.len() - old.len() + len);
        if after > self.bytes.capacity() {
            self.bytes.reserve_exact(after - before + GROWTH_BYTES);
        }
        if after != before {
            self.bytes.resize(after.max(before), 0);
            self.bytes.copy_within(old.end..before, old.start + len);
            self.bytes.truncate(after);
        }
        self.tail = HEAD_BYTES;
    }

    #[inline]
    fn shrink_if_sparse(&mut self, spare_bytes: usize) {
        let len = self.bytes.len();
        if self.bytes.capacity() - len > spare_bytes.max(len + 2 * GROWTH_BYTES) {
            self.shrink();
        }
    }

    /// An allocator may keep the whole block when it is asked to shrink it.
    fn shrink(&mut self) {
        self.bytes = self.bytes.clone();
    }

    /// Moves the records from `rank` on to a new page.
    pub(super) fn split_off(&mut self, rank: usize) -> Self {
        let at = self.view().offset_of(rank);
        let (digest, count) = (digest_of_all(&self.bytes[at..]), (self.view().totals().len - rank).cast_signed());
        let mut upper = Self::of_bytes([EMPTY, &self.bytes[at..]].concat());
        upper.adjust(digest, count);
        self.adjust(digest.wrapping_neg(), -count);
        self.bytes.truncate(at);
        self.tail = HEAD_BYTES;
        self.shrink();
        upper
    }

    /// Adds the records of the next page.
    pub(super) fn append(&mut self, next: PageRef<'_>) {
        self.bytes = [&self.bytes, next.records().rest()].concat();
        self.adjust(next.totals().digest, next.totals().len.cast_signed());
    }

    #[cfg(test)]
    pub(super) fn unused_bytes(&self) -> usize {
        self.bytes.capacity() - self.bytes.len()
    }

    #[cfg(test)]
    pub(super) fn corrupt(&mut self) {
        *self.bytes.last_mut().expect("it has a head") ^= 1;
    }
}
