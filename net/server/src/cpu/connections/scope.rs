//! Limits `DBSIZE`, `KEYS` and `SCAN` on a per-CPU port to the slots that the CPU leads.
//!
//! Cluster clients send these commands to every master and combine the replies, so each key must be reported by exactly
//! one. The base port is never advertised as the master of a reachable node and answers for the whole cluster.
//!
//! A client may not know of a new master ([`Handovers`](crate::cpu::handovers::Handovers)). `SCAN` may repeat keys, so it
//! covers those partitions too. `DBSIZE` and `KEYS` may not, so they have an older connection refresh its topology.

use quorate_engine::ids::{GroupId, Slot};
use quorate_engine::machine::command::Command;
use quorate_engine::router::{Route, RoutingTable};
use quorate_resp::plan::{Parts, Plan};
use quorate_resp::render::Shape;
use quorate_resp::table::{CommandRow, Property};

pub(crate) use super::resp::Scope;
use super::resp::{Resp, Topology};
use crate::config::ListenerName;
use crate::cpu::env::Env;
use crate::io::transport::Address;

impl Scope {
    /// Returns the scope of a listener: a shard if it is a client port or socket of this CPU alone.
    pub(crate) fn of_listener(env: &Env, address: &Address) -> Self {
        if env.facts.settings.standalone().is_some_and(|standalone| Address::Tcp(standalone) == *address) {
            return Self::Standalone;
        }
        let (listen, cpu) = (env.facts.settings.listen(), env.id);
        let is_own = |listener: ListenerName| {
            let socket = listen.unix_socket(listener, Some(cpu)).map(Address::Unix);
            let shared = socket.as_ref().and_then(Address::shared_path).map(Address::Unix);
            [Some(Address::Tcp(listen.of_cpu(listener, cpu))), socket, shared]
                .iter()
                .flatten()
                .any(|own| own == address)
        };
        if is_own(ListenerName::Resp) || is_own(ListenerName::Native) { Self::Shard } else { Self::Cluster }
    }
}

/// Follows the leaders of this CPU's partitions, once all have one.
pub(crate) fn record_leaders(env: &mut Env, table: &RoutingTable) {
    let leader = |first| Some((first, table.active(table.groups_of(first).next()?.0)?.leader));
    if let Some(leaders) = env.facts.groups().filter(|group| env.owns(*group)).map(leader).collect::<Option<Vec<_>>>() {
        env.handovers.record(env.facts.node, &leaders);
    }
}

/// What remains of a request on a per-CPU port.
pub(crate) enum Narrowed {
    /// Run the plan; a fan-out goes to the given groups only.
    Run(Plan, Option<Vec<GroupId>>),
    /// There is nothing to read here; send this encoded reply.
    Empty(String),
}

/// Iterates over the groups of this CPU's shard, in slot order.
///
/// A lost or unformed group belongs to every shard, so that enumeration fails instead of omitting its keys. A split partition
/// is enumerated as a whole, by the leader of its first slot.
pub(crate) fn shard_groups(env: &Env, table: &RoutingTable) -> impl Iterator<Item = GroupId> {
    let owner = |first: GroupId| table.groups_of(first).next().map_or(first, |(group, _)| group);
    env.facts.groups().filter(move |group| match table.route(owner(*group)) {
        Route::Led(leader) => leader == env.facts.node && env.owns(*group),
        Route::Unformed | Route::Lost(_) => true,
    })
}

/// Restricts the plan of a command to the scope of the connection.
#[inline(always)]
pub(crate) fn narrow(
    cpu: (&Env, &RoutingTable),
    resp: &mut Resp,
    row: &CommandRow,
    plan: Plan,
    parts: &Parts,
) -> Narrowed {
    if row.has(Property::Enumerates) && resp.scope == Scope::Shard {
        narrow_to_shard(cpu, resp, plan, parts)
    } else if let (Some(database), Plan::EveryGroup { shape: Shape::Keys(_), .. }) = (parts.database, plan) {
        Narrowed::Run(plan, Some(vec![cpu.0.facts.placement.slots().group_of(database.slot())]))
    } else {
        Narrowed::Run(plan, None)
    }
}

#[cold]
fn narrow_to_shard((env, table): (&Env, &RoutingTable), resp: &mut Resp, plan: Plan, parts: &Parts) -> Narrowed {
    let (mut groups, count) = (shard_groups(env, table).collect::<Vec<GroupId>>(), env.handovers.count());
    match resp.topology {
        Topology::Fetched(known) if known == count => {}
        _ if matches!(plan, Plan::Parts { shape: Shape::Scan { .. }, .. }) => groups.extend(env.handovers.groups()),
        Topology::Fetched(known) | Topology::Unknown(known) if known != count => {
            resp.topology = Topology::Unknown(count);
            return Narrowed::Empty(
                "-CLUSTERDOWN slots have moved to a new master; refresh the slot map and retry\r\n".to_owned(),
            );
        }
        _ => {}
    }
    if let Plan::Parts { level, shape: Shape::Scan { filter, .. } } = plan {
        let slots = env.facts.placement.slots();
        let part = parts.get(0);

        if part.slot == Slot(0) && Command::decode(part.command).is_ok_and(|scan| scan.number == 0) {
            resp.scan_groups.clone_from(&groups);
        }
        // Keep groups that have moved away: the scan of their new leader may already be past them.
        groups.extend_from_slice(&resp.scan_groups);
        let current = slots.group_of(part.slot);
        let next = groups.iter().filter(|group| **group > current).min();
        let next_group = next.map_or(Slot(0), |group| slots.slots_of(*group).first);
        if groups.contains(&current) {
            return Narrowed::Run(Plan::Parts { level, shape: Shape::Scan { next_group, filter } }, None);
        }
        // The cursor at the start of a slot is the slot number.
        let cursor = next_group.0.to_string();
        return Narrowed::Empty(format!("*2\r\n${}\r\n{cursor}\r\n*0\r\n", cursor.len()));
    }
    if groups.is_empty() {
        let is_count = matches!(plan, Plan::EveryGroup { shape: Shape::Sum, .. });
        return Narrowed::Empty(if is_count { ":0\r\n" } else { "*0\r\n" }.to_owned());
    }
    Narrowed::Run(plan, Some(groups))
}
