//! Communication between a node's control thread and its CPUs.
//!
//! Configuration updates go to every CPU, because each must know all leaders. Engine requests and reports of groups
//! without a quorum go the other way.
//!
//! # Bounds
//! Each direction keeps only the latest entry per group: updates are versioned, and engines repeat their requests. At
//! most `OPERATIONS_MAX` core operations wait; further ones are refused. Unreported events are limited to the journal's
//! capacity; further ones are dropped, which is logged.
//!
//! # Threads
//! Any. A CPU checks one flag per turn. Locks are taken only when there is work, and held briefly.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};

use crossbeam::utils::CachePadded;
use parking_lot::{Mutex, MutexGuard};
use quorate_engine::control::balance::{Cause, LoadReport};
use quorate_engine::control::journal::{EVENTS_MAX, Event, Journal, Recorded};
use quorate_engine::control::operation::{Operation, Outcome};
use quorate_engine::control::record::Ask;
use quorate_engine::control::state::REPORTS_MAX;
use quorate_engine::engine::LoadSample;
use quorate_engine::ids::{CpuId, GroupId, LogIndex, NodeId, ReplicaId};
use quorate_engine::output::Token;
use quorate_engine::quorum::QuorumPolicy;
use quorate_engine::router::GroupNews;
use quorate_engine::sink::{Answer, Kept, Refused, Row};
use quorate_engine::time::Instant;
use tokio::sync::oneshot;

use super::bell::Bell;
use super::census::Census;
use super::declines::Declines;
use super::members::Members;
use super::quorums::QuorumView;
use super::sink_queue::Halt;
use super::tally::{NodeIncarnation, Tally};
use crate::io::transport::Waker;

/// The mailboxes and cluster status that the control thread shares with the CPUs.
#[derive(Debug)]
pub(crate) struct Exchange {
    cpus: Vec<CachePadded<Desk>>,
    asks: Mutex<BTreeMap<GroupId, Ask>>,
    /// What is operations of the core, in the order in which it came.
    operations: Mutex<VecDeque<CoreRequest>>,
    /// What has happened in the cluster, as far as it is known here.
    journal: Mutex<Journal>,
    /// A summary of the journal.
    tally: Mutex<Tally>,
    /// What has happened at this node and the core has not been told yet.
    reports: Mutex<Vec<Event>>,
    pub(crate) declines: Declines,
    pub(crate) quorums: QuorumView,
    /// Wakes the control thread, once it runs.
    pub(crate) waker: OnceLock<Waker>,
    /// What this node has to do with the core, for those who ask.
    core: Mutex<CoreView>,
    /// Set when the control thread is to end.
    is_closed: AtomicBool,
}

/// A node's role in the consistent core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum CorePart {
    /// Not a core node.
    #[default]
    None,
    /// It waits for the other nodes of a core that has agreed on nothing yet.
    Meeting,
    /// It has lost what it had promised, and waits to be taken back.
    Joining,
    /// Most others have lost what they had promised: it waits until it can restore the core.
    Restoring,
    /// It cannot write its store, and does not vote until it can.
    Suspended,
    /// It votes, in this era.
    Voting(u32),
}

impl CorePart {
    /// Returns the word for it.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Meeting => "meeting",
            Self::Joining => "joining",
            Self::Restoring => "restoring",
            Self::Suspended => "suspended",
            Self::Voting(_) => "voting",
        }
    }
}

/// What a node sees of the consistent core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CoreView {
    pub(crate) part: CorePart,
    /// Whether it is connected to a majority of the core nodes, counting itself if it votes.
    pub(crate) reaches_majority: bool,
    /// Which of its nodes leads it, as far as this one knows.
    pub(crate) leader: Option<NodeId>,
    /// What it takes part in, if it votes.
    pub(crate) log: Option<CoreLog>,
    /// What it has said as a node of the core.
    pub(crate) sent: SentCounts,
}

/// How far a node of the consistent core is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CoreLog {
    /// The last round of the consensus that it has promised to take part in.
    pub(crate) round: u32,
    /// How many entries of the log of this era it has applied.
    pub(crate) applied: u64,
    /// Whether it hears more than half of the nodes of the core, itself included: without them nothing changes any more of what
    /// it knows.
    pub(crate) hears_majority: bool,
}

/// Counts of the messages that this process has sent as a core node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SentCounts {
    /// To other nodes of the core, about what is in the log.
    pub(crate) log: u64,
    /// To other nodes of the core, about who leads it: by the clock.
    pub(crate) election: u64,
    /// To nodes, about what was decided.
    pub(crate) updates: u64,
    /// To nodes, about what has happened: many events at once, by the clock.
    pub(crate) events: u64,
}

