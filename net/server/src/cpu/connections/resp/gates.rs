//! The one place that decides whether a RESP request waits: only this module can make a [`Stall`].
//!
//! A request meets the [`Gate`]s in their order, as more becomes known about it. If it has to wait, it stays in its connection's
//! input, and is later handled again from the start.

use std::time::Duration;

use quorate_engine::ids::Slot;
use quorate_engine::router::{Floor, Task};
use quorate_engine::serving::{Arrival, Order, Response};
use quorate_resp::plan::Plan;
use quorate_resp::table::{Barrier, CommandRow, Control, Flags, Group, Property};
use quorate_resp::{Args, Protocol, Trust};

use super::tasks::Planned;
use super::window::Window;
use super::{Moment, Resp, Scope, Setup};
use crate::context::pubsub::{Kind, SWITCH_MASTER, is_about_keys, is_about_writes};
use crate::context::stage::Stage;
use crate::cpu::commands::scripts;
use crate::cpu::origin::Shard;

/// How long requests wait for a handover. After that they meet it as they would a failover.
const HANDOVER_HOLD_MAX: Duration = Duration::from_secs(2);
/// How long a redirected client waits for the slot map. When node-redis has it, it fails all commands that are in flight to this
/// node. Meanwhile its other callers run into `MOVED` too, and wait for the same map.
const SLOT_MAP_HOLD: Duration = Duration::from_millis(200);

/// A point at which a request may have to wait. Each variant says what would go wrong without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gate {
    /// A client could have any number of requests in flight, and a stop could close it in the middle of a pipeline.
    Parsing,
    /// `HELLO` would change the protocol of earlier replies, and requests would overtake `WATCH` or a blocked pop.
    Session,
    /// A subscription would begin before every CPU has confirmed that it follows the changes or messages.
    Following,
    /// Requests would run during a start, a handover or `CLIENT PAUSE`, and would ignore their [`Barrier`].
    Planning,
    /// Published messages would be lost, and `INFO keyspace` would miss the keys of earlier writes.
    Serving,
    /// A blocking pop would overtake earlier requests.
    Blocking,
    /// A write would overtake an earlier read of its key.
    Submitting,
}

/// Proof that a request has to wait.
#[derive(Debug)]
pub(crate) struct Stall {
    needs_polling: bool,
}

/// The limits and the state behind a connection's gates.
#[derive(Debug, Default)]
pub(super) struct Gates {
    pipeline_len_max: usize,
    window: Window,
    held_bytes_max: usize,
    /// Whether the output has to drain before the next request.
    is_congested: bool,
    /// Whether the latest `VV` command must be answered before the next one starts.
    awaits_versioned: bool,
    following: Option<Following>,
    /// Whether the only request in flight is a blocking command on keys, which later ones wait for.
    pub(super) is_blocked: bool,
    /// Whether the only request in flight changes users, which later ones wait for too.
    pub(super) is_changing_users: bool,
    /// The sequence number after the latest `XRANGE` of a change stream.
    after_range: u64,
}

/// A wait for the CPUs to follow what the next request subscribes to.
#[derive(Debug)]
struct Following {
    /// The sequence number of its first query.
    first: u64,
    /// Why a CPU has not confirmed. It is the reply to the request.
    error: Option<String>,
}

/// Whether the node can pass a connection's published messages on.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Messaging {
    /// The node has just started, and other nodes have yet to dial it.
    Connecting,
    Congested,
    Ready,
}

impl Resp {
    /// Applies backpressure. If there is `input`, `admit` gets the number of replies owed and charges the turn's budget.
    #[inline(always)]
    pub(crate) fn before_parsing(
        &mut self,
        input: &[u8],
        is_congested: bool,
        admit: impl FnOnce(usize) -> bool,
    ) -> Result<(), Stall> {
        self.gates.is_congested = is_congested;
        let owed = self.replies.len();
        let is_full = owed >= self.gates.pipeline_len_max || self.gates.window.is_full(self.replies.first());
        Gate::Parsing.stall_if(is_congested || is_full)?;
        Gate::Parsing.stall_if(!input.is_empty() && (self.has_sliced() || self.parting.is_gathering() || !admit(owed)))
    }

