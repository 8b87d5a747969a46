//! What a group is about to touch, for [`Engine`](crate::engine::Engine) to load ahead. Nothing here changes any state.

use super::{Group, Role};
use crate::entry::StoredEntries;
use crate::ids::{LogIndex, Slot};
use crate::machine::command::Command;
use crate::machine::kv::KeyPrefetcher;
use crate::sync::hardware::{prefetch, prefetch_all};
use crate::sync::pool::Pool;

/// More entries of one group would evict each other before they are applied.
const ENTRIES_MAX: u64 = 1024;

impl Group {
    /// The steps that load a group. Each follows pointers that the one before has loaded.
    pub(crate) const PREFETCH_STEPS: usize = 4;

    #[inline(always)]
    pub(crate) fn prefetch(&self, pool: &Pool, step: usize) {
        let log = &self.replica.log;
        let leader = || if let Role::Leader(leader) = &self.role { Some(leader) } else { None };
        match step {
            0 => prefetch_all(self),
            1 => {
                log.prefetch_page();
                self.replica.notes.prefetch(self.replica.applied.index);
                match &self.role {
                    Role::Leader(leader) => prefetch_all(&**leader),
                    Role::Follower(follower) => prefetch_all(&**follower),
                    Role::Candidate(_) => {}
                }
            }
            2 => {
                log.prefetch_tail(pool);
                if let Some(leader) = leader() {
                    prefetch_all(&leader.peers[..]);
                    prefetch(leader.uncommitted.address());
                    leader.waiting.prefetch();
                }
            }
            _ => leader().into_iter().flat_map(|leader| &leader.peers).for_each(|peer| peer.prefetch()),
        }
    }

    /// Passes on the keys of the entries after `done` that are applied next; returns the last such entry. A leader applies
    /// what it has appended as soon as that is acknowledged, a follower only what it knows to be committed.
    pub(crate) fn prefetch_writes<'a>(&'a self, pool: &Pool, done: LogIndex, keys: &mut KeyPrefetcher<'a>) -> LogIndex {
        let replica = &self.replica;
        let last = if self.leads() { replica.log.last() } else { replica.commit };
        let first = done.max(replica.applied.index).next();
        if first <= last {
            let slices = replica.log.slices(pool, first..=last.min(LogIndex(first.0 + ENTRIES_MAX)), usize::MAX);
            for entry in slices.flat_map(StoredEntries::new) {
                Command::key_in(entry.body()).inspect(|key| self.prefetch_key(entry.slot(), key, keys));
            }
        }
        last
    }

    #[inline]
    pub(crate) fn prefetch_key<'a>(&'a self, slot: Slot, key: &[u8], keys: &mut KeyPrefetcher<'a>) {
        keys.push(self.replica.state.keys(), slot, key);
    }
}
