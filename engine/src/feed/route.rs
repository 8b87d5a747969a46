//! Which replica answers a query about the log of a group.
//!
//! Any replica may return the changes that it has. Two answers need more than that:
//!
//! - "There are no more changes" must come from a replica that is *current*: a leader that hears its write quorum, or a follower
//!   that hears its leader. Leaders probe idle nodes anyway, so this usually costs no message. A follower in doubt asks the leader.
//! - "The changes are lost" must be true of all members, because the log of a new or restarted one begins at its snapshot. The query
//!   goes round the members in the order of their ids. It waits for one that is not connected, unless that one is down.
//!
//! # Time and units
//! The host's monotonic clock.
//!
//! # Bounds
//! One entry per node. A query takes at most one hop more than its group has members.

use core::time::Duration;

use crate::base::ids::{GroupId, NodeId};
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::shard::router::RoutingTable;
use crate::shard::{Code, Failed};
use crate::util::flat::FlatMap;

/// How long a message shows that its sender is there. Longer than a failover, so that readers do not notice one.
const HEARD_FOR: Duration = Duration::from_secs(1);
/// How long a member may be unconnected before it counts as down. A node outside the core may not be told so.
const AWAITED_FOR: Duration = Duration::from_secs(5);

/// When one CPU has last heard from the other nodes.
#[derive(Debug, Default)]
pub struct Contacts {
    heard_at: Vec<(NodeId, Instant)>,
    lost_at: FlatMap<NodeId, Instant>,
    first_heard_at: Option<Instant>,
}

/// A query, and what its node knows.
#[expect(missing_debug_implementations, reason = "it holds closures")]
pub struct Route<'a> {
    /// Of the CPU that owns the group.
    pub engine: &'a Engine,
    /// Of that CPU.
    pub table: &'a RoutingTable,
    /// Of that CPU.
    pub contacts: &'a Contacts,
    /// The host's time.
    pub now: Instant,
    /// The group, whose configuration must be known.
    pub group: GroupId,
    /// How often the query may still be passed on; `None` at the node of its client.
    pub hops: Option<u8>,
    /// Whether the answer must have every acknowledged write.
    pub prefers_leader: bool,
    /// Whether there is a connection to a node.
    pub is_linked: &'a dyn Fn(NodeId) -> bool,
    /// Whether the core is known to have declared a node down.
    pub is_down: &'a dyn Fn(NodeId) -> bool,
}

/// What the local replica has found.
#[derive(Debug)]
pub enum Finding {
    /// No other replica can do better.
    Final(Vec<u8>),
    /// It has no further changes, but is not current.
    Unconfirmed,
    /// It lacks the next changes, and this tells the reader so.
    Loss(Result<Vec<u8>, Failed>),
    /// It cannot tell now.
    Failure(Failed),
}

/// What the host does with a query.
#[derive(Debug)]
pub enum Hop {
    /// Responds.
    Reply(Result<Vec<u8>, Failed>),
    /// Sends it to a node, which may pass it on so often.
    Ask(NodeId, usize),
}

impl Contacts {
    /// Notes a replication message of any group.
    #[inline]
    pub fn record_message(&mut self, node: NodeId, now: Instant) {
        if let Some((_, at)) = self.heard_at.iter_mut().find(|(known, _)| *known == node) {
            *at = now;
        } else {
            self.heard_at.push((node, now));
            self.first_heard_at.get_or_insert(now);
        }
    }

    /// Notes that the connection to a node has closed.
    pub fn record_lost(&mut self, node: NodeId, now: Instant) {
        self.lost_at.insert(node, now);
    }

    fn hears(&self, node: NodeId, now: Instant) -> bool {
        self.heard_at.iter().any(|(known, at)| *known == node && now.since(*at) < HEARD_FOR)
    }

    /// Whether a node that is not connected has had its time.
    fn is_overdue(&self, node: NodeId, now: Instant) -> bool {
        self.lost_at.get(&node).copied().or(self.first_heard_at).is_some_and(|since| now.since(since) >= AWAITED_FOR)
    }
}

