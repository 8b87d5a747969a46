//! The rings of `async` logs, and what the end of a process leaves of them.
//!
//! Any set of processes may be killed, also in the middle of a write to a ring. That must lose nothing, and needs no operator.
//! A power cut, an older copy of the files and a wrong bit in the ring end the incarnation, so they count as a crash.

use fastrand::Rng;

use crate::base::ids::NodeId;
use crate::control::state::Saved;
use crate::shard::wal::{Batch, Mapping as _, Ring, drain_ring};
use crate::storage::wal::files::read_batches;
use crate::testing::disk::MemoryDisk;
use crate::testing::mapping::MemoryMapping;
use crate::testing::sim::Sim;
use crate::testing::sim::node::Sent;
use crate::testing::sim::plan::MS;
use crate::testing::sim::workloads::stops::DOWN_MIN_NS;

pub(in crate::testing::sim) const SOMETIMES: [&str; 7] =
    [DRAINED, ALL_KILLED, DIED_WRITING, OVERFLOWED, LOST, OLD_COPY_REFUSED, WRONG_BIT_REFUSED];
const DRAINED: &str = "a ring had what the files lacked";
const ALL_KILLED: &str = "all processes were killed at once";
const DIED_WRITING: &str = "a process died while it wrote its ring";
const OVERFLOWED: &str = "a batch did not fit the ring";
const LOST: &str = "a power cut took a ring";
const OLD_COPY_REFUSED: &str = "a ring exposed an older copy of its log";
const WRONG_BIT_REFUSED: &str = "a wrong bit in a ring was detected";

/// The ring of a process, as seen from outside.
#[derive(Debug)]
pub(super) struct SharedRing {
    mapping: MemoryMapping,
    /// The files as they were before a batch with records that this process has synced.
    old_copy: Option<MemoryDisk>,
    /// Whether the process dies at one of its next writes to the ring.
    is_dying: bool,
}

/// What happens to the log of a process that ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// The page cache and the ring stay.
    Kill,
    PowerCut,
    /// After a kill, an older copy replaces the files.
    OldCopy,
    /// After a kill, a bit of the ring flips.
    WrongBit,
}

impl SharedRing {
    /// Returns it with the side that the process writes.
    pub(super) fn create(len_bytes: usize) -> (Self, Ring) {
        let mapping = MemoryMapping::new(len_bytes);
        let ring = Ring::new(Box::new(mapping.clone()));
        (Self { mapping, old_copy: None, is_dying: false }, ring)
    }

    pub(super) fn has_died(&self) -> bool {
        self.mapping.has_died()
    }

    /// Sometimes copies the files that a batch is about to be appended to.
    pub(super) fn draw_copy(&self, disk: &MemoryDisk, batch: &Batch, rng: &mut Rng) -> Option<MemoryDisk> {
        (self.old_copy.is_none() && !batch.records().is_empty() && rng.u8(..32) == 0).then(|| disk.clone())
    }

    /// Keeps the result of [`SharedRing::draw_copy`], once the batch is synced.
    pub(super) fn keep_copy(&mut self, copy: Option<MemoryDisk>) {
        self.old_copy = self.old_copy.take().or(copy);
    }

    /// Returns the files as the next process would read them after a kill.
    pub(super) fn drained_into(&self, mut disk: MemoryDisk) -> MemoryDisk {
        drain(&self.mapping, &mut disk);
        disk
    }
}

fn drain(mapping: &MemoryMapping, disk: &mut MemoryDisk) -> Saved {
    drain_ring(&mut mapping.reopened(), disk).expect("it was written here").0
}

/// Returns the records of all batches.
fn records_of(disk: &mut MemoryDisk) -> Vec<u8> {
    let mut all = Vec::new();
    let visit = |records: &[u8]| {
        all.extend_from_slice(records);
        Ok(())
    };
    read_batches(disk, visit).expect("it was written here");
    all
}

impl Sim {
    /// In half of the calls, kills all processes that have rings, or any set of them. Returns whether it has.
    pub(in crate::testing::sim) fn try_kill_processes(&mut self, length: u64) -> bool {
        if self.plan.wal.is_none_or(|plan| plan.ring_bytes.is_none()) || self.rng.bool() {
            return false;
        }
        let (takes_all, is_mid_write) = (self.rng.bool(), self.rng.u8(..3) == 0);
        let mut victims: Vec<NodeId> = self.nodes.keys().copied().filter(|id| self.ring(*id).is_some()).collect();
        victims.retain(|_| takes_all || self.rng.bool());
        for &id in &victims {
            let wal = self.nodes.get_mut(&id).and_then(|node| node.wal.as_mut());
            if let Some(ring) = wal.and_then(|wal| wal.ring.as_mut()).filter(|_| is_mid_write) {
                ring.mapping.die_after(self.rng.u32(..12));
                ring.is_dying = true;
            } else {
                let length = self.rng.u64(..=length);
                self.kill_process(id, length);
            }
        }
        let is_whole = |id: &NodeId| self.disks.get(id).is_some_and(|dir| dir.saved == Saved::Acknowledged);
        if victims.len() == self.nodes.len() && victims.iter().all(is_whole) {
            self.note(ALL_KILLED);
        }
        true
    }

