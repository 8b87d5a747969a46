//! The queue from the CPUs to the sink thread, and the status that both report.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::mpsc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{CpuId, GroupId, LogIndex, NodeId};
use quorate_engine::sink::{self, Ask, Batch, Guard, LargeValues, Progress, Question, Row};
use quorate_engine::slots::SlotRange;
use quorate_engine::time::Instant;

use super::claim_board::ClaimBoard;
use super::load_queue::LoadQueue;
use crate::config::table_map::TableMap;
use crate::io::clock;

/// The delays between automatic retries of a refused row.
const RETRY_AFTER: [Duration; 4] =
    [Duration::from_secs(1), Duration::from_secs(4), Duration::from_secs(16), Duration::from_secs(64)];
/// Refused rows that are remembered, to be written again: some 20 MiB. If there are more, the oldest are forgotten.
const REFUSED_MAX: usize = 64 << 10;
/// A longer lag is reported as trouble.
const LAG_MAX: Duration = Duration::from_secs(30);
const PAUSED: &str = "the sink is paused; run SINK RESUME";

/// The sink's request queue and shared status.
#[derive(Debug)]
pub(crate) struct SinkQueue {
    jobs: mpsc::Sender<Job>,
    pub(crate) loads: LoadQueue,
    pub(crate) claims: ClaimBoard,
    board: Mutex<SinkStatus>,
    /// The latest report of each CPU.
    progress: Vec<Mutex<CpuProgress>>,
    lags: Vec<Mutex<Vec<Lag>>>,
    /// Why loads have stopped since they were last started.
    halts: Mutex<FlatMap<GroupId, LoadHalt>>,
    /// How many groups were loaded from an unfinished copy.
    partial: Mutex<u64>,
    /// Notified when a pause ends or the node stops.
    changed: Condvar,
}

/// What one CPU reports about its groups.
#[derive(Debug)]
pub(crate) struct CpuProgress {
    pub(crate) groups: Vec<Progress>,
    /// Groups for which the database may hold rows that this node has yet to load.
    pub(crate) unrestored: u64,
    /// Pages that were loaded.
    pub(crate) loaded: u64,
    /// Batches written for groups that are being copied to the database in full.
    pub(crate) rewritten: u64,
    /// Keys that batches have left out because they hold collections.
    pub(crate) skipped: u64,
}

/// An entry that the database lacks, and when a CPU first reported it.
#[derive(Clone, Copy, Debug)]
struct Lag {
    group: GroupId,
    entry: LogIndex,
    since: Instant,
}

/// A claim or a batch.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) cpu: CpuId,
    pub(crate) ask: Ask,
    pub(crate) guard: Guard,
}

impl Request {
    pub(crate) fn batch(&self) -> Option<&Batch> {
        if let Question::Write(batch) = &self.ask.what { Some(batch) } else { None }
    }
}

/// Work for the sink thread.
#[derive(Debug)]
pub(crate) enum Job {
    /// Execute a claim or a batch.
    Ask(Box<Request>, LargeValues),
    /// Read rows of a group.
    Read(CpuId, Page),
}

/// Rows that are to be loaded.
#[derive(Clone, Debug)]
pub(crate) struct Page {
    pub(crate) group: GroupId,
    pub(crate) slots: SlotRange,
    /// The last row of the previous page.
    pub(crate) after: Option<Row>,
    /// Whether the database has rows from before the loss. If not, the job only reports that to the other nodes.
    pub(crate) is_old: bool,
    /// The loading node, the loss that it recovers from, and the group's members.
    pub(crate) node: NodeId,
    pub(crate) loss_gen: u64,
    pub(crate) members: Vec<NodeId>,
}

/// The status and counters of the sink.
#[derive(Clone, Debug, Default)]
pub(crate) struct SinkStatus {
    pub(crate) state: State,
    pub(crate) is_paused: bool,
    is_closed: bool,
    /// Transactions that were committed, and rows written in them.
    pub(crate) transactions: u64,
    pub(crate) rows: u64,
    pub(crate) failures: u64,
    pub(crate) refused: VecDeque<Refused>,
    pub(crate) refused_count: u64,
    /// How many rows are set aside now, and why one of them is.
    pub(crate) set_aside_count: u64,
    pub(crate) set_aside_why: String,
    /// How many keys were set aside when their groups were loaded.
    stale_count: u64,
    pub(crate) findings: Findings,
}

