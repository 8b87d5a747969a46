//! A large hash as the source and the target of a [pre-copy](crate::machine::keys::precopy).

use core::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use super::Paged;
use super::page::pairs;
use crate::machine::command::{count_items, push_item};
use crate::machine::keys::key::Key;
use crate::machine::keys::precopy::{Changed, Collection, Precopy, Step};

impl Paged {
    pub(in crate::machine) fn track(&mut self, copy: &Precopy<Key>) {
        self.trackers.add((), copy);
    }

    /// Whether this is the hash that `copy` began with, rather than a later one under the same key.
    pub(in crate::machine) fn is_tracked_by(&self, copy: &Precopy<Key>) -> bool {
        self.trackers.has(copy)
    }

    /// Returns `None` if the step is malformed.
    pub(in crate::machine) fn install(&mut self, step: Step<'_>) -> Option<()> {
        step.try_each_change(|name, value| {
            match value {
                Some(value) => self.put(name, value),
                None => self.remove(name),
            };
            Some(())
        })?;
        let (mut next, []) = Self::decode(step.scanned, count_items(step.scanned)? / 2)? else { return None };
        let last = self.pages.values().next_back().and_then(|page| pairs(page.encoded()).last());
        if last.zip(pairs(step.scanned).next()).is_some_and(|((last, _), (first, _))| last >= first) {
            return None;
        }
        // The first page has no key of its own (I1), and may fit the last one here.
        let (_, first) = Arc::make_mut(&mut next.pages).pop_first()?;
        for (name, value) in pairs(first.encoded()) {
            self.put(name, value);
        }
        for (key, page) in Arc::unwrap_or_clone(next.pages) {
            pairs(page.encoded()).for_each(|field| self.size.add(field));
            self.digest = self.digest.wrapping_add(page.digest());
            Arc::make_mut(&mut self.pages).insert(key, page);
        }
        Some(())
    }
}

impl Collection for Paged {
    type Name = Key;

    fn encode_name(name: &Key, out: &mut Vec<u8>) {
        out.extend_from_slice(name.as_bytes());
    }

    fn encode_value(&self, name: &Key, out: &mut Vec<u8>) -> Result<bool, Changed> {
        let (_, page) = self.pages.range::<Key, _>(..=name).next_back().ok_or(Changed)?;
        let Some(value) = page.value_in(page.locate(name.as_bytes())) else { return Ok(false) };
        page.checked_len().ok_or(Changed)?;
        out.extend_from_slice(value);
        Ok(true)
    }

    fn encode_after(&self, after: Option<&Key>, bytes: usize, out: &mut Vec<u8>) -> Result<Option<Key>, Changed> {
        let (start, after) = (out.len(), after.map(Key::as_bytes));
        let from = after.unwrap_or_default();
        let first = self.pages.range::<[u8], _>((Unbounded, Included(from))).next_back();
        for (_, page) in first.into_iter().chain(self.pages.range::<[u8], _>((Excluded(from), Unbounded))) {
            page.checked_len().ok_or(Changed)?;
            for (name, value) in pairs(page.encoded()).skip_while(|(name, _)| Some(*name) <= after) {
                push_item(out, name);
                push_item(out, value);
                if out.len() - start >= bytes {
                    return Ok(Some(Key::new(name)));
                }
            }
        }
        Ok(None)
    }
}
