//! Serves the commands that are not planned.

use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::kv::Damage;
use quorate_engine::slots::slot_of;

use super::{Context, Family, Served, consistent_core, token};
use crate::io::transport::ConnId;
use crate::protocol::resp::Args;
use crate::protocol::resp::render::Shape;
use crate::protocol::resp::table::{CommandId, CommandSpec};
use crate::protocol::wire::{Audience, Publish};
use crate::server::context::pubsub::{Kind, is_about_keys};
use crate::server::cpu::connections::Connections;
use crate::server::cpu::connections::finish::Finish;
use crate::server::cpu::env::Env;
use crate::server::cpu::front::Front;
use crate::server::cpu::introspection::{CpuView, cluster, coherence, core_status, info, load, log_read, status};
use crate::server::cpu::origin::Shard;
use crate::server::cpu::peers::links::RecordKind;
use crate::server::cpu::subscriptions::{Subscriptions, counts, streams};
use crate::server::cpu::{queries, sink};

/// Answers a command that is not about data.
pub(crate) fn serve(
    shard: &mut Shard,
    front: &mut Front,
    conn: ConnId,
    spec: &'static CommandSpec,
    args: Args<'_>,
) -> Served {
    let Front { env, conns, subscriptions: Subscriptions { channels, watchers, readers, .. }, peers, .. } = front;
    match spec.id {
        _ if let Some(family) = super::family_of(spec) => {
            family.serve(&mut Context::new(shard, front, conn), spec.name, args)?
        }
        CommandId::Subscribe => channels.subscribe(env, (conns, conn), (Kind::Channel, b""), args)?,
        CommandId::Psubscribe => channels.subscribe(env, (conns, conn), (Kind::Pattern, b""), args)?,
        CommandId::Ssubscribe => channels.subscribe(env, (conns, conn), (Kind::Shard, b""), args)?,
        CommandId::LeaseWatch => channels.subscribe(env, (conns, conn), (Kind::Channel, b"lease:"), args)?,
        CommandId::SmWatch => channels.subscribe(env, (conns, conn), (Kind::Channel, b"sm:"), args)?,
        CommandId::Unsubscribe => channels.unsubscribe(env, (conns, conn), Kind::Channel, args),
        CommandId::Punsubscribe => channels.unsubscribe(env, (conns, conn), Kind::Pattern, args),
        CommandId::Sunsubscribe => channels.unsubscribe(env, (conns, conn), Kind::Shard, args),
        CommandId::Publish | CommandId::Spublish => {
            let audience = if spec.id == CommandId::Publish { Audience::Channel } else { Audience::Shard };
            // Counts this node's subscribers only, to avoid waiting for other nodes.
            let count = env.shared.channels.audience(audience, &args[1]) as u64;
            front.publish(&Publish { audience, channel: &args[1], payload: &args[2] });
            front.conns.reply_now(conn, |out| out.count(count));
        }
        CommandId::CoreEvents => watchers.serve_events(env, (conns, conn), args)?,
        CommandId::CoreWatch => watchers.serve_watch(env, (conns, conn), args)?,
        CommandId::Xrange | CommandId::Xread => {
            if let Some(sequence) =
                streams::begin(CpuView { env, shard, peers }, readers, (conns, conn), spec.id, args)?
            {
                queries::scan_streams(shard, front, (conn, sequence));
            }
        }
        _ => serve_listed(&mut Context::new(shard, front, conn), spec, args)?,
    }
    Ok(())
}

