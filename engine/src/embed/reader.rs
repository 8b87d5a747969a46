//! Reads by any thread, from memory that the leader writes.

use crate::slots::{SlotMap, slot_of};
use crate::sync::lines::{LineReader, Read};

/// Reads short strings without asking the leader: see [`Cluster::reader`](super::Cluster::reader). Clones are independent, one for each thread.
#[derive(Clone, Debug)]
pub struct Reader {
    map: SlotMap,
    /// By group; none if the cluster was built without.
    groups: Vec<LineReader>,
    /// What closures are shown.
    copy: Vec<u8>,
}

impl Reader {
    pub(super) fn new(map: SlotMap, groups: Vec<LineReader>) -> Self {
        Self { map, groups, copy: Vec::new() }
    }

    /// Reads a key. Only with [`Read::Value`] does `value` mean something afterwards: it is replaced by what the key holds.
    ///
    /// Whoever has seen a write acknowledged, by itself or by hearing of it, reads that or something later.
    ///
    /// Cost: two hashes of the key and a copy of two cache lines; no lock and no system call.
    pub fn get(&mut self, key: &[u8], value: &mut Vec<u8>) -> Read {
        let group = self.map.group_of(slot_of(key));
        let lines = self.groups.get_mut(group.0 as usize);
        lines.map_or(Read::Elsewhere, |lines| lines.read(key, value))
    }

    /// Reads a key as [`Reader::get`] does, and returns what `look` makes of it. That is called once, and never with a value that is being
    /// changed; the bytes are empty unless [`Read::Value`] is found.
    ///
    /// Cost: the same; the first call allocates.
    pub fn with<T>(&mut self, key: &[u8], look: impl FnOnce(Read, &[u8]) -> T) -> T {
        let mut copy = core::mem::take(&mut self.copy);
        let found = self.get(key, &mut copy);
        self.copy = copy;
        look(found, if let Read::Value(_) = found { &self.copy } else { &[] })
    }
}
