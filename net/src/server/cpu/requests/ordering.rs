//! The one place that decides whether a RESP request waits: only this module can make a [`Stall`].
//!
//! A request that waits stays in its connection's input, and is handled from the start when a reply has left. It is asked about
//! each time that more is known of it.

use quorate_engine::router::Task;
use quorate_engine::serving::{Arrival, Order};

use crate::io::transport::ConnId;
use crate::protocol::resp::plan::{Parts, Plan};
use crate::protocol::resp::table::{CommandId, CommandSpec, Flags};
use crate::protocol::resp::{Args, Protocol};
use crate::server::context::pubsub::is_about_keys;
use crate::server::cpu::commands::{Barrier, family_of, scripts};
use crate::server::cpu::connections::Connections;
use crate::server::cpu::connections::resp::Resp;
use crate::server::cpu::env::Env;
use crate::server::cpu::front::Front;
use crate::server::cpu::origin::Shard;

/// Proof that a request has to wait.
#[derive(Debug)]
pub(super) struct Stall(());

#[inline]
fn stall_if(must_wait: bool) -> Result<(), Stall> {
    if must_wait { Err(Stall(())) } else { Ok(()) }
}

/// Applies backpressure, and the turn's budget if there is input. `remote_len`: the requests at other nodes and CPUs.
#[inline]
pub(super) fn before_parsing(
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
    stall_if(remote_len.is_some_and(|len| !conns.backlog.admit(conn, owed, len)))
}

/// Decides for the state of the connection, and for the commands that change it.
#[inline]
pub(super) fn before_session(resp: &Resp, args: Args<'_>) -> Result<(), Stall> {
    let runs_alone = || {
        resp.is_ordered
            || resp.is_blocked
            || resp.transaction.is_watch_in_flight()
            || changes_connection(args, resp.protocol)
    };
    stall_if(!resp.replies.is_empty() && runs_alone())
}

/// Whether a request makes its connection a consumer of changes.
#[inline]
pub(super) fn follows_changes(args: Args<'_>) -> bool {
    let is = |word: &[u8]| args[0].eq_ignore_ascii_case(word);
    ((is(b"subscribe") || is(b"psubscribe")) && args.iter().skip(1).any(is_about_keys))
        || (is(b"client") && args.get(1).is_some_and(|verb| verb.eq_ignore_ascii_case(b"tracking")))
}

/// Holds such a request until every CPU has confirmed that it follows, so that no change after its reply is missed.
pub(super) fn before_following(resp: &mut Resp) -> Result<(), Stall> {
    stall_if(resp.awaits_following && !resp.replies.is_empty())?;
    resp.awaits_following = false;
    Ok(())
}

/// Decides by the name of a command.
#[inline]
pub(super) fn before_planning(
    env: &Env,
    conns: &mut Connections,
    conn: ConnId,
    spec: &CommandSpec,
) -> Result<(), Stall> {
    let resp = conns.table.client(conn);
    let is_writing_exec = resp.transaction.may_write() && spec.name == "exec";
    let may_write = spec.flags.contains(Flags::WRITE) || scripts::may_write(spec);
    if env.shared.pause_holds(may_write || is_writing_exec, env.wall_now_ns / 1000) {
        conns.backlog.pause(conn);
        return stall_if(true);
    }
    let barrier = match spec.id {
        // Planning a large transaction again and again would be expensive.
        _ if resp.transaction.is_open() => return stall_if(is_writing_exec && resp.replies.session().has_reads()),
        // A subscriber must see the writes sent before the message, and `WAIT` needs their entries.
        CommandId::Publish | CommandId::Spublish | CommandId::Wait => Barrier::Writes,
        CommandId::ClientToken | CommandId::Keys => Barrier::All,
        _ => family_of(spec).map_or(Barrier::None, |family| family.barrier(spec.name)),
    };
    match barrier {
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

/// A blocking command on keys runs alone: it may take effect at any later time.
pub(super) fn before_blocking(resp: &Resp) -> Result<(), Stall> {
    stall_if(!resp.replies.is_empty())
}

/// Asks the shard about the keys of a planned request, whose `first` part is given.
#[inline]
pub(super) fn before_submitting(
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
    };
    let parts = (0..parts.len()).map(|at| parts.get(at)).map(|part| (part.slot, part.command));
    shard.order((resp.replies.session_mut(), &resp.reads), &arrival, first, parts).ok_or(Stall(()))
}

/// Whether a request changes how later replies are written, so that those before it must have left.
#[inline]
fn changes_connection(args: Args<'_>, protocol: Protocol) -> bool {
    let name = &args[0];
    let is = |word: &[u8]| name.eq_ignore_ascii_case(word);
    // In RESP2 a message would be taken for the reply that is still to come.
    let subscribes = [&b"subscribe"[..], b"psubscribe", b"ssubscribe", b"lease.watch", b"sm.watch"];
    is(b"hello") || is(b"reset")
        // These must see a user that the connection has just changed.
        || is(b"auth") || is(b"acl")
        || (is(b"client") && args.get(1).is_some_and(|verb| verb.eq_ignore_ascii_case(b"tracking")))
        || (protocol == Protocol::V2 && subscribes.into_iter().any(is))
}
