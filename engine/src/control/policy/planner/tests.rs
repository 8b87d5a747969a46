//! What the planner decides, from the heartbeats that it is given.

use super::*;
use crate::base::ids::Incarnation;
use crate::base::slots::SlotMap;
use crate::control::policy::detector::Heartbeat;
use crate::control::state::{Activation, Birth, Command};

const SUSPICION: Duration = Duration::from_millis(150);
const PATIENCE: Duration = Duration::from_millis(300);
const G: GroupId = GroupId(0);

/// The core of a cluster of three nodes and as many groups, led by one each.
struct Stage {
    state: State,
    detector: Detector,
    planner: Planner,
    now: Instant,
}

impl Stage {
    fn new() -> Self {
        Self::with_write_quorum(2)
    }

    fn with_write_quorum(write_quorum: usize) -> Self {
        let nodes = (1..=3).map(NodeId).collect();
        let slots = SlotMap::new(3).expect("in range");
        let state = State::new(Birth { slots, nodes, replicas: 3, write_quorum });
        let (detector, planner) = (Detector::new(SUSPICION, Vec::new()), Planner::new(PATIENCE));
        let mut stage = Self { state, detector, planner, now: Instant(0) };
        (1..=3).for_each(|node| stage.start(node));
        stage
    }

    /// An incarnation of a node starts.
    fn start(&mut self, node: u16) {
        let nonce = self.now.0 + 1;
        let applied = self.state.apply(&Command::Register { node: NodeId(node), nonce, is_cache: false });
        self.detector.expect(applied.registered.expect("a registration"), self.now);
    }

    fn replica(&self, node: u16) -> ReplicaId {
        self.state.current(NodeId(node)).expect("registered")
    }

    /// Lets time pass while these nodes are heard, and carries out what is planned. Returns the plan for group 0.
    fn pass(&mut self, ms: u64, heard: &[u16]) -> Option<Planned> {
        self.now = Instant(self.now.0 + ms * 1_000_000);
        heard.iter().for_each(|node| self.hear(*node, Vec::new()));
        self.plan()
    }

    /// Hears a node.
    fn hear(&mut self, node: u16, without_quorum: Vec<GroupId>) {
        let (from, turns, silent, clock_ns) = (self.replica(node), Vec::new(), Vec::new(), self.now.0);
        self.detector.expect(from, self.now);
        self.detector.hear(&Heartbeat { from, turns, without_quorum, silent, clock_ns }, self.now);
    }

    /// Carries out what is planned. Returns the plan for group 0.
    fn plan(&mut self) -> Option<Planned> {
        let plan = self.planner.plan(&self.state, &self.detector, self.now);
        let planned = plan.iter().find(|planned| planned.group == G).cloned();
        self.state.apply(&Command::Change(plan));
        planned
    }

    fn place(&mut self, nodes: &[u16]) {
        let nodes = nodes.iter().copied().map(NodeId).collect();
        self.state.apply(&Command::Place { group: G, nodes });
    }

    /// Counts a learner that holds the log.
    fn promote(&mut self, node: u16, heard: &[u16]) {
        let (epoch, learner) = (self.epoch(), self.replica(node));
        let leader = self.state.group(G).and_then(|record| record.active().leader_replica()).expect("assigned");
        self.planner.note(leader, G, Ask::Promote { epoch, learner });
        self.pass(1, heard).expect("a change");
        self.activate();
    }

    fn epoch(&self) -> Epoch {
        self.state.group(G).expect("formed").active().epoch
    }

    /// The leader of the pending change has brought the log over.
    fn activate(&mut self) {
        let pending = self.state.group(G).and_then(Record::pending).expect("a change");
        let (epoch, caller) = (pending.config.epoch, pending.config.leader_replica().expect("assigned"));
        self.state.apply(&Command::Activate(vec![Activation { group: G, epoch, caller }]));
        assert_eq!(self.epoch(), epoch);
    }
}

fn nodes(members: &[Member]) -> Vec<u16> {
    members.iter().map(|member| member.node.0).collect()
}

