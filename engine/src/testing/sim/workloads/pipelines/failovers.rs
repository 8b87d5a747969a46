//! Stories in which a pipeline meets one fault in a cluster that resends writes. Each write must succeed, once and in order.

#[cfg(test)]
mod attached_reads;
#[cfg(test)]
mod chains;
#[cfg(test)]
mod connection_order;
#[cfg(test)]
mod fault_budget;
#[cfg(test)]
mod large_packets;
#[cfg(test)]
mod lost_quorum;
#[cfg(test)]
mod lost_replies;
#[cfg(test)]
mod own_writes;
#[cfg(test)]
mod retired_messages;
#[cfg(test)]
mod slow_disks;

use super::ROUTER_SEEDS;
use crate::base::ids::{GroupId, NodeId};
use crate::base::slots::slot_of;
use crate::config::{Config, GroupConfig};
use crate::group::Level;
use crate::testing::sim::names::Names;
use crate::testing::sim::node::Inbound;
use crate::testing::sim::plan::{MS, Plan};
use crate::testing::sim::routing::{Operation, Outcome};
use crate::testing::sim::swarm::{Feature, Features};
use crate::testing::sim::{Event, Sim};

pub(in crate::testing::sim) const ANSWERED_BY_RECEIPT: &str = "a receipt answered a write in doubt";
pub(in crate::testing::sim) const RESENT: &str = "a write in doubt was sent again";

/// Three nodes with the default limits, no faults and no other client. Every message takes a millisecond.
pub(super) fn quiet_cluster(features: &[Feature]) -> Sim {
    let features = Features::default().with(&[Feature::LazyFollowers]).with(features);
    let config = Config { log_bytes: 16 << 20, ..Config::default() };
    start(Plan { partitions: 64, pipelines: 1, config, ..Plan::quiet(3, features) })
}

/// Forms a cluster whose pipelines send nothing by themselves.
fn start(plan: Plan) -> Sim {
    let mut sim = Sim::new(plan, ROUTER_SEEDS.start);
    sim.queue.retain(|next| !matches!(*next.0.event, Event::Pipeline(_)));
    run_until(&mut sim, |sim| sim.now > 1_000 * MS);
    sim
}

pub(super) fn run_until(sim: &mut Sim, is_done: impl Fn(&Sim) -> bool) {
    while !is_done(sim) {
        assert!(sim.now < 30_000 * MS, "the time is over");
        let next = sim.queue.pop().expect("nodes send heartbeats").0;
        sim.now = next.at;
        sim.happen(*next.event);
    }
}

/// One client that appends to one key.
struct Story {
    sim: Sim,
    group: GroupId,
    leader: NodeId,
    /// The client's node.
    node: NodeId,
}

impl Story {
    fn at_follower() -> Self {
        Self::at_follower_of(quiet_cluster(&[]))
    }

    /// The same, with all keys in one busy slot.
    fn in_busy_slot() -> Self {
        let mut sim = quiet_cluster(&[Feature::BusySlots]);
        sim.pipelines.names = Names::new(0, 1);
        Self::at_follower_of(sim)
    }

    fn at_follower_of(mut sim: Sim) -> Self {
        sim.pipelines.clients[0].keys = [0; 2];
        let group = sim.placement.slots().group_of(slot_of(sim.pipelines.names.key("p0").as_bytes()));
        let mut story = Self { sim, group, leader: NodeId(0), node: NodeId(0) };
        story.leader = story.active().leader;
        story.node = NodeId(story.leader.0 % 3 + 1);
        story
    }

    fn active(&self) -> &GroupConfig {
        self.sim.core.as_ref().and_then(|core| core.active(self.group)).expect("the group is formed")
    }

    fn send(&mut self, write_percent: u8) {
        let operation = Operation { level: Level::Commit, ..self.sim.pipelines.draw(0, write_percent, false) };
        self.sim.deliver(self.node, Inbound::Operations(vec![operation]));
    }

    /// Sends writes at this interval, without waiting for replies.
    fn write(&mut self, count: usize, interval_ns: u64) {
        for _ in 0..count {
            self.send(100);
            self.wait(interval_ns);
        }
    }

    /// Sends pipelines at this interval, in which a read of key `read` lies between two writes of key 0.
    fn write_and_read(&mut self, read: usize, count: usize, interval_ns: u64) {
        for _ in 0..count {
            let operations = [(0, 100), (read, 0), (0, 100)].map(|(key, write_percent)| {
                self.sim.pipelines.clients[0].keys = [key; 2];
                Operation { level: Level::Commit, ..self.sim.pipelines.draw(0, write_percent, false) }
            });
            self.sim.deliver(self.node, Inbound::Operations(operations.into()));
            self.wait(interval_ns);
        }
    }

    fn wait(&mut self, ns: u64) {
        let end = self.sim.now + ns;
        run_until(&mut self.sim, |sim| sim.queue.peek().is_none_or(|next| next.0.at > end));
        self.sim.now = end;
    }

    fn assert_each_write_ran_once(&mut self) {
        run_until(&mut self.sim, |sim| sim.pipelines.is_idle());
        self.send(0);
        run_until(&mut self.sim, |sim| sim.pipelines.is_idle());
        let key = &self.sim.pipelines.keys[0];
        assert!((0..key.writes.len()).all(|byte| key.is_done(byte)), "a write has failed: {key:?}");
        assert!(key.longest.iter().map(|byte| usize::from(*byte)).eq(0..key.writes.len()), "{key:?}");
    }

    fn has_reached(&self, point: &str) -> bool {
        self.sim.report.sometimes.iter().any(|reached| *reached == point)
    }
}

