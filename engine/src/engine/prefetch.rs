//! Hides the latency of memory. A large store and the state of a thousand groups do not fit the processor's caches, and
//! the inputs of one turn are spread over all of them. Nothing here changes what the engine does.
//!
//! A host announces a batch of inputs, handles them, and ends the turn while they are cached: what is loaded a millisecond
//! earlier is evicted by then. Spreading hints over the handling of earlier inputs is no faster, as a hint that misses the TLB
//! stalls the processor too.

use super::Engine;
use crate::base::ids::{GroupId, LogIndex, Slot};
use crate::group::Group;
use crate::machine::keys::kv::{KeyPrefetcher, Kv};
use crate::protocol::message::Message;
use crate::util::sync::hardware::touch_all;

/// A smaller store stays cached.
const CACHED_BYTES_MAX: usize = 1 << 20;
/// So do this many groups.
const CACHED_GROUPS_MAX: usize = 128;
/// About as many entries as a short slice applies.
const BACKLOG_LEN: u64 = 256;

/// What an input is likely to touch. It need not be true.
#[derive(Clone, Copy, Debug, Default)]
pub struct Upcoming {
    group: GroupId,
    appends: bool,
    /// The entries through this one may be applied.
    commit: LogIndex,
}

impl Upcoming {
    /// A write, or an append with this commit index.
    #[must_use]
    pub fn append(group: GroupId, commit: LogIndex) -> Self {
        Self { group, appends: true, commit }
    }

    /// An acknowledgement.
    #[must_use]
    pub fn ack(group: GroupId, matched: LogIndex) -> Self {
        Self { group, appends: false, commit: matched }
    }
}

impl Engine {
    /// How many inputs [`Engine::prefetch`] takes at once.
    pub const PREFETCH_LEN: usize = 16;

    /// How many inputs ahead the host calls [`Engine::prefetch_log`]. [`Engine::prefetch`] covers the first ones.
    pub const LOG_PREFETCH_LEAD: usize = 3;

    /// Starts loading the memory that an announced input appends to. That is never cached, and arrives while other inputs are handled.
    #[inline]
    pub fn prefetch_log(&self, input: Upcoming) {
        let position = input.appends.then(|| self.position(input.group)).flatten();
        position.inspect(|position| self.groups[*position].prefetch_for_append(&self.shared.pool));
    }

    /// Loads what the next inputs touch.
    #[inline]
    pub fn prefetch(&mut self, upcoming: &[Upcoming]) {
        if self.has_many_groups() || (upcoming.len() > 1 && self.has_large_store()) {
            self.load(upcoming);
        }
    }

    /// Loads what the read indexes of up to [`Engine::PREFETCH_LEN`] groups depend on.
    pub(crate) fn prefetch_leaders(&self, groups: impl Iterator<Item = GroupId> + Clone) {
        self.prefetch_groups(groups.filter_map(|group| self.position(group)));
    }

    /// Loads up to [`Engine::PREFETCH_LEN`] groups, by position, unless all stay cached.
    #[inline(always)]
    fn prefetch_groups(&self, positions: impl Iterator<Item = usize> + Clone) {
        if self.has_many_groups() {
            // Each pass follows the pointers that the previous one has loaded.
            let groups = positions.map(|position| &self.groups[position]);
            groups.clone().for_each(touch_all);
            groups.clone().for_each(Group::prefetch_role);
            groups.for_each(Group::prefetch_peers);
        }
    }

    #[inline(never)]
    fn load(&mut self, upcoming: &[Upcoming]) {
        let mut batch = [(0, Upcoming::default()); Self::PREFETCH_LEN];
        let known = upcoming.iter().filter_map(|input| Some((self.position(input.group)?, *input)));
        let len = batch.iter_mut().zip(known).map(|(slot, input)| *slot = input).count();
        let batch = &batch[..len];
        self.prefetch_groups(batch.iter().map(|(position, _)| *position));
        for (position, input) in batch {
            if !(input.appends && self.deferred.is_some()) {
                self.groups[*position].prefetch_unapplied(&self.shared.pool, input.commit);
            }
        }
        upcoming.iter().take(Self::LOG_PREFETCH_LEAD).for_each(|input| self.prefetch_log(*input));
        // A follower applies at the end of a turn, and its keys are loaded then.
        let acks = batch.iter().filter(|(_, input)| !input.appends);
        self.load_keys(acks.map(|(position, input)| (*position, Some(input.commit))));
    }

