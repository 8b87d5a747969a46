//! Requests that need the log before they are answered: setting a rule, deleting a counter, and `VV SYNC`.
//!
//! The replica waits until the writes it held are logged, has the leader append an entry, and answers once it has
//! applied that entry itself. The client therefore reads its own change at this node.

use super::logging::RETRY_AFTER;
use super::message::Message;
use super::pending::Pending;
use super::retirement::Retirement;
use super::{Error, Node, RESEND_EVERY};
use crate::base::ids::{EntryId, GroupId, Incarnation, NodeId, ReplicaId};
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::group::output::{Refusal, Token};
use crate::machine::answer::AnswerSink;
use crate::machine::versions::codec::Bytes;
use crate::machine::versions::write::Operation;
use crate::util::flat::FlatMap;

/// Most proposals of one group. Each turn looks at all of them.
const PROPOSALS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Proposals {
    waiting: Vec<Proposal>,
    /// The latest proposal that each node has sent here, so that a duplicated message is not appended twice.
    received: FlatMap<NodeId, (Incarnation, u64)>,
}

#[derive(Debug)]
struct Proposal {
    token: Token,
    key: Bytes,
    operation: Operation,
    deadline: Instant,
    stage: Stage,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// Waits for the pending writes up to this arrival.
    Draining(u64),
    /// Certainly not appended; to be tried at this time.
    Ready(Instant),
    Sent {
        id: u64,
        /// When it is sent again, if it may be.
        again_at: Instant,
    },
    Appended(EntryId),
}

impl Proposals {
    pub(super) fn is_full(&self) -> bool {
        self.waiting.len() >= PROPOSALS_MAX
    }

    pub(super) fn tokens(&self) -> impl Iterator<Item = Token> {
        self.waiting.iter().map(|proposal| proposal.token)
    }

    pub(super) fn add(&mut self, token: Token, (key, operation): (Bytes, Operation), after: u64, deadline: Instant) {
        self.waiting.push(Proposal { token, key, operation, deadline, stage: Stage::Draining(after) });
    }

    /// Takes the proposals for some slots from a retired group. The answer to one that was sent goes to that group, and is lost.
    pub(super) fn inherit(&mut self, source: &mut Self, slots: SlotRange) {
        self.waiting.extend(source.waiting.extract_if(.., |proposal| slots.contains(slot_of(&proposal.key))));
    }

    /// Records another node's proposal. Returns whether it is valid and has not been seen before.
    pub(super) fn is_new(&mut self, from: ReplicaId, id: u64, key: &[u8], operation: &Operation) -> bool {
        let latest = self.received.entry(from.node).or_default();
        let is_new = (from.incarnation, id) > *latest;
        *latest = (from.incarnation, id).max(*latest);
        let is_allowed = matches!(operation, Operation::SetRule(_) | Operation::Reset(_) | Operation::Barrier);
        is_new && is_allowed && operation.is_valid(slot_of(key))
    }

    pub(super) fn handle_appended(&mut self, now: Instant, id: u64, entry: Option<EntryId>) {
        let is_it = |proposal: &&mut Proposal| matches!(proposal.stage, Stage::Sent { id: sent, .. } if sent == id);
        if let Some(proposal) = self.waiting.iter_mut().find(is_it) {
            proposal.stage = entry.map_or(Stage::Ready(now.saturating_add(RETRY_AFTER)), Stage::Appended);
        }
    }

    /// Moves every proposal on as far as possible. Returns when to do so again.
    pub(super) fn advance(
        &mut self,
        node: &mut Node,
        engine: &mut Engine,
        (group, pending): (GroupId, &Pending),
        retirement: &mut Retirement,
        now: Instant,
    ) -> Option<Instant> {
        let applied = engine.site(group)?.applied;
        self.waiting.retain_mut(|proposal| {
            let outcome = proposal.observe(pending, applied, now).or_else(|| {
                let is_due = matches!(proposal.stage, Stage::Ready(at) if at <= now);
                node.last_proposal += u64::from(is_due);
                let id = node.last_proposal;
                is_due.then(|| proposal.propose(node, engine, (group, id), retirement, now).err()).flatten().map(Err)
            });
            let Some(outcome) = outcome else { return true };
            let mut answer = Vec::new();
            AnswerSink::into(&mut answer).ok();
            node.reply(proposal.token, applied, outcome.map(|()| answer));
            false
        });
        self.waiting.iter().map(Proposal::wake_at).min()
    }
}

impl Proposal {
    /// Follows the log and the clock. Returns the outcome, if there is one by now.
    fn observe(&mut self, pending: &Pending, applied: EntryId, now: Instant) -> Option<Result<(), Error>> {
        let is_repeatable = self.operation == Operation::Barrier;
        match self.stage {
            Stage::Draining(arrival) if pending.is_logged_through(arrival) => self.stage = Stage::Ready(now),
            Stage::Sent { .. } if is_repeatable && self.wake_at() <= now => self.stage = Stage::Ready(now),
            // One leader's entries commit in order.
            Stage::Appended(entry) if applied.epoch == entry.epoch && applied.index >= entry.index => {
                return Some(Ok(()));
            }
            Stage::Appended(entry) if applied.epoch > entry.epoch && is_repeatable => self.stage = Stage::Ready(now),
            Stage::Appended(entry) if applied.epoch > entry.epoch => return Some(Err(Error::Unknown)),
            Stage::Draining(_) | Stage::Ready(_) | Stage::Sent { .. } | Stage::Appended(_) => {}
        }
        let may_take_effect = !is_repeatable && matches!(self.stage, Stage::Sent { .. } | Stage::Appended(_));
        (self.deadline <= now).then_some(Err(if may_take_effect { Error::Unknown } else { Error::NoLeader }))
    }

    fn propose(
        &mut self,
        node: &mut Node,
        engine: &mut Engine,
        (group, id): (GroupId, u64),
        retirement: &mut Retirement,
        now: Instant,
    ) -> Result<(), Error> {
        self.stage = Stage::Ready(now.saturating_add(RETRY_AFTER));
        let Some(site) = engine.site(group) else { return Ok(()) };
        if site.serving.is_some() {
            match retirement.append(engine, now, (group, &self.key), &self.operation) {
                Ok(entry) => self.stage = Stage::Appended(entry),
                Err(refusal @ (Refusal::OutOfMemory { .. } | Refusal::CommandTooLarge { .. })) => {
                    return Err(refusal.into());
                }
                Err(_) => {}
            }
        } else if let Some(leader) = site.leader().filter(|leader| site.connected.contains(leader)) {
            node.send(
                leader,
                group,
                &Message::Propose { id, key: self.key.clone(), operation: self.operation.clone() },
            );
            let again_at = now.saturating_add(RESEND_EVERY + 2 * site.settings.round_trip());
            self.stage = Stage::Sent { id, again_at };
        }
        Ok(())
    }

    fn wake_at(&self) -> Instant {
        match self.stage {
            Stage::Ready(at) => at.min(self.deadline),
            Stage::Sent { again_at, .. } if self.operation == Operation::Barrier => again_at.min(self.deadline),
            Stage::Draining(_) | Stage::Sent { .. } | Stage::Appended(_) => self.deadline,
        }
    }
}
