//! The session lease of a [trader](super::trader), which its book watches.
//!
//! It checks that the book knows of an end once the trader does, and of none while the token is still valid. Lease requests have
//! no id, so the delayed copy of a grant may replace the token at any time.

use fastrand::Rng;

use super::book::Totals;
use crate::base::ids::EntryId;
use crate::machine::answer::Answer;
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Flags, Op};
use crate::machine::leases::lease::{GRANT_SESSION, LeaseVerb};
use crate::testing::collections::texts;
use crate::testing::sim::plan::MS;
use crate::testing::sim::workloads::leases::carried;

pub(super) const ENDED: &str = "a machine was told of the end of a lease";

#[derive(Debug, Default)]
pub(super) struct Session {
    name: String,
    /// Of the last grant that was answered.
    token: Option<EntryId>,
    /// The book has begun to watch this token, or a later one.
    watched: Option<EntryId>,
    /// The book has been told of the end of this token, or of a later one.
    ended: Option<EntryId>,
    ends_min: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum LeaseRequest {
    Grant { ttl_ns: u64 },
    Release(EntryId),
    Info,
}

impl Session {
    pub(super) fn new(name: String) -> Self {
        Self { name, ..Self::default() }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn draw(&self, rng: &mut Rng) -> LeaseRequest {
        match (self.token, rng.u8(..5)) {
            (None, _) | (_, 0..2) => LeaseRequest::Grant { ttl_ns: (10 * MS) << rng.u8(..5) },
            (Some(token), 2) => LeaseRequest::Release(token),
            (Some(_), _) => LeaseRequest::Info,
        }
    }

    pub(super) fn encode(&self, request: LeaseRequest) -> Vec<u8> {
        let name = self.name.as_bytes();
        let write = |flags: Flags| Command { flags, ..Command::new(Op::Lease, name) };
        let (fence, command) = match request {
            LeaseRequest::Grant { ttl_ns } => {
                (None, Command { number: ttl_ns.cast_signed(), value: b"trader", ..write(GRANT_SESSION) })
            }
            LeaseRequest::Release(token) => (Some(token), write(Flags(LeaseVerb::Release as u8))),
            LeaseRequest::Info => (None, Command::new(Op::LeaseInfo, name)),
        };
        carried(Carried { fence, request: None }, command)
    }

    /// Handles the answer of entry `id`. `known` is the book's last reply.
    pub(super) fn hear(&mut self, request: LeaseRequest, (id, answer): (EntryId, &[u8]), known: &Totals) {
        match (request, Answer::read(answer).expect("the engine writes whole answers").0) {
            (_, Answer::Error(_)) => {}
            (LeaseRequest::Grant { .. }, _) => (self.token, self.ends_min) = (Some(id), known.watches),
            (LeaseRequest::Release(_), _) | (LeaseRequest::Info, Answer::Nil) => self.ends_min = known.watches,
            (LeaseRequest::Info, _) => {
                let is_valid = self.ended.is_some_and(|token| texts(answer).contains(&token.to_string()));
                assert!(!is_valid, "a book was told of the end of a lease that is still held: {self:?}");
            }
        }
    }

    /// Checks the book's reply after `known`, and returns the coverage point that it reaches.
    pub(super) fn check(&mut self, known: &Totals, new: &Totals) -> Option<&'static str> {
        assert!(new.lease_ends >= self.ends_min, "the end of a lease is lost or late: {new:?}, {self:?}");
        let has_ended = new.lease_ends > known.lease_ends;
        if has_ended {
            (self.ended, self.ends_min) = (self.watched, new.lease_ends);
        }
        if new.watches > known.watches {
            self.watched = self.token;
        }
        has_ended.then_some(ENDED)
    }
}
