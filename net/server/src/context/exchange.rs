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

pub(crate) mod calls;
pub(crate) mod survey;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use crossbeam::utils::CachePadded;
use parking_lot::{Mutex, MutexGuard};
use quorate_engine::control::balance::{Cause, LoadReport};
use quorate_engine::control::journal::{EVENTS_MAX, Event, Journal, Recorded};
use quorate_engine::control::operation::{Operation, Outcome};
use quorate_engine::control::record::Ask;
use quorate_engine::control::state::{MachineStatus, REPORTS_MAX};
use quorate_engine::control::tolerance::Tolerance;
use quorate_engine::engine::LoadSample;
use quorate_engine::feed::{self, Batch};
use quorate_engine::flat::{FlatMap, FlatSet};
use quorate_engine::ids::{CpuId, Epoch, GroupId, LogIndex, NodeId, ReplicaId};
use quorate_engine::machine::custom::ActiveVersions;
use quorate_engine::machine::stored::Stored;
use quorate_engine::output::Token;
use quorate_engine::quorum::QuorumPolicy;
use quorate_engine::router::GroupUpdate;
use quorate_engine::serving::Unwritable;
use quorate_engine::sink::{Acceptance, Answer, Kept, Load, Refused, Row};
use quorate_engine::time::Instant;
use tokio::sync::oneshot;

use super::bell::Wakeup;
use super::census::Census;
use super::declines::Declines;
use super::exit_notice::ExitNotice;
use super::members::Members;
use super::newest::Newest;
use super::quorums::QuorumView;
use super::sink_queue::LoadHalt;
use super::summary::{EventSummary, NodeIncarnation};
use crate::io::transport::Waker;
use calls::Calls;
use survey::Survey;

/// The mailboxes and cluster status that the control thread shares with the CPUs.
#[derive(Debug)]
pub(crate) struct Exchange {
    cpus: Vec<CachePadded<Mailbox>>,
    asks: Mutex<FlatMap<GroupId, Ask>>,
    /// Core operations, in order of arrival.
    operations: Mutex<VecDeque<CoreRequest>>,
    /// This node's copy of the cluster's events.
    journal: Mutex<Journal>,
    /// A summary of the journal.
    summary: Mutex<EventSummary>,
    /// Local events that have not been reported to the core.
    reports: Mutex<Vec<Event>>,
    pub(crate) declines: Declines,
    pub(crate) exit_notice: Arc<ExitNotice>,
    pub(crate) quorums: QuorumView,
    pub(crate) machines: Newest<Arc<MachineStatus>>,
    pub(crate) calls: Calls,
    /// Wakes the control thread, once it runs.
    pub(crate) waker: OnceLock<Waker>,
    core: Mutex<CoreView>,
    tolerance: Mutex<Option<Tolerance>>,
    /// The console's request, which it makes one at a time.
    survey: Mutex<Option<oneshot::Sender<Survey>>>,
    /// Set to stop the control thread.
    is_closed: AtomicBool,
}

/// A node's role in the consistent core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum CoreRole {
    /// Not a core node.
    #[default]
    None,
    /// Bootstrapping: it waits for the other core nodes.
    Bootstrapping,
    /// It has lost its store, and waits to be readmitted.
    Joining,
    /// It waits to restore the core from its own store.
    Restoring,
    /// It cannot write its store, and does not vote until it can.
    Suspended,
    /// It votes, in this configuration.
    Voting(u32),
}

impl CoreRole {
    /// Returns the name used in status replies and metrics.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Bootstrapping => "meeting",
            Self::Joining => "joining",
            Self::Restoring => "restoring",
            Self::Suspended => "suspended",
            Self::Voting(_) => "voting",
        }
    }
}

/// A node's view of the consistent core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CoreView {
    pub(crate) part: CoreRole,
    /// Whether it is connected to a majority of the core nodes, counting itself if it votes.
    pub(crate) reaches_majority: bool,
    pub(crate) leader: Option<NodeId>,
    /// Present if it votes.
    pub(crate) log: Option<CoreLog>,
    pub(crate) sent: SentCounts,
    /// How long a write to its core store takes, if that is slow.
    pub(crate) slow_write: Option<Duration>,
}

/// The consensus progress of a core node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CoreLog {
    /// The last round that it has promised.
    pub(crate) round: u32,
    /// Entries applied in this configuration.
    pub(crate) applied: u64,
    /// Whether a majority of core nodes, itself included, is responding. If not, its state may be stale.
    pub(crate) hears_majority: bool,
}

