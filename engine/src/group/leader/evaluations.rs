//! Runs the requests of the [queue](super::queue): it asks each feature what the first one must still wait for, evaluates it, and
//! appends its effects.

use core::cell::LazyCell;
use core::time::Duration;
use std::collections::BTreeSet;

use super::admission::{LARGE_COMMAND_BYTES_MAX, broken_limit};
use super::borrows::Parts;
use super::instance_repair::awaited_by_resume;
use super::queue::{Batch, Passing, Queued, Step, order_of};
use crate::base::ids::{EntryId, LogIndex, Slot};
use crate::base::planted::{self, collections as bugs};
use crate::base::scheduler::{Budget, DEFAULT_STEPS};
use crate::base::time::Instant;
use crate::group::output::{Ended, Refusal};
use crate::group::waiting::Waiter;
use crate::group::{Leading, Level, Request, Shared, Submitted};
use crate::machine::answer::Answer;
use crate::machine::classified::Classified;
use crate::machine::collections::stated_len;
use crate::machine::collections::waiting::{Attempt, Hints, is_give_back};
use crate::machine::command::{Command, items};
use crate::machine::extension::evaluation::{Draft, Evaluated, Limits, Scope};
use crate::machine::extension::transaction::{self, Verdict};
use crate::storage::replica::Awaited;

/// A longer reply without effects is not logged, but waits until it can be answered as a read.
const LOGGED_READ_BYTES_MAX: usize = 64 << 10;

/// What even the shortest evaluation costs.
const SETUP_STEPS: usize = 4;

