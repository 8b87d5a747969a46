//! Gathers the [`Facts`] for the decisions of [read-through](super), and performs them.

use core::ops::ControlFlow;

use super::loads::Row;
use super::{
    Append, Corrected, Correction, Facts, Miss, Pinning, QueuedRequest, Rank, ReadDecision, ReadThrough,
    SharedReadThrough, Unpinning, WriteDecision, not_loaded,
};
use crate::base::slots::slot_of;
use crate::base::time::LogTime;
use crate::group::leader::NewEntry;
use crate::group::leader::borrows::{Appender, Read, Waiters};
use crate::group::leader::expiry::Expiry;
use crate::group::output::{Ended, Refusal, Token};
use crate::group::waiting::{Cause, Kind, Limit, Reply, Waiter, WaiterKey};
use crate::machine::command::Command;
use crate::storage::log::LogFull;

/// A leader's read-through, borrowed together with the right to append and to park requests.
pub(in crate::group) struct Loader<'a> {
    pub(in crate::group) own: &'a mut ReadThrough,
    pub(in crate::group) cpu: &'a mut SharedReadThrough,
    pub(in crate::group) log: Appender<'a>,
    pub(in crate::group) waiters: Waiters<'a>,
}

/// The disjoint borrows that one decision needs.
struct Inputs<'a> {
    own: &'a mut ReadThrough,
    cpu: &'a mut SharedReadThrough,
    facts: Facts<'a>,
}

/// A parked read that need not wait for its keys any longer. It has left the table of waiters.
pub(in crate::group) struct Resumed {
    pub(in crate::group) waiter: Waiter,
    pub(in crate::group) miss: Miss,
    pub(in crate::group) decision: ReadDecision,
}

