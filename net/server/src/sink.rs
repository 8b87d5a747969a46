//! The thread that writes to a database on behalf of this node's CPUs.
//!
//! [`quorate_engine::sink`] decides what is written and by which node. A slow database delays only requests that ask to
//! wait for it. Requests that arrive during one transaction are batched into the next.
//!
//! # Time and units
//! The node's monotonic clock.
//!
//! # Bounds
//! Each group has one request in flight. A transaction is abandoned after `WRITE_WITHIN`.
//!
//! # Threads
//! One, another that records accepted claims in the core, and one that loads read-through keys.
//! CPUs send requests through queues and receive replies in their mailboxes.
//!
//! Clients can wait for the writer in every mode, so it keeps the node's priority: with a lower one, other programs on the host
//! would starve it. Instead, it does not preempt a data thread when it wakes.

mod acceptance;
mod copies;
mod core_keys;
#[cfg(not(quorate_no_postgres))]
mod loader;
#[cfg(not(quorate_no_postgres))]
mod postgres;
mod redb;
mod refused_maps;
mod restore;

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use quorate_engine::flat::{FlatMap, FlatSet};
use quorate_engine::ids::{CpuId, GroupId, LogIndex};
use quorate_engine::sink::{self, Answer, Ask, Guard, Kept, Row};
use quorate_engine::slots::{SlotMap, SlotRange};
use quorate_engine::time::Instant;

use crate::config::{DatabaseAddress, SinkSettings};
use crate::context::Shared;
use crate::context::exchange::SinkMessage;
use crate::context::facts::Facts;
use crate::context::sink_queue::{Findings, Job, Page, Refused, RefusedRow, Request, SinkQueue};
use crate::io::clock;
use crate::io::random::random_id;
use crate::scheduler;

use self::redb::Redb;
pub use self::redb::read_audit;
use acceptance::Keeper;
use copies::Age;
#[cfg(not(quorate_no_postgres))]
use loader::Loader;
#[cfg(not(quorate_no_postgres))]
use postgres::{CachedKeys, Postgres};
use refused_maps::RefusedMaps;
pub use restore::RestoreProgress;

/// The timeout of a query, after which the connection is dropped.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// The timeout of a write transaction, which may delete many keys at once.
const WRITE_WITHIN: Duration = Duration::from_secs(70);
/// Rows that are read at once.
const PAGE_ROWS_MAX: usize = 512;
/// Requests per transaction.
const REQUESTS_MAX: usize = 64;
/// How long to wait after the first failure; each one after it doubles that, up to the last.
const RETRY_AFTER: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(5)];
/// The key of the consistent core that tells this cluster from all others, and from itself before it was created anew.
const HISTORY_KEY: &str = "quorate:sink";
/// How often the marks are read back, to notice lost commits and a broken connection while groups are idle.
const VERIFY_EVERY: Duration = Duration::from_secs(1);

/// One kind of database.
trait Database {
    /// Connects, and creates missing tables.
    fn open(&mut self, history: u64, partitions: SlotMap) -> Result<(), String>;

    /// Executes all requests in one transaction. After an error the outcome is unknown, and the database must be
    /// reopened.
    fn answer(&mut self, requests: &[Request]) -> Result<Done, String>;

    /// Returns whether the rows of read-through keys expire with them, if there are such keys and a claim was accepted.
    fn expires_rows(&self) -> Option<bool> {
        None
    }

    /// Returns some of the keys that are set aside, to be written again.
    fn retries(&mut self) -> Result<Retries, String> {
        Ok(Retries::default())
    }

    /// Returns what is wrong with the table maps.
    fn check_maps(&mut self) -> Result<Findings, String> {
        Ok(Findings::default())
    }

    /// Returns how many keys of some slots are set aside, and the names of the first few.
    fn stale_keys(&mut self, _slots: SlotRange) -> Result<(u64, Vec<String>), String> {
        Ok((0, Vec::new()))
    }

