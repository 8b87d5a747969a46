//! Counts the memory of copies in progress against the CPU's limit, and drops the dumps and backups that take too much of it.
//!
//! Their clients can start again, and may have gone. Snapshots and checkpoints are never dropped here, because the cluster needs them
//! to end. They take room from writes instead.
//!
//! # Bounds
//! Dumps and backups share [`Shared::bytes_for_client_copies`](crate::group::Shared::bytes_for_client_copies), plus one step of a dump,
//! which may be a whole instance. The groups are visited once a second while any bytes count, and whenever an excess changes.

use core::time::Duration;

use super::Engine;
use crate::base::time::Instant;
use crate::machine::keys::copy_ledger::{CopyLedger, UNIT_BYTES};

const EXPIRE_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct CopyMemory {
    ledger: CopyLedger,
    /// A part of the CPU's used bytes.
    counted_bytes: usize,
    reviewed_at: Instant,
    /// The counted and the allowed units then.
    reviewed: [usize; 2],
}

impl CopyMemory {
    #[inline]
    pub(super) fn ledger(&self) -> &CopyLedger {
        &self.ledger
    }

    pub(super) fn counted_bytes(&self) -> usize {
        self.counted_bytes
    }

    /// Whether [`Engine::review_copies`] has nothing to do.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.counted_bytes == 0 && self.ledger.bytes() == 0
    }

    /// Returns whether the copies are to be visited, and records that.
    fn try_review(&mut self, now: Instant, allowed_bytes: usize) -> bool {
        let units = [self.counted_bytes / UNIT_BYTES, allowed_bytes / UNIT_BYTES];
        let has_new_excess = self.counted_bytes > allowed_bytes && units != self.reviewed;
        let is_due = has_new_excess || now.since(self.reviewed_at) >= EXPIRE_EVERY;
        if is_due {
            (self.reviewed_at, self.reviewed) = (now, units);
        }
        is_due
    }
}

/// A copy that a client reads.
#[derive(Clone, Copy)]
enum ClientCopy {
    Backup { number: u64 },
    Dump { position: usize, name: u64 },
}

impl Engine {
    #[cold]
    pub(super) fn review_copies(&mut self, now: Instant) {
        self.count_copies();
        let allowed_bytes = self.shared.bytes_for_client_copies(self.copy_memory.counted_bytes);
        if self.copy_memory.try_review(now, allowed_bytes) {
            self.groups.iter().for_each(crate::group::Group::expire_dumps);
            self.count_copies();
            self.drop_largest_copies();
            self.count_copies();
        }
    }

    fn count_copies(&mut self) {
        let CopyMemory { ledger, counted_bytes, .. } = &mut self.copy_memory;
        ledger.take_garbage(&mut self.shared.garbage);
        let before = core::mem::replace(counted_bytes, ledger.bytes());
        self.shared.used_bytes = (self.shared.used_bytes + *counted_bytes).saturating_sub(before);
    }

    fn drop_largest_copies(&mut self) {
        let mut copies = self.client_copies();
        // Of equal ones, the one that has been idle longest goes first.
        copies.reverse();
        copies.sort_by_key(|(bytes, _)| *bytes);
        let mut held_bytes: usize = copies.iter().map(|(bytes, _)| bytes).sum();
        let allowed_bytes = self.shared.bytes_for_client_copies(held_bytes);
        while held_bytes > allowed_bytes
            && let Some((bytes, copy)) = copies.pop()
        {
            held_bytes -= bytes;
            match copy {
                ClientCopy::Backup { number } => self.shared.backups.abandon(number),
                ClientCopy::Dump { position, name } => self.groups[position].instances().dumps().abandon(name),
            }
        }
    }

    /// Returns each with its bytes. The longest step is left out, so that an instance of any size can be dumped.
    fn client_copies(&self) -> Vec<(usize, ClientCopy)> {
        let backups = self.shared.backups.sizes().map(|(number, bytes)| (bytes, ClientCopy::Backup { number }));
        let mut copies: Vec<(usize, ClientCopy)> = backups.collect();
        // Its bytes and its index. Of equal steps in a group, that is the one that was read last.
        let mut longest_step = (0, 0);
        for (position, group) in self.groups.iter().enumerate() {
            for size in group.instances().dumps().sizes() {
                longest_step = longest_step.max((size.step_bytes, copies.len()));
                copies.push((size.stale_bytes + size.step_bytes, ClientCopy::Dump { position, name: size.name }));
            }
        }
        if let Some((bytes, _)) = copies.get_mut(longest_step.1) {
            *bytes -= longest_step.0;
        }
        copies
    }
}
