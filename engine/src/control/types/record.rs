//! The core's record of one group: its active configuration and any pending change.
//!
//! ```text
//!              takeover, live, loss                  activate(f), f still pending
//!   active e ─────────────────────▶ active e, pending f ──────────────────────▶ active f
//!                                        │   ▲
//!                                        └───┘ superseded by a later change g > f
//! ```
//!
//! A pending change has no effect on the replicas by itself. Its leader first transfers the log, and requests
//! activation once W of the new members hold it. Nothing else can alter the active configuration meanwhile, so that
//! remains the one to seal (the *target*) for as long as the change can succeed.
//!
//! After the core is restored, the recorded configuration may not be the active one. Only salvages can then begin,
//! until one is activated.
//!
//! # Invariants
//! - R1. Each epoch is assigned to one change, and epochs only increase.
//! - R2. A live change starts from the active configuration and keeps its leader.
//! - R3. The loss generation increases only on activation: by one for a loss, and by [`JUMP`] for a salvage.
//!
//! # Source
//! `docs/replication.md`, "Configurations" and "Accepted loss". Vertical Paxos II (Lamport, Malkhi and Zhou 2009,
//! section 4), with activation.

use serde::{Deserialize, Serialize};

use crate::base::ids::{Epoch, GroupId, NodeId, ReplicaId};
use crate::base::planted::{self, rule};
use crate::base::slots::SlotRange;
use crate::config::{GroupConfig, MEMBERS_MAX, Member};
use crate::control::types::JUMP;

/// A group's active configuration, pending change and learners.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Record {
    active: GroupConfig,
    pending: Option<Change>,
    /// The epoch of the next change.
    next: Epoch,
    /// Whether a lost core may have activated a later configuration.
    is_uncertain: bool,
    /// Replicas that shall copy the log without being counted, until their leader asks to count them.
    learners: Vec<ReplicaId>,
    version: u64,
}

/// A proposed configuration that awaits activation.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Change {
    /// The new configuration.
    pub config: GroupConfig,
    /// How its leader obtains the log.
    pub kind: ChangeKind,
}

/// How the leader of a change obtains a log with all committed entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ChangeKind {
    /// It seals members of the active configuration and adopts the best of their logs.
    Takeover,
    /// It already leads the active configuration, and keeps its own log.
    Live,
    /// Too many members are permanently gone. It seals every member common to the active and new configurations, and
    /// adopts the best log. An operator has accepted the loss of entries that none of them holds.
    Loss,
    /// The core was restored, so membership is uncertain. The new members are all replicas that may hold the group; it
    /// seals them all and adopts the best log. An operator has accepted the loss of entries that none of them holds.
    Salvage,
}

/// A change of one group, decided on one version of its record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Planned {
    /// The group.
    pub group: GroupId,
    /// The record version that it is based on. The change is ignored if that is stale.
    pub version: u64,
    /// How the leader obtains the log.
    pub kind: ChangeKind,
    /// The new leader.
    pub leader: NodeId,
    /// The new members.
    pub members: Vec<Member>,
    /// How many of them must hold a write.
    pub write_quorum: usize,
}

/// A group's configuration update, sent by the core to the nodes. The highest version wins.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ConfigUpdate {
    /// Grows with every change of the record.
    pub version: u64,
    /// The configuration that is active.
    pub active: GroupConfig,
    /// The pending change, if any.
    pub pending: Option<Change>,
    /// Replicas that copy the log without being counted.
    pub learners: Vec<ReplicaId>,
}

/// A request to the core from a replica, usually the current or incoming leader, retried until [`ConfigUpdate`] answers it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Ask {
    /// Enough members hold the log: activate the change to this epoch.
    Activate {
        /// The epoch of the change.
        epoch: Epoch,
    },
    /// A learner has caught up: make it a member, replacing any other incarnation of its node.
    ///
    /// With the epoch of a pending takeover, it only reports that its leader is still sending that member a snapshot.
    /// A member that names itself asks to become a learner, so that it may free its replica.
    Promote {
        /// The epoch that the sender leads.
        epoch: Epoch,
        /// The learner.
        learner: ReplicaId,
    },
    /// Members have promised a later epoch, so a new one is needed to go on: with the same members.
    Renew {
        /// The active epoch, which the sender leads.
        epoch: Epoch,
    },
    /// The best log cannot be fetched: let the member that holds it take over instead. A candidate that has panicked names
    /// itself, to begin again.
    HandOver {
        /// The epoch of the change.
        epoch: Epoch,
        /// The node with the best log.
        to: NodeId,
    },
}

