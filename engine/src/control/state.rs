//! The core's replicated state machine: nodes, their incarnations, and the record of each group.
//!
//! A starting process registers and receives a fresh incarnation, which permanently supersedes its node's earlier ones.
//! Groups are formed once all initial nodes have registered: group g is led by node g mod N, and replicated on the
//! following nodes in ring order. After that, groups change through [`Command::Change`]. The planner bases each change
//! on a version of the record, and the change is ignored if that version is stale.
//!
//! A new node registers in the same way, unless it was removed or the cluster is full. The
//! [`roster`](crate::control::types::roster) then decides placement.
//!
//! [`Decision::ReplaceStore`] or a change of voters ends a log, and the next [`CoreConfig`](crate::control::consensus::CoreConfig) continues from
//! the resulting state. For recovery from a single store, see `restored`.
//!
//! # Invariants
//! - C1. An incarnation is assigned only once.
//! - C2. A group's learners are the current incarnations of its nodes that are not members.
//! - C3. An incarnation that was declared dead never becomes current again.
//! - C4. Commands after the end of a log have no effect.
//!
//! # Source
//! `docs/replication.md`, "Configurations".

mod cutover;
mod cuts;
mod forecast;
mod founding;
mod groups;
mod machines;
mod membership;
mod nodes;
mod password;
mod placement;
mod quorums;
mod refill;
mod restored;
mod resuming;
pub(crate) mod update;
mod versions;

use std::collections::BTreeSet;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::base::feature::FeatureVersion;
use crate::base::ids::{GroupId, Incarnation, NodeId, ReplicaId};
use crate::base::planted;
use crate::control::types::journal::{Event, Journal};
use crate::control::types::keyspace::Keyspace;
use crate::control::types::operation::{Decision, Left, Outcome, Refusal};
use crate::control::types::order::Order;
use crate::control::types::passwords::Passwords;
use crate::control::types::record::{ConfigUpdate, Record};
use crate::control::types::reserved::{Change, Write};
use crate::control::types::roster::{NODES_MAX, RegistrationError, Roster};
use crate::protocol::partition::Origin;
use crate::protocol::quorum::seal_quorum;
use crate::quorum::QuorumConfig;
use crate::util::flat::FlatMap;

pub use self::founding::NONCE_HAS_SINK;
pub use self::machines::MachineStatus;
pub use super::types::JUMP;
pub use super::types::birth::Birth;
pub use super::types::command::{Activation, Command};
pub use super::types::record::Planned;
pub use super::types::refusal::MachineError;
pub use super::types::reserved::{ActiveVersion, SINK_ORIGIN_KEY, VOTERS_KEY, restore_operations};
pub use super::types::resumption::{Resumption, Saved};

/// The replicated state of the consistent core. The same commands produce the same state on every core node.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct State {
    birth: Birth,
    nodes: FlatMap<NodeId, Registered>,
    last_incarnation: Incarnation,
    /// Unknown incarnations below this were assigned by a lost core. 0 if the core was never restored.
    horizon: Incarnation,
    /// By ascending id, without those that are retired; empty until all first nodes have registered.
    groups: Vec<Group>,
    keyspace: Keyspace,
    /// Each node's last operation, to deduplicate retries.
    answered: FlatMap<NodeId, Answered>,
    /// Current incarnations that are recorded as down.
    down: BTreeSet<ReplicaId>,
    /// Current incarnations that are recorded as having excessive clock drift.
    off: BTreeSet<ReplicaId>,
    journal: Journal,
    roster: Roster,
    #[serde(default, skip_serializing_if = "Passwords::is_empty")]
    passwords: Passwords,
    /// What has ended the log: the core node whose store is replaced, and the number of the new one.
    replaced: Option<(NodeId, u64)>,
    /// Omitted at version 1, so that old and new builds write the same snapshots.
    #[serde(default, skip_serializing_if = "FeatureVersion::is_v1")]
    feature_version: FeatureVersion,
    /// Set once an operator has changed N, R or W.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    quorum_config: Option<QuorumConfig>,
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    is_balancing_paused: bool,
    /// The splits and merges in progress, by the first group of their partition.
    #[serde(default, skip_serializing_if = "FlatMap::is_empty")]
    cutovers: FlatMap<GroupId, cutover::Cutover>,
    /// Successors get ids from this one on: lower ones may have been given by a core that was lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ids_from: Option<GroupId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    founding: Option<founding::Founding>,
    #[serde(default, skip_serializing_if = "membership::Membership::is_empty")]
    membership: membership::Membership,
    /// The links that are recorded as cut.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    cuts: Vec<(NodeId, NodeId)>,
}

