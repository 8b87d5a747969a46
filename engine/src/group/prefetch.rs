//! What a group is about to touch, for [`Engine`](crate::engine::Engine) to load ahead. Nothing here changes any state.
//!
//! Loading a group costs in proportion to its cache lines. So [`Group`], [`Replica`], [`Leader`] and its peers have their fields in the
//! order of need: first what a [steady](super::batching::steady) group touches to append, then to apply, then the rest.

use core::mem::offset_of;

use super::leader::Leader;
use super::{Group, Role};
use crate::base::ids::{LogIndex, Slot};
use crate::base::time::Instant;
use crate::machine::command::Command;
use crate::machine::keys::kv::KeyPrefetcher;
use crate::protocol::comparison::Note;
use crate::protocol::entry::StoredEntries;
use crate::storage::replica::Replica;
use crate::util::sync::hardware::{lines_of, touch, touch_all, touch_lines};
use crate::util::sync::pool::Pool;

/// More entries of one group would evict each other before they are applied.
const ENTRIES_MAX: u64 = 1024;

/// The cache lines of a group that appending touches, those that applying does, and all.
const APPEND_LINES: usize = lines_of(offset_of!(Group, replica.notes) + size_of::<Note>());
const APPLY_LINES: usize = lines_of(offset_of!(Group, left));
const GROUP_LINES: usize = lines_of(size_of::<Group>());
const STEADY_LEADER_LINES: usize = lines_of(offset_of!(Leader, notice_due));

/// The steps that load a group come in order: each follows pointers that an earlier one has loaded.
impl Group {
    #[inline(always)]
    pub(crate) fn prefetch_head(&self) {
        touch_lines(self, 0..APPEND_LINES);
    }

    #[inline(always)]
    pub(crate) fn prefetch_state(&self) {
        touch_lines(self, APPEND_LINES..APPLY_LINES);
    }

    /// Whether an input is likely to be followed by a whole turn. `commit`: that of an append.
    #[inline(always)]
    pub(crate) fn expects_whole_turn(&self, now: Instant, commit: LogIndex) -> bool {
        !self.is_steady(now) | (commit > self.replica.commit)
    }

    #[inline(always)]
    pub(crate) fn prefetch_rest(&self) {
        touch_lines(self, APPEND_LINES..GROUP_LINES);
        if let Role::Leader(leader) = &self.role {
            touch_lines(&**leader, STEADY_LEADER_LINES..lines_of(size_of::<Leader>()));
        }
    }

    #[inline(always)]
    pub(crate) fn prefetch_role(&self) {
        match &self.role {
            Role::Leader(leader) => touch_lines(&**leader, 0..STEADY_LEADER_LINES),
            Role::Follower(follower) => touch_all(&**follower),
            Role::Candidate(_) => {}
        }
    }

    /// `may_bundle`: whether the input leaves the peers alone as long as a batch is open.
    #[inline(always)]
    pub(crate) fn prefetch_peers(&self, now: Instant, may_bundle: bool) {
        if let Role::Leader(leader) = &self.role {
            let is_bundled = may_bundle & leader.batch.is_some_and(|batch| !batch.is_ripe(now));
            for peer in &leader.peers {
                touch(peer);
                peer.prefetch_rest(!is_bundled);
            }
        }
    }

    /// Loads what only an acknowledgement needs of the leader.
    #[inline(always)]
    pub(crate) fn prefetch_for_ack(&self) {
        if let Role::Leader(leader) = &self.role {
            leader.peers.iter().for_each(|peer| touch(&peer.compared.is_wrong));
            leader.uncommitted.prefetch();
            leader.waiting.prefetch();
        }
    }

    /// Loads the last entries, if `commit` applies any.
    #[inline(always)]
    pub(crate) fn prefetch_unapplied(&self, pool: &Pool, commit: LogIndex) {
        let Replica { log, applied, .. } = &self.replica;
        if commit.min(log.last()) > applied.index {
            log.prefetch_last(pool, log.last().0 - applied.index.0);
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

#[cfg(all(test, target_pointer_width = "64"))]
mod tests {
    use super::*;
    use crate::group::replication::progress::Peer;

    #[test]
    fn a_steady_group_takes_few_cache_lines() {
        let lines = [APPEND_LINES, APPLY_LINES, STEADY_LEADER_LINES, lines_of(offset_of!(Peer, next_voter))];
        let fits = lines.iter().zip([6, 18, 7, 4]).all(|(lines, max)| *lines <= max);
        assert!(fits, "{lines:?}: a field that plain writes do not need belongs at the end, or in a box");
    }
}
