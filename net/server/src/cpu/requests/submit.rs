//! Passes the tasks of a planned RESP request to the shard.
//!
//! A request for the keys of many slots is submitted over several turns. It is planned, checked and ordered before its first
//! part leaves, and from then on all parts of a write do, even if its client goes away or clients are paused.

use std::ops::Range;
use std::time::Duration;

use quorate_engine::router::Effect;
use quorate_engine::serving::{Order, Response};
use quorate_resp::plan::{Part, Plan};
use quorate_resp::render::{Filter, Shape};

use crate::cpu::connections::resp::Resp;
use crate::cpu::connections::resp::gates::Stall;
use crate::cpu::connections::resp::tasks::{NotStarted, Planned, Submission, Unsent};
use crate::cpu::front::Front;
use crate::cpu::origin::{Origin, Shard};
use crate::cpu::subscriptions::writes;
use crate::io::transport::ConnId;

/// A slice has at least this many parts, so most requests are never divided.
const SLICE_PARTS_MIN: usize = 64;
/// With what the leader does about a part at the end of the turn.
const STEPS_PER_PART: usize = 2;

pub(super) fn submit(shard: &mut Shard, front: &mut Front, conn: ConnId, planned: &Planned<'_>) -> Result<(), Stall> {
    let (now, resp) = (front.env.now, front.conns.table.client(conn));
    let mut plain = if resp.has_no_options() { planned.plain_task(shard.table()) } else { None };
    let Some((task, shape)) = &mut plain else { return submit_parts(shard, front, conn, planned) };
    let is_home = front.env.owns(task.group);
    let (sequence, order) = resp.start_plain((now, &*shard), planned, (&mut *task, *shape), is_home)?;
    let origin = Origin::Resp { conn, sequence, part: 0 };
    match order {
        Order::Submit(_) => shard.submit(front, origin, task),
        Order::Log => shard.submit_logged(front, origin, task),
        Order::Queue => {
            shard.queue_read(now, &mut resp.reads, (origin, sequence), (task.slot, task.bytes), is_home);
            resp.schedule_reads(conn, &mut front.conns.backlog);
        }
    }
    Ok(())
}

/// Submits a request that has several parts, or options.
#[inline(never)]
fn submit_parts(shard: &mut Shard, front: &mut Front, conn: ConnId, planned: &Planned<'_>) -> Result<(), Stall> {
    let (Planned { plan, parts, groups, .. }, slots) = (*planned, front.env.facts.placement.slots());
    let mut request = Submission::new(planned, shard.table(), slots);
    if let Some(timeout) = request.timeout() {
        return block(shard, front, conn, &request, timeout).or_else(|why| stall_or_refuse(front, conn, why));
    }
    let (resp, is_home) = (front.conns.table.client(conn), front.env.owns(request.first().group));
    let (sequence, order) = match resp.start(front.env.now, shard, &mut request, is_home) {
        Ok(started) => started,
        Err(why) => return stall_or_refuse(front, conn, why),
    };
    let (first, count) = (request.first(), request.part_count());
    let origin = |part| Origin::Resp { conn, sequence, part };
    match (order, plan) {
        (Order::Log, _) => shard.submit_logged(front, origin(0), first),
        (Order::Queue, _) => {
            for (part, Part { slot, command }) in (0..).zip(parts.iter()) {
                let is_home = count == 1 || front.env.owns(slots.group_of(slot));
                shard.queue_read(front.env.now, &mut resp.reads, (origin(part), sequence), (slot, command), is_home);
            }
            resp.schedule_reads(conn, &mut front.conns.backlog);
        }
        (Order::Submit(floor), Plan::EveryGroup { shape: Shape::Keys(filter), .. }) => {
            let pattern = (filter == Filter::Pattern).then(|| parts.pattern());
            let groups = groups.map_or_else(|| front.env.facts.groups().collect(), <[_]>::to_vec);
            front.listings.add((conn, sequence), (first.level, floor), (parts.database, pattern), groups.into());
        }
        (Order::Submit(_), Plan::Parts { .. }) if count > SLICE_PARTS_MIN => {
            let next = submit_slice(shard, front, (conn, sequence), &request, 0);
            if next < count {
                keep(front, conn, Box::new(Unsent::new(&request, sequence, next)));
            }
        }
        (Order::Submit(_), _) => submit_range(shard, front, (conn, sequence), &request, 0..count),
    }
    Ok(())
}

