//! The leader role: appends entries, tracks each peer's acknowledgements, commits, and answers requests.
//!
//! # Invariants
//! - *Index order*: `applied <= commit <= last`.
//! - *Leased reads*: a read is answered only if a read lease covers its arrival, by a leader whose own epoch is committed
//!   (`commit >= view`).
//! - *Single reply*: a waiter completes exactly once.
//!
//! # Time and units
//! All times are the leader's monotonic clock. Logged time is the last stamp, or what the leader's clock has added since it
//! took over, whichever is later. It leaves out [outages].
//!
//! # Source
//! `docs/replication.md`, "Leaders".

pub(super) mod admission;
mod alarm;
mod append;
pub(super) mod applying;
mod blocking;
pub(super) mod downtime;
mod emissions;
pub(super) mod evaluations;
mod eviction;
pub(super) mod expiry;
mod held_up;
mod instance_repair;
mod machines;
mod outages;
mod padding;
mod quorum_requests;
pub(super) mod quorums;
pub(super) mod read_through;
mod read_through_driver;
mod replicating;
pub(super) mod replication;
pub(super) mod requests;
mod sweep;
mod time_limits;
pub(super) mod wait_queues;
mod waiters;
mod watches;

use super::outboxes::Broadcast;
use super::reads::readers::Coherence;
use super::{Leading, Shared};
use crate::base::ids::{Epoch, LogIndex, NodeId};
use crate::base::time::{Instant, LogTime, nanos};
use crate::config::{GroupConfig, Settings};
use crate::group::output::Event;
use crate::group::replication::founding::Founding;
use crate::group::replication::notices::Urgency;
use crate::group::waiting::{WaitingList, earliest};
use crate::storage::log::LogFull;
use crate::storage::replica::Replica;
use crate::util::lazy_box::LazyBox;
use append::Uncommitted;
use emissions::Emissions;
use evaluations::Evaluations;
use expiry::Expiry;
use held_up::HeldUp;
use outages::Outages;
use padding::Paddings;
use quorums::QuorumRequests;
use read_through::ReadThrough;
use replication::{LeaseUse, Replication, Replicator, Status, Turn};
use sweep::Sweep;
use wait_queues::WaitQueues;

pub(super) use append::NewEntry;

/// The state of a leader beside its replica. The fields that every write touches come first.
#[derive(Debug, Hash)]
#[repr(C, align(64))]
pub(super) struct Leader {
    pub(super) replication: Replication,
    /// Set from the start of a long entry until the requests that have arrived since are submitted.
    held_up: Option<Box<HeldUp>>,
    pub(super) waiting: WaitingList,
    /// Wait queues for leases and blocking reads.
    pub(super) wait_queues: LazyBox<WaitQueues>,
    pub(super) quorums: LazyBox<QuorumRequests>,
    pub(super) evaluations: LazyBox<Evaluations>,
    pub(super) uncommitted: Uncommitted,
    /// The coherent index, and the answers that wait for it.
    pub(super) coherence: Coherence,
    /// The leader's clock when it took over, plus the outages that it has skipped, and logged time then.
    pub(super) began: Option<(Instant, LogTime)>,
    /// The logged time of the last entry that it appended.
    pub(super) stamped: LogTime,
    pub(super) outages: Outages,
    pub(super) expiry: LazyBox<Expiry>,
    emissions: LazyBox<Emissions>,
    /// Whether reads that could be answered were left for the next turn, which is to come at once.
    pub(super) has_ready_reads: bool,
    /// The last expiry that it has appended. The sweep pauses until that entry is applied.
    pub(super) expiring: LogIndex,
    sweep: Sweep,
    sweep_debt: usize,
    /// The last eviction that it has appended.
    pub(super) evicting: LogIndex,
    /// When the sweep resumes after the log was full.
    pub(super) expire_from: Instant,
    pub(super) read_through: LazyBox<ReadThrough>,
    pub(super) broadcast: Broadcast,
    pub(super) paddings: Paddings,
}

