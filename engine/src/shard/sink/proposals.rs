//! Orders the writes that take effect only once the database accepts them.
//!
//! ```text
//!  proposed ──▶ ready: first in the line of each of its keys ──▶ sent with a batch ──▶ settled: an entry of the log says how
//!                  ▲                                                  │ failed or blocked
//!                  └──────────────────────────────────────────────────┘
//! ```
//!
//! A write waits for earlier ones to the same keys. It also waits for earlier ones from the same source, which would
//! look like duplicates if it overtook them. No other rows are written for these keys meanwhile, because the database
//! may be ahead of the group by writes that are accepted but not yet settled.
//!
//! # Bounds
//! As many as the state of the group has.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::writer::Writer;
use super::{BLOCKED, RETRY, Refused, WriteSet};
use crate::base::ids::{EntryId, GroupId, LogIndex, Slot};
use crate::base::time::{Instant, nanos};
use crate::engine::Engine;
use crate::machine::command::Command;
use crate::machine::idempotency::source::source_in;
use crate::machine::keys::kv::{Captured, CapturedEffect};
use crate::machine::proposed::settling;
use crate::machine::state::Preview;

/// A group's unsettled writes, queued by key and by source.
#[derive(Debug, Default)]
pub(super) struct Proposals {
    waiting: BTreeMap<LogIndex, Proposal>,
    lines: BTreeMap<Box<[u8]>, VecDeque<LogIndex>>,
    /// The same for what a source has numbered, slot by slot.
    sources: BTreeMap<(Slot, Box<[u8]>), VecDeque<LogIndex>>,
    ready: BTreeSet<LogIndex>,
    sent: Vec<LogIndex>,
    /// Those that wait for another attempt, because a row was locked or forbidden.
    blocked: BTreeSet<LogIndex>,
    settling: BTreeSet<LogIndex>,
    /// Keys of which the database may have lost what it has agreed to: they are written again when that is settled.
    doubted: BTreeSet<Box<[u8]>>,
    /// Bytes of all keys.
    bytes: usize,
}

#[derive(Debug)]
struct Proposal {
    id: EntryId,
    slot: Slot,
    keys: Vec<Box<[u8]>>,
    source: Option<(Slot, Box<[u8]>)>,
    /// As it is encoded, and what it does, once that was looked at.
    write: Vec<u8>,
    effects: Vec<CapturedEffect>,
    /// See [`Preview::written`].
    written: BTreeMap<Box<[u8]>, Option<WriteSet>>,
    /// Whether the database may have stored an earlier attempt, with other effects.
    is_retried: bool,
    /// From when it is refused if it is blocked. Waiting for ever would keep the keys of later writes pinned.
    deadline: Option<Instant>,
    /// What has become of it, and when that was said last.
    outcome: Option<(Result<(), String>, Instant)>,
}

/// How a write is settled: a command for the log of its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settled {
    /// The group.
    pub group: GroupId,
    /// The slot of its keys.
    pub slot: Slot,
    /// The entry that has proposed it.
    pub id: EntryId,
    /// The command, encoded, to be submitted at [`Level::Coherent`](crate::Level::Coherent). Its answer is that to the write.
    pub command: Vec<u8>,
}

impl Proposals {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the entry of the oldest.
    pub(super) fn first(&self) -> Option<LogIndex> {
        self.waiting.keys().next().copied()
    }

    pub(super) fn len_bytes(&self) -> usize {
        self.bytes
    }

    /// Has a key be written again when what the database has agreed to is settled.
    pub(super) fn doubt(&mut self, key: &[u8]) {
        self.doubted.insert(key.into());
    }

    /// The same for all keys of some slots of which the database may hold what the group does not show yet.
    /// Returns those keys.
    pub(super) fn doubt_slots(&mut self, is_meant: impl Fn(Slot) -> bool) -> Vec<Box<[u8]>> {
        let held = self.sent.iter().chain(&self.settling).filter_map(|index| self.waiting.get(index));
        let keys = held.filter(|proposal| is_meant(proposal.slot)).flat_map(|proposal| &proposal.keys);
        let keys: Vec<Box<[u8]>> = keys.cloned().collect();
        self.doubted.extend(keys.iter().cloned());
        keys
    }

    /// Returns the row count of each write in the batch in flight.
    pub(super) fn sent_lens(&self) -> Vec<usize> {
        self.sent.iter().map(|index| self.waiting[index].effects.len()).collect()
    }

    /// Returns the pinned keys that those writes write, with their write sets afterwards.
    pub(super) fn sent_write_sets(&self) -> impl Iterator<Item = (Box<[u8]>, Option<WriteSet>)> {
        self.sent.iter().flat_map(|index| self.waiting[index].written.clone())
    }

