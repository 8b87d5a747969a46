//! Turns the changes of an engine into the batches of a [write-ahead log](crate::shard::wal), and tells it what is synced.
//!
//! # Invariants
//! D1. One batch is in flight at a time. It has all changes of the groups that it is about, or the oldest entries of a long backlog.
//! D2. A message that says what a replica holds or has promised leaves only when a later state of that replica is in the
//! [`Ring`] or synced. To its receiver that is a delay in the network. A leader counts only what it has there itself.
//! D3. An entry leaves memory only when it is in a batch. So a slow disk fills the log, which refuses writes.
//! D4. The ring gets a batch in parts, each of which ends like a batch. If it is full or the disk lags, D2 waits for the disk.
//!
//! # Bounds
//! A file is replaced when it exceeds [`Limits::file_bytes`] and twice the state. Its checkpoint is a background job. The further
//! that lags behind the entries, the larger are its share of the thread and its shortest chunk.

mod backlog;
mod lag;
mod track;

use core::time::Duration;
use std::collections::VecDeque;
use std::io;

use self::backlog::EntryBacklog;
use self::lag::LagMeter;
use self::track::{Change, Track};
use super::{Batch, Disk, End, Log, Mode, Ring, Writer};
use crate::base::planted::{self, durability};
use crate::base::scheduler::{Backlog, Job};
use crate::base::time::{Instant, earlier};
use crate::engine::Engine;
use crate::group::Group;
use crate::group::output::Withheld;
use crate::machine::custom::Instances;
use crate::shard::versions::Versions;
use crate::storage::wal::record::Head;
use crate::util::flat::FlatSet;

/// How long after the last batch an empty one follows, so that damage to acknowledged data does not look like a torn tail.
const IDLE_AFTER: Duration = Duration::from_millis(100);
/// How many whole slices of a checkpoint a batch takes, unless it follows many entries. Acknowledgements wait for all of a batch.
const SLICES_PER_BATCH: usize = 8;
/// A checkpoint gets its largest share of a busy thread once it lags behind the entries by so many slices.
const DEBT_SLICES_MAX: usize = 32;
/// Whatever the budget, a chunk makes up for this fraction of the lag. So large entries cannot outrun a state of small keys.
const DEBT_DIVISOR: usize = 256;
/// A batch that is in flight for so long closes the ring. That bounds what a power cut can take from a slow disk.
const FLIGHT_MAX: Duration = Duration::from_secs(1);
/// A backlog of entries is written in batches of this fraction of the log's memory, and a checkpoint adds at most as much.
const BATCHES_PER_LOG: usize = 8;

/// How a log is written.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The time between two batches that no acknowledgement waits for. Each sync takes processor time from the data threads.
    pub interval: Duration,
    /// A file is not replaced before it has grown by so many bytes.
    pub file_bytes: u64,
    /// The most bytes of a checkpoint that are recorded without asking the scheduler, unless it lags far behind.
    pub slice_bytes: usize,
}

impl Limits {
    /// Returns the size at which a batch takes no more of a backlog, on a CPU with `log_bytes` of log memory.
    #[must_use]
    pub fn batch_bytes(self, log_bytes: usize) -> usize {
        (log_bytes / BATCHES_PER_LOG).max(SLICES_PER_BATCH * self.slice_bytes)
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self { interval: Duration::from_millis(100), file_bytes: 64 << 20, slice_bytes: 32 << 10 }
    }
}

/// The payload of an [`io::Error`] after a log has been finished without the state of an instance.
#[derive(Debug, thiserror::Error)]
#[error("the saved data lacks the state of {instance}")]
pub struct Incomplete {
    end: End,
    instance: String,
}

impl Incomplete {
    /// Returns where the log ends. The log holds all data apart from such instances.
    #[must_use]
    pub fn end(&self) -> End {
        self.end
    }
}

