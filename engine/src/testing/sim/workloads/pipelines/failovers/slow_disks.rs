//! Stories about slow and full disks in `sync` mode.

use super::*;
use crate::testing::sim::workloads::wal::WalPlan;

impl Story {
    fn with_disks() -> Self {
        let features = Features::default().with(&[Feature::Wal]);
        let config = Config { log_bytes: 16 << 20, ..Config::default() };
        let plan = Plan { pipelines: 1, wal: Some(WalPlan::STEADY), config, ..Plan::quiet(3, features) };
        Self::at_follower_of(start(plan))
    }

    fn delay_syncs(&mut self, node: NodeId, ns: u64) {
        self.sim.nodes.get_mut(&node).unwrap().wal.as_mut().unwrap().delay_ns = ns;
    }

    fn has_slow_disk(&self, node: NodeId) -> bool {
        self.sim.nodes[&node].engine().unwrap().is_disk_slow()
    }
}

#[test]
fn a_leader_with_a_slow_disk_is_replaced_until_the_disk_recovers() {
    for delay_ns in [100 * MS, 2_000 * MS] {
        let mut story = Story::with_disks();
        let slow = story.leader;
        story.delay_syncs(slow, delay_ns);
        story.write(30, 100 * MS);
        assert_ne!(story.active().leader, slow);
        story.write(12, 1_000 * MS);
        assert!(story.has_slow_disk(slow));
        story.delay_syncs(slow, 0);
        story.assert_each_write_ran_once();
        story.wait(13_000 * MS);
        assert!(!story.has_slow_disk(slow));
    }
}

#[test]
fn a_lull_does_not_clear_a_slow_disk_but_an_idle_disk_can_recover() {
    let mut story = Story::with_disks();
    let slow = story.leader;
    let declines = |story: &mut Story| {
        let now = story.sim.clock(slow);
        story.sim.nodes[&slow].engine().unwrap().unled(now).any(|group| group == story.group)
    };
    story.delay_syncs(slow, 100 * MS);
    story.write(25, 100 * MS);
    story.wait(13_000 * MS);
    assert!(declines(&mut story) && story.active().leader != slow);
    story.delay_syncs(slow, 0);
    story.wait(11_500 * MS);
    assert!(!declines(&mut story));
    story.assert_each_write_ran_once();
}

#[test]
fn equally_slow_disks_move_no_leader() {
    let (mut story, nodes) = (Story::with_disks(), [1, 2, 3].map(NodeId));
    for node in nodes {
        story.delay_syncs(node, 40 * MS);
    }
    story.write(80, 37 * MS);
    story.assert_each_write_ran_once();
    assert_eq!(nodes.map(|node| story.has_slow_disk(node)), [false; 3]);
    assert_eq!(story.active().leader, story.leader);
}

#[test]
fn a_leader_with_a_full_disk_is_replaced_at_once() {
    let mut story = Story::with_disks();
    let full = story.leader;
    story.delay_syncs(full, 60_000 * MS);
    story.sim.nodes.get_mut(&full).unwrap().engine_mut().unwrap().set_disk_full(true);
    story.write(9, 100 * MS);
    assert_ne!(story.active().leader, full);
    story.assert_each_write_ran_once();
}

#[test]
fn a_full_disk_is_noticed_without_a_new_write() {
    let mut story = Story::with_disks();
    let full = story.leader;
    // The second write arrives while the first is sampled, and its sync never ends.
    story.delay_syncs(full, 150 * MS);
    story.write(2, 30 * MS);
    story.delay_syncs(full, 60_000 * MS);
    story.wait(200 * MS);
    story.sim.nodes.get_mut(&full).unwrap().engine_mut().unwrap().set_disk_full(true);
    story.wait(900 * MS);
    assert!(story.has_slow_disk(full));
    assert_ne!(story.active().leader, full);
}
