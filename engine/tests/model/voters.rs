//! A model of changes of the core's voters, on the real [`State`] and [`CoreConfig`].
//!
//! Consensus within a configuration is assumed: a majority of its stores appends to its log. Each node applies that log
//! at its own pace, and enters a later configuration when it applies the end or is shown one. It may crash at any step,
//! which resets its applied index.

use std::collections::BTreeMap;

use quorate_engine::control::consensus::CoreConfig;
use quorate_engine::control::operation::Decision;
use quorate_engine::control::state::{Birth, Command, State};
use quorate_engine::control::voters::NextVoters;
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::NodeId;
use quorate_engine::slots::SlotMap;
use stateright::{Checker as _, Model, Property};

/// The voters of each configuration: the core grows, and then loses its first members.
const VOTERS: [&[u16]; 4] = [&[1], &[1, 2, 3], &[2, 3], &[3]];
const WRITES_MAX: usize = 2;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct World {
    logs: [Vec<Entry>; VOTERS.len()],
    /// The configuration of each node's store, if any, and how many of its entries the node has applied.
    nodes: [(Option<usize>, usize); 3],
    acknowledged: [bool; WRITES_MAX],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Entry {
    Write(usize),
    Change,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Append(usize, Entry),
    Apply(usize),
    Show { from: usize, to: usize },
    Crash(usize),
}

struct CoreConfigs(State);

fn stores(core_config: usize) -> BTreeMap<NodeId, u64> {
    VOTERS[core_config].iter().map(|node| (NodeId(*node), u64::from(*node))).collect()
}

fn votes(core_config: usize, node: usize) -> bool {
    VOTERS[core_config].iter().any(|voter| usize::from(*voter) == node + 1)
}

impl CoreConfigs {
    /// Returns a configuration, and its state after `len` entries. It starts from the state in which the previous one
    /// ended.
    fn replay(&self, world: &World, number: usize, len: usize) -> (CoreConfig, State) {
        let (core_config, mut state) = match number.checked_sub(1) {
            None => (CoreConfig::first(stores(0)), self.0.clone()),
            Some(last) => {
                let end = world.logs[last].iter().position(|entry| *entry == Entry::Change).expect("it has ended");
                let (last, end) = self.replay(world, last, end + 1);
                let core_config = last.next(&end).expect("it has ended");
                (core_config.clone(), core_config.start.expect("it is not the first"))
            }
        };
        for (index, entry) in (0..).zip(&world.logs[number][..len]) {
            let decision = match entry {
                Entry::Write(write) => Decision::Set { key: write.to_string(), value: Vec::new(), version: None },
                Entry::Change => NextVoters {
                    before: stores(number).into_keys().collect(),
                    stores: stores(number + 1),
                    grows: false,
                }
                .decision(),
            };
            let caller = state.current(NodeId(1)).expect("it has registered");
            state.apply(&Command::Operate { caller, number: 100 * (number as u64 + 1) + index, decision });
        }
        (core_config, state)
    }
}

impl Model for CoreConfigs {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World { nodes: [(Some(0), 0), (None, 0), (None, 0)], ..World::default() }]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        let written = world.logs.iter().flatten().filter(|entry| **entry != Entry::Change).count();
        for (core_config, log) in world.logs.iter().enumerate() {
            if 2 * (0..3).filter(|node| votes(core_config, *node) && world.nodes[*node].0 == Some(core_config)).count()
                > VOTERS[core_config].len()
            {
                steps.extend((written < WRITES_MAX).then_some(Step::Append(core_config, Entry::Write(written))));
                steps.extend(
                    (core_config + 1 < VOTERS.len() && !log.contains(&Entry::Change))
                        .then_some(Step::Append(core_config, Entry::Change)),
                );
            }
        }
        for (node, &(core_config, applied)) in world.nodes.iter().enumerate() {
            steps.extend(
                core_config
                    .filter(|core_config| votes(*core_config, node) && applied < world.logs[*core_config].len())
                    .map(|_| Step::Apply(node)),
            );
            steps.extend((applied > 0).then_some(Step::Crash(node)));
            steps.extend((0..3).filter(|to| world.nodes[*to].0 < core_config).map(|to| Step::Show { from: node, to }));
        }
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut next = world.clone();
        match step {
            Step::Append(core_config, entry) => next.logs[core_config].push(entry),
            Step::Crash(node) => next.nodes[node].1 = 0,
            Step::Show { from, to } => next.nodes[to] = (world.nodes[from].0, 0),
            // A node applies all decided entries before it checks whether the configuration has ended.
            Step::Apply(node) => {
                let (number, len) = (world.nodes[node].0?, world.logs[world.nodes[node].0?].len());
                let (core_config, state) = self.replay(world, number, len);
                (0..WRITES_MAX)
                    .for_each(|write| next.acknowledged[write] |= state.keyspace().get(&write.to_string()).is_some());
                next.nodes[node] =
                    if core_config.next(&state).is_some() { (Some(number + 1), 0) } else { (Some(number), len) };
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let is_kept = |model: &Self, world: &World| {
            let latest =
                world.nodes.iter().filter_map(|(core_config, _)| *core_config).max().expect("the first node has one");
            let (_, state) = model.replay(world, latest, world.logs[latest].len());
            (0..WRITES_MAX)
                .all(|write| !world.acknowledged[write] || state.keyspace().get(&write.to_string()).is_some())
        };
        let is_done = |_: &Self, world: &World| {
            world.nodes[2].0 == Some(VOTERS.len() - 1) && world.acknowledged == [true; WRITES_MAX]
        };
        vec![
            Property::always("acknowledged writes are kept", is_kept),
            Property::sometimes("all changes complete", is_done),
        ]
    }
}

#[test]
pub(crate) fn no_change_of_voters_loses_an_acknowledged_write() {
    let bootstrap =
        Birth { slots: SlotMap::new(1).expect("in range"), nodes: vec![NodeId(1)], replicas: 1, write_quorum: 1 };
    let mut state = State::new(bootstrap);
    for node in (1..=3).map(NodeId) {
        state.apply(&Command::Register { node, nonce: FeatureVersion::LATEST.nonce(1), is_cache: false });
    }
    CoreConfigs(state).checker().spawn_bfs().join().assert_properties();
}
