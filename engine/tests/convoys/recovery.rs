//! Brings both groups back from any state, with ordinary steps and without further faults.

use crate::setup::Setup;
use crate::world::{Fate, GROUP_SETS, GROUPS, GroupId, NODES, NodeId, Step, World};

/// A cut ends an epoch, and a group may have to wait for the outcome of the other.
const ROUNDS_MAX: usize = 3;

/// Returns a later state in which both groups serve in new epochs. The node that is `down` takes no part.
pub(crate) fn recover(setup: &Setup, world: &World, down: Option<NodeId>) -> Option<World> {
    let mut recovery = Recovery { setup, world: *world, down };
    let is_done = |now: &World, group: GroupId| {
        let active = now.core[group].active;
        active.epoch > world.core[group].last_epoch && now.node(active.leader).replicas[group].committed().is_some()
    };
    for _ in 0..ROUNDS_MAX {
        let groups = GROUPS.map(|group| !is_done(&recovery.world, group));
        recovery.run_round(groups);
        if GROUPS.into_iter().all(|group| is_done(&recovery.world, group)) {
            return Some(recovery.world);
        }
    }
    None
}

struct Recovery<'a> {
    setup: &'a Setup,
    world: World,
    down: Option<NodeId>,
}

impl Recovery<'_> {
    fn run_round(&mut self, groups: [bool; 2]) {
        self.update_all();
        GROUPS.into_iter().filter(|group| groups[*group]).for_each(|group| self.take_over(group));
        self.send_all();
        for groups in GROUP_SETS {
            self.try_step(Step::Activate { groups });
        }
        if !self.setup.is_joint() {
            self.send_all();
        }
    }

    /// Gives a group to its active leader if possible, and otherwise to another node.
    fn take_over(&mut self, group: GroupId) {
        let leader = self.world.core[group].active.leader;
        let mut candidates = self.up().filter(move |node| *node == leader).chain(self.up());
        let fate = Fate::Arrives;
        let Some(at) = candidates.find(|&candidate| self.try_step(Step::TakeOver { group, candidate, fate })) else {
            return;
        };
        for member in self.up().filter(|node| *node != at) {
            self.try_step(Step::Seal { from: at, to: member, group, fate });
            while self.try_step(Step::Adopt { at, member, group }) {}
        }
    }

    /// Has each leader send all that it has, in one convoy if it can.
    fn send_all(&mut self) {
        for from in self.up() {
            for to in self.up().filter(|node| *node != from) {
                let last = self.world.node(from).replicas.map(|it| it.leader().map(|_| it.log.last()));
                let sets = GROUP_SETS.map(|groups| GROUPS.map(|group| last[group].filter(|_| groups[group])));
                for ends in sets.into_iter().filter(|ends| *ends != [None; 2]) {
                    if self.try_step(Step::Send { from, to, ends, fate: Fate::Arrives }) && ends == last {
                        break;
                    }
                }
            }
        }
    }

    fn update_all(&mut self) {
        for to in self.up() {
            for group in GROUPS {
                self.try_step(Step::Update { to, group });
            }
        }
    }

    fn try_step(&mut self, step: Step) -> bool {
        self.world.step(self.setup, step).is_some()
    }

    fn up(&self) -> impl Iterator<Item = NodeId> + use<> {
        let down = self.down;
        NODES.into_iter().filter(move |node| Some(*node) != down)
    }
}