/// Collects an engine's changes into write-ahead log batches. Groups are identified by position.
#[derive(Debug)]
pub struct Recorder {
    ring: Option<Ring>,
    limits: Limits,
    tracks: Vec<Track>,
    /// The groups that have changed since they were last complete in a batch.
    changed: FlatSet<usize>,
    /// Those with a change that others wait for, and whether that can be recorded now.
    awaited: Vec<usize>,
    is_urgent: bool,
    /// Those whose change is recorded, and is neither in the ring nor synced.
    sealed: Vec<usize>,
    intake: Intake,
    is_listing_stale: bool,
    checkpoints: Checkpoints,
    next: Batch,
    backlog: EntryBacklog,
    flight: Flight,
    lag: LagMeter,
    /// When a slow disk gets an empty batch, to measure it.
    probe_at: Option<Instant>,
    /// The longest log that the first checkpoint of a replica includes.
    log_bytes_max: usize,
    /// The size at which a batch takes no more of a backlog.
    batch_bytes: usize,
    /// How much of the last file counts toward its replacement.
    file_bytes: u64,
    /// Where the log ends after the last batch that was sealed.
    end: End,
}

/// How the ring takes changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Intake {
    /// Those of each turn.
    Open,
    /// None for now, so entries pile up.
    Closed,
    /// Those that have piled up are copied in slices.
    CatchingUp,
}

#[derive(Debug, Default)]
struct Checkpoints {
    /// The groups that need one, in the order in which they get it.
    due: VecDeque<usize>,
    /// The groups whose complete checkpoint may not be synced yet.
    unsynced: Vec<usize>,
    /// Whether an earlier file is removed once they all have.
    replace_file: bool,
    /// Whether the groups that are due must keep the checkpoint that they have.
    are_blocked: bool,
    /// By how many bytes they lag behind the entries.
    debt: usize,
    /// How many bytes of the next batch are theirs.
    bytes: usize,
    /// How many bytes of the last batch were not.
    entry_bytes: usize,
}

impl Checkpoints {
    /// Schedules a group's checkpoint if it was blocked or has omitted an instance, and nothing prevents a new one.
    #[cold]
    fn retry(&mut self, position: usize, track: &Track, group: &Group) {
        let is_due = self.due.contains(&position);
        if (is_due || track.omitted().is_some()) && !track.must_keep_checkpoint(group) {
            self.due.extend((!is_due).then_some(position));
            self.are_blocked = false;
        }
    }
}

#[derive(Debug)]
enum Flight {
    /// With the last batch, for its memory, and whether it had records.
    Idle { since: Instant, spare: Batch, had_records: bool },
    Writing {
        since: Instant,
        /// Whether acknowledgements wait for it, because the ring lacks some of it.
        is_awaited: bool,
        had_records: bool,
    },
}

impl Recorder {
    /// Continues a log, for an engine that is new or has just resumed from that log. Without a ring, it is [`Mode::Sync`].
    #[must_use]
    pub fn start(
        (engine, versions): (&mut Engine, &mut Versions),
        (ring, limits): (Option<Ring>, Limits),
        Log { end, has_groups, is_checkpointing, .. }: Log,
    ) -> Self {
        for position in 0..engine.groups().len() {
            let (group, _) = engine.group_mut(position);
            group.set_recorded(has_groups && !group.is_retired());
        }
        engine.shared_mut().outputs.set_withholding(!planted::is(durability::ACK_BEFORE_SYNC));
        let has_short_lease = ring.is_some() && !planted::is(durability::RING_LENGTHENS_LEASE);
        engine.begin_recording(if has_short_lease { Mode::Async } else { Mode::Sync });
        versions.begin_recording();
        let mut next = Batch::default();
        next.push(&Head::Start, |_| ());
        versions.record_all(engine, &mut next);
        let due = (0..engine.groups().len()).filter(|_| is_checkpointing).collect();
        Self {
            ring,
            limits,
            tracks: engine.groups().iter().map(Track::new).collect(),
            changed: FlatSet::new(),
            awaited: Vec::new(),
            is_urgent: false,
            sealed: Vec::new(),
            intake: Intake::Open,
            is_listing_stale: true,
            checkpoints: Checkpoints { due, replace_file: is_checkpointing, ..Checkpoints::default() },
            next,
            backlog: EntryBacklog::new(SLICES_PER_BATCH * limits.slice_bytes),
            flight: Flight::Idle { since: Instant(0), spare: Batch::default(), had_records: false },
            lag: LagMeter::default(),
            probe_at: None,
            log_bytes_max: SLICES_PER_BATCH * limits.slice_bytes,
            batch_bytes: limits.batch_bytes(engine.settings().log_bytes),
            file_bytes: end.offset(),
            end,
        }
    }

