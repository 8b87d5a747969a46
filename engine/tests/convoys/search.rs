//! The invariants, and the search for a state that breaks one.

use std::fmt::Write as _;

use stateright::{Checker as _, HasDiscoveries, Model, Property};

use crate::node::Role;
use crate::recovery::recover;
use crate::setup::{Link, Rule, Setup};
use crate::world::{Fate, GROUP_SETS, GROUPS, GroupId, Message, NODES, NodeId, Step, World};

/// A broken invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Violation {
    /// A committed entry is lost.
    LostWrite,
    /// A write is committed, and its predecessor is lost.
    Gap,
    /// A read can see a write, and a later read can miss its predecessor.
    StaleRead,
    /// The groups cannot both serve again, although at most one node is down.
    Stuck,
}

/// Returns the number of states, or else the steps to a violation. With `wanted`, it looks for no other kind.
pub(crate) fn explore(setup: Setup, wanted: Option<Violation>) -> Result<usize, String> {
    let run = |merges_mirrors| {
        Search { setup, wanted, merges_mirrors }.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join()
    };
    let merged = run(true);
    if merged.discoveries().is_empty() {
        return Ok(merged.unique_state_count());
    }
    // Nodes change their numbers along a path through merged states.
    let plain = if wanted.is_none() { run(false) } else { merged };
    let path = plain.discovery(INVARIANTS).expect("a mirror breaks the same invariant");
    let last = *path.last_state();
    let mut trace = format!("{:?} after\n", plain.model().violation(&last));
    for step in path.into_actions() {
        writeln!(trace, "  {step:?}").expect("a string has room");
    }
    Err(format!("{trace}in {last:?}"))
}

const INVARIANTS: &str = "invariants";

struct Search {
    setup: Setup,
    wanted: Option<Violation>,
    /// Whether states that differ only by exchanging nodes 1 and 2 count as one.
    merges_mirrors: bool,
}

impl Search {
    /// Judges a state, and its recoveries. These add takeovers to the bound, and so show what can still be lost.
    fn violation(&self, world: &World) -> Option<Violation> {
        let is_wanted = |violation: &Violation| self.wanted.is_none_or(|wanted| wanted == *violation);
        let is_barred = world.core.iter().any(|record| record.is_barred);
        // A barred group needs both followers.
        let is_needed = |node| world.core.iter().any(|record| record.is_barred && record.active.leader != node);
        let after = |down: Option<NodeId>| match recover(&self.setup, world, down) {
            Some(recovered) => self.unsafety(&recovered).find(is_wanted),
            None if down.is_some_and(is_needed) => None,
            None => Some(Violation::Stuck).filter(is_wanted),
        };
        // No recovery uses the late message, and the state without it is judged too.
        let mut downs = NODES.map(Some).into_iter().chain(is_barred.then_some(None)).filter(|_| world.late.is_none());
        self.unsafety(world).find(is_wanted).or_else(|| downs.find_map(after))
    }

    fn unsafety(&self, world: &World) -> impl Iterator<Item = Violation> + use<> {
        let committed_links = || self.setup.links().filter(|link| world.committed[link.group].has(link.write));
        let is_lost = |Link { predecessor, predecessor_group, .. }| {
            let committed = world.committed[predecessor_group];
            !committed.has(predecessor) && committed.tail().0 > world.stamps[usize::from(predecessor)]
        };
        let is_stale = |group: GroupId| {
            // A takeover waits out the read lease, so at most the leader of the active epoch has one.
            let active = world.core[group].active;
            let leader = Some(world.node(active.leader)).filter(|node| node.replicas[group].promise == active.epoch);
            let has_lease = !world.core[group].is_barred || !self.setup.has(Rule::BarAfterSeals);
            let seen = leader.filter(|_| has_lease).and_then(|node| node.read(&self.setup, group));
            let misses = |link: Link| seen.is_some_and(|seen| !seen.has(link.predecessor));
            committed_links().filter(|link| link.predecessor_group == group).any(misses)
        };
        let found = [
            world.has_forked.then_some(Violation::LostWrite),
            committed_links().any(is_lost).then_some(Violation::Gap),
            GROUPS.into_iter().any(is_stale).then_some(Violation::StaleRead),
        ];
        found.into_iter().flatten()
    }

