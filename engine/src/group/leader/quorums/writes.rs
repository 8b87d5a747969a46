//! Quorum writes: ordinary entries whose reply waits for the replicas that the request names.
//!
//! The commit rule never changes. A write waits only at the leader that appended it, where its index cannot be reused.
//!
//! | When the wait ends | The entry is applied | It is not |
//! |---|---|---|
//! | The replicas hold it | `COMMITTED`, or `ACCEPTED` if no commit was requested | `ACCEPTED`, if no commit was requested |
//! | Timeout or loss of leadership | `UNDERREPLICATED` | `UNKNOWN` |

use super::decision::{Body, Completion, Decision};
use super::{Queues, cluster_config};
use crate::base::ids::{EntryId, LogIndex, NodeId};
use crate::base::time::Instant;
use crate::config::GroupConfig;
use crate::group::Level;
use crate::group::replication::progress::Peer;
use crate::group::waiting::WaiterKey;
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::command::Op;
use crate::machine::receipts::Verdict;
use crate::quorum::{Copies, Goal, QuorumError, QuorumPolicy, WriteQuorum, WriteReply, WriteState};
use crate::util::flat::FlatMap;

/// Appended writes, by what they wait for.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct Writes(Queues<Goal, HeldWrite>);

impl Writes {
    pub(super) const fn new() -> Self {
        Self(Queues::new())
    }

    /// Holds a write that has just been appended as entry `id`.
    pub(in crate::group) fn add(&mut self, now: Instant, waiter: WaiterKey, id: EntryId, plan: WritePlan) {
        let WritePlan { goal, is_coherent, is_inquiry } = plan;
        self.0.push(goal, waiter, HeldWrite { id, since: now, is_coherent, answer: Vec::new(), is_inquiry });
    }

    #[inline]
    pub(super) fn answer_sink(&mut self, index: LogIndex) -> AnswerSink<'_> {
        let write = self.0.queues.iter_mut().find_map(|(_, queue)| {
            let position = queue.binary_search_by_key(&index, |(_, write)| write.id.index).ok()?;
            queue.get_mut(position)
        });
        write.map_or_else(AnswerSink::discard, |(_, write)| AnswerSink::into(&mut write.answer))
    }

    /// Ends a write that has reached its goal, or needs more copies than the group has members.
    pub(in crate::group) fn next_decision(
        &mut self,
        facts: &WriteFacts<'_>,
        now: Instant,
    ) -> Option<(WaiterKey, Decision)> {
        let (waiter, tally) = self.0.fronts().find_map(|(goal, waiter, write)| {
            let tally = facts.tally(goal.copies, write.id.index);
            let is_hopeless = write.is_applied() && tally.need > facts.config.members.len();
            (write.has_met(goal, tally) || is_hopeless).then_some((waiter, tally))
        })?;
        let (goal, write) = self.0.remove(waiter)?;
        Some((waiter, write.resolved().decide(facts, now, goal, tally)))
    }

    /// Ends a write at its deadline. It still succeeds if it has reached its goal in this turn.
    pub(in crate::group) fn time_out(
        &mut self,
        facts: &WriteFacts<'_>,
        now: Instant,
        waiter: WaiterKey,
    ) -> Option<Decision> {
        let (goal, write) = self.0.remove(waiter)?;
        let tally = facts.tally(goal.copies, write.id.index);
        Some(write.resolved().decide(facts, now, goal, tally))
    }

    /// Ends a write because this replica no longer leads.
    pub(in crate::group) fn give_up(&mut self, facts: &WriteFacts<'_>, waiter: WaiterKey) -> Option<Decision> {
        let (goal, write) = self.0.remove(waiter)?;
        let tally = facts.tally(goal.copies, write.id.index);
        Some(write.resolved().give_up(tally))
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}

/// Where the replicas of a group are, and how much of the log they hold.
#[derive(Clone, Copy)]
pub(in crate::group) struct WriteFacts<'a> {
    pub(in crate::group) me: NodeId,
    pub(in crate::group) config: &'a GroupConfig,
    pub(in crate::group) peers: &'a [Peer],
    pub(in crate::group) policy: Option<&'a QuorumPolicy>,
}

