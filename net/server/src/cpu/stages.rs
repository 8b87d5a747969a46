//! Takes a CPU and its RESP connections through the [`Stage`]s of a start and of a planned stop, and sends clients away from a node
//! that is cut off.
//!
//! # Bounds
//! While the node redirects or closes, each maintenance makes one pass over the connections. While it is cut off, ten passes
//! a second are made. A serving CPU loads two atomics.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_engine::ids::Slot;
use quorate_engine::router::Route;
use quorate_engine::serving::{Code, Failed};
use quorate_engine::time::Instant;

use super::connections::resp::parting::{Closing, Outage};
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
const DEPARTURES_EVERY: Duration = Duration::from_millis(100);
const CUT_OFF: &str = "UNAVAILABLE this node cannot reach most others; connect to another node";

/// Closes the connections of clients that would be better served by another node.
#[derive(Debug, Default)]
pub(super) struct Departures {
    /// As of the last pass.
    outage: Outage,
    has_leaving: bool,
    due_at: Instant,
}

impl Departures {
    pub(super) fn maintain(&mut self, shard: &mut Shard, front: &mut Front) {
        if front.env.now < self.due_at || front.env.stage == Stage::Closing {
            return;
        }
        self.due_at = front.env.now.saturating_add(DEPARTURES_EVERY);
        self.outage = match self.outage {
            _ if !front.env.shared.is_cut_off.load(Ordering::Relaxed) => Outage::None,
            Outage::None => Outage::New,
            Outage::New | Outage::Lasting => Outage::Lasting,
        };
        if core::mem::take(&mut self.has_leaving) || self.outage != Outage::None {
            close_quiet(front, |resp, moment, unsent| {
                let closing = resp.advance_leaving(moment, self.outage, unsent);
                self.has_leaving |= closing.is_some();
                closing.unwrap_or_default()
            });
            unblock(shard, front);
        }
    }
}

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
            close_quiet(front, Resp::advance_closing);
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
    let blocked: BTreeSet<ConnId> = blocked.map(|(conn, _)| conn).collect();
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
    let reason = if front.env.is_leaving() { STOPPING } else { CUT_OFF };
    front.deliver(origin, &Failed::refused(Code::Stopping, text.as_deref().unwrap_or(reason)).into());
}

/// Closes the connections whose clients have sent their whole pipelines. `advance` also gets the unsent bytes.
fn close_quiet(front: &mut Front, mut advance: impl FnMut(&mut Resp, Moment, usize) -> Closing) {
    let (moment, conns, mut finished) = (Moment::from(&front.env), &mut front.conns, Vec::new());
    for (conn, state) in conns.table.iter_mut() {
        let Conn::Resp(resp) = state else { continue };
        let closing = advance(resp, moment, conns.outbox.queued_bytes(conn));
        if closing.resumes {
            conns.backlog.push(conn);
        }
        if closing.closes {
            finished.push(conn);
        }
    }
    finished.into_iter().for_each(|conn| front.close_after_replies(conn));
}
