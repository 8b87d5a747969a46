//! The consistent core of the model: the state that core nodes would agree on, as one register that never fails.

use super::bounds::Change;
use super::interned::{Interned, Recorder};
use super::mail::{Mail, Mails};
use super::process::{GROUP, key};
use crate::base::ids::{Epoch, GroupId, NodeId, ReplicaId, Slot};
use crate::base::slots::SlotMap;
use crate::config::{GroupConfig, Member};
use crate::control::balance::{Order, Reshape};
use crate::control::operation::{Decision, Operation};
use crate::control::record::{ChangeKind, Record};
use crate::control::state::{Activation, Birth, Command, Hope, Planned, State};
use crate::control::update::GroupUpdate;
use crate::util::flat::FlatMap;

/// Many partitions keep the modelled group small; no node hosts the others.
const PARTITIONS: u32 = 256;

/// All core states reached so far.
#[derive(Debug)]
pub(super) struct Cores {
    states: Interned<Core>,
    /// The slot of the key.
    slot: Slot,
    /// Whether the partition's other groups get configuration updates; without them they do nothing.
    tells_siblings: bool,
}

/// One state.
#[derive(Debug)]
pub(super) struct Core {
    state: State,
    /// The group that holds the key.
    pub(super) group: GroupId,
    /// Its configuration updates.
    pub(super) updates: Vec<GroupUpdate>,
    steps: FlatMap<Word, u32>,
}

/// A command to the core.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Word {
    /// A process of this node has started with this nonce.
    Register(NodeId, u64),
    /// A planner has decided this on a version of the record.
    Change { change: Change, leader: NodeId, version: u64 },
    /// A leader requests activation of its epoch.
    Activate(ReplicaId, GroupId, Epoch),
    /// An operator splits the first group in the middle.
    Split,
    /// An operator merges its successors.
    Merge,
    /// Places the group on these nodes.
    Place(Vec<NodeId>),
}

impl Cores {
    pub(super) fn new(tells_siblings: bool) -> Self {
        Self { states: Interned::new(), slot: key(slots().slots_of(GROUP)).1, tells_siblings }
    }

    /// Returns the state of a new cluster.
    pub(super) fn start(&mut self, nodes: u16, replicas: usize, write_quorum: usize) -> u32 {
        let nodes = (1..=nodes).map(NodeId).collect();
        self.number(State::new(Birth { slots: slots(), nodes, replicas, write_quorum }))
    }

    pub(super) fn get(&self, core: u32) -> &Core {
        self.states.get(core)
    }

    pub(super) fn len(&self) -> usize {
        self.states.len()
    }

    /// Returns the state after a command, and the updates if they are new.
    pub(super) fn step(&mut self, mails: &mut Mails, core: u32, word: &Word) -> (u32, Vec<u32>) {
        let before = self.get(core);
        let next = match before.steps.get(word) {
            Some(next) => *next,
            None => {
                let next = before.after(word);
                let next = self.number(next);
                self.states.get_mut(core).steps.insert(word.clone(), next);
                next
            }
        };
        let (before, after) = (&self.get(core).updates, &self.get(next).updates);
        let changed = after.iter().filter(|update| !before.iter().any(|old| old.config == update.config));
        (next, changed.map(|update| mails.number(Mail::ConfigUpdate(update.clone()))).collect())
    }

    fn number(&mut self, state: State) -> u32 {
        let (slot, tells_siblings) = (self.slot, self.tells_siblings);
        self.states.number(Recorder::of(&state), || {
            let groups = || state.groups().map(Record::active);
            let group = groups().find(|active| active.slots.contains(slot)).map_or(GROUP, |active| active.group);
            let is_sibling = |other: GroupId| tells_siblings && other.0.is_multiple_of(PARTITIONS);
            let told = groups().map(|active| active.group).filter(|other| *other == group || is_sibling(*other));
            let updates = told.filter_map(|group| Some(GroupUpdate::of(&state, state.config_update(group)?))).collect();
            Core { group, updates, state, steps: FlatMap::new() }
        })
    }
}

