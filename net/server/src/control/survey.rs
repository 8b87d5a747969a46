//! Collects every node's [`Activity`] for a console, through the voters: only they are connected to all nodes.
//!
//! ```text
//!   console's node ── Survey ──▶ voters ── Survey ──▶ every node
//!   console's node ◀─ Activity ─ voters ◀─ Activity ─ every node
//! ```
//!
//! Nothing is sent while no console is open, and no CPU is asked: a report is made of the counters that they publish anyway. A
//! request gets the reports of the previous round and starts the next, so it waits for no other node.
//!
//! # Bounds
//! However many consoles are open, a voter asks and a node reports at most once in `ROUND_MIN`. One report per member is kept.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_engine::control::balance::Progress;
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::NodeId;
use quorate_engine::time::Instant;

use super::env::Env;
use super::groups::Groups;
use super::local_core::LocalCore;
use super::messages::{FromCore, ToCore};
use super::network::Network;
use crate::context::Counters;
use crate::context::exchange::survey::{Activity, CacheCounters, LatestStall, NodeCounters, Survey};
use crate::context::latency::Histogram;
use crate::context::members::Members;
use crate::context::sink_queue::SinkQueue;
use crate::report::stats::Latencies;

const ROUND_MIN: Duration = Duration::from_millis(400);
/// How long a console counts as open after its last request.
const OPEN_FOR: Duration = Duration::from_secs(3);
/// Planning visits every group, so it is repeated only after an event of the core, or after this time.
const PLAN_VALID_FOR: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Surveyor {
    /// The latest report of each node, and when it arrived.
    activities: FlatMap<NodeId, (Arc<Activity>, Instant)>,
    /// When this node's console opened, and its last request.
    requests: Option<(Instant, Instant)>,
    /// The other nodes that have asked this voter, and when.
    watchers: FlatMap<NodeId, Instant>,
    ask_at: Instant,
    report_at: Instant,
    /// The moves, with the core's next event and the time when they were computed.
    plan: Option<(u64, Instant, Progress)>,
}

impl Surveyor {
    /// Answers this node's console, if it waits, and starts a round.
    pub(super) fn tick(&mut self, env: &Env, net: &mut Network, core: &LocalCore, known: (&Members, &Groups)) {
        let Some(reply) = env.shared.exchange.take_survey_request() else { return };
        let (members, groups) = known;
        let opened_at = self.requests.filter(|(_, last)| env.now.since(*last) <= OPEN_FOR).map(|(first, _)| first);
        self.activities.retain(|node, _| opened_at.is_some() && members.contains(*node));
        let opened_at = opened_at.unwrap_or(env.now);
        self.requests = Some((opened_at, env.now));
        net.send_to_core(&ToCore::Survey);
        self.ask_peers(env, net, core);
        let activities = self.activities.iter();
        // The console may have given up.
        let _ = reply.send(Survey {
            members: members.clone(),
            groups: groups.latest().cloned().collect(),
            activities: activities.map(|(node, (it, at))| (*node, (Arc::clone(it), env.now.since(*at)))).collect(),
            asked_for: env.now.since(opened_at),
        });
    }

    /// Handles the request of another node's console.
    pub(super) fn handle_survey(&mut self, env: &Env, net: &mut Network, core: &LocalCore, from: NodeId) {
        self.watchers.insert(from, env.now);
        self.ask_peers(env, net, core);
    }

    /// Keeps a node's report, and passes it on to the nodes that have asked.
    pub(super) fn relay(&mut self, env: &Env, net: &mut Network, node: NodeId, activity: Box<Activity>) {
        self.watchers.retain(|_, asked_at| env.now.since(*asked_at) <= OPEN_FOR);
        let is_watching = |to: NodeId| to != node && self.watchers.contains_key(&to);
        net.send_to_linked(&FromCore::Activity { node, activity: activity.clone() }, is_watching);
        self.record(env, node, *activity);
    }

    /// Keeps a node's report, unless another voter has relayed it or a later one already.
    pub(super) fn record(&mut self, env: &Env, node: NodeId, activity: Activity) {
        let new = &activity.counters;
        let is_known = self.activities.get(&node).is_some_and(|(known, _)| {
            known.counters.started_ms == new.started_ms && known.counters.uptime_ms >= new.uptime_ms
        });
        if !is_known {
            self.activities.insert(node, (Arc::new(activity), env.now));
        }
    }

