//! The value of a set, sorted set, list or stream: records in a [`Tree`].
//!
//! The [commands](crate::machine::collections) give the records their meaning, so digests, snapshots, the scrub and memory
//! accounting are the same for all four types. Records from a snapshot are untrusted: no reader may panic on a malformed one.
//!
//! A sorted set of more than one page also has an index by member, and a stream one of its [`pending`] entries. An index is
//! derived, and part of neither digest nor snapshot.

pub(crate) mod pending;
pub(crate) mod removal;

use core::cmp::Reverse;
use core::ops::Range;

use itertools::Itertools;

use super::garbage::Discarded;
use super::relocation::Stripes;
use super::tree::{Builder, Record, Records, Side, Sorted, Totals, Tree};
use super::{Kv, OwnedValue, Verified, digest_of_key};
use crate::base::ids::Slot;
use crate::machine::command::push_item;
use crate::machine::keys::key::Key;
use crate::machine::keys::precopy::{self, Changed, Precopy, Step, Trackers};
use crate::util::sync::hardware::{touch, touch_all};

/// Bytes counted for each record beside its encoding: its share of the tree.
pub(crate) const RECORD_BYTES: usize = 8;
/// A member's name begins with its score in a sorted set, and with its hash in a set.
pub(crate) const SCORE_BYTES: usize = 8;
pub(crate) const HASH_BYTES: usize = size_of::<u32>();
/// A range of so many records is removed by whole pages.
const CUT_LEN_MIN: usize = 64;
/// So many scattered names are loaded together, so that their cache misses overlap.
const PREFETCHED_LEN: usize = 16;
/// The scrub adds up the page digests of a tree in one step, so only up to this size. Beyond it, a wrong sum shows in the digest of
/// the key, or between replicas.
const SUMMED_BYTES_MAX: usize = 1 << 20;

/// The type of a collection. The numbers are part of the log and snapshot formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    Set = 1,
    SortedSet,
    List,
    Stream,
}

impl Kind {
    pub(crate) fn decode(byte: u8) -> Option<Self> {
        [Self::Set, Self::SortedSet, Self::List, Self::Stream].into_iter().find(|kind| *kind as u8 == byte)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Set => "set",
            Self::SortedSet => "zset",
            Self::List => "list",
            Self::Stream => "stream",
        }
    }

    /// Returns how often each record counts against the memory limit.
    pub(crate) fn copies(self) -> usize {
        if self == Self::SortedSet { 2 } else { 1 }
    }
}

/// Returns a member behind its hash. That order makes a scan cursor a number.
pub(crate) fn hashed(member: &[u8]) -> Vec<u8> {
    let mut name = Vec::with_capacity(HASH_BYTES + member.len());
    name.extend_from_slice(&hash_of(member).to_be_bytes());
    name.extend_from_slice(member);
    name
}

/// Returns the number that a [`hashed`] member begins with.
pub(crate) fn hash_of(member: &[u8]) -> u32 {
    (digest_of_key(member) >> u32::BITS) as u32
}

