//! Writes at the ends of a [`Tree`], where lists and streams grow.
//!
//! They need no search, and never overfill a page: a full one gets a new neighbour, so no record is moved or hashed again. Each
//! checks that its record belongs at that end, and is otherwise an ordinary [`Tree::put`].

use std::sync::Arc;

use super::page::{Edge, Page, Pushed, spare_bytes_of};
use super::{Child, FRONT_RANK_MAX, Node, Record, Records, Side, Totals, Tree, bound_between, split};
use crate::machine::keys::key::Key;
use crate::machine::keys::kv::prefetch::BATCH_LEN;
use crate::util::sync::hardware::{prefetch, touch};

impl Tree {
    /// As [`Tree::put`], and quicker if the name lies beyond all others on this side.
    pub(in crate::machine::keys::kv) fn push(&mut self, side: Side, record: Record<'_>) {
        if self.push_with(side, |page, spare_bytes| page.push(side, record, spare_bytes)) == Pushed::Misplaced {
            self.put(record);
        }
    }

    /// As [`Tree::push`] at the last end for each record, with one descent for all that share a page.
    pub(in crate::machine::keys::kv) fn extend(&mut self, mut records: Records<'_>) {
        loop {
            let pushed = self.push_with(Side::Last, |page, spare_bytes| page.extend(&mut records, spare_bytes));
            match pushed {
                Pushed::Done => return,
                Pushed::Full(_) => {}
                Pushed::Misplaced => {
                    if let Some(record) = records.next() {
                        self.put(record);
                    }
                }
            }
        }
    }

    /// As [`Tree::put`], and quicker if it replaces the first record with one of the same length.
    pub(in crate::machine::keys::kv) fn put_first(&mut self, record: Record<'_>) {
        let mut is_done = false;
        self.edit_end(Side::First, |page| is_done = page.try_overwrite_first(record));
        if !is_done {
            self.put(record);
        }
    }

    /// Loads the paths to both ends of up to [`BATCH_LEN`] trees. It takes one level at a time, so their cache misses overlap.
    pub(in crate::machine::keys::kv) fn prefetch_ends<'a>(trees: impl Iterator<Item = &'a Self>) {
        let (mut paths, mut len) = ([None; 2 * BATCH_LEN], 0);
        for tree in trees.take(BATCH_LEN) {
            match &tree.root {
                Node::Leaf(_) => tree.prefetch_root(),
                Node::Branch(children) => {
                    paths[len..len + 2].copy_from_slice(&[Side::First, Side::Last].map(|side| Some((children, side))));
                    len += 2;
                }
            }
        }
        let paths = &mut paths[..len];
        while paths.iter().any(Option::is_some) {
            paths.iter().flatten().for_each(|(children, side)| touch(&children[outermost(children, *side)].node));
            for (children, side) in paths.iter().flatten() {
                let child = &children[outermost(children, *side)];
                child.prefetch_head();
                // A stream's counters are often alone in its first page.
                if child.len <= FRONT_RANK_MAX && matches!(side, Side::First) {
                    children.get(1).inspect(|second| second.prefetch_head());
                }
            }
            for path in &mut *paths {
                *path = path.and_then(|(children, side)| match &*children[outermost(children, side)].node {
                    Node::Branch(children) => Some((children, side)),
                    Node::Leaf(page) => {
                        prefetch(page.view().as_bytes().as_ptr_range().end);
                        None
                    }
                });
            }
        }
    }

    /// Offers `push` the outermost page, and a new one if that is full. It also gets the bytes that the page may leave unused.
    #[inline]
    fn push_with(&mut self, side: Side, mut push: impl FnMut(&mut Page, usize) -> Pushed) -> Pushed {
        let (spare_bytes, mut pushed) = (spare_bytes_of(self.totals), Pushed::Done);
        self.edit_end(side, |page| pushed = push(page, spare_bytes));
        if let Pushed::Full(record_len) = pushed {
            let mut page = Page::with_room(record_len, spare_bytes);
            pushed = push(&mut page, spare_bytes);
            self.add_page(side, page);
        }
        pushed
    }

    /// Changes the outermost page. `change` must neither remove records nor overfill it.
    #[inline]
    fn edit_end(&mut self, side: Side, change: impl FnOnce(&mut Page)) {
        #[cfg(test)]
        super::PAGES_VISITED.set(super::PAGES_VISITED.get() + 1);
        let Self { root, totals } = self;
        root.edit_end(side, |page| {
            let before = page.view().totals();
            change(page);
            let after = page.view().totals();
            totals.replace(before, after);
            after.len - before.len
        });
    }

    /// Adds a page whose names lie beyond all others on this side. Neither it nor the tree is empty.
    #[inline(never)]
    fn add_page(&mut self, side: Side, page: Page) {
        if matches!(self.root, Node::Leaf(_)) {
            self.root.deepen(self.totals.len);
        }
        self.totals.replace(Totals::default(), page.view().totals());
        self.root.add_page(side, page);
        if self.root.is_overfull() {
            split(self.root.deepen(self.totals.len), 0, Edge::Neither);
        }
    }
}

impl Child {
    /// Starts loading its node, the reference counts in front of that, and the start of what it points to.
    #[inline]
    fn prefetch_head(&self) {
        prefetch(Arc::as_ptr(&self.node).cast::<usize>().wrapping_sub(2));
        self.prefetch_start(1);
    }
}

impl Node {
    /// See [`Tree::edit_end`]. Both it and `change` return how many records are new.
    fn edit_end(&mut self, side: Side, change: impl FnOnce(&mut Page) -> usize) -> usize {
        let children = match self {
            Self::Leaf(page) => return change(page),
            Self::Branch(children) => children,
        };
        let index = outermost(children, side);
        let child = &mut children[index];
        let count = child.change(|node| node.edit_end(side, change));
        child.len += count;
        count
    }

