//! The cluster's event stream, in an order that all core nodes agree on.
//!
//! Events are numbered consecutively from 1, except for a gap after each restore of the core. A reader can resume from
//! an index at any node. An event is recorded when the command that causes it is applied, so it exists if and only if
//! that command was decided.
//!
//! # Time and units
//! Timestamps are the proposer's wall clock, in milliseconds since the Unix epoch. They are informational, and may jump
//! in either direction.
//!
//! # Bounds
//! The latest [`EVENTS_MAX`] events are retained. A reader that requests older ones learns the first retained index.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::base::ids::{Epoch, GroupId, LogIndex, NodeId, ReplicaId};
use crate::control::types::JUMP;

/// How many events are kept.
pub const EVENTS_MAX: usize = 4096;

/// A bounded log of the most recent cluster events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Journal {
    /// How many events came before those that are kept.
    gone: u64,
    events: VecDeque<Recorded>,
}

/// An event with its index and timestamp.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Recorded {
    /// Its index in the stream, starting at 1.
    pub index: u64,
    /// When it was proposed; 0 if that is not known.
    pub at_ms: u64,
    /// What happened.
    pub event: Event,
}

/// A cluster event.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "event")]
pub enum Event {
    /// A process registered, permanently superseding its node's earlier incarnations.
    NodeUp {
        /// The incarnation.
        #[serde(rename = "run")]
        replica: ReplicaId,
    },
    /// An incarnation is unreachable or stalled, according to the core's leader and a majority of the core nodes that
    /// the leader can reach.
    NodeDown {
        /// The incarnation.
        #[serde(rename = "run")]
        replica: ReplicaId,
    },
    /// An incarnation that was down is reachable again, with its data intact.
    NodeBack {
        /// The incarnation.
        #[serde(rename = "run")]
        replica: ReplicaId,
    },
    /// An incarnation's clock drifts too much for leases, so it may not lead. If only two clocks can be compared, the
    /// other one may be at fault.
    ClockOff {
        /// The incarnation.
        #[serde(rename = "run")]
        replica: ReplicaId,
        /// By how much, in parts per million of the clock of the core's leader.
        ppm: i64,
    },
    /// An incarnation's clock drift is within bounds again.
    ClockRight {
        /// The incarnation.
        #[serde(rename = "run")]
        replica: ReplicaId,
    },
    /// A new leader started to take over a group.
    TakeoverBegan {
        /// The group.
        group: GroupId,
        /// The epoch it is to lead in.
        epoch: Epoch,
        /// The previous leader.
        from: ReplicaId,
        /// The new leader.
        to: ReplicaId,
        /// The cause of the takeover.
        reason: Reason,
    },
    /// A group has a new leader.
    LeaderChanged {
        /// The group.
        group: GroupId,
        /// The epoch it leads in.
        epoch: Epoch,
        /// The new leader.
        leader: ReplicaId,
    },
    /// A new leader reports how long each step of its takeover took, on its own clock.
    TookOver {
        /// The group.
        group: GroupId,
        /// The epoch it leads in.
        epoch: Epoch,
        /// The steps.
        steps: Steps,
    },
    /// A replica started to copy a group as a learner.
    ResyncStarted {
        /// The group.
        group: GroupId,
        /// The incarnation.
        replica: ReplicaId,
    },
    /// A replica caught up and became a member.
    ResyncDone {
        /// The group.
        group: GroupId,
        /// The incarnation.
        replica: ReplicaId,
    },
    /// A replica is no longer a member.
    MemberLeft {
        /// The group.
        group: GroupId,
        /// The incarnation.
        replica: ReplicaId,
    },
    /// A group cannot get a leader, because too many of its members are gone.
    Unavailable {
        /// The group.
        group: GroupId,
        /// The missing incarnations.
        missing: Vec<ReplicaId>,
    },
    /// An operator accepted the loss of data held only by these incarnations, which are declared dead.
    LossAccepted {
        /// The group.
        group: GroupId,
        /// Its loss generation, once it is led again.
        loss_gen: u64,
        /// The missing incarnations.
        missing: Vec<ReplicaId>,
    },
    /// A replica discarded its data because of an accepted loss.
    Forgotten {
        /// The group.
        group: GroupId,
        /// The incarnation.
        replica: ReplicaId,
        /// The last entry that it knew to be committed.
        commit: LogIndex,
    },
    /// The state of a replica became wrong between two entries: it takes no part in quorums and reads.
    ReplicaDiverged {
        /// The group.
        group: GroupId,
        /// The incarnation.
        replica: ReplicaId,
        /// The first entry at which the state may have been wrong.
        first: LogIndex,
        /// The entry by which the state was wrong.
        last: LogIndex,
    },
    /// A replica that had diverged has copied the state of its leader, and counts again.
    ReplicaResynchronised {
        /// The group.
        group: GroupId,
        /// The incarnation.
        replica: ReplicaId,
        /// The entry at which the copy is complete.
        at: LogIndex,
    },
    /// A replica that has diverged is not repaired by itself: its node refuses to serve the group.
    ManualInterventionRequired {
        /// The group.
        group: GroupId,
        /// The incarnation.
        replica: ReplicaId,
        /// A human-readable reason.
        why: String,
    },
    /// A new node joined the cluster.
    NodeJoined {
        /// The node.
        node: NodeId,
    },
    /// An operator started to drain a node, which gives up its leaderships and then its replicas.
    DrainBegan {
        /// The node.
        node: NodeId,
    },
    /// A draining node is no longer a member of any group.
    Drained {
        /// The node.
        node: NodeId,
    },
    /// A node may hold replicas again, because it restarted or an operator ended the drain.
    DrainEnded {
        /// The node.
        node: NodeId,
    },
    /// An operator has taken a node out of the cluster.
    NodeRemoved {
        /// The node.
        node: NodeId,
    },
    /// A core node's lost store was replaced.
    StoreReplaced {
        /// The node.
        node: NodeId,
    },
    /// The core was restored from one node after losing a majority of its stores.
    CoreRestored {
        /// The node.
        by: NodeId,
    },
    /// A key of the core was stored, or deleted.
    Stored {
        /// The key.
        key: String,
        /// Its version; 0 if it is gone.
        version: u64,
    },
}

