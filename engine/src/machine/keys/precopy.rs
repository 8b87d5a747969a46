//! Copies a large ordered collection in bounded steps while it is being written.
//!
//! The sender scans the elements in order. The collection reports each write to the copies in progress, and an element
//! that changes behind the scan is sent again. After a step that leaves nothing to scan or resend, the receiver has the
//! collection as of that step. It never executes a command on a partial collection, so a command may depend on all of it,
//! as a size limit, a rank or a pop does.
//!
//! To copy a new type, implement [`Collection`] and report every change to its [`Trackers`].
//!
//! # Bounds
//! Each write earns the copy as much *credit* as sending it costs, so the copy finishes at any write rate. A step spends
//! its budget, at most as much again of the credit, and 1/[`CATCH_UP_STEPS`] of the rest, up to [`CATCH_UP_BYTES_MAX`];
//! it may overrun by one element. The sender keeps only the names of the elements to resend.
//!
//! # Threads
//! A copy and its collection belong to one thread; the mutex is never contended, and only keeps the engine `Send`.

use core::hash::{Hash, Hasher};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use crate::machine::command::items;

/// The lookup of a changed element, in bytes that take as long to copy.
const LOOKUP_BYTES: usize = 128;
/// The most that the encoding adds to an element's name and value.
const FRAMING_BYTES_MAX: usize = 32;
/// Spreads the writes that piled up while a receiver was stalled.
const CATCH_UP_STEPS: usize = 64;
/// Bounds a step even after the removal of millions of elements.
const CATCH_UP_BYTES_MAX: usize = 16 << 20;
/// The credit that a new attempt gets at once. It bounds the steps that follow.
const RETRY_CREDIT_MAX: usize = 64 << 20;

/// Named elements in an order. Reading fails with [`Changed`] if memory is damaged.
pub(in crate::machine) trait Collection {
    type Name: Ord;

    fn encode_name(name: &Self::Name, out: &mut Vec<u8>);

    /// Appends the value of an element; returns whether it exists.
    fn encode_value(&self, name: &Self::Name, out: &mut Vec<u8>) -> Result<bool, Changed>;

    /// Appends the name and the value of each element after `after` as two items, until that takes `bytes`. Returns the
    /// last name, or `None` at the end.
    fn encode_after(
        &self,
        after: Option<&Self::Name>,
        bytes: usize,
        out: &mut Vec<u8>,
    ) -> Result<Option<Self::Name>, Changed>;
}

/// The sender's side of one copy. Dropping it ends the tracking.
#[derive(Debug)]
pub(in crate::machine) struct Precopy<N>(Arc<Mutex<Progress<N>>>);

#[derive(Debug, Hash)]
struct Progress<N> {
    scanned: Scanned<N>,
    /// Scanned elements that have been written or removed since they were sent.
    stale: BTreeSet<N>,
    credit: usize,
    /// Tops up the credit to [`RETRY_CREDIT_MAX`].
    reserve: usize,
    /// Whether the receiver has had the whole collection, and so applies entries to it.
    has_been_current: bool,
}

#[derive(Debug, Hash)]
enum Scanned<N> {
    Through(Option<N>),
    All,
}

/// The result of [`Precopy::step`].
#[derive(Clone, Copy, Debug)]
pub(in crate::machine) struct Stepped {
    /// Whether the receiver has the whole collection as it is now.
    pub(in crate::machine) is_current: bool,
    /// How many of the appended bytes were paid with credit.
    pub(in crate::machine) credited_bytes: usize,
}

impl<N: Ord> Precopy<N> {
    pub(in crate::machine) fn new() -> Self {
        Self::retry(0, 0)
    }

    /// Begins again, with credit for the whole collection on top of what the previous attempt has left. So the copy outpaces
    /// even constant replacement.
    pub(in crate::machine) fn retry(credit: usize, collection_bytes: usize) -> Self {
        let progress = Progress {
            scanned: Scanned::Through(None),
            stale: BTreeSet::new(),
            credit: credit.saturating_add(collection_bytes.min(RETRY_CREDIT_MAX)),
            reserve: collection_bytes.saturating_sub(RETRY_CREDIT_MAX),
            has_been_current: false,
        };
        Self(Arc::new(Mutex::new(progress)))
    }