impl Route<'_> {
    /// Decides who answers. `read` reads the local replica, and is told whether that is current.
    ///
    /// The host can ask the nodes of `is_relayed` through another. That counts only on the way round the members: it does not make a
    /// replica current.
    pub fn resolve(&self, is_relayed: &dyn Fn(NodeId) -> bool, read: impl FnOnce(bool) -> Finding) -> Hop {
        if let Some(hop) = self.instead_of_reading() {
            return hop;
        }
        match read(self.table.is_retired(self.group) || self.is_current(self.group)) {
            Finding::Final(answer) => Hop::Reply(Ok(answer)),
            Finding::Unconfirmed => self.to_confirm().unwrap_or_else(|| self.cut_off()),
            Finding::Loss(answer) => self.after_loss(answer, is_relayed),
            Finding::Failure(failed) => {
                let members = self.awaited_members(is_relayed);
                let hops = self.hops_or(members.len()).filter(|_| self.has_log());
                let next = self.next_of(&members, is_relayed);
                next.zip(hops).map_or(Hop::Reply(Err(failed)), |(node, hops)| Hop::Ask(node, hops))
            }
        }
    }

    fn instead_of_reading(&self) -> Option<Hop> {
        if !self.has_log() {
            // The leader first: a follower may not yet have the change for which the leader has woken the reader.
            let hops = self.hops_or(self.other_members().len())?;
            let node = self.usable_leader().or_else(|| self.usable_member().filter(|_| !self.prefers_leader))?;
            return Some(Hop::Ask(node, hops));
        }
        let leader = (self.prefers_leader && self.hops.is_none()).then(|| self.usable_leader())??;
        Some(Hop::Ask(leader, self.other_members().len() + 1))
    }

    /// Has a better informed member answer. Only the client's node does that, so a query is not passed back and forth.
    fn to_confirm(&self) -> Option<Hop> {
        if self.hops.is_some() || self.prefers_leader || self.table.leader(self.group) == Some(self.own()) {
            return None;
        }
        let node = self.usable_leader().or_else(|| self.usable_member())?;
        Some(Hop::Ask(node, self.other_members().len() + 1))
    }

    fn after_loss(&self, answer: Result<Vec<u8>, Failed>, is_relayed: &dyn Fn(NodeId) -> bool) -> Hop {
        let (members, live) = (self.awaited_members(is_relayed), self.live_group());
        // One hop more brings the query back here.
        match (members.first(), self.hops_or(members.len() + 1)) {
            (None, _) if self.table.leader(live) == Some(self.own()) && !self.is_current(live) => self.cut_off(),
            (None, _) | (_, None) => Hop::Reply(answer),
            (Some(_), Some(hops)) if let Some(node) = self.next_of(&members, is_relayed) => Hop::Ask(node, hops),
            (Some(node), Some(_)) => refuse(format!(
                "LOADING this node lacks changes of group {} and cannot ask node {node} yet; retry shortly or use another node",
                self.group
            )),
        }
    }

    /// Whether the replica of a live group has been in touch with its leader, or as a leader with its quorum.
    fn is_current(&self, group: GroupId) -> bool {
        let (Some(update), own) = (self.table.config_update(group), self.own()) else { return false };
        let config = &update.active;
        let is_quorum = |is_reached: &dyn Fn(NodeId) -> bool| {
            let reached = config.members.iter().filter(|member| member.node == own || is_reached(member.node));
            reached.count() >= config.write_quorum
        };
        let hears = |node| self.contacts.hears(node, self.now);
        if self.engine.leads(group) && self.prefers_leader {
            self.engine.serves(group).is_some() && self.engine.hears(group)
        } else if self.engine.leads(group) {
            self.engine.hears(group) || is_quorum(&hears)
        } else if self.prefers_leader && self.hops.is_none() {
            false
        } else {
            let mut leaders = update.pending.iter().map(|change| change.config.leader).chain([config.leader]);
            // A follower that is cut off together with its leader would miss a failover.
            config.counts(self.engine.replica_id())
                && self.engine.hears(group)
                && leaders.any(hears)
                && is_quorum(self.is_linked)
        }
    }

    /// Returns the next member in the ring. The client's node may pass over one that is not connected: if the query comes back,
    /// it stops there or takes a relay. A relay is the last choice, because it is also offered for a member that has just died.
    fn next_of(&self, members: &[NodeId], is_relayed: &dyn Fn(NodeId) -> bool) -> Option<NodeId> {
        let candidates = if self.hops.is_none() { members.len() } else { 1 };
        let first = |is_reached: &dyn Fn(NodeId) -> bool| {
            members.iter().copied().take(candidates).find(|node| is_reached(*node))
        };
        first(self.is_linked).or_else(|| first(is_relayed))
    }

    /// Returns the other members that must be asked before a loss is reported.
    fn awaited_members(&self, is_relayed: &dyn Fn(NodeId) -> bool) -> Vec<NodeId> {
        let leader = self.table.leader(self.live_group());
        let is_reached = |node| (self.is_linked)(node) || is_relayed(node);
        let is_gone = |node| (self.is_down)(node) || (!is_reached(node) && self.contacts.is_overdue(node, self.now));
        let mut members = self.other_members();
        members.retain(|node| Some(*node) == leader || !is_gone(*node));
        members
    }

    /// Returns the other members that can be sent queries, in the order of a ring that begins after this node.
    fn other_members(&self) -> Vec<NodeId> {
        let (config, own) = (self.table.active(self.live_group()), self.own());
        let members = config.into_iter().flat_map(|config| &config.members);
        let mut nodes: Vec<NodeId> = members.map(|member| member.node).filter(|node| *node != own).collect();
        nodes.sort_by_key(|node| (*node < own, *node));
        nodes
    }

    fn usable_leader(&self) -> Option<NodeId> {
        self.table.leader(self.group).filter(|leader| self.is_usable(*leader))
    }

    fn usable_member(&self) -> Option<NodeId> {
        self.other_members().into_iter().find(|node| self.is_usable(*node))
    }

    fn is_usable(&self, node: NodeId) -> bool {
        node != self.own() && (self.is_linked)(node) && !(self.is_down)(node)
    }

    /// Returns the hops that are left after the next one, of `initial` at the client's node.
    fn hops_or(&self, initial: usize) -> Option<usize> {
        self.hops.map_or(initial, usize::from).checked_sub(1)
    }

    /// The members of a retired group hold its successors.
    fn live_group(&self) -> GroupId {
        let successor = self.table.groups_of(self.group).next().filter(|_| self.table.is_retired(self.group));
        successor.map_or(self.group, |(first, _)| first)
    }

    /// The log of a former member has stopped growing.
    fn has_log(&self) -> bool {
        self.table.is_member(self.group) || self.table.is_retired(self.group)
    }

    fn own(&self) -> NodeId {
        self.engine.replica_id().node
    }

    fn cut_off(&self) -> Hop {
        refuse(format!(
            "UNAVAILABLE group {} has no leader with a quorum that this node can reach, so changes may be missing; retry or use \
             another node",
            self.group
        ))
    }
}

