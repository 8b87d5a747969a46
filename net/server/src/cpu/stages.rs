//! Takes a CPU and its RESP connections through the [`Stage`]s of a start and of a planned stop.
//!
//! # Bounds
//! While the node redirects or closes, each maintenance makes one pass over the connections. A serving CPU loads one atomic.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_engine::cold::ColdCollect;
use quorate_engine::ids::Slot;
use quorate_engine::router::Route;
use quorate_engine::serving::{Code, Failed};

use super::connections::resp::{Moment, Resp};
use super::connections::table::Conn;
use super::env::{Env, STOPPING};
use super::front::Front;
use super::introspection::{CpuView, cluster};
use super::origin::{Origin, Shard};
use super::peers::Peers;
use crate::context::stage::{STARTING_MAX, Stage};
use crate::io::transport::ConnId;

/// Time for a redirected client to fetch the slot map, which node-redis does over a new connection to the same node.
const REDISCOVERY: Duration = Duration::from_millis(500);

/// Adopts the node's stage, and does what is due in it.
pub(super) fn follow(shard: &mut Shard, front: &mut Front) {
    let env = &front.env;
    let (now, since) = (env.now, env.stage_since.unwrap_or(env.now));
    let is_starting = || env.stage == Stage::Starting && now.since(since) < STARTING_MAX && !can_route(shard, front);
    let stage = match env.shared.stop.phase().stage().unwrap_or(env.stage) {
        Stage::Serving if is_starting() => Stage::Starting,
        stage => stage,
    };
    let since = if stage == env.stage { since } else { now };
    (front.env.stage, front.env.stage_since) = (stage, Some(since));
    match stage {
        Stage::Redirecting => unblock(shard, front),
        Stage::Closing => {
            close_quiet(front);
            unblock(shard, front);
        }
        Stage::Starting | Stage::Serving | Stage::HandingOver | Stage::Forwarding => {}
    }
}

/// Whether a client needs the current stage of a stop to go on.
pub(super) fn awaits_clients(front: &Front) -> bool {
    let (now, moment) = (front.env.now, Moment::from(&front.env));
    let is_prolonged =
        || clients(front).any(|(conn, resp)| resp.prolongs_stage(moment, front.conns.outbox.is_open(conn)));
    let is_rediscovering = front.env.redirected_at.is_some_and(|at| now.since(at) < REDISCOVERY);
    match front.env.stage {
        Stage::Starting | Stage::Serving | Stage::HandingOver => false,
        Stage::Forwarding => is_rediscovering,
        Stage::Redirecting => is_rediscovering || is_prolonged(),
        Stage::Closing => is_prolonged(),
    }
}

/// Returns the `MOVED` error for a slot that another node leads, and counts it as sent.
#[cold]
pub(super) fn moved(shard: &Shard, env: &mut Env, peers: &Peers, slot: Slot) -> Option<String> {
    let master = cluster::master_elsewhere(CpuView::new(env, shard, peers), slot)?;
    env.redirected_at = Some(env.now);
    Some(format!("MOVED {} {master}", slot.0))
}

/// Whether the CPU knows all groups, and is connected to their leaders.
fn can_route(shard: &Shard, Front { env, peers, .. }: &Front) -> bool {
    let is_settled = |group| match shard.table().route(group) {
        Route::Led(leader) => leader == env.facts.node || peers.cpu_counts().any(|(node, _)| node == leader),
        Route::Lost(_) => true,
        Route::Unformed => false,
    };
    env.own.is_some() && shard.table().groups().all(is_settled)
}

fn clients(front: &Front) -> impl Iterator<Item = (ConnId, &Resp)> {
    front.conns.table.iter().filter_map(|(conn, state)| match state {
        Conn::Resp(resp) => Some((conn, &**resp)),
        Conn::Native(_) => None,
    })
}

/// Ends the blocking commands that must not outlast the stage.
fn unblock(shard: &mut Shard, front: &mut Front) {
    let blocked = clients(front).filter(|&(_, resp)| resp.must_unblock(front.env.stage));
    let blocked: BTreeSet<ConnId> = blocked.map(|(conn, _)| conn).cold_collect();
    if !blocked.is_empty() {
        let is_blocked = |origin: Origin| matches!(origin, Origin::Resp { conn, .. } if blocked.contains(&conn));
        for (origin, slot) in shard.unblock(front, is_blocked) {
            end_endless(shard, front, origin, slot);
        }
    }
}

/// Ends a blocking command without a timeout, whose client does not expect nil.
fn end_endless(shard: &Shard, front: &mut Front, origin: Origin, slot: Slot) {
    let Origin::Resp { conn, sequence, .. } = origin else { return };
    if let Some(resp) = front.conns.resp_mut(conn) {
        resp.interrupt(sequence);
    }
    let text =
        if front.env.stage == Stage::Redirecting { moved(shard, &mut front.env, &front.peers, slot) } else { None };
    front.deliver(origin, &Failed::refused(Code::Stopping, text.as_deref().unwrap_or(STOPPING)).into());
}

/// Closes the connections whose clients have sent their whole pipelines.
fn close_quiet(front: &mut Front) {
    let (moment, conns, mut finished) = (Moment::from(&front.env), &mut front.conns, Vec::new());
    for (conn, state) in conns.table.iter_mut() {
        let Conn::Resp(resp) = state else { continue };
        let closing = resp.advance_closing(moment, conns.outbox.queued_bytes(conn));
        if closing.resumes {
            conns.backlog.push(conn);
        }
        if closing.closes {
            finished.push(conn);
        }
    }
    finished.into_iter().for_each(|conn| front.close_after_replies(conn));
}
