//! Runs the [blocked](super::blocking) requests whose turn has come: it calls the waiters for free leases, and answers woken reads.

use super::applying::ANSWER_BYTES_PER_TURN;
use super::borrows::{Parts, Read};
use super::emissions::has_read_ahead;
use super::wait_queues::{Awaited, Call, NodeFacts, Reach, is_unblocked};
use crate::base::ids::{LogIndex, NodeId, Slot};
use crate::base::scheduler::{Backlog, Job};
use crate::base::time::Instant;
use crate::group::output::{Ended, Refusal};
use crate::group::waiting::{Cause, Reply, Waiter, WaiterKey};
use crate::group::{Leading, Request, Shared};
use crate::machine::answer::AnswerSink;
use crate::machine::collections::waiting::{Holder, topic_of};
use crate::machine::command::Command;
use crate::machine::module::Notice;

impl Leading<'_> {
    /// Calls the first waiter for each lease that may be free.
    pub(super) fn call_freed(&mut self, shared: &mut Shared, now: Instant) {
        let Some(queues) = self.leader.wait_queues.existing_mut() else { return };
        for lease in queues.take_freed(now) {
            self.call_first(shared, now, lease);
        }
    }

    /// Blocks a read if its module has no answer yet. Returns whether it did, or has answered or refused it.
    #[inline]
    pub(super) fn park_read(&mut self, shared: &mut Shared, now: Instant, read: Read<'_>) -> bool {
        if let Some(holder) = Holder::of(read.command)
            && self.try_share(shared, now, read, holder)
        {
            return true;
        }
        let Some(topic) =
            (read.command.patience_ns() > 0).then(|| self.replica.state.blocks_on(read.command)).flatten()
        else {
            return false;
        };
        let Parts { mut waiters, wait_queues, .. } = self.split(shared, now);
        wait_queues.park(&mut waiters, now, read, topic);
        true
    }

    /// Wakes the requests that the entries applied last have unblocked.
    pub(super) fn wake_notified(&mut self, shared: &mut Shared, now: Instant) {
        for event in self.replica.state.take_notifications() {
            if let Some(queues) = self.leader.wait_queues.existing_mut() {
                queues.on_lease_changed(event);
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
        queues.record_applied(self.replica, &shared.pool, first);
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

    /// Returns whether the reads of a topic can be answered, from their key or from its pending events.
    fn check_topic(&mut self, shared: &mut Shared, now: Instant, topic: &Awaited) -> bool {
        let Some(first) = self.leader.wait_queues.first(topic) else { return false };
        let Parts { log, waiters, emissions, .. } = self.split(shared, now);
        let (state, slot, waiter) = (log.state(), topic.slot(), waiters.get(first));
        let is_ready = |read: Command<'_>| is_unblocked(state, &read) && !has_read_ahead(state, slot, &read);
        waiter.is_some_and(|waiter| is_ready(waiter.decoded()))
            || (state.has_events() && emissions.check_ahead(&log, slot, waiter))
    }

    pub(super) fn wake_if_ready(&mut self, shared: &mut Shared, now: Instant, awaited: &Awaited) {
        if self.check_topic(shared, now, awaited)
            && let Awaited::Topic(_, key, topic) = awaited
        {
            self.wake(shared, now, key, Some(topic));
        }
    }

    /// Records the read of a holder. That ends its last share, so other holders may get theirs.
    pub(super) fn record_reservation(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        slot: Slot,
        holder: Holder,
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
        slot: Slot,
        request: &Command<'_>,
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

    pub(super) fn call_first(&mut self, shared: &mut Shared, now: Instant, lease: Awaited) {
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
        let Parts { mut log, mut waiters, wait_queues, .. } = self.split(shared, now);
        wait_queues.call(&mut log, &mut waiters, key, lease);
    }

    /// Answers the reads of `key` that are blocked on `topic`, or on any topic.
    fn wake(&mut self, shared: &mut Shared, now: Instant, key: &[u8], topic: Option<&[u8]>) {
        let Some(queues) = self.leader.wait_queues.existing_mut() else { return };
        for woken in queues.take_woken(key, topic) {
            let Some(waiter) = self.waiters(shared).take(woken) else { continue };
            if shared.outputs.answer_bytes() <= ANSWER_BYTES_PER_TURN {
                let read = Read { token: waiter.token, level: waiter.level, command: &waiter.decoded() };
                self.answer_read(shared, now, self.leader.clock.log_time(now), read);
            } else {
                self.defer_read(shared, now, waiter);
            }
        }
    }

    /// Answers the read of a holder with its share, or parks it while it has none. Returns whether it did either.
    fn try_share(&mut self, shared: &mut Shared, now: Instant, read: Read<'_>, holder: Holder) -> bool {
        let (command, mut answer) = (read.command, Vec::new());
        self.replica.state.read(self.leader.clock.log_time(now), command, &mut AnswerSink::into(&mut answer));
        let share =
            self.leader.wait_queues.reservations_mut().share(&node_facts(shared, now), holder, command, &answer);
        let Parts { log, mut waiters, wait_queues, .. } = self.split(shared, now);
        share.is_some_and(|share| wait_queues.try_give(&log, &mut waiters, read, share))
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
