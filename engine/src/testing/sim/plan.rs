//! Draws the cluster size, limits, clients and fault rates for a set of [features](super::swarm).

use core::time::Duration;

use fastrand::Rng;

use super::names::Names;
use super::network::Distances;
use super::swarm::{Feature, Features, PLAN_PERIOD};
use crate::base::ids::NodeId;
use crate::base::scheduler::Limits;
use crate::base::slots::SlotMap;
use crate::config::{CLOCK_DRIFT_PPM, Config, Settings};
use crate::control::state::Birth;
use crate::group::Level;

/// A millisecond, in nanoseconds.
pub(super) const MS: u64 = 1_000_000;

/// Everything that is decided before a run begins.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) features: Features,
    pub(super) route: Route,
    pub(super) names: Names,
    pub(super) nodes: u16,
    /// Nodes that join after bootstrap.
    pub(super) joiners: u16,
    pub(super) write_quorum: usize,
    pub(super) partitions: u32,
    pub(super) clients: usize,
    /// Clients that hold leases, retry requests and submit pending requests.
    pub(super) guests: u32,
    /// Clients that run transactions and let many keys expire together.
    pub(super) transactors: u32,
    /// Clients that feed and read delay buffers.
    pub(super) producers: u32,
    /// Clients that call the instances of `subject`.
    pub(super) callers: u32,
    pub(super) subject: Option<super::Subject>,
    /// Clients that call a machine with an output stream, and read that.
    pub(super) traders: u32,
    /// Clients that send pipelines through the router.
    pub(super) pipelines: usize,
    /// Clients that use collections, scripts and blocking pops through the router.
    pub(super) workers: usize,
    pub(super) eviction: Option<super::workloads::eviction::EvictionPlan>,
    /// Set if groups are rebalanced.
    pub(super) moves: Option<super::workloads::moves::Moves>,
    /// Set if nodes have write-ahead logs.
    pub(super) wal: Option<super::workloads::wal::WalPlan>,
    pub(super) keys: u32,
    /// Published values per node, if other threads serve local reads.
    pub(super) lines_len: Option<usize>,
    pub(super) config: Config,
    /// Replaces the daemon's interval for lazy followers.
    pub(super) batch_interval: Option<Duration>,
    pub(super) network: Network,
    pub(super) distances: Distances,
    /// Set if shards and the core are given a topology.
    pub(super) topology: Option<Accuracy>,
    /// How often each script is suspended.
    pub(super) script_pause_count: u32,
    /// The budgets of a turn are random powers of two of steps, up to this exponent.
    pub(super) slice_log2_max: u32,
    /// A turn takes a random part of the inbox, but at least this many inputs.
    pub(super) turn_inputs_min: usize,
    pub(super) faults: Faults,
    /// Each node's clock: its drift from true time in parts per million, and its initial reading.
    pub(super) clocks: Vec<(i64, u64)>,
    /// The length of the chaos phase, in nanoseconds of true time.
    pub(super) chaos_ns: u64,
    /// The timeout after which the core supersedes a pending change, in nanoseconds of true time.
    pub(super) patience_ns: u64,
    /// The failure detector's timeout, in nanoseconds of true time.
    pub(super) suspicion_ns: u64,
    /// Whether the stand-in for the core loses no message, and gets no false report of an exit.
    pub(super) is_core_reliable: bool,
    /// Whether learners that have caught up are promoted during the chaos.
    pub(super) is_promoting: bool,
    /// The initial number of members per group, if there is a core.
    pub(super) replicas: usize,
    /// Mean time between the operator's inspections, in nanoseconds of true time.
    pub(super) operator_ns: u64,
    /// How many times slower than other messages a leader's answers to a cache are.
    pub(super) answer_slowdown: u64,
}

/// How the clients with one request at a time reach a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// Straight to the engine, as in an embedded cluster. Only for fixed leaders.
    Engine,
    /// Through the shard of that node, which refuses instead of forwarding. Local reads still go to the engine.
    Leader,
    /// Through the shard of any node, which forwards.
    Anywhere,
}

/// How well the topology describes the links during the chaos. It is always late.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Accuracy {
    Exact,
    SometimesWrong,
}