    /// Records that an earlier writer may have sent any of them.
    pub(super) fn adopt(&mut self) {
        self.waiting.values_mut().for_each(|proposal| proposal.is_retried = true);
    }

    /// Whether the database can be asked about one of them.
    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Whether something was settled, and the log does not say so yet.
    pub(super) fn is_settling(&self) -> bool {
        !self.settling.is_empty()
    }

    pub(super) fn add(&mut self, slot: Slot, id: EntryId, write: &Command<'_>) {
        if self.waiting.contains_key(&id.index) {
            return;
        }
        let keys: Vec<Box<[u8]>> = write.changed_keys().into_iter().map(Into::into).collect();
        for key in &keys {
            self.bytes += key.len();
            self.lines.entry(key.clone()).or_default().push_back(id.index);
        }
        let source = source_in(write).map(|source| (slot, source.into()));
        if let Some(source) = &source {
            self.sources.entry(source.clone()).or_default().push_back(id.index);
        }
        let proposal = Proposal {
            id,
            slot,
            keys,
            source,
            write: Vec::new(),
            effects: Vec::new(),
            written: BTreeMap::new(),
            is_retried: false,
            deadline: None,
            outcome: None,
        };
        self.waiting.insert(id.index, proposal);
        self.look_at(id.index);
    }

    /// Marks a write as ready if it is first in all its queues.
    fn look_at(&mut self, index: LogIndex) {
        let Some(Proposal { keys, source, .. }) = self.waiting.get(&index) else { return };
        let is_first = |line: Option<&VecDeque<LogIndex>>| line.and_then(VecDeque::front) == Some(&index);
        if keys.iter().all(|key| is_first(self.lines.get(key)))
            && source.as_ref().is_none_or(|source| is_first(self.sources.get(source)))
        {
            self.blocked.remove(&index);
            self.ready.insert(index);
        }
    }

    /// Whether the database may hold something else under a key than the group shows.
    pub(super) fn holds(&self, key: &[u8]) -> bool {
        let first = self.lines.get(key).and_then(VecDeque::front);
        first.is_some_and(|index| !self.ready.contains(index))
    }

    /// Forgets a write that the log has settled; returns the keys that the database may hold otherwise than the group does now. `None`: it was
    /// not known. `has_changed` tells whether the entry that settled it may have changed the row of a key.
    pub(super) fn remove(
        &mut self,
        engine: &Engine,
        group: GroupId,
        id: EntryId,
        has_changed: impl Fn(&[u8]) -> bool,
    ) -> Option<Vec<Box<[u8]>>> {
        let proposal = self.waiting.remove(&id.index)?;
        self.ready.remove(&id.index);
        self.blocked.remove(&id.index);
        self.settling.remove(&id.index);
        self.sent.retain(|index| *index != id.index);
        // A write may be next in many lines, and each look visits all of its keys.
        let mut next = BTreeSet::<LogIndex>::new();
        for key in &proposal.keys {
            self.bytes -= key.len();
            next.extend(leave(&mut self.lines, key, id.index));
        }
        next.extend(proposal.source.as_ref().and_then(|source| leave(&mut self.sources, source, id.index)));
        next.into_iter().for_each(|index| self.look_at(index));
        let Proposal { keys, effects, is_retried, outcome, .. } = proposal;
        let effects: BTreeMap<&[u8], &Option<Captured>> =
            effects.iter().map(|(key, after)| (&key[..], after)).collect();
        let is_equal = |key: &[u8]| match (&outcome, effects.get(key)) {
            (None, _) => false,
            (Some((Ok(()), _)), Some(after)) => {
                engine.whole_keys(group).is_some_and(|(kv, clock)| kv.holds(key, after.as_ref(), clock))
            }
            // A database that ignores guards may have stored the other rows of a refused write.
            (Some((Err(_), _)), Some(_)) if effects.len() > 1 && !engine.is_read_through(key) => false,
            (Some(_), _) => !is_retried && !has_changed(key),
        };
        let doubted = &mut self.doubted;
        Some(keys.into_iter().filter(|key| doubted.remove(key) || !is_equal(key)).collect())
    }

