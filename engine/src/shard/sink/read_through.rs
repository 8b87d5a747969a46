//! What the sink does differently for read-through keys: memory holds only copies of their rows.
//!
//! It stores what clients have written, deletes only what they have deleted, and lets the leader unpin what is stored.

use core::time::Duration;

use super::{Answer, Rollback, Sink, Stream};
use crate::base::ids::{GroupId, LogIndex};
use crate::base::scheduler::{Backlog, Job};
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::group::{Copies, Correction};
use crate::machine::command::Command;
use crate::machine::read_through::{Pin, WriteSet, changes_only_copy, is_about_expiry};
use crate::protocol::entry::Entry;

/// The longest pause between two turns of a repair.
const REPAIR_EVERY: Duration = Duration::from_millis(1);

impl Sink {
    /// As [`Sink::hear`] with [`Answer::Foreign`], from a database of another cluster that has had none of the read-through
    /// patterns. No key is a copy of its rows, and the keys may be nowhere else, so none is dropped.
    pub fn hear_unrelated(&mut self, now: Instant, engine: &Engine, asked: (GroupId, u64)) {
        let (group, number) = asked;
        let is_awaited = self.streams.get(&group).is_some_and(|stream| stream.waits_for(number));
        self.hear(now, engine, asked, (Answer::Foreign, &[]));
        if let Some(stream) = self.streams.get_mut(&group).filter(|_| is_awaited) {
            stream.keep_copies();
        }
    }

    /// Lets the leaders unpin the keys that the database has. Call it after each turn and answer; a turn may have to follow.
    pub fn unpin_stored(&mut self, now: Instant, engine: &mut Engine) {
        if self.answered.is_empty() && engine.groups_with_pins().is_empty() {
            return;
        }
        engine.scheduler().begin_default_turn();
        // Pins hold memory, so this must keep up with the writes.
        if let Some(slice) = engine.scheduler().try_enter(Job::Unpinning, Backlog::FULL) {
            self.confirm_and_unpin(now, engine);
            engine.scheduler().leave(slice);
        }
    }

    fn confirm_and_unpin(&mut self, now: Instant, engine: &mut Engine) {
        for group in core::mem::take(&mut self.answered) {
            if !self.try_confirm(now, engine, group) {
                self.answered.insert(group);
            }
        }
        let mut groups = engine.groups_with_pins();
        let served_len = groups.partition_point(|group| Some(*group) <= self.unpinned_last);
        groups.rotate_left(served_len);
        for group in groups {
            if !engine.scheduler().is_background_spent() {
                self.unpinned_last = Some(group);
            }
            let stream =
                self.streams.get(&group).map(Box::as_ref).filter(|stream| stream.leads_in(engine.serves(group)));
            let confirmed = stream.filter(|_| !self.answered.contains(&group));
            let stored = confirmed.map(Stream::settled_through).unwrap_or_default();
            let copies = stream.map_or(Copies::Unknown, Stream::copies);
            engine.unpin_stored(now, group, stored, &|key| stream.is_none_or(|stream| stream.lacks(key)), copies);
            if matches!(copies, Copies::Stale) && engine.has_checked_copies(group) {
                self.streams.get_mut(&group).into_iter().for_each(|stream| stream.claim_without_copies());
                self.look_at(now, group);
            }
        }
    }

    /// Takes the reports on the groups that were repaired after the database lost commits.
    pub fn take_rollbacks(&mut self) -> Vec<Rollback> {
        core::mem::take(&mut self.rollbacks)
    }

    /// Moves the leader's confirmed mark to the database's, after a repair if that is lower. Returns whether keys may be unpinned.
    fn try_confirm(&mut self, now: Instant, engine: &mut Engine, group: GroupId) -> bool {
        let Some(stream) = self.streams.get_mut(&group) else { return true };
        if !stream.leads_in(engine.serves(group)) {
            return false;
        } else if stream.repair.is_none() {
            let mark = stream.claimed_mark().filter(|mark| needs_confirming(engine, group, *mark));
            return mark.is_none_or(|mark| engine.try_correct(now, group, Correction::Mark(mark)).is_some());
        }
        let finished = stream.repair.take_if(|repair| repair.advance(now, engine));
        self.look_at(now.saturating_add(REPAIR_EVERY), group);
        finished.map(|repair| self.rollbacks.push(repair.finish(engine))).is_some()
    }
}

/// Whether the database's mark, or 0 for none, has to replace the confirmed ones.
fn needs_confirming(engine: &Engine, group: GroupId, mark: LogIndex) -> bool {
    if let Some(highest) = engine.inherited_marks(group).iter().map(|source| source.through).max() {
        // A merged group begins with the lowest mark of its sources, which would hide a rollback of the others.
        return mark == LogIndex(0) || mark >= highest;
    }
    let confirmed = engine.confirmed_mark(group).unwrap_or_default();
    // Only unpinning relies on a higher mark, so batches of other keys cost no entry.
    let may_rise = confirmed == LogIndex(0) || engine.pins(group).is_none_or(|pins| !pins.is_empty());
    mark < confirmed || (mark > confirmed && may_rise)
}

/// Whether an entry that names a key may change its row.
pub(super) fn changes_row(engine: &Engine, entry: &Entry<'_>, key: &[u8]) -> bool {
    if engine.is_read_only_key(key) {
        return false;
    }
    let spares_row = |it: &Command<'_>| changes_only_copy(it) && !(is_about_expiry(it) && engine.expires_row(key));
    !engine.is_read_through(key) || !Command::decode(entry.body()).is_ok_and(|it| spares_row(&it.executed()))
}

/// Whether the absence of a key means that its row is to be deleted.
pub(super) fn is_deleted_if_absent(engine: &Engine, group: GroupId, key: &[u8]) -> bool {
    !engine.is_read_through(key) || pin_of(engine, group, key) == Some(Pin::Known)
}

pub(super) fn pin_of(engine: &Engine, group: GroupId, key: &[u8]) -> Option<Pin> {
    engine.pins(group)?.get(slot_of(key), key)
}

pub(super) fn write_set_of<'a>(engine: &'a Engine, group: GroupId, key: &[u8]) -> Option<&'a WriteSet> {
    engine.pins(group)?.write_set(slot_of(key), key)
}

/// Whether the pin of a key accounts for what an applied entry has written.
pub(super) fn is_pinned_for(engine: &Engine, group: GroupId, key: &[u8], entry: LogIndex) -> bool {
    pin_of(engine, group, key).is_some_and(|pin| pin != Pin::Missing)
        && write_set_of(engine, group, key).is_none_or(|set| set.pinned_at() < entry)
}
