//! Read access to a group's state and log, including the bounds of its change feed.

use core::ops::ControlFlow;

use crate::base::ids::{EntryId, GroupId, LogIndex};
use crate::base::time::LogTime;
use crate::group::changes::{ChangeId, Proof};
use crate::group::replication::progress::Progress;
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::database::Database;
use crate::machine::events::{EventCounts, Streams};
use crate::machine::keys::kv::{Damage, Garbage};
use crate::machine::state::State;
use crate::protocol::entry::{Entry, EntryKind};
use crate::protocol::message::StreamId;
use crate::storage::replica::{Journal, Replica};
use crate::util::sync::lines::LineReader;
use crate::util::sync::pool::Pool;

use super::{Group, Role, Shared, Tenure};

impl Group {
    /// Moves what a flush has left to free into `garbage`.
    #[inline]
    pub(crate) fn take_garbage(&mut self, garbage: &mut Garbage) {
        garbage.append(self.replica.state.garbage_mut());
    }

    pub(crate) fn event_counts(&self) -> EventCounts {
        self.replica.state.module::<Streams>().counts()
    }

    /// See [`Engine::may_have_changed`](crate::engine::Engine::may_have_changed).
    pub(crate) fn may_have_changed(&self, index: LogIndex) -> bool {
        index > self.replica.applied.index || self.replica.effects.may_have_changed(index)
    }

    /// See [`Engine::visit_writes`](crate::engine::Engine::visit_writes).
    pub(crate) fn visit_writes<'a>(&self, entry: &Entry<'a>, mut visit: impl FnMut(&Command<'a>)) {
        self.visit_writes_while(entry, |write| {
            visit(write);
            true
        });
    }

    /// As [`Group::visit_writes`], until `visit` returns false.
    pub(crate) fn visit_writes_while<'a>(&self, entry: &Entry<'a>, mut visit: impl FnMut(&Command<'a>) -> bool) {
        let index = entry.id().index;
        if entry.kind() != EntryKind::Command || !self.may_have_changed(index) {
            return;
        }
        let command = Command::decode(entry.body()).expect("entries hold checked commands").executed();
        if command.is_leaf() {
            visit(&command);
            return;
        } else if command.is_aborted() || command.defers() {
            return;
        }
        for (position, nested) in command.nested().enumerate() {
            if nested.op.is_write() && !self.replica.effects.is_idle_write(index, position) {
                let mut wants_more = true;
                nested.for_each_leaf(&mut |leaf| wants_more = wants_more && visit(leaf));
                if !wants_more {
                    return;
                }
            }
        }
    }

    /// Returns the first index from which the log has the entries and their effects are known.
    pub(crate) fn changes_known_from(&self) -> LogIndex {
        self.replica.log.first().max(self.replica.effects.unknown().next())
    }

    /// Returns what the applied entries did to state machines and pending requests.
    pub(crate) fn journal(&self) -> &Journal {
        self.replica.effects.journal()
    }

    /// Returns the last entry whose effects this replica never knew, because it began with a snapshot.
    pub(crate) fn effects_unknown_through(&self) -> LogIndex {
        self.replica.effects.unknown()
    }

    /// Whether a change feed that is complete from entry `known` on can resume from `after` without a gap.
    pub(crate) fn continues(&self, pool: &Pool, after: ChangeId, known: LogIndex) -> bool {
        let log = &self.replica.log;
        if after.proof() == Proof::None {
            let first = if after.rest == u64::MAX { after.index.next() } else { after.index };
            return first.max(self.seeded_at.unwrap_or_default().next()) >= known;
        }
        let is_it = match log.entry(pool, after.index) {
            Some(entry) => after.proof().fits(entry.id().epoch, Some(entry.header().crc32c)),
            None => after.index == log.base().index && after.proof().fits(log.base().epoch, log.base_checksum()),
        };
        is_it && (after.index >= known || after.is_end_of_entry() && after.index.next() == known)
    }

    /// See [`Engine::told`](crate::engine::Engine::told).
    pub(crate) fn visible_index(&self) -> LogIndex {
        let applied = self.replica.applied.index;
        let coherent = match &self.role {
            _ if !self.tells_agreed || self.is_retired() => applied,
            // Readers may still hold leases from the previous leader.
            Role::Leader(leader) if !leader.replication.is_serving(self.replica.commit) => LogIndex(0),
            Role::Leader(_) if self.readers.is_empty() => applied,
            Role::Leader(leader) => leader.coherence.through(),
            Role::Follower(follower) => follower.reading().coherent(),
            Role::Candidate(_) => LogIndex(0),
        };
        coherent.min(applied)
    }

