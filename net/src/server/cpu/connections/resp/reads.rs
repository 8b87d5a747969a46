//! Hosts the [`ReadQueue`] of a RESP connection.
//!
//! # Bounds
//! A pass over the connections answers [`READS_PER_PASS`] reads or [`BYTES_PER_PASS`], and the backlog may end it earlier.
//! A congested connection gets no answers.

use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::GroupId;
use quorate_engine::router::{Read, ReadQueue, Task};

use super::Resp;
use crate::io::transport::ConnId;
use crate::server::cpu::Cpu;
use crate::server::cpu::connections::backlog::Backlog;
use crate::server::cpu::front::Front;
use crate::server::cpu::requests::dispatch::encode_message;
use crate::server::cpu::requests::origin::Origin;

const READS_PER_PASS: usize = 4096;
const BYTES_PER_PASS: usize = 2 << 20;

#[derive(Debug, Default)]
pub(super) struct QueuedReads {
    queue: ReadQueue<Origin>,
    /// Whether the connection is in the backlog's list of readers.
    is_listed: bool,
}

impl QueuedReads {
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }
}

/// What a pass has used.
#[derive(Default)]
pub(super) struct Allowance {
    reads: usize,
    bytes: usize,
}

impl Allowance {
    fn is_spent(&self) -> bool {
        self.reads >= READS_PER_PASS || self.bytes >= BYTES_PER_PASS
    }
}

impl Resp {
    /// Has the queued reads, if there are any, looked at in this turn.
    #[inline]
    pub(crate) fn schedule_reads(&mut self, conn: ConnId, backlog: &mut Backlog<ConnId>) {
        if !self.reads.queue.is_empty() {
            if !core::mem::replace(&mut self.reads.is_listed, true) {
                backlog.push_reading(conn);
            }
            backlog.retry_reads();
        }
    }
}

impl Front {
    #[inline]
    pub(super) fn queue_read(&mut self, conn: ConnId, origin: Origin, task: &Task<'_>) {
        let may_ask = self.shared.feature_version() != FeatureVersion::V1;
        let Some(resp) = self.conns.resp_mut(conn) else { return };
        self.router.queue_read(self.now, &mut resp.reads.queue, origin, task, may_ask);
        resp.schedule_reads(conn, &mut self.backlog);
    }

    pub(crate) fn send_read_index_queries(&mut self) {
        let link_to = |leader, group| self.peers.conn_for(leader, group);
        let has_denied = self.router.send_queries(link_to, |conn, query| {
            // Without room the reads time out and are forwarded.
            if let Ok(buffer) = self.outbox.buffer(conn) {
                encode_message(buffer.as_vec(), GroupId(0), query);
            }
        });
        if has_denied {
            self.backlog.retry_reads();
        }
    }
}

impl Cpu {
    /// Answers the queued reads of all connections, as far as they can go on. Returns whether any did.
    #[inline(never)]
    pub(crate) fn answer_queued_reads(&mut self) -> bool {
        let mut allowance = Allowance::default();
        let pass = self.front.backlog.begin_reads();
        for _ in 0..pass.conn_count {
            let Some(conn) = self.front.backlog.pop_reading() else { break };
            self.answer_reads(conn, &mut allowance);
            let is_congested = self.front.is_above_high_water(conn);
            let Some(resp) = self.front.conns.resp_mut(conn) else { continue };
            // A congested connection is listed again when it has drained.
            resp.reads.is_listed = !resp.reads.queue.is_empty() && !is_congested;
            if resp.reads.is_listed {
                self.front.backlog.push_reading(conn);
            }
            if allowance.is_spent() || allowance.reads >= pass.flush_after {
                self.front.backlog.interrupt_reads();
                break;
            }
        }
        allowance.reads > 0
    }

    /// Answers or routes the reads at the front of one connection's queue. Returns whether there were any.
    pub(super) fn answer_reads(&mut self, conn: ConnId, allowance: &mut Allowance) -> bool {
        let Some(resp) = self.front.conns.resp_mut(conn) else { return false };
        let (mut queue, before) = (core::mem::take(&mut resp.reads.queue), allowance.reads);
        let high_water = self.front.budget.high_water();
        while !allowance.is_spent()
            && !self.front.is_above_high_water(conn)
            && let Some(resp) = self.front.conns.resp_mut(conn)
        {
            let session = resp.replies.session();
            // Answers pile up behind a read that was routed.
            if resp.replies.held_bytes() > high_water && session.dispatched_reads(queue.len()) > 0 {
                break;
            }
            let (engine, may_route) = ((&mut self.engine, self.front.now), session.has_read_window(queue.len()));
            match self.front.router.next_read(engine, &mut queue, may_route, &mut self.scratch) {
                Some(Read::Answered(origin, group, id)) => {
                    allowance.bytes += self.scratch.len();
                    self.front.finish_read(origin, group, id, &self.scratch);
                }
                Some(Read::Route(origin, task)) => self.execute(origin, &task),
                None => break,
            }
            allowance.reads += 1;
        }
        if let Some(resp) = self.front.conns.resp_mut(conn) {
            resp.reads.queue = queue;
        }
        allowance.reads > before
    }
}
