//! The request path of one CPU, without I/O. The daemon and the simulator both drive it. This module is not a stable API.
//!
//! ```text
//! shard.submit(host, origin, &task)      // requests
//! shard.handle(host, input)              // messages and connection events
//! shard.end_turn(host, is_idle)          // timers, batched sends, deferred requests
//! shard.flush(host)                      // read index queries, and the next batch for the disk
//! sleep until an input arrives, or shard.wake_at()
//! ```
//!
//! A [`Shard`] decides where a request runs, at which level, when it is retried and when it is answered. Its [`Host`] supplies
//! the time and moves bytes. Outputs borrow the log, so they are passed to the host instead of being queued.

mod blocking;
mod chains;
mod change_scan;
mod dispatch;
mod eviction;
mod failures;
mod following;
mod gathers;
mod held;
mod host;
mod jobs;
mod levels;
mod loading;
mod logged_reads;
mod ordering;
mod orphans;
mod pending;
mod plain;
mod polls;
mod relay;
mod releases;
mod resending;
mod response;
#[doc(hidden)]
pub mod router;
#[doc(hidden)]
pub mod sink;
mod tracking;
mod unwritable;
pub mod versions;
#[doc(hidden)]
pub mod wal;

use core::cell::RefCell;
use std::io;

use crate::base::ids::{GroupId, LogIndex, NodeId, ReplicaId, Slot};
use crate::base::scheduler::{Backlog, Job, Scheduler};
use crate::base::slots::SlotMap;
use crate::base::time::{Instant, earlier};
use crate::control::update::GroupUpdate;
use crate::engine::{Chores, ContainedPanic, Engine, Input};
use crate::group::Level;
use crate::group::output::Output;
use crate::machine::command::Command;
use crate::protocol::topology::Topology;
use crate::util::flat::FlatMap;
use blocking::long_polls::LongPolls;
use following::Following;
use jobs::Row;
use loading::LoadingGroups;
use pending::{Pending, Requester};
use router::{Effect, Failure, ReadRound, RoutingTable, Task};
use sink::{Acceptance, Claim, Refused, Settled, Sharing, Sink};
use versions::Versions;
use wal::{Batch, Disk, End, Heir, Limits, Log, Recorder, Recovery, Ring, Writer};

pub use chains::{BrokenChains, Chain};
pub use change_scan::Changed;
pub use dispatch::{LARGE_REQUEST_BYTES_MAX, REQUEST_BYTES_MAX};
pub use eviction::Frequencies;
pub use failures::{incarnation_names, is_panic};
pub use host::{Host, Published, Source};
pub use levels::{KeyRules, NO_DATABASE, SinkMode};
pub use ordering::{Arrival, Joined, Order};
pub use response::{Code, Failed, Position, Response};
pub use tracking::{Invalidation, OwnWrite, Tracker};
pub use unwritable::Unwritable;

/// The groups of one CPU and their requests in flight. `O` is the host's name for a requester.
#[derive(Debug)]
pub struct Shard<O> {
    engine: Engine,
    versions: Versions,
    recorder: Option<Recorder>,
    pending: Pending<O>,
    rules: KeyRules,
    long_polls: LongPolls<Requester<O>>,
    loading: LoadingGroups<Requester<O>>,
    following: Following,
    chores: Chores,
    eviction: Option<Box<eviction::Eviction>>,
    /// The groups that may have committed something in the last turn.
    followed: Vec<GroupId>,
    retry_at: Instant,
    is_stopping: bool,
    /// A rewritten command, or the answer to a local read.
    scratch: Vec<u8>,
    /// What a panic at this moment would leave, as far as the shard itself knows.
    intact: Intact,
}

/// What can still be saved of a shard after a panic that has reached its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Intact {
    /// All that it has acknowledged or promised. A state that the panic has torn is saved as corrupt.
    All,
    /// Its groups, without the versioned writes that were pending. The incarnation must not continue.
    Groups,
    /// Nothing.
    Nothing,
}

impl<O: Copy> Shard<O> {
    /// Creates a shard around a new engine.
    #[must_use]
    pub fn new(mut engine: Engine, versions: Versions, slots: SlotMap, rules: KeyRules) -> Self {
        engine.enable_message_relay();
        if rules.has_sink() {
            engine.follow(true);
            engine.defer_handovers();
            engine.keep_entries_whole();
            engine.guard_evaluations(rules.guard());
        }
        Self {
            pending: Pending::new(&engine, slots, &rules),
            chores: Chores::new(&engine),
            loading: LoadingGroups::new(engine.settings().request_timeout),
            eviction: None,
            engine,
            versions,
            recorder: None,
            rules,
            long_polls: LongPolls::new(),
            following: Following::default(),
            followed: Vec::new(),
            retry_at: Instant(0),
            is_stopping: false,
            scratch: Vec::new(),
            intact: Intact::All,
        }
    }