/// The outcome of an incarnation's last operation.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Answered {
    #[serde(rename = "run")]
    replica: ReplicaId,
    number: u64,
    outcome: Outcome,
}

/// A node's latest registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Registered {
    incarnation: Incarnation,
    holder: Holder,
    /// Whether the process has shown the latest write-ahead log of its node.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    has_log: bool,
    /// An earlier incarnation that groups still count, with the nonce of its last process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replaced: Option<(Incarnation, u64)>,
}

/// The owner of a node's latest incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
enum Holder {
    /// The process with this startup nonce, which makes registration idempotent.
    Process(u64),
    /// A process that registered before the core was restored. Its nonce is uncertain.
    Someone,
    /// No process: a placeholder that supersedes an incarnation that was declared dead.
    Nobody,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Group {
    record: Record,
    /// The nodes that shall hold it.
    nodes: Vec<NodeId>,
    /// The one of them that is to take over from a healthy leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    preferred: Option<NodeId>,
    /// The target of its last move of a replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    newest: Option<NodeId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pin: Option<placement::Pin>,
    /// Set if a cutover has created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    origin: Option<Origin>,
    /// Whether the balancer has created it, and so may merge it.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    is_automatic: bool,
}

/// Most events that a node reports at one time.
pub const REPORTS_MAX: usize = 256;

/// The effects of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Applied {
    /// The groups whose records changed, ascending.
    pub changed: Vec<GroupId>,
    /// The incarnation that was registered.
    pub registered: Option<ReplicaId>,
    /// Whether the roster must be sent to the nodes again.
    pub has_roster_changed: bool,
    /// Placeholder incarnations that supersede those just declared dead.
    pub superseded: Vec<ReplicaId>,
    /// How an operation ended.
    pub outcome: Option<Outcome>,
}

/// Whether a group can ever be led again without an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hope {
    /// Its leader lives, or enough members do.
    Some,
    /// Too many members are gone with their data, or membership is uncertain after a restore of the core.
    Lost {
        /// The active members that are gone, including the leader. If membership is uncertain, all known members.
        missing: Vec<ReplicaId>,
    },
}

impl Answered {
    /// Whether this is the operation, or came after it.
    fn is_after(&self, caller: ReplicaId, number: u64) -> bool {
        self.replica == caller && self.number >= number
    }
}

impl State {
    /// Creates the state of a new cluster.
    ///
    /// # Panics
    /// If the numbers do not fit together: see [`Placement::new`](crate::config::Placement::new).
    #[must_use]
    pub fn new(birth: Birth) -> Self {
        assert!(birth.is_valid(), "the numbers do not fit together: {birth:?}");
        Self {
            birth,
            nodes: FlatMap::new(),
            last_incarnation: Incarnation(0),
            horizon: Incarnation(0),
            groups: Vec::new(),
            keyspace: Keyspace::default(),
            answered: FlatMap::new(),
            down: BTreeSet::new(),
            off: BTreeSet::new(),
            journal: Journal::default(),
            roster: Roster::default(),
            passwords: Passwords::default(),
            replaced: None,
            feature_version: FeatureVersion::V1,
            quorum_config: None,
            is_balancing_paused: false,
            cutovers: FlatMap::new(),
            ids_from: None,
            founding: None,
            membership: membership::Membership::default(),
            cuts: Vec::new(),
        }
    }

    /// Applies a command without a timestamp.
    pub fn apply(&mut self, command: &Command) -> Applied {
        self.apply_at(0, command)
    }

    /// Applies a command that was proposed at this time, in milliseconds since the Unix epoch.
    pub fn apply_at(&mut self, at_ms: u64, command: &Command) -> Applied {
        let mut happened = Vec::new();
        let applied = self.carry_out(command, &mut happened);
        happened.into_iter().for_each(|event| self.journal.record(at_ms, event));
        applied
    }

