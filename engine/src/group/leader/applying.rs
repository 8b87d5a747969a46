//! The leader applies committed entries and answers their waiters.
//!
//! # Invariants
//! *Single reply*: a waiter completes exactly once: applying its entry either answers it or returns it to its wait queue.
//!
//! # Time and units
//! The read lease uses the leader's monotonic clock.

use super::Leader;
use crate::base::ids::LogIndex;
use crate::base::planted::{self, coherence};
use crate::base::time::Instant;
use crate::group::output::OutputQueue;
use crate::group::reads::readers::HeldAnswer;
use crate::group::waiting::{SharedWaiting, WaitingList};
use crate::group::{Allowance, Leading, Shared};
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::extension::transaction;
use crate::machine::state::State;
use crate::protocol::entry::Entry;
use crate::storage::replica::{Stop, apply};

/// Bytes of answers after which the reads that waited together wait for the next turn.
pub(in crate::group) const ANSWER_BYTES_PER_TURN: usize = 1 << 20;
/// An answer of this length is kept however many others are queued.
pub(in crate::group) const BRIEF_BYTES_MAX: usize = 4096;

impl Leading<'_> {
    /// Applies the entries through `through`, as far as the allowance goes. It answers waiting reads between them, so that a
    /// pipelined read sees the state at its position in the pipeline.
    pub(super) fn apply_in_order(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        through: LogIndex,
        allowance: Allowance,
    ) {
        // Reads must see all writes acknowledged by earlier leaders, which precede this leader's first entry.
        let is_first = !self.leader.replication.is_serving(self.replica.applied.index);
        if self.replica.state.is_mid_entry() && !self.apply(shared, now, self.replica.applied.index.next(), allowance) {
            return;
        }
        while !is_first && self.leader.waiting.has_reads() {
            self.serve_reads(shared, now);
            if self.leader.waiting.reads().is_first_ready(self.replica.applied.index) {
                // No lease, or the turn's answer budget is spent. The remaining reads will see a later state.
                break;
            }
            let next = self.leader.waiting.reads().next_after(self.replica.applied.index);
            let Some(next) = next.filter(|next| *next < through) else { break };
            if !self.apply(shared, now, next, allowance)
                || (shared.applying.limits(allowance) && shared.scheduler.budget().is_spent())
            {
                return;
            }
        }
        self.apply(shared, now, through, allowance);
    }

    /// Applies the entries through `through`, which a write quorum holds, and answers their waiters. Returns `false` if the
    /// allowance has ended first.
    #[inline]
    pub(in crate::group) fn apply(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        through: LogIndex,
        allowance: Allowance,
    ) -> bool {
        let mut is_long = self.replica.state.is_mid_entry();
        while !is_long || shared.advance_long_entry(self.replica, allowance) {
            let stop = if self.leader.wait_queues.has_next_reads() {
                self.apply_waking(shared, now, through, allowance)
            } else {
                self.apply_short(shared, now, through, allowance)
            };
            match stop {
                Stop::Done => return true,
                Stop::Spent => return false,
                // The requests that the last long entry has held up go first.
                Stop::LongEntry
                    if allowance == Allowance::Job && self.leader.held_up.as_ref().is_some_and(|it| !it.is_empty()) =>
                {
                    return false;
                }
                Stop::LongEntry => is_long = true,
            }
        }
        if self.replica.state.is_mid_entry() {
            self.leader.held_up.get_or_insert_default();
        }
        false
    }

    /// As [`Leading::apply_short`], and answers a blocked `XREAD` before a later entry can remove what it has waited for.
    #[inline(never)]
    fn apply_waking(&mut self, shared: &mut Shared, now: Instant, through: LogIndex, allowance: Allowance) -> Stop {
        loop {
            let (last, topics) = self.leader.wait_queues.find_waking_entry(self.replica, &shared.pool, through);
            let stop = self.apply_short(shared, now, last, allowance);
            if stop != Stop::Done {
                return stop;
            }
            // The budget may have ended the usual checks before these.
            topics.iter().for_each(|topic| self.wake_if_ready(shared, now, topic));
            let may_go_on = shared.applying.stint(&mut shared.scheduler, allowance).budget.spend(topics.len());
            if last == through {
                return Stop::Done;
            } else if !may_go_on {
                return Stop::Spent;
            }
        }
    }

    /// As [`Leading::apply`], up to a long entry.
    fn apply_short(&mut self, shared: &mut Shared, now: Instant, through: LogIndex, allowance: Allowance) -> Stop {
        let (used_before, first) = (self.replica.state.used_bytes(), self.replica.applied.index.next());
        let Leader { waiting, wait_queues, uncommitted, coherence, quorums, .. } = &mut *self.leader;
        let answer_bytes_max = shared.settings.answer_bytes_max;
        let has_readers = !self.readers.is_empty();
        let group = self.config.group;
        let Shared { pool, outputs, waiting: shared_waiting, used_bytes, reserved_bytes, applying, scheduler, .. } =
            &mut *shared;
        let stop = self.replica.apply_through(pool, through, applying.stint(scheduler, allowance), |state, entry| {
            if !planted::is(planted::router::ATTACHED_READ_OVERTAKEN) {
                answer_attached(waiting, shared_waiting, (state, entry.id().index), outputs, answer_bytes_max);
            }
            *reserved_bytes -= uncommitted.take(entry.raw().len());
            let called = wait_queues.existing_mut().and_then(|wait_queues| wait_queues.take_called(entry.id().index));
            let Some(token) = waiting.pop_write_at(shared_waiting, entry.id().index) else {
                let held = quorums.existing_mut().map(|quorums| quorums.answer_sink(entry.id().index));
                return apply(state, entry, &mut held.unwrap_or_else(AnswerSink::discard));
            };
            let is_crowded = outputs.answer_bytes() + coherence.held_bytes > answer_bytes_max;
            let execute = |state: &mut State, out: &mut Vec<u8>| {
                let answer = &mut AnswerSink::into(out);
                if is_crowded { apply_briefly(state, entry, answer) } else { apply(state, entry, answer) }
            };
            if waiting.take_coherent(entry.id().index) && has_readers && !planted::is(coherence::WRITERS_WAIT) {
                let mut answer = Vec::new();
                execute(state, &mut answer);
                let held = HeldAnswer { token, id: entry.id(), is_write: true, answer };
                return coherence.hold(held, |waiter| waiting.admit(shared_waiting, group, waiter));
            }
            if let Some(called) = called
                && state.is_leased_to_requester(entry.slot(), &called.command()) == Some(false)
            {
                debug_assert!(called.is(token), "Single reply: the called request waits for the entry");
                apply(state, entry, &mut AnswerSink::discard());
                return wait_queues.put_back(called, |waiter| waiting.admit(shared_waiting, group, waiter));
            }
            outputs.done(token, |out| {
                execute(state, out);
                entry.id()
            });
        });
        let reached = (&self.replica.state, self.replica.applied.index.next());
        answer_attached(waiting, shared_waiting, reached, outputs, answer_bytes_max);
        *used_bytes = (*used_bytes + self.replica.state.used_bytes()).saturating_sub(used_before);
        // Lets the engine start freeing it in this turn.
        shared.garbage.append(self.replica.state.garbage_mut());
        self.leader.expiry.advance(self.replica.applied.index);
        if !shared.relays_messages() {
            self.leader.broadcast.advance(self.replica, &mut shared.outputs);
        } else if self.replica.effects.outbox().last() >= Some(first) {
            shared.outboxes.record_change(group);
        }
        self.wake_notified(shared, now);
        self.wake_changed(shared, now, first);
        stop
    }
}

/// Answers the attached reads of the entries before `next`, from the state before that entry.
#[inline(always)]
fn answer_attached(
    waiting: &mut WaitingList,
    shared: &mut SharedWaiting,
    (state, next): (&State, LogIndex),
    outputs: &mut OutputQueue,
    answer_bytes_max: usize,
) {
    while let Some((read, command)) = waiting.take_attached(shared, |read| read.id.index < next) {
        read.answer(command, state, outputs, answer_bytes_max);
    }
}

/// Applies an entry while too many answers are queued. A short transaction can read any amount and, unlike a read,
/// cannot wait for the next turn, so a long answer is dropped.
#[cold]
fn apply_briefly(state: &mut State, entry: &Entry<'_>, answer: &mut AnswerSink<'_>) {
    let is_transaction = Command::decode(entry.body()).is_ok_and(|command| transaction::within(&command).is_some());
    let bytes_max = if is_transaction { BRIEF_BYTES_MAX.max(entry.body().len()) } else { usize::MAX };
    if !answer.try_within(bytes_max, |answer| apply(state, entry, answer)) {
        answer.error(transaction::REPLY_DROPPED);
    }
}
