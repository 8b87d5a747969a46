//! Stories in which a leader that the client's node still reaches has no write quorum.

use super::*;
use crate::base::ids::ReplicaId;
use crate::machine::command::{Command, Op};
use crate::shard::{Code, Failed};

pub(super) fn with_write_quorum(write_quorum: usize) -> Story {
    let features = Features::default().with(&[Feature::LazyFollowers]);
    let config = Config { log_bytes: 16 << 20, ..Config::default() };
    Story::at_follower_of(start(Plan { pipelines: 1, write_quorum, config, ..Plan::quiet(3, features) }))
}

#[test]
fn a_pipeline_waits_for_the_successor_of_a_leader_that_hears_no_follower() {
    let mut story = with_write_quorum(2);
    for _ in 0..80 {
        story.send(100);
        // Replication messages are lost, while requests and replies pass.
        for _ in 0..16 {
            story.wait(MS / 4);
            story.sim.queue.retain(|next| !matches!(*next.0.event, Event::Arrive(_)));
        }
    }
    story.assert_each_write_ran_once();
}

#[test]
fn the_refusal_is_passed_on_if_no_successor_would_have_a_quorum() {
    let mut story = with_write_quorum(3);
    let (key, third) = (story.key(), NodeId(story.node.0 % 3 + 1));
    let lost = ReplicaId { node: third, incarnation: story.sim.nodes[&third].incarnation };
    story.sim.deliver(story.leader, Inbound::Lost(lost));
    let sent_at = story.sim.now;
    story.submit(&Command { value: b"v", ..Command::new(Op::Set, key.as_bytes()) });
    let outcome = story.outcome(0);
    assert!(matches!(outcome, Outcome::Failed(Failed { code: Code::NoQuorum, .. })), "{outcome:?}");
    assert!(story.sim.now < sent_at + 20 * MS, "it was held");
}