    fn carry_out(&mut self, command: &Command, happened: &mut Vec<Event>) -> Applied {
        // C4.
        if self.replaced.is_some() || (self.next_stores().is_some() && !planted::is(planted::OLD_VOTERS_GO_ON)) {
            return Applied::default();
        }
        let before: Vec<(GroupId, u64)> = self.versions().collect();
        let (mut registered, mut outcome) = (None, None);
        let (known_before, roster_before) = (self.last_incarnation, self.roster.version());
        match command {
            Command::Register { nonce, .. } if FeatureVersion::of_nonce(*nonce) < self.feature_version => {}
            Command::Register { node, nonce, is_cache } => {
                registered = self.register((*node, *nonce), *is_cache, happened).ok();
            }
            Command::Change(changes) => changes.iter().for_each(|change| self.change(change, happened)),
            Command::Activate(activations) => {
                activations.iter().for_each(|activation| self.activate(*activation, happened));
            }
            Command::Observe { down, back, off, right } => {
                self.observe(down, back, happened);
                self.observe_clocks(off, right, happened);
            }
            Command::Operate { caller, number, decision } => {
                (registered, outcome) = self.operate(*caller, *number, decision, happened);
            }
            Command::Barrier { .. } => {}
            Command::Raise { version } => self.raise(*version, happened),
            Command::Place { group, nodes } => {
                if let Some(group) = self.placement_mut(*group) {
                    group.replace_nodes(nodes.clone());
                }
            }
        }
        self.set_learners(happened);
        self.advance_cutovers(happened);
        let is_changed = |(at, group): &(usize, (GroupId, u64))| {
            before.get(*at) != Some(group) && before.binary_search(group).is_err()
        };
        let changed = self.versions().enumerate().filter(is_changed).map(|(_, (group, _))| group).collect();
        let nobodies =
            self.nodes.iter().filter(|(_, known)| known.holder == Holder::Nobody && known.incarnation > known_before);
        let superseded =
            nobodies.map(|(node, known)| ReplicaId { node: *node, incarnation: known.incarnation }).collect();
        let has_roster_changed = self.roster.version() != roster_before;
        Applied { changed, registered, has_roster_changed, superseded, outcome }
    }

    fn versions(&self) -> impl Iterator<Item = (GroupId, u64)> {
        self.groups.iter().map(|group| (group.id(), group.record.version()))
    }

    // ---- queries ----

    /// Returns the bootstrap parameters.
    #[must_use]
    pub fn birth(&self) -> &Birth {
        &self.birth
    }

    /// Returns what has ended the log, if anything has: the core node whose store is replaced, and the number of the new one.
    #[must_use]
    pub fn replaced(&self) -> Option<(NodeId, u64)> {
        self.replaced
    }

    /// Returns the initial state of the next configuration's log.
    #[must_use]
    pub fn carried_over(&self) -> Self {
        let mut state = Self { replaced: None, ..self.clone() };
        state.membership.begin_config();
        state
    }

    /// Returns a node's latest incarnation, if it registered with this nonce.
    #[must_use]
    pub fn registered(&self, node: NodeId, nonce: u64) -> Option<ReplicaId> {
        let known = self.nodes.get(&node).filter(|known| self.is_held_by(known.holder, nonce))?;
        Some(ReplicaId { node, incarnation: known.incarnation })
    }

    /// Returns each node's latest incarnation, except those declared dead.
    pub fn incarnations(&self) -> impl Iterator<Item = ReplicaId> {
        self.nodes.keys().filter_map(|node| self.current(*node))
    }

    /// Returns a node's latest incarnation, unless it was declared dead.
    #[must_use]
    pub fn current(&self, node: NodeId) -> Option<ReplicaId> {
        let known = self.nodes.get(&node).filter(|known| known.holder != Holder::Nobody)?;
        Some(ReplicaId { node, incarnation: known.incarnation })
    }

    /// Returns a node's latest incarnation, which may be a placeholder that no process holds. All earlier ones are
    /// gone.
    #[must_use]
    pub fn latest(&self, node: NodeId) -> Option<ReplicaId> {
        self.nodes.get(&node).map(|known| ReplicaId { node, incarnation: known.incarnation })
    }

    /// Returns the outcome of an operation, if it is the caller's latest.
    #[must_use]
    pub fn outcome(&self, caller: ReplicaId, number: u64) -> Option<&Outcome> {
        let answered = self.answered.get(&caller.node)?;
        ((answered.replica, answered.number) == (caller, number)).then_some(&answered.outcome)
    }

    /// Returns the current incarnations that are recorded as down.
    #[must_use]
    pub fn down(&self) -> &BTreeSet<ReplicaId> {
        &self.down
    }

    /// Returns the current incarnations that are recorded as having excessive clock drift.
    #[must_use]
    pub fn off(&self) -> &BTreeSet<ReplicaId> {
        &self.off
    }