/// Why a change was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError {
    /// Another configuration is active by now.
    #[error("epoch {asked} is not active; the active epoch is {active}")]
    NotActive {
        /// The epoch that the change was based on.
        asked: Epoch,
        /// The active epoch.
        active: Epoch,
    },
    /// Only the active leader may request a live change.
    #[error("{caller:?} does not lead the active configuration")]
    NotLeader {
        /// The requester.
        caller: ReplicaId,
    },
    /// The core was restored and the active configuration is uncertain. An operator must accept a possible loss.
    #[error("the active configuration is unknown after a core restore; run `quorate core accept-loss`")]
    Uncertain,
    /// A salvage was requested, but the active configuration is known.
    #[error("the active configuration is known, so there is nothing to salvage")]
    Certain,
    /// The new leader is none of the new members, there are more than [`MEMBERS_MAX`], or the write quorum does not fit their
    /// number.
    #[error("invalid configuration: {members} members, write quorum {write_quorum}, leader {leader}")]
    Invalid {
        /// How many members.
        members: usize,
        /// The write quorum.
        write_quorum: usize,
        /// The proposed leader.
        leader: NodeId,
    },
}

impl Ask {
    /// Whether its sender asks to become a learner.
    pub(crate) fn is_demotion(self, from: ReplicaId) -> bool {
        matches!(self, Self::Promote { learner, .. } if learner == from)
    }
}

impl ConfigUpdate {
    /// Whether any incarnation of a node holds the group, or is to.
    pub(crate) fn names_node(&self, node: NodeId) -> bool {
        self.active.has_node(node)
            || self.pending.as_ref().is_some_and(|change| change.config.has_node(node))
            || self.learners.iter().any(|learner| learner.node == node)
    }
}

impl Record {
    /// Creates the record of a group whose first configuration is active from the beginning: nothing was written before.
    #[must_use]
    pub fn new(first: GroupConfig) -> Self {
        let next = Epoch(first.epoch.0 + 1);
        Self { active: first, pending: None, next, is_uncertain: false, learners: Vec::new(), version: 1 }
    }

    /// Creates the record of a group that takes slots from `sources`, with the members of the first of them. Its epochs are
    /// greater than theirs, so fencing tokens keep growing.
    pub(in crate::control) fn succeeding(sources: &[&Self], group: GroupId, slots: SlotRange) -> Self {
        let epoch = sources.iter().map(|source| source.next).max().expect("a successor has a source");
        let (first, is_uncertain) =
            (GroupConfig { group, slots, epoch, ..sources[0].active.clone() }, sources[0].is_uncertain);
        let version = sources.iter().map(|source| source.version + 1).max().unwrap_or(1);
        Self { is_uncertain, version, ..Self::new(first) }
    }

    /// Has the leader go on in another epoch with the same members, which supersedes any other change.
    pub(in crate::control) fn renew(&mut self) -> Option<Epoch> {
        let GroupConfig { epoch, members, write_quorum, .. } = self.active.clone();
        self.change_live(epoch, self.active.leader_replica()?, members, write_quorum).ok()
    }

    /// Returns the configuration update to send to the nodes.
    #[must_use]
    pub fn config_update(&self) -> ConfigUpdate {
        ConfigUpdate {
            version: self.version,
            active: self.active.clone(),
            pending: self.pending.clone(),
            learners: self.learners.clone(),
        }
    }

    /// Returns the version of the record: it grows with every change.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the active configuration.
    #[must_use]
    pub fn active(&self) -> &GroupConfig {
        &self.active
    }

    /// Whether another configuration may be active, as the core was restored since.
    #[must_use]
    pub fn is_uncertain(&self) -> bool {
        self.is_uncertain
    }

    /// Returns the pending change.
    #[must_use]
    pub fn pending(&self) -> Option<&Change> {
        self.pending.as_ref()
    }

    /// Returns the learners.
    #[must_use]
    pub fn learners(&self) -> &[ReplicaId] {
        &self.learners
    }

    /// Replaces the learners.
    pub fn set_learners(&mut self, learners: Vec<ReplicaId>) {
        if self.learners != learners {
            self.learners = learners;
            self.version += 1;
        }
    }

    /// Begins a takeover by `leader` with these members, superseding any pending change.
    ///
    /// # Errors
    /// The new configuration is invalid, or the active one is uncertain.
    pub fn take_over(
        &mut self,
        leader: NodeId,
        members: Vec<Member>,
        write_quorum: usize,
    ) -> Result<Epoch, ChangeError> {
        self.begin(ChangeKind::Takeover, leader, members, write_quorum)
    }

    /// Begins a possibly lossy recovery from these members, superseding any pending change. Active members that are not
    /// listed must be permanently dead.
    ///
    /// # Errors
    /// The new configuration is invalid, or the active one is uncertain.
    pub fn accept_loss(
        &mut self,
        leader: NodeId,
        members: Vec<Member>,
        write_quorum: usize,
    ) -> Result<Epoch, ChangeError> {
        self.begin(ChangeKind::Loss, leader, members, write_quorum)
    }