    /// Writes all of an engine that will send nothing any more to a new log.
    ///
    /// # Errors
    /// Those of the disk, or [`Incomplete`].
    pub fn save(engine: &mut Engine, versions: &mut Versions, now: Instant, disk: &mut impl Disk) -> io::Result<End> {
        let mut writer = Writer::create(disk)?;
        let recorder = Self::start((engine, versions), (None, Limits::default()), Log::default());
        recorder.close(engine, versions, now, (&mut writer, disk))
    }

    /// To be called after each turn of the engine and of `versions`, and at [`Recorder::wake_at`]. Returns a batch to be
    /// [appended](Writer::append) and then handed to [`Recorder::on_synced`]. The engine may have work afterwards.
    pub fn end_turn(&mut self, engine: &mut Engine, versions: &mut Versions, now: Instant) -> Option<Batch> {
        self.lag.advance(now, engine);
        self.probe_at = engine.shared_mut().disk.probe_at();
        self.review(engine, now);
        if self.has_slice() {
            self.continue_checkpoints(engine, now);
        }
        if self.is_urgent || !versions.is_synced() {
            self.publish(engine, versions, now);
        }
        let has_waiting = !(self.awaited.is_empty() && self.sealed.is_empty());
        engine.shared_mut().disk.record_waiting(now, has_waiting);
        engine.review_withheld(has_waiting.then_some(|at: usize, message: Withheld| self.tracks[at].withhold(message)));
        match self.flight {
            Flight::Idle { .. } => {
                let is_due = self.batch_at(versions).is_some_and(|at| at <= now);
                is_due.then(|| self.try_seal(engine, versions, now))?
            }
            Flight::Writing { since, .. } => {
                let shared = engine.shared_mut();
                // No request waits for the disk while the ring is open.
                let open_for = if self.ring.is_some() { FLIGHT_MAX } else { Duration::ZERO };
                shared.disk.set_stalled(now.since(since) > shared.settings.request_timeout.max(open_for));
                None
            }
        }
    }

    pub(crate) fn ring_mut(&mut self) -> Option<&mut Ring> {
        self.ring.as_mut()
    }

    /// Schedules a checkpoint of each group whose log needs an old version of a state machine that its instances have left.
    pub(crate) fn release_machine_versions(&mut self, engine: &Engine) {
        self.schedule(engine, |group| group.instances().has_obsolete_version(engine.machine_versions()));
    }

    /// The batch in flight is durable. The engine and `versions` have work afterwards.
    ///
    /// # Panics
    /// If there is none.
    pub fn on_synced(&mut self, engine: &mut Engine, versions: &mut Versions, now: Instant, batch: Batch) {
        if matches!(self.flight, Flight::Writing { is_awaited: true, .. }) {
            self.release(engine, versions, now);
        } else if self.intake == Intake::Open {
            // The disk has held up nothing.
            self.lag = LagMeter::default();
        }
        self.land(engine, now, batch);
    }

    /// Ends the flight of a batch.
    fn land(&mut self, engine: &mut Engine, now: Instant, mut batch: Batch) {
        let Flight::Writing { since, had_records, .. } = self.flight else { panic!("D1: no batch is in flight") };
        self.ring.iter_mut().for_each(Ring::on_synced);
        // Otherwise the end of a checkpoint may be in the next batch.
        if self.checkpoints.bytes == 0 {
            for position in self.checkpoints.unsynced.drain(..) {
                engine.group_mut(position).0.report_checkpoint(Instances::on_checkpoint_durable);
            }
        }
        engine.shared_mut().disk.record_sync(now, now.since(since));
        batch.clear(self.batch_bytes + self.batch_bytes / 4);
        self.flight = Flight::Idle { since, spare: batch, had_records };
    }

