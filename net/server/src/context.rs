//! What the threads of a node share: its configuration, counters, and the mailboxes between CPUs and the control thread.
//!
//! `node` builds this and starts the threads. They depend on this module, never on `node`.

pub(crate) mod bell;
pub(crate) mod calls;
pub(crate) mod census;
pub(crate) mod claim_board;
mod client_slots;
pub(crate) mod cluster_time;
pub(crate) mod conflict;
mod declines;
pub(crate) mod discovery;
pub(crate) mod dropped_lines;
pub(crate) mod exchange;
pub(crate) mod exit_notice;
pub mod facts;
pub(crate) mod failure;
pub(crate) mod greeting;
pub(crate) mod huge_pages;
pub(crate) mod input_pool;
pub(crate) mod key_counters;
pub(crate) mod key_events;
pub(crate) mod latency;
mod led_slots;
pub(crate) mod load_queue;
pub(crate) mod location;
pub(crate) mod members;
pub(crate) mod memory;
pub(crate) mod network;
mod newest;
pub(crate) mod pubsub;
mod quorums;
pub(crate) mod resolver;
pub(crate) mod rings;
pub(crate) mod saturation;
pub(crate) mod sink_queue;
pub(crate) mod slow_log;
pub(crate) mod stage;
pub(crate) mod stalls;
pub(crate) mod stop;
pub(crate) mod subscribers;
mod summary;
mod thread_status;
mod upgrade;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use crossbeam::atomic::AtomicCell;
use crossbeam::utils::CachePadded;
use dashmap::{DashMap, DashSet};
use parking_lot::Mutex;
use quorate_client::wire::Audience;
use quorate_engine::control::founding::ClusterIdentity;
use quorate_engine::feature::{FeatureVersion, UpgradeStage};
use quorate_engine::ids::{CpuId, GroupId, NodeId, ReplicaId};
use quorate_engine::serving::Frequencies;
use quorate_engine::sync::lines::leased::LeasedReader;
use quorate_engine::wal::Heir;
use quorate_resp::error_counts::ErrorCounts;
use quorate_resp::script_cache::ScriptCache;
use quorate_resp::session::{ClientRecord, Password, Pause};

use crate::access::Directory;
use crate::access::log::AclLog;
use crate::io::security::Security;
use crate::io::transport::Choice;
use crate::script::Killable;

use bell::Wakeup;
use client_slots::ClientSlots;
use discovery::Discovery;
use exchange::Exchange;
use facts::Facts;
use failure::Termination;
use key_counters::KeyCounters;
use latency::Histogram;
use pubsub::Channels;
use rings::Rings;
use sink_queue::SinkQueue;
use slow_log::SlowLog;
use stop::Stop;
use thread_status::ThreadStatus;
use upgrade::UpgradeView;

/// How long shutdown may take beyond the request timeout.
pub const STOP_GRACE: Duration = Duration::from_millis(500);