    /// Deletes some rows of read-through keys that have expired at this Unix time. A claim must have been accepted on this
    /// connection.
    fn purge(&mut self, _now_ns: u64) -> Result<(), String> {
        Ok(())
    }

    /// Returns the records of these groups.
    fn records(&mut self, groups: &FlatSet<GroupId>) -> Result<FlatMap<GroupId, Kept>, String>;

    /// Returns up to [`PAGE_ROWS_MAX`] rows of some slots behind `after`, in the order of slot and key.
    fn read(&mut self, slots: SlotRange, after: Option<&Row>) -> Result<Vec<Row>, String>;

    /// Whether the copy that ends with `page` was never finished, or may have the rows of only some of the group's successors.
    fn is_partial(&mut self, page: &Page) -> Result<bool, String>;

    /// Returns how old the rows of a group are, if other nodes have copies of their own; `None`: all write to this one.
    fn age(&self, group: GroupId, slots: SlotRange) -> Result<Option<Age>, String>;
}

/// The result of a transaction.
#[derive(Debug)]
struct Done {
    /// In the order of the requests.
    answers: Vec<Answer>,
    rows: u64,
    /// For a claim, the keys that were set aside earlier.
    refused: Vec<RefusedRow>,
    /// The claims that were refused because of another cluster that has had none of the read-through patterns, by the index of
    /// their request.
    unrelated: Vec<usize>,
}

/// A sample of the keys that are set aside in this node's groups.
#[derive(Debug, Default)]
struct Retries {
    keys: Vec<(CpuId, GroupId, Vec<u8>)>,
    /// How many there are in all.
    count: u64,
    /// The reason for one of them.
    why: String,
}

/// Whether a database already holds rows, which a new cluster must load or overwrite.
///
/// # Errors
/// The address is invalid, or the database fails.
pub fn is_taken(address: &str) -> Result<bool, String> {
    match DatabaseAddress::parse(address)? {
        #[cfg(not(quorate_no_postgres))]
        DatabaseAddress::Postgres(address) => Postgres::new(*address, String::new(), Vec::new()).is_taken(),
        DatabaseAddress::Redb(path) => Ok(path.exists()),
    }
}

/// Returns the strings that a PostgreSQL database has under some keys.
///
/// # Errors
/// The address is invalid, or the database fails.
pub fn values(address: &str, keys: &[&str]) -> Result<BTreeMap<String, String>, String> {
    match DatabaseAddress::parse(address)? {
        #[cfg(not(quorate_no_postgres))]
        DatabaseAddress::Postgres(address) => Postgres::new(*address, String::new(), Vec::new()).values(keys),
        DatabaseAddress::Redb(path) => {
            Err(format!("{} is locked by its node; use a PostgreSQL database", path.display()))
        }
    }
}

/// Describes the settings under which a mark holds. With others, each group makes a new full copy.
pub(crate) fn mark_settings(settings: &SinkSettings, read_through: &[String]) -> String {
    let mut text = settings.keys.as_ref().map_or_else(String::new, |patterns| patterns.join(" "));
    settings.tables.iter().for_each(|table| text.push_str(&format!("; {table}")));
    read_through.iter().for_each(|pattern| text.push_str(&format!("; read through {pattern}")));
    text
}

/// Returns a filter for the keys that no mapped table holds.
pub(crate) fn unmapped_keys(settings: &SinkSettings) -> impl Fn(&[u8]) -> bool + Send + Sync + use<> {
    let maps = settings.tables.clone();
    move |key: &[u8]| !std::str::from_utf8(key).is_ok_and(|key| maps.iter().any(|map| map.matches(key)))
}

/// Returns a function from a key to the position of its first map, or to the number of maps if it has none.
pub(crate) fn table_numbers(settings: &SinkSettings) -> impl Fn(&[u8]) -> usize + Send + Sync + use<> {
    let maps = settings.tables.clone();
    move |key: &[u8]| {
        str::from_utf8(key).ok().and_then(|key| maps.iter().position(|map| map.matches(key))).unwrap_or(maps.len())
    }
}

