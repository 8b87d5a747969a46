//! A simulated thread: it reads messages in the order of their arrival, and is busy for as long as its work costs.

use std::collections::BTreeMap;

use super::control::ControlMessage;
use super::data::DataMessage;
use crate::base::ids::NodeId;
use crate::base::time::Instant;

/// About what the daemon's transport reads in one turn.
const MESSAGES_PER_TURN: usize = 256;

/// The inbox and schedule of one thread.
pub(super) struct Thread<M> {
    /// By arrival time and sequence number.
    inbox: BTreeMap<(u64, u64), M>,
    sequence: u64,
    busy_until: u64,
}

/// The time that one turn has taken so far, and what it has sent when.
pub(in crate::testing::sim) struct Turn {
    now: u64,
    slowdown: u64,
    sent: Vec<(u64, Sent)>,
}

/// A message to one of a node's threads.
pub(in crate::testing::sim) enum Sent {
    Control(NodeId, ControlMessage),
    Data(NodeId, DataMessage),
}

impl<M> Thread<M> {
    pub(super) fn new() -> Self {
        Self { inbox: BTreeMap::new(), sequence: 0, busy_until: 0 }
    }

    pub(super) fn deliver(&mut self, at: u64, message: M) {
        self.sequence += 1;
        self.inbox.insert((at, self.sequence), message);
    }

    pub(super) fn pause_until(&mut self, until: u64) {
        self.busy_until = self.busy_until.max(until);
    }

    /// Runs `work` if the thread is free and a message or `wake_at` is due. Returns what it has sent.
    pub(super) fn run(
        &mut self,
        wake_at: Instant,
        mut turn: Turn,
        work: impl FnOnce(&mut Turn, Vec<M>),
    ) -> Vec<(u64, Sent)> {
        if self.busy_until <= turn.now {
            let next = || Some(self.inbox.first_entry().filter(|entry| entry.key().0 <= turn.now)?.remove());
            let messages: Vec<M> = core::iter::from_fn(next).take(MESSAGES_PER_TURN).collect();
            if !messages.is_empty() || wake_at <= turn.now() {
                work(&mut turn, messages);
                self.busy_until = turn.now;
            }
        }
        turn.sent
    }
}

impl Turn {
    pub(in crate::testing::sim) fn new(now: u64, slowdown: u64) -> Self {
        Self { now, slowdown, sent: Vec::new() }
    }

    pub(in crate::testing::sim) fn into_sent(self) -> Vec<(u64, Sent)> {
        self.sent
    }

    pub(super) fn now(&self) -> Instant {
        Instant(self.now)
    }

    /// Spends CPU time on `count` items.
    pub(super) fn compute(&mut self, count: usize, each_ns: u64) {
        self.now += count as u64 * each_ns * self.slowdown;
    }

    pub(super) fn block(&mut self, length_ns: u64) {
        self.now += length_ns;
    }

    pub(super) fn send(&mut self, sent: Sent) {
        self.sent.push((self.now, sent));
    }
}
