//! A sorted map of byte strings with access by rank: a counted B+ tree whose leaves are packed pages.
//!
//! A clone shares all nodes, and a write copies only its path. That lets the leader try a write on a large collection without
//! changing it. Page boundaries depend on the order of writes, so nothing outside this module may depend on them.
//!
//! # Invariants
//! I1. A child's `bound` is above all names before it, and not above its own. That of a first child is ignored.
//! I2. A child's `len` counts its records, and is not 0.
//! I3. A page longer than [`PAGE_BYTES_MAX`] holds one record.
//! I4. A child's `address` is that of its node's page or children. Only speed depends on it.

mod builder;
mod ends;
mod page;

use core::ops::Range;
use std::sync::Arc;

use super::garbage::Discarded;
use super::relocation::Stripes;
use crate::machine::keys::key::Key;
use crate::util::sync::hardware::{prefetch_bytes, touch, touch_all};
pub(super) use builder::Builder;
use page::{Edge, Page, PageRef, compare, spare_bytes_of};
pub(crate) use page::{Record, Records, Side, Totals, push_record, push_record_with};

const PAGE_BYTES_MAX: usize = 1000;
const CHILDREN_MAX: usize = 32;
/// A page that starts at this rank or before counts as an end of its tree: two records precede the entries of a stream.
const FRONT_RANK_MAX: usize = 2;

#[cfg(test)]
thread_local! {
    /// How many pages this thread has read or changed, as a measure of work.
    pub(crate) static PAGES_VISITED: core::cell::Cell<usize> = const { core::cell::Cell::new(0) };
}

#[derive(Clone, Debug)]
pub(super) struct Tree {
    root: Node,
    totals: Totals,
}

#[derive(Clone, Debug)]
enum Node {
    Leaf(Page),
    Branch(Vec<Child>),
}

#[derive(Clone, Debug)]
struct Child {
    bound: Key,
    len: usize,
    address: usize,
    node: Arc<Node>,
}

impl Child {
    fn new(bound: Key, len: usize, node: Node) -> Self {
        Self { bound, len, address: node.address(), node: Arc::new(node) }
    }

    fn of_leaf(bound: Key, page: Page) -> Self {
        Self::new(bound, page.view().totals().len, Node::Leaf(page))
    }

    fn of_branch(children: Vec<Self>) -> Self {
        let len = children.iter().map(|child| child.len).sum();
        Self::new(children[0].bound.clone(), len, Node::Branch(children))
    }

    /// Changes its node, which is copied first if a clone shares it.
    #[inline]
    fn change<R>(&mut self, change: impl FnOnce(&mut Node) -> R) -> R {
        let node = Arc::make_mut(&mut self.node);
        let result = change(node);
        self.address = node.address();
        result
    }

    /// Starts loading its node and what that points to, so that a descent waits for memory once on each level instead of twice.
    /// The size of a page also covers a branch that is two thirds full, which is usual.
    #[inline]
    fn prefetch(&self) {
        self.prefetch_start(PAGE_BYTES_MAX);
    }

    #[inline(always)]
    fn prefetch_start(&self, bytes: usize) {
        touch(&*self.node);
        prefetch_bytes(self.address, bytes);
    }
}

/// Returns the shortest bound that separates two consecutive pages.
fn bound_between(lower: &Page, upper: &Page) -> Key {
    let below = lower.last_name().unwrap_or_default();
    let (first, _) = upper.view().records().next().unwrap_or_default();
    let common = below.iter().zip(first).take_while(|(one, other)| one == other).count();
    Key::new(first.get(..=common).unwrap_or(first))
}

/// Selects a page.
#[derive(Clone, Copy)]
enum At<'a> {
    Name(&'a [u8]),
    Rank(usize),
    /// As `Rank`, for the last one. No children need to be counted.
    Last(usize),
}

impl At<'_> {
    /// Selects a rank among `len` records.
    #[inline]
    fn of_rank(rank: usize, len: usize) -> Self {
        if len.checked_sub(1) == Some(rank) { Self::Last(rank) } else { Self::Rank(rank) }
    }
}

impl Tree {
    pub(super) fn new(packed: Option<&[u8]>) -> Self {
        let page = packed.map_or(PageRef::EMPTY, PageRef::new);
        Self { root: Node::Leaf(Page::new(page)), totals: page.totals() }
    }

