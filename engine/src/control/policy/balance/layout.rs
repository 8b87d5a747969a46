//! Where replicas and leaders should be, by their counts and failure domains. A pure computation.
//!
//! In order of priority:
//! 1. The replicas of a group are in as many zones as possible, and then on as many hosts.
//! 2. Replica counts differ by at most one, as far as 1 allows.
//! 3. Each group is led by a node of the best rank among its own, and of those by one that is not far from its quorum.
//! 4. Leader counts differ by at most one, as far as 3 allows.
//! 5. As few replicas as possible are copied, and as few leaders change.
//!
//! The node with the lowest count takes from the one with the highest. If it cannot do so directly, a breadth-first search
//! finds the shortest chain of nodes that each pass one on. A node that lacks leaders prefers replicas whose leader has too
//! many, so that one move serves both counts.
//!
//! # Source
//! Harvey, Ladner, Lovász and Tamir, "Semi-matchings for bipartite graphs and load balancing": an assignment is optimal
//! when no such chain is left.

use core::cmp::Reverse;
use std::collections::VecDeque;

use crate::base::ids::{GroupId, NodeId};
use crate::control::types::order::{Move, Transfer};
use crate::util::flat::{FlatMap, FlatSet};

/// How many groups of a node are compared to choose the one that moves.
const CANDIDATES_MAX: usize = 64;

/// A node that holds replicas, or may.
#[derive(Clone, Debug)]
pub struct Holder {
    /// Its id.
    pub id: NodeId,
    /// Its zone and its host. Nodes without one share it with no other.
    pub domains: [Option<String>; 2],
    /// Whether it may be given replicas.
    pub takes_replicas: bool,
    /// Whether it may be given leaderships.
    pub takes_leaders: bool,
    /// Nodes of a lower rank are preferred as leaders.
    pub leader_rank: usize,
}

/// Where a group is, or is on its way to.
#[derive(Clone, Debug)]
pub struct Placed {
    /// Its id.
    pub group: GroupId,
    /// Its nodes.
    pub nodes: Vec<NodeId>,
    /// Those whose replica is not copied yet, so that moving it is free.
    pub uncopied: Vec<NodeId>,
    /// One of its nodes; `None` during a failover.
    pub leader: Option<NodeId>,
    /// Whether its replicas may move.
    pub moves_replicas: bool,
    /// Whether its leader may move, and with it the leader's replica.
    pub moves_leader: bool,
    /// The nodes that are far from its write quorum.
    pub far: Vec<NodeId>,
}

/// Returns the moves that balance `groups`, which are numbered by position. Those of one group are to be made in order.
#[must_use]
pub fn plan(holders: &[Holder], groups: &[Placed]) -> Vec<Move> {
    let mut layout = Layout::new(holders, groups);
    layout.spread();
    if groups.iter().any(|group| !group.uncopied.is_empty()) {
        layout.level(Unit::UncopiedReplica);
    }
    layout.level(Unit::Replica);
    layout.prefer();
    layout.level(Unit::Leader);
    groups.iter().zip(&layout.groups).flat_map(|(before, after)| moves_between(before, after, holders)).collect()
}

