//! Follower reads. A follower serves a read locally if it has a reader lease and no write to the slot is pending. Other
//! reads go to the leader.
//!
//! # Source
//! `docs/replication.md`, "Coherent reads". A slot is pending while the log holds an entry for it above the coherent
//! index.

use crate::base::ids::{EntryId, Epoch, LogIndex, ReplicaId, Slot};
use crate::base::planted::{self, coherence};
use crate::base::time::Instant;
use crate::group::output::SmallMessage;
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::protocol::message::Coherent;

use crate::storage::replica::Replica;

use crate::group::{Group, Role, Shared};

impl Group {
    /// Handles the leader's coherent index and lease grant.
    pub(in crate::group) fn handle_coherent(
        &mut self,
        shared: &Shared,
        now: Instant,
        (from, epoch): (ReplicaId, Epoch),
        notice: Coherent,
    ) {
        if !self.follows(from, epoch) || self.diverged.is_some() {
            return;
        }
        let Role::Follower(follower) = &mut self.role else { return };
        let matched = follower.matched();
        follower.reading_mut().record_notice(&shared.settings, now, notice, matched);
        // What is coherent is committed.
        self.replica.advance_commit(notice.through.min(matched));
    }

    /// Whether the followed epoch is known to be active. Answers carry the loss generation, which only a configuration
    /// update supplies.
    pub(in crate::group) fn knows_epoch(&self) -> bool {
        self.update.active().is_some_and(|(epoch, _)| epoch == self.promise) || planted::is(coherence::ACTIVE_FIRST)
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
        if !command.reads_keys() || self.diverged.is_some() || !knows_epoch || self.replica.state.is_mid_entry() {
            return None;
        }
        let (leader, matched) = (follower.leader()?, follower.matched());
        let reading = follower.reading_mut();
        if reading.wants_lease(&shared.settings, now) {
            let request = SmallMessage::WantsLease { asked: now };
            shared.outputs.small(leader, self.config.group, self.promise, request);
        }
        let Replica { applied, log, state, time, .. } = &self.replica;
        let coherent = if planted::is(coherence::READERS_WAIT) { self.replica.commit } else { reading.coherent() };
        let known = coherent.min(matched).min(applied.index);
        let is_pending = self.replica.changes(&shared.pool, slot, known.next(), log.last());
        let may_answer = reading.is_leased(now) && (!is_pending || planted::is(coherence::PENDING_WAITS));
        // The leader removes an expired key before it answers.
        let is_overdue =
            state.has_overdue_keys(*time) && command.read_keys().any(|key| state.overdue_key(key, *time).is_some());
        (may_answer
            && !is_overdue
            && !state.misses_events(slot, command)
            && applied.index >= after
            && !shared.read_through.misses(state, command))
        .then(|| {
            state.read(*time, command, answer);
            *applied
        })
    }
}