/// What belongs to one CPU.
#[derive(Debug)]
struct Desk {
    has_mail: AtomicBool,
    mail: Mutex<Mail>,
    /// Groups that are led here and have no quorum.
    without_quorum: Mutex<Vec<GroupId>>,
    load: Mutex<LoadSample>,
    bell: Arc<Bell>,
}

impl Desk {
    /// Has the CPU turn once, even if it sleeps.
    fn ring(&self) {
        if self.bell.doorbell.ring(CONTROL_BIT) {
            self.bell.wake();
        }
    }
}

/// The pending messages for one CPU.
#[derive(Debug, Default)]
pub(crate) struct Mail {
    /// Which run of the node this is.
    pub(crate) run: Option<ReplicaId>,
    /// Who belongs to the cluster, if that has changed.
    pub(crate) members: Option<Arc<Members>>,
    /// N, R, W and zones, if they have changed.
    pub(crate) quorum_policy: Option<QuorumPolicy>,
    /// What was said last of groups.
    pub(crate) groups: BTreeMap<GroupId, GroupNews>,
    /// How operations of this CPU have ended.
    pub(crate) outcomes: Vec<(Token, Outcome)>,
    /// What there is to know of the database.
    pub(crate) database: Vec<FromDatabase>,
    /// Whether there are new events.
    pub(crate) has_events: bool,
    /// Who wants to know how its groups are.
    pub(crate) census: Vec<oneshot::Sender<Census>>,
    /// Requests of in-process handles. Each blocks a thread, which bounds their number.
    pub(crate) calls: Vec<Call>,
}

/// A request of an in-process handle.
#[derive(Debug)]
pub(crate) struct Call {
    /// A request frame of the native protocol.
    pub(crate) frame: Vec<u8>,
    /// Takes the reply frame.
    pub(crate) reply: mpsc::SyncSender<Vec<u8>>,
}

/// A message about the sink, for a CPU.
#[derive(Clone, Debug)]
pub(crate) enum FromDatabase {
    /// It has answered a question of this CPU. `at`: the entry at which refused rows were read.
    Answer { group: GroupId, number: u64, answer: Answer, refused: Vec<Refused>, at: LogIndex },
    /// A row that it has refused is to be written again.
    Again { group: GroupId, key: Vec<u8> },
    /// What it has and the cluster has not may be overwritten.
    Overwrite,
    /// What it has and the cluster has not is to be loaded.
    Load,
    /// Rows of a group that is being loaded, none behind the last one; or why it is not loaded.
    Rows { group: GroupId, rows: Result<Vec<Row>, Halt> },
    /// Its records of the groups that were claimed on the current connection.
    Records(Arc<BTreeMap<GroupId, Kept>>),
}

/// A queued core operation.
#[derive(Debug)]
pub(crate) struct CoreRequest {
    pub(crate) caller: Caller,
    pub(crate) operation: Operation,
    /// When the caller times out with an unknown outcome.
    pub(crate) deadline: Instant,
}

/// The caller of a core operation.
#[derive(Debug)]
pub(crate) enum Caller {
    /// The control thread itself, and it does not need to know how that has ended.
    Control,
    /// A CPU, and by what that knows the request.
    Cpu(CpuId, Token),
    /// Another thread of the node, which waits.
    Thread(mpsc::Sender<Outcome>),
}

/// The bit of a CPU's doorbell that the control thread rings: above those of all CPUs.
const CONTROL_BIT: u32 = 62;
/// Most operations that wait for their turn.
const OPERATIONS_MAX: usize = 256;

impl Exchange {
    pub(crate) fn new(bells: &[Arc<Bell>]) -> Self {
        let desk = |bell: &Arc<Bell>| {
            CachePadded::new(Desk {
                has_mail: AtomicBool::new(false),
                mail: Mutex::default(),
                without_quorum: Mutex::default(),
                load: Mutex::default(),
                bell: Arc::clone(bell),
            })
        };
        Self {
            cpus: bells.iter().map(desk).collect(),
            asks: Mutex::default(),
            operations: Mutex::default(),
            journal: Mutex::default(),
            tally: Mutex::default(),
            reports: Mutex::default(),
            declines: Declines::default(),
            quorums: QuorumView::default(),
            waker: OnceLock::new(),
            core: Mutex::default(),
            is_closed: AtomicBool::new(false),
        }
    }

    // ---- the control thread ----

    /// Tells all CPUs which run of the node this is.
    pub(crate) fn post_incarnation(&self, run: ReplicaId) {
        self.post(|mail| mail.run = Some(run));
    }

    /// Tells all CPUs who belongs to the cluster.
    pub(crate) fn post_members(&self, members: &Arc<Members>) {
        self.post(|mail| mail.members = Some(Arc::clone(members)));
    }

