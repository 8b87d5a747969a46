//! The right to have requests wait at a leader, and to answer them.

use super::appender::Appender;
use crate::base::ids::{EntryId, LogIndex};
use crate::base::time::Instant;
use crate::config::{GroupConfig, Settings};
use crate::group::leader::applying::ANSWER_BYTES_PER_TURN;
use crate::group::output::{Ended, OutputQueue, Refusal, Token};
use crate::group::reads::readers::{Coherence, HeldAnswer, Readers};
use crate::group::serials::Serials;
use crate::group::waiting::waiter::Level;
use crate::group::waiting::{Limit, OVERLOADED, SharedWaiting, Waiter, WaiterKey, WaitingList, WriteWaiter};
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::protocol::serial::Serial;

/// A leader's [waiting list](crate::group::waiting), borrowed together with the outputs of its CPU.
pub(in crate::group) struct Waiters<'a> {
    pub(super) config: &'a GroupConfig,
    pub(super) settings: &'a Settings,
    pub(super) serials: &'a Serials,
    pub(super) list: &'a mut WaitingList,
    pub(super) cpu: &'a mut SharedWaiting,
    pub(super) outputs: &'a mut OutputQueue,
    /// With `coherence`, it decides which answers are held.
    pub(super) readers: &'a Readers,
    pub(super) coherence: &'a mut Coherence,
}

impl Waiters<'_> {
    /// Checks that one more request may wait.
    pub(in crate::group) fn check(&self, limit: Limit) -> Result<(), Refusal> {
        self.cpu.check(limit)
    }

    /// Whether this turn may produce another answer.
    pub(in crate::group) fn has_answer_room(&self) -> bool {
        self.outputs.answer_bytes() <= ANSWER_BYTES_PER_TURN
    }

    /// Returns when a request that arrives at `now` times out.
    #[inline(always)]
    pub(in crate::group) fn deadline(&self, now: Instant) -> Instant {
        now.saturating_add(self.settings.request_timeout)
    }

    /// Has a request wait. The caller has checked the limit, unless the request comes from another wait.
    #[inline(always)]
    pub(in crate::group) fn admit(&mut self, waiter: Waiter) -> WaiterKey {
        self.list.admit(self.cpu, self.config.group, waiter)
    }

    /// Has a plain write wait for the commit of its entry.
    #[inline(always)]
    pub(in crate::group) fn await_commit(&mut self, now: Instant, index: LogIndex, token: Token) {
        self.list.push_write(self.cpu, WriteWaiter { index, token, deadline: self.deadline(now) });
    }

    pub(in crate::group) fn serial_of(&self, token: Token) -> Serial {
        self.serials.of(token)
    }

    /// Ends a wait; the caller owes the reply. Take a request before running it, or a panic could refuse it after its effect.
    #[inline(always)]
    pub(in crate::group) fn take(&mut self, key: WaiterKey) -> Option<Waiter> {
        self.list.take(self.cpu, key)
    }

    pub(in crate::group) fn get(&self, key: WaiterKey) -> Option<&Waiter> {
        self.list.get(key)
    }

    /// Ends a request that has no answer.
    pub(in crate::group) fn reply(&mut self, token: Token, ended: Ended) {
        self.outputs.reply(token, ended);
    }

    /// Answers a request from the state as of the entry `id`.
    pub(in crate::group) fn answer(&mut self, token: Token, id: EntryId, write: impl FnOnce(&mut AnswerSink<'_>)) {
        self.outputs.answer(token, id, write);
    }

    /// Answers a read whose length only `answer_bytes_max` limits.
    pub(in crate::group) fn answer_bounded(
        &mut self,
        token: Token,
        id: EntryId,
        write: impl FnOnce(&mut AnswerSink<'_>),
    ) {
        self.outputs.done(token, |out| {
            AnswerSink::bounded(out, self.settings.answer_bytes_max, write);
            id
        });
    }

    /// Has the answer to a read wait until the entry `id` is coherent, if there is room for that.
    pub(in crate::group) fn hold_read(&mut self, token: Token, id: EntryId, answer: Vec<u8>) {
        let held_bytes = self.coherence.held_bytes + answer.len();
        if self.check(Limit::All).is_err() || held_bytes > self.settings.uncommitted_bytes_max() {
            return self.reply(token, Ended::Refused(OVERLOADED));
        }
        self.hold(HeldAnswer { token, id, is_write: false, answer });
    }

    /// Has an answer wait until its entry is coherent, without checking a limit.
    pub(in crate::group) fn hold(&mut self, held: HeldAnswer) {
        self.coherence.hold(held, |waiter| self.list.admit(self.cpu, self.config.group, waiter));
    }

    /// Whether a read would show what is not coherent yet.
    pub(in crate::group) fn is_ahead(&self, log: &Appender<'_>, command: &Command<'_>) -> bool {
        self.coherence.is_ahead(self.readers, log.replica, log.pool, command)
    }

    /// Returns the last coherent entry, if there are readers.
    pub(in crate::group) fn coherent_index(&self) -> Option<LogIndex> {
        (!self.readers.is_empty()).then(|| self.coherence.through())
    }

    /// Returns the bytes of the held answers.
    pub(in crate::group) fn held_bytes(&self) -> usize {
        self.coherence.held_bytes
    }

    pub(in crate::group) fn publish(&mut self, channel: &[u8], message: &[u8]) {
        self.outputs.publish(&[channel], message);
    }
}

/// A read of a client, with where its answer goes.
#[derive(Clone, Copy)]
pub(in crate::group) struct Read<'a> {
    pub(in crate::group) token: Token,
    pub(in crate::group) level: Level,
    pub(in crate::group) command: &'a Command<'a>,
}