    pub(in crate::machine) fn credit(&self) -> usize {
        lock(&self.0).credit
    }

    /// Appends a [`Step`]. Changes come in the order of their names, and the scan continues only when none is left.
    pub(in crate::machine) fn step<C: Collection<Name = N>>(
        &self,
        collection: &C,
        budget: usize,
        out: &mut Vec<u8>,
    ) -> Result<Stepped, Changed> {
        let Progress { scanned, stale, credit, reserve, has_been_current } = &mut *lock(&self.0);
        let released = RETRY_CREDIT_MAX.saturating_sub(*credit).min(*reserve);
        *reserve -= released;
        *credit += released;
        let credited = budget.saturating_add(CATCH_UP_BYTES_MAX.min(*credit / CATCH_UP_STEPS)).min(*credit);
        *credit -= credited;
        let (start, mut left) = (out.len(), budget.max(1).saturating_add(credited));
        push_item_with(out, |out| {
            while left > 0
                && let Some(name) = stale.pop_first()
            {
                let before = out.len();
                push_item_with(out, |out| C::encode_name(&name, out));
                let exists = push_item_with(out, |out| collection.encode_value(&name, out))?;
                out.push(exists.into());
                left = left.saturating_sub(LOOKUP_BYTES + out.len() - before);
            }
            Ok(())
        })?;
        push_item_with(out, |out| {
            if let (Scanned::Through(after), 1..) = (&*scanned, left) {
                let last = collection.encode_after(after.as_ref(), left, out)?;
                *scanned = if last.is_some() { Scanned::Through(last) } else { Scanned::All };
            }
            Ok(())
        })?;
        let is_current = stale.is_empty() && matches!(scanned, Scanned::All);
        *has_been_current |= is_current;
        Ok(Stepped { is_current, credited_bytes: credited.min(out.len() - start) })
    }
}

impl<N: Hash> Hash for Precopy<N> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        lock(&self.0).hash(state);
    }
}

/// The copies in progress of a collection. A container of several collections tells them apart by a scope `S`.
#[derive(Debug)]
pub(in crate::machine) struct Trackers<N, S = ()>(Vec<(S, Weak<Mutex<Progress<N>>>)>);

impl<N: Ord, S: Copy + Eq> Trackers<N, S> {
    pub(in crate::machine) const fn new() -> Self {
        Self(Vec::new())
    }

    /// Reports changes to `copy` from now on. Idempotent.
    pub(in crate::machine) fn add(&mut self, scope: S, copy: &Precopy<N>) {
        if !self.has(copy) {
            self.0.retain(|(_, progress)| progress.strong_count() > 0);
            self.0.push((scope, Arc::downgrade(&copy.0)));
        }
    }

    pub(in crate::machine) fn has(&self, copy: &Precopy<N>) -> bool {
        self.0.iter().any(|(_, progress)| progress.as_ptr() == Arc::as_ptr(&copy.0))
    }

    pub(in crate::machine) fn is_tracking(&self, scope: S) -> bool {
        self.0.iter().any(|(tracked, _)| *tracked == scope)
    }

    /// Records that an element was written or removed. `bytes`: of its name and its new value.
    #[inline]
    pub(in crate::machine) fn record(&mut self, scope: S, bytes: usize, name: impl Fn() -> N) {
        self.for_each(scope, |progress| progress.record(name(), bytes));
    }

    /// As [`Trackers::record`], for an element that a receiver keeps up to date itself once it applies entries.
    pub(in crate::machine) fn record_until_current(&mut self, scope: S, bytes: usize, name: impl Fn() -> N) {
        self.for_each(scope, |progress| {
            if !progress.has_been_current {
                progress.record(name(), bytes);
            }
        });
    }

    #[inline]
    fn for_each(&mut self, scope: S, visit: impl Fn(&mut Progress<N>)) {
        self.0.retain(|(tracked, progress)| {
            let Some(progress) = progress.upgrade() else { return false };
            if *tracked == scope {
                visit(&mut lock(&progress));
            }
            true
        });
    }
}

impl<N, S> Default for Trackers<N, S> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