/// Starts the thread that writes, the one that records its claims, and the one that loads if some keys are read-through.
pub(crate) fn start(
    settings: &SinkSettings,
    facts: &Facts,
    shared: Arc<Shared>,
    receiver: mpsc::Receiver<Job>,
) -> std::io::Result<JoinHandle<()>> {
    let (address, display_name) = (settings.database.clone(), settings.database.to_string());
    let (partitions, wanted) = (facts.placement.slots(), mark_settings(settings, facts.settings.read_through()));
    #[cfg(not(quorate_no_postgres))]
    let (tables, patterns) = (settings.tables.clone(), facts.settings.read_through().to_vec());
    #[cfg(not(quorate_no_postgres))]
    let read_through = CachedKeys {
        patterns,
        bytes_max: facts.settings.limits().value_bytes_max,
        expires_rows: facts.settings.expires_rows(),
    };
    let loader: Option<JoinHandle<()>> = match &address {
        #[cfg(not(quorate_no_postgres))]
        DatabaseAddress::Postgres(address) if !read_through.patterns.is_empty() => {
            let database = Postgres::new((**address).clone(), wanted.clone(), tables.clone());
            let loader = Loader::new(facts, Arc::clone(&shared), database.with_read_through(read_through.clone()));
            Some(scheduler::spawn("loader", move || loader.run())?)
        }
        _ => None,
    };
    #[cfg(not(quorate_no_postgres))]
    let tables: Vec<_> = tables.into_iter().filter(|map| !map.is_within(facts.settings.read_only())).collect();
    let refused_maps = RefusedMaps::new(settings.tables.clone(), facts.settings.read_through().to_vec());
    let keeper = Keeper::new(facts, Arc::clone(&shared));
    let keeper = scheduler::spawn("claims", move || keeper.run())?;
    scheduler::spawn("sink", move || {
        let _guard = shared.panic_guard();
        scheduler::stop_preempting();
        let writer = Writer {
            shared: &shared,
            partitions,
            display_name,
            receiver,
            failures_in_a_row: 0,
            is_open: false,
            claimed: FlatSet::new(),
            verify_at: None,
            refused_maps,
        };
        match address {
            #[cfg(not(quorate_no_postgres))]
            DatabaseAddress::Postgres(address) => {
                writer.run(&mut Postgres::new(*address, wanted, tables).with_read_through(read_through));
            }
            DatabaseAddress::Redb(path) => writer.run(&mut Redb::new(path, wanted)),
        }
        // Their own guards have reported any panic.
        loader.into_iter().chain([keeper]).for_each(|thread| _ = thread.join());
    })
}

struct Writer<'a> {
    shared: &'a Shared,
    partitions: SlotMap,
    /// The database's address without its password.
    display_name: String,
    receiver: mpsc::Receiver<Job>,
    failures_in_a_row: u32,
    is_open: bool,
    /// Groups claimed on this connection. Earlier claims are void: the database may have lost commits in between.
    claimed: FlatSet<GroupId>,
    /// When to read the marks back; `None` before the first connection.
    verify_at: Option<Instant>,
    refused_maps: RefusedMaps,
}

