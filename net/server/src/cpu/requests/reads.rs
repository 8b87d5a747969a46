//! Continues the reads that wait on this CPU: the read queues of RESP connections, and `KEYS`.
//!
//! # Bounds
//! A pass over the connections ends with the foreground budget, and the backlog may end it earlier. A congested
//! connection gets no answers.

use core::ops::ControlFlow;

use quorate_engine::router::ReadQueue;
use quorate_engine::scheduler::{Budget, Job};
use quorate_engine::serving::Response;

use crate::cpu::connections::resp::rendering::Rendering;
use crate::cpu::front::{Front, REPLY_SMALL_BYTES};
use crate::cpu::origin::{Origin, Shard};
use crate::io::transport::ConnId;

/// New requests come first in a turn, and may leave nothing of its budget. Reads that have begun still get this many steps.
const RESERVED_STEPS: usize = 128;
const ANSWER_BYTES_PER_STEP: usize = 1 << 10;

/// What a pass has used.
struct Pass {
    reads: usize,
    reserved: Budget,
    is_spent: bool,
}

/// Returns whether there was work.
#[inline]
pub(crate) fn resume(shard: &mut Shard, front: &mut Front) -> bool {
    let is_listing = front.listings.is_due() && step_listing(shard, front);
    (front.conns.backlog.has_due_reads() && Pass::new().answer_all(shard, front)) || is_listing
}

/// Returns whether it was the turn of listings.
#[cold]
fn step_listing(shard: &mut Shard, front: &mut Front) -> bool {
    let Some(slice) = shard.scheduler().try_enter(Job::Listing, front.listings.backlog()) else { return false };
    match front.listings.next_step(&front.env, &front.conns, shard, &mut Vec::new()) {
        ControlFlow::Continue(task) => {
            shard.submit(front, Origin::Listing, &task);
            // The step is sized to take all of it, though the leader may answer only later in the turn.
            shard.scheduler().budget().exhaust();
        }
        ControlFlow::Break(((conn, sequence), pieces)) => match front.conns.resp_mut(conn) {
            Some(resp) if pieces.len() > 2 => {
                let rendering = Rendering::of_pieces(resp, sequence, pieces);
                front.conns.renderings.push(conn, rendering);
            }
            Some(_) => {
                let reply = Vec::from(pieces).concat();
                front.deliver(Origin::Resp { conn, sequence, part: 0 }, &Response::of_node(&reply));
            }
            None => {}
        },
    }
    shard.scheduler().leave(slice);
    true
}

/// Answers or submits the reads at the front of one connection's queue. Returns whether there were any.
pub(super) fn answer_now(shard: &mut Shard, front: &mut Front, conn: ConnId) -> bool {
    let mut pass = Pass::new();
    shard.begin_reads();
    pass.answer(shard, front, conn);
    pass.reads > 0
}

impl Pass {
    fn new() -> Self {
        Self { reads: 0, reserved: Budget::of_steps(RESERVED_STEPS), is_spent: false }
    }

    #[inline(never)]
    fn answer_all(&mut self, shard: &mut Shard, front: &mut Front) -> bool {
        let limits = front.conns.backlog.begin_reads();
        shard.begin_reads();
        for _ in 0..limits.conn_count {
            let Some(conn) = front.conns.backlog.pop_reading().filter(|conn| front.conns.resp(*conn).is_some()) else {
                continue;
            };
            self.answer(shard, front, conn);
            let (is_congested, resp) = (front.conns.is_congested(conn), front.conns.table.client(conn));
            // A congested connection is listed again when it has drained.
            resp.is_listed = !resp.reads.is_empty() && !is_congested;
            if resp.is_listed {
                front.conns.backlog.push_reading(conn);
            }
            if self.is_spent || self.reads >= limits.flush_after {
                front.conns.backlog.interrupt_reads();
                break;
            }
        }
        self.reads > 0
    }

    fn answer(&mut self, shard: &mut Shard, front: &mut Front, conn: ConnId) {
        let mut queue = core::mem::take(&mut front.conns.table.client(conn).reads);
        while !self.is_spent && !front.conns.is_congested(conn) {
            let resp = front.conns.table.client(conn);
            // Answers pile up behind an earlier request. The oldest one waits for no other.
            let is_oldest = queue.first() == Some(resp.replies.first());
            if !is_oldest && resp.is_backlogged() {
                break;
            }
            let may_submit = is_oldest || resp.replies.session().has_read_window(queue.len());
            if queue.starts_with_parts() && self.answer_parts(shard, front, conn, &mut queue) {
                continue;
            }
            let Some(bytes) = shard.answer_read(front, &mut queue, may_submit) else { break };
            self.spend(shard.scheduler().budget(), 1, bytes);
        }
        front.conns.table.client(conn).reads = queue;
    }

    /// Answers parts of the first request together. Returns whether there were any.
    #[inline(never)]
    fn answer_parts(
        &mut self,
        shard: &mut Shard,
        front: &mut Front,
        conn: ConnId,
        queue: &mut ReadQueue<Origin>,
    ) -> bool {
        if queue.first().is_some_and(|sequence| front.conns.table.client(conn).replies.wants_positions(sequence)) {
            return false;
        }
        let Some(joined) = shard.answer_parts(&*front, queue, REPLY_SMALL_BYTES) else { return false };
        let (count, bytes) = (joined.count, joined.answers.len());
        front.respond_joined(&joined);
        self.spend(shard.scheduler().budget(), count, bytes);
        true
    }

    #[inline]
    fn spend(&mut self, budget: &mut Budget, count: usize, bytes: usize) {
        let steps = count + bytes / ANSWER_BYTES_PER_STEP;
        self.reads += count;
        self.is_spent = !budget.spend(steps) && !self.reserved.spend(steps);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_ends_with_the_budget_and_its_reserve() {
        let reads = |steps, bytes| {
            let (mut pass, mut budget) = (Pass::new(), Budget::of_steps(steps));
            while !pass.is_spent {
                pass.spend(&mut budget, 1, bytes);
            }
            pass.reads
        };
        assert_eq!([reads(0, 0), reads(10_001, 0), reads(100, 1 << 20)], [RESERVED_STEPS, 10_000 + RESERVED_STEPS, 1]);
    }
}
