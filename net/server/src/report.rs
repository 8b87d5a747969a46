//! Node status reports, and how they merge into a view of the cluster.
//!
//! A node knows only its own replicas, and a follower's view may be stale. So every node is queried, and each group is
//! shown as its leader reports it.

pub mod happenings;
pub mod links;
pub mod stats;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_engine::machine::custom::MachineReport;
use serde::{Deserialize, Serialize};

/// The reply to `NODE STATUS`.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeStatus {
    #[serde(flatten)]
    pub report: Report,
    /// The previous release's `quorate ingest` frees its records only if this is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub feature_version: Option<u8>,
    pub version: String,
    pub commit: String,
    #[serde(default, skip_serializing_if = "MachineReport::is_empty")]
    pub machines: MachineReport,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sink_trouble: Option<String>,
}

/// One node's view of the cluster, or the merged report that `quorate status --json` prints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The name of the cluster.
    pub cluster: String,
    /// The node that was asked.
    pub node: u16,
    /// Its transport: `io_uring` or `mio`.
    pub io_driver: Option<String>,
    /// Why that transport was selected.
    #[serde(default)]
    pub io_reason: Option<String>,
    /// What an acknowledged write survives.
    pub durability: String,
    /// The highest `loss_gen` of any group.
    pub loss_gen: u64,
    /// All nodes, by number.
    pub nodes: Vec<NodeEntry>,
    /// All groups, by number.
    pub groups: Vec<GroupEntry>,
}

/// The status of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeEntry {
    /// Its number.
    pub id: u16,
    /// Its incarnation, or `None` if it has never been contacted.
    pub incarnation: Option<u64>,
    /// See [`UP`], [`LEARNER`], [`UNREACHABLE`].
    pub state: String,
    /// The address of its RESP listener.
    pub address: String,
    /// Why querying it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The node's description of any unusual state, such as a drain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// A group, as one of its replicas sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupEntry {
    /// Its number.
    pub group: u32,
    /// Its first and last slot.
    pub slots: [u16; 2],
    /// Its epoch.
    pub epoch: u64,
    /// How many times a loss of its writes has been accepted.
    #[serde(default)]
    pub loss_gen: u64,
    /// The node that leads it; 0 if the core has not formed it, or takes it for lost.
    pub leader: u16,
    /// Its state as text. At the leader it starts with `serving`, `waiting` or `unavailable`.
    pub state: String,
    /// Nodes that count in its quorums.
    pub members: Vec<u16>,
    /// Nodes that copy its log and do not count.
    pub learners: Vec<u16>,
    /// Members that cannot be reached.
    #[serde(default)]
    pub lost: Vec<u16>,
    /// Members that are being sent what they missed.
    #[serde(default)]
    pub catching_up: Vec<u16>,
    /// The first entry that its log still has, or would have.
    #[serde(default)]
    pub first: u64,
    /// The last entry of its log.
    pub last: u64,
    /// The last entry that a write quorum holds.
    pub commit: u64,
    /// The last entry that was executed.
    pub applied: u64,
    /// Digest of the state after applying entry `digest_index`.
    pub digest: String,
    /// The log index of `digest`.
    pub digest_index: u64,
    /// Keys it holds.
    #[serde(default)]
    pub keys: u64,
    /// Bytes of keys and values.
    #[serde(default)]
    pub bytes: u64,
    /// Requests that wait.
    #[serde(default)]
    pub waiting: u64,
}

/// The node answers.
pub const UP: &str = "up";
/// The node responds, but is a learner in some group, for example after a restart without its data.
pub const LEARNER: &str = "learner";
/// The node responds, but is partitioned from the leaders of all its groups.
pub const CUT_OFF: &str = "cut off";
/// It is moving its groups to other nodes.
pub const DRAINING: &str = "draining";
/// It has moved all its groups to other nodes.
pub const DRAINED: &str = "drained";
/// How a node's note begins from the start of a drain. Its own `state` stays `up`, which older clients rely on.
pub(crate) const DRAIN_NOTE: &str = "taken out of service by `quorate drain`";
/// How a node's note begins if one of its core nodes belongs to another cluster.
pub(crate) const CONFLICT_NOTE: &str = "conflict:";
/// It does not answer.
pub const UNREACHABLE: &str = "unreachable";

/// What one of the other nodes answered: its report, or why there is none.
pub type Answer = Result<Report, String>;

impl Report {
    /// Parses a node's JSON report.
    ///
    /// # Errors
    /// The text is not in the format that this release expects.
    pub fn parse(text: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(text.as_bytes())
    }

