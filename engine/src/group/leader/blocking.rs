//! Has requests wait in the [wait queues](super::wait_queues), appends the lease requests that are called, and finds the reads that
//! entries may unblock.

use core::time::Duration;
use std::collections::BTreeSet;

use super::NewEntry;
use super::borrows::{Appender, Read, Waiters};
use super::wait_queues::{Awaited, Share, WaitQueues};
use crate::base::ids::LogIndex;
use crate::base::planted;
use crate::base::time::Instant;
use crate::group::output::{Ended, Refusal};
use crate::group::waiting::{Kind, Limit, Waiter, WaiterKey};
use crate::group::{Request, Submitted};
use crate::machine::collections::waiting::topic_of;
use crate::machine::command::Command;
use crate::machine::custom::{Instances, may_add_events};
use crate::machine::growth::growth_max;
use crate::protocol::entry::{EntryKind, StoredEntries};
use crate::storage::log::LogFull;
use crate::storage::replica::Replica;
use crate::util::sync::pool::Pool;

/// How many entries are searched at a time for one that unblocks a next read. The budget may not last for them.
const SEARCHED_LEN_MAX: u64 = 256;

impl WaitQueues {
    /// Submits a request that waits until a lease is free. The caller has checked the limits on writes.
    #[cold]
    pub(super) fn submit(
        &mut self,
        log: &mut Appender<'_>,
        waiters: &mut Waiters<'_>,
        request: &Request<'_>,
        command: &Command<'_>,
    ) -> Result<Submitted, Refusal> {
        let lease = Awaited::Lease(request.slot, command.key.to_vec());
        let deadline = log.now.saturating_add(Duration::from_nanos(command.patience_ns()));
        let waiter =
            Waiter::new(Kind::Blocked, request.token, deadline).with_command(request.command.to_vec(), request.level);
        if self.must_queue(&lease, log.state().is_leased_to_requester(request.slot, command)) {
            return self.try_park(waiters, lease, waiter).map(|()| Submitted::Taken);
        }
        // Admission fixes its rank. If it finds the lease taken, it then queues ahead of later requests.
        let key = waiters.admit(waiter);
        Ok(self.try_call(log, waiters, key, &lease).map_or(Submitted::LogFull, |()| Submitted::Taken))
    }

    /// Appends the request of a waiter whose turn has come, or queues it again if the log is full.
    pub(super) fn call(&mut self, log: &mut Appender<'_>, waiters: &mut Waiters<'_>, key: WaiterKey, lease: Awaited) {
        if let Err((waiter, full)) = self.try_call(log, waiters, key, &lease) {
            self.on_log_full(log.now, waiters.admit(waiter), lease, full);
        }
    }

    /// Blocks a read on a topic of its key, or refuses it.
    pub(super) fn park(&mut self, waiters: &mut Waiters<'_>, now: Instant, read: Read<'_>, topic: Vec<u8>) {
        let deadline = now.saturating_add(Duration::from_nanos(read.command.patience_ns()));
        if let Err(refusal) = self.try_park(waiters, Awaited::topic(read.command.key, topic), waiter_of(read, deadline))
        {
            waiters.reply(read.token, Ended::Refused(refusal));
        }
    }

    /// Answers the read of a holder with its share, or parks it while it has none. Returns whether it did either.
    pub(super) fn try_give(
        &mut self,
        log: &Appender<'_>,
        waiters: &mut Waiters<'_>,
        read: Read<'_>,
        share: Share,
    ) -> bool {
        match share {
            Share::Waiters(share) => {
                waiters.answer(read.token, log.replica().applied, |answer| answer.count(share));
                true
            }
            Share::NoneUntil(deadline) => {
                let topic = Awaited::topic(read.command.key, topic_of(read.command));
                self.try_park(waiters, topic, waiter_of(read, deadline)).is_ok()
            }
        }
    }