pub(crate) type ScannedMember<'a> = (&'a [u8], Option<[u8; SCORE_BYTES]>);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Collection<'a> {
    Packed(Kind, &'a [u8]),
    Owned(&'a OwnedCollection),
    /// That of a key that does not exist.
    Missing(Kind),
}

impl<'a> Collection<'a> {
    pub(crate) fn kind(self) -> Kind {
        match self {
            Self::Packed(kind, _) | Self::Missing(kind) => kind,
            Self::Owned(owned) => owned.kind,
        }
    }

    #[inline]
    pub(crate) fn records(self) -> Sorted<'a> {
        match self {
            Self::Packed(_, packed) => Sorted::of_page(Some(packed)),
            Self::Owned(owned) => owned.records.view(),
            Self::Missing(_) => Sorted::of_page(None),
        }
    }

    pub(crate) fn len(self) -> usize {
        self.records().len()
    }

    /// Returns the bytes that count against the memory limit; the same for every form.
    pub(crate) fn len_bytes(self) -> usize {
        let Totals { len, bytes, .. } = self.records().totals();
        self.kind().copies() * (bytes + RECORD_BYTES * len)
    }

    /// Returns the scores of a large sorted set by [`hashed`] member, or the [`pending`] entries of a stream by consumer.
    pub(crate) fn index(self) -> Option<Sorted<'a>> {
        if let Self::Owned(owned) = self { owned.index.as_ref().map(|index| index.view()) } else { None }
    }

    /// Returns the encoded score of a member of a sorted set.
    pub(crate) fn score_of(self, member: &[u8]) -> Option<[u8; SCORE_BYTES]> {
        let Some(index) = self.index() else {
            let mut scored = self.records().iter().filter_map(|(name, _)| name.split_first_chunk());
            return scored.find(|(_, other)| *other == member).map(|(score, _)| *score);
        };
        index.get(&hashed(member))?.try_into().ok()
    }

    /// Returns the next cursor, or 0, and about `count` members of a set or sorted set from `cursor` on, with their scores.
    ///
    /// A cursor is the hash of a member, so it means the same on every replica. As in Redis, a small set is returned whole.
    pub(crate) fn scan(self, cursor: i64, count: usize) -> (i64, Vec<ScannedMember<'a>>) {
        const WHOLE_LEN_MAX: usize = 128;
        let is_sorted = self.kind() == Kind::SortedSet;
        if is_sorted && self.len() <= WHOLE_LEN_MAX {
            let scored = self.records().iter().filter_map(|(name, _)| name.split_first_chunk());
            return (0, scored.map(|(score, member)| (member, Some(*score))).collect());
        }
        let (first, count) =
            if self.len() <= WHOLE_LEN_MAX { (Ok(0), usize::MAX) } else { (u32::try_from(cursor), count) };
        let (records, mut found, mut last) = (self.index().unwrap_or(self.records()), Vec::new(), None);
        let start = first.map_or(records.len(), |first| records.rank(&first.to_be_bytes()));
        for (name, score) in records.range(start..records.len()) {
            let Some((hash, member)) = name.split_first_chunk::<HASH_BYTES>() else { continue };
            if last.replace(hash) != Some(hash) && found.len() >= count {
                return (u32::from_be_bytes(*hash).into(), found);
            }
            found.push((member, score.try_into().ok()));
        }
        (0, found)
    }

    pub(super) fn packed(self) -> Option<&'a [u8]> {
        match self {
            Self::Packed(_, packed) => Some(packed),
            Self::Owned(owned) => owned.records.packed(),
            Self::Missing(_) => None,
        }
    }

    /// Whether every byte of the records agrees with their digest.
    pub(super) fn is_intact(self) -> bool {
        self.records().verify(0, |_| true).is_some() && self.records().has_digest()
    }

    /// Appends the type and the records.
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        out.push(self.kind() as u8);
        self.records().encode(out);
    }
}

#[derive(Clone, Debug)]
pub(crate) struct OwnedCollection {
    kind: Kind,
    records: Tree,
    index: Option<Box<Tree>>,
    trackers: Trackers<Key>,
    /// What the current edit has left to free.
    removed: Vec<Tree>,
}

impl OwnedCollection {
    pub(crate) fn new(kind: Kind) -> Self {
        Self::from_packed(kind, None)
    }

    pub(super) fn from_packed(kind: Kind, packed: Option<&[u8]>) -> Self {
        Self { kind, records: Tree::new(packed), index: None, trackers: Trackers::new(), removed: Vec::new() }
    }

