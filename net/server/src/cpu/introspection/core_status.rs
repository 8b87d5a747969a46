//! `CORE STATUS`: the consistent core and the nodes of the cluster, as this node knows them.

use quorate_engine::control::tolerance::Tolerance;
use quorate_engine::ids::NodeId;
use quorate_resp::Args;
use serde::Serialize;
use serde_json::{Value, json};

use super::CpuView;
use crate::context::exchange::CoreRole;
use crate::cpu::commands::{Context, Served};
use crate::cpu::subscriptions::core_events::{SYNTAX, write_value};
use crate::report::links::{self, LinkEntry};

/// The reply to `CORE STATUS JSON`.
#[derive(Serialize)]
struct WithLinks<'a> {
    #[serde(flatten)]
    status: &'a Value,
    links: Vec<LinkEntry>,
}

/// Serves `CORE STATUS [JSON]` from the state that the control thread last published, which may be stale.
pub(crate) fn serve(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let is_json = match args.get(2) {
        None => false,
        Some(word) if word.eq_ignore_ascii_case(b"json") && args.len() == 3 => true,
        Some(_) => return Err(SYNTAX.into()),
    };
    let status = core_status(cx.view());
    if is_json {
        let links = links::list(&cx.env().shared.network.topology());
        let text = crate::json::to_string(&WithLinks { status: &status, links });
        cx.reply(|out| out.text(&text));
    } else {
        cx.reply(|out| write_value(&status, out));
    }
    Ok(())
}

fn core_status(cpu: CpuView<'_>) -> Value {
    let exchange = &cpu.env.shared.exchange;
    let (core, tolerance) = (exchange.core(), exchange.tolerance());
    let core_config = match core.part {
        CoreRole::Voting(core_config) => Some(core_config),
        CoreRole::None | CoreRole::Bootstrapping | CoreRole::Joining | CoreRole::Restoring | CoreRole::Suspended => {
            None
        }
    };
    let registered = exchange.nodes();
    // Only a voter knows every registration. Other nodes may have missed those before they joined.
    let unheard = if core_config.is_some() { "unregistered" } else { "unknown" };
    let node = |node: NodeId| match registered.get(&node) {
        Some(known) => json!({
            "node": node.0,
            "incarnation": known.incarnation.0,
            "state": if known.is_up { "up" } else { "down" },
        }),
        None => json!({ "node": node.0, "incarnation": null, "state": unheard }),
    };
    let nodes: Vec<Value> = cpu.env.members.nodes().map(|(id, _)| node(id)).collect();
    let groups = || cpu.shard.table().groups().filter(|group| cpu.shard.table().config_update(*group).is_some());
    let (first, next) = {
        let journal = exchange.journal();
        (journal.first(), journal.next())
    };
    json!({
        "node": cpu.env.facts.node.0,
        "part": core.part.word(),
        "era": core_config,
        "hears_majority": core.log.map(|log| log.hears_majority),
        "leader": core.leader.map(|leader| leader.0),
        "core_nodes": cpu.env.members.voters().iter().map(|node| node.0).collect::<Vec<u16>>(),
        "nodes": nodes,
        "groups": groups().count(),
        "changing": groups().filter(|group| cpu.shard.table().config_update(*group).is_some_and(|update| update.pending.is_some())).count(),
        "loss_gen": groups().map(|group| cpu.shard.table().loss_gen(group)).max().unwrap_or(0),
        "first_event": first,
        "last_event": next - 1,
        "tolerates": tolerance.as_ref().map(Tolerance::failures),
        "tolerance": tolerance,
    })
}
