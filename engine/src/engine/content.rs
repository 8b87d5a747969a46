//! The host's access to group data: local reads, change feeds and exports to database sinks.

use core::ops::{ControlFlow, RangeInclusive};

use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex, Slot};
use crate::base::slots::SlotRange;
use crate::base::time::Instant;
use crate::group::Trigger;
use crate::group::changes::{Change, ChangeId, Progress, Untold, Wanted};
use crate::group::{Offers, Scope, Shared};
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::database::Database;
use crate::machine::events::EventCounts;
use crate::machine::keys::key_clock::KeyClock;
use crate::machine::keys::kv::{Captured, CapturedEffect, Damage, Kv};
use crate::machine::keys::stats::KeyStats;
use crate::machine::keys::stored::Stored;
use crate::machine::proposed::Effect;
use crate::machine::snapshot::Damaged;
use crate::machine::state::{Preview, State};
use crate::protocol::entry::Entry;
use crate::storage::replica::Journal;
use crate::util::sync::lines::LineReader;
use crate::util::sync::lines::leased::LeasedReader;

use super::{Engine, LogReadError};

impl Engine {
    /// Executes a read on what this replica has applied, leader or not: the answer may be old. Returns the last entry
    /// applied, or `None` if the group lives elsewhere.
    pub fn peek(&self, group: GroupId, command: &Command<'_>, answer: &mut AnswerSink<'_>) -> Option<EntryId> {
        let group = &self.groups[self.position(group)?];
        (!group.is_mid_entry()).then(|| group.peek(command, answer))
    }

