//! Liveness and readiness checks.

use std::time::Duration;

use quorate_engine::GroupState;
use quorate_engine::flat::FlatSet;
use quorate_engine::ids::{CpuId, NodeId, ReplicaId};
use quorate_engine::serving::incarnation_names;

use crate::context::census::{Census, GroupCensus, Leadership};
use crate::context::exchange::{CoreRole, CoreView};
use crate::context::facts::Facts;
use crate::context::failure::NodeFailure;
use crate::context::stop::Phase;
use crate::context::{Counters, Shared};

/// How often the CPUs' progress is polled.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// Returns the CPUs that do not turn once within `time`, although they were woken.
pub(super) async fn stuck_cpus(shared: &Shared, time: Duration) -> Vec<CpuId> {
    let turns = || shared.all_counters().map(Counters::progress);
    let before: Vec<u64> = turns().collect();
    let stuck = || (0..).map(CpuId).zip(before.iter().zip(turns())).filter(|(_, (before, now))| *before == now);
    let deadline = tokio::time::Instant::now() + time;
    // An idle CPU makes progress only if it is woken.
    shared.exchange.wake_cpus();
    while stuck().next().is_some() && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(LOOK_EVERY).await;
    }
    stuck().map(|(cpu, _)| cpu).collect()
}

/// Returns why the node has stopped serving, or is about to.
pub(super) fn stop_reason(shared: &Shared) -> Option<String> {
    let is_stopping = shared.stop.phase() != Phase::Running;
    let failure = shared.termination.failure().map(describe_failure);
    failure.or_else(|| is_stopping.then(|| "the node is stopping".to_owned()))
}

/// Returns what keeps a running node from serving, whatever the state of the groups.
pub(super) fn node_obstacles(shared: &Shared, census: &[Option<Census>]) -> Vec<String> {
    let missing = (0..).map(CpuId).zip(census).filter(|(_, census)| census.is_none());
    let mut reasons: Vec<String> = missing.map(|(cpu, _)| format!("cpu {} does not answer", cpu.0)).collect();
    reasons.extend(shared.conflict.describe());
    if !is_registered(census) {
        reasons.push(not_joined(&shared.exchange.core()));
    }
    reasons
}

fn is_registered(census: &[Option<Census>]) -> bool {
    census.iter().flatten().all(|census| census.replica.is_some())
}

/// Returns why the node is not ready; nothing if it is.
pub(super) fn obstacles(facts: &Facts, shared: &Shared, census: &[Option<Census>]) -> Vec<String> {
    if let Some(reason) = stop_reason(shared) {
        return vec![reason];
    }
    let mut reasons = node_obstacles(shared, census);
    if !is_registered(census) {
        return reasons;
    }
    if shared.exchange.core().part == CoreRole::Joining {
        reasons
            .push(format!("the node lost its core store and does not vote; run `quorate core replace {}`", facts.node));
    }
    reasons.extend(unavailable_groups(facts, shared, census));
    let copying = groups(census).filter(|group| is_copying(group)).count();
    if copying > 0 {
        reasons.push(format!("the node is not a full member yet; groups left to copy: {copying}"));
    }
    for instance in census.iter().flatten().filter_map(|census| census.instance_without_state.as_ref()) {
        reasons
            .push(format!("the node lacks the state of {instance}; use MACHINE.RESUME, MACHINE.LOAD or MACHINE.DEL"));
    }
    reasons
}

pub(super) fn describe_failure(failure: &NodeFailure) -> String {
    format!("the node has stopped serving: {failure}")
}

/// Names this program's state machines that have never been active. `/readyz` ignores them, or a rolling upgrade that adds one
/// would wait for ever at its first node.
pub(super) fn inactive_machines(facts: &Facts, shared: &Shared) -> Vec<String> {
    let status = shared.exchange.machines.read(Clone::clone).unwrap_or_default();
    let inactive = facts.engine.machines().versions().filter(|(name, _)| !status.activations.contains_key(*name));
    inactive
        .map(|(name, _)| format!("state machine {name} is not active until every data node has it; see MACHINE STATUS"))
        .collect()
}

