//! The replication engine for the groups of one CPU: timestamped inputs go in, and outputs come out.
//!
//! The host drives it like this:
//!
//! ```text
//! for output in engine.handle(now, input) { perform(output) }   // for each input received in this turn
//! for output in engine.flush() { perform(output) }              // may be left out: acknowledgements leave earlier
//! for output in engine.end_turn(now) { perform(output) }        // one append for each peer, one acknowledgement
//! sleep until an input comes, or engine.wake_at()
//! ```
//!
//! The same state, input and `now` always produce the same outputs. This module only dispatches; the protocol is in
//! [`crate::group::replication`] and in the groups.
//!
//! # Time and units
//! `now` is the host's monotonic clock, read after the input was received. It must not run backwards.
//!
//! # Bounds
//! All groups share the limits on waiters, data and log memory ([`crate::config::Config`]). Requests beyond them are
//! refused. When the log is full, the oldest applied segment of any group is freed.
//!
//! # Example
//!
//! Committing a write in a group of one replica:
//!
//! ```
//! use quorate_engine::config::{Config, Placement};
//! use quorate_engine::engine::{Engine, Input};
//! use quorate_engine::ids::{GroupId, Incarnation, LogIndex, NodeId, ReplicaId};
//! use quorate_engine::machine::command::{Command, Op};
//! use quorate_engine::output::{Outcome, Output, Token};
//! use quorate_engine::slots::{SlotMap, slot_of};
//! use quorate_engine::{Level, Request, time::Instant};
//!
//! let (node, group, now) = (NodeId(1), GroupId(0), Instant(0));
//! let placement = Placement::new(SlotMap::new(1).unwrap(), vec![node], 1, 1).unwrap();
//! let replica = ReplicaId { node, incarnation: Incarnation(1) };
//! let first = placement.group(group).with_incarnation(replica.incarnation);
//! let mut engine = Engine::new(Config::default().build().unwrap(), replica, vec![first]);
//! engine.end_turn(now).for_each(drop);
//!
//! let mut set = Vec::new();
//! Command { value: b"100.25", ..Command::new(Op::Set, b"px") }.encode_into(&mut set);
//! let (slot, level, after) = (slot_of(b"px"), Level::Commit, LogIndex(0));
//! let request = Request { token: Token(7), group, slot, command: &set, level, after };
//! engine.handle(now, Input::Request(request)).for_each(drop);
//!
//! // With more replicas, this turn would return messages to send, and a later one the reply.
//! let mut outputs = engine.end_turn(now);
//! assert!(outputs.any(|output| matches!(output, Output::Reply { token: Token(7), outcome: Outcome::Done { .. } })));
//! ```

mod alarms;
mod construction;
mod containment;
mod content;
mod copies;
mod copy_memory;
mod cutover;
mod deferred;
#[cfg(feature = "embed")]
mod embedded;
mod evaluations;
mod eviction;
mod exits;
mod expiry;
mod fanout;
#[cfg(feature = "testing")]
mod inspection;
mod load;
mod machines;
mod memory;
mod messages;
mod positions;
mod prefetch;
mod quorums;
mod read_index;
mod read_through;
mod recording;
mod requests;
mod saving;
mod scrub;
mod serials;
mod versions;

use crate::base::feature::UpgradeStage;
use crate::base::ids::{GroupId, Incarnation, LogIndex, ReplicaId};
use crate::base::scheduler::{Job, Scheduler};
use crate::base::time::{Instant, earlier};
use crate::config::{GroupConfig, LARGE_KEPT_BYTES, Settings};
use crate::control::record::ConfigUpdate;
use crate::group::cache::Cache;
use crate::group::output::{Outputs, Refusal};
use crate::group::waiting::Timer;
use crate::group::{Group, GroupStatus, Offers, Request, Shared};
use crate::protocol::message::{Envelope, Message};
use crate::util::flat::FlatMap;

