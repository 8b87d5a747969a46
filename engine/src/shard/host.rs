//! The boundary between a shard and the program that drives it.

use super::router::{Connection, Effect, Retry, Task};
use super::{Chain, Changed, Response, versions};
use crate::base::ids::{CpuId, EntryId, GroupId, LogIndex, NodeId};
use crate::base::time::Instant;
use crate::group::output::{Output, Token};
use crate::machine::command::Command;
use crate::util::sync::pool::LargeBytes;

/// Supplies clocks and connections to a [`Shard`](super::Shard), and performs its outputs. `O` names a requester.
///
/// The provided methods are those of a node with one CPU.
pub trait Host<O> {
    /// A connection to another node.
    type Link: Copy + Eq;

    /// Returns the monotonic time, read after the current input was received.
    fn now(&self) -> Instant;

    /// Returns the wall clock at [`Host::now`], in nanoseconds since the Unix epoch.
    fn wall_clock_ns(&self) -> u64;

    /// Returns the length of the longest answer that a client can take.
    fn answer_bytes_max(&self) -> usize;

    /// Returns the open connection over which `node` is reached for `group`.
    fn link_to(&self, node: NodeId, group: GroupId) -> Option<Self::Link>;

    /// Whether optional traffic should stay off a connection, which it shares with the log.
    fn is_congested(&self, link: Self::Link) -> bool;

    /// Whether even published messages must wait. They may queue further than the log, which would otherwise starve them.
    fn is_nearly_full(&self, link: Self::Link) -> bool {
        self.is_congested(link)
    }

    /// Sends a request one hop further. Returns whether there was room for it.
    fn forward(&mut self, link: Self::Link, token: Token, task: &Task<'_>) -> bool;

    /// As [`Host::forward`], for a write in a chain.
    fn forward_chained(&mut self, link: Self::Link, token: Token, task: &Task<'_>, _chain: Chain) -> bool {
        self.forward(link, token, task)
    }

    /// Sends a read index query or a relay message. It may be lost.
    fn send_query(&mut self, link: Self::Link, query: &Command<'_>);

    /// Notes that queued reads may be able to go on.
    fn retry_reads(&mut self);

    /// Performs an output of the engine. A reply comes here only if its token is not that of a request in flight.
    fn perform(&mut self, output: Output<'_>);

    /// The same for an append of one large entry, whose bytes the host may keep instead of copying them.
    fn send_large(&mut self, output: Output<'_>, _entry: LargeBytes) {
        self.perform(output);
    }

    /// Performs an output of the version vectors.
    fn perform_versions(&mut self, output: versions::Output);

    /// Delivers the outcome of a request, exactly once.
    fn respond(&mut self, origin: O, effect: Effect, response: &Response<'_>);

    /// Returns whether a request that a former leader has refused may be sent again.
    fn retry_policy(&self, origin: O) -> Retry;

    /// Returns the connection whose order a request must keep when it is sent again.
    fn connection_of(&self, _origin: O) -> Connection {
        None
    }

    /// Returns the chain that a native client has put its write in.
    fn chain_of(&self, _origin: O) -> Chain {
        Chain::NONE
    }

    /// Whether another node has forwarded a write in a chain.
    fn is_forwarded(&self, _origin: O) -> bool {
        false
    }

    /// Whether the requester of a lease or a blocking pop will never get its reply. `could_wait`: it asked to wait in line.
    fn has_left(&self, origin: O, could_wait: bool) -> bool;

    /// Whether the requester stays with this node wherever the leader is, so that the leader should come to it. A client that
    /// routes by slot does not.
    fn is_stationary(&self, _origin: O) -> bool {
        true
    }

    /// Notes that a blocking command has found nothing and waits, or has stopped waiting.
    fn set_blocked(&mut self, _origin: O, _is_blocked: bool) {}

    /// Reports a committed change, while the shard [follows changes](super::Shard::follow_changes).
    fn changed(&mut self, changed: &Changed<'_>);

    /// Delivers a message to this node's subscribers, while the shard [follows messages](super::Shard::follow_messages).
    fn deliver_message(&mut self, _message: &Published<'_>) {}

    /// Tells this node's subscribers that messages of a group may have been skipped.
    fn miss_messages(&mut self, _group: GroupId) {}

    /// Counts an answer, before it is delivered.
    fn count(&mut self, source: Source);

    /// Counts a write that its leader left unanswered. If it `was_executed`, a receipt answers it; otherwise it runs again.
    fn count_resent(&mut self, _was_executed: bool) {}

    /// Reports that the instance of a state machine under `key` has a fault, and is about to be repaired or frozen.
    fn report_fault(&mut self, _key: &[u8], _reason: &str) {}

    /// Reports that the instance under `key` has been replaced here by that of its leader.
    fn report_repair(&mut self, _key: &[u8]) {}

    /// Returns this CPU.
    fn cpu_id(&self) -> CpuId {
        CpuId(0)
    }

    /// Returns the CPU that owns a group, unless it is this one.
    fn other_owner(&self, _group: GroupId) -> Option<CpuId> {
        None
    }

    /// Sends a request to another CPU. Returns whether there was room for it.
    fn pass(&mut self, _cpu: CpuId, _token: Token, _task: &Task<'_>, _order: (Connection, Chain)) -> bool {
        false
    }

    /// Whether another CPU has passed the request on.
    fn is_other_cpu(&self, _origin: O) -> bool {
        false
    }

    /// Reads the value that another CPU has published for a `GET`, if the requester may use it.
    fn read_published(&self, _origin: O, _task: &Task<'_>, _answer: &mut Vec<u8>) -> Option<EntryId> {
        None
    }
}

/// A pub/sub message of a committed entry.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Published<'a> {
    /// The group of the entry.
    pub group: GroupId,
    /// The index of the entry.
    pub index: LogIndex,
    /// The channel.
    pub channel: &'a [u8],
    /// The message.
    pub payload: &'a [u8],
}

/// Where an answer was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// By the engine, as the group's leader.
    Leader,
    /// By a follower or cache, under a read lease.
    Follower,
    /// From a value that another CPU has published.
    Published,
}
