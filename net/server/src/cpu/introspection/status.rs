//! The state of a node as JSON, and the replies that are made of it.

use quorate_engine::ids::{Incarnation, NodeId};
use quorate_engine::machine::answer::Answer;
use quorate_engine::router::{Route, RoutingTable};
use quorate_engine::serving::incarnation_names;
use quorate_engine::{GroupState, GroupStatus, MemberStatus, Standing};
use quorate_resp::Encoder;

use super::CpuView;
use super::cluster::Map;
use crate::context::cluster_time;
use crate::context::exchange::{CoreRole, CoreView};
use crate::context::sink_queue::SinkQueue;
use crate::report::{DRAIN_NOTE, GroupEntry, NodeEntry, NodeStatus, Report, UNREACHABLE, UP};
use crate::version::{COMMIT, VERSION};

const SLOW_LOG_NOTE: &str =
    "slow disk: its write-ahead log lags far behind those of other nodes, so they lead; check node.data_dir";

/// Returns the node, and the groups of this CPU, as one JSON object.
pub(crate) fn report(cpu: CpuView<'_>) -> String {
    let facts = &cpu.env.facts;
    let entry = |node, incarnation: Option<Incarnation>, is_up| NodeEntry {
        id: node,
        incarnation: incarnation.map(|incarnation| incarnation.0),
        state: if is_up { UP } else { UNREACHABLE }.to_owned(),
        address: Map::of(cpu).resp_address(NodeId(node)),
        error: None,
        note: None,
    };
    let own = entry(facts.node.0, cpu.env.own.map(|own| own.incarnation), true);
    let cached = &facts.settings.node().cache;
    let cached =
        (!cached.is_empty()).then(|| format!("a cache: it holds no group, and keeps copies of {}", cached.join(" ")));
    let exchange = &cpu.env.shared.exchange;
    let drain = exchange.is_draining(facts.node).then(|| DRAIN_NOTE.to_owned());
    let saturation = cpu.env.shared.saturation.describe();
    let full = crate::context::memory::describe_full(facts, &cpu.env.shared);
    let core = note(exchange.core(), facts.node);
    let slow_log = exchange.has_slow_log().then(|| SLOW_LOG_NOTE.to_owned());
    let clock = cluster_time::describe(cpu.env.shared.cluster_time.status());
    let notes: Vec<String> =
        [cpu.env.shared.conflict.describe(), drain, cached, core, slow_log, full, saturation, clock]
            .into_iter()
            .flatten()
            .collect();
    let own = NodeEntry { note: (!notes.is_empty()).then(|| notes.join("; ")), ..own };
    let others = cpu.peers.states().map(|(node, incarnation, is_up)| entry(node.0, incarnation, is_up));
    let mut nodes: Vec<NodeEntry> = others.chain([own]).collect();
    nodes.sort_by_key(|node| node.id);
    let groups = cpu.shard.engine().status();
    // A group that the core has not formed yet may come here.
    let groups =
        groups.iter().filter(|status| cpu.shard.table().get(status.group).is_none() || cpu.shard.holds(status.group));
    let mut groups: Vec<GroupEntry> =
        groups.map(|status| group(status, cpu.shard.table(), cpu.env.own.is_some())).collect();
    groups.sort_by_key(|group| group.group);
    let io = cpu.env.shared.io.get();
    let report = Report {
        cluster: facts.settings.cluster().id.clone(),
        node: facts.node.0,
        io_driver: io.map(|choice| choice.driver.to_string()),
        io_reason: io.map(|choice| choice.reason.clone()),
        durability: facts.settings.node().durability.name().to_owned(),
        loss_gen: cpu.shard.table().groups().map(|group| cpu.shard.table().loss_gen(group)).max().unwrap_or_default(),
        nodes,
        groups,
    };
    crate::json::to_string(&NodeStatus {
        report,
        feature_version: Some(cpu.env.shared.feature_version().number()),
        version: VERSION.to_owned(),
        commit: COMMIT.to_owned(),
        machines: cpu.shard.engine().machine_report(),
        sink_trouble: cpu.env.shared.sink_queue.as_ref().and_then(SinkQueue::trouble),
    })
}

/// Returns a warning if the node's state in the consistent core is abnormal.
fn note(core: CoreView, node: NodeId) -> Option<String> {
    match core.part {
        CoreRole::None => None,
        CoreRole::Voting(_) => core.slow_write.map(|time| {
            format!(
                "slow disk: a write to its core store takes {} ms, which delays failovers; put node.data_dir on a faster one",
                time.as_millis()
            )
        }),
        CoreRole::Bootstrapping => Some(String::from("waiting for all core nodes to create the cluster")),
        CoreRole::Joining => Some(format!(
            "does not vote in the consistent core, as it has lost its disk; run `quorate core replace {node}`"
        )),
        CoreRole::Suspended => {
            Some(String::from("cannot write its core store and does not vote; free space in node.data_dir"))
        }
        CoreRole::Restoring => {
            Some(String::from("waiting for all core nodes to restore the core; its log names the missing ones"))
        }
    }
}

