//! Stories in which a follower forwards the chained writes of a native client, and their leader refuses one.

use super::lost_quorum::with_write_quorum;
use super::*;
use crate::base::ids::ReplicaId;
use crate::shard::Code;
use crate::testing::sim::workloads::pipelines::CHAIN_REFUSED;

impl Story {
    /// Pipelines writes in one chain, and returns the code of each that fails.
    fn write_chain(&mut self, count: usize, interval_ns: u64) -> Vec<Option<Code>> {
        self.sim.pipelines.clients[0].has_chains = true;
        let first = self.sim.pipelines.keys[0].writes.len();
        self.write(count, interval_ns);
        run_until(&mut self.sim, |sim| sim.pipelines.is_idle());
        let outcomes = self.sim.pipelines.keys[0].writes[first..].iter().map(|(_, outcome)| outcome);
        outcomes.map(|it| if let Some(Outcome::Failed(failed)) = it { Some(failed.code) } else { None }).collect()
    }
}

#[test]
fn no_write_overtakes_one_that_its_leader_had_no_room_for() {
    let features = Features::default().with(&[Feature::LazyFollowers]);
    let config = Config { log_bytes: 16 << 20, waiters_max: 16, ..Config::default() };
    let mut story = Story::at_follower_of(start(Plan { pipelines: 1, config, ..Plan::quiet(3, features) }));
    // The leader is full until the first writes commit, and has room again for the last ones.
    let codes = story.write_chain(40, MS / 12);
    let done_count = codes.iter().take_while(|code| code.is_none()).count();
    assert!(done_count > 0 && codes[done_count..].iter().all(|code| *code == Some(Code::Overload)), "{codes:?}");
    assert!(story.has_reached(CHAIN_REFUSED));

    assert_eq!(story.write_chain(4, MS / 12), [None; 4]);
    story.send(0);
    run_until(&mut story.sim, |sim| sim.pipelines.is_idle());
    let executed = story.sim.pipelines.keys[0].longest.iter().map(|byte| usize::from(*byte));
    assert!(executed.eq((0..done_count).chain(40..44)));
}

#[test]
fn every_write_of_a_chain_learns_at_once_that_there_is_no_quorum() {
    let mut story = with_write_quorum(3);
    let third = NodeId(story.node.0 % 3 + 1);
    let lost = ReplicaId { node: third, incarnation: story.sim.nodes[&third].incarnation };
    story.sim.deliver(story.leader, Inbound::Lost(lost));
    assert_eq!(story.write_chain(8, MS / 10), [Some(Code::NoQuorum); 8]);
}
