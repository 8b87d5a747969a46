//! Follower reads. A follower serves a read locally if it has a reader lease and no write to the slot is pending. Other
//! reads go to the leader.
//!
//! # Time and units
//! The follower's monotonic clock. A lease runs from when it was requested, less the clock drift margin.
//!
//! # Source
//! `docs/replication.md`, "Coherent reads". A slot is pending while the log holds an entry for it above the coherent
//! index.

use crate::base::ids::{EntryId, Epoch, LogIndex, ReplicaId, Slot};
use crate::base::planted::{self, coherence};
use crate::base::time::Instant;
use crate::config::Settings;
use crate::group::output::SmallMessage;
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::protocol::message::{Coherent, ReaderLease};

use crate::storage::replica::Replica;

use crate::group::{Group, Role, Shared};

/// The reader lease and coherent index of a follower or cache.
#[derive(Debug, Default, Hash)]
pub(crate) struct Reading {
    /// When its lease has run out.
    until: Instant,
    /// The last coherent entry that it was told of; it may not hold it yet.
    coherent: LogIndex,
    /// A lease that it may use when it holds what was appended before.
    granted: Option<ReaderLease>,
    /// When it has last asked for one.
    asked: Option<Instant>,
}

impl Reading {
    /// Uses a lease that was granted, if the log goes as far as it asks for.
    pub(in crate::group) fn use_lease(&mut self, settings: &Settings, now: Instant, matched: LogIndex) {
        if let Some(lease) = self.granted.take_if(|lease| lease.upto <= matched) {
            let from = if planted::is(coherence::FROM_ASKED) { now } else { lease.asked };
            let until = from.saturating_add(settings.held(lease.length));
            self.until = self.until.max(until);
        }
    }

    /// Records the coherent index and any lease. `matched` is the last entry or invalidation that the reader has.
    pub(crate) fn hear(&mut self, settings: &Settings, now: Instant, told: Coherent, matched: LogIndex) {
        self.coherent = self.coherent.max(told.through);
        // The process before a clean stop may have asked for it, by a clock that a reboot has reset since.
        self.granted = told.lease.filter(|lease| lease.asked <= now).or(self.granted);
        self.use_lease(settings, now, matched);
    }

    /// Whether it may answer.
    pub(crate) fn is_leased(&self, now: Instant) -> bool {
        now < self.until
    }

    /// Returns when its lease has run out.
    pub(in crate::group) fn until(&self) -> Instant {
        self.until
    }

    /// Returns when it has asked for a lease last.
    pub(crate) fn asked(&self) -> Option<Instant> {
        self.asked
    }

    /// Returns the last coherent entry that it was told of.
    pub(crate) fn coherent(&self) -> LogIndex {
        self.coherent
    }

    /// Forgets everything but when it has asked last, and returns that.
    pub(crate) fn restart(&mut self) -> Option<Instant> {
        *self = Self { asked: self.asked, ..Self::default() };
        self.asked
    }

    /// Whether to request a lease: less than half of one remains, and there is no recent request.
    pub(crate) fn wants_lease(&mut self, settings: &Settings, now: Instant) -> bool {
        let lease = settings.read_lease;
        let has_enough = self.until > now.saturating_add(lease / 2);
        let has_asked = self.asked.is_some_and(|asked| asked.saturating_add(lease / 8) > now);
        let wants = !has_enough && !has_asked;
        if wants {
            self.asked = Some(now);
        }
        wants
    }
}

impl Group {
    /// Handles the leader's coherent index and lease grant.
    pub(in crate::group) fn handle_coherent(
        &mut self,
        shared: &Shared,
        now: Instant,
        (from, epoch): (ReplicaId, Epoch),
        told: Coherent,
    ) {
        if !self.follows(from, epoch) || self.diverged.is_some() {
            return;
        }
        let Role::Follower(follower) = &mut self.role else { return };
        let matched = follower.matched();
        follower.reading_mut().hear(&shared.settings, now, told, matched);
        // What is coherent is committed.
        self.replica.advance_commit(told.through.min(matched));
    }

    /// Whether the followed epoch is known to be active. Answers carry the loss generation, which only a configuration
    /// update supplies.
    pub(in crate::group) fn knows_epoch(&self) -> bool {
        self.news.active().is_none_or(|(epoch, _)| epoch == self.promise) || planted::is(coherence::ACTIVE_FIRST)
    }

    /// See [`Engine::read`](crate::engine::Engine::read).
    pub(crate) fn read(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (slot, command, after): (Slot, &Command<'_>, LogIndex),
        answer: &mut AnswerSink<'_>,
    ) -> Option<EntryId> {
        let knows_epoch = self.knows_epoch();
        let Role::Follower(follower) = &mut self.role else { return None };
        if !command.op.reads_keys() || self.diverged.is_some() || !knows_epoch {
            return None;
        }
        let (leader, matched) = (follower.leader()?, follower.matched());
        let reading = follower.reading_mut();
        if reading.wants_lease(&shared.settings, now) {
            let wish = SmallMessage::WantsLease { asked: now };
            shared.outputs.small(leader, self.config.group, self.promise, wish);
        }
        let Replica { applied, log, state, time, .. } = &self.replica;
        let coherent = if planted::is(coherence::READERS_WAIT) { self.replica.commit } else { reading.coherent };
        let known = coherent.min(matched).min(applied.index);
        let is_pending = self.replica.changes(&shared.pool, slot, known.next(), log.last());
        let may_answer = reading.is_leased(now) && (!is_pending || planted::is(coherence::PENDING_WAITS));
        // The leader removes an expired key before it answers.
        let is_overdue =
            state.has_overdue_keys(*time) && command.read_keys().any(|key| state.overdue_key(key, *time).is_some());
        (may_answer && !is_overdue && applied.index >= after).then(|| {
            state.read(*time, command, answer);
            *applied
        })
    }
}