/// How messages travel.
#[derive(Clone, Copy, Debug)]
pub(super) struct Network {
    pub(super) delay_ns: u64,
    /// The fastest messages are this many times faster.
    pub(super) spread: u64,
    /// Messages per 1000 that take up to a hundred times as long.
    pub(super) slow_permille: u32,
    /// Whether an open connection delivers every message in order. If not, messages may also be lost or duplicated,
    /// which real connections never do.
    pub(super) is_ordered: bool,
    pub(super) loss_permille: u32,
    pub(super) duplicate_permille: u32,
}

/// Mean time between faults of each class, in nanoseconds; `None` for never.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Faults {
    /// A connection ends, and comes back later.
    pub(super) breaks: Option<u64>,
    /// One direction of a link drops everything for a while.
    pub(super) cuts: Option<u64>,
    /// A node pauses.
    pub(super) pauses: Option<u64>,
    /// A node loses its memory.
    pub(super) crashes: Option<u64>,
    /// A connection applies backpressure for a while.
    pub(super) clogs: Option<u64>,
    /// The network is partitioned.
    pub(super) splits: Option<u64>,
    /// A healthy leader is deposed.
    pub(super) deposals: Option<u64>,
    /// Members of a group change.
    pub(super) changes: Option<u64>,
    /// A node's drain starts or is cancelled.
    pub(super) drains: Option<u64>,
    /// The core cannot be reached.
    pub(super) outages: Option<u64>,
    /// A byte of a replica's state is corrupted.
    pub(super) flips: Option<u64>,
    /// So many nodes lose their memory at once that groups become unavailable.
    pub(super) losses: Option<u64>,
    pub(super) stops: Option<u64>,
    /// The code of a group panics at one node.
    pub(super) panics: Option<u64>,
    /// Messages of a leader take longer than a read lease.
    pub(super) lags: Option<u64>,
    /// One link is cut for long enough that leaders move.
    pub(super) partial_partitions: Option<u64>,
}

impl Plan {
    /// Draws the plan of a seed. A later step may override what an earlier one has drawn.
    pub(super) fn draw(features: Features, seed: u64) -> Self {
        type Step = fn(&mut Plan, &mut Rng);
        const STEPS: &[(Feature, Step)] = &[
            (Feature::StaleReplicas, |plan, _| plan.allow_demotions()),
            (Feature::Joins, |plan, rng| plan.joiners = rng.u16(1..=2)),
            (Feature::Caches, |plan, rng| plan.config.cache_bytes = 1 << rng.u8(10..16)),
            (Feature::PublishedValues, |plan, rng| plan.lines_len = Some(1 << rng.u8(2..9))),
            // From far below a round trip to far above it.
            (Feature::BatchIntervals, |plan, rng| plan.batch_interval = Some(Duration::from_micros(64 << rng.u8(..8)))),
            (Feature::Leases, |plan, rng| plan.guests = rng.u32(1..=4)),
            (Feature::Transactions, Plan::add_transactors),
            (Feature::Events, Plan::add_producers),
            (Feature::Pipelines, Plan::add_pipelines),
            (Feature::OrderedConnections, |plan, _| plan.partitions = plan.partitions.max(2)),
            (Feature::Relays, |plan, _| plan.allow_bursts()),
            (Feature::Machines, Plan::add_callers),
            (Feature::Collections, Plan::add_workers),
            (Feature::Flushes, |plan, _| plan.make_room()),
            // A write to a HyperLogLog needs room for the dense form.
            (Feature::Bitmaps, |plan, _| plan.config.value_bytes_max = 13 << 10),
            (Feature::Versions, |plan, _| plan.require_memory(1 << 16)),
            (Feature::Moves, Plan::add_moves),
            (Feature::NoFaults, |plan, _| plan.prevent_failures()),
            (Feature::Cutovers, Plan::add_cutovers),
            (Feature::Flips, Plan::add_scrub),
            (Feature::Wal, Plan::add_wal),
            (Feature::WildClocks, Plan::add_wild_clocks),
            (Feature::LeaseRaces, Plan::add_lease_races),
            // Time for the restarts.
            (Feature::Upgrade, |plan, _| plan.chaos_ns = plan.chaos_ns.max(500 * MS)),
            (Feature::Distances, Plan::add_distances),
            (Feature::PartialPartitions, Plan::add_partial_partitions),
            (Feature::Consensus, Plan::add_consensus),
            (Feature::WrongMtu, Plan::add_topology),
            (Feature::Eviction, Plan::add_eviction),
            (Feature::ReadThrough, |plan, _| plan.add_read_through()),
            (Feature::EvictedCopies, Plan::evict_copies),
            (Feature::ManyGroups, Plan::add_groups),
            (Feature::MachineStreams, |plan, rng| plan.traders = rng.u32(1..=2)),
            // The final reads of all keys run alone and have a time limit.
            (Feature::FixedLeaders, |plan, _| plan.keys = plan.keys.min(6)),
        ];
        let rng = &mut Rng::with_seed(seed % PLAN_PERIOD);
        let mut plan = Self::quiet(if features.has(Feature::FiveNodes) { 5 } else { 3 }, features);
        plan.draw_cluster(rng);
        STEPS.iter().filter(|(feature, _)| features.has(*feature)).for_each(|(_, step)| step(&mut plan, rng));
        plan
    }