    #[inline]
    pub(super) fn view(&self) -> Sorted<'_> {
        Sorted { root: self.root.view(), totals: self.totals }
    }

    /// Returns its only page, if it has no other.
    pub(super) fn packed(&self) -> Option<&[u8]> {
        if let Node::Leaf(page) = &self.root { Some(page.view().as_bytes()) } else { None }
    }

    /// Sets a record; returns whether it is new.
    pub(super) fn put(&mut self, (name, value): Record<'_>) -> bool {
        self.update(name, |_| Some(value))
    }

    /// Shows `decide` the value of a name, and sets the one that it returns. Returns whether that adds a record.
    pub(super) fn update<V: AsRef<[u8]>>(
        &mut self,
        name: &[u8],
        decide: impl FnOnce(Option<&[u8]>) -> Option<V>,
    ) -> bool {
        self.edit(At::Name(name), |page, _| page.update(name, decide)) > 0
    }

    /// Removes a record; returns whether it was there.
    pub(super) fn remove(&mut self, name: &[u8]) -> bool {
        let remove = |page: &mut Page, _| {
            page.remove(name);
            Edge::Neither
        };
        self.edit(At::Name(name), remove) < 0
    }

    /// Removes the records of these ranks for which `keep`, which is called in no particular order, returns `false`.
    pub(super) fn retain(&mut self, ranks: Range<usize>, mut keep: impl FnMut(Record<'_>) -> bool) {
        let mut end = ranks.end.min(self.totals.len);
        while end > ranks.start {
            let (len, spare_bytes) = (self.totals.len, spare_bytes_of(self.totals));
            self.edit(At::of_rank(end - 1, len), |page, last| {
                let is_outermost = end == len || end <= last + 1 + FRONT_RANK_MAX;
                let count = (end - ranks.start).min(last + 1);
                page.retain(last + 1 - count..last + 1, if is_outermost { spare_bytes } else { 0 }, &mut keep);
                end -= count;
                Edge::Neither
            });
        }
    }

    /// Copies the pages that `stripes` selects, from that of `rank` on, and reads no other. Returns the rank at which the budget has
    /// run out, if it has.
    pub(super) fn relocate(&mut self, rank: usize, stripes: &mut Stripes<'_>) -> Option<usize> {
        if rank < self.totals.len { self.root.relocate(rank, stripes) } else { None }
    }

    /// Changes one page, and returns by how many records the tree has grown. `change` gets the rank within the page.
    fn edit(&mut self, at: At<'_>, change: impl FnOnce(&mut Page, usize) -> Edge) -> isize {
        #[cfg(test)]
        PAGES_VISITED.set(PAGES_VISITED.get() + 1);
        let Self { root, totals } = self;
        let (growth, edge) = root.edit(at, |page, rank| {
            let (before, edge, after) = (page.view().totals(), change(page, rank), page.view().totals());
            totals.replace(before, after);
            edge
        });
        if root.is_overfull() {
            split(root.deepen(totals.len), 0, edge);
        }
        while let Node::Branch(children) = root
            && children.len() < 2
        {
            *root = children.pop().map_or_else(|| Self::new(None).root, |only| Arc::unwrap_or_clone(only.node));
        }
        growth
    }

    /// Removes the records of these ranks, which must exist. Returns the whole pages among them, in a tree fit only for discarding.
    ///
    /// Cost: a look at the head of each page.
    pub(super) fn cut(&mut self, ranks: Range<usize>) -> Self {
        let (mut removed, mut totals) = (Vec::new(), Totals::default());
        // One record is left to `retain`, which also lowers the root.
        let count = self.root.cut(ranks.start + 1..ranks.end, &mut removed);
        let root = Node::Branch(removed);
        root.add_to(&mut totals);
        self.totals.len -= count;
        self.totals.bytes -= totals.bytes;
        self.totals.digest = self.totals.digest.wrapping_sub(totals.digest);
        self.retain(ranks.start..ranks.end - count, |_| false);
        Self { root, totals }
    }

    /// Turns trees into steps that each free a few nodes. Nodes that a clone shares are not visited.
    pub(super) fn discard(trees: impl Iterator<Item = Self>) -> Discarded {
        // Pages that are less than a quarter full are merged.
        const NODES_PER_STEP: usize = 4;
        let (mut rest, mut step_count) = (Vec::new(), 1);
        for tree in trees {
            step_count += tree.totals.bytes / PAGE_BYTES_MAX;
            rest.push(Arc::new(tree.root));
        }
        Discarded::new((0..step_count).map(move |_| {
            for _ in 0..NODES_PER_STEP {
                if let Some(Node::Branch(children)) = rest.pop().and_then(Arc::into_inner) {
                    rest.extend(children.into_iter().map(|child| child.node));
                }
            }
        }))
    }

    /// Loads the top level.
    pub(super) fn prefetch_root(&self) {
        match &self.root {
            Node::Leaf(page) => touch_all(page.view().as_bytes()),
            Node::Branch(children) => touch_all(&children[..]),
        }
    }

    /// Flips a bit in the page of a rank, and in nothing that is kept about it.
    #[cfg(test)]
    pub(super) fn corrupt(&mut self, rank: usize) {
        self.edit(At::Rank(rank), |page, _| {
            page.corrupt();
            Edge::Neither
        });
    }
}

