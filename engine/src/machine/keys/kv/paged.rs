//! The fields of a large hash: sorted by name, in pages of about a kilobyte.
//!
//! In pages, listing or copying a hash is a sequential read, and a field takes no allocation of its own. A clone shares the bytes
//! of each page until one side writes it. Page boundaries depend on the order of writes, so nothing outside
//! this module may depend on them.
//!
//! # Invariants
//! I1. The first page has the empty name as its key, and may be empty. Any other has the name of its first field.
//! I2. A page longer than [`PAGE_BYTES_MAX`] holds one field.
//! I3. A page's digest changes by differences only, so that no split or merge hides damaged bytes from the scrub.

mod copy;
mod page;

use core::ops::Bound::{Excluded, Included, Unbounded};
use std::collections::BTreeMap;
use std::sync::Arc;

use super::garbage::Discarded;
use super::scan::Buckets;
use crate::machine::keys::key::Key;
use crate::machine::keys::precopy::Trackers;
use page::{BucketSet, Page, encoded_len, pairs};

const PAGE_BYTES_MAX: usize = 1024;
/// A shorter page is merged with a neighbour that has room.
const PAGE_BYTES_MIN: usize = PAGE_BYTES_MAX / 4;

#[derive(Clone, Debug)]
pub(crate) struct Paged {
    /// The first write after a clone copies the map.
    pages: Arc<BTreeMap<Key, Page>>,
    size: Size,
    /// Wrapping sum of the digests of all fields.
    digest: u64,
    trackers: Trackers<Key>,
}

/// How much a hash holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) fields: usize,
    pub(crate) name_bytes: usize,
    pub(crate) value_bytes: usize,
}

impl Size {
    pub(super) fn add(&mut self, (name, value): (&[u8], &[u8])) {
        self.fields += 1;
        self.name_bytes += name.len();
        self.value_bytes += value.len();
    }
}

/// How far [`Paged::verify`] has come.
#[derive(Debug)]
pub(crate) enum Verified {
    /// To the page with this key.
    Until(Key),
    Whole,
    Damaged,
}

impl Default for Paged {
    fn default() -> Self {
        let pages = Arc::new(BTreeMap::from([(Key::new(b""), Page::default())]));
        Self { pages, size: Size::default(), digest: 0, trackers: Trackers::new() }
    }
}

impl Paged {
    /// Reads `count` fields in snapshot encoding from the front of `bytes`, and returns the rest too. `None` if they are truncated
    /// or do not ascend by name.
    pub(super) fn decode(bytes: &[u8], count: usize) -> Option<(Self, &[u8])> {
        let (mut pages, mut size, mut previous) = (Vec::new(), Size::default(), None);
        let (mut key, mut start, mut end) = (&b""[..], 0, 0);
        for (name, value) in pairs(bytes).take(count) {
            if previous.replace(name).is_some_and(|previous| previous >= name) {
                return None;
            }
            let len = encoded_len(name, value);
            if end > start && end - start + len > PAGE_BYTES_MAX {
                pages.push((Key::new(key), Page::from_encoded(&bytes[start..end])));
                (key, start) = (name, end);
            }
            end += len;
            size.add((name, value));
        }
        pages.push((Key::new(key), Page::from_encoded(&bytes[start..end])));
        let digest = sum_of_digests(pages.iter().map(|(_, page)| page));
        (size.fields == count).then(|| {
            (
                Self { pages: Arc::new(pages.into_iter().collect()), size, digest, trackers: Trackers::new() },
                &bytes[end..],
            )
        })
    }

    /// Sets a field; returns whether it is new.
    pub(super) fn put(&mut self, name: &[u8], value: &[u8]) -> bool {
        self.trackers.record((), name.len() + value.len(), || Key::new(name));
        loop {
            let (_, page) = page_mut(&mut self.pages, name);
            let old = page.locate(name);
            let others = page.len_bytes() - old.len();
            if others == 0 || others + encoded_len(name, value) <= PAGE_BYTES_MAX {
                let (digest, old_len) = (page.digest(), page.value_in(old.clone()).map(<[u8]>::len));
                page.write(old, name, value);
                self.digest = self.digest.wrapping_add(page.digest().wrapping_sub(digest));
                let is_short = page.len_bytes() < PAGE_BYTES_MIN;
                match old_len {
                    Some(old_len) => self.size.value_bytes = self.size.value_bytes - old_len + value.len(),
                    None => self.size.add((name, value)),
                }
                if is_short && old_len.is_none_or(|old_len| value.len() < old_len) {
                    self.merge_around(name);
                }
                return old_len.is_none();
            }
            // Beside a single field, which may be huge and is not copied, the new one gets an empty page.
            let (key, upper) = match page.split_off() {
                Some(upper) => (Key::new(upper.first_name()), upper),
                None if old.start == 0 => (Key::new(page.first_name()), core::mem::take(page)),
                None => (Key::new(name), Page::default()),
            };
            Arc::make_mut(&mut self.pages).insert(key, upper);
        }
    }