    /// Ends a process that has died at a write to its ring. `sent` is what its turn had sent before that.
    pub(in crate::testing::sim) fn end_mid_write(&mut self, id: NodeId, sent: Vec<Sent>) {
        for sent in &sent {
            if let Sent::Outcome { client, sequence, outcome } = sent {
                self.pipelines.record_unsent(*client, *sequence, outcome);
            }
        }
        // Only messages to peers, and without a gap: nothing has observed the turn, so its replies could not be judged.
        let is_message = |sent: &Sent| matches!(sent, Sent::Parcel { .. } | Sent::Lost | Sent::Note(_));
        sent.into_iter().take_while(is_message).for_each(|sent| self.dispatch(sent));
        self.note(DIED_WRITING);
        let length = self.rng.u64(..50 * MS);
        self.kill_process(id, length);
    }

    /// Whether a process will die at one of its next writes to its ring.
    pub(in crate::testing::sim) fn is_any_dying(&self) -> bool {
        self.nodes.keys().any(|id| self.ring(*id).is_some_and(|ring| ring.is_dying))
    }

    /// Lets those processes live.
    pub(in crate::testing::sim) fn spare_dying(&mut self) {
        for ring in self.nodes.values_mut().filter_map(|node| node.wal.as_mut()?.ring.as_mut()) {
            ring.mapping.survive();
            ring.is_dying = false;
        }
    }

    pub(super) fn note_overflow(&mut self, id: NodeId, batch: &Batch) {
        if self.ring(id).is_some_and(|ring| batch.records().len() > ring.mapping.len_bytes() / 2) {
            self.note(OVERFLOWED);
        }
    }

    /// Draws among the fates that the cluster can bear, or that an operator will accept.
    pub(super) fn draw_fate(&mut self, id: NodeId, ring: &SharedRing, wants_power_cut: bool) -> Fate {
        let fate = match self.rng.u8(..8) {
            _ if wants_power_cut => Fate::PowerCut,
            // An older copy could bring back a state that was repaired.
            0 if ring.old_copy.is_some() && self.damaged.is_none() => Fate::OldCopy,
            1 => Fate::WrongBit,
            _ => return Fate::Kill,
        };
        let is_allowed = (self.plan.faults.losses.is_some() || self.can_lose_node(id)) && !self.is_repair_pending();
        if is_allowed { fate } else { Fate::Kill }
    }

    /// Drains a ring as the next process does, and checks and returns its claim. `is_intact`: no bit of the files has flipped.
    pub(super) fn recover_ring(
        &mut self,
        (ring, fate): (SharedRing, Fate),
        disk: &mut MemoryDisk,
        is_intact: bool,
    ) -> Saved {
        match fate {
            Fate::PowerCut => {
                self.note(LOST);
                Saved::Part
            }
            Fate::Kill => {
                let end_of = |disk: &mut MemoryDisk| read_batches(disk, |_| Ok(())).expect("it was written here").0;
                let (end, saved) = (end_of(disk), drain(&ring.mapping, disk));
                assert!(saved == Saved::Acknowledged || !is_intact, "the log of a killed process is {saved:?}");
                if end_of(disk) != end {
                    self.note(DRAINED);
                }
                saved
            }
            Fate::OldCopy => {
                *disk = ring.old_copy.expect("the fate is drawn only with one");
                let saved = drain(&ring.mapping, disk);
                // A process that dies as it drops a synced batch from the ring leaves that batch there.
                assert!(saved == Saved::Part || ring.mapping.has_died(), "an older copy of a log is {saved:?}");
                if saved == Saved::Part {
                    self.note(OLD_COPY_REFUSED);
                }
                saved
            }
            Fate::WrongBit => self.recover_with_wrong_bit(&ring, disk),
        }
    }

    fn recover_with_wrong_bit(&mut self, ring: &SharedRing, disk: &mut MemoryDisk) -> Saved {
        let mut expected = ring.drained_into(disk.clone());
        // The header and the start of each half are what is most often in use.
        let len = ring.mapping.len_bytes();
        let at = (self.rng.usize(..2) * (len / 2) + self.rng.usize(..192)) % len;
        ring.mapping.edit(|bytes| bytes[at] ^= 1 << self.rng.u8(..8));
        let saved = drain(&ring.mapping, disk);
        if saved == Saved::Part {
            self.note(WRONG_BIT_REFUSED);
        } else {
            assert!(records_of(disk) == records_of(&mut expected), "a wrong bit in byte {at} of a ring is believed");
        }
        saved
    }

    fn kill_process(&mut self, id: NodeId, length: u64) {
        self.keep_wal(id, false);
        self.end(id, DOWN_MIN_NS + length);
    }

    fn ring(&self, id: NodeId) -> Option<&SharedRing> {
        self.nodes[&id].wal.as_ref()?.ring.as_ref()
    }
}