/// Counts of the messages that this process has sent as a core node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SentCounts {
    /// Log replication.
    pub(crate) log: u64,
    /// Leader election.
    pub(crate) election: u64,
    /// Decisions.
    pub(crate) updates: u64,
    /// Batches of events.
    pub(crate) events: u64,
}

/// The incoming messages and published status of one CPU.
#[derive(Debug)]
struct Mailbox {
    has_mail: AtomicBool,
    mail: Mutex<Mail>,
    /// Groups that are led here and have no quorum.
    without_quorum: Mutex<Vec<GroupId>>,
    /// Relaxed: it guards no other memory.
    is_log_slow: AtomicBool,
    load: Mutex<LoadSample>,
    bell: Arc<Wakeup>,
}

impl Mailbox {
    fn post(&self, put: impl FnOnce(&mut Mail)) {
        put(&mut self.mail.lock());
        // Release: pairs with `has_mail`.
        self.has_mail.store(true, Ordering::Release);
    }

    /// Makes the CPU run a turn, even if it sleeps.
    fn ring(&self) {
        if self.bell.doorbell.ring(CONTROL_BIT) {
            self.bell.wake();
        }
    }
}

/// The pending messages for one CPU.
#[derive(Debug, Default)]
pub(crate) struct Mail {
    /// This node's incarnation.
    pub(crate) replica: Option<ReplicaId>,
    /// The cluster's members, if they have changed.
    pub(crate) members: Option<Arc<Members>>,
    /// N, R, W and zones, if they have changed.
    pub(crate) quorum_policy: Option<QuorumPolicy>,
    /// The network, if it has changed.
    pub(crate) topology: Option<Arc<quorate_engine::topology::Topology>>,
    /// The active versions of the application's state machines, if they may have changed.
    pub(crate) machine_versions: Option<ActiveVersions>,
    /// The latest configuration update of each group.
    pub(crate) groups: FlatMap<GroupId, GroupUpdate>,
    /// The latest process of each node that is proved to have exited, and the epochs that it led.
    pub(crate) exits: FlatMap<NodeId, (ReplicaId, Vec<(GroupId, Epoch)>)>,
    /// The outcomes of this CPU's core operations.
    pub(crate) outcomes: Vec<(Token, Outcome)>,
    pub(crate) database: Vec<SinkMessage>,
    pub(crate) has_events: bool,
    pub(crate) has_ring_change: bool,
    /// The nodes that work through a long turn. This node stands for this CPU.
    pub(crate) long_turns: FlatSet<NodeId>,
    /// Requests for the status of its groups.
    pub(crate) census: Vec<oneshot::Sender<Census>>,
    pub(crate) feed_requests: Vec<FeedRequest>,
}

/// A read of the feed for another thread of the node, which checks the permissions.
#[derive(Debug)]
pub(crate) struct FeedRequest {
    pub(crate) start: feed::Start,
    pub(crate) options: feed::Options,
    /// How long it waits for a change.
    pub(crate) block: Duration,
    pub(crate) reply: oneshot::Sender<Result<Batch, String>>,
}

/// A message about the sink, for a CPU.
#[derive(Clone, Debug)]
pub(crate) enum SinkMessage {
    /// The reply to a request of this CPU. `at`: the entry at which refused rows were read.
    Answer { group: GroupId, number: u64, answer: Answer, refused: Vec<Refused>, at: LogIndex },
    /// The reply to a claim of this CPU, if the database belongs to another cluster and has had none of the read-through patterns.
    Unrelated { group: GroupId, number: u64 },
    /// Retry a refused row.
    Again { group: GroupId, key: Vec<u8> },
    /// Rows that only the database has may be overwritten.
    Overwrite,
    /// Load the rows that only the database has.
    Load,
    /// The next rows of a load, which are empty at its end, or why it has stopped.
    Rows { group: GroupId, rows: Result<Vec<Row>, LoadHalt> },
    /// The row of a read-through key, its absence, or why neither is known.
    Loaded { load: Load, row: Result<Option<Stored>, String> },
    /// The database's records of the groups that were claimed on the current connection.
    Records(Arc<BTreeMap<GroupId, Kept>>),
    /// The keys whose writes are refused from now on.
    Unwritable(Unwritable),
    /// The groups that may serve, as the consistent core has recorded them.
    Acceptance(Acceptance),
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
    /// The control thread, which ignores the outcome.
    Control,
    /// A CPU, and its token for the request.
    Cpu(CpuId, Token),
    /// Another thread of the node, which waits.
    Thread(mpsc::Sender<Outcome>),
}