    /// Reads what [`Collection::encode`] has written. `None` if that is malformed or empty.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (kind, records) = bytes.split_first()?;
        let (kind, mut records) = (Kind::decode(*kind)?, Records::new(records));
        let (mut builder, mut last) = (Builder::default(), None);
        records.take_while_ref(|(name, _)| last.replace(*name) < Some(*name)).for_each(|record| builder.push(record));
        let mut collection = Self { records: builder.finish(), ..Self::new(kind) };
        collection.build_index();
        // The format allows any order.
        records.by_ref().for_each(|(name, value)| _ = collection.put(name, value));
        (records.rest().is_empty() && collection.view().len() > 0).then_some(collection)
    }

    pub(crate) fn view(&self) -> Collection<'_> {
        Collection::Owned(self)
    }

    /// Builds the index, if the records need one.
    fn build_index(&mut self) {
        let records = self.records.view();
        self.index = match self.kind {
            _ if self.records.packed().is_some() => None,
            Kind::SortedSet => Some(Box::new(index_scores(records))),
            Kind::Stream if !records.ranks_under(&[pending::PENDING]).is_empty() => {
                Some(Box::new(pending::build_index(records)))
            }
            Kind::Set | Kind::List | Kind::Stream => None,
        };
    }

    /// Copies the pages that `stripes` selects. `rank` runs through the records, then through the index. Returns whether it has
    /// reached the end.
    pub(super) fn relocate(&mut self, stripes: &mut Stripes<'_>, rank: &mut usize) -> bool {
        let mut first = 0;
        for tree in [&mut self.records].into_iter().chain(self.index.as_deref_mut()) {
            if let Some(next) = tree.relocate(rank.saturating_sub(first), stripes) {
                *rank = first + next;
                return false;
            }
            first += tree.view().len();
        }
        true
    }

    /// Sets a record; returns whether it is new.
    pub(crate) fn put(&mut self, name: &[u8], value: &[u8]) -> bool {
        self.trackers.record((), name.len() + value.len(), || Key::new(name));
        let is_stream = self.kind == Kind::Stream;
        if is_stream {
            self.unindex_pending(name);
        }
        let is_new = self.records.put((name, value));
        match &mut self.index {
            Some(index) if is_stream => {
                _ = pending::indexed((name, value)).map(|(name, rest)| index.put((&name, rest)))
            }
            Some(index) => add_to_index(index, name),
            None if self.records.packed().is_some() => {}
            None if self.kind == Kind::SortedSet || (is_stream && pending::is_pending(name)) => self.build_index(),
            None => {}
        }
        is_new
    }

    /// As [`OwnedCollection::put`], for a new element at one end of a list.
    pub(crate) fn push_element(&mut self, side: Side, (name, value): Record<'_>) {
        debug_assert_eq!(self.kind, Kind::List);
        self.trackers.record((), name.len() + value.len(), || Key::new(name));
        self.records.push(side, (name, value));
    }

    /// As [`OwnedCollection::put`], for new entries of a stream. No index has those.
    pub(crate) fn push_entries(&mut self, entries: Records<'_>) {
        debug_assert!(self.kind == Kind::Stream && !entries.clone().any(|(name, _)| pending::is_pending(name)));
        if self.trackers.is_tracking(()) {
            for (name, value) in entries.clone() {
                self.trackers.record((), name.len() + value.len(), || Key::new(name));
            }
        }
        self.records.extend(entries);
    }

    /// As [`OwnedCollection::put`], for the counters of a stream, which are its first record. No index has those.
    pub(crate) fn put_counters(&mut self, (name, value): Record<'_>) {
        debug_assert!(self.kind == Kind::Stream && !pending::is_pending(name));
        self.trackers.record((), name.len() + value.len(), || Key::new(name));
        self.records.put_first((name, value));
    }

    /// Removes a record; returns whether it was there.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        let is_stream = self.kind == Kind::Stream;
        if is_stream {
            self.unindex_pending(name);
        }
        let was_there = self.records.remove(name);
        if was_there {
            self.trackers.record((), name.len(), || Key::new(name));
            self.index.iter_mut().filter(|_| !is_stream).for_each(|index| remove_from_index(index, name));
        }
        was_there
    }

    /// Shows `decide` the score of a member of a sorted set, and gives the member the one that it returns.
    pub(crate) fn update_score(
        &mut self,
        member: &[u8],
        decide: impl FnOnce(Option<[u8; SCORE_BYTES]>) -> Option<[u8; SCORE_BYTES]>,
    ) {
        let mut scores = (None, None);
        let change = |old: Option<[u8; SCORE_BYTES]>| {
            scores = (old, decide(old).filter(|new| Some(*new) != old));
            scores.1
        };
        if let Some(index) = &mut self.index {
            index.update(&hashed(member), |old| change(old.and_then(|old| old.try_into().ok())));
        } else {
            change(self.view().score_of(member));
        }
        let (old, Some(new)) = scores else { return };
        let mut name = [&old.unwrap_or(new)[..], member].concat();
        if old.is_some() {
            self.records.remove(&name);
            self.trackers.record((), name.len(), || Key::new(&name));
            name[..SCORE_BYTES].copy_from_slice(&new);
        }
        if self.index.is_some() {
            self.trackers.record((), name.len(), || Key::new(&name));
            self.records.put((&name, b""));
        } else {
            // It may need an index now.
            self.put(&name, b"");
        }
    }

    /// Removes the records of these ranks for which `keep` returns `false`.
    pub(crate) fn retain(&mut self, ranks: Range<usize>, mut keep: impl FnMut(Record<'_>) -> bool) {
        let Self { kind, records, index, trackers, .. } = self;
        records.retain(ranks, |record @ (name, _)| {
            let is_kept = keep(record);
            if !is_kept {
                trackers.record((), name.len(), || Key::new(name));
                match index {
                    Some(index) if *kind == Kind::Stream => {
                        _ = pending::indexed(record).map(|(it, _)| index.remove(&it))
                    }
                    Some(index) => remove_from_index(index, name),
                    None => {}
                }
            }
            is_kept
        });
    }

    pub(crate) fn remove_range(&mut self, ranks: Range<usize>) {
        if ranks.is_empty() || (ranks.len() >= CUT_LEN_MIN && self.try_cut(ranks.clone())) {
            return;
        }
        // One pass over the index is quicker than so many look-ups.
        let mut index =
            self.index.take_if(|index| self.kind == Kind::SortedSet && ranks.len() > 1 + index.view().len() / 16);
        if let Some(index) = &mut index {
            unindex_scores(index, 0..usize::MAX, self.records.view(), &ranks);
        }
        self.retain(ranks, |_| false);
        self.index = self.index.take().or(index);
    }

    /// Removes a range by whole pages, unless the index needs to see each record.
    #[inline(never)]
    fn try_cut(&mut self, ranks: Range<usize>) -> bool {
        let records = self.records.view();
        let kept = records.len().saturating_sub(ranks.len());
        let suits_index = match self.kind {
            Kind::Set | Kind::List => true,
            Kind::SortedSet => kept < ranks.len() / 16,
            Kind::Stream => {
                let pending = records.ranks_under(&[pending::PENDING]);
                pending.end <= ranks.start || ranks.end <= pending.start
            }
        };
        if !suits_index || ranks.end > records.len() {
            return false;
        }
        if kept < ranks.len() {
            // Copies in progress start again, which sends less than the removed names.
            self.trackers = Trackers::new();
        }
        let removed = self.cut_records(ranks);
        self.removed.push(removed);
        if let (Kind::SortedSet, Some(index)) = (self.kind, self.index.as_deref_mut()) {
            self.removed.push(core::mem::replace(index, index_scores(self.records.view())));
        }
        true
    }

    /// Removes records by whole pages, and returns those. It leaves the index as it is.
    fn cut_records(&mut self, ranks: Range<usize>) -> Tree {
        if self.trackers.is_tracking(()) {
            for (name, _) in self.records.view().range(ranks.clone()) {
                self.trackers.record((), name.len(), || Key::new(name));
            }
        }
        self.records.cut(ranks)
    }

    /// Loads the tops of the trees, and the ends of those that are used as queues.
    #[inline(never)]
    pub(super) fn prefetch<'a>(collections: impl Iterator<Item = &'a Self> + Clone) {
        let is_queue = |collection: &Self| matches!(collection.kind, Kind::List | Kind::Stream);
        for collection in collections.clone() {
            if let Some(index) = collection.index.as_deref() {
                touch_all(index);
            }
            if !is_queue(collection) {
                collection.records.prefetch_root();
            }
        }
        collections.clone().filter_map(|collection| collection.index.as_deref()).for_each(Tree::prefetch_root);
        let queues = collections.filter(|collection| is_queue(collection)).map(|collection| &collection.records);
        Tree::prefetch_ends(queues.dedup_by(|one, other| core::ptr::eq(*one, *other)));
    }

    /// Empties it, and returns what takes long to free.
    pub(super) fn discard(&mut self) -> Discarded {
        let Self { records, index, .. } = core::mem::replace(self, Self::new(self.kind));
        Tree::discard([records].into_iter().chain(index.map(|index| *index)))
    }

    /// As [`Paged::verify`](super::Paged::verify). A position counts the records, and then the entries of the index.
    pub(super) fn verify(&self, from: &[u8], mut spend: impl FnMut(usize, usize) -> bool) -> Verified {
        let (from, mut first) = (from.try_into().map_or(0, usize::from_le_bytes), 0);
        let trees = || [self.records.view()].into_iter().chain(self.view().index());
        for tree in trees() {
            let Some(next) = tree.verify(from.saturating_sub(first), |page| spend(page.len, page.bytes)) else {
                return Verified::Damaged;
            };
            if next < tree.len() {
                return Verified::Until(Key::new(&(first + next).to_le_bytes()));
            }
            first += tree.len();
        }
        let adds_up = trees().all(|tree| tree.totals().bytes > SUMMED_BYTES_MAX || tree.has_digest());
        if adds_up { Verified::Whole } else { Verified::Damaged }
    }

    pub(super) fn track(&mut self, copy: &Precopy<Key>) {
        self.trackers.add((), copy);
    }

    pub(super) fn is_tracked_by(&self, copy: &Precopy<Key>) -> bool {
        self.trackers.has(copy)
    }

    /// Returns `None` if the step is malformed.
    pub(super) fn install(&mut self, step: Step<'_>) -> Option<()> {
        if self.kind == Kind::SortedSet {
            // A member can have two scores meanwhile. An index that is built later could not tell which came last.
            self.index.get_or_insert_with(|| Box::new(index_scores(self.records.view())));
        }
        step.try_each(|name, value| {
            match value {
                Some(value) => self.put(name, value),
                None => self.remove(name),
            };
            Some(())
        })
    }
}

