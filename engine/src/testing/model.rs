//! A model of one group for exhaustive checking. It runs the production engine and core state through every
//! interleaving within [`Bounds`].
//!
//! A [`World`] holds each process's state, the core's state, the messages sent, the clock, and what clients have
//! observed. It advances one [`Action`] at a time. An external checker does the search; this module supplies the
//! enabled actions, their effects and the safety violations ([`Fault`]).
//!
//! With a [`Cutover`], "the group" is whichever holds the key: first a source, then its successor, which continues the
//! source's epochs and indexes. Changes and faults apply to that group.
//!
//! # Abstractions, and why they are sound
//! - *Message loss* is modelled as never delivering. [`Links`] controls reordering and duplication. Retransmission is
//!   unnecessary, so its timers never fire.
//! - *Obsolete messages* are dropped: those that the receiver would refuse after promising a later epoch, and replies
//!   to abandoned requests. These have no effect whenever they arrive. Acknowledgements and, without a clock, appends
//!   are also dropped if they carry nothing new for the receiver. A late acknowledgement could end a leader's search
//!   for the point where two logs match, but so does the reply to its probe.
//! - *Refusals* are not sent. They only make a leader request a change, and the core may make any change at any time.
//! - *Connections* last while both processes live, since reconnecting affects only how a leader resumes sending. A
//!   candidate waits longer for a leader that is connected, so a model may also begin with that link cut. Peers
//!   connect to a new process independently, and until then read its predecessor's messages.
//! - *Turns* have one input. A turn with several equals several turns, except for intermediate messages, which may be
//!   lost anyway.
//! - *Time* is one global clock in ticks, and a process that reads it late was paused. Clock drift is left to the
//!   simulator. Models that are not about leases have no clock, do not check reads, and let any wait end immediately,
//!   which covers every relative speed.
//! - *The core* is a single register, so consensus is assumed. It initiates changes without being asked. Each version
//!   of its updates is a separate message, delivered in any order.
//! - *Reads* that can be answered immediately have no effect, and run in every state. Other reads are bounded in
//!   number.
//! - *Memory* is ample, so logs are never trimmed and there are no snapshots. Each write fills one message.
//! - *Batches* for lazy followers leave at any moment, without time passing, as they do when a prompt follower is late.
//! - *Timed rounds*, which measure the members, are lease requests. A model has those only as renewals.
//! - *History* is dropped after each turn, unless [`Bounds::keeps_history`]. Outdated alarms wake no group, and the times of responses
//!   feed only timers that never fire. A deposed leader's ranking would only choose its lazy followers in a later term.
//! - *Commit notices*, which carry the commit index when no other message does, are not waited for.
//! - *Losses* are accepted only once they are real, so no live process is declared dead, unless the operator lies.
//! - *Bootstrap* is complete: all members know that the first entry is committed, and no messages are in flight.
//!
//! # State equivalence
//! Two processes are in the same state if [`Engine::fingerprint`] hashes the same bytes. Every field is either hashed
//! or explicitly excluded. When a process reaches a known state by a new path, the steps already taken from that state
//! are replayed and must give the same results.
//!
//! [`Engine::fingerprint`]: crate::engine::Engine
//!
//! # Source
//! `docs/replication.md`.

mod bounds;
mod core;
mod interned;
mod judge;
mod mail;
mod post;
mod process;
mod world;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use bounds::{Bounds, Change, Cutover, Links, Order};
pub use world::{Action, Fault, World};

use interned::Interned;
use mail::{Mail, Mails};
use process::{GROUP, Processes};
use world::Tables;

use crate::control::update::GroupUpdate;

/// The transition system of one group, for a model checker to explore.
#[derive(Debug)]
pub struct Model {
    bounds: Bounds,
    cutover: Option<Cutover>,
    /// The node that has no link to the first leader.
    cut_node: Option<u16>,
    has_new_connections: bool,
    tables: Mutex<Tables>,
}

/// Statistics of the exploration.
#[derive(Clone, Copy, Debug)]
pub struct Met {
    /// States of processes.
    pub processes: usize,
    /// Distinct messages.
    pub mail: usize,
    /// States of the core.
    pub cores: usize,
    /// Inputs that engines have handled.
    pub steps: u64,
}