/// The bit of a CPU's doorbell that the control thread rings: above those of all CPUs.
const CONTROL_BIT: u32 = 62;
const OPERATIONS_MAX: usize = 256;

impl Exchange {
    pub(crate) fn new(bells: &[Arc<Wakeup>]) -> Self {
        let mailbox = |bell: &Arc<Wakeup>| {
            CachePadded::new(Mailbox {
                has_mail: AtomicBool::new(false),
                mail: Mutex::default(),
                without_quorum: Mutex::default(),
                is_log_slow: AtomicBool::new(false),
                load: Mutex::default(),
                bell: Arc::clone(bell),
            })
        };
        Self {
            cpus: bells.iter().map(mailbox).collect(),
            asks: Mutex::default(),
            operations: Mutex::default(),
            journal: Mutex::default(),
            summary: Mutex::default(),
            reports: Mutex::default(),
            declines: Declines::default(),
            exit_notice: Arc::default(),
            quorums: QuorumView::default(),
            machines: Newest::default(),
            calls: Calls::new(bells.len()),
            waker: OnceLock::new(),
            core: Mutex::default(),
            tolerance: Mutex::default(),
            survey: Mutex::default(),
            is_closed: AtomicBool::new(false),
        }
    }

    pub(crate) fn post_incarnation(&self, replica: ReplicaId) {
        self.post(|mail| mail.replica = Some(replica));
    }

    pub(crate) fn post_ring_change(&self) {
        self.post(|mail| mail.has_ring_change = true);
    }

    pub(crate) fn post_members(&self, members: &Arc<Members>) {
        self.post(|mail| mail.members = Some(Arc::clone(members)));
    }

    pub(crate) fn post_quorum_policy(&self, policy: &QuorumPolicy) {
        self.post(|mail| mail.quorum_policy = Some(policy.clone()));
    }

    pub(crate) fn post_topology(&self, topology: &Arc<quorate_engine::topology::Topology>) {
        self.post(|mail| mail.topology = Some(Arc::clone(topology)));
    }

    pub(crate) fn post_long_turn(&self, node: NodeId) {
        self.post(|mail| _ = mail.long_turns.insert(node));
    }

    pub(crate) fn post_exit(&self, replica: ReplicaId, led: &[(GroupId, Epoch)]) {
        self.post(|mail| _ = mail.exits.insert(replica.node, (replica, led.to_vec())));
    }

    pub(crate) fn post_own_long_turn(&self, cpu: CpuId, own: NodeId) {
        self.mailbox(cpu).post(|mail| _ = mail.long_turns.insert(own));
        self.wake_cpu(cpu);
    }

    pub(crate) fn post_machine_versions(&self, versions: &ActiveVersions) {
        self.post(|mail| mail.machine_versions = Some(versions.clone()));
    }

    /// The caller must drop outdated updates.
    pub(crate) fn post_updates(&self, updates: &[GroupUpdate]) {
        self.post(|mail| mail.groups.extend(updates.iter().map(|update| (update.config.active.group, update.clone()))));
    }

    fn post(&self, put: impl Fn(&mut Mail)) {
        self.cpus.iter().for_each(|mailbox| mailbox.post(&put));
        self.wake_cpus();
    }

    /// Makes every CPU run a turn.
    pub(crate) fn wake_cpus(&self) {
        for mailbox in &self.cpus {
            mailbox.ring();
        }
    }

    pub(crate) fn wake_cpu(&self, cpu: CpuId) {
        self.cpus[usize::from(cpu.0)].ring();
    }

    /// Returns the last load of each CPU.
    pub(crate) fn load_report(&self) -> LoadReport {
        self.cpus.iter().map(|mailbox| mailbox.load.lock().summarize()).collect()
    }

    /// Returns the busy share of the busiest CPU in thousandths, and the requests per second and bytes of the groups led here.
    pub(crate) fn leader_loads(&self) -> (u64, Vec<(GroupId, u64, u64)>) {
        let (mut busiest, mut groups) = (0, Vec::new());
        for mailbox in &self.cpus {
            let sample = mailbox.load.lock();
            let (busy, led) = sample.leader_loads();
            busiest = busy.max(busiest);
            groups.extend(led);
        }
        (busiest, groups)
    }

