//! No move overfills its target.

use super::*;
use crate::quorum::QuorumConfig;

const DRAIN: operation::Decision = operation::Decision::Drain { node: NodeId(5), is_wanted: true };

impl Cluster {
    /// Requests a drain of node 5 as the leader of the core would carry it out.
    fn drain_five(&mut self) -> Result<(), OrderError> {
        assert!(matches!(self.balancer.admit(&self.state, self.now, DRAIN), Err(OrderError::Unreported(_))));
        self.run(1);
        let decision = self.balancer.admit(&self.state, self.now, DRAIN)?;
        assert!(matches!(self.operate(decision), Some(Outcome::Draining(_))));
        Ok(())
    }
}

#[test]
fn a_drain_is_refused_until_the_other_nodes_have_room() {
    let mut cluster = Cluster::of_five();
    cluster.memory_max = 7 * GROUP_BYTES;
    let error = cluster.drain_five().unwrap_err();
    assert!(error.to_string().contains("lacks 100 bytes"), "{error}");
    cluster.memory_max = 8 * GROUP_BYTES;
    cluster.drain_five().unwrap();
    cluster.run(10);
    assert_eq!(cluster.counts()[1], [0, 7, 7, 8, 8]);
}

#[test]
fn a_drain_passes_over_a_full_node() {
    let mut cluster = Cluster::of_five();
    cluster.small = Some((NodeId(1), 6 * GROUP_BYTES));
    cluster.drain_five().unwrap();
    cluster.run(10);
    assert_eq!([1, 5].map(|node| cluster.state.left(NodeId(node)).held), [6, 0]);
    assert!(group_ids(&cluster.state).all(|group| cluster.state.nodes_of(group).len() == 3));
}

#[test]
fn a_drain_that_copies_nothing_waits_for_no_report() {
    let mut cluster = Cluster::of_three(2);
    let drain = operation::Decision::Drain { node: NodeId(3), is_wanted: true };
    assert_eq!(cluster.balancer.admit(&cluster.state, cluster.now, drain.clone()), Ok(drain));
}

#[test]
fn a_drain_after_an_outage_waits_for_no_size_of_a_group_without_a_leader() {
    let mut cluster = Cluster::of_five();
    (3..=4).for_each(|node| cluster.stop(node));
    cluster.balancer = Balancer::default();
    let drain = operation::Decision::Drain { node: NodeId(3), is_wanted: true };
    let admit = |cluster: &mut Cluster| {
        for node in [1, 2, 5].map(NodeId) {
            let (from, report) = (cluster.state.current(node).unwrap(), vec![cluster.load_of(node)]);
            cluster.balancer.record_load(cluster.now, from, report);
        }
        cluster.balancer.admit(&cluster.state, cluster.now, drain.clone())
    };
    assert!(matches!(admit(&mut cluster), Err(OrderError::Unreported(_))));
    cluster.now = cluster.now.saturating_add(Duration::from_secs(1));
    assert_eq!(admit(&mut cluster), Ok(drain.clone()));
    assert_eq!(cluster.balancer.loads.size_of(GroupId(2)), None);
}

#[test]
fn more_replicas_are_refused_if_they_do_not_fit() {
    let mut cluster = Cluster::of_five();
    let Operation::Set { key, value, version } = Operation::configure_quorums(QuorumConfig::initial(5, 3)) else {
        unreachable!()
    };
    cluster.small = Some((NodeId(2), 9 * GROUP_BYTES));
    cluster.run(1);
    let admitted =
        cluster.balancer.admit(&cluster.state, cluster.now, operation::Decision::Set { key, value, version });
    assert_eq!(admitted, Err(OrderError::Full { node: NodeId(2), free: 3 * GROUP_BYTES, need: 4 * GROUP_BYTES }));
}

#[test]
fn growth_from_one_node_needs_room_for_every_group() {
    let slots = SlotMap::new(4).unwrap();
    let mut cluster = Cluster::born(Birth { slots, nodes: vec![NodeId(1)], replicas: 1, write_quorum: 1 });
    cluster.small = Some((NodeId(3), GROUP_BYTES));
    (2..=3).for_each(|node| cluster.start(node, false));
    cluster.run(1);
    let checked = cluster.balancer.check_copies(&cluster.state, cluster.now, &cluster.state.copies_for_growth());
    assert_eq!(checked, Err(OrderError::Full { node: NodeId(3), free: GROUP_BYTES, need: 4 * GROUP_BYTES }));
}

#[test]
fn finished_copies_take_room_before_a_report_shows_them() {
    let mut cluster = Cluster::of_three(8);
    cluster.small = Some((NodeId(4), 5 * GROUP_BYTES / 2));
    cluster.start(4, false);
    cluster.run(20);
    assert_eq!(cluster.state.left(NodeId(4)).held, 2);
}
