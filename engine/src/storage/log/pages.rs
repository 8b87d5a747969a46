//! The pages of one log, oldest first. Nearly every access is to the last one, so that is kept in place.

use core::iter::Chain;
use core::option;
use std::collections::{VecDeque, vec_deque};

use super::page::Page;
use crate::base::ids::LogIndex;

/// Pages that there is room for from the start; a group that keeps more grows once.
const RESERVED: usize = 8;

pub(super) type Iter<'a> = Chain<vec_deque::Iter<'a, Page>, option::Iter<'a, Page>>;

#[derive(Debug, Hash)]
pub(super) struct Pages {
    earlier: VecDeque<Page>,
    /// `None` only if there is no page.
    last: Option<Page>,
}

impl Pages {
    pub(super) fn new() -> Self {
        Self { earlier: VecDeque::with_capacity(RESERVED), last: None }
    }

    #[inline]
    pub(super) fn last(&self) -> Option<&Page> {
        self.last.as_ref()
    }

    #[inline]
    pub(super) fn last_mut(&mut self) -> Option<&mut Page> {
        self.last.as_mut()
    }

    /// Returns the first page, unless it is the last.
    pub(super) fn oldest(&self) -> Option<&Page> {
        self.earlier.front()
    }

    pub(super) fn pop_oldest(&mut self) -> Option<Page> {
        self.earlier.pop_front()
    }

    pub(super) fn push(&mut self, page: Page) {
        self.earlier.extend(self.last.replace(page));
    }

    pub(super) fn pop_last_if(&mut self, is_popped: impl FnOnce(&Page) -> bool) -> Option<Page> {
        let page = self.last.filter(is_popped)?;
        self.last = self.earlier.pop_back();
        Some(page)
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = Page> {
        self.earlier.drain(..).chain(self.last.take())
    }

    pub(super) fn iter(&self) -> Iter<'_> {
        self.earlier.iter().chain(&self.last)
    }

    /// Returns the page that holds `index`, which must be in the log.
    #[inline(always)]
    pub(super) fn holding(&self, index: LogIndex) -> &Page {
        self.last_if_holding(index).unwrap_or_else(|| &self.earlier[self.earlier_position(index)])
    }

    /// Returns that page and the later ones.
    #[inline]
    pub(super) fn iter_from(&self, index: LogIndex) -> Iter<'_> {
        match self.last_if_holding(index) {
            Some(_) => vec_deque::Iter::default().chain(&self.last),
            None => self.earlier.range(self.earlier_position(index)..).chain(&self.last),
        }
    }

    #[inline(always)]
    fn last_if_holding(&self, index: LogIndex) -> Option<&Page> {
        self.last.as_ref().filter(|page| index >= page.first())
    }

    #[inline(never)]
    fn earlier_position(&self, index: LogIndex) -> usize {
        self.earlier.partition_point(|page| page.first() <= index) - 1
    }
}
