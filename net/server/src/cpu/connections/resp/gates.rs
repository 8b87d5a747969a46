//! The one place that decides whether a RESP request waits: only this module can make a [`Stall`].
//!
//! A request that waits stays in its connection's input, and is handled from the start when a reply has left. It is asked about
//! each time that more is known of it.

use std::time::Duration;

use quorate_engine::router::Task;
use quorate_engine::serving::{Arrival, Order};
use quorate_resp::plan::{Parts, Plan};
use quorate_resp::table::{Barrier, CommandId, CommandRow, Control, Flags, Property};
use quorate_resp::{Args, Protocol};

use crate::context::pubsub::{Kind, SWITCH_MASTER, is_about_keys, is_about_writes};
use crate::context::stage::Stage;
use crate::cpu::commands::scripts;
use crate::cpu::connections::Connections;
use crate::cpu::connections::resp::Resp;
use crate::cpu::connections::resp::parting::Step;
use crate::cpu::connections::scope::Scope;
use crate::cpu::env::Env;
use crate::cpu::front::Front;
use crate::cpu::introspection::databases;
use crate::cpu::origin::Shard;
use crate::cpu::subscriptions::fan_out::FanOut;
use crate::io::transport::ConnId;

/// How long requests wait for a handover. After that they meet it as they would a failover.
const HANDOVER_HOLD_MAX: Duration = Duration::from_secs(2);
/// How long a redirected client waits for the slot map. When node-redis has it, it fails all commands that are in flight to this
/// node. Meanwhile its other callers run into `MOVED` too, and wait for the same map.
const SLOT_MAP_HOLD: Duration = Duration::from_millis(200);

/// Proof that a request has to wait.
#[derive(Debug)]
pub(crate) struct Stall(());

#[inline]
fn stall_if(must_wait: bool) -> Result<(), Stall> {
    if must_wait { Err(Stall(())) } else { Ok(()) }
}

/// Applies backpressure, and the turn's budget if there is input. `remote_len`: the requests at other nodes and CPUs.
#[inline]
pub(crate) fn before_parsing(
    env: &Env,
    conns: &mut Connections,
    conn: ConnId,
    remote_len: Option<usize>,
) -> Result<(), Stall> {
    let is_congested = conns.is_congested(conn);
    let resp = conns.table.client(conn);
    resp.is_congested = is_congested;
    let owed = resp.replies.len();
    stall_if(is_congested || owed >= env.facts.settings.limits().pipeline_len_max)?;
    stall_if(remote_len.is_some() && resp.parting.step() == Step::Gathering)?;
    stall_if(remote_len.is_some_and(|len| !conns.backlog.admit(conn, owed, len)))
}

/// Decides for the state of the connection, and for the commands that change it.
#[inline]
pub(crate) fn before_session(resp: &Resp, row: Option<&CommandRow>) -> Result<(), Stall> {
    let runs_alone = || {
        resp.is_ordered
            || resp.is_blocked
            || resp.transaction.is_watch_in_flight()
            || row.is_some_and(|row| row.has(Property::RunsAlone))
            // Requests of different databases would not conflict, and so overtake each other.
            || (resp.session.database().is_some() && row.is_some_and(|row| row.id == Some(CommandId::Select)))
            // In RESP2 a message would be taken for the reply that is still to come.
            || (resp.protocol == Protocol::V2 && row.is_some_and(|row| row.has(Property::Subscribes)))
    };
    stall_if(!resp.replies.is_empty() && runs_alone())
}

/// Whether a request makes its connection a consumer of changes.
#[inline]
pub(crate) fn follows_changes(row: &CommandRow, args: Args<'_>) -> bool {
    row.has(Property::Tracks) || (row.has(Property::KeyEvents) && args.iter().skip(1).any(is_about_keys))
}

/// Whether it makes its connection a consumer of the messages of committed writes.
pub(crate) fn follows_messages(row: &CommandRow, args: Args<'_>) -> bool {
    if row.has(Property::KeyEvents) {
        return args.iter().skip(1).any(|name| is_about_writes(Kind::Channel, name));
    }
    row.has(Property::Subscribes) && row.id != Some(CommandId::Ssubscribe)
}

/// Holds such requests until every CPU has confirmed that it follows, so that nothing after their reply is missed.
pub(crate) fn before_following(resp: &Resp) -> Result<(), Stall> {
    stall_if(resp.following.is_some() && !resp.replies.is_empty())
}