/// The state shared by a node's threads. On the data path a CPU only writes its own counters and checks for a pause.
#[derive(Debug)]
pub(crate) struct Shared {
    /// All RESP clients, by number.
    pub clients: DashMap<u64, ClientRecord>,
    /// Subscriber counts by channel.
    pub channels: Channels,
    pub remote_subscribers: subscribers::RemoteSubscribers,
    /// How many CPUs no longer wait for their first connections to the other nodes. Relaxed: it guards no other memory.
    pub connected_cpus: AtomicUsize,
    /// By node: the last incarnation that was logged as having restarted empty.
    pub(crate) logged_restarts: DashMap<NodeId, ReplicaId>,
    /// The keyspace notifications that this node sends.
    pub key_events: AtomicCell<key_events::Selection>,
    /// The users besides `default`.
    pub users: Directory,
    /// The user of each RESP client that is not `default`.
    pub client_users: DashMap<u64, String>,
    /// The database of each standalone client that has changed it.
    pub client_databases: DashMap<u64, u8>,
    /// The last command of each RESP client.
    pub client_commands: DashMap<u64, &'static str>,
    /// The RESP clients that wait in a blocking pop or stream read.
    pub blocked_clients: DashSet<u64>,
    pub scripts: Arc<ScriptCache>,
    pub(crate) killable_scripts: Killable,
    /// Requests that took long.
    pub slow_log: SlowLog,
    /// Turns that took long.
    pub stalls: stalls::Stalls,
    /// TLS, the cluster secret and the password.
    pub security: Arc<Security>,
    /// The ids of clients to disconnect.
    pub kills: Mutex<Vec<u64>>,
    /// Grows with each change of `kills`.
    pub kill_count: AtomicU64,
    /// Logins and commands that were refused, newest first.
    pub denials: Mutex<AclLog>,
    /// The error replies to RESP clients.
    pub errors: Mutex<ErrorCounts>,
    /// The number of clients that use client-side caching.
    pub trackers: AtomicUsize,
    /// How many CPUs have a subscriber that committed writes can publish to.
    pub(crate) subscribed_cpus: AtomicUsize,
    /// By first group of a partition: whether its CPU receives all its changes.
    tracked: Box<[AtomicBool]>,
    /// The successors of which that is true.
    tracked_successors: DashSet<GroupId>,
    /// By first group of a partition: the published values that other CPUs may read. Set once its CPU runs.
    pub lines: Box<[std::sync::OnceLock<LeasedReader>]>,
    /// How often evictable keys are used, if there are any.
    pub(crate) frequencies: Option<Arc<Frequencies>>,
    pause_until_us: AtomicU64,
    is_pause_for_writes: AtomicBool,
    /// How far the node has come in stopping.
    pub stop: Stop,
    /// Whether it has not served for some seconds, while it reached no majority. Relaxed: it guards no other memory.
    pub is_cut_off: AtomicBool,
    /// The file descriptors that clients may use.
    pub client_slots: ClientSlots,
    /// The chosen transport and the reason; set once the first CPU runs.
    pub io: std::sync::OnceLock<Choice>,
    /// The mailboxes between the CPUs and the control thread.
    pub exchange: Exchange,
    /// Whether the node has failed or has been stopped.
    pub termination: Termination,
    pub led_slots: led_slots::LedSlots,
    /// The identity of this node's cluster. The control thread sets it as soon as it is known.
    pub identity: std::sync::OnceLock<ClusterIdentity>,
    /// Whether a second cluster of this name has been noticed.
    pub conflict: conflict::Conflict,
    /// The cluster's feature version and upgrade progress.
    pub upgrade: UpgradeView,
    /// Set before the CPUs learn the incarnation.
    pub wal: std::sync::OnceLock<Verdict>,
    /// Whether the control thread has started before the saved data is loaded, and must not claim it yet. The release that clears it
    /// publishes `rings`, and any damage that the load has found.
    pub(crate) is_loading: AtomicBool,
    /// Set before the control thread registers, if the write-ahead logs have rings.
    pub(crate) rings: std::sync::OnceLock<Rings>,
    pub saturation: saturation::Saturation,
    pub network: network::NetworkView,
    pub cluster_time: cluster_time::ClusterTime,
    /// The standalone listeners of the cluster, if this node has one.
    pub discovery: Option<Discovery>,
    pub memory: memory::MemoryView,
    /// The queue to the database sink, if there is one.
    pub sink_queue: Option<SinkQueue>,
    pub http: CachePadded<HttpCounters>,
    counters: Vec<CachePadded<Counters>>,
}

impl Shared {
    /// Returns the identity of this node's cluster, unless it has none yet or this node has not learned it.
    pub(crate) fn identity(&self) -> Option<ClusterIdentity> {
        self.identity.get().copied()
    }

