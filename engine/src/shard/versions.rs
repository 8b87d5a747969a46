//! Version vectors: keys that every replica can write without a leader, a quorum or the consistent core.
//!
//! A replica accepts a write, keeps it *pending* and sends it to the other replicas. The leader is one of them and
//! appends what it holds to the log. Reads see the logged state plus the pending writes, and a pending write is dropped
//! once the local log covers it. Each write has a unique dot, so it counts once by whichever routes it travels.
//!
//! `Versions` runs beside an `Engine` and is deterministic like it. The host calls:
//!
//! | Method | When |
//! |---|---|
//! | `Versions::submit` | A client sends a `Request` |
//! | `Versions::receive` | Another node's `Output::Send` arrives |
//! | `Versions::review` | The engine was given a configuration update or a new connection |
//! | `Versions::end_turn` | After each `Engine::end_turn`, and at `Versions::wake_at` |
//! | `Versions::next_output` | After each of these, until it returns `None` |
//!
//! Nothing is sent or logged until a client writes.
//!
//! # Bounds
//! Pending writes take at most a quarter of the memory limit, plus one write per group led here. Each turn sends and appends a bounded amount.
//!
//! # Source
//! Tentative and committed writes as in Bayou; dots and contexts as in dotted version vectors.

mod error;
mod exchange;
mod group;
mod logging;
mod message;
mod overlay;
mod pacing;
mod pending;
mod proposals;
mod reading;
mod request;
mod retirement;
mod saving;
mod serving;
mod stream;

use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};

use crate::base::ids::{EntryId, GroupId, Incarnation, NodeId, ReplicaId};
use crate::base::scheduler::{Backlog, Job};
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::group::output::Token;
use crate::machine::command::Command;
use crate::machine::extension::Encoded;
use crate::machine::versions::Kind;
use crate::machine::versions::store::Store;
use crate::util::flat::{FlatMap, FlatSet};

pub use crate::machine::versions::rule::Rule;
pub use crate::machine::versions::vector::{Causality, ParseError, VersionVector};
pub use reading::Reading;
pub use request::Acknowledge;
#[doc(hidden)]
pub use {error::Error, message::describe_entry, request::Request};

use group::Group;
use group::Site;
use message::Message;
use pacing::Pacing;
pub(crate) use saving::SavedVersions;

/// How often peers are asked again about unacknowledged writes and unanswered questions.
const RESEND_EVERY: Duration = Duration::from_millis(100);

/// The pending writes of one CPU, and the protocol that gets them into the logs.
#[derive(Debug)]
#[doc(hidden)]
pub struct Versions {
    node: Node,
    groups: FlatMap<GroupId, Box<Group>>,
    /// The groups that have pending writes, waiting requests or a timer.
    active: FlatSet<GroupId>,
    needs_review: bool,
    wake_at: Option<Instant>,
}

/// What the groups of one CPU share.
#[derive(Debug, Default)]
struct Node {
    cluster: String,
    /// Every node of the cluster.
    roster: FlatSet<NodeId>,
    /// The latest known incarnation of each node. Earlier ones are replaced, and their messages ignored.
    latest: FlatMap<NodeId, Incarnation>,
    /// Each with the last arrival before it.
    outputs: VecDeque<(u64, Output)>,
    journal: Option<saving::Journal>,
    /// The number of the last proposal that was sent.
    last_proposal: u64,
    pacing: Pacing,
    stats: Stats,
    /// Requests that have not been answered.
    waiting: usize,
}

/// A client's request to one group.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct Submission<'a> {
    token: Token,
    group: GroupId,
    command: Command<'a>,
    wall_clock_ns: u64,
}

/// Something for the host to do.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[doc(hidden)]
pub enum Output {
    /// Send a message, or drop it if there is no room.
    Send {
        /// The receiver.
        to: ReplicaId,
        /// The group it is about.
        group: GroupId,
        /// What to pass to the receiver's [`Versions::receive`].
        message: Encoded,
    },
    /// Answer a request. Each one that was taken is answered exactly once.
    Reply {
        /// Which one.
        token: Token,
        /// The last entry that this replica had applied.
        applied: EntryId,
        /// An [answer](crate::machine::answer), or why there is none.
        result: Result<Vec<u8>, Error>,
    },
}

/// This node does not serve the key, and has not taken the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(hidden)]
pub struct Elsewhere {
    /// A connected replica to forward the request to. Without one, answer [`Error::Unavailable`].
    pub replica: Option<NodeId>,
}