    /// Adds what one node can do to another.
    fn add_messages(&self, world: &World, [from, to]: [NodeId; 2], steps: &mut Vec<Step>) {
        let mut fates = self.fates(world).to_vec();
        for group in GROUPS.into_iter().filter(|group| world.node(from).replicas[*group].role == Role::Candidate) {
            steps.extend(fates.iter().map(|&fate| Step::Seal { from, to, group, fate }));
            steps.push(Step::Adopt { at: from, member: to, group });
        }
        fates.push(Fate::AckIsLost);
        fates.extend(fates.contains(&Fate::IsLate).then_some(Fate::AckIsLate));
        if !self.setup.has(Rule::KeepWhole) && world.restarts < self.setup.restarts {
            fates.extend(GROUPS.map(Fate::IsTorn));
        }
        let [firsts, seconds] = world.node(from).replicas.map(|replica| {
            (0..=replica.log.last()).filter(move |_| replica.leader().is_some()).map(Some).chain([None])
        });
        let all_ends = firsts.flat_map(|first| seconds.clone().map(move |second| [first, second]));
        for ends in all_ends.filter(|ends| *ends != [None; 2]) {
            steps.extend(fates.iter().map(|&fate| Step::Send { from, to, ends, fate }));
        }
    }

    fn fates(&self, world: &World) -> &'static [Fate] {
        if self.setup.has_delays && world.late.is_none() { &[Fate::Arrives, Fate::IsLate] } else { &[Fate::Arrives] }
    }
}

impl Model for Search {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World::new(&self.setup)]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        let setup = &self.setup;
        let writes = || (0_u8..).zip(setup.writes);
        // The rest concerns each group alone.
        if writes().all(|(write, it)| world.committed[it.group].has(write)) {
            return;
        }
        if setup.writes_first && world.stamps[..setup.writes.len()].contains(&0) {
            let at = setup.leaders[0];
            steps.extend(writes().map(|(write, _)| Step::Write { at, write }).chain([Step::Sync { at }]));
            return;
        }
        let may_take_over = world.core.iter().map(|record| record.last_epoch - 1).sum::<u8>() < setup.takeovers;
        for at in NODES {
            steps.extend(writes().map(|(write, _)| Step::Write { at, write }));
            steps.extend(setup.is_sync.then_some(Step::Sync { at }));
            // To any other node, a restart is no more than a pause.
            let leads = world.core.iter().any(|record| record.active.leader == at);
            steps.extend((leads && world.restarts < setup.restarts).then_some(Step::Restart { at }));
            for group in GROUPS {
                steps.push(Step::Update { to: at, group });
                steps.extend((!setup.has(Rule::KeepInOrder)).then_some(Step::SyncGroup { at, group }));
                let fates = self.fates(world).iter().filter(|_| may_take_over);
                steps.extend(fates.map(|&fate| Step::TakeOver { group, candidate: at, fate }));
            }
            NODES.into_iter().filter(|to| *to != at).for_each(|to| self.add_messages(world, [at, to], steps));
        }
        steps.extend(GROUP_SETS.map(|groups| Step::Activate { groups }));
        if let Some((_, message)) = world.late {
            steps.extend([Step::Lose, Step::Deliver { fate: Fate::Arrives }]);
            if matches!(message, Message::Convoy(..)) {
                steps.extend([Fate::AckIsLost, Fate::AckIsLate].map(|fate| Step::Deliver { fate }));
            }
        }
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut next = *world;
        next.step(&self.setup, step).filter(|()| next != *world)?;
        Some(if self.merges_mirrors { next.min(next.mirrored()) } else { next })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(INVARIANTS, |search: &Self, world| search.violation(world).is_none())]
    }
}
