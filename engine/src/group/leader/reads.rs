//! How a leader answers a read whose turn has come, or has it wait.

use super::applying::ANSWER_BYTES_PER_TURN;
use super::borrows::{Appender, Parts, Read, Waiters};
use super::emissions::{Ahead, Emissions};
use super::read_through::Rank;
use crate::base::ids::LogIndex;
use crate::base::planted;
use crate::base::time::{Instant, LogTime};
use crate::group::cache::touched::Audience;
use crate::group::output::{Refusal, Token};
use crate::group::reads::caches;
use crate::group::waiting::{Kind, Limit, Waiter, WaitingRead};
use crate::group::{Leading, Level, Request, Shared, Submitted};
use crate::machine::answer::AnswerSink;
use crate::machine::collections::TailRead;
use crate::machine::command::{Command, Op};
use crate::machine::extension::quorum::QuorumCommand;
use crate::storage::replica::Replica;
use crate::util::sync::pool::Pool;

impl Leading<'_> {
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
            self.answer_read(
                shared,
                now,
                self.leader.clock.log_time(now),
                Read { token: request.token, level: request.level, command },
            );
            return Ok(Submitted::Taken);
        }
        self.room(shared).check_quorum()?;
        shared.waiting.check(Limit::All)?;
        let command = self.leader.waiting.reads().copy(request.command);
        let waiter = Waiter::new(Kind::Read, request.token, shared.deadline(now)).with_command(command, request.level);
        let (key, time) = (self.waiters(shared).admit(waiter), self.leader.clock.log_time(now));
        self.leader.waiting.reads().push(WaitingRead { key, after, since: now, time, follows_misses });
        Ok(Submitted::Taken)
    }

    /// Answers the reads that may be answered now: all under a lease, and otherwise those that arrived before its end.
    pub(in crate::group) fn serve_reads(&mut self, shared: &mut Shared, now: Instant) {
        self.leader.has_ready_reads = false;
        if !self.leader.waiting.has_reads()
            || !self.leader.replication.may_read(self.replica.commit)
            || self.replica.state.is_mid_entry()
        {
            return;
        }
        let lease_end = self.leader.replication.lease_end(self.config, &shared.settings, now);
        let is_leased = now < lease_end || planted::is(planted::common::READ_WITHOUT_LEASE);
        let mut covered = if is_leased { Instant(u64::MAX) } else { lease_end };
        while let Some(read) = self.leader.waiting.reads().take_ready(self.replica.applied.index, covered) {
            let Some(waiter) = self.waiters(shared).take(read.key) else { continue };
            let command = waiter.decoded();
            let level = if waiter.level == Level::Coherent { Level::Coherent } else { Level::Commit };
            // Since the lease has ended, a successor may have extended a deadline that has passed here.
            let time = if is_leased {
                self.leader.clock.log_time(now)
            } else {
                read.time.min(self.leader.clock.time_at(read.since))
            };
            let due = Read { token: waiter.token, level, command: &command };
            if read.follows_misses && self.leader.read_through.has_miss_beside(&command) {
                self.loader(shared, now).park_miss(due, time, Rank::InOrder);
            } else {
                self.answer_read(shared, now, time, due);
            }
            self.leader.waiting.reads().recycle(waiter.command);
            if planted::is(planted::quorum::ARRIVAL_COVERED) {
                covered = Instant(u64::MAX);
            }
            if shared.outputs.answer_bytes() > ANSWER_BYTES_PER_TURN {
                // The answers together could exhaust memory, so let the host drain these first.
                self.leader.has_ready_reads = self.leader.waiting.has_reads();
                return;
            }
        }
        if !is_leased && self.leader.waiting.has_reads() {
            self.leader.replication.request_lease_for_read(shared, now);
        }
    }

    /// Leaves a woken read to the next turns, because this one has produced enough answers.
    pub(in crate::group) fn defer_read(&mut self, shared: &mut Shared, now: Instant, woken: Waiter) {
        let waiter =
            Waiter::new(Kind::Read, woken.token, shared.deadline(now)).with_command(woken.command, woken.level);
        let (key, time) = (self.waiters(shared).admit(waiter), self.leader.clock.log_time(now));
        let read = WaitingRead { key, after: LogIndex(0), since: now, time, follows_misses: false };
        self.leader.waiting.reads().push(read);
        self.leader.has_ready_reads = true;
    }

    /// Answers a read from the applied state. `time` decides which keys have expired.
    pub(in crate::group) fn answer_read(&mut self, shared: &mut Shared, now: Instant, time: LogTime, read: Read<'_>) {
        let Read { token, level, command } = read;
        if shared.read_through.misses(&self.replica.state, command) {
            return self.loader(shared, now).park_miss(read, time, Rank::Free);
        }
        if (self.replica.state.has_events() && self.try_read_ahead(shared, now, read, Emissions::resume_ahead))
            || self.park_read(shared, now, read)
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
        if planted::is(planted::common::UNCOMMITTED_READ) && answer_uncommitted(self.replica, shared, token, command) {
            return;
        }
        let bytes_max = shared.settings.answer_bytes_max;
        if level == Level::Coherent && self.leader.coherence.is_ahead(self.readers, self.replica, &shared.pool, command)
        {
            let mut answer = Vec::new();
            AnswerSink::bounded(&mut answer, bytes_max, |answer| {
                read_applied(self.replica, &shared.pool, time, command, answer)
            });
            let applied = self.replica.applied;
            return self.waiters(shared).hold_read(token, applied, answer);
        }
        let (replica, Shared { outputs, pool, .. }) = (&*self.replica, shared);
        outputs.done(token, |out| {
            AnswerSink::bounded(out, bytes_max, |answer| read_applied(replica, pool, time, command, answer));
            replica.applied
        });
    }

    /// Answers or blocks a new read, if it would otherwise wait only for an emit entry. Returns whether it did.
    #[inline]
    pub(super) fn try_submit_ahead(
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
}

/// Answers a read from what is applied; what has changed is in the log.
fn read_applied(replica: &Replica, pool: &Pool, time: LogTime, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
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

/// Planted bug 4: answers a read with the last value that was appended, committed or not.
fn answer_uncommitted(replica: &Replica, shared: &mut Shared, token: Token, command: &Command<'_>) -> bool {
    let mut found = None;
    replica.visit_uncommitted(&shared.pool, |entry| {
        let write = Command::decode(entry.body()).ok();
        if let Some(write) = write.filter(|write| write.op == Op::Set && write.key == command.key) {
            found = Some((write.value.to_vec(), entry.id()));
        }
    });
    let Some((value, id)) = found.filter(|_| command.op == Op::Get) else { return false };
    shared.outputs.answer(token, id, |answer| answer.bulk(&value));
    true
}
