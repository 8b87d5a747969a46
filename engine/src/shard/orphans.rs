//! Releases leases that are granted to closed connections.
//!
//! A client that disconnects while waiting for a lease would still get it, and block the other waiters. Such a grant is
//! therefore released at once. This includes half-closed connections, which look the same as lost ones until something
//! is sent, and requests forwarded by a peer that has disconnected. Such a peer may still inquire about its request, so the release
//! carries the request's serial: it drops the receipt, and is refused after an inquiry.
//!
//! # Bounds
//! At most one entry per request in flight.

use super::Response;
use crate::base::ids::{EntryId, Epoch, LogIndex, Slot};
use crate::base::planted;
use crate::base::slots::slot_of;
use crate::machine::answer::Answer;
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Flags, Op};
use crate::machine::leases::lease::LeaseVerb;
use crate::protocol::serial::{Purpose, Serial};
use crate::util::id_map::IdMap;

/// The lease requests in flight, and the grants to release.
#[derive(Debug)]
pub(super) struct Orphans<O> {
    requests: IdMap<u64, LeaseRequest<O>>,
    last_number: u64,
    /// Encoded releases.
    due: Vec<(Slot, Vec<u8>, Serial)>,
}

#[derive(Debug)]
struct LeaseRequest<O> {
    origin: O,
    resource: Box<[u8]>,
    could_wait: bool,
    serial: Serial,
}

impl<O: Copy> Orphans<O> {
    pub(super) fn new() -> Self {
        Self { requests: IdMap::new(), last_number: 0, due: Vec::new() }
    }

    /// Returns the number of a new lease request.
    #[cold]
    pub(super) fn watch(&mut self, origin: O, command: &Command<'_>, serial: Serial) -> u64 {
        let request =
            LeaseRequest { origin, resource: command.key.into(), could_wait: command.patience_ns() > 0, serial };
        self.last_number += 1;
        self.requests.insert(self.last_number, request);
        self.last_number
    }

    pub(super) fn origin(&self, number: u64) -> O {
        self.requests[&number].origin
    }

    /// Ends a request. If it was granted and its requester has left, queues the release.
    pub(super) fn finish(&mut self, number: u64, response: &Response<'_>, has_left: impl Fn(O, bool) -> bool) -> O {
        let LeaseRequest { origin, resource, could_wait, serial } =
            self.requests.remove(&number).expect("a request ends once");
        let fence = fencing_token(response).filter(|_| !planted::is(planted::router::ORPHAN_KEPT));
        if fence.is_some() && has_left(origin, could_wait) {
            let (mut release, mut fenced) = (Vec::new(), Vec::new());
            let flags = Flags(LeaseVerb::Release as u8);
            Command { flags, ..Command::new(Op::Lease, &resource) }.encode_into(&mut release);
            Carried { fence, request: None }.around(&release).encode_into(&mut fenced);
            self.due.push((slot_of(&resource), fenced, serial.with_purpose(Purpose::Undo)));
        }
        origin
    }

    pub(super) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    pub(super) fn take_due(&mut self) -> Vec<(Slot, Vec<u8>, Serial)> {
        core::mem::take(&mut self.due)
    }
}

/// Extracts the first field of a lease grant.
fn fencing_token(response: &Response<'_>) -> Option<EntryId> {
    let Response::Done(_, answer) = response else { return None };
    let (Answer::Map { rest, .. }, _) = Answer::read(answer)? else { return None };
    let (Answer::Bulk(text), _) = Answer::read(Answer::read(rest)?.1)? else { return None };
    let (epoch, index) = str::from_utf8(text).ok()?.split_once('-')?;
    Some(EntryId { epoch: Epoch(epoch.parse().ok()?), index: LogIndex(index.parse().ok()?) })
}