impl Leader {
    /// Creates the leader of a static configuration, which bootstraps without a core.
    pub(super) fn new(config: &GroupConfig, me: NodeId) -> Self {
        let mut leader = Self::with_status(Status::Founding(Founding::default()), false);
        leader.replication.add_static_peers(config, me);
        leader
    }

    /// Creates the leader of a configuration that the core has decided.
    pub(super) fn with_status(status: Status, is_sync: bool) -> Self {
        Self {
            broadcast: Broadcast::after(if let Status::Adopted { view, .. } = status { view } else { LogIndex(0) }),
            replication: Replication::new(status, is_sync),
            held_up: None,
            waiting: WaitingList::default(),
            wait_queues: LazyBox::default(),
            quorums: LazyBox::default(),
            evaluations: LazyBox::default(),
            uncommitted: Uncommitted::default(),
            paddings: Paddings::default(),
            coherence: Coherence::default(),
            began: None,
            stamped: LogTime(0),
            outages: Outages::NONE,
            expiring: LogIndex(0),
            sweep: Sweep::Prompt,
            sweep_debt: 0,
            evicting: LogIndex(0),
            expiry: LazyBox::default(),
            emissions: LazyBox::default(),
            expire_from: Instant(0),
            read_through: LazyBox::default(),
            has_ready_reads: false,
        }
    }

    /// Returns how many bytes are reserved for what is not applied.
    pub(super) fn reserved_bytes(&self) -> usize {
        self.uncommitted.reserved_bytes()
    }

    /// Whether a request waits for more followers than a commit does.
    #[inline]
    fn counts_all_followers(&self) -> bool {
        self.waiting.has_acks() || self.quorums.len() > 0
    }

    /// Returns the logged time at `now`.
    pub(super) fn log_time(&self, now: Instant) -> LogTime {
        self.stamped.max(self.time_at(now))
    }

    /// Returns the logged time of an instant that may lie before the last entry, as if all skipped outages had preceded it.
    fn time_at(&self, at: Instant) -> LogTime {
        LogTime(self.began.map_or(0, |(began, base)| base.0.saturating_add(at.0.saturating_sub(began.0))))
    }

    /// Returns when to log the next clock tick. Ticks are aligned across groups, so that the node wakes only once.
    pub(super) fn next_tick(&self, replica: &Replica) -> Option<Instant> {
        let (tick, stamped_at) = (nanos(replica.state.tick()?), self.instant_of(self.stamped)?);
        Some(Instant((stamped_at.0 / tick + 1).saturating_mul(tick)))
    }

    /// Returns the instant at which logged time reaches `time`.
    pub(super) fn instant_of(&self, time: LogTime) -> Option<Instant> {
        let (began, base) = self.began?;
        Some(Instant(began.0.saturating_add(time.0.saturating_sub(base.0))))
    }

    /// See [`Group::next_alarm`](crate::group::Group::next_alarm).
    pub(super) fn next_alarm(
        &self,
        config: &GroupConfig,
        replica: &Replica,
        settings: &Settings,
        set: Option<Instant>,
    ) -> Option<Instant> {
        if self.has_ready_reads || (self.wait_queues.has_rechecks() && !replica.state.is_mid_entry()) {
            return Some(Instant(0));
        }
        earliest([
            self.next_sweep(replica),
            self.replication.next_alarm(config, replica, settings, set),
            self.waiting.next_deadline(),
            self.wait_queues.next_alarm(),
            self.emissions.next_alarm(),
            self.read_through.next_alarm(),
            self.quorums.next_alarm(settings),
        ])
    }
}

