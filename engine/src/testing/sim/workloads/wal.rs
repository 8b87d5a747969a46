//! The workload of [`WAL_SEEDS`]: that of [clean stops](super::stops), on nodes with write-ahead logs, and with power cuts.
//!
//! In `sync` nothing may be lost. A power cut comes at any write, sync or removal; a sync fails now and then, which ends the
//! process and leaves the page cache. An `async` log has a [ring](rings), and only the loss of that may lose a write.
//! In half of the seeds, a bit may flip in the last synced batch of a node that is down, if the other disks are enough to go on.

pub(in crate::testing::sim) mod rings;

use core::ops::Range;
use core::time::Duration;

use fastrand::Rng;

use self::rings::{Fate, SharedRing};
use super::stops::{DOWN_MIN_NS, DataDir, Loaded};
use crate::base::ids::{NodeId, ReplicaId};
use crate::base::time::Instant;
use crate::control::state::Saved;
use crate::shard::Shard;
use crate::shard::wal::{Batch, End, Limits, Log, Recovery, Tail, Writer};
use crate::storage::wal::files::read_batches;
use crate::storage::wal::tail::SECTOR_BYTES;
use crate::testing::disk::MemoryDisk;
use crate::testing::sim::plan::{MS, Plan};
use crate::testing::sim::routing::Origin;
use crate::testing::sim::swarm::Feature;
use crate::testing::sim::{Event, Sim};

/// The seeds in which nodes have write-ahead logs, if there is a consistent core.
pub const WAL_SEEDS: Range<u64> = 10_000_000..11_000_000;

pub(in crate::testing::sim) const INHERITED: &str = "a new incarnation took over a log";
pub(in crate::testing::sim) const SOMETIMES: [&str; 7] = [
    INHERITED,
    "the power was cut during a batch",
    "a sync failed",
    "a file of a log was replaced",
    "a node started during a checkpoint",
    "a bit flipped in the last batch",
    "a batch was torn",
];

#[derive(Clone, Copy, Debug)]
pub(in crate::testing::sim) struct WalPlan {
    /// The size of each ring, if the logs are `async`.
    ring_bytes: Option<usize>,
    limits: Limits,
    sync_ns: u64,
    /// One in this many syncs fails.
    failure_odds: u32,
    has_flips: bool,
}

#[cfg(test)]
impl WalPlan {
    /// Fast disks that practically never fail.
    pub(super) const STEADY: Self = Self {
        ring_bytes: None,
        limits: Limits { interval: Duration::from_micros(100), file_bytes: 1 << 20, slice_bytes: 1 << 12 },
        sync_ns: 10_000,
        failure_odds: u32::MAX,
        has_flips: false,
    };
    pub(super) const ASYNC: Self = Self { ring_bytes: Some(1 << 16), ..Self::STEADY };
    /// Every sync fails that may.
    pub(super) const FAILING_ASYNC: Self = Self { failure_odds: 1, ..Self::ASYNC };
}

/// The log of a node that is up.
#[derive(Debug)]
pub(in crate::testing::sim) struct Wal {
    writer: Writer,
    disk: MemoryDisk,
    ring: Option<SharedRing>,
    in_flight: Option<Batch>,
    /// The last batch with records and their length, unless the log cannot be read without it.
    last: Option<(End, usize)>,
    /// Whether the power is cut during the next batch of several sectors, which a cut at a random moment seldom hits.
    pub(in crate::testing::sim) is_doomed: bool,
    /// What a slow disk adds to each sync, until the faults end.
    pub(super) delay_ns: u64,
}

impl Plan {
    pub(in crate::testing::sim) fn add_wal(&mut self, rng: &mut Rng) {
        let is_tiny = self.has(Feature::TinyLogFiles);
        let interval_us = rng.u64(1..20_000);
        let limits = Limits {
            interval: if interval_us.is_multiple_of(3) {
                Limits::default().interval
            } else {
                Duration::from_micros(interval_us)
            },
            file_bytes: 1 << rng.u8(if is_tiny { 14..17 } else { 17..21 }),
            slice_bytes: 1 << rng.u8(if is_tiny { 4..12 } else { 5..13 }),
        };
        // From a copy of the generator, so that the rest of the plan does not depend on the mode. A third of the rings overflow often.
        let ring_bytes: usize = 1 << Rng::with_seed(rng.get_seed()).fork().u8(8..18);
        self.wal = Some(WalPlan {
            ring_bytes: self.has(Feature::AsyncLog).then_some(ring_bytes),
            limits,
            sync_ns: 10_000 << rng.u8(..9),
            failure_odds: 200 << rng.u8(..8),
            has_flips: rng.bool(),
        });
    }
}