impl Loader<'_> {
    /// See [`ReadThrough::request_keys`].
    pub(in crate::group) fn request_keys(&mut self, command: &Command<'_>) {
        let Inputs { own, cpu, facts } = self.inputs();
        own.request_keys(cpu, &facts, command);
    }

    /// Decides on the first queued request, and appends what must precede it.
    pub(in crate::group) fn prepare(
        &mut self,
        expiry: &mut Expiry,
        request: QueuedRequest<'_>,
    ) -> Result<WriteDecision, Refusal> {
        let Inputs { own, cpu, facts } = self.inputs();
        let mut pass = own.begin_preparation(cpu, &facts, request);
        if pass.has_keys() && expiry.may_have_overdue(self.log.clock(), self.log.state(), self.log.now) {
            match expiry.end_overdue(&mut self.log, request.slot, request.command)? {
                None => return Ok(WriteDecision::AwaitLogRoom),
                Some(end) if end > self.log.applied() => return Ok(WriteDecision::AwaitEntry(Some(end))),
                Some(_) => {}
            }
        }
        while self.append_pass(&mut |it| it.own.prepare_keys(it.cpu, &it.facts, &mut pass)).is_err() {
            pass.on_log_full();
        }
        let Inputs { cpu, facts, .. } = self.inputs();
        Ok(pass.decide(cpu, &facts))
    }

    /// Pins the keys of a write that is about to be appended.
    pub(in crate::group) fn pin(&mut self, mut pass: Pinning<'_>) -> Result<(), LogFull> {
        self.append_pass(&mut |it| it.own.next_pin(it.cpu, &it.facts, &mut pass))
    }

    /// Unpins the keys whose writes the database has.
    pub(in crate::group) fn unpin_stored(&mut self, pass: &mut Unpinning<'_>) -> Result<(), LogFull> {
        self.append_pass(&mut |it| it.own.next_unpinning(it.cpu, &it.facts, pass))
    }

    /// Unpins the missing keys that no request waits for.
    pub(in crate::group) fn unpin_unheld(&mut self) -> Result<(), LogFull> {
        let Inputs { own, facts, .. } = self.inputs();
        let mut unheld = own.unheld_keys(&facts);
        self.append_pass(&mut |it| unheld.next_entry(&it.facts))
    }

    /// Returns `false` if the correction has to wait.
    pub(in crate::group) fn try_correct(&mut self, correction: Correction<'_>) -> Result<bool, LogFull> {
        let Inputs { own, cpu, facts } = self.inputs();
        match own.correct(cpu, &facts, correction) {
            Corrected::Now => Ok(true),
            Corrected::By(append) => self.append_decided(append).map(|()| true),
            Corrected::Later => Ok(false),
        }
    }

    /// Drops the loads, rows and held keys that are no longer needed.
    pub(in crate::group) fn prune(&mut self) {
        let oldest_queued = self.log.queue.oldest_arrival();
        let Inputs { own, facts, .. } = self.inputs();
        own.prune(&facts, oldest_queued);
    }

    /// Takes the next loaded row that may be logged.
    pub(in crate::group) fn take_row(&mut self) -> Option<Row> {
        let Inputs { own, facts, .. } = self.inputs();
        own.take_row(&facts)
    }

    /// Logs a row, or puts it back if the log is full.
    pub(in crate::group) fn append_row(&mut self, row: Row, growth: usize) -> Result<(), LogFull> {
        let (slot, body) = (slot_of(row.entry().command().key), [row.entry().as_bytes()]);
        let appended = self.log.append(&NewEntry::command(slot, &body, growth));
        match appended {
            Ok(id) => self.own.on_row_appended(row, id.index),
            Err(_) => self.own.put_back(row),
        }
        appended.map(drop)
    }

    /// Handles a row that there is no room for. Returns whether to go on with the next.
    pub(in crate::group) fn refuse_row(&mut self, row: Row, refusal: Refusal) -> ControlFlow<()> {
        let Inputs { own, facts, .. } = self.inputs();
        own.on_row_refused(&facts, row, refusal)
    }

    /// Has a read wait until its keys are known, and its turn has come. It was accepted at logged time `time`.
    #[inline(never)]
    pub(in crate::group) fn park_miss(&mut self, read: Read<'_>, time: LogTime, rank: Rank) {
        let (now, room) = (self.log.now, self.waiters.check(Limit::All));
        let Inputs { own, cpu, facts } = self.inputs();
        if let Err(refusal) = own.begin_miss(cpu, &facts, read.command, room) {
            return self.waiters.reply(read.token, Ended::Refused(refusal));
        }
        let mut command = Vec::new();
        read.command.encode_into(&mut command);
        let waiter = Waiter::new(Kind::Miss, read.token, self.waiters.deadline(now)).with_command(command, read.level);
        self.park(waiter, Miss::new(read.command, rank, now, time));
    }

    pub(in crate::group) fn park(&mut self, waiter: Waiter, miss: Miss) {
        self.own.park(self.waiters.admit(waiter), miss);
    }

    /// Returns how many parked reads are to be [reviewed](Loader::review_miss) in this turn.
    pub(in crate::group) fn begin_miss_review(&mut self) -> usize {
        let Inputs { own, facts, .. } = self.inputs();
        own.begin_miss_review(&facts)
    }

    /// Returns the next parked read if its wait is over, and otherwise parks it again.
    pub(in crate::group) fn review_miss(&mut self) -> Option<Resumed> {
        let (key, miss) = self.own.take_miss()?;
        let (read, facts) = (self.waiters.get(key)?.decoded(), facts_of(&self.log, &self.waiters));
        let Some(decision) = self.own.review_miss(self.cpu, &facts, &miss, &read) else {
            self.own.park(key, miss);
            return None;
        };
        Some(Resumed { waiter: self.waiters.take(key)?, miss, decision })
    }

    /// Sets the alarm if anything still waits at the end of a turn.
    pub(in crate::group) fn schedule_poll(&mut self) {
        let Inputs { own, facts, .. } = self.inputs();
        own.schedule_poll(&facts);
    }

    pub(in crate::group) fn on_miss_failed(&mut self, key: WaiterKey, token: Token, cause: Cause) -> Reply {
        self.own.forget_miss(key);
        let Cause::Timeout(_) = cause else { return Reply::Default };
        self.fail(token, &not_loaded());
        Reply::Sent
    }

    /// Answers a request that has had no effect. A [`Refusal`] could not carry the database's message.
    pub(in crate::group) fn fail(&mut self, token: Token, text: &str) {
        self.waiters.answer(token, self.log.replica().applied, |answer| answer.error(text));
    }

    fn inputs(&mut self) -> Inputs<'_> {
        Inputs { own: self.own, cpu: self.cpu, facts: facts_of(&self.log, &self.waiters) }
    }

    /// Appends the entries of a pass. Each is decided on the facts after the one before.
    fn append_pass(&mut self, next: &mut dyn FnMut(Inputs<'_>) -> Option<Append>) -> Result<(), LogFull> {
        while let Some(append) = next(self.inputs()) {
            self.append_decided(append)?;
        }
        Ok(())
    }

    fn append_decided(&mut self, append: Append) -> Result<(), LogFull> {
        self.log.append(&NewEntry::command(append.slot(), &[append.entry().as_bytes()], 0))?;
        let Inputs { own, cpu, facts } = self.inputs();
        own.on_appended(cpu, &facts, append);
        Ok(())
    }
}

#[inline(never)]
fn facts_of<'a>(log: &'a Appender<'_>, waiters: &Waiters<'_>) -> Facts<'a> {
    Facts {
        now: log.now,
        settings: log.settings,
        config: log.config,
        replica: log.replica(),
        pool: log.pool(),
        uncommitted_bytes: log.uncommitted_bytes(),
        may_read: log.replication.may_read(log.replica().commit),
        is_closing: log.replication.is_closing(),
        has_queued: log.queue.len() > 0,
        has_suspended_script: log.queue.is_suspended(),
        may_make_room: log.may_make_room(),
        has_answer_room: waiters.has_answer_room(),
    }
}
