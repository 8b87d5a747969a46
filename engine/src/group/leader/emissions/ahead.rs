//! Serves the readers at the end of an output stream from the outbox, so that they get an event when its call is answered.
//!
//! The call is committed, and every linearizable read already follows its events. Such a reader thus learns nothing that may be
//! undone, provided that all replicas have the same events and every leader gives them the same ids. Where the leader cannot
//! foresee the ids, the reader waits for the emit entry.

use super::scope_of;
use crate::base::ids::Slot;
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::group::leader::borrows::{Parts, Read};
use crate::group::output::{Ended, Token};
use crate::group::waiting::{OVERLOADED, WaiterKey};
use crate::group::{Leading, Level, Request, Shared};
use crate::machine::answer::AnswerSink;
use crate::machine::collections::{Tail, TailRead};
use crate::machine::command::Command;
use crate::machine::custom::{Instances, wants_positions};

impl Leading<'_> {
    /// Answers or blocks a new read, if it would otherwise wait only for an emit entry. Returns whether it did.
    #[inline]
    pub(in crate::group::leader) fn try_submit_ahead(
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
            && self.try_read_ahead(shared, now, (request.token, request.level), command)
    }

    /// The same for a blocking read whose turn has come, or that was woken. `false` leaves it to the stored stream.
    #[inline(never)]
    pub(in crate::group::leader) fn try_resume_ahead(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (token, level): (Token, Level),
        command: &Command<'_>,
    ) -> bool {
        let may_block = TailRead::of(command).is_some_and(|read| read.blocks()) || command.patience_ns() > 0;
        let slot = slot_of(command.key);
        if !may_block || !self.replica.state.misses_events(slot, command) {
            return false;
        } else if self.try_read_ahead(shared, now, (token, level), command) {
            return true;
        }
        self.leader.emissions.slack = Some(now);
        // Its retry waits for the emit entry.
        let must_retry = self.has_read_ahead(slot, command);
        if must_retry {
            shared.outputs.reply(token, Ended::Refused(OVERLOADED));
        }
        must_retry
    }

    /// Refuses a query that wants the positions of its streams, if the id of a pending event is uncertain. Returns whether it did.
    #[inline]
    pub(in crate::group::leader) fn try_refuse_positions(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        token: Token,
        query: &Command<'_>,
    ) -> bool {
        if !wants_positions(query) {
            return false;
        }
        self.leader.emissions.rivals.scan(self.replica, &shared.pool);
        let (state, rivals) = (&self.replica.state, &self.leader.emissions.rivals);
        let is_contested = |stream: &[u8]| rivals.contest_stream(stream) || state.holds_writes(slot_of(stream));
        let is_uncertain = !state.module::<Instances>().knows_positions(state.keys(), query.key, is_contested);
        if is_uncertain {
            self.leader.emissions.slack = Some(now);
            shared.outputs.reply(token, Ended::Refused(OVERLOADED));
        }
        is_uncertain
    }

    /// Whether a reader has had events that are still pending, so that the stored stream cannot answer it.
    pub(in crate::group::leader) fn has_read_ahead(&self, slot: Slot, read: &Command<'_>) -> bool {
        let state = &self.replica.state;
        state.misses_events(slot, read) && TailRead::of(read).is_some_and(|read| read.needs_events(state.keys()))
    }

    /// Returns whether pending events answer a blocked read. If it needs their emit entry instead, ends the slack.
    pub(in crate::group::leader) fn check_ahead(
        &mut self,
        shared: &Shared,
        now: Instant,
        (slot, key): (Slot, WaiterKey),
    ) -> bool {
        self.leader.emissions.rivals.scan(self.replica, &shared.pool);
        let Some(waiter) = self.leader.waiting.get(key) else { return false };
        let read = waiter.decoded();
        if !self.replica.state.misses_events(slot, &read) {
            return false;
        }
        let has_unread = self.tail_of(shared, &read, waiter.level).map(|tail| tail.has_unread());
        if has_unread.is_none() {
            self.leader.emissions.slack = Some(now);
        }
        has_unread == Some(true)
    }

    fn try_read_ahead(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (token, level): (Token, Level),
        command: &Command<'_>,
    ) -> bool {
        self.leader.emissions.rivals.scan(self.replica, &shared.pool);
        let Some(tail) = self.tail_of(shared, command, level) else { return false };
        let Some(topic) = tail.blocks_on() else {
            let bytes_max = shared.settings.answer_bytes_max;
            shared.outputs.done(token, |out| {
                AnswerSink::bounded(out, bytes_max, |answer| tail.read(answer));
                self.replica.applied
            });
            return true;
        };
        let Parts { mut waiters, wait_queues, .. } = self.split(shared, now);
        wait_queues.park(&mut waiters, now, Read { token, level, command }, topic);
        true
    }

    /// Returns `None` unless the read can be served from the outbox. The rivals must be scanned.
    fn tail_of<'a>(&'a self, shared: &Shared, command: &Command<'a>, level: Level) -> Option<Tail<'a>> {
        let read = TailRead::of(command)?;
        let (state, slot) = (&self.replica.state, slot_of(read.key()));
        // Other nodes serve coherent reads too, and do not have the events yet.
        if level == Level::Coherent || self.is_emitting_paused() || state.holds_writes(slot) {
            return None;
        }
        let is_contested = |stream: &[u8]| self.leader.emissions.rivals.contest_stream(stream);
        read.extend(state.keys(), scope_of(state, shared).foresee(slot, read.key(), is_contested)?)
    }
}