impl Wal {
    /// Whether its process has died at a write to the ring.
    pub(in crate::testing::sim) fn has_died(&self) -> bool {
        self.ring.as_ref().is_some_and(SharedRing::has_died)
    }

    pub(in crate::testing::sim) fn close(mut self, shard: &mut Shard<Origin>, now: Instant) -> MemoryDisk {
        if let Some(mut batch) = self.in_flight {
            self.writer.append(&mut self.disk, &mut batch).expect("memory takes all");
            shard.handle_synced(now, batch);
        }
        shard.save(now, Some(&mut self.writer), &mut self.disk).expect("memory takes all");
        self.disk
    }
}

impl Sim {
    /// Opens the write-ahead log of a node that has just started, if the plan has one.
    pub(in crate::testing::sim) fn open_wal(&mut self, id: NodeId, loaded: Option<Loaded>) {
        let Some(WalPlan { ring_bytes, limits, .. }) = self.plan.wal else { return };
        let Loaded { mut disk, log } = loaded.unwrap_or_else(|| {
            let mut disk = MemoryDisk::default();
            Writer::create(&mut disk).expect("memory takes all");
            Loaded { disk, log: Log::default() }
        });
        if log.is_checkpointing {
            self.note(SOMETIMES[4]);
        }
        let (ring, written) = ring_bytes.map(SharedRing::create).unzip();
        let node = self.nodes.get_mut(&id).expect("a node of the plan");
        node.shard.as_mut().expect("it has started").start_recording(written, limits, log);
        let writer = Writer::open_before(&mut disk, log.end, log.tail).expect("memory takes all");
        node.wal = Some(Wal { writer, disk, ring, in_flight: None, last: None, is_doomed: false, delay_ns: 0 });
    }

    /// Starts writing a batch to a node's disk.
    pub(in crate::testing::sim) fn begin_sync(&mut self, id: NodeId, batch: Batch) {
        self.note_overflow(id, &batch);
        let node = self.nodes.get_mut(&id).expect("a node of the plan");
        let (Some(wal), Some(plan), nonce) = (&mut node.wal, self.plan.wal, node.nonce) else { return };
        wal.in_flight = Some(batch);
        let is_stalled = !self.is_healed && self.rng.u16(..500) == 0;
        let took_ns = self.rng.u64(..if is_stalled { 600 * MS } else { plan.sync_ns });
        let at = self.now + took_ns + if self.is_healed { 0 } else { wal.delay_ns };
        // Some stalls leave the disk slow, unless it is meant never to fail.
        if is_stalled && plan.failure_odds < u32::MAX && took_ns.is_multiple_of(8) {
            wal.delay_ns = took_ns;
        }
        self.schedule(at, Event::Synced(id, nonce));
    }

    /// Writes the batch of the process with this nonce.
    pub(in crate::testing::sim) fn sync_wal(&mut self, id: NodeId, nonce: u64) {
        let now = self.clock(id);
        let may_fail = !self.is_healed && self.core.as_ref().is_some_and(|core| core.state.is_formed());
        let Some(node) = self.nodes.get(&id).filter(|node| node.nonce == nonce) else { return };
        let (Some(_), Some(wal), Some(plan)) = (&node.shard, &node.wal, self.plan.wal) else { return };
        if node.paused_until > self.now {
            let at = node.paused_until;
            return self.schedule(at, Event::Synced(id, nonce));
        }
        let is_long = wal.in_flight.as_ref().is_some_and(|batch| batch.records().len() > SECTOR_BYTES);
        if may_fail && wal.is_doomed && is_long && self.damaged.is_none() {
            return self.end(id, DOWN_MIN_NS);
        }
        // The files of an `async` log may still have a state that has been repaired since.
        let is_drawn = may_fail && self.rng.u32(..plan.failure_odds) == 0;
        let fails = is_drawn && !(plan.ring_bytes.is_some() && self.is_repair_pending());
        let node = self.nodes.get_mut(&id).expect("a node of the plan");
        let (shard, wal) = node.shard.as_mut().zip(node.wal.as_mut()).expect("the node is up");
        if fails {
            wal.disk.fail_next_sync();
        }
        let mut batch = wal.in_flight.take().expect("it was scheduled");
        let len = batch.records().len();
        let copy = wal.ring.as_ref().and_then(|ring| ring.draw_copy(&wal.disk, &batch, &mut self.rng));
        if wal.writer.append(&mut wal.disk, &mut batch).is_err() {
            wal.last = None;
            self.keep_wal(id, false);
            self.note(SOMETIMES[2]);
            let length = self.rng.u64(..50 * MS);
            return self.end(id, DOWN_MIN_NS + length);
        }
        let has_replaced_file = batch.ends_checkpoint;
        if len > 0 || has_replaced_file {
            wal.writer.confirm(&mut wal.disk).expect("memory takes all");
            wal.last = (!has_replaced_file).then(|| (wal.writer.end(), len));
        }
        if let Some(ring) = &mut wal.ring {
            ring.keep_copy(copy);
        }
        shard.handle_synced(now, batch);
        if wal.has_died() {
            return self.end_mid_write(id, Vec::new());
        }
        if has_replaced_file {
            self.note(SOMETIMES[3]);
        }
        self.want_turn(id, self.now);
    }

