//! Gathers the facts for [read-through](super::read_through), and performs its decisions.
//!
//! A leader without read-through keys never allocates that state, so the frequent entry points return before they borrow it.

use super::NewEntry;
use super::applying::ANSWER_BYTES_PER_TURN;
use super::evaluations::Step;
use super::read_through::{
    Append, Corrected, Correction, Facts, Miss, Pinning, QueuedRequest, Rank, ReadDecision, ReadThrough,
    SharedReadThrough, Unpinning, WriteDecision, loads_first, not_loaded,
};
use crate::base::ids::LogIndex;
use crate::base::slots::slot_of;
use crate::base::time::{Instant, LogTime};
use crate::group::output::{Ended, Refusal, Token};
use crate::group::waiting::{Cause, Kind, Limit, Reply, Waiter, WaiterKey, WaitingList};
use crate::group::{Leading, Level, Request, Shared};
use crate::machine::classified::Classified;
use crate::machine::command::Command;
use crate::storage::log::LogFull;
use crate::storage::replica::WatchScan;

/// The disjoint borrows that one decision needs.
struct Parts<'a> {
    own: &'a mut ReadThrough,
    cpu: &'a mut SharedReadThrough,
    facts: Facts<'a>,
    waiting: &'a WaitingList,
}

impl Leading<'_> {
    /// See [`ReadThrough::request_keys`].
    pub(super) fn request_keys(&mut self, shared: &mut Shared, now: Instant, command: &Command<'_>) {
        let Parts { own, cpu, facts, .. } = self.read_through(shared, now);
        own.request_keys(cpu, &facts, command);
    }

    /// Returns what becomes of the first queued request, which arrived at `since`, unless it may run now.
    #[inline]
    pub(super) fn await_keys(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (request, command): (&Request<'_>, &Command<'_>),
        (since, is_evaluated): (Instant, bool),
    ) -> Result<Option<Step>, Refusal> {
        if !(is_evaluated || loads_first(command)) || !shared.read_through.concerns(command) {
            return Ok(None);
        }
        let queued = QueuedRequest { slot: request.slot, command, since, is_evaluated };
        Ok(Some(match self.prepare_read_through(shared, now, queued)? {
            WriteDecision::Run => return Ok(None),
            WriteDecision::Fail(text) => {
                self.answer_error(shared, request.token, &text);
                Step::Done
            }
            WriteDecision::Park => {
                let time = self.leader.clock.log_time(now);
                self.park_miss(shared, (now, time), (request.token, request.level), (command, Rank::Free));
                Step::Done
            }
            WriteDecision::AwaitLoad => {
                self.leader.replication.keep_lease(shared, self.config, now);
                Step::AwaitLoad
            }
            WriteDecision::AwaitDatabase => {
                self.leader.replication.keep_lease(shared, self.config, now);
                Step::Wait(None)
            }
            WriteDecision::AwaitEntry(index) => Step::Wait(index),
            WriteDecision::AwaitLogRoom => Step::LogFull,
        }))
    }

    /// Pins the read-through keys of a write that is about to be appended.
    #[inline]
    pub(super) fn pin_keys(&mut self, shared: &mut Shared, now: Instant, command: &Command<'_>) -> Result<(), LogFull> {
        if shared.read_through.is_enabled()
            && let Some(mut pass) = Pinning::of(&shared.read_through, command)
        {
            self.appender(shared, now).log_outage()?;
            if shared.read_through.has_expiring_rows() {
                // Without the key clock, a row would lose a deadline for which the write states no Unix time.
                self.appender(shared, now).log_wall_clock()?;
            }
            self.append_pass(shared, now, &mut |it| it.own.next_pin(it.cpu, &it.facts, &mut pass))?;
        }
        Ok(())
    }

    /// Has a read wait until its keys are known, and its turn has come.
    #[inline(never)]
    pub(super) fn park_miss(
        &mut self,
        shared: &mut Shared,
        (now, time): (Instant, LogTime),
        (token, level): (Token, Level),
        (read, rank): (&Command<'_>, Rank),
    ) {
        let room = shared.waiting.check(Limit::All);
        let Parts { own, cpu, facts, .. } = self.read_through(shared, now);
        match own.begin_miss(cpu, &facts, read, room) {
            Err(refusal) => shared.outputs.reply(token, Ended::Refused(refusal)),
            Ok(()) => {
                let (deadline, mut command) = (now.saturating_add(shared.settings.request_timeout), Vec::new());
                read.encode_into(&mut command);
                let key = self.admit(shared, Waiter::new(Kind::Miss, token, deadline).with_command(command, level));
                self.leader.read_through.park(key, Miss::new(read, rank, now, time));
            }
        }
    }

    pub(super) fn on_miss_failed(
        &mut self,
        shared: &mut Shared,
        key: WaiterKey,
        waiter: &Waiter,
        cause: Cause,
    ) -> Reply {
        self.leader.read_through.forget_miss(key);
        let Cause::Timeout(_) = cause else { return Reply::Default };
        self.answer_error(shared, waiter.token, &not_loaded());
        Reply::Sent
    }

    /// Logs the loaded rows, and unpins the missing keys that no request waits for.
    ///
    /// # Errors
    /// The log has no room. The next alarm makes some.
    #[inline]
    pub(super) fn advance_loads(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        if self.leader.read_through.existing_mut().is_none() {
            return Ok(());
        }
        self.append_rows(shared, now)?;
        let Parts { own, facts, .. } = self.read_through(shared, now);
        let mut unheld = own.unheld_keys(&facts);
        self.append_pass(shared, now, &mut |it| unheld.next_entry(&it.facts))
    }

    /// Answers the reads whose keys have arrived, and sets the alarm for all that still waits.
    #[inline]
    pub(super) fn end_read_through_turn(&mut self, shared: &mut Shared, now: Instant) {
        if self.leader.read_through.existing_mut().is_some() {
            self.resume_misses(shared, now);
            let Parts { own, facts, .. } = self.read_through(shared, now);
            own.schedule_poll(&facts);
        }
    }

    /// Returns `false` if the correction has to wait.
    pub(in crate::group) fn try_correct(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        correction: Correction<'_>,
    ) -> Result<bool, LogFull> {
        let Parts { own, cpu, facts, .. } = self.read_through(shared, now);
        match own.correct(cpu, &facts, correction) {
            Corrected::Now => Ok(true),
            Corrected::By(append) => self.append_decided(shared, now, append).map(|()| true),
            Corrected::Later => Ok(false),
        }
    }

    /// Unpins the keys whose writes the database has.
    pub(in crate::group) fn unpin_stored(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        mut pass: Unpinning<'_>,
    ) -> Result<(), LogFull> {
        let result = self.append_pass(shared, now, &mut |it| it.own.next_unpinning(it.cpu, &it.facts, &mut pass));
        *shared.scheduler.budget() = pass.budget();
        result
    }

    #[inline(never)]
    fn read_through<'a>(&'a mut self, shared: &'a mut Shared, now: Instant) -> Parts<'a> {
        let leader = &mut *self.leader;
        let facts = Facts {
            now,
            settings: &shared.settings,
            config: self.config,
            replica: self.replica,
            pool: &shared.pool,
            uncommitted_bytes: leader.uncommitted.bytes,
            may_read: leader.replication.may_read(self.replica.commit),
            is_closing: leader.replication.is_closing(),
            has_queued: leader.evaluations.len() > 0,
            has_suspended_script: leader.evaluations.is_suspended(),
            may_make_room: shared.eviction.may_make_room(),
            has_answer_room: shared.outputs.answer_bytes() <= ANSWER_BYTES_PER_TURN,
        };
        Parts { own: &mut leader.read_through, cpu: &mut shared.read_through, facts, waiting: &leader.waiting }
    }

    /// Appends the entries of a pass. Each is decided on the facts after the one before.
    fn append_pass(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        next: &mut dyn FnMut(Parts<'_>) -> Option<Append>,
    ) -> Result<(), LogFull> {
        while let Some(append) = next(self.read_through(shared, now)) {
            self.append_decided(shared, now, append)?;
        }
        Ok(())
    }

    fn append_decided(&mut self, shared: &mut Shared, now: Instant, append: Append) -> Result<(), LogFull> {
        self.appender(shared, now).append(&NewEntry::command(append.slot(), &[append.entry().as_bytes()], 0))?;
        let Parts { own, cpu, facts, .. } = self.read_through(shared, now);
        own.on_appended(cpu, &facts, append);
        Ok(())
    }

    /// Logs the loaded rows in order, as far as there is room.
    fn append_rows(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        let oldest_queued = self.leader.evaluations.oldest_arrival();
        let Parts { own, facts, .. } = self.read_through(shared, now);
        own.prune(&facts, oldest_queued);
        loop {
            let Parts { own, facts, .. } = self.read_through(shared, now);
            let Some(row) = own.take_row(&facts) else { return Ok(()) };
            let (command, body) = (row.entry().command(), [row.entry().as_bytes()]);
            match self.room(shared).check_entry(&command) {
                Ok(growth) => {
                    match self.appender(shared, now).append(&NewEntry::command(slot_of(command.key), &body, growth)) {
                        Ok(id) => self.leader.read_through.on_row_appended(row, id.index),
                        Err(full) => {
                            self.leader.read_through.put_back(row);
                            return Err(full);
                        }
                    }
                }
                Err(refusal) => {
                    if let Some(growth) = self.room(shared).missing_for_entry(&command, Level::Commit) {
                        let limit = self.room(shared).memory_limit();
                        shared.eviction.ask_for_room(limit, growth);
                        // The group then has each turn, in which the row asks again.
                        shared.evaluations.add_group(self.config.group);
                    }
                    let Parts { own, facts, .. } = self.read_through(shared, now);
                    if own.on_row_refused(&facts, row, refusal).is_break() {
                        return Ok(());
                    }
                }
            }
        }
    }

    fn prepare_read_through(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: QueuedRequest<'_>,
    ) -> Result<WriteDecision, Refusal> {
        let Parts { own, cpu, facts, .. } = self.read_through(shared, now);
        let mut pass = own.begin_preparation(cpu, &facts, request);
        if pass.has_keys() && self.may_have_overdue(now) {
            match self.end_overdue(shared, now, request.slot, request.command)? {
                None => return Ok(WriteDecision::AwaitLogRoom),
                Some(end) if end > self.replica.applied.index => return Ok(WriteDecision::AwaitEntry(Some(end))),
                Some(_) => {}
            }
        }
        while self.append_pass(shared, now, &mut |it| it.own.prepare_keys(it.cpu, &it.facts, &mut pass)).is_err() {
            pass.on_log_full();
        }
        let Parts { cpu, facts, .. } = self.read_through(shared, now);
        Ok(pass.decide(cpu, &facts))
    }

    /// Ends the parked reads that need not wait any longer.
    fn resume_misses(&mut self, shared: &mut Shared, now: Instant) {
        let Parts { own, facts, .. } = self.read_through(shared, now);
        for _ in 0..own.begin_miss_review(&facts) {
            let Parts { own, cpu, facts, waiting } = self.read_through(shared, now);
            let Some((key, miss)) = own.take_miss() else { break };
            let Some(waiter) = waiting.get(key) else { continue };
            let Some(decision) = own.review_miss(cpu, &facts, &miss, &waiter.decoded()) else {
                own.park(key, miss);
                continue;
            };
            let waiter = self.take_waiter(shared, key).expect("found just now");
            match decision {
                ReadDecision::Fail(text) => self.answer_error(shared, waiter.token, &text),
                ReadDecision::Register { .. } if self.try_requeue_watch(shared, now, &waiter) => {}
                ReadDecision::Answer(time) | ReadDecision::Register { or_answer: Some(time) } => {
                    self.answer_read(shared, (now, time), waiter.token, &waiter.decoded(), waiter.level);
                }
                ReadDecision::Register { or_answer: None } => {
                    let key = self.admit(shared, waiter);
                    self.leader.read_through.park(key, miss);
                }
            }
        }
    }

    /// Queues a `WATCH` for its registration, or refuses it. Returns `false` if it is only to be answered.
    fn try_requeue_watch(&mut self, shared: &mut Shared, now: Instant, waiter: &Waiter) -> bool {
        let (&Waiter { token, level, .. }, watch) = (waiter, waiter.decoded());
        let (group, slot) = (self.config.group, slot_of(watch.routing_key()));
        let request = Request { token, group, slot, command: &waiter.command, level, after: LogIndex(0) };
        let scan = &mut WatchScan::default();
        let Some(needs) = self.must_queue(shared, now, &request, &Classified::of(&watch), scan) else { return false };
        if let Err(refusal) = self.enqueue(shared, now, (&request, &watch), needs, *scan) {
            shared.outputs.reply(token, Ended::Refused(refusal));
        }
        true
    }

    /// Answers a request that has had no effect. A [`Refusal`] could not carry the database's message.
    fn answer_error(&self, shared: &mut Shared, token: Token, text: &str) {
        shared.outputs.answer(token, self.replica.applied, |answer| answer.error(text));
    }
}
