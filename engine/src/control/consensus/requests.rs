//! Handles requests from nodes: registrations, group changes, operations and reads.
//!
//! The leader proposes a request or answers it directly. Other core nodes drop it, and the sender retries.

use super::leading::{Proposal, Read};
use super::voting::Ruling;
use super::{Core, CoreOutput, CoreStore, ReplaceError, Role};
use crate::base::feature::FeatureVersion;
use crate::base::ids::{GroupId, NodeId, ReplicaId};
use crate::base::time::Instant;
use crate::control::policy::detector::Detector;
use crate::control::policy::planner::{NotLost, Planner};
use crate::control::state::{Activation, Command, Planned, Resumption, Saved, State};
use crate::control::types::keyspace::{self, Stored};
use crate::control::types::operation::{Decision, Operation, Outcome, Refusal, Scope};
use crate::control::types::order::OrderError;
use crate::control::types::record::Ask;
use crate::control::types::reserved::{Change, Query, Request, needs_version};
use crate::control::types::roster::RosterError;
use crate::control::upgrade::OLDEST;
use crate::util::flat::FlatMap;

impl<S: CoreStore> Core<S> {
    /// As [`CoreInput::Register`](super::CoreInput::Register), for a process that has loaded a write-ahead log.
    pub fn handle_resumption(&mut self, now: Instant, resumption: Resumption) {
        self.handle_registration(now, (resumption.replica.node, resumption.new), false, Some(resumption));
        self.advance(now);
    }

    pub(super) fn handle_registration(
        &mut self,
        now: Instant,
        (node, nonce): (NodeId, u64),
        is_cache: bool,
        resumption: Option<Resumption>,
    ) {
        let (Role::Leader(leadership), Some(state)) = (&mut self.role, &self.state) else { return };
        if state.is_outdated() || FeatureVersion::of_nonce(nonce) < state.required_version().max(OLDEST) {
            return;
        }
        if let Some(replica) = state.registered(node, nonce) {
            self.outputs.push_back(CoreOutput::Registered { replica, nonce });
        } else if let Some(why) = state.registration_error(node, is_cache) {
            self.outputs.push_back(CoreOutput::Rejected { node, why });
        } else if resumption.is_some_and(|it| it.saved == Saved::Acknowledged) && self.detector.is_heard(node, now) {
            // The log may be a copy of one that a running process still writes.
        } else if leadership.proposed.insert(Proposal::Registration(node, nonce)) {
            // Whether it resumes is decided when the command is applied: this state may be behind.
            let command = resumption.map_or(Command::Register { node, nonce, is_cache }, Resumption::command);
            self.consensus.propose(self.wall.stamp(now, command));
        }
    }

    /// Records a request for the next entry of activations, or for the next plan.
    pub(super) fn record_ask(&mut self, now: Instant, from: ReplicaId, group: GroupId, ask: Ask) {
        let (gathering, short_round) = (self.gathering_time(), self.short_round());
        let (Role::Leader(leadership), Some(state)) = (&mut self.role, &self.state) else { return };
        if state.group(group).is_none() {
            return;
        }
        if let Ask::Activate { epoch } = ask {
            let was_awaited = leadership.awaited.remove(&group);
            let gathering = if was_awaited { gathering.max(short_round) } else { gathering };
            if was_awaited && leadership.awaited.is_empty() {
                leadership.gathers_until = None;
            } else if leadership.activations.is_empty() && !gathering.is_zero() {
                leadership.gathers_until = Some(now.saturating_add(gathering));
            }
            leadership.activations.insert(group, Activation { group, epoch, caller: from });
            return leadership.planner.record_ready(group, epoch, now);
        }
        if matches!(ask, Ask::Promote { .. }) && !ask.is_demotion(from) {
            leadership.learners.insert(group, (from, ask));
            return;
        }
        leadership.planner.note(from, group, ask);
        // A plan visits every group, so one serves many requests.
        self.needs_planning = true;
    }

    /// Proposes the activations that wait, if there are none in the log.
    pub(super) fn begin_activations(&mut self, now: Instant) {
        let (Role::Leader(leadership), Some(state)) = (&mut self.role, &self.state) else { return };
        if !leadership.can_activate() {
            return;
        }
        let waiting = core::mem::take(&mut leadership.activations).into_values();
        let (due, over): (Vec<Activation>, Vec<Activation>) = waiting.partition(|activation| state.is_due(*activation));
        // Resend the outcome, in case the earlier update was lost.
        let updates = over.iter().filter_map(|Activation { group, .. }| Some((*group, state.config_update(*group)?)));
        self.outputs.extend(updates.map(|(group, update)| CoreOutput::ConfigUpdate { group, update }));
        if !due.is_empty() {
            leadership.proposed.insert(Proposal::Activations);
            self.consensus.propose(self.wall.stamp(now, Command::Activate(due)));
        }
    }