    /// Loads the keys that an acknowledgement is about to commit, unless the host has announced it.
    #[inline]
    pub(super) fn prefetch_applied_by(&mut self, position: usize, message: &Message<'_>) {
        if let Message::Ack(ack) = message
            && self.has_large_store()
            && ack.matched > self.prefetched[position].next()
        {
            self.load_keys([(position, Some(ack.matched))].into_iter());
        }
    }

    /// Loads the keys that the dirty groups are about to write. A single one has no other to be loaded with.
    #[inline]
    pub(super) fn prefetch_committed(&mut self) {
        let mut len = 0;
        let has_several = |position: &usize| {
            len += self.groups[*position].unapplied_len();
            len > 1
        };
        if self.has_large_store() && self.dirty.iter().any(has_several) {
            let dirty = core::mem::take(&mut self.dirty);
            self.load_keys(dirty.iter().map(|position| (*position, None)));
            self.dirty = dirty;
        }
    }

    /// Loads the keys that the job of applying writes next, in the group at `position` and those that are queued behind it.
    pub(super) fn prefetch_backlog(&mut self, position: usize) {
        if !self.has_large_store() || !self.groups[position].needs_prefetch(self.prefetched[position], BACKLOG_LEN) {
            return;
        }
        let queued = self.shared.applying.queued().filter_map(|group| self.position(group));
        let (mut batch, mut len, mut entry_count) = ([0; Self::PREFETCH_LEN], 0, 0);
        for position in [position].into_iter().chain(queued).take(Self::PREFETCH_LEN) {
            (batch[len], len) = (position, len + 1);
            entry_count += self.groups[position].unapplied_len();
            if entry_count >= BACKLOG_LEN {
                break;
            }
        }
        self.load_keys(batch[..len].iter().map(|position| (*position, None)));
    }

    /// `commits`: positions, each with the index that it applies; `None` for its own commit index.
    #[inline(never)]
    fn load_keys(&mut self, commits: impl Iterator<Item = (usize, Option<LogIndex>)>) {
        if self.has_large_store() {
            let mut prefetcher = KeyPrefetcher::new();
            for (position, commit) in commits {
                let (group, done): (&Group, _) = (&self.groups[position], &mut self.prefetched[position]);
                if commit.is_some() || group.has_unapplied() {
                    *done = group.prefetch_writes(&self.shared.pool, (*done, commit), &mut prefetcher);
                }
            }
            prefetcher.flush();
        }
    }

    /// Starts loading the memory of a group's next entries, and the key of a lone uncommitted one.
    #[cfg(feature = "embed")]
    #[inline]
    pub(crate) fn prefetch_next_entries(&self, group: GroupId) {
        self.position(group).inspect(|position| self.groups[*position].prefetch_next_entries(&self.shared.pool));
    }

    /// Hints that these keys are read soon.
    pub(crate) fn prefetch_keys<'a>(&self, keys: impl Iterator<Item = (GroupId, Slot, &'a [u8])>) {
        if self.has_large_store() {
            let mut prefetcher = KeyPrefetcher::new();
            for (group, slot, key) in keys {
                self.position(group).inspect(|at| self.groups[*at].prefetch_key(slot, key, &mut prefetcher));
            }
            prefetcher.flush();
        }
    }

    /// Loads keys that are about to be copied, with their deadlines.
    pub(super) fn prefetch_copied<'a>(&self, keys: impl Iterator<Item = (&'a Kv, Slot, &'a [u8])>) {
        if self.has_large_store() {
            let mut prefetcher = KeyPrefetcher::new();
            for (kv, slot, key) in keys {
                if kv.next_deadline().is_some() {
                    prefetcher.expect_deadline(kv, slot);
                }
                prefetcher.push(kv, slot, key);
            }
            prefetcher.flush();
        }
    }

    fn has_large_store(&self) -> bool {
        self.shared.used_bytes > CACHED_BYTES_MAX
    }

    /// Whether the state of the groups is too large to stay cached.
    #[inline]
    #[must_use]
    pub fn has_many_groups(&self) -> bool {
        self.groups.len() > CACHED_GROUPS_MAX
    }
}
