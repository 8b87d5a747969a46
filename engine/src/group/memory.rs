//! How many bytes the leaders of one CPU may let it hold: `memory_bytes_max`, or less while a replica is short of memory.
//!
//! A node's [report](Pressure) becomes a limit on this CPU's own count, which grows with the same writes. Leaders check these
//! limits before they append, so a late or wrong report changes no entry's effect.

use super::replication::progress::{Peer, Progress};
use super::{Group, Shared};
use crate::base::ids::NodeId;
use crate::base::planted;
use crate::base::scheduler::Budget;
use crate::base::time::Instant;
use crate::machine::keys::copy_ledger::CopyLedger;
use crate::machine::keys::kv::Relocation;
use crate::protocol::memory::Pressure;
use crate::util::flat::FlatMap;

/// Eviction keeps this fraction of `memory_bytes_max` free.
pub(super) const SPARE: usize = 32;
/// A snapshot beside its replica must leave this fraction free, for writes and for chunks in flight.
const SNAPSHOT_SPARE: usize = 4;
/// Writes that drain may exceed `memory_bytes_max` by this fraction of it, or by the largest deliveries of a few consumers.
const OVERDRAFT: usize = 8;
const OVERDRAFT_BYTES_MIN: usize = 4 << 20;
/// Requests that only trim or delete may exceed the room of a node by this much, in total until it has room again.
const TRIMMING_BYTES: usize = 1 << 20;
/// Dumps and backups may take this fraction of `memory_bytes_max`, within these bounds. Without room, they get that fraction of it again.
const CLIENT_COPIES: usize = 8;
const CLIENT_COPIES_BYTES_MIN: usize = 1 << 20;
const CLIENT_COPIES_BYTES_MAX: usize = 64 << 20;

/// For this many reports, large entries may exceed the node's room. Followers, feeds and sinks read them meanwhile.
const CROWDED_REPORTS_MAX: u32 = 12;

/// The limits on the bytes that are used or reserved.
#[derive(Debug)]
pub(crate) struct MemoryLimits {
    /// The lowest limit of any group.
    lowest: usize,
    /// Eviction frees what exceeds it.
    target: usize,
    /// How many snapshots are being received. Stale replicas may be among the used bytes meanwhile.
    pub(crate) snapshot_count: usize,
    max: usize,
    /// How many reports of this node in a row have had no room for the large entries.
    crowded_reports: u32,
    by_node: FlatMap<NodeId, NodeLimit>,
}

#[derive(Clone, Copy, Debug)]
struct NodeLimit {
    limit: usize,
    target: usize,
    /// The limit for requests that only trim or delete. It does not rise while the node has no room.
    trimming_limit: usize,
}

impl MemoryLimits {
    pub(crate) fn new(max: usize) -> Self {
        let target = max - max / SPARE;
        Self { lowest: max, target, snapshot_count: 0, max, crowded_reports: 0, by_node: FlatMap::new() }
    }

    /// Replaces the report of a node, which arrives when this CPU holds `used_bytes`.
    pub(crate) fn record(&mut self, node: NodeId, pressure: Option<Pressure>, used_bytes: usize) {
        let previous = self.by_node.remove(&node).filter(|it| it.limit == 0).map_or(usize::MAX, |it| it.trimming_limit);
        if let Some(Pressure { room_bytes, excess_bytes }) = pressure {
            let [room, excess] = [room_bytes, excess_bytes].map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
            let limit = if room == 0 { 0 } else { used_bytes.saturating_add(room) };
            let target = if excess == 0 { usize::MAX } else { used_bytes.saturating_sub(excess) };
            let trimming_limit = limit.max(used_bytes).saturating_add(TRIMMING_BYTES);
            let trimming_limit = if room == 0 { trimming_limit.min(previous) } else { trimming_limit };
            self.by_node.insert(node, NodeLimit { limit, target, trimming_limit });
        }
        self.update_lowest();
    }

