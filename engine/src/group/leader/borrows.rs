//! The parts of a leader and its CPU that a feature may borrow. No feature sees the whole.
//!
//! These are structs of references, which cost nothing while they are inlined. So a hot path checks whether a feature has work
//! before it borrows.

mod ack_waits;
mod appender;
mod room;
mod waiters;

use std::collections::VecDeque;

use super::Leader;
use super::emissions::Emissions;
use super::eviction::Evictions;
use super::expiry::Expiry;
use super::machines::Timers;
use super::quorums::{QuorumRequests, Quorums, SharedQuorums};
use super::read_through::{Loader, ReadThrough, SharedReadThrough};
use super::replication::Replicator;
use super::wait_queues::WaitQueues;
use crate::base::ids::GroupId;
use crate::base::scheduler::Scheduler;
use crate::base::time::Instant;
use crate::group::reads::readers::ReaderLeases;
use crate::group::{Leading, Shared};
use crate::util::lazy_box::LazyBox;

pub(in crate::group) use appender::{Appender, NewEntry};
pub(in crate::group) use room::Room;
pub(in crate::group) use waiters::{Read, Waiters};

/// The disjoint borrows of a leader. Take the ones that a call needs.
pub(super) struct Parts<'a> {
    pub(super) log: Appender<'a>,
    pub(super) waiters: Waiters<'a>,
    pub(super) expiry: &'a mut Expiry,
    pub(super) scheduler: &'a mut Scheduler,
    pub(super) sweeps: &'a mut VecDeque<(GroupId, Instant)>,
    pub(super) quorums: &'a mut LazyBox<QuorumRequests>,
    pub(super) cpu_quorums: &'a mut SharedQuorums,
    pub(super) wait_queues: &'a mut LazyBox<WaitQueues>,
    pub(super) emissions: &'a mut LazyBox<Emissions>,
    pub(super) evictions: &'a mut Evictions,
    pub(super) read_through: &'a mut LazyBox<ReadThrough>,
    pub(super) cpu_read_through: &'a mut SharedReadThrough,
}

impl Leading<'_> {
    #[inline(always)]
    pub(super) fn split<'a>(&'a mut self, shared: &'a mut Shared, now: Instant) -> Parts<'a> {
        let leader = &mut *self.leader;
        let log = Appender {
            now,
            settings: &shared.settings,
            config: self.config,
            replication: &leader.replication,
            queue: &leader.queue,
            held_up: &leader.held_up,
            links: &shared.links,
            runs_chores: shared.runs_chores,
            wall_clock: &shared.wall_clock,
            replica: self.replica,
            clock: &mut leader.clock,
            uncommitted: &mut leader.uncommitted,
            pool: &mut shared.pool,
            reserved_bytes: &mut shared.reserved_bytes,
            eviction: &mut shared.eviction,
        };
        let waiters = Waiters {
            config: self.config,
            settings: &shared.settings,
            serials: &shared.serials,
            list: &mut leader.waiting,
            cpu: &mut shared.waiting,
            outputs: &mut shared.outputs,
            readers: self.readers,
            coherence: &mut leader.coherence,
        };
        Parts {
            log,
            waiters,
            expiry: &mut leader.expiry,
            scheduler: &mut shared.scheduler,
            sweeps: &mut shared.sweeps,
            quorums: &mut leader.quorums,
            cpu_quorums: &mut shared.quorums,
            wait_queues: &mut leader.wait_queues,
            emissions: &mut leader.emissions,
            evictions: &mut leader.evictions,
            read_through: &mut leader.read_through,
            cpu_read_through: &mut shared.read_through,
        }
    }

    #[inline(always)]
    pub(in crate::group) fn appender<'a>(&'a mut self, shared: &'a mut Shared, now: Instant) -> Appender<'a> {
        self.split(shared, now).log
    }

    #[inline(always)]
    pub(in crate::group) fn replicator(&mut self) -> Replicator<'_> {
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

    #[inline(always)]
    pub(super) fn waiters<'a>(&'a mut self, shared: &'a mut Shared) -> Waiters<'a> {
        // Only the appender needs the time.
        self.split(shared, Instant(0)).waiters
    }

    #[inline(always)]
    pub(super) fn room<'a>(&'a self, shared: &'a Shared) -> Room<'a> {
        let Leader { replication, uncommitted, paddings, .. } = &*self.leader;
        Room { replica: self.replica, config: self.config, replication, uncommitted, paddings, shared }
    }

    #[inline(always)]
    pub(in crate::group) fn reader_leases(&mut self) -> ReaderLeases<'_> {
        let Leader { coherence, replication, waiting, .. } = &mut *self.leader;
        ReaderLeases {
            readers: self.readers,
            coherence,
            replication,
            waiting,
            config: self.config,
            replica: self.replica,
        }
    }

    #[inline(always)]
    pub(super) fn quorums<'a>(&'a mut self, shared: &'a mut Shared, now: Instant) -> Quorums<'a> {
        let me = shared.me.node;
        let Parts { log, waiters, quorums, cpu_quorums, .. } = self.split(shared, now);
        Quorums { own: quorums, cpu: cpu_quorums, me, log, waiters }
    }

    #[inline(always)]
    pub(super) fn timers(&self) -> Timers<'_> {
        Timers { replica: self.replica, clock: &self.leader.clock }
    }

    /// Allocates the state of read-through.
    #[inline(always)]
    pub(in crate::group) fn loader<'a>(&'a mut self, shared: &'a mut Shared, now: Instant) -> Loader<'a> {
        let Parts { log, waiters, read_through, cpu_read_through, .. } = self.split(shared, now);
        Loader { own: read_through, cpu: cpu_read_through, log, waiters }
    }
}
