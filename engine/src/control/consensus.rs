//! A core node, which replicates the cluster's configuration and, while it leads the core, proposes changes.
//!
//! ```text
//! nodes ── register, ask, heartbeat ──▶ every core node ── proposes, if it leads ──▶ log ── decided ──▶ every core node
//!   ▲                                                                                                       │
//!   └────────────────────────────── registered, updates ◀── apply ──────────────────────────────────────────┘
//! ```
//!
//! Nodes send requests to all core nodes and retry until answered. The leader proposes them and the others drop them,
//! so nothing is forwarded and no request waits on a failed core node. Every core node announces decisions to its
//! connected nodes. All receive heartbeats, so a new leader immediately knows which nodes are silent.
//!
//! A core node is identified by its store. Stores are replaced, added and dropped in the next core configuration
//! ([`CoreConfig`]). If a majority is lost, the core can be restored from one surviving store ([`Restoration`]).
//!
//! # Invariants
//! - K1. Only decided entries are announced.
//! - K2. A leader does not repeat a proposal that is undecided in its log. A new leader may, which is harmless:
//!   registrations are deduplicated by nonce, changes by base version, and activations by epoch. At most one entry of
//!   activations is undecided, batching those that waited for the previous one.
//! - K3. The first entry bootstraps the cluster, and is proposed by the leader of an empty log.
//! - K4. Nothing is proposed in steady state.
//! - K5. A vote counts only once it is durable, also if the store writes in the background (`gate`).
//!
//! # Time and units
//! The host's monotonic clock. Elections go in rounds; after a pause at most one of them is caught up on. A round is ended together
//! with that of another core node if it would soon end anyway, and the leader looks after groups when a round ends, a node falls
//! silent, or something has changed: while nothing does, core nodes wake as rarely as that allows. A known exit is acted on
//! at once (`exits`). While many groups change at once, all other timeouts are longer (`backoff`).
//! They also grow with the measured round trip, and a leader with a cut link is replaced (`network`).
//! While nothing changes, heartbeats stand in for most rounds (`rest`).
//!
//! # Bounds
//! The log is compacted into a snapshot every 1,024 entries. Undecided entries are bounded by the distinct requests of
//! nodes and groups (K2).
//!
//! # Requirements on the host
//! - Deliver messages between two core nodes in order. After a possible loss, deliver nothing until both ends have been
//!   notified of a new connection, and nothing from the old connection after that.
//! - Exchange the stores' configurations on connect and whenever they change.
//! - Keep a node that lost its store, and thus its promises, out of the core until a core configuration includes its new store.
//! - Pass in the local node's heartbeats like all others.
//! - Bring each newly connected node up to date from [`Core::state`].

mod agreed;
mod backlog;
mod backoff;
mod buffered;
mod clipped;
mod configuration;
mod contents;
mod entry;
mod exits;
mod gate;
mod leading;
mod network;
mod paxos;
mod requests;
mod rest;
mod restoration;
mod standing;
mod voting;
mod words;

use core::fmt;
use core::time::Duration;
use std::collections::VecDeque;

use self::backlog::Backlog;
use self::backoff::Backoff;
pub use self::buffered::{BatchWriter, BufferedStore};
pub use self::configuration::{CoreConfig, CoreConfigId, CoreStore, Pledge};
#[cfg(feature = "testing")]
pub(crate) use self::contents::Contents;
pub use self::entry::{Entry, Image};
pub use self::gate::Durable;
use self::gate::Gate;
use self::leading::Leadership;
#[cfg(feature = "testing")]
pub(crate) use self::leading::observe;
use self::network::Network;
use self::paxos::Consensus;
use self::rest::Rest;
pub use self::restoration::{NotRestored, Place, Prospect, Restoration, Standing, known};
use self::voting::Candidates;
pub use self::words::{CoreInput, CoreOutput};
pub use super::types::refusal::ReplaceError;
use crate::base::feature::FeatureVersion;
use crate::base::ids::{NodeId, ReplicaId};
use crate::base::time::{Instant, nanos};
use crate::control::policy::balance::Balancer;
use crate::control::policy::detector::Detector;
use crate::control::policy::rates::RoundTrip;
use crate::control::state::{Birth, Command, State};
use crate::control::types::operation::Operation;
use crate::control::types::voters::VOTERS_MAX;
use crate::util::flat::{FlatMap, FlatSet};

