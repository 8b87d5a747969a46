//! The entries that the followers of one CPU have acknowledged from [bundles](super::bundle), and that are not in their logs.
//!
//! Holding a record touches one cache line of its group, and the end of one buffer for all groups. The leader soon sends the same entries
//! in an append, which makes the record obsolete. Groups are named by position.
//!
//! # Invariants
//! W1. Records are held only behind a [`Tail`], without a gap, and only as many as the last page of the log has room for.
//! W2. Before a group handles anything but an append of the same leader and epoch, its records are [drained](Witness::drain) into its
//! log. So no other replica, and no disk, learns of a log that lacks what was acknowledged.
//!
//! # Bounds
//! Two buffers, each of [`BUFFER_BYTES_MAX`] and one bundle.
//!
//! # Source
//! Like the witnesses of Park and Ousterhout, "Exploiting commutativity for practical fast replication", these are read only for
//! recovery. Unlike those, they hold entries in log order.

use super::bundle::Record;
use crate::base::ids::{EntryId, GroupId, ReplicaId};
use crate::storage::log::Log;
use crate::util::sync::hardware::touch;

/// A buffer of this size is closed as soon as the older one is obsolete.
const BUFFER_BYTES_MIN: usize = 64 << 10;
const BUFFER_BYTES_MAX: usize = 2 << 20;

/// The end of a follower's log that is a prefix of its leader's, and ends with an entry of the promised epoch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tail {
    pub(crate) leader: ReplicaId,
    pub(crate) last: EntryId,
    /// See [`Log::room`].
    pub(crate) room: usize,
}

#[derive(Clone, Copy, Debug, Default)]
#[repr(align(64))]
struct Slot {
    /// Includes the records that are held.
    tail: Option<Tail>,
    /// The buffer with the first record that is held, if any is.
    first_in: Option<usize>,
}

#[derive(Debug, Default)]
struct Buffer {
    records: Vec<u8>,
    /// How many groups have their first record here.
    group_count: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Witness {
    /// Empty until a bundle has come.
    slots: Vec<Slot>,
    buffers: [Buffer; 2],
    newer: usize,
}

impl Witness {
    #[inline]
    pub(crate) fn is_used(&self) -> bool {
        !self.slots.is_empty()
    }

    /// Prepares for a bundle. Returns whether there is room; if not, the caller drains.
    pub(crate) fn begin_bundle(&mut self, group_count: usize) -> bool {
        self.slots.resize(group_count, Slot::default());
        let older = 1 - self.newer;
        if self.buffers[older].group_count == 0 && self.buffers[self.newer].records.len() >= BUFFER_BYTES_MIN {
            self.buffers[older].records.clear();
            self.newer = older;
        }
        self.buffers[self.newer].records.len() < BUFFER_BYTES_MAX
    }

    #[inline]
    pub(crate) fn prefetch(&self, position: usize) {
        self.slots.get(position).inspect(|slot| touch(*slot));
    }

    /// Keeps a record if it follows the tail of its group (W1). Returns whether it does.
    #[inline]
    pub(crate) fn try_hold(&mut self, position: usize, from: ReplicaId, record: &Record<'_>) -> bool {
        let Some(Slot { tail: Some(tail), first_in }) = self.slots.get_mut(position) else { return false };
        let needed = Log::room_for(record.count.into(), record.entries.len());
        if tail.leader != from || record.prev() != Some(tail.last) || record.count == 0 || needed > tail.room {
            return false;
        }
        (tail.last, tail.room) = (record.last, tail.room - needed);
        let buffer = &mut self.buffers[self.newer];
        buffer.group_count += usize::from(first_in.is_none());
        *first_in = first_in.or(Some(self.newer));
        record.write(&mut buffer.records);
        true
    }

    /// Returns the tail of a group, if records are held for it.
    #[inline]
    pub(crate) fn held(&self, position: usize) -> Option<Tail> {
        self.slots.get(position).and_then(|slot| slot.first_in.and(slot.tail))
    }

    /// Replaces the tail of a group, and forgets its records. They must be in its log.
    #[inline]
    pub(crate) fn set_tail(&mut self, position: usize, tail: Option<Tail>) {
        let Some(slot) = self.slots.get_mut(position) else { return };
        if let Some(buffer) = core::mem::replace(slot, Slot { tail, first_in: None }).first_in {
            self.buffers[buffer].group_count -= 1;
        }
    }

    /// Passes on the records of all groups that have any, in order. `append` returns whether a record is in the log then.
    pub(crate) fn drain(
        &mut self,
        position_of: impl Fn(GroupId) -> Option<usize>,
        mut append: impl FnMut(usize, ReplicaId, &Record<'_>) -> bool,
    ) {
        for buffer in [1 - self.newer, self.newer] {
            let mut records = core::mem::take(&mut self.buffers[buffer].records);
            for record in Record::all_in(&records) {
                let Some((position, tail)) = position_of(record.group).and_then(|at| Some((at, self.held(at)?))) else {
                    continue;
                };
                if record.last.epoch == tail.last.epoch && !append(position, tail.leader, &record) {
                    self.set_tail(position, None);
                } else if record.last == tail.last {
                    self.set_tail(position, Some(tail));
                }
            }
            records.clear();
            self.buffers[buffer].records = records;
        }
        debug_assert!(self.buffers.iter().all(|buffer| buffer.group_count == 0), "W1: each tail has its records");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{Epoch, Incarnation, LogIndex, NodeId};

    const LEADER: ReplicaId = ReplicaId { node: NodeId(1), incarnation: Incarnation(1) };

    fn id(index: u64) -> EntryId {
        EntryId { epoch: Epoch(1), index: LogIndex(index) }
    }

    fn record(group: u32, index: u64) -> Record<'static> {
        Record { group: GroupId(group), last: id(index), count: 1, entries: &[0; 512] }
    }

    fn tail(index: u64) -> Option<Tail> {
        Some(Tail { leader: LEADER, last: id(index), room: 1100 })
    }

    #[test]
    fn only_what_follows_the_tail_and_fits_is_held() {
        let mut witness = Witness::default();
        witness.begin_bundle(2);
        witness.set_tail(0, tail(5));
        let later = Record { last: EntryId { epoch: Epoch(2), ..id(6) }, ..record(0, 6) };
        assert!(!witness.try_hold(0, LEADER, &later));
        assert!(!witness.try_hold(0, ReplicaId { incarnation: Incarnation(2), ..LEADER }, &record(0, 6)));
        assert!(!witness.try_hold(1, LEADER, &record(1, 1)));
        let held = [7, 6, 6, 7, 8].map(|index| witness.try_hold(0, LEADER, &record(0, index)));
        assert_eq!(held, [false, true, false, true, false]);
    }

    #[test]
    fn a_record_is_kept_until_it_is_obsolete_or_the_buffers_are_full() {
        let mut witness = Witness::default();
        let mut write = |group: u32, index: u64| {
            let has_room = witness.begin_bundle(2);
            witness.set_tail(group as usize, tail(index - 1));
            assert!(witness.try_hold(group as usize, LEADER, &record(group, index)));
            has_room
        };
        assert!((1..20_000).all(|index| write(0, index)));
        write(1, 1);
        assert!(!(20_000..30_000).all(|index| write(0, index)));
        let mut of_idle_group = Vec::new();
        witness.drain(
            |group| Some(group.0 as usize),
            |position, _, record| {
                of_idle_group.extend((position == 1).then_some(record.last));
                true
            },
        );
        assert_eq!(of_idle_group, [id(1)]);
        assert!(witness.begin_bundle(2) && witness.held(0).is_none() && witness.held(1).is_none());
    }
}
