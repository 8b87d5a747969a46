//! Which parts of a pinned key commands have written, so that the sink leaves the other columns of its row alone.
//!
//! A write set has a version of the whole value, and one of each hash field that was written by itself. The database stores the
//! set in the transaction that changes the row. When the key comes again, after a retry, a failover or a split, only the parts whose
//! versions differ are written.
//!
//! # Bounds
//! [`FIELDS_MAX`] fields. A write to one more counts as a write to the whole value.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::LogIndex;
use crate::machine::keys::kv::digest_of_key;
use crate::machine::table::numbers;

/// Every write digests the set again, which then has 4 KiB. Part of the log format.
const FIELDS_MAX: usize = 256;

/// The writes to a key since it was pinned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteSet {
    pinned_at: LogIndex,
    whole: u64,
    /// By the digest of their names.
    fields: BTreeMap<u64, u64>,
}

/// What a command writes of a key.
#[derive(Clone, Copy, Debug)]
pub(in crate::machine) enum Part<'a> {
    Whole,
    Field(&'a [u8]),
}

/// The parts of a key that its row lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unstored {
    /// `None` for the whole value.
    fields: Option<BTreeSet<u64>>,
}

impl WriteSet {
    pub(crate) fn new(pinned_at: LogIndex) -> Self {
        Self { pinned_at, whole: 0, fields: BTreeMap::new() }
    }

    /// Reads what [`Self::encode`] has written.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let ([pinned_at, whole], rest) = numbers(bytes)?;
        let fields = rest.chunks(16).map(|pair| numbers(pair).map(|([field, version], _)| (field, version)));
        let fields: Vec<(u64, u64)> = fields.collect::<Option<_>>()?;
        let is_canonical = fields.len() <= FIELDS_MAX && fields.is_sorted_by(|one, next| one.0 < next.0);
        is_canonical.then(|| Self { pinned_at: LogIndex(pinned_at), whole, fields: fields.into_iter().collect() })
    }

    /// Appends the form that snapshots and databases store.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let fields = self.fields.iter().flat_map(|(field, version)| [*field, *version]);
        out.extend([self.pinned_at.0, self.whole].into_iter().chain(fields).flat_map(u64::to_le_bytes));
    }

    /// Returns the entry of its pin, which identifies it within its slot.
    #[must_use]
    pub fn pinned_at(&self) -> LogIndex {
        self.pinned_at
    }

    pub(in crate::machine) fn record(&mut self, part: Part<'_>, entry: LogIndex) {
        let field = if let Part::Field(name) = part { Some(digest_of_key(name)) } else { None };
        self.advance(field, entry);
    }

    /// Records a write to each part that `other` has.
    pub(super) fn record_all(&mut self, other: &Self, entry: LogIndex) {
        if other.whole != 0 {
            self.advance(None, entry);
        }
        other.fields.keys().for_each(|field| self.advance(Some(*field), entry));
    }

    /// Gives a field a new version, or the whole value for `None`.
    fn advance(&mut self, field: Option<u64>, entry: LogIndex) {
        let version = match field.filter(|field| self.fields.len() < FIELDS_MAX || self.fields.contains_key(field)) {
            Some(field) => self.fields.entry(field).or_default(),
            None => {
                self.fields.clear();
                &mut self.whole
            }
        };
        // A proposed write is stored before it runs. If another overtakes it, the result differs, and so must the version.
        *version = version.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(entry.0);
    }

    /// Compares it with the set that was last stored for its key. That one may have a proposed write which has not run, and
    /// which is then undone.
    #[must_use]
    pub fn unstored(&self, stored: Option<&Self>) -> Unstored {
        let empty = Self::new(self.pinned_at);
        let stored = stored.filter(|stored| stored.pinned_at == self.pinned_at).unwrap_or(&empty);
        let fields = self.fields.keys().chain(stored.fields.keys()).copied();
        let fields = fields.filter(|field| self.fields.get(field) != stored.fields.get(field));
        Unstored { fields: (self.whole == stored.whole).then(|| fields.collect()) }
    }
}

impl Unstored {
    pub(crate) const ALL: Self = Self { fields: None };

    /// Whether the row is to be left alone.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.fields.as_ref().is_some_and(BTreeSet::is_empty)
    }

    /// Whether the value was replaced as a whole, and not only some of its fields.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.fields.is_none()
    }

    /// Whether the column of this name is to be written.
    #[must_use]
    pub fn has(&self, field: &[u8]) -> bool {
        self.fields.as_ref().is_none_or(|fields| fields.contains(&digest_of_key(field)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(set: &WriteSet, field: &[u8], entry: u64) -> WriteSet {
        let mut set = set.clone();
        set.record(Part::Field(field), LogIndex(entry));
        set
    }

    #[test]
    fn only_fields_with_other_versions_are_unstored() {
        let first = after(&WriteSet::new(LogIndex(1)), b"name", 2);
        let second = after(&first, b"city", 3);
        for unstored in [second.unstored(Some(&first)), first.unstored(Some(&second))] {
            assert_eq!([b"name", b"city"].map(|field| unstored.has(field)), [false, true]);
        }
        assert!(second.unstored(Some(&second)).is_empty());
        assert!(WriteSet::new(LogIndex(9)).unstored(Some(&second)).is_empty(), "that was an earlier pin");
        assert!(after(&after(&first, b"city", 4), b"city", 3).unstored(Some(&second)).has(b"city"));
    }

    #[test]
    fn a_full_set_survives_encoding_and_one_more_field_counts_as_all() {
        let full = (0..FIELDS_MAX).fold(WriteSet::new(LogIndex(1)), |set, field| after(&set, &field.to_le_bytes(), 2));
        let mut bytes = Vec::new();
        full.encode(&mut bytes);
        assert_eq!(WriteSet::decode(&bytes).as_ref(), Some(&full));
        assert_eq!(WriteSet::decode(&bytes[..40]), None);
        assert!(!full.unstored(None).has(b"other"));
        assert_eq!(after(&full, b"more", 3).unstored(Some(&full)), Unstored::ALL);
    }
}