    /// Sets the incarnation that the core has assigned. The groups known so far must then be [reconfigured](Self::reconfigure).
    pub fn register(&mut self, own: ReplicaId) {
        self.engine.register(own);
        self.pending.register(own);
    }

    /// Handles a replication message or a change of connections.
    #[inline]
    pub fn handle(&mut self, host: &mut impl Host<O>, input: Input<'_>) {
        self.pending.perform(self.engine.handle(host.now(), input), host);
        if self.engine.outboxes_mut().has_changed() {
            // At once, or the writer's next plain `PUBLISH` could overtake them.
            self.following.messages.send(host, &mut self.engine);
        }
        if let Input::PeerLost(peer) = input {
            self.following.forget(peer.node);
            let failed = self.pending.router.handle_lost(host.now(), peer.node);
            self.pending.fail_all(host, failed);
        }
    }

    /// Handles a message of another shard's version vectors.
    #[inline(never)]
    pub fn receive_versions(&mut self, host: &mut impl Host<O>, from: (ReplicaId, GroupId), message: &Command<'_>) {
        self.risk(Intact::Groups, |shard| shard.versions.receive(&mut shard.engine, host.now(), from, message));
        self.pending.perform_versions(&mut self.versions, host);
    }

    /// Sends `from` the entries that were held back from it, and returns the reply to its read index query.
    pub fn answer_read_index(&mut self, host: &mut impl Host<O>, from: NodeId, query: ReadRound<'_>) -> Command<'_> {
        if let Some(outputs) = self.engine.catch_up_reader(host.now(), from) {
            self.pending.perform(outputs, host);
        }
        self.pending.router.answer_query(&mut self.engine, host.now(), query)
    }

    /// Handles the reply to a read index query. Queued reads may be able to go on afterwards.
    pub fn receive_read_index(&mut self, reply: ReadRound<'_>) {
        self.pending.router.record_reply(reply);
    }

    /// Enters a configuration update in the routing table. Returns the groups that it retires.
    pub fn update_route(&mut self, now: Instant, group: GroupId, update: GroupUpdate) -> Vec<GroupId> {
        self.pending.router.update(now, group, update, self.pending.own())
    }

    /// Passes the latest configuration of a group to its replica. [`Shard::retry_parked`] should follow.
    pub fn reconfigure(&mut self, host: &mut impl Host<O>, group: GroupId) {
        self.name_sender(&*host);
        if let Some(update) = self.pending.router.table().get(group) {
            self.following.messages.on_reconfigured(host.now(), group);
            let outputs = self.engine.handle_group_update(host.now(), group, update);
            self.pending.perform(outputs, host);
        }
    }

    /// Adapts timeouts and routes to the measured network. [`Shard::retry_parked`] should follow.
    pub fn set_topology(&mut self, topology: &Topology) {
        self.engine.set_topology(topology);
        self.following.messages.set_topology(self.pending.node(), topology);
        let distances = self.engine.distances();
        self.pending.blocking.set_cut_off(distances.is_cut_off());
        self.pending.router.set_distances(distances);
    }

    /// Tells the version vectors that configurations, members or connections have changed.
    pub fn review_nodes(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        self.versions.set_nodes(nodes);
        self.versions.review();
    }

    /// Refuses blocked requests from now on, so that they do not delay a shutdown. Clients can retry on another node.
    pub fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// Lets the blocking pops and stream reads of the chosen requesters time out now. One that may be taking an element goes on.
    /// Those without a timeout end unanswered, and are returned with their first slot.
    #[must_use]
    pub fn unblock(&mut self, host: &mut impl Host<O>, is_chosen: impl Fn(O) -> bool) -> Vec<(O, Slot)> {
        self.pending.blocking.unblock(host, is_chosen)
    }

    /// Ends one blocking pop or stream read of a chosen requester, unless it may be taking an element. The host answers it.
    #[must_use]
    pub fn interrupt(&mut self, host: &mut impl Host<O>, is_chosen: impl Fn(O) -> bool) -> Option<O> {
        self.pending.blocking.interrupt(host, is_chosen)
    }

    /// Ends a turn, which `is_idle` if it had no input. Returns whether there was work, not counting the background scrub.
    #[inline]
    pub fn end_turn(&mut self, host: &mut impl Host<O>, is_idle: bool) -> bool {
        let now = host.now();
        self.scheduler().begin_default_turn();
        self.engine.set_idle(is_idle);
        self.name_sender(&*host);
        if self.is_stopping {
            self.engine.refuse_lines();
            self.pending.blocking.stop(host);
            let blocking = self.pending.router.cancel_blocking();
            self.pending.fail_all(host, blocking);
        }
        let mut has_work = false;
        Row::for_each(
            #[inline(always)]
            |row| has_work |= row.run(self, host, now),
        );
        has_work
    }

    /// Ends the requests that were in hand at the panics since the last call, and returns those. A host that
    /// [contains panics](Engine::take_panics) calls it after each turn.
    #[inline]
    pub fn handle_panics(&mut self, host: &mut impl Host<O>) -> Vec<ContainedPanic> {
        let panics = self.engine.take_panics();
        for panic in &panics {
            self.pending.perform(self.engine.flush(), host);
            self.pending.end_unanswered(host, panic.group, &self.versions);
        }
        panics
    }

    /// Sends the read index queries of this turn, and what has waited for the ring. Returns the next batch for the disk, if one is due.
    #[inline]
    pub fn flush(&mut self, host: &mut impl Host<O>) -> Option<Batch> {
        let host = RefCell::new(host);
        let link_to = |leader, group| host.borrow().link_to(leader, group);
        if self.pending.router.send_queries(link_to, |link, query| host.borrow_mut().send_query(link, query)) {
            host.borrow_mut().retry_reads();
        }
        let host = host.into_inner();
        let batch = self.risk(Intact::Nothing, |shard| {
            Some(shard.recorder.as_mut()?.end_turn(&mut shard.engine, &mut shard.versions, host.now()))
        })?;
        self.pending.perform(self.engine.take_outputs(), host);
        batch
    }

    /// Whether [`Shard::end_turn`] has work now.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.engine.has_work() || self.pending.has_due() || self.engine.has_superseded()
    }