impl Leading<'_> {
    /// Begins to lead if enough members accept this incarnation.
    ///
    /// # Errors
    /// The log has no room for the first entry: an alarm tries again, when the caller can make some.
    #[cold]
    fn try_found(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        let Some(founding) = self.leader.replication.take_founding(self.config) else { return Ok(()) };
        self.leader.began = Some((now, LogTime(0)));
        match self.append_view(shared, now) {
            Ok(view) => {
                self.leader.replication.on_founded(founding, view.index);
                shared.outputs.notify(Event::Founded { group: self.config.group });
                self.advance_commit(shared, now);
            }
            Err(full) => {
                self.leader.began = None;
                self.leader.replication.retry_founding(founding, now);
                return Err(full);
            }
        }
        Ok(())
    }

    /// Returns the epoch of what it appends and sends: that of the change under way, if there is one.
    pub(super) fn epoch(&self) -> Epoch {
        self.leader.replication.epoch(self.config)
    }

    #[inline(always)]
    pub(super) fn replicator(&mut self) -> Replicator<'_> {
        let Leader { replication, coherence, .. } = &mut *self.leader;
        Replicator {
            own: replication,
            config: self.config,
            replica: self.replica,
            snapshot_count: self.snapshot_count,
            readers: self.readers,
            coherence,
        }
    }

    /// Whether the coherent index is needed: by readers, or by change feeds.
    #[inline]
    fn has_readers(&self, shared: &Shared) -> bool {
        self.leader.coherence.lease_use(self.readers) == LeaseUse::Readers || shared.settings.tells_agreed
    }

    pub(super) fn end_turn(&mut self, shared: &mut Shared, now: Instant, position: usize) {
        if let Status::Founding(_) = *self.leader.replication.status() {
            let _ = self.try_found(shared, now);
        }
        self.anchor_key_clock(shared, now);
        // Acknowledgements advance the commit index as they arrive, but W = 1 needs none.
        if self.config.write_quorum == 1 {
            self.advance_commit(shared, now);
        }
        self.leader.replication.note_echoes(self.config, now);
        self.call_freed(shared, now);
        self.advance_lanes(shared, now);
        // If the log is full, the alarm makes room.
        let _ = self.advance_loads(shared, now);
        let _ = self.emit_due(shared, now);
        // Commit the lease requests and events that were just appended.
        if self.config.write_quorum == 1 {
            self.advance_commit(shared, now);
        }
        self.review_outages(shared, now);
        let has_readers = self.has_readers(shared);
        if has_readers {
            self.advance_coherent(shared, now);
        }
        if self.leader.has_ready_reads || self.leader.waiting.has_reads() {
            self.serve_reads(shared, now);
        }
        if self.leader.wait_queues.has_rechecks() {
            self.continue_waking(shared, now);
        }
        self.end_read_through_turn(shared, now);
        let awaits_confirmation = self.advance_quorums(shared, now);
        let wants_lease = self.leader.replication.begin_sending();
        let urgency = if shared.has_lazy_followers() {
            // Attached reads add nothing to an append.
            let waiter_count = shared.waiting.active_count().saturating_sub(self.leader.waiting.attached().len());
            let turn =
                Turn { wants_lease, awaits_all: has_readers || self.leader.counts_all_followers(), waiter_count };
            self.replicator().send_lazily(shared, now, position, turn)
        } else {
            let mut replicator = self.replicator();
            replicator.send_appends(shared, now, position, wants_lease);
            replicator.has_uninformed_peer().then_some(Urgency::Normal)
        };
        if has_readers {
            self.notify_readers(shared, now);
        }
        if self.replica.state.renewals().last() > 0 {
            self.replicator().spread_renewals(shared, now);
            self.confirm_renewals(shared);
        }
        self.leader.replication.schedule_notice(shared, now, urgency);
        // A leader without a quorum has no waiters, as it refuses requests, but must still count as waiting.
        let is_waiting = self.replica.commit < self.replica.log.last()
            || self.leader.waiting.has_reads()
            || awaits_confirmation
            || self.leader.evaluations.len() > 0
            || self.check_quorum(shared).is_err();
        self.leader.replication.record_waiting(now, is_waiting);
    }
}
