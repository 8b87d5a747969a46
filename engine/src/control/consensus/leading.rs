//! The duties of the core's leader (K2, K3).

use std::collections::BTreeSet;

use super::{Core, CoreSettings, CoreStore, Entry, Role};
use crate::base::feature::FeatureVersion;
use crate::base::ids::{GroupId, NodeId, ReplicaId};
use crate::base::time::Instant;
use crate::control::policy::detector::Detector;
use crate::control::policy::planner::Planner;
use crate::control::state::{Activation, Command, Planned, State};
use crate::control::types::record::Ask;
use crate::util::flat::FlatMap;

/// A read of a key that the core keeps.
pub(super) struct Read {
    pub(super) from: ReplicaId,
    pub(super) number: u64,
    pub(super) key: String,
}

/// The leader's volatile state, which its successor does not need.
pub(super) struct Leadership {
    pub(super) round: u32,
    pub(super) planner: Planner,
    /// Whether the last plan was empty, and the next will be too unless one of its inputs changes.
    is_settled: bool,
    /// What lies undecided in its log (K2).
    pub(super) proposed: BTreeSet<Proposal>,
    /// Promotion requests, batched until the round ends. Each proposal costs a commit of the core, and clients notice
    /// many of them.
    pub(super) learners: FlatMap<GroupId, (ReplicaId, Ask)>,
    /// Activations that wait for those in the log, so that the many of one takeover are written down together.
    pub(super) activations: FlatMap<GroupId, Activation>,
    /// Until when the first of them waits for the others. Those would lose a round trip and a write behind it.
    pub(super) gathers_until: Option<Instant>,
    /// The groups whose leader has exited, and whose candidates are about to request activation.
    pub(super) awaited: BTreeSet<GroupId>,
    /// Reads that wait for the barrier in the log, and those that came after it was proposed.
    pub(super) reads: [Vec<Read>; 2],
}

impl Leadership {
    /// Whether activations wait, and none are undecided (K2).
    pub(super) fn can_activate(&self) -> bool {
        !self.activations.is_empty() && self.gathers_until.is_none() && !self.proposed.contains(&Proposal::Activations)
    }
}

/// The key by which proposals are deduplicated.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Proposal {
    Registration(NodeId, u64),
    Activations,
    Change(GroupId, u64),
    Operation(ReplicaId, u64),
    /// Accompanies an operation that may change where replicas are.
    Placement(ReplicaId, u64),
    Observation,
}

impl<S: CoreStore> Core<S> {
    pub(super) fn advance_role(&mut self, now: Instant) {
        match (self.consensus.leads(), &self.role) {
            (_, Role::Replaced | Role::Demoted) => (),
            (None, Role::Follower | Role::Leader(_)) => self.role = Role::Follower,
            (Some(round), Role::Leader(leadership)) if leadership.round == round => (),
            (Some(round), Role::Follower | Role::Leader(_)) => self.become_leader(round, now),
        }
    }

    fn become_leader(&mut self, round: u32, now: Instant) {
        let mut planner = Planner::new(self.settings.patience);
        planner.inherit(self.state.as_ref(), now);
        self.needs_planning = true;
        self.balancer.restart();
        let (proposed, learners, activations) = (BTreeSet::new(), FlatMap::new(), FlatMap::new());
        let (gathers_until, awaited, reads) = Default::default();
        let leadership = Leadership {
            round,
            planner,
            is_settled: false,
            proposed,
            learners,
            activations,
            gathers_until,
            awaited,
            reads,
        };
        self.role = Role::Leader(Box::new(leadership));
        self.inform_planner();
        if let Some(state) = &self.state {
            state.incarnations().for_each(|replica| self.detector.expect(replica, now));
        }
        if self.consensus.end() == 0 {
            self.consensus.propose(Entry::Birth(self.settings.birth.clone()));
        }
    }

    /// Proposes to raise the version of an [outdated cluster](crate::control::upgrade), if this node leads. It waits until its whole
    /// log is applied, which may end in a finalization.
    pub fn raise_version(&mut self, now: Instant) {
        if self.is_leader() && self.consensus.end() == self.applied && self.state().is_some_and(State::is_outdated) {
            self.consensus.propose(self.wall.stamp(now, Command::Raise { version: FeatureVersion::LATEST }));
            self.advance(now);
        }
    }