    /// Returns when the next turn is due, if no input arrives.
    pub fn wake_at(&mut self) -> Option<Instant> {
        let mut earliest = self.scheduler().is_behind().then_some(Instant(0));
        Row::for_each(
            #[inline(always)]
            |row| earliest = earlier(earliest, row.wake_at(self)),
        );
        earliest
    }

    /// Returns the scheduler of the shard's thread.
    #[inline]
    pub fn scheduler(&mut self) -> &mut Scheduler {
        self.engine.scheduler()
    }

    /// Gives a background job a slice, if it is its turn.
    #[inline]
    pub fn try_run<T>(&mut self, job: Job, backlog: Backlog, work: impl FnOnce(&mut Self) -> T) -> Option<T> {
        let slice = self.scheduler().try_enter(job, backlog)?;
        let result = work(self);
        self.scheduler().leave(slice);
        Some(result)
    }

    /// Runs foreground work under the name of a job.
    #[inline(always)]
    fn run_as(&mut self, job: Job, work: impl FnOnce(&mut Self)) {
        let slice = self.scheduler().enter(job);
        work(self);
        self.scheduler().leave(slice);
    }

    /// Whether a request waits for other replicas or for the database.
    #[must_use]
    pub fn has_waiters(&self) -> bool {
        self.engine.has_waiters() || self.pending.held.len() > 0
    }

    /// As [`Shard::has_waiters`], without the requests in wait queues. A change of leader refuses those without effect.
    #[must_use]
    pub fn has_running_requests(&self) -> bool {
        self.engine.waiter_count() > 0 || self.pending.held.len() > 0
    }

