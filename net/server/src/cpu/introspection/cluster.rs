//! The cluster as Redis clients see it: slots, the endpoints that own them, and 40-digit node ids.
//!
//! Every CPU is a cluster node of its own, so that cluster clients send a command to the thread that owns its slot. How
//! many CPUs another node has is known once it is connected; until then its base port stands for it.
//!
//! Clients keep one role per address, so a per-CPU port is only ever advertised as a master and replicas are advertised
//! by their base port. Where a replica needs exactly one master (`NODES`, `SHARDS`), that is CPU 0 of the same node.
//!
//! A stopping node is left out once it leads nothing, until its next process has registered. It still lists itself as `myself`.

use std::sync::Arc;

use quorate_engine::flat::{FlatMap, FlatSet};
use quorate_engine::ids::{CpuId, GroupId, NodeId, Slot};
use quorate_engine::router::leaders::{self, Leader};
use quorate_engine::slots::SlotRange;
use quorate_resp::Encoder;

use super::CpuView;
use crate::context::facts::Facts;
use crate::context::members::Members;
use crate::cpu::connections::native::join;
use crate::cpu::connections::scope::Scope;

/// A snapshot of the topology, from which `CLUSTER` replies are written.
pub(crate) struct Map {
    facts: Arc<Facts>,
    members: Arc<Members>,
    /// CPUs of each other node that is connected.
    cpu_counts: Vec<(NodeId, u16)>,
    up: Vec<NodeId>,
    /// The nodes that are stopping or have stopped, and lead no group.
    left: Vec<NodeId>,
    own: Place,
    /// The live groups in slot order, with the nodes that hold each, its leader first; none for one that was not formed.
    groups: Vec<(GroupId, SlotRange, Vec<NodeId>)>,
}

/// One CPU of one node.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Place {
    node: NodeId,
    /// `None` for the base port.
    cpu: Option<CpuId>,
}

impl Map {
    pub(crate) fn of(cpu: CpuView<'_>) -> Self {
        let up = cpu.peers.states().filter(|(_, _, is_up)| *is_up).map(|(node, _, _)| node);
        let table = cpu.shard.table();
        let mut left = cpu.env.shared.exchange.declines.nodes();
        left.extend(cpu.env.is_leaving().then_some(cpu.env.facts.node));
        left.retain(|node| table.groups().all(|group| table.active(group).is_none_or(|it| it.leader != *node)));
        Self {
            left,
            facts: Arc::clone(&cpu.env.facts),
            members: Arc::clone(&cpu.env.members),
            cpu_counts: cpu.peers.cpu_counts().collect(),
            up: up.chain([cpu.env.facts.node]).collect(),
            own: Place { node: cpu.env.facts.node, cpu: Some(cpu.env.id) },
            groups: cpu.shard.table().ranges().map(|(group, slots)| (group, slots, holders(cpu, group))).collect(),
        }
    }

    /// Makes the endpoint that the client is connected to `myself`.
    pub(crate) fn seen_from(mut self, scope: Scope) -> Self {
        self.own.cpu = self.own.cpu.filter(|_| scope == Scope::Shard);
        self
    }

    /// Returns the address of a node's base RESP listener.
    pub(crate) fn resp_address(&self, node: NodeId) -> String {
        self.members.addresses(node).map_or(String::new(), |at| join(&at.host, at.resp_port))
    }

    pub(crate) fn own_id(&self) -> String {
        id(&self.own)
    }

    fn cpu_count(&self, node: NodeId) -> Option<u16> {
        if node == self.facts.node {
            return Some(self.facts.cpu_count);
        }
        self.cpu_counts.iter().find(|(known, _)| *known == node).map(|(_, count)| *count)
    }

    fn place(&self, node: NodeId, group: GroupId) -> Place {
        Place { node, cpu: self.cpu_count(node).map(|count| self.facts.cpu_among(group, count)) }
    }

    fn port(&self, place: &Place) -> u16 {
        let base = self.members.addresses(place.node).map_or(0, |at| at.resp_port);
        place.cpu.map_or(base, |cpu| port_of_cpu(base, cpu))
    }

    fn host(&self, node: NodeId) -> &str {
        self.members.addresses(node).map_or("", |at| &at.host)
    }