/// What the last check has found out about the tables.
#[derive(Clone, Debug, Default)]
pub(crate) struct Findings {
    /// The maps that have been checked.
    pub(crate) maps: Vec<MapVerdict>,
    /// Which writes to the maps that are not refused will fail, or may be lost. Each text names its map or table.
    pub(crate) warnings: Vec<String>,
}

impl Findings {
    pub(crate) fn refusals(&self) -> impl Iterator<Item = String> {
        self.maps.iter().filter_map(MapVerdict::describe_refusal)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct MapVerdict {
    pub(crate) map: TableMap,
    /// Why the map cannot be written at all.
    pub(crate) refusal: Option<String>,
    /// Whether the role can read the table and its mapped columns.
    pub(crate) has_table: bool,
}

impl MapVerdict {
    pub(crate) fn describe_refusal(&self) -> Option<String> {
        self.refusal.as_ref().map(|why| format!("{}: {why}", self.map))
    }
}

/// Whether the database answers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum State {
    /// No request has been made yet.
    #[default]
    Idle,
    Connected,
    Failing {
        since: Instant,
        why: String,
    },
}

/// A row that the database has refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refused {
    pub(crate) cpu: CpuId,
    pub(crate) group: GroupId,
    pub(crate) key: Vec<u8>,
    /// The database's error message.
    pub(crate) why: String,
    /// Retries so far. A row that it references may arrive later.
    tries: usize,
    retry_at: Option<Instant>,
    is_retrying: bool,
}

impl SinkQueue {
    /// Creates the queue and the receiver for the sink thread.
    pub(crate) fn new(cpu_count: u16) -> (Self, mpsc::Receiver<Job>) {
        let (jobs, receiver) = mpsc::channel();
        // A CPU that has not reported yet must not look finished.
        let unknown =
            |_| Mutex::new(CpuProgress { groups: Vec::new(), unrestored: 1, loaded: 0, rewritten: 0, skipped: 0 });
        let progress = (0..cpu_count).map(unknown).collect();
        let (loads, board, halts, partial, changed) = Default::default();
        let lags = (0..cpu_count).map(|_| Mutex::default()).collect();
        let claims = ClaimBoard::new(cpu_count);
        (Self { jobs, loads, claims, board, progress, lags, halts, partial, changed }, receiver)
    }

    /// Queues a claim or a batch.
    pub(crate) fn ask(&self, cpu: CpuId, (ask, large): (Ask, LargeValues), guard: Guard) {
        // The sink thread outlives the CPUs.
        let _ = self.jobs.send(Job::Ask(Box::new(Request { cpu, ask, guard }), large));
    }

    /// Queues a page read.
    pub(crate) fn read(&self, cpu: CpuId, page: Page) {
        // The sink thread outlives the CPUs.
        let _ = self.jobs.send(Job::Read(cpu, page));
    }

    pub(crate) fn board(&self) -> SinkStatus {
        self.board.lock().clone()
    }

    /// Returns the last reported progress of the groups that this node writes.
    pub(crate) fn progress(&self) -> Vec<Progress> {
        self.progress.iter().flat_map(|of_cpu| of_cpu.lock().groups.clone()).collect()
    }

    /// Sums a figure over all CPUs.
    pub(crate) fn sum(&self, figure: fn(&CpuProgress) -> u64) -> u64 {
        self.progress.iter().map(|of_cpu| figure(&of_cpu.lock())).sum()
    }

    pub(crate) fn record_halt(&self, group: GroupId, halt: LoadHalt) {
        self.halts.lock().insert(group, halt);
    }

    pub(crate) fn partial_count(&self) -> u64 {
        *self.partial.lock()
    }

    pub(crate) fn stale_count(&self) -> u64 {
        self.board.lock().stale_count
    }