#[test]
fn a_follower_is_demoted_only_if_the_others_are_a_healthy_write_quorum() {
    let demote = |stage: &mut Stage, epoch: Epoch, heard: &[u16]| {
        let learner = stage.replica(3);
        stage.planner.note(learner, G, Ask::Promote { epoch, learner });
        stage.pass(151, heard).map(|planned| (planned.kind, nodes(&planned.members), planned.write_quorum))
    };
    let mut stage = Stage::new();
    let epoch = stage.epoch();
    assert_eq!(demote(&mut Stage::with_write_quorum(3), epoch, &[1, 2, 3]), None);
    assert_eq!(demote(&mut Stage::new(), epoch, &[1, 3]), None);
    assert_eq!(demote(&mut stage, epoch, &[1, 2, 3]), Some((ChangeKind::Live, vec![1, 2], 2)));
    stage.activate();
    assert_eq!(stage.pass(1, &[1, 2, 3]), None);
    stage.promote(3, &[1, 2, 3]);
    assert_eq!(demote(&mut stage, epoch, &[1, 2, 3]), None, "a late copy of the request");
}

#[test]
fn while_all_is_well_nothing_is_planned() {
    let mut stage = Stage::new();
    for _ in 0..10 {
        assert_eq!(stage.pass(100, &[1, 2, 3]), None);
    }
}

#[test]
fn another_member_takes_over_what_a_silent_node_has_led() {
    let mut stage = Stage::new();
    assert_eq!(stage.pass(150, &[2, 3]), None, "not yet longer than the suspicion time");
    let planned = stage.pass(1, &[2, 3]).expect("a takeover");
    assert_eq!((planned.kind, planned.leader), (ChangeKind::Takeover, NodeId(2)));
    assert_eq!(nodes(&planned.members), [2, 3], "those that are well are enough");
    assert_eq!(stage.pass(100, &[2, 3]), None, "it is in time");
}

#[test]
fn a_change_whose_leader_falls_silent_is_superseded_at_once() {
    let mut stage = Stage::new();
    stage.pass(151, &[2, 3]);
    assert_eq!(stage.pass(150, &[3]), None);
    let planned = stage.pass(1, &[3]).expect("another takeover");
    assert_eq!((planned.kind, planned.leader), (ChangeKind::Takeover, NodeId(3)));
    assert_eq!(nodes(&planned.members), [1, 2, 3], "too few are well: they stay as they are");
}

#[test]
fn a_change_that_takes_too_long_is_superseded_by_the_leader_if_that_is_well_again() {
    let mut stage = Stage::new();
    stage.pass(151, &[2, 3]);
    // It is first seen with the next plan.
    for _ in 0..4 {
        assert_eq!(stage.pass(100, &[1, 2, 3]), None);
    }
    let planned = stage.pass(1, &[1, 2, 3]).expect("more than 300 ms have passed since");
    assert_eq!((planned.kind, planned.leader), (ChangeKind::Live, NodeId(1)));
}

#[test]
fn a_new_incarnation_is_counted_when_the_leader_says_that_it_holds_the_log() {
    let mut stage = Stage::new();
    stage.pass(1, &[1, 2, 3]);
    stage.start(3);
    assert_eq!(stage.pass(10, &[1, 2, 3]), None, "no node has asked");
    let (leader, learner) = (stage.replica(1), stage.replica(3));
    stage.planner.note(stage.replica(2), G, Ask::Promote { epoch: Epoch(1), learner });
    assert_eq!(stage.pass(10, &[1, 2, 3]), None, "who asks does not lead");
    let gone = ReplicaId { incarnation: Incarnation(3), ..learner };
    stage.planner.note(leader, G, Ask::Promote { epoch: Epoch(1), learner: gone });
    assert_eq!(stage.pass(10, &[1, 2, 3]), None, "that run is gone");
    stage.planner.note(leader, G, Ask::Promote { epoch: Epoch(1), learner });
    let planned = stage.pass(10, &[1, 2, 3]).expect("a change");
    assert_eq!(planned.kind, ChangeKind::Live);
    assert!(planned.members.contains(&Member::from(learner)) && planned.members.len() == 3);
    stage.activate();
    assert!(stage.state.group(G).expect("formed").learners().is_empty());
}

