//! Decides the state of each node and group from the core's decisions and the nodes' reports. `page.js` declares the same types.

use std::time::Duration;

use quorate_engine::control::balance::{Progress, Reshape};
use quorate_engine::control::record::ChangeKind;
use quorate_engine::control::tolerance::Tolerance;
use quorate_engine::flat::{FlatMap, FlatSet};
use quorate_engine::ids::{GroupId, Incarnation, NodeId};
use quorate_engine::router::GroupUpdate;
use serde::Serialize;

use crate::context::Shared;
use crate::context::exchange::survey::{Activity, NodeCounters, Survey};
use crate::context::facts::Facts;
use crate::report::links::{self, LinkEntry};
use crate::version::VERSION;

/// A few rounds of a page that polls once a second.
const SILENT_AFTER: Duration = Duration::from_millis(3500);

#[derive(Serialize)]
pub(super) struct Overview<'a> {
    cluster: &'a str,
    node: NodeId,
    version: &'static str,
    reaches_core: bool,
    tolerance: Option<Tolerance>,
    moves: Option<&'a Progress>,
    nodes: Vec<Node<'a>>,
    links: Vec<LinkEntry>,
    groups: Vec<Group>,
}

#[derive(Serialize)]
struct Node<'a> {
    id: NodeId,
    address: String,
    state: NodeState,
    is_voter: bool,
    core_role: Option<&'a str>,
    leads_core: bool,
    counters: Option<&'a NodeCounters>,
    #[serde(skip)]
    incarnation: Option<Incarnation>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum NodeState {
    Up,
    Draining,
    /// Neither the core's events nor a report have told yet.
    Unknown,
    /// The core has not declared it down, but its reports do not arrive.
    Silent,
    Down,
}

#[derive(Serialize)]
struct Group {
    id: GroupId,
    slots: [u16; 2],
    state: GroupState,
    leader: NodeId,
    members: Vec<NodeId>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    learners: Vec<NodeId>,
    /// Requests per second and bytes, if its leader has reported them.
    load: Option<(u64, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum GroupState {
    Serving,
    Moving,
    /// It serves, but a member is missing.
    Degraded,
    /// Its leader is silent.
    Unknown,
    Unavailable,
}

/// The nodes, and what their fresh reports say about groups.
struct Evidence<'a> {
    nodes: FlatMap<NodeId, Node<'a>>,
    /// This and the next are by the node that has reported them, which counts only if it is the leader.
    loads: FlatMap<(NodeId, GroupId), (u64, u64)>,
    without_quorum: FlatSet<(NodeId, GroupId)>,
    moving: FlatSet<GroupId>,
    /// N. A group has fewer members after a failover, until the old leader has caught up.
    replicas: usize,
}

impl<'a> Overview<'a> {
    pub(super) fn new(facts: &'a Facts, shared: &Shared, survey: &'a Survey) -> Self {
        let registered = shared.exchange.nodes();
        let fresh = survey.activities.iter().filter(|(_, (_, age))| *age < SILENT_AFTER);
        let is_down = |node: &NodeId| *node != facts.node && registered.get(node).is_some_and(|known| !known.is_up);
        let fresh = fresh.filter(|(node, _)| !is_down(node));
        let reports: FlatMap<NodeId, &Activity> = fresh.map(|(node, (it, _))| (*node, &**it)).collect();
        // A deposed leader's last report may still be fresh.
        let core_leader = reports.iter().filter(|(_, it)| it.moves.is_some()).map(|(node, _)| *node);
        let core_leader = core_leader.max_by_key(|node| Some(*node) == shared.exchange.core().leader);
        let moves = core_leader.and_then(|node| reports[&node].moves.as_ref());
        let nodes = survey.members.nodes().map(|(id, addresses)| {
            let (report, known) = (reports.get(&id).copied(), registered.get(&id));
            let state = match report {
                _ if is_down(&id) => NodeState::Down,
                Some(report) if report.is_draining => NodeState::Draining,
                Some(_) => NodeState::Up,
                None if survey.asked_for >= SILENT_AFTER => NodeState::Silent,
                None if known.is_some() => NodeState::Up,
                None => NodeState::Unknown,
            };
            let (host, port) = (&addresses.host, addresses.resp_port);
            let is_bare_ipv6 = host.contains(':') && !host.starts_with('[');
            let node = Node {
                id,
                address: if is_bare_ipv6 { format!("[{host}]:{port}") } else { format!("{host}:{port}") },
                state,
                is_voter: survey.members.voters().contains(&id),
                core_role: report.map(|report| report.core_role.as_str()),
                leads_core: core_leader == Some(id),
                counters: report.map(|report| &report.counters),
                incarnation: known.map(|known| known.incarnation),
            };
            (id, node)
        });
        let replicas = shared.exchange.quorums.config(facts).replicas();
        let evidence = Evidence::new(nodes.collect(), &reports, moves, replicas);
        let mut groups: Vec<Group> = survey.groups.iter().map(|update| evidence.group(update)).collect();
        groups.sort_by_key(|group| group.slots);
        Self {
            cluster: &facts.settings.cluster().id,
            node: facts.node,
            version: VERSION,
            reaches_core: shared.exchange.core().reaches_majority,
            tolerance: shared.exchange.tolerance(),
            moves,
            nodes: evidence.nodes.into_values().collect(),
            links: links::list(&shared.network.topology()),
            groups,
        }
    }
}

impl<'a> Evidence<'a> {
    fn new(
        nodes: FlatMap<NodeId, Node<'a>>,
        reports: &FlatMap<NodeId, &Activity>,
        moves: Option<&Progress>,
        replicas: usize,
    ) -> Self {
        let (mut loads, mut without_quorum) = (FlatMap::new(), FlatSet::new());
        for (node, report) in reports {
            loads.extend(report.groups.iter().map(|(group, requests, bytes)| ((*node, *group), (*requests, *bytes))));
            without_quorum.extend(report.without_quorum.iter().map(|group| (*node, *group)));
        }
        let moved = moves.iter().flat_map(|moves| &moves.moving).map(|step| step.group);
        let reshaped = moves.iter().flat_map(|moves| &moves.reshaping).flat_map(Reshape::sources);
        Self { nodes, loads, without_quorum, moving: moved.chain(reshaped).collect(), replicas }
    }

