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
//! it may overrun by one element. The sender keeps only the names of the elements to resend, which count in a [`CopyLedger`].
//!
//! An element may have *sections*, which are sent in pages once the scan has ended. An item that changes in a section that has begun
//! is sent again, and earns the credit for one look-up. A section that is replaced, or falls [`STALE_ITEMS_MAX`] behind, begins again.
//! The size of the pages doubles with every [`RESTARTS_PER_DOUBLING`] such restarts.
//!
//! An instance of a state machine without sections is one element of any size, so credit cannot pay for it. While such elements keep changing, a
//! step that gets no further than its changes is followed by one of twice its size.
//!
//! # Threads
//! A copy and its collection belong to one thread; the mutex is never contended, and only keeps the engine `Send`.

use core::hash::{Hash, Hasher};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use super::copy_ledger::{CopyLedger, Stale, StaleName};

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
/// Bounds the names that a stalled copy keeps for the items of sections.
const STALE_ITEMS_MAX: usize = 1 << 18;
const RESTARTS_PER_DOUBLING: u32 = 8;
/// Marks an item that is at least this long. The marker replaces its 4-byte length, and an 8-byte length follows.
const LONG_ITEM: u32 = u32::MAX;

/// Named elements in an order. Reading fails with [`Changed`] if memory is damaged.
pub(in crate::machine) trait Collection {
    type Name: StaleName;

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

    /// Whether a name is that of a section or of one of its items.
    fn is_in_section(_name: &Self::Name) -> bool {
        false
    }

    /// Appends about `bytes` of a section, after the item with this key. Only a collection with sections is asked.
    fn encode_page(&self, _section: &Self::Name, _after: Option<&[u8]>, _bytes: usize, _out: &mut Vec<u8>) -> Page {
        Page::default()
    }
}

/// The result of [`Collection::encode_page`].
#[derive(Debug, Default)]
pub(in crate::machine) struct Page {
    /// The key of its last item, or `None` at the end of the section.
    pub(in crate::machine) last: Option<Vec<u8>>,
    /// How many of its bytes count against the step.
    pub(in crate::machine) bytes: usize,
}

/// The sender's side of one copy. Dropping it ends the tracking.
#[derive(Debug)]
pub(in crate::machine) struct Precopy<N: StaleName>(Arc<Mutex<Progress<N>>>);

/// What one copy has yet to send.
#[derive(Debug, Hash)]
pub(in crate::machine) struct Progress<N: StaleName> {
    scanned: Scanned<N>,
    /// Scanned elements that have been written or removed since they were sent.
    stale: Stale<N>,
    /// The sections that are not complete, each with the key after which its next page begins.
    sections: BTreeMap<N, Option<Vec<u8>>>,
    restart_count: u32,
    credit: usize,
    /// Tops up the credit to [`RETRY_CREDIT_MAX`].
    reserve: usize,
    /// Whether the receiver has had the whole collection, and so applies entries to it.
    has_been_current: bool,
    /// Whether an element of any size has become stale since the last step.
    is_overtaken: bool,
    /// The size of the last step, if its changes have used it up.
    exhausted_bytes: usize,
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

impl<N: StaleName> Precopy<N> {
    pub(in crate::machine) fn new() -> Self {
        Self::retry(0, 0)
    }

    /// Begins again, with credit for the whole collection on top of what the previous attempt has left. So the copy outpaces
    /// even constant replacement.
    pub(in crate::machine) fn retry(credit: usize, collection_bytes: usize) -> Self {
        let progress = Progress {
            scanned: Scanned::Through(None),
            stale: Stale::default(),
            sections: BTreeMap::new(),
            restart_count: 0,
            credit: credit.saturating_add(collection_bytes.min(RETRY_CREDIT_MAX)),
            reserve: collection_bytes.saturating_sub(RETRY_CREDIT_MAX),
            has_been_current: false,
            is_overtaken: false,
            exhausted_bytes: 0,
        };
        Self(Arc::new(Mutex::new(progress)))
    }

    /// Begins the copy of a collection that has these sections now.
    pub(in crate::machine) fn with_sections(sections: impl Iterator<Item = N>) -> Self {
        let copy = Self::new();
        lock(&copy.0).sections.extend(sections.map(|section| (section, None)));
        copy
    }

    /// Reports a change to this copy alone.
    pub(in crate::machine) fn report(&self, report: impl FnOnce(&mut Progress<N>)) {
        report(&mut lock(&self.0));
    }

