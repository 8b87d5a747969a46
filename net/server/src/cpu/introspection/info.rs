//! `INFO`. Uses Redis field names where the meaning matches, so that exporters and dashboards work, and adds its own
//! sections.

use std::fmt::Write as _;

use quorate_engine::GroupState;
use quorate_engine::machine::stats::KeyStats;
use quorate_resp::Args;
use quorate_resp::session::{REDIS_VERSION, ServerView as _};

use super::{CpuView, databases};
use crate::context::exchange::CoreRole;
use crate::context::memory::resident_bytes;
use crate::cpu::commands::{CATALOG, Context, Served};
use crate::cpu::connections::scope::{Scope, shard_groups};
use crate::cpu::connections::view::SessionView;
use crate::io::clock;
use crate::version::{COMMIT, VERSION};

/// Writes the lines of one section.
type Section = fn(&mut String, CpuView<'_>);

const SECTIONS: [(&str, Section); 14] = [
    ("Server", server),
    ("Clients", clients),
    ("Memory", memory),
    ("Persistence", persistence),
    ("Stats", stats),
    ("Replication", replication),
    ("CPU", processor),
    ("Errorstats", error_stats),
    ("Cluster", cluster),
    ("Keyspace", keyspace),
    ("Io", io),
    ("Core", core),
    ("Quorum", quorum),
    ("Coherence", coherence),
];

/// Serves `INFO`.
pub(crate) fn serve(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let scope = cx.scope();
    super::load::publish_key_stats(cx.env(), cx.view().shard);
    cx.env().shared.collect_errors();
    let text = write(cx.view(), scope, args);
    if scope == Scope::Standalone && text.contains(databases::PLACEHOLDER) {
        return databases::reply_with_counts(cx, &text, args);
    }
    cx.reply(|out| out.verbatim(&text));
    Ok(())
}

/// Returns the sections asked for; all of them without arguments.
fn write(cpu: CpuView<'_>, scope: Scope, args: Args<'_>) -> String {
    let wanted: Vec<String> = args.iter().skip(1).map(|name| String::from_utf8_lossy(name).to_lowercase()).collect();
    let is_all = wanted.is_empty() || wanted.iter().any(|name| ["all", "everything", "default"].contains(&&**name));
    let mut text = String::new();
    for (name, section) in SECTIONS {
        if is_all || wanted.contains(&name.to_lowercase()) {
            if !text.is_empty() {
                text.push_str("\r\n");
            }
            line(&mut text, format_args!("# {name}"));
            match (name, scope) {
                ("Keyspace", Scope::Shard) => shard_keyspace(&mut text, cpu),
                ("Keyspace", Scope::Standalone) => text.push(databases::PLACEHOLDER),
                ("Server", Scope::Standalone) => server_seen_from(&mut text, cpu, scope),
                ("Replication", Scope::Standalone) => {
                    replication_with(&mut text, cpu, cpu.env.quorum_config().replicas().saturating_sub(1));
                }
                ("Cluster", Scope::Standalone) => line(&mut text, format_args!("cluster_enabled:0")),
                _ => section(&mut text, cpu),
            }
        }
    }
    // As in Redis, it is not a default section.
    if wanted.iter().any(|name| ["all", "everything", "commandstats"].contains(&&**name)) {
        if !text.is_empty() {
            text.push_str("\r\n");
        }
        command_stats(&mut text, cpu);
    }
    // Only by name, because clients that parse all sections split values at `,` and `=`, which a pattern may contain.
    if wanted.iter().any(|name| name == "sink") {
        if !text.is_empty() {
            text.push_str("\r\n");
        }
        line(&mut text, format_args!("# Sink"));
        line(&mut text, format_args!("sink_read_through:{}", serde_json::json!(cpu.env.facts.settings.read_through())));
    }
    text
}

/// `usec` is latency: the CPU time of a command would take two clock readings. Exporters need the field of untimed commands too.
fn command_stats(text: &mut String, cpu: CpuView<'_>) {
    line(text, format_args!("# Commandstats"));
    for row in CATALOG.all() {
        let calls = cpu.env.shared.sum(|counters| &counters.calls.of(row.index).count);
        if calls > 0 {
            let usec = cpu.env.shared.sum(|counters| &counters.calls.of(row.index).latency_us);
            let mean = usec as f64 / calls as f64;
            line(text, format_args!("cmdstat_{}:calls={calls},usec={usec},usec_per_call={mean:.2}", row.name));
        }
    }
}

fn line(text: &mut String, content: std::fmt::Arguments<'_>) {
    // Writing to a string cannot fail.
    let _ = text.write_fmt(content);
    text.push_str("\r\n");
}

/// Writes a size as Redis does.
fn human_size(bytes: u64) -> String {
    let units = [('T', 1_u64 << 40), ('G', 1 << 30), ('M', 1 << 20), ('K', 1 << 10)];
    match units.into_iter().find(|(_, size)| bytes >= *size) {
        Some((unit, size)) => format!("{:.2}{unit}", bytes as f64 / size as f64),
        None => format!("{bytes}B"),
    }
}

fn server(text: &mut String, cpu: CpuView<'_>) {
    server_seen_from(text, cpu, Scope::Cluster);
}

/// The last version of Redis without field expiry, which libraries would try otherwise. `HELLO` reports [`REDIS_VERSION`] on every
/// listener, because the cache of redis-py requires it there.
const STANDALONE_VERSION: &str = "7.2.0";

fn server_seen_from(text: &mut String, cpu: CpuView<'_>, scope: Scope) {
    let (facts, view) = (&cpu.env.facts, SessionView::new(cpu.env, cpu.peers).seen_from(scope));
    let uptime = clock::now().since(facts.started).as_secs();
    let redis_version = if scope == Scope::Standalone { STANDALONE_VERSION } else { REDIS_VERSION };
    line(text, format_args!("redis_version:{redis_version}"));
    line(text, format_args!("quorate_version:{VERSION}"));
    line(text, format_args!("quorate_commit:{COMMIT}"));
    line(text, format_args!("redis_mode:{}", view.mode()));
    line(text, format_args!("os:{} {}", std::env::consts::OS, std::env::consts::ARCH));
    line(text, format_args!("arch_bits:{}", usize::BITS));
    line(text, format_args!("process_id:{}", std::process::id()));
    line(text, format_args!("run_id:{:040x}", cpu.env.own.map_or(0, |own| own.incarnation.0)));
    line(text, format_args!("tcp_port:{}", view.port()));
    line(text, format_args!("uptime_in_seconds:{uptime}"));
    line(text, format_args!("uptime_in_days:{}", uptime / 86_400));
    line(text, format_args!("quorate_cluster:{}", facts.settings.cluster().id));
    if let Some(identity) = cpu.env.shared.identity() {
        line(text, format_args!("quorate_cluster_identity:{identity}"));
    }
    line(text, format_args!("quorate_node:{}", facts.node));
    let promise = match facts.settings.wal_mode() {
        None => "in the memory of a write quorum of processes",
        Some(_) if cpu.env.shared.rings.get().is_some() => {
            "in memory that outlives the processes of a write quorum, and soon on their disks, if every node has this mode"
        }
        Some(_) => "on the disks of a write quorum, if every node has this mode",
    };
    line(
        text,
        format_args!(
            "quorate_durability:{}: an acknowledged write is {promise}",
            facts.settings.node().durability.name()
        ),
    );
}

fn clients(text: &mut String, cpu: CpuView<'_>) {
    let shared = &cpu.env.shared;
    line(text, format_args!("connected_clients:{}", shared.clients.len()));
    line(text, format_args!("maxclients:{}", cpu.env.facts.settings.limits().clients_len_max));
    let blocked = shared.clients.iter().filter(|row| shared.blocked_clients.contains(row.key()));
    line(text, format_args!("blocked_clients:{}", if shared.blocked_clients.is_empty() { 0 } else { blocked.count() }));
}

fn memory(text: &mut String, cpu: CpuView<'_>) {
    let used = cpu.env.shared.sum(|counters| &counters.used_bytes);
    let peak = cpu.env.shared.sum(|counters| &counters.used_bytes_peak).max(used);
    line(text, format_args!("used_memory:{used}"));
    line(text, format_args!("used_memory_human:{}", human_size(used)));
    if let Some(resident) = resident_bytes() {
        line(text, format_args!("used_memory_rss:{resident}"));
        line(text, format_args!("used_memory_rss_human:{}", human_size(resident)));
    }
    line(text, format_args!("used_memory_peak:{peak}"));
    line(text, format_args!("used_memory_peak_human:{}", human_size(peak)));
    line(text, format_args!("used_memory_dataset:{used}"));
    line(text, format_args!("maxmemory:{}", cpu.env.facts.settings.node().memory_bytes_max));
    line(text, format_args!("maxmemory_policy:{}", cpu.env.facts.settings.maxmemory_policy()));
    line(text, format_args!("quorate_log_memory:{}", cpu.env.facts.settings.node().log_bytes));
}

/// A node that loads its log holds or forwards requests, and never answers `LOADING`.
fn persistence(text: &mut String, cpu: CpuView<'_>) {
    line(text, format_args!("loading:0"));
    line(text, format_args!("rdb_bgsave_in_progress:0"));
    // With a log, 0 would mislead, and 1 has Redisson send `WAITAOF` with each lock.
    if cpu.env.facts.settings.wal_mode().is_none() {
        line(text, format_args!("aof_enabled:0"));
    }
}

fn stats(text: &mut String, cpu: CpuView<'_>) {
    let shared = &cpu.env.shared;
    line(text, format_args!("total_connections_received:{}", shared.sum(|counters| &counters.connections)));
    line(text, format_args!("total_commands_processed:{}", shared.sum(|counters| &counters.commands)));
    line(text, format_args!("total_net_input_bytes:{}", shared.sum(|counters| &counters.received_bytes)));
    line(text, format_args!("total_net_output_bytes:{}", shared.sum(|counters| &counters.sent_bytes)));
    line(text, format_args!("total_error_replies:{}", shared.errors.lock().total()));
    line(text, format_args!("rejected_connections:{}", shared.sum(|counters| &counters.rejected_connections)));
    for (name, value) in shared.load_counters(&cpu.env.facts).into_iter().flat_map(|counters| counters.fields()) {
        line(text, format_args!("quorate_{name}:{value}"));
    }
    line(text, format_args!("quorate_engine_replies:{}", shared.sum(|counters| &counters.engine_replies)));
    line(text, format_args!("quorate_resent_writes:{}", shared.sum(|counters| &counters.resent_writes)));
    line(text, format_args!("quorate_dropped_log_lines:{}", crate::context::dropped_lines::count()));
    line(text, format_args!("expired_keys:{}", shared.sum(|counters| counters.keyspace.expired())));
    line(text, format_args!("evicted_keys:{}", shared.sum(|counters| counters.keyspace.evicted())));
    line(text, format_args!("keyspace_hits:{}", shared.sum(|counters| counters.keyspace.hits())));
    line(text, format_args!("keyspace_misses:{}", shared.sum(|counters| counters.keyspace.misses())));
    line(text, format_args!("pubsub_channels:{}", shared.channels.len(crate::context::pubsub::Kind::Channel)));
    line(text, format_args!("pubsub_patterns:{}", shared.channels.len(crate::context::pubsub::Kind::Pattern)));
}

fn replication(text: &mut String, cpu: CpuView<'_>) {
    replication_with(text, cpu, usize::MAX);
}

fn replication_with(text: &mut String, cpu: CpuView<'_>, replicas_max: usize) {
    // A frozen node keeps its connections, and clients would `WAIT` for it.
    let topology = cpu.env.shared.network.topology();
    let reached = cpu.peers.states().filter(|(node, _, is_up)| *is_up && !topology.is_down(cpu.env.facts.node, *node));
    let replica_count = reached.count().min(replicas_max);
    let commit = cpu.shard.engine().status().iter().map(|group| group.commit.0).max().unwrap_or(0);
    line(text, format_args!("role:master"));
    line(text, format_args!("connected_slaves:{replica_count}"));
    line(text, format_args!("master_repl_offset:{commit}"));
}

fn processor(text: &mut String, _: CpuView<'_>) {
    let usage = nix::sys::resource::getrusage(nix::sys::resource::UsageWho::RUSAGE_SELF);
    let Ok(usage) = usage else { return };
    let seconds = |time: nix::sys::time::TimeVal| format!("{}.{:06}", time.tv_sec(), time.tv_usec());
    line(text, format_args!("used_cpu_sys:{}", seconds(usage.system_time())));
    line(text, format_args!("used_cpu_user:{}", seconds(usage.user_time())));
}

fn error_stats(text: &mut String, cpu: CpuView<'_>) {
    let errors = cpu.env.shared.errors.lock();
    for (code, count) in errors.by_code() {
        line(text, format_args!("errorstat_{}:count={count}", code.escape_ascii()));
    }
}

fn cluster(text: &mut String, _: CpuView<'_>) {
    line(text, format_args!("cluster_enabled:1"));
}

fn keyspace(text: &mut String, cpu: CpuView<'_>) {
    database(text, cpu.env.shared.all_counters().map(|counters| counters.keyspace.stats()).sum());
}

fn shard_keyspace(text: &mut String, cpu: CpuView<'_>) {
    let groups: Vec<_> = shard_groups(cpu.env, cpu.shard.table()).collect();
    let led = cpu.shard.engine().key_stats().filter(|(group, _)| groups.binary_search(group).is_ok());
    database(text, led.map(|(_, stats)| stats).sum());
}

fn database(text: &mut String, stats: KeyStats) {
    let KeyStats { keys, expiring, .. } = stats;
    if keys > 0 {
        line(text, format_args!("db0:keys={keys},expires={expiring},avg_ttl={}", stats.mean_ttl().as_millis()));
    }
}

fn io(text: &mut String, cpu: CpuView<'_>) {
    if let Some(choice) = cpu.env.shared.io.get() {
        line(text, format_args!("io_driver:{}", choice.driver));
        line(text, format_args!("io_reason:{}", choice.reason));
    }
    line(text, format_args!("io_cpus:{}", cpu.env.facts.cpu_count));
    line(text, format_args!("io_turns:{}", cpu.env.shared.sum(|counters| &counters.turns)));
    line(text, format_args!("io_cpu:{}", cpu.env.id));
}

fn core(text: &mut String, cpu: CpuView<'_>) {
    let nodes: Vec<String> = cpu.env.members.voters().iter().map(ToString::to_string).collect();
    line(text, format_args!("core_nodes:{}", nodes.join(",")));
    line(text, format_args!("core_feature_version:{}", cpu.env.shared.feature_version()));
    let table = cpu.shard.table();
    // By slot, so that splits and merges do not change it.
    let by_group = table.ranges().map(|(group, slots)| table.loss_gen(group).saturating_mul(slots.len() as u64));
    let loss_gens = by_group.fold(0, u64::saturating_add);
    line(text, format_args!("core_loss_gens:{loss_gens}"));
    let part = cpu.env.shared.exchange.core().part;
    line(text, format_args!("core_part:{}", part.word()));
    if let CoreRole::Voting(core_config) = part {
        line(text, format_args!("core_era:{core_config}"));
    }
}

fn coherence(text: &mut String, cpu: CpuView<'_>) {
    let reads = cpu.env.shared.sum(|counters| &counters.follower_reads);
    line(text, format_args!("coherence_follower_reads:{reads}"));
    line(text, format_args!("coherence_line_reads:{}", cpu.env.shared.sum(|counters| &counters.line_reads)));
}

fn quorum(text: &mut String, cpu: CpuView<'_>) {
    let groups = cpu.shard.engine().status();
    let led = groups.iter().filter(|group| group.leader == cpu.env.facts.node);
    let serving = led.clone().filter(|group| group.state == GroupState::Serving).count();
    line(text, format_args!("quorum_partitions:{}", cpu.env.facts.placement.slots().partition_count()));
    line(text, format_args!("quorum_replicas:{}", cpu.env.quorum_config().replicas()));
    // A group may still have a higher one than is configured.
    let configs = cpu.shard.table().groups().filter_map(|group| cpu.shard.table().active(group));
    let write_quorum =
        configs.map(|config| config.write_quorum).fold(cpu.env.quorum_config().write_quorum(), usize::max);
    line(text, format_args!("quorum_write_quorum:{write_quorum}"));
    line(text, format_args!("quorum_groups_led_on_this_cpu:{}", led.count()));
    line(text, format_args!("quorum_groups_serving_on_this_cpu:{serving}"));
    line(
        text,
        format_args!("quorum_waiting_on_this_cpu:{}", groups.iter().map(|group| group.waiter_count).sum::<usize>()),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_written_as_in_redis() {
        assert_eq!([0, 1023, 1024, 3 << 19, 5 << 30].map(human_size), ["0B", "1023B", "1.00K", "1.50M", "5.00G"]);
    }
}
