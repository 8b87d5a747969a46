//! Keeps one client's writes to a slot in order, however they are delayed, refused or retried.
//!
//! A client numbers its writes. Each attempt carries a [`Position`]: its number, and that of the write before it in the slot whose
//! outcome the client still awaits. The slot stores the client's highest number that has had its turn. An attempt whose predecessor
//! has not had its turn is refused as [early](EARLY), and one below the stored number as [late](LATE). The rule holds where entries
//! are applied, so it does not depend on the connection, node or leader that an attempt went through.
//!
//! A position does not deduplicate. A retry of a write that has executed gets the reply that is stored under its request id.
//!
//! # Invariants
//! - O1. A record lasts until the latest deadline of the positions that it has admitted. A client's deadlines never fall, so an
//!   earlier write cannot outlive the record of a later one.
//! - O2. A leader offers positions in the name of a session, because clients of the previous release use them only then.
//! - O3. A write that waits for a database has its turn when it is proposed. Later writes of its client that do not wait are early
//!   until it is settled.
//!
//! # Bounds
//! One record per client and slot, among the stored replies.
//!
//! # Source
//! The sequence numbers of Kafka's idempotent producer. Here they may have gaps, so that a client can give up a write.

use super::request::{self, Answered};
use crate::base::time::LogTime;
use crate::machine::carried::{Carried, HAS_POSITION};
use crate::machine::command::{Command, Op};
use crate::machine::leases::lease::At;
use crate::machine::table::{RECORD_OVERHEAD_BYTES, Table, numbers};

/// The answer to an attempt that would overtake an earlier write. The client sends it again after that write.
pub const EARLY: &str = "OUTOFORDER an earlier write of this client is outstanding; retry after it";
/// The answer to an attempt that has expired or has been overtaken.
pub const LATE: &str =
    "FORGOTTEN this attempt came after its deadline or after a later write of its client, and had no effect";

/// The length of an encoded position.
pub(in crate::machine) const POSITION_BYTES: usize = 3 * size_of::<u64>() + CLIENT_BYTES;
/// The most memory that a record takes.
pub(super) const RECORD_BYTES: usize = RECORD_OVERHEAD_BYTES + 64;
const CLIENT_BYTES: usize = 16;
/// The first byte of a record's name. The names of stored replies begin with 0, 1 or a digit.
const MARKER: u8 = 2;

/// The place of a write among those of its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// Names the client. It must be hard to guess, because any client that knows it can make that client's writes late.
    pub client: [u8; CLIENT_BYTES],
    /// Grows with each write of the client, from 1.
    pub number: u64,
    /// The number of the write that must have had its turn, or 0.
    pub after: u64,
    /// From this time of the group's log, the attempt is late.
    pub deadline: LogTime,
}

impl Position {
    /// Returns the position in a write's envelope, if there is one.
    #[inline]
    #[must_use]
    pub fn of(write: &Command<'_>) -> Option<Self> {
        if write.op != Op::Carry || !write.flags.has(HAS_POSITION) {
            return None;
        }
        let ([number, after, deadline], rest) = numbers(write.key)?;
        Some(Self { client: *rest.first_chunk()?, number, after, deadline: LogTime(deadline) })
    }

    /// Returns why it is not this write's turn, given the `last` number of its client that has had one.
    ///
    /// The last write may have another turn, because a refusal such as `FENCED` leaves an application's id unused.
    pub(in crate::machine) fn refusal(&self, time: LogTime, last: u64) -> Option<&'static str> {
        if self.deadline <= time || self.number < last { Some(LATE) } else { (last < self.after).then_some(EARLY) }
    }

    /// Returns the last number of its client that has had its turn in the slot, or 0.
    pub(in crate::machine) fn last_in(&self, answered: &Table<Answered>, at: At) -> u64 {
        request::highest_number(answered, at, &self.record_name())
    }

    /// Records that the write has its turn (O1).
    pub(in crate::machine) fn record_in(&self, answered: &mut Table<Answered>, at: At) {
        self.record_if(answered, at, |_| true);
    }

    /// As [`Position::record_in`], if `admits` accepts the [last number](Position::last_in). Both take one look-up.
    pub(in crate::machine) fn record_if(
        &self,
        answered: &mut Table<Answered>,
        at: At,
        admits: impl FnOnce(u64) -> bool,
    ) {
        request::raise_number(answered, at, &self.record_name(), (self.number, self.deadline), admits);
    }

    fn record_name(&self) -> [u8; 1 + CLIENT_BYTES] {
        let mut name = [MARKER; 1 + CLIENT_BYTES];
        name[1..].copy_from_slice(&self.client);
        name
    }
}

/// Encodes the envelope of an encoded write.
#[must_use]
pub fn encode_envelope(carried: Carried<'_>, position: Option<Position>, write: &[u8]) -> Vec<u8> {
    let plain = carried.around(write);
    let key = position.map(|Position { client, number, after, deadline }| {
        [[number, after, deadline.0].map(u64::to_le_bytes).as_flattened(), &client[..], plain.key].concat()
    });
    let envelope = key.as_deref().map_or(plain, |key| Command { flags: plain.flags.with(HAS_POSITION), key, ..plain });
    let mut bytes = Vec::with_capacity(envelope.encoded_len());
    envelope.encode_into(&mut bytes);
    bytes
}

#[cfg(test)]
mod tests;