impl Writer<'_> {
    fn run(mut self, database: &mut dyn Database) {
        let mut history = None;
        while let Some(jobs) = self.next_requests() {
            while !self.is_open {
                match self.open(database, &mut history) {
                    Ok(()) => (self.is_open, self.verify_at) = (true, Some(clock::now())),
                    Err(why) => self.record_failure(why),
                }
                if !self.sink_queue().wait_while_paused() {
                    return;
                }
            }
            let is_idle = jobs.is_empty();
            let (mut requests, mut pages) = (Vec::new(), Vec::new());
            for job in jobs {
                match job {
                    Job::Ask(request, _) if request.batch().is_some() && !self.claimed.contains(&request.ask.group) => {
                        self.post(&request, Answer::Failed, Vec::new());
                    }
                    Job::Ask(mut request, large) => match large.fill(&mut request.ask) {
                        Ok(()) => requests.push(*request),
                        Err(_) => self.post(&request, Answer::Fenced, Vec::new()),
                    },
                    Job::Read(cpu, page) => pages.push((cpu, page)),
                }
            }
            if !requests.is_empty() {
                match database.answer(&requests) {
                    Ok(done) => {
                        database.expires_rows().inspect(|is_on| self.sink_queue().claims.set_expires_rows(*is_on));
                        self.complete(&requests, done);
                    }
                    Err(why) => {
                        self.record_failure(why);
                        requests.iter().for_each(|request| self.post(request, Answer::Failed, Vec::new()));
                    }
                }
            }
            self.shared.exchange.wake_cpus();
            self.read_pages(database, &pages);
            if self.is_open && self.is_verification_due() {
                self.verify(database);
            }
            // A node with nothing to write has no other way to learn that the database is back.
            if self.is_open && is_idle {
                self.record_success();
            }
        }
    }

    /// Connects. The first time it also checks the maps, so that no group serves before it knows which writes to refuse.
    fn open(&mut self, database: &mut dyn Database, history: &mut Option<u64>) -> Result<(), String> {
        let known = history.map_or_else(|| read_history(self.shared), Ok)?;
        database.open(*history.insert(known), self.partitions)?;
        if self.verify_at.is_none() { self.check_maps(database) } else { Ok(()) }
    }

    fn check_maps(&mut self, database: &mut dyn Database) -> Result<(), String> {
        let findings = database.check_maps()?;
        if let Some(keys) = self.refused_maps.update(&findings.maps) {
            post_to_all(self.shared, &SinkMessage::Unwritable(keys));
        }
        self.sink_queue().record_findings(findings);
        Ok(())
    }

    fn is_verification_due(&self) -> bool {
        self.verify_at.is_some_and(|at| at <= clock::now())
    }

    /// Sends the database's records to the CPUs, which claim a group again if its record is not as they left it.
    fn verify(&mut self, database: &mut dyn Database) {
        let records = match database.records(&self.claimed) {
            Ok(records) => Arc::new(records.into_iter().collect()),
            Err(why) => return self.record_failure(why),
        };
        if !self.claimed.is_empty()
            && let Err(why) = database.purge(self.shared.cluster_time.refresh().1)
        {
            return self.record_failure(why);
        }
        let Retries { keys, count, why } = match database.retries() {
            Ok(retries) => retries,
            Err(why) => return self.record_failure(why),
        };
        self.sink_queue().record_set_aside(count, why);
        if let Err(why) = self.check_maps(database) {
            return self.record_failure(why);
        }
        for (cpu, group, key) in keys {
            self.shared.exchange.post_sink_message(cpu, SinkMessage::Again { group, key });
        }
        self.verify_at = Some(clock::now().saturating_add(VERIFY_EVERY));
        post_to_all(self.shared, &SinkMessage::Records(records));
    }

    /// Returns the next requests, or none if only a verification is due; `None` when the node stops.
    fn next_requests(&mut self) -> Option<Vec<Job>> {
        let first = loop {
            self.retry_refused();
            match self.receiver.recv_timeout(POLL_EVERY) {
                Ok(job) => break Some(job),
                Err(mpsc::RecvTimeoutError::Timeout) if self.is_verification_due() => break None,
                Err(mpsc::RecvTimeoutError::Timeout) if !self.sink_queue().is_closed() => {}
                Err(_) => return None,
            }
        };
        // A transaction may have timed out for its size.
        let count = REQUESTS_MAX >> (3 * self.failures_in_a_row.min(2));
        self.sink_queue()
            .wait_while_paused()
            .then(|| first.into_iter().chain(self.receiver.try_iter()).take(count).collect())
    }

    fn retry_refused(&self) {
        let due = self.sink_queue().take_due_retries(clock::now());
        if !due.is_empty() {
            for Refused { cpu, group, key, .. } in due {
                self.shared.exchange.post_sink_message(cpu, SinkMessage::Again { group, key });
            }
            self.shared.exchange.wake_cpus();
        }
    }

    fn sink_queue(&self) -> &SinkQueue {
        sink_queue(self.shared)
    }

    /// Marks the connection as broken, and waits before the next attempt.
    fn record_failure(&mut self, why: String) {
        self.is_open = false;
        self.claimed.clear();
        let [first, last] = RETRY_AFTER;
        let wait = first.saturating_mul(1 << self.failures_in_a_row.min(16)).min(last);
        if self.failures_in_a_row == 0 {
            tracing::warn!(
                database = self.display_name,
                why,
                "cannot write to the database; changes are kept and will be retried"
            );
        }
        self.failures_in_a_row += 1;
        self.sink_queue().back_off(why, wait);
    }

    fn record_success(&mut self) {
        if core::mem::take(&mut self.failures_in_a_row) > 0 {
            tracing::info!(database = self.display_name, "the database is available again");
        }
        self.sink_queue().record_connected();
    }

    fn complete(&mut self, requests: &[Request], done: Done) {
        // Claims can succeed while every write fails, so they do not end the backoff.
        let written = requests.iter().zip(&done.answers).filter(|(_, answer)| **answer == Answer::Written);
        let rows = done.rows + written.map(|(request, _)| report_audit(&request.guard)).sum::<u64>();
        let has_refusals = done.refused.iter().any(|(index, ..)| done.answers[*index] == Answer::Written);
        if self.failures_in_a_row == 0 || rows > 0 || has_refusals {
            self.record_success();
        }
        let refused = self.sink_queue().record_commit(requests, rows, done.refused);
        for (index, ((request, answer), refused)) in requests.iter().zip(done.answers).zip(refused).enumerate() {
            if let Answer::Claimed { .. } = answer {
                self.claimed.insert(request.ask.group);
            }
            if done.unrelated.contains(&index) {
                let Ask { group, number, .. } = request.ask;
                self.shared.exchange.post_sink_message(request.cpu, SinkMessage::Unrelated { group, number });
            } else {
                self.post(request, answer, refused);
            }
        }
    }

    fn post(&self, request: &Request, answer: Answer, refused: Vec<sink::Refused>) {
        let Ask { group, number, .. } = request.ask;
        let at = request.batch().map_or(LogIndex(0), |batch| batch.at);
        self.shared.exchange.post_sink_message(request.cpu, SinkMessage::Answer { group, number, answer, refused, at });
    }
}

