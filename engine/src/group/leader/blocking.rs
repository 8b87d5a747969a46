//! Connects the [wait queues](super::wait_queues) to the log, the state and the table of waiters.

use core::time::Duration;
use std::collections::BTreeSet;

use super::NewEntry;
use super::applying::ANSWER_BYTES_PER_TURN;
use super::wait_queues::{Awaited, Call, NodeFacts, Reach, Share, is_unblocked};
use crate::base::ids::{LogIndex, NodeId, Slot};
use crate::base::planted;
use crate::base::scheduler::{Backlog, Job};
use crate::base::time::Instant;
use crate::group::output::{Ended, Refusal, Token};
use crate::group::waiting::{Cause, Kind, Limit, Reply, Waiter, WaiterKey};
use crate::group::{Leading, Level, Request, Shared, Submitted};
use crate::machine::answer::AnswerSink;
use crate::machine::collections::waiting::{Holder, topic_of};
use crate::machine::command::Command;
use crate::machine::growth::growth_max;
use crate::machine::module::Notice;
use crate::protocol::entry::{EntryKind, StoredEntries};
use crate::storage::log::LogFull;

/// How many entries are searched at a time for one that unblocks a next read. The budget may not last for them.
const SEARCHED_LEN_MAX: u64 = 256;

impl Leading<'_> {
    /// Submits a request that waits until a lease is free. The caller has checked the limits on writes.
    #[cold]
    pub(super) fn submit_blocking(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
    ) -> Result<Submitted, Refusal> {
        let lease = Awaited::Lease(request.slot, command.key.to_vec());
        let deadline = now.saturating_add(Duration::from_nanos(command.patience_ns()));
        let waiter =
            Waiter::new(Kind::Blocked, request.token, deadline).with_command(request.command.to_vec(), request.level);
        let is_requesters = self.replica.state.is_leased_to_requester(request.slot, command);
        if self.leader.wait_queues.must_queue(&lease, is_requesters) {
            return self.try_park(shared, lease, waiter).map(|()| Submitted::Taken);
        }
        // Admission fixes its rank. If it finds the lease taken, it then queues ahead of later requests.
        let key = self.admit(shared, waiter);
        Ok(self.call(shared, now, key, &lease).map_or(Submitted::LogFull, |()| Submitted::Taken))
    }

    /// Calls the first waiter for a resource whose lease the last appended entry ends.
    pub(super) fn call_next(&mut self, shared: &mut Shared, now: Instant, slot: Slot, resource: &[u8]) {
        if !self.leader.wait_queues.is_empty() {
            self.call_first(shared, now, Awaited::Lease(slot, resource.to_vec()));
        }
    }

    /// Calls the first waiter for each lease that may be free.
    pub(super) fn call_freed(&mut self, shared: &mut Shared, now: Instant) {
        let Some(queues) = self.leader.wait_queues.existing_mut() else { return };
        for lease in queues.take_freed(now) {
            self.call_first(shared, now, lease);
        }
    }

    /// Retries the calls that failed because the log was full.
    ///
    /// # Errors
    /// The log is still full. The caller makes room and calls again, or waits for the next alarm.
    pub(super) fn call_again(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        if self.leader.wait_queues.existing_mut().is_some_and(|queues| queues.on_alarm(now)) {
            self.call_freed(shared, now);
        }
        self.leader.wait_queues.log_full().map_or(Ok(()), Err)
    }

    /// Blocks a read if its module has no answer yet. Returns whether it did, or has answered or refused it.
    #[inline]
    pub(super) fn park_read(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (token, level): (Token, Level),
        read: &Command<'_>,
    ) -> bool {
        if let Some(holder) = Holder::of(read)
            && self.try_share(shared, now, &BlockingRead { token, level, command: read }, holder)
        {
            return true;
        }
        let Some(topic) = (read.patience_ns() > 0).then(|| self.replica.state.blocks_on(read)).flatten() else {
            return false;
        };
        self.park_on(shared, now, (token, level), (read, topic));
        true
    }

    /// Blocks a read on a topic of its key, or refuses it.
    pub(super) fn park_on(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (token, level): (Token, Level),
        (read, topic): (&Command<'_>, Vec<u8>),
    ) {
        let deadline = now.saturating_add(Duration::from_nanos(read.patience_ns()));
        let waiter = BlockingRead { token, level, command: read }.waiter(deadline);
        if let Err(refusal) = self.try_park(shared, Awaited::topic(read.key, topic), waiter) {
            shared.outputs.reply(token, Ended::Refused(refusal));
        }
    }

    /// Wakes the requests that the entries applied last have unblocked.
    pub(super) fn wake_notified(&mut self, shared: &mut Shared, now: Instant) {
        for news in self.replica.state.take_notifications() {
            if let Some(queues) = self.leader.wait_queues.existing_mut() {
                queues.on_lease_changed(news);
            }
        }
        for notice in self.replica.state.take_notices() {
            if let Notice::Wake { key, topic } = notice {
                self.wake(shared, now, &key, topic.as_deref());
            }
        }
    }

    /// Answers the reads that the applied entries from `first` on have unblocked by changing their keys or adding events, as far as
    /// the budget goes.
    #[inline]
    pub(super) fn wake_changed(&mut self, shared: &mut Shared, now: Instant, first: LogIndex) {
        let Some(queues) = self.leader.wait_queues.existing_mut().filter(|queues| queues.has_reads()) else { return };
        self.replica.visit_until(&shared.pool, first, self.replica.applied.index, |entry| {
            if entry.kind() == EntryKind::Command
                && let Ok(write) = Command::decode(entry.body())
                && !(planted::is(planted::collections::EFFECTS_WAKE_NO_ONE) && write.is_internal())
            {
                queues.on_applied(entry.slot(), &write);
            }
        });
        if self.replica.state.has_events() {
            self.record_events(shared, first);
        }
        self.recheck(shared, now);
    }

    /// Goes on with the reads that [`Self::wake_changed`] has left: in the foreground, and then as a background job.
    #[cold]
    pub(super) fn continue_waking(&mut self, shared: &mut Shared, now: Instant) {
        self.recheck(shared, now);
        if self.leader.wait_queues.has_rechecks()
            && let Some(slice) = shared.scheduler.try_enter(Job::Blocking, Backlog::FULL)
        {
            self.recheck(shared, now);
            shared.scheduler.leave(slice);
        }
    }

    /// Checks the topics that changes may have unblocked, until the budget is spent. The end of a long entry resumes that.
    fn recheck(&mut self, shared: &mut Shared, now: Instant) {
        if self.replica.state.is_mid_entry() {
            return;
        }
        while let Some(awaited) = self.leader.wait_queues.take_recheck() {
            self.wake_if_ready(shared, now, &awaited);
            if !shared.scheduler.budget().spend(1) {
                break;
            }
        }
    }

    /// Returns the first unapplied entry that may unblock [next reads](crate::machine::collections::waiting::next_reads), and
    /// their topics. If there are none, the entry is the last that was searched, and at most `through`.
    pub(super) fn find_waking_entry(&self, shared: &Shared, through: LogIndex) -> (LogIndex, BTreeSet<Awaited>) {
        let (applied, queues) = (self.replica.applied.index, &self.leader.wait_queues);
        let mut topics = BTreeSet::new();
        if !queues.has_next_reads() || through <= applied {
            return (through, topics);
        }
        let last = through.min(LogIndex(applied.0 + SEARCHED_LEN_MAX));
        let slices = self.replica.log.slices(&shared.pool, applied.next()..=last, usize::MAX);
        for entry in slices.flat_map(StoredEntries::new) {
            if entry.kind() == EntryKind::Command
                && queues.has_reads_in(entry.slot())
                && let Ok(write) = Command::decode(entry.body())
                && !(planted::is(planted::collections::EFFECTS_WAKE_NO_ONE) && write.is_internal())
            {
                queues.find_next_reads(entry.slot(), &write, &mut topics);
            }
            if !topics.is_empty() {
                return (entry.id().index, topics);
            }
        }
        (last, topics)
    }

    pub(super) fn wake_if_ready(&mut self, shared: &mut Shared, now: Instant, awaited: &Awaited) {
        if self.check_topic(shared, now, awaited)
            && let Awaited::Topic(_, key, topic) = awaited
        {
            self.wake(shared, now, key, Some(topic));
        }
    }

    /// Returns whether the reads of a topic can be answered, from their key or from its pending events.
    fn check_topic(&mut self, shared: &Shared, now: Instant, topic: &Awaited) -> bool {
        let Some(first) = self.leader.wait_queues.first(topic) else { return false };
        let is_ready =
            |read: Command<'_>| is_unblocked(&self.replica.state, &read) && !self.has_read_ahead(topic.slot(), &read);
        self.leader.waiting.get(first).is_some_and(|waiter| is_ready(waiter.decoded()))
            || (self.replica.state.has_events() && self.check_ahead(shared, now, (topic.slot(), first)))
    }

    /// Records the read of a holder. That ends its last share, so other holders may get theirs.
    pub(super) fn record_reservation(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (slot, holder): (Slot, Holder),
        read: &Command<'_>,
    ) {
        let is_shared = self.leader.wait_queues.reservations_mut().record(&node_facts(shared, now), slot, holder, read);
        if is_shared && self.replica.state.blocks_on(read).is_none() {
            self.wake(shared, now, read.key, Some(&topic_of(read)));
        }
    }

    /// Returns whether a request must let blocked clients go first. `holds` evaluates the condition of a reservation.
    pub(super) fn must_yield(
        &mut self,
        shared: &Shared,
        now: Instant,
        (slot, request): (Slot, &Command<'_>),
        mut holds: impl FnMut(&Self, &Command<'_>) -> bool,
    ) -> bool {
        let facts = node_facts(shared, now);
        for name in self.leader.wait_queues.reservations_mut().begin_check(slot, request) {
            let condition = self.leader.wait_queues.reservations().condition(&facts, &name);
            let is_met = condition.is_some_and(|condition| holds(self, &condition));
            self.leader.wait_queues.reservations_mut().on_checked(&facts, &name, is_met);
        }
        self.leader.wait_queues.reservations().is_delaying()
    }

    /// Removes a failed waiter from its queue. After a timeout, it is answered from the current state.
    pub(super) fn on_blocked_failed(
        &mut self,
        shared: &mut Shared,
        key: WaiterKey,
        waiter: &Waiter,
        cause: Cause,
    ) -> Reply {
        let awaited = self.leader.wait_queues.remove(key);
        let (Some(awaited), Cause::Timeout(now)) = (awaited, cause) else { return Reply::Default };
        let (token, command) = (waiter.token, waiter.decoded());
        match awaited {
            Awaited::Lease(slot, _) => shared.outputs.done(token, |out| {
                self.replica.state.refuse_lease(slot, &command, &mut AnswerSink::into(out));
                self.replica.applied
            }),
            Awaited::Topic(slot, ..) => {
                let (group, level) = (self.config.group, waiter.level);
                let request = Request { token, group, slot, command: &waiter.command, level, after: LogIndex(0) };
                if let Err(refusal) = self.submit_read(shared, now, &request, &command) {
                    shared.outputs.reply(token, Ended::Refused(refusal));
                }
            }
        }
        Reply::Sent
    }

    fn try_park(&mut self, shared: &mut Shared, awaited: Awaited, waiter: Waiter) -> Result<(), Refusal> {
        shared.waiting.check(Limit::Blocked)?;
        let key = self.admit(shared, waiter);
        self.leader.wait_queues.add(key, awaited);
        Ok(())
    }

    fn call_first(&mut self, shared: &mut Shared, now: Instant, lease: Awaited) {
        let group = self.config.group;
        let key = loop {
            let first = self.leader.wait_queues.first(&lease).and_then(|key| self.leader.waiting.get(key));
            let is_gone = first.is_some_and(|waiter| {
                let serial = shared.serials.of(waiter.token);
                shared.serials.is_fenced(group, waiter.token)
                    || (serial.is_some() && shared.is_down(serial.sender().node()))
            });
            match self.leader.wait_queues.call_first(&lease, is_gone) {
                Some(Call::Append(key)) => break key,
                Some(Call::Refuse(key)) => {
                    let refusal = Refusal::NotLeader { group, leader: shared.me.node };
                    self.fail_waiter(shared, key, Cause::Refused(refusal));
                }
                None => return,
            }
        };
        if let Err((waiter, full)) = self.call(shared, now, key, &lease) {
            let key = self.admit(shared, waiter);
            self.leader.wait_queues.on_log_full(now, key, lease, full);
        }
    }

    /// Takes a lease request out of the table, and appends it as a plain write.
    fn call(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        key: WaiterKey,
        lease: &Awaited,
    ) -> Result<(), (Waiter, LogFull)> {
        let Some(waiter) = self.take_waiter(shared, key) else { return Ok(()) };
        let body = [&waiter.command[..]];
        let entry = NewEntry::command(lease.slot(), &body, growth_max(&waiter.decoded()));
        let id = match self.append_for(shared, now, waiter.token, &entry) {
            Ok(id) => id,
            Err(full) => return Err((waiter, full)),
        };
        self.leader.clock.record_appended(self.replica, lease.slot(), &waiter.decoded());
        self.await_commit(shared, now, id.index, waiter.token);
        self.leader.wait_queues.on_called(id.index, lease.clone(), waiter);
        Ok(())
    }

    /// Answers the reads of `key` that are blocked on `topic`, or on any topic.
    fn wake(&mut self, shared: &mut Shared, now: Instant, key: &[u8], topic: Option<&[u8]>) {
        let Some(queues) = self.leader.wait_queues.existing_mut() else { return };
        for woken in queues.take_woken(key, topic) {
            let Some(waiter) = self.take_waiter(shared, woken) else { continue };
            if shared.outputs.answer_bytes() <= ANSWER_BYTES_PER_TURN {
                let since = (now, self.leader.clock.log_time(now));
                self.answer_read(shared, since, waiter.token, &waiter.decoded(), waiter.level);
            } else {
                self.defer_read(shared, now, waiter);
            }
        }
    }

    /// Answers the read of a holder with its share, or parks it while it has none. Returns whether it did either.
    fn try_share(&mut self, shared: &mut Shared, now: Instant, read: &BlockingRead<'_>, holder: Holder) -> bool {
        let (command, mut answer) = (read.command, Vec::new());
        self.replica.state.read(self.leader.clock.log_time(now), command, &mut AnswerSink::into(&mut answer));
        match self.leader.wait_queues.reservations_mut().share(&node_facts(shared, now), holder, command, &answer) {
            Some(Share::Waiters(share)) => {
                shared.outputs.answer(read.token, self.replica.applied, |answer| answer.count(share));
                true
            }
            Some(Share::NoneUntil(deadline)) => {
                self.try_park(shared, Awaited::topic(command.key, topic_of(command)), read.waiter(deadline)).is_ok()
            }
            None => false,
        }
    }
}

struct BlockingRead<'a> {
    token: Token,
    level: Level,
    command: &'a Command<'a>,
}

impl BlockingRead<'_> {
    /// The stored command has no timeout, so that it does not block again when it is woken.
    fn waiter(&self, deadline: Instant) -> Waiter {
        let mut bytes = Vec::new();
        Command { time: 0, ..*self.command }.encode_into(&mut bytes);
        Waiter::new(Kind::Blocked, self.token, deadline).with_command(bytes, self.level)
    }
}

fn node_facts(shared: &Shared, now: Instant) -> NodeFacts<'_> {
    NodeFacts { now, settings: &shared.settings, nodes: shared }
}

impl Reach for Shared {
    fn reaches(&self, node: NodeId) -> bool {
        node == self.me.node || (self.connected(node).is_some() && !self.is_down(node))
    }
}
