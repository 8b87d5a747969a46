//! The leader role: appends entries, tracks each peer's acknowledgements, commits, and answers requests.
//!
//! Each feature owns its state, and gets only the [`borrows`] that it needs. [`Leading`] orders them: for a request in
//! [`requests`], and for a turn in [`turn`].
//!
//! # Invariants
//! - *Index order*: `applied <= commit <= last`.
//! - *Leased reads*: a read is answered only if a read lease covers its arrival, by a leader whose own epoch is committed
//!   (`commit >= view`).
//! - *Single reply*: a waiter completes exactly once.
//!
//! # Time and units
//! All times are the leader's monotonic clock, except for [logged time](outages::LogClock).
//!
//! # Source
//! `docs/replication.md`, "Leaders".

pub(super) mod admission;
pub(super) mod applying;
mod blocking;
mod borrows;
pub(super) mod downtime;
mod emissions;
mod evaluations;
mod eviction;
pub(super) mod expiry;
mod instance_repair;
mod loading;
mod machines;
mod outages;
mod padding;
pub(super) mod queue;
mod queueing;
pub(super) mod quorums;
pub(super) mod read_through;
mod reads;
mod replicating;
pub(super) mod replication;
pub(super) mod requests;
mod turn;
mod uncommitted;
pub(super) mod wait_queues;
mod waiters;
mod waking;
mod watches;
mod writes;

use super::outboxes::Broadcast;
use super::reads::readers::Coherence;
use crate::base::ids::LogIndex;
use crate::base::time::Instant;
use crate::config::{GroupConfig, Settings};
use crate::group::waiting::{WaitingList, earliest};
use crate::machine::command::Command;
use crate::machine::state::State;
use crate::protocol::entry::Entry;
use crate::storage::replica::Replica;
use crate::util::lazy_box::LazyBox;
use emissions::Emissions;
use eviction::Evictions;
use expiry::Expiry;
use outages::LogClock;
use padding::Paddings;
use queue::{HeldUp, Queue};
use quorums::QuorumRequests;
use read_through::ReadThrough;
use replication::{Replication, Status};
use uncommitted::Uncommitted;
use wait_queues::WaitQueues;

pub(super) use borrows::NewEntry;

/// The state of a leader beside its replica. The fields that every write touches come first.
#[derive(Debug, Hash)]
#[repr(C, align(64))]
pub(super) struct Leader {
    pub(super) replication: Replication,
    /// Set from the start of a long entry until the requests that have arrived since are submitted.
    pub(super) held_up: Option<Box<HeldUp>>,
    pub(super) waiting: WaitingList,
    /// Wait queues for leases and blocking reads.
    pub(super) wait_queues: LazyBox<WaitQueues>,
    pub(super) quorums: LazyBox<QuorumRequests>,
    pub(super) queue: LazyBox<Queue>,
    pub(super) uncommitted: Uncommitted,
    /// The coherent index, and the answers that wait for it.
    pub(super) coherence: Coherence,
    pub(super) clock: LogClock,
    pub(super) expiry: Expiry,
    emissions: LazyBox<Emissions>,
    /// Whether reads that could be answered were left for the next turn, which is to come at once.
    pub(super) has_ready_reads: bool,
    pub(super) evictions: Evictions,
    pub(super) read_through: LazyBox<ReadThrough>,
    pub(super) broadcast: Broadcast,
    pub(super) paddings: Paddings,
}

impl Leader {
    /// Creates the leader of a configuration that the core has decided.
    pub(super) fn with_status(status: Status, has_wal: bool) -> Self {
        Self {
            broadcast: Broadcast::after(if let Status::Adopted { view, .. } = status { view } else { LogIndex(0) }),
            replication: Replication::new(status, has_wal),
            held_up: None,
            waiting: WaitingList::default(),
            wait_queues: LazyBox::default(),
            quorums: LazyBox::default(),
            queue: LazyBox::default(),
            uncommitted: Uncommitted::default(),
            paddings: Paddings::default(),
            coherence: Coherence::default(),
            clock: LogClock::STOPPED,
            evictions: Evictions::default(),
            expiry: Expiry::default(),
            emissions: LazyBox::default(),
            read_through: LazyBox::default(),
            has_ready_reads: false,
        }
    }

    /// Tells the features of an unapplied write that an earlier leader has appended.
    pub(super) fn record_inherited(&mut self, state: &State, entry: &Entry<'_>, write: &Command<'_>) {
        let (index, at) = (entry.id().index, (entry.slot(), entry.time()));
        self.clock.record_write(state, index, at, write);
        self.clock.record_tick(write);
        self.emissions.record_inherited(index, write);
        self.expiry.record_write(&self.clock, state, index, at, write);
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
            self.expiry.next_sweep(&self.clock, &self.replication, replica),
            self.replication.next_alarm(config, replica, settings, set),
            self.waiting.next_deadline(),
            self.wait_queues.next_alarm(),
            self.emissions.next_alarm(),
            self.read_through.next_alarm(),
            self.quorums.next_alarm(settings),
        ])
    }
}
