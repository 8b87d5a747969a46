//! The logs of a backup in progress. Groups are copied one by one, and those that are copied follow their leaders' entries. In the
//! end, all stop at one [cut](quorate_engine::wal::backup::Cut). If that fails, each group stays as of its own moment.
//!
//! # Bounds
//! The logs buffer [`BYTES_PER_SLOT`] for each slot, and [`PAGES_MAX`] pages are in flight.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use quorate_engine::control::keyspace::Page;
use quorate_engine::ids::Slot;
use quorate_engine::slots::{SLOT_COUNT, SlotRange};
use quorate_engine::wal::backup::{PageError, Position};
use quorate_engine::wal::{Batch, Disk as _, Writer};
use quorate_server::wal::disk::FileDisk;

use super::catalog::{Catalog, now_ms};
use super::source::{ANSWER_WITHIN, Source, Stop};
use super::{failed, progress, unstored};
use crate::cli::Failure;
use crate::cli::resp_client::AskError;

const BYTES_PER_SLOT: usize = 1 << 10;
const BATCH_BYTES_MAX: usize = 1 << 20;
const PAGES_MAX: usize = 128;
/// A busy leader keeps an entry for a fraction of a second.
const FOLLOW_EVERY: Duration = Duration::from_millis(10);
const POLL_AFTER: Duration = Duration::from_millis(1);
/// How often a group is copied at most before the cut is given up.
const COPIES_MAX: u32 = 8;
/// What the first hold may take beyond its round trips. After one that fails, it is as long as that attempt.
const HOLD_SLACK: Duration = Duration::from_millis(3);
/// How many cuts are taken at most to find one during which the core's keys do not change.
const CUTS_MAX: u32 = 5;

pub(super) struct Logs<'a> {
    catalog: &'a Catalog,
    /// Those whose state is copied, by their first slots. They do not overlap.
    copied: BTreeMap<Slot, Log>,
    /// How often the log that begins at a slot could not be continued.
    losses: BTreeMap<Slot, u32>,
    /// `None` once the cut is given up.
    follow_at: Option<Instant>,
    hold_slack: Duration,
    cut_count: u32,
}

/// What the manifest needs to know of the logs.
pub(super) struct Written {
    /// In order.
    pub(super) groups: Vec<SlotRange>,
    pub(super) core_keys: Page,
    /// The time of the cut in milliseconds since the Unix epoch, or why there is none.
    pub(super) cut_ms: Result<u64, String>,
}

struct Log {
    slots: SlotRange,
    position: Position,
    writer: Writer,
    batch: Batch,
}

/// The first slot of a log, and the cursor of its next page.
type Cursor = (Slot, Vec<u8>);

impl<'a> Logs<'a> {
    pub(super) fn new(catalog: &'a Catalog) -> Self {
        let (copied, losses) = Default::default();
        Self { catalog, copied, losses, follow_at: Some(Instant::now()), hold_slack: HOLD_SLACK, cut_count: 0 }
    }

    /// Writes and syncs a log for each group.
    pub(super) fn write(mut self, source: &mut Source<'_>) -> Result<Written, Failure> {
        let (core_keys, cut_ms) = match self.copy_to_cut(source) {
            Ok((keys, cut_ms)) => (keys, Ok(cut_ms)),
            Err(Stop::Cluster(error)) => (self.copy_without_cut(source)?, Err(error.to_string())),
            Err(Stop::NoCut(cause)) => (self.copy_without_cut(source)?, Err(cause)),
            Err(Stop::Fatal(error)) => return Err(failed(error)),
        };
        for log in self.copied.values_mut() {
            log.flush(self.catalog.disk(log.slots.first)).map_err(failed)?;
        }
        Ok(Written { groups: self.copied.values().map(|log| log.slots).collect(), core_keys, cut_ms })
    }

    /// Returns the core's keys and the time of the cut.
    fn copy_to_cut(&mut self, source: &mut Source<'_>) -> Result<(Page, u64), Stop> {
        source.retry(Source::probe_leaders)?;
        loop {
            self.copy_missing(source)?;
            if let Some(done) = source.retry(|source| self.try_cut(source))? {
                return Ok(done);
            }
        }
    }