    pub(crate) fn new(facts: &Facts, bells: &[Arc<Wakeup>], sink_queue: Option<SinkQueue>) -> Self {
        Self {
            clients: DashMap::new(),
            channels: Channels::default(),
            cluster_time: cluster_time::ClusterTime::default(),
            remote_subscribers: subscribers::RemoteSubscribers::default(),
            connected_cpus: AtomicUsize::new(0),
            logged_restarts: DashMap::new(),
            is_loading: AtomicBool::new(false),
            key_events: AtomicCell::new(key_events::Selection::ALL),
            users: Directory::default(),
            client_users: DashMap::new(),
            client_databases: DashMap::new(),
            client_commands: DashMap::new(),
            blocked_clients: DashSet::new(),
            scripts: Arc::default(),
            killable_scripts: Killable::default(),
            slow_log: SlowLog::new(facts.settings.slowlog_after()),
            stalls: stalls::Stalls::new(facts.settings.stall_after()),
            security: Arc::new(Security::new(&facts.settings)),
            kills: Mutex::new(Vec::new()),
            kill_count: AtomicU64::new(0),
            denials: Mutex::default(),
            errors: Mutex::new(ErrorCounts::EMPTY),
            subscribed_cpus: AtomicUsize::new(0),
            trackers: AtomicUsize::new(0),
            tracked: facts.groups().map(|_| AtomicBool::new(false)).collect(),
            tracked_successors: DashSet::new(),
            lines: facts.groups().map(|_| std::sync::OnceLock::new()).collect(),
            frequencies: (!facts.settings.eviction_keys().is_empty())
                .then(|| Arc::new(Frequencies::new(facts.engine.memory_bytes_max * usize::from(facts.cpu_count)))),
            pause_until_us: AtomicU64::new(0),
            is_pause_for_writes: AtomicBool::new(false),
            termination: Termination::default(),
            led_slots: led_slots::LedSlots::default(),
            identity: std::sync::OnceLock::new(),
            conflict: conflict::Conflict::default(),
            stop: Stop::default(),
            is_cut_off: AtomicBool::new(false),
            client_slots: ClientSlots::new(facts),
            io: std::sync::OnceLock::new(),
            upgrade: UpgradeView::new(),
            wal: std::sync::OnceLock::new(),
            rings: std::sync::OnceLock::new(),
            exchange: Exchange::new(bells),
            saturation: saturation::Saturation::new(facts),
            network: network::NetworkView::default(),
            discovery: Discovery::new(&facts.settings),
            memory: memory::MemoryView::default(),
            sink_queue,
            http: CachePadded::default(),
            counters: bells.iter().map(|_| CachePadded::default()).collect(),
        }
    }

    /// Returns the password of the user `default`.
    pub(crate) fn password(&self) -> Option<Password> {
        self.security.keyring().password()
    }

    /// Returns the cluster's feature version as known here. It gates what this node proposes and sends.
    pub(crate) fn feature_version(&self) -> FeatureVersion {
        self.upgrade.version()
    }

    #[inline]
    pub(crate) fn upgrade_stage(&self) -> UpgradeStage {
        self.feature_version().into()
    }

    /// Returns how many connections of the cluster a message reaches, as far as this node knows.
    pub(crate) fn audience(&self, audience: Audience, channel: &[u8]) -> usize {
        self.channels.audience(audience, channel) + self.remote_subscribers.audience(audience, channel)
    }

    /// Records the standalone listener that another node has announced.
    pub(crate) fn record_standalone(&self, node: NodeId, listener: discovery::Listener) {
        if let Some(discovery) = &self.discovery {
            discovery.record(node, listener);
        }
    }

    /// Returns the counters of loads, if some keys are read-through.
    pub(crate) fn load_counters(&self, facts: &Facts) -> Option<&load_queue::LoadCounters> {
        let sink_queue = self.sink_queue.as_ref().filter(|_| !facts.settings.read_through().is_empty())?;
        Some(&sink_queue.loads.counters)
    }

    /// Whether this node receives all changes of a group.
    pub(crate) fn is_followed(&self, group: GroupId) -> bool {
        self.tracked
            .get(group.0 as usize)
            .map_or_else(|| self.tracked_successors.contains(&group), |tracked| tracked.load(Ordering::Acquire))
    }

    /// Sets the value of `is_followed` and returns the previous one. Only the CPU that owns the group calls it.
    pub(crate) fn set_followed(&self, group: GroupId, is_followed: bool) -> bool {
        match self.tracked.get(group.0 as usize) {
            // A write would take the cache line away from the other CPUs.
            Some(tracked) if tracked.load(Ordering::Acquire) == is_followed => is_followed,
            Some(tracked) => tracked.swap(is_followed, Ordering::AcqRel),
            None if is_followed => !self.tracked_successors.insert(group),
            None => self.tracked_successors.remove(&group).is_some(),
        }
    }

    /// Returns the counters of one CPU.
    #[must_use]
    pub(crate) fn counters(&self, cpu: CpuId) -> &Counters {
        &self.counters[usize::from(cpu.0)]
    }

    /// Returns the counters of all CPUs.
    pub(crate) fn all_counters(&self) -> impl Iterator<Item = &Counters> {
        self.counters.iter().map(|counters| &**counters)
    }

    /// Pauses commands. Never shortens a pause.
    pub(crate) fn pause(&self, pause: Pause) {
        self.is_pause_for_writes.store(pause.is_writes_only, Ordering::Relaxed);
        self.pause_until_us.fetch_max(pause.until_us, Ordering::Relaxed);
    }

    /// Ends a pause.
    pub(crate) fn unpause(&self) {
        self.pause_until_us.store(0, Ordering::Relaxed);
    }

