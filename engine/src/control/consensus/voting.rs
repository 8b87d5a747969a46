//! The leader's part in a [change of voters](crate::control::types::voters), and what the voters mean for the cluster.

use core::time::Duration;
use std::collections::BTreeMap;

use super::{Core, CoreStore, Role};
use crate::base::ids::{NodeId, ReplicaId};
use crate::base::time::Instant;
use crate::control::state::State;
use crate::control::types::directory::Directory;
use crate::control::types::operation::{Decision, Operation, Outcome, Refusal};
use crate::control::types::order::OrderError;
use crate::control::types::roster::RosterError;
use crate::control::types::voters::{NextVoters, VOTERS_MAX, VoterChange, VoterError};
use crate::util::flat::FlatMap;

/// How long a node has to offer its store, and how long an offer is trusted.
const OFFER_WITHIN: Duration = Duration::from_secs(2);

/// The nodes that were invited to vote.
#[derive(Debug, Default)]
pub(super) struct Candidates {
    invited: FlatMap<NodeId, Candidate>,
    unsent: Vec<NodeId>,
}

#[derive(Debug)]
struct Candidate {
    replica: ReplicaId,
    invited_at: Instant,
    store: Option<u64>,
}

/// What the leader does with a request.
pub(super) enum Ruling {
    Propose(Decision),
    Answer(Outcome),
    /// Nothing, until the sender retries.
    Wait,
}

impl Candidates {
    pub(super) fn record_offer(&mut self, node: NodeId, store: u64) {
        self.invited.entry(node).and_modify(|candidate| candidate.store = Some(store));
    }

    /// Returns the store that a node has just offered. Until then, it invites the node.
    fn store_of(&mut self, replica: ReplicaId, now: Instant) -> Result<Option<u64>, VoterError> {
        let node = replica.node;
        // An invitation that has timed out is reported only to the request that caused it.
        self.invited.retain(|_, candidate| {
            now.since(candidate.invited_at) < OFFER_WITHIN * if candidate.store.is_some() { 1 } else { 2 }
                && (candidate.replica.node != node || candidate.replica == replica)
        });
        let candidate = self.invited.entry(node).or_insert(Candidate { replica, invited_at: now, store: None });
        if candidate.store.is_some() {
            return Ok(candidate.store);
        } else if now.since(candidate.invited_at) >= OFFER_WITHIN {
            self.invited.remove(&node);
            return Err(VoterError::NoStore(node));
        } else if !self.unsent.contains(&node) {
            self.unsent.push(node);
        }
        Ok(None)
    }
}

impl<S: CoreStore> Core<S> {
    /// Takes the nodes that the host must ask to create a store and to announce it.
    pub fn take_invitations(&mut self) -> Vec<NodeId> {
        core::mem::take(&mut self.candidates.unsent)
    }

    /// Whether this node no longer votes. After the last outputs, its host must keep the store, and show [`Self::core_config`] to
    /// nodes in an earlier one.
    #[must_use]
    pub fn is_demoted(&self) -> bool {
        matches!(self.role, Role::Demoted)
    }

    /// Returns the version of [`Self::directory`].
    #[must_use]
    pub fn directory_version(&self) -> Option<(u32, u64)> {
        let state = self.state.as_ref().filter(|state| state.rules().has_directory())?;
        Some((self.core_config.number, state.roster().version()))
    }

    /// Returns the nodes of the cluster; `None` until it has a feature version.
    #[must_use]
    pub fn directory(&self) -> Option<Directory> {
        let state = self.state.as_ref().filter(|state| state.rules().has_directory())?;
        Some(state.directory(self.core_config.number, self.core_config.stores.keys().copied().collect()))
    }

    /// Returns the operation that gives a cluster of one node three replicas and voters, once it has the nodes for that; or
    /// why they cannot take the replicas yet.
    #[must_use]
    pub fn growth_step(&self, now: Instant) -> Option<Result<Operation, OrderError>> {
        let state = self.state.as_ref()?;
        let growth = state.growth(&self.settings.nodes)?;
        Some(self.balancer.check_copies(state, now, &state.copies_for_growth()).map(|()| growth.operation()))
    }

    pub(super) fn rule_on_voters(&mut self, now: Instant, change: Option<VoterChange>) -> Ruling {
        let ruling = change.ok_or(VoterError::NeedsUpgrade.into()).and_then(|change| self.next_voters(now, change));
        ruling.unwrap_or_else(|refusal| Ruling::Answer(Outcome::Refused(refusal)))
    }

    fn next_voters(&mut self, now: Instant, change: VoterChange) -> Result<Ruling, Refusal> {
        let Some(state) = &self.state else { return Ok(Ruling::Wait) };
        if !self.detector.knows_all(state.incarnations(), now) {
            return Ok(Ruling::Wait);
        }
        let (mut stores, grows) = (self.core_config.stores.clone(), matches!(change, VoterChange::Grow(_)));
        let mut added = match change {
            VoterChange::Promote(nodes) | VoterChange::Grow(nodes) => nodes,
            VoterChange::Demote(node) => {
                if stores.remove(&node).is_none() && state.latest(node).is_none() {
                    return Err(RosterError::NoNode { node }.into());
                } else if stores.is_empty() {
                    return Err(VoterError::Last(node).into());
                }
                Vec::new()
            }
        };
        added.sort();
        added.dedup();
        added.retain(|node| !stores.contains_key(node));
        if added.is_empty() && stores == self.core_config.stores && !grows {
            return Ok(Ruling::Answer(Outcome::Reported));
        }
        let replicas = self.check_voters(state, now, &stores, &added)?;
        let offers: Result<Vec<_>, _> =
            replicas.iter().map(|replica| self.candidates.store_of(*replica, now)).collect();
        let Some(offers) = offers?.into_iter().collect::<Option<Vec<u64>>>() else { return Ok(Ruling::Wait) };
        stores.extend(added.into_iter().zip(offers));
        Ok(Ruling::Propose(NextVoters { before: self.settings.nodes.clone(), stores, grows }.decision()))
    }

    /// Checks that the core would work with the stores that are `kept` and those of `added`. Returns the incarnations of those.
    fn check_voters(
        &self,
        state: &State,
        now: Instant,
        kept: &BTreeMap<NodeId, u64>,
        added: &[NodeId],
    ) -> Result<Vec<ReplicaId>, Refusal> {
        let is_up = |node: NodeId| node == self.settings.me || self.detector.is_heard(node, now);
        let check = |&node: &NodeId| match state.current(node) {
            _ if state.latest(node).is_none() => Err(Refusal::from(RosterError::NoNode { node })),
            _ if state.roster().is_cache(node) => Err(VoterError::Cache(node).into()),
            replica => replica.filter(|_| is_up(node)).ok_or(VoterError::Down(node).into()),
        };
        let (replicas, count) = (added.iter().map(check).collect::<Result<_, _>>()?, kept.len() + added.len());
        let up =
            added.len() + kept.keys().filter(|node| is_up(**node) && !self.unknown_stores.contains_key(node)).count();
        if count > VOTERS_MAX {
            Err(VoterError::TooMany(count).into())
        } else if 2 * up <= count {
            Err(VoterError::NoMajority { up, need: count / 2 + 1 }.into())
        } else {
            Ok(replicas)
        }
    }
}
