//! Which answers of a group other threads of its process may give without asking, and for how long.
//!
//! A key is *offered* when somebody has asked for it and all who read agree on it. It is withdrawn when an entry that may change it reaches the log,
//! and all keys are when this replica may answer no more. Both happen before any output of the engine is performed: so an acknowledgement, or
//! the answer to a seal, speaks for all threads.
//!
//! # Invariants
//! No entry of the log behind the one that an offered line names may change its key. The lease of the lines never ends behind that of the replica.
//!
//! # Time and units
//! The host's monotonic clock. Lines end a quarter of a read lease before the replica's own lease: whoever comes to ask then has that renewed in
//! time.
//!
//! # Bounds
//! See [`leased`](crate::sync::lines::leased). Lines whose lease has been over for [`KEPT_FOR`] are withdrawn, so that writes pay for them no longer.
//!
//! # Source
//! `docs/replication.md`, "Coherent reads": the owner marks lines, publishes the lease end, then acknowledges.

use core::time::Duration;

use crate::ids::{EntryId, Epoch, LogIndex};
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Change, changes_of};
use crate::planted::{self, coherence};
use crate::slots::slot_of;
use crate::sync::lines::leased::{LINE_BYTES, LeasedReader, LeasedWriter};
use crate::time::{Instant, nanos};

use super::{Group, Role, Shared};

/// See the module.
#[derive(Debug)]
pub(crate) struct Offers {
    lines: LeasedWriter,
    /// The last entry that was looked at, and the epoch that was promised then; of no meaning while nothing is offered.
    seen: EntryId,
    promise: Epoch,
    answer: Vec<u8>,
}

/// What a replica may answer with.
struct Warrant {
    /// With what is applied through this entry, where no later one changes it.
    through: LogIndex,
    until: Instant,
}

impl Offers {
    pub(crate) fn new(lines_len: usize) -> Self {
        Self { lines: LeasedWriter::new(lines_len), seen: EntryId::START, promise: Epoch(0), answer: Vec::new() }
    }

    pub(crate) fn reader(&self) -> LeasedReader {
        self.lines.reader()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    /// See [`Engine::offer`](crate::engine::Engine::offer).
    pub(crate) fn offer(&mut self, shared: &Shared, now: Instant, group: &Group, key: &[u8]) {
        let Some(Warrant { through, until }) = group.warrant(shared, now) else { return };
        let replica = &group.replica;
        if until <= now || replica.changes(&shared.pool, slot_of(key), through.next(), replica.log.last()) {
            return;
        }
        // Before the line: the last lease may end later than this one, and this thread may stand still between the two.
        self.lines.lease(until);
        self.answer.clear();
        replica.state.with_text(key, |text| {
            match text {
                Ok(None) => AnswerSink::into(&mut self.answer).nil(),
                Ok(Some(text)) if text.len() <= LINE_BYTES => AnswerSink::into(&mut self.answer).bulk(text),
                Ok(Some(_)) | Err(()) => return,
            }
            self.lines.put(replica.applied, key, &self.answer);
        });
        (self.seen, self.promise) = (replica.log.last_id(), group.promise);
    }

    /// Withdraws what may not be answered any more. To be called behind whatever may have changed the group.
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
            changes_of(entry, |change| match change {
                Change::Key(_) if planted::is(coherence::LINES_MARKED) => {}
                Change::Key(key) => lines.withdraw(key),
                Change::Slot | Change::Group => changes_many = true,
            });
        });
        if changes_many {
            lines.withdraw_all();
        }
        self.seen = replica.log.last_id();
        lines.lease(lines.until().min(warrant.until));
    }
}

impl Group {
    fn warrant(&self, shared: &Shared, now: Instant) -> Option<Warrant> {
        // What a node says as a cache, it does not say of the replica that it has left.
        if self.diverged.is_some() || self.held_by_others(shared.me).is_some() {
            return None;
        }
        if self.replica.is_sweep_behind(shared.settings.read_lease) {
            return None;
        }
        let applied = self.replica.applied.index;
        let (coherent, end) = match &self.role {
            Role::Leader(leader) if leader.may_read(self.replica.commit) => {
                let coherent = if self.readers.is_empty() { applied } else { leader.coherence.through() };
                (coherent, leader.lease_end(&self.config, &shared.settings, now))
            }
            Role::Follower(follower) if self.knows_epoch() => {
                (follower.reading().coherent().min(follower.matched()), follower.reading().until())
            }
            Role::Leader(_) | Role::Follower(_) | Role::Candidate(_) => return None,
        };
        let until = Instant(end.0.saturating_sub(nanos(shared.settings.read_lease) / 4));
        Some(Warrant { through: coherent.min(applied), until })
    }
}

const KEPT_FOR: Duration = Duration::from_secs(1);