    /// Whether a pause holds a command back at `now_us`, microseconds since the Unix epoch.
    #[inline]
    #[must_use]
    pub(crate) fn pause_holds(&self, is_write: bool, now_us: u64) -> bool {
        self.pause_until_us.load(Ordering::Relaxed) > now_us
            && (is_write || !self.is_pause_for_writes.load(Ordering::Relaxed))
    }

    /// Returns the sum of one counter over all CPUs.
    pub(crate) fn sum(&self, counter: impl Fn(&Counters) -> &AtomicU64) -> u64 {
        self.all_counters().map(|counters| counter(counters).load(Ordering::Relaxed)).sum()
    }

    /// Adds the latest error replies of the calling thread to `errors`.
    pub(crate) fn collect_errors(&self) {
        ErrorCounts::drain_thread(|counts| self.errors.lock().merge(counts));
    }
}

/// What the CPUs do with their logs once the process is registered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Verdict {
    /// `None` if the node starts empty.
    pub(crate) heir: Option<Heir>,
    /// The stamp of the logs to continue.
    pub(crate) stamp: u64,
}

/// Counters written by the HTTP listener's thread. Relaxed: they are independent.
#[derive(Debug, Default)]
pub(crate) struct HttpCounters {
    pub readers: AtomicUsize,
    /// Events sent, summed over the readers.
    pub events: AtomicU64,
    /// Readers that were too slow.
    pub dropped: AtomicU64,
    pub refused: AtomicU64,
    pub shared_reads: AtomicU64,
    pub catch_up_reads: AtomicU64,
}

/// Counters written by one CPU and read by any thread. Relaxed: they are independent.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Commands of RESP clients.
    pub commands: AtomicU64,
    /// The same by command.
    pub calls: calls::Calls,
    /// Requests that the engine has answered.
    pub engine_replies: AtomicU64,
    /// Reads answered from memory of groups that others lead.
    pub follower_reads: AtomicU64,
    /// Reads answered from values that other CPUs publish.
    pub line_reads: AtomicU64,
    /// Writes that a leader left unanswered, and that were resent or answered from a receipt.
    pub resent_writes: AtomicU64,
    /// Instances of state machines that were repaired here.
    pub machine_repairs: AtomicU64,
    /// Connections of RESP clients accepted.
    pub connections: AtomicU64,
    /// Connections of clients that were refused because the node had too many.
    pub rejected_connections: AtomicU64,
    /// Bytes from clients.
    pub received_bytes: AtomicU64,
    /// Bytes to clients.
    pub sent_bytes: AtomicU64,
    /// Hits, misses and expiry.
    pub keyspace: KeyCounters,
    /// Keys held.
    pub keys: AtomicU64,
    /// Bytes of keys and values.
    pub used_bytes: AtomicU64,
    /// The most that has been published as `used_bytes`.
    pub used_bytes_peak: AtomicU64,
    /// The frozen instances of state machines in the groups that it leads.
    pub frozen_instances: AtomicU64,
    /// Requests in flight.
    pub under_way: AtomicU64,
    /// Turns of the loop.
    pub turns: AtomicU64,
    /// Large replies, which show progress within a long turn.
    pub large_replies: AtomicU64,
    /// How often the control thread, which writes this, has found the CPU working through a long turn.
    pub long_turn_looks: AtomicU64,
    /// Since when its acknowledgements have waited for the disk, on the monotonic clock; 0 if they do not.
    pub awaits_disk_since_ns: AtomicU64,
    pub thread: ThreadStatus,
    /// Microseconds of turns with work.
    pub busy_us: AtomicU64,
    /// How long the turns with work took.
    pub turn_lengths: Histogram,
    /// How much processor time they took, with their socket I/O.
    pub turn_processor_times: latency::TurnTimes,
    /// The most processor time that each job has taken in one turn, in microseconds.
    pub job_runs_max_us: [AtomicU64; quorate_engine::scheduler::Job::COUNT],
    /// How long reads of clients took.
    pub reads: Histogram,
    /// How long their writes took.
    pub writes: Histogram,
    /// Those reads and writes that the cluster refused, or whose outcome is unknown.
    pub failures: AtomicU64,
}

impl Counters {
    /// Returns a number that grows unless the CPU is stuck.
    pub(crate) fn progress(&self) -> u64 {
        [&self.turns, &self.large_replies, &self.long_turn_looks]
            .map(|count| count.load(Ordering::Relaxed))
            .iter()
            .sum()
    }
}
