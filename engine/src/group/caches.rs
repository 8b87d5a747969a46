//! Caches, as their leader sees them: readers that hold no log, and are told what its entries may change.
//!
//! What a cache has heard of counts like what a follower holds. What it was not told, because it had no lease or the connection had no
//! room, it is told when it asks for the next lease: from the log, or, if that is too much, that everything may have changed.
//!
//! # Bounds
//! [`TOLD_AT_ONCE_MAX`] entries and [`TOLD_BYTES_MAX`] bytes in one message.
//!
//! # Source
//! `docs/replication.md`, "Coherent reads". A cache receives invalidations instead of entries.

use crate::cache::touched::{self, Scope};
use crate::ids::{Epoch, LogIndex, ReplicaId};
use crate::message::Seen;
use crate::output::Event;
use crate::replica::Replica;
use crate::sync::pool::Pool;
use crate::time::Instant;

use super::{Leading, Shared};

/// Entries of which a cache is told one by one; if there are more, it forgets the group.
const TOLD_AT_ONCE_MAX: u64 = 4096;
/// The same for what they may change, in bytes: one entry can set many keys.
const TOLD_BYTES_MAX: usize = 256 << 10;

/// What a cache was told of what entries may change, by the leader of one epoch.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Cached {
    pub(super) epoch: Epoch,
    /// Through this entry it keeps nothing that may have changed.
    pub(super) seen: LogIndex,
    /// The last entry that it was told of.
    told: LogIndex,
}

impl Cached {
    /// Goes back to what it has certainly heard of.
    pub(super) fn tell_again(&mut self) {
        self.told = self.told.min(self.seen);
    }

    /// Begins with a cache that has `seen` so much, or nothing: then it keeps nothing, and what was appended before cannot have
    /// changed that.
    pub(super) fn begin(epoch: Epoch, seen: LogIndex, last: LogIndex) -> Self {
        let seen = if seen == LogIndex(0) { last } else { seen };
        Self { epoch, seen, told: seen }
    }
}

impl Leading<'_> {
    /// Hears how far a cache has come.
    pub(super) fn handle_seen(&mut self, shared: &mut Shared, now: Instant, from: (ReplicaId, Epoch), seen: Seen) {
        let ((from, epoch), Seen { through, asked }) = (from, seen);
        // Whoever holds the log is counted by what it acknowledges of that.
        let is_peer = self.leader.peers.iter().any(|peer| peer.replica() == Some(from));
        if epoch != self.epoch() || is_peer {
            return;
        }
        if through > self.replica.log.last() {
            let what = "a cache acknowledged entries beyond the end of the log";
            return shared.outputs.notify(Event::Malformed { group: self.config.group, from, what });
        }
        let known = self.readers.caches_mut().find(|(run, cached)| *run == from && cached.epoch == epoch);
        if let Some((_, cached)) = known {
            cached.seen = cached.seen.max(through);
            if asked.is_some() && through > LogIndex(0) {
                // What is still on its way comes twice, which does no harm; what was lost would be missed for ever.
                cached.told = cached.told.min(through);
            }
        }
        if let Some(asked) = asked {
            self.handle_reader(now, from, asked, Some(through));
        }
    }

    /// Tells caches what was appended since they were told last.
    pub(super) fn tell_caches(&mut self, shared: &mut Shared) {
        let (group, epoch, log) = (self.config.group, self.epoch(), &self.replica.log);
        let last = log.last();
        let Shared { outputs, pool, busy, .. } = shared;
        for (run, cached) in self.readers.caches_mut() {
            if cached.epoch != epoch || cached.told >= last || busy.contains(&run.node) {
                continue;
            }
            let after = core::mem::replace(&mut cached.told, last);
            outputs.touched(run, group, epoch, (after, last), |out| tell(self.replica, pool, (after, last), out));
        }
    }
}

/// Appends what the entries of a log behind one index through another one may change.
pub(super) fn tell(replica: &Replica, pool: &Pool, (after, through): (LogIndex, LogIndex), out: &mut Vec<u8>) {
    let start = out.len();
    let count = through.0.checked_sub(after.0);
    let is_known = after.next() >= replica.log.first() && count.is_some_and(|count| count <= TOLD_AT_ONCE_MAX);
    if is_known {
        replica.visit_until(pool, after.next(), through, |entry| {
            if out.len() - start <= TOLD_BYTES_MAX {
                touched::push_entry(out, through, entry);
            }
        });
    }
    if !is_known || out.len() - start > TOLD_BYTES_MAX {
        out.truncate(start);
        touched::push(out, through, (through, Scope::Group));
    }
}
