//! The thread that writes to a database on behalf of this node's CPUs.
//!
//! [`quorate_engine::sink`] decides what is written and by which node. A slow database delays only requests that ask to
//! wait for it. Requests that arrive during one transaction are batched into the next.
//!
//! # Time and units
//! The node's monotonic clock.
//!
//! # Bounds
//! Each group has one request in flight. A transaction is abandoned after [`WRITE_WITHIN`].
//!
//! # Threads
//! One. CPUs send requests through a channel and receive replies in their mailboxes.

mod copies;
mod postgres;
mod redb;
mod restore;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use quorate_engine::control::operation::{Operation, Outcome};
use quorate_engine::ids::{CpuId, GroupId, LogIndex};
use quorate_engine::sink::{self, Answer, Ask, Kept, Row};
use quorate_engine::slots::{SlotMap, SlotRange};
use quorate_engine::time::Instant;

use crate::config::{DatabaseAddress, SinkSettings};
use crate::io::clock;
use crate::server::context::Shared;
use crate::server::context::exchange::FromDatabase;
use crate::server::context::sink_queue::{Outlet, Refused, Request, State, Wish};
use crate::server::control::store::draw;

use self::redb::Redb;
use copies::Age;
use postgres::Postgres;
pub(crate) use restore::RestoreProgress;

/// The timeout of a query, after which the connection is dropped.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// The same for a transaction that writes: where many keys were deleted at once, it has much to do.
const WRITE_WITHIN: Duration = Duration::from_secs(70);
/// Rows that are read at once.
const PAGE_ROWS_MAX: usize = 512;
/// Requests per transaction.
const ASKS_MAX: usize = 64;
/// How long after it was refused a row is tried again by itself.
const TRY_AGAIN_AFTER: [Duration; 4] =
    [Duration::from_secs(1), Duration::from_secs(4), Duration::from_secs(16), Duration::from_secs(64)];
/// Refused rows that are remembered, to be written again: some 20 MiB. If there are more, the oldest are forgotten.
const REFUSED_MAX: usize = 64 << 10;
/// How long to wait after the first failure; each one after it doubles that, up to the last.
const RETRY_AFTER: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(5)];
/// The key of the consistent core that tells this cluster from all others, and from itself before it was created anew.
const HISTORY_KEY: &str = "quorate:sink";
/// How often the marks are read back, to notice lost commits and a broken connection while groups are idle.
const VERIFY_EVERY: Duration = Duration::from_secs(1);

/// One kind of database.
trait Database {
    /// Connects, and makes what is needed there.
    fn open(&mut self, history: u64, partitions: SlotMap) -> Result<(), String>;

    /// Executes all requests in one transaction. After an error the outcome is unknown, and the database must be
    /// reopened.
    fn answer(&mut self, requests: &[Request]) -> Result<Done, String>;

    /// Returns the records of these groups.
    fn records(&mut self, groups: &BTreeSet<GroupId>) -> Result<BTreeMap<GroupId, Kept>, String>;

    /// Returns up to [`PAGE_ROWS_MAX`] rows of some slots behind `after`, in the order of slot and key.
    fn read(&mut self, slots: SlotRange, after: Option<&Row>) -> Result<Vec<Row>, String>;

    /// Whether a full copy of the group was begun and not finished, or the rows here may be only those of some of its successors.
    fn is_partial(&mut self, group: GroupId, slots: SlotRange) -> Result<bool, String>;

    /// Returns how old the rows of a group are, if other nodes have copies of their own; `None`: all write to this one.
    fn age(&self, group: GroupId, slots: SlotRange) -> Result<Option<Age>, String>;
}

/// What came of a transaction.
#[derive(Debug)]
struct Done {
    /// In the order of the questions.
    answers: Vec<Answer>,
    rows: u64,
    refused: Vec<RefusedRow>,
}

/// The index of the request, the key, and the database's reason.
type RefusedRow = (usize, Vec<u8>, String);

/// Whether a database can be written to and holds rows already, so that a new cluster has to be told what is to become of them.
///
/// # Errors
/// What is wrong with the address, or what the database says.
pub(crate) fn is_taken(address: &str) -> Result<bool, String> {
    match DatabaseAddress::parse(address)? {
        DatabaseAddress::Postgres(address) => Postgres::new(*address, String::new(), Vec::new()).is_taken(),
        DatabaseAddress::Redb(path) => Ok(path.exists()),
    }
}

