//! The index of a stream's pending entries by consumer.
//!
//! ```text
//!  record   group | id                delivered | deliveries | consumer
//!  index    group | consumer | id     delivered | deliveries
//! ```
//!
//! `group` is the start that the names of a group's pending entries share. The index is built when a stream of several pages gets
//! or is loaded with a pending entry, so a stream without one has at most a page of them.

use core::ops::Range;

use itertools::Itertools;

use super::{Collection, OwnedCollection, Record, Sorted, Tree};

/// The first byte of the names of pending entries.
pub(crate) const PENDING: u8 = 3;
const ID_BYTES: usize = 16;
/// The part of a value before the consumer.
const DELIVERY_BYTES: usize = 16;
/// So many records can be scanned in the time of one look-up.
const SCANNED_PER_LOOKUP: usize = 16;
/// So many records are cut out by whole pages in the time that one is removed alone.
const CUT_PER_REMOVED: usize = 8;

pub(super) fn is_pending(name: &[u8]) -> bool {
    name.first() == Some(&PENDING)
}

/// Returns the start that the names of a consumer's entries have in the index.
pub(crate) fn consumer_prefix(group: &[u8], consumer: &[u8]) -> Vec<u8> {
    [group, &u32::try_from(consumer.len()).unwrap_or(u32::MAX).to_be_bytes(), consumer].concat()
}

/// Returns the record of the index for a record of the stream, if that is a pending entry.
pub(super) fn indexed<'a>((name, value): Record<'a>) -> Option<(Vec<u8>, &'a [u8])> {
    let (group, id) = name.split_last_chunk::<ID_BYTES>().filter(|_| is_pending(name))?;
    let (delivery, consumer) = value.split_at_checked(DELIVERY_BYTES)?;
    let mut name = consumer_prefix(group, consumer);
    name.extend_from_slice(id);
    Some((name, delivery))
}

pub(super) fn build_index(records: Sorted<'_>) -> Tree {
    let mut index = Tree::new(None);
    for (name, delivery) in records.range(records.ranks_under(&[PENDING])).filter_map(indexed) {
        index.put((&name, delivery));
    }
    index
}

impl Collection<'_> {
    /// Returns about how many bytes the pending entries of a stream have; the same for every form.
    pub(crate) fn pending_bytes(self) -> usize {
        let totals = self.index().map_or_else(|| build_index(self.records()).view().totals(), Sorted::totals);
        totals.bytes.saturating_sub(size_of::<u32>() * totals.len)
    }
}

impl OwnedCollection {
    /// Takes the present value of a record out of the index, before it is replaced or removed.
    pub(super) fn unindex_pending(&mut self, name: &[u8]) {
        if let Some(index) = self.index.as_mut().filter(|_| is_pending(name))
            && let Some((name, _)) = self.records.view().get(name).and_then(|value| indexed((name, value)))
        {
            index.remove(&name);
        }
    }

    /// Removes the first `len` of those that [`OwnedCollection::remove_pending`] does, which must follow, or more if no others lie
    /// between them. Returns whether to go on.
    pub(crate) fn remove_first_pending(&mut self, group: &[u8], consumer: Option<&[u8]>, len: usize) -> bool {
        let prefix = consumer.map_or_else(|| group.to_vec(), |consumer| consumer_prefix(group, consumer));
        let all = self.index.as_ref().map_or(0..0, |index| index.view().ranks_under(&prefix));
        let Some(mut index) = self.index.take_if(|_| !all.is_empty()) else { return false };
        let first_of = |ranks: &Range<usize>, len: usize| ranks.start..ranks.end.min(ranks.start + len);
        let (mut own, records) = (first_of(&all, len * CUT_PER_REMOVED), self.records.view());
        let name_of = |(name, _): Record<'_>| [group, &name[name.len().saturating_sub(ID_BYTES)..]].concat();
        let rank_at = |rank: usize| index.view().at(rank).map_or(0, |record| records.rank(&name_of(record)));
        let run = match consumer {
            Some(_) => rank_at(own.start)..rank_at(own.end - 1) + 1,
            None => first_of(&records.ranks_under(group), own.len()),
        };
        if consumer.is_none() || run.len() == own.len() {
            drop(self.cut_records(run));
        } else {
            own = first_of(&all, len);
            let among = run.start..rank_at(own.end - 1) + 1;
            if own.len() * SCANNED_PER_LOOKUP < among.len() {
                index.view().range(own.clone()).for_each(|record| _ = self.remove(&name_of(record)));
            } else {
                self.retain(among, |(_, value)| value.get(DELIVERY_BYTES..) != consumer);
            }
        }
        drop(index.cut(own.clone()));
        self.index = Some(index);
        own.end < all.end
    }

    /// Removes the pending entries of a group: all, or those of one consumer.
    ///
    /// Cost: proportional to what it removes.
    pub(crate) fn remove_pending(&mut self, group: &[u8], consumer: Option<&[u8]>) {
        let (all, mut index) = (self.records.view().ranks_under(group), self.index.take());
        let mut few = None;
        if let Some(index) = &mut index {
            let prefix = consumer.map_or_else(|| group.to_vec(), |consumer| consumer_prefix(group, consumer));
            let own = index.view().ranks_under(&prefix);
            let ids = index.view().range(own.clone()).filter_map(|(name, _)| name.last_chunk::<ID_BYTES>());
            few =
                (own.len() * SCANNED_PER_LOOKUP < all.len()).then(|| ids.map(|id| [group, id].concat()).collect_vec());
            index.retain(own, |_| false);
        }
        match few {
            Some(names) => names.iter().for_each(|name| _ = self.remove(name)),
            None => self.retain(all, |(_, value)| consumer.is_some_and(|own| value.get(DELIVERY_BYTES..) != Some(own))),
        }
        self.index = index;
    }
}
