//! Handles the records of this node's other CPUs.

use quorate_client::wire::{self, Body, Stage};
use quorate_engine::serving::Chain;

use crate::cpu::front::Front;
use crate::cpu::origin::{Origin, Shard};
use crate::cpu::peers::links::RecordKind;
use crate::cpu::peers::mailboxes;
use crate::cpu::subscriptions::gaps::Gap;
use crate::cpu::{frames, queries};
use crate::io::clock;

/// Buffers kept for reuse, and the largest one worth keeping.
const SPARE_MAX: usize = 256;
const SPARE_BYTES_MAX: usize = 16 << 10;

#[derive(Default)]
pub(crate) struct Inbox {
    records: Vec<(RecordKind, Vec<u8>)>,
    spare: Vec<Vec<u8>>,
}

impl Inbox {
    /// Handles records until the turn's budget is spent. Returns whether there were any.
    #[inline]
    pub(crate) fn receive(&mut self, shard: &mut Shard, front: &mut Front) -> bool {
        let has_any = front.env.facts.cpu_count > 1 && self.receive_batch(shard, front);
        while has_any && shard.scheduler().budget().spend_unknown() && self.receive_batch(shard, front) {}
        has_any
    }

    fn receive_batch(&mut self, shard: &mut Shard, front: &mut Front) -> bool {
        front.mailboxes.receive(&mut self.records, &mut self.spare);
        if self.records.is_empty() {
            return false;
        }
        // After they were received: a lease must not be held against a time before the request was here.
        front.env.now = clock::now();
        // Must precede any read for a tracking client.
        front.subscriptions.follow_changes(&front.env, shard);
        for (kind, bytes) in self.records.drain(..) {
            handle(shard, front, kind, &bytes);
            if self.spare.len() < SPARE_MAX && bytes.capacity() <= SPARE_BYTES_MAX {
                self.spare.push(bytes);
            }
        }
        true
    }
}

#[inline(never)]
fn handle(shard: &mut Shard, front: &mut Front, kind: RecordKind, record: &[u8]) {
    if kind == RecordKind::Overflow {
        return front.subscriptions.record_overflow(&front.env, &mut front.conns, shard.table());
    } else if kind == RecordKind::Skipped {
        return front.subscriptions.channels.miss_writes(&mut front.conns);
    }
    let ((cpu, bytes), limits) = (mailboxes::sender(record), front.env.facts.body_limits());
    if kind == RecordKind::Gap {
        let gap = Gap::decode(bytes).expect("the sending CPU has decoded it");
        return front.subscriptions.channels.disconnect(&mut front.conns, &gap.channels);
    }
    let (frame, len) = wire::decode(bytes, Stage::Peer, &limits).expect("CPUs of one process send whole frames");
    match (kind, &frame.body) {
        (RecordKind::Changed, Body::Publish(publish)) => {
            front.subscriptions.record_change(&front.env, &mut front.conns, &frames::decode_change(publish))
        }
        (_, Body::Publish(publish)) => front.subscriptions.channels.deliver(&mut front.conns, publish),
        (_, Body::Request(request)) => {
            front.load += 1;
            let (token, connection) = (request.head.number, frames::decode_connection(request));
            let chain = bytes[len..].first_chunk().copied().map_or(Chain::NONE, Chain);
            let origin = Origin::Cpu { cpu, token, connection, chain };
            let task = frames::decode_task(&front.env.facts, frame.about, &frames::Unwrapped::of(request));
            if kind == RecordKind::Frame {
                shard.submit(front, origin, &task)
            } else {
                queries::answer(shard, front, origin, (kind, &task))
            }
        }
        _ => {
            let (token, response) = frames::decode_response(&frame).expect("CPUs send nothing else");
            shard.complete(front, token, &response);
        }
    }
}
