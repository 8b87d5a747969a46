//! The leader's rules for [per-request quorums](crate::quorum): requests that name how many members they wait for.
//! [`Quorums`] supplies the facts and performs the decisions.
//!
//! # Invariants
//! *Single reply*: a decision on a request also removes it.
//!
//! # Bounds
//! The [table of waiters](crate::group::waiting) limits the requests and times them out. A turn looks at the requests that it
//! completes, and at one more per distinct quorum.

mod decision;
mod reads;
mod requests;
mod rounds;
mod writes;

use std::collections::VecDeque;

use crate::base::ids::LogIndex;
use crate::base::time::Instant;
use crate::config::{GroupConfig, Settings};
use crate::group::waiting::WaiterKey;
use crate::machine::answer::AnswerSink;
use crate::quorum::meter::RoundTimer;
use crate::quorum::{QuorumConfig, QuorumCounts, QuorumPolicy};
use crate::util::lazy_box::Empty;
use reads::Reads;
use writes::Writes;

pub(super) use requests::Quorums;
pub(super) use rounds::RoundFacts;
pub(super) use writes::NewWrite;

/// The quorum requests that wait at one leader.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct QuorumRequests {
    reads: Reads,
    writes: Writes,
}

impl Empty for QuorumRequests {
    const EMPTY: &'static Self = &Self { reads: Reads::new(), writes: Writes::new() };
}

impl QuorumRequests {
    /// Returns where the answer of the entry at `index` goes: nowhere, unless it is a quorum write that waits.
    #[inline]
    pub(super) fn answer_sink(&mut self, index: LogIndex) -> AnswerSink<'_> {
        self.writes.answer_sink(index)
    }

    #[inline]
    pub(in crate::group) fn len(&self) -> usize {
        self.reads.len() + self.writes.len()
    }

    #[inline]
    pub(super) fn next_alarm(&self, settings: &Settings) -> Option<Instant> {
        self.reads.next_round(settings)
    }
}

/// What the groups of one engine share.
#[derive(Debug, Default)]
pub(crate) struct SharedQuorums {
    pub(crate) policy: Option<QuorumPolicy>,
    pub(crate) counts: QuorumCounts,
    pub(crate) timer: RoundTimer,
}

/// Returns the cluster's configuration, or that of the group if the host has set no policy.
fn cluster_config(policy: Option<&QuorumPolicy>, group: &GroupConfig) -> QuorumConfig {
    policy.map_or_else(|| QuorumConfig::initial(group.members.len(), group.write_quorum), QuorumPolicy::config)
}

/// One queue per quorum. Keys, indexes and times never fall within a queue, so its front reaches the quorum first.
#[derive(Debug, Hash)]
struct Queues<K, T> {
    queues: Vec<(K, VecDeque<(WaiterKey, T)>)>,
    /// Their total length, which every turn asks for.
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
    fn push(&mut self, quorum: K, waiter: WaiterKey, request: T) {
        self.len += 1;
        match self.queues.iter_mut().find(|(key, _)| *key == quorum) {
            Some((_, queue)) => queue.push_back((waiter, request)),
            None => self.queues.push((quorum, VecDeque::from([(waiter, request)]))),
        }
    }

    fn remove(&mut self, waiter: WaiterKey) -> Option<(K, T)> {
        let removed = self.queues.iter_mut().find_map(|(quorum, queue)| {
            let is_front = queue.front()?.0 == waiter;
            let position = if is_front { 0 } else { queue.binary_search_by_key(&waiter, |(key, _)| *key).ok()? };
            Some((*quorum, queue.remove(position)?.1))
        })?;
        self.len -= 1;
        Some(removed)
    }

    fn fronts(&self) -> impl Iterator<Item = (K, WaiterKey, &T)> {
        self.queues.iter().filter_map(|(quorum, queue)| queue.front().map(|(key, request)| (*quorum, *key, request)))
    }

    #[inline]
    fn len(&self) -> usize {
        self.len
    }
}

#[cfg(test)]
mod tests;
