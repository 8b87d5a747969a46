//! Leases that were asked for over connections which are closed by now.
//!
//! Whoever is lost while it waits for a lease would get it in its turn, and keep all others waiting for something that it does not
//! know of. So what is granted to a closed connection is given back at once; and to one over which nothing more can come, as one
//! that is lost looks like that until something is sent. Over a connection of another node come requests of its clients: if that
//! node is lost, so are they.
//!
//! # Bounds
//! As many as there are requests under way.

use std::collections::BTreeMap;

use quorate_engine::ids::EntryId;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::lease::LeaseVerb;
use quorate_engine::slots::slot_of;

use super::ending::Ending;
use super::origin::Origin;
use super::{Cpu, Task};
use crate::resp::plan::token;
use crate::transport::ConnId;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Orphans {
    /// Resources that were asked for, by connection and place of the request.
    asked: BTreeMap<(ConnId, u64), Box<[u8]>>,
    pub(super) granted: Vec<(ConnId, Box<[u8]>, EntryId)>,
}

impl Orphans {
    /// Notes that a lease was asked for over a connection that is closed, or may be by the time it is granted.
    pub(super) fn add(&mut self, conn: ConnId, place: u64, resource: Box<[u8]>) {
        self.asked.insert((conn, place), resource);
    }

    /// Forgets a request whose answer reaches whoever asked.
    pub(super) fn forget(&mut self, conn: ConnId, place: u64) {
        if !self.asked.is_empty() {
            self.asked.remove(&(conn, place));
        }
    }

    /// Takes an answer that nobody reads.
    pub(super) fn note(&mut self, conn: ConnId, place: u64, ending: &Ending<'_>) {
        let Some(resource) = self.asked.remove(&(conn, place)) else { return };
        if let Ending::Done { answer, .. } = ending {
            self.granted.extend(token_in(answer).map(|token| (conn, resource, token)));
        }
    }
}

/// Returns the token that stands at the front of the answer to whoever gets a lease.
fn token_in(answer: &[u8]) -> Option<EntryId> {
    let (Answer::Map { rest, .. }, _) = Answer::read(answer)? else { return None };
    let (_, rest) = Answer::read(rest)?;
    if let (Answer::Bulk(text), _) = Answer::read(rest)? { token(text).ok() } else { None }
}

impl Cpu {
    /// Gives back what was granted to closed connections; returns whether there was anything.
    #[inline(never)]
    pub(super) fn release_orphans(&mut self) -> bool {
        let granted = core::mem::take(&mut self.front.orphans.granted);
        for (conn, resource, token) in &granted {
            let (mut release, mut command) = (Vec::new(), Vec::new());
            let flags = Flags(LeaseVerb::Release as u8);
            Command { flags, ..Command::new(Op::Lease, resource) }.encode_into(&mut release);
            Carried { fence: Some(*token), request: None }.around(&release).encode_into(&mut command);
            let slot = slot_of(resource);
            let task = Task::new(self.front.router.table().group_of(slot), slot, &command);
            // Nobody reads this answer either.
            self.execute(Origin::Resp { conn: *conn, place: u64::MAX, part: 0 }, &task);
        }
        !granted.is_empty()
    }
}
