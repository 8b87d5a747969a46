//! `INFO`, `NODE STATUS`, `LOG` and `COHERENCE CHECK`, and the requests that a node answers ahead of the session.

use quorate_engine::machine::kv::Damage;
use quorate_resp::Args;
use quorate_resp::table::needs::{Need, READ_ALL, Right, only};
use quorate_resp::table::{CommandRow, Property, public};

use super::{Context, Family, Handler, Served};
use crate::context::pubsub::is_about_keys;
use crate::cpu::connections::resp::finish::Renderer;
use crate::cpu::env::Env;
use crate::cpu::introspection::{coherence, info, log_read, status};
use crate::cpu::peers::links::RecordKind;

pub(super) static FAMILY: Family = Family::of(ROWS);

static ROWS: &[CommandRow] = &[
    public("info").handler(&Handler(info::serve)).properties(&[Property::ReportsKeyspace]),
    public("node|status").handler(&Handler(node_status)),
    public("log|digest").handler(&Handler(|cx, args| report_logs(cx, status::write_digests, args))),
    public("log|read").handler(&Handler(read_log)).needs(|_, check| only([READ_ALL], check)),
    public("log|status").handler(&Handler(|cx, args| report_logs(cx, status::write_logs, args))),
    public("coherence|check")
        .handler(&Handler(|cx, args| coherence::serve(cx, &args[2])))
        .needs(|args, check| only([Need::Key(&args[2], Right::Read)], check)),
];

fn node_status(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    cx.ask_all_cpus(RecordKind::Status, status::write_node, b"");
    Ok(())
}

fn read_log(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    cx.read_log(cx.view().group_named(&args[2])?, &log_read::query(args)?);
    Ok(())
}

/// Reports on the group that is named, or on all.
fn report_logs(cx: &mut Context<'_>, render: Renderer, args: Args<'_>) -> Served {
    let group = args.get(2).map(|text| cx.view().group_named(text)).transpose()?;
    cx.ask_all_cpus(RecordKind::Status, render, &group.map_or(Vec::new(), |group| group.0.to_le_bytes().to_vec()));
    Ok(())
}

/// Injects a fault, if `security.debug_commands` is set. Returns whether it has replied. `DEBUG` has no row, so that
/// clients are not told of it.
///
/// - `DEBUG FLIP key` flips one byte on this replica, as faulty memory would.
/// - `DEBUG CORRUPT key` changes the value and makes its digest match. Like `FLIP`, it bypasses the log, to test
///   the checks.
/// - `DEBUG DEAF yes` drops this CPU's input from other nodes until `no`. They still receive its output.
pub(crate) fn debug(cx: &mut Context<'_>, args: Args<'_>) -> bool {
    if args.len() != 3 || !args[0].eq_ignore_ascii_case(b"debug") {
        return false;
    }
    let is_done = match args[1].to_ascii_lowercase().as_slice() {
        b"deaf" => {
            cx.set_deaf(args[2].eq_ignore_ascii_case(b"yes"));
            true
        }
        b"flip" => cx.corrupt(&args[2], Damage::Byte),
        b"corrupt" => cx.corrupt(&args[2], Damage::Value),
        _ => return false,
    };
    cx.reply(|out| if is_done { out.ok() } else { out.error("ERR no such string on this CPU") });
    true
}

/// Returns an error for a command that needs every change. A cache receives changes only for
/// the keys that it keeps.
pub(crate) fn refuse_at_cache(env: &Env, row: &CommandRow, args: Args<'_>) -> Option<String> {
    let what = if row.has(Property::Tracks) && args.iter().any(|arg| arg.eq_ignore_ascii_case(b"bcast")) {
        "CLIENT TRACKING with BCAST"
    } else if row.has(Property::KeyEvents) && args.iter().skip(1).any(is_about_keys) {
        "key events"
    } else {
        return None;
    };
    let nodes: Vec<String> = env.members.voters().iter().map(ToString::to_string).collect();
    let nodes = nodes.join(" or ");
    Some(format!(
        "ERR this node is a cache and does not receive every change; for {what} connect to node \
                      {nodes}"
    ))
}
