//! Gathers the facts for the rules of [per-request quorums](super), and performs their decisions.

use super::decision::Decision;
use super::reads::{EvaluatedRead, ReadFacts};
use super::writes::{WriteFacts, WritePlan};
use super::{NewWrite, QuorumRequests, SharedQuorums, cluster_config};
use crate::base::ids::{EntryId, NodeId};
use crate::base::planted;
use crate::base::time::Instant;
use crate::group::Level;
use crate::group::leader::borrows::{Appender, Waiters};
use crate::group::output::{Ended, Token};
use crate::group::reads::readers::HeldAnswer;
use crate::group::waiting::{Cause, Kind, Limit, Reply, Waiter, WaiterKey};
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Op};
use crate::quorum::{QuorumError, REPAIR_CHANNEL, ReadOptions};

/// A leader's quorum requests, borrowed together with what decides and answers them.
pub(in crate::group) struct Quorums<'a> {
    pub(in crate::group) own: &'a mut QuorumRequests,
    pub(in crate::group) cpu: &'a mut SharedQuorums,
    pub(in crate::group) me: NodeId,
    pub(in crate::group) log: Appender<'a>,
    pub(in crate::group) waiters: Waiters<'a>,
}

/// What the waiting reads need at the end of a turn.
pub(in crate::group) struct ReadNeeds {
    /// Every peer gets an append.
    pub(in crate::group) begins_round: bool,
    pub(in crate::group) awaits_write_quorum: bool,
}

impl Quorums<'_> {
    /// Evaluates a read and holds its answer. The caller has checked that this leader may read, except for its lease.
    #[inline(never)]
    pub(in crate::group) fn begin_read(&mut self, token: Token, level: Level, key: &[u8], options: ReadOptions) {
        let facts = read_facts(&self.log);
        let need = match facts.plan(cluster_config(self.cpu.policy.as_ref(), facts.config), options) {
            Ok(need) => need,
            Err(error) => return self.reject(token, error),
        };
        if let Err(refusal) = facts.check_members(need) {
            return self.end_request(token, Decision::Refuse(refusal));
        }
        let (get, id, mut value) = (Command::new(Op::Get, key), self.log.replica().applied, Vec::new());
        AnswerSink::bounded(&mut value, self.log.settings.answer_bytes_max, |answer| {
            self.log.state().read(self.log.time(), &get, answer);
        });
        let is_coherent = level == Level::Coherent && self.waiters.is_ahead(&self.log, &get);
        let capacity = self.own.reads.check_capacity(self.log.settings, self.waiters.held_bytes());
        if let Err(refusal) = capacity.and(self.waiters.check(Limit::All)) {
            return self.end_request(token, Decision::Refuse(refusal));
        }
        let waiter = self.waiters.admit(Waiter::new(Kind::QuorumRead, token, self.waiters.deadline(self.log.now)));
        self.own.reads.add(&facts, waiter, EvaluatedRead { need, key, value, id, is_coherent });
    }

    /// Returns what a new write waits for; `None` if it is an ordinary write.
    pub(in crate::group) fn plan_write(&self, write: NewWrite) -> Result<Option<WritePlan>, QuorumError> {
        write_facts(&self.log, self.cpu, self.me).plan(write)
    }

    /// Has a write wait for the quorum of its entry.
    pub(in crate::group) fn await_write(&mut self, token: Token, id: EntryId, plan: WritePlan) {
        let waiter = Waiter::new(Kind::QuorumWrite, token, self.waiters.deadline(self.log.now)).with_entry(id);
        self.own.writes.add(self.log.now, self.waiters.admit(waiter), id, plan);
    }

    /// Answers a request whose quorum is invalid. It has had no effect.
    pub(in crate::group) fn reject(&mut self, token: Token, error: QuorumError) {
        self.waiters.answer(token, self.log.replica().applied, |answer| answer.error(&error.to_string()));
    }

    /// Completes the requests that have their quorum.
    #[inline(never)]
    pub(in crate::group) fn advance(&mut self) -> ReadNeeds {
        let now = self.log.now;
        while let Some((key, decision)) = self.own.writes.next_decision(&write_facts(&self.log, self.cpu, self.me), now)
        {
            self.end_wait(key, decision);
        }
        while let Some((key, decision)) = self.own.reads.next_decision(&read_facts(&self.log)) {
            self.end_wait(key, decision);
        }
        let confirmed = self.log.replication.confirmed(self.log.config, Instant(u64::MAX));
        let begins_round = self.own.reads.try_begin_round(self.log.settings, now);
        ReadNeeds { begins_round, awaits_write_quorum: self.own.reads.awaits_write_quorum(confirmed) }
    }

    pub(in crate::group) fn on_read_failed(&mut self, key: WaiterKey, token: Token, cause: Cause) -> Reply {
        let Cause::Timeout(_) = cause else {
            self.own.reads.remove(key);
            return Reply::Default;
        };
        let Some(decision) = self.own.reads.time_out(&read_facts(&self.log), key) else { return Reply::Default };
        self.end_request(token, decision);
        Reply::Sent
    }

    pub(in crate::group) fn on_write_failed(&mut self, key: WaiterKey, token: Token, cause: Cause) -> Reply {
        let facts = write_facts(&self.log, self.cpu, self.me);
        let decision = match cause {
            Cause::Timeout(now) => self.own.writes.time_out(&facts, now, key),
            Cause::Refused(_) => self.own.writes.give_up(&facts, key),
        };
        let Some(decision) = decision else { return Reply::Default };
        self.end_request(token, decision);
        Reply::Sent
    }

    fn end_wait(&mut self, key: WaiterKey, decision: Decision) {
        if let Some(waiter) = self.waiters.take(key) {
            self.end_request(waiter.token, decision);
        }
    }

    /// Replies to a request that is not in the table, or holds its answer until local readers agree.
    fn end_request(&mut self, token: Token, decision: Decision) {
        decision.add_to(&mut self.cpu.counts);
        let completion = match decision {
            Decision::Answer(completion) => completion,
            Decision::Refuse(refusal) => return self.waiters.reply(token, Ended::Refused(refusal)),
            Decision::Unknown(id) => return self.waiters.reply(token, Ended::Unknown { id }),
        };
        for message in completion.announcements() {
            self.waiters.publish(REPAIR_CHANNEL.as_bytes(), message);
        }
        let id = completion.id();
        if self.waiters.coherent_index().is_some_and(|index| completion.awaits_readers(index)) {
            let mut answer = Vec::new();
            completion.write(&mut AnswerSink::into(&mut answer));
            return self.waiters.hold(HeldAnswer { token, id, is_write: completion.is_write(), answer });
        }
        self.waiters.answer(token, id, |answer| completion.write(answer));
    }
}

fn read_facts<'a>(log: &Appender<'a>) -> ReadFacts<'a> {
    let Appender { now, config, replication, .. } = *log;
    let change = replication.change().filter(|change| change.is_asked());
    ReadFacts {
        now,
        config,
        peers: replication.peers(),
        reachable: replication.reachable(log.links),
        next_write_quorum: change.map(|change| change.config.write_quorum),
        trusts_lease: planted::is(planted::quorum::NO_LEASE) && now < replication.lease_end(config, log.settings, now),
    }
}

fn write_facts<'a>(log: &Appender<'a>, cpu: &'a SharedQuorums, me: NodeId) -> WriteFacts<'a> {
    WriteFacts { me, config: log.config, peers: log.replication.peers(), policy: cpu.policy.as_ref() }
}