    /// Has its stale names count in `ledger`. Idempotent.
    pub(in crate::machine) fn attach(&self, ledger: &CopyLedger) {
        lock(&self.0).stale.attach(ledger);
    }

    pub(in crate::machine) fn stale_bytes(&self) -> usize {
        lock(&self.0).stale.bytes()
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
        let progress = &mut *lock(&self.0);
        let Progress { stale, credit, reserve, is_overtaken, exhausted_bytes, .. } = &mut *progress;
        let released = RETRY_CREDIT_MAX.saturating_sub(*credit).min(*reserve);
        *reserve -= released;
        *credit += released;
        let credited = budget.saturating_add(CATCH_UP_BYTES_MAX.min(*credit / CATCH_UP_STEPS)).min(*credit);
        *credit -= credited;
        let surplus = if core::mem::take(is_overtaken) { exhausted_bytes.saturating_mul(2) } else { 0 };
        let credited = credited.saturating_add(surplus);
        let allowed = budget.max(1).saturating_add(credited);
        let (start, mut left) = (out.len(), allowed);
        push_item_with(out, |out| {
            while left > 0
                && let Some(name) = stale.pop_first()
            {
                let before = out.len();
                push_item_with(out, |out| C::encode_name(&name, out));
                let exists = push_item_with(out, |out| collection.encode_value(&name, out))?;
                out.push(exists.into());
                let bytes = if C::is_in_section(&name) { 0 } else { out.len() - before };
                left = left.saturating_sub(LOOKUP_BYTES + bytes);
            }
            Ok(())
        })?;
        *exhausted_bytes = if left == 0 { allowed.max(out.len() - start) } else { 0 };
        let scan_start = out.len();
        push_item_with(out, |out| {
            if let (Scanned::Through(after), 1..) = (&progress.scanned, left) {
                let last = collection.encode_after(after.as_ref(), left, out)?;
                progress.scanned = if last.is_some() { Scanned::Through(last) } else { Scanned::All };
            }
            if matches!(progress.scanned, Scanned::All) && !progress.sections.is_empty() {
                let scanned_bytes = out.len() - scan_start - size_of::<u32>();
                progress.push_pages(collection, left.saturating_sub(scanned_bytes), out);
            }
            Ok(())
        })?;
        let Progress { scanned, stale, sections, .. } = &*progress;
        let is_current = stale.is_empty() && sections.is_empty() && matches!(scanned, Scanned::All);
        progress.has_been_current |= is_current;
        Ok(Stepped { is_current, credited_bytes: credited.min(out.len() - start) })
    }
}

impl<N: StaleName + Hash> Hash for Precopy<N> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        lock(&self.0).hash(state);
    }
}

/// The copies in progress of a collection. A container of several collections tells them apart by a scope `S`.
#[derive(Debug)]
pub(in crate::machine) struct Trackers<N: StaleName, S = ()>(Vec<(S, Weak<Mutex<Progress<N>>>)>);