/// Returns one reason for each group that does not serve through this node.
pub(super) fn unavailable_groups(facts: &Facts, shared: &Shared, census: &[Option<Census>]) -> Vec<String> {
    let nodes = shared.exchange.nodes();
    let is_down = |node: NodeId| nodes.get(&node).is_some_and(|known| !known.is_up);
    groups(census).filter_map(|group| obstacle(facts.node, group, is_down)).collect()
}

/// Returns what keeps a node from becoming ready for the first time, beside [`obstacles`].
pub(super) fn startup_obstacles(facts: &Facts, shared: &Shared, census: &[Option<Census>]) -> Vec<String> {
    let mut reasons = unconnected_members(shared, census);
    if shared.exchange.core().part == CoreRole::Suspended {
        reasons.push("the node cannot write its core store; free space in node.data_dir".to_owned());
    }
    // A rolling restart must not go on before this node has the key, and all have its password.
    if shared.security.keyring().is_unrecorded(shared.feature_version()) {
        reasons.push("the consistent core has not recorded the node's configuration yet".to_owned());
    }
    // A node gets its incarnation, its groups and the event of its registration in separate messages, and the event last.
    let recorded = shared.exchange.nodes().get(&facts.node).map(|known| known.incarnation);
    let own = census.iter().flatten().find_map(|census| census.replica);
    if recorded.zip(own).is_some_and(|(recorded, own)| recorded < own.incarnation) {
        reasons.push("the node has not received its groups yet".to_owned());
    }
    if facts.settings.node().cache.is_empty() && !shared.exchange.is_draining(facts.node) {
        let mut dead = shared.exchange.dead_nodes();
        dead.retain(|node| *node != facts.node);
        reasons.extend(awaited_refills(groups(census), &dead));
    }
    reasons
}

/// Counts the groups that need this node as a further replica. After a drain it gets them only some time after it has registered,
/// and stopping the next node meanwhile would cost them their write quorum.
///
/// A node that is `dead` keeps its place in its groups until it restarts or is replaced, so its vacancies are not for this node.
fn awaited_refills<'a>(groups: impl Iterator<Item = &'a GroupCensus>, dead: &[NodeId]) -> Option<String> {
    let is_awaited = |group: &&GroupCensus| {
        let is_dropped = |node: &&NodeId| group.other_members.iter().all(|member| member.replica.node != **node);
        !group.is_member && group.vacancy_count > dead.iter().filter(is_dropped).count()
    };
    let count = groups.filter(is_awaited).count();
    (count > 0).then(|| {
        format!(
            "groups with too few replicas that the node has yet to copy: {count}; if `quorate status` says that it is full, \
             raise node.memory_max or add a node"
        )
    })
}

/// Names the running members of this node's groups that it is not connected to. It would need them if the leader stopped next.
fn unconnected_members(shared: &Shared, census: &[Option<Census>]) -> Vec<String> {
    let nodes = shared.exchange.nodes();
    let is_up = |member: &ReplicaId| {
        nodes.get(&member.node).is_some_and(|known| known.is_up && known.incarnation == member.incarnation)
    };
    let members = groups(census).filter(|group| group.is_member).flat_map(|group| &group.other_members);
    let unconnected = members.filter(|member| !member.is_connected && is_up(&member.replica));
    let unconnected: FlatSet<NodeId> = unconnected.map(|member| member.replica.node).collect();
    unconnected.iter().map(|node| format!("the node is not connected to node {node} yet")).collect()
}

pub(super) fn groups(census: &[Option<Census>]) -> impl Iterator<Item = &GroupCensus> {
    census.iter().flatten().flat_map(|census| &census.groups)
}

