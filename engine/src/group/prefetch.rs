//! What a group is about to touch, for [`Engine`](crate::engine::Engine) to load ahead. Nothing here changes any state.

use super::{Group, Role};
use crate::entry::StoredEntries;
use crate::ids::{LogIndex, Slot};
use crate::machine::command::Command;
use crate::machine::kv::KeyPrefetcher;
use crate::replica::Replica;
use crate::replication::progress::Peer;
use crate::sync::hardware::touch_all;
use crate::sync::pool::Pool;

/// More entries of one group would evict each other before they are applied.
const ENTRIES_MAX: u64 = 1024;

/// The steps that load a group come in order: each follows pointers that an earlier one has loaded.
impl Group {
    #[inline(always)]
    pub(crate) fn prefetch_fields(&self) {
        touch_all(self);
    }

    #[inline(always)]
    pub(crate) fn prefetch_role(&self) {
        match &self.role {
            Role::Leader(leader) => touch_all(&**leader),
            Role::Follower(follower) => touch_all(&**follower),
            Role::Candidate(_) => {}
        }
    }

    #[inline(always)]
    pub(crate) fn prefetch_peers(&self) {
        if let Role::Leader(leader) = &self.role {
            touch_all(&leader.peers[..]);
        }
    }

    /// Loads what an acknowledgement takes from the leader's queues.
    #[inline(always)]
    pub(crate) fn prefetch_queues(&self) {
        if let Role::Leader(leader) = &self.role {
            leader.peers.iter().for_each(Peer::prefetch);
            leader.uncommitted.prefetch();
            leader.waiting.prefetch();
        }
    }

    /// Loads the last entry, if `commit` applies it.
    #[inline(always)]
    pub(crate) fn prefetch_unapplied(&self, pool: &Pool, commit: LogIndex) {
        let Replica { log, applied, .. } = &self.replica;
        if commit > applied.index {
            log.prefetch_last(pool);
        }
    }

    #[inline(always)]
    pub(crate) fn prefetch_for_append(&self, pool: &Pool) {
        self.replica.log.prefetch_for_append(pool);
    }

    #[inline(always)]
    pub(crate) fn has_unapplied(&self) -> bool {
        self.replica.applied.index < self.replica.commit
    }

    #[cfg(feature = "embed")]
    #[inline]
    pub(crate) fn prefetch_next_entries(&self, pool: &Pool) {
        let Replica { log, commit, state, .. } = &self.replica;
        log.prefetch_for_append(pool);
        // With a single write in flight, this thread has nothing else to do until it commits.
        if log.last() == commit.next()
            && let Some(entry) = log.entry(pool, log.last())
        {
            Command::key_in(entry.body()).inspect(|key| state.keys().load_key(entry.slot(), key));
        }
    }

    /// Passes on the keys of the unapplied entries after `done` through `commit`; returns the last entry that is done.
    #[inline(always)]
    pub(crate) fn prefetch_writes<'a>(
        &'a self,
        pool: &Pool,
        (done, commit): (LogIndex, Option<LogIndex>),
        keys: &mut KeyPrefetcher<'a>,
    ) -> LogIndex {
        let Replica { log, applied, .. } = &self.replica;
        let done = done.min(log.last()).max(applied.index);
        let last = commit.unwrap_or(self.replica.commit).min(log.last()).min(LogIndex(done.0 + ENTRIES_MAX));
        if done < last {
            for slice in log.slices(pool, done.next()..=last, usize::MAX) {
                for entry in StoredEntries::new(slice) {
                    Command::key_in(entry.body()).inspect(|key| self.prefetch_key(entry.slot(), key, keys));
                }
            }
        }
        done.max(last)
    }

    #[inline]
    pub(crate) fn prefetch_key<'a>(&'a self, slot: Slot, key: &[u8], keys: &mut KeyPrefetcher<'a>) {
        keys.push(self.replica.state.keys(), slot, key);
    }
}
