//! The queue from the CPUs to the sink thread, and the status that both report.

use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc;

use parking_lot::{Condvar, Mutex};
use quorate_engine::ids::{CpuId, GroupId, NodeId};
use quorate_engine::sink::{Ask, Batch, Guard, LargeValues, Progress, Question, Row};
use quorate_engine::slots::SlotRange;
use quorate_engine::time::Instant;

/// The sink's request queue and shared status.
#[derive(Debug)]
pub(crate) struct Outlet {
    wishes: mpsc::Sender<Wish>,
    pub(crate) board: Mutex<Board>,
    /// How far the groups of each CPU are, as it has said last.
    pub(crate) progress: Vec<Mutex<CpuProgress>>,
    /// Why loads have stopped since they were last started.
    halts: Mutex<BTreeMap<GroupId, Halt>>,
    /// How many groups were loaded from an unfinished copy.
    pub(crate) partial: Mutex<u64>,
    /// Rung when a pause is over, or the node ends.
    pub(crate) changed: Condvar,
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

/// What a CPU wants of the database.
#[derive(Debug)]
pub(crate) enum Wish {
    /// Execute a claim or a batch.
    Ask(Request, LargeValues),
    /// Rows of a group.
    Read(CpuId, Page),
}

/// Rows that are to be loaded.
#[derive(Clone, Debug)]
pub(crate) struct Page {
    pub(crate) group: GroupId,
    pub(crate) slots: SlotRange,
    /// The one behind which they begin; none for the first ones.
    pub(crate) after: Option<Row>,
    /// Whether there are some that are older than the loss; if not, others are told so.
    pub(crate) is_old: bool,
    /// Who loads them, after which loss, and who holds the group now.
    pub(crate) node: NodeId,
    pub(crate) loss_gen: u64,
    pub(crate) members: Vec<NodeId>,
}

/// The status and counters of the sink.
#[derive(Clone, Debug)]
pub(crate) struct Board {
    pub(crate) state: State,
    pub(crate) is_paused: bool,
    pub(crate) is_over: bool,
    /// Transactions that were committed, and rows written in them.
    pub(crate) transactions: u64,
    pub(crate) rows: u64,
    /// How often it has failed.
    pub(crate) failures: u64,
    pub(crate) refused: VecDeque<Refused>,
    pub(crate) refused_count: u64,
}

/// Whether the database answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// Nothing was asked yet.
    Idle,
    Connected,
    Failing {
        since: Instant,
        why: String,
    },
}

/// A row that the database does not take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refused {
    pub(crate) cpu: CpuId,
    pub(crate) group: GroupId,
    pub(crate) key: Vec<u8>,
    /// In the words of the database.
    pub(crate) why: String,
    /// How often it was tried again, and when it is next: a row that it needs may have come since.
    pub(crate) tries: usize,
    pub(crate) again_at: Option<Instant>,
    /// Whether it is being tried again just now.
    pub(crate) is_tried: bool,
}

impl Outlet {
    /// Creates the outlet and the receiver for the sink thread.
    pub(crate) fn new(cpu_count: u16) -> (Self, mpsc::Receiver<Wish>) {
        let (wishes, wished) = mpsc::channel();
        let board = Board {
            state: State::Idle,
            is_paused: false,
            is_over: false,
            transactions: 0,
            rows: 0,
            failures: 0,
            refused: VecDeque::new(),
            refused_count: 0,
        };
        // A CPU that has not reported yet must not look finished.
        let unknown = |_| Mutex::new(CpuProgress { groups: Vec::new(), unrestored: 1, loaded: 0, rewritten: 0 });
        let (progress, halts) = ((0..cpu_count).map(unknown).collect(), Mutex::default());
        (
            Self {
                wishes,
                board: Mutex::new(board),
                progress,
                halts,
                partial: Mutex::default(),
                changed: Condvar::new(),
            },
            wished,
        )
    }

    /// Queues a claim or a batch.
    pub(crate) fn ask(&self, cpu: CpuId, (ask, large): (Ask, LargeValues), guard: Guard) {
        // The thread is there for as long as CPUs are.
        let _ = self.wishes.send(Wish::Ask(Request { cpu, ask, guard }, large));
    }

    /// Queues a page read.
    pub(crate) fn read(&self, cpu: CpuId, page: Page) {
        let _ = self.wishes.send(Wish::Read(cpu, page));
    }

    /// Returns the current status.
    pub(crate) fn board(&self) -> Board {
        self.board.lock().clone()
    }

    /// Returns how far the database is with the groups that are written from this node, as of some milliseconds ago.
    pub(crate) fn progress(&self) -> Vec<Progress> {
        self.progress.iter().flat_map(|of_cpu| of_cpu.lock().groups.clone()).collect()
    }

    /// Sums a figure over all CPUs.
    pub(crate) fn sum(&self, figure: fn(&CpuProgress) -> u64) -> u64 {
        self.progress.iter().map(|of_cpu| figure(&of_cpu.lock())).sum()
    }

    pub(crate) fn record_halt(&self, group: GroupId, halt: Halt) {
        self.halts.lock().insert(group, halt);
    }

    pub(crate) fn partial_count(&self) -> u64 {
        *self.partial.lock()
    }

    pub(crate) fn clear_halts(&self) {
        self.halts.lock().clear();
    }

    /// Returns why a load has stopped, failures first.
    pub(crate) fn halt(&self) -> Option<(GroupId, Halt)> {
        let halts = self.halts.lock();
        let worst = halts.iter().min_by_key(|(_, halt)| matches!(halt, Halt::Retry(_)));
        worst.map(|(group, halt)| (*group, halt.clone()))
    }

    /// Says how far the groups of a CPU are.
    pub(crate) fn set_progress(&self, cpu: CpuId, progress: CpuProgress) {
        *self.progress[usize::from(cpu.0)].lock() = progress;
    }

    /// Pauses or resumes the sink.
    pub(crate) fn pause(&self, is_paused: bool) {
        self.board.lock().is_paused = is_paused;
        self.changed.notify_all();
    }

    /// Takes the refused rows that are remembered.
    pub(crate) fn take_refused(&self) -> VecDeque<Refused> {
        core::mem::take(&mut self.board.lock().refused)
    }

    /// Ends the thread, as soon as its transaction is over.
    pub(crate) fn end(&self) {
        self.board.lock().is_over = true;
        self.changed.notify_all();
    }

    /// Whether nothing can be written just now.
    pub(crate) fn is_stuck(&self) -> bool {
        let board = self.board.lock();
        board.is_paused || matches!(board.state, State::Failing { .. })
    }

    /// Returns why the database has not got something that waits for it.
    pub(crate) fn reason(&self) -> String {
        let board = self.board.lock();
        match &board.state {
            _ if board.is_paused => String::from("the sink is paused; run SINK RESUME"),
            State::Failing { why, .. } => why.clone(),
            State::Idle | State::Connected => String::from("the database has not answered yet"),
        }
    }
}

/// Why the load of a group has stopped. `SINK LOAD` starts it again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Halt {
    /// Another attempt may succeed as it is.
    Retry(String),
    /// An operator has to act first.
    Failed(String),
}
