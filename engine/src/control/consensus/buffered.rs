//! A store that answers from memory and writes in the background, so that a core node does not stop for its disk.
//!
//! One batch is in flight at a time, and the writes made meanwhile form the next. Batches are atomic, so a crash leaves a
//! prefix of the writes. `gate` holds back what depends on the rest. A new configuration or feature version is still written before the
//! call returns.
//!
//! # Time and units
//! The host's monotonic clock.
//!
//! # Bounds
//! `PENDING_MAX` operations wait for the next batch. One more blocks the caller until all are written.

use core::cell::RefCell;
use core::time::Duration;
use core::{fmt, mem};
use std::rc::Rc;

use omnipaxos::ballot_leader_election::Ballot;
use omnipaxos::storage::{StopSign, Storage, StorageOp, StorageResult};

use super::configuration::{CoreConfig, CoreStore};
use super::contents::Contents;
use super::entry::{Entry, Image};
use super::gate::Durable;
use super::paxos::must;
use crate::base::feature::FeatureVersion;
use crate::base::time::Instant;

/// Four times the entries between two compactions.
const PENDING_MAX: usize = 4096;
/// A batch has stalled after this time, or after `STALL_FACTOR` times that of the last one if that is longer.
const STALL_MIN: Duration = Duration::from_secs(1);
const STALL_FACTOR: u32 = 4;

/// Buffers the writes to a store once it has a [`BatchWriter`], and passes them through until then. Clones are the same store.
#[derive(Clone, Debug)]
pub struct BufferedStore<S> {
    store: S,
    buffer: Rc<RefCell<Buffer>>,
}

/// The host's way to write to the same store in the background. If a write fails, the host must discard the core with its outputs.
pub trait BatchWriter: fmt::Debug {
    /// Begins to write a batch, atomically and durably. The previous one has ended.
    fn begin(&mut self, batch: Vec<StorageOp<Entry>>);

    /// Returns whether the batch in flight has ended. Not called again for that batch once it has.
    fn try_finish(&mut self) -> bool;

    /// Waits until the batch in flight has ended.
    fn finish(&mut self);

    /// Takes the writes that are left when the core is dropped. Nothing depends on them.
    fn close(self: Box<Self>, rest: Vec<StorageOp<Entry>>);
}

#[derive(Debug, Default)]
struct Buffer {
    /// With every write.
    contents: Contents,
    writer: Option<Box<dyn BatchWriter>>,
    pending: Vec<StorageOp<Entry>>,
    /// When the batch in flight began, and what it makes durable.
    in_flight: Option<(Instant, Durable)>,
    /// `None` while every write is, but for the decided index.
    durable: Option<Durable>,
    /// How long the last two batches took, the latest first.
    took: [Duration; 2],
}

impl<S: CoreStore> BufferedStore<S> {
    /// Reads a store into memory.
    ///
    /// # Panics
    /// If the store fails.
    #[must_use]
    pub fn new(store: S) -> Self {
        let this = Self { store, buffer: Rc::default() };
        this.load();
        this
    }

    /// Leaves later writes to `writer`. To be called at most once.
    pub fn set_writer(&self, writer: Box<dyn BatchWriter>) {
        self.buffer.borrow_mut().writer = Some(writer);
    }

    /// Whether writes are buffered.
    #[must_use]
    pub fn has_writer(&self) -> bool {
        self.buffer.borrow().writer.is_some()
    }

    /// Begins the next batch if one is due, and returns whether it has. The host must call this before it sleeps.
    pub fn flush(&self, now: Instant) -> bool {
        let buffer = &mut *self.buffer.borrow_mut();
        let (is_due, written) = (buffer.in_flight.is_none() && buffer.needs_sync(), buffer.written());
        let Some(writer) = buffer.writer.as_mut().filter(|_| is_due) else { return false };
        writer.begin(mem::take(&mut buffer.pending));
        buffer.in_flight = Some((now, written));
        true
    }

    /// Returns how long a write takes: the quicker of the last two batches, or the age of one that has stalled.
    #[must_use]
    pub fn write_time(&self, now: Instant) -> Duration {
        let buffer = self.buffer.borrow();
        buffer.stalled_for(now).unwrap_or(buffer.took[0].min(buffer.took[1]))
    }

    /// Records the end of the batch in flight. Returns whether it has ended.
    pub(super) fn try_finish(&self, now: Instant) -> bool {
        let buffer = &mut *self.buffer.borrow_mut();
        let (Some((began, written)), Some(writer)) = (buffer.in_flight, &mut buffer.writer) else { return false };
        if !writer.try_finish() {
            return false;
        }
        buffer.in_flight = None;
        buffer.durable = buffer.needs_sync().then_some(written);
        buffer.took = [now.since(began), buffer.took[0]];
        true
    }

    fn load(&self) {
        self.buffer.borrow_mut().contents = must(Contents::read(&self.store));
    }
}

impl Buffer {
    fn push(&mut self, op: StorageOp<Entry>) {
        // Only the last value counts, and an image is large.
        if matches!(op, StorageOp::SetDecidedIndex(_) | StorageOp::SetSnapshot(_)) {
            self.pending.retain(|earlier| mem::discriminant(earlier) != mem::discriminant(&op));
        }
        self.contents.write(&op);
        self.pending.push(op);
    }