    /// Moves ready ones into a batch, while `has_room`; those that do nothing to the database are settled at once.
    pub(super) fn fill(&mut self, writer: &mut Writer<'_>, now: Instant, settled: &mut Vec<Settled>) {
        let (settings, engine, group) = (writer.settings, writer.engine, writer.group);
        while let Some(index) = self.ready.pop_first() {
            let proposal = self.waiting.get_mut(&index).expect("it waits until it is settled");
            let Some((write, Preview { mut effects, written })) =
                engine.capture_preview(group, proposal.slot, proposal.id)
            else {
                if engine.applied(group).is_none() {
                    // The state is corrupt and will be replaced.
                    self.ready.insert(index);
                    return;
                }
                // There was no room for it.
                let id = proposal.id;
                self.remove(engine, group, id, |_| false);
                continue;
            };
            writer.add_owed(&proposal.keys, &mut effects);
            effects.retain(|(key, _)| settings.wanted.has(key));
            (proposal.write, proposal.effects, proposal.written) = (write, effects, written);
            if proposal.effects.is_empty() {
                self.settle(group, index, Ok(()), now, settled);
                continue;
            }
            self.sent.push(index);
            // All of one write go together.
            if proposal.effects.iter().cloned().map(|row| writer.add(row)).fold(true, |_, has_room| !has_room) {
                return;
            }
        }
    }

    /// The batch is written, but for what the database has refused.
    pub(super) fn on_written(
        &mut self,
        group: GroupId,
        refused: &[Refused],
        (now, timeout): (Instant, Duration),
        settled: &mut Vec<Settled>,
    ) {
        let mut positions = BTreeMap::<&[u8], usize>::new();
        for (position, row) in refused.iter().enumerate() {
            positions.entry(&row.key[..]).or_insert(position);
        }
        for index in core::mem::take(&mut self.sent) {
            let Some(proposal) = self.waiting.get(&index) else { continue };
            let first = proposal.effects.iter().filter_map(|(key, _)| positions.get(&key[..]).copied()).min();
            if first.is_some_and(|position| refused[position].why.starts_with(BLOCKED))
                && proposal.deadline.is_none_or(|deadline| now < deadline)
            {
                self.blocked.insert(index);
                // The time of those in line behind it runs too.
                let new = self.waiting.values_mut().rev().take_while(|it| it.deadline.is_none());
                new.for_each(|it| it.deadline = Some(now.saturating_add(timeout)));
                continue;
            }
            let why = first.map(|position| format!("SINKREFUSED {}", refused[position].why));
            self.settle(group, index, why.map_or(Ok(()), Err), now, settled);
        }
    }

    /// Requeues the blocked writes.
    pub(super) fn resume(&mut self) {
        self.ready.extend(core::mem::take(&mut self.blocked));
    }

    pub(super) fn is_doubted(&self, key: &[u8]) -> bool {
        self.doubted.contains(key)
    }

    /// Requeues the writes of a batch whose outcome is unknown.
    pub(super) fn on_failed(&mut self) {
        for index in core::mem::take(&mut self.sent) {
            self.waiting.entry(index).and_modify(|proposal| proposal.is_retried = true);
            self.ready.insert(index);
        }
    }

    fn settle(
        &mut self,
        group: GroupId,
        index: LogIndex,
        outcome: Result<(), String>,
        now: Instant,
        settled: &mut Vec<Settled>,
    ) {
        let proposal = self.waiting.get_mut(&index).expect("it waits until it is settled");
        proposal.outcome = Some((outcome, now));
        settled.push(proposal.settled(group));
        self.settling.insert(index);
    }

    /// Repeats the settlements that were last issued by `before` and are still not logged.
    pub(super) fn repeat(&mut self, group: GroupId, before: Instant, now: Instant, settled: &mut Vec<Settled>) {
        for index in &self.settling {
            let proposal = self.waiting.get_mut(index).expect("it waits until it is settled");
            // A large entry takes longer to commit, and each repetition would log it again.
            let before = Instant(before.0.saturating_sub(nanos(RETRY) * (proposal.write.len() as u64 >> 20)));
            if let Some((_, submitted_at)) =
                proposal.outcome.as_mut().filter(|(_, submitted_at)| *submitted_at <= before)
            {
                *submitted_at = now;
                settled.push(proposal.settled(group));
            }
        }
    }
}

/// Removes a write from a queue, and returns the new head.
fn leave<N: Ord>(lines: &mut BTreeMap<N, VecDeque<LogIndex>>, name: &N, index: LogIndex) -> Option<LogIndex> {
    let line = lines.get_mut(name)?;
    line.retain(|other| *other != index);
    let next = line.front().copied();
    if next.is_none() {
        lines.remove(name);
    }
    next
}

impl Proposal {
    fn settled(&self, group: GroupId) -> Settled {
        let Self { id, slot, keys, write, outcome, .. } = self;
        let outcome = match outcome {
            Some((Err(why), _)) => Err(why.as_str()),
            Some((Ok(()), _)) | None => Ok(write.as_slice()),
        };
        let mut command = Vec::new();
        let key = keys.first().map_or(&[][..], |key| key);
        settling(*id, key, outcome).encode_into(&mut command);
        Settled { group, slot: *slot, id: *id, command }
    }
}