    /// Returns the endpoints of a group, its leader first.
    fn places(&self, group: GroupId, holders: &[NodeId]) -> Vec<Place> {
        let Some((leader, followers)) = holders.split_first() else { return Vec::new() };
        // The base port of a node whose CPUs are unknown stands in as a master.
        let replicas = followers
            .iter()
            .filter(|node| self.cpu_count(**node).is_some() && !self.left.contains(node))
            .map(|node| Place { node: *node, cpu: None });
        [self.place(*leader, group)].into_iter().chain(replicas).collect()
    }

    /// Returns every master with its replica, if it has one.
    fn shards(&self) -> Vec<(Place, Option<Place>)> {
        let mut shards = Vec::new();
        for (node, _) in self.members.nodes().filter(|(node, _)| *node == self.own.node || !self.left.contains(node)) {
            let base = Place { node, cpu: None };
            let shard = |cpu| (Place { node, cpu: Some(CpuId(cpu)) }, (cpu == 0).then_some(base));
            match self.cpu_count(node) {
                Some(count) => shards.extend((0..count).map(shard)),
                None => shards.push((base, None)),
            }
        }
        shards
    }

    fn slots_led_by(&self, place: Place) -> impl Iterator<Item = SlotRange> {
        let is_led =
            move |group, holders: &[NodeId]| holders.first().is_some_and(|leader| self.place(*leader, group) == place);
        self.groups.iter().filter(move |(group, _, holders)| is_led(*group, holders)).map(|(_, slots, _)| *slots)
    }

    pub(crate) fn write_shards(&self, out: &mut Encoder<'_, Vec<u8>>) {
        let shards = self.shards();
        out.array(shards.len());
        for (master, replica) in shards {
            out.map(2);
            out.text("slots");
            out.array(2 * self.slots_led_by(master).count());
            for slots in self.slots_led_by(master) {
                out.count(u64::from(slots.first.0));
                out.count(u64::from(slots.last.0));
            }
            out.text("nodes");
            out.array(1 + usize::from(replica.is_some()));
            self.write_shard_node(&master, "master", out);
            if let Some(replica) = replica {
                self.write_shard_node(&replica, "replica", out);
            }
        }
    }

    fn write_shard_node(&self, place: &Place, role: &str, out: &mut Encoder<'_, Vec<u8>>) {
        let host = self.host(place.node);
        out.map(7);
        out.text("id");
        out.text(&id(place));
        out.text("port");
        out.count(u64::from(self.port(place)));
        ["ip", host, "endpoint", host, "role", role].into_iter().for_each(|text| out.text(text));
        // Each group has its own log, so no single offset describes an endpoint.
        out.text("replication-offset");
        out.count(0);
        out.text("health");
        out.text(if self.up.contains(&place.node) { "online" } else { "fail" });
    }

    pub(crate) fn write_slots(&self, out: &mut Encoder<'_, Vec<u8>>) {
        let formed = || self.groups.iter().filter(|(.., holders)| !holders.is_empty());
        out.array(formed().count());
        for (group, slots, holders) in formed() {
            let places = self.places(*group, holders);
            out.array(2 + places.len());
            out.count(u64::from(slots.first.0));
            out.count(u64::from(slots.last.0));
            for place in places {
                out.array(4);
                out.text(self.host(place.node));
                out.count(u64::from(self.port(&place)));
                out.text(&id(&place));
                out.array(0);
            }
        }
    }

    pub(crate) fn nodes_text(&self) -> String {
        let mut text = String::new();
        for (master, replica) in self.shards() {
            self.push_line(&mut text, &master, None);
            if let Some(replica) = replica {
                self.push_line(&mut text, &replica, Some(&master));
            }
        }
        text
    }

    fn push_line(&self, text: &mut String, place: &Place, master: Option<&Place>) {
        use std::fmt::Write as _;
        let myself = if *place == self.own { "myself," } else { "" };
        let role = master.map_or("master -".to_owned(), |master| format!("slave {}", id(master)));
        let link = if self.up.contains(&place.node) { "connected" } else { "disconnected" };
        let port = self.port(place);
        let bus = self.members.addresses(place.node).map_or(0, |at| at.peer_port);
        let host = self.host(place.node);
        // Writing to a string cannot fail.
        let _ = write!(text, "{} {host}:{port}@{bus} {myself}{role} 0 0 1 {link}", id(place));
        for slots in self.slots_led_by(*place) {
            let _ = if slots.len() == 1 {
                write!(text, " {}", slots.first)
            } else {
                write!(text, " {}-{}", slots.first, slots.last)
            };
        }
        text.push('\n');
    }