/// Returns the index of a sorted set. Sorting first is several times quicker than inserting at random places.
fn index_scores(records: Sorted<'_>) -> Tree {
    let (mut names, mut builder) = (Vec::with_capacity(records.len()), Builder::default());
    names.extend(records.iter().filter_map(|(name, _)| Some((hash_of(name.get(SCORE_BYTES..)?), name))));
    // Of two scores for one member, the higher is kept, as if they were put in order.
    names.sort_unstable_by_key(|(hash, _)| *hash);
    for colliding in names.chunk_by_mut(|one, other| one.0 == other.0).filter(|names| names.len() > 1) {
        colliding.sort_by_key(|&(_, name)| (&name[SCORE_BYTES..], Reverse(name)));
    }
    names.dedup_by_key(|&mut (hash, name)| (hash, &name[SCORE_BYTES..]));
    for batch in names.chunks(PREFETCHED_LEN) {
        batch.iter().for_each(|(_, name)| touch(*name));
        for (score, member) in batch.iter().map(|(_, name)| name.split_at(SCORE_BYTES)) {
            builder.push((&hashed(member), score));
        }
    }
    builder.finish()
}

/// Scans `part` of the index of a sorted set, and removes the members that have `ranks` in the set. Those must not be empty.
fn unindex_scores(index: &mut Tree, part: Range<usize>, records: Sorted<'_>, ranks: &Range<usize>) {
    // Numbers are compared without a call.
    let scored_at = |rank: usize| {
        let (score, member) = records.at(rank)?.0.split_first_chunk::<SCORE_BYTES>()?;
        Some((u64::from_be_bytes(*score), member))
    };
    let Some((first, last)) = scored_at(ranks.start).zip(scored_at(ranks.end - 1)) else { return };
    index.retain(part, |(name, score)| {
        let Some(score) = score.first_chunk::<SCORE_BYTES>() else { return true };
        !(first..=last).contains(&(u64::from_be_bytes(*score), &name[HASH_BYTES..]))
    });
}

