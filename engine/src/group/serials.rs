//! The leader's part in resending: it logs the [`Serial`] of a write, and refuses a copy that comes after its inquiry.
//!
//! # Invariants
//! I1. No write is appended behind an inquiry about it. The leader that gets the inquiry keeps a *fence*. Any later leader
//! refuses what was sent before another node led. Requests that are queued stay ahead of the inquiry, except those that wait for
//! a lease, which are checked again. No clock is involved, so a copy may be late by any time.
//!
//! # Bounds
//! One serial for each row of the host's table of requests, and one fence for each process that has inquired.

use super::output::{Refusal, Token};
use super::{Group, Shared};
use crate::base::ids::{EntryId, Epoch, GroupId, NodeId, Slot};
use crate::base::planted;
use crate::protocol::serial::{SERIAL_BYTES, SenderId, Serial};
use crate::util::flat::FlatMap;

/// What the groups of one CPU know about the serials of requests.
#[derive(Debug, Default)]
pub(crate) struct Serials {
    /// By the low half of the token, which a [shard](crate::shard) keeps small and unique among its requests in flight.
    requests: Vec<(Token, Serial)>,
    /// By the position of the group.
    terms: Vec<Option<Term>>,
    pub(crate) superseded: Vec<Superseded>,
}

/// The time for which no other node has led a group.
#[derive(Debug)]
struct Term {
    group: GroupId,
    /// `None` if it began before this process or with the group.
    first: Option<Epoch>,
    /// The greatest number that each sender has inquired about.
    fences: FlatMap<SenderId, u64>,
}

/// An unanswered write without a serial, whose entry another leader has replaced.
#[derive(Debug)]
pub(crate) struct Superseded {
    pub(crate) token: Token,
    pub(crate) id: EntryId,
    pub(crate) slot: Slot,
    pub(crate) command: Vec<u8>,
}

impl Serials {
    /// Notes the serial of a request that is about to be submitted.
    #[inline]
    pub(crate) fn record(&mut self, token: Token, serial: Serial) {
        if self.requests.len() <= row_of(token) {
            self.requests.resize(row_of(token) + 1, (Token(0), Serial::NONE));
        }
        self.requests[row_of(token)] = (token, serial);
    }

    /// Notes that the write which is about to be submitted has no serial. Its token may have had one 2^32 uses ago.
    #[inline]
    pub(crate) fn clear(&mut self, token: Token) {
        if let Some((_, serial)) = self.requests.get_mut(row_of(token)).filter(|(own, _)| *own == token) {
            *serial = Serial::NONE;
        }
    }

    #[inline(always)]
    pub(super) fn of(&self, token: Token) -> Serial {
        self.requests.get(row_of(token)).filter(|(own, _)| *own == token).map_or(Serial::NONE, |(_, serial)| *serial)
    }

    /// Returns how many bytes the longest command must leave free in its entry.
    #[inline(always)]
    pub(super) fn reserved_bytes(&self) -> usize {
        if self.requests.is_empty() { 0 } else { SERIAL_BYTES }
    }

    /// Whether another node than `own` has sent a write, and one of the `later` ones too.
    pub(super) fn is_followed(&self, token: Token, own: NodeId, later: impl Iterator<Item = Token>) -> bool {
        let serial = self.of(token);
        serial.is_some()
            && !serial.sender().is_on(own)
            && later.map(|token| self.of(token)).any(|next| next.is_some() && next.sender() == serial.sender())
    }

    /// Whether the sender of a request has inquired about it since it arrived.
    pub(super) fn is_fenced(&self, group: GroupId, token: Token) -> bool {
        let serial = self.of(token);
        serial.is_some() && self.terms.iter().flatten().any(|term| term.group == group && term.fences(serial))
    }

    #[inline]
    fn term(&mut self, position: usize, group: GroupId) -> &mut Term {
        if self.terms.len() <= position {
            self.terms.resize_with(position + 1, || None);
        }
        let term = &mut self.terms[position];
        term.take_if(|term| term.group != group);
        term.get_or_insert_with(|| Term { group, first: None, fences: FlatMap::new() })
    }
}

impl Term {
    #[inline]
    fn fences(&self, serial: Serial) -> bool {
        self.fences.get(&serial.sender()).is_some_and(|fence| serial.number() <= *fence)
    }
}

impl Group {
    /// Notes that this replica takes over from another node.
    pub(super) fn begin_term(&self, shared: &mut Shared, first: Epoch) {
        let term = shared.serials.term(self.position, self.id());
        (term.first, term.fences) = (Some(first), FlatMap::new());
    }

    /// Sets the fence of an inquiry, or checks that a forwarded write is no late copy (I1).
    #[inline]
    pub(crate) fn admit_serial(&mut self, shared: &mut Shared, serial: Serial) -> Result<(), Refusal> {
        let (group, leader) = (self.id(), shared.me.node);
        let term = shared.serials.term(self.position, group);
        if serial.is_inquiry() {
            let fence = term.fences.entry(serial.sender()).or_default();
            *fence = serial.number().max(*fence);
            return Ok(());
        }
        let epochs = term.first.zip(self.leading().map(|it| it.leader.replication.epoch(it.config)));
        let is_late = term.fences(serial) || epochs.is_some_and(|(first, last)| !serial.is_from(first, last));
        if is_late && !planted::is(planted::router::LATE_COPY_TAKEN) {
            return Err(Refusal::NotLeader { group, leader });
        }
        Ok(())
    }
}

#[inline(always)]
fn row_of(token: Token) -> usize {
    usize::try_from(token.0 & u64::from(u32::MAX)).expect("32 bits")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_token_does_not_get_the_serial_of_its_first_use() {
        let token = |generation: u32| Token(u64::from(generation) << 32 | 3);
        let (mut serials, inquiry) = (Serials::default(), Serial::new(SenderId(2), (1, 0), 0).inquiry(false));
        serials.record(token(u32::MAX), inquiry);
        serials.clear(token(1));
        assert_eq!(serials.of(token(1)), Serial::NONE);
        assert_eq!(serials.of(token(u32::MAX)), inquiry, "another token of the row leaves it alone");
        serials.clear(token(u32::MAX));
        assert_eq!(serials.of(token(u32::MAX)), Serial::NONE);
    }
}
