//! Reads from any thread of the values that the leader publishes in shared memory.

use crate::base::slots::{SlotMap, slot_of};
use crate::util::sync::lines::{LineReader, Read};

/// Reads short strings without asking the leader: see [`Cluster::reader`](super::Cluster::reader). Clones are independent, one for each thread.
#[derive(Clone, Debug)]
pub struct Reader {
    map: SlotMap,
    /// Indexed by group. Empty if publishing is disabled.
    groups: Vec<LineReader>,
    /// The buffer that `with` passes to its closure.
    copy: Vec<u8>,
}

impl Reader {
    pub(super) fn new(map: SlotMap, groups: Vec<LineReader>) -> Self {
        Self { map, groups, copy: Vec::new() }
    }

    /// Reads a key into `value`, whose contents are meaningful only if the result is [`Read::Value`].
    ///
    /// The read sees every write that was acknowledged, to any thread, before it began.
    ///
    /// Cost: two hashes of the key and a copy of two cache lines; no lock and no system call.
    pub fn get(&mut self, key: &[u8], value: &mut Vec<u8>) -> Read {
        let group = self.map.group_of(slot_of(key));
        let lines = self.groups.get_mut(group.0 as usize);
        lines.map_or(Read::Elsewhere, |lines| lines.read(key, value))
    }

    /// Reads a key like [`Reader::get`] and passes the result to `look`. The closure runs once and never sees a torn
    /// value. The bytes are empty unless the result is [`Read::Value`].
    ///
    /// Cost: the same; the first call allocates.
    pub fn with<T>(&mut self, key: &[u8], look: impl FnOnce(Read, &[u8]) -> T) -> T {
        let mut copy = core::mem::take(&mut self.copy);
        let found = self.get(key, &mut copy);
        self.copy = copy;
        look(found, if let Read::Value(_) = found { &self.copy } else { &[] })
    }
}