    pub(crate) fn clear_halts(&self) {
        self.halts.lock().clear();
    }

    /// Returns why a load has stopped, failures first.
    pub(crate) fn halt(&self) -> Option<(GroupId, LoadHalt)> {
        let halts = self.halts.lock();
        let worst = halts.iter().min_by_key(|(_, halt)| matches!(halt, LoadHalt::Retry(_)));
        worst.map(|(group, halt)| (*group, halt.clone()))
    }

    pub(crate) fn set_progress(&self, cpu: CpuId, progress: CpuProgress) {
        let mut lags = self.lags[usize::from(cpu.0)].lock();
        let earlier = core::mem::take(&mut *lags);
        for one in progress.groups.iter().filter(|one| one.through < one.seen) {
            let known = earlier.iter().find(|lag| lag.group == one.group && one.through < lag.entry).copied();
            lags.push(known.unwrap_or_else(|| Lag { group: one.group, entry: one.seen, since: clock::now() }));
        }
        *self.progress[usize::from(cpu.0)].lock() = progress;
    }

    /// Returns how long the database has lacked some entry, at least.
    pub(crate) fn lag(&self) -> Duration {
        let oldest = self.lags.iter().filter_map(|lags| lags.lock().iter().map(|lag| lag.since).min()).min();
        oldest.map_or(Duration::ZERO, |since| clock::now().since(since))
    }

    /// Returns what an operator should know. It leaves out the database's messages, which may quote keys and values.
    pub(crate) fn trouble(&self) -> Option<String> {
        let lag = self.lag();
        let board = self.board.lock();
        let what = match board.state {
            _ if board.is_paused => return Some(String::from(PAUSED)),
            State::Failing { since, .. } => format!("has been failing for {} s", clock::now().since(since).as_secs()),
            _ if lag > LAG_MAX => format!("is {} s behind", lag.as_secs()),
            _ if board.set_aside_count > 0 => format!("has rows set aside: {}", board.set_aside_count),
            _ if board.findings.refusals().next().is_some() => String::from("refuses a table map"),
            State::Idle | State::Connected => return None,
        };
        Some(format!("the sink {what}; see SINK STATUS"))
    }

    /// Pauses or resumes the sink.
    pub(crate) fn pause(&self, is_paused: bool) {
        self.board.lock().is_paused = is_paused;
        self.changed.notify_all();
    }

    pub(crate) fn take_refused(&self) -> VecDeque<Refused> {
        core::mem::take(&mut self.board.lock().refused)
    }

    /// Ends the thread, as soon as its transaction is over.
    pub(crate) fn end(&self) {
        self.board.lock().is_closed = true;
        self.claims.wake();
        self.changed.notify_all();
    }

    /// Whether nothing can be written just now.
    pub(crate) fn is_stuck(&self) -> bool {
        let board = self.board.lock();
        board.is_paused || matches!(board.state, State::Failing { .. })
    }

    /// Returns the error for loads while the sink is paused.
    pub(crate) fn pause_reason(&self) -> Option<String> {
        self.board.lock().is_paused.then(|| String::from(PAUSED))
    }

    /// Returns why a write has not reached the database.
    pub(crate) fn reason(&self) -> String {
        let board = self.board.lock();
        match &board.state {
            _ if board.is_paused => String::from(PAUSED),
            State::Failing { why, .. } => why.clone(),
            _ if board.set_aside_count > 0 => String::from("some rows are locked or forbidden, and set aside"),
            State::Idle | State::Connected => String::from("the database has not answered yet"),
        }
    }
}

/// For the sink thread.
impl SinkQueue {
    pub(crate) fn is_closed(&self) -> bool {
        self.board.lock().is_closed
    }

    /// Returns whether the node is still running.
    pub(crate) fn wait_while_paused(&self) -> bool {
        let mut board = self.board.lock();
        self.changed.wait_while(&mut board, |board| board.is_paused && !board.is_closed);
        !board.is_closed
    }