    /// Returns a cluster with the default limits, exact clocks, no faults and no clients. Every message takes a millisecond.
    pub(super) fn quiet(nodes: u16, features: Features) -> Self {
        let route = match (features.has(Feature::FixedLeaders), features.has(Feature::Forwarding)) {
            (true, _) => Route::Engine,
            (false, true) => Route::Anywhere,
            (false, false) => Route::Leader,
        };
        Self {
            features,
            route,
            names: Names::default(),
            nodes,
            joiners: 0,
            replicas: usize::from(nodes),
            write_quorum: usize::from(nodes / 2 + 1),
            partitions: u32::from(nodes),
            clients: 0,
            guests: 0,
            transactors: 0,
            producers: 0,
            callers: 0,
            subject: None,
            traders: 0,
            pipelines: 0,
            workers: 0,
            eviction: None,
            moves: None,
            wal: None,
            keys: 1,
            lines_len: None,
            config: Config::default(),
            batch_interval: None,
            network: Network::STEADY,
            distances: Distances::default(),
            topology: None,
            script_pause_count: 0,
            slice_log2_max: 12,
            turn_inputs_min: 1,
            faults: Faults::default(),
            clocks: vec![(0, 1); usize::from(nodes)],
            chaos_ns: 3_600_000 * MS,
            patience_ns: 1_000 * MS,
            suspicion_ns: 200 * MS,
            is_core_reliable: true,
            is_promoting: true,
            operator_ns: 0,
            answer_slowdown: 1,
        }
    }

    pub(super) fn has(&self, feature: Feature) -> bool {
        self.features.has(feature)
    }

    pub(super) fn birth(&self) -> Birth {
        let slots = SlotMap::new(self.partitions).expect("1 to 16384 partitions");
        let nodes = (1..=self.nodes).map(NodeId).collect();
        Birth { slots, nodes, replicas: self.replicas, write_quorum: self.write_quorum }
    }

    /// Returns the settings of every engine.
    pub(super) fn settings(&self) -> Settings {
        let mut config = Config { is_lease_adaptive: self.is_lease_adaptive(), ..self.config.clone() };
        config.batch_interval = if self.has(Feature::LazyFollowers) {
            self.batch_interval.unwrap_or(config.batch_interval)
        } else {
            Duration::ZERO
        };
        config.build().expect("plans keep within the limits").with_machines(self.machines())
    }

    /// With both of these faults, the lease of a stalled leader must outlast a takeover.
    fn is_lease_adaptive(&self) -> bool {
        !(self.has(Feature::WildClocks) && self.has(Feature::LeaseRaces))
    }

    /// Whether the engines differ from those of a new cluster of daemons only in their limits and timeouts.
    pub(super) fn has_node_defaults(&self) -> bool {
        let has_default_batches = self.has(Feature::LazyFollowers) && self.batch_interval.is_none();
        has_default_batches && self.is_lease_adaptive() && !self.has(Feature::Upgrade)
    }