impl Node {
    #[inline]
    fn view(&self) -> NodeRef<'_> {
        match self {
            Self::Leaf(page) => NodeRef::Leaf(page.view()),
            Self::Branch(children) => NodeRef::Branch(children),
        }
    }

    #[inline]
    fn address(&self) -> usize {
        match self {
            Self::Leaf(page) => page.view().as_bytes().as_ptr().addr(),
            Self::Branch(children) => children.as_ptr().addr(),
        }
    }

    /// Makes it a branch whose only child is what it was, with `len` records. Returns the children.
    fn deepen(&mut self, len: usize) -> &mut Vec<Child> {
        let node = core::mem::replace(self, Self::Branch(Vec::with_capacity(2)));
        let Self::Branch(children) = self else { unreachable!("it has just become a branch") };
        children.push(Child::new(Key::new(b""), len, node));
        children
    }

    fn edit(&mut self, at: At<'_>, change: impl FnOnce(&mut Page, usize) -> Edge) -> (isize, Edge) {
        let children = match self {
            Self::Branch(children) => children,
            Self::Leaf(page) => {
                touch_all(page.view().as_bytes());
                let before = page.view().totals().len;
                let edge = change(page, if let At::Rank(rank) | At::Last(rank) = at { rank } else { 0 });
                return (page.view().totals().len.cast_signed() - before.cast_signed(), edge);
            }
        };
        let (index, at) = select(children, at);
        let (last, child) = (children.len() - 1, &mut children[index]);
        let (growth, edge) = child.change(|node| node.edit(at, change));
        child.len = child.len.saturating_add_signed(growth);
        if child.len == 0 {
            children.remove(index);
        } else if child.node.is_overfull() {
            let is_outermost = (edge, index) == (Edge::First, 0) || (edge, index) == (Edge::Last, last);
            split(children, index, if is_outermost { edge } else { Edge::Neither });
        } else if growth < 0 && child.node.fill() < FULL / 4 {
            merge(children, index);
        }
        (growth, Edge::Neither)
    }

    /// See [`Tree::relocate`].
    fn relocate(&mut self, rank: usize, stripes: &mut Stripes<'_>) -> Option<usize> {
        match self {
            _ if stripes.is_spent() => return Some(rank),
            Self::Leaf(page) => {
                if stripes.selects(page.view().as_bytes()) {
                    *page = page.clone();
                }
            }
            Self::Branch(children) => {
                children.iter().for_each(|child| touch(&*child.node));
                let mut first = 0;
                for child in children {
                    if rank < first + child.len
                        && let Some(next) = child.change(|node| node.relocate(rank.saturating_sub(first), stripes))
                    {
                        return Some(first + next);
                    }
                    first += child.len;
                }
            }
        }
        None
    }

    /// Moves the subtrees that lie within `ranks` to `removed`. Returns how many records they have.
    fn cut(&mut self, ranks: Range<usize>, removed: &mut Vec<Child>) -> usize {
        let Self::Branch(children) = self else { return 0 };
        let (mut first, mut count) = (0, 0);
        for mut child in core::mem::take(children) {
            let within = ranks.start.saturating_sub(first)..ranks.end.saturating_sub(first).min(child.len);
            first += child.len;
            if within.len() == child.len {
                count += child.len;
                removed.push(child);
                continue;
            }
            if !within.is_empty() {
                let len = child.change(|node| node.cut(within, removed));
                child.len -= len;
                count += len;
            }
            children.push(child);
        }
        count
    }

    fn add_to(&self, sum: &mut Totals) {
        match self {
            Self::Leaf(page) => {
                let Totals { len, bytes, digest } = page.view().totals();
                *sum = Totals { len: sum.len + len, bytes: sum.bytes + bytes, digest: sum.digest.wrapping_add(digest) };
            }
            Self::Branch(children) => children.iter().for_each(|child| child.node.add_to(sum)),
        }
    }

    /// Returns how much it holds, where [`FULL`] is the limit.
    fn fill(&self) -> usize {
        match self {
            Self::Leaf(page) => page.view().totals().bytes * CHILDREN_MAX,
            Self::Branch(children) => children.len() * PAGE_BYTES_MAX,
        }
    }

    fn is_overfull(&self) -> bool {
        self.fill() > FULL && !matches!(self, Self::Leaf(page) if page.view().totals().len == 1)
    }

    /// Moves the upper half to a new node. A record at an edge is separated alone, so that pushes leave full pages behind.
    fn split_off(&mut self, edge: Edge) -> Child {
        match self {
            Self::Leaf(page) => {
                let len = page.view().totals().len;
                let upper = page.split_off(match edge {
                    Edge::First => 1,
                    Edge::Neither => len / 2,
                    Edge::Last => len - 1,
                });
                Child::of_leaf(bound_between(page, &upper), upper)
            }
            Self::Branch(children) => {
                let upper: Vec<_> = children.drain(children.len() / 2..).collect();
                *children = core::mem::take(children).into_iter().collect::<Box<_>>().into();
                Child::of_branch(upper)
            }
        }
    }
}

