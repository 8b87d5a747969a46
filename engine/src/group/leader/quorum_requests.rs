//! Connects the [rules for per-request quorums](super::quorums) to the log, the state and the table of waiters.

use super::NewEntry;
use super::quorums::{
    Decision, EvaluatedRead, NewWrite, ReadFacts, Reads, RoundFacts, WriteFacts, Writes, cluster_config,
};
use crate::base::planted;
use crate::base::time::Instant;
use crate::group::output::{Ended, Refusal, Token};
use crate::group::reads::readers::HeldAnswer;
use crate::group::waiting::{Cause, Kind, Limit, Reply, Waiter, WaiterKey};
use crate::group::{Leading, Level, Request, Shared, Submitted};
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Op};
use crate::quorum::{QuorumError, REPAIR_CHANNEL, ReadOptions, WriteQuorum};

impl Leading<'_> {
    /// Evaluates a read and holds its answer. The caller has checked that this leader may read, except for its lease.
    #[inline(never)]
    pub(super) fn begin_quorum_read(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (token, level): (Token, Level),
        (key, options): (&[u8], ReadOptions),
    ) {
        let (_, facts) = self.quorum_reads(shared, now);
        let need = match facts.plan(cluster_config(shared.quorums.policy.as_ref(), facts.config), options) {
            Ok(need) => need,
            Err(error) => return self.reject(shared, token, error),
        };
        if let Err(refusal) = facts.check_members(need) {
            return self.end_quorum_request(shared, token, Decision::Refuse(refusal));
        }
        let (get, id, mut value) = (Command::new(Op::Get, key), self.replica.applied, Vec::new());
        AnswerSink::bounded(&mut value, shared.settings.answer_bytes_max, |answer| {
            self.replica.state.read(self.leader.clock.log_time(now), &get, answer);
        });
        let is_coherent =
            level == Level::Coherent && self.leader.coherence.is_ahead(self.readers, self.replica, &shared.pool, &get);
        let held_bytes = self.leader.coherence.held_bytes;
        let capacity = self.leader.quorums.reads_mut().check_capacity(&shared.settings, held_bytes);
        if let Err(refusal) = capacity.and(shared.waiting.check(Limit::All)) {
            return self.end_quorum_request(shared, token, Decision::Refuse(refusal));
        }
        let deadline = shared.deadline(now);
        let waiter = self.admit(shared, Waiter::new(Kind::QuorumRead, token, deadline));
        let (reads, facts) = self.quorum_reads(shared, now);
        reads.add(&facts, waiter, EvaluatedRead { need, key, value, id, is_coherent });
    }

    /// Submits a command that is, carries or settles a quorum write.
    #[inline(never)]
    pub(super) fn submit_quorum_write(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        (command, quorum): (Command<'_>, WriteQuorum),
    ) -> Result<Submitted, Refusal> {
        let Request { token, level, .. } = *request;
        let is_inquiry = shared.serials.of(token).is_inquiry();
        let (_, facts) = self.quorum_writes(shared);
        let plan = match facts.plan(NewWrite { op: command.op, level, quorum, is_inquiry }) {
            Ok(Some(plan)) => plan,
            Ok(None) => return self.submit_write(shared, now, request, command),
            Err(error) => {
                self.reject(shared, token, error);
                return Ok(Submitted::Taken);
            }
        };
        let growth = self.room(shared).check(&command)?;
        if self.pin_keys(shared, now, &command).is_err() {
            return Ok(Submitted::LogFull);
        }
        let body = [request.command];
        let entry = NewEntry::command(request.slot, &body, growth);
        let Ok(id) = self.append_for(shared, now, token, &entry) else { return Ok(Submitted::LogFull) };
        let deadline = shared.deadline(now);
        let waiter = self.admit(shared, Waiter::new(Kind::QuorumWrite, token, deadline).with_entry(id));
        self.leader.quorums.writes_mut().add(now, waiter, id, plan);
        Ok(Submitted::Taken)
    }

    /// Completes quorum requests and times a round. Runs before the turn's appends are sent. Returns whether a read waits
    /// for a write quorum.
    #[inline]
    pub(super) fn advance_quorums(&mut self, shared: &mut Shared, now: Instant) -> bool {
        let is_waiting = self.leader.quorums.len() > 0 && self.advance_quorum_requests(shared, now);
        if shared.quorums.timer.is_active(now) {
            self.time_round(shared, now);
        }
        is_waiting
    }

    pub(super) fn on_quorum_read_failed(
        &mut self,
        shared: &mut Shared,
        key: WaiterKey,
        waiter: &Waiter,
        cause: Cause,
    ) -> Reply {
        let Cause::Timeout(now) = cause else {
            self.leader.quorums.reads_mut().remove(key);
            return Reply::Default;
        };
        let (reads, facts) = self.quorum_reads(shared, now);
        let Some(decision) = reads.time_out(&facts, key) else { return Reply::Default };
        self.end_quorum_request(shared, waiter.token, decision);
        Reply::Sent
    }

    pub(super) fn on_quorum_write_failed(
        &mut self,
        shared: &mut Shared,
        key: WaiterKey,
        waiter: &Waiter,
        cause: Cause,
    ) -> Reply {
        let (writes, facts) = self.quorum_writes(shared);
        let decision = match cause {
            Cause::Timeout(now) => writes.time_out(&facts, now, key),
            Cause::Refused(_) => writes.give_up(&facts, key),
        };
        let Some(decision) = decision else { return Reply::Default };
        self.end_quorum_request(shared, waiter.token, decision);
        Reply::Sent
    }

    #[inline(never)]
    fn advance_quorum_requests(&mut self, shared: &mut Shared, now: Instant) -> bool {
        while let (writes, facts) = self.quorum_writes(shared)
            && let Some((key, decision)) = writes.next_decision(&facts, now)
        {
            self.end_quorum_wait(shared, key, decision);
        }
        while let (reads, facts) = self.quorum_reads(shared, now)
            && let Some((key, decision)) = reads.next_decision(&facts)
        {
            self.end_quorum_wait(shared, key, decision);
        }
        let confirmed = self.leader.replication.confirmed(self.config, Instant(u64::MAX));
        let reads = self.leader.quorums.reads_mut();
        if reads.try_begin_round(&shared.settings, now) {
            self.leader.replication.request_lease();
        }
        reads.awaits_write_quorum(confirmed)
    }

    #[cold]
    fn time_round(&mut self, shared: &mut Shared, now: Instant) {
        let facts = RoundFacts {
            group: self.config.group,
            peers: self.leader.replication.peers(),
            reachable: self.leader.replication.reachable(&shared.links),
            last: self.replica.log.last(),
            is_serving: self.leader.replication.is_serving(self.replica.commit),
            wants_lease: self.leader.replication.wants_lease(),
        };
        let has_begun = facts.advance(&mut shared.quorums.timer, now);
        // A round measures the members, not the wait for a batch.
        if has_begun && shared.has_lazy_followers() {
            self.leader.replication.request_lease();
        }
    }

    fn quorum_reads(&mut self, shared: &Shared, now: Instant) -> (&mut Reads, ReadFacts<'_>) {
        let (config, leader) = (&*self.config, &mut *self.leader);
        let change = leader.replication.change().filter(|change| change.is_asked());
        let facts = ReadFacts {
            now,
            config,
            peers: leader.replication.peers(),
            reachable: leader.replication.reachable(&shared.links),
            next_write_quorum: change.map(|change| change.config.write_quorum),
            trusts_lease: planted::is(planted::quorum::NO_LEASE)
                && now < leader.replication.lease_end(config, &shared.settings, now),
        };
        (leader.quorums.reads_mut(), facts)
    }

    fn quorum_writes<'a>(&'a mut self, shared: &'a Shared) -> (&'a mut Writes, WriteFacts<'a>) {
        let (me, policy) = (shared.me.node, shared.quorums.policy.as_ref());
        (
            self.leader.quorums.writes_mut(),
            WriteFacts { me, config: self.config, peers: self.leader.replication.peers(), policy },
        )
    }

    /// Answers a request whose quorum is invalid. It has had no effect.
    fn reject(&self, shared: &mut Shared, token: Token, error: QuorumError) {
        shared.outputs.answer(token, self.replica.applied, |answer| answer.error(&error.to_string()));
    }

    fn end_quorum_wait(&mut self, shared: &mut Shared, key: WaiterKey, decision: Decision) {
        if let Some(waiter) = self.take_waiter(shared, key) {
            self.end_quorum_request(shared, waiter.token, decision);
        }
    }

    /// Replies to a request that is not in the table, or holds its answer until local readers agree.
    fn end_quorum_request(&mut self, shared: &mut Shared, token: Token, decision: Decision) {
        decision.add_to(&mut shared.quorums.counts);
        let completion = match decision {
            Decision::Answer(completion) => completion,
            Decision::Refuse(refusal) => return shared.outputs.reply(token, Ended::Refused(refusal)),
            Decision::Unknown(id) => return shared.outputs.reply(token, Ended::Unknown { id }),
        };
        for message in completion.announcements() {
            shared.outputs.publish(&[REPAIR_CHANNEL.as_bytes()], message);
        }
        let id = completion.id();
        if !self.readers.is_empty() && completion.awaits_readers(self.leader.coherence.through()) {
            let mut answer = Vec::new();
            completion.write(&mut AnswerSink::into(&mut answer));
            return self.waiters(shared).hold(HeldAnswer { token, id, is_write: completion.is_write(), answer });
        }
        shared.outputs.done(token, |out| {
            completion.write(&mut AnswerSink::into(out));
            id
        });
    }
}