    /// Returns the consistency level of the clients' requests.
    pub(super) fn level(&self) -> Level {
        if self.has(Feature::LocalReads) { Level::Coherent } else { Level::Commit }
    }

    /// Returns the highest node that serves local reads. With caches, that includes the nodes that join later.
    pub(super) fn readers(&self) -> u16 {
        if self.config.cache_bytes > 0 { self.nodes + self.joiners } else { self.nodes }
    }

    /// Raises the limits for scripts and machines, whose checks expect none to be reached.
    pub(super) fn make_room(&mut self) {
        self.config.value_bytes_max = 4 << 10;
        self.config.log_bytes = self.config.log_bytes.max(256 * self.config.segment_bytes);
        self.require_memory(1 << 30);
    }

    pub(super) fn require_memory(&mut self, bytes: usize) {
        self.config.memory_bytes_max = self.config.memory_bytes_max.max(bytes);
    }

    /// Draws what every seed has.
    fn draw_cluster(&mut self, rng: &mut Rng) {
        // The more workloads, the fewer clients and the shorter the run, so that all seeds cost about the same.
        let count = self.features.costly_count();
        self.chaos_ns = (rng.u64(200..3_000) * 2 / (1 + 2 * count as u64).max(2)).max(200) * MS;
        self.clients = if self.has(Feature::Strings) { rng.usize(1..=8).div_ceil(1 + count / 2) } else { 0 };
        // Few keys cause contention; many make snapshots slow.
        self.keys = if rng.u8(..4) == 0 { rng.u32(20..=60) } else { rng.u32(1..=6) };
        self.names = Names::new(rng.u16(..10_000), [1, 2, 3, 16][rng.usize(..4)]);
        if rng.u8(..8) == 0 {
            self.write_quorum = self.replicas;
        }
        self.replicas = rng.usize(self.write_quorum..=self.replicas);
        self.partitions = rng.u32(1..=4);
        self.config = config(rng);
        self.network = Network::draw(self.features, rng);
        self.faults = Faults::draw(self.features, self.chaos_ns, rng);
        // Up to two nodes join.
        self.clocks = (0..self.nodes + 2).map(|_| clock(rng)).collect();
        // The next leader waits out the leases of one that was superseded before it became active.
        self.patience_ns = rng.u64(50..300) * MS + 2 * crate::base::time::nanos(self.config.read_lease);
        self.suspicion_ns = rng.u64(5..200) * MS;
        self.operator_ns = rng.u64(50..500) * MS;
        self.is_core_reliable = self.has(Feature::NoFaults);
        self.is_promoting = rng.u8(..4) > 0;
        self.script_pause_count = [0, 0, 1, 3, 12][rng.usize(..5)];
        self.answer_slowdown = 1 << rng.u8(..7);
        self.slice_log2_max = [0, 2, 5, 12][rng.usize(..4)];
    }

    /// Draws the budget of one turn.
    pub(super) fn draw_limits(&self, rng: &mut Rng) -> Limits {
        let [foreground, background] = [(); 2].map(|()| 1 << rng.u32(..=self.slice_log2_max));
        Limits::Steps { foreground, background }
    }

    /// Adds producers, and memory for their streams.
    fn add_producers(&mut self, rng: &mut Rng) {
        self.producers = rng.u32(2..=4);
        self.require_memory(1 << 19);
    }

    /// Adds transactors, and room for their largest transaction.
    fn add_transactors(&mut self, rng: &mut Rng) {
        self.transactors = rng.u32(2..=4);
        self.config.value_bytes_max = 4 << 10;
        self.config.log_bytes = self.config.segment_bytes * rng.usize(256..=384);
        self.require_memory(1 << 17);
    }

    /// Adds groups, and room for their logs. Their commit notices have the daemon's timing.
    fn add_groups(&mut self, rng: &mut Rng) {
        self.partitions = rng.u32(16..=20);
        self.config.log_bytes *= 5;
        self.config.commit_notice = Config::default().commit_notice;
    }