/// Returns the id that tells this cluster's rows from others; the first node that needs one draws it.
fn read_history(shared: &Shared) -> Result<u64, String> {
    let drawn = format!("{:016x}", random_id().map_err(|error| error.to_string())?);
    let value = core_keys::get_or_insert(shared, HISTORY_KEY, drawn.as_bytes())?;
    let history = str::from_utf8(&value).ok().and_then(|text| u64::from_str_radix(text, 16).ok());
    history.ok_or_else(|| core_keys::unreadable(HISTORY_KEY))
}

fn sink_queue(shared: &Shared) -> &SinkQueue {
    shared.sink_queue.as_ref().expect("this thread runs for it")
}

fn post_to_all(shared: &Shared, message: &SinkMessage) {
    for cpu in (0..).map(CpuId).take(shared.all_counters().count()) {
        shared.exchange.post_sink_message(cpu, message.clone());
    }
    shared.exchange.wake_cpus();
}

/// Logs the gaps of a batch that was written, and returns the number of its transitions.
fn report_audit(guard: &Guard) -> u64 {
    for gap in guard.gaps().filter(|gap| gap.has_transitions) {
        tracing::warn!(
            group = gap.group.0,
            first = gap.first.0,
            last = gap.last.0,
            "transitions left the log before the database had them; transition_gaps lists these entries"
        );
    }
    guard.transitions().count() as u64
}

/// How often an idle thread checks whether the node has stopped.
const POLL_EVERY: Duration = Duration::from_millis(200);
