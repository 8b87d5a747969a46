//! Who gets the answer to a request.

use quorate_engine::ids::{CpuId, GroupId};
use quorate_engine::router::Connection;
use quorate_engine::serving::Chain;

use super::connections::timing::Stamp;
use crate::context::exchange::calls::CallId;
use crate::io::transport::ConnId;

pub(crate) type Shard = quorate_engine::serving::Shard<Origin>;

/// The requester.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A RESP connection: one part of the request with this sequence number.
    Resp { conn: ConnId, sequence: u64, part: u32 },
    /// A connection that speaks the native protocol, client or peer, under a number of its own.
    Native { conn: ConnId, number: u64, stamp: Stamp, chain: Chain },
    /// An in-process handle.
    Handle(CallId),
    /// A read of the feed for a native client or another thread, asking one group.
    Feed { conn: ConnId, sequence: u64, group: GroupId },
    /// Another CPU of this node, under a token of its own.
    Cpu { cpu: CpuId, token: u64, connection: Connection, chain: Chain },
    /// This CPU, scanning for the first `KEYS` in its queue.
    Listing,
    /// This CPU, loading a group from the database.
    Loaded { group: GroupId },
}

impl Origin {
    /// Returns the origin of a native request that is neither measured nor in a chain.
    pub(crate) fn native(conn: ConnId, number: u64) -> Self {
        Self::Native { conn, number, stamp: Stamp::NONE, chain: Chain::NONE }
    }
}
