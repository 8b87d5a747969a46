//! `quorate replay --command`: sends the commands of each row, in file order within each slot.
//!
//! A retried command must not land behind a later one, so each slot has one request in flight: a write, or
//! a batch with a request id. A single write whose outcome is unknown is sent again only if it is idempotent.
//!
//! # Bounds
//! No row is read while a window of writes is queued.

use std::collections::HashMap;
use std::time::Duration;

use quorate_client::clock;
use quorate_engine::time::Instant;

use super::sender::{Finished, Flow, GIVE_UP_AFTER, Watcher, shown};
use super::tally::Tally;
use crate::cli::{Exit, Failure};
use crate::client::polling::Client;
use crate::connectors::feed::{Feed, FeedError, Pacer, Planned, Row, Speed};
use crate::connectors::ingest::lanes::{Job, Lanes, Verdict, WhenDenied};

pub(super) struct CommandSender {
    /// A write is known by the number of its row and its index in it.
    lanes: Lanes<(u64, usize)>,
    window: usize,
    queued_len: usize,
    rows: HashMap<u64, PendingRow>,
    tally: Tally,
}

struct PendingRow {
    row: Row,
    /// Where its latency starts.
    due: Instant,
    writes_left: usize,
    has_failed: bool,
}

impl CommandSender {
    pub(super) fn new(client: Client, window: usize) -> Self {
        let lanes = Lanes::new(client, WhenDenied::Refuse);
        Self { lanes, window, queued_len: 0, rows: HashMap::new(), tally: Tally::new(clock::now()) }
    }

    /// Sends all rows and waits for their outcomes.
    pub(super) fn run(
        &mut self,
        feed: &mut dyn Feed,
        speed: Speed,
        watcher: &mut dyn Watcher,
    ) -> Result<Finished, Failure> {
        let (started, mut pacer) = (clock::now(), Pacer::new(speed));
        let (mut next, mut finished): (Option<(Instant, Row)>, _) = (None, None);
        loop {
            let now = clock::now();
            self.lanes.poll(now).into_iter().for_each(|(write, verdict)| self.on_ended(write, verdict));
            self.tally.overloads = self.lanes.overload_count();
            if let Some(stall) = self.lanes.stalls().find(|stall| now.since(stall.since) > GIVE_UP_AFTER) {
                if !stall.why.starts_with("OVERLOAD") {
                    for pending in self.rows.values() {
                        (0..pending.writes_left).for_each(|_| self.tally.record_failed_wait(pending.due, now));
                    }
                    return Ok(Finished::Unreachable(stall.why.clone()));
                }
                let (count, why) = (self.tally.acknowledged, &stall.why);
                let error =
                    anyhow::anyhow!("stopped after {count} writes, as one was refused for {GIVE_UP_AFTER:?}: {why}");
                return Err(Failure::new(Exit::Failed, error));
            }
            if watcher.tick(now, &mut self.tally, self.queued_len)? == Flow::Finish && finished.is_none() {
                (next, finished) = (None, Some(Finished::Stopped));
            }
            let mut wait = IDLE_TIME;
            for _ in self.queued_len..self.window {
                if let Some((due, row)) = next.take_if(|(due, _)| *due <= now) {
                    self.begin(row, if speed == Speed::Max { now } else { due });
                }
                if finished.is_some() || next.is_some() || !feed.wait_until_ready(Duration::ZERO) {
                    break;
                }
                let mut row = Row::default();
                match feed.read(&mut row) {
                    Ok(true) => next = Some((started.saturating_add(pacer.due(row.time_ns)), row)),
                    Ok(false) => finished = Some(Finished::AllRows),
                    Err(error) => {
                        self.tally.record_error(|| error.to_string());
                        finished = (!matches!(error, FeedError::Row { .. })).then_some(Finished::AllRows);
                    }
                }
                wait = Duration::ZERO;
            }
            if let Some(finished) = finished.take_if(|_| self.lanes.is_empty()) {
                return Ok(finished);
            }
            self.lanes.wait(wait);
        }
    }

    pub(super) fn tally(&self) -> &Tally {
        &self.tally
    }

    fn begin(&mut self, row: Row, due: Instant) {
        self.tally.rows += 1;
        let writes = match Planned::all(row.writes(), row.commands()) {
            Ok(writes) => writes,
            Err(why) => return self.tally.record_error(|| format!("row {}: {why}", row.number)),
        };
        for (index, write) in writes.iter().enumerate() {
            let (owner, is_repeatable) = ((self.tally.rows, index), write.is_idempotent);
            let job = Job { owner, level: write.level, command: write.encode(None), unless: None, is_repeatable };
            self.lanes.push(write.slot, job);
        }
        self.tally.writes += writes.len() as u64;
        self.queued_len += writes.len();
        self.rows.insert(self.tally.rows, PendingRow { row, due, writes_left: writes.len(), has_failed: false });
    }

    fn on_ended(&mut self, (id, index): (u64, usize), verdict: Verdict) {
        let pending = self.rows.get_mut(&id).expect("a row is pending until its last write ends");
        let row = &pending.row;
        let describe = |why: String| match index.checked_sub(row.writes().len()) {
            Some(index) => format!("row {}: {}", row.number, row.commands()[index].explain(&why)),
            None => format!("row {}, key {}: {why}", row.number, shown(&row.writes()[index].key)),
        };
        if !matches!(verdict, Verdict::Written | Verdict::Duplicate) {
            pending.has_failed = true;
            self.tally.record_failed_wait(pending.due, clock::now());
        }
        match verdict {
            Verdict::Written | Verdict::Duplicate => self.tally.record_acknowledged(pending.due, clock::now()),
            Verdict::Refused(why) | Verdict::Unsupported(why) => self.tally.record_error(|| describe(why)),
            Verdict::Unknown(why) => self.tally.record_unknown(|| describe(why)),
        }
        self.queued_len -= 1;
        pending.writes_left -= 1;
        if pending.writes_left == 0 {
            self.tally.rows_acknowledged += u64::from(!pending.has_failed);
            self.rows.remove(&id);
        }
    }
}

/// The longest wait, and so the precision of the pace.
const IDLE_TIME: Duration = Duration::from_millis(1);
