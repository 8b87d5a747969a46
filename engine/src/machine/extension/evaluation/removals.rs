//! Decides how much a script or transaction may add on a full node, from what it removes.
//!
//! A queue's workers empty the node, so they must be admitted although they add locks and results. Its producers must be
//! refused, although they delete keys and trim logs. A request counts as a worker's if it *takes* an element: it pops or
//! moves one, removes one by name, or trims a key whose elements it has read.

use std::collections::BTreeSet;

use crate::machine::command::Command;
use crate::machine::keys::key::Key;

/// A request may add this much more than it removes: the locks and events of the jobs that it takes.
const BOOKKEEPING_BYTES: usize = 64 << 10;
/// A running request may add this much before it removes it. The bound is low, because its draft takes memory too.
const ADVANCE_BYTES: usize = 4 << 20;

/// What one request has removed.
#[derive(Debug, Default)]
pub(super) struct Removals {
    bytes: usize,
    pub(super) has_taken: bool,
    /// The keys whose elements it has read.
    read_keys: BTreeSet<Key>,
}

impl Removals {
    pub(super) fn record_read(&mut self, read: &Command<'_>) {
        let reads_elements = |name: &str| name.contains("range") || matches!(name, "lindex" | "xread" | "zscan");
        if !self.has_taken && read.is_extension() && reads_elements(read.descriptor().name) {
            self.read_keys.extend(read.read_keys().map(Key::new));
        }
    }

    /// Records a write that cannot add data, and has freed `bytes`.
    pub(super) fn record(&mut self, removal: &Command<'_>, bytes: usize) {
        let name = removal.descriptor().name;
        let is_trim = matches!(name, "xtrim" | "ltrim") || name.starts_with("zremrangeby");
        self.bytes += bytes;
        self.has_taken |= removal.is_extension() && (!is_trim || self.read_keys.contains(removal.key));
    }

    /// Whether the request may go on with `excess` bytes beyond its room, in case it removes enough later.
    pub(super) fn may_advance(&self, excess: usize) -> bool {
        excess <= self.bytes + ADVANCE_BYTES
    }

    /// Whether the request may add `added` bytes. Unless it has taken an element, it may grow the data only within `trimming_bytes`.
    pub(super) fn cover(&self, added: usize, trimming_bytes: usize) -> bool {
        let extra = if self.has_taken || added <= trimming_bytes { BOOKKEEPING_BYTES } else { 0 };
        self.bytes > 0 && added <= self.bytes + extra
    }
}