    /// Asks the control thread about the whole cluster.
    pub(crate) fn request_survey(&self) -> oneshot::Receiver<Survey> {
        let (reply, answer) = oneshot::channel();
        *self.survey.lock() = Some(reply);
        self.wake_control();
        answer
    }

    pub(crate) fn take_survey_request(&self) -> Option<oneshot::Sender<Survey>> {
        self.survey.lock().take()
    }

    pub(crate) fn take_asks(&self) -> FlatMap<GroupId, Ask> {
        core::mem::take(&mut *self.asks.lock())
    }

    /// Takes the next operation and drops expired ones, so that an operator's request does not run hours later when the
    /// core returns.
    pub(crate) fn take_operation(&self, now: Instant) -> Option<CoreRequest> {
        let mut operations = self.operations.lock();
        while operations.pop_front_if(|request| request.deadline <= now).is_some() {}
        operations.pop_front()
    }

    /// Copies events that the core has recorded.
    pub(crate) fn record<'a>(&self, events: impl Iterator<Item = &'a Recorded>) {
        let mut journal = self.journal.lock();
        let before = journal.next();
        let mut summary = self.summary.lock();
        for recorded in events {
            if journal.copy(recorded) {
                summary.add(recorded);
            }
        }
        drop(summary);
        let next = journal.next();
        drop(journal);
        if next > before {
            self.post(|mail| mail.has_events = true);
        }
    }

    /// Takes as many unreported events as fit in one operation.
    pub(crate) fn take_reports(&self) -> Vec<Event> {
        let mut reports = self.reports.lock();
        let count = reports.len().min(REPORTS_MAX);
        reports.drain(..count).collect()
    }

    pub(crate) fn post_outcome(&self, cpu: CpuId, key: Token, outcome: Outcome) {
        self.mailbox(cpu).post(|mail| mail.outcomes.push((key, outcome)));
        self.wake_cpus();
    }

    /// The caller must wake the CPU.
    pub(crate) fn post_sink_message(&self, cpu: CpuId, message: SinkMessage) {
        self.mailbox(cpu).post(|mail| mail.database.push(message));
    }

    /// Returns the groups of all CPUs that are led here and have no quorum.
    pub(crate) fn without_quorum(&self) -> Vec<GroupId> {
        self.cpus.iter().flat_map(|mailbox| mailbox.without_quorum.lock().clone()).collect()
    }

    pub(crate) fn set_core(&self, core: CoreView) {
        *self.core.lock() = core;
    }

    pub(crate) fn set_tolerance(&self, tolerance: Tolerance) {
        *self.tolerance.lock() = Some(tolerance);
    }

    /// Returns the failures that the cluster survives.
    pub(crate) fn tolerance(&self) -> Option<Tolerance> {
        if self.core().reaches_majority { self.tolerance.lock().clone() } else { Some(Tolerance::without_core()) }
    }

    /// Sets the current incarnations, and whether each is up, from the local core's state.
    pub(crate) fn set_nodes(&self, replicas: impl Iterator<Item = (ReplicaId, bool)>) {
        self.summary.lock().set_nodes(replicas);
    }

    /// Notes that this node no longer has the core's state.
    pub(crate) fn forget_core(&self) {
        self.summary.lock().forget_core();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    pub(crate) fn core(&self) -> CoreView {
        *self.core.lock()
    }

    /// Returns the last known state of each node.
    pub(crate) fn nodes(&self) -> FlatMap<NodeId, NodeIncarnation> {
        self.summary.lock().nodes().clone()
    }

    /// Returns the number of takeovers that this process has seen, by cause.
    pub(crate) fn takeovers(&self) -> [(&'static str, u64); 3] {
        self.summary.lock().takeovers()
    }

    /// Returns the number of balancer decisions that this process has seen, by cause.
    pub(crate) fn decisions(&self) -> FlatMap<Cause, u64> {
        self.summary.lock().decisions().clone()
    }

    /// Requests the status of a CPU's groups.
    pub(crate) fn request_census(&self, cpu: CpuId) -> oneshot::Receiver<Census> {
        let (reply, answer) = oneshot::channel();
        self.mailbox(cpu).post(|mail| {
            mail.census.retain(|earlier| !earlier.is_closed());
            mail.census.push(reply);
        });
        self.wake_cpus();
        answer
    }

    /// Has the first CPU read the feed. A request whose receiver is dropped is forgotten when the next one comes.
    pub(crate) fn request_feed(&self, request: FeedRequest) {
        let mailbox = self.mailbox(CpuId(0));
        mailbox.post(|mail| {
            mail.feed_requests.retain(|earlier| !earlier.reply.is_closed());
            mail.feed_requests.push(request);
        });
        mailbox.ring();
    }

    /// Whether `node` is draining or drained.
    pub(crate) fn is_draining(&self, node: NodeId) -> bool {
        self.summary.lock().is_draining(node)
    }

    /// Returns the nodes that were declared dead, and have been neither restarted nor drained since.
    pub(crate) fn dead_nodes(&self) -> Vec<NodeId> {
        self.summary.lock().dead_nodes().collect()
    }

    /// Notes that `node` is not draining, ahead of the event.
    pub(crate) fn end_drain(&self, node: NodeId) {
        self.summary.lock().end_drain(node);
    }

    /// Sets the groups that this node declines to lead; a change is sent to the core at once.
    pub(crate) fn decline(&self, groups: Vec<GroupId>) {
        self.declines.set_own(groups.into_iter().collect());
        self.wake_control();
    }

    /// Stops the control thread, and ends the requests of handles.
    pub(crate) fn end(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.calls.close();
        self.wake_control();
    }

    fn wake_control(&self) {
        if let Some(waker) = self.waker.get() {
            waker.wake();
        }
    }

    /// Whether there is mail for a CPU. Cost: one load.
    pub(crate) fn has_mail(&self, cpu: CpuId) -> bool {
        self.mailbox(cpu).has_mail.load(Ordering::Acquire)
    }

    pub(crate) fn take_mail(&self, cpu: CpuId) -> Mail {
        let mailbox = self.mailbox(cpu);
        // Clear the flag first, so that a later message sets it again.
        mailbox.has_mail.store(false, Ordering::Release);
        core::mem::take(&mut *mailbox.mail.lock())
    }

    /// Queues an engine's request to the core.
    pub(crate) fn ask(&self, group: GroupId, ask: Ask) {
        self.asks.lock().insert(group, ask);
        self.wake_control();
    }

    pub(crate) fn journal(&self) -> MutexGuard<'_, Journal> {
        self.journal.lock()
    }

    /// Queues a local event for the core's journal.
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

    /// Queues a CPU's core operation. Returns `false` if the queue is full.
    pub(crate) fn want(&self, cpu: CpuId, key: Token, operation: Operation, deadline: Instant) -> bool {
        self.enqueue(CoreRequest { caller: Caller::Cpu(cpu, key), operation, deadline })
    }

    /// Queues a thread's core operation. The channel closes if the queue is full or the operation times out.
    pub(crate) fn call_core(&self, operation: Operation, deadline: Instant) -> mpsc::Receiver<Outcome> {
        let (reply, outcome) = mpsc::channel();
        self.enqueue(CoreRequest { caller: Caller::Thread(reply), operation, deadline });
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

    pub(crate) fn set_log_slow(&self, cpu: CpuId, is_slow: bool) {
        self.mailbox(cpu).is_log_slow.store(is_slow, Ordering::Relaxed);
    }

    /// Whether the write-ahead log of any CPU lags far behind those of other nodes.
    pub(crate) fn has_slow_log(&self) -> bool {
        self.cpus.iter().any(|mailbox| mailbox.is_log_slow.load(Ordering::Relaxed))
    }

    /// Sets the groups that a CPU leads without a quorum, for the next heartbeat.
    pub(crate) fn set_without_quorum(&self, cpu: CpuId, groups: Vec<GroupId>) {
        *self.mailbox(cpu).without_quorum.lock() = groups;
    }

    /// Takes a repaired group out of that list, and tells the core at once: a stale report would depose its new leader.
    pub(crate) fn withdraw_without_quorum(&self, cpu: CpuId, group: GroupId) {
        self.mailbox(cpu).without_quorum.lock().retain(|listed| *listed != group);
        self.declines.mark_unsent();
    }

    /// Returns a CPU's load sample, unless the control thread is reading it.
    pub(crate) fn try_lock_load(&self, cpu: CpuId) -> Option<MutexGuard<'_, LoadSample>> {
        self.mailbox(cpu).load.try_lock()
    }

    fn mailbox(&self, cpu: CpuId) -> &Mailbox {
        &self.cpus[usize::from(cpu.0)]
    }
}