#[test]
fn a_replica_with_a_log_that_cannot_be_fetched_takes_over_itself() {
    let mut stage = Stage::new();
    stage.pass(151, &[2, 3]);
    let epoch = Epoch(2);
    stage.planner.note(stage.replica(2), G, Ask::HandOver { epoch, to: NodeId(3) });
    let planned = stage.pass(10, &[2, 3]).expect("another takeover");
    assert_eq!((planned.kind, planned.leader), (ChangeKind::Takeover, NodeId(3)));
}

#[test]
fn a_group_that_is_placed_elsewhere_is_led_there_before_its_leader_goes() {
    let mut stage = Stage::new();
    stage.pass(1, &[1, 2, 3]);
    stage.state.apply(&Command::Place { group: G, nodes: vec![NodeId(2), NodeId(3)] });
    let planned = stage.pass(1, &[1, 2, 3]).expect("a move");
    assert_eq!((planned.kind, planned.leader), (ChangeKind::Takeover, NodeId(2)));
    assert_eq!(nodes(&planned.members), [1, 2, 3], "the leader learns the outcome of its last writes");
    stage.activate();
    let planned = stage.pass(1, &[1, 2, 3]).expect("then it goes");
    assert_eq!((planned.kind, nodes(&planned.members)), (ChangeKind::Live, vec![2, 3]));
    stage.activate();
    assert_eq!(stage.pass(1, &[1, 2, 3]), None);
}

#[test]
fn those_that_hold_the_log_take_over_and_others_come_in_later() {
    let mut stage = Stage::new();
    (4..=6).for_each(|node| stage.start(node));
    stage.pass(1, &[1, 2, 3, 4, 5, 6]);
    stage.place(&[4, 5, 6]);
    stage.pass(150, &[2, 3, 4, 5, 6]);
    let planned = stage.pass(2, &[2, 3, 4, 5, 6]).expect("a takeover");
    assert_eq!((planned.kind, planned.leader), (ChangeKind::Takeover, NodeId(2)));
    assert_eq!(nodes(&planned.members), [2, 3]);
    stage.activate();
    assert_eq!(stage.pass(1, &[2, 3, 4, 5, 6]), None, "too few that are to hold it do");
    stage.promote(4, &[2, 3, 4, 5, 6]);
    stage.promote(5, &[2, 3, 4, 5, 6]);
    let planned = stage.pass(1, &[2, 3, 4, 5, 6]).expect("a remaining member leads");
    assert_eq!((planned.kind, planned.leader), (ChangeKind::Takeover, NodeId(4)));
    assert_eq!(nodes(&planned.members), [2, 3, 4, 5], "node 6 is still to come");
    stage.activate();
    stage.promote(6, &[2, 3, 4, 5, 6]);
    let planned = stage.pass(1, &[2, 3, 4, 5, 6]).expect("those go that are not to stay");
    assert_eq!((planned.kind, nodes(&planned.members)), (ChangeKind::Live, vec![4, 5, 6]));
}

#[test]
fn leadership_moves_first_and_members_go_when_the_new_ones_hold_the_log() {
    let mut stage = Stage::new();
    (4..=5).for_each(|node| stage.start(node));
    stage.pass(1, &[1, 2, 3, 4, 5]);
    stage.place(&[3, 4, 5]);
    let planned = stage.pass(1, &[1, 2, 3, 4, 5]).expect("a move");
    assert_eq!((planned.leader, nodes(&planned.members)), (NodeId(3), vec![1, 2, 3]));
    stage.activate();
    for node in [4, 5] {
        assert_eq!(stage.pass(1, &[1, 2, 3, 4, 5]), None, "the new ones are not there yet");
        stage.promote(node, &[1, 2, 3, 4, 5]);
    }
    let planned = stage.pass(1, &[1, 2, 3, 4, 5]).expect("a change");
    assert_eq!((planned.kind, nodes(&planned.members)), (ChangeKind::Live, vec![3, 4, 5]));
}

