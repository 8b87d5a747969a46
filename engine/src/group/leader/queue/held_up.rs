//! The requests that reach a leader while it is in the middle of a [long entry](crate::group::applying).
//!
//! They are submitted afterwards, before the next long entry begins. Until the last of them is, new requests wait behind them.
//! A renewal or a confirmation among them is [in time](crate::group::leader::outages) if it has arrived in time.
//!
//! # Bounds
//! The CPU's limit on waiters, and as many bytes as a group may have uncommitted, plus one request.

use std::collections::VecDeque;

use crate::base::ids::{GroupId, LogIndex, Slot};
use crate::base::time::Instant;
use crate::config::Settings;
use crate::group::Request;
use crate::group::leader::admission::is_versioned_write;
use crate::group::waiting::{Kind, Limit, SharedWaiting, Waiter, WaiterKey, WaitingList};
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
    pub(in crate::group) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns an instant before which no request arrived that waits here or is being submitted.
    pub(in crate::group) fn since(&self) -> Option<Instant> {
        self.since
    }

    /// Has a request wait behind the others. `None` has no effect.
    pub(in crate::group) fn try_add(
        &mut self,
        list: &mut WaitingList,
        cpu: &mut SharedWaiting,
        settings: &Settings,
        now: Instant,
        group: GroupId,
        request: &Request<'_>,
    ) -> Option<WaiterKey> {
        let Request { token, slot, command, level, after, .. } = *request;
        // Another node has acknowledged a versioned write, so its wait must not fail.
        let may_wait = self.bytes <= settings.uncommitted_bytes_max()
            && cpu.check(Limit::All).is_ok()
            && !Command::decode(command).is_ok_and(|command| is_versioned_write(&command));
        may_wait.then(|| {
            let waiter = Waiter::new(Kind::HeldUp, token, now.saturating_add(settings.request_timeout));
            let key = list.admit(cpu, group, waiter.with_command(command.to_vec(), level));
            self.queue.push_back(Place { key, slot, after, arrived: now, bytes: command.len() });
            self.bytes += command.len();
            self.since.get_or_insert(now);
            key
        })
    }

    /// Takes the first request that still waits.
    pub(in crate::group) fn take(
        &mut self,
        list: &mut WaitingList,
        cpu: &mut SharedWaiting,
        group: GroupId,
    ) -> Option<Resumed> {
        while let Some(place) = self.queue.pop_front() {
            self.bytes -= place.bytes;
            self.since = Some(place.arrived);
            if let Some(waiter) = list.take(cpu, place.key) {
                return Some(Resumed { group, place, waiter });
            }
        }
        None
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