    pub(crate) fn info(&self) -> String {
        let leaders: FlatSet<&NodeId> = self.groups.iter().filter_map(|(.., holders)| holders.first()).collect();
        let up = || {
            self.groups.iter().filter(|(.., holders)| holders.first().is_some_and(|leader| self.up.contains(leader)))
        };
        let (is_ok, covered) =
            (up().count() == self.groups.len(), up().map(|(_, slots, _)| slots.len()).sum::<usize>());
        format!(
            "cluster_enabled:1\r\ncluster_state:{}\r\ncluster_slots_assigned:16384\r\ncluster_slots_ok:{covered}\r\n\
             cluster_slots_pfail:0\r\ncluster_slots_fail:{}\r\ncluster_known_nodes:{}\r\ncluster_size:{}\r\n\
             cluster_current_epoch:1\r\ncluster_my_epoch:1\r\ncluster_stats_messages_sent:0\r\n\
             cluster_stats_messages_received:0\r\n",
            if is_ok { "ok" } else { "fail" },
            16384 - covered,
            self.members.nodes().len(),
            leaders.len(),
        )
    }
}

/// Returns the master of a slot as `MOVED` names it, if that is another node, and connected.
pub(crate) fn master_elsewhere(cpu: CpuView<'_>, slot: Slot) -> Option<String> {
    let group = cpu.shard.table().group_of(slot);
    let leader = cpu.shard.table().active(group)?.leader;
    let (_, cpu_count) = cpu.peers.cpu_counts().find(|(node, _)| *node == leader)?;
    let at = cpu.env.members.addresses(leader)?;
    Some(format!("{}:{}", at.host, port_of_cpu(at.resp_port, cpu.env.facts.cpu_among(group, cpu_count))))
}

fn port_of_cpu(base: u16, cpu: CpuId) -> u16 {
    base.saturating_add(1).saturating_add(cpu.0)
}

/// Returns the nodes that hold a group, its leader first.
fn holders(cpu: CpuView<'_>, group: GroupId) -> Vec<NodeId> {
    let Some(active) = cpu.shard.table().active(group) else { return Vec::new() };
    let followers = active.members.iter().map(|member| member.node).filter(|node| *node != active.leader);
    [active.leader].into_iter().chain(followers).collect()
}

/// Returns the 40-digit id of an endpoint.
fn id(place: &Place) -> String {
    let cpu = place.cpu.map_or(0, |cpu| u32::from(cpu.0) + 1);
    format!("{:036x}{:04x}", u32::from(place.node.0), cpu)
}

/// Lists the nodes that are down and have been replaced as leaders, so that they can commit nothing more.
fn failed_nodes(cpu: CpuView<'_>) -> Vec<u8> {
    // What a node that is cut off has last heard of the core may be old.
    if 2 * (cpu.peers.cpu_counts().count() + 1) < cpu.env.members.nodes().len() {
        return leaders::encode_none();
    }
    let (table, known) = (cpu.shard.table(), cpu.env.shared.exchange.nodes());
    let has_failed = |node: &NodeId| {
        known.get(node).is_some_and(|it| !it.is_up) && table.groups().all(|group| table.leader(group) != Some(*node))
    };
    leaders::encode_failed(cpu.peers.states().map(|(node, ..)| node).filter(has_failed))
}

/// Answers a client that asks which CPU of which node leads each group, or which nodes have failed.
pub(crate) fn leader_map(cpu: CpuView<'_>, known_version: u64) -> Vec<u8> {
    if known_version == leaders::FAILED_NODES {
        return failed_nodes(cpu);
    }
    // A node that answers reads from its own memory is where its clients want to be.
    if !cpu.env.facts.settings.reads_any().is_empty() {
        return leaders::encode_none();
    }
    let (table, own) = (cpu.shard.table(), (cpu.env.facts.node, cpu.env.id));
    let cpu_counts: FlatMap<NodeId, u16> = cpu.peers.cpu_counts().chain([(own.0, cpu.env.facts.cpu_count)]).collect();
    let leader_of = |group| {
        let node = table.leader(group)?;
        let leader = (node, Facts::cpu_of(table.first_group(group), *cpu_counts.get(&node)?));
        Some(if leader == own { Leader::Here } else { Leader::At(leader.0, leader.1) })
    };
    leaders::encode(
        table.version(),
        known_version,
        table.ranges().map(|(group, slots)| (slots.first, leader_of(group))),
    )
}