impl Core {
    /// Returns a node's latest incarnation; no process has it if the previous one was declared dead.
    ///
    /// # Panics
    /// If none registered.
    pub(super) fn current(&self, node: NodeId) -> ReplicaId {
        self.state.latest(node).expect("all nodes have registered")
    }

    /// Returns the active configuration.
    ///
    /// # Panics
    /// If the group is not formed.
    pub(super) fn active(&self) -> &GroupConfig {
        self.state.group(self.group).expect("the group is formed").active()
    }

    /// Whether the group cannot be led until a loss is accepted.
    pub(super) fn is_lost(&self) -> bool {
        self.state.hope(self.group) != Hope::Some
    }

    /// Whether a loss of the group was accepted, active or not.
    pub(super) fn has_lost(&self) -> bool {
        let record = self.state.group(self.group).expect("the group is formed");
        let pending = record.pending().is_some_and(|change| change.kind == ChangeKind::Loss);
        pending || record.active().loss_gen > 0
    }

    /// Whether a change to this epoch can become active.
    pub(super) fn is_pending(&self, group: GroupId, epoch: Epoch) -> bool {
        self.state.group(group).and_then(Record::pending).is_some_and(|change| change.config.epoch == epoch)
    }

    fn after(&self, word: &Word) -> State {
        let mut state = self.state.clone();
        let command = match word {
            Word::Register(node, nonce) => Command::Register { node: *node, nonce: *nonce, is_cache: false },
            Word::Change { change: change @ Change::Loss { .. }, leader, version } => {
                let decision = Decision::AcceptLoss(vec![self.planned(change, *leader, *version)]);
                Command::Operate { caller: self.current(*leader), number: *version, decision }
            }
            Word::Change { change, leader, version } => Command::Change(vec![self.planned(change, *leader, *version)]),
            Word::Activate(caller, group, epoch) => {
                Command::Activate(vec![Activation { group: *group, epoch: *epoch, caller: *caller }])
            }
            Word::Split => {
                let at = vec![Slot(slots().slots_of(GROUP).last.0 / 2)];
                self.order(1, Reshape::Split { group: GROUP, at, leaders: Vec::new() })
            }
            Word::Merge => {
                self.order(2, Reshape::Merge { first: GroupId(PARTITIONS), second: GroupId(2 * PARTITIONS) })
            }
            Word::Place(nodes) => Command::Place { group: GROUP, nodes: nodes.clone() },
        };
        state.apply_and_refill(&command);
        // The event journal affects no decision, so dropping it merges equal states.
        state.forget_events();
        state
    }

    fn order(&self, number: u64, reshape: Reshape) -> Command {
        let Operation::Set { key, value, version } = Order::Reshape(reshape).operation() else {
            unreachable!("an order is a write to a key of the core")
        };
        Command::Operate { caller: self.current(NodeId(1)), number, decision: Decision::Set { key, value, version } }
    }

    fn planned(&self, change: &Change, leader: NodeId, version: u64) -> Planned {
        let active = self.active();
        let (kind, nodes) = match change {
            Change::Takeover { members, .. } => (ChangeKind::Takeover, members),
            Change::Live { members } => (ChangeKind::Live, members),
            Change::Loss { members, .. } => (ChangeKind::Loss, members),
        };
        let member = |node: &u16| {
            let node = NodeId(*node);
            // A candidate cannot choose among incarnations: a new one has nothing.
            let kept = active.incarnation_of(node).filter(|_| kind == ChangeKind::Takeover);
            Member { node, incarnation: kept.or(Some(self.current(node).incarnation)) }
        };
        let members = nodes.iter().map(member).collect();
        Planned { group: self.group, version, kind, leader, members, write_quorum: active.write_quorum }
    }
}

pub(super) fn slots() -> SlotMap {
    SlotMap::new(PARTITIONS).expect("1 to 16384 partitions")
}