    /// Begins a recovery from these members after a restore of the core, superseding any pending salvage. No other
    /// replica may continue.
    ///
    /// # Errors
    /// The new configuration is invalid, or the active one is certain.
    pub fn salvage(&mut self, leader: NodeId, members: Vec<Member>, write_quorum: usize) -> Result<Epoch, ChangeError> {
        self.begin(ChangeKind::Salvage, leader, members, write_quorum)
    }

    /// Begins a membership change under the leader of the active epoch `epoch`.
    ///
    /// # Errors
    /// Another epoch is active, `caller` does not lead it, or the new configuration is invalid.
    pub fn change_live(
        &mut self,
        epoch: Epoch,
        caller: ReplicaId,
        members: Vec<Member>,
        write_quorum: usize,
    ) -> Result<Epoch, ChangeError> {
        if planted::is(rule::LIVE_FROM_ACTIVE) {
            return self.begin(ChangeKind::Live, caller.node, members, write_quorum);
        }
        if self.active.epoch != epoch {
            return Err(ChangeError::NotActive { asked: epoch, active: self.active.epoch });
        }
        if self.active.leader_replica() != Some(caller) {
            return Err(ChangeError::NotLeader { caller });
        }
        self.begin(ChangeKind::Live, caller.node, members, write_quorum)
    }

    /// Activates the change to `epoch`; returns whether that epoch is active now. If not, a later change has superseded it.
    pub fn activate(&mut self, epoch: Epoch) -> bool {
        if let Some(change) = self.pending.take_if(|change| change.config.epoch == epoch) {
            (self.active, self.is_uncertain) = (change.config, false);
            self.learners.retain(|learner| !self.active.counts(*learner));
            self.version += 1;
        }
        self.active.epoch == epoch
    }

    /// Marks the record uncertain after a restore, and skips the epochs and versions that the lost core may have used.
    pub(in crate::control) fn restore(&mut self) {
        (self.pending, self.is_uncertain) = (None, true);
        self.next = Epoch(self.next.0.saturating_add(JUMP));
        self.version = self.version.saturating_add(JUMP);
    }

    /// Raises the version after a member is declared dead, so that the nodes get an update.
    pub(in crate::control) fn note_dead(&mut self) {
        self.version += 1;
    }

    /// Whether the parts of a record that was read fit together: it is that of the group, and R1 and R3 hold.
    pub(in crate::control) fn is_sound(&self, group: GroupId, slots: SlotRange) -> bool {
        let is_of_group = |config: &GroupConfig| (config.group, config.slots) == (group, slots);
        let follows = |change: &Change| {
            let epoch = change.config.epoch;
            let is_later = self.active.epoch < epoch && epoch < self.next;
            let is_of_kind =
                self.allows(change.kind).is_ok() && change.config.loss_gen == self.loss_gen_after(change.kind);
            is_of_group(&change.config) && is_later && is_of_kind
        };
        is_of_group(&self.active) && self.active.epoch < self.next && self.pending.as_ref().is_none_or(follows)
    }

    /// Whether a change of this kind can begin now.
    fn allows(&self, kind: ChangeKind) -> Result<(), ChangeError> {
        match (self.is_uncertain, kind) {
            (true, ChangeKind::Salvage) => Ok(()),
            (true, ChangeKind::Takeover | ChangeKind::Live | ChangeKind::Loss) => Err(ChangeError::Uncertain),
            (false, ChangeKind::Salvage) => Err(ChangeError::Certain),
            (false, ChangeKind::Takeover | ChangeKind::Live | ChangeKind::Loss) => Ok(()),
        }
    }

    /// Returns the loss generation once a change of this kind is active.
    fn loss_gen_after(&self, kind: ChangeKind) -> u64 {
        let losses = match kind {
            ChangeKind::Takeover | ChangeKind::Live => 0,
            ChangeKind::Loss => 1,
            ChangeKind::Salvage => JUMP,
        };
        self.active.loss_gen.saturating_add(losses)
    }