/// The maximum number of planning passes per round.
const PLANS_PER_ROUND: u32 = 4;

/// One member of the consistent core, driven by its host through inputs, alarms and outputs.
pub struct Core<S: CoreStore> {
    settings: CoreSettings,
    store: S,
    /// The version last passed to [`CoreStore::require`].
    store_version: FeatureVersion,
    core_config: CoreConfig,
    /// Stores that peers have announced but that are not in this configuration.
    unknown_stores: FlatMap<NodeId, u64>,
    candidates: Candidates,
    consensus: Consensus<S>,
    gate: Gate,
    /// What the first `applied` entries of the log of this configuration have led to.
    state: Option<State>,
    applied: usize,
    detector: Detector,
    balancer: Balancer,
    backlog: Backlog,
    backoff: Backoff,
    network: Network,
    role: Role,
    /// When this round of the election began, and when it ends.
    round_began: Instant,
    next_round: Instant,
    /// Remaining short rounds after the leader's exit.
    short_rounds: u32,
    rest: Rest,
    /// When it looked last at who is silent and, if it leads, at what is to be done.
    looked_at: Instant,
    /// Whether something has changed since.
    needs_planning: bool,
    wall: WallClock,
    outputs: VecDeque<CoreOutput>,
}

/// The configuration of a core node.
#[derive(Clone, Debug)]
pub struct CoreSettings {
    /// Its node; 1 and up.
    pub me: NodeId,
    /// The core nodes: up to five, this one among them, each once.
    pub nodes: Vec<NodeId>,
    /// The configuration in which its store is.
    pub core_config: CoreConfig,
    /// The bootstrap parameters, used if this node is the first leader. Must be equal on all core nodes.
    pub birth: Birth,
    /// How long a node is silent before it is suspected.
    pub suspicion: Duration,
    /// How long a change may take before it is superseded: see [`Planner`](crate::control::policy::planner::Planner).
    pub patience: Duration,
    /// How long a round of an election lasts: another core node leads two or three rounds after one has failed.
    pub round: Duration,
}

/// The host's wall clock, used only to timestamp events.
#[derive(Clone, Copy, Debug)]
struct WallClock {
    /// How far it is ahead of the host's monotonic clock.
    ahead_ms: i64,
}

impl WallClock {
    /// Says when a command is proposed.
    fn stamp(self, now: Instant, command: Command) -> Entry {
        let now_ms = i64::try_from(now.0 / 1_000_000).unwrap_or(i64::MAX);
        Entry::Command { at_ms: u64::try_from(now_ms.saturating_add(self.ahead_ms)).unwrap_or(0), command }
    }
}

/// What a core node is among the others.
enum Role {
    Follower,
    Leader(Box<Leadership>),
    /// None any more: another store has taken the place of its own.
    Replaced,
    /// None any more: the configuration has no store of its node.
    Demoted,
}

impl Role {
    fn has_left(&self) -> bool {
        matches!(self, Self::Replaced | Self::Demoted)
    }
}

impl CoreSettings {
    /// Returns the settings of a core node with the usual times: a change has twice the suspicion time, and a round of an
    /// election four fifteenths of it.
    #[must_use]
    pub fn new(me: NodeId, core_config: CoreConfig, birth: Birth, suspicion: Duration) -> Self {
        let nodes = core_config.stores.keys().copied().collect();
        Self { me, nodes, core_config, birth, suspicion, patience: 2 * suspicion, round: suspicion * 4 / 15 }
    }
}