fn group(status: &GroupStatus, directory: &RoutingTable, is_registered: bool) -> GroupEntry {
    let of = |is_wanted: fn(&MemberStatus) -> bool| -> Vec<u16> {
        status.members.iter().filter(|member| is_wanted(member)).map(|member| member.node.0).collect()
    };
    let state = match status.state {
        GroupState::Serving => "serving".to_owned(),
        GroupState::Waiting { have, need } => format!("waiting: {have} of {need} replicas"),
        GroupState::Undecided if !is_registered => {
            "waiting for a majority of the consistent core or the initial nodes".to_owned()
        }
        GroupState::Undecided => "not formed yet".to_owned(),
        GroupState::TakingOver => "taking over".to_owned(),
        GroupState::Following { leader: Some(_) } => "following".to_owned(),
        GroupState::Following { leader: None } => "following: no leader heard yet".to_owned(),
        GroupState::Installing => "installing a snapshot".to_owned(),
        GroupState::Diverged { why: None } => "diverged: copying the state of its leader".to_owned(),
        GroupState::Diverged { why: Some(why) } => format!("diverged, and not served: {why}"),
    };
    let (leader, state) = match directory.route(status.group) {
        // A lost group has no leader.
        Route::Lost(missing) => (0, format!("unavailable: missing {}", incarnation_names(missing))),
        Route::Unformed | Route::Led(_) => (status.leader.0, state),
    };
    GroupEntry {
        group: status.group.0,
        slots: [status.slots.first.0, status.slots.last.0],
        epoch: status.epoch.0,
        loss_gen: directory.loss_gen(status.group),
        leader,
        state,
        members: of(|member| member.counts),
        learners: of(|member| !member.counts),
        lost: of(|member| member.standing == Standing::Lost),
        catching_up: of(|member| member.standing == Standing::CatchingUp),
        first: status.first.0,
        last: status.last.0,
        commit: status.commit.0,
        applied: status.applied.0,
        digest: format!("{:016x}", status.digest),
        digest_index: status.applied.0,
        keys: status.key_count as u64,
        bytes: status.used_bytes as u64,
        waiting: status.waiter_count as u64,
    }
}

/// Puts the reports of all CPUs together: they differ in their groups and machines only.
fn merge(answers: &[&[u8]]) -> Option<NodeStatus> {
    let mut parts = answers.iter().map(|answer| serde_json::from_slice::<NodeStatus>(text_of(answer)?).ok());
    let mut all = parts.next()??;
    for part in parts {
        let NodeStatus { report, machines, .. } = part?;
        all.report.groups.extend(report.groups);
        all.machines.add(machines);
    }
    all.report.groups.sort_by_key(|group| group.group);
    Some(all)
}

fn text_of(answer: &[u8]) -> Option<&[u8]> {
    match Answer::read(answer) {
        Some((Answer::Bulk(text), _)) => Some(text),
        _ => None,
    }
}

const NO_REPORT: &str = "ERR a CPU of this node gave no report";

/// `NODE STATS`: one JSON object per CPU.
pub(crate) fn write_stats(answers: &[&[u8]], _: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
    let cpus: Vec<&[u8]> = answers.iter().filter_map(|answer| text_of(answer)).collect();
    out.bulk(&[b"[", &cpus.join(&b',')[..], b"]"].concat());
}

/// `NODE STATUS`: one JSON object.
pub(crate) fn write_node(answers: &[&[u8]], _: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
    match answers {
        [answer] if let Some(text) = text_of(answer) => out.bulk(text),
        _ if let Some(all) = merge(answers) => out.text(&crate::json::to_string(&all)),
        _ => out.error(NO_REPORT),
    }
}

/// `LOG DIGEST`.
pub(crate) fn write_digests(answers: &[&[u8]], wanted: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
    for group in begin_groups(answers, wanted, out) {
        out.map(3);
        write_numbers([("group", group.group.into()), ("digest_index", group.digest_index)], out);
        out.text("digest");
        out.text(&group.digest);
    }
}

/// `LOG STATUS`.
pub(crate) fn write_logs(answers: &[&[u8]], wanted: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
    for GroupEntry { group, epoch, leader, state, first, last, commit, applied, .. } in
        begin_groups(answers, wanted, out)
    {
        out.map(8);
        write_numbers([("group", group.into()), ("epoch", epoch), ("leader", leader.into())], out);
        out.text("state");
        out.text(&state);
        write_numbers([("first", first), ("last", last), ("commit", commit), ("applied", applied)], out);
    }
}

/// Begins a list of the group that is `wanted`, or of all if that is empty. Returns its elements.
fn begin_groups(answers: &[&[u8]], wanted: &[u8], out: &mut Encoder<'_, Vec<u8>>) -> Vec<GroupEntry> {
    let Some(Report { mut groups, .. }) = merge(answers).map(|status| status.report) else {
        out.error(NO_REPORT);
        return Vec::new();
    };
    let wanted = wanted.first_chunk().map(|bytes| u32::from_le_bytes(*bytes));
    groups.retain(|group| wanted.is_none_or(|wanted| group.group == wanted));
    match wanted {
        Some(wanted) if groups.is_empty() => out.error(&format!("ERR this node holds no replica of group {wanted}")),
        _ => out.array(groups.len()),
    }
    groups
}

fn write_numbers<const N: usize>(fields: [(&str, u64); N], out: &mut Encoder<'_, Vec<u8>>) {
    for (name, number) in fields {
        out.text(name);
        out.count(number);
    }
}