    /// Completes the backup without following any log, which works beside any rate of writes to the other groups. Returns the core's keys.
    fn copy_without_cut(&mut self, source: &mut Source<'_>) -> Result<Page, Failure> {
        self.follow_at = None;
        self.copy_missing(source).map_err(Stop::into_failure)?;
        let (_, keys) = source.retry(|source| source.core_keys(|_| Ok(()))).map_err(Stop::into_failure)?;
        Ok(keys)
    }

    /// Copies groups until every slot has a log.
    fn copy_missing(&mut self, source: &mut Source<'_>) -> Result<(), Stop> {
        let (bar, mut from) = (progress("backing up"), Slot(0));
        while let Some(slot) = self.gap_from(from).or_else(|| self.gap_from(Slot(0))) {
            bar.set_position(slot.0.into());
            source.retry(|source| self.copy_group(source, slot))?;
            from = slot;
        }
        Ok(())
    }

    /// Returns the first slot from this one on that no log has.
    fn gap_from(&self, mut slot: Slot) -> Option<Slot> {
        while let Some((_, log)) = self.copied.range(..=slot).next_back().filter(|(_, log)| log.slots.last >= slot) {
            slot = Slot(log.slots.last.0 + 1);
        }
        (slot.0 < SLOT_COUNT).then_some(slot)
    }

    /// Copies the state of the group that holds a slot. After a merge, it replaces the logs that it overlaps.
    fn copy_group(&mut self, source: &mut Source<'_>, slot: Slot) -> Result<(), Stop> {
        self.keep_up(source)?;
        let mut page = source.read_page(slot, Vec::new())?;
        let slots = page.slots;
        while let Some((&first, _)) =
            self.copied.range(..=slots.last).next_back().filter(|(_, log)| log.slots.overlaps(slots))
        {
            self.discard(first)?;
        }
        let mut log = Log::create(self.catalog, slots)?;
        loop {
            log.add(self.catalog, &page.records)?;
            if page.next.is_empty() {
                self.copied.insert(slots.first, log);
                return Ok(());
            }
            self.keep_up(source)?;
            page = source.read_page(slot, page.next)?;
        }
    }

    /// Brings all logs to one cut, and returns the core's keys as of then, and its time. `None` if it is to be repeated.
    fn try_cut(&mut self, source: &mut Source<'_>) -> Result<Option<(Page, u64)>, Stop> {
        let (first_version, before) = source.core_keys(|source| self.keep_up(source))?;
        if self.gap_from(Slot(0)).is_some() {
            return Ok(None);
        }
        let (began, cut_ms) = (Instant::now(), now_ms());
        let cut = source.cut(self.hold_slack)?;
        let cursors = self.copied.iter().map(|(first, log)| Some((*first, log.position.cursor_to(&cut)?)));
        let Some(mut cursors) = cursors.collect::<Option<Vec<Cursor>>>() else {
            self.hold_slack = self.hold_slack.max(began.elapsed());
            return Err(source.refusal("the leaders did not all hold their commits at once; check `quorate status`"));
        };
        let mut advanced_at = Instant::now();
        while !cursors.is_empty() {
            let next = self.follow(source, &cursors)?;
            if next != cursors {
                (cursors, advanced_at) = (next, Instant::now());
            } else if advanced_at.elapsed() < ANSWER_WITHIN {
                std::thread::sleep(POLL_AFTER);
            } else {
                return Err(source.refusal("a leader does not reach its write quorum; check `quorate status`"));
            }
        }
        // The core cannot be held. But if nothing was stored or deleted around the cut, these are its keys at the cut.
        let (_, after) = source.core_keys(|_| Ok(()))?;
        self.cut_count += 1;
        let is_same = after.keys == before.keys;
        if !(is_same && after.version == first_version) && self.cut_count < CUTS_MAX {
            return Ok(None);
        }
        if !is_same {
            unstored::warn("the users or keys of the core kept changing, so the backup has them as of a moment later");
        }
        Ok(Some((after, cut_ms)))
    }