/// Counters of one CPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[doc(hidden)]
pub struct Stats {
    /// Writes of any node that are held here and not known to be logged.
    pub pending_writes: usize,
    /// The memory they take.
    pub pending_bytes: usize,
    /// Writes accepted from clients.
    pub accepted: u64,
    /// Conflicts in the entries that the current replicas have applied.
    pub conflicts: u64,
    /// Bytes of messages sent to other nodes.
    pub sent_bytes: u64,
    /// Retirements appended as a leader, one per slot.
    pub retirements: u64,
    /// Pairs of an actor and a slot with pending writes.
    streams: usize,
    /// Numbers the pending writes of all groups, so that those of two groups can be merged.
    arrivals: u64,
}

impl<'a> Submission<'a> {
    /// `command` is an encoded [`Request`]. The wall clock, in nanoseconds since the Unix epoch, serves only
    /// [`Rule::LastWrite`].
    #[must_use]
    pub fn new(token: Token, group: GroupId, command: Command<'a>, wall_clock_ns: u64) -> Self {
        Self { token, group, command, wall_clock_ns }
    }
}

impl Versions {
    /// Creates the state of one CPU. Contexts are valid only in clusters with the same id.
    #[must_use]
    pub fn new(cluster: &str) -> Self {
        let node = Node { cluster: cluster.to_owned(), ..Node::default() };
        Self { node, groups: FlatMap::new(), active: FlatSet::new(), needs_review: true, wake_at: None }
    }

    /// Whether a command is for [`Versions::submit`] instead of the engine.
    #[inline]
    #[must_use]
    pub fn takes(command: &[u8]) -> bool {
        // The flags byte rules out all but extension commands without decoding.
        command.get(1) == Some(&0x80) && Command::decode(command).is_ok_and(|command| Kind::of(&command).is_some())
    }

    /// Whether a request concerns a whole group, although it has a key.
    pub(crate) fn is_group_wide(command: &Command<'_>) -> bool {
        use request::Verb;
        matches!(Verb::of(command), Some(Verb::Conflicts(_) | Verb::Sync | Verb::SetPaused(_)))
    }

    /// Whether a command that another node has sent is for [`Versions::receive`].
    #[inline]
    #[must_use]
    pub fn is_message(command: &Command<'_>) -> bool {
        command.is_extension() && matches!(Kind::of(command), Some((Kind::Message, _)))
    }

    /// Sets the nodes of the cluster. Each has a position in vectors and must agree to a retirement.
    pub fn set_nodes(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        self.node.roster = nodes.into_iter().collect();
    }

    /// Notes that leaders, members or connections may have changed.
    pub fn review(&mut self) {
        (self.needs_review, self.wake_at) = (true, Some(Instant(0)));
    }

    /// Ends every pause, so that a node that is stopping hands over its pending writes.
    pub fn resume(&mut self) {
        for group in self.groups.values_mut() {
            group.set_paused(false);
        }
    }

    /// Takes a client's request. An [`Output::Reply`] follows, now or after other calls.
    ///
    /// # Errors
    /// The request was not taken, because this node has no usable replica.
    pub fn submit(&mut self, engine: &Engine, now: Instant, submission: &Submission<'_>) -> Result<(), Elsewhere> {
        self.review_groups(engine, now);
        let site = engine.site(submission.group).ok_or(Elsewhere { replica: None })?;
        let (group, node) = self.activate(submission.group);
        group.submit(node, &site, now, submission)
    }

    /// Handles a message from another node. One that is malformed is dropped.
    pub fn receive(
        &mut self,
        engine: &mut Engine,
        now: Instant,
        (from, group): (ReplicaId, GroupId),
        message: &Command<'_>,
    ) {
        self.review_groups(engine, now);
        let Some(message) = Message::of(message) else { return };
        if !self.node.is_replaced(from) && engine.site(group).is_some() {
            let (group, node) = self.activate(group);
            group.receive(node, engine, now, from, message);
        }
    }

    /// Sends and logs pending writes, drops those that the log covers, and answers requests. The engine may have work
    /// afterwards.
    #[inline]
    pub fn end_turn(&mut self, engine: &mut Engine, now: Instant) {
        if self.needs_review || !self.active.is_empty() {
            self.turn_groups(engine, now);
        } else {
            // A sync asks for a turn whether or not a group waits for it.
            self.wake_at = None;
        }
    }

