//! Renders `/metrics` in the OpenMetrics text format.
//!
//! Each scrape is computed from existing counters. Unknown values are omitted, such as the log of a group without a
//! local replica, or the groups of an unresponsive CPU.

mod latency;

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::encoding::text;
use prometheus_client::registry::Registry;
use quorate_engine::GroupStatus;
use quorate_engine::control::balance::Cause;
use quorate_engine::ids::NodeId;
use quorate_engine::scheduler::Job;
use quorate_engine::topology::Topology;
use quorate_engine::wall_clock::ClockStatus;

use super::health::unavailable_groups;
use crate::context::census::{Census, Leadership, replica_lags};
use crate::context::exchange::{CoreLog, CoreRole, CoreView};
use crate::context::facts::Facts;
use crate::context::memory::{describe_full, resident_bytes};
use crate::context::{Counters, HttpCounters, Shared, dropped_lines};
use crate::cpu::commands::add_metrics;
use crate::io::clock;
use crate::metrics::{Page, Scrape, labelled, whole};
use crate::version::{COMMIT, VERSION};

/// The media type of the response.
pub(super) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// Enough for a node with some dozens of groups. A text that grows touches new memory each time.
const TEXT_BYTES: usize = 32 << 10;

/// Returns the text of one scrape.
///
/// # Errors
/// The library refuses a name of ours.
pub(super) fn encode(facts: &Facts, shared: &Shared, census: &[Option<Census>]) -> Result<String, fmt::Error> {
    let mut page = Page::default();
    page.node(facts, shared);
    page.security(shared);
    if facts.settings.http().is_some() {
        page.http(&shared.http);
    }
    page.cpus(shared);
    page.core(shared);
    page.links(facts.node, &shared.network.topology());
    page.clock(shared.cluster_time.status());
    let scrape = Scrape { facts, shared, census };
    page.groups(&scrape);
    page.availability(facts, shared, census);
    page.replicas(facts.node, census);
    add_metrics(&scrape, &mut page);
    let mut registry = Registry::with_prefix("quorate");
    registry.register_collector(Box::new(page));
    registry.register_collector(Box::new(latency::Requests::of(shared)));
    registry.register_collector(Box::new(latency::Unlabelled::turns(shared)));
    registry.register_collector(Box::new(latency::Unlabelled::turn_processor_times(shared)));
    if let Some(counters) = shared.load_counters(facts) {
        registry.register_collector(Box::new(latency::Unlabelled::loads(&counters.latency)));
    }
    let mut out = String::with_capacity(TEXT_BYTES);
    text::encode(&mut out, &registry)?;
    Ok(out)
}