    /// Serves a coherent read locally, from a follower or from the [cache](crate::config::Config::cache_bytes). The
    /// answer reflects at least the entry at `after`. Returns an entry that it reflects, or `None` if the read must go
    /// to the leader.
    ///
    /// These reads are linearizable with the leader's reads and writes at
    /// [`Level::Coherent`](crate::group::Level::Coherent). The first read after a pause requests the lease for later
    /// ones. End the turn afterwards, as for any input.
    ///
    /// Cost: scans at most 256 in-flight entries.
    pub fn read(
        &mut self,
        now: Instant,
        group: GroupId,
        (slot, command, after): (Slot, &Command<'_>, LogIndex),
        answer: &mut AnswerSink<'_>,
    ) -> Option<EntryId> {
        let position = self.position(group)?;
        self.mark_dirty(position);
        let Shared { settings, me, outputs, .. } = &mut self.shared;
        let here = &self.groups[position];
        if let Some((cache, config)) = self.cache.as_mut().zip(here.held_by_others(*me)) {
            cache.follow_leader(config, here.asked_as_follower());
            return cache.read((settings, now), config, (command, after), outputs, answer);
        }
        self.guard_routine_for(Trigger::Request, position, |group, shared| {
            group.read(shared, now, (slot, command, after), answer)
        })?
    }

    /// Returns the counters of all delay buffers in the groups led here.
    #[must_use]
    pub fn event_counts(&self) -> EventCounts {
        self.groups.iter().filter(|group| group.leads()).map(|group| group.event_counts()).sum()
    }

    /// Returns the key statistics of one database at a replica. Unlike [`Engine::peek`], it answers while an entry is half applied.
    #[must_use]
    pub fn database_stats(&self, group: GroupId, database: Database) -> Option<KeyStats> {
        Some(self.groups[self.position(group)?].database_stats(database))
    }

    /// Returns the key statistics of each local replica.
    pub fn key_stats(&self) -> impl Iterator<Item = (GroupId, KeyStats)> {
        self.live_groups().map(|group| (group.id(), group.key_stats()))
    }

    /// Makes room for [`Engine::offer`]: about `lines_len` lines of 128 bytes, shared evenly by the groups. Returns where other threads read
    /// those of each. What they find is the encoded answer to a [`Get`](crate::machine::command::Op::Get), as good as one of [`Engine::read`].
    ///
    /// # Panics
    /// If it was called before.
    pub fn begin_offers(&mut self, lines_len: usize) -> Vec<(GroupId, LeasedReader)> {
        assert!(self.offers.is_empty(), "earlier offers would never be withdrawn");
        self.offers = self.groups.iter().map(|_| Offers::new(lines_len / self.groups.len())).collect();
        self.groups.iter().zip(&self.offers).map(|(group, offers)| (group.id(), offers.reader())).collect()
    }

    /// Publishes a key's value to other threads, until it is about to change or the replica's lease is about to end.
    /// Does nothing unless the replica can answer at once, with a short string or nil. It does not renew the lease; the
    /// preceding read does.
    ///
    /// Cost: as [`Engine::read`], then one hash per key written in the group until it has had no reads for a second.
    pub fn offer(&mut self, now: Instant, group: GroupId, key: &[u8]) {
        if let Some(position) = self.position(group)
            && let Some(offers) = self.offers.get_mut(position)
        {
            offers.offer(&self.shared, now, &self.groups[position], key);
        }
    }

    /// Caches the leader's answer to a read at [`Level::Coherent`](crate::group::Level::Coherent), if the cache is
    /// enabled and the group has no replica here. [`Engine::read`] serves it until it is invalidated.
    pub fn keep(&mut self, group: GroupId, command: &Command<'_>, id: EntryId, answer: &[u8]) {
        if let Some(cache) = &mut self.cache {
            cache.keep(group, command, id, answer);
        }
    }

    /// Enables or disables tracking of the groups that may have committed entries. Enabling it again keeps the list.
    pub fn follow(&mut self, is_wanted: bool) {
        self.followed = is_wanted.then(|| self.followed.take().unwrap_or_default());
    }

    /// Returns the groups that may have committed something since the last call, each once.
    #[inline]
    pub fn take_followed(&mut self) -> Vec<GroupId> {
        if self.followed.as_ref().is_none_or(Vec::is_empty) { Vec::new() } else { self.drain_followed() }
    }

    fn drain_followed(&mut self) -> Vec<GroupId> {
        let Some(positions) = &mut self.followed else { return Vec::new() };
        positions.sort_unstable();
        positions.dedup();
        positions.drain(..).map(|position| self.groups[position].id()).collect()
    }

    /// Whether an entry may have changed a key. False only if it is known to have changed none, for example because its
    /// condition failed.
    #[must_use]
    pub fn may_have_changed(&self, group: GroupId, index: LogIndex) -> bool {
        self.log_position(group).is_none_or(|position| self.groups[position].may_have_changed(index))
    }

    /// Calls `visit` for each plain write of an entry that [may have changed](Self::may_have_changed) a key, in order.
    /// Only a transaction has more than one.
    pub fn visit_writes<'a>(&self, group: GroupId, entry: &Entry<'a>, visit: impl FnMut(&Command<'a>)) {
        if let Some(position) = self.log_position(group) {
            self.groups[position].visit_writes(entry, visit);
        }
    }

    /// Returns the last index whose changes may be reported: the applied index, capped at the known coherent index if
    /// [`tells_agreed`](crate::config::Config::tells_agreed) is set.
    #[must_use]
    pub fn told(&self, group: GroupId) -> Option<LogIndex> {
        self.log_position(group).map(|position| self.groups[position].visible_index())
    }

    /// Whether this replica keeps up with its group's commits: a leader must reach a write quorum, and a follower must
    /// not be a learner, copy the state or await its first configuration update. The caller checks whether a follower
    /// is connected to its leader.
    #[must_use]
    pub fn hears(&self, group: GroupId) -> bool {
        self.position(group).is_some_and(|position| self.groups[position].hears(&self.shared))
    }

    /// Calls `visit` for each matching change of a group, in log order, and returns where to resume.
    ///
    /// Cost: a look at each entry, and what `visit` does for each change; [`crate::changes`] has the limits.
    ///
    /// # Errors
    /// This replica cannot tell: another one may.
    pub fn changes(
        &self,
        group: GroupId,
        wanted: &Wanted,
        visit: impl FnMut(ChangeId, &Change<'_>),
    ) -> Result<Progress, Untold> {
        self.read_changes(group, (wanted, Scope::Keys), visit)
    }

    /// As [`Engine::changes`]. [`Scope::All`] also visits transitions, and the submissions and outcomes of pending requests.
    ///
    /// # Errors
    /// This replica cannot tell: another one may.
    pub(crate) fn read_changes(
        &self,
        group: GroupId,
        wanted: (&Wanted, Scope),
        visit: impl FnMut(ChangeId, &Change<'_>),
    ) -> Result<Progress, Untold> {
        let position = self.log_position(group).ok_or(Untold::NotHere { group })?;
        crate::group::read_changes(&self.groups[position], &self.shared.pool, wanted, visit)
    }

    /// Returns the keys of a live group and the last entry applied to them, unless its replica here is incomplete or mid-entry.
    pub(crate) fn applied_keys(&self, group: GroupId) -> Option<(&Kv, LogIndex)> {
        self.readable_state(group).map(|(state, applied)| (state.keys(), applied.index))
    }

    /// Returns the slots of a group whose log can be read here, which may be retired.
    pub(crate) fn log_slots(&self, group: GroupId) -> Option<SlotRange> {
        self.log_position(group).map(|position| self.groups[position].slots())
    }

    /// Returns what the entries in the log of a group did to state machines and pending requests.
    pub(crate) fn journal(&self, group: GroupId) -> Option<&Journal> {
        self.log_position(group).map(|position| self.groups[position].journal())
    }

    /// Whether the logs take more than half of their memory.
    pub(crate) fn is_log_half_full(&self) -> bool {
        self.shared.pool.free_segments() < self.shared.pool.size().segments / 2
    }

    /// Returns the last entry whose effects the replica of a group never knew.
    pub(crate) fn effects_unknown_through(&self, group: GroupId) -> Option<LogIndex> {
        self.log_position(group).map(|position| self.groups[position].effects_unknown_through())
    }

    /// See [`State::may_have_moved_in`]. True if the state here is not whole.
    pub(crate) fn may_have_moved_in(
        &self,
        group: GroupId,
        entries: &RangeInclusive<LogIndex>,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> bool {
        self.readable_state(group).is_none_or(|(state, _)| state.may_have_moved_in(entries, is_wanted))
    }

    /// Calls `visit` for the committed entries of a group from `from` on, in order, as they lie in the log here, until it has
    /// seen enough. Returns the commit index.
    ///
    /// Cost: O(log entries of a page) to find the first, then nothing beside `visit`.
    ///
    /// # Errors
    /// The group lives elsewhere; or entries from `from` on are not kept any more: begin with the first that is, or with the
    /// state of a replica.
    pub fn read_log(
        &self,
        group: GroupId,
        from: LogIndex,
        visit: impl FnMut(&Entry<'_>) -> ControlFlow<()>,
    ) -> Result<LogIndex, LogReadError> {
        let position = self.log_position(group).ok_or(LogReadError::NotHere { group })?;
        self.groups[position].read_log(&self.shared.pool, from, visit)
    }

    /// Returns what to add to the time of an applied entry in the log to get the time by which keys expire. It changes only with
    /// an epoch or a tick.
    #[must_use]
    pub fn downtime_ns_at(&self, group: GroupId, index: LogIndex) -> u64 {
        self.log_position(group).map_or(0, |position| self.groups[position].downtime_ns_at(&self.shared.pool, index))
    }

    /// Returns the slots of a group that lives here.
    #[must_use]
    pub fn slots(&self, group: GroupId) -> Option<SlotRange> {
        self.position(group).map(|position| self.groups[position].slots())
    }

    /// Returns the epoch in which this replica leads and serves a group; `None` if it does not.
    #[must_use]
    pub fn serves(&self, group: GroupId) -> Option<Epoch> {
        self.groups[self.position(group)?].serves()
    }

    /// Starts publishing a group's applied values to other threads: short strings of up to `lines_max` keys. A write is
    /// visible there before it is answered. `None` if the group lives elsewhere.
    ///
    /// If the replica's state is replaced, readers are told to ask the owner instead.
    pub fn share(&mut self, group: GroupId, lines_max: usize) -> Option<LineReader> {
        self.position(group).map(|position| self.groups[position].share(lines_max))
    }

    /// Returns the last entry applied to the state of a group, if there is one here that is whole and not known to be wrong.
    #[must_use]
    pub fn applied(&self, group: GroupId) -> Option<EntryId> {
        self.whole_state(group).map(|(_, applied)| applied)
    }

    /// Returns what is kept under a key of a group, as far as it is applied here, to be copied out of the cluster.
    ///
    /// # Errors
    /// The local state is incomplete or corrupt. Retry later or on another replica.
    pub fn stored(&self, group: GroupId, key: &[u8]) -> Result<Option<Stored>, Damaged> {
        let (state, _) = self.readable_state(group).ok_or(Damaged)?;
        state.stored(key)
    }

    /// Returns the writes of a group that were proposed and are to be settled: slot, entry, and the write. Nothing while the state here is
    /// not whole.
    pub fn proposals(&self, group: GroupId) -> impl Iterator<Item = (Slot, EntryId, Command<'_>)> {
        self.whole_state(group).into_iter().flat_map(|(state, _)| state.proposals())
    }

    /// Returns a write that is to be settled, as it is encoded, and what it would do now; `None` if there is no such write, or the state here
    /// is not whole.
    #[must_use]
    pub fn preview(&self, group: GroupId, slot: Slot, id: EntryId) -> Option<(Vec<u8>, Vec<Effect>)> {
        let (write, Preview { effects, .. }) = self.capture_preview(group, slot, id)?;
        let copy = |(key, after): CapturedEffect| Some((key, after.map(Captured::into_stored).transpose().ok()?));
        Some((write, effects.into_iter().filter_map(copy).collect()))
    }

    /// Returns the keys of a group and their clock, unless its state here is incomplete or wrong.
    pub(crate) fn whole_keys(&self, group: GroupId) -> Option<(&Kv, KeyClock)> {
        self.readable_state(group).map(|(state, _)| (state.keys(), state.key_clock()))
    }

    /// As [`Engine::preview`], without copying large values.
    pub(crate) fn capture_preview(&self, group: GroupId, slot: Slot, id: EntryId) -> Option<(Vec<u8>, Preview)> {
        let (state, _) = self.readable_state(group)?;
        state.preview(slot, self.groups[self.position(group)?].time(), id)
    }

    /// Returns up to `max` keys of a slot that follow `after`, in order.
    #[must_use]
    pub fn names_behind(&self, group: GroupId, slot: Slot, after: Option<&[u8]>, max: usize) -> Vec<Box<[u8]>> {
        self.readable_state(group).map_or(Vec::new(), |(state, _)| state.names_behind(slot, after, max))
    }

    /// Changes the state of one replica behind the log's back, to show that this is noticed. Returns whether there was
    /// something to change.
    pub fn corrupt(&mut self, group: GroupId, key: &[u8], damage: Damage) -> bool {
        self.finish_entry(group);
        self.position(group).is_some_and(|position| self.groups[position].corrupt(key, damage))
    }

    /// As [`Engine::whole_state`], if its keys can be read.
    fn readable_state(&self, group: GroupId) -> Option<(&State, EntryId)> {
        self.whole_state(group).filter(|(state, _)| !state.is_mid_entry())
    }

    fn whole_state(&self, group: GroupId) -> Option<(&State, EntryId)> {
        self.groups[self.position(group)?].whole_state()
    }
}
