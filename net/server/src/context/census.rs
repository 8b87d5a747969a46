//! The state of a CPU's groups, as reported to other threads.

use std::sync::atomic::Ordering;

use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{GroupId, NodeId, ReplicaId};
use quorate_engine::machine::custom::InstanceCounts;
use quorate_engine::machine::events::EventCounts;
use quorate_engine::{GroupState, GroupStatus};

use super::Counters;
use super::latency::Histogram;
use crate::report::stats::Stats;

/// The status report of one CPU.
#[derive(Debug)]
pub(crate) struct Census {
    /// This node's incarnation, once the core has registered it.
    pub(crate) replica: Option<ReplicaId>,
    /// All groups that live on this CPU, if the node holds them.
    pub(crate) groups: Vec<GroupCensus>,
    /// Whether it takes no new requests and has answered, and written to the sink, all that it executes.
    pub(crate) is_quiesced: bool,
    /// Whether a client needs the current stage of a stop to go on.
    pub(crate) awaits_clients: bool,
    /// Of the delay buffers in the groups it leads.
    pub(crate) events: EventCounts,
    pub(crate) instances: InstanceCounts,
    /// Describes an instance whose state a replica here could not receive or restore.
    pub(crate) instance_without_state: Option<String>,
    pub(crate) versions: quorate_engine::versions::Stats,
}

impl Census {
    /// Returns the groups that `node`, which has taken the census, leads and serves.
    pub(crate) fn led(&self, node: NodeId) -> impl Iterator<Item = &GroupStatus> {
        let held = self.groups.iter().filter_map(|group| group.held.as_ref());
        held.filter(move |status| status.leader == node && status.state == GroupState::Serving)
    }
}

/// Returns the most entries that each follower is behind `leader` in the groups `led`.
pub(crate) fn replica_lags<'a>(led: impl Iterator<Item = &'a GroupStatus>, leader: NodeId) -> FlatMap<NodeId, u64> {
    let mut lags = FlatMap::new();
    for status in led {
        for member in status.members.iter().filter(|member| member.node != leader) {
            let lag = lags.entry(member.node).or_default();
            *lag = status.last.0.saturating_sub(member.matched.0).max(*lag);
        }
    }
    lags
}

/// A group, as one node sees it.
#[derive(Debug)]
pub(crate) struct GroupCensus {
    pub(crate) group: GroupId,
    pub(crate) loss_gen: u64,
    pub(crate) lead: Leadership,
    /// Whether this incarnation counts in its quorums.
    pub(crate) is_member: bool,
    /// Whether this node has yet to take up its membership, after starting or being dropped from the group.
    pub(crate) is_rejoining: bool,
    /// N less its replicas on other nodes. Those that are down or still copying count, but not those that were declared dead and dropped.
    pub(crate) vacancy_count: usize,
    /// Whether this incarnation leads it or is taking it over.
    pub(crate) is_led_here: bool,
    pub(crate) other_members: Vec<OtherMember>,
    /// The replica here, if there is one.
    pub(crate) held: Option<GroupStatus>,
}

/// A member of a group on another node.
#[derive(Debug)]
pub(crate) struct OtherMember {
    pub(crate) replica: ReplicaId,
    pub(crate) is_connected: bool,
}

/// A group's leadership, as last reported by the core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Leadership {
    /// The core has not formed it.
    Unformed,
    /// It cannot get a leader without these incarnations, which are gone.
    Lost(Vec<ReplicaId>),
    /// The leader, and whether requests can be forwarded to it.
    Node { leader: NodeId, is_reached: bool },
}

/// Returns a CPU's reply to `NODE STATS`.
pub(crate) fn stats(census: &Census, counters: &Counters, node: NodeId) -> Stats {
    let latencies = |histogram: &Histogram| histogram.buckets().filter(|(_, count)| *count > 0).collect();
    Stats {
        reads: latencies(&counters.reads),
        writes: latencies(&counters.writes),
        busy_us: counters.busy_us.load(Ordering::Relaxed),
        used_bytes: counters.used_bytes.load(Ordering::Relaxed),
        groups_held: census.groups.iter().filter(|group| group.held.is_some()).count() as u64,
        groups_led: census.led(node).count() as u64,
        keys: census.led(node).map(|status| status.key_count as u64).sum(),
        leases: census.led(node).map(|status| status.lease_count as u64).sum(),
        held_events: census.events.held,
        lag: replica_lags(census.led(node), node).into_iter().map(|(peer, lag)| (peer.0, lag)).collect(),
        conflicts: census.versions.conflicts,
    }
}
