//! The subscriptions that other nodes have reported, so that `PUBLISH` counts them without asking.
//!
//! Only replies depend on them: a message goes to every node.
//!
//! # Bounds
//! One report per connected node, of at most [`BYTES_MAX`]. Subscriptions beyond that are not counted.
//!
//! # Threads
//! The control thread writes, and the CPUs read.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::RwLock;
use quorate_client::wire::Audience;
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::NodeId;
use serde::{Deserialize, Serialize};

use super::pubsub::{Channels, Kind, matches};

/// Reports share a connection with heartbeats.
const BYTES_MAX: usize = 64 << 10;
/// The most that the encoding adds to a name.
const OVERHEAD_BYTES: usize = 8;

/// The latest report of each other node.
#[derive(Debug, Default)]
pub(crate) struct RemoteSubscribers {
    reports: RwLock<FlatMap<NodeId, Report>>,
}

impl RemoteSubscribers {
    /// Takes the result of another node's [`encode_report`].
    pub(crate) fn record(&self, node: NodeId, text: &str) {
        match STANDARD.decode(text).ok().and_then(|bytes| postcard::from_bytes::<Report>(&bytes).ok()) {
            Some(report) => _ = self.reports.write().insert(node, report),
            None => tracing::warn!(node = node.0, "another node sent a malformed report of its subscribers"),
        }
    }

    pub(crate) fn retain(&self, is_kept: impl Fn(NodeId) -> bool) {
        // The write lock would hold up publishers.
        let has_others = self.reports.read().keys().any(|node| !is_kept(*node));
        if has_others {
            self.reports.write().retain(|node, _| is_kept(*node));
        }
    }

    /// Returns how many connections of other nodes a message reaches.
    pub(crate) fn audience(&self, audience: Audience, channel: &[u8]) -> usize {
        self.reports.read().values().map(|report| report.audience(audience, channel)).sum()
    }

    /// Visits each node's names with their subscribers, until `visit` returns `None`.
    pub(crate) fn try_for_each(&self, kind: Kind, mut visit: impl FnMut(&[u8], usize) -> Option<()>) -> Option<()> {
        for report in self.reports.read().values() {
            report.of(kind).iter().try_for_each(|(name, count)| visit(name, *count as usize))?;
        }
        Some(())
    }
}

/// Encodes a node's own subscriptions: postcard, in base64 because control frames are JSON.
pub(crate) fn encode_report(own: &Channels) -> String {
    let mut room = BYTES_MAX;
    let [patterns, channels, shards] = [Kind::Pattern, Kind::Channel, Kind::Shard].map(|kind| {
        let mut counts = Counts::new();
        for row in own.counts(kind).take(room / OVERHEAD_BYTES) {
            if let Some(left) = room.checked_sub(row.key().len() + OVERHEAD_BYTES) {
                room = left;
                counts.push((row.key().clone(), u32::try_from(*row.value()).unwrap_or(u32::MAX)));
            }
        }
        counts.sort_unstable();
        counts
    });
    STANDARD.encode(postcard::to_vec(&Report { patterns, channels, shards }).expect("plain data"))
}

/// Sorted by name.
type Counts = Vec<(Vec<u8>, u32)>;

/// Other nodes decode it, so the order of its fields is fixed.
#[derive(Debug, Serialize, Deserialize)]
struct Report {
    patterns: Counts,
    channels: Counts,
    shards: Counts,
}

impl Report {
    fn of(&self, kind: Kind) -> &Counts {
        match kind {
            Kind::Pattern => &self.patterns,
            Kind::Channel => &self.channels,
            Kind::Shard => &self.shards,
        }
    }

    fn audience(&self, audience: Audience, channel: &[u8]) -> usize {
        let count_in = |counts: &Counts| {
            counts.binary_search_by(|(name, _)| name.as_slice().cmp(channel)).map_or(0, |at| counts[at].1 as usize)
        };
        match audience {
            Audience::Shard => count_in(&self.shards),
            Audience::Channel => {
                let patterns = self.patterns.iter().filter(|(pattern, _)| matches(pattern, channel));
                count_in(&self.channels) + patterns.map(|(_, count)| *count as usize).sum::<usize>()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_report_of_each_node_counts_as_far_as_it_fits() {
        let (own, remote, long) = (Channels::default(), RemoteSubscribers::default(), vec![b'x'; BYTES_MAX]);
        own.add(Kind::Channel, &long);
        own.add(Kind::Channel, b"news");
        own.add(Kind::Pattern, b"n*");
        own.add(Kind::Shard, b"news");
        for node in [2, 2, 3] {
            remote.record(NodeId(node), &encode_report(&own));
        }
        remote.record(NodeId(3), "malformed");
        assert_eq!([Audience::Channel, Audience::Shard].map(|it| remote.audience(it, b"news")), [4, 2]);
        assert_eq!(remote.audience(Audience::Channel, &long), 0);
        remote.retain(|node| node == NodeId(2));
        assert_eq!(remote.audience(Audience::Channel, b"news"), 2);
    }
}