/// Returns the strings that a PostgreSQL database has under some keys.
///
/// # Errors
/// What is wrong with the address, or what the database says.
pub(crate) fn values(address: &str, keys: &[&str]) -> Result<BTreeMap<String, String>, String> {
    match DatabaseAddress::parse(address)? {
        DatabaseAddress::Postgres(address) => Postgres::new(*address, String::new(), Vec::new()).values(keys),
        DatabaseAddress::Redb(path) => {
            Err(format!("{} is locked by its node; use a PostgreSQL database", path.display()))
        }
    }
}

/// Starts the thread that writes.
pub(crate) fn start(
    settings: &SinkSettings,
    partitions: SlotMap,
    shared: Arc<Shared>,
    wished: mpsc::Receiver<Wish>,
) -> std::io::Result<JoinHandle<()>> {
    let (address, shown) = (settings.database.clone(), settings.database.to_string());
    let mut wanted = settings.keys.as_ref().map_or_else(String::new, |patterns| patterns.join(" "));
    let tables = settings.tables.clone();
    // With other tables, all rows are written once more.
    tables.iter().for_each(|table| wanted.push_str(&format!("; {table}")));
    std::thread::Builder::new().name(String::from("sink")).spawn(move || {
        give_way();
        let writer = Writer {
            shared: &shared,
            partitions,
            shown,
            wished,
            failures_in_a_row: 0,
            is_open: false,
            claimed: BTreeSet::new(),
            verify_at: None,
        };
        match address {
            DatabaseAddress::Postgres(address) => writer.run(&mut Postgres::new(*address, wanted, tables)),
            DatabaseAddress::Redb(path) => writer.run(&mut Redb::new(path, wanted)),
        }
    })
}

/// Gives this thread the lowest priority. With few processors it would otherwise delay traffic between nodes.
fn give_way() {
    // Counted by thread on Linux.
    if let Err(error) = rustix::process::nice(19) {
        tracing::warn!(%error, "cannot lower the priority of the sink thread; it may delay requests");
    }
}

struct Writer<'a> {
    shared: &'a Shared,
    partitions: SlotMap,
    /// Which database it is, without its password.
    shown: String,
    wished: mpsc::Receiver<Wish>,
    failures_in_a_row: u32,
    is_open: bool,
    /// Groups claimed on this connection. Earlier claims are void: the database may have lost commits in between.
    claimed: BTreeSet<GroupId>,
    /// When to read the marks back; `None` before the first connection.
    verify_at: Option<Instant>,
}

