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

use super::connections::resp::Resp;
use super::connections::resp::parting::Step;
use super::connections::table::Conn;
use super::env::STOPPING;
use super::front::Front;
use super::origin::{Origin, Shard};
use super::requests::redirects;
use crate::context::stage::{STARTING_MAX, Stage};
use crate::io::transport::ConnId;

/// A plain client that has sent nothing for this long does not prolong the grace period.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// Time for a redirected client to fetch the slot map, which node-redis does over a new connection to the same node.
const REDISCOVERY: Duration = Duration::from_millis(500);
/// A client that has sent nothing for this long is taken to have sent its whole pipeline.
const QUIET: Duration = Duration::from_millis(200);
/// Limit of gathering, for clients that do not wait for replies.
const GATHERING_MAX: Duration = Duration::from_secs(1);
/// Time for the last replies to arrive. Once the process has closed the socket, more input resets it and discards what is unsent.
const LINGER: Duration = Duration::from_millis(250);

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
        Stage::Redirecting => unblock(shard, front, Resp::may_be_redirected),
        Stage::Closing => {
            close_quiet(front, now.since(since) >= GATHERING_MAX);
            unblock(shard, front, |resp| resp.parting.step() == Step::Last);
        }
        Stage::Starting | Stage::Serving | Stage::HandingOver | Stage::Forwarding => {}
    }
}

/// Whether a client needs the current stage of a stop to go on.
pub(super) fn awaits_clients(front: &Front) -> bool {
    let (now, outbox) = (front.env.now, &front.conns.outbox);
    let is_rediscovering = front.env.redirected_at.is_some_and(|at| now.since(at) < REDISCOVERY);
    match front.env.stage {
        Stage::Starting | Stage::Serving | Stage::HandingOver => false,
        Stage::Forwarding => is_rediscovering,
        Stage::Redirecting => {
            is_rediscovering
                || clients(front)
                    .any(|(_, resp)| resp.parting.is_cluster_client() || resp.parting.idle_time(now) < IDLE_AFTER)
        }
        Stage::Closing => {
            clients(front).any(|(conn, resp)| outbox.is_open(conn) || resp.parting.idle_time(now) < LINGER)
        }
    }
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

/// Ends the blocking commands of some clients.
fn unblock(shard: &mut Shard, front: &mut Front, is_chosen: impl Fn(&Resp) -> bool) {
    let blocked = clients(front).filter(|&(_, resp)| resp.is_blocked && is_chosen(resp));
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
    // The client sends it again after the close. It would also repeat the rest of a pipeline, so there it gets the error.
    if let Some(resp) = front.conns.resp_mut(conn)
        && resp.has_ended
        && resp.parting.is_first_of_batch(sequence)
        && let Some(waiting) = resp.replies.waiting(sequence)
    {
        waiting.is_wanted = false;
    }
    let moved = if front.env.stage == Stage::Redirecting { redirects::to_master(shard, front, slot) } else { None };
    front.deliver(origin, &Failed::refused(Code::Stopping, moved.as_deref().unwrap_or(STOPPING)).into());
}

/// Takes each connection to its next [`Step`]. `is_late`: gathering ends even if the client is not quiet.
fn close_quiet(front: &mut Front, is_late: bool) {
    let (now, conns, mut finished) = (front.env.now, &mut front.conns, Vec::new());
    for (conn, state) in conns.table.iter_mut() {
        let Conn::Resp(resp) = state else { continue };
        let step = match resp.parting.step() {
            Step::Open => Step::Gathering,
            Step::Gathering if !is_late && resp.parting.idle_time(now) < QUIET => continue,
            Step::Gathering | Step::Last => Step::Last,
        };
        if step != resp.parting.step() && resp.input.is_stalled {
            // It may only seem quiet, because it is not being read.
            resp.parting.record_activity(now);
            conns.backlog.push(conn);
        }
        resp.parting.advance(step);
        if step == Step::Last && (!resp.replies.is_empty() || conns.outbox.queued_bytes(conn) > 0) {
            resp.parting.record_activity(now);
        }
        // Without a parser, later input is discarded.
        if resp.input.bytes.is_empty() && resp.is_due_to_close() && resp.input.parser.take().is_some() {
            finished.push(conn);
        }
    }
    finished.into_iter().for_each(|conn| front.close_after_replies(conn));
}
