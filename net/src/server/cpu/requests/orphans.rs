//! Releases leases that are granted to closed connections.
//!
//! A client that disconnects while waiting for a lease would still get it, and block the other waiters. Such a grant is
//! therefore released at once. This includes half-closed connections, which look the same as lost ones until something
//! is sent, and requests forwarded by a peer that has disconnected.
//!
//! # Bounds
//! At most one entry per request in flight.

use std::collections::BTreeMap;

use quorate_engine::ids::EntryId;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::lease::LeaseVerb;
use quorate_engine::slots::slot_of;

use super::origin::Origin;
use super::outcome::Ending;
use crate::io::transport::ConnId;
use crate::protocol::resp::plan::token;
use crate::server::cpu::{Cpu, Task};

/// Lease requests whose connection may be gone, and the grants to release.
#[derive(Debug, Default)]
pub(crate) struct Orphans {
    /// Requested resources, by connection and request sequence number.
    asked: BTreeMap<(ConnId, u64), Box<[u8]>>,
    pub(crate) granted: Vec<(ConnId, Box<[u8]>, EntryId)>,
}

impl Orphans {
    /// Notes that a lease was asked for over a connection that is closed, or may be by the time it is granted.
    pub(crate) fn add(&mut self, conn: ConnId, place: u64, resource: Box<[u8]>) {
        self.asked.insert((conn, place), resource);
    }

    /// Forgets a request whose answer is being delivered.
    pub(crate) fn forget(&mut self, conn: ConnId, place: u64) {
        if !self.asked.is_empty() {
            self.asked.remove(&(conn, place));
        }
    }

    /// Handles an undeliverable answer. If it grants a lease, queues the release.
    pub(crate) fn note(&mut self, conn: ConnId, place: u64, ending: &Ending<'_>) {
        let Some(resource) = self.asked.remove(&(conn, place)) else { return };
        if let Ending::Done { answer, .. } = ending {
            self.granted.extend(token_in(answer).map(|token| (conn, resource, token)));
        }
    }
}

/// Extracts the fencing token, the first field of a lease grant.
fn token_in(answer: &[u8]) -> Option<EntryId> {
    let (Answer::Map { rest, .. }, _) = Answer::read(answer)? else { return None };
    let (_, rest) = Answer::read(rest)?;
    if let (Answer::Bulk(text), _) = Answer::read(rest)? { token(text).ok() } else { None }
}

impl Cpu {
    /// Releases the leases granted to closed connections. Returns whether there were any.
    #[inline(never)]
    pub(crate) fn release_orphans(&mut self) -> bool {
        let granted = core::mem::take(&mut self.front.orphans.granted);
        for (conn, resource, token) in &granted {
            let (mut release, mut command) = (Vec::new(), Vec::new());
            let flags = Flags(LeaseVerb::Release as u8);
            Command { flags, ..Command::new(Op::Lease, resource) }.encode_into(&mut release);
            Carried { fence: Some(*token), request: None }.around(&release).encode_into(&mut command);
            let slot = slot_of(resource);
            let task = Task::new(self.front.router.table().group_of(slot), slot, &command);
            // The reply is discarded.
            self.execute(Origin::Resp { conn: *conn, place: u64::MAX, part: 0 }, &task);
        }
        !granted.is_empty()
    }
}