    /// Takes a report of this node. Returns how many of the `large_bytes` in this CPU's logs may stay.
    pub(crate) fn review_large(&mut self, pressure: Pressure, large_bytes: usize) -> usize {
        let room =
            if pressure.excess_bytes > 0 { 0 } else { usize::try_from(pressure.room_bytes).unwrap_or(usize::MAX) };
        self.crowded_reports = if large_bytes > room { self.crowded_reports.saturating_add(1) } else { 0 };
        if self.crowded_reports > CROWDED_REPORTS_MAX { room } else { large_bytes }
    }

    /// Keeps bytes that were loaded or copied from using up the room that the reports grant to writes.
    pub(super) fn exempt(&mut self, bytes: usize) {
        for NodeLimit { limit, target, trimming_limit } in self.by_node.values_mut() {
            *limit = if *limit == 0 { 0 } else { limit.saturating_add(bytes) };
            *target = target.saturating_add(bytes);
            *trimming_limit = trimming_limit.saturating_add(bytes);
        }
        self.update_lowest();
    }

    fn update_lowest(&mut self) {
        self.lowest = self.by_node.values().map(|node| node.limit).fold(self.max, usize::min);
        self.target = self.by_node.values().map(|node| node.target).fold(self.max - self.max / SPARE, usize::min);
    }

    /// Returns a limit below which every group has room.
    #[inline]
    pub(super) fn lowest(&self) -> usize {
        self.lowest
    }

    /// Returns the limit of a group with replicas on these nodes.
    pub(super) fn of(&self, nodes: impl Iterator<Item = NodeId>) -> usize {
        nodes.filter_map(|node| self.by_node.get(&node)).map(|node| node.limit).fold(self.max, usize::min)
    }
}

impl Shared {
    /// Returns how many bytes the leaders of this CPU should free now.
    #[inline]
    pub(crate) fn bytes_to_free(&self) -> usize {
        let excess_bytes = (self.used_bytes + self.reserved_bytes).saturating_sub(self.memory.target);
        if self.memory.snapshot_count == 0 { excess_bytes } else { 0 }
    }

    /// Returns how many more bytes this CPU may use or reserve before it should free any.
    pub(super) fn bytes_below_target(&self) -> usize {
        self.memory.target.min(self.memory.lowest).saturating_sub(self.used_bytes + self.reserved_bytes)
    }

    /// Whether a snapshot may grow by `bytes` beside the replica that it replaces.
    pub(super) fn has_room_for_snapshot(&self, bytes: usize) -> bool {
        let MemoryLimits { max, target, .. } = self.memory;
        let limit = self.memory.of(core::iter::once(self.me.node)).min(target).min(max - max / SNAPSHOT_SPARE);
        self.used_bytes + self.reserved_bytes + bytes <= limit
    }

    /// Returns how many bytes the dumps and backups of this CPU may hold, if they hold `held_bytes` of the used ones. They yield to
    /// data, but never entirely, so that a full node can be backed up.
    pub(crate) fn bytes_for_client_copies(&self, held_bytes: usize) -> usize {
        let most = (self.memory.max / CLIENT_COPIES).clamp(CLIENT_COPIES_BYTES_MIN, CLIENT_COPIES_BYTES_MAX);
        let least = (most / CLIENT_COPIES).max(CLIENT_COPIES_BYTES_MIN);
        let limit = self.memory.of(core::iter::once(self.me.node)).min(self.memory.target);
        limit.saturating_sub((self.used_bytes + self.reserved_bytes).saturating_sub(held_bytes)).clamp(least, most)
    }

    /// Whether this node has reported that it has no room.
    pub(crate) fn is_resident_full(&self) -> bool {
        self.memory.by_node.get(&self.me.node).is_some_and(|own| own.limit == 0)
    }

    /// Returns the limit for writes to a group with these peers.
    pub(super) fn memory_limit(&self, peers: &[Peer]) -> usize {
        let peers = peers.iter().filter(|_| !planted::is(planted::FULL_FOLLOWER_IGNORED));
        self.memory.of(peers.filter(|peer| limits_writes(peer)).map(|peer| peer.node).chain([self.me.node]))
    }

