//! The parts of a leader and its CPU that a feature may borrow. No feature sees the whole.
//!
//! These are structs of references, which cost nothing while they are inlined. So a hot path checks whether a feature has work
//! before it borrows.

mod appender;
mod room;

use super::Leader;
use super::replication::Replicator;
use crate::base::time::Instant;
use crate::group::{Leading, Shared};

pub(in crate::group) use appender::{Appender, NewEntry};
pub(in crate::group) use room::Room;

/// The disjoint borrows of a leader. Take the ones that a call needs.
pub(super) struct Parts<'a> {
    pub(super) log: Appender<'a>,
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
            queue: &leader.evaluations,
            wall_clock: &shared.wall_clock,
            replica: self.replica,
            clock: &mut leader.clock,
            uncommitted: &mut leader.uncommitted,
            pool: &mut shared.pool,
            reserved_bytes: &mut shared.reserved_bytes,
        };
        Parts { log }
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
    pub(super) fn room<'a>(&'a self, shared: &'a Shared) -> Room<'a> {
        let Leader { replication, uncommitted, paddings, .. } = &*self.leader;
        Room { replica: self.replica, config: self.config, replication, uncommitted, paddings, shared }
    }
}
