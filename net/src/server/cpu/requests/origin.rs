//! Who gets the answer to a request.

use quorate_engine::ids::{CpuId, GroupId, LogIndex};

use crate::io::transport::ConnId;
use crate::server::cpu::connections::timing::Stamp;

/// A request in flight on this CPU.
pub(crate) type InFlight = quorate_engine::router::InFlight<Origin>;

/// The requester.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A RESP connection: part `part` of the request at position `place` of its queue.
    Resp { conn: ConnId, place: u64, part: u32 },
    /// A connection that speaks the native protocol, client or peer, under a number of its own.
    Native { conn: ConnId, number: u64, stamp: Stamp },
    /// An in-process handle.
    Handle { number: u64 },
    /// This CPU, scanning for the first `KEYS` in its queue.
    Listing,
    /// This CPU, asking one group of a split partition for its part of the command of this number.
    Gather { number: u64, group: GroupId },
    /// Another CPU of this node, under a token of its own.
    Cpu { cpu: CpuId, key: u64 },
    /// This CPU, settling the write that this entry proposed. The write's sender gets the answer.
    Settled { group: GroupId, index: LogIndex },
    /// This CPU, loading a group from the database.
    Loaded { group: GroupId },
    /// This CPU, polling a member for the stale read of this number.
    Poll { number: u64 },
}
