//! Publishes a group's answers, so that other threads can serve reads without contacting its CPU.
//!
//! A key is *offered* once it has been requested and its value is coherent. It is withdrawn when an entry that may
//! change it reaches the log. All keys are withdrawn when the replica may no longer serve reads. Both happen before the
//! host performs any output, so an acknowledgement or a response to a seal covers all threads.
//!
//! The input of a machine is answered before the entry that creates its stream. So it counts as a change of every missing key
//! of its slot, and a stream with pending events is not offered.
//!
//! # Invariants
//! No entry after the one recorded with a published value may change its key. The published lease never outlasts the
//! replica's.
//!
//! # Time and units
//! The host's monotonic clock. The published lease ends a quarter of a read lease early, so that reads fall back to the
//! replica in time to renew its lease.
//!
//! # Bounds
//! See [`leased`](crate::util::sync::lines::leased). Values are withdrawn [`KEPT_FOR`] after their lease ends, so that writes
//! stop paying for them.
//!
//! # Source
//! `docs/replication.md`, "Coherent reads": the owner marks lines, publishes the lease end, then acknowledges.

use core::time::Duration;

use crate::base::ids::{EntryId, Epoch, LogIndex, Slot};
use crate::base::planted::{self, coherence};
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::config::LeaseLength;
use crate::group::leader::replication::length_for_reads;
use crate::group::{Group, Role, Shared};
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Change, Command, Op, changes_of};
use crate::machine::custom::may_add_events;
use crate::util::flat::FlatSet;
use crate::util::sync::lines::leased::{LINE_BYTES, LeasedReader, LeasedWriter};

/// The answers that one group has published to other threads.
#[derive(Debug)]
pub(crate) struct Offers {
    lines: LeasedWriter,
    /// The last entry that was looked at, and the epoch that was promised then; of no meaning while nothing is offered.
    seen: EntryId,
    promise: Epoch,
    /// The slots in which a missing key may be offered.
    nil_slots: FlatSet<Slot>,
    answer: Vec<u8>,
}

/// The index and time up to which a replica may serve reads.
struct Warrant {
    /// Keys that no later entry changes may be served.
    through: LogIndex,
    until: Instant,
}

impl Offers {
    pub(crate) fn new(lines_len: usize) -> Self {
        let lines = LeasedWriter::new(lines_len);
        Self { lines, seen: EntryId::START, promise: Epoch(0), nil_slots: FlatSet::new(), answer: Vec::new() }
    }

    pub(crate) fn reader(&self) -> LeasedReader {
        self.lines.reader()
    }

    /// See [`Engine::offer`](crate::engine::Engine::offer).
    pub(crate) fn offer(&mut self, shared: &Shared, now: Instant, group: &Group, key: &[u8]) {
        let Some(Warrant { through, until }) = group.warrant(shared, now) else { return };
        let (replica, slot) = (&group.replica, slot_of(key));
        if until <= now
            || group.is_mid_entry()
            || replica.changes(&shared.pool, slot, through.next(), replica.log.last())
        {
            return;
        }
        // Set the lease first: the previous one may end later, and this thread may be paused between the two steps.
        self.lines.lease(until);
        self.answer.clear();
        replica.state.with_text(key, |text| {
            match text {
                Ok(None) if shared.read_through.has(key) => return,
                Ok(None) if replica.state.misses_events(slot, &Command::new(Op::Get, key)) => return,
                Ok(None) => {
                    self.nil_slots.insert(slot);
                    AnswerSink::into(&mut self.answer).nil();
                }
                Ok(Some(text)) if text.len() <= LINE_BYTES => AnswerSink::into(&mut self.answer).bulk(text),
                Ok(Some(_)) | Err(()) => return,
            }
            self.lines.put(replica.applied, key, &self.answer);
        });
        (self.seen, self.promise) = (replica.log.last_id(), group.promise);
    }

    /// Withdraws answers that are no longer valid. Call after anything that may have changed the group.
    #[inline]
    pub(crate) fn review(&mut self, shared: &Shared, now: Instant, group: &Group) {
        if !self.lines.is_empty() {
            self.review_offered(shared, now, group);
        }
    }

    #[inline(never)]
    fn review_offered(&mut self, shared: &Shared, now: Instant, group: &Group) {
        let (lines, replica) = (&mut self.lines, &group.replica);
        let goes_on = group.promise == self.promise
            && replica.log.epoch_at(&shared.pool, self.seen.index) == Some(self.seen.epoch);
        let is_read = now < lines.until().saturating_add(KEPT_FOR);
        let Some(warrant) = group.warrant(shared, now).filter(|_| goes_on && is_read) else {
            return lines.withdraw_all();
        };
        let mut changes_many = false;
        replica.visit_from(&shared.pool, self.seen.index.next(), |entry| {
            changes_many |= self.nil_slots.contains(&entry.slot())
                && Command::decode(entry.body()).is_ok_and(|command| may_add_events(&command));
            changes_of(entry, |change| match change {
                Change::Key(_) if planted::is(coherence::LINES_MARKED) => {}
                Change::Key(key) => lines.withdraw(key),
                Change::Slot | Change::Group => changes_many = true,
            });
        });
        if changes_many {
            lines.withdraw_all();
            self.nil_slots.clear();
        }
        self.seen = replica.log.last_id();
        lines.lease(lines.until().min(warrant.until));
    }
}

impl Group {
    fn warrant(&self, shared: &Shared, now: Instant) -> Option<Warrant> {
        // A node's acknowledgements as a cache do not cover its former replica.
        if self.diverged.is_some() || self.held_by_others(shared.me).is_some() {
            return None;
        }
        if self.replica.is_sweep_behind(shared.settings.read_lease) {
            return None;
        }
        let applied = self.replica.applied.index;
        let (coherent, end) = match &self.role {
            Role::Leader(leader) if leader.replication.may_read(self.replica.commit) => {
                let coherent = if self.readers.is_empty() { applied } else { leader.coherence.through() };
                (coherent, leader.replication.lease_end(&self.config, &shared.settings, now))
            }
            Role::Follower(follower) if self.knows_epoch() => {
                (follower.reading().coherent().min(follower.matched()), follower.reading().until())
            }
            Role::Leader(_) | Role::Follower(_) | Role::Candidate(_) => return None,
        };
        let length = if self.leads() && self.readers.is_empty() { length_for_reads(shared) } else { LeaseLength::FULL };
        let until = Instant(end.0.saturating_sub(length.granted_ns(&shared.settings) / 4));
        Some(Warrant { through: coherent.min(applied), until })
    }
}

const KEPT_FOR: Duration = Duration::from_secs(1);