    /// Leaves the log of a process that ends without a clean stop to the next one. With a ring, only some ends that may be
    /// power cuts are.
    pub(in crate::testing::sim) fn keep_wal(&mut self, id: NodeId, may_cut_power: bool) {
        let node = self.nodes.get_mut(&id).expect("a node of the plan");
        let (Some(Wal { mut writer, mut disk, ring, in_flight, last, is_doomed, .. }), Some(plan)) =
            (node.wal.take(), self.plan.wal)
        else {
            return;
        };
        let (replica, nonce) = (ReplicaId { node: id, incarnation: node.incarnation }, node.nonce);
        // The draw is the same for all nodes that end at this moment.
        let wants_power_cut = may_cut_power && (is_doomed || Rng::with_seed(self.now).bool());
        let fate = ring.as_ref().map(|ring| self.draw_fate(id, ring, wants_power_cut));
        let flipped = last.filter(|_| plan.has_flips && self.can_lose_disk(id) && self.rng.u8(..3) == 0);
        let flipped = flipped.filter(|_| !self.is_repair_pending());
        if let Some(mut batch) = in_flight.filter(|_| flipped.is_none()) {
            let changes = self.rng.u32(..if batch.begins_file || batch.ends_checkpoint { 10 } else { 3 });
            // The first change is the write, and the second its sync.
            disk.fail_after(if is_doomed && changes < 3 { 1 } else { changes });
            let _ = writer.append(&mut disk, &mut batch);
            self.note(SOMETIMES[1]);
        }
        if fate.map_or(may_cut_power, |fate| fate == Fate::PowerCut) {
            disk.cut_power(&mut self.rng)
        } else {
            disk.restart()
        }
        if let Some((End { file, batch: [start, _] }, len)) = flipped {
            let at = usize::try_from(start).expect("it fits memory") + self.rng.usize(..len);
            disk.edit(file, |bytes| bytes[at] ^= 1 << self.rng.u8(..8));
            self.note(SOMETIMES[5]);
        }
        let (.., tail) = read_batches(&mut disk, |_| Ok(())).expect("it was written here");
        assert!(tail != Tail::Damaged || flipped.is_some(), "a power cut is taken for damage");
        if tail == Tail::Torn {
            self.note(SOMETIMES[6]);
        }
        let saved = match ring.zip(fate) {
            Some(ended) => self.recover_ring(ended, &mut disk, flipped.is_none()),
            None if tail == Tail::Damaged => Saved::Part,
            None => Saved::Acknowledged,
        };
        self.disks.insert(id, DataDir { replica, nonce, saved, disk });
    }

    fn can_lose_disk(&self, id: NodeId) -> bool {
        self.core.as_ref().is_some_and(|core| core.can_lose(id, |node| self.has_acknowledged_data(node)))
    }

    fn has_acknowledged_data(&self, id: NodeId) -> bool {
        self.nodes[&id].shard.is_some() || self.disks.get(&id).is_some_and(|dir| dir.saved != Saved::Part)
    }

    /// A repaired replica stays corrupt on disk until its new checkpoint is synced. A ring may know of the damage before the files do.
    pub(in crate::testing::sim) fn would_resume_corrupt(&self, id: NodeId) -> bool {
        let is_corrupt = |mut disk: MemoryDisk| {
            let mut recovery = Recovery::default();
            recovery.read_after_crash(&mut disk, &self.plan.settings(), |_| true).expect("it was written here");
            recovery.into_groups().iter().any(|group| !group.is_sound)
        };
        match &self.nodes[&id].wal {
            Some(Wal { disk, ring, .. }) => {
                is_corrupt(disk.clone())
                    || ring.as_ref().is_some_and(|ring| is_corrupt(ring.drained_into(disk.clone())))
            }
            None => self.disks.get(&id).is_some_and(|dir| is_corrupt(dir.disk.clone())),
        }
    }
}