    /// Records a failure, and waits before the next attempt.
    pub(crate) fn back_off(&self, why: String, wait: Duration) {
        let mut board = self.board.lock();
        board.failures += 1;
        let since = if let State::Failing { since, .. } = board.state { since } else { clock::now() };
        board.state = State::Failing { since, why };
        if !board.is_closed {
            self.changed.wait_for(&mut board, wait);
        }
    }

    pub(crate) fn record_connected(&self) {
        self.board.lock().state = State::Connected;
    }

    pub(crate) fn record_set_aside(&self, count: u64, why: String) {
        let mut board = self.board.lock();
        if board.set_aside_count == 0 && count > 0 {
            tracing::warn!(count, why, "rows are set aside and will be retried; quorate.set_aside lists them");
        }
        (board.set_aside_count, board.set_aside_why) = (count, why);
    }

    /// Logs the findings that are new.
    pub(crate) fn record_findings(&self, findings: Findings) {
        let known = &mut self.board.lock().findings;
        for why in findings.refusals().filter(|why| known.refusals().all(|it| it != *why)) {
            tracing::error!(why, "a table map is refused, because it cannot be written");
        }
        for why in findings.warnings.iter().filter(|why| !known.warnings.contains(why)) {
            tracing::warn!(why, "a table of the sink cannot take or keep every write");
        }
        *known = findings;
    }

    pub(crate) fn record_stale(&self, count: u64) {
        self.board.lock().stale_count += count;
    }

    pub(crate) fn record_partial(&self) {
        *self.partial.lock() += 1;
    }

    /// Counts a transaction and schedules retries. Returns the refused rows of each request.
    pub(crate) fn record_commit(
        &self,
        requests: &[Request],
        rows: u64,
        rejected: Vec<RefusedRow>,
    ) -> Vec<Vec<sink::Refused>> {
        let mut refused: Vec<Vec<sink::Refused>> = requests.iter().map(|_| Vec::new()).collect();
        let mut board = self.board.lock();
        board.state = State::Connected;
        board.transactions += 1;
        board.rows += rows;
        let mut known = forget_written(&mut board.refused, requests);
        for (index, key, why) in rejected {
            if why.starts_with(sink::SET_ASIDE) {
                refused[index].push(sink::Refused { key, why });
                continue;
            }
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
            refused[index].push(sink::Refused { key: key.clone(), why: why.clone() });
            let retry_at = RETRY_AFTER.get(tries).map(|after| clock::now().saturating_add(*after));
            let (cpu, group) = (requests[index].cpu, requests[index].ask.group);
            board.refused.push_back(Refused { cpu, group, key, why, tries, retry_at, is_retrying: false });
        }
        refused
    }

    pub(crate) fn take_due_retries(&self, now: Instant) -> Vec<Refused> {
        let mut due = Vec::new();
        for row in self.board.lock().refused.iter_mut().filter(|row| row.retry_at.is_some_and(|at| at <= now)) {
            (row.retry_at, row.is_retrying) = (None, true);
            due.push(row.clone());
        }
        due
    }
}

/// The index of the request, the key, and the database's reason.
pub(crate) type RefusedRow = (usize, Vec<u8>, String);

/// Why the load of a group has stopped. `SINK LOAD` starts it again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LoadHalt {
    /// Another attempt may succeed as it is.
    Retry(String),
    /// An operator has to act first.
    Failed(String),
}

/// Removes the refused rows that `requests` rewrite. Returns the retry counts of those that have not changed.
fn forget_written(refused: &mut VecDeque<Refused>, requests: &[Request]) -> HashMap<Vec<u8>, usize> {
    if refused.is_empty() {
        return HashMap::new();
    }
    let batches = requests.iter().filter_map(Request::batch);
    let written: HashSet<&[u8]> = batches.flat_map(|batch| &batch.rows).map(|row| &row.key[..]).collect();
    let mut known = HashMap::new();
    refused.retain(|row| {
        let is_written = written.contains(&row.key[..]);
        if is_written && (row.is_retrying || row.why.starts_with(sink::BLOCKED)) {
            known.insert(row.key.clone(), row.tries);
        }
        !is_written
    });
    known
}