    /// Returns the resident memory that a large request may take while it runs: this CPU's share of the least that a replica has.
    #[inline]
    pub(super) fn working_bytes(&self, peers: &[Peer]) -> usize {
        if self.memory.by_node.values().next().is_none() {
            return usize::MAX;
        }
        let nodes = peers.iter().filter(|peer| limits_writes(peer)).map(|peer| peer.node);
        let reports = nodes.chain([self.me.node]).filter_map(|node| self.memory.by_node.get(&node));
        let limit = reports.map(|node| node.limit).fold(usize::MAX, usize::min);
        // A report grants half of what is free.
        limit.saturating_sub(self.used_bytes + self.reserved_bytes).saturating_mul(2)
    }

    /// Returns the limit for writes that [only drain](crate::machine::growth::only_drains) it.
    pub(super) fn draining_limit(&self) -> usize {
        let max = self.memory.max;
        let overdraft = (max / OVERDRAFT).max(OVERDRAFT_BYTES_MIN);
        max.saturating_add(overdraft)
    }

    /// Returns the limit for requests that add data and only trim or delete, as a queue's producers do. They leave half of the
    /// overdraft to its consumers, and get little if a replica lacks resident memory.
    pub(super) fn trimming_limit(&self, peers: &[Peer]) -> usize {
        let nodes = peers.iter().filter(|peer| limits_writes(peer)).map(|peer| peer.node);
        let reports = nodes.chain([self.me.node]).filter_map(|node| self.memory.by_node.get(&node));
        reports.map(|node| node.trimming_limit).fold(self.memory.max.midpoint(self.draining_limit()), usize::min)
    }
}

impl Group {
    /// Walks through the keys for as long as the budget lasts; returns whether it has reached their end.
    pub(crate) fn relocate(&mut self, relocation: &mut Relocation, budget: &mut Budget) -> bool {
        if self.diverged.is_some() || self.is_retired() || self.is_mid_entry() {
            return true;
        }
        self.replica.is_changing = true;
        let is_done = self.replica.state.relocate(relocation, budget);
        self.replica.is_changing = false;
        is_done
    }

    /// Has the memory of the replica's copies count in `ledger`. Its state may be new since the last turn.
    #[inline]
    pub(crate) fn attach_ledger(&mut self, ledger: &CopyLedger) {
        self.replica.state.attach(ledger);
    }

    pub(crate) fn expire_dumps(&self) {
        self.instances().expire_dumps(self.replica.time);
    }

    pub(crate) fn release_idle_receipts(&mut self, now: Instant) {
        self.replica.state.release_idle_receipts(now);
    }
}

/// Whether the report of a peer applies to its group. It does not while that replica is starting or being copied.
fn limits_writes(peer: &Peer) -> bool {
    match peer.progress {
        // A learner grows with every write too, and may wait long for its promotion.
        Progress::Replicate { .. } => true,
        Progress::Probe { .. } => peer.is_member && !peer.is_learner_present(),
        Progress::Lost | Progress::Snapshot(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_entries_go_once_they_have_exceeded_the_room_for_a_while() {
        let mut limits = MemoryLimits::new(3200);
        let mut kept = |room_bytes, excess_bytes| limits.review_large(Pressure { room_bytes, excess_bytes }, 100);
        assert!((0..CROWDED_REPORTS_MAX).all(|_| kept(40, 0) == 100));
        assert_eq!([kept(40, 0), kept(500, 1), kept(100, 0), kept(0, 0)], [40, 0, 100, 100]);
    }

    #[test]
    fn copied_bytes_neither_use_up_room_nor_make_any() {
        let mut limits = MemoryLimits::new(3200);
        limits.record(NodeId(1), Some(Pressure { room_bytes: 100, excess_bytes: 10 }), 50);
        limits.exempt(1000);
        assert_eq!((limits.lowest, limits.target), (1150, 1040));
        limits.record(NodeId(2), Some(Pressure { room_bytes: 0, excess_bytes: 0 }), 1050);
        limits.exempt(1000);
        assert_eq!(limits.lowest, 0);
    }
}