/// Decides by the row of a command.
#[inline]
pub(crate) fn before_planning(env: &Env, conns: &mut Connections, conn: ConnId, row: &CommandRow) -> Result<(), Stall> {
    let resp = conns.table.client(conn);
    let is_writing_exec = resp.transaction.may_write() && row.control == Some(Control::Exec);
    let may_write = row.flags.contains(Flags::WRITE) || scripts::may_write(row);
    let is_held = env.stage != Stage::Serving && is_held_by_stage(env, resp, row);
    if is_held || env.shared.pause_holds(may_write || is_writing_exec, env.wall_now_ns / 1000) {
        conns.backlog.pause(conn);
        return stall_if(true);
    }
    match row.barrier {
        // Planning a large transaction again and again would be expensive.
        _ if resp.transaction.is_open() => stall_if(is_writing_exec && resp.replies.session().has_reads()),
        Barrier::None => Ok(()),
        Barrier::Writes => stall_if(resp.replies.session().has_writes()),
        Barrier::All => stall_if(!resp.replies.is_empty()),
        Barrier::Versioned { runs_alone } => {
            stall_if((runs_alone || resp.awaits_versioned) && !resp.replies.is_empty())?;
            resp.awaits_versioned = runs_alone;
            Ok(())
        }
    }
}

#[cold]
fn is_held_by_stage(env: &Env, resp: &Resp, row: &CommandRow) -> bool {
    match env.stage {
        _ if env.is_stopping => false,
        // Operators' commands are answered: they tell why a node does not start.
        Stage::Starting => row.planner.is_some() || row.control.is_some() || row.name.starts_with("cluster|"),
        Stage::HandingOver => env.stage_since.is_some_and(|since| env.now.since(since) < HANDOVER_HOLD_MAX),
        Stage::Forwarding | Stage::Redirecting => {
            row.name == "cluster|slots"
                && resp.parting.is_cluster_client()
                && resp.parting.idle_time(env.now) < SLOT_MAP_HOLD
        }
        Stage::Serving | Stage::Closing => false,
    }
}

/// Decides for a command that a handler serves.
pub(crate) fn before_serving(front: &mut Front, conn: ConnId, row: &CommandRow, args: Args<'_>) -> Result<(), Stall> {
    let publishes = matches!(row.id, Some(CommandId::Publish | CommandId::Spublish));
    let subscribes = row.has(Property::Subscribes) && args.iter().skip(1).any(|name| name != SWITCH_MASTER);
    // Messages would not cross between a node that has just started and those that have yet to dial it.
    if (publishes || subscribes) && !FanOut::is_ready(&front.env) {
        front.conns.backlog.pause(conn);
        return stall_if(true);
    }
    stall_if(publishes && !front.fan_out(|fan_out, outlets| fan_out.admit(outlets, conn)))?;
    // `INFO keyspace` on the standalone listener counts the keys of earlier writes.
    let resp = front.conns.table.client(conn);
    let counts_keys = resp.session.database().is_some() && row.name == "info" && databases::is_named(args);
    stall_if(counts_keys && resp.replies.session().has_writes())
}

/// A blocking command on keys runs alone: it may take effect at any later time.
pub(crate) fn before_blocking(resp: &Resp) -> Result<(), Stall> {
    stall_if(!resp.replies.is_empty())
}

/// Asks the shard about the keys of a planned request, whose `first` part is given.
#[inline]
pub(crate) fn before_submitting(
    shard: &Shard,
    Front { env, conns, .. }: &mut Front,
    conn: ConnId,
    (plan, parts, first): (Plan, &Parts, &Task<'_>),
) -> Result<Order, Stall> {
    let resp = conns.table.client(conn);
    let arrival = Arrival {
        sequence: resp.replies.first() + resp.replies.len() as u64,
        oldest: resp.replies.first(),
        len_bytes: parts.len_bytes(),
        is_fan_out: !matches!(plan, Plan::Parts { .. }),
        is_pipelined: resp.input.is_pipelined,
        is_direct: resp.is_tracking
            || resp.write_options.request().is_some()
            || (parts.len() == 1 && !env.owns(first.group)),
        reads_here: resp.session.record().reads_here,
        has_watches: resp.transaction.has_watches(),
        is_backlogged: resp.replies.held_bytes() > conns.budget.high_water(),
        may_log: resp.scope == Scope::Standalone && !resp.is_tracking && resp.write_options.request().is_none(),
    };
    let parts = (0..parts.len()).map(|at| parts.get(at)).map(|part| (part.slot, part.command));
    shard.order((resp.replies.session_mut(), &resp.reads), &arrival, first, parts).ok_or(Stall(()))
}