    /// Waits for the batch in flight, and returns the later writes. The caller must write or supersede them at once.
    fn drain(&mut self) -> Vec<StorageOp<Entry>> {
        if let (Some(_), Some(writer)) = (self.in_flight.take(), &mut self.writer) {
            writer.finish();
        }
        self.durable = None;
        mem::take(&mut self.pending)
    }

    /// A lost decided index is learned again, so it only goes along with other writes.
    fn needs_sync(&self) -> bool {
        self.pending.iter().any(|op| !matches!(op, StorageOp::SetDecidedIndex(_)))
    }

    /// Returns what is durable once all writes so far are.
    fn written(&self) -> Durable {
        Durable {
            promise: self.contents.promise.unwrap_or_default(),
            accepted_round: self.contents.accepted_round.unwrap_or_default(),
            end: self.contents.end(),
        }
    }

    fn stalled_for(&self, now: Instant) -> Option<Duration> {
        let age = now.since(self.in_flight?.0);
        (age > STALL_MIN.max(self.took[0].saturating_mul(STALL_FACTOR))).then_some(age)
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Some(writer) = self.writer.take() {
            writer.close(mem::take(&mut self.pending));
        }
    }
}

impl<S: CoreStore> CoreStore for BufferedStore<S> {
    fn begin_config(&mut self, core_config: &CoreConfig) {
        drop(self.buffer.borrow_mut().drain());
        self.store.begin_config(core_config);
        self.load();
    }

    fn require(&mut self, version: FeatureVersion) {
        self.store.require(version);
    }

    fn durable_part(&self) -> Option<Durable> {
        self.buffer.borrow().durable
    }

    fn has_stalled(&self, now: Instant) -> bool {
        self.buffer.borrow().stalled_for(now).is_some()
    }
}

impl<S: CoreStore> Storage<Entry> for BufferedStore<S> {
    fn write_atomically(&mut self, ops: Vec<StorageOp<Entry>>) -> StorageResult<()> {
        let buffer = &mut *self.buffer.borrow_mut();
        if buffer.durable.is_none() {
            buffer.durable = Some(buffer.written());
        }
        ops.into_iter().for_each(|op| buffer.push(op));
        if buffer.writer.is_none() || buffer.pending.len() > PENDING_MAX {
            self.store.write_atomically(buffer.drain())?;
        }
        Ok(())
    }

    fn set_decided_idx(&mut self, ld: usize) -> StorageResult<()> {
        if !self.has_writer() {
            self.store.set_decided_idx(ld)?;
        }
        self.buffer.borrow_mut().push(StorageOp::SetDecidedIndex(ld));
        Ok(())
    }

    fn append_entries(&mut self, entries: Vec<Entry>) -> StorageResult<()> {
        if entries.is_empty() {
            return Ok(());
        }
        self.write_atomically(vec![StorageOp::AppendEntries(entries)])
    }

    fn append_entry(&mut self, entry: Entry) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::AppendEntry(entry)])
    }

    fn append_on_prefix(&mut self, from_idx: usize, entries: Vec<Entry>) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::AppendOnPrefix(from_idx, entries)])
    }

    fn set_promise(&mut self, n_prom: Ballot) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::SetPromise(n_prom)])
    }

    fn set_accepted_round(&mut self, na: Ballot) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::SetAcceptedRound(na)])
    }

    fn set_stopsign(&mut self, s: Option<StopSign>) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::SetStopsign(s)])
    }

    fn trim(&mut self, idx: usize) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::Trim(idx)])
    }

    fn set_compacted_idx(&mut self, idx: usize) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::SetCompactedIdx(idx)])
    }

    fn set_snapshot(&mut self, snapshot: Option<Image>) -> StorageResult<()> {
        self.write_atomically(vec![StorageOp::SetSnapshot(snapshot)])
    }

    fn get_decided_idx(&self) -> StorageResult<usize> {
        Ok(self.buffer.borrow().contents.decided)
    }

    fn get_accepted_round(&self) -> StorageResult<Option<Ballot>> {
        Ok(self.buffer.borrow().contents.accepted_round)
    }

    fn get_entries(&self, from: usize, to: usize) -> StorageResult<Vec<Entry>> {
        Ok(self.buffer.borrow().contents.entries(from, to))
    }

    fn get_log_len(&self) -> StorageResult<usize> {
        Ok(self.buffer.borrow().contents.log.len())
    }

    fn get_promise(&self) -> StorageResult<Option<Ballot>> {
        Ok(self.buffer.borrow().contents.promise)
    }

    fn get_stopsign(&self) -> StorageResult<Option<StopSign>> {
        Ok(self.buffer.borrow().contents.stop_sign.clone())
    }

    fn get_compacted_idx(&self) -> StorageResult<usize> {
        Ok(self.buffer.borrow().contents.compacted)
    }

    fn get_snapshot(&self) -> StorageResult<Option<Image>> {
        Ok(self.buffer.borrow().contents.image.clone())
    }

    fn get_suffix(&self, from: usize) -> StorageResult<Vec<Entry>> {
        self.get_entries(from, self.buffer.borrow().contents.end())
    }
}