    /// Returns when [`Recorder::end_turn`] must be called if nothing else happens.
    #[must_use]
    pub fn wake_at(&self, versions: &Versions) -> Option<Instant> {
        let has_work = self.has_slice() || self.intake == Intake::CatchingUp;
        if has_work { Some(Instant(0)) } else { earlier(self.batch_at(versions), self.lag.wake_at()) }
    }

    /// Writes the rest of an engine that will send nothing any more. No batch may be in flight.
    ///
    /// # Errors
    /// Those of the disk, or [`Incomplete`].
    pub fn close(
        mut self,
        engine: &mut Engine,
        versions: &mut Versions,
        now: Instant,
        (writer, disk): (&mut Writer, &mut impl Disk),
    ) -> io::Result<End> {
        (self.limits.slice_bytes, self.limits.file_bytes) = (1 << 20, u64::MAX);
        self.log_bytes_max = usize::MAX;
        self.review(engine, now);
        // The next program may lack a version that is not active.
        let must_finish =
            self.schedule(engine, |group| group.instances().has_inactive_version(engine.machine_versions()));
        loop {
            // A checkpoint that only replaces a file is left to the next process.
            let is_missing = |recorder: &Self| {
                (must_finish && !recorder.checkpoints.due.is_empty() && !recorder.checkpoints.are_blocked)
                    || recorder.changed.iter().any(|at| !recorder.tracks[*at].is_complete())
            };
            while self.has_slice() && is_missing(&self) {
                self.record_slice(engine, now, self.limits.slice_bytes);
            }
            self.collect(engine, versions, now);
            self.record_commits(engine, now);
            let mut batch = self.seal(engine, versions, now);
            writer.append(disk, &mut batch)?;
            self.land(engine, now, batch);
            if !is_missing(&self) {
                break;
            }
        }
        writer.append(disk, &mut Batch::default())?;
        let mut live = self.tracks.iter().zip(engine.groups()).filter(|(_, group)| !group.is_retired());
        match live.find_map(|(track, _)| track.omitted()) {
            Some(instance) => Err(io::Error::other(Incomplete { end: writer.end(), instance: instance.to_owned() })),
            None => Ok(writer.end()),
        }
    }

    /// Makes a checkpoint due for each recorded group that wants one. Returns whether any does.
    fn schedule(&mut self, engine: &Engine, wants_checkpoint: impl Fn(&Group) -> bool) -> bool {
        let mut is_wanted = false;
        for (position, (track, group)) in self.tracks.iter().zip(engine.groups()).enumerate() {
            let is_recorded = track.id() == group.id() && track.is_complete() && !group.is_retired();
            if is_recorded && !track.must_keep_checkpoint(group) && wants_checkpoint(group) {
                is_wanted = true;
                if !self.checkpoints.due.contains(&position) {
                    self.checkpoints.due.push_back(position);
                    self.checkpoints.are_blocked = false;
                }
            }
        }
        is_wanted
    }

    /// Whether the ring would take the changes of this turn, if they fit.
    fn is_ring_open(&self, engine: &Engine, now: Instant) -> bool {
        let is_disk_near = match self.flight {
            Flight::Idle { .. } => true,
            Flight::Writing { since, is_awaited, .. } => {
                !is_awaited && now.since(since) < FLIGHT_MAX && !engine.is_disk_full()
            }
        };
        is_disk_near && self.ring.as_ref().is_some_and(|ring| self.next.records().len() < ring.capacity())
    }

