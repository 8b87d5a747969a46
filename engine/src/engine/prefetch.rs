//! Hides the latency of memory. A large store and the state of a thousand groups do not fit the processor's caches, and
//! the requests of one turn are spread over all of them. Nothing here changes what the engine does.

use super::Engine;
use crate::group::Group;
use crate::ids::{GroupId, Slot};
use crate::machine::kv::KeyPrefetcher;

/// A smaller store stays cached.
const CACHED_BYTES_MAX: usize = 1 << 20;
/// So do this many groups.
const CACHED_GROUPS_MAX: usize = 128;

impl Engine {
    /// How many groups [`Engine::prefetch_groups`] takes at once.
    #[doc(hidden)]
    pub const PREFETCH_GROUPS_LEN: usize = 16;

    /// Hints that the next inputs are for these groups.
    #[doc(hidden)]
    #[inline]
    pub fn prefetch_groups(&self, groups: impl Iterator<Item = GroupId>) {
        if self.groups.len() <= CACHED_GROUPS_MAX {
            return;
        }
        let mut batch = [None; Self::PREFETCH_GROUPS_LEN];
        let mut len = 0;
        for (slot, group) in batch.iter_mut().zip(groups) {
            *slot = self.position(group).map(|position| &self.groups[position]);
            len += 1;
        }
        for step in 0..Group::PREFETCH_STEPS {
            batch[..len].iter().flatten().for_each(|group| group.prefetch(&self.shared.pool, step));
        }
    }

    /// Hints that these keys are read soon.
    pub(crate) fn prefetch_keys<'a>(&self, keys: impl Iterator<Item = (GroupId, Slot, &'a [u8])>) {
        if self.shared.used_bytes > CACHED_BYTES_MAX {
            let mut prefetcher = KeyPrefetcher::new();
            for (group, slot, key) in keys {
                self.position(group).inspect(|at| self.groups[*at].prefetch_key(slot, key, &mut prefetcher));
            }
            prefetcher.flush();
        }
    }

    /// Loads the keys that the groups of this turn write next.
    #[inline]
    pub(super) fn prefetch_writes(&mut self) {
        if self.shared.used_bytes > CACHED_BYTES_MAX {
            let mut prefetcher = KeyPrefetcher::new();
            for &position in &self.dirty {
                let done = &mut self.prefetched[position];
                *done = self.groups[position].prefetch_writes(&self.shared.pool, *done, &mut prefetcher);
            }
            prefetcher.flush();
        }
    }
}