    /// Tells all CPUs of N, R, W and zones.
    pub(crate) fn post_quorum_policy(&self, policy: &QuorumPolicy) {
        self.post(|mail| mail.quorum_policy = Some(policy.clone()));
    }

    /// Tells all CPUs what the core says about groups. The caller sees to it that news only get newer.
    pub(crate) fn post_updates(&self, updates: &[GroupNews]) {
        self.post(|mail| mail.groups.extend(updates.iter().map(|update| (update.news.active.group, update.clone()))));
    }

    fn post(&self, put: impl Fn(&mut Mail)) {
        for desk in &self.cpus {
            put(&mut desk.mail.lock());
            // Release: a CPU that sees the flag also sees the mail; the lock would ensure that too.
            desk.has_mail.store(true, Ordering::Release);
        }
        self.wake_cpus();
    }

    /// Has every CPU turn once, one that sleeps included.
    pub(crate) fn wake_cpus(&self) {
        for desk in &self.cpus {
            desk.ring();
        }
    }

    pub(crate) fn wake_cpu(&self, cpu: CpuId) {
        self.cpus[usize::from(cpu.0)].ring();
    }

    /// Returns the last load of each CPU.
    pub(crate) fn load_report(&self) -> LoadReport {
        self.cpus.iter().map(|desk| desk.load.lock().summarize()).collect()
    }

    pub(crate) fn take_asks(&self) -> BTreeMap<GroupId, Ask> {
        core::mem::take(&mut *self.asks.lock())
    }

    /// Takes the next operation and drops expired ones, so that an operator's request does not run hours later when the
    /// core returns.
    pub(crate) fn take_operation(&self, now: Instant) -> Option<CoreRequest> {
        let mut operations = self.operations.lock();
        while operations.pop_front_if(|request| request.deadline <= now).is_some() {}
        operations.pop_front()
    }

