//! Passes the tasks of a planned RESP request to the shard.

use std::time::Duration;

use quorate_engine::machine::extension::evaluation;
use quorate_engine::serving::Order;
use quorate_resp::plan::{Part, Plan};
use quorate_resp::render::{Filter, Shape};

use crate::cpu::connections::resp::gates::Stall;
use crate::cpu::connections::resp::tasks::{NotStarted, Planned, Submission};
use crate::cpu::front::Front;
use crate::cpu::origin::{Origin, Shard};
use crate::io::transport::ConnId;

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
        (Order::Submit(_), _) => {
            let mut envelope = Vec::new();
            for part in (0..).take(count) {
                let task = front.conns.table.client(conn).task(shard.table(), &request, part, &mut envelope);
                if planned.is_tracked && evaluation::has_script(&first.command) {
                    front.subscriptions.begin_script(&mut front.conns, (conn, sequence), (first.slot, &first.command));
                } else if request.tracks_reads() {
                    front.subscriptions.begin_reads(&mut front.conns, (conn, sequence, part), &task.command.executed());
                }
                shard.submit(front, origin(part), &task);
            }
        }
    }
    Ok(())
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
