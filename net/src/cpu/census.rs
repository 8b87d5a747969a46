//! How the groups of a CPU are, for the thread that tells it to others.

use quorate_engine::GroupStatus;
use quorate_engine::ids::{GroupId, NodeId, ReplicaId};
use quorate_engine::machine::events::EventCounts;
use quorate_engine::router::Route;

use super::Cpu;

/// What a CPU says of itself.
#[derive(Debug)]
pub(crate) struct Census {
    /// Which run of its node this is, once the core has registered it.
    pub(crate) run: Option<ReplicaId>,
    /// All groups that live on this CPU, if the node holds them.
    pub(crate) groups: Vec<GroupCensus>,
    /// Whether it refuses new requests and has answered, and written to the sink, all that it executes.
    pub(crate) is_quiesced: bool,
    /// Of the delay buffers in the groups it leads.
    pub(crate) events: EventCounts,
    pub(crate) versions: quorate_engine::versions::Stats,
}

/// A group, as one node sees it.
#[derive(Debug)]
pub(crate) struct GroupCensus {
    pub(crate) group: GroupId,
    pub(crate) loss_gen: u64,
    pub(crate) lead: Lead,
    /// Whether this incarnation counts in its quorums.
    pub(crate) is_member: bool,
    /// Whether this node has yet to take up its membership, after starting or being dropped from the group.
    pub(crate) is_rejoining: bool,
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

/// Who leads a group, as the core has said last.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Lead {
    /// The core has not formed it.
    Unformed,
    /// It cannot be led again without these runs, which are gone.
    Lost(Vec<ReplicaId>),
    /// This node, and whether requests can be passed on to it.
    Node { leader: NodeId, is_reached: bool },
}

/// Returns the names of runs, as they are told to people: `node.incarnation`, with a space between two.
pub(crate) fn run_names(runs: &[ReplicaId]) -> String {
    let names: Vec<String> = runs.iter().map(|run| format!("{}.{}", run.node, run.incarnation)).collect();
    names.join(" ")
}

impl Cpu {
    /// Returns how the groups of this CPU are. Cost: one pass over them.
    pub(super) fn census(&self) -> Census {
        let front = &self.front;
        let mut held = self.engine.status();
        let home = front.facts.groups().filter(|group| front.facts.home_of(*group) == front.id);
        let groups = home.map(|group| {
            let lead = match front.router.table().route(group) {
                Route::Unformed => Lead::Unformed,
                Route::Lost(missing) => Lead::Lost(missing.to_vec()),
                Route::Led(leader) => {
                    let is_reached = leader == front.facts.node || front.way_to(leader, group).is_some();
                    Lead::Node { leader, is_reached }
                }
            };
            let node = front.facts.node;
            let news = front.router.table().news(group);
            let is_member = news.zip(front.run).is_some_and(|(news, own)| news.active.counts(own));
            let is_rejoining = front.holds(group) && !is_member && !front.router.table().is_additional(group);
            let is_led_here = news.zip(front.run).is_some_and(|(news, own)| {
                let mut configs = news.pending.iter().map(|change| &change.config).chain([&news.active]);
                configs.any(|config| config.leader_replica() == Some(own))
            });
            let members = news.iter().flat_map(|news| &news.active.members).filter_map(|member| member.replica());
            let other = |replica| OtherMember { replica, is_connected: front.peers.conn_to(replica, group).is_some() };
            let other_members = members.filter(|member| member.node != node).map(other).collect();
            let position = held.iter().position(|status| status.group == group).filter(|_| front.holds(group));
            let held = position.map(|position| held.swap_remove(position));
            GroupCensus {
                group,
                loss_gen: front.router.table().loss_gen(group),
                lead,
                is_member,
                is_rejoining,
                is_led_here,
                other_members,
                held,
            }
        });
        let groups = groups.collect();
        let is_quiesced =
            front.is_stopping && !self.engine.has_waiters() && front.awaiting.is_empty() && !self.has_unwritten();
        Census {
            run: front.run,
            groups,
            is_quiesced,
            events: self.engine.event_counts(),
            versions: self.versions.stats(&self.engine),
        }
    }
}