    /// Notes the size of a request that has passed all gates.
    #[inline]
    pub(crate) fn record_passed(&mut self, len_bytes: usize) {
        self.gates.window.add(len_bytes, self.replies.next_sequence());
    }

    /// Holds a request that must run alone, because of the connection's state or because it changes that state.
    #[inline]
    pub(crate) fn before_session(&self, row: Option<&CommandRow>) -> Result<(), Stall> {
        let has = |property| row.is_some_and(|row| row.has(property));
        let runs_alone = || {
            self.runs_each_alone()
                || has(Property::RunsAlone)
                // Requests of different databases would not conflict, and so overtake each other.
                || (self.session.database().is_some() && has(Property::SelectsDatabase))
                // In RESP2 a message would be taken for the reply that is still to come.
                || (self.protocol == Protocol::V2 && has(Property::Subscribes))
        };
        Gate::Session.stall_if(!self.replies.is_empty() && runs_alone())
    }

    #[inline]
    fn runs_each_alone(&self) -> bool {
        self.is_ordered
            || self.gates.is_blocked
            || self.gates.is_changing_users
            || self.replies.first() < self.gates.after_range
            || self.transaction.is_watch_in_flight()
    }

    /// Whether a [plain](CommandRow::is_plain) command passes every gate up to [`Gate::Submitting`] unless
    /// clients are paused. No plain command changes that.
    #[inline]
    pub(crate) fn is_plain(&self, moment: Moment) -> bool {
        let is_serving = moment.stage == Stage::Serving && !moment.is_stopping;
        is_serving && self.session.is_plain() && !self.runs_each_alone()
    }

    /// Whether the next request may ask the CPUs to follow changes or messages, and has not done so yet.
    pub(crate) fn may_begin_following(&self) -> bool {
        self.gates.following.is_none() && self.session.trust() == Trust::Authenticated
    }

    /// Notes that the replies that are reserved from now on are the confirmations of the CPUs.
    pub(crate) fn begin_following(&mut self) {
        self.gates.following.get_or_insert(Following { first: self.replies.next_sequence(), error: None });
    }

    /// Holds a subscription until every CPU has confirmed, so that it misses nothing after its reply. Returns the error of a CPU
    /// that has failed to.
    pub(crate) fn before_following(&mut self) -> Result<Option<String>, Stall> {
        Gate::Following.stall_if(self.gates.following.is_some() && !self.replies.is_empty())?;
        Ok(self.gates.following.take().and_then(|following| following.error))
    }

    /// Applies the stage, `CLIENT PAUSE` and the command's barrier. `is_paused` gets whether the command may write.
    #[inline]
    pub(crate) fn before_planning(
        &mut self,
        moment: Moment,
        row: &CommandRow,
        is_paused: impl FnOnce(bool) -> bool,
    ) -> Result<(), Stall> {
        let gate = Gate::Planning;
        let is_writing_exec = self.transaction.may_write() && row.control == Some(Control::Exec);
        let may_write = row.flags.contains(Flags::WRITE) || scripts::may_write(row);
        let is_held = moment.stage != Stage::Serving && self.is_held_by_stage(moment, row);
        gate.poll_if(is_held || is_paused(may_write || is_writing_exec))?;
        if row.has(Property::MayReadStale) || matches!(row.barrier, Barrier::Versioned { .. }) {
            self.parting.record_use_without_quorum();
        }
        match row.barrier {
            // Planning a large transaction again and again would be expensive.
            _ if self.transaction.is_open() => gate.stall_if(is_writing_exec && self.replies.session().has_reads()),
            Barrier::None => Ok(()),
            Barrier::Writes => gate.stall_if(self.replies.session().has_writes()),
            Barrier::All => gate.stall_if(!self.replies.is_empty()),
            Barrier::Versioned { runs_alone } => {
                gate.stall_if((runs_alone || self.gates.awaits_versioned) && !self.replies.is_empty())?;
                self.gates.awaits_versioned = runs_alone;
                Ok(())
            }
        }
    }