/// Submits the next slice of a connection's request. Returns whether it had one.
#[inline]
pub(super) fn resume(shard: &mut Shard, front: &mut Front, conn: ConnId) -> bool {
    let Some(mut unsent) = front.conns.resp_mut(conn).and_then(Resp::take_unsent) else { return false };
    let is_finished;
    (unsent.next, is_finished) = unsent.resume((shard, front.env.facts.placement.slots()), |shard, request| {
        let next = submit_slice(shard, front, (conn, unsent.sequence), request, unsent.next);
        (next, next == request.part_count())
    });
    if !is_finished {
        keep(front, conn, unsent);
    }
    true
}

/// Submits all that is left of the request of a connection that has closed, unless it only reads.
pub(crate) fn finish(shard: &mut Shard, front: &mut Front, conn: ConnId) {
    let Some(unsent) = front.conns.resp_mut(conn).and_then(Resp::take_unsent) else { return };
    unsent.resume((shard, front.env.facts.placement.slots()), |shard, request| {
        if request.first().effect() == Effect::Write {
            submit_range(shard, front, (conn, unsent.sequence), request, unsent.next..request.part_count());
        }
    });
}

fn keep(front: &mut Front, conn: ConnId, unsent: Box<Unsent>) {
    front.conns.table.client(conn).keep_unsent(unsent);
    front.conns.backlog.push(conn);
}

/// Submits as many parts from `start` on as the budget has room for. Returns the next one.
#[inline(never)]
fn submit_slice(
    shard: &mut Shard,
    front: &mut Front,
    (conn, sequence): (ConnId, u64),
    request: &Submission<'_>,
    start: usize,
) -> usize {
    let (replies, left) = (&mut front.conns.table.client(conn).replies, request.part_count() - start);
    if replies.has_failed_read(sequence) {
        // Their answers would be dropped, and may be far too many bytes. One empty response stands for them.
        replies.join(sequence, left, false);
        front.deliver(Origin::Resp { conn, sequence, part: 0 }, &Response::of_node(&[]));
        return request.part_count();
    }
    let room = shard.scheduler().budget().steps_left() / STEPS_PER_PART;
    let len = room.max(SLICE_PARTS_MIN).min(left);
    submit_range(shard, front, (conn, sequence), request, start..start + len);
    shard.scheduler().budget().spend(len * STEPS_PER_PART);
    start + len
}

#[inline(always)]
fn submit_range(
    shard: &mut Shard,
    front: &mut Front,
    (conn, sequence): (ConnId, u64),
    request: &Submission<'_>,
    parts: Range<usize>,
) {
    let (first, mut envelope) = (request.first(), Vec::new());
    for part in parts.filter_map(|part| u32::try_from(part).ok()) {
        let resp = front.conns.table.client(conn);
        let task = resp.task(shard.table(), request, part, &mut envelope);
        if resp.is_tracking {
            writes::begin_write(&front.env, resp, (sequence, part), &task);
        }
        if request.tracks_script() {
            front.subscriptions.begin_script(&mut front.conns, (conn, sequence), (first.slot, &first.command));
        } else if request.tracks_reads() {
            front.subscriptions.begin_reads(&mut front.conns, (conn, sequence, part), &task.command.executed());
        }
        shard.submit(front, Origin::Resp { conn, sequence, part }, &task);
    }
}

/// Runs a blocking command on keys.
#[inline(never)]
fn block(
    shard: &mut Shard,
    front: &mut Front,
    conn: ConnId,
    request: &Submission<'_>,
    timeout: Duration,
) -> Result<(), NotStarted> {
    let (resp, mut envelopes) = (front.conns.table.client(conn), Vec::new());
    let (sequence, tasks) = resp.start_blocking(front.env.now, shard.table(), request, &mut envelopes)?;
    if resp.is_tracking {
        tasks.iter().for_each(|task| writes::begin_write(&front.env, resp, (sequence, 0), task));
    }
    if request.tracks_reads() {
        front.subscriptions.begin_reads(&mut front.conns, (conn, sequence, 0), &tasks[0].command);
    }
    shard.block(front, Origin::Resp { conn, sequence, part: 0 }, &tasks, timeout);
    Ok(())
}

fn stall_or_refuse(front: &mut Front, conn: ConnId, why: NotStarted) -> Result<(), Stall> {
    match why {
        NotStarted::Stalled(stall) => Err(stall),
        NotStarted::Refused(text) => {
            front.conns.reply_now(conn, |out| out.error(text));
            Ok(())
        }
    }
}