    /// Whether nothing is in flight, and the followers know the final commit index.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let has_requests = self.in_flight_len() > 0 || self.pending.router.has_parked() || self.pending.has_due();
        !has_requests && !self.has_waiters() && self.versions.is_idle() && !self.engine.owes_notices()
    }

    /// Returns how many requests are in flight or blocked.
    #[must_use]
    pub fn in_flight_len(&self) -> usize {
        self.pending.router.in_flight_len() + self.pending.blocking.len()
    }

    /// Returns how many of them load other nodes and CPUs.
    #[inline]
    #[must_use]
    pub fn remote_len(&self) -> usize {
        self.pending.router.remote_len()
    }

    /// Whether this node is a member or learner of a group, or is about to become one.
    #[must_use]
    pub fn holds(&self, group: GroupId) -> bool {
        self.table().holders(group).any(|node| node == self.pending.node())
    }

    /// Checks that this node can tell whether a group exists, and which nodes hold it.
    ///
    /// # Errors
    /// It has not registered, or has not received the group's configuration.
    pub fn check_informed(&self, group: GroupId) -> Result<(), Failed> {
        self.pending.own().ok_or_else(Failed::starting)?;
        let table = self.table();
        let mut relevant =
            table.groups_of(group).map(|(live, _)| live).filter(|live| *live == group || table.is_unknown(group));
        relevant.find(|live| table.get(*live).is_none()).map_or(Ok(()), |live| Err(self.unreachable(live)))
    }

    /// Returns the error for a group that has no reachable leader.
    #[must_use]
    pub fn unreachable(&self, group: GroupId) -> Failed {
        self.pending.explain((group, Effect::None), Failure::Unreachable)
    }

    /// Takes the number of stale reads that were answered since the last call.
    pub fn take_stale_reads(&mut self) -> u64 {
        self.pending.polls.take_served()
    }

    /// Returns the routing table.
    #[inline]
    #[must_use]
    pub fn table(&self) -> &RoutingTable {
        self.pending.router.table()
    }

    /// Returns the engine.
    #[inline]
    #[must_use]
    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Returns the engine, for settings, statistics and backups. Inputs must go through the shard.
    #[inline]
    pub fn engine_mut(&mut self) -> &mut Engine {
        &mut self.engine
    }

    /// Returns the version vectors.
    #[must_use]
    pub fn versions(&self) -> &Versions {
        &self.versions
    }

    #[cfg(feature = "testing")]
    pub(crate) fn versions_mut(&mut self) -> (&mut Versions, &mut Engine) {
        (&mut self.versions, &mut self.engine)
    }

    #[cfg(feature = "testing")]
    pub(crate) fn acknowledge_early(&mut self, host: &mut impl Host<O>) {
        self.pending.perform(self.engine.flush(), host);
    }

    #[cfg(feature = "testing")]
    pub(crate) fn router(&self) -> &router::Router<impl Copy> {
        &self.pending.router
    }
}

/// The write-ahead log.
impl<O: Copy> Shard<O> {
    /// Installs the state that was read from the log.
    pub fn resume(&mut self, now: Instant, recovery: Recovery, heir: Heir) {
        self.risk(Intact::Nothing, |shard| recovery.resume(&mut shard.engine, &mut shard.versions, now, heir));
    }

    /// Continues a log: [`Shard::flush`] returns batches from now on. Without a ring, acknowledgements wait for them.
    pub fn start_recording(&mut self, ring: Option<Ring>, limits: Limits, log: Log) {
        self.recorder = Some(Recorder::start((&mut self.engine, &mut self.versions), (ring, limits), log));
    }

    /// Returns the ring of the log that it records, if that has one.
    pub fn ring_mut(&mut self) -> Option<&mut Ring> {
        self.recorder.as_mut()?.ring_mut()
    }

    /// Takes back a batch that is on disk.
    pub fn handle_synced(&mut self, now: Instant, batch: Batch) {
        self.risk(Intact::Nothing, |shard| {
            if let Some(recorder) = &mut shard.recorder {
                recorder.on_synced(&mut shard.engine, &mut shard.versions, now, batch);
            }
        });
    }

    /// Prepares to [save](Shard::save) after a panic has reached the host. Nothing else may follow.
    pub fn salvage(&mut self) -> Intact {
        if self.intact != Intact::Nothing && !self.engine.salvage() {
            self.intact = Intact::Nothing;
        }
        if self.intact == Intact::Groups {
            (self.versions, self.recorder) = (Versions::new(""), None);
        }
        self.intact
    }

    /// Runs code that leaves only so much intact if it panics.
    #[inline(always)]
    fn risk<R>(&mut self, intact: Intact, work: impl FnOnce(&mut Self) -> R) -> R {
        let before = core::mem::replace(&mut self.intact, intact);
        let result = work(self);
        self.intact = before;
        result
    }