pub use crate::group::ContainedPanic;
pub use crate::group::LogReadError;
pub use crate::protocol::load::{CpuLoad, GroupLoad};
use alarms::Alarms;
use copy_memory::CopyMemory;
use cutover::Retired;
use deferred::Deferred;
pub use load::LoadSample;
use load::Meter;
pub(crate) use machines::Chores;
pub use memory::Compaction;
use positions::Positions;
pub use prefetch::Upcoming;
use scrub::Scrub;

/// When a request that found the log full may be tried again.
const LOG_RETRY_AFTER: core::time::Duration = core::time::Duration::from_millis(1);

/// An event that the host passes to the engine.
#[derive(Clone, Copy, Debug)]
pub enum Input<'a> {
    /// A request of a client.
    Request(Request<'a>),
    /// A message of another replica. The host has checked that it comes over a connection of `envelope.from`.
    Message(Envelope<'a>),
    /// There is a connection to a replica. Before another incarnation of the same node connects, the first is lost.
    PeerConnected(ReplicaId),
    /// That connection is gone.
    PeerLost(ReplicaId),
    /// The connection to a replica takes no more bytes for now: nothing is sent to it until it is ready. What was sent in
    /// the same turn may be lost.
    PeerBusy(ReplicaId),
    /// It takes bytes again.
    PeerReady(ReplicaId),
    /// A configuration update from the consistent core.
    ConfigUpdate {
        /// The group.
        group: GroupId,
        /// The update. It is ignored unless it is newer than the last one.
        update: &'a ConfigUpdate,
    },
}

/// The replicas of one CPU, as a deterministic state machine without I/O.
///
/// The host passes each input to `handle`, calls `end_turn`, performs the outputs of both, and sleeps until `wake_at`
/// or the next input.
#[derive(Debug)]
pub struct Engine {
    shared: Shared,
    groups: Vec<Group>,
    positions: Positions,
    retired: FlatMap<GroupId, Retired>,
    dirty: Vec<usize>,
    alarms: Alarms,
    copy_memory: CopyMemory,
    /// By position: the last entry whose key was prefetched.
    prefetched: Vec<LogIndex>,
    /// By position: `false` only if the replica is not stuck. Forwarding a request then need not touch its group.
    may_be_stuck: Vec<bool>,
    /// By position: whether the group has had a turn since [`Engine::review_leaders`] last found nothing to report.
    needs_review: Vec<bool>,
    deferred: Option<Deferred>,
    meter: Meter,
    scrub: Scrub,
    sweep_pause: expiry::Pause,
    /// Copies of keys whose groups this node does not hold, if it is to keep any.
    cache: Option<Cache>,
    /// Groups that have ended a turn since the last `take_followed`, if tracking is enabled.
    followed: Option<Vec<usize>>,
    /// The same for the write-ahead log.
    turned: Option<Vec<usize>>,
    /// What other threads may answer, by position; empty if there are none.
    offers: Vec<Offers>,
    /// What a host without a core has given, until the first turn ends.
    first_configs: Vec<GroupConfig>,
    /// Whether a panic in the code of one group takes only that replica out of service, instead of reaching the host.
    is_containing: bool,
    panics: Vec<ContainedPanic>,
    /// Stays set if a cutover panics, when some slots may be in no group.
    is_cutting_over: bool,
}

impl Engine {
    /// Sets this node's incarnation once the core has registered it. Until then the engine has incarnation 0, holds
    /// only [`GroupConfig::undecided`] groups, and must receive no messages or configuration updates.
    ///
    /// # Panics
    /// If the incarnation is already set, or `replica` names another node.
    pub fn register(&mut self, replica: ReplicaId) {
        let me = self.shared.me;
        assert!(me.node == replica.node && me.incarnation == Incarnation(0), "{me:?} cannot become {replica:?}");
        self.shared.me = replica;
    }

    /// Records how far the core has come with the upgrade. An earlier stage than before is ignored.
    #[inline]
    pub fn advance_upgrade(&mut self, stage: UpgradeStage) {
        self.shared.upgrade = self.shared.upgrade.max(stage);
    }

    /// Handles one input; performs nothing.
    ///
    /// # Panics
    /// If the command of a request was not checked, or an invariant of the engine does not hold.
    #[inline(always)]
    pub fn handle(&mut self, now: Instant, input: Input<'_>) -> Outputs<'_> {
        self.shared.outputs.recycle();
        match input {
            Input::Request(ref request) => self.handle_request(now, request),
            Input::Message(ref envelope) => self.handle_message(now, envelope),
            Input::PeerConnected(peer) => self.on_peer_connected(now, peer),
            Input::PeerLost(peer) => self.on_peer_lost(peer),
            Input::PeerBusy(peer) => {
                if !self.shared.busy.contains(&peer.node) {
                    self.shared.busy.push(peer.node);
                }
            }
            Input::PeerReady(peer) => self.on_peer_ready(peer),
            Input::ConfigUpdate { group, update } => self.handle_config_update(now, group, update, false),
        }
        if !self.offers.is_empty() {
            self.review_offers(now, &input);
        }
        Outputs::new(&mut self.shared.outputs, &self.groups, &self.shared.pool)
    }

    /// Emits pending acknowledgements early. Optional: sending them before [`Engine::end_turn`] lowers commit latency.
    pub fn flush(&mut self) -> Outputs<'_> {
        self.shared.outputs.recycle();
        for &position in &self.dirty {
            self.groups[position].flush_acks(&mut self.shared, false);
        }
        Outputs::new(&mut self.shared.outputs, &self.groups, &self.shared.pool)
    }

    /// Ends a turn: runs due timers, and emits the messages batched from the turn's inputs.
    ///
    /// Rare work is kept out of line. On a shared processor the code is evicted from the caches between turns, and
    /// inlining it all made writes up to 10% slower.
    pub fn end_turn(&mut self, now: Instant) -> Outputs<'_> {
        self.shared.outputs.recycle();
        self.shared.scheduler.begin_default_turn();
        if !self.first_configs.is_empty() {
            self.appoint_first_leaders(now);
        }
        while self.shared.pool.large_bytes() > LARGE_KEPT_BYTES && self.release_toward_large() {}
        // Before the leaders' own writes, which could otherwise keep a slot from ever draining.
        if self.shared.evaluations.has_groups() {
            self.run_evaluations(now);
        }
        self.shared.notices.begin_turn(self.dirty.len());
        self.reschedule_applying(now);
        self.prefetch_committed();
        let has_rung = self.alarms.next_at().is_some_and(|at| at <= now);
        if has_rung {
            self.ring_due(now);
        }
        while let Some(timer) = self.shared.waiting.timers.take_due(now) {
            self.handle_timer(now, timer);
        }
        if self.shared.links.next_due().is_some_and(|at| at <= now) {
            self.probe_peers(now);
        }
        let has_batch = self.shared.fanout.next_at().is_some_and(|at| at <= now);
        if has_batch {
            self.release_batch(now);
        }
        self.run_background(now);
        let allowance = self.follower_allowance();
        while let Some(position) = self.pop_dirty(now) {
            self.guard_routine(position, |group, shared| group.end_turn(shared, now, allowance));
            self.groups[position].take_garbage(&mut self.shared.garbage);
            self.groups[position].attach_ledger(self.copy_memory.ledger());
            self.shared.outboxes.end_turn(&mut self.groups, position);
            self.set_alarm(position);
            if self.shared.links.is_paused() && self.groups[position].leads() {
                self.shared.links.resume(now);
            }
            self.may_be_stuck[position] = self.groups[position].refuse_if_stuck().is_err();
            self.needs_review[position] = true;
            self.review_offers_of(now, position);
            self.followed.iter_mut().chain(&mut self.turned).for_each(|list| list.push(position));
        }
        if self.shared.has_lazy_followers() && (has_rung || has_batch) {
            self.alarms.prune();
        }
        Outputs::new(&mut self.shared.outputs, &self.groups, &self.shared.pool)
    }

    /// Returns the scheduler of the engine's thread.
    #[inline]
    pub fn scheduler(&mut self) -> &mut Scheduler {
        &mut self.shared.scheduler
    }

    /// Returns when [`Engine::end_turn`] must be called next, if no input comes.
    #[must_use]
    pub fn wake_at(&self) -> Option<Instant> {
        let (_, wake_at) = self.wakes_at();
        wake_at
    }

    /// Returns the next deadline excluding the scrub, and [`Engine::wake_at`]. A host that busy-polls after doing work
    /// need not do so for the scrub.
    #[must_use]
    pub fn wakes_at(&self) -> (Option<Instant>, Option<Instant>) {
        let mut of_groups = self.alarms.next_at();
        if !self.shared.sweeps.is_empty() {
            of_groups = earlier(of_groups, self.sweep_paused_until());
        }
        if self.shared.pace.has_work(&self.shared.settings) {
            of_groups = Some(Instant(0));
        }
        let of_links = earlier(self.shared.links.next_due(), self.shared.fanout.next_at());
        let alarm_at = earlier(earlier(of_groups, of_links), self.shared.waiting.timers.next_at());
        (alarm_at, earlier(alarm_at, self.scrub.wake_at()))
    }

    /// Whether `end_turn` has work to do.
    #[must_use]
    pub fn has_work(&self) -> bool {
        !self.dirty.is_empty()
            || !self.shared.garbage.is_empty()
            || self.has_cache_excess()
            || self.has_due_sweep()
            || self.shared.pace.has_work(&self.shared.settings)
            || !self.shared.outputs.is_empty()
            || self.has_ready_evaluations()
            || self.is_behind()
    }

    /// Refuses all blocked lease requests and blocking reads, so that they do not delay shutdown.
    pub fn refuse_lines(&mut self) {
        self.groups.iter_mut().for_each(|group| group.refuse_blocked(&mut self.shared));
    }

    /// Whether any request is still unanswered.
    #[must_use]
    pub fn has_waiters(&self) -> bool {
        self.shared.waiting.count() > 0
    }

    /// Returns how many requests wait for other replicas.
    #[must_use]
    pub fn waiter_count(&self) -> usize {
        self.shared.waiting.active_count()
    }

    /// Whether a group led here has yet to send a peer its commit index, or a lazy follower its entries. It will within the commit
    /// notice delay or the batch interval.
    #[must_use]
    pub fn owes_notices(&self) -> bool {
        !self.shared.fanout.batch().is_empty() || self.groups.iter().any(Group::owes_notice)
    }

    /// Returns the groups that this node cannot lead. Either the core believes that it leads them, but it was deposed
    /// or has lacked a quorum for a read lease while requests wait or members are unreachable; or, in any role, its
    /// replica has diverged or its disk is stalled, full or far slower than those of the other members.
    pub fn unled(&self, now: Instant) -> impl Iterator<Item = GroupId> {
        self.groups.iter().filter(move |group| group.is_unled(&self.shared, now)).map(Group::id)
    }

    /// Whether a request to `group` would be taken here: this replica leads it, or is about to.
    #[inline]
    #[must_use]
    pub fn leads(&self, group: GroupId) -> bool {
        self.position(group).is_some_and(|position| self.groups[position].leads())
    }

    /// Whether a node that has this replica of a group may serve the group.
    ///
    /// # Errors
    /// [`Refusal::Diverged`]: the replica is or may be corrupt, and needs an operator.
    #[inline]
    pub fn check_sound(&self, group: GroupId) -> Result<(), Refusal> {
        let position = self.position(group).filter(|position| self.may_be_stuck[*position]);
        position.map_or(Ok(()), |position| self.groups[position].refuse_if_stuck())
    }

    /// Returns the refusal that every write gets, if this node leads the group and reaches no write quorum.
    #[cold]
    pub(crate) fn quorum_refusal(&self, group: GroupId) -> Option<Refusal> {
        self.groups[self.position(group)?].quorum_refusal(&self.shared)
    }

    #[inline]
    pub(crate) fn replica_id(&self) -> ReplicaId {
        self.shared.me
    }

    #[inline]
    pub(crate) fn settings(&self) -> &Settings {
        &self.shared.settings
    }

    #[inline]
    pub(crate) fn upgrade(&self) -> UpgradeStage {
        self.shared.upgrade
    }

    /// Whether `group` lives here.
    #[must_use]
    pub fn has_group(&self, group: GroupId) -> bool {
        self.position(group).is_some()
    }

    /// Returns all groups as they are now.
    #[must_use]
    pub fn status(&self) -> Vec<GroupStatus> {
        self.live_groups().map(|group| group.status(&self.shared)).collect()
    }

    pub(crate) fn status_of(&self, group: GroupId) -> Option<GroupStatus> {
        let group = &self.groups[self.position(group)?];
        (!group.is_retired()).then(|| group.status(&self.shared))
    }

    /// Returns bytes of keys and values in use, with overhead, and of copies.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.shared.used_bytes + self.cache.as_ref().map_or(0, Cache::bytes)
    }

    /// Returns how many keys there are.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.groups.iter().map(Group::key_count).sum()
    }

    /// Returns the number of keys of a group that is led here.
    #[must_use]
    pub fn led_key_count(&self, group: GroupId) -> Option<usize> {
        Some(&self.groups[self.position(group)?]).filter(|group| group.leads()).map(Group::key_count)
    }

    /// Checks the invariants that cost time.
    ///
    /// # Panics
    /// If one does not hold.
    pub fn check(&self) {
        self.groups.iter().for_each(Group::check);
        let waiting: usize = self.groups.iter().map(|group| group.status(&self.shared).waiter_count).sum();
        assert_eq!(waiting, self.shared.waiting.count(), "Single reply: every waiter is counted once");
        let reserved: usize = self.groups.iter().map(Group::reserved_bytes).sum();
        assert_eq!(reserved, self.shared.reserved_bytes, "what is reserved is given back once");
    }

    #[inline]
    fn position(&self, group: GroupId) -> Option<usize> {
        self.positions.get(group)
    }

    fn live_groups(&self) -> impl Iterator<Item = &Group> {
        self.groups.iter().filter(|group| !group.is_retired())
    }

    /// Withdraws the published answers that an input invalidates, before its outputs are performed.
    fn review_offers(&mut self, now: Instant, input: &Input<'_>) {
        let positions = match input {
            Input::Request(Request { group, .. })
            | Input::Message(Envelope { group, .. })
            | Input::ConfigUpdate { group, .. } => {
                self.position(*group).map_or(0..0, |position| position..position + 1)
            }
            Input::PeerConnected(_) | Input::PeerLost(_) | Input::PeerBusy(_) | Input::PeerReady(_) => {
                0..self.groups.len()
            }
        };
        positions.for_each(|position| self.review_offers_of(now, position));
    }

    #[inline]
    fn review_offers_of(&mut self, now: Instant, position: usize) {
        if let Some(offers) = self.offers.get_mut(position) {
            offers.review(&self.shared, now, &self.groups[position]);
        }
    }

    #[inline(never)]
    fn handle_message(&mut self, now: Instant, envelope: &Envelope<'_>) {
        let Some(position) = self.position(envelope.group) else { return };
        if self.is_for_cache(now, position, envelope) {
            return;
        }
        if let Message::Ack(ack) = &envelope.message
            && self.guard_routine(position, |group, shared| group.try_record_ack(shared, now, envelope, ack))
                != Some(false)
        {
            // It may have renewed a lease that a change feed waits for.
            self.followed.iter_mut().for_each(|list| list.push(position));
            return;
        }
        if matches!(&envelope.message, Message::Append(append) if append.entries.is_empty()) && self.scrub.is_quiet() {
            // Idle nodes fall into step, so each wakes once for the probes of all.
            self.shared.links.probe_early(now);
        }
        self.mark_dirty(position);
        self.prefetch_applied_by(position, &envelope.message);
        // What does not fit is not acknowledged; the leader sends it again.
        self.guard_routine_with_room(position, |group, shared| group.handle_message(shared, now, envelope));
    }

    /// Passes a message to the cache if it is meant for it. Returns whether it was.
    #[inline]
    fn is_for_cache(&mut self, now: Instant, position: usize, envelope: &Envelope<'_>) -> bool {
        let Some(cache) = &mut self.cache else { return false };
        let (group, from) = (envelope.group, (envelope.from, envelope.epoch));
        let Shared { settings, me, outputs, .. } = &mut self.shared;
        if let Message::Touched(touched) = envelope.message {
            cache.handle_invalidations(group, from, touched, outputs);
            return true;
        }
        if let Message::Append(_) | Message::Chunk(_) = envelope.message {
            cache.leave(group);
        }
        let is_held = self.groups[position].held_by_others(*me).is_none();
        let Some(notice) = envelope.message.coherent().filter(|_| !is_held) else { return false };
        cache.handle_coherent_index((settings, now), group, from, notice);
        true
    }

    #[cold]
    fn on_peer_connected(&mut self, now: Instant, peer: ReplicaId) {
        self.shared.busy.retain(|node| *node != peer.node);
        self.shared.connected.retain(|known| known.node != peer.node);
        self.shared.connected.push(peer);
        self.shared.links.connected(peer.node, now);
        self.shared.fanout.connected(peer.node);
        for position in 0..self.groups.len() {
            self.mark_dirty(position);
            self.guard_routine(position, |group, shared| group.on_peer_connected(shared, now, peer));
        }
    }

    #[cold]
    fn on_peer_lost(&mut self, peer: ReplicaId) {
        self.shared.busy.retain(|node| *node != peer.node);
        self.shared.connected.retain(|known| *known != peer);
        if self.shared.connected(peer.node).is_none() {
            self.shared.links.lost(peer.node);
            self.shared.fanout.lost(peer.node);
        }
        for position in 0..self.groups.len() {
            self.mark_dirty(position);
            self.guard_routine(position, |group, _| group.on_peer_lost(peer.node, peer.incarnation));
        }
    }

    #[cold]
    fn on_peer_ready(&mut self, peer: ReplicaId) {
        self.shared.busy.retain(|node| *node != peer.node);
        for position in 0..self.groups.len() {
            self.mark_dirty(position);
            self.guard_routine(position, |group, shared| group.on_peer_ready(shared, peer.node));
        }
    }

    #[cold]
    fn handle_config_update(&mut self, now: Instant, group: GroupId, update: &ConfigUpdate, is_closing: bool) {
        let Some(position) = self.position(group) else { return };
        self.mark_dirty(position);
        // If there is no room and none can be made, an alarm comes back to it.
        self.guard_with_room(position, |group, shared| group.handle_config_update(shared, now, update, is_closing));
    }

    #[inline(never)]
    fn handle_timer(&mut self, now: Instant, timer: Timer) {
        let (Timer::Waiter(group, _) | Timer::Chunk(group) | Timer::Hold(group) | Timer::IdleBackup(group)) = timer;
        if let Some(position) = self.position(group) {
            self.mark_dirty(position);
            self.guard_routine(position, |group, shared| group.on_timer(shared, now, timer));
        }
    }

    /// Makes room in the log: the oldest segment whose entries are all applied goes. Returns whether there was one.
    fn release_oldest(&mut self) -> bool {
        let may_lose = |group: &Group| !group.holds_back_oldest();
        let is_spare = |group: &Group| !group.holds_back_oldest() && !group.is_oldest_unread();
        if self.release_applied(is_spare) {
            return true;
        }
        // What is committed can be applied now, rather than at the end of the turn.
        self.apply_for_room();
        // Entries that are held back go last, because their follower then needs a snapshot.
        self.release_applied(is_spare) || self.release_applied(may_lose) || self.release_applied(|_| true)
    }

    #[inline]
    fn run_background(&mut self, now: Instant) {
        if let Some(since) = self.shared.applying.behind_since() {
            self.apply_backlog(now, since);
        }
        if !self.shared.sweeps.is_empty() {
            self.sweep(now);
        }
        if !self.copy_memory.is_empty() {
            self.review_copies(now);
        }
        if !self.shared.garbage.is_empty() {
            self.free_garbage();
        }
        if self.has_cache_excess() {
            self.shrink_cache();
        }
        self.shared.backups.expire(now);
        self.scrub(now);
    }

    #[cold]
    fn free_garbage(&mut self) {
        let Shared { scheduler, garbage, .. } = &mut self.shared;
        if let Some(slice) = scheduler.try_enter(Job::Freeing, garbage.backlog()) {
            garbage.free(scheduler.budget());
            scheduler.leave(slice);
        }
    }

    /// Runs the alarms that are due.
    #[inline(never)]
    fn ring_due(&mut self, now: Instant) {
        while let Some(position) = self.alarms.take_due(now) {
            self.mark_dirty(position);
            self.guard_routine_with_room(position, |group, shared| group.on_alarm(shared, now));
        }
    }

    /// Probes peers that have been quiet, each through one group led here.
    #[inline(never)]
    fn probe_peers(&mut self, now: Instant) {
        while let Some(node) = self.shared.links.take_due(&self.shared.settings, &self.shared.busy, now) {
            match self.groups.iter_mut().position(|group| group.probe_members(node)) {
                Some(position) => self.mark_dirty(position),
                None => self.shared.links.leave(node, now),
            }
        }
        if !self.groups.iter().any(Group::leads) {
            self.shared.links.pause();
        }
    }

    /// Frees a page of the log that has the oldest large entry and can spare one. Returns whether there was one.
    #[cold]
    fn release_toward_large(&mut self) -> bool {
        let can_spare = |group: &Group| (group.can_release() || group.is_all_applied()) && !group.holds_back_oldest();
        let owner = self.shared.pool.large_owners().find(|owner| can_spare(&self.groups[*owner as usize]));
        let Some(owner) = owner else { return false };
        let group = &mut self.groups[owner as usize];
        if group.can_release() {
            group.release_oldest(&mut self.shared.pool);
        } else {
            group.release_all(&mut self.shared.pool);
        }
        true
    }

    fn release_applied(&mut self, may_lose: fn(&Group) -> bool) -> bool {
        let owner_of = |can_release: fn(&Group) -> bool| {
            let mut owners = self.shared.pool.oldest_owners().map(|owner| owner as usize);
            owners.find(|owner| can_release(&self.groups[*owner]) && may_lose(&self.groups[*owner]))
        };
        // Free a log's tail only as a last resort: briefly disconnected replicas need it to catch up.
        if let Some(owner) = owner_of(Group::can_release) {
            self.groups[owner].release_oldest(&mut self.shared.pool);
        } else if let Some(owner) = owner_of(Group::is_all_applied) {
            self.groups[owner].release_all(&mut self.shared.pool);
        } else {
            return false;
        }
        true
    }

    /// Schedules a group for the end of the turn.
    #[inline]
    pub(crate) fn mark_dirty(&mut self, position: usize) {
        if self.groups[position].mark_dirty() {
            self.dirty.push(position);
            self.may_be_stuck[position] = true;
        }
    }

    fn set_alarm(&mut self, position: usize) {
        let wanted = self.groups[position].next_alarm(&self.shared.settings, self.alarms.queued(position));
        self.alarms.set(position, wanted);
    }
}
