//! Stories in which connections use two keys with different leaders, while the link between those leaders stalls.

use core::time::Duration;

use super::{Story, run_until, start};
use crate::base::ids::NodeId;
use crate::config::Config;
use crate::group::Level;
use crate::testing::sim::Event;
use crate::testing::sim::node::Inbound;
use crate::testing::sim::plan::{MS, Plan};
use crate::testing::sim::routing::Operation;
use crate::testing::sim::swarm::{Feature, Features};
use crate::testing::sim::workloads::pipelines::KeyRecord;
use crate::testing::sim::workloads::pipelines::order::Edge::{Connection, Key};
use crate::testing::sim::workloads::pipelines::order::{AfterUnknown, Violation};

const UNORDERED: &[Feature] = &[];
const ORDERED: &[Feature] = &[Feature::OrderedConnections];
/// The percentage of writes that draws each kind of request.
const WRITE: u8 = 100;
const READ: u8 = 0;

/// A key and its leader.
#[derive(Clone, Copy)]
struct Led {
    key: usize,
    leader: NodeId,
}

/// Returns a cluster with two clients, and two keys whose leaders hear nothing from each other for `stall_ns`.
fn stalled(features: &[Feature], stall_ns: u64) -> (Story, [Led; 2]) {
    let config = Config { log_bytes: 16 << 20, request_timeout: Duration::from_millis(300), ..Config::default() };
    let plan = Plan { pipelines: 2, config, ..Plan::quiet(3, Features::default().with(features)) };
    let mut story = Story::at_follower_of(start(plan));
    let sim = &mut story.sim;
    let led = |key: usize| Led { key, leader: sim.leader_of(sim.owner_of(sim.pipelines.key_name(key).as_bytes())) };
    let one = led(0);
    let two = (1..64).map(led).find(|two| two.leader != one.leader).expect("the leaders are spread");
    sim.pipelines.keys.resize_with(64, KeyRecord::default);
    sim.links.stall(one.leader, two.leader, sim.now + stall_ns);
    sim.links.stall(two.leader, one.leader, sim.now + stall_ns);
    (story, [one, two])
}

impl Story {
    fn send_pipeline(&mut self, client: usize, node: NodeId, requests: [(u8, Led); 2]) {
        let pipelines = &mut self.sim.pipelines;
        let operations = requests.map(|(write_percent, Led { key, .. })| {
            pipelines.clients.iter_mut().for_each(|any| any.keys = [key; 2]);
            if write_percent == WRITE {
                pipelines.keys[key].writer = client;
            }
            Operation { level: Level::Commit, ..pipelines.draw(client, write_percent, false) }
        });
        self.sim.deliver(node, Inbound::Operations(operations.into()));
    }

    fn verdict(&mut self, after_unknown: AfterUnknown) -> Result<usize, Violation> {
        run_until(&mut self.sim, |sim| sim.pipelines.is_idle());
        self.sim.judge_order(after_unknown)
    }
}

fn assert_cycle_of_two_connections(verdict: Result<usize, Violation>) {
    let Err(Violation::Cycle(steps)) = &verdict else { panic!("no cycle: {verdict:?}") };
    assert!(steps.iter().map(|(_, edge)| *edge).eq([Connection, Key, Connection, Key]), "{steps:?}");
}

#[test]
fn only_an_unordered_pipeline_shows_a_flag_before_its_data() {
    let verdict = |features: &[Feature]| {
        let (mut story, [data, flag]) = stalled(features, 100 * MS);
        story.send_pipeline(0, flag.leader, [(WRITE, data), (WRITE, flag)]);
        story.wait(20 * MS);
        let third = NodeId(1 + 2 + 3 - data.leader.0 - flag.leader.0);
        story.send_pipeline(1, third, [(READ, flag), (READ, data)]);
        story.verdict(AfterUnknown::Ordered)
    };
    assert_cycle_of_two_connections(verdict(UNORDERED));
    assert_eq!(verdict(ORDERED), Ok(4));
}

#[test]
fn only_unordered_pipelines_both_miss_the_write_of_the_other() {
    let verdict = |features: &[Feature]| {
        let (mut story, [x, y]) = stalled(features, 100 * MS);
        story.send_pipeline(0, y.leader, [(WRITE, x), (READ, y)]);
        story.send_pipeline(1, x.leader, [(WRITE, y), (READ, x)]);
        story.verdict(AfterUnknown::Ordered)
    };
    assert_cycle_of_two_connections(verdict(UNORDERED));
    assert_eq!(verdict(ORDERED), Ok(4));
}

#[test]
fn only_an_unordered_pipeline_leaves_a_flag_without_its_data_after_a_crash() {
    let verdict = |features: &[Feature]| {
        let (mut story, [data, flag]) = stalled(features, 100 * MS);
        story.send_pipeline(0, flag.leader, [(WRITE, data), (WRITE, flag)]);
        story.wait(20 * MS);
        story.sim.queue.retain(|next| !matches!(*next.0.event, Event::Frame(_)));
        story.sim.crash(flag.leader, 60_000 * MS);
        story.sim.pipelines.disconnect(0);
        story.wait(2_000 * MS);
        story.verdict(AfterUnknown::Ordered)
    };
    let unordered = verdict(UNORDERED);
    assert!(matches!(unordered, Err(Violation::Gap { .. })), "{unordered:?}");
    assert_eq!(verdict(ORDERED), Ok(0));
}

/// This is why the seeds check [`AfterUnknown::Released`].
#[test]
fn an_ordered_connection_goes_on_after_an_unknown_outcome() {
    let (mut story, [data, flag]) = stalled(ORDERED, 20_000 * MS);
    story.send_pipeline(0, flag.leader, [(WRITE, data), (WRITE, flag)]);
    let strict = story.verdict(AfterUnknown::Ordered);
    assert!(matches!(strict, Err(Violation::Gap { .. })), "{strict:?}");
    assert_eq!(story.verdict(AfterUnknown::Released), Ok(1));
}