    /// See [`Tree::add_page`]. It may leave this node overfull.
    fn add_page(&mut self, side: Side, page: Page) {
        let Self::Branch(children) = self else { unreachable!("only a branch is given a page") };
        let index = outermost(children, side);
        let Self::Leaf(neighbour) = &*children[index].node else {
            children[index].len += page.view().totals().len;
            children[index].change(|node| node.add_page(side, page));
            split(children, index, Edge::Neither);
            return;
        };
        let bound = match side {
            Side::First => bound_between(&page, neighbour),
            Side::Last => bound_between(neighbour, &page),
        };
        if children.len() == children.capacity() {
            // More pages are likely to follow, and a split frees what is left.
            children.reserve_exact(1 + children.len() / 4);
        }
        match side {
            Side::First => {
                children[0].bound = bound;
                children.insert(0, Child::of_leaf(Key::new(b""), page));
            }
            Side::Last => children.push(Child::of_leaf(bound, page)),
        }
    }
}

/// Returns the index of the child at one end.
#[inline]
fn outermost(children: &[Child], side: Side) -> usize {
    match side {
        Side::First => 0,
        Side::Last => children.len() - 1,
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Model, assert_equal};
    use super::super::{PAGE_BYTES_MAX, PAGES_VISITED, push_record, push_record_with};
    use super::*;

    fn unused_bytes(node: &Node) -> usize {
        match node {
            Node::Leaf(page) => page.unused_bytes(),
            Node::Branch(children) => children.iter().map(|child| unused_bytes(&child.node)).sum(),
        }
    }

    #[test]
    fn a_push_is_a_put_wherever_its_name_belongs_and_clones_stay_unchanged() {
        let (rng, mut tree, mut model) = (&mut fastrand::Rng::with_seed(1), Tree::new(None), Model::new());
        let mut earlier = (tree.clone(), model.clone());
        for step in 0..6000_u16 {
            let (side, outer) = if rng.bool() { (Side::First, 10_000 - step) } else { (Side::Last, 10_000 + step) };
            let name = u16::to_be_bytes(if rng.u8(..7) == 0 { rng.u16(10_000 - step..=10_000 + step) } else { outer });
            let len_max = if rng.u8(..50) == 0 { 3000 } else { 400 };
            let value = vec![rng.u8(..); rng.usize(..len_max)];
            tree.push(side, (&name, &value));
            model.insert(name.into(), value);
            if rng.u8(..10) == 0 {
                tree.retain(model.len() - 1..model.len(), |_| false);
                model.pop_last();
            }
            if step % 500 == 0 {
                assert_equal(&earlier.0, &earlier.1, rng);
                earlier = (tree.clone(), model.clone());
            }
        }
        assert_equal(&tree, &model, rng);
        assert!(model.iter().all(|(name, value)| tree.view().get(name) == Some(&value[..])));
        assert!(tree.view().pages(0).all(|(page, _)| page.totals().bytes <= PAGE_BYTES_MAX || page.totals().len == 1));
    }

    #[test]
    fn a_run_is_a_put_of_each_record() {
        let (rng, mut tree, mut model) = (&mut fastrand::Rng::with_seed(1), Tree::new(None), Model::new());
        for first in (0..4000_u16).step_by(40) {
            let (mut encoded, mut expected) = (Vec::new(), Vec::new());
            for number in first..first + rng.u16(..40) {
                let name = u16::to_be_bytes(if rng.u8(..20) == 0 { rng.u16(..=number) } else { number });
                let len_max = if rng.u8(..50) == 0 { 40_000 } else { 200 };
                let value = vec![rng.u8(..); rng.usize(..len_max)];
                push_record_with(&mut encoded, &name, |out| out.extend_from_slice(&value));
                push_record(&mut expected, (&name, &value));
                model.insert(name.into(), value);
            }
            assert_eq!(encoded, expected);
            tree.extend(Records::new(&encoded));
        }
        assert_equal(&tree, &model, rng);
    }

    #[test]
    fn a_run_descends_once_for_each_page() {
        let (mut tree, mut encoded) = (Tree::new(None), Vec::new());
        (0..1000_u16).for_each(|number| push_record(&mut encoded, (&number.to_be_bytes(), &[7; 46])));
        let before = PAGES_VISITED.get();
        tree.extend(Records::new(&encoded));
        assert!(PAGES_VISITED.get() - before <= encoded.len() / PAGE_BYTES_MAX);
    }

    #[test]
    fn the_first_record_is_replaced_in_this_tree_only() {
        let (rng, mut tree, mut model) = (&mut fastrand::Rng::with_seed(1), Tree::new(None), Model::new());
        for number in 0..200_u8 {
            let earlier = (tree.clone(), model.clone());
            let (name, value) = ([u8::from(number % 5 == 0)], vec![number; 40 + usize::from(number / 50)]);
            tree.put_first((&name, &value));
            tree.push(Side::Last, (&[2, number], &[7; 300]));
            model.extend([(name.to_vec(), value), (vec![2, number], vec![7; 300])]);
            assert_equal(&earlier.0, &earlier.1, rng);
        }
        assert_equal(&tree, &model, rng);
    }

    #[test]
    fn a_queue_leaves_little_memory_unused() {
        for value_len in [10, 64, 300, 600] {
            let (mut tree, value) = (Tree::new(None), vec![7; value_len]);
            for number in (0..3000_u16).rev() {
                tree.push(Side::First, (&number.to_be_bytes(), &value));
                tree.retain(1000..1001, |_| false);
            }
            assert!(unused_bytes(&tree.root) < tree.totals.bytes / 16 + 2 * PAGE_BYTES_MAX, "{value_len}");
        }
    }
}