fn add_to_index(index: &mut Tree, name: &[u8]) {
    if let Some((score, member)) = name.split_at_checked(SCORE_BYTES) {
        index.put((&hashed(member), score));
    }
}

/// A pre-copy may deliver a member's new score before it removes the old one.
fn remove_from_index(index: &mut Tree, name: &[u8]) {
    let Some((score, member)) = name.split_at_checked(SCORE_BYTES) else { return };
    let member = hashed(member);
    if index.view().get(&member) == Some(score) {
        index.remove(&member);
    }
}

impl precopy::Collection for OwnedCollection {
    type Name = Key;

    fn encode_name(name: &Key, out: &mut Vec<u8>) {
        out.extend_from_slice(name.as_bytes());
    }

    fn encode_value(&self, name: &Key, out: &mut Vec<u8>) -> Result<bool, Changed> {
        let records = self.records.view();
        let Some(value) = records.get(name.as_bytes()) else { return Ok(false) };
        records.verify(records.rank(name.as_bytes()), |_| false).ok_or(Changed)?;
        out.extend_from_slice(value);
        Ok(true)
    }

    fn encode_after(&self, after: Option<&Key>, bytes: usize, out: &mut Vec<u8>) -> Result<Option<Key>, Changed> {
        let (records, start) = (self.records.view(), out.len());
        let first = after.map_or(0, |after| records.rank(&[after.as_bytes(), &[0]].concat()));
        let mut verified = first;
        for (rank, (name, value)) in (first..).zip(records.range(first..usize::MAX)) {
            if rank == verified {
                verified = records.verify(rank, |_| false).ok_or(Changed)?;
            }
            push_item(out, name);
            push_item(out, value);
            if out.len() - start >= bytes {
                return Ok(Some(Key::new(name)));
            }
        }
        Ok(None)
    }
}