    /// Finishes the log that `writer` has open, or else writes a new one with all data.
    ///
    /// # Errors
    /// Those of the disk, or [`wal::Incomplete`].
    pub fn save(&mut self, now: Instant, writer: Option<&mut Writer>, disk: &mut impl Disk) -> io::Result<End> {
        match self.recorder.take().zip(writer) {
            Some((recorder, writer)) => recorder.close(&mut self.engine, &mut self.versions, now, (writer, disk)),
            None => Recorder::save(&mut self.engine, &mut self.versions, now, disk),
        }
    }
}

/// Replies that wait for a database.
impl<O: Copy> Shard<O> {
    /// Returns the groups that may have committed something in the last turn.
    #[must_use]
    pub fn followed(&self) -> &[GroupId] {
        &self.followed
    }

    /// Makes the database the truth for these keys; see [`Engine::set_read_through`].
    pub fn enable_read_through(&mut self, keys: sink::Wanted) {
        self.engine.set_read_through(move |key| keys.has(key));
    }

    /// Releases the replies, cutovers and handovers that have waited for `sink`, and logs the database's decisions.
    pub fn follow_sink(&mut self, host: &mut impl Host<O>, sink: &mut Sink) {
        sink.unpin_stored(host.now(), &mut self.engine);
        self.pending.held.set_outrun(sink.outrun(host.now(), &self.engine));
        for held in self.pending.held.release(&self.engine, &self.rules, sink, self.engine.settings().waiters_max) {
            self.pending.finish(host, held.request, &held.response());
        }
        if sink.try_resume(host.now()) {
            self.pending.held.retry_rows(host.now(), sink);
        }
        for (group, ask) in self.pending.held.take_activations(host.now(), &self.engine, sink) {
            host.perform(Output::Ask { group, ask });
        }
        let outputs = self.engine.hand_over(host.now(), |group| !self.pending.held.has(group));
        self.pending.perform(outputs, host);
        for Settled { group, slot, id, command } in sink.take_settled() {
            // The client may have requested a coherent write.
            let task = Task { level: Level::Coherent, ..Task::new(group, slot, &command) };
            self.write_internal(host, Requester::Settlement(group, id.index), &task);
        }
    }

    /// Lets only the groups serve that lack no stored row. The host calls it whenever a configuration, a claim or `acceptance`
    /// has changed, before it submits another request.
    pub fn follow_claims(
        &mut self,
        host: &mut impl Host<O>,
        (sink, sharing): (&Sink, Sharing),
        acceptance: &Acceptance,
    ) {
        let (table, upgrade) = (self.table(), self.engine.upgrade());
        let claims = table.ranges().filter_map(|(group, slots)| {
            let claim = sink.claim(group);
            (!acceptance.admits((slots, table.loss_gen(group)), (claim, sharing), upgrade)).then_some((group, claim))
        });
        let claims: FlatMap<GroupId, Claim> = claims.collect();
        self.pending.router.set_loading(claims.keys().copied().collect());
        for (requester, stored) in self.loading.replace(&claims) {
            self.execute(host, requester, &stored.task());
        }
    }

    /// Whether a group waits for the database to accept it.
    #[must_use]
    pub fn is_loading(&self, group: GroupId) -> bool {
        self.loading.has(group)
    }

    /// Fails the held writes, through entry `at`, to a row that the database has refused.
    pub fn refuse_held(&mut self, host: &mut impl Host<O>, (group, at): (GroupId, LogIndex), row: &Refused) {
        for held in self.pending.held.take_writers(&self.engine, group, at, &row.key) {
            let text = format!("SINKREFUSED the write has taken effect, but the database refused it: {}", row.why);
            self.pending.finish(host, held.request, &Failed::unknown(Code::Unavailable, text).into());
        }
    }

    /// Fails the held replies that have timed out, and all of the group that this node has `left`.
    pub fn expire_held(&mut self, host: &mut impl Host<O>, left: Option<GroupId>, reason: impl Fn() -> String) {
        for (request, failed) in self.pending.held.take_late(host.now(), left, reason) {
            self.pending.finish(host, request, &failed.into());
        }
    }

    /// Whether a reply of this group waits for the database.
    #[must_use]
    pub fn has_held(&self, group: GroupId) -> bool {
        self.pending.held.has(group)
    }

    /// Replaces the keys whose writes are refused because the database cannot store them.
    pub fn set_unwritable(&mut self, keys: Unwritable) {
        self.rules.unwritable = keys;
        self.engine.guard_evaluations(self.rules.guard());
    }

    #[cfg(test)]
    pub(crate) fn replace_rules(&mut self, rules: KeyRules) {
        self.rules = rules;
    }
}