    /// Holds an `EXEC` that is planned only in part. The caller schedules the next slice.
    pub(crate) fn hold_exec(&self) -> Stall {
        Stall { needs_polling: false }
    }

    /// Holds a command that a handler serves.
    pub(crate) fn before_serving(&self, row: &CommandRow, args: Args<'_>, messaging: Messaging) -> Result<(), Stall> {
        let publishes = row.has(Property::Publishes);
        let subscribes = || row.has(Property::Subscribes) && args.iter().skip(1).any(|name| name != SWITCH_MASTER);
        match messaging {
            Messaging::Connecting => Gate::Serving.poll_if(publishes || subscribes())?,
            Messaging::Congested => Gate::Serving.stall_if(publishes)?,
            Messaging::Ready => {}
        }
        let counts_keys =
            self.session.database().is_some() && row.has(Property::ReportsKeyspace) && names_keyspace(args);
        Gate::Serving.stall_if(counts_keys && self.replies.session().has_writes())
    }

    /// A blocking command on keys runs alone: it may take effect at any later time.
    pub(super) fn before_blocking(&self) -> Result<(), Stall> {
        Gate::Blocking.stall_if(!self.replies.is_empty())
    }

    /// Asks the shard whether the keys of a request conflict with those in flight. `is_home`: its `first` part is for this CPU.
    #[inline]
    pub(super) fn before_submitting<'a>(
        &mut self,
        shard: &Shard,
        &Planned { plan, parts, .. }: &Planned<'_>,
        (first, all): (&Task<'_>, impl ExactSizeIterator<Item = (Slot, &'a [u8])> + Clone),
        is_home: bool,
    ) -> Result<Order, Stall> {
        let is_plain = !self.is_tracking && self.write_options.request().is_none();
        let arrival = Arrival {
            sequence: self.replies.next_sequence(),
            oldest: self.replies.first(),
            len_bytes: parts.len_bytes(),
            is_fan_out: !matches!(plan, Plan::Parts { .. }),
            is_pipelined: self.input.is_pipelined(),
            is_direct: !is_plain || (all.len() == 1 && !is_home),
            reads_here: self.session.record().reads_here,
            has_watches: self.transaction.has_watches(),
            is_backlogged: self.is_backlogged(),
            may_log: self.scope == Scope::Standalone && is_plain,
        };
        let order = shard.order((self.replies.session_mut(), &self.reads), &arrival, first, all);
        Gate::Submitting.stall_if(order.is_none())?;
        // There is an order, unless a test has removed the gate.
        Ok(order.unwrap_or(Order::Submit(Floor::None)))
    }

    /// Holds later requests until the current one, which runs alone, is answered.
    pub(crate) fn begin_changing_users(&mut self) {
        self.gates.is_changing_users = true;
    }

    /// Holds later requests until the `XRANGE` of a change stream is answered. Backpressure does not count the changes
    /// that it has gathered so far.
    pub(crate) fn begin_range(&mut self, sequence: u64) {
        self.gates.after_range = sequence + 1;
    }

    pub(crate) fn is_changing_users(&self) -> bool {
        self.gates.is_changing_users
    }

    /// Notes that its output has drained.
    pub(crate) fn on_drained(&mut self) {
        self.gates.is_congested = false;
    }

    /// Whether it has a stalled request that is worth another attempt.
    pub(crate) fn may_resume(&self) -> bool {
        self.input.is_stalled() && !self.gates.is_congested
    }

    /// Whether so many bytes of replies wait for earlier ones that further reads should wait too.
    #[inline]
    pub(crate) fn is_backlogged(&self) -> bool {
        self.replies.held_bytes() > self.gates.held_bytes_max
    }

    /// Inlined, so that a serving node never has to assemble the `moment`.
    #[inline(always)]
    fn is_held_by_stage(&self, moment: Moment, row: &CommandRow) -> bool {
        match moment.stage {
            _ if moment.is_stopping => false,
            // Operators' commands are answered: they tell why a node does not start.
            Stage::Starting => row.planner.is_some() || row.control.is_some() || row.group == Group::Cluster,
            Stage::HandingOver => moment.time_in_stage() < HANDOVER_HOLD_MAX,
            Stage::Forwarding | Stage::Redirecting => {
                row.has(Property::ReportsSlots)
                    && self.parting.is_cluster_client()
                    && self.parting.idle_time(moment.now) < SLOT_MAP_HOLD
            }
            Stage::Serving | Stage::Closing => false,
        }
    }
}