impl Kv {
    /// Changes the collection under `key`, which is created if need be and removed if it ends up empty. It counts as written only
    /// if its records have changed. `None` if the key has another type.
    pub(in crate::machine) fn edit_collection<R>(
        &mut self,
        (slot, key): (Slot, &[u8]),
        kind: Kind,
        edit: impl FnOnce(&mut OwnedCollection) -> R,
    ) -> Option<R> {
        let at @ (position, key_digest) = (self.position(slot), digest_of_key(key));
        let Some(item) = self.tables[position].get_mut(key_digest, key) else {
            let mut collection = OwnedCollection::new(kind);
            let result = edit(&mut collection);
            if collection.view().len() > 0 {
                self.insert(key, OwnedValue::Collection(collection));
            }
            return Some(result);
        };
        let view = item.value().collection(kind)?;
        let (before, bytes) = (view.records().totals(), view.len_bytes());
        let result = item.edit(|value| {
            let OwnedValue::Collection(collection) = value else { unreachable!("the type is checked above") };
            let result = edit(collection);
            if !collection.removed.is_empty() {
                self.garbage.push(Tree::discard(core::mem::take(&mut collection.removed).into_iter()));
            }
            result
        });
        let view = item.value().collection(kind)?;
        self.used_bytes = self.used_bytes - bytes + view.len_bytes();
        self.shares.resize(key, bytes, view.len_bytes());
        self.slot_sums.resize(position, bytes, view.len_bytes());
        if view.len() == 0 {
            self.remove(key);
        } else if view.records().totals() != before {
            self.settle_at(at, key);
        }
        Some(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_indexes_scores_that_change_while_it_has_one_page() {
        for (first_bytes, score) in (1..2000).step_by(200).cartesian_product([1, 9]) {
            let [mut sender, mut receiver] = [Kind::SortedSet; 2].map(OwnedCollection::new);
            let set_scores = |set: &mut OwnedCollection, score: u64| {
                (0..200_u8).for_each(|member| set.update_score(&[member], |_| Some(score.to_be_bytes())));
            };
            let copy = Precopy::new();
            let mut step = |sender: &OwnedCollection, budget| {
                let mut bytes = Vec::new();
                let stepped = copy.step(sender, budget, &mut bytes).ok().unwrap();
                receiver.install(Step::split(&bytes).unwrap().0).unwrap();
                stepped.is_current
            };
            set_scores(&mut sender, 5);
            sender.track(&copy);
            assert!(!step(&sender, first_bytes));
            set_scores(&mut sender, score);
            while !step(&sender, 500) {}
            let [sent, received] = [&sender, &receiver].map(|set| set.view().index().unwrap());
            assert!(received.iter().eq(sent.iter()), "{first_bytes} bytes first, then score {score}");
        }
    }
}
