//! Keys of a block of slots that have a deadline, as an indexed heap ordered by deadline, slot and key.
//!
//! An item holds the handle of its entry, so changing a deadline takes no search. It takes O(log n) steps at worst, and
//! a few for a random key, because most nodes are leaves. The layout differs between replicas; the order does not.
//!
//! # Invariants
//! - H1. No node precedes its parent.
//! - H2. There are as many nodes as entries, and `entries[nodes[at].handle].at == at`.
//! - H3. `front` is that of the first node, and `sum_ns` the sum of all deadlines.

use core::ops::Range;

use super::chunks::Chunks;
use crate::base::ids::Slot;
use crate::base::time::LogTime;
use crate::machine::keys::key::Key;
use crate::util::sync::hardware::touch_all;

/// Children per node. Together they take 64 bytes.
const ARITY: usize = 4;

/// The position of a key's entry.
pub(in crate::machine) type Handle = u32;
/// What orders nodes, unless they are of one slot.
pub(super) type Front = (LogTime, Slot);

#[derive(Debug, Default)]
pub(super) struct Heap {
    /// Every change needs it, and the first node is two cache misses away.
    front: Option<Front>,
    sum_ns: u128,
    nodes: Chunks<Node>,
    entries: Chunks<Entry>,
}

#[derive(Clone, Copy, Debug)]
struct Node {
    deadline: LogTime,
    slot: Slot,
    handle: Handle,
}

#[derive(Debug)]
struct Entry {
    key: Key,
    /// The name of the deadline; 0 for none.
    name: i64,
    /// The position of its node.
    at: usize,
}

impl Heap {
    pub(super) fn len(&self) -> usize {
        self.nodes.len()
    }

    #[inline]
    pub(super) fn front(&self) -> Option<Front> {
        debug_assert_eq!(self.front, self.nodes.get(0).map(|node| (node.deadline, node.slot)), "H3");
        self.front
    }

    pub(super) fn sum_ns(&self) -> u128 {
        self.sum_ns
    }

    /// Loads the entry of a handle. `None` stands for a new key, which is added after the last entry.
    pub(super) fn prefetch_entry(&self, handle: Option<Handle>) {
        let at = handle.map_or_else(|| self.entries.len().saturating_sub(1), |handle| handle as usize);
        self.entries.get(at).into_iter().for_each(touch_all);
    }

    /// Loads the nodes that a new or later deadline is compared with, once the entry is there.
    pub(super) fn prefetch_nodes(&self, handle: Option<Handle>) {
        let positions = match handle.and_then(|handle| self.entries.get(handle as usize)) {
            Some(&Entry { at, .. }) => [at, at * ARITY + 1],
            None => [self.len().saturating_sub(1), self.len().saturating_sub(1) / ARITY],
        };
        positions.into_iter().filter_map(|at| self.nodes.get(at)).for_each(touch_all);
    }

    /// Loads the node of a handle, once the entry is there.
    pub(super) fn prefetch_own_node(&self, handle: Handle) {
        self.entries.get(handle as usize).and_then(|entry| self.nodes.get(entry.at)).into_iter().for_each(touch_all);
    }

    /// Returns the name in an entry, if that has the expected deadline, slot and key.
    pub(super) fn name(&self, handle: Handle, expected: (LogTime, Slot, &[u8])) -> Option<i64> {
        let entry = self.entries.get(handle as usize)?;
        let node = self.nodes.get(entry.at)?;
        ((node.deadline, node.slot, entry.key.as_bytes()) == expected).then_some(entry.name)
    }

    pub(super) fn key(&self, handle: Handle) -> Option<(Slot, &[u8])> {
        self.entries.get(handle as usize).map(|entry| (self.nodes[entry.at].slot, entry.key.as_bytes()))
    }

    /// Iterates over the children of a node whose deadlines are at or before `time`, with their positions.
    pub(super) fn due_children(&self, at: usize, time: LogTime) -> impl Iterator<Item = (usize, Front)> {
        let children = self.children(at).map(|child| (child, (self.nodes[child].deadline, self.nodes[child].slot)));
        children.filter(move |(_, (deadline, _))| *deadline <= time)
    }

    /// Returns the key of a node, and the name of its deadline.
    pub(super) fn named_key(&self, at: usize) -> (&[u8], i64) {
        let entry = self.entry(self.nodes[at]);
        (entry.key.as_bytes(), entry.name)
    }

    /// Counts the deadlines at or before `time`. Cost: O(their number).
    pub(super) fn count_due(&self, time: LogTime) -> usize {
        self.count_due_from(0, time)
    }

    fn count_due_from(&self, at: usize, time: LogTime) -> usize {
        if self.nodes.get(at).is_none_or(|node| node.deadline > time) {
            return 0;
        }
        1 + self.children(at).map(|child| self.count_due_from(child, time)).sum::<usize>()
    }