    /// Puts the changes that others wait for into the ring, if it takes them, and lets those go on.
    #[inline]
    fn publish(&mut self, engine: &mut Engine, versions: &mut Versions, now: Instant) {
        if !self.is_ring_open(engine, now) {
            self.intake = Intake::Closed;
        } else if self.intake != Intake::Open
            && !self.backlog.advance(engine, &self.tracks, &self.changed, &mut self.next)
        {
            self.intake = Intake::CatchingUp;
        } else {
            self.collect(engine, versions, now);
            if self.try_publish() {
                self.release(engine, versions, now);
            }
        }
    }

    /// Records the changes that others wait for. Afterwards the batch has a state that the process once had.
    #[inline]
    fn collect(&mut self, engine: &mut Engine, versions: &mut Versions, now: Instant) {
        if self.is_listing_stale {
            self.try_list(engine);
        }
        self.awaited.retain(|&position| {
            let (track, (group, shared)) = (&mut self.tracks[position], engine.group_mut(position));
            track.record(group, shared, now, &mut self.next);
            if track.is_complete() {
                track.seal();
                self.sealed.push(position);
            }
            track.awaits_batch()
        });
        if versions.has_unrecorded() {
            // Their records leave out the writes that are committed.
            self.record_commits(engine, now);
        }
        versions.record(&mut self.next);
        (self.is_urgent, self.intake) = (false, Intake::Open);
    }

    /// Records the groups that have only advanced their commit index, for which nothing waits.
    fn record_commits(&mut self, engine: &mut Engine, now: Instant) {
        self.changed.retain(|&position| {
            let (track, (group, shared)) = (&mut self.tracks[position], engine.group_mut(position));
            track.record(group, shared, now, &mut self.next);
            !track.is_complete()
        });
    }

    #[inline]
    fn try_publish(&mut self) -> bool {
        let is_forgotten = |ring: &Ring| planted::is(durability::OVERFLOW_ACKNOWLEDGED) && ring.capacity() > 0;
        self.ring.as_mut().is_some_and(|ring| ring.try_publish(self.next.records()) || is_forgotten(ring))
    }

    /// Sends what has waited for the changes that are recorded, which are in the ring or synced now.
    #[inline]
    fn release(&mut self, engine: &mut Engine, versions: &mut Versions, now: Instant) {
        for position in self.sealed.drain(..) {
            engine.shared_mut().disk.record_release();
            let track = &mut self.tracks[position];
            if track.id() == engine.groups()[position].id()
                && engine.guard_routine(position, |group, shared| track.release(group, shared, now)) != Some(false)
            {
                engine.mark_dirty(position);
            }
        }
        versions.on_synced(engine);
    }

    fn review(&mut self, engine: &mut Engine, now: Instant) {
        // An entry that the ring takes says nothing about the disk.
        let sampled_at = (!self.is_ring_open(engine, now)).then_some(now);
        let (groups, changed) = engine.take_changed();
        let new = self.tracks.len()..groups.len();
        self.tracks.extend(groups[new.clone()].iter().map(Track::new));
        changed.chain(new).for_each(|position| self.review_group(groups, position, sampled_at));
    }

    #[inline]
    fn review_group(&mut self, groups: &[Group], position: usize, sampled_at: Option<Instant>) {
        let group = &groups[position];
        let track = &mut self.tracks[position];
        if track.id() != group.id() {
            *track = Track::new(group);
        }
        if group.is_retired() {
            self.changed.remove(&position);
            self.awaited.retain(|awaited| *awaited != position);
            return self.checkpoints.due.retain(|due| *due != position);
        }
        let was_awaited = track.awaits_batch();
        if let Some(now) = sampled_at.filter(|_| !was_awaited && track.is_complete() && group.has_unrecorded_entries())
        {
            self.lag.offer(now, position, group);
        }
        let change = track.review(group);
        self.awaited.extend((!was_awaited && track.awaits_batch()).then_some(position));
        if change == Change::Replaced && self.checkpoints.due.front() != Some(&position) {
            self.checkpoints.due.retain(|due| *due != position);
            // Behind a new replica that is being recorded already, and before those that only replace a file.
            let new = self.checkpoints.due.iter().take_while(|due| !self.tracks[**due].is_complete()).count();
            self.checkpoints.due.insert(new, position);
        }
        let track = &self.tracks[position];
        self.checkpoints.are_blocked &= change != Change::Replaced;
        if self.checkpoints.are_blocked || track.omitted().is_some() {
            self.checkpoints.retry(position, track, group);
        }
        self.is_listing_stale |= !track.has_checkpoint();
        self.is_urgent |= change == Change::Urgent && track.is_complete();
        self.changed.extend((change != Change::None).then_some(position));
    }

