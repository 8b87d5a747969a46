//! The state of a node as JSON, and the replies that are made of it.

use quorate_engine::ids::{Incarnation, NodeId};
use quorate_engine::machine::answer::Answer;
use quorate_engine::router::{Route, RoutingTable};
use quorate_engine::{GroupState, GroupStatus, MemberStatus, Standing};

use crate::protocol::report::{DRAIN_NOTE, GroupEntry, NodeEntry, Report, UNREACHABLE, UP};
use crate::protocol::resp::Encoder;
use crate::server::context::exchange::CorePart;

use super::cluster::Map;
use crate::server::context::census::incarnation_names;
use crate::server::cpu::Cpu;

/// What is shown of the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum View {
    /// All of it, as one JSON object.
    Node,
    /// Positions of the logs.
    Log,
    /// Digests.
    Digest,
    /// One JSON object of [`Stats`](crate::protocol::report::stats::Stats) per CPU.
    Stats,
}

impl Cpu {
    /// Returns the node, and the groups of this CPU, as one JSON object.
    pub(crate) fn local_status(&self) -> String {
        let front = &self.front;
        let facts = &front.facts;
        let entry = |node, incarnation: Option<Incarnation>, is_up| NodeEntry {
            id: node,
            incarnation: incarnation.map(|incarnation| incarnation.0),
            state: if is_up { UP } else { UNREACHABLE }.to_owned(),
            address: Map::of(front).resp_address(NodeId(node)),
            error: None,
            note: None,
        };
        let own = entry(facts.node.0, front.run.map(|run| run.incarnation), true);
        let cached = &facts.settings.node().cache;
        let cached = (!cached.is_empty())
            .then(|| format!("a cache: it holds no group, and keeps copies of {}", cached.join(" ")));
        let exchange = &front.shared.exchange;
        let drain = exchange.is_draining(facts.node).then(|| DRAIN_NOTE.to_owned());
        let notes: Vec<String> =
            [front.shared.conflict.describe(), drain, cached, note(exchange.core().part, facts.node)]
                .into_iter()
                .flatten()
                .collect();
        let own = NodeEntry { note: (!notes.is_empty()).then(|| notes.join("; ")), ..own };
        let others = front.peers.states().map(|(node, incarnation, is_up)| entry(node.0, incarnation, is_up));
        let mut nodes: Vec<NodeEntry> = others.chain([own]).collect();
        nodes.sort_by_key(|node| node.id);
        let groups = self.engine.status();
        let groups = groups.iter().filter(|status| front.may_hold(status.group));
        let mut groups: Vec<GroupEntry> =
            groups.map(|status| group(status, front.router.table(), front.run.is_some())).collect();
        groups.sort_by_key(|group| group.group);
        let io = front.shared.io.get();
        let report = Report {
            cluster: facts.settings.cluster().id.clone(),
            node: facts.node.0,
            io_driver: io.map(|choice| choice.driver.to_string()),
            io_reason: io.map(|choice| choice.reason.clone()),
            durability: facts.settings.durability().to_owned(),
            loss_gen: front
                .router
                .table()
                .groups()
                .map(|group| front.router.table().loss_gen(group))
                .max()
                .unwrap_or_default(),
            nodes,
            groups,
        };
        serde_json::to_string(&report).expect("plain data")
    }
}

/// Returns a warning if the node's state in the consistent core is abnormal.
fn note(part: CorePart, node: NodeId) -> Option<String> {
    match part {
        CorePart::None | CorePart::Voting(_) => None,
        CorePart::Meeting => Some(String::from("waiting for all core nodes to create the cluster")),
        CorePart::Joining => Some(format!(
            "does not vote in the consistent core, as it has lost its disk; run `quorate core replace {node}`"
        )),
        CorePart::Suspended => {
            Some(String::from("cannot write its core store and does not vote; free space in node.data_dir"))
        }
        CorePart::Restoring => {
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
        GroupState::Unavailable { missing, .. } => {
            format!("unavailable: missing {}.{}", missing.node, missing.incarnation)
        }
        GroupState::Undecided if !is_registered => "waiting for a majority of the consistent core".to_owned(),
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

/// Puts the reports of all CPUs together: they differ in their groups only.
fn merge(answers: &[Vec<u8>]) -> Option<Report> {
    let mut reports = answers.iter().map(|answer| serde_json::from_slice::<Report>(text_of(answer)?).ok());
    let mut all = reports.next()??;
    for report in reports {
        all.groups.extend(report?.groups);
    }
    all.groups.sort_by_key(|group| group.group);
    Some(all)
}

fn text_of(answer: &[u8]) -> Option<&[u8]> {
    match Answer::read(answer) {
        Some((Answer::Bulk(text), _)) => Some(text),
        _ => None,
    }
}

impl View {
    /// Writes the reply. `pattern`: the number of the one group wanted, or empty for all.
    pub(crate) fn write(self, answers: &[Vec<u8>], pattern: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
        if self == Self::Stats {
            let cpus: Vec<&[u8]> = answers.iter().filter_map(|answer| text_of(answer)).collect();
            return out.bulk(&[b"[", &cpus.join(&b',')[..], b"]"].concat());
        }
        // What a node of one CPU says is the reply already.
        if let (Self::Node, [answer]) = (self, answers)
            && let Some(text) = text_of(answer)
        {
            return out.bulk(text);
        }
        let Some(all) = merge(answers) else { return out.error("ERR a CPU of this node gave no report") };
        if self == Self::Node {
            return out.text(&serde_json::to_string(&all).expect("plain data"));
        }
        let wanted = pattern.first_chunk::<4>().map(|bytes| u32::from_le_bytes(*bytes));
        let groups = all.groups.iter().filter(|group| wanted.is_none_or(|wanted| group.group == wanted));
        let groups: Vec<&GroupEntry> = groups.collect();
        if let (Some(wanted), true) = (wanted, groups.is_empty()) {
            return out.error(&format!("ERR this node holds no replica of group {wanted}"));
        }
        out.array(groups.len());
        for group in groups {
            self.write_group(group, out);
        }
    }

    fn write_group(self, group: &GroupEntry, out: &mut Encoder<'_, Vec<u8>>) {
        let number = |out: &mut Encoder<'_, Vec<u8>>, name, number| {
            out.text(name);
            out.count(number);
        };
        match self {
            Self::Digest => {
                out.map(3);
                number(out, "group", group.group.into());
                number(out, "digest_index", group.digest_index);
                out.text("digest");
                out.text(&group.digest);
            }
            Self::Node | Self::Log | Self::Stats => {
                out.map(8);
                number(out, "group", group.group.into());
                number(out, "epoch", group.epoch);
                number(out, "leader", group.leader.into());
                out.text("state");
                out.text(&group.state);
                number(out, "first", group.first);
                number(out, "last", group.last);
                number(out, "commit", group.commit);
                number(out, "applied", group.applied);
            }
        }
    }
}
