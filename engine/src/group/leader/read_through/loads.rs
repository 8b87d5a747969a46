//! The keys that requests wait for, and their loads: one per key, however many ask.
//!
//! A key is *held* until all requests that arrived no later than its last one have ended. A held key is not evicted and keeps
//! the pin that says it has no row, so each request makes progress.

use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use super::{Load, is_late};
use crate::base::feature::FeatureVersion;
use crate::base::ids::LogIndex;
use crate::base::planted;
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::group::leader::NewEntry;
use crate::group::output::Refusal;
use crate::group::{Leading, Shared};
use crate::machine::extension::Encoded;
use crate::machine::keys::stored::StoredValue;
use crate::machine::read_through::{Pin, loading, pinning};
use crate::storage::log::LogFull;

/// The loads of one group that are in flight, or wait for room.
pub(super) const LOADS_MAX: usize = 128;

#[derive(Debug, Default)]
pub(super) struct Loads {
    held: BTreeMap<Box<[u8]>, Held>,
    /// At least as many as are [`Stage::Asked`].
    asked_count: usize,
    rows: VecDeque<Row>,
}

#[derive(Debug)]
struct Held {
    /// The arrival of the last request for it.
    since: Instant,
    stage: Stage,
    /// When its last load failed, and why.
    failure: Option<(Instant, String)>,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Idle,
    /// The number of its load, and when that began.
    Asked(u64, Instant),
    Logged(LogIndex),
}

/// The result of a load, until it is logged.
#[derive(Debug)]
struct Row {
    load: Load,
    began: Instant,
    /// `None` if the key has no row.
    entry: Option<Encoded>,
}

impl Loads {
    pub(super) const fn new() -> Self {
        Self { held: BTreeMap::new(), asked_count: 0, rows: VecDeque::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.held.len()
    }

    pub(super) fn holds(&self, key: &[u8]) -> bool {
        self.held.contains_key(key)
    }

    /// Returns the entry that has the row of a key.
    pub(super) fn logged_at(&self, key: &[u8]) -> Option<LogIndex> {
        if let Stage::Logged(index) = self.held.get(key)?.stage { Some(index) } else { None }
    }

    /// Discards the load of a key (I2).
    pub(super) fn cancel(&mut self, key: &[u8]) {
        if let Some(held) = self.held.get_mut(key)
            && matches!(held.stage, Stage::Asked(..))
            && !planted::is(planted::STALE_LOAD)
        {
            held.stage = Stage::Idle;
        }
    }

    /// Gives up the loads that are older than `timeout`, and the keys of requests that arrived before the `oldest` that waits.
    pub(super) fn prune(&mut self, oldest: Option<Instant>, applied: LogIndex, now: Instant, timeout: Duration) {
        let mut asked_count = 0;
        self.held.retain(|_, held| {
            held.stage = match held.stage {
                Stage::Asked(_, began) if began.saturating_add(timeout) <= now => Stage::Idle,
                Stage::Logged(index) if index <= applied => Stage::Idle,
                stage @ (Stage::Idle | Stage::Asked(..) | Stage::Logged(_)) => stage,
            };
            asked_count += usize::from(matches!(held.stage, Stage::Asked(..)));
            !matches!(held.stage, Stage::Idle) || oldest.is_some_and(|oldest| oldest <= held.since)
        });
        self.asked_count = asked_count;
        self.rows.retain(|row| began(&self.held, &row.load).is_some());
    }

    fn end(&mut self, key: &[u8], outcome: Result<LogIndex, (Instant, String)>) {
        let Some(held) = self.held.get_mut(key) else { return };
        (held.stage, held.failure) = match outcome {
            Ok(index) => (Stage::Logged(index), None),
            Err(failure) => (Stage::Idle, Some(failure)),
        };
    }
}

/// Returns when a load began, unless it has ended or was discarded.
fn began(held: &BTreeMap<Box<[u8]>, Held>, load: &Load) -> Option<Instant> {
    let Stage::Asked(number, began) = held.get(&load.key[..])?.stage else { return None };
    (number == load.number).then_some(began)
}

impl Leading<'_> {
    /// Holds a key for a request that arrived at `since`, and loads it if it is absent and unpinned. Returns why a load has
    /// failed since then.
    pub(super) fn request_key(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        key: &[u8],
        since: Instant,
    ) -> Option<String> {
        let may_load = self.adopt_pins(shared)
            && shared.feature_version >= FeatureVersion::V4
            && self.replica.state.keys().item(key).is_none()
            && self.leader.read_through.pins.get(key).is_none();
        let own = &mut *self.leader.read_through;
        let Loads { held, asked_count, .. } = &mut own.loads;
        if !held.contains_key(key) {
            held.insert(key.into(), Held { since, stage: Stage::Idle, failure: None });
        }
        let held = held.get_mut(key).expect("inserted just now");
        held.since = held.since.max(since);
        if let Some((_, reason)) = held.failure.as_ref().filter(|(at, _)| *at >= since) {
            return Some(reason.clone());
        }
        if may_load
            && matches!(held.stage, Stage::Idle)
            && *asked_count < LOADS_MAX
            && let Some(number) = shared.read_through.try_ask(self.config.group, key, &own.marks)
        {
            held.stage = Stage::Asked(number, now);
            *asked_count += 1;
        }
        None
    }

