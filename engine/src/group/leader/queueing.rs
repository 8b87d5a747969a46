//! Decides whether a new request must wait in the [queue](super::queue), by asking each feature that may hold it back.

use core::time::Duration;

use super::Leader;
use super::admission::is_versioned_write;
use super::borrows::Parts;
use super::emissions::has_machines_or_events;
use super::instance_repair::awaited_by_resume;
use super::machines::Timers;
use super::queue::{Needs, Queued, Step};
use super::read_through::loads_first;
use crate::base::ids::{LogIndex, Slot};
use crate::base::planted::{self, collections as bugs};
use crate::base::time::Instant;
use crate::group::output::Refusal;
use crate::group::waiting::{Kind, Waiter};
use crate::group::{Leading, Level, Request, Shared, Submitted};
use crate::machine::classified::{Classified, RequestKind};
use crate::machine::collections::waiting::Holder;
use crate::machine::command::{Command, Op};
use crate::machine::extension::revise_collections;
use crate::machine::watches;
use crate::storage::replica::WatchScan;

/// A command that is estimated to take longer is evaluated.
const COSTLY: Duration = Duration::from_micros(50);

impl Leading<'_> {
    /// Returns what a request needs if it is evaluated or may take from a reserved key, or must follow such a one.
    #[inline]
    pub(super) fn must_queue(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        classified: &Classified<'_>,
        scan: &mut WatchScan,
    ) -> Option<Needs> {
        let command = classified.command;
        if is_versioned_write(command) && !planted::is(planted::versions::OPERATION_QUEUED) {
            return None;
        } else if let Some(holder) = Holder::of(command) {
            self.record_reservation(shared, now, request.slot, holder, command);
            return None;
        }
        let needs_draft =
            || self.replica.state.cost_of(command) > COSTLY || self.room(shared).check_plain_fit(command).is_err();
        let is_extension = classified.inner().is_extension();
        if is_extension && classified.kind == RequestKind::Call {
            return self.must_queue_call(shared, now, request, classified);
        }
        // A logged write to a collection holds no other commands, watches no keys, and calls no machine.
        let is_complex = is_extension && classified.kind != RequestKind::Amended;
        let is_evaluated = (is_complex && command.is_evaluated())
            || (is_extension && request.level != Level::Decided && needs_draft());
        let lane = self.needs_lane(shared, now, request, classified, is_complex);
        let is_held_back = lane || self.is_held_back(shared, now, request, command);
        let needs_keys = (is_evaluated || loads_first(command)) && shared.read_through.concerns(command);
        let waits = is_evaluated
            || needs_keys
            || is_held_back
            || self.await_events(shared, now, request.slot, request.after, command).is_some()
            || (is_complex && self.depends_on_entry(shared, request.slot, classified, scan))
            || self.leader.wait_queues.reservations().concern(request.slot, command);
        waits.then_some(Needs { evaluation: is_evaluated, keys: needs_keys, lane })
    }

    /// As [`Leading::must_queue`], for a call or upgrade. That is never evaluated, and accesses and watches no keys.
    #[inline(never)]
    fn must_queue_call(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        call: &Classified<'_>,
    ) -> Option<Needs> {
        let (command, inner) = (call.command, call.inner());
        let lane = self.needs_lane(shared, now, request, call, true);
        let is_held_back = lane || self.is_held_back(shared, now, request, command);
        let needs_keys = shared.read_through.concerns(command);
        let waits = needs_keys
            || is_held_back
            || (has_machines_or_events(&shared.settings, &self.replica.state)
                && self.leader.emissions.follows_switch(self.replica, inner))
            || self.timers().awaited_clock(inner).is_some()
            || self.leader.wait_queues.reservations().concern(request.slot, command);
        waits.then_some(Needs { evaluation: false, keys: needs_keys, lane })
    }

    /// Queues a request that [must wait](Leading::must_queue).
    pub(super) fn enqueue(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
        needs: Needs,
        scan: WatchScan,
    ) -> Result<(), Refusal> {
        self.room(shared).check_quorum()?;
        self.leader.queue.check_capacity(&shared.settings, &shared.waiting, needs)?;
        if self.leader.queue.len() == 0 && !needs.lane {
            shared.evaluations.groups.push_back(self.config.group);
        }
        let mut bytes = shared.evaluations.buffers.take();
        bytes.extend_from_slice(request.command);
        revise_collections(&mut bytes);
        let (command_len, waiter) = (bytes.len(), Waiter::new(Kind::Queued, request.token, shared.deadline(now)));
        let key = self.waiters(shared).admit(waiter.with_command(bytes, request.level));
        self.leader.clock.record_delay(&self.replica.state, now, key, request);
        let queued = Queued::new(key, request, command, now, self.replica.log.last(), needs, scan);
        let Leader { queue, waiting, clock, .. } = &mut *self.leader;
        if !needs.lane {
            queue.add(&shared.settings, queued, command_len);
        } else if let Some(waiter) = waiting.get(key) {
            queue.join_lane(Timers { replica: self.replica, clock }, &shared.serials, queued, waiter);
        }
        if needs.keys {
            self.loader(shared, now).request_keys(command);
        }
        Ok(())
    }

    /// Whether a request must wait, whatever it needs itself: behind queued ones, or for memory.
    #[inline]
    fn is_held_back(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
    ) -> bool {
        // The first request may be waiting for this very settlement.
        if command.op == Op::Settle && !self.leader.queue.is_suspended() {
            self.leader.queue.record_settlement();
            return false;
        }
        let overtakes = planted::is(bugs::QUEUE_OVERTAKEN)
            || (planted::is(bugs::WRITTEN_BETWEEN_SLICES) && self.leader.queue.is_suspended());
        // A read that appends a watch or the end of something overdue would make a suspended request start again.
        let follows = self.leader.queue.len() > 0
            && (command.op.is_write()
                || request.after > self.replica.log.last()
                || (self.leader.queue.is_suspended()
                    && (watches::is_request(command) || self.names_overdue(shared, now, request.slot, command))))
            && !overtakes;
        follows || self.room(shared).missing(command, request.level).is_some()
    }

    /// Whether [`Leading::await_entry`] would have a new extension command wait.
    #[inline]
    fn depends_on_entry(&self, shared: &Shared, slot: Slot, request: &Classified<'_>, scan: &mut WatchScan) -> bool {
        self.replica.awaited_by_watches(&shared.pool, slot, request.command, scan).is_some()
            || self.timers().awaited_clock(request.inner()).is_some()
            || awaited_by_resume(self.replica, &shared.pool, slot, request.command).is_some()
    }

    /// Emits the events that a request must follow, or returns what it has to wait for.
    #[inline]
    pub(super) fn await_events(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        slot: Slot,
        after: LogIndex,
        command: &Command<'_>,
    ) -> Option<Step> {
        // The first queued request may be waiting for this very settlement.
        if !has_machines_or_events(&shared.settings, &self.replica.state) || command.op == Op::Settle {
            return None;
        }
        let Parts { mut log, emissions, expiry, .. } = self.split(shared, now);
        emissions.await_events(&mut log, expiry, slot, after, command)
    }

    /// Submits a request that does not queue behind the suspended one: a read, or an operation on a version vector.
    #[cold]
    pub(in crate::group) fn submit_beside_suspended(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        classified: &Classified<'_>,
    ) -> Result<Submitted, Refusal> {
        let before = self.replica.log.last();
        let Some(began) = self.leader.queue.suspended_at(before).filter(|_| classified.command.op.is_write()) else {
            return self.submit_now(shared, now, request, classified, &mut WatchScan::default());
        };
        let submitted = self.submit_now(shared, began, request, classified, &mut WatchScan::default())?;
        if matches!(submitted, Submitted::Taken) && self.replica.log.last() == before.next() {
            self.leader.queue.record_harmless(before.next());
        }
        Ok(submitted)
    }

    /// Whether a new request waits in the lane of its slot. `may_call` is `false` if it is known to be no call or query.
    #[inline(always)]
    fn needs_lane(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        classified: &Classified<'_>,
        may_call: bool,
    ) -> bool {
        let queue = &mut self.leader.queue;
        (queue.has_lanes()
            && queue.follows_lane(
                &mut shared.evaluations,
                self.config.group,
                self.replica,
                &shared.serials,
                request,
                classified.command,
            ))
            || (may_call && self.timers().backlog(now, request.slot, classified.inner()).is_some())
    }
}