impl<S: CoreStore> Core<S> {
    /// Starts a core node from the contents of its store.
    ///
    /// # Panics
    /// If the core nodes are not up to five with this one among them, the configuration has no store for one of them, a round is of no
    /// length, or the store fails.
    #[must_use]
    pub fn new(settings: CoreSettings, store: S, now: Instant) -> Self {
        let CoreSettings { me, nodes, suspicion, round, .. } = &settings;
        assert!(nodes.len() <= VOTERS_MAX && nodes.contains(me), "{me} of core nodes {nodes:?}");
        assert!(FlatSet::from_iter(nodes).len() == nodes.len() && nodes.iter().all(|node| node.0 > 0), "{nodes:?}");
        assert!(nanos(*round) > 0, "a round of no length");
        assert!(
            nodes.iter().all(|node| settings.core_config.stores.contains_key(node)),
            "{:?} of {nodes:?}",
            settings.core_config.stores
        );
        let others = nodes.iter().copied().filter(|node| node != me).collect();
        let mut core = Self {
            consensus: Consensus::new(*me, nodes, store.clone()),
            gate: Gate::default(),
            store,
            store_version: FeatureVersion::V1,
            core_config: settings.core_config.clone(),
            unknown_stores: FlatMap::new(),
            candidates: Candidates::default(),
            detector: Detector::new(*suspicion, others),
            balancer: Balancer::default(),
            backlog: Backlog::default(),
            backoff: Backoff::new(*suspicion),
            network: Network::default(),
            round_began: now,
            next_round: now.saturating_add(*round),
            short_rounds: 0,
            rest: Rest::default(),
            looked_at: now,
            needs_planning: false,
            wall: WallClock { ahead_ms: 0 },
            settings,
            state: None,
            applied: 0,
            role: Role::Follower,
            outputs: VecDeque::new(),
        };
        core.advance(now);
        // Replaying the stored log is no recovery.
        core.backoff = Backoff::new(core.settings.suspicion);
        core.detector.set_backoff(1, now);
        core
    }

    // ---- inputs ----

    /// Takes an input that was received at `now`.
    pub fn handle(&mut self, now: Instant, input: CoreInput) {
        if self.role.has_left() {
            return;
        }
        self.record_activity(&input, now);
        match input {
            CoreInput::Message { from, core_config, message }
                if core_config == self.core_config.id() && self.is_acceptable(from, &message) =>
            {
                let round = self.round();
                if let Some(message) = self.gate.admit(*message) {
                    self.consensus.handle(message);
                }
                if self.round() != round {
                    self.end_short_rounds(now);
                }
                self.end_round_with_others(now);
            }
            CoreInput::Message { .. } => return,
            CoreInput::Standing { from, standing } => self.handle_store_status(from, standing),
            CoreInput::CoreConfig { from, core_config } => self.handle_config(now, from, *core_config),
            CoreInput::Connected(node) if self.is_peer(node) => self.on_connected(node),
            CoreInput::Connected(_) => return,
            CoreInput::Gone(replica) => self.handle_exit(replica, now),
            CoreInput::Register { node, nonce, is_cache } => {
                self.handle_registration(now, (node, nonce), is_cache, None)
            }
            CoreInput::Ask { from, group, ask } => {
                self.record_ask(now, from, group, ask);
                self.begin_activations(now);
            }
            CoreInput::Operate { from, number, operation } => self.handle_operation(now, from, number, operation),
            // Heartbeats of an incarnation that is not yet known here can be dropped, since more will follow.
            CoreInput::Heartbeat(heartbeat) => {
                let Some(state) = &self.state else { return };
                if state.is_current(heartbeat.from) {
                    self.needs_planning |= self.detector.hear(&heartbeat, now);
                }
                let latest = state.stranger(heartbeat.from);
                self.outputs.extend(latest.map(|latest| CoreOutput::Superseded { latest }));
                return self.replace_exited_leader(now);
            }
        }
        self.advance(now);
    }

    /// As [`Self::handle`], but leaves log messages and activations to [`Self::handle_backlog`]. A host uses one or the other.
    pub fn enqueue(&mut self, now: Instant, input: CoreInput) {
        if let CoreInput::Ask { from, group, ask } = input {
            return self.record_ask(now, from, group, ask);
        }
        self.backlog.push(input).into_iter().for_each(|input| self.handle(now, input));
    }