    fn add_scrub(&mut self, rng: &mut Rng) {
        self.config.scrub_keys = 1 << rng.u8(..8);
        self.config.scrub_period = Duration::from_micros(rng.u64(500..20_000));
        self.config.scrub_pass = Duration::from_millis(rng.u64(1..100));
    }
}

/// Draws a clock. Two of them differ by less than the bound on relative rates.
fn clock(rng: &mut Rng) -> (i64, u64) {
    let half = i64::try_from(CLOCK_DRIFT_PPM).expect("a small constant") * 4 / 10;
    (rng.i64(-half..=half), rng.u64(1..1 << 40))
}

/// Draws limits so small that every ring wraps and every queue fills.
fn config(rng: &mut Rng) -> Config {
    let segment_bytes = 512 << rng.u8(..3);
    let read_lease = Duration::from_millis(rng.u64(10..200));
    Config {
        log_bytes: segment_bytes * rng.usize(16..=64),
        segment_bytes,
        memory_bytes_max: 1 << rng.u8(9..24),
        key_bytes_max: 64,
        value_bytes_max: 512,
        answer_bytes_max: 1 << 20,
        waiters_max: 1 << rng.u8(1..10),
        window_bytes: 256 << rng.u8(..8),
        append_bytes_max: 256 << rng.u8(..6),
        chunk_bytes: 1 << rng.u8(3..10),
        chunks_in_flight: rng.u32(1..=4),
        copy_rate: 1 << rng.u8(16..27),
        request_timeout: Duration::from_millis(rng.u64(20..500)),
        read_lease,
        quorum_silence: read_lease * 3 / 2,
        commit_notice: Duration::from_micros(rng.u64(..2_000)),
        probe_after: Duration::from_millis(rng.u64(5..100)),
        ask_again: Duration::from_millis(rng.u64(1..50)),
        // Scrubbing is enabled only with byte flips: see `Plan::add_scrub`.
        scrub_keys: 0,
        // The minimum, so that many ticks share each list.
        timer_lists: 8,
        ..Config::default()
    }
}

impl Network {
    pub(super) const STEADY: Self =
        Self { delay_ns: MS, spread: 1, slow_permille: 0, is_ordered: true, loss_permille: 0, duplicate_permille: 0 };

    fn draw(features: Features, rng: &mut Rng) -> Self {
        let is_ordered = !features.has(Feature::Reordering);
        let (is_lossy, is_doubling) = (!is_ordered && rng.u8(..3) > 0, !is_ordered && rng.u8(..3) > 0);
        Self {
            delay_ns: 1_000 << rng.u8(..12),
            spread: 4,
            slow_permille: if rng.u8(..3) == 0 { 0 } else { rng.u32(1..100) },
            is_ordered,
            loss_permille: if is_lossy { rng.u32(1..300) } else { 0 },
            duplicate_permille: if is_doubling { rng.u32(1..500) } else { 0 },
        }
    }
}

impl Faults {
    fn draw(features: Features, chaos_ns: u64, rng: &mut Rng) -> Self {
        let mut period = |feature, ms: core::ops::Range<u64>| features.has(feature).then(|| rng.u64(ms) * MS);
        Self {
            breaks: period(Feature::Disconnects, 50..150),
            cuts: period(Feature::Cuts, 75..225),
            pauses: period(Feature::Pauses, 100..300),
            crashes: period(Feature::Crashes, chaos_ns / MS / 2..chaos_ns / MS * 3 / 2),
            clogs: period(Feature::Backpressure, 50..150),
            splits: period(Feature::Partitions, 150..450),
            deposals: period(Feature::Takeovers, 100..300),
            changes: period(Feature::MemberChanges, 150..450),
            drains: period(Feature::Drains, 100..800),
            outages: period(Feature::CoreOutages, 250..750),
            flips: period(Feature::Flips, 50..150),
            losses: period(Feature::Losses, 200..2_000).map(|ns| ns.min(chaos_ns / 2)),
            stops: period(Feature::Stops, 100..600),
            panics: period(Feature::Panics, 10..200),
            lags: period(Feature::LeaseRaces, 20..60),
            // It depends on the distances.
            partial_partitions: None,
        }
    }
}