    /// Copies events that the core has recorded; returns the index that the next one will have.
    pub(crate) fn record<'a>(&self, events: impl Iterator<Item = &'a Recorded>) -> u64 {
        let mut journal = self.journal.lock();
        let before = journal.next();
        let mut tally = self.tally.lock();
        for recorded in events {
            if journal.copy(recorded) {
                tally.add(recorded);
            }
        }
        drop(tally);
        let next = journal.next();
        drop(journal);
        if next > before {
            self.post(|mail| mail.has_events = true);
        }
        next
    }

    /// Takes what is to be reported.
    pub(crate) fn take_reports(&self) -> Vec<Event> {
        let mut reports = self.reports.lock();
        let count = reports.len().min(REPORTS_MAX);
        reports.drain(..count).collect()
    }

    /// Tells a CPU how an operation of it has ended.
    pub(crate) fn post_outcome(&self, cpu: CpuId, key: Token, outcome: Outcome) {
        let desk = self.desk(cpu);
        desk.mail.lock().outcomes.push((key, outcome));
        desk.has_mail.store(true, Ordering::Release);
        self.wake_cpus();
    }

    /// Tells a CPU something of the database. The CPUs have to be woken then.
    pub(crate) fn post_database(&self, cpu: CpuId, word: FromDatabase) {
        let desk = self.desk(cpu);
        desk.mail.lock().database.push(word);
        // Release: as where news are posted.
        desk.has_mail.store(true, Ordering::Release);
    }

    /// Returns the groups of all CPUs that are led here and have no quorum.
    pub(crate) fn without_quorum(&self) -> Vec<GroupId> {
        self.cpus.iter().flat_map(|desk| desk.without_quorum.lock().clone()).collect()
    }

    /// Says what this node sees of the core.
    pub(crate) fn set_core(&self, core: CoreView) {
        *self.core.lock() = core;
    }

    /// Says which runs there are, and whether they are up, on a node that knows what the core has decided.
    pub(crate) fn set_nodes(&self, runs: impl Iterator<Item = (ReplicaId, bool)>) {
        self.tally.lock().set_nodes(runs);
    }

    /// Whether the control thread is to end.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    // ---- others ----

    /// Returns what this node sees of the core.
    pub(crate) fn core(&self) -> CoreView {
        *self.core.lock()
    }

    /// Returns the nodes whose state is known here, as the core has said last.
    pub(crate) fn nodes(&self) -> BTreeMap<NodeId, NodeIncarnation> {
        self.tally.lock().nodes().clone()
    }

    /// Returns how many takeovers were heard of here, by why.
    pub(crate) fn takeovers(&self) -> [(&'static str, u64); 3] {
        self.tally.lock().takeovers()
    }

    /// Returns how many decisions of the balancer this process has heard of, by cause.
    pub(crate) fn decisions(&self) -> BTreeMap<Cause, u64> {
        self.tally.lock().decisions().clone()
    }

    /// Asks a CPU how its groups are.
    pub(crate) fn ask_census(&self, cpu: CpuId) -> oneshot::Receiver<Census> {
        let (asked, answer) = oneshot::channel();
        let desk = self.desk(cpu);
        let mut mail = desk.mail.lock();
        mail.census.retain(|earlier| !earlier.is_closed());
        mail.census.push(asked);
        drop(mail);
        // Release: as where news are posted.
        desk.has_mail.store(true, Ordering::Release);
        self.wake_cpus();
        answer
    }

    /// Leaves a request for a CPU. Returns `false` if the node has stopped.
    pub(crate) fn post_call(&self, cpu: CpuId, call: Call) -> bool {
        let desk = self.desk(cpu);
        let mut mail = desk.mail.lock();
        // Under the lock: `end` drops every call that was posted before it.
        if self.is_closed.load(Ordering::Acquire) {
            return false;
        }
        mail.calls.push(call);
        drop(mail);
        desk.has_mail.store(true, Ordering::Release);
        desk.ring();
        true
    }

    /// Whether `node` is draining or drained.
    pub(crate) fn is_draining(&self, node: NodeId) -> bool {
        self.tally.lock().is_draining(node)
    }

    /// Sets the groups that this node declines to lead; a change is sent to the core at once.
    pub(crate) fn decline(&self, groups: Vec<GroupId>) {
        self.declines.set_own(groups.into_iter().collect());
        self.wake_control();
    }

    /// Has the control thread end.
    pub(crate) fn end(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.cpus.iter().for_each(|desk| desk.mail.lock().calls.clear());
        self.wake_control();
    }

    fn wake_control(&self) {
        if let Some(waker) = self.waker.get() {
            waker.wake();
        }
    }

    /// Whether there is mail for a CPU. Cost: one load.
    pub(crate) fn has_mail(&self, cpu: CpuId) -> bool {
        self.desk(cpu).has_mail.load(Ordering::Acquire)
    }

    /// Takes the mail of a CPU.
    pub(crate) fn take_mail(&self, cpu: CpuId) -> Mail {
        let desk = self.desk(cpu);
        // Before the mail is taken: what comes after it is found the next time.
        desk.has_mail.store(false, Ordering::Release);
        core::mem::take(&mut *desk.mail.lock())
    }

    /// Passes on what an engine asks of the core.
    pub(crate) fn ask(&self, group: GroupId, ask: Ask) {
        self.asks.lock().insert(group, ask);
        self.wake_control();
    }

    /// Returns what has happened in the cluster, as far as it is known here.
    pub(crate) fn journal(&self) -> MutexGuard<'_, Journal> {
        self.journal.lock()
    }

    /// Has something that happened here recorded by the core.
    pub(crate) fn report(&self, event: Event) {
        let mut reports = self.reports.lock();
        if reports.len() >= EVENTS_MAX {
            tracing::warn!(?event, "the event queue is full; dropping this event");
            return;
        }
        reports.push(event);
        drop(reports);
        self.wake_control();
    }

    /// Has the core do something for a request of a CPU; returns whether there was room for it.
    pub(crate) fn want(&self, cpu: CpuId, key: Token, operation: Operation, deadline: Instant) -> bool {
        self.enqueue(CoreRequest { caller: Caller::Cpu(cpu, key), operation, deadline })
    }

    /// Has the core do something for a thread that waits for the outcome; nothing comes if there is no room, or no answer in time.
    pub(crate) fn ask_core(&self, operation: Operation, deadline: Instant) -> mpsc::Receiver<Outcome> {
        let (asked, outcome) = mpsc::channel();
        self.enqueue(CoreRequest { caller: Caller::Thread(asked), operation, deadline });
        outcome
    }

    fn enqueue(&self, request: CoreRequest) -> bool {
        let mut operations = self.operations.lock();
        if operations.len() >= OPERATIONS_MAX {
            return false;
        }
        operations.push_back(request);
        drop(operations);
        self.wake_control();
        true
    }

    /// Says which groups of a CPU are led here and have no quorum; it goes out with the next heartbeat.
    pub(crate) fn set_unled(&self, cpu: CpuId, groups: Vec<GroupId>) {
        *self.desk(cpu).without_quorum.lock() = groups;
    }

    /// Returns a CPU's load sample, unless the control thread is reading it.
    pub(crate) fn try_lock_load(&self, cpu: CpuId) -> Option<MutexGuard<'_, LoadSample>> {
        self.desk(cpu).load.try_lock()
    }

    fn desk(&self, cpu: CpuId) -> &Desk {
        &self.cpus[usize::from(cpu.0)]
    }
}