    /// Handles one queued log message, and proposes the queued activations in one entry.
    pub fn handle_backlog(&mut self, now: Instant) {
        if let Some(input) = self.backlog.pop() {
            self.handle(now, input);
        }
        self.begin_activations(now);
        self.advance(now);
    }

    /// Whether [`Self::handle_backlog`] has work to do.
    #[must_use]
    pub fn has_backlog(&self) -> bool {
        !self.backlog.is_empty() || matches!(&self.role, Role::Leader(leadership) if leadership.can_activate())
    }

    /// Records a reading of a node's clock.
    pub fn record_round_trip(&mut self, from: ReplicaId, trip: RoundTrip) {
        self.detector.record_round_trip(from, trip);
    }

    /// Sets the wall clock that timestamps events, in milliseconds since the Unix epoch.
    pub fn set_wall_clock(&mut self, now: Instant, wall_ms: u64) {
        let now_ms = i64::try_from(now.0 / 1_000_000).unwrap_or(i64::MAX);
        self.wall.ahead_ms = i64::try_from(wall_ms).unwrap_or(i64::MAX).saturating_sub(now_ms);
    }

    /// Does what is due: see [`Self::wake_at`].
    pub fn on_alarm(&mut self, now: Instant) {
        if now < self.wake_at() {
            return;
        }
        if self.was_paused(now) {
            self.detector.stood_still(now);
        }
        if now >= self.next_round {
            let (round, late) = (nanos(self.settings.round), now.since(self.next_round));
            let is_short = self.short_rounds > 0;
            if is_short {
                self.short_rounds -= 1;
                self.next_round = now.saturating_add(self.short_round() + self.round_delay());
            } else {
                let passed = 1 + (now.0 - self.next_round.0) / round;
                self.next_round = Instant(self.next_round.0.saturating_add(passed.saturating_mul(round)));
            }
            self.round_began = now;
            // Skip the rounds missed during a pause, in which no peer could be heard.
            if is_short {
                self.rest = Rest::default();
                self.try_end_round(now, Duration::ZERO);
            } else if self.consensus.may_end_round(now) {
                self.end_round_or_rest(now, late);
            }
            self.replace_cut_leader(now);
            self.note_learners();
        }
        if let Role::Leader(leadership) = &mut self.role
            && leadership.gathers_until.take_if(|until| *until <= now).is_some()
        {
            leadership.awaited.clear();
            self.begin_activations(now);
        }
        self.advance(now);
        self.looked_at = now;
        if self.plan_groups(now) {
            self.advance(now);
        }
    }

    /// Returns the balancer, for its progress.
    #[must_use]
    pub fn balancer(&self) -> &Balancer {
        &self.balancer
    }

    /// Returns the balancer, for its settings and the load of the nodes.
    pub fn balancer_mut(&mut self) -> &mut Balancer {
        &mut self.balancer
    }

    // ---- outputs ----

    /// Returns the operation that this node must submit to balance the cluster, if it leads the core.
    pub fn balance_step(&mut self, now: Instant) -> Option<Operation> {
        let state = self.state.as_ref().filter(|_| self.is_leader() && self.hears_majority(now))?;
        if let Role::Leader(leadership) = &self.role {
            self.balancer.observe(&leadership.planner, &self.detector, state, now);
        }
        Some(self.balancer.step(state, now)?.operation())
    }

    /// Returns when [`Self::on_alarm`] is due.
    #[must_use]
    pub fn wake_at(&self) -> Instant {
        let look_at = match &self.role {
            Role::Leader(leadership) if self.needs_planning && self.has_unplanned_exit(leadership) => self.looked_at,
            Role::Leader(_) if self.needs_planning => {
                self.looked_at.saturating_add(self.settings.round / PLANS_PER_ROUND)
            }
            Role::Leader(_) | Role::Follower => self.next_round,
            Role::Replaced | Role::Demoted => return Instant(u64::MAX),
        };
        let silent_at = self.detector.next_silence(self.looked_at).unwrap_or(self.next_round);
        let activate_at = if let Role::Leader(leadership) = &self.role { leadership.gathers_until } else { None };
        look_at.min(silent_at).min(activate_at.unwrap_or(look_at)).min(self.next_round)
    }

