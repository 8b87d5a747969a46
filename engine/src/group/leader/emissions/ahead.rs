//! Serves the readers at the end of an output stream from the outbox, so that they get an event when its call is answered.
//!
//! The call is committed, and every linearizable read already follows its events. Such a reader thus learns nothing that may be
//! undone, provided that all replicas have the same events and every leader gives them the same ids. Where the leader cannot
//! foresee the ids, the reader waits for the emit entry.

use super::{Emissions, is_paused, scope_of};
use crate::base::ids::Slot;
use crate::base::slots::slot_of;
use crate::group::Level;
use crate::group::leader::borrows::{Appender, Read, Waiters};
use crate::group::output::Ended;
use crate::group::waiting::{OVERLOADED, Waiter};
use crate::machine::collections::{Tail, TailRead};
use crate::machine::command::Command;
use crate::machine::custom::{Instances, wants_positions};
use crate::machine::state::State;

/// What pending events mean for a read.
pub(in crate::group) enum Ahead {
    /// It is left to the stored stream.
    Stored,
    /// It was answered or refused.
    Ended,
    /// It has had them all, and blocks on this topic.
    Blocks(Vec<u8>),
}

impl Emissions {
    /// Serves a read from the outbox, if that is possible.
    pub(in crate::group) fn read_ahead(
        &mut self,
        log: &Appender<'_>,
        waiters: &mut Waiters<'_>,
        read: Read<'_>,
    ) -> Ahead {
        self.rivals.scan(log.replica(), log.pool());
        let Some(tail) = self.tail_of(log, read.command, read.level) else { return Ahead::Stored };
        if let Some(topic) = tail.blocks_on() {
            return Ahead::Blocks(topic);
        }
        waiters.answer_bounded(read.token, log.replica().applied, |answer| tail.read(answer));
        Ahead::Ended
    }

    /// The same for a read whose turn has come, or that was woken. It also refuses a query that wants the positions of its streams, if
    /// the id of a pending event is uncertain.
    pub(in crate::group) fn resume_ahead(
        &mut self,
        log: &Appender<'_>,
        waiters: &mut Waiters<'_>,
        read: Read<'_>,
    ) -> Ahead {
        let (command, slot) = (read.command, slot_of(read.command.key));
        let may_block = TailRead::of(command).is_some_and(|read| read.blocks()) || command.patience_ns() > 0;
        let mut must_retry = false;
        if may_block && log.state().misses_events(slot, command) {
            let ahead = self.read_ahead(log, waiters, read);
            if !matches!(ahead, Ahead::Stored) {
                return ahead;
            }
            self.slack = Some(log.now);
            must_retry = has_read_ahead(log.state(), slot, command);
        }
        if !must_retry && (!wants_positions(command) || self.knows_positions(log, command)) {
            return Ahead::Stored;
        }
        // Its retry waits for the emit entry.
        self.slack = Some(log.now);
        waiters.reply(read.token, Ended::Refused(OVERLOADED));
        Ahead::Ended
    }

    /// Returns whether pending events answer a blocked read. If it needs their emit entry instead, ends the slack.
    pub(in crate::group) fn check_ahead(&mut self, log: &Appender<'_>, slot: Slot, waiter: Option<&Waiter>) -> bool {
        self.rivals.scan(log.replica(), log.pool());
        let Some(waiter) = waiter else { return false };
        let read = waiter.decoded();
        if !log.state().misses_events(slot, &read) {
            return false;
        }
        let has_unread = self.tail_of(log, &read, waiter.level).map(|tail| tail.has_unread());
        if has_unread.is_none() {
            self.slack = Some(log.now);
        }
        has_unread == Some(true)
    }

    fn knows_positions(&mut self, log: &Appender<'_>, query: &Command<'_>) -> bool {
        self.rivals.scan(log.replica(), log.pool());
        let state = log.state();
        let is_contested = |stream: &[u8]| self.rivals.contest_stream(stream) || state.holds_writes(slot_of(stream));
        state.module::<Instances>().knows_positions(state.keys(), query.key, is_contested)
    }

    /// Returns `None` unless the read can be served from the outbox. The rivals must be scanned.
    fn tail_of<'a>(&'a self, log: &'a Appender<'_>, command: &Command<'a>, level: Level) -> Option<Tail<'a>> {
        let read = TailRead::of(command)?;
        let (state, slot) = (log.state(), slot_of(read.key()));
        // Other nodes serve coherent reads too, and do not have the events yet.
        if level == Level::Coherent || is_paused(log) || state.holds_writes(slot) {
            return None;
        }
        let is_contested = |stream: &[u8]| self.rivals.contest_stream(stream);
        read.extend(state.keys(), scope_of(state, log.settings).foresee(slot, read.key(), is_contested)?)
    }
}

/// Whether a reader has had events that are still pending, so that the stored stream cannot answer it.
pub(in crate::group) fn has_read_ahead(state: &State, slot: Slot, read: &Command<'_>) -> bool {
    state.misses_events(slot, read) && TailRead::of(read).is_some_and(|read| read.needs_events(state.keys()))
}