    /// Returns this node's report for the voters, if one is due.
    pub(super) fn take_report(&mut self, env: &Env, net: &mut Network, core: &LocalCore) -> Option<ToCore> {
        if env.now < self.report_at {
            return None;
        }
        self.report_at = env.now.saturating_add(ROUND_MIN);
        let exchange = &env.shared.exchange;
        let (busy_permille, groups) = exchange.leader_loads();
        let activity = Box::new(Activity {
            counters: NodeCounters { busy_permille, ..counters(env) },
            core_role: exchange.core().part.word().to_owned(),
            is_draining: exchange.is_draining(env.facts.node),
            groups,
            without_quorum: exchange.without_quorum(),
            moves: self.moves(env, core),
        });
        self.relay(env, net, env.facts.node, activity.clone());
        Some(ToCore::Activity(activity))
    }

    /// Asks the nodes that are connected to this one, which are all if it votes, and reports.
    fn ask_peers(&mut self, env: &Env, net: &mut Network, core: &LocalCore) {
        if self.ask_at <= env.now {
            self.ask_at = env.now.saturating_add(ROUND_MIN);
            net.send_to_linked(&FromCore::Survey, |_| true);
        }
        if let Some(report) = self.take_report(env, net, core) {
            net.send_to_core(&report);
        }
    }

    fn moves(&mut self, env: &Env, core: &LocalCore) -> Option<Progress> {
        let (core, state) = core.voter().filter(|core| core.is_leader()).zip(core.state())?;
        let next = state.journal().next();
        self.plan.take_if(|(event, at, _)| *event != next || env.now.since(*at) >= PLAN_VALID_FOR);
        let (.., progress) = self.plan.get_or_insert_with(|| {
            let progress = core.balancer().progress(state, env.now);
            (next, env.now, Progress { planned: Vec::new(), pinned: Vec::new(), ..progress })
        });
        Some(progress.clone())
    }
}

fn counters(env: &Env) -> NodeCounters {
    let latencies = |histogram: fn(&Counters) -> &Histogram| {
        let mut sum = Latencies::new();
        let buckets = env.shared.all_counters().flat_map(|counters| histogram(counters).buckets());
        buckets.filter(|(_, count)| *count > 0).for_each(|(bound, count)| *sum.entry(bound).or_default() += count);
        sum
    };
    NodeCounters {
        started_ms: env.facts.started.0 / 1_000_000,
        uptime_ms: u64::try_from(env.now.since(env.facts.started).as_millis()).unwrap_or(u64::MAX),
        cache: cache_counters(env),
        reads: latencies(|counters| &counters.reads),
        writes: latencies(|counters| &counters.writes),
        turns: latencies(|counters| &counters.turn_lengths),
        failures: env.shared.sum(|counters| &counters.failures),
        busy_permille: 0,
        used_bytes: env.shared.sum(|counters| &counters.used_bytes),
        memory_max: env.facts.settings.node().memory_bytes_max,
        full: crate::context::memory::describe_full(&env.facts, &env.shared),
        sink_trouble: env.shared.sink_queue.as_ref().and_then(SinkQueue::trouble),
        clients: env.shared.clients.len(),
        frozen_instances: env.shared.sum(|counters| &counters.frozen_instances),
        stalls: stalls(env),
    }
}

fn stalls(env: &Env) -> Vec<LatestStall> {
    /// Keeps a report small.
    const LEN_MAX: usize = 8;
    let micros = |time| quorate_engine::time::nanos(time).div_ceil(1_000);
    let events = env.shared.stalls.events().into_iter().take(LEN_MAX);
    let entries = events.map(|event| LatestStall {
        at_ms: event.latest.unix_ms,
        job: event.latest.job.name().to_owned(),
        on_cpu_us: micros(event.latest.on_cpu),
        off_cpu_us: micros(event.latest.off_cpu),
        max_us: micros(event.length_max),
    });
    entries.collect()
}

fn cache_counters(env: &Env) -> CacheCounters {
    let (loads, absent) = (env.shared.load_counters(&env.facts), env.shared.sum(|counters| counters.keyspace.misses()));
    CacheCounters {
        lookups: absent + env.shared.sum(|counters| counters.keyspace.hits()),
        misses: loads.map_or(absent, |loads| loads.misses.load(Ordering::Relaxed)),
        evictions: env.shared.sum(|counters| counters.keyspace.evicted()),
        loads: loads.into_iter().flat_map(|loads| loads.latency.buckets()).filter(|(_, count)| *count > 0).collect(),
    }
}