const FULL: usize = PAGE_BYTES_MAX * CHILDREN_MAX;

/// Returns the index of the child that holds a position, and the position within it.
#[inline(always)]
fn select<'a>(children: &[Child], at: At<'a>) -> (usize, At<'a>) {
    // Lists and streams change at their ends. The counters of a stream can have the first page to themselves.
    match (at, children) {
        (At::Rank(rank), [first, ..]) if rank < first.len => (0, at),
        (At::Rank(rank), [first, second, ..]) if rank - first.len < second.len => (1, At::Rank(rank - first.len)),
        (At::Last(_), [.., last]) => (children.len() - 1, At::Last(last.len - 1)),
        (At::Name(_) | At::Rank(_) | At::Last(_), _) => search(children, at),
    }
}

/// As [`select`], for a name or a rank in the middle.
fn search<'a>(children: &[Child], at: At<'a>) -> (usize, At<'a>) {
    let starts_by = |child: &Child, name: &[u8]| compare(child.bound.as_bytes(), name).is_le();
    match (at, children) {
        (At::Name(name), [_, second, ..]) if !starts_by(second, name) => return (0, at),
        (At::Name(name), [_, .., last]) if starts_by(last, name) => return (children.len() - 1, at),
        (At::Name(_) | At::Rank(_) | At::Last(_), _) => {}
    }
    // A search would miss the cache line by line; this way the misses overlap. The same goes for pages.
    touch_all(children);
    let (index, at) = match at {
        At::Name(name) => (children[1..].partition_point(|child| starts_by(child, name)), at),
        At::Rank(mut rank) | At::Last(mut rank) => {
            let mut index = 0;
            while index + 1 < children.len() && rank >= children[index].len {
                rank -= children[index].len;
                index += 1;
            }
            (index, At::Rank(rank))
        }
    };
    children[index].prefetch();
    (index, at)
}

/// Splits a child until no part of it is overfull.
fn split(children: &mut Vec<Child>, index: usize, edge: Edge) {
    if children[index].node.is_overfull() {
        let upper = children[index].change(|node| node.split_off(edge));
        children[index].len -= upper.len;
        children.reserve_exact(1);
        children.insert(index + 1, upper);
        split(children, index + 1, Edge::Neither);
        split(children, index, Edge::Neither);
    }
}