    pub(super) fn handle_operation(&mut self, now: Instant, from: ReplicaId, number: u64, operation: Operation) {
        let is_hearing = self.hears_majority(now);
        let (Role::Leader(leadership), Some(state)) = (&mut self.role, &self.state) else { return };
        if let Some(outcome) = state.outcome(from, number).cloned() {
            return self.outputs.push_back(CoreOutput::Operated { to: from, number, outcome });
        }
        let decision = match operation {
            Operation::Get { key } => {
                let [before, after] = &leadership.reads;
                if !before.iter().chain(after).any(|read| (read.from, read.number) == (from, number)) {
                    leadership.reads[1].push(Read { from, number, key });
                    self.begin_barrier(now);
                }
                return;
            }
            // Drop the request until every node's health is known; the sender retries. A dead node that was counted as
            // a survivor would block the recovery until another loss is accepted.
            Operation::AcceptLoss(_) if !is_hearing || !self.detector.knows_all(state.incarnations(), now) => return,
            Operation::AcceptLoss(scope) => accept_loss(state, &self.detector, scope, now).map(Decision::AcceptLoss),
            Operation::Report(events) => Ok(Decision::Report(events)),
            // Until a new cluster has its version, such a key would be stored like any other. The sender retries.
            Operation::Set { key, .. } if needs_version(&key) && !state.is_supported() => return,
            // A repetition that is in the log already must not be refused for what has changed since.
            Operation::Set { .. } if leadership.proposed.contains(&Proposal::Operation(from, number)) => return,
            Operation::Set { key, value, version } => match Request::decode(&key, &value) {
                Request::ChangeVoters(change) => {
                    let ruling = self.rule_on_voters(now, change);
                    return self.follow(now, (from, number), ruling);
                }
                Request::Locate(location) if state.location(from.node) == location.as_ref() => {
                    return self.follow(now, (from, number), Ruling::Answer(Outcome::Announced));
                }
                Request::RestoreKeys => Ok(()),
                Request::Place(order) => keyspace::check(&key, &value)
                    .map_err(Refusal::from)
                    .and_then(|()| Ok(self.balancer.check(state, now, &order?)?)),
                Request::Configure if keyspace::check(&key, &value).is_ok() => {
                    return self.admit(now, (from, number), Decision::Set { key, value, version });
                }
                Request::Configure | Request::Locate(_) | Request::Other => {
                    keyspace::check(&key, &value).map_err(Refusal::from)
                }
            }
            .map(|()| Decision::Set { key, value, version }),
            Operation::Delete { key, version } => Ok(Decision::Delete { key, version }),
            // Do not log no-ops: operators poll a drain by repeating it, and nodes announce themselves at every start.
            Operation::Drain { node, is_wanted } if state.is_draining(node) == Some(is_wanted) => {
                let outcome = Outcome::Draining(state.left(node));
                return self.follow(now, (from, number), Ruling::Answer(outcome));
            }
            Operation::Announce(listeners) if state.roster().listeners().get(&from.node) == Some(&listeners) => {
                return self.follow(now, (from, number), Ruling::Answer(Outcome::Announced));
            }
            Operation::Announce(listeners) => Ok(Decision::Announce(listeners)),
            Operation::Drain { node, is_wanted } => {
                return self.admit(now, (from, number), Decision::Drain { node, is_wanted });
            }
            Operation::Remove { node } if self.settings.nodes.contains(&node) => {
                Err(RosterError::CoreNode { node }.into())
            }
            Operation::Remove { node } => Ok(Decision::Remove { node }),
            Operation::ReplaceStore { node } => match replacement(&self.settings.nodes, &self.unknown_stores, node) {
                Ok(store) => Ok(Decision::ReplaceStore { node, store }),
                Err(error) => Err(error.into()),
            },
        };
        let ruling = decision.map_or_else(|refusal| Ruling::Answer(Outcome::Refused(refusal)), Ruling::Propose);
        self.follow(now, (from, number), ruling);
    }