impl Writer<'_> {
    fn run(mut self, database: &mut impl Database) {
        let mut history = None;
        while let Some(wishes) = self.next_requests() {
            while !self.is_open {
                match self.history(&mut history).and_then(|history| database.open(history, self.partitions)) {
                    Ok(()) => (self.is_open, self.verify_at) = (true, Some(clock::now())),
                    Err(why) => self.note_failure(why),
                }
                if !self.wait_while_paused() {
                    return;
                }
            }
            let is_idle = wishes.is_empty();
            let (mut requests, mut pages) = (Vec::new(), Vec::new());
            for wish in wishes {
                match wish {
                    Wish::Ask(request, _)
                        if request.batch().is_some() && !self.claimed.contains(&request.ask.group) =>
                    {
                        self.post(&request, Answer::Failed, Vec::new());
                    }
                    Wish::Ask(mut request, large) => match large.fill(&mut request.ask) {
                        Ok(()) => requests.push(request),
                        Err(_) => self.post(&request, Answer::Fenced, Vec::new()),
                    },
                    Wish::Read(cpu, page) => pages.push((cpu, page)),
                }
            }
            if !requests.is_empty() {
                match database.answer(&requests) {
                    Ok(done) => self.tell(&requests, done),
                    Err(why) => {
                        self.note_failure(why);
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
                self.note_success();
            }
        }
    }

    fn is_verification_due(&self) -> bool {
        self.verify_at.is_some_and(|at| at <= clock::now())
    }

    /// Sends the database's records to the CPUs, which claim a group again if its record is not as they left it.
    fn verify(&mut self, database: &mut impl Database) {
        let records = match database.records(&self.claimed) {
            Ok(records) => Arc::new(records),
            Err(why) => return self.note_failure(why),
        };
        self.verify_at = Some(clock::now().saturating_add(VERIFY_EVERY));
        for cpu in (0..).map(CpuId).take(self.outlet().progress.len()) {
            self.shared.exchange.post_database(cpu, FromDatabase::Records(Arc::clone(&records)));
        }
        self.shared.exchange.wake_cpus();
    }

    /// Returns the next requests, or none if only a verification is due; `None` when the node stops.
    fn next_requests(&mut self) -> Option<Vec<Wish>> {
        let first = loop {
            self.try_refused_again();
            match self.wished.recv_timeout(LOOK_EVERY) {
                Ok(wish) => break Some(wish),
                Err(mpsc::RecvTimeoutError::Timeout) if self.is_verification_due() => break None,
                Err(mpsc::RecvTimeoutError::Timeout) if !self.is_over() => {}
                Err(_) => return None,
            }
        };
        // A transaction may have timed out for its size.
        let count = ASKS_MAX >> (3 * self.failures_in_a_row.min(2));
        self.wait_while_paused().then(|| first.into_iter().chain(self.wished.try_iter()).take(count).collect())
    }

    /// Returns whether the node is still running.
    fn wait_while_paused(&self) -> bool {
        let outlet = self.outlet();
        let mut board = outlet.board.lock();
        while board.is_paused && !board.is_over {
            outlet.changed.wait(&mut board);
        }
        !board.is_over
    }

    /// Has refused rows written again whose time has come.
    fn try_refused_again(&self) {
        let (mut board, now) = (self.outlet().board.lock(), clock::now());
        let mut has_any = false;
        for row in board.refused.iter_mut().filter(|row| row.again_at.is_some_and(|at| at <= now)) {
            (row.again_at, row.is_tried) = (None, true);
            let again = FromDatabase::Again { group: row.group, key: row.key.clone() };
            self.shared.exchange.post_database(row.cpu, again);
            has_any = true;
        }
        if has_any {
            self.shared.exchange.wake_cpus();
        }
    }

    /// Returns the id that tells this cluster's rows from others; the first node that needs one draws it.
    fn history(&self, known: &mut Option<u64>) -> Result<u64, String> {
        loop {
            if let Some(history) = *known {
                return Ok(history);
            }
            if let Some((value, _)) = self.core_value(HISTORY_KEY)? {
                let history = str::from_utf8(&value).ok().and_then(|text| u64::from_str_radix(text, 16).ok());
                let remedy = restore::REMEDY;
                *known = Some(history.ok_or_else(|| format!("the core key {HISTORY_KEY} is unreadable; {remedy}"))?);
                continue;
            }
            let value = format!("{:016x}", draw().map_err(|error| error.to_string())?).into_bytes();
            // On a conflict another node was faster, and its id counts.
            if let Outcome::Refused(refusal) =
                self.ask_core(Operation::Set { key: HISTORY_KEY.into(), value, version: Some(0) })?
                && !refusal.to_string().starts_with("CONFLICT")
            {
                return Err(format!("cannot write the core key {HISTORY_KEY}: {refusal}"));
            }
        }
    }

    /// Returns a value of the consistent core, and its version.
    fn core_value(&self, key: &str) -> Result<Option<(Vec<u8>, u64)>, String> {
        match self.ask_core(Operation::Get { key: key.to_owned() })? {
            Outcome::Value(stored) => Ok(stored.map(|stored| (stored.value, stored.version))),
            other => Err(format!("cannot read the core key {key}: {other:?}")),
        }
    }

    fn ask_core(&self, operation: Operation) -> Result<Outcome, String> {
        let outcome = self.shared.exchange.ask_core(operation, clock::now().saturating_add(ANSWER_WITHIN));
        let unreachable = "the consistent core does not answer; start a majority of its nodes";
        outcome.recv_timeout(ANSWER_WITHIN).map_err(|_| String::from(unreachable))
    }

    fn outlet(&self) -> &Outlet {
        self.shared.outlet.as_ref().expect("this thread runs for it")
    }

    fn is_over(&self) -> bool {
        self.outlet().board.lock().is_over
    }

    /// Says that it has failed, and waits before the next attempt.
    fn note_failure(&mut self, why: String) {
        self.is_open = false;
        self.claimed.clear();
        let [first, last] = RETRY_AFTER;
        let wait = first.saturating_mul(1 << self.failures_in_a_row.min(16)).min(last);
        if self.failures_in_a_row == 0 {
            tracing::warn!(
                database = self.shown,
                why,
                "cannot write to the database; changes are kept and will be retried"
            );
        }
        self.failures_in_a_row += 1;
        let outlet = self.outlet();
        let mut board = outlet.board.lock();
        board.failures += 1;
        let since = if let State::Failing { since, .. } = board.state { since } else { clock::now() };
        board.state = State::Failing { since, why };
        if !board.is_over {
            outlet.changed.wait_for(&mut board, wait);
        }
    }

    fn note_success(&mut self) {
        if core::mem::take(&mut self.failures_in_a_row) > 0 {
            tracing::info!(database = self.shown, "the database is available again");
        }
        self.outlet().board.lock().state = State::Connected;
    }

    fn tell(&mut self, requests: &[Request], done: Done) {
        // Claims can succeed while every write fails, so they do not end the backoff.
        if self.failures_in_a_row == 0 || done.rows > 0 || !done.refused.is_empty() {
            self.note_success();
        }
        let mut refused: Vec<Vec<sink::Refused>> = requests.iter().map(|_| Vec::new()).collect();
        let mut board = self.outlet().board.lock();
        board.state = State::Connected;
        board.transactions += 1;
        board.rows += done.rows;
        let mut known = forget_written(&mut board.refused, requests);
        for (place, key, why) in done.refused {
            let tries = known.remove(&key).map_or(0, |tries| tries + 1);
            if tries == 0 {
                tracing::warn!(key = %key.escape_ascii(), why, "the database refused a row");
                board.refused_count += 1;
            }
            if board.refused.len() == REFUSED_MAX
                && let Some(forgotten) = board.refused.pop_front()
            {
                let key = forgotten.key.escape_ascii();
                tracing::warn!(%key, "too many refused rows to retry; write this key again, or run SINK OVERWRITE");
            }
            refused[place].push(sink::Refused { key: key.clone(), why: why.clone() });
            let again_at = TRY_AGAIN_AFTER.get(tries).map(|after| clock::now().saturating_add(*after));
            let (cpu, group) = (requests[place].cpu, requests[place].ask.group);
            board.refused.push_back(Refused { cpu, group, key, why, tries, again_at, is_tried: false });
        }
        drop(board);
        for ((request, answer), refused) in requests.iter().zip(done.answers).zip(refused) {
            if let Answer::Claimed { .. } = answer {
                self.claimed.insert(request.ask.group);
            }
            self.post(request, answer, refused);
        }
    }

    fn post(&self, request: &Request, answer: Answer, refused: Vec<sink::Refused>) {
        let Ask { group, number, .. } = request.ask;
        let at = request.batch().map_or(LogIndex(0), |batch| batch.at);
        self.shared.exchange.post_database(request.cpu, FromDatabase::Answer { group, number, answer, refused, at });
    }
}

/// Takes the refused rows that were written once more; returns how often those were tried that have not changed since.
fn forget_written(refused: &mut VecDeque<Refused>, requests: &[Request]) -> BTreeMap<Vec<u8>, usize> {
    if refused.is_empty() {
        return BTreeMap::new();
    }
    let batches = requests.iter().filter_map(Request::batch);
    let written: BTreeSet<&[u8]> = batches.flat_map(|batch| &batch.rows).map(|row| &row.key[..]).collect();
    let mut known = BTreeMap::new();
    refused.retain(|row| {
        let is_written = written.contains(&row.key[..]);
        if is_written && row.is_tried {
            known.insert(row.key.clone(), row.tries);
        }
        !is_written
    });
    known
}

/// How often the thread looks whether the node ends, while it has nothing to do.
const LOOK_EVERY: Duration = Duration::from_millis(200);
