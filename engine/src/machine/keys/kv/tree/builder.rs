//! Builds a [`Tree`] bottom-up from ascending records, with no search and no split.

use std::sync::Arc;

use super::page::Page;
use super::{CHILDREN_MAX, Child, Node, PAGE_BYTES_MAX, Record, Totals, Tree, bound_between, push_record};
use crate::machine::keys::key::Key;

#[derive(Default)]
pub(in crate::machine::keys::kv) struct Builder {
    leaves: Vec<Child>,
    /// The encoded records of the next page.
    records: Vec<u8>,
}

impl Builder {
    /// Adds a record whose name is above all earlier ones.
    pub(in crate::machine::keys::kv) fn push(&mut self, record: Record<'_>) {
        let start = self.records.len();
        push_record(&mut self.records, record);
        if self.records.len() > PAGE_BYTES_MAX && start > 0 {
            self.end_page(start);
        }
    }

    pub(in crate::machine::keys::kv) fn finish(mut self) -> Tree {
        self.end_page(self.records.len());
        let mut level = self.leaves;
        while level.len() > 1 {
            level = level.chunks(CHILDREN_MAX).map(|children| Child::of_branch(children.to_vec())).collect();
        }
        let (root, mut totals) = (Arc::unwrap_or_clone(level.remove(0).node), Totals::default());
        root.add_to(&mut totals);
        Tree { root, totals }
    }

    fn end_page(&mut self, len_bytes: usize) {
        let page = Page::of_records(self.records.drain(..len_bytes).as_slice());
        let bound = match self.leaves.last().map(|last| &*last.node) {
            Some(Node::Leaf(lower)) => bound_between(lower, &page),
            Some(Node::Branch(_)) | None => Key::new(b""),
        };
        self.leaves.push(Child::of_leaf(bound, page));
    }
}
