//! Connects [read-through](super::read_through) to admission, the queue and reads.
//!
//! A leader without read-through keys never allocates that state, so the frequent entry points return before they borrow it.

use super::borrows::{Parts, Read};
use super::queue::{Queued, Step};
use super::read_through::{Loader, Pinning, QueuedRequest, Rank, ReadDecision, Resumed, WriteDecision, loads_first};
use crate::base::ids::LogIndex;
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::group::output::{Ended, Refusal};
use crate::group::waiting::Waiter;
use crate::group::{Leading, Level, Request, Shared};
use crate::machine::classified::Classified;
use crate::machine::command::Command;
use crate::storage::log::LogFull;
use crate::storage::replica::WatchScan;

impl Leading<'_> {
    /// Returns what becomes of the first queued request, unless it may run now.
    #[inline]
    pub(super) fn await_keys(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
        queued: &Queued,
    ) -> Result<Option<Step>, Refusal> {
        let (since, is_evaluated) = (queued.since, queued.is_evaluated);
        if !(is_evaluated || loads_first(command)) || !shared.read_through.concerns(command) {
            return Ok(None);
        }
        let queued = QueuedRequest { slot: request.slot, command, since, is_evaluated };
        let Parts { log, waiters, expiry, read_through, cpu_read_through, .. } = self.split(shared, now);
        let mut loader = Loader { own: read_through, cpu: cpu_read_through, log, waiters };
        Ok(Some(match loader.prepare(expiry, queued)? {
            WriteDecision::Run => return Ok(None),
            WriteDecision::Fail(text) => {
                loader.fail(request.token, &text);
                Step::Done
            }
            WriteDecision::Park => {
                loader.park_miss(
                    Read { token: request.token, level: request.level, command },
                    loader.log.time(),
                    Rank::Free,
                );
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
            && let Some(pass) = Pinning::of(&shared.read_through, command)
        {
            self.appender(shared, now).log_outage()?;
            if shared.read_through.has_expiring_rows() {
                // Without the key clock, a row would lose a deadline for which the write states no Unix time.
                self.appender(shared, now).log_wall_clock()?;
            }
            self.loader(shared, now).pin(pass)?;
        }
        Ok(())
    }

    /// Logs the loaded rows in order, as far as there is room, and unpins the missing keys that no request waits for.
    ///
    /// # Errors
    /// The log has no room. The next alarm makes some.
    #[inline]
    pub(super) fn advance_loads(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        if self.leader.read_through.existing_mut().is_none() { Ok(()) } else { self.append_rows(shared, now) }
    }

    #[inline(never)]
    fn append_rows(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        self.loader(shared, now).prune();
        while let Some(row) = self.loader(shared, now).take_row() {
            let (room, command) = (self.room(shared), row.entry().command());
            let refusal = match room.check_entry(&command) {
                Ok(growth) => {
                    self.loader(shared, now).append_row(row, growth)?;
                    continue;
                }
                Err(refusal) => refusal,
            };
            if let Some(growth) = room.missing_for_entry(&command, Level::Commit) {
                let limit = room.memory_limit();
                shared.eviction.ask_for_room(limit, growth);
                // The group then has each turn, in which the row asks again.
                shared.evaluations.add_group(self.config.group);
            }
            if self.loader(shared, now).refuse_row(row, refusal).is_break() {
                break;
            }
        }
        self.loader(shared, now).unpin_unheld()
    }

    /// Answers the reads whose keys have arrived, and sets the alarm for all that still waits.
    #[inline(never)]
    pub(super) fn resume_misses(&mut self, shared: &mut Shared, now: Instant) {
        for _ in 0..self.loader(shared, now).begin_miss_review() {
            let Some(Resumed { waiter, miss, decision }) = self.loader(shared, now).review_miss() else { continue };
            match decision {
                ReadDecision::Fail(text) => self.loader(shared, now).fail(waiter.token, &text),
                ReadDecision::Register { .. } if self.try_requeue_watch(shared, now, &waiter) => {}
                ReadDecision::Answer(time) | ReadDecision::Register { or_answer: Some(time) } => {
                    self.answer_read(
                        shared,
                        now,
                        time,
                        Read { token: waiter.token, level: waiter.level, command: &waiter.decoded() },
                    );
                }
                ReadDecision::Register { or_answer: None } => self.loader(shared, now).park(waiter, miss),
            }
        }
        self.loader(shared, now).schedule_poll();
    }

    /// Queues a `WATCH` for its registration, or refuses it. Returns `false` if it is only to be answered.
    fn try_requeue_watch(&mut self, shared: &mut Shared, now: Instant, waiter: &Waiter) -> bool {
        let (&Waiter { token, level, .. }, watch) = (waiter, waiter.decoded());
        let (group, slot) = (self.config.group, slot_of(watch.routing_key()));
        let request = Request { token, group, slot, command: &waiter.command, level, after: LogIndex(0) };
        let scan = &mut WatchScan::default();
        let Some(needs) = self.must_queue(shared, now, &request, &Classified::of(&watch), scan) else { return false };
        if let Err(refusal) = self.enqueue(shared, now, &request, &watch, needs, *scan) {
            shared.outputs.reply(token, Ended::Refused(refusal));
        }
        true
    }
}
