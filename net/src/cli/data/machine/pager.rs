//! Chooses how many entries of a stream to ask for at a time.
//!
//! A read waits for a commit, and a commit carries whatever the writers have in flight. So a reader with pages of any fixed length
//! falls behind a writer with a deeper pipeline. A page therefore has twice what was written during the last round trip. It is no
//! longer than that needs, beyond [`PAGE_BYTES_MIN`], because the leader builds a reply in one turn.

use crate::cli::resp_client::Reply;

/// Before the size of the entries is known.
const FIRST_COUNT: usize = 256;
const PAGE_BYTES_MIN: usize = 1 << 20;
/// Half of the default limit of a reply, and twice what a group may have uncommitted by default.
const PAGE_BYTES_MAX: usize = 16 << 20;
/// About what RESP adds to a string or an array.
const FRAMING_BYTES: usize = 8;

pub(super) struct Pager {
    count: usize,
    /// Falls when a page is refused, and rises again with each full one.
    count_max: usize,
}

impl Pager {
    pub(super) fn new() -> Self {
        Self { count: FIRST_COUNT, count_max: usize::MAX }
    }

    /// Returns the `COUNT` of the next read.
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Takes the entries of a page, and how many were written since the page before. If that is unknown, pages double.
    pub(super) fn record_page(&mut self, entries: &[Reply], written: Option<u64>) {
        let Some(entry_bytes) = entries.iter().map(reply_bytes).sum::<usize>().checked_div(entries.len()) else {
            return;
        };
        if entries.len() >= self.count {
            self.count_max = self.count_max.saturating_add(self.count_max.div_ceil(4));
        }
        let written = written.and_then(|count| usize::try_from(count).ok()).unwrap_or(entries.len());
        let count = written.saturating_mul(2).clamp(PAGE_BYTES_MIN / entry_bytes, PAGE_BYTES_MAX / entry_bytes);
        self.count = count.max(2).min(self.count_max);
    }

    /// Shortens the pages after one has failed. Returns `false` if they have at most `count_min` entries already.
    pub(super) fn try_shrink(&mut self, count_min: usize) -> bool {
        let can_shrink = self.count > count_min;
        if can_shrink {
            self.count = (self.count / 4).max(count_min);
            self.count_max = self.count;
        }
        can_shrink
    }
}

fn reply_bytes(reply: &Reply) -> usize {
    FRAMING_BYTES
        + match reply {
            Reply::Array(items) => items.iter().map(reply_bytes).sum(),
            Reply::Bulk(bytes) => bytes.len(),
            Reply::Word(_) | Reply::Error(_) | Reply::Int(_) | Reply::Nil => 0,
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(len: usize, entry_bytes: usize) -> Vec<Reply> {
        vec![Reply::Bulk(vec![0; entry_bytes - FRAMING_BYTES]); len]
    }

    #[test]
    fn a_page_has_twice_what_was_written_within_its_bounds_in_bytes() {
        let count_after = |entry_bytes, written| {
            let mut pager = Pager::new();
            pager.record_page(&page(2, entry_bytes), Some(written));
            pager.count()
        };
        assert_eq!([0, 10_000, u64::MAX].map(|written| count_after(256, written)), [4_096, 20_000, 65_536]);
        assert_eq!([1 << 20, 20 << 20].map(|entry_bytes| count_after(entry_bytes, 10_000)), [16, 2]);
    }

    #[test]
    fn pages_grow_slowly_after_a_refusal() {
        let mut pager = Pager::new();
        assert!(pager.try_shrink(2));
        pager.record_page(&page(64, 256), Some(10_000));
        assert_eq!(pager.count(), 80);
        assert_eq!([(); 4].map(|()| pager.try_shrink(2)), [true, true, true, false]);
    }
}