/// Returns how many pairs of `nodes` share a zone, and how many a host.
pub(super) fn crowding(nodes: &[&Holder]) -> [usize; 2] {
    [0, 1].map(|level| {
        let domains = nodes.iter().filter_map(|node| node.domains[level].as_ref());
        domains
            .clone()
            .enumerate()
            .map(|(at, one)| domains.clone().take(at).filter(|other| *other == one).count())
            .sum()
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Unit {
    UncopiedReplica,
    Replica,
    Leader,
}

/// Nodes are named by their position in `holders`.
struct Layout<'a> {
    holders: &'a [Holder],
    /// By node: its domains as numbers.
    domains: Vec<[usize; 2]>,
    groups: Vec<Group<'a>>,
    /// By node.
    held: Vec<Vec<usize>>,
    replicas: Counts,
    leaders: Counts,
    /// By node: how many groups it leads in an even layout that is nearest to the first one.
    leader_quotas: Vec<usize>,
    /// The same for replicas.
    replica_quotas: Vec<usize>,
}

struct Group<'a> {
    placed: &'a Placed,
    nodes: Vec<usize>,
    leader: Option<usize>,
}

struct Counts {
    of: Vec<usize>,
    ascending: FlatSet<(usize, usize)>,
}

impl Counts {
    fn new(node_count: usize, nodes: impl Iterator<Item = usize>) -> Self {
        let mut of = vec![0; node_count];
        nodes.for_each(|node| of[node] += 1);
        Self { ascending: of.iter().copied().zip(0..).collect(), of }
    }

    fn transfer(&mut self, from: usize, to: usize) {
        for (node, count) in [(from, self.of[from] - 1), (to, self.of[to] + 1)] {
            self.ascending.remove(&(self.of[node], node));
            self.ascending.insert((count, node));
            self.of[node] = count;
        }
    }

    fn descending(&self) -> impl Iterator<Item = usize> {
        self.ascending.iter().rev().map(|(_, node)| *node)
    }

    /// Returns the nearest counts that are even among the nodes that take more.
    fn quotas(&self, takes: impl Fn(usize) -> bool) -> Vec<usize> {
        let able: Vec<usize> = self.descending().filter(|node| takes(*node)).collect();
        let (total, mut quotas) = (able.iter().map(|node| self.of[*node]).sum::<usize>(), self.of.clone());
        for (rank, node) in able.iter().enumerate() {
            quotas[*node] = total / able.len() + usize::from(rank < total % able.len());
        }
        quotas
    }
}

impl<'a> Layout<'a> {
    fn new(holders: &'a [Holder], placed: &'a [Placed]) -> Self {
        let positions: FlatMap<NodeId, usize> = holders.iter().map(|holder| holder.id).zip(0..).collect();
        let position = |node: &NodeId| positions.get(node).copied();
        let group = |placed: &'a Placed| {
            let nodes: Vec<usize> = placed.nodes.iter().filter_map(position).collect();
            let leader = placed.leader.as_ref().and_then(position).filter(|leader| nodes.contains(leader));
            Group { placed, nodes, leader }
        };
        let groups: Vec<Group<'a>> = placed.iter().map(group).collect();
        let mut held = vec![Vec::new(); holders.len()];
        for (number, group) in groups.iter().enumerate() {
            group.nodes.iter().for_each(|node| held[*node].push(number));
        }
        // A domain is named by its first node.
        let mut first = FlatMap::new();
        let mut domain = |node: usize, level: usize| {
            holders[node].domains[level].as_ref().map_or(node, |name| *first.entry((level, name)).or_insert(node))
        };
        let domains = (0..holders.len()).map(|node| [domain(node, 0), domain(node, 1)]).collect();
        let replicas = Counts::new(holders.len(), groups.iter().flat_map(|group| group.nodes.iter().copied()));
        let leaders = Counts::new(holders.len(), groups.iter().filter_map(|group| group.leader));
        let leader_quotas = leaders.quotas(|node| holders[node].takes_leaders);
        let replica_quotas = replicas.quotas(|node| holders[node].takes_replicas);
        Self { holders, domains, groups, held, replicas, leaders, leader_quotas, replica_quotas }
    }

    /// Returns with how many of `nodes`, apart from `except`, `node` shares its zone and its host.
    fn neighbors(&self, nodes: &[usize], except: usize, node: usize) -> [usize; 2] {
        let others = nodes.iter().filter(|other| **other != except);
        [0, 1].map(|level| {
            others.clone().filter(|other| self.domains[**other][level] == self.domains[node][level]).count()
        })
    }

    /// Moves replicas out of shared failure domains.
    fn spread(&mut self) {
        let open: Vec<usize> = (0..self.holders.len()).filter(|node| self.holders[*node].takes_replicas).collect();
        // Where all nodes share a domain, or there are few domains, most groups are as good as they can be.
        let mut settled: FlatSet<Vec<[usize; 2]>> = FlatSet::new();
        for number in 0..self.groups.len() {
            while self.groups[number].placed.moves_replicas {
                let nodes = &self.groups[number].nodes;
                let pattern: Vec<[usize; 2]> = nodes.iter().map(|node| self.neighbors(nodes, *node, *node)).collect();
                if pattern.iter().all(|shared| *shared == [0, 0]) || settled.contains(&pattern) {
                    break;
                }
                let pairs = nodes.iter().zip(&pattern).flat_map(|from| open.iter().map(move |to| (from, *to)));
                let better = pairs.filter(|(_, to)| !nodes.contains(to)).filter_map(|((&from, &before), to)| {
                    let after = self.neighbors(nodes, from, to);
                    let cost = (self.cost(number, from, to), Reverse(self.replicas.of[from]));
                    (after < before).then_some(((after, Reverse(before), self.replicas.of[to], cost), from, to))
                });
                match better.min() {
                    Some((_, from, to)) => self.move_replica(number, from, to),
                    None => drop(settled.insert(pattern)),
                }
            }
        }
    }

    /// Moves each leader to a node of the best rank among those of its group.
    fn prefer(&mut self) {
        for number in 0..self.groups.len() {
            let Group { placed, nodes, leader } = &self.groups[number];
            let Some(leader) = leader.filter(|_| placed.moves_leader) else { continue };
            let is_better =
                |node: &usize| self.takes(Unit::Leader, *node) && self.rank(number, *node) < self.rank(number, leader);
            let better = nodes.iter().copied().filter(is_better);
            if let Some(to) = better.min_by_key(|node| (self.rank(number, *node), self.leaders.of[*node])) {
                self.move_leader(number, to);
            }
        }
    }

    /// Evens out the counts of `unit`.
    fn level(&mut self, unit: Unit) {
        // Nodes that no chain can improve.
        let mut done = vec![false; self.holders.len()];
        loop {
            let counts = self.counts(unit);
            let mut open = counts.ascending.iter().filter(|(_, node)| !done[*node]);
            let Some(&(most, _)) = open.clone().next_back() else { return };
            let Some(&(_, sink)) = open.find(|(count, node)| count + 2 <= most && self.takes(unit, *node)) else {
                return;
            };
            match self.find_chain(unit, sink, &done) {
                Ok(chain) => done[sink] = !chain.into_iter().all(|hop| self.try_hop(unit, hop)),
                Err(reached) => reached.into_iter().for_each(|node| done[node] = true),
            }
        }
    }

    /// Returns the hops (group, from, to) by which `sink` gets one from a node that has two more; or else all nodes reached.
    fn find_chain(&self, unit: Unit, sink: usize, done: &[bool]) -> Result<Vec<[usize; 3]>, Vec<usize>> {
        let counts = &self.counts(unit).of;
        let mut hops: FlatMap<usize, [usize; 3]> = FlatMap::new();
        let mut queue = VecDeque::from([sink]);
        while let Some(to) = queue.pop_front() {
            for (from, known) in self.donors(unit, to) {
                if from == sink || done[from] || hops.contains_key(&from) {
                    continue;
                }
                let Some(group) = known.or_else(|| self.best_replica(unit, from, to)) else { continue };
                hops.insert(from, [group, from, to]);
                // A node that will not end up with too many keeps the copy that it has begun.
                let must_give = unit != Unit::UncopiedReplica
                    || !self.takes(unit, from)
                    || counts[from] > self.replica_quotas[from];
                if counts[from] >= counts[sink] + 2 && must_give {
                    return Ok(core::iter::successors(hops.get(&from), |[.., to]| hops.get(to)).copied().collect());
                }
                queue.extend(self.takes(unit, from).then_some(from));
            }
        }
        Err(hops.into_keys().chain([sink]).collect())
    }

    /// Iterates over the nodes that may give to `to`, the fullest first; for leaders, with the group.
    fn donors(&self, unit: Unit, to: usize) -> impl Iterator<Item = (usize, Option<usize>)> {
        let mut leaders = Vec::new();
        if unit == Unit::Leader {
            let movable = self.held[to].iter().filter(|group| self.groups[**group].placed.moves_leader);
            let led = movable.filter_map(|group| Some((self.groups[*group].leader?, *group)));
            let no_worse = led.filter(|(leader, group)| self.rank(*group, to) <= self.rank(*group, *leader));
            leaders.extend(no_worse.map(|(leader, group)| (leader, Some(group))));
            leaders.sort_by_key(|(leader, _)| Reverse(self.leaders.of[*leader]));
        }
        let holders = (unit != Unit::Leader).then(|| self.replicas.descending().map(|node| (node, None)));
        leaders.into_iter().chain(holders.into_iter().flatten())
    }

    fn best_replica(&self, unit: Unit, from: usize, to: usize) -> Option<usize> {
        let groups = self.held[from].iter().rev().copied().filter(|group| self.may_move(unit, [*group, from, to]));
        groups.take(CANDIDATES_MAX).min_by_key(|group| self.cost(*group, from, to))
    }

    fn may_move(&self, unit: Unit, [number, from, to]: [usize; 3]) -> bool {
        let Group { placed, nodes, leader } = &self.groups[number];
        placed.moves_replicas
            && (placed.moves_leader || *leader != Some(from))
            && !nodes.contains(&to)
            && (unit == Unit::Replica || !self.is_copied(number, from))
            && self.neighbors(nodes, from, to) <= self.neighbors(nodes, from, from)
    }

    fn is_copied(&self, group: usize, node: usize) -> bool {
        let (placed, id) = (self.groups[group].placed, self.holders[node].id);
        placed.nodes.contains(&id) && !placed.uncopied.contains(&id)
    }

    /// Orders the replicas that could move: first by the data that is copied, then by what it does to the leaders.
    fn cost(&self, group: usize, from: usize, to: usize) -> (bool, bool, bool) {
        let copies = self.is_copied(group, from) && !self.is_copied(group, to);
        let is_leader = self.groups[group].leader == Some(from);
        let evens_leaders = self.evens_leaders(group, to);
        (copies, !evens_leaders, is_leader != evens_leaders)
    }

    fn evens_leaders(&self, group: usize, to: usize) -> bool {
        let Group { placed, leader, .. } = self.groups[group];
        placed.moves_leader
            && self.leaders.of[to] < self.leader_quotas[to]
            && leader.is_some_and(|leader| {
                self.leaders.of[leader] > self.leader_quotas[leader] && self.rank(group, to) <= self.rank(group, leader)
            })
    }

    /// Makes a hop, unless an earlier one of its chain has changed the same group so that it may not.
    fn try_hop(&mut self, unit: Unit, [group, from, to]: [usize; 3]) -> bool {
        match unit {
            Unit::Leader => self.move_leader(group, to),
            _ if self.may_move(unit, [group, from, to]) => self.move_replica(group, from, to),
            Unit::UncopiedReplica | Unit::Replica => return false,
        }
        true
    }

    fn move_replica(&mut self, group: usize, from: usize, to: usize) {
        self.groups[group].nodes.iter_mut().filter(|node| **node == from).for_each(|node| *node = to);
        let position = self.held[from].iter().rposition(|held| *held == group).expect("it is one of the nodes");
        self.held[from].swap_remove(position);
        self.held[to].push(group);
        self.replicas.transfer(from, to);
        if self.evens_leaders(group, to) {
            self.move_leader(group, to);
        } else if self.groups[group].leader == Some(from) {
            let nodes = self.groups[group].nodes.iter().copied();
            let next = nodes.min_by_key(|node| {
                (!self.holders[*node].takes_leaders, self.is_far(group, *node), self.leaders.of[*node])
            });
            self.move_leader(group, next.expect("it has the new node"));
        }
    }

    fn move_leader(&mut self, group: usize, to: usize) {
        if let Some(from) = self.groups[group].leader.replace(to) {
            self.leaders.transfer(from, to);
        }
    }

    fn counts(&self, unit: Unit) -> &Counts {
        if unit == Unit::Leader { &self.leaders } else { &self.replicas }
    }

    fn rank(&self, group: usize, node: usize) -> (usize, bool) {
        (self.holders[node].leader_rank, self.is_far(group, node))
    }

    fn is_far(&self, group: usize, node: usize) -> bool {
        self.groups[group].placed.far.contains(&self.holders[node].id)
    }

    fn takes(&self, unit: Unit, node: usize) -> bool {
        if unit == Unit::Leader { self.holders[node].takes_leaders } else { self.holders[node].takes_replicas }
    }
}