    /// Takes the next thing to do.
    #[inline]
    pub fn next_output(&mut self) -> Option<Output> {
        let visible = self.node.visible_through();
        self.node.outputs.pop_front_if(|(arrival, _)| *arrival <= visible).map(|(_, output)| output)
    }

    /// Returns when [`Versions::end_turn`] must be called if nothing else happens.
    #[must_use]
    pub fn wake_at(&self) -> Option<Instant> {
        self.wake_at
    }

    /// Whether no write is pending and no request waits, so that stopping loses nothing.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.node.stats.pending_writes == 0 && self.node.waiting == 0 && self.is_synced()
    }

    /// Returns the counters.
    #[must_use]
    pub fn stats(&self, engine: &Engine) -> Stats {
        let stores = self.groups.keys().filter_map(|group| engine.site(*group)?.store);
        Stats { conflicts: stores.map(Store::conflict_count).sum(), ..self.node.stats }
    }

    /// Returns the requests that were taken and whose [`Output::Reply`] has not been.
    #[cold]
    pub(crate) fn unanswered(&self) -> BTreeSet<Token> {
        let waiting = self.groups.values().flat_map(|group| group.pending.tokens().chain(group.proposals.tokens()));
        let decided = self.node.outputs.iter().filter_map(|(_, output)| match output {
            Output::Reply { token, .. } => Some(*token),
            Output::Send { .. } => None,
        });
        waiting.chain(decided).collect()
    }

    fn activate(&mut self, id: GroupId) -> (&mut Group, &mut Node) {
        self.active.insert(id);
        self.wake_at = Some(Instant(0));
        (self.groups.entry(id).or_insert_with(|| Box::new(Group::new(id))), &mut self.node)
    }

    #[inline(never)]
    fn turn_groups(&mut self, engine: &mut Engine, now: Instant) {
        self.review_groups(engine, now);
        let Self { node, groups, active, wake_at, .. } = self;
        // Groups that only wait get no slice: if looking at them used it up, the thread would never sleep.
        let is_due = wake_at.take().is_some_and(|at| at <= now);
        // Pending writes take memory until they are logged. Without a slice, each group still takes a few.
        let slice = if is_due { engine.scheduler().try_enter(Job::Versions, Backlog::FULL) } else { None };
        let steps = if slice.is_some() { engine.scheduler().budget().steps_left() } else { 0 };
        node.pacing.begin_turn(steps, active.len());
        active.retain(|id| {
            let group_wakes_at = groups.get_mut(id).and_then(|group| group.end_turn(node, engine, now));
            *wake_at = crate::base::time::earlier(*wake_at, group_wakes_at);
            group_wakes_at.is_some()
        });
        slice.into_iter().for_each(|slice| engine.scheduler().leave(slice));
    }

    fn review_groups(&mut self, engine: &Engine, now: Instant) {
        if !core::mem::take(&mut self.needs_review) {
            return;
        }
        for (_, mut source) in self.groups.extract_if(|id, _| !engine.has_group(*id)).collect::<Vec<_>>() {
            for (id, slots) in engine.successors() {
                self.groups.entry(id).or_insert_with(|| Box::new(Group::new(id))).inherit(&mut source, slots);
            }
        }
        for site in engine.sites() {
            site.named().chain(site.connected.iter().copied()).for_each(|replica| self.node.note_incarnation(replica));
        }
        for site in engine.sites() {
            let id = site.update.active.group;
            if self.groups.entry(id).or_insert_with(|| Box::new(Group::new(id))).review(&self.node, &site, now) {
                self.activate(id);
            }
        }
    }
}

impl Node {
    fn note_incarnation(&mut self, replica: ReplicaId) {
        let latest = self.latest.entry(replica.node).or_default();
        if *latest < replica.incarnation {
            *latest = replica.incarnation;
            self.record_incarnation(replica);
        }
    }

    fn is_replaced(&self, replica: ReplicaId) -> bool {
        self.latest.get(&replica.node).is_some_and(|latest| *latest > replica.incarnation)
    }

    fn send(&mut self, to: ReplicaId, group: GroupId, message: &Message) {
        let message = Kind::Message.encode(b"", message);
        self.stats.sent_bytes += message.command().encoded_len() as u64;
        self.outputs.push_back((self.stats.arrivals, Output::Send { to, group, message }));
    }

    fn reply(&mut self, token: Token, applied: EntryId, result: Result<Vec<u8>, Error>) {
        self.waiting -= 1;
        self.outputs.push_back((self.stats.arrivals, Output::Reply { token, applied, result }));
    }
}