    /// Adds a key that is not there.
    pub(super) fn insert(&mut self, deadline: LogTime, slot: Slot, key: Key, name: i64) -> Handle {
        let at = self.len();
        let handle = Handle::try_from(at).expect("a group has fewer than 2^32 deadlines");
        let node = Node { deadline, slot, handle };
        self.sum_ns += u128::from(deadline.0);
        self.entries.push(Entry { key, name, at });
        self.nodes.push(node);
        self.sift(at, node);
        handle
    }

    pub(super) fn update(&mut self, handle: Handle, deadline: LogTime, name: i64) {
        let entry = &mut self.entries[handle as usize];
        entry.name = name;
        let at = entry.at;
        let node = Node { deadline, ..self.nodes[at] };
        let before = self.nodes[at].deadline;
        self.sum_ns = self.sum_ns.saturating_sub(before.0.into()) + u128::from(deadline.0);
        if deadline >= before { self.sink(at, node) } else { self.sift(at, node) }
    }

    /// Removes an entry. The last one takes over its handle.
    pub(super) fn remove(&mut self, handle: Handle) {
        let at = self.entries[handle as usize].at;
        self.sum_ns = self.sum_ns.saturating_sub(self.nodes[at].deadline.0.into());
        if let Some(last) = self.pop_node()
            && last.handle != handle
        {
            self.sift(at, last);
        }
        if let Some(last) = self.entries.pop()
            && (handle as usize) < self.entries.len()
        {
            self.nodes[last.at].handle = handle;
            self.entries[handle as usize] = last;
        }
    }

    /// Frees one entry of an index that is garbage. Returns whether there was one.
    pub(super) fn discard_one(&mut self) -> bool {
        self.entries.pop();
        self.pop_node().inspect(|node| self.sum_ns = self.sum_ns.saturating_sub(node.deadline.0.into())).is_some()
    }

    /// Puts all deadlines `delay_ns` later, which keeps their order.
    pub(super) fn delay(&mut self, delay_ns: u64) {
        self.sum_ns = 0;
        for node in self.nodes.iter_mut() {
            node.deadline = node.deadline.after(delay_ns);
            self.sum_ns += u128::from(node.deadline.0);
        }
        self.front = self.front.map(|(deadline, slot)| (deadline.after(delay_ns), slot));
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.len()).map(|handle| self.entries[handle].key.as_bytes())
    }

    /// Returns handle, deadline, slot, key and name of all entries, in the order of their handles.
    pub(super) fn into_entries(self) -> impl Iterator<Item = (Handle, LogTime, Slot, Key, i64)> {
        let Self { nodes, entries, front: _, sum_ns: _ } = self;
        entries.into_elements().map(move |Entry { key, name, at }| {
            let Node { deadline, slot, handle } = nodes[at];
            (handle, deadline, slot, key, name)
        })
    }

    fn pop_node(&mut self) -> Option<Node> {
        if self.len() == 1 {
            self.front = None;
        }
        self.nodes.pop()
    }

    /// Puts `node` in place of the one at `at`, and moves it up or down until H1 holds.
    fn sift(&mut self, mut at: usize, node: Node) {
        while at > 0 {
            let above = (at - 1) / ARITY;
            let parent = self.nodes[above];
            if !self.precedes(node, parent) {
                break;
            }
            self.place(at, parent);
            at = above;
        }
        self.sink(at, node);
    }

    /// As [`Heap::sift`], for a node that does not precede its parent.
    fn sink(&mut self, mut at: usize, node: Node) {
        while let Some((below, child)) = self.first_child(at)
            && self.precedes(child, node)
        {
            self.place(at, child);
            at = below;
        }
        self.place(at, node);
    }

    fn first_child(&self, at: usize) -> Option<(usize, Node)> {
        let children = self.children(at).map(|child| (child, self.nodes[child]));
        children.reduce(|first, other| if self.precedes(other.1, first.1) { other } else { first })
    }

    fn children(&self, at: usize) -> Range<usize> {
        let first = at * ARITY + 1;
        first..(first + ARITY).min(self.len())
    }

    fn place(&mut self, at: usize, node: Node) {
        if at == 0 {
            self.front = Some((node.deadline, node.slot));
        }
        self.nodes[at] = node;
        self.entries[node.handle as usize].at = at;
    }

    fn precedes(&self, node: Node, other: Node) -> bool {
        let order = (node.deadline, node.slot).cmp(&(other.deadline, other.slot));
        order.then_with(|| self.entry(node).key.cmp(&self.entry(other).key)).is_lt()
    }

    fn entry(&self, node: Node) -> &Entry {
        &self.entries[node.handle as usize]
    }
}