impl Page {
    fn node(&mut self, facts: &Facts, shared: &Shared) {
        let driver = shared.io.get().map_or_else(String::new, |choice| choice.driver.to_string());
        let build = vec![("version", VERSION.to_owned()), ("commit", COMMIT.to_owned()), ("io_driver", driver)];
        self.gauge("build_info", "Version, commit and I/O driver", [(build, 1.0)]);
        let uptime = clock::now().since(facts.started).as_secs_f64();
        self.one("uptime_seconds", "Time since the process started, on the monotonic clock", uptime);
        let panics = whole(shared.termination.replica_panics.load(Ordering::Relaxed));
        self.counter("replica_panics", "Panics that took a replica out of service", [(Vec::new(), panics)]);
        let dropped = [(Vec::new(), whole(dropped_lines::count()))];
        self.counter("dropped_log_lines", "Lines of the process log that its output did not take", dropped);
        let clients = shared.clients.len();
        self.one("clients", "RESP clients that are connected", whole(clients as u64));
        let clients_max = facts.settings.limits().clients_len_max;
        self.one("clients_max", "Limit on RESP clients (limits.clients_max)", whole(clients_max as u64));
        let memory_max = facts.settings.node().memory_bytes_max;
        self.one("memory_max_bytes", "Bytes that keys and values may take (node.memory_max)", whole(memory_max));
        let log_bytes = facts.settings.node().log_bytes;
        self.one("log_memory_bytes", "Bytes set aside for logs (node.log_memory)", whole(log_bytes));
        if let Some(bytes) = resident_bytes() {
            self.one("resident_memory_bytes", "Resident memory of the process", whole(bytes));
        }
        if let Some(bytes) = facts.settings.resident_bytes_max() {
            self.one("resident_max_bytes", "Limit on the resident memory (node.resident_max)", whole(bytes));
        }
        let is_full = describe_full(facts, shared).is_some();
        self.one("memory_full", "1 if the node is too full for writes that add data", whole(is_full.into()));
        let compactions = [(Vec::new(), whole(shared.memory.compactions()))];
        self.counter("compactions", "Rounds of compaction that were requested to return freed memory", compactions);
        if let Ok(usage) = nix::sys::resource::getrusage(nix::sys::resource::UsageWho::RUSAGE_SELF) {
            let seconds = |time: nix::sys::time::TimeVal| time.tv_sec() as f64 + time.tv_usec() as f64 / 1e6;
            let modes = [("user", usage.user_time()), ("system", usage.system_time())];
            let modes = modes.map(|(mode, time)| (vec![("mode", mode.to_owned())], seconds(time)));
            self.counter("processor_seconds", "Processor time that all threads of the process have taken", modes);
        }
    }

    fn security(&mut self, shared: &Shared) {
        let failures = shared.security.failure_counts().map(|(port, count)| (labelled("port", port), whole(count)));
        self.counter("handshake_failures", "Connections that failed TLS or the cluster secret", failures);
        if let Some(credentials) = shared.security.credentials() {
            let help = "When this node's certificate or its CA expires, in seconds since the Unix epoch";
            self.one("tls_certificate_expiry_timestamp_seconds", help, credentials.expires_at as f64);
        }
    }

    fn http(&mut self, counters: &HttpCounters) {
        let count = |counter: &AtomicU64| whole(counter.load(Ordering::Relaxed));
        let readers = whole(counters.readers.load(Ordering::Relaxed) as u64);
        self.one("http_readers", "Open streams of the HTTP listener", readers);
        self.counter("http_events", "Events sent, summed over HTTP readers", [(Vec::new(), count(&counters.events))]);
        let help = "HTTP readers that were disconnected for being too slow";
        self.counter("http_readers_dropped", help, [(Vec::new(), count(&counters.dropped))]);
        self.counter(
            "http_refusals",
            "Requests that the HTTP listener refused",
            [(Vec::new(), count(&counters.refused))],
        );
        let reads = [("shared", &counters.shared_reads), ("catch_up", &counters.catch_up_reads)];
        let reads = reads.map(|(kind, counter)| (labelled("kind", kind), count(counter)));
        self.counter("http_feed_reads", "Reads of the feed for HTTP readers", reads);
    }