/// Returns one move for each replica that differs. The first takes the leadership along, so no later one removes a leader.
fn moves_between(before: &Placed, after: &Group<'_>, holders: &[Holder]) -> Vec<Move> {
    let group = before.group;
    let id = |node: &usize| holders[*node].id;
    let leader = after.leader.as_ref().map(id);
    let mut added: Vec<NodeId> = after.nodes.iter().map(id).filter(|node| !before.nodes.contains(node)).collect();
    added.sort_by_key(|node| Some(*node) != leader);
    let is_removed = |node: &NodeId| after.nodes.iter().all(|kept| id(kept) != *node);
    let mut removed: Vec<NodeId> = before.nodes.iter().copied().filter(is_removed).collect();
    removed.sort_by_key(|node| !before.uncopied.contains(node));
    let mut leader = before.leader.zip(leader).filter(|(from, to)| from != to).map(|(from, to)| Transfer { from, to });
    let replicas = removed.into_iter().zip(added).map(|(from, to)| Some(Transfer { from, to }));
    let mut moves: Vec<Move> = replicas.map(|replica| Move { group, replica, leader: leader.take() }).collect();
    moves.extend(leader.map(|leader| Move { group, replica: None, leader: Some(leader) }));
    moves
}

#[cfg(test)]
mod tests;