    fn begin(
        &mut self,
        kind: ChangeKind,
        leader: NodeId,
        mut members: Vec<Member>,
        write_quorum: usize,
    ) -> Result<Epoch, ChangeError> {
        self.allows(kind)?;
        members.sort_by_key(|member| member.node);
        let is_led = members.iter().any(|member| member.node == leader);
        let is_unique = members.windows(2).all(|pair| pair[0].node != pair[1].node);
        let is_countable = members.len() <= MEMBERS_MAX && (1..=members.len()).contains(&write_quorum);
        if !is_led || !is_unique || !is_countable {
            return Err(ChangeError::Invalid { members: members.len(), write_quorum, leader });
        }
        let epoch = match &self.pending {
            Some(pending) if planted::is(planted::common::EPOCH_REUSED) => pending.config.epoch,
            Some(_) | None => self.next,
        };
        assert!(epoch > self.active.epoch, "R1: {epoch} follows {}", self.active.epoch);
        self.next = self.next.max(Epoch(epoch.0 + 1));
        let (GroupConfig { group, slots, .. }, loss_gen) = (&self.active, self.loss_gen_after(kind));
        let (group, slots) = (*group, *slots);
        let config = GroupConfig { group, slots, epoch, loss_gen, leader, members, write_quorum };
        self.pending = Some(Change { config, kind });
        self.version += 1;
        Ok(epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::Incarnation;
    use crate::base::slots::SlotMap;

    fn member(node: u16) -> Member {
        Member { node: NodeId(node), incarnation: Some(Incarnation(1)) }
    }

    fn replica(node: u16) -> ReplicaId {
        ReplicaId { node: NodeId(node), incarnation: Incarnation(1) }
    }

    fn record() -> Record {
        Record::new(GroupConfig {
            group: GroupId(0),
            slots: SlotMap::new(1).expect("in range").slots_of(GroupId(0)),
            epoch: Epoch(1),
            loss_gen: 0,
            leader: NodeId(1),
            members: vec![member(1), member(2), member(3)],
            write_quorum: 2,
        })
    }

    #[test]
    fn a_change_is_active_when_its_leader_says_so_and_none_superseded_it() {
        let mut record = record();
        let members = record.active().members.clone();
        let first = record.take_over(NodeId(2), members.clone(), 2).expect("valid");
        assert_eq!(record.active().epoch, Epoch(1));
        let second = record.take_over(NodeId(3), members, 2).expect("valid");
        assert!(second > first);
        assert!(!record.activate(first), "superseded");
        assert!(record.activate(second));
        assert!(record.activate(second), "said twice");
        assert_eq!((record.active().leader, record.pending()), (NodeId(3), None));
    }

    #[test]
    fn a_live_change_is_for_the_leader_of_the_active_epoch_alone() {
        let mut record = record();
        let members = vec![member(1), member(2), member(4)];
        let error = record.change_live(Epoch(1), replica(2), members.clone(), 2).expect_err("it does not lead");
        assert_eq!(error, ChangeError::NotLeader { caller: replica(2) });
        let restarted = ReplicaId { incarnation: Incarnation(2), ..replica(1) };
        assert!(
            record.change_live(Epoch(1), restarted, members.clone(), 2).is_err(),
            "another incarnation of its node"
        );
        let taken = record.take_over(NodeId(2), record.active().members.clone(), 2).expect("valid");
        assert!(record.activate(taken));
        let error = record.change_live(Epoch(1), replica(1), members, 2).expect_err("it was deposed");
        assert_eq!(error, ChangeError::NotActive { asked: Epoch(1), active: taken });
    }

    #[test]
    fn a_loss_counts_once_it_is_active_and_only_then() {
        let mut record = record();
        let members = vec![member(2)];
        let superseded = record.accept_loss(NodeId(2), members.clone(), 1).expect("valid");
        let second = record.accept_loss(NodeId(2), members, 1).expect("valid");
        assert!(!record.activate(superseded));
        assert_eq!((record.active().loss_gen, record.pending().map(|change| change.config.loss_gen)), (0, Some(1)));
        assert!(record.activate(second));
        let later = record.take_over(NodeId(2), vec![member(2)], 1).expect("valid");
        assert!(record.activate(later));
        assert_eq!(record.active().loss_gen, 1);
    }

    #[test]
    fn learners_end_when_they_are_counted() {
        let mut record = record();
        let before = record.config_update().version;
        record.set_learners(vec![replica(4)]);
        assert!(record.config_update().version > before);
        let members = vec![member(1), member(2), member(4)];
        let epoch = record.change_live(Epoch(1), replica(1), members, 2).expect("valid");
        assert_eq!(record.learners(), [replica(4)]);
        assert!(record.activate(epoch));
        assert!(record.learners().is_empty());
    }

    #[test]
    fn what_is_no_configuration_is_refused() {
        let mut record = record();
        let error = record.take_over(NodeId(4), vec![member(1), member(2)], 2).expect_err("4 is no member");
        assert_eq!(error.to_string(), "invalid configuration: 2 members, write quorum 2, leader 4");
        assert!(record.take_over(NodeId(1), vec![member(1), member(1)], 1).is_err());
        assert!(record.take_over(NodeId(1), vec![member(1), member(2)], 3).is_err());
        let crowd = |count| (1..=count).map(member).collect::<Vec<_>>();
        assert!(record.take_over(NodeId(1), crowd(16), 8).is_err(), "more members than replicas can count");
        assert_eq!(record.pending(), None);
        assert!(record.take_over(NodeId(1), crowd(15), 8).is_ok());
    }
}