    /// Has the reads checked again that the applied entries from `first` on may have unblocked, by changing their keys or adding events.
    pub(super) fn record_applied(&mut self, replica: &Replica, pool: &Pool, first: LogIndex) {
        replica.visit_until(pool, first, replica.applied.index, |entry| {
            if entry.kind() == EntryKind::Command
                && let Ok(write) = Command::decode(entry.body())
                && !(planted::is(planted::collections::EFFECTS_WAKE_NO_ONE) && write.is_internal())
            {
                self.on_applied(entry.slot(), &write);
            }
        });
        if replica.state.has_events() {
            self.record_events(replica, pool, first);
        }
    }

    /// Returns the first unapplied entry that may unblock [next reads](crate::machine::collections::waiting::next_reads), and
    /// their topics. If there are none, the entry is the last that was searched, and at most `through`.
    pub(super) fn find_waking_entry(
        &self,
        replica: &Replica,
        pool: &Pool,
        through: LogIndex,
    ) -> (LogIndex, BTreeSet<Awaited>) {
        let applied = replica.applied.index;
        let mut topics = BTreeSet::new();
        if !self.has_next_reads() || through <= applied {
            return (through, topics);
        }
        let last = through.min(LogIndex(applied.0 + SEARCHED_LEN_MAX));
        let slices = replica.log.slices(pool, applied.next()..=last, usize::MAX);
        for entry in slices.flat_map(StoredEntries::new) {
            if entry.kind() == EntryKind::Command
                && self.has_reads_in(entry.slot())
                && let Ok(write) = Command::decode(entry.body())
                && !(planted::is(planted::collections::EFFECTS_WAKE_NO_ONE) && write.is_internal())
            {
                self.find_next_reads(entry.slot(), &write, &mut topics);
            }
            if !topics.is_empty() {
                return (entry.id().index, topics);
            }
        }
        (last, topics)
    }

    fn record_events(&mut self, replica: &Replica, pool: &Pool, first: LogIndex) {
        let (instances, mut streams) = (replica.state.module::<Instances>(), BTreeSet::new());
        replica.visit_until(pool, first, replica.applied.index, |entry| {
            if let Some(input) = Command::decode(entry.body()).ok().filter(may_add_events) {
                let slot = entry.slot();
                streams.extend(instances.pending_streams(slot, input.routing_key()).map(|stream| (slot, stream)));
            }
        });
        for (slot, stream) in streams {
            self.on_events(slot, stream);
        }
    }

    fn try_park(&mut self, waiters: &mut Waiters<'_>, awaited: Awaited, waiter: Waiter) -> Result<(), Refusal> {
        waiters.check(Limit::Blocked)?;
        self.add(waiters.admit(waiter), awaited);
        Ok(())
    }

    /// Takes a lease request out of the table, and appends it as a plain write.
    fn try_call(
        &mut self,
        log: &mut Appender<'_>,
        waiters: &mut Waiters<'_>,
        key: WaiterKey,
        lease: &Awaited,
    ) -> Result<(), (Waiter, LogFull)> {
        let Some(waiter) = waiters.take(key) else { return Ok(()) };
        let (body, serial) = ([&waiter.command[..]], waiters.serial_of(waiter.token));
        let entry = NewEntry::command(lease.slot(), &body, growth_max(&waiter.decoded()));
        let id = match if serial.is_some() { log.append_serial(&entry, serial) } else { log.append(&entry) } {
            Ok(id) => id,
            Err(full) => return Err((waiter, full)),
        };
        log.record_appended(lease.slot(), &waiter.decoded());
        waiters.await_commit(log.now, id.index, waiter.token);
        self.on_called(id.index, lease.clone(), waiter);
        Ok(())
    }
}

/// The stored command has no timeout, so that it does not block again when it is woken.
fn waiter_of(read: Read<'_>, deadline: Instant) -> Waiter {
    let mut bytes = Vec::new();
    Command { time: 0, ..*read.command }.encode_into(&mut bytes);
    Waiter::new(Kind::Blocked, read.token, deadline).with_command(bytes, read.level)
}