#[test]
fn a_future_member_that_is_briefly_down_is_waited_for() {
    let mut stage = Stage::new();
    stage.start(4);
    stage.pass(1, &[1, 2, 3, 4]);
    stage.place(&[1, 2, 4]);
    for _ in 0..50 {
        assert_eq!(stage.pass(100, &[1, 2, 3]), None, "node 3 holds the third copy");
    }
    stage.start(4);
    assert_eq!(stage.pass(100, &[1, 2, 3]), None, "node 4 has started anew");
    let mut planned = None;
    for _ in 0..300 {
        planned = planned.or_else(|| stage.pass(100, &[1, 2, 3]));
    }
    assert_eq!(planned.map(|planned| nodes(&planned.members)), Some(vec![1, 2]), "it does not come");
}

#[test]
fn who_is_behind_is_left_to_copy_before_it_is_to_lead_again() {
    let mut stage = Stage::new();
    stage.pass(1, &[1, 2, 3]);
    stage.place(&[2]);
    let mut pauses = Vec::new();
    for _ in 0..3 {
        let mut ms = 0;
        let planned = loop {
            ms += 100;
            if let Some(planned) = stage.pass(100, &[1, 2, 3]) {
                break planned;
            }
        };
        pauses.push(ms);
        assert_eq!(planned.leader, NodeId(2));
        // It cannot fetch the log, and node 1 leads again.
        let epoch = stage.state.group(G).and_then(Record::pending).expect("a change").config.epoch;
        stage.planner.note(stage.replica(2), G, Ask::HandOver { epoch, to: NodeId(1) });
        assert_eq!(stage.pass(1, &[1, 2, 3]).map(|planned| planned.leader), Some(NodeId(1)));
        stage.activate();
    }
    assert_eq!(pauses, [100, 2_000, 4_000]);
}

impl Stage {
    /// Has node 2 report, once a millisecond, that it cannot fetch the log of node 1.
    fn report_behind(&mut self, count: usize) {
        for _ in 0..count {
            let ask = Ask::HandOver { epoch: self.epoch(), to: NodeId(1) };
            self.planner.note(self.replica(2), G, ask);
            self.pass(1, &[1, 2, 3]);
        }
    }
}

#[test]
fn a_repeated_request_for_a_handover_does_not_double_the_back_off() {
    let mut stage = Stage::new();
    stage.report_behind(5);
    stage.place(&[2]);
    assert_eq!(stage.pass(1_900, &[1, 2, 3]), None);
    assert_eq!(stage.pass(100, &[1, 2, 3]).map(|planned| planned.leader), Some(NodeId(2)));
}

#[test]
fn a_member_that_was_behind_may_lead_once_it_has_caught_up_as_a_learner() {
    let mut stage = Stage::new();
    stage.report_behind(1);
    stage.start(2);
    stage.pass(1, &[1, 2, 3]);
    stage.promote(2, &[1, 2, 3]);
    stage.place(&[2]);
    assert_eq!(stage.pass(1, &[1, 2, 3]).map(|planned| planned.leader), Some(NodeId(2)));
}

/// No node can say which of the two is right.
#[test]
fn of_two_clocks_that_differ_the_leader_goes_on() {
    let mut stage = Stage::new();
    let beat = |stage: &mut Stage, node: u16, clock_ns: u64| {
        let (from, turns, silent) = (stage.replica(node), Vec::new(), Vec::new());
        let heartbeat = Heartbeat { from, turns, without_quorum: Vec::new(), silent, clock_ns };
        stage.detector.hear(&heartbeat, stage.now);
        let trip = crate::control::policy::rates::RoundTrip {
            sent: stage.now,
            remote: Instant(clock_ns),
            received: stage.now,
        };
        stage.detector.record_round_trip(from, trip);
    };
    let mut planned = Vec::new();
    for _ in 0..1_000 {
        stage.now = Instant(stage.now.0 + 30_000_000);
        let now = stage.now.0;
        beat(&mut stage, 1, now);
        beat(&mut stage, 2, now + now / 10);
        planned.extend(stage.plan());
        if stage.state.group(G).and_then(Record::pending).is_some() {
            stage.activate();
        }
    }
    assert_eq!(stage.detector.clocks_off(stage.now).len(), 2);
    assert_eq!(planned, [], "it leads well");
}