    /// See [`Engine::hears`](crate::engine::Engine::hears).
    pub(crate) fn hears(&self, shared: &Shared) -> bool {
        let may_be_learner = self.update.get().is_none_or(|update| update.learners.contains(&shared.me));
        let is_heard = match &self.role {
            Role::Leader(leader) => leader.replication.reachable(&shared.links) >= self.config.write_quorum,
            // It finds out.
            Role::Candidate(_) => true,
            Role::Follower(follower) => follower.installing().is_none(),
        };
        is_heard && !may_be_learner && self.diverged.is_none()
    }

    pub(crate) fn is_waiting_leader(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.replication.waits_since().is_some())
    }

    /// Returns the id at the end of the change feed; `None` if this replica does not know it.
    pub(crate) fn last_change(&self, pool: &Pool) -> Option<ChangeId> {
        let (applied, visible) = (self.replica.applied, self.visible_index());
        let entry = self.replica.log.entry(pool, visible);
        entry
            .map(|entry| ChangeId::behind(&entry))
            .or((visible == applied.index).then(|| ChangeId::after_snapshot(applied)))
    }

    pub(crate) fn key_stats(&self) -> crate::machine::keys::stats::KeyStats {
        self.replica.state.key_stats(self.replica.time)
    }

    pub(crate) fn database_stats(&self, database: Database) -> crate::machine::keys::stats::KeyStats {
        self.replica.state.database_stats(database, self.replica.time)
    }

    /// Returns the last entry applied and the bytes of the state.
    pub(crate) fn footprint(&self) -> (LogIndex, usize) {
        (self.replica.applied.index, self.replica.state.used_bytes())
    }

    /// Whether it leads, and this transfer is in progress.
    pub(crate) fn is_sending_snapshot(&self, stream: StreamId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader
            .replication
            .peers()
            .iter()
            .any(|peer| matches!(&peer.progress, Progress::Snapshot(send) if send.stream == stream))
    }

    pub(crate) fn key_count(&self) -> usize {
        self.replica.state.key_count()
    }

    /// Starts publishing values for other threads to read.
    pub(crate) fn share(&mut self, lines_max: usize) -> LineReader {
        self.replica.state.share(self.replica.applied, lines_max)
    }

    /// Returns the logged time of the last entry applied.
    pub(crate) fn time(&self) -> LogTime {
        self.replica.time
    }

    /// Returns the state here and the last entry applied to it, if it is whole, not known to be wrong, and not freed.
    pub(crate) fn whole_state(&self) -> Option<(&State, EntryId)> {
        let Replica { state, applied, .. } = &self.replica;
        let is_whole =
            self.diverged.is_none() && state.is_whole() && matches!(self.tenure, Tenure::Never | Tenure::Holds);
        is_whole.then_some((state, *applied))
    }

    /// Reads the applied state, which may be stale. A diverged replica answers with an error.
    pub(crate) fn peek(&self, command: &Command<'_>, answer: &mut AnswerSink<'_>) -> EntryId {
        if self.diverged.is_some() {
            answer.error("DIVERGED this replica is corrupt and is being repaired from another; see `quorate status`");
            return self.replica.applied;
        }
        self.replica.state.read(self.replica.time, command, answer);
        self.replica.applied
    }

    pub(crate) fn read_log(
        &self,
        pool: &Pool,
        from: LogIndex,
        visit: impl FnMut(&Entry<'_>) -> ControlFlow<()>,
    ) -> Result<LogIndex, LogReadError> {
        let first = self.replica.log.base().index.next();
        if from < first {
            return Err(LogReadError::Gone { group: self.config.group, from, first });
        }
        self.replica.visit_committed(pool, from, visit);
        Ok(self.replica.commit)
    }

    pub(crate) fn corrupt(&mut self, key: &[u8], damage: Damage) -> bool {
        self.replica.state.corrupt(key, damage)
    }
}

/// Why entries of a log cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LogReadError {
    /// There is no replica of the group.
    #[error("this node holds no replica of group {group}")]
    NotHere {
        /// The group.
        group: GroupId,
    },
    /// They have left the log, or came here with a snapshot.
    #[error("entry {from} of group {group} is no longer retained; the oldest is {first}")]
    Gone {
        /// The group.
        group: GroupId,
        /// The first that was asked for.
        from: LogIndex,
        /// The first there is, or would be.
        first: LogIndex,
    },
}