    /// Proposes a command of the simulator, if this node leads.
    #[cfg(feature = "testing")]
    pub(crate) fn inject(&mut self, now: Instant, command: Command) {
        if self.is_leader() && self.state.is_some() {
            self.consensus.propose(self.wall.stamp(now, command));
            self.advance(now);
        }
    }

    /// Passes the batched promotion requests to the planner, if this node leads.
    pub(super) fn note_learners(&mut self) {
        let Role::Leader(leadership) = &mut self.role else { return };
        for (group, (from, ask)) in core::mem::take(&mut leadership.learners) {
            leadership.planner.note(from, group, ask);
        }
    }

    /// Proposes what the planner wants changed, if this core node leads. Returns whether it has planned.
    pub(super) fn plan_groups(&mut self, now: Instant) -> bool {
        let (has_changed, hears_majority) = (core::mem::take(&mut self.needs_planning), self.hears_majority(now));
        let (Role::Leader(leadership), Some(state)) = (&mut self.role, &self.state) else { return false };
        let Leadership { planner, proposed, is_settled, awaited, .. } = &mut **leadership;
        *is_settled &= !has_changed && !planner.has_requests();
        if !hears_majority || state.is_outdated() {
            return false;
        }
        let observed = observe(state, &self.detector, now);
        if *is_settled && observed.is_none() {
            debug_assert!(planner.is_settled(state, &self.detector), "a change has not set `needs_planning`");
            return false;
        }
        if let Some(observed) = observed.filter(|_| proposed.insert(Proposal::Observation)) {
            self.consensus.propose(self.wall.stamp(now, observed));
        }
        let is_proposed = |planned: &Planned| proposed.contains(&Proposal::Change(planned.group, planned.version));
        let plan = planner.plan_except(state, &self.detector, now, is_proposed);
        proposed.extend(plan.iter().map(|planned| Proposal::Change(planned.group, planned.version)));
        let has_lost_leader = |group: &GroupId| {
            state.group(*group).is_some_and(|record| self.detector.has_exited(record.active().leader))
        };
        awaited.extend(plan.iter().map(|planned| planned.group).filter(has_lost_leader));
        *is_settled = proposed.is_empty() && planner.is_settled(state, &self.detector);
        if !plan.is_empty() {
            self.consensus.propose(self.wall.stamp(now, Command::Change(plan)));
        }
        true
    }

    /// Whether this node hears from a majority of the core, itself included. After a partition, a node can become
    /// leader before it receives heartbeats again.
    #[must_use]
    pub fn hears_majority(&self, now: Instant) -> bool {
        let CoreSettings { me, nodes, .. } = &self.settings;
        let heard = nodes.iter().filter(|node| *node == me || self.detector.is_heard(**node, now)).count();
        2 * heard > nodes.len()
    }
}

/// Returns what has changed about who is down, and whose clock is off, if anything.
pub(crate) fn observe(state: &State, detector: &Detector, now: Instant) -> Option<Command> {
    let is_down = |replica: &ReplicaId| state.down().contains(replica);
    let changed = state.incarnations().filter(|replica| detector.is_suspected(*replica, now) != is_down(replica));
    let (back, down): (Vec<ReplicaId>, Vec<ReplicaId>) = changed.partition(is_down);
    let clocks = detector.clocks_off(now);
    // Of one that is not heard, nothing is known about its clock.
    let right =
        state.off().iter().filter(|replica| detector.is_heard(replica.node, now) && !clocks.contains_key(replica));
    let right: Vec<ReplicaId> = right.copied().collect();
    let off: Vec<(ReplicaId, i64)> = clocks.into_iter().filter(|(replica, _)| !state.off().contains(replica)).collect();
    let has_changed = !down.is_empty() || !back.is_empty() || !off.is_empty() || !right.is_empty();
    has_changed.then_some(Command::Observe { down, back, off, right })
}
