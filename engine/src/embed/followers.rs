//! The thread of the two followers: both answer what the leader has sent before either applies what is committed, as the leader
//! waits for the one and nobody for the other.

use std::sync::Arc;

use super::codec;
use super::control::{Inbox, NodeStatus, Query};
use super::idle::Bed;
use super::link::{Inlet, Outlet};
use crate::engine::{Engine, Input};
use crate::ids::{NodeId, ReplicaId};
use crate::message::Message;
use crate::output::{Output, Outputs};
use crate::time::Instant;

/// Turns between two looks at the inbox.
const TURNS_PER_LOOK: u32 = 64;

/// What the thread is asked.
#[derive(Debug)]
pub(super) enum Ask {
    Query(Query),
    Stop,
}

impl From<Query> for Ask {
    fn from(query: Query) -> Self {
        Self::Query(query)
    }
}

/// One follower and its two links with the leader.
#[derive(Debug)]
pub(super) struct Follower {
    pub(super) node: NodeId,
    pub(super) leader: ReplicaId,
    pub(super) engine: Engine,
    pub(super) inlet: Inlet,
    pub(super) outlet: Outlet,
    /// The leader's clock when it sent what came last. It is this machine's clock too, and a follower decides nothing
    /// by time, so it does not read one of its own.
    pub(super) now: Instant,
}

impl Follower {
    /// Handles the oldest record that the leader has sent, and answers it at once: with those behind it, the leader would wait
    /// longer, and then have all of them to commit. Returns whether there was one.
    fn answer(&mut self) -> bool {
        let Self { leader, engine, inlet, outlet, now, .. } = self;
        let mut group = None;
        inlet.poll(1, |record| {
            let envelope = codec::read(record, *leader).expect("links carry what the codec wrote");
            group = Some(envelope.group);
            if let Message::Append(append) = &envelope.message {
                *now = append.sent.max(*now);
            }
            // What comes of it is taken below: it stays queued.
            let _ = engine.handle(*now, Input::Message(envelope));
        });
        let Some(group) = group else { return false };
        perform(engine.flush(), outlet);
        engine.prefetch_next_entries(group);
        true
    }

    /// Applies what is committed; returns whether there was anything to do.
    fn apply(&mut self) -> bool {
        let has_work = self.engine.has_work();
        if has_work {
            perform(self.engine.end_turn(self.now), &mut self.outlet);
        }
        has_work
    }
}

fn perform(outputs: Outputs<'_>, outlet: &mut Outlet) {
    for output in outputs {
        if let Output::Send { group, epoch, message, .. } = output {
            // If there is no room it is lost: the leader asks again.
            let _ = codec::push(outlet, group, epoch, &message);
        }
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Followers {
    pub(super) replicas: Vec<Follower>,
    pub(super) inbox: Arc<Inbox<Ask>>,
    pub(super) bed: Arc<Bed>,
    pub(super) leader_bed: Arc<Bed>,
}

impl Followers {
    /// Works until it is asked to stop, and everything that was sent before is handled.
    pub(super) fn run(mut self) -> Vec<NodeStatus> {
        let (mut turns, mut empty_turns) = (0_u32, 0);
        loop {
            turns = turns.wrapping_add(1);
            let mut has_slept = false;
            if self.turn() {
                empty_turns = 0;
            } else {
                empty_turns += 1;
                let Self { replicas, inbox, bed, .. } = &self;
                let has_work = || !inbox.is_empty() || replicas.iter().any(|replica| !replica.inlet.is_empty());
                has_slept = bed.rest(empty_turns, || None, has_work);
            }
            if (has_slept || turns.is_multiple_of(TURNS_PER_LOOK)) && self.answer_asks() {
                break;
            }
        }
        self.inbox.close();
        while self.turn() {}
        let status = |replica: &Follower| NodeStatus { node: replica.node, groups: replica.engine.status() };
        self.replicas.iter().map(status).collect()
    }

    fn turn(&mut self) -> bool {
        let mut has_worked = false;
        for replica in &mut self.replicas {
            if replica.answer() {
                self.leader_bed.wake();
                has_worked = true;
            }
        }
        for replica in &mut self.replicas {
            has_worked |= replica.apply();
        }
        has_worked
    }

    /// Answers what was asked; returns whether that was to stop.
    fn answer_asks(&mut self) -> bool {
        while let Some(ask) = self.inbox.take() {
            match ask {
                Ask::Query(query) => query.answer(self.replicas.iter().map(|replica| (replica.node, &replica.engine))),
                Ask::Stop => return true,
            }
        }
        false
    }
}