    /// Returns the event stream.
    #[must_use]
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Returns the nodes' addresses and membership status.
    #[must_use]
    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Returns whether a node is draining, or `None` if it is not in the cluster.
    #[must_use]
    pub fn is_draining(&self, node: NodeId) -> Option<bool> {
        self.nodes.contains_key(&node).then(|| self.roster.draining().contains(&node))
    }

    /// Returns why this registration would be refused, if it would.
    #[must_use]
    pub fn registration_error(&self, node: NodeId, is_cache: bool) -> Option<RegistrationError> {
        if self.roster.removed().contains(&node) {
            return Some(RegistrationError::Removed);
        }
        let is_founder = self.groups.is_empty() && self.birth.nodes.contains(&node);
        if is_cache && (is_founder || self.groups.iter().any(|group| group.nodes.contains(&node))) {
            return Some(RegistrationError::Holds);
        }
        // The node limit never excludes an initial node.
        let is_known = self.nodes.contains_key(&node) || self.birth.nodes.contains(&node);
        (!is_known && self.nodes.len() >= NODES_MAX).then_some(RegistrationError::Full)
    }

    /// Returns how many groups a node leads and holds.
    #[must_use]
    pub fn left(&self, node: NodeId) -> Left {
        let records = || self.groups.iter().map(|group| &group.record);
        let led = records().filter(|record| record.active().leader == node).count();
        let is_held = |record: &&Record| {
            let pending = record.pending().map(|change| &change.config);
            record.active().has_node(node) || pending.is_some_and(|config| config.has_node(node))
        };
        Left { led, held: records().filter(is_held).count() }
    }

    /// Resets the journal.
    #[cfg(feature = "testing")]
    pub(crate) fn forget_events(&mut self) {
        self.journal = Journal::default();
    }

    /// Returns the keys that the core keeps.
    #[must_use]
    pub fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// Whether this is its node's current incarnation.
    #[must_use]
    pub fn is_current(&self, replica: ReplicaId) -> bool {
        self.current(replica.node) == Some(replica)
    }

    /// Returns the groups; none until they are formed.
    pub fn groups(&self) -> impl ExactSizeIterator<Item = &Record> {
        self.groups.iter().map(|group| &group.record)
    }

    /// Returns the record of a group, once it is formed.
    #[must_use]
    pub fn group(&self, group: GroupId) -> Option<&Record> {
        self.placement(group).map(|group| &group.record)
    }

    /// Returns the nodes that shall hold a group.
    #[must_use]
    pub fn nodes_of(&self, group: GroupId) -> &[NodeId] {
        self.placement(group).map_or(&[], |group| &group.nodes)
    }

    /// Returns a group's configuration update. An uncertain group has none until a salvage begins.
    #[must_use]
    pub fn config_update(&self, group: GroupId) -> Option<ConfigUpdate> {
        let is_announced = |record: &&Record| !record.is_uncertain() || record.pending().is_some();
        self.group(group).filter(is_announced).map(Record::config_update)
    }

    /// Returns whether a group can get a leader without the incarnations that are known to be gone.
    #[must_use]
    pub fn hope(&self, group: GroupId) -> Hope {
        let Some(record) = self.group(group) else { return Hope::Some };
        let active = record.active();
        let replicas = active.members.iter().filter_map(|member| member.replica());
        if record.is_uncertain() {
            return Hope::Lost { missing: replicas.collect() };
        }
        let missing: Vec<ReplicaId> = replicas.filter(|replica| !self.is_current(*replica)).collect();
        let need = seal_quorum(active.members.len(), active.write_quorum);
        let is_led = missing.iter().all(|replica| replica.node != active.leader);
        if is_led || active.members.len() - missing.len() >= need { Hope::Some } else { Hope::Lost { missing } }
    }

    // ---- commands ----