    fn group(&self, update: &GroupUpdate) -> Group {
        let active = &update.config.active;
        Group {
            id: active.group,
            slots: [active.slots.first.0, active.slots.last.0],
            state: self.state(update),
            leader: active.leader,
            members: active.members.iter().map(|member| member.node).collect(),
            learners: update.config.learners.iter().map(|learner| learner.node).collect(),
            load: self.loads.get(&(active.leader, active.group)).copied(),
        }
    }

    fn state(&self, GroupUpdate { config, missing, is_closing, .. }: &GroupUpdate) -> GroupState {
        let active = &config.active;
        // A node that has restarted without its data is up, but the member is gone.
        let states = active.members.iter().map(|member| {
            let incarnation = member.replica().map(|replica| replica.incarnation);
            let is_same = |node: &&Node<'_>| node.incarnation.zip(incarnation).is_none_or(|(now, then)| now == then);
            (member.node, self.nodes.get(&member.node).filter(is_same).map_or(NodeState::Down, |node| node.state))
        });
        let is_leader = |state| states.clone().any(|member| member == (active.leader, state));
        let is_failing_over = !is_closing && config.pending.as_ref().is_some_and(|it| it.kind != ChangeKind::Live);
        let lacks_quorum = self.without_quorum.contains(&(active.leader, active.group));
        let present = states.clone().filter(|(_, state)| !matches!(state, NodeState::Down | NodeState::Silent));
        if !missing.is_empty() || is_failing_over || lacks_quorum || is_leader(NodeState::Down) {
            GroupState::Unavailable
        } else if is_leader(NodeState::Silent) {
            GroupState::Unknown
        } else if self.moving.contains(&active.group) {
            GroupState::Moving
        } else if present.count() < self.replicas {
            GroupState::Degraded
        } else {
            GroupState::Serving
        }
    }
}