    /// Removes a field; returns whether it was there.
    pub(super) fn remove(&mut self, name: &[u8]) -> bool {
        let (key, page) = page_mut(&mut self.pages, name);
        let old = page.locate(name);
        let Some(value) = page.value_in(old.clone()) else { return false };
        self.trackers.record((), name.len(), || Key::new(name));
        self.size.fields -= 1;
        self.size.name_bytes -= name.len();
        self.size.value_bytes -= value.len();
        let digest = page.digest();
        page.remove(old);
        self.digest = self.digest.wrapping_add(page.digest().wrapping_sub(digest));
        let is_short = page.len_bytes() < PAGE_BYTES_MIN;
        if !name.is_empty() && key.as_bytes() == name {
            let Some(page) = Arc::make_mut(&mut self.pages).remove(name).filter(|page| page.len_bytes() > 0) else {
                return true;
            };
            let key = Key::new(page.first_name());
            Arc::make_mut(&mut self.pages).insert(key.clone(), page);
            if is_short {
                self.merge_around(key.as_bytes());
            }
        } else if is_short {
            self.merge_around(name);
        }
        true
    }

    /// Merges the page of `name` with the one before or after it, if they fit one page.
    fn merge_around(&mut self, name: &[u8]) {
        let mut through = self.pages.range::<[u8], _>((Unbounded, Included(name)));
        let (own, before) = (through.next_back(), through.next_back());
        let after = self.pages.range::<[u8], _>((Excluded(name), Unbounded)).next();
        let fitting = [before.zip(own), own.zip(after)]
            .into_iter()
            .flatten()
            .find(|((_, lower), (_, upper))| lower.len_bytes() + upper.len_bytes() <= PAGE_BYTES_MAX);
        let Some(key) = fitting.map(|(_, (key, _))| key.clone()) else { return };
        let upper = Arc::make_mut(&mut self.pages).remove(&key).expect("it was found just now");
        page_mut(&mut self.pages, key.as_bytes()).1.append(&upper);
    }

    /// Empties the hash. Nothing is left to free if a clone shares all of it.
    pub(super) fn discard(&mut self) -> Discarded {
        Discarded::new(Arc::into_inner(core::mem::take(self).pages).unwrap_or_default())
    }

    pub(super) fn page_count(&self) -> usize {
        self.pages.len()
    }

    pub(super) fn size(&self) -> Size {
        self.size
    }

    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    pub(super) fn value(&self, name: &[u8]) -> Option<&[u8]> {
        let (_, page) = self.pages.range::<[u8], _>((Unbounded, Included(name))).next_back()?;
        page.value_in(page.locate(name))
    }

    /// Iterates by name over the fields in `buckets`, and over the others in their pages.
    pub(super) fn iter(&self, buckets: Buckets) -> impl Iterator<Item = (&[u8], &[u8])> {
        let buckets: BucketSet = buckets.collect();
        self.pages.values().filter(move |page| page.has_any(buckets)).flat_map(|page| pairs(page.encoded()))
    }

    /// Appends all fields in snapshot encoding.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.reserve(self.pages.values().map(Page::len_bytes).sum());
        self.pages.values().for_each(|page| out.extend_from_slice(page.encoded()));
    }

    /// Compares the bytes of pages with their digests, from the page with the key `from`, until `spend` returns `false` for the
    /// fields and bytes of a page.
    pub(crate) fn verify(&self, from: &[u8], mut spend: impl FnMut(usize, usize) -> bool) -> Verified {
        let mut may_continue = true;
        for (key, page) in self.pages.range::<[u8], _>((Included(from), Unbounded)) {
            if !may_continue {
                return Verified::Until(key.clone());
            }
            let Some(fields) = page.checked_len() else { return Verified::Damaged };
            may_continue = spend(fields, page.len_bytes());
        }
        if sum_of_digests(self.pages.values()) == self.digest { Verified::Whole } else { Verified::Damaged }
    }

    /// Flips a bit of the value of a field, and of nothing that is kept about it.
    #[cfg(test)]
    pub(super) fn corrupt(&mut self, name: &[u8]) {
        let (_, page) = page_mut(&mut self.pages, name);
        page.corrupt(page.locate(name).end - 1);
    }
}

fn page_mut<'a>(pages: &'a mut Arc<BTreeMap<Key, Page>>, name: &[u8]) -> (&'a Key, &'a mut Page) {
    let pages = Arc::make_mut(pages);
    pages.range_mut::<[u8], _>((Unbounded, Included(name))).next_back().expect("I1: the first page has the lowest key")
}

fn sum_of_digests<'a>(pages: impl Iterator<Item = &'a Page>) -> u64 {
    pages.map(Page::digest).fold(0, u64::wrapping_add)
}

#[cfg(test)]
mod tests;