    /// Executes an operation, unless it is a duplicate or its caller is no longer current. Returns the incarnation that it has
    /// registered, or its outcome.
    fn operate(
        &mut self,
        caller: ReplicaId,
        number: u64,
        decision: &Decision,
        happened: &mut Vec<Event>,
    ) -> (Option<ReplicaId>, Option<Outcome>) {
        let is_repeated = self.answered.get(&caller.node).is_some_and(|known| known.is_after(caller, number));
        let result = match Change::decode(decision, number, self.rules()) {
            Change::Resume(resumption) => return (self.resume(resumption, happened), None),
            Change::RestoreKeys(page) => {
                page.into_iter().for_each(|page| self.restore_keys(page, happened));
                return (None, Some(Outcome::Reported));
            }
            _ if is_repeated || !self.is_current(caller) => return (None, None),
            Change::Locate(location) => Ok(self.locate(caller.node, location)),
            Change::AssignId { token } => self.assign_id(token),
            Change::SetVoters { key, next } => self.change_voters(key, next, happened),
            Change::SetPassword { key, change } => Ok(self.change_password(caller.node, key, change, happened)),
            Change::AcceptLoss(losses) => Ok(self.accept_losses(losses, happened)),
            Change::Finalize(version, write) => self.finalize(version).and_then(|()| self.store(write, happened)),
            Change::Place(Ok(Order::Drain { node, targets })) if self.feature_version >= FeatureVersion::V7 => {
                self.drain(node, true, &targets, happened).map(Outcome::Draining).map_err(Refusal::from)
            }
            Change::Place(order) => {
                order.and_then(|order| self.execute(order, happened)).map(|()| Outcome::Reported).map_err(Refusal::from)
            }
            Change::SetUser(write) => self.set_user(write, happened),
            Change::Activate { name, version, write } => {
                self.check_activation(name, version).and_then(|()| self.store(write, happened))
            }
            Change::Configure(config, write) => {
                self.configure(config).map_err(Refusal::from).and_then(|()| self.store(write, happened))
            }
            Change::SetKey(write) => self.store(write, happened),
            Change::DeleteKey { key, expected } => self.delete(key, expected, happened),
            Change::Report(events) => {
                happened.extend(events.iter().take(REPORTS_MAX).filter(|event| event.is_report()).cloned());
                Ok(Outcome::Reported)
            }
            Change::Announce(listeners) => {
                self.roster.announce(caller.node, listeners);
                Ok(Outcome::Announced)
            }
            Change::Drain { node, is_wanted } => {
                self.drain(node, is_wanted, &[], happened).map(Outcome::Draining).map_err(Refusal::from)
            }
            Change::Remove(node) => {
                self.remove(node, happened).map(|()| Outcome::Removed { node }).map_err(Refusal::from)
            }
            Change::ReplaceStore { node, store } => {
                self.replaced = Some((node, store));
                happened.push(Event::StoreReplaced { node });
                Ok(Outcome::StoreReplaced { node })
            }
        };
        let outcome = result.unwrap_or_else(Outcome::Refused);
        self.answered.insert(caller.node, Answered { replica: caller, number, outcome: outcome.clone() });
        (None, Some(outcome))
    }

    fn set_user(&mut self, write: Write<'_>, happened: &mut Vec<Event>) -> Result<Outcome, Refusal> {
        let rules = self.keyspace.changed_user(write.key, write.value)?;
        self.store(Write { value: &rules, ..write }, happened)
    }

    fn store(
        &mut self,
        Write { key, value, expected }: Write<'_>,
        happened: &mut Vec<Event>,
    ) -> Result<Outcome, Refusal> {
        let version = self.keyspace.set(key, value, expected)?;
        happened.push(Event::Stored { key: key.to_owned(), version });
        Ok(Outcome::Stored { version })
    }

    fn delete(&mut self, key: &str, expected: Option<u64>, happened: &mut Vec<Event>) -> Result<Outcome, Refusal> {
        let was_there = self.keyspace.delete(key, expected)?;
        happened.extend(was_there.then(|| Event::Stored { key: key.to_owned(), version: 0 }));
        Ok(Outcome::Deleted { was_there })
    }
}

impl Serialize for State {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Not recursion: this calls the inherent function that serde derives.
        Self::serialize(self, serializer)
    }
}

/// Validates the state, since it comes from the network or a file.
impl<'de> Deserialize<'de> for State {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let state = Self::deserialize(deserializer)?;
        state.check().map_err(D::Error::custom)?;
        Ok(state)
    }
}

impl State {
    /// Returns the first inconsistency.
    fn check(&self) -> Result<(), &'static str> {
        let Self { nodes, last_incarnation, horizon, groups, .. } = self;
        if horizon > last_incarnation || nodes.values().any(|known| known.incarnation > *last_incarnation) {
            Err("a run is later than the last one")
        } else if !groups.is_empty() && !self.covers_all_slots() {
            Err("some groups are missing")
        } else if !groups.iter().all(|group| group.record.is_sound(group.id(), group.slots()))
            || !self.are_cutovers_sound()
        {
            Err("the record of a group does not fit together")
        } else if !self.journal.is_sound() {
            Err("the stream of events has gaps")
        } else if self.roster.removed().iter().any(|node| nodes.contains_key(node)) {
            Err("a node is registered that was taken out")
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests;