fn refuse(text: String) -> Hop {
    Hop::Reply(Err(Failed::refused(Code::Unavailable, text)))
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use super::*;
    use crate::base::slots::SlotMap;
    use crate::config::Config;
    use crate::shard::router::{GroupUpdate, Router};
    use crate::testing::cluster::Cluster;

    #[test]
    fn a_member_behind_a_cut_link_is_asked_last_but_before_a_loss_is_reported() {
        let config = Config { log_bytes: 4 << 20, value_bytes_max: 256 << 10, ..Config::default() };
        let mut cluster = Cluster::start(3, 1, 3, 2, config);
        cluster.run_for(5);
        let (own, group) = (NodeId(1), GroupId(0));
        let mut router = Router::<()>::new(own, SlotMap::new(1).unwrap(), Duration::from_secs(1), 1);
        router.update(
            cluster.now(),
            group,
            GroupUpdate::of(cluster.core(), cluster.record(group).config_update()),
            None,
        );
        assert_eq!(router.table().leader(group), Some(own));
        let mut contacts = Contacts::default();
        for node in [2, 3] {
            contacts.record_lost(NodeId(node), cluster.now());
        }
        let asked = |finding: Finding, hops: Option<u8>, linked: &[u16], relayed: &[u16]| {
            let route = Route {
                engine: cluster.engine(own),
                table: router.table(),
                contacts: &contacts,
                now: cluster.now().saturating_add(AWAITED_FOR),
                group,
                hops,
                prefers_leader: false,
                is_linked: &|node| linked.contains(&node.0),
                is_down: &|_| false,
            };
            match route.resolve(&|node| relayed.contains(&node.0), |_| finding) {
                Hop::Ask(node, hops) => Some((node.0, hops)),
                Hop::Reply(_) => None,
            }
        };
        let loss = || Finding::Loss(Ok(Vec::new()));

        // The query goes to node 3, comes back with one hop left, and takes the relay.
        assert_eq!(asked(loss(), None, &[3], &[2]), Some((3, 2)));
        assert_eq!(asked(loss(), Some(1), &[3], &[2]), Some((2, 0)));
        assert_eq!(asked(loss(), Some(0), &[3], &[2]), None);
        // Without a relay, node 2 counts as down.
        assert_eq!(asked(loss(), None, &[3], &[]), Some((3, 1)));

        let failure = || Finding::Failure(Failed::refused(Code::Unavailable, "LOADING"));
        assert_eq!(asked(failure(), None, &[], &[2]), Some((2, 0)));
        assert_eq!(asked(failure(), None, &[], &[]), None);
    }
}