#[test]
fn where_all_must_hold_a_write_a_new_incarnation_is_a_member_at_once() {
    let mut stage = Stage::with_write_quorum(3);
    stage.pass(1, &[1, 2, 3]);
    stage.pass(150, &[2, 3]);
    let planned = stage.pass(2, &[2, 3]).expect("a takeover");
    assert_eq!(nodes(&planned.members), [1, 2, 3], "two are not enough: they stay as they are");
    stage.start(1);
    assert_eq!(stage.pass(1, &[1, 2, 3]), None, "it is in time");
    for _ in 0..4 {
        stage.pass(100, &[1, 2, 3]);
    }
    let change = stage.state.group(G).and_then(Record::pending).expect("another takeover");
    assert_ne!(change.config.leader, NodeId(1), "it has lost the log");
    assert!(change.config.counts(stage.replica(1)), "and gets it from the next leader");
}

#[test]
fn a_change_is_not_superseded_by_its_like() {
    let mut stage = Stage::new();
    stage.pass(1, &[1, 2, 3]);
    stage.pass(151, &[3]);
    assert_eq!(stage.state.group(G).and_then(Record::pending).map(|change| change.config.leader), Some(NodeId(3)));
    for _ in 0..20 {
        assert_eq!(stage.pass(100, &[3]), None, "no other node could take over");
    }
}

#[test]
fn each_change_that_was_late_gives_the_next_one_twice_the_time() {
    let mut stage = Stage::new();
    stage.pass(1, &[1, 2, 3]);
    stage.pass(151, &[2, 3]);
    let mut lasted = Vec::new();
    let mut since = 0;
    while lasted.len() < 4 {
        since += 50;
        if stage.pass(50, &[2, 3]).is_some() {
            lasted.push(since);
            since = 0;
        }
    }
    // Seen with the plan after the one that made it.
    assert_eq!(lasted, [400, 700, 1_300, 2_500]);
}

#[test]
fn what_cannot_be_answered_does_not_keep_members_from_leaving() {
    let mut stage = Stage::new();
    stage.pass(1, &[1, 2, 3]);
    stage.place(&[1, 2]);
    let gone = ReplicaId { incarnation: Incarnation(99), ..stage.replica(3) };
    stage.planner.note(stage.replica(1), G, Ask::Promote { epoch: Epoch(1), learner: gone });
    let planned = stage.pass(1, &[1, 2, 3]).expect("a change");
    assert_eq!((planned.kind, nodes(&planned.members)), (ChangeKind::Live, vec![1, 2]));
}

#[test]
fn a_log_that_no_node_can_take_over_does_not_keep_others_from_it() {
    let mut stage = Stage::new();
    stage.pass(1, &[1, 2, 3]);
    stage.pass(151, &[2, 3]);
    // Node 2 falls silent, and the last it has said is that node 1 has the best log.
    assert_eq!(stage.pass(150, &[3]), None);
    stage.planner.note(stage.replica(2), G, Ask::HandOver { epoch: Epoch(2), to: NodeId(1) });
    let planned = stage.pass(1, &[3]).expect("another takeover");
    assert_eq!((planned.kind, planned.leader), (ChangeKind::Takeover, NodeId(3)));
}

#[test]
fn who_says_that_it_cannot_lead_is_chosen_last() {
    let mut stage = Stage::new();
    stage.pass(1, &[1, 2, 3]);
    stage.hear(2, vec![G]);
    assert_eq!(stage.planner.plan(&stage.state, &stage.detector, stage.now), [], "it does not lead");
    stage.hear(1, vec![G]);
    let plan = stage.planner.plan(&stage.state, &stage.detector, stage.now);
    assert_eq!(plan.iter().map(|planned| planned.leader).collect::<Vec<_>>(), [NodeId(3)]);
}

