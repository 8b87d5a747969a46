use fastrand::Rng;

use super::*;
use crate::util::flat::FlatSet;

fn holders(count: u16, zones: u16) -> Vec<Holder> {
    let holder = |id: u16| Holder {
        id: NodeId(id),
        domains: [id.checked_rem(zones).map(|zone| zone.to_string()), None],
        takes_replicas: true,
        takes_leaders: true,
        leader_rank: 0,
    };
    (1..=count).map(holder).collect()
}

/// Places groups as a new cluster does.
fn founded(nodes: u16, groups: u16, replicas: u16) -> Vec<Placed> {
    let group = |group: u16| {
        let nodes: Vec<NodeId> = (0..replicas).map(|copy| NodeId(1 + (group + copy) % nodes)).collect();
        Placed {
            group: GroupId(group.into()),
            leader: Some(nodes[0]),
            nodes,
            uncopied: Vec::new(),
            moves_replicas: true,
            moves_leader: true,
            far: Vec::new(),
        }
    };
    (0..groups).map(group).collect()
}

/// Makes the planned moves, and returns how many replicas and leaders have moved.
fn balance(holders: &[Holder], groups: &mut [Placed]) -> [usize; 2] {
    let moves = plan(holders, groups);
    for step in &moves {
        let group = &mut groups[step.group.0 as usize];
        if let Some(Transfer { from, to }) = step.replica {
            assert!(!group.nodes.contains(&to), "{step}");
            *group.nodes.iter_mut().find(|node| **node == from).expect("the source holds it") = to;
        }
        group.leader = step.leader.map(|moved| moved.to).or(group.leader);
        assert!(group.leader.is_some_and(|leader| group.nodes.contains(&leader)), "{step}");
    }
    assert_eq!(plan(holders, groups), [], "a second plan undoes or continues the first");
    [moves.iter().filter_map(|step| step.replica).count(), moves.iter().filter_map(|step| step.leader).count()]
}

/// Returns the replicas and the leaders of each node.
fn counts(holders: &[Holder], groups: &[Placed]) -> [Vec<usize>; 2] {
    let count = |is_at: fn(&Placed, NodeId) -> bool| {
        holders.iter().map(|holder| groups.iter().filter(|group| is_at(group, holder.id)).count()).collect()
    };
    [count(|group, node| group.nodes.contains(&node)), count(|group, node| group.leader == Some(node))]
}

/// Returns the fewest transfers that bring counts within one of each other.
fn fewest_moves(mut counts: Vec<usize>) -> usize {
    counts.sort_unstable_by_key(|count| Reverse(*count));
    let (total, len) = (counts.iter().sum::<usize>(), counts.len());
    counts
        .iter()
        .enumerate()
        .map(|(rank, count)| count.saturating_sub(total / len + usize::from(rank < total % len)))
        .sum()
}

#[test]
fn growing_from_three_nodes_to_five_moves_two_leaders_and_nine_replicas() {
    let (holders, mut groups) = (holders(5, 0), founded(3, 8, 3));
    assert_eq!(balance(&holders, &mut groups), [9, 2]);
    assert_eq!(counts(&holders, &groups)[1], [2, 2, 2, 1, 1]);
}

#[test]
fn a_copy_in_progress_is_not_redirected_while_its_target_needs_replicas() {
    let mut groups = founded(3, 8, 3);
    for (group, from, to) in [(2, 2, 4), (3, 2, 5), (4, 1, 4), (5, 2, 4), (6, 1, 5), (7, 1, 4)] {
        groups[group].nodes.iter_mut().filter(|node| node.0 == from).for_each(|node| *node = NodeId(to));
        groups[group].leader = Some(NodeId(3));
    }
    groups[2].uncopied = vec![NodeId(4)];
    let moves = plan(&holders(5, 0), &groups);
    assert_eq!(moves.iter().filter_map(|step| Some(step.replica?.from.0)).collect::<Vec<_>>(), [3; 3]);
}

#[test]
fn a_restarted_node_gets_leaders_and_nothing_is_copied() {
    let (holders, mut groups) = (holders(3, 0), founded(3, 64, 3));
    groups.iter_mut().zip([1, 2].into_iter().cycle()).for_each(|(group, node)| group.leader = Some(NodeId(node)));
    assert_eq!(balance(&holders, &mut groups), [0, 21]);
}

#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn joins_move_the_fewest_replicas_and_even_out_both_counts() {
    for seed in 0..500 {
        let mut rng = Rng::with_seed(seed);
        let mut nodes = rng.u16(1..=7);
        let mut groups = founded(nodes, rng.u16(1..=70), rng.u16(1..=nodes.min(5)));
        for _ in 0..4 {
            nodes += rng.u16(..=3);
            let holders = holders(nodes, 0);
            let [replicas, _] = counts(&holders, &groups).map(fewest_moves);
            assert_eq!(balance(&holders, &mut groups)[0], replicas, "seed {seed}");
            assert_eq!(counts(&holders, &groups).map(fewest_moves), [0, 0], "seed {seed}");
        }
    }
}

#[test]
fn replicas_spread_over_as_many_zones_as_there_are() {
    for seed in 0..300 {
        let mut rng = Rng::with_seed(seed);
        let (zones, founders) = (rng.u16(2..=4), rng.u16(3..=6));
        let mut holders = holders(founders + rng.u16(..=6), zones);
        holders.iter_mut().for_each(|holder| holder.domains[0] = Some(rng.u16(..zones).to_string()));
        let zone_count =
            |nodes: &mut dyn Iterator<Item = &Holder>| nodes.map(|it| &it.domains).collect::<FlatSet<_>>().len();
        let mut groups = founded(founders, rng.u16(1..=40), 3);
        balance(&holders, &mut groups);
        for group in &groups {
            let spread = zone_count(&mut holders.iter().filter(|holder| group.nodes.contains(&holder.id)));
            assert_eq!(spread, zone_count(&mut holders.iter()).min(3), "seed {seed}");
        }
    }
}

#[test]
fn nothing_moves_to_a_closed_node_or_from_a_fixed_group() {
    let (mut holders, mut groups) = (holders(5, 0), founded(3, 12, 3));
    (holders[4].takes_replicas, holders[4].takes_leaders, holders[3].takes_leaders) = (false, false, false);
    (groups[0].moves_replicas, groups[0].moves_leader) = (false, false);
    assert!(plan(&holders, &groups).iter().all(|step| step.group != GroupId(0)));
    balance(&holders, &mut groups);
    assert_eq!(counts(&holders, &groups), [[9, 9, 9, 9, 0], [4, 4, 4, 0, 0]]);
}