impl Leading<'_> {
    /// Has the first request wait for the writes in flight to the keys that it watches, or for the due timers of its instance.
    fn await_entry(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Classified<'_>,
        queued: &mut Queued,
    ) -> Result<Option<Step>, Refusal> {
        let (command, inner) = (request.command, request.inner());
        if let Some(step) = self.await_events(shared, now, queued.slot, queued.after, command) {
            return Ok(Some(step));
        }
        let waited = now.since(queued.since);
        match self.replica.awaited_by_watches(&shared.pool, queued.slot, command, &mut queued.scan) {
            Some(Awaited::Entry(index)) => Ok(Some(Step::Wait(Some(index)))),
            Some(Awaited::Database) => {
                self.leader.queue.await_database(waited)?;
                self.leader.replication.keep_lease(shared, self.config, now);
                Ok(Some(Step::Wait(None)))
            }
            None => {
                // A slow group logs one step after another. A later step matters only if, without it, the wall time of
                // the applied state is before the request's arrival.
                if let Some(last) = self.timers().awaited_clock(inner) {
                    let is_behind =
                        Duration::from_nanos(self.leader.clock.unapplied_downtime_ns(&self.replica.state)) > waited;
                    let awaited = if is_behind { last } else { queued.last_before };
                    if awaited > self.replica.applied.index {
                        return Ok(Some(Step::Wait(Some(awaited))));
                    }
                }
                if let Some(index) = awaited_by_resume(self.replica, &shared.pool, queued.slot, command) {
                    return Ok(Some(Step::Wait(Some(index))));
                }
                let at = self.timers().call_time(now, queued.since, queued.slot, inner);
                let backlog = self.timers().backlog(at, queued.slot, inner);
                let Some(backlog) = backlog else { return Ok(None) };
                let Parts { mut log, expiry, scheduler, .. } = self.split(shared, at);
                let fired = expiry.fire_timers(&mut log, scheduler, queued.slot, backlog);
                Ok(Some(fired.map_or(Step::LogFull, |index| Step::Wait(Some(index)))))
            }
        }
    }

    /// Runs queued requests until one has to wait, or the budget is spent. After [`Submitted::LogFull`], call it again with the
    /// same batch.
    pub(in crate::group) fn run_queued(&mut self, shared: &mut Shared, now: Instant, batch: &mut Batch) -> Submitted {
        let mut passing = Passing::default();
        self.leader.queue.restore_drafts(self.replica.log.last(), batch);
        while let Some(key) = self.leader.queue.next(&self.leader.waiting, &shared.serials, &mut passing)
            && let Some(waiter) = self.waiters(shared).take(key)
            && let Some(mut queued) = self.leader.queue.remove(key, &waiter)
        {
            let has_begun = batch.evaluated.is_some() || queued.slicing.is_suspended();
            let missing = if has_begun { None } else { self.room(shared).awaited_by(&waiter, queued.growth) };
            self.leader.queue.set_running(Some(queued.since));
            let step = match missing {
                Some(growth) => Ok(self.await_room(shared, now, growth)),
                None => self.run(shared, now, &waiter, &mut queued, batch),
            };
            self.leader.queue.set_running(None);
            let (awaited, submitted) = match step {
                Ok(Step::Done) => {
                    shared.evaluations.buffers.recycle([waiter.command]);
                    if self.try_pause(shared, now, batch, passing.position()) {
                        break;
                    }
                    continue;
                }
                Ok(Step::AwaitLoad) => {
                    let (position, command_len) = (passing.position(), waiter.command.len());
                    passing.record_waiting(order_of(&shared.serials, &waiter));
                    queued.key = self.waiters(shared).admit(waiter);
                    self.leader.queue.put_aside(position, queued, command_len);
                    continue;
                }
                Ok(Step::Wait(awaited)) => (awaited, Submitted::Taken),
                Ok(Step::LogFull) => (Some(LogIndex(0)), Submitted::LogFull),
                Err(refusal) => {
                    batch.drafts.discard(queued.slot);
                    shared.outputs.reply(waiter.token, Ended::Refused(refusal));
                    if self.try_pause(shared, now, batch, passing.position()) {
                        break;
                    }
                    continue;
                }
            };
            let command_len = waiter.command.len();
            queued.key = self.waiters(shared).admit(waiter);
            self.leader.queue.put_back(queued, command_len, awaited);
            return submitted;
        }
        Submitted::Taken
    }

    fn run(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        waiter: &Waiter,
        queued: &mut Queued,
        batch: &mut Batch,
    ) -> Result<Step, Refusal> {
        let (&Waiter { token, level, .. }, &Queued { slot, after, since, .. }) = (waiter, &*queued);
        let resumed = queued.slicing.resume(self.replica, &self.leader.replication, slot, batch);
        let is_fresh = resumed.is_none() && batch.evaluated.is_none();
        let command = waiter.decoded();
        let classified = &Classified::of(&command);
        if is_fresh && let Some(step) = self.await_entry(shared, now, classified, queued)? {
            return Ok(step);
        }
        let request = Request { token, group: self.config.group, slot, command: &waiter.command, level, after };
        let may_overtake = !queued.is_woken
            && !self.leader.queue.is_woken_next()
            && !self.leader.replication.is_closing()
            && self.leader.wait_queues.reservations().concern(slot, &command);
        // A read needs the lease of the present.
        let at =
            if command.op.is_write() { self.timers().call_time(now, since, slot, classified.inner()) } else { now };
        if is_fresh && let Some(step) = self.await_keys(shared, now, &request, &command, queued)? {
            return Ok(step);
        } else if !queued.is_evaluated && !may_overtake {
            return self.submit_now(shared, at, &request, classified, &mut queued.scan).map(Step::from);
        } else if let Some(evaluated) = batch.evaluated.take() {
            return self.append_effects(shared, queued.slicing.began(), &request, &command, evaluated, batch);
        } else if resumed.is_some() {
            // It has passed the checks below before its first slice.
        } else if queued.slicing.lacks_room(&shared.evaluations) {
            return Ok(self.continue_later(shared, now));
        } else if let Some(step) = self.prepare(shared, now, &request, &command, queued, batch)? {
            return Ok(step);
        } else if may_overtake && let Some(step) = self.yield_to_waiters(shared, now, slot, &command, batch) {
            return Ok(step);
        } else if !queued.is_evaluated
            || (transaction::within(&command).is_some()
                && self.replica.check_watches(&shared.pool, slot, &command, &mut queued.scan) == Verdict::Abort)
        {
            return self.submit_now(shared, at, &request, classified, &mut queued.scan).map(Step::from);
        }
        let partial = queued.slicing.begin_slice(now, resumed, &mut shared.evaluations.buffers);
        let (draft, began) = (batch.drafts.open(slot), queued.slicing.began());
        let mut evaluated = self.run_slice(shared, began, draft, &command, partial);
        if evaluated.is_unfinished() {
            queued.slicing.suspend(&shared.evaluations, self.replica.log.last(), slot, batch, evaluated);
            return Ok(self.continue_later(shared, now));
        }
        evaluated.take_undeclared_keys(&command, |key| shared.eviction.uses.record(key));
        if evaluated.is_out_of_memory {
            self.room(shared).check_plain_fit(&command)?;
        }
        queued.growth = self.room(shared).growth_to_await(&evaluated);
        if self.room(shared).lacks(queued.growth) {
            batch.drafts.discard(slot);
            return Ok(self.await_room(shared, now, queued.growth));
        }
        let is_empty_claim =
            Hints::of(&command).is_only_copy && matches!(Attempt::of(&evaluated.reply), Attempt::Nothing);
        if evaluated.spoils_draft || is_empty_claim {
            batch.drafts.discard(slot);
        }
        let is_settled = self.leader.queue.last_awaited(&self.leader.waiting, slot) <= self.replica.applied.index;
        let is_read = evaluated.is_read() || is_empty_claim;
        let is_long = evaluated.reply.len() > LOGGED_READ_BYTES_MAX.min(shared.settings.value_bytes_max);
        // If the reply to a write without effect were lost, it could not run again behind a later one of its connection.
        let later = || self.leader.queue.tokens_behind(&self.leader.waiting, slot);
        let needs_receipt = || command.op.is_write() && shared.serials.is_followed(token, shared.me.node, later());
        let may_answer = is_read && (is_empty_claim || is_long || !needs_receipt());
        if may_answer && ((is_settled && self.check_lease(shared, now, since)) || planted::is(bugs::ANSWERED_EARLY)) {
            self.answer_evaluated(shared, &request, &command, evaluated);
        } else if is_empty_claim || (is_read && is_long) {
            queued.is_read = true;
            return Ok(Step::Wait(Some(LogIndex(0))));
        } else {
            return self.append_effects(shared, began, &request, &command, evaluated, batch);
        }
        Ok(Step::Done)
    }

    /// Has a prepared request wait if blocked clients can be served from a key that it may take from.
    fn yield_to_waiters(
        &mut self,
        shared: &Shared,
        now: Instant,
        slot: Slot,
        command: &Command<'_>,
        batch: &mut Batch,
    ) -> Option<Step> {
        let (draft, mut has_expired) = (batch.drafts.open(slot), false);
        let must_wait = self.must_yield(shared, now, slot, command, |leading, condition| {
            let evaluated =
                leading.evaluate(shared, now, draft, condition, Evaluated::default(), &mut { Budget::UNLIMITED });
            has_expired |= !evaluated.is_read();
            matches!(Answer::read(&evaluated.reply), Some((Answer::Int(1..), _)))
        });
        if has_expired {
            // The draft has removed an overdue key, and the log has not.
            batch.drafts.discard(slot);
            return Some(Step::Wait(Some(LogIndex(0))));
        }
        must_wait.then_some(Step::Wait(None))
    }

    /// Returns what keeps a request from being evaluated now.
    fn prepare(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
        &Queued { is_read, since, .. }: &Queued,
        batch: &mut Batch,
    ) -> Result<Option<Step>, Refusal> {
        let applied = self.replica.applied.index;
        let is_early =
            planted::is(bugs::EVALUATED_BEFORE_VIEW) && !self.leader.replication.may_read(self.replica.commit);
        if !self.leader.replication.may_read(self.replica.commit) {
            let step = Step::Wait(Some(applied.next()).filter(|next| *next <= self.replica.log.last()));
            return Ok((!is_early).then_some(step));
        } else if self.may_have_overdue(now) && self.end_overdue(shared, now, request.slot, command)?.is_none() {
            return Ok(Some(Step::LogFull));
        }
        let downtime_ns = self.leader.clock.unapplied_downtime_ns(&self.replica.state);
        self.leader.queue.scan(self.replica, &shared.pool, batch, downtime_ns);
        let last = self.leader.queue.last_awaited(&self.leader.waiting, request.slot);
        let is_drafted = !is_read && batch.drafts.get_mut(request.slot).is_some_and(|draft| !draft.has_id_of(command));
        if last > applied && !is_drafted && !planted::is(bugs::SLOT_NOT_DRAINED) {
            return Ok(Some(Step::Wait(Some(last))));
        } else if is_read && !self.check_lease(shared, now, since) {
            self.leader.replication.ask(&shared.settings, now);
            return Ok(Some(Step::Wait(None)));
        }
        Ok(None)
    }

    fn evaluate(
        &self,
        shared: &Shared,
        now: Instant,
        draft: &mut Draft,
        command: &Command<'_>,
        partial: Evaluated,
        budget: &mut Budget,
    ) -> Evaluated {
        let (settings, evaluations) = (&shared.settings, &shared.evaluations);
        let time = self.leader.clock.log_time(now).after(self.leader.clock.unapplied_downtime_ns(&self.replica.state));
        let regular_max = settings.regular_bytes_max();
        // The key, the id and the heads around them.
        let framing_bytes = command.routing_key().len() + 256;
        let (used, draining) = (shared.used_bytes + shared.reserved_bytes, shared.draining_limit());
        // A refusal would lose what was popped.
        let memory_limit = if is_give_back(command) { draining } else { self.room(shared).memory_limit() };
        let limits = Limits {
            time: evaluations.time,
            entry_bytes: LARGE_COMMAND_BYTES_MAX.saturating_sub(framing_bytes),
            reply_bytes: regular_max.saturating_sub(framing_bytes),
            growth_bytes: memory_limit.saturating_sub(used).max(self.room(shared).obtainable_bytes()),
            draining_bytes: draining.saturating_sub(used),
            trimming_bytes: shared.trimming_limit(self.leader.replication.peers()).saturating_sub(used),
            working_bytes: shared.working_bytes(self.leader.replication.peers()),
            answer_bytes: settings.answer_bytes_max,
            value_bytes: settings.value_bytes_max,
        };
        let refusal = |write: &Command<'_>| {
            // An internal step holds a whole collection, except that of `PFMERGE`.
            let is_limited = |_: &Refusal| !write.is_internal() || stated_len(write).is_some();
            let too_large = broken_limit(settings, write).filter(is_limited).map(|it| it.to_string());
            let guarded = || evaluations.guard.as_ref()?(write);
            let refused = || shared.read_through.refusal(write).or_else(guarded);
            too_large.or_else(|| refused().map(str::to_owned))
        };
        let declared = LazyCell::new(|| {
            shared.read_through.needs(command).into_iter().map(|(key, _)| key).collect::<BTreeSet<_>>()
        });
        let may_be_unloaded = |key: &[u8]| shared.read_through.has(key) && !declared.contains(key);
        let scope = Scope {
            state: &self.replica.state,
            id: EntryId { epoch: self.leader.replication.epoch(self.config), index: self.replica.log.last().next() },
            time,
            wall_clock_ns: shared.wall_clock.map_or(time.0.cast_signed(), |clock| clock.unix_ns(now)),
            upgrade: shared.upgrade,
            limits,
            evaluator: evaluations.evaluator.as_deref(),
            refusal: &refusal,
            may_be_unloaded: &may_be_unloaded,
            counts_uses: shared.eviction.uses.is_enabled(),
        };
        draft.evaluate(&scope, command, partial, budget)
    }

    fn answer_evaluated(
        &mut self,
        shared: &mut Shared,
        request: &Request<'_>,
        command: &Command<'_>,
        evaluated: Evaluated,
    ) {
        if request.level == Level::Coherent
            && self.leader.coherence.is_ahead(self.readers, self.replica, &shared.pool, command)
        {
            let applied = self.replica.applied;
            return self.waiters(shared).hold_read(request.token, applied, evaluated.reply);
        }
        shared.outputs.done(request.token, |out| {
            out.extend_from_slice(&evaluated.reply);
            self.replica.applied
        });
        shared.evaluations.buffers.recycle(evaluated.into_buffers());
    }

    fn append_effects(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
        evaluated: Evaluated,
        batch: &mut Batch,
    ) -> Result<Step, Refusal> {
        let bytes = evaluated.encode(command, shared.evaluations.buffers.take());
        let effects = Command::decode(&bytes).expect("encoded just now");
        let (logged, growth) = (Request { command: &bytes, ..*request }, evaluated.growth_of(&effects));
        if let Submitted::LogFull = self.submit_measured(shared, now, &logged, effects, Some(growth))? {
            batch.evaluated = Some(evaluated);
            return Ok(Step::LogFull);
        }
        self.leader.queue.record_drafted(request.slot, self.replica.log.last());
        if planted::is(bugs::PUBLISHED_EARLY) {
            for (channel, message) in itertools::Itertools::tuples(items(&evaluated.messages)) {
                shared.outputs.publish(&[channel], message);
            }
        }
        shared.evaluations.buffers.recycle([bytes]);
        shared.evaluations.buffers.recycle(evaluated.into_buffers());
        Ok(Step::Done)
    }

    /// Has a request wait until eviction has made room for `growth` bytes.
    #[cold]
    fn await_room(&mut self, shared: &mut Shared, now: Instant, growth: usize) -> Step {
        let limit = self.room(shared).memory_limit();
        shared.eviction.ask_for_room(limit, growth);
        self.leader.replication.keep_lease(shared, self.config, now);
        Step::Wait(None)
    }

    /// Evaluates a request for one slice. The first does not depend on what the turn has left, or short requests would be suspended.
    #[inline]
    fn run_slice(
        &self,
        shared: &mut Shared,
        began: Instant,
        draft: &mut Draft,
        command: &Command<'_>,
        partial: Evaluated,
    ) -> Evaluated {
        let first_steps = (!partial.is_unfinished()).then(|| shared.evaluations.first_slice_steps());
        let mut budget = first_steps.map_or(*shared.scheduler.budget(), Budget::of_steps);
        let evaluated = self.evaluate(shared, began, draft, command, partial, &mut budget);
        let of_turn = shared.scheduler.budget();
        match first_steps {
            Some(steps) => _ = of_turn.spend(steps.saturating_sub(budget.steps_left()).saturating_add(SETUP_STEPS)),
            None => *of_turn = budget,
        }
        if !evaluated.is_unfinished() {
            of_turn.spend_bytes(evaluated.reply.len());
        }
        evaluated
    }

    /// Has a long request go on in the next turn.
    fn continue_later(&mut self, shared: &Shared, now: Instant) -> Step {
        self.leader.replication.keep_lease(shared, self.config, now);
        Step::Wait(Some(LogIndex(0)))
    }

    /// Accounts for a request that has left the queue at `position`. Returns whether the others wait for the next turn.
    ///
    /// They do after a long request, which has held up the leader's own writes.
    #[inline]
    fn try_pause(&mut self, shared: &mut Shared, now: Instant, batch: &mut Batch, position: usize) -> bool {
        let is_over = !shared.scheduler.budget().spend(1) || batch.has_sliced();
        if is_over && self.leader.queue.len() > 0 {
            self.pause(shared, now, batch, position);
        }
        is_over
    }

    #[cold]
    fn pause(&mut self, shared: &mut Shared, now: Instant, batch: &mut Batch, position: usize) {
        if batch.has_sliced() && self.leader.expiry.is_behind() {
            // The next request may be suspended before the sweep's job has a turn. If the log is full, the sweep backs off.
            let Parts { mut log, expiry, scheduler, .. } = self.split(shared, now);
            _ = expiry.end_due(&mut log, scheduler, DEFAULT_STEPS);
        }
        let downtime_ns = self.leader.clock.unapplied_downtime_ns(&self.replica.state);
        self.leader.queue.pause(self.replica, &shared.pool, batch, downtime_ns, position);
    }
}
