//! The leader's entry point for client requests, which it refuses, appends, answers or parks.
//!
//! # Time and units
//! Deadlines are on the leader's monotonic clock, counted from when it received the request.

use super::NewEntry;
use super::admission::broken_limit;
use super::borrows::Parts;
use super::emissions::check_deletion;
use crate::base::ids::{LogIndex, Slot};
use crate::base::time::Instant;
use crate::group::output::{Refusal, Token};
use crate::group::takeover::cutover::check_closing;
use crate::group::waiting::OVERLOADED;
use crate::group::{Leading, Level, Request, Shared, Submitted};
use crate::machine::classified::{Classified, RequestKind, is_plain_write};
use crate::machine::command::{Command, Op};
use crate::machine::custom::{Obstacle, Versioned};
use crate::machine::extension::quorum::QuorumCommand;
use crate::storage::replica::WatchScan;

/// Whether a request may wait in the [queue](super::queue), where it has no entry.
#[derive(Clone, Copy)]
enum Queueing {
    Allowed,
    Refused,
}

impl Leading<'_> {
    #[inline(always)]
    pub(in crate::group) fn submit(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
    ) -> Result<Submitted, Refusal> {
        let command = Command::decode(request.command).expect("the host checks commands where they enter");
        self.check_acceptable(shared, request.slot, &command)?;
        if is_plain_write(&command)
            && let Some(submitted) = self.try_append_keys(shared, now, request, &command, &command)
        {
            return Ok(submitted);
        }
        self.submit_other(shared, now, request, &Classified::of(&command), Queueing::Allowed)
    }

    /// As [`Leading::submit`], for a [resendable](RequestKind::is_resendable) write. Returns `None` instead of queueing or
    /// refusing it, and the write has then had no effect.
    #[inline(always)]
    pub(in crate::group) fn try_append(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        write: &Classified<'_>,
    ) -> Option<Submitted> {
        debug_assert!(write.kind.is_resendable());
        let command = write.command;
        // An envelope has no limits of its own.
        self.check_acceptable(shared, request.slot, write.inner()).ok()?;
        if is_plain_write(command)
            && let Some(submitted) = self.try_append_keys(shared, now, request, command, command)
        {
            return Some(submitted);
        }
        self.submit_other(shared, now, request, write, Queueing::Refused).ok()
    }

    /// Appends a write of [`RequestKind::Keys`] if it has room and nothing to wait for. `inner` is the write without its
    /// envelope. `None` has no effect.
    #[inline(always)]
    fn try_append_keys(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
        inner: &Command<'_>,
    ) -> Option<Submitted> {
        let may_append = request.level != Level::Decided
            && (command.is_plain_set() || !self.leader.wait_queues.reservations().concern(request.slot, command))
            && self.may_append_at_once(shared, now, request.slot, inner)
            && !shared.read_through.concerns(inner);
        if !may_append {
            return None;
        }
        let (growth, body) = (self.room(shared).check(command).ok()?, &[request.command]);
        let appended = self.append_request(shared, now, request, inner, &NewEntry::command(request.slot, body, growth));
        Some(appended.map_or(Submitted::LogFull, |()| Submitted::Taken))
    }

    /// Appends a plain `SET` from its parts, as [`Leading::submit`] would from its encoding. `None` has no effect.
    #[cfg(feature = "embed")]
    #[inline(always)]
    pub(in crate::group) fn try_append_set(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (token, slot): (Token, Slot),
        set: &Command<'_>,
    ) -> Option<()> {
        debug_assert!(set.is_plain_set());
        self.check_acceptable(shared, slot, set).ok().filter(|()| self.may_append_at_once(shared, now, slot, set))?;
        let growth = self.room(shared).check(set).ok()?;
        let body = &[&set.head(), set.key, set.value];
        self.append_write(shared, now, token, Level::Commit, &NewEntry::command(slot, body, growth)).ok().map(drop)
    }

    #[inline(always)]
    fn may_append_at_once(&self, shared: &Shared, now: Instant, slot: Slot, write: &Command<'_>) -> bool {
        self.leader.queue.is_idle()
            && !self.may_have_overdue(now)
            && !self.leader.emissions.may_follow_events(
                self.replica,
                &shared.settings,
                &self.leader.replication,
                slot,
                write,
            )
    }

    /// Whether the state after the last entry is what a logged read would see: no request is queued ahead of it, and no key of
    /// it has expired or lacks events.
    #[inline]
    pub(in crate::group) fn is_last_entry_current(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        slot: Slot,
        read: &Command<'_>,
    ) -> bool {
        self.config.slots.contains(slot)
            && !self.leader.replication.is_closing()
            && self.leader.queue.is_idle()
            && !self.replica.state.misses_events(slot, read)
            && !self.leader.emissions.follows_call(self.replica, slot, read)
            && !self.names_overdue(shared, now, slot, read)
    }

    /// Checks that this leader serves the slot, and that the command is within the limits.
    #[inline(always)]
    fn check_acceptable(&self, shared: &Shared, slot: Slot, command: &Command<'_>) -> Result<(), Refusal> {
        if !self.config.slots.contains(slot) {
            // Followers would refuse it for ever, with all that follows it.
            return Err(Refusal::NotHere { group: self.config.group });
        }
        if self.leader.replication.is_closing() {
            check_closing(&self.leader.replication, self.config.group, shared.me.node, command)?;
        }
        let Some(refusal) = broken_limit(&shared.settings, command) else { return Ok(()) };
        Err(refusal)
    }

    /// Submits a request that has an envelope, or may need more than to be appended.
    #[inline(never)]
    fn submit_other(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        classified: &Classified<'_>,
        queueing: Queueing,
    ) -> Result<Submitted, Refusal> {
        let command = classified.command;
        if let Some(inner) = classified.carried_keys()
            && let Some(submitted) = self.try_append_keys(shared, now, request, command, inner)
        {
            return Ok(submitted);
        }
        let scan = &mut WatchScan::default();
        if classified.kind == RequestKind::Read && self.try_submit_ahead(shared, now, request, command) {
            return Ok(Submitted::Taken);
        } else if let Some(needs) = self.must_queue(shared, now, request, classified, scan) {
            return match queueing {
                Queueing::Allowed => {
                    self.enqueue(shared, now, request, command, needs, *scan).map(|()| Submitted::Taken)
                }
                Queueing::Refused => Err(OVERLOADED),
            };
        } else if self.leader.queue.is_suspended() {
            return self.submit_beside_suspended(shared, now, request, classified);
        }
        if !command.op.reads_keys() || request.level == Level::Coherent || shared.read_through.is_enabled() {
            return self.submit_now(shared, now, request, classified, scan);
        }
        // A plain read leaves work behind only if it waits, which it also does for the expiries that it appends.
        let waiting = shared.waiting.count();
        let submitted = self.submit_now(shared, now, request, classified, scan)?;
        let is_answered = matches!(submitted, Submitted::Taken) && shared.waiting.count() == waiting;
        Ok(if is_answered { Submitted::Answered } else { submitted })
    }

    /// Submits a request whose turn has come.
    pub(super) fn submit_now(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        classified: &Classified<'_>,
        scan: &mut WatchScan,
    ) -> Result<Submitted, Refusal> {
        let command = classified.command;
        if command.op == Op::WaitAcks {
            let Parts { log, mut waiters, .. } = self.split(shared, now);
            return waiters.submit_wait(&log, request.token, command);
        }
        let mut after = request.after;
        // A call deletes no instance and accesses no stream.
        if self.replica.state.has_events() && classified.kind != RequestKind::Call {
            if let Err(obstacle) = check_deletion(&self.room(shared), request.slot, command) {
                return Ok(self.answer_obstacle(shared, request.token, &obstacle));
            } else if self.replica.state.misses_events(request.slot, command) {
                after = after.max(self.leader.emissions.last());
            }
        }
        if self.may_have_overdue(now) {
            let Some(ended) = self.end_overdue(shared, now, request.slot, command)? else {
                return Ok(Submitted::LogFull);
            };
            after = after.max(ended);
        }
        match classified.kind {
            RequestKind::Watch => self.submit_watch(shared, now, &Request { after, ..*request }, command),
            RequestKind::Read => self.submit_read(shared, now, &Request { after, ..*request }, command),
            RequestKind::Transaction | RequestKind::LoggedRead => {
                self.submit_transaction(shared, now, request, command, scan)
            }
            RequestKind::Quorum
                if let Some(QuorumCommand::Set { quorum, .. }) = QuorumCommand::of(classified.inner()) =>
            {
                self.submit_quorum_write(shared, now, request, *command, quorum)
            }
            RequestKind::Call if let Some((write, version_at)) = Versioned::of(command) => {
                self.submit_call(shared, now, request, classified, write, version_at)
            }
            RequestKind::Maintenance => self.submit_maintenance(shared, now, request, classified),
            RequestKind::Release => self.submit_release(shared, now, request, *command),
            RequestKind::Session => self.submit_session(shared, now, request, *command),
            RequestKind::Amended => self.submit_marked(shared, now, request, command),
            RequestKind::Keys | RequestKind::Call | RequestKind::Quorum | RequestKind::Other => {
                self.submit_write(shared, now, request, *command)
            }
        }
    }

    #[inline(always)]
    pub(super) fn may_have_overdue(&self, now: Instant) -> bool {
        self.leader.expiry.may_have_overdue(&self.leader.clock, &self.replica.state, now)
    }

    #[inline(always)]
    pub(super) fn names_overdue(&mut self, shared: &mut Shared, now: Instant, slot: Slot, read: &Command<'_>) -> bool {
        let Parts { mut log, expiry, .. } = self.split(shared, now);
        expiry.names_overdue(&mut log, slot, read)
    }

    /// See [`Expiry::end_overdue`](super::expiry::Expiry::end_overdue).
    #[inline(never)]
    pub(super) fn end_overdue(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        slot: Slot,
        command: &Command<'_>,
    ) -> Result<Option<LogIndex>, Refusal> {
        let Parts { mut log, expiry, .. } = self.split(shared, now);
        expiry.end_overdue(&mut log, slot, command)
    }

    #[cold]
    pub(super) fn answer_obstacle(&self, shared: &mut Shared, token: Token, obstacle: &Obstacle) -> Submitted {
        shared.outputs.answer(token, self.replica.applied, |answer| answer.error(&obstacle.to_string()));
        Submitted::Taken
    }
}
