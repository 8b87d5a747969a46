//! Removes a long range of a sorted set, a few steps at a time. Its index is wrong in between.

use core::ops::Range;

use super::{CUT_LEN_MIN, Collection, OwnedCollection, Trackers, Tree, add_to_index, unindex_scores};

/// So many records can be scanned in the time of one look-up.
const SCANNED_PER_STEP: usize = 16;
/// The pages of so many records are cut out and freed in the time of one step.
const CUT_PER_STEP: usize = 64;
/// An index of so many members is built in the time of one step.
const INDEXED_PER_STEP: usize = 8;

/// What is left of a removal. It has the result of [`OwnedCollection::remove_range`], and chooses among the same methods.
#[derive(Debug)]
pub(crate) struct Removal {
    ranks: Range<usize>,
    method: Method,
}

#[derive(Debug)]
enum Method {
    /// Few members go: each is looked up in the index.
    LookUp,
    /// One pass over the index, which has reached this rank from the end, and then the range is cut out.
    Scan(usize),
    /// Few members stay: they get a new index, and then the range is cut out.
    Rebuild(Tree),
}

impl Removal {
    /// Plans to remove `ranks`, unless that takes at most about `steps_max` steps.
    pub(crate) fn plan(set: Collection<'_>, ranks: Range<usize>, steps_max: usize) -> Option<Self> {
        let kept = set.len().saturating_sub(ranks.len());
        let is_cut = ranks.len() >= CUT_LEN_MIN && kept < ranks.len() / SCANNED_PER_STEP;
        let method = match is_cut {
            _ if ranks.len() <= steps_max => return None,
            true if kept <= steps_max * INDEXED_PER_STEP => return None,
            true => Method::Rebuild(Tree::new(None)),
            false if ranks.len() > 1 + set.len() / SCANNED_PER_STEP => Method::Scan(set.len()),
            false => Method::LookUp,
        };
        Some(Self { ranks, method })
    }

    /// Takes about `steps` steps. Returns whether the range is gone.
    pub(crate) fn advance(&mut self, set: &mut OwnedCollection, steps: usize) -> bool {
        let Self { ranks, method } = self;
        let last_of = |ranks: &Range<usize>, len: usize| ranks.end.saturating_sub(len).max(ranks.start)..ranks.end;
        match method {
            Method::LookUp => {
                let part = last_of(ranks, steps);
                ranks.end = part.start;
                set.retain(part, |_| false);
            }
            Method::Scan(0) => {
                let part = last_of(ranks, steps * CUT_PER_STEP);
                ranks.end = part.start;
                drop(set.cut_records(part));
            }
            Method::Scan(end) => {
                let part = last_of(&(0..*end), steps * SCANNED_PER_STEP);
                *end = part.start;
                if let Some(index) = &mut set.index {
                    unindex_scores(index, part, set.records.view(), ranks);
                }
            }
            Method::Rebuild(index) => {
                let (records, done) = (set.records.view(), index.view().len());
                let before = records.range(done.min(ranks.start)..ranks.start);
                let after = records.range(ranks.end + done.saturating_sub(ranks.start)..records.len());
                before.chain(after).take(steps).for_each(|(name, _)| add_to_index(index, name));
                if index.view().len() == done {
                    set.trackers = Trackers::new();
                    set.removed.push(set.records.cut(core::mem::take(ranks)));
                    set.removed.extend(set.index.as_deref_mut().map(|old| core::mem::replace(old, index.clone())));
                }
            }
        }
        self.ranks.is_empty()
    }
}