    fn cpus(&mut self, shared: &Shared) {
        let of_each = |counter: fn(&Counters) -> &AtomicU64| {
            let counters = shared.all_counters().map(|counters| counter(counters).load(Ordering::Relaxed));
            (0..).zip(counters).map(|(cpu, count)| (labelled("cpu", cpu), whole(count))).collect::<Vec<_>>()
        };
        self.counter("commands", "Commands of RESP clients", of_each(|counters| &counters.commands));
        self.counter("engine_replies", "Requests that the engine has answered", of_each(|c| &c.engine_replies));
        let failures = of_each(|counters| &counters.failures);
        self.counter("request_failures", "Reads and writes that were refused, or whose outcome is unknown", failures);
        let reads = of_each(|counters| &counters.follower_reads);
        self.counter("follower_reads", "Reads answered from memory of groups that other nodes lead", reads);
        self.counter("line_reads", "Reads served from another CPU's shared cache", of_each(|c| &c.line_reads));
        let resent = of_each(|counters| &counters.resent_writes);
        self.counter(
            "resent_writes",
            "Writes that a leader left unanswered, and this node resent or recovered",
            resent,
        );
        self.counter("machine_repairs", "Instances of state machines repaired here", of_each(|c| &c.machine_repairs));
        self.counter("connections", "Connections of RESP clients accepted", of_each(|c| &c.connections));
        let (hits, misses) = (of_each(|c| c.keyspace.hits()), of_each(|c| c.keyspace.misses()));
        self.counter("keyspace_hits", "Values that the lookups of RESP clients have found", hits);
        self.counter("keyspace_misses", "Values that they have not found", misses);
        self.counter("evicted_keys", "Keys evicted from the replicas of this node", of_each(|c| c.keyspace.evicted()));
        self.counter("turns", "Event loop iterations", of_each(|counters| &counters.turns));
        let busy = of_each(|counters| &counters.busy_us).into_iter().map(|(labels, us)| (labels, us / 1e6));
        self.counter("busy_seconds", "Time that a data thread had work, without idle polling", busy);
        let runs_max = Job::ALL.iter().filter_map(|job| {
            let of_each = shared.all_counters().map(|it| it.job_runs_max_us[*job as usize].load(Ordering::Relaxed));
            of_each.max().filter(|us| *us > 0).map(|us| (labelled("kind", job.name()), whole(us) / 1e6))
        });
        let help = "The most processor time that a job has taken in one turn, since the start or LATENCY RESET";
        self.gauge("job_run_max_seconds", help, runs_max);
        self.gauge("keys", "Keys held, brought up to date several times a second", of_each(|counters| &counters.keys));
        let used = of_each(|counters| &counters.used_bytes);
        self.gauge("memory_used_bytes", "Bytes of keys and values, with overhead", used);
        let under_way = of_each(|counters| &counters.under_way);
        self.gauge("requests_under_way", "Requests in flight", under_way);
    }

    fn core(&mut self, shared: &Shared) {
        let CoreView { part, leader, log, sent, .. } = shared.exchange.core();
        if let Some(tolerance) = shared.exchange.tolerance() {
            let help = "Nodes that may fail now without an outage, counting the consistent core and all groups";
            self.one("tolerated_failures", help, whole(tolerance.failures() as u64));
        }
        self.gauge(
            "core_part",
            "The node's role in the consistent core",
            [(vec![("part", part.word().to_owned())], 1.0)],
        );
        if let CoreRole::Voting(core_config) = part {
            self.one(
                "core_era",
                "Configuration number of the consistent core; grows with each replace or restore",
                f64::from(core_config),
            );
        }
        if let Some(CoreLog { round, applied, hears_majority }) = log {
            let help = "Highest consensus round promised; grows with every election";
            self.one("core_round", help, f64::from(round));
            let help = "Core log entries applied in this configuration";
            self.one("core_applied_index", help, whole(applied));
            let help = "Whether this core node reaches a core majority; if 0, its view of the cluster may be stale";
            self.one("core_majority_heard", help, f64::from(u8::from(hears_majority)));
            let sent =
                [("log", sent.log), ("election", sent.election), ("news", sent.updates), ("events", sent.events)];
            let sent = sent.map(|(about, count)| (labelled("about", about), whole(count)));
            let help = "Messages sent as a core node, by subject";
            self.counter("core_messages", help, sent);
        }
        if let Some(leader) = leader {
            self.one("core_leader", "The node that leads the core, as far as this one knows", f64::from(leader.0));
        }
        let events = shared.exchange.journal().next() - 1;
        self.one("core_events", "Index of the last event of the cluster that is known here", whole(events));
        let nodes = shared.exchange.nodes();
        let nodes = nodes.iter().map(|(node, known)| (labelled("node", node), if known.is_up { 1.0 } else { 0.0 }));
        self.gauge("node_up", "Whether a node is up, according to the consistent core", nodes);
        let takeovers = shared.exchange.takeovers();
        let takeovers = takeovers.map(|(reason, count)| (vec![("reason", reason.to_owned())], whole(count)));
        let help = "Leader changes started in the cluster, as seen by this process";
        self.counter("takeovers", help, takeovers);
        let decisions = shared.exchange.decisions();
        let count =
            |cause: &Cause| (labelled("cause", cause.name()), whole(decisions.get(cause).copied().unwrap_or(0)));
        let help = "Moves started and hot keys reported in the cluster, as seen by this process";
        self.counter("rebalance_decisions", help, Cause::ALL.iter().map(count));
    }

