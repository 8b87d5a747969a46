//! What a group is about to touch, for [`Engine`](crate::engine::Engine) to load ahead. Nothing here changes any state.

use super::{Group, Role};
use crate::base::ids::{LogIndex, Slot};
use crate::machine::command::{Command, Op};
use crate::machine::keys::kv::KeyPrefetcher;
use crate::protocol::entry::{Entry, StoredEntries};
use crate::storage::replica::Replica;
use crate::util::sync::hardware::touch_all;
use crate::util::sync::pool::Pool;

/// More entries of one group would evict each other before they are applied.
const ENTRIES_MAX: u64 = 1024;
/// How much of a run of entries is loaded before it is walked. The processor follows a longer one by itself.
const LOADED_BYTES_MAX: usize = 2048;
/// How many commands of a transaction have their keys loaded.
const NESTED_MAX: usize = 16;

impl Group {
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
            touch_all(leader.replication.peers());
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

    /// Whether any of the next `len` entries to apply comes after `done`.
    pub(crate) fn needs_prefetch(&self, done: LogIndex, len: u64) -> bool {
        done.0 < self.replica.applied.index.0 + self.unapplied_len().min(len)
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
            Command::key_in(entry.body()).inspect(|key| state.keys_in_progress().load_key(entry.slot(), key));
        }
    }

    /// Passes on the keys of the unapplied entries after `done` through `commit`, and of the reads attached to them. Returns the
    /// last entry that is done.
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
            self.replica.notes.prefetch(done.next(), last);
            if let Role::Leader(leader) = &self.role {
                leader.waiting.prefetch_writes();
                leader.uncommitted.prefetch();
            }
            let mut has_serial = false;
            for slice in log.slices(pool, done.next()..=last, usize::MAX) {
                // Each header tells where the next one is, so the walk would miss the cache once per entry.
                touch_all(&slice[..slice.len().min(LOADED_BYTES_MAX)]);
                for entry in StoredEntries::new(slice) {
                    let body = entry.body();
                    if entry.has_serial() && !core::mem::replace(&mut has_serial, true) {
                        self.replica.state.prefetch_senders();
                    }
                    if Command::has_ttl_in(body) {
                        keys.expect_deadline(self.replica.state.keys_in_progress(), entry.slot());
                    }
                    if let Some(key) = Command::key_in(body) {
                        self.replica.state.keys_in_progress().prefetch_sums(entry.slot());
                        self.prefetch_key(entry.slot(), key, keys);
                    }
                    if body.first() == Some(&(Op::Machine as u8)) {
                        self.prefetch_nested(&entry, keys);
                    }
                }
            }
            if has_serial {
                self.replica.state.prefetch_receipts();
            }
            if let Role::Leader(leader) = &self.role
                && leader.waiting.attached().len() > 0
            {
                for (slot, command) in leader.waiting.attached().between(done, last) {
                    Command::key_in(command).inspect(|key| self.prefetch_key(slot, key, keys));
                }
            }
        }
        done.max(last)
    }

    /// Passes on the keys within an envelope, except its own.
    #[inline(never)]
    fn prefetch_nested<'a>(&'a self, entry: &Entry<'_>, keys: &mut KeyPrefetcher<'a>) {
        let Ok(envelope) = Command::decode(entry.body()) else { return };
        for nested in envelope.nested().take(NESTED_MAX).filter(|nested| nested.key != envelope.key) {
            self.prefetch_key(entry.slot(), nested.key, keys);
        }
    }

    #[inline]
    pub(crate) fn prefetch_key<'a>(&'a self, slot: Slot, key: &[u8], keys: &mut KeyPrefetcher<'a>) {
        keys.push(self.replica.state.keys_in_progress(), slot, key);
    }
}
