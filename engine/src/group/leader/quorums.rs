//! The leader's side of [per-request quorums](crate::quorum): requests that wait for a number of members of their own.
//!
//! # Invariants
//! *Single reply*: a waiter completes exactly once: whatever completes it also removes it.
//!
//! # Bounds
//! Every request counts as a waiter. A turn looks at the requests that it completes, and at one more per distinct quorum.

mod reads;
mod writes;

use std::collections::VecDeque;

use super::Leader;
use crate::base::ids::EntryId;
use crate::base::time::{Instant, earlier};
use crate::config::{GroupConfig, Settings};
use crate::group::output::{Refusal, Token};
use crate::group::reads::readers::HeldAnswer;
use crate::group::replication::progress::{Peer, Progress};
use crate::group::{Leading, Shared};
use crate::machine::answer::AnswerSink;
use crate::quorum::meter::RoundTimer;
use crate::quorum::{QuorumConfig, QuorumCounts, QuorumError, QuorumPolicy};
use crate::util::lazy_box::Empty;

/// What the groups of one engine share.
#[derive(Debug, Default)]
pub(crate) struct SharedQuorums {
    pub(crate) policy: Option<QuorumPolicy>,
    pub(crate) counts: QuorumCounts,
    pub(crate) timer: RoundTimer,
}

impl SharedQuorums {
    /// Returns the cluster's configuration; that of the group if the host has set none.
    fn config(&self, group: &GroupConfig) -> QuorumConfig {
        let of_group = || QuorumConfig::initial(group.members.len(), group.write_quorum);
        self.policy.as_ref().map_or_else(of_group, QuorumPolicy::config)
    }
}

/// The quorum requests that wait at one leader.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct QuorumRequests {
    reads: reads::Reads,
    pub(in crate::group) writes: writes::Writes,
}

impl Empty for QuorumRequests {
    const EMPTY: &'static Self = &Self { reads: reads::Reads::new(), writes: writes::Writes::new() };
}

impl QuorumRequests {
    #[inline]
    pub(in crate::group) fn len(&self) -> usize {
        self.reads.len() + self.writes.len()
    }

    #[inline]
    pub(in crate::group) fn next_alarm(&self, settings: &Settings) -> Option<Instant> {
        if self.len() == 0 { None } else { earlier(self.reads.next_alarm(settings), self.writes.next_deadline()) }
    }
}

impl Leader {
    /// Ends all quorum requests, because this replica no longer leads.
    pub(in crate::group) fn end_quorum_requests(&mut self, shared: &mut Shared, refusal: Refusal) {
        self.quorums.reads.refuse_all(shared, |_| refusal);
        self.quorums.writes.end_all(shared, &self.peers);
    }
}

impl Leading<'_> {
    /// Completes quorum requests and times a round. Runs before the turn's appends are sent. Returns whether a read waits
    /// for a write quorum.
    #[inline]
    pub(in crate::group) fn advance_quorums(&mut self, shared: &mut Shared, now: Instant) -> bool {
        if self.leader.quorums.writes.len() > 0 {
            self.advance_writes(shared, now);
        }
        let is_waiting = self.leader.quorums.reads.len() > 0 && self.advance_reads(shared, now);
        if shared.quorums.timer.is_active(now) {
            self.time_round(shared, now);
        }
        is_waiting
    }

    #[cold]
    fn time_round(&mut self, shared: &mut Shared, now: Instant) {
        let has_lazy_followers = shared.has_lazy_followers();
        let (group, timer, last) = (self.config.group, &mut shared.quorums.timer, self.replica.log.last());
        if let Some(sent) = timer.sent_by(group) {
            let members = self.leader.peers.iter().filter(|peer| peer.is_member);
            let acknowledged = 1 + members.filter(|peer| peer.echo_of(peer.voter) >= sent).count();
            timer.record(acknowledged, now);
            if acknowledged >= self.leader.reachable(&shared.links) {
                return timer.finish(now);
            }
        }
        let is_sent_to = |peer: &Peer| matches!(peer.progress, Progress::Replicate { next } if next <= last || self.leader.wants_lease);
        if self.leader.is_serving(self.replica.commit) && self.leader.peers.iter().any(is_sent_to) {
            let was_timing = timer.sent_by(group).is_some();
            timer.try_start(group, now);
            // A round measures the members, not the wait for a batch.
            self.leader.wants_lease |= has_lazy_followers && !was_timing && timer.sent_by(group).is_some();
        }
    }

    /// Answers a request that was never counted as a waiter and has had no effect.
    fn reject(&self, shared: &mut Shared, token: Token, error: QuorumError) {
        shared.outputs.done(token, |out| {
            AnswerSink::into(out).error(&error.to_string());
            self.replica.applied
        });
    }

    /// Answers a waiter that has its quorum, or passes it on to wait until local readers agree.
    fn release(&mut self, shared: &mut Shared, waiter: Waiter, is_write: bool, write: impl Fn(&mut AnswerSink<'_>)) {
        let Waiter { token, id, is_coherent, .. } = waiter;
        if is_coherent && !self.readers.is_empty() && self.leader.coherence.through() < id.index {
            let mut answer = Vec::new();
            write(&mut AnswerSink::into(&mut answer));
            return self.leader.coherence.hold(HeldAnswer { token, id, is_write, answer });
        }
        waiter.answer(shared, write);
    }
}

/// What waiting reads and writes have in common.
#[derive(Clone, Copy, Debug, Hash)]
struct Waiter {
    token: Token,
    /// The entry of a write, or the last one that a read has seen.
    id: EntryId,
    /// When the write was appended or the read evaluated.
    since: Instant,
    deadline: Instant,
    is_coherent: bool,
}

impl Waiter {
    fn answer(self, shared: &mut Shared, write: impl Fn(&mut AnswerSink<'_>)) {
        shared.waiter_count -= 1;
        shared.outputs.done(self.token, |out| {
            write(&mut AnswerSink::into(out));
            self.id
        });
    }
}

/// One queue per quorum. Indexes and times never fall within a queue, so its front always completes first.
#[derive(Debug, Hash)]
struct Queues<K, T> {
    queues: Vec<(K, VecDeque<T>)>,
    len: usize,
}

impl<K, T> Default for Queues<K, T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K, T> Queues<K, T> {
    const fn new() -> Self {
        Self { queues: Vec::new(), len: 0 }
    }
}

impl<K: Copy + PartialEq, T> Queues<K, T> {
    fn push(&mut self, quorum: K, request: T) {
        self.len += 1;
        match self.queues.iter_mut().find(|(key, _)| *key == quorum) {
            Some((_, queue)) => queue.push_back(request),
            None => self.queues.push((quorum, VecDeque::from([request]))),
        }
    }

    fn fronts(&self) -> impl Iterator<Item = (K, &T)> {
        self.queues.iter().filter_map(|(quorum, queue)| Some((*quorum, queue.front()?)))
    }

    /// Removes the front of a queue that is not empty.
    fn pop(&mut self, quorum: K) -> T {
        self.len -= 1;
        let queue = self.queues.iter_mut().find(|(key, _)| *key == quorum);
        queue.and_then(|(_, queue)| queue.pop_front()).expect("the caller has seen this front")
    }

    fn drain(&mut self) -> impl Iterator<Item = (K, T)> + use<K, T> {
        let queues = core::mem::take(self).queues.into_iter();
        queues.flat_map(|(quorum, queue)| queue.into_iter().map(move |request| (quorum, request)))
    }
}