    fn links(&mut self, node: NodeId, topology: &Topology) {
        let peers = || topology.links_of(node).into_iter().flat_map(|links| links.keys().copied());
        let up = peers().map(|peer| (labelled("peer", peer), f64::from(u8::from(!topology.is_down(node, peer)))));
        self.gauge("link_up", "Whether messages pass in both directions between this node and a peer", up);
        let round_trips =
            peers().filter_map(|peer| Some((labelled("peer", peer), topology.round_trip(node, peer)?.as_secs_f64())));
        let help = "Network round trip to a peer; the last known one if the link is down";
        self.gauge("link_round_trip_seconds", help, round_trips);
        let help = "Links in the cluster that are down although other links still join their ends";
        self.one("links_cut", help, whole(topology.cuts().len() as u64));
    }

    fn clock(&mut self, status: ClockStatus) {
        self.one("clock_offset_seconds", "This node's wall clock minus the cluster time", status.error_ns as f64 / 1e9);
        let help = "Whether this node hears a majority of the nodes, but no majority agrees on the wall time";
        self.one("clock_disputed", help, f64::from(u8::from(status.is_disputed)));
    }

    fn availability(&mut self, facts: &Facts, shared: &Shared, census: &[Option<Census>]) {
        let unavailable = unavailable_groups(facts, shared, census).len();
        self.one("groups_unavailable", "Groups that do not serve through this node", whole(unavailable as u64));
        let unresponsive = census.iter().filter(|census| census.is_none()).count();
        self.one("cpus_unresponsive", "Data threads that did not answer this scrape", whole(unresponsive as u64));
        let groups = || census.iter().flatten().flat_map(|census| &census.groups);
        // The highest of only some groups would rise again after a restart, which looks like a new loss.
        if unresponsive == 0 && groups().all(|group| group.lead != Leadership::Unformed) {
            let loss_gen = groups().map(|group| group.loss_gen).max().unwrap_or(0);
            self.one("loss_gen", "Highest number of accepted data losses of any group", whole(loss_gen));
        }
    }

    fn groups(&mut self, scrape: &Scrape<'_>) {
        let held = || scrape.held();
        self.one("groups_held", "Groups of which there is a replica here", whole(held().count() as u64));
        self.one("groups_led", "Groups that are led here, and served", whole(scrape.led().count() as u64));
        let waiting = held().map(|status| status.waiter_count as u64).sum();
        self.one("requests_waiting_for_quorum", "Requests at leaders here that wait for their quorum", whole(waiting));
        let mut of_each = |name, help, value: fn(&GroupStatus) -> u64| {
            self.gauge(name, help, held().map(|status| (labelled("group", status.group), whole(value(status)))));
        };
        of_each("group_epoch", "The epoch of a group", |status| status.epoch.0);
        of_each("log_last_index", "The last entry in the log of a replica here", |status| status.last.0);
        of_each("log_commit_index", "The last entry known to be committed", |status| status.commit.0);
        of_each("log_applied_index", "The last entry that a replica here has executed", |status| status.applied.0);
    }

    /// Adds the lag of followers in the groups that this node leads.
    fn replicas(&mut self, node: NodeId, census: &[Option<Census>]) {
        let lags = replica_lags(census.iter().flatten().flat_map(|census| census.led(node)), node);
        let lags = lags.into_iter().map(|(peer, lag)| (labelled("peer", peer), whole(lag)));
        let help = "Largest replication lag of a peer over the groups led by this node";
        self.gauge("replica_lag_entries", help, lags);
    }
}