impl<N: StaleName, S: Copy + Eq> Trackers<N, S> {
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
        if !self.0.is_empty() {
            self.for_each(scope, |progress| _ = progress.record(name(), bytes));
        }
    }

    /// Reports a change to an element that a receiver keeps up to date itself once it applies entries.
    pub(in crate::machine) fn report_until_current(&mut self, scope: S, report: impl Fn(&mut Progress<N>)) {
        self.for_each(scope, |progress| {
            if !progress.has_been_current {
                report(progress);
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

impl<N: StaleName, S> Default for Trackers<N, S> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

/// A clone of a collection is not being copied.
impl<N: StaleName, S> Clone for Trackers<N, S> {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl<N: StaleName> Progress<N> {
    /// Records that an element of any size was written or removed.
    pub(in crate::machine) fn record_whole(&mut self, name: N, bytes: usize) {
        self.is_overtaken |= self.record(name, bytes);
    }

    /// Records that `first` takes the place of the element `whole`, directly behind it in the order, and has sections.
    pub(in crate::machine) fn record_divided(&mut self, whole: &N, first: N) {
        self.stale.remove(whole);
        if self.is_scanned(whole) {
            self.stale.insert(first);
        }
    }

    /// Has a section be sent from its start.
    pub(in crate::machine) fn record_section(&mut self, section: N) {
        let was = self.sections.insert(section, None);
        self.restart_count += u32::from(matches!(was, Some(Some(_))));
        self.credit = self.credit.saturating_add(if was.is_none() { LOOKUP_BYTES } else { 0 });
    }

    /// Records that items of a section were written or removed.
    pub(in crate::machine) fn record_items(&mut self, section: N, items: impl Iterator<Item = N>) {
        if self.sections.get(&section) == Some(&None) {
            return;
        } else if self.stale.len() > STALE_ITEMS_MAX {
            self.restart_count += 1;
            self.sections.insert(section, None);
            return;
        }
        let len_before = self.stale.len();
        items.for_each(|item| self.stale.insert(item));
        self.credit = self.credit.saturating_add(LOOKUP_BYTES * (self.stale.len() - len_before));
    }

    /// Returns whether the element must be sent again.
    #[cold]
    fn record(&mut self, name: N, bytes: usize) -> bool {
        self.credit = self.credit.saturating_add(LOOKUP_BYTES + FRAMING_BYTES_MAX + bytes);
        let is_scanned = self.is_scanned(&name);
        if is_scanned {
            self.stale.insert(name);
        }
        is_scanned
    }

    fn is_scanned(&self, name: &N) -> bool {
        !matches!(&self.scanned, Scanned::Through(last) if last.as_ref() < Some(name))
    }

    /// Appends about `bytes` of pages, each with the name of its section.
    fn push_pages<C: Collection<Name = N>>(&mut self, collection: &C, bytes: usize, out: &mut Vec<u8>) {
        let mut left = bytes.saturating_mul(2_usize.saturating_pow(self.restart_count / RESTARTS_PER_DOUBLING));
        while left > 0
            && let Some(mut section) = self.sections.first_entry()
        {
            push_item_with(out, |out| C::encode_name(section.key(), out));
            let page =
                push_item_with(out, |out| collection.encode_page(section.key(), section.get().as_deref(), left, out));
            left = left.saturating_sub(LOOKUP_BYTES + page.bytes);
            drop(if page.last.is_some() { section.insert(page.last) } else { section.remove() });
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

/// Appends what `write` appends as one item, of any length.
pub(in crate::machine) fn push_item_with<R>(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> R) -> R {
    let (at, start) = (out.len(), out.len() + size_of::<u32>());
    out.resize(start, 0);
    let result = write(out);
    match u32::try_from(out.len() - start) {
        Ok(len @ ..LONG_ITEM) => out[at..start].copy_from_slice(&len.to_le_bytes()),
        Ok(LONG_ITEM) | Err(_) => insert_long_length(out, at),
    }
    result
}

/// Writes the marker and the 8-byte length of the item that extends from `at` to the end of `out`.
#[cold]
fn insert_long_length(out: &mut Vec<u8>, at: usize) {
    let start = at + size_of::<u32>();
    let len = (out.len() - start) as u64;
    out[at..start].copy_from_slice(&LONG_ITEM.to_le_bytes());
    out.splice(start..start, len.to_le_bytes());
}

pub(in crate::machine) fn split_item(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = bytes.split_first_chunk()?;
    match u32::from_le_bytes(*len) {
        // A shorter item has only the short form, so no command can hold the long one.
        LONG_ITEM => split_long_item(rest).filter(|(item, _)| item.len() >= LONG_ITEM as usize),
        len => rest.split_at_checked(len as usize),
    }
}

#[cold]
fn split_long_item(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(usize::try_from(u64::from_le_bytes(*len)).ok()?)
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

    impl StaleName for usize {
        fn heap_bytes(&self) -> usize {
            0
        }
    }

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
    fn an_item_of_4_gib_has_a_long_length_and_a_shorter_one_must_not() {
        let mut short = b"<....item".to_vec();
        insert_long_length(&mut short, 1);
        assert_eq!(short, b"<\xFF\xFF\xFF\xFF\x04\0\0\0\0\0\0\0item");
        assert_eq!(split_item(&short[1..]), None);
        // Pages that are never written take no memory.
        let len = 1 << 32;
        let mut long = vec![0; 12 + len + 1];
        long[..12].copy_from_slice(b"\xFF\xFF\xFF\xFF\0\0\0\0\x01\0\0\0");
        assert_eq!(split_item(&long).map(|(item, rest)| (item.len(), rest.len())), Some((len, 1)));
        assert!(split_item(&long[..len]).is_none());
    }

    #[test]
    fn a_step_is_bounded_whatever_the_credit() {
        assert_eq!(steps_for_1_gib(&Precopy::retry(usize::MAX, 0)), 64);
    }
}