impl Model {
    /// Creates a model of this size.
    #[must_use]
    pub fn new(bounds: Bounds) -> Self {
        Self::with_cutover(bounds, None)
    }

    /// Creates a model of this size in which the group may be split or merged.
    #[must_use]
    pub fn with_cutover(bounds: Bounds, cutover: Option<Cutover>) -> Self {
        let tables = Tables {
            processes: Processes::new(&bounds, core::slots().slots_of(GROUP)),
            mails: Mails::new(),
            cores: core::Cores::new(cutover == Some(Cutover::Merge)),
            chains: Interned::new(),
            is_timed: bounds.ticks > 0 || bounds.has_stopped_clock,
            links: bounds.links,
            counts_gaps: bounds.gaps_max.is_some(),
        };
        Self { bounds, cutover, cut_node: None, has_new_connections: false, tables: Mutex::new(tables) }
    }

    /// Has the followers begin with a new connection to the leader, which must not end the leases that they have granted.
    #[must_use]
    pub fn with_new_connections(self) -> Self {
        Self { has_new_connections: true, ..self }
    }

    /// Cuts the link between `node` and the first leader. As a candidate, that node then adopts a log while leases still run.
    #[must_use]
    pub fn with_cut_link(self, node: u16) -> Self {
        Self { cut_node: Some(node), ..self }
    }

    /// Returns the initial state.
    #[must_use]
    pub fn start(&self) -> World {
        let mut world = self.tables().start(&self.bounds, self.cutover);
        if self.has_new_connections {
            self.tables().reconnect_followers(&mut world);
        }
        if let Some(node) = self.cut_node {
            self.tables().cut_link(&mut world, node);
        }
        world
    }

    /// Returns the enabled actions that change a state; none once there is a fault.
    #[must_use]
    pub fn actions(&self, world: &World) -> Vec<Action> {
        self.tables().allowed_actions(world, &self.bounds)
    }

    /// Returns the state after an action.
    #[must_use]
    pub fn next(&self, world: &World, action: &Action) -> World {
        self.tables().next(world, action)
    }

    /// Whether the last successor of the cutover has committed an entry of its own.
    #[must_use]
    pub fn has_cut_over(&self, world: &World) -> bool {
        let tables = self.tables();
        let core = tables.cores.get(world.core);
        let is_last = core.updates.iter().any(|update| update.map.is_some()) && core.updates.len() == 1;
        let mut views = world.processes.iter().map(|process| &tables.processes.get(*process).view);
        is_last && views.any(|view| view.group == core.group && view.line(view.commit).is_some())
    }

    /// Describes an action.
    #[must_use]
    pub fn describe(&self, action: &Action) -> String {
        let (Action::Deliver { mail } | Action::Tell { mail, .. } | Action::Ask { mail }) = action else {
            return format!("{action:?}");
        };
        match self.tables().mails.get(*mail) {
            Mail::Letter { from, to, group, epoch, message } => {
                format!("{from:?} -> {to:?} in {group} at {epoch}: {}", message.brief())
            }
            Mail::Ask { from, group, ask } => format!("{from:?} -> core in {group}: {ask:?}"),
            Mail::ConfigUpdate(GroupUpdate { config, .. }) => {
                let told = if let Action::Tell { node, .. } = action { *node } else { 0 };
                let pending = config.pending.as_ref().map(|change| (change.kind, change.config.epoch));
                format!(
                    "core -> {told} in {}: {} active, {pending:?} pending",
                    config.active.group, config.active.epoch
                )
            }
        }
    }

    /// Returns the statistics so far.
    #[must_use]
    pub fn met(&self) -> Met {
        let tables = self.tables();
        Met {
            processes: tables.processes.len(),
            mail: tables.mails.len(),
            cores: tables.cores.len(),
            steps: tables.processes.steps,
        }
    }

    fn tables(&self) -> MutexGuard<'_, Tables> {
        // Only an engine can have panicked, and it has not changed the tables.
        self.tables.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