fn serve_listed(cx: &mut Context<'_>, spec: &CommandSpec, args: Args<'_>) -> Served {
    let (id, scope) = (spec.id, cx.client().scope);
    match id {
        CommandId::Info => {
            load::publish_key_stats(cx.env(), cx.view().shard);
            let text = info::write(cx.view(), scope, args);
            cx.reply(|out| out.verbatim(&text));
        }
        CommandId::ClusterKeyslot => cx.reply(|out| out.count(u64::from(slot_of(&args[2]).0))),
        CommandId::ClusterInfo | CommandId::ClusterMyid | CommandId::ClusterNodes | CommandId::ClusterSlots => {
            let map = cluster::Map::of(cx.view()).seen_from(scope);
            if matches!(id, CommandId::ClusterNodes | CommandId::ClusterSlots) {
                cx.record_topology_sent();
            }
            cx.reply(|out| match id {
                CommandId::ClusterInfo => out.verbatim(&map.info()),
                CommandId::ClusterMyid => out.text(&map.own_id()),
                CommandId::ClusterNodes => out.verbatim(&map.nodes_text()),
                _ => map.write_slots(out),
            });
        }
        CommandId::NodeStatus => cx.ask_all_cpus(RecordKind::Status, status::write_node, b""),
        CommandId::LogRead => cx.read_log(cx.view().group_named(&args[2])?, &log_read::query(args)?),
        CommandId::LogStatus | CommandId::LogDigest => {
            let group = args.get(2).map(|text| cx.view().group_named(text)).transpose()?;
            let render = if id == CommandId::LogDigest { status::write_digests } else { status::write_logs };
            cx.ask_all_cpus(
                RecordKind::Status,
                render,
                &group.map_or(Vec::new(), |group| group.0.to_le_bytes().to_vec()),
            );
        }
        CommandId::CoreStatus => core_status::serve(cx, args)?,
        CommandId::ClientToken => token::serve(cx, args)?,
        CommandId::LeaseUse => {
            cx.client().write_options.use_token(&args[1], &args[2]).map(|()| cx.reply(|out| out.ok()))?
        }
        CommandId::RequestId => {
            cx.client().write_options.use_request_id(&args[1]).map(|()| cx.reply(|out| out.ok()))?
        }
        CommandId::CoherenceCheck => coherence::serve(cx, &args[2])?,
        CommandId::Wait => wait(cx, args)?,
        _ => match spec.name.split(['|', '.']).next() {
            Some("core") => consistent_core::serve(cx, id, args)?,
            Some("sink") => sink::serve(cx, id)?,
            Some("acl") => Family::serve(&super::users::Users, cx, spec.name, args)?,
            Some("pubsub") => cx.count_subscriptions(&counts::query(id, args), scope),
            _ => return Err(format!("ERR '{}' is not built yet", spec.name).into()),
        },
    }
    Ok(())
}

/// `WAIT numreplicas timeout`: how many followers hold the last write of this connection.
fn wait(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let number = |at: usize| str::from_utf8(&args[at]).ok().and_then(|text| text.parse::<i64>().ok());
    let need = number(1).ok_or("ERR value is not an integer or out of range")?.max(0);
    let timeout_ms = number(2).ok_or("ERR timeout is not an integer or out of range")?;
    let timeout_ns = u64::try_from(timeout_ms).map_err(|_| "ERR timeout is negative")?.saturating_mul(1_000_000);
    if let Some((group, index)) = cx.client().replies.session().last_write() {
        let (time, value) = (i64::try_from(index.0).unwrap_or(i64::MAX), &timeout_ns.to_le_bytes());
        let command = Command { number: need, time, value, ..Command::new(Op::WaitAcks, b"") };
        cx.submit(Finish::Render(Shape::Reply), b"", &[(group, cx.table().slots_around(group).first, command)]);
    } else {
        let connected = cx.view().peers.cpu_counts().count() as u64;
        cx.reply(|out| out.count(connected));
    }
    Ok(())
}

/// Injects a fault, if `security.debug_commands` is set. Returns `None` for other commands.
///
/// - `DEBUG FLIP key` flips one byte on this replica, as faulty memory would.
/// - `DEBUG CORRUPT key` changes the value and makes its digest match. Like `FLIP`, it bypasses the log, to test
///   the checks.
/// - `DEBUG DEAF yes` drops this CPU's input from other nodes until `no`. They still receive its output.
pub(crate) fn debug(shard: &mut Shard, front: &mut Front, args: Args<'_>) -> Option<&'static str> {
    if args.len() != 3 || !args[0].eq_ignore_ascii_case(b"debug") {
        return None;
    }
    if args[1].eq_ignore_ascii_case(b"deaf") {
        let Front { peers, conns: Connections { outbox, .. }, .. } = front;
        let is_deaf = args[2].eq_ignore_ascii_case(b"yes");
        peers.conns().for_each(|conn| if is_deaf { outbox.pause_reading(conn) } else { outbox.resume_reading(conn) });
        return Some("+OK\r\n");
    }
    let damage = match &args[1] {
        word if word.eq_ignore_ascii_case(b"flip") => Damage::Byte,
        word if word.eq_ignore_ascii_case(b"corrupt") => Damage::Value,
        _ => return None,
    };
    let key = &args[2];
    let group = shard.table().group_of(slot_of(key));
    Some(if shard.engine_mut().corrupt(group, key, damage) { "+OK\r\n" } else { "-ERR no such string on this CPU\r\n" })
}

/// Returns an error for a command that needs every change. A cache receives changes only for
/// the keys that it keeps.
pub(crate) fn refuse_at_cache(env: &Env, args: Args<'_>) -> Option<String> {
    let has = |word: &[u8]| args.iter().any(|arg| arg.eq_ignore_ascii_case(word));
    let is = |name: &[u8]| args.first().is_some_and(|first| first.eq_ignore_ascii_case(name));
    let what = if is(b"client") && has(b"tracking") && has(b"bcast") {
        "CLIENT TRACKING with BCAST"
    } else if (is(b"subscribe") || is(b"psubscribe")) && args.iter().skip(1).any(is_about_keys) {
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