/// A takeover with too few survivors makes a node a member before it has the data.
fn is_copying(group: &GroupCensus) -> bool {
    let lacks_data = group.held.as_ref().is_none_or(|status| {
        status.last.0 == 0 || matches!(status.state, GroupState::Installing | GroupState::Diverged { why: None })
    });
    group.is_rejoining || (group.is_member && lacks_data)
}

fn not_joined(core: &CoreView) -> String {
    let why = match core.part {
        CoreRole::Bootstrapping => "creating the cluster needs every core node; start the others",
        CoreRole::Restoring => "restoring the consistent core needs every core node; start the others",
        _ if core.reaches_majority => "it is starting, or the cluster is new and waits for its initial nodes",
        _ => "no majority of the consistent core is reachable",
    };
    format!("the node has not joined the cluster yet: {why}")
}

/// Returns why a group cannot be reached through this node, if it cannot.
fn obstacle(own: NodeId, census: &GroupCensus, is_down: impl Fn(NodeId) -> bool) -> Option<String> {
    let group = census.group;
    let state = census.held.as_ref().map(|status| status.state);
    match &census.lead {
        Leadership::Unformed => Some(format!("group {group} has not been formed")),
        Leadership::Lost(missing) => Some(format!(
            "group {group} is unavailable: replicas {} (node.incarnation) lost their data; `quorate core accept-loss {group}` \
             recovers it from the remaining replicas",
            incarnation_names(missing)
        )),
        _ if matches!(state, Some(GroupState::Diverged { why: Some(_) })) => {
            Some(format!("group {group} has diverged on this node; restart the node"))
        }
        Leadership::Node { leader, .. } if *leader == own => {
            (state != Some(GroupState::Serving)).then(|| format!("group {group} is led here but {}", why_not(state)))
        }
        Leadership::Node { leader, .. } if is_down(*leader) => {
            Some(format!("group {group} has no leader: node {leader} is down and failover has not finished"))
        }
        Leadership::Node { leader, is_reached: false } => {
            Some(format!("group {group} is led by node {leader}, which is not connected to this node"))
        }
        Leadership::Node { .. } => None,
    }
}

/// Says why a group that is led here does not serve.
fn why_not(state: Option<GroupState>) -> String {
    match state {
        Some(GroupState::Waiting { have, need }) => format!("reaches only {have} of the {need} replicas it needs"),
        Some(GroupState::Diverged { .. }) => "has diverged".to_owned(),
        _ => "is not serving yet".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::ids::{GroupId, Incarnation};

    use super::*;
    use crate::context::census::OtherMember;

    fn group(vacancy_count: usize, is_member: bool) -> GroupCensus {
        let leader = ReplicaId { node: NodeId(1), incarnation: Incarnation(1) };
        GroupCensus {
            group: GroupId(0),
            loss_gen: 0,
            lead: Leadership::Node { leader: leader.node, is_reached: true },
            is_member,
            is_rejoining: false,
            vacancy_count,
            is_led_here: false,
            other_members: vec![OtherMember { replica: leader, is_connected: true }],
            held: None,
        }
    }

    #[test]
    fn a_node_waits_for_the_groups_that_lack_a_replica_without_it() {
        let groups = [group(0, false), group(0, true), group(1, true), group(1, false)];
        assert_eq!(awaited_refills(groups[..3].iter(), &[]), None);
        assert!(awaited_refills(groups.iter(), &[]).unwrap().contains("yet to copy: 1;"));
    }

    #[test]
    fn a_node_does_not_wait_for_the_place_of_one_that_was_declared_dead() {
        let waits =
            |vacancy_count, dead| awaited_refills([group(vacancy_count, false)].iter(), &[NodeId(dead)]).is_some();
        assert!(!waits(1, 3));
        assert!(waits(2, 3), "one of the two places is free");
        assert!(waits(1, 1), "a dead node that is still a member leaves no vacancy");
    }
}