    /// Merges this node's report with those of the other nodes.
    #[must_use]
    pub fn join(mut self, others: &BTreeMap<u16, Answer>) -> Self {
        for node in &mut self.nodes {
            match others.get(&node.id) {
                None => {}
                Some(Ok(report)) => {
                    UP.clone_into(&mut node.state);
                    let own = report.nodes.iter().find(|own| own.id == node.id);
                    node.incarnation = own.map_or(node.incarnation, |own| own.incarnation);
                    node.note = own.and_then(|own| own.note.clone());
                }
                Some(Err(error)) => {
                    UNREACHABLE.clone_into(&mut node.state);
                    node.error = Some(error.clone());
                }
            }
        }
        let own = (self.node, std::mem::take(&mut self.groups));
        let answers = others.values().filter_map(|answer| answer.as_ref().ok());
        let answers = answers.map(|report| (report.node, report.groups.clone()));
        self.groups = join_groups([own].into_iter().chain(answers));
        for group in &mut self.groups {
            let is_leader_up = self.nodes.iter().any(|node| node.id == group.leader && node.state == UP);
            for nodes in [&mut group.members, &mut group.learners, &mut group.lost, &mut group.catching_up] {
                nodes.sort();
            }
            // Leader 0 means that there is none, and the state already says why.
            if !is_leader_up && group.leader != 0 {
                if !group.lost.contains(&group.leader) {
                    group.lost.push(group.leader);
                }
                group.state = format!("unavailable: leader {} is unreachable", group.leader);
            }
        }
        for node in self.nodes.iter_mut().filter(|node| node.state == UP) {
            let id = node.id;
            if is_cut_off_from_leaders(id, &self.groups) {
                CUT_OFF.clone_into(&mut node.state);
            } else if node.note.as_ref().is_some_and(|note| note.starts_with(DRAIN_NOTE)) {
                let is_member = self.groups.iter().any(|group| group.members.contains(&id));
                node.state = if is_member { DRAINING } else { DRAINED }.to_owned();
            } else if self.groups.iter().any(|group| group.learners.contains(&id)) {
                LEARNER.clone_into(&mut node.state);
            }
        }
        self
    }

    /// Whether every group serves: its leader answers and has its quorum. A conflict with a second cluster counts as an outage.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        let has_conflict = self.nodes.iter().flat_map(|node| &node.note).any(|note| note.starts_with(CONFLICT_NOTE));
        !has_conflict && self.groups.iter().all(GroupEntry::is_serving)
    }

    /// Whether all nodes are up, and this node serves or follows every group, with no learners or lost members.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let is_settled = |group: &GroupEntry| {
            let wanted = if group.leader == self.node { SERVING } else { FOLLOWING };
            group.state == wanted && group.learners.is_empty() && group.lost.is_empty()
        };
        self.groups.iter().all(is_settled) && self.nodes.iter().all(|node| node.state == UP)
    }

    /// Sums a number over all groups.
    #[must_use]
    pub fn sum(&self, number: impl Fn(&GroupEntry) -> u64) -> u64 {
        self.groups.iter().map(number).sum()
    }
}

impl GroupEntry {
    /// Whether its leader serves it.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.state == SERVING
    }

    /// Whether failover needs incarnations that are gone, so that an operator must accept the loss.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.leader == 0 && self.state.starts_with(MISSING)
    }
}

/// The state of a group that its leader serves.
const SERVING: &str = "serving";
/// The prefix of a lost group's state.
const MISSING: &str = "unavailable: missing";
/// The state of a group at a follower that hears its leader.
const FOLLOWING: &str = "following";

/// Whether other nodes lead all groups of a node, and say that they cannot reach it.
fn is_cut_off_from_leaders(node: u16, groups: &[GroupEntry]) -> bool {
    let holds = |group: &&GroupEntry| group.members.contains(&node) || group.learners.contains(&node);
    let mut own = groups.iter().filter(holds).peekable();
    own.peek().is_some() && own.all(|group| group.leader != node && group.lost.contains(&node))
}