impl Gates {
    pub(super) fn new(&Setup { pipeline_len_max, log_bytes, held_bytes_max, .. }: &Setup) -> Self {
        Self { pipeline_len_max, window: Window::new(log_bytes), held_bytes_max, ..Self::default() }
    }

    /// Keeps the error of a CPU that has failed to follow.
    #[inline]
    pub(super) fn record(&mut self, sequence: u64, response: &Response<'_>) {
        if let Response::Failed(failed) = response
            && let Some(following) = self.following.as_mut().filter(|following| sequence >= following.first)
        {
            following.error = Some(failed.text.clone());
        }
    }
}

impl Gate {
    #[inline]
    fn stall_if(self, must_wait: bool) -> Result<(), Stall> {
        #[cfg(test)]
        let must_wait = must_wait && !self.is_removed();
        if must_wait { Err(Stall { needs_polling: false }) } else { Ok(()) }
    }

    #[inline]
    fn poll_if(self, must_wait: bool) -> Result<(), Stall> {
        self.stall_if(must_wait).map_err(|_| Stall { needs_polling: true })
    }
}

impl Stall {
    /// Whether the caller must retry from time to time, because no event of the connection ends the wait.
    pub(crate) fn needs_polling(&self) -> bool {
        self.needs_polling
    }
}

/// Whether a request makes its connection a consumer of changes.
pub(crate) fn follows_changes(row: &CommandRow, args: Args<'_>) -> bool {
    row.has(Property::Tracks) || (row.has(Property::KeyEvents) && args.iter().skip(1).any(is_about_keys))
}

/// Whether a request makes its connection a consumer of the messages of committed writes.
pub(crate) fn follows_messages(row: &CommandRow, args: Args<'_>) -> bool {
    if row.has(Property::KeyEvents) {
        return args.iter().skip(1).any(|name| is_about_writes(Kind::Channel, name));
    }
    row.has(Property::Subscribes) && !row.has(Property::ShardChannels)
}

/// Whether an `INFO` request names the keyspace section.
pub(crate) fn names_keyspace(args: Args<'_>) -> bool {
    args.iter().any(|name| name.eq_ignore_ascii_case(b"keyspace"))
}

/// Lets a test show that it fails without a gate.
#[cfg(test)]
mod removal {
    use std::cell::Cell;

    use super::Gate;

    thread_local! {
        static REMOVED: Cell<Option<Gate>> = const { Cell::new(None) };
    }

    /// Restores the gate when it is dropped.
    #[must_use]
    pub(crate) struct Removed(());

    impl Gate {
        pub(crate) const ALL: [Self; 7] = [
            Self::Parsing,
            Self::Session,
            Self::Following,
            Self::Planning,
            Self::Serving,
            Self::Blocking,
            Self::Submitting,
        ];

        /// Lets every request on this thread pass the gate.
        pub(crate) fn remove(self) -> Removed {
            REMOVED.set(Some(self));
            Removed(())
        }

        pub(super) fn is_removed(self) -> bool {
            REMOVED.get() == Some(self)
        }
    }

    impl Drop for Removed {
        fn drop(&mut self) {
            REMOVED.set(None);
        }
    }
}