/// The cause of a takeover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// The leader's incarnation is gone, because its node restarted.
    LeaderGone,
    /// The leader is down.
    LeaderDown,
    /// The leader has no quorum, or the group moves.
    LeaderMoved,
}

/// How long the steps of a takeover took, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Steps {
    /// From learning of the takeover until enough members had promised and the log was adopted.
    pub adopted_us: u64,
    /// From then until enough members held it and all leases had run out.
    pub held_us: u64,
    /// From then until the core activated the epoch.
    pub activated_us: u64,
}

impl Event {
    /// Whether the event is reported by a node rather than decided by the core.
    pub(in crate::control) fn is_report(&self) -> bool {
        matches!(
            self,
            Self::TookOver { .. }
                | Self::Forgotten { .. }
                | Self::ReplicaDiverged { .. }
                | Self::ReplicaResynchronised { .. }
                | Self::ManualInterventionRequired { .. }
        )
    }
}

impl Journal {
    /// Returns the index of the first event that is kept, or would be.
    #[must_use]
    pub fn first(&self) -> u64 {
        self.gone + 1
    }

    /// Returns the index that the next event will have.
    #[must_use]
    pub fn next(&self) -> u64 {
        self.first() + self.events.len() as u64
    }

    /// Returns the events from an index on, or from the first that is kept if that is later.
    pub fn from(&self, index: u64) -> impl Iterator<Item = &Recorded> {
        let skipped = index.saturating_sub(self.first());
        self.events.iter().skip(usize::try_from(skipped).unwrap_or(usize::MAX))
    }

    /// Records an event.
    pub(in crate::control) fn record(&mut self, at_ms: u64, event: Event) {
        let index = self.next();
        self.push(Recorded { index, at_ms, event });
    }

    /// Appends an event from another journal, and returns whether it was new. If it follows a gap, all earlier events
    /// are dropped.
    pub fn copy(&mut self, recorded: &Recorded) -> bool {
        if recorded.index < self.next() {
            return false;
        }
        if recorded.index > self.next() {
            *self = Self { gone: recorded.index - 1, events: VecDeque::new() };
        }
        self.push(recorded.clone());
        true
    }

    /// Clears the journal and skips the indexes that a lost core may have used.
    pub(in crate::control) fn jump(&mut self) {
        *self = Self { gone: (self.next() - 1).saturating_add(JUMP), events: VecDeque::new() };
    }

    fn push(&mut self, recorded: Recorded) {
        if self.events.len() >= EVENTS_MAX {
            self.events.pop_front();
            self.gone += 1;
        }
        self.events.push_back(recorded);
    }

    /// Whether the indexes of what was read have no gaps.
    pub(in crate::control) fn is_sound(&self) -> bool {
        let indexes = self.events.iter().map(|recorded| recorded.index);
        self.events.len() <= EVENTS_MAX && indexes.eq((self.gone..).map(|gone| gone + 1).take(self.events.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(version: u64) -> Event {
        Event::Stored { key: String::from("k"), version }
    }

    #[test]
    fn events_are_numbered_without_gaps_and_the_oldest_go() {
        let mut journal = Journal::default();
        assert_eq!((journal.first(), journal.next()), (1, 1));
        let count = EVENTS_MAX as u64 + 10;
        (1..=count).for_each(|version| journal.record(7, stored(version)));
        assert_eq!((journal.first(), journal.next()), (11, count + 1));
        assert!(journal.from(0).map(|recorded| recorded.index).eq(11..=count));
        assert!(journal.from(count).map(|recorded| recorded.event.clone()).eq([stored(count)]));
        assert_eq!(journal.from(count + 1).count(), 0);
        assert!(journal.is_sound());
    }

    #[test]
    fn a_copy_takes_each_event_once_and_goes_on_behind_a_gap() {
        let mut journal = Journal::default();
        (1..=5).for_each(|version| journal.record(7, stored(version)));
        let mut copy = Journal::default();
        assert!(journal.from(1).all(|recorded| copy.copy(recorded)));
        assert!(!journal.from(1).any(|recorded| copy.copy(recorded)), "from another core node");
        assert_eq!(copy, journal);
        let late = Recorded { index: 9, at_ms: 7, event: stored(9) };
        assert!(copy.copy(&late));
        assert_eq!((copy.first(), copy.next()), (9, 10));
    }

    #[test]
    fn an_event_that_travels_says_its_name() {
        let recorded = Recorded { index: 3, at_ms: 7, event: stored(2) };
        let text = serde_json::to_string(&recorded).expect("plain data");
        assert_eq!(text, r#"{"index":3,"at_ms":7,"event":{"event":"stored","key":"k","version":2}}"#);
        assert_eq!(serde_json::from_str::<Recorded>(&text).expect("as written"), recorded);
    }
}