/// A clone of a collection is not being copied.
impl<N, S> Clone for Trackers<N, S> {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl<N: Ord> Progress<N> {
    #[cold]
    fn record(&mut self, name: N, bytes: usize) {
        self.credit = self.credit.saturating_add(LOOKUP_BYTES + FRAMING_BYTES_MAX + bytes);
        if !matches!(&self.scanned, Scanned::Through(last) if last.as_ref() < Some(&name)) {
            self.stale.insert(name);
        }
    }
}

/// One step, as the receiver reads it.
#[derive(Clone, Copy, Debug)]
pub(in crate::machine) struct Step<'a> {
    changes: &'a [u8],
    /// Names and values as items. They follow all elements received before.
    pub(in crate::machine) scanned: &'a [u8],
}

impl<'a> Step<'a> {
    /// Reads the step at the front of `bytes`, and returns the rest too.
    pub(in crate::machine) fn split(bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (changes, rest) = split_item(bytes)?;
        let (scanned, rest) = split_item(rest)?;
        Some((Self { changes, scanned }, rest))
    }

    /// Calls `install` with each changed element, whose value is `None` if it was removed. `None` if one is malformed.
    pub(in crate::machine) fn try_each_change(
        self,
        mut install: impl FnMut(&[u8], Option<&[u8]>) -> Option<()>,
    ) -> Option<()> {
        let mut rest = self.changes;
        while !rest.is_empty() {
            let (name, after_name) = split_item(rest)?;
            let (value, [exists @ (0 | 1), next @ ..]) = split_item(after_name)? else { return None };
            install(name, (*exists == 1).then_some(value))?;
            rest = next;
        }
        Some(())
    }

    /// As [`Step::try_each_change`], and then with each scanned element.
    pub(in crate::machine) fn try_each(
        self,
        mut install: impl FnMut(&[u8], Option<&[u8]>) -> Option<()>,
    ) -> Option<()> {
        self.try_each_change(&mut install)?;
        let mut rest = self.scanned;
        while !rest.is_empty() {
            let (name, after_name) = split_item(rest)?;
            let (value, next) = split_item(after_name)?;
            install(name, Some(value))?;
            rest = next;
        }
        Some(())
    }
}

/// Appends what `write` appends as one item.
pub(in crate::machine) fn push_item_with<R>(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> R) -> R {
    let (at, start) = (out.len(), out.len() + size_of::<u32>());
    out.resize(start, 0);
    let result = write(out);
    let len = u32::try_from(out.len() - start).expect("limits keep collections below 4 GiB");
    out[at..start].copy_from_slice(&len.to_le_bytes());
    result
}

pub(in crate::machine) fn split_item(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let item = items(bytes).next()?;
    Some((item, &bytes[size_of::<u32>() + item.len()..]))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Memory is damaged: a record is not what it was written to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::machine) struct Changed;

#[cfg(test)]
mod tests {
    use super::*;

    /// So many bytes, named by their offsets and never encoded.
    struct Blank(usize);

    impl Collection for Blank {
        type Name = usize;

        fn encode_name(_: &usize, _: &mut Vec<u8>) {}

        fn encode_value(&self, _: &usize, _: &mut Vec<u8>) -> Result<bool, Changed> {
            Ok(false)
        }

        fn encode_after(&self, after: Option<&usize>, bytes: usize, _: &mut Vec<u8>) -> Result<Option<usize>, Changed> {
            let next = after.copied().unwrap_or(0) + bytes;
            Ok((next < self.0).then_some(next))
        }
    }

    fn steps_for_1_gib(copy: &Precopy<usize>) -> usize {
        (1..100_000).find(|_| copy.step(&Blank(1 << 30), 16 << 10, &mut Vec::new()).unwrap().is_current).unwrap()
    }

    #[test]
    fn a_new_attempt_takes_steps_of_about_1_mib_to_its_end() {
        assert!((1000..1200).contains(&steps_for_1_gib(&Precopy::retry(0, 1 << 30))));
    }

    #[test]
    fn a_step_is_bounded_whatever_the_credit() {
        assert_eq!(steps_for_1_gib(&Precopy::retry(usize::MAX, 0)), 64);
    }
}
