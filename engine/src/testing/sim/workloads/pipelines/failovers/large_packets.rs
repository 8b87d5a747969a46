//! A story about a link that drops large packets.

use super::*;
use crate::machine::command::{Command, Op};
use crate::testing::sim::plan::Accuracy;

#[test]
fn leaders_leave_a_link_that_drops_large_packets_and_it_stays_cut_until_it_heals() {
    let features = Features::default().with(&[Feature::LazyFollowers]);
    let config = Config { log_bytes: 16 << 20, ..Config::default() };
    let plan = Plan { pipelines: 1, config, topology: Some(Accuracy::Exact), ..Plan::quiet(3, features) };
    let mut story = Story::at_follower_of(start(plan));
    let (key, leader, between, far) = (story.key(), story.leader, story.node, NodeId(story.node.0 % 3 + 1));
    let is_cut = |story: &Story| story.sim.nodes[&between].topology.is_cut(leader, far);
    story.sim.links.drop_large_packets(leader, far, 1_400);
    story.submit(&Command { value: &[b'v'; 2_000], ..Command::new(Op::Set, key.as_bytes()) });
    assert!(matches!(story.outcome(0), Outcome::Done(..)));
    story.wait(6_000 * MS);
    for _ in 0..60 {
        assert!(is_cut(&story));
        assert_eq!(story.active().leader, between);
        story.wait(100 * MS);
    }
    story.sim.links.heal();
    story.wait(6_000 * MS);
    assert!(!is_cut(&story));
}
