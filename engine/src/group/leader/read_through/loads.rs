//! The keys that requests wait for, and their loads: one per key, however many ask.
//!
//! A key is *held* until all requests that arrived no later than its last one have ended. A held key is not evicted and keeps
//! the pin that says it has no row, so each request makes progress.

use core::ops::ControlFlow;
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use super::{Facts, Load, ReadThrough, SharedReadThrough};
use crate::base::ids::LogIndex;
use crate::base::planted;
use crate::base::time::Instant;
use crate::config::Settings;
use crate::group::output::Refusal;
use crate::machine::extension::Encoded;
use crate::machine::keys::stored::StoredValue;
use crate::machine::read_through::{Pin, loading, pinning};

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

impl Held {
    fn cancel(&mut self) {
        if matches!(self.stage, Stage::Asked(..)) && !planted::is(planted::STALE_LOAD) {
            self.stage = Stage::Idle;
        }
    }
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
pub(in crate::group) struct Row {
    load: Load,
    began: Instant,
    entry: Encoded,
    /// Whether the key has no row, so that the entry pins it as missing.
    is_missing: bool,
}

impl Row {
    pub(in crate::group) fn entry(&self) -> &Encoded {
        &self.entry
    }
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
        self.held.get_mut(key).into_iter().for_each(Held::cancel);
    }

    /// Discards the loads of all keys that begin with `prefix` (I2).
    pub(super) fn cancel_all(&mut self, prefix: &[u8]) {
        self.held.iter_mut().filter(|(key, _)| key.starts_with(prefix)).for_each(|(_, held)| held.cancel());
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

impl ReadThrough {
    /// Holds a key for a request that arrived at `since`, and loads it if it is absent and unpinned. Returns why a load has
    /// failed since then.
    pub(super) fn request_key(
        &mut self,
        cpu: &mut SharedReadThrough,
        facts: &Facts<'_>,
        key: &[u8],
        since: Instant,
    ) -> Option<String> {
        let may_load = self.adopt_pins(cpu, facts)
            && facts.replica.state.keys().item(key).is_none()
            && self.pins.get(key).is_none();
        let Loads { held, asked_count, .. } = &mut self.loads;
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
            && let Some(number) = cpu.try_ask(facts.config.group, key, &self.marks)
        {
            held.stage = Stage::Asked(number, facts.now);
            *asked_count += 1;
        }
        None
    }

    /// Takes the result of a load. The end of the turn logs it.
    pub(in crate::group) fn finish_load(
        &mut self,
        settings: &Settings,
        now: Instant,
        load: &Load,
        (row, ttl_ns): (Result<Option<StoredValue>, String>, Option<i64>),
    ) {
        let Some(began) = began(&self.loads.held, load) else { return };
        match row.and_then(|row| check_size(row, settings.value_bytes_max)) {
            Ok(row) => {
                let entry = row.and_then(|row| loading(&load.key, &row, ttl_ns));
                let is_missing = entry.is_none();
                let entry = entry.unwrap_or_else(|| pinning(&load.key, Some(Pin::Missing)));
                self.loads.rows.push_back(Row { load: load.clone(), began, entry, is_missing });
            }
            Err(reason) => self.end_load(&load.key, Err((now, reason))),
        }
    }

    /// Takes the next row to log. [`ReadThrough::prune`] must have removed the rows of discarded loads (I2).
    pub(in crate::group) fn take_row(&mut self, facts: &Facts<'_>) -> Option<Row> {
        self.loads.rows.pop_front_if(|_| facts.may_append())
    }

    pub(in crate::group) fn on_row_appended(&mut self, row: Row, index: LogIndex) {
        if row.is_missing {
            self.pins.record(&row.load.key, Pin::Missing);
        }
        self.end_load(&row.load.key, Ok(index));
    }

    /// Fails the load of a row that has no room, unless room may come. Then it breaks, because rows are logged in order.
    pub(in crate::group) fn on_row_refused(
        &mut self,
        facts: &Facts<'_>,
        row: Row,
        refusal: Refusal,
    ) -> ControlFlow<()> {
        let is_lasting = matches!(refusal, Refusal::CommandTooLarge { .. })
            || (matches!(refusal, Refusal::OutOfMemory { .. }) && !facts.may_make_room);
        if is_lasting || facts.is_late(row.began) {
            self.end_load(&row.load.key, Err((facts.now, refusal.to_string())));
            return ControlFlow::Continue(());
        }
        self.put_back(row);
        ControlFlow::Break(())
    }

    /// Keeps a row as the next to log.
    pub(in crate::group) fn put_back(&mut self, row: Row) {
        self.loads.rows.push_front(row);
    }

    fn end_load(&mut self, key: &[u8], outcome: Result<LogIndex, (Instant, String)>) {
        self.loads.end(key, outcome);
        self.misses.wake();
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