#[test]
fn where_the_only_other_one_does_not_take_over_the_leader_does_again() {
    let mut stage = Stage::new();
    stage.pass(1, &[1, 2, 3]);
    stage.pass(151, &[2, 3]);
    assert_eq!(stage.state.group(G).and_then(Record::pending).map(|change| change.config.leader), Some(NodeId(2)));
    // Node 3 falls silent, and node 1 is heard again: it was deposed meanwhile.
    for _ in 0..10 {
        stage.now = Instant(stage.now.0 + 100 * 1_000_000);
        stage.hear(1, vec![G]);
        stage.hear(2, Vec::new());
        stage.plan();
    }
    let pending = stage.state.group(G).and_then(Record::pending).expect("a takeover");
    assert_eq!((pending.kind, pending.config.leader), (ChangeKind::Takeover, NodeId(1)));
}

/// The copies of all the others are wrong; they must not take turns for ever.
#[test]
fn a_leader_that_was_deposed_leads_again_where_all_others_say_that_they_cannot() {
    let mut stage = Stage::new();
    stage.pass(1, &[1, 2, 3]);
    stage.pass(151, &[2, 3]);
    let mut tried = Vec::new();
    for _ in 0..20 {
        stage.now = Instant(stage.now.0 + 100 * 1_000_000);
        (1..=3).for_each(|node| stage.hear(node, vec![G]));
        tried.extend(stage.plan().map(|planned| planned.leader));
    }
    assert_eq!(tried[..2], [NodeId(1), NodeId(2)], "no node is tried again at once");
}

#[test]
fn groups_of_a_dead_node_are_divided_among_the_others() {
    let nodes: Vec<NodeId> = (1..=3).map(NodeId).collect();
    let slots = SlotMap::new(12).expect("in range");
    let mut stage = Stage::new();
    stage.state = State::new(Birth { slots, nodes, replicas: 3, write_quorum: 2 });
    (1..=3).for_each(|node| stage.start(node));
    stage.pass(151, &[2, 3]);
    let led = |node| {
        let pending = stage.state.groups().filter_map(Record::pending);
        pending.filter(|change| change.config.leader == NodeId(node)).count()
    };
    assert_eq!((led(2), led(3)), (2, 2), "of the four that node 1 has led");
}

/// Node 1 leads 300 of 900 groups and has just fallen silent.
fn mass_failover() -> Stage {
    let (mut stage, slots) = (Stage::new(), SlotMap::new(900).expect("in range"));
    stage.state = State::new(Birth { slots, ..stage.state.birth().clone() });
    (1..=3).for_each(|node| stage.start(node));
    stage.pass(151, &[2, 3]);
    stage
}

fn pending_count(stage: &Stage) -> usize {
    stage.state.groups().filter_map(Record::pending).count()
}

#[test]
fn a_takeover_beyond_the_window_begins_when_another_ends() {
    let mut stage = mass_failover();
    stage.pass(10, &[2, 3]);
    assert_eq!(pending_count(&stage), 128);
    stage.activate();
    let Stage { planner, state, detector, now } = &mut stage;
    let [next] = &planner.plan(state, detector, *now)[..] else { panic!("one slot is free") };
    assert_eq!(planner.plan_except(state, detector, *now, |planned| planned == next), [], "undecided, it has the slot");
}

#[test]
fn takeovers_that_never_end_do_not_block_the_other_groups() {
    let mut stage = mass_failover();
    (0..10).for_each(|_| drop(stage.pass(100, &[2, 3])));
    assert_eq!(pending_count(&stage), 300);
}

#[test]
fn a_new_leader_of_the_core_keeps_the_doubled_patience() {
    let mut stage = Stage::new();
    for _ in 0..3 {
        while stage.pass(50, &[2, 3]).is_none() {}
    }
    stage.planner = Planner::new(PATIENCE);
    stage.planner.inherit(Some(&stage.state), stage.now);
    assert_eq!(stage.pass(1_200, &[2, 3]), None);
    assert!(stage.pass(1, &[2, 3]).is_some());
}

#[test]
fn the_first_leaders_of_many_groups_have_time_to_connect() {
    let mut stage = Stage::new();
    stage.planner.inherit(None, stage.now);
    stage.detector.set_backoff(4, stage.now);
    let is_deposed = |_: &u32| {
        stage.hear(1, vec![G]);
        stage.pass(100, &[2, 3]).is_some()
    };
    assert_eq!((1..20).find(is_deposed), Some(13));
}

