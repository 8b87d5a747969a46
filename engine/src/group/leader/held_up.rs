//! The requests that reach a leader while it is in the middle of a [long entry](crate::group::applying).
//!
//! They are submitted afterwards, before the next long entry begins. Until the last of them is, new requests wait behind them.
//! A renewal or a confirmation among them is [in time](super::outages) if it has arrived in time.
//!
//! # Bounds
//! The CPU's limit on waiters, and as many bytes as a group may have uncommitted, plus one request.

use std::collections::VecDeque;

use super::admission::is_versioned_write;
use crate::base::ids::{GroupId, LogIndex, Slot};
use crate::base::time::Instant;
use crate::group::waiting::{Kind, Limit, Waiter, WaiterKey};
use crate::group::{Group, Request, Role, Shared};
use crate::machine::command::Command;

/// Requests in the order of their arrival. Those that have failed stay, with a stale key.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct HeldUp {
    queue: VecDeque<Place>,
    bytes: usize,
    /// When the request that was taken last arrived, or else the first one.
    since: Option<Instant>,
}

impl HeldUp {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns an instant before which no request arrived that waits here or is being submitted.
    pub(super) fn since(&self) -> Option<Instant> {
        self.since
    }
}

#[derive(Clone, Copy, Debug, Hash)]
struct Place {
    key: WaiterKey,
    slot: Slot,
    after: LogIndex,
    arrived: Instant,
    bytes: usize,
}

/// A request whose turn has come.
pub(crate) struct Resumed {
    group: GroupId,
    place: Place,
    waiter: Waiter,
}

impl Resumed {
    pub(crate) fn request(&self) -> Request<'_> {
        let (Waiter { token, level, command, .. }, Place { slot, after, .. }) = (&self.waiter, self.place);
        Request { token: *token, group: self.group, slot, command, level: *level, after }
    }
}

impl Group {
    /// Whether it leads, and no new request may run yet.
    #[inline(always)]
    pub(crate) fn is_held_up(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.held_up.is_some())
    }

    /// Has a request wait behind the others. `false` has no effect.
    pub(crate) fn try_hold_up(&mut self, shared: &mut Shared, now: Instant, request: &Request<'_>) -> bool {
        let (group, Role::Leader(leader)) = (self.id(), &mut self.role) else { return false };
        let Some(held_up) = &mut leader.held_up else { return false };
        // Another node has acknowledged a versioned write, so its wait must not fail.
        let may_wait = held_up.bytes <= shared.settings.uncommitted_bytes_max()
            && shared.waiting.check(Limit::All).is_ok()
            && !Command::decode(request.command).is_ok_and(|command| is_versioned_write(&command));
        if may_wait {
            let Request { token, slot, command, level, after, .. } = *request;
            let waiter = Waiter::new(Kind::HeldUp, token, shared.deadline(now)).with_command(command.to_vec(), level);
            let key = leader.waiting.admit(&mut shared.waiting, group, waiter);
            held_up.queue.push_back(Place { key, slot, after, arrived: now, bytes: command.len() });
            held_up.bytes += command.len();
            held_up.since.get_or_insert(now);
            leader.clock.record_delay(&self.replica.state, now, key, request);
        }
        may_wait
    }

    /// Takes the first request, if the entry has ended. If there is none, new requests need wait no longer.
    pub(crate) fn take_held_up(&mut self, shared: &mut Shared) -> Option<Resumed> {
        let (group, is_mid_entry) = (self.id(), self.is_mid_entry());
        let Role::Leader(leader) = &mut self.role else { return None };
        let held_up = leader.held_up.as_mut().filter(|_| !is_mid_entry)?;
        while let Some(place) = held_up.queue.pop_front() {
            held_up.bytes -= place.bytes;
            held_up.since = Some(place.arrived);
            if let Some(waiter) = leader.waiting.take(&mut shared.waiting, place.key) {
                return Some(Resumed { group, place, waiter });
            }
        }
        leader.held_up = None;
        None
    }
}
