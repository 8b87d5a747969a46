//! The leader's side of caches: readers that hold no log and receive invalidations.
//!
//! A cache's acknowledged index counts toward coherence like a follower's matched index. Invalidations that it missed,
//! for lack of a lease or under backpressure, are rebuilt from the log at its next lease request. If there are too
//! many, the whole group is invalidated.
//!
//! # Bounds
//! [`INVALIDATED_ENTRIES_MAX`] entries and [`INVALIDATION_BYTES_MAX`] bytes in one message.
//!
//! # Source
//! `docs/replication.md`, "Coherent reads". A cache receives invalidations instead of entries.

use crate::base::ids::{Epoch, LogIndex, ReplicaId};
use crate::base::time::Instant;
use crate::group::Shared;
use crate::group::cache::touched::{self, Audience, Scope};
use crate::group::output::Event;
use crate::group::reads::readers::ReaderLeases;
use crate::protocol::message::Seen;
use crate::storage::replica::Replica;
use crate::util::sync::pool::Pool;

/// Most entries to invalidate individually. Beyond that, the whole group is invalidated.
const INVALIDATED_ENTRIES_MAX: u64 = 4096;
/// The same limit in bytes, since one entry can set many keys.
const INVALIDATION_BYTES_MAX: usize = 256 << 10;

/// A cache's invalidation progress in one epoch.
#[derive(Clone, Copy, Debug, Hash)]
pub(in crate::group) struct Cached {
    pub(in crate::group) epoch: Epoch,
    /// The last index that it has acknowledged.
    pub(in crate::group) seen: LogIndex,
    /// The last index sent to it.
    sent: LogIndex,
}

impl Cached {
    /// Rewinds to the acknowledged index.
    pub(in crate::group) fn resend_invalidations(&mut self) {
        self.sent = self.sent.min(self.seen);
    }

    /// Starts tracking a cache. If `seen` is 0 it is empty, and needs no invalidations for existing entries.
    pub(in crate::group) fn begin(epoch: Epoch, seen: LogIndex, last: LogIndex) -> Self {
        let seen = if seen == LogIndex(0) { last } else { seen };
        Self { epoch, seen, sent: seen }
    }
}

impl ReaderLeases<'_> {
    /// Handles a cache's acknowledgement or lease request.
    pub(in crate::group) fn handle_seen(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        from: (ReplicaId, Epoch),
        seen: Seen,
    ) {
        let ((from, epoch), Seen { through, asked }) = (from, seen);
        // A replica is tracked by its log acknowledgements instead.
        let is_peer = self.replication.peers().iter().any(|peer| peer.replica() == Some(from));
        if epoch != self.replication.epoch(self.config) || is_peer {
            return;
        }
        if through > self.replica.log.last() {
            let what = "a cache acknowledged entries beyond the end of the log";
            return shared.outputs.notify(Event::Malformed { group: self.config.group, from, what });
        }
        let known = self.readers.caches_mut().find(|(cache, cached)| *cache == from && cached.epoch == epoch);
        if let Some((_, cached)) = known {
            cached.seen = cached.seen.max(through);
            if asked.is_some() && through > LogIndex(0) {
                // Resend: duplicates are harmless, but a gap would never close.
                cached.sent = cached.sent.min(through);
            }
        }
        if let Some(asked) = asked {
            self.coherence.handle_reader(now, from, asked, Some(through));
        }
    }

    /// Sends each cache the invalidations for new entries.
    pub(in crate::group) fn send_invalidations(&mut self, shared: &mut Shared) {
        let (group, epoch, log) = (self.config.group, self.replication.epoch(self.config), &self.replica.log);
        let last = log.last();
        let Shared { outputs, pool, busy, .. } = shared;
        for (cache, cached) in self.readers.caches_mut() {
            if cached.epoch != epoch || cached.sent >= last || busy.contains(&cache.node) {
                continue;
            }
            let after = core::mem::replace(&mut cached.sent, last);
            outputs.touched(cache, group, epoch, (after, last), |out| {
                encode_invalidations(self.replica, pool, (after, last), Audience::Node, out)
            });
        }
    }
}

/// Encodes the invalidations for the entries in `(after, through]`.
pub(in crate::group) fn encode_invalidations(
    replica: &Replica,
    pool: &Pool,
    (after, through): (LogIndex, LogIndex),
    audience: Audience,
    out: &mut Vec<u8>,
) {
    let start = out.len();
    let count = through.0.checked_sub(after.0);
    let is_known = after.next() >= replica.log.first() && count.is_some_and(|count| count <= INVALIDATED_ENTRIES_MAX);
    if is_known {
        replica.visit_until(pool, after.next(), through, |entry| {
            if out.len() - start <= INVALIDATION_BYTES_MAX {
                touched::push_entry(out, through, entry, audience);
            }
        });
    }
    if !is_known || out.len() - start > INVALIDATION_BYTES_MAX {
        out.truncate(start);
        touched::push(out, through, (through, Scope::Group));
    }
}