/// Takes each group from its leader, the latest one if two think that they lead it, or else from the replica that has executed
/// the most.
fn join_groups(reports: impl Iterator<Item = (u16, Vec<GroupEntry>)>) -> Vec<GroupEntry> {
    let mut all = Vec::new();
    for (node, groups) in reports {
        for group in groups {
            let rank = ((group.leader == node).then_some(group.epoch), group.applied);
            all.push((rank, group));
        }
    }
    all.sort_by_key(|(rank, group)| (group.group, Reverse(*rank)));
    all.dedup_by_key(|(_, group)| group.group);
    all.into_iter().map(|(_, group)| group).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(number: u32, leader: u16, state: &str, applied: u64) -> GroupEntry {
        GroupEntry {
            group: number,
            slots: [0, 1],
            loss_gen: 0,
            epoch: 1,
            leader,
            state: state.to_owned(),
            members: vec![1, 2, 3],
            learners: Vec::new(),
            lost: Vec::new(),
            catching_up: Vec::new(),
            first: 1,
            last: applied,
            commit: applied,
            applied,
            digest: "00".to_owned(),
            digest_index: applied,
            keys: 0,
            bytes: 0,
            waiting: 0,
        }
    }

    fn report(node: u16, groups: Vec<GroupEntry>) -> Report {
        let entry = |id: u16| NodeEntry {
            id,
            incarnation: (id == node).then_some(u64::from(id) * 10),
            state: UP.to_owned(),
            address: format!("127.0.0.1:{}", 7400 + 20 * (id - 1)),
            error: None,
            note: None,
        };
        Report {
            cluster: "prices".to_owned(),
            node,
            io_driver: Some("mio".to_owned()),
            io_reason: None,
            durability: "memory".to_owned(),
            loss_gen: 0,
            nodes: (1..=3).map(entry).collect(),
            groups,
        }
    }

    #[test]
    fn each_group_is_shown_as_its_leader_sees_it() {
        let mut led = group(1, 2, "serving", 4);
        led.learners = vec![3];
        led.members = vec![1, 2];
        let own = report(1, vec![group(0, 1, "serving", 9), group(1, 2, "following", 3)]);
        let second = report(2, vec![group(0, 1, "following", 9), led.clone()]);
        let third = report(3, vec![group(0, 1, "following", 9), group(1, 2, "following", 7)]);
        let whole = own.join(&BTreeMap::from([(2, Ok(second)), (3, Ok(third))]));
        assert_eq!(whole.groups, [group(0, 1, "serving", 9), led]);
        let states: Vec<&str> = whole.nodes.iter().map(|node| node.state.as_str()).collect();
        assert_eq!(states, [UP, UP, LEARNER]);
        let incarnations: Vec<_> = whole.nodes.iter().map(|node| node.incarnation).collect();
        assert_eq!(incarnations, [Some(10), Some(20), Some(30)]);
        assert!(whole.is_serving());
    }

    #[test]
    fn a_group_without_its_leader_is_unavailable() {
        let own = report(1, vec![group(0, 1, "serving", 9), group(1, 2, "following", 3)]);
        let third = report(3, vec![group(1, 2, "following", 5)]);
        let whole = own.join(&BTreeMap::from([(2, Err("no answer".to_owned())), (3, Ok(third))]));
        assert_eq!(whole.nodes[1].state, UNREACHABLE);
        assert_eq!(whole.nodes[1].error.as_deref(), Some("no answer"));
        assert_eq!((whole.groups[1].applied, whole.groups[1].is_serving()), (5, false));
        assert_eq!(whole.groups[1].lost, [2]);
        assert!(!whole.is_serving() && whole.groups[0].is_serving());
    }

    #[test]
    fn a_node_that_answers_and_that_no_leader_hears_is_cut_off() {
        let unheard = |mut group: GroupEntry| {
            group.lost = vec![3];
            group
        };
        // It led group 2, and has not heard that another node does.
        let mut passed = group(2, 2, "serving", 5);
        (passed.epoch, passed.members, passed.learners) = (2, vec![1, 2], vec![3]);
        let led_by_second = [unheard(group(1, 2, "serving", 4)), unheard(passed.clone())];
        let states = |second: &[GroupEntry]| {
            let own = report(1, vec![unheard(group(0, 1, "serving", 9))]);
            let third = report(3, vec![group(0, 1, "following", 8), group(2, 3, "waiting: hears 1 of 2", 6)]);
            let whole = own.join(&BTreeMap::from([(2, Ok(report(2, second.to_vec()))), (3, Ok(third))]));
            assert_eq!((whole.groups[2].leader, whole.is_serving()), (2, true));
            whole.nodes.into_iter().map(|node| node.state).collect::<Vec<_>>()
        };
        assert_eq!(states(&led_by_second), [UP, UP, CUT_OFF]);
        assert_eq!(states(&[led_by_second[0].clone(), passed]), [UP, UP, LEARNER], "one of the leaders hears it");
    }

    #[test]
    fn a_group_that_is_lost_is_shown_as_the_replica_sees_it_that_holds_the_most() {
        let lost = |applied| group(0, 0, "unavailable: missing 1.2 2.3", applied);
        let whole = report(1, vec![lost(0)])
            .join(&BTreeMap::from([(2, Ok(report(2, vec![lost(0)]))), (3, Ok(report(3, vec![lost(7)])))]));
        assert_eq!(whole.groups, [lost(7)]);
        assert!(whole.groups[0].is_lost() && !whole.is_serving());
    }

    #[test]
    fn a_node_is_settled_when_it_serves_and_follows() {
        let groups = |state: &str| vec![group(0, 1, "serving", 9), group(1, 2, state, 3)];
        assert!(report(1, groups("following")).is_settled());
        assert!(!report(1, groups("following: no leader heard yet")).is_settled());
        assert!(!report(2, groups("serving")).is_settled());
    }
}
