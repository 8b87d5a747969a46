//! Continues the reads that wait on this CPU: the read queues of RESP connections, and `KEYS`.
//!
//! # Bounds
//! A pass over the connections answers [`READS_PER_PASS`] reads or [`BYTES_PER_PASS`], and the backlog may end it earlier.
//! A congested connection gets no answers.

use core::ops::ControlFlow;

use quorate_engine::router::ReadQueue;
use quorate_engine::serving::Response;

use crate::cpu::front::{Front, REPLY_SMALL_BYTES};
use crate::cpu::origin::{Origin, Shard};
use crate::io::transport::ConnId;

const READS_PER_PASS: usize = 4096;
const BYTES_PER_PASS: usize = 2 << 20;

/// What a pass has used.
#[derive(Default)]
struct Pass {
    reads: usize,
    bytes: usize,
}

/// Returns whether there was work.
#[inline]
pub(crate) fn resume(shard: &mut Shard, front: &mut Front) -> bool {
    let is_listing = front.listings.is_due();
    if is_listing {
        match front.listings.next_step(&front.env, &front.conns, shard.table(), &mut Vec::new()) {
            ControlFlow::Continue(task) => shard.submit(front, Origin::Listing, &task),
            ControlFlow::Break((origin, reply)) => front.deliver(origin, &Response::of_node(&reply)),
        }
    }
    (front.conns.backlog.has_due_reads() && Pass::default().answer_all(shard, front)) || is_listing
}

/// Answers or submits the reads at the front of one connection's queue. Returns whether there were any.
pub(super) fn answer_now(shard: &mut Shard, front: &mut Front, conn: ConnId) -> bool {
    let mut pass = Pass::default();
    shard.begin_reads();
    pass.answer(shard, front, conn);
    pass.reads > 0
}

impl Pass {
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
            if self.is_spent() || self.reads >= limits.flush_after {
                front.conns.backlog.interrupt_reads();
                break;
            }
        }
        self.reads > 0
    }

    fn answer(&mut self, shard: &mut Shard, front: &mut Front, conn: ConnId) {
        let mut queue = core::mem::take(&mut front.conns.table.client(conn).reads);
        while !self.is_spent() && !front.conns.is_congested(conn) {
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
            (self.reads, self.bytes) = (self.reads + 1, self.bytes + bytes);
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
        (self.reads, self.bytes) = (self.reads + joined.count, self.bytes + joined.answers.len());
        front.respond_joined(&joined);
        true
    }

    fn is_spent(&self) -> bool {
        self.reads >= READS_PER_PASS || self.bytes >= BYTES_PER_PASS
    }
}
