use super::*;
use crate::base::ids::{Epoch, Slot};

const G: GroupId = GroupId(0);

fn split(group: u32, at: &[u16]) -> Order {
    Order::Reshape(Reshape::Split {
        group: GroupId(group),
        at: at.iter().copied().map(Slot).collect(),
        leaders: Vec::new(),
    })
}

fn merge(first: u32, second: u32) -> Order {
    Order::Reshape(Reshape::Merge { first: GroupId(first), second: GroupId(second) })
}

impl Cluster {
    /// Returns id, first slot and leader of the groups of partition 0.
    fn parts(&self) -> Vec<(u32, u16, u16)> {
        let parts = self.state.groups().map(|record| record.active()).filter(|it| self.state.first_of(it.group) == G);
        parts.map(|active| (active.group.0, active.slots.first.0, active.leader.0)).collect()
    }

    fn with_splits(groups: u32) -> Self {
        let mut cluster = Self::of_three(groups);
        cluster.balancer.configure(BalanceSettings { may_split: true, ..BalanceSettings::default() });
        cluster
    }
}

#[test]
fn an_overloaded_group_is_split_over_the_nodes_and_merged_when_its_load_is_over() {
    let mut cluster = Cluster::with_splits(2);
    cluster.demand[0] = 960;
    let decisions = cluster.run(5);
    assert!(decisions[0].reason.contains("node 1 is at 96% with a capacity of 90%"), "{decisions:?}");
    assert_eq!(cluster.parts(), [(2, 0, 1), (4, 2728, 2), (6, 5456, 3)]);
    assert_eq!(cluster.run(600), [], "a steady load moves nothing");
    cluster.demand[0] = 100;
    cluster.run(59);
    assert_eq!(cluster.parts().len(), 3);
    cluster.run(10);
    assert_eq!(cluster.parts().len(), 1);
}

#[test]
fn a_group_with_many_keys_is_neither_split_nor_merged() {
    let mut cluster = Cluster::with_splits(2);
    (cluster.demand[0], cluster.large) = (960, vec![G]);
    cluster.run(100);
    assert_eq!(cluster.parts(), [(0, 0, 1)]);
    cluster.large.clear();
    cluster.run(5);
    assert_eq!(cluster.parts().len(), 3);
    // The middle part is a neighbor of both others.
    (cluster.demand[0], cluster.large) = (100, vec![GroupId(4)]);
    cluster.run(200);
    assert_eq!(cluster.parts().len(), 3);
    cluster.large.clear();
    cluster.run(200);
    assert_eq!(cluster.parts().len(), 1);
}

#[test]
fn nothing_is_split_by_default_or_for_one_key() {
    let mut for_one_key = Cluster::with_splits(2);
    for_one_key.hot_key = Some(String::from("score"));
    for mut cluster in [Cluster::of_three(2), for_one_key] {
        cluster.demand[0] = 960;
        cluster.run(200);
        assert_eq!(cluster.parts(), [(0, 0, 1)]);
    }
}

#[test]
fn a_merge_first_brings_its_groups_together_and_an_operators_split_stays() {
    let mut cluster = Cluster::with_splits(1);
    (4..=6).for_each(|node| cluster.start(node, false));
    cluster.order(&split(0, &[100])).unwrap();
    cluster.run(200);
    let nodes = cluster.state.nodes_of(GroupId(2)).to_vec();
    assert!(cluster.state.nodes_of(GroupId(1)).iter().all(|node| !nodes.contains(node)));
    let epoch = cluster.state.groups().map(|record| record.active().epoch).max();
    cluster.order(&merge(2, 1)).unwrap();
    cluster.run(5);
    let merged = cluster.state.group(GroupId(3)).unwrap().active();
    assert_eq!((cluster.parts().len(), cluster.state.nodes_of(GroupId(3))), (1, &nodes[..]));
    assert!(Some(merged.epoch) > epoch, "fencing tokens grow");
}

#[test]
fn a_member_that_fails_cancels_a_cutover() {
    let mut cluster = Cluster::of_three(2);
    cluster.order(&split(0, &[100])).unwrap();
    assert_eq!(cluster.state.final_epoch(G), Some(Epoch(2)));
    cluster.stop(3);
    cluster.run(1);
    assert_eq!((cluster.parts(), cluster.state.final_epoch(G)), (vec![(0, 0, 1)], None));
    assert!(cluster.state.group(G).unwrap().active().epoch > Epoch(2));
}

#[test]
fn a_bad_split_or_merge_is_refused_and_changes_nothing() {
    let mut cluster = Cluster::of_three(2);
    cluster.order(&Order::Pause(true)).unwrap();
    cluster.order(&split(0, &[1, 100, 200])).unwrap();
    assert_eq!(cluster.order(&split(0, &[5])), Err(OrderError::Busy(G)));
    assert_eq!(cluster.order(&Order::MoveLeader(G, NodeId(2))), Err(OrderError::Busy(G)));
    cluster.run(1);
    let (before, slots) = (cluster.state.clone(), cluster.state.group(GroupId(4)).unwrap().active().slots);
    for (order, error) in [
        (split(0, &[5]), OrderError::NoGroup(G)),
        (split(2, &[0]), OrderError::OneSlot(GroupId(2))),
        (split(4, &[1]), OrderError::Boundaries(GroupId(4), slots)),
        (split(4, &[9, 5]), OrderError::Boundaries(GroupId(4), slots)),
        (split(4, &[2, 3, 4, 5, 6]), OrderError::TooManyGroups(GroupId(4))),
        (merge(2, 6), OrderError::NotNeighbors(GroupId(2), GroupId(6))),
        (merge(4, 4), OrderError::NotNeighbors(GroupId(4), GroupId(4))),
        (merge(8, 1), OrderError::NotNeighbors(GroupId(8), GroupId(1))),
    ] {
        assert_eq!(cluster.order(&order), Err(error));
    }
    assert_eq!(cluster.state, before);
}

#[test]
fn the_state_is_read_back_before_during_and_after_a_cutover() {
    let mut cluster = Cluster::of_three(2);
    for order in [split(0, &[100]), merge(2, 4)] {
        cluster.order(&order).unwrap();
        for _ in 0..2 {
            let json = serde_json::to_string(&cluster.state).unwrap();
            assert_eq!(serde_json::from_str::<State>(&json).unwrap(), cluster.state);
            cluster.run(1);
        }
    }
    let json = serde_json::to_string(&cluster.state).unwrap();
    assert!(serde_json::from_str::<State>(&json.replace("[0,8191]", "[0,8190]")).is_err(), "a slot has no group");
}

#[test]
fn a_restored_core_adopts_a_later_map_and_gives_no_id_twice() {
    let mut cluster = Cluster::of_three(2);
    let survivor = cluster.state.clone();
    cluster.order(&split(0, &[100])).unwrap();
    cluster.run(1);
    let (map, epoch) =
        (cluster.state.partition_map(G).unwrap(), cluster.state.group(GroupId(2)).unwrap().active().epoch);
    cluster.state = survivor.restored(0, NodeId(1));
    cluster.order(&Order::Adopt(map.clone())).unwrap();
    assert_eq!(cluster.state.partition_map(G), Some(map));
    let adopted = cluster.state.group(GroupId(2)).unwrap();
    assert!(adopted.is_uncertain() && adopted.active().epoch > epoch);
}