    /// Returns when the next election round begins, which is when this node next sends periodic messages.
    #[must_use]
    pub fn next_round(&self) -> Instant {
        self.next_round
    }

    /// Drains the outputs, which the host must perform in order.
    pub fn drain_outputs(&mut self) -> impl Iterator<Item = CoreOutput> {
        self.outputs.drain(..)
    }

    // ---- queries ----

    /// Returns the decided state, or `None` before bootstrap.
    #[must_use]
    pub fn state(&self) -> Option<&State> {
        self.state.as_ref()
    }

    /// Returns the operation that this node must submit to advance a finalization, if any.
    #[must_use]
    pub fn upgrade_step(&self) -> Option<Operation> {
        let state = self.state.as_ref().filter(|state| state.required_version() <= self.store_version)?;
        (!self.role.has_left()).then(|| state.upgrade_step(self.settings.me, &self.core_config.stores))?
    }

    /// Returns the configuration in which its store is.
    #[must_use]
    pub fn core_config(&self) -> &CoreConfig {
        &self.core_config
    }

    /// Returns how many entries of the log of this configuration the state holds.
    #[must_use]
    pub fn applied(&self) -> usize {
        self.applied
    }

    /// Whether this core node leads the others.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// Returns which core node leads, as far as this one knows.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.consensus.leader(self.settings.me)
    }

    /// Returns the last round of the consensus that this core node has promised to take part in: it grows with every election
    /// of a core configuration.
    #[must_use]
    pub fn round(&self) -> u32 {
        self.consensus.round()
    }

    /// Whether a node's latest incarnation was heard from within the suspicion time.
    #[must_use]
    pub fn is_heard(&self, node: NodeId, now: Instant) -> bool {
        self.detector.is_heard(node, now)
    }

    /// Returns the nodes that were not heard here for the suspicion time: what the heartbeats of this core node's own node
    /// say.
    #[must_use]
    pub fn silent(&self, now: Instant) -> Vec<NodeId> {
        if self.was_paused(now) { Vec::new() } else { self.detector.silent(now).collect() }
    }

    /// Ends a round of the election with that of another core node, if it would soon end anyway: all of them wake at once then,
    /// and not each for the others. Distant nodes cannot wake at once, and need the whole round for their replies.
    fn end_round_with_others(&mut self, now: Instant) {
        let ends_soon = self.next_round.since(now) < self.next_round.since(self.round_began) / PLANS_PER_ROUND;
        if ends_soon && self.round_delay().is_zero() {
            self.next_round = self.next_round.min(now);
        }
    }

    /// Whether the alarm is so late that this node must have been paused.
    fn was_paused(&self, now: Instant) -> bool {
        now.since(self.next_round) > self.settings.suspicion / 2
    }
}

impl<S: CoreStore> Core<BufferedStore<S>> {
    /// Goes on with what has waited for the batch in flight, if that has ended. Returns whether it has.
    pub fn poll_store(&mut self, now: Instant) -> bool {
        let has_ended = self.store.try_finish(now);
        if has_ended {
            self.advance(now);
        }
        has_ended
    }

    /// Returns the store, for the host to flush.
    #[must_use]
    pub fn store(&self) -> &BufferedStore<S> {
        &self.store
    }
}

impl<S: CoreStore> fmt::Debug for Core<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { settings, applied, core_config, .. } = self;
        let (me, leader) = (settings.me, self.leader());
        f.debug_struct("Core")
            .field("me", &me)
            .field("leader", &leader)
            .field("era", &core_config.number)
            .field("applied", applied)
            .finish_non_exhaustive()
    }
}