    /// Takes the result of a load. The end of the turn logs it.
    pub(in crate::group) fn finish_load(
        &mut self,
        shared: &Shared,
        now: Instant,
        load: &Load,
        row: Result<Option<StoredValue>, String>,
    ) {
        let Some(own) = self.leader.read_through.existing_mut() else { return };
        let Some(began) = began(&own.loads.held, load) else { return };
        match row.and_then(|row| check_size(row, shared.settings.value_bytes_max)) {
            Ok(row) => {
                let entry = row.and_then(|row| loading(&load.key, &row));
                own.loads.rows.push_back(Row { load: load.clone(), began, entry });
            }
            Err(reason) => {
                own.loads.end(&load.key, Err((now, reason)));
                own.misses.wake();
            }
        }
    }

    /// Logs the loaded rows in order, as far as there is room.
    pub(super) fn append_rows(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        while let Some(row) = self.leader.read_through.loads.rows.pop_front() {
            let key = &row.load.key[..];
            let outcome = match self.append_row(shared, now, &row) {
                Ok(Ok(index)) => Ok(index),
                Err(refusal) if !may_find_room(shared, now, row.began, refusal) => Err((now, refusal.to_string())),
                waits @ (Ok(Err(_)) | Err(_)) => {
                    self.leader.read_through.loads.rows.push_front(row);
                    return waits.map_or(Ok(()), |appended| appended.map(drop));
                }
            };
            let own = &mut *self.leader.read_through;
            if outcome.is_ok() && row.entry.is_none() {
                own.pins.record(key, Pin::Missing);
            }
            own.loads.end(key, outcome);
            own.misses.wake();
        }
        Ok(())
    }

    /// Returns the index of its entry.
    fn append_row(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        row: &Row,
    ) -> Result<Result<LogIndex, LogFull>, Refusal> {
        let missing = pinning(&row.load.key, Some(Pin::Missing));
        let entry = row.entry.as_ref().unwrap_or(&missing);
        // A load is no waiter, and the requests that wait for it may have used up that limit.
        let waiter_count = core::mem::take(&mut shared.waiter_count);
        let growth = self.check_room(shared, &entry.command());
        if growth.is_err() {
            self.ask_for_row(shared, &entry.command());
        }
        shared.waiter_count = waiter_count;
        let body = [entry.as_bytes()];
        let appended = self.append(shared, now, &NewEntry::command(slot_of(&row.load.key), &body, growth?));
        Ok(appended.map(|id| id.index))
    }
}

fn check_size(row: Option<StoredValue>, max: usize) -> Result<Option<StoredValue>, String> {
    let len = match &row {
        None => 0,
        Some(StoredValue::Text(text)) => text.len(),
        Some(StoredValue::Hash(fields)) => {
            fields.iter().map(|(field, value)| field.len().max(value.len())).max().unwrap_or(0)
        }
    };
    if len > max { Err(format!("the row has a value of {len} bytes; limits.value_max is {max}")) } else { Ok(row) }
}

/// Whether a row that was refused should wait.
fn may_find_room(shared: &Shared, now: Instant, began: Instant, refusal: Refusal) -> bool {
    let is_lasting = matches!(refusal, Refusal::CommandTooLarge { .. })
        || (matches!(refusal, Refusal::OutOfMemory { .. }) && !shared.eviction.may_make_room());
    !is_lasting && !is_late(shared, now, began)
}