#[test]
fn a_takeover_that_waits_for_its_activation_is_not_late() {
    let mut stage = Stage::new();
    stage.pass(151, &[2, 3]);
    for _ in 0..10 {
        assert_eq!(stage.pass(100, &[2, 3]), None);
        stage.planner.record_ready(G, Epoch(2), stage.now);
    }
}

/// Node 2 takes over from node 1, and reports for 11 s that it is sending node 3 a snapshot.
fn copying_takeover() -> Stage {
    let mut stage = Stage::new();
    assert_eq!(stage.pass(151, &[2, 3]).expect("a takeover").leader, NodeId(2));
    for _ in 0..110 {
        report_snapshot(&mut stage);
        assert_eq!(stage.pass(100, &[2, 3]), None);
    }
    stage
}

fn report_snapshot(stage: &mut Stage) {
    let epoch = stage.state.group(G).and_then(Record::pending).expect("a change").config.epoch;
    stage.planner.note(stage.replica(2), G, Ask::Promote { epoch, learner: stage.replica(3) });
}

#[test]
fn a_takeover_is_superseded_only_after_its_snapshot_transfer_stalls() {
    assert_eq!(copying_takeover().pass(301, &[2, 3]).expect("another takeover").leader, NodeId(3));
}

#[test]
fn a_member_that_returns_with_its_data_cuts_a_snapshot_transfer_short() {
    let mut stage = copying_takeover();
    report_snapshot(&mut stage);
    assert_eq!(stage.pass(301, &[1, 2, 3]).expect("a change").leader, NodeId(1));
}

#[test]
fn a_heartbeat_from_during_a_slow_takeover_does_not_depose_its_leader() {
    let mut stage = copying_takeover();
    stage.hear(2, vec![G]);
    stage.activate();
    assert_eq!(stage.pass(5, &[3]), None);
    assert_eq!(stage.pass(300, &[2, 3]), None);
    stage.hear(2, vec![G]);
    assert_eq!(stage.plan().expect("a later report counts").leader, NodeId(3));
}

#[test]
fn a_heartbeat_from_during_a_quick_takeover_does_not_depose_its_leader() {
    let mut stage = Stage::new();
    assert_eq!(stage.pass(151, &[2, 3]).expect("a takeover").leader, NodeId(2));
    assert_eq!(stage.pass(5, &[2, 3]), None);
    stage.hear(2, vec![G]);
    assert_eq!(stage.plan(), None);
    stage.activate();
    assert_eq!(stage.pass(5, &[3]), None);
    assert_eq!(stage.pass(5, &[2, 3]), None);
    stage.hear(2, vec![G]);
    assert_eq!(stage.plan().expect("a new report counts").leader, NodeId(3));
}

#[test]
fn a_candidate_that_names_itself_gets_a_new_epoch_once() {
    let mut stage = Stage::new();
    stage.pass(1, &[1, 2, 3]);
    let planned = stage.pass(200, &[2, 3]).expect("a takeover");
    let epoch = stage.state.group(G).and_then(Record::pending).expect("a change").config.epoch;
    for is_granted in [true, false] {
        stage.planner.note(stage.replica(planned.leader.0), G, Ask::HandOver { epoch, to: planned.leader });
        assert_eq!(stage.pass(1, &[2, 3]).map(|again| again.leader), is_granted.then_some(planned.leader));
    }
}

mod network;
mod reports;

#[test]
fn groups_are_settled_only_while_no_change_can_become_due() {
    let is_settled = |stage: &Stage| stage.planner.is_settled(&stage.state, &stage.detector);
    let mut stage = Stage::new();
    assert!(is_settled(&stage) && stage.pass(60_000, &[1, 2, 3]).is_none());
    stage.hear(1, vec![G]);
    assert!(!is_settled(&stage), "the leader has no quorum");
    stage.plan().expect("a takeover");
    stage.hear(1, Vec::new());
    assert!(!is_settled(&stage), "the takeover can become late");
    stage.activate();
    assert!(is_settled(&stage));
    stage.start(4);
    stage.place(&[2, 3, 4]);
    assert!(!is_settled(&stage), "a member is to leave");
}
