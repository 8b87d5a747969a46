//! The thread that loads the rows of read-through keys.
//!
//! It has its own connection, so no load waits behind a write. Loads that arrive during one query are batched into the next.
//! An error in one table fails only its loads, and those of a locked table wait in [`blocked`].
//!
//! After any other failure, loads are refused at once until the thread has connected again, because a write that waits for one holds up
//! the later writes of its group.
//!
//! # Bounds
//! One batch is in flight, for at most as long as a request waits for its load.

mod blocked;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_engine::sink::Load;
use quorate_engine::slots::SlotMap;

use super::POLL_EVERY;
use super::postgres::{Found, Postgres};
use crate::context::Shared;
use crate::context::exchange::SinkMessage;
use crate::context::facts::Facts;
use crate::context::load_queue::QueuedLoad;
use crate::context::sink_queue::SinkQueue;
use crate::io::clock;
use blocked::Blocked;

const LOCKED: &str = "its table is locked; try again";
const BATCH_LEN_MAX: usize = 256;
/// The first and the longest wait before an attempt to connect again.
const RETRY_AFTER: [Duration; 2] = [Duration::from_millis(25), Duration::from_millis(400)];

pub(super) struct Loader {
    shared: Arc<Shared>,
    database: Postgres,
    partitions: SlotMap,
    timeout: Duration,
    blocked: Blocked,
}

impl Loader {
    pub(super) fn new(facts: &Facts, shared: Arc<Shared>, database: Postgres) -> Self {
        let timeout = facts.settings.limits().request_timeout / 2;
        Self { shared, database, partitions: facts.placement.slots(), timeout, blocked: Blocked::default() }
    }

    pub(super) fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let _guard = shared.panic_guard();
        let mut batch = Vec::new();
        while !self.queue().is_closed() {
            if batch.is_empty() {
                batch = self.next_batch();
            } else if let Some(why) = self.queue().pause_reason() {
                self.queue().loads.fail(&shared.exchange, std::mem::take(&mut batch), &why);
            } else {
                match self.query(&batch) {
                    Ok(found) => batch = self.answer(batch, found),
                    Err(why) => self.reconnect(std::mem::take(&mut batch), why),
                }
            }
        }
    }

    fn next_batch(&mut self) -> Vec<QueuedLoad> {
        let wait = self.blocked.due_in(clock::now()).unwrap_or(POLL_EVERY);
        let mut batch = self.queue().loads.take(BATCH_LEN_MAX, wait);
        let now = clock::now();
        batch.extend(std::iter::from_fn(|| self.blocked.pop_due(now)).take(BATCH_LEN_MAX));
        batch
    }

    fn query(&mut self, batch: &[QueuedLoad]) -> Result<Vec<Found>, String> {
        let loads: Vec<&Load> = batch.iter().map(|queued| &queued.load).collect();
        self.queue().loads.counters.queries.fetch_add(1, Relaxed);
        let began = clock::now();
        match self.database.load(&loads, self.timeout) {
            // There was no connection yet, or the server has closed it while it was idle.
            Err(_) if clock::now().since(began) < self.timeout / 2 => {
                self.database.open_for_loads(self.partitions, self.timeout)?;
                self.database.load(&loads, self.timeout)
            }
            result => result,
        }
    }

    /// Returns the loads that need another query.
    fn answer(&mut self, batch: Vec<QueuedLoad>, found: Vec<Found>) -> Vec<QueuedLoad> {
        let (now, mut postponed) = (clock::now(), Vec::new());
        for (queued, found) in batch.into_iter().zip(found) {
            let row = match found {
                Found::Value(value) => Ok(Some(value)),
                Found::Nothing => Ok(None),
                Found::Unusable(why) => Err(why),
                Found::Locked
                    if now.since(queued.since) < self.timeout && self.blocked.has_room(now, queued.load.group) =>
                {
                    self.blocked.push(now, queued);
                    continue;
                }
                Found::Locked => Err(String::from(LOCKED)),
                Found::Postponed => {
                    postponed.push(queued);
                    continue;
                }
            };
            let counters = &self.queue().loads.counters;
            if row.is_ok() {
                counters.latency.record(u64::try_from(now.since(queued.since).as_micros()).unwrap_or_default(), 1);
            } else {
                counters.failures.fetch_add(1, Relaxed);
            }
            self.shared.exchange.post_sink_message(queued.cpu, SinkMessage::Loaded { load: queued.load, row });
        }
        self.shared.exchange.wake_cpus();
        postponed
    }

    /// Fails all loads until the database accepts a connection, or the node stops.
    fn reconnect(&mut self, mut failed: Vec<QueuedLoad>, mut why: String) {
        tracing::warn!(why, "cannot load from the database; misses of read-through keys fail until it answers");
        failed.extend(std::iter::from_fn(|| self.blocked.pop()));
        let [mut wait, wait_max] = RETRY_AFTER;
        loop {
            let reason = format!("the database is unavailable: {why}");
            failed.extend(self.queue().loads.begin_outage(reason.clone()));
            self.queue().loads.fail(&self.shared.exchange, std::mem::take(&mut failed), &reason);
            std::thread::sleep(wait);
            if !self.queue().wait_while_paused() {
                return;
            }
            match self.database.open_for_loads(self.partitions, Duration::ZERO) {
                Ok(()) => return self.queue().loads.end_outage(),
                Err(error) => (why, wait) = (error, (wait * 2).min(wait_max)),
            }
        }
    }

    fn queue(&self) -> &SinkQueue {
        self.shared.sink_queue.as_ref().expect("this thread runs for it")
    }
}