/// The leader crashes while writes are at every stage, and the client goes on writing.
///
/// # Panics
/// If a write fails, is doubled or is reordered.
pub fn a_pipeline_outlives_its_leader() {
    let mut story = Story::at_follower();
    story.write(40, MS / 4);
    story.sim.crash(story.leader, 60_000 * MS);
    story.write(40, 10 * MS);
    story.assert_each_write_ran_once();
    assert!(story.has_reached(ANSWERED_BY_RECEIPT) && story.has_reached(RESENT));
}

/// The leader of a busy slot crashes while reads and writes are at every stage.
///
/// # Panics
/// If a request fails, or a read runs behind a later write.
pub fn a_read_keeps_its_place_between_writes_through_a_failover() {
    let mut story = Story::in_busy_slot();
    story.write_and_read(1, 8, MS / 2);
    story.sim.crash(story.leader, 60_000 * MS);
    story.assert_each_write_ran_once();
    assert_eq!(story.sim.pipelines.clients[0].failed_reads, 0);
    assert!(story.has_reached(ANSWERED_BY_RECEIPT));
}

/// A client of the leader's own node reads a key between two writes of it.
///
/// # Panics
/// If a read sees the later write, misses the earlier one or takes an entry.
pub fn a_read_at_the_leaders_node_keeps_its_place_without_an_entry() {
    let mut story = Story::in_busy_slot();
    story.node = story.leader;
    // This read brings the read lease, and the write renews it.
    story.send(0);
    story.wait(5 * MS);
    story.write(1, 5 * MS);
    story.write_and_read(0, 8, MS / 2);
    story.assert_each_write_ran_once();
    let indexes = story.sim.pipelines.keys[0].writes[1..]
        .iter()
        .filter_map(|(_, outcome)| if let Some(Outcome::Done(at, _)) = outcome { Some(at.id.index) } else { None });
    assert!(indexes.is_sorted_by(|earlier, later| earlier.next() == *later));
    assert_eq!(story.sim.pipelines.clients[0].failed_reads, 0);
}

/// A follower with a lease for local reads receives a write late.
///
/// # Panics
/// If it misses the write after that was acknowledged.
pub fn a_local_read_sees_every_acknowledged_write() {
    let mut story = Story::at_follower_of(quiet_cluster(&[Feature::LocalReads]));
    for _ in 0..3 {
        story.send(0);
        story.wait(10 * MS);
    }
    assert!(story.has_reached("a follower answered a read"));
    let reader = core::mem::replace(&mut story.node, story.leader);
    story.sim.links.stall(story.leader, reader, story.sim.now + 50 * MS);
    story.send(100);
    story.node = reader;
    story.assert_each_write_ran_once();
}

/// A write is held up in a connection that breaks. It reaches the leader after it has been resent.
///
/// # Panics
/// If it runs twice.
pub fn a_late_copy_of_a_resent_write_is_refused() {
    let mut story = Story::at_follower();
    story.write(1, MS / 10);
    let mut late = Vec::new();
    story.sim.queue.retain(|next| {
        let Event::Frame(carried) = &*next.0.event else { return true };
        late.push(carried.to_inbound());
        false
    });
    story.sim.end_connection(story.node, story.leader);
    story.assert_each_write_ran_once();
    assert!(story.has_reached(RESENT));
    assert_eq!((late.len(), story.active().leader), (1, story.leader));
    late.into_iter().for_each(|frame| story.sim.deliver(story.leader, frame));
    story.write(1, MS);
    story.assert_each_write_ran_once();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::record::ChangeKind;
    use crate::control::state::{Command, Planned};

    #[test]
    #[ignore = "slow; `.ci/run properties` runs it"]
    fn a_read_stays_behind_the_writes_of_a_broken_connection() {
        let mut story = Story::at_follower();
        story.write(20, MS / 4);
        story.send(0);
        story.write(1, MS / 10);
        story.sim.end_connection(story.node, story.leader);
        story.write(10, MS);
        story.assert_each_write_ran_once();
        assert!(story.has_reached(ANSWERED_BY_RECEIPT));
    }

    #[test]
    #[ignore = "slow; `.ci/run properties` runs it"]
    fn a_deposed_leader_resends_the_writes_that_only_it_has() {
        depose_own_node(Story::at_follower(), Story::write);
    }

    #[test]
    #[ignore = "slow; `.ci/run properties` runs it"]
    fn a_deposed_leader_resends_logged_reads_among_them() {
        depose_own_node(Story::in_busy_slot(), |story, count, ns| story.write_and_read(1, count, ns));
    }

    #[test]
    #[ignore = "slow; `.ci/run properties` runs it"]
    fn a_deposed_leader_answers_or_resends_attached_reads_with_their_entries() {
        depose_own_node(Story::in_busy_slot(), |story, count, ns| {
            // From the second millisecond on, the leader has its lease.
            story.write_and_read(0, 2 * count, ns);
        });
    }

    fn depose_own_node(mut story: Story, send: fn(&mut Story, usize, u64)) {
        let leader = core::mem::replace(&mut story.node, story.leader);
        send(&mut story, 10, MS / 4);
        for other in story.sim.other_nodes(story.leader) {
            story.sim.links.stall(story.leader, other, story.sim.now + 300 * MS);
        }
        send(&mut story, 10, MS / 4);
        let (GroupConfig { group, members, write_quorum, .. }, kind) = (story.active().clone(), ChangeKind::Takeover);
        let version = story.sim.core.as_ref().unwrap().state.group(group).unwrap().version();
        story.sim.decide(&Command::Change(vec![Planned { group, version, kind, leader, members, write_quorum }]));
        story.assert_each_write_ran_once();
        assert!(story.has_reached(RESENT));
        assert_eq!(story.sim.pipelines.clients[0].failed_reads, 0);
    }
}