    fn has_slice(&self) -> bool {
        let Checkpoints { due, are_blocked, debt, bytes, entry_bytes, .. } = &self.checkpoints;
        let has_room = || {
            *bytes < SLICES_PER_BATCH * self.limits.slice_bytes
                || (*debt > 0 && *bytes < self.batch_bytes.min(2 * entry_bytes))
        };
        !due.is_empty() && !are_blocked && has_room()
    }

    #[inline(never)]
    fn continue_checkpoints(&mut self, engine: &mut Engine, now: Instant) {
        let (Checkpoints { due, debt, .. }, slice_bytes) = (&self.checkpoints, self.limits.slice_bytes);
        // A new replica acknowledges nothing until it has its checkpoint.
        let is_awaited = due.front().is_some_and(|position| !self.tracks[*position].is_complete());
        let backlog = if is_awaited { Backlog::FULL } else { Backlog::of(*debt, DEBT_SLICES_MAX * slice_bytes) };
        let least_bytes = (debt / DEBT_DIVISOR).min(SLICES_PER_BATCH * slice_bytes);
        let Some(slice) = engine.scheduler().try_enter(Job::Checkpoint, backlog) else { return };
        while self.has_slice() {
            let wanted_bytes = Group::chunk_bytes_for(engine.scheduler().budget()).min(slice_bytes).max(least_bytes);
            let bytes = self.record_slice(engine, now, wanted_bytes);
            if !Group::spend_on_chunk(engine.scheduler().budget(), bytes) {
                break;
            }
        }
        engine.scheduler().leave(slice);
    }

    /// Records about `wanted_bytes` of the first checkpoint that may go on. Returns how many bytes that has added to the batch.
    fn record_slice(&mut self, engine: &mut Engine, now: Instant, wanted_bytes: usize) -> usize {
        let checkpoints = &mut self.checkpoints;
        let may_go_on = |at: &usize| !self.tracks[*at].must_keep_checkpoint(&engine.groups()[*at]);
        let Some(rank) = checkpoints.due.iter().position(may_go_on) else {
            checkpoints.are_blocked = !checkpoints.due.is_empty();
            return 0;
        };
        let position = checkpoints.due[rank];
        engine.finish_entry(engine.groups()[position].id());
        let (track, (group, shared)) = (&mut self.tracks[position], engine.group_mut(position));
        // The entries that a chunk must follow add to the debt, like those of other groups.
        track.record(group, shared, now, &mut self.next);
        let before = self.next.records().len();
        if track.continue_checkpoint((group, shared), (now, wanted_bytes, self.log_bytes_max), &mut self.next) {
            checkpoints.due.remove(rank);
            self.is_urgent |= track.awaits_batch();
            if !checkpoints.unsynced.contains(&position) {
                checkpoints.unsynced.push(position);
            }
        } else if group.is_corrupt() {
            engine.mark_dirty(position);
        }
        let bytes = self.next.records().len() - before;
        (checkpoints.debt, checkpoints.bytes) = (checkpoints.debt.saturating_sub(bytes), checkpoints.bytes + bytes);
        bytes
    }