/// Merges a child with a neighbour, if they fit one node.
fn merge(children: &mut Vec<Child>, index: usize) {
    let fits = |upper: &usize| {
        (1..children.len()).contains(upper) && children[upper - 1].node.fill() + children[*upper].node.fill() <= FULL
    };
    let Some(upper) = [index, index + 1].into_iter().find(fits) else { return };
    let (Child { bound, len, node, .. }, lower) = (children.remove(upper), &mut children[upper - 1]);
    lower.len += len;
    lower.change(|lower| match (lower, Arc::unwrap_or_clone(node)) {
        (Node::Leaf(page), Node::Leaf(next)) => page.append(next.view()),
        (Node::Branch(children), Node::Branch(mut next)) => {
            next[0].bound = bound;
            children.append(&mut next);
        }
        (Node::Leaf(_) | Node::Branch(_), _) => unreachable!("all leaves are at one depth"),
    });
}

/// Read access to a [`Tree`], or to a packed page alone.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sorted<'a> {
    root: NodeRef<'a>,
    totals: Totals,
}

#[derive(Clone, Copy, Debug)]
enum NodeRef<'a> {
    Leaf(PageRef<'a>),
    Branch(&'a [Child]),
}

impl<'a> Sorted<'a> {
    pub(super) fn of_page(packed: Option<&'a [u8]>) -> Self {
        let page = packed.map_or(PageRef::EMPTY, PageRef::new);
        Self { root: NodeRef::Leaf(page), totals: page.totals() }
    }

    pub(crate) fn len(self) -> usize {
        self.totals.len
    }

    pub(crate) fn totals(self) -> Totals {
        self.totals
    }

    /// Returns the page of a position, and the position within it. `passed` gets the children to its left on each level.
    #[inline]
    fn descend<'b>(self, mut at: At<'b>, mut passed: impl FnMut(&[Child])) -> (PageRef<'a>, At<'b>) {
        #[cfg(test)]
        PAGES_VISITED.set(PAGES_VISITED.get() + 1);
        let mut node = self.root;
        loop {
            let children = match node {
                NodeRef::Leaf(page) => {
                    touch_all(page.as_bytes());
                    return (page, at);
                }
                NodeRef::Branch(children) => children,
            };
            let index;
            (index, at) = select(children, at);
            passed(&children[..index]);
            node = children[index].node.view();
        }
    }

    /// Returns the page of a rank, and the rank of its first record.
    fn page_at(self, rank: usize) -> (PageRef<'a>, usize) {
        let (page, at) = self.descend(At::of_rank(rank, self.len()), |_| {});
        (page, if let At::Rank(within) | At::Last(within) = at { rank - within } else { 0 })
    }

    /// Returns the first rank in the page of a rank. Only a planted bug may depend on it.
    pub(crate) fn page_start(self, rank: usize) -> usize {
        self.page_at(rank).1
    }

    /// Iterates over some of the first records, without a search: at least one, if there is any.
    #[inline]
    pub(crate) fn leading(self) -> Records<'a> {
        let mut node = self.root;
        loop {
            match node {
                NodeRef::Leaf(page) => return page.records(),
                NodeRef::Branch(children) => node = children[0].node.view(),
            }
        }
    }

    /// Iterates over the records of the second page, if that is beside the first in its branch.
    #[inline]
    pub(crate) fn following(self) -> Records<'a> {
        let (mut node, mut second) = (self.root, None);
        while let NodeRef::Branch(children) = node {
            (node, second) = (children[0].node.view(), children.get(1));
        }
        match second.map(|child| child.node.view()) {
            Some(NodeRef::Leaf(page)) => page.records(),
            Some(NodeRef::Branch(_)) | None => Records::default(),
        }
    }

    pub(crate) fn get(self, name: &[u8]) -> Option<&'a [u8]> {
        self.descend(At::Name(name), |_| {}).0.get(name)
    }

    /// Returns how many names are below `name`.
    pub(crate) fn rank(self, name: &[u8]) -> usize {
        let mut rank = 0;
        let (page, _) = self.descend(At::Name(name), |left| rank += left.iter().map(|child| child.len).sum::<usize>());
        rank + page.locate(name).0
    }

    /// Returns the ranks of the names that begin with `prefix`.
    pub(crate) fn ranks_under(self, prefix: &[u8]) -> Range<usize> {
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
        self.rank(prefix)..last.map_or(self.len(), |last| self.rank(&[&prefix[..last], &[prefix[last] + 1]].concat()))
    }

    pub(crate) fn at(self, rank: usize) -> Option<Record<'a>> {
        let (page, first) = self.page_at(rank);
        page.records().nth(rank - first)
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = Record<'a>> {
        self.range(0..self.len())
    }

    pub(crate) fn range(self, ranks: Range<usize>) -> impl Iterator<Item = Record<'a>> {
        let (mut ranks, mut records) = (ranks.start..ranks.end.min(self.len()), Records::default());
        core::iter::from_fn(move || {
            let rank = ranks.next()?;
            records.next().or_else(|| {
                let (page, first) = self.page_at(rank);
                records = page.records();
                records.nth(rank - first)
            })
        })
    }

    /// As [`Sorted::range`], from the last rank down.
    pub(crate) fn range_rev(self, ranks: Range<usize>) -> impl Iterator<Item = Record<'a>> {
        let (mut end, mut records) = (ranks.end.min(self.len()), Vec::new());
        core::iter::from_fn(move || {
            if records.is_empty() && end > ranks.start {
                let (page, first) = self.page_at(end - 1);
                records.extend(page.records().take(end - first).skip(ranks.start.saturating_sub(first)));
                end = first;
            }
            records.pop()
        })
    }

    pub(crate) fn directed(self, ranks: Range<usize>, is_reversed: bool) -> impl Iterator<Item = Record<'a>> {
        use itertools::Either::{Left, Right};
        if is_reversed { Left(self.range_rev(ranks)) } else { Right(self.range(ranks)) }
    }

    /// Iterates over the pages from that of `rank` on, each with the rank of its first record.
    fn pages(self, mut rank: usize) -> impl Iterator<Item = (PageRef<'a>, usize)> {
        core::iter::from_fn(move || {
            let (page, first) = (rank < self.len()).then(|| self.page_at(rank))?;
            // Damage to the count must not stop the walk from advancing.
            rank = (first + page.totals().len).max(rank + 1);
            Some((page, first))
        })
    }

    /// Appends all records.
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        self.pages(0).for_each(|(page, _)| out.extend_from_slice(page.records().rest()));
    }

    /// Compares pages with their digests, from that of `rank` on, until `spend` returns `false` for one. Returns the rank at which
    /// to continue, or `None` if there is damage.
    pub(super) fn verify(self, rank: usize, mut spend: impl FnMut(Totals) -> bool) -> Option<usize> {
        for (page, first) in self.pages(rank) {
            page.is_intact().then_some(())?;
            if !spend(page.totals()) {
                return Some(first + page.totals().len);
            }
        }
        Some(self.len())
    }

    /// Whether the digests of the pages add up.
    pub(super) fn has_digest(self) -> bool {
        self.pages(0).map(|(page, _)| page.totals().digest).fold(0, u64::wrapping_add) == self.totals.digest
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    pub(super) type Model = BTreeMap<Vec<u8>, Vec<u8>>;

    fn has_current_addresses(node: &Node) -> bool {
        let Node::Branch(children) = node else { return true };
        children.iter().all(|child| child.address == child.node.address() && has_current_addresses(&child.node))
    }

    pub(super) fn assert_equal(tree: &Tree, model: &Model, rng: &mut fastrand::Rng) {
        assert!(has_current_addresses(&tree.root));
        let (view, records) = (tree.view(), || model.iter().map(|(name, value)| (&name[..], &value[..])));
        assert!(view.iter().eq(records()));
        assert_eq!((view.verify(0, |_| true), view.has_digest()), (Some(model.len()), true));
        assert_eq!(view.leading().next(), records().next());
        assert!(view.leading().chain(view.following()).zip(records()).all(|(one, other)| one == other));
        assert_eq!(view.at(model.len().saturating_sub(1)), records().next_back());
        let (start, len) = (rng.usize(..=model.len()), rng.usize(..200));
        assert!(view.range_rev(start..start + len).eq(records().skip(start).take(len).rev()));
        if let Some((name, value)) = records().nth(start) {
            assert_eq!((view.rank(name), view.get(name), view.at(start)), (start, Some(value), Some((name, value))));
        }
    }

    #[test]
    #[ignore = "slow; `.ci/run properties` runs it"]
    fn it_behaves_as_a_sorted_map_and_clones_stay_unchanged() {
        for seed in 0..6 {
            let (mut rng, mut tree, mut model) = (fastrand::Rng::with_seed(seed), Tree::new(None), Model::new());
            let mut earlier = (tree.clone(), model.clone());
            for step in 0..20_000_u16 {
                let number = [step, u16::MAX - step, rng.u16(..8000)][usize::try_from(seed % 3).unwrap()];
                let name = number.to_be_bytes().repeat(usize::from(number % 5) + 1);
                match rng.u16(..3000) {
                    0 => {
                        let (start, len, parity) = (rng.usize(..=model.len()), rng.usize(..4000), rng.u8(..3));
                        tree.retain(start..start + len, |(name, _)| name[1] % 2 == parity);
                        let mut ranks = 0..;
                        let ranks_hit = start..start + len;
                        model.retain(|name, _| !ranks_hit.contains(&ranks.next().unwrap()) || name[1] % 2 == parity);
                    }
                    1..600 => assert_eq!(tree.remove(&name), model.remove(&name).is_some()),
                    draw => {
                        let value = vec![rng.u8(..); if draw < 610 { rng.usize(..3000) } else { rng.usize(..200) }];
                        assert_eq!(tree.put((&name, &value)), model.insert(name, value).is_none());
                    }
                }
                if step % 1000 == 0 {
                    assert_equal(&earlier.0, &earlier.1, &mut rng);
                    earlier = (tree.clone(), model.clone());
                }
            }
            tree.retain(0..usize::MAX, |_| false);
            assert_eq!((tree.totals, tree.packed().is_some()), (Totals::default(), true));
        }
    }

    #[test]
    fn a_built_tree_holds_its_records_and_takes_writes() {
        let rng = &mut fastrand::Rng::with_seed(1);
        // With one record in each page, the last branch of a level can have a single child.
        for (len, value_lens) in [(0, 0..1), (1, 2000..2001), (33, 600..700), (1025, 600..1200), (3000, 0..200)] {
            let record = |number: u16| ((2 * number).to_be_bytes().to_vec(), vec![7; rng.usize(value_lens.clone())]);
            let (mut model, mut builder): (Model, _) = ((0..len).map(record).collect(), Builder::default());
            model.iter().for_each(|(name, value)| builder.push((name, value)));
            let mut tree = builder.finish();
            assert_equal(&tree, &model, rng);
            let fits = |totals: Totals| totals.bytes <= PAGE_BYTES_MAX || totals.len == 1;
            assert!(tree.view().pages(0).all(|(page, _)| fits(page.totals())));
            let (mut halved, half) = (tree.clone(), model.len() / 2);
            drop(halved.cut(half..model.len()));
            assert_equal(&halved, &model.clone().into_iter().take(half).collect(), rng);
            for name in (0..=2 * len).rev().map(u16::to_be_bytes) {
                if rng.bool() {
                    assert_eq!(tree.remove(&name), model.remove(&name[..]).is_some());
                } else {
                    assert_eq!(tree.put((&name, b"new")), model.insert(name.into(), b"new".into()).is_none());
                }
            }
            assert_equal(&tree, &model, rng);
        }
    }

    #[test]
    fn a_cut_edits_only_the_pages_at_its_ends() {
        let (mut whole, mut rng) = (Tree::new(None), fastrand::Rng::with_seed(1));
        let all: Model = (0..3000_u16).map(|number| (number.to_be_bytes().to_vec(), vec![7; 300])).collect();
        all.iter().for_each(|(name, value)| _ = whole.put((&name[..], &value[..])));
        for ranks in [0..3000, 0..2999, 1..3000, 1..2999, 700..2100, 48..96, 5..6] {
            let (mut tree, before) = (whole.clone(), PAGES_VISITED.get());
            drop(tree.cut(ranks.clone()));
            assert!(PAGES_VISITED.get() - before <= 3, "{ranks:?}");
            let kept = all.clone().into_iter().enumerate().filter(|(rank, _)| !ranks.contains(rank));
            assert_equal(&tree, &kept.map(|(_, record)| record).collect(), &mut rng);
            all.iter().for_each(|(name, value)| _ = tree.put((&name[..], &value[..])));
            assert_eq!(tree.totals, whole.totals);
        }
        assert_equal(&whole, &all, &mut rng);
    }

    #[test]
    fn later_writes_do_not_hide_a_flipped_bit() {
        let mut tree = Tree::new(None);
        (0..1000_u16).for_each(|number| _ = tree.put((&number.to_be_bytes(), b"value")));
        tree.corrupt(500);
        (0..1000_u16).for_each(|number| _ = tree.put((&number.to_be_bytes(), b"a much longer value")));
        assert_eq!(tree.view().verify(0, |_| true), None);
    }
}
