//! A node subscribes after a group that has published messages was split. Only an accepted loss excuses a missing notice.

use super::super::Pending;
use super::{Story, run_until, start};
use crate::base::ids::{NodeId, Slot};
use crate::config::Config;
use crate::control::balance::{Order, Reshape};
use crate::machine::command::{Command, Flags, Op};
use crate::machine::leases::lease::LeaseVerb;
use crate::testing::sim::Sim;
use crate::testing::sim::node::Inbound;
use crate::testing::sim::plan::{MS, Plan};
use crate::testing::sim::swarm::{Feature, Features};

#[test]
fn a_late_subscriber_is_owed_a_notice_for_a_retired_group_until_its_successors_lose_their_data() {
    let (plan, config) = (
        Plan::quiet(3, Features::default().with(&[Feature::Relays])),
        Config { log_bytes: 16 << 20, ..Config::default() },
    );
    let mut story =
        Story::at_follower_of(start(Plan { partitions: 1, pipelines: 1, operator_ns: 500 * MS, config, ..plan }));
    story.take_short_lease();
    run_until(&mut story.sim, is_anything_owed);
    story.wait(100 * MS);
    story.sim.order(&Order::Reshape(Reshape::Split { group: story.group, at: vec![Slot(8192)], leaders: Vec::new() }));
    run_until(&mut story.sim, |sim| sim.groups().count() == 2);
    story.wait(500 * MS);

    story.subscribe_anew();
    assert!(is_anything_owed(&story.sim));
    run_until(&mut story.sim, |sim| !is_anything_owed(sim));

    (1..=3).for_each(|node| story.sim.end(NodeId(node), MS));
    story.wait(500 * MS);
    story.sim.look_for_losses();
    run_until(&mut story.sim, |sim| sim.groups().all(|group| sim.core.as_ref().unwrap().has_lost(group)));
    story.wait(500 * MS);
    story.subscribe_anew();
    assert!(!is_anything_owed(&story.sim));
}

fn is_anything_owed(sim: &Sim) -> bool {
    sim.owed_messages().next().is_some()
}

impl Story {
    /// Its expiry publishes a message.
    fn take_short_lease(&mut self) {
        let (mut operation, flags) = (self.sim.pipelines.draw(0, 0, false), Flags(LeaseVerb::Grant as u8));
        operation.bytes.clear();
        Command { flags, value: b"holder", number: 50_000_000, ..Command::new(Op::Lease, b"short") }
            .encode_into(&mut operation.bytes);
        self.sim.pipelines.clients[0].pending[0] = Pending::Lease;
        self.sim.deliver(self.node, Inbound::Operations(vec![operation]));
    }

    fn subscribe_anew(&mut self) {
        let now = self.sim.clock(self.node);
        let node = self.sim.nodes.get_mut(&self.node).unwrap();
        node.connections.subscriber = Default::default();
        let shard = node.shard.as_mut().unwrap();
        shard.follow_messages(now, false);
        shard.follow_messages(now, true);
    }
}
