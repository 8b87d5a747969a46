//! Quorum writes: ordinary entries whose reply waits for the replicas that the request names.
//!
//! The commit rule never changes. A write waits only at the leader that appended it, where its index cannot be reused.
//!
//! | When the wait ends | The entry is applied | It is not |
//! |---|---|---|
//! | The replicas hold it | `COMMITTED`, or `ACCEPTED` if no commit was requested | `ACCEPTED`, if no commit was requested |
//! | Timeout or loss of leadership | `UNDERREPLICATED` | `UNKNOWN` |

use super::{Queues, Waiter};
use crate::base::ids::{LogIndex, NodeId};
use crate::base::time::Instant;
use crate::group::leader::NewEntry;
use crate::group::output::{Ended, Refusal};
use crate::group::replication::progress::Peer;
use crate::group::{Leading, Level, Request, Shared, Submitted};
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::command::{Command, Op};
use crate::machine::receipts::Verdict;
use crate::quorum::{Copies, Goal, QuorumError, WriteQuorum, WriteReply, WriteState};
use crate::util::flat::FlatMap;

/// Appended writes, by what they wait for.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct Writes(Queues<Goal, HeldWrite>);

#[derive(Debug, Hash)]
struct HeldWrite {
    waiter: Waiter,
    /// The answer of the state machine; empty until the entry is applied.
    answer: Vec<u8>,
    /// Whether the entry only asks for the receipt of the write. A replica that holds it holds the write too.
    is_inquiry: bool,
}

/// Copies of an entry that count toward a goal, and how many it needs.
#[derive(Clone, Copy)]
struct Tally {
    have: usize,
    need: usize,
}

impl Writes {
    pub(super) const fn new() -> Self {
        Self(Queues::new())
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.0.len
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.0.fronts().map(|(_, write)| write.waiter.deadline).min()
    }

    /// Returns where the answer of the entry at `index` goes: nowhere, unless it is a quorum write that waits.
    #[inline]
    pub(in crate::group) fn answer_sink(&mut self, index: LogIndex) -> AnswerSink<'_> {
        let write = self.0.queues.iter_mut().find_map(|(_, queue)| {
            let position = queue.binary_search_by_key(&index, |write| write.waiter.id.index).ok()?;
            queue.get_mut(position)
        });
        write.map_or_else(AnswerSink::discard, |write| AnswerSink::into(&mut write.answer))
    }

    pub(super) fn end_all(&mut self, shared: &mut Shared, peers: &[Peer]) {
        for (goal, write) in self.0.drain() {
            let tally = Tally::of(shared, peers, goal.copies, write.waiter.id.index);
            write.resolved().give_up(shared, tally);
        }
    }
}

impl HeldWrite {
    fn is_applied(&self) -> bool {
        !self.answer.is_empty()
    }

    /// Has an inquiry that finds its write to have set the key end as that write would. Any other verdict is the reply.
    fn resolved(mut self) -> Self {
        if self.is_inquiry
            && let Some(Verdict::Executed(id, answer)) = Verdict::read(&self.answer)
            && matches!(Answer::read(answer), Some((Answer::Ok, _)))
        {
            (self.waiter.id, self.answer) = (id, answer.to_vec());
        }
        self
    }

    /// Whether the entry was applied and did not set the key, as when a lease protects it. That answer is the reply.
    fn has_other_answer(&self) -> bool {
        Answer::read(&self.answer).is_some_and(|(answer, _)| answer != Answer::Ok)
    }

    fn give_up(self, shared: &mut Shared, Tally { have, need }: Tally) {
        if self.has_other_answer() {
            self.waiter.answer(shared, |out| out.whole(&self.answer));
        } else if self.is_applied() && have < need {
            shared.quorums.counts.writes_underreplicated += 1;
            let text = format!(
                "UNDERREPLICATED have {have} need {need}: the write is committed, but fewer replicas hold it than \
                 requested; see `quorate status`"
            );
            self.waiter.answer(shared, |out| out.error(&text));
        } else {
            shared.waiter_count -= 1;
            shared.outputs.reply(self.waiter.token, Ended::Unknown { id: self.waiter.id });
        }
    }
}