    /// Reads the next page of each log, if that is due. A leader that fails is asked again the next time.
    fn keep_up(&mut self, source: &mut Source<'_>) -> Result<(), Stop> {
        let began = Instant::now();
        if self.follow_at.is_none_or(|at| began < at) {
            return Ok(());
        }
        let cursors: Vec<Cursor> = self.copied.iter().map(|(first, log)| (*first, log.position.cursor())).collect();
        match self.follow(source, &cursors) {
            Ok(behind) if !behind.is_empty() => {}
            Ok(_) | Err(Stop::Cluster(_)) => self.follow_at = Some(Instant::now() + began.elapsed().max(FOLLOW_EVERY)),
            Err(stop @ (Stop::NoCut(_) | Stop::Fatal(_))) => return Err(stop),
        }
        Ok(())
    }

    /// Adds a page to each of these logs, and discards those that cannot be continued. Returns the cursors of those that have more.
    fn follow(&mut self, source: &mut Source<'_>, cursors: &[Cursor]) -> Result<Vec<Cursor>, Stop> {
        let (mut behind, mut failure) = (Vec::new(), None);
        for cursors in cursors.chunks(PAGES_MAX) {
            for (&(first, _), page) in cursors.iter().zip(source.read_pages(cursors)?) {
                match page {
                    Ok(page) => {
                        let log = self.copied.get_mut(&first).expect("the cursor is that of a log");
                        log.add(self.catalog, &page.records)?;
                        behind.extend((!page.next.is_empty()).then_some((first, page.next)));
                    }
                    Err(error) => {
                        if is_lost(&error) {
                            self.record_loss(first)?;
                        }
                        failure = Some(error);
                    }
                }
            }
        }
        failure.map_or(Ok(behind), |error| Err(error.into()))
    }

    fn record_loss(&mut self, first: Slot) -> Result<(), Stop> {
        self.discard(first)?;
        let count = self.losses.entry(first).or_default();
        *count += 1;
        if *count < COPIES_MAX {
            return Ok(());
        }
        Err(Stop::NoCut(format!(
            "the group of slot {} was copied {COPIES_MAX} times, and each time its leader dropped later writes before they were \
             read; raise node.log_memory, or run the backup near the nodes, with a free processor and a faster disk",
            first.0
        )))
    }

    fn discard(&mut self, first: Slot) -> anyhow::Result<()> {
        self.copied.remove(&first);
        let mut disk = self.catalog.disk(first).unsynced();
        disk.remove(0).map_err(|error| unwritable(&disk, &error))
    }
}

/// A log is synced only in the end, because the leaders would drop entries meanwhile. Its file is open only while it is written.
impl Log {
    fn create(catalog: &Catalog, slots: SlotRange) -> anyhow::Result<Self> {
        let mut disk = catalog.disk(slots.first).unsynced();
        let writer = Writer::create(&mut disk).map_err(|error| unwritable(&disk, &error))?;
        Ok(Self { slots, position: Position::default(), writer, batch: Batch::default() })
    }

    fn add(&mut self, catalog: &Catalog, records: &[u8]) -> anyhow::Result<()> {
        let first = self.slots.first;
        self.position.advance(records).map_err(|_| anyhow!("the leader of slot {} sent a malformed page", first.0))?;
        self.batch.extend(records);
        if self.batch.records().len() >= BATCH_BYTES_MAX.min(self.slots.len() * BYTES_PER_SLOT) {
            self.flush(catalog.disk(first).unsynced())?;
        }
        Ok(())
    }

    fn flush(&mut self, mut disk: FileDisk) -> anyhow::Result<()> {
        let mut batch = core::mem::take(&mut self.batch);
        // A batch without records would pass for the marker at the end of a log.
        let written = if batch.records().is_empty() { disk.sync(0) } else { self.writer.append(&mut disk, &mut batch) };
        written.map_err(|error| unwritable(&disk, &error))
    }
}

/// Whether the entries behind a cursor have left the leader's log, or the group has been split or merged.
fn is_lost(error: &AskError) -> bool {
    matches!(error, AskError::Refused { text, .. } if text.contains(&PageError::Cursor.to_string()))
}

fn unwritable(disk: &FileDisk, error: &io::Error) -> anyhow::Error {
    anyhow!("cannot write {}: {error}", disk.path().display())
}