    /// Proposes a decision that may assign replicas, if their nodes have room.
    fn admit(&mut self, now: Instant, request: (ReplicaId, u64), decision: Decision) {
        let (Role::Leader(leadership), Some(state)) = (&self.role, &self.state) else { return };
        // An undecided change of placement may take the same room, or be this one. The sender retries.
        if leadership.proposed.iter().any(|proposal| matches!(proposal, Proposal::Placement(..))) {
            return;
        }
        let ruling = match self.balancer.admit(state, now, decision) {
            Ok(decision) => Ruling::Propose(decision),
            Err(OrderError::Unreported(_)) => Ruling::Wait,
            Err(error) => Ruling::Answer(Outcome::Refused(error.into())),
        };
        self.follow(now, request, ruling);
    }

    fn follow(&mut self, now: Instant, (caller, number): (ReplicaId, u64), ruling: Ruling) {
        let Role::Leader(leadership) = &mut self.role else { return };
        match ruling {
            Ruling::Answer(outcome) => self.outputs.push_back(CoreOutput::Operated { to: caller, number, outcome }),
            Ruling::Propose(decision) if leadership.proposed.insert(Proposal::Operation(caller, number)) => {
                let rules = self.state.as_ref().map(State::rules);
                if rules.is_none_or(|rules| Change::decode(&decision, number, rules).affects_placement()) {
                    leadership.proposed.insert(Proposal::Placement(caller, number));
                }
                self.consensus.propose(self.wall.stamp(now, Command::Operate { caller, number, decision }));
            }
            Ruling::Propose(_) | Ruling::Wait => {}
        }
    }

    /// Proposes a barrier for the reads that wait, if there is none in the log.
    fn begin_barrier(&mut self, now: Instant) {
        let Role::Leader(leadership) = &mut self.role else { return };
        let [before, after] = &mut leadership.reads;
        if before.is_empty() && !after.is_empty() {
            core::mem::swap(before, after);
            let (by, round) = (self.settings.me, leadership.round);
            self.consensus.propose(self.wall.stamp(now, Command::Barrier { by, round }));
        }
    }

    /// Answers the reads that a barrier was for. One of an earlier leader may have been decided before they came.
    pub(super) fn end_barrier(&mut self, now: Instant, by: NodeId, round: u32) {
        let (Role::Leader(leadership), Some(state)) = (&mut self.role, &self.state) else { return };
        if (by, round) != (self.settings.me, leadership.round) {
            return;
        }
        for Read { from, number, key } in leadership.reads[0].drain(..) {
            let computed = Query::of(&key).map(|query| self.balancer.answer(state, now, query));
            let computed = computed.or_else(|| state.keyspace().answer(&key));
            let computed = computed.map(|value| Stored { value, version: 0 });
            let outcome = Outcome::Value(computed.or_else(|| state.keyspace().get(&key).cloned()));
            self.outputs.push_back(CoreOutput::Operated { to: from, number, outcome });
        }
        self.begin_barrier(now);
    }
}

/// Returns the number of the store that can take the place of the one that a core node has lost. `unknown_stores`: what core nodes have
/// shown that the configuration does not name.
fn replacement(nodes: &[NodeId], unknown_stores: &FlatMap<NodeId, u64>, node: NodeId) -> Result<u64, ReplaceError> {
    if !nodes.contains(&node) {
        return Err(ReplaceError::NoCoreNode { node, nodes: nodes.to_vec() });
    }
    unknown_stores.get(&node).copied().ok_or(ReplaceError::NothingToReplace { node })
}

/// Returns the losses that an operator accepts.
fn accept_loss(state: &State, detector: &Detector, scope: Scope, now: Instant) -> Result<Vec<Planned>, Refusal> {
    let plan = |group| Planner::accept_loss(state, detector, group, now);
    match scope {
        Scope::Group(group) => Ok(vec![plan(group)?]),
        Scope::All => {
            let plans: Vec<_> = state.groups().map(|record| plan(record.active().group)).collect();
            let is_short = |plan: &&Result<Planned, NotLost>| matches!(plan, Err(NotLost::TooFew { .. }));
            if let Some(Err(error)) = plans.iter().find(is_short) {
                return Err(error.clone().into());
            }
            let losses: Vec<Planned> = plans.into_iter().flatten().collect();
            if losses.is_empty() { Err(Refusal::NothingLost) } else { Ok(losses) }
        }
    }
}