impl Tally {
    /// The size of a zone includes its learners, so that dropping a failed member does not shrink its majority.
    fn of(shared: &Shared, peers: &[Peer], copies: Copies, index: LogIndex) -> Self {
        let replicas = peers.iter().map(|peer| (peer.node, peer.is_member && peer.voted >= index));
        let replicas = replicas.chain([(shared.me.node, true)]);
        if let Copies::Any(need) = copies {
            return Self { have: replicas.filter(|(_, holds)| *holds).count(), need };
        }
        let mut zones: FlatMap<Option<&str>, (usize, usize)> = FlatMap::new();
        for (node, holds) in replicas {
            let zone = zone_of(shared, node);
            if copies == Copies::EachMajority || zone == zone_of(shared, shared.me.node) {
                let (holders, size) = zones.entry(zone).or_default();
                (*holders, *size) = (*holders + usize::from(holds), *size + 1);
            }
        }
        zones.into_values().fold(Self { have: 0, need: 0 }, |sum, (holders, size)| {
            let majority = size / 2 + 1;
            Self { have: sum.have + holders.min(majority), need: sum.need + majority }
        })
    }
}

fn zone_of(shared: &Shared, node: NodeId) -> Option<&str> {
    shared.quorums.policy.as_ref()?.zone_of(node)
}

impl Leading<'_> {
    /// Submits a command that is, carries or settles a quorum write.
    #[inline(never)]
    pub(in crate::group) fn submit_quorum_write(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        (command, quorum): (Command<'_>, WriteQuorum),
    ) -> Result<Submitted, Refusal> {
        let is_inquiry = shared.serials.of(request.token).is_inquiry();
        let mut goal = match self.plan_write(shared, quorum) {
            Ok(goal) => goal,
            // The database has accepted this write, so it must take effect even if N has changed since it was proposed.
            Err(_) if command.op == Op::Settle || is_inquiry => Goal::COMMIT,
            Err(error) => {
                self.reject(shared, request.token, error);
                return Ok(Submitted::Taken);
            }
        };
        if request.level == Level::Accepted || (request.level == Level::Decided && command.op != Op::Settle) {
            return self.submit_write(shared, now, request, command);
        }
        // Local readers and databases follow commits, and a token or request id is checked only when the entry is applied.
        goal.needs_commit |= request.level != Level::Commit || command.op != Op::Machine || is_inquiry;
        let growth = self.check_room(shared, &command)?;
        if self.pin_keys(shared, now, &command).is_err() {
            return Ok(Submitted::LogFull);
        }
        let body = [request.command];
        let entry = NewEntry::command(request.slot, &body, growth);
        let Ok(id) = self.append_for(shared, now, request.token, &entry) else { return Ok(Submitted::LogFull) };
        let (deadline, is_coherent) =
            (now.saturating_add(shared.settings.request_timeout), request.level == Level::Coherent);
        let waiter = Waiter { token: request.token, id, since: now, deadline, is_coherent };
        self.leader.quorums.writes.0.push(goal, HeldWrite { waiter, answer: Vec::new(), is_inquiry });
        shared.waiter_count += 1;
        Ok(Submitted::Taken)
    }

    fn plan_write(&self, shared: &Shared, quorum: WriteQuorum) -> Result<Goal, QuorumError> {
        let goal = shared.quorums.config(self.config).plan_write(self.config, quorum)?;
        if let Copies::Any(_) = goal.copies {
            return Ok(goal);
        }
        let mut nodes = core::iter::once(shared.me.node).chain(self.leader.peers.iter().map(|peer| peer.node));
        nodes.find(|node| zone_of(shared, *node).is_none()).map_or(Ok(goal), |node| Err(QuorumError::NoZone { node }))
    }

    /// Ends the writes that have reached their goal, are late, or need more copies than the group has replicas.
    #[inline(never)]
    pub(super) fn advance_writes(&mut self, shared: &mut Shared, now: Instant) {
        loop {
            let over = self.leader.quorums.writes.0.fronts().find_map(|(goal, write)| {
                let tally = Tally::of(shared, &self.leader.peers, goal.copies, write.waiter.id.index);
                let is_met = tally.have >= tally.need && (write.is_applied() || !goal.needs_commit);
                let is_hopeless = write.is_applied() && tally.need > self.config.members.len();
                (is_met || is_hopeless || write.waiter.deadline <= now).then_some((goal, tally, is_met))
            });
            let Some((goal, tally, is_met)) = over else { return };
            let write = self.leader.quorums.writes.0.pop(goal).resolved();
            if !is_met {
                write.give_up(shared, tally);
            } else if write.has_other_answer() {
                self.release(shared, write.waiter, true, |out| out.whole(&write.answer));
            } else {
                let counts = &mut shared.quorums.counts;
                let (state, acks, count) = if goal.needs_commit {
                    (WriteState::Committed, tally.need.max(self.config.write_quorum), &mut counts.writes_committed)
                } else {
                    (WriteState::Accepted, tally.need, &mut counts.writes_accepted)
                };
                *count += 1;
                let Waiter { id, since, .. } = write.waiter;
                let reply = WriteReply { state, index: id.index, acks, waited: now.since(since) };
                self.release(shared, write.waiter, true, |out| reply.write(out));
            }
        }
    }
}