    /// Returns when the next batch is due, unless one is in flight.
    fn batch_at(&self, versions: &Versions) -> Option<Instant> {
        let Flight::Idle { since, had_records, .. } = self.flight else { return None };
        if !(self.is_urgent || versions.has_unrecorded() || !self.next.records().is_empty()) {
            return earlier(had_records.then(|| since.saturating_add(IDLE_AFTER)), self.probe_at);
        }
        let is_full = self.checkpoints.bytes >= SLICES_PER_BATCH * self.limits.slice_bytes;
        // The next batch must fit the ring while this one is written.
        let has_room = self.ring.as_ref().is_some_and(|ring| self.next.records().len() < ring.capacity() / 4);
        Some(if is_full || !has_room { since } else { since.saturating_add(self.limits.interval) })
    }

    /// Returns the batch that is due, unless a backlog of entries needs more turns.
    #[inline(never)]
    fn try_seal(&mut self, engine: &mut Engine, versions: &mut Versions, now: Instant) -> Option<Batch> {
        // What the ring has released may have changed groups.
        self.review(engine, now);
        if self.backlog.advance(engine, &self.tracks, &self.changed, &mut self.next) {
            self.collect(engine, versions, now);
            self.record_commits(engine, now);
        } else if self.next.records().len() >= self.batch_bytes {
            // The messages that wait for the backlog go on waiting.
            self.intake = Intake::Closed;
            self.backlog.pause();
        } else {
            return None;
        }
        let batch = self.seal(engine, versions, now);
        if matches!(self.flight, Flight::Writing { is_awaited: false, .. }) {
            self.release(engine, versions, now);
        }
        Some(batch)
    }

    fn seal(&mut self, engine: &mut Engine, versions: &mut Versions, now: Instant) -> Batch {
        let is_awaited = !self.try_publish();
        let checkpoints = &mut self.checkpoints;
        let (len, is_done) = (self.next.records().len(), checkpoints.due.is_empty());
        checkpoints.entry_bytes = len - core::mem::take(&mut checkpoints.bytes);
        let debt = checkpoints.debt + checkpoints.entry_bytes;
        checkpoints.debt = if is_done || checkpoints.are_blocked { 0 } else { debt };
        self.next.ends_checkpoint = is_done && core::mem::take(&mut checkpoints.replace_file);
        let flight = Flight::Writing { since: now, is_awaited, had_records: len > 0 };
        let Flight::Idle { spare, .. } = core::mem::replace(&mut self.flight, flight) else {
            panic!("D1: a batch is in flight")
        };
        let batch = core::mem::replace(&mut self.next, spare);
        self.end = self.end.after(&batch);
        if let Some(ring) = self.ring.as_mut().filter(|_| len > 0) {
            ring.on_sealed(self.end);
        }
        self.file_bytes += batch.padded_len();
        let allowance = 2 * engine.shared_mut().used_bytes as u64;
        if batch.ends_checkpoint {
            // With small slices, the padding of a checkpoint could fill the file and so start the next one, for ever.
            self.file_bytes = self.file_bytes.min(allowance);
        }
        if is_done && self.file_bytes > self.limits.file_bytes.saturating_add(allowance) {
            self.begin_file(engine, versions);
        }
        batch
    }

    /// Names the groups once each has a checkpoint, so that the successors of a cutover replace its sources all at once.
    fn try_list(&mut self, engine: &Engine) {
        let live = || (0..self.tracks.len()).filter(|position| !engine.groups()[*position].is_retired());
        if live().all(|position| self.tracks[position].has_checkpoint()) {
            self.next.push(&Head::Groups(engine.group_slots().map(|(group, _)| group).collect()), |_| ());
            self.tracks.iter_mut().filter(|track| track.has_checkpoint()).for_each(Track::set_listed);
            self.is_listing_stale = false;
        }
    }

    fn begin_file(&mut self, engine: &Engine, versions: &Versions) {
        (self.next.begins_file, self.file_bytes) = (true, 0);
        self.try_list(engine);
        versions.record_all(engine, &mut self.next);
        self.checkpoints.due.extend((0..self.tracks.len()).filter(|position| !engine.groups()[*position].is_retired()));
        self.checkpoints.replace_file = true;
    }
}
