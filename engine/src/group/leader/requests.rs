//! The leader's entry point for client requests, which it refuses, appends, answers or parks.
//!
//! # Time and units
//! Deadlines are on the leader's monotonic clock, counted from when it received the request.

use core::ops::Range;

use super::admission::broken_limit;
use super::borrows::{Appender, Parts, Read, Waiters};
use super::emissions::{Ahead, Emissions, check_deletion};
use super::quorums::NewWrite;
use super::read_through::Rank;
use super::replication::Status;
use super::wait_queues::{Awaited, gives_up_lease};
use super::{Leader, NewEntry};
use crate::base::ids::{EntryId, LogIndex, ReplicaId, Slot};
use crate::base::planted;
use crate::base::time::{Instant, LogTime};
use crate::group::cache::touched::Audience;
use crate::group::output::{Ended, Refusal, Token};
use crate::group::reads::caches;
use crate::group::replication::founding::Verdict;
use crate::group::waiting::{Kind, Limit, OVERLOADED, Waiter, WaitingRead};
use crate::group::{Leading, Level, Request, Shared, Submitted};
use crate::machine::answer::AnswerSink;
use crate::machine::application::lane;
use crate::machine::classified::{Classified, RequestKind, is_plain_write};
use crate::machine::collections::TailRead;
use crate::machine::command::{Command, Op, limit_at};
use crate::machine::custom::journal::Switch;
use crate::machine::custom::{Obstacle, SnapshotPart, Versioned};
use crate::machine::extension::quorum::QuorumCommand;
use crate::machine::extension::{self, transaction};
use crate::machine::proposed;
use crate::protocol::serial::Serial;
use crate::quorum::WriteQuorum;
use crate::storage::log::LogFull;
use crate::storage::replica::{Replica, WatchScan};
use crate::util::sync::pool::Pool;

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
            && let Some(submitted) = self.try_append_keys(shared, now, request, (&command, &command))
        {
            return Ok(submitted);
        }
        self.submit_other(shared, now, (request, &Classified::of(&command)), Queueing::Allowed)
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
            && let Some(submitted) = self.try_append_keys(shared, now, request, (command, command))
        {
            return Some(submitted);
        }
        self.submit_other(shared, now, (request, write), Queueing::Refused).ok()
    }

    /// Appends a write of [`RequestKind::Keys`] if it has room and nothing to wait for. `inner` is the write without its
    /// envelope. `None` has no effect.
    #[inline(always)]
    fn try_append_keys(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        (command, inner): (&Command<'_>, &Command<'_>),
    ) -> Option<Submitted> {
        let may_append = request.level != Level::Decided
            && (command.is_plain_set() || !self.leader.wait_queues.reservations().concern(request.slot, command))
            && self.may_append_at_once(shared, now, request.slot, inner)
            && !shared.read_through.concerns(inner);
        if !may_append {
            return None;
        }
        let (growth, body) = (self.room(shared).check(command).ok()?, &[request.command]);
        let appended =
            self.append_request(shared, now, (request, inner), &NewEntry::command(request.slot, body, growth));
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
    ) -> Option<EntryId> {
        debug_assert!(set.is_plain_set());
        self.check_acceptable(shared, slot, set).ok().filter(|()| self.may_append_at_once(shared, now, slot, set))?;
        let growth = self.room(shared).check(set).ok()?;
        let body = &[&set.head(), set.key, set.value];
        self.append_write(shared, now, (token, Level::Commit), &NewEntry::command(slot, body, growth)).ok()
    }

    #[inline(always)]
    fn may_append_at_once(&self, shared: &Shared, now: Instant, slot: Slot, write: &Command<'_>) -> bool {
        self.leader.evaluations.is_idle()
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
            && self.leader.evaluations.is_idle()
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
        self.check_serving(shared)?;
        if self.leader.replication.is_closing() {
            self.check_closing(shared, command)?;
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
        (request, classified): (&Request<'_>, &Classified<'_>),
        queueing: Queueing,
    ) -> Result<Submitted, Refusal> {
        let command = classified.command;
        if let Some(inner) = classified.carried_keys()
            && let Some(submitted) = self.try_append_keys(shared, now, request, (command, inner))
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
        } else if self.leader.evaluations.is_suspended() {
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
            RequestKind::Call if let Some(call) = Versioned::of(command) => {
                self.submit_call(shared, now, (request, classified), call)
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

    /// Submits a write with the marks that say how leases apply to it.
    #[inline]
    pub(super) fn submit_marked(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
    ) -> Result<Submitted, Refusal> {
        let Some(marked) = self.replica.state.with_fencing_marks(request.slot, shared.feature_version, command) else {
            return self.submit_write(shared, now, request, *command);
        };
        let command = Command::decode(&marked).expect("encoded just now");
        self.submit_write(shared, now, &Request { command: &marked, ..*request }, command)
    }

    #[cold]
    fn submit_maintenance(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        write: &Classified<'_>,
    ) -> Result<Submitted, Refusal> {
        if let Some(part) = SnapshotPart::of(write.inner()) {
            self.submit_snapshot_part(shared, now, (request, write.command), part)
        } else if let Some(journal) = Switch::of(write.inner()).and_then(Switch::started) {
            self.submit_journal(shared, now, (request, *write.command), journal)
        } else if self.try_refuse_resume(shared, request, write.command) {
            Ok(Submitted::Taken)
        } else {
            self.submit_marked(shared, now, request, write.command)
        }
    }

    /// Opens a session. A successor puts its id into the name, as a sibling may open one at the same time and index.
    #[cold]
    fn submit_session(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: Command<'_>,
    ) -> Result<Submitted, Refusal> {
        let successor = Some(self.config.group).filter(|group| *group >= shared.successors_from);
        let group = successor.map_or(0, |group| group.0.into());
        let number = lane::session_suffix(&command, group, shared.feature_version);
        let (command, mut bytes) = (Command { number, ..command }, Vec::new());
        command.encode_into(&mut bytes);
        self.submit_write(shared, now, &Request { command: &bytes, ..*request }, command)
    }

    /// Checks the watched keys, and submits the transaction with the verdict.
    #[inline(never)]
    fn submit_transaction(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
        scan: &mut WatchScan,
    ) -> Result<Submitted, Refusal> {
        let verdict = self.replica.check_watches(&shared.pool, request.slot, command, scan);
        let (answer_bytes_max, value_bytes_max) = (shared.settings.answer_bytes_max, shared.settings.value_bytes_max);
        let limits = transaction::Limits { answer_bytes_max, value_bytes_max, version: shared.feature_version };
        let mut decided = transaction::decided(command, verdict, limits);
        extension::revise_collections(&mut decided, shared.feature_version);
        let command = Command::decode(&decided).expect("encoded just now");
        self.submit_marked(shared, now, &Request { command: &decided, ..*request }, &command)
    }

    pub(in crate::group) fn submit_write(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: Command<'_>,
    ) -> Result<Submitted, Refusal> {
        self.submit_measured(shared, now, request, command, None)
    }

    /// As [`Leading::submit_write`]. `measured` is the growth of a write that has run on a draft.
    pub(super) fn submit_measured(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: Command<'_>,
        measured: Option<usize>,
    ) -> Result<Submitted, Refusal> {
        if request.level == Level::Decided && proposed::is_apt(&command) {
            return self.submit_proposal(shared, now, request, &command);
        }
        let applied = self.replica.applied.index;
        let padded = || self.leader.paddings.growth_of(applied, &command);
        let (growth, pads) = measured.map_or_else(padded, |growth| (growth, false));
        self.room(shared).check_for(&command, growth, 0)?;
        if self.pin_keys(shared, now, &command).is_err() {
            return Ok(Submitted::LogFull);
        }
        if command.patience_ns() > 0 {
            let Parts { mut log, mut waiters, wait_queues, .. } = self.split(shared, now);
            return wait_queues.submit(&mut log, &mut waiters, request, &command);
        }
        if command.op == Op::LeaseRenew && self.renew(shared, now, request.token, command.value) {
            return Ok(Submitted::Taken);
        }
        let patch = leader_patch(shared, &command);
        let body: &[&[u8]] = match &patch {
            None => &[request.command],
            Some((at, bytes)) => &[&request.command[..at.start], bytes, &request.command[at.end..]],
        };
        let entry = NewEntry::command(request.slot, body, growth);
        if self.append_request(shared, now, (request, &command), &entry).is_err() {
            return Ok(Submitted::LogFull);
        }
        self.leader.clock.record_appended(self.replica, request.slot, &command);
        if pads {
            let Leader { paddings, uncommitted, .. } = &mut *self.leader;
            paddings.record(uncommitted, [applied, self.replica.log.last()], &command);
        }
        if gives_up_lease(&command) {
            shared.eviction.uses.record_staged(&self.replica.state, request.slot, &command);
            if !self.leader.wait_queues.is_empty() {
                self.call_first(shared, now, Awaited::Lease(request.slot, command.routing_key().to_vec()));
            }
        }
        Ok(Submitted::Taken)
    }

    /// As [`Leading::append_write`], and records the deadlines that the write may set.
    #[inline(always)]
    fn append_request(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (request, command): (&Request<'_>, &Command<'_>),
        entry: &NewEntry<'_>,
    ) -> Result<(), LogFull> {
        let id = self.append_write(shared, now, (request.token, request.level), entry)?;
        // Log memory is never cached. This arrives while other groups are served.
        self.replica.log.prefetch_for_append(&shared.pool);
        if command.may_set_deadline() {
            let at = (request.slot, self.leader.clock.log_time(now));
            self.leader.clock.record_tick(command);
            self.leader.expiry.record_write(&self.leader.clock, &self.replica.state, id.index, at, command);
        }
        Ok(())
    }

    /// Appends the entry of a write, and answers the request or has it wait, as its level asks.
    #[inline(always)]
    pub(super) fn append_write(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (token, level): (Token, Level),
        entry: &NewEntry<'_>,
    ) -> Result<EntryId, LogFull> {
        let id = self.append_for(shared, now, token, entry)?;
        match level {
            Level::Accepted => shared.outputs.reply(token, Ended::Accepted { id }),
            Level::Commit | Level::Coherent | Level::Sink | Level::Restored | Level::Decided => {
                self.waiters(shared).await_commit(now, id.index, token);
                if level == Level::Coherent {
                    self.leader.waiting.mark_coherent();
                }
            }
        }
        Ok(id)
    }

    /// Submits, in the place of a write, the command that proposes it: it takes effect later, once it is settled.
    #[cold]
    fn submit_proposal(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
    ) -> Result<Submitted, Refusal> {
        // The database gets the row before the key has its deadline. For read-through keys, `pin_keys` sets the clock.
        if self.leader.clock.lacks_key_clock(self.replica, request.slot, command)
            && !shared.read_through.concerns(command)
            && self.appender(shared, now).log_wall_clock().is_err()
        {
            return Ok(Submitted::LogFull);
        }
        let mut write = request.command.to_vec();
        if let Some((at, bytes)) = leader_patch(shared, command) {
            write[at].copy_from_slice(&bytes);
        }
        let mut proposal = Vec::new();
        proposed::proposing(command, &write).encode_into(&mut proposal);
        let command = Command::decode(&proposal).expect("encoded just now");
        let request = Request { command: &proposal, ..*request };
        self.submit_now(shared, now, &request, &Classified::of(&command), &mut WatchScan::default())
    }

    #[inline(always)]
    fn check_serving(&self, shared: &Shared) -> Result<(), Refusal> {
        if matches!(*self.leader.replication.status(), Status::Serving { .. }) {
            return Ok(());
        }
        let group = self.config.group;
        match self.leader.replication.verdict(&shared.links, self.config) {
            Verdict::Founded => Ok(()),
            Verdict::Waiting { have, need } => Err(Refusal::NoQuorum { group, have, need }),
            Verdict::Refused { earlier, witnesses } => {
                let missing = ReplicaId { node: self.config.leader, incarnation: earlier };
                Err(Refusal::Unavailable { group, missing, witnesses })
            }
        }
    }

    pub(in crate::group) fn submit_read(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
    ) -> Result<Submitted, Refusal> {
        let is_leased = self.check_lease(shared, now, now);
        let after = request.after.min(self.replica.log.last());
        let may_read = self.leader.replication.may_read(self.replica.commit) && !self.replica.state.is_mid_entry();
        let confirms_itself = || matches!(QuorumCommand::of(command), Some(QuorumCommand::Get { .. }));
        // It follows its connection's requests in flight, and those may miss.
        let follows_misses = request.after > after && shared.read_through.is_enabled();
        if may_read && (is_leased || confirms_itself()) && after <= self.replica.applied.index && !follows_misses {
            self.answer_read(shared, (now, self.leader.clock.log_time(now)), request.token, command, request.level);
            return Ok(Submitted::Taken);
        }
        self.check_quorum(shared)?;
        shared.waiting.check(Limit::All)?;
        let command = self.leader.waiting.reads().copy(request.command);
        let waiter = Waiter::new(Kind::Read, request.token, shared.deadline(now)).with_command(command, request.level);
        let (key, time) = (self.admit(shared, waiter), self.leader.clock.log_time(now));
        self.leader.waiting.reads().push(WaitingRead { key, after, since: now, time, follows_misses });
        Ok(Submitted::Taken)
    }

    /// Leaves a woken read to the next turns, because this one has produced enough answers.
    pub(in crate::group) fn defer_read(&mut self, shared: &mut Shared, now: Instant, woken: Waiter) {
        let waiter =
            Waiter::new(Kind::Read, woken.token, shared.deadline(now)).with_command(woken.command, woken.level);
        let (key, time) = (self.admit(shared, waiter), self.leader.clock.log_time(now));
        let read = WaitingRead { key, after: LogIndex(0), since: now, time, follows_misses: false };
        self.leader.waiting.reads().push(read);
        self.leader.has_ready_reads = true;
    }

    /// Answers a read from the applied state. `time` decides which keys have expired.
    pub(in crate::group) fn answer_read(
        &mut self,
        shared: &mut Shared,
        (now, time): (Instant, LogTime),
        token: Token,
        command: &Command<'_>,
        level: Level,
    ) {
        if shared.read_through.misses(&self.replica.state, command) {
            return self.loader(shared, now).park_miss(Read { token, level, command }, time, Rank::Free);
        }
        if (self.replica.state.has_events()
            && self.try_read_ahead(shared, now, Read { token, level, command }, Emissions::resume_ahead))
            || self.park_read(shared, now, Read { token, level, command })
        {
            return;
        }
        if let Some(QuorumCommand::Get { key, options }) = QuorumCommand::of(command) {
            return self.quorums(shared, now).begin_read(token, level, key, options);
        }
        // A pending request's status uses the last logged time, because the next leader's clock may be behind this
        // one's. So do listings, which skip expired items.
        let is_logged =
            matches!(command.op, Op::RequestInfo | Op::Scan | Op::Keys | Op::Count | Op::RandomKey | Op::PendingList);
        let time =
            if is_logged { self.replica.time } else { self.leader.clock.read_time(self.replica, now, time, command) };
        if planted::is(planted::common::UNCOMMITTED_READ) && self.answer_uncommitted(shared, token, command) {
            return;
        }
        let bytes_max = shared.settings.answer_bytes_max;
        if level == Level::Coherent && self.leader.coherence.is_ahead(self.readers, self.replica, &shared.pool, command)
        {
            let mut answer = Vec::new();
            AnswerSink::bounded(&mut answer, bytes_max, |answer| {
                read(self.replica, &shared.pool, time, command, answer)
            });
            let applied = self.replica.applied;
            return self.waiters(shared).hold_read(token, applied, answer);
        }
        let (replica, Shared { outputs, pool, .. }) = (&*self.replica, shared);
        outputs.done(token, |out| {
            AnswerSink::bounded(out, bytes_max, |answer| read(replica, pool, time, command, answer));
            replica.applied
        });
    }

    /// Planted bug 4: answers a read with the last value that was appended, committed or not.
    fn answer_uncommitted(&self, shared: &mut Shared, token: Token, command: &Command<'_>) -> bool {
        let mut found = None;
        self.replica.visit_uncommitted(&shared.pool, |entry| {
            let write = Command::decode(entry.body()).ok();
            if let Some(write) = write.filter(|write| write.op == Op::Set && write.key == command.key) {
                found = Some((write.value.to_vec(), entry.id()));
            }
        });
        let Some((value, id)) = found.filter(|_| command.op == Op::Get) else { return false };
        shared.outputs.answer(token, id, |answer| answer.bulk(&value));
        true
    }

    /// Appends the entry of a request, with its serial if it has one.
    #[inline(always)]
    pub(super) fn append_for(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        token: Token,
        entry: &NewEntry<'_>,
    ) -> Result<EntryId, LogFull> {
        let serial = shared.serials.of(token);
        if serial.is_some() {
            self.append_serial(shared, now, entry, serial)
        } else {
            self.appender(shared, now).append(entry)
        }
    }

    #[inline(never)]
    fn append_serial(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        entry: &NewEntry<'_>,
        serial: Serial,
    ) -> Result<EntryId, LogFull> {
        self.appender(shared, now).append_serial(entry, serial)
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

    /// Submits a command that is, carries or settles a quorum write.
    #[inline(never)]
    fn submit_quorum_write(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: Command<'_>,
        quorum: WriteQuorum,
    ) -> Result<Submitted, Refusal> {
        let Request { token, level, .. } = *request;
        let is_inquiry = shared.serials.of(token).is_inquiry();
        let plan = match self.quorums(shared, now).plan_write(NewWrite { op: command.op, level, quorum, is_inquiry }) {
            Ok(Some(plan)) => plan,
            Ok(None) => return self.submit_write(shared, now, request, command),
            Err(error) => {
                self.quorums(shared, now).reject(token, error);
                return Ok(Submitted::Taken);
            }
        };
        let growth = self.room(shared).check(&command)?;
        if self.pin_keys(shared, now, &command).is_err() {
            return Ok(Submitted::LogFull);
        }
        let body = [request.command];
        let entry = NewEntry::command(request.slot, &body, growth);
        let Ok(id) = self.append_for(shared, now, token, &entry) else { return Ok(Submitted::LogFull) };
        self.quorums(shared, now).await_write(token, id, plan);
        Ok(Submitted::Taken)
    }

    /// Serves a read from the pending events, or blocks it behind them. Returns whether it did either.
    #[inline(never)]
    fn try_read_ahead(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        read: Read<'_>,
        serve: fn(&mut Emissions, &Appender<'_>, &mut Waiters<'_>, Read<'_>) -> Ahead,
    ) -> bool {
        let Parts { log, mut waiters, emissions, wait_queues, .. } = self.split(shared, now);
        match serve(emissions, &log, &mut waiters, read) {
            Ahead::Stored => return false,
            Ahead::Ended => {}
            Ahead::Blocks(topic) => wait_queues.park(&mut waiters, now, read, topic),
        }
        true
    }

    /// Answers or blocks a new read, if it would otherwise wait only for an emit entry. Returns whether it did.
    #[inline]
    fn try_submit_ahead(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
    ) -> bool {
        self.replica.state.misses_events(request.slot, command)
            && request.after <= self.replica.applied.index
            && TailRead::of(command).is_some()
            && !self.may_have_overdue(now)
            && self.check_lease(shared, now, now)
            && self.try_read_ahead(
                shared,
                now,
                Read { token: request.token, level: request.level, command },
                Emissions::read_ahead,
            )
    }

    #[cold]
    pub(super) fn answer_obstacle(&self, shared: &mut Shared, token: Token, obstacle: &Obstacle) -> Submitted {
        shared.outputs.answer(token, self.replica.applied, |answer| answer.error(&obstacle.to_string()));
        Submitted::Taken
    }
}

/// Returns the field of an encoded write that the leader fills in, with its bytes.
fn leader_patch(shared: &Shared, command: &Command<'_>) -> Option<(Range<usize>, [u8; 8])> {
    match limit_at(command) {
        Some(at) => Some((at, (shared.settings.value_bytes_max as u64).to_le_bytes())),
        None => extension::reply_limit(command, shared.feature_version, shared.settings.answer_bytes_max / 2)
            .or_else(|| extension::revision(command, shared.feature_version)),
    }
}

/// Answers a read from what is applied; what has changed is in the log.
fn read(replica: &Replica, pool: &Pool, time: LogTime, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    if command.op != Op::Touched {
        return replica.state.read(time, command, answer);
    }
    let mut invalidations = Vec::new();
    let (after, applied) = (LogIndex(u64::try_from(command.number).unwrap_or(0)), replica.applied.index);
    if after != applied {
        caches::encode_invalidations(replica, pool, (after, applied), Audience::Client, &mut invalidations);
    }
    answer.bulk(&invalidations);
}