impl WriteFacts<'_> {
    /// Returns what a write waits for, or `None` if it is to be submitted as a plain write.
    pub(in crate::group) fn plan(&self, write: NewWrite) -> Result<Option<WritePlan>, QuorumError> {
        let NewWrite { op, level, quorum, is_inquiry } = write;
        let mut goal = match self.goal(quorum) {
            Ok(goal) => goal,
            // The database has accepted this write, so it must take effect even if N has changed since it was proposed.
            Err(_) if op == Op::Settle || is_inquiry => Goal::COMMIT,
            Err(error) => return Err(error),
        };
        if level == Level::Accepted || (level == Level::Decided && op != Op::Settle) {
            return Ok(None);
        }
        // Local readers and databases follow commits, and a token or request id is checked only when the entry is applied.
        goal.needs_commit |= level != Level::Commit || op != Op::Machine || is_inquiry;
        Ok(Some(WritePlan { goal, is_coherent: level == Level::Coherent, is_inquiry }))
    }

    fn goal(&self, quorum: WriteQuorum) -> Result<Goal, QuorumError> {
        let goal = cluster_config(self.policy, self.config).plan_write(self.config, quorum)?;
        if let Copies::Any(_) = goal.copies {
            return Ok(goal);
        }
        let mut nodes = core::iter::once(self.me).chain(self.peers.iter().map(|peer| peer.node));
        nodes.find(|node| self.zone_of(*node).is_none()).map_or(Ok(goal), |node| Err(QuorumError::NoZone { node }))
    }

    /// The size of a zone includes its learners, so that dropping a failed member does not shrink its majority.
    fn tally(&self, copies: Copies, index: LogIndex) -> Tally {
        let replicas = self.peers.iter().map(|peer| (peer.node, peer.is_member && peer.voted >= index));
        let replicas = replicas.chain([(self.me, true)]);
        if let Copies::Any(need) = copies {
            return Tally { have: replicas.filter(|(_, holds)| *holds).count(), need };
        }
        let mut zones: FlatMap<Option<&str>, (usize, usize)> = FlatMap::new();
        for (node, holds) in replicas {
            let zone = self.zone_of(node);
            if copies == Copies::EachMajority || zone == self.zone_of(self.me) {
                let (holders, size) = zones.entry(zone).or_default();
                (*holders, *size) = (*holders + usize::from(holds), *size + 1);
            }
        }
        zones.into_values().fold(Tally { have: 0, need: 0 }, |sum, (holders, size)| {
            let majority = size / 2 + 1;
            Tally { have: sum.have + holders.min(majority), need: sum.need + majority }
        })
    }

    fn zone_of(&self, node: NodeId) -> Option<&str> {
        self.policy?.zone_of(node)
    }
}

/// A request that is, carries or settles a quorum write.
#[derive(Clone, Copy)]
pub(in crate::group) struct NewWrite {
    /// That of the outermost command.
    pub(in crate::group) op: Op,
    pub(in crate::group) level: Level,
    pub(in crate::group) quorum: WriteQuorum,
    /// Whether its entry only asks for the receipt of the write. A replica that holds it holds the write too.
    pub(in crate::group) is_inquiry: bool,
}

/// How a write waits once it is appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::group) struct WritePlan {
    goal: Goal,
    is_coherent: bool,
    is_inquiry: bool,
}

/// Copies of an entry that count toward a goal, and how many it needs.
#[derive(Clone, Copy)]
struct Tally {
    have: usize,
    need: usize,
}

#[derive(Debug, Hash)]
struct HeldWrite {
    id: EntryId,
    /// When it was appended.
    since: Instant,
    is_coherent: bool,
    /// The answer of the state machine; empty until the entry is applied.
    answer: Vec<u8>,
    is_inquiry: bool,
}

impl HeldWrite {
    fn is_applied(&self) -> bool {
        !self.answer.is_empty()
    }

    /// If an inquiry finds that its write has set the key, it ends as that write would. Any other verdict is the reply.
    fn resolved(mut self) -> Self {
        if self.is_inquiry
            && let Some(Verdict::Executed(id, answer)) = Verdict::read(&self.answer)
            && matches!(Answer::read(answer), Some((Answer::Ok, _)))
        {
            (self.id, self.answer) = (id, answer.to_vec());
        }
        self
    }

    /// Whether the entry was applied and did not set the key, as when a lease protects it. That answer is the reply.
    fn has_other_answer(&self) -> bool {
        Answer::read(&self.answer).is_some_and(|(answer, _)| answer != Answer::Ok)
    }

    fn has_met(&self, goal: Goal, tally: Tally) -> bool {
        tally.have >= tally.need && (self.is_applied() || !goal.needs_commit)
    }

    fn decide(self, facts: &WriteFacts<'_>, now: Instant, goal: Goal, tally: Tally) -> Decision {
        if !self.has_met(goal, tally) {
            return self.give_up(tally);
        }
        let body = if self.has_other_answer() {
            Body::Other(self.answer)
        } else {
            let (state, acks) = if goal.needs_commit {
                (WriteState::Committed, tally.need.max(facts.config.write_quorum))
            } else {
                (WriteState::Accepted, tally.need)
            };
            Body::Written(WriteReply { state, index: self.id.index, acks, waited: now.since(self.since) })
        };
        Decision::Answer(Completion { id: self.id, is_coherent: self.is_coherent, body })
    }

    fn give_up(self, Tally { have, need }: Tally) -> Decision {
        let body = if self.has_other_answer() {
            Body::Other(self.answer)
        } else if self.is_applied() && have < need {
            Body::Underreplicated { have, need }
        } else {
            return Decision::Unknown(self.id);
        };
        Decision::Answer(Completion { id: self.id, is_coherent: false, body })
    }
}
